//! Sums of requests by workload, method and route. Their number is limited, whatever clients and servers send: the metrics of all
//! nodes end up in one database.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_metrics::{Exposition, Histogram, Kind};

use super::ServerWorkload;
use super::pairing::Exchange;
use super::route::OTHER;

/// Maximum number of workloads, more than a node has pods; the one without requests for the longest time is forgotten.
const MAX_WORKLOADS: usize = 256;
/// A workload without requests for this long is forgotten, since it may be gone.
const QUIET: Duration = Duration::from_secs(3600);
/// Maximum number of pairs of method and route of a workload; the others have the route [`OTHER`].
const MAX_ROUTES: usize = 100;
/// Maximum number of response codes of a route; the others are [`OTHER_CODE`].
const MAX_CODES: usize = 16;
const OTHER_CODE: u16 = 0;

const NOT_FOUND: u16 = 404;

/// Upper bounds of the histogram's buckets, in seconds.
const BOUNDS: &[f64] = &[0.005, 0.025, 0.1, 0.5, 2.5, 10.0];

#[derive(Debug)]
struct RouteSums {
    codes: BTreeMap<u16, u64>,
    durations: Histogram,
}

#[derive(Debug, Default)]
struct WorkloadSums {
    /// By method and route.
    routes: BTreeMap<(&'static str, Box<str>), RouteSums>,
    /// When the last request was answered, in nanoseconds of the programs' clock.
    changed: u64,
}

/// Sums since the agent started.
#[derive(Debug, Default)]
pub(super) struct RequestSums {
    workloads: BTreeMap<ServerWorkload, WorkloadSums>,
}

impl RequestSums {
    /// Whether nothing was added.
    pub(super) fn is_empty(&self) -> bool {
        self.workloads.is_empty()
    }

    /// Adds a request that was answered at the time `at`.
    pub(super) fn add(&mut self, workload: &ServerWorkload, exchange: Exchange, at: u64) {
        if !self.workloads.contains_key(workload) {
            if self.workloads.len() >= MAX_WORKLOADS {
                self.remove_quietest();
            }
            self.workloads.insert(workload.clone(), WorkloadSums::default());
        }
        let Some(sums) = self.workloads.get_mut(workload) else { return };
        sums.changed = at;
        let mut key = (exchange.method, exchange.route);
        // Scanners ask for many paths that do not exist, which must not use up the routes.
        let may_be_added = exchange.code != NOT_FOUND && sums.routes.len() < MAX_ROUTES;
        if !may_be_added && !sums.routes.contains_key(&key) {
            key.1 = OTHER.into();
        }
        let route = sums
            .routes
            .entry(key)
            .or_insert_with(|| RouteSums { codes: BTreeMap::new(), durations: Histogram::new(BOUNDS) });
        let has_code = route.codes.len() < MAX_CODES || route.codes.contains_key(&exchange.code);
        *route.codes.entry(if has_code { exchange.code } else { OTHER_CODE }).or_default() += 1;
        if let Some(duration) = exchange.duration {
            route.durations.observe(duration.as_secs_f64());
        }
    }

    /// Removes the workloads that have had no request for a long time.
    pub(super) fn expire(&mut self, now: Duration) {
        self.workloads.retain(|_, sums| now.saturating_sub(Duration::from_nanos(sums.changed)) < QUIET);
    }

    fn remove_quietest(&mut self) {
        let quietest = self.workloads.iter().min_by_key(|(_, sums)| sums.changed);
        if let Some(workload) = quietest.map(|(workload, _)| workload.clone()) {
            self.workloads.remove(&workload);
        }
    }

    /// All sums with their labels.
    fn routes(&self) -> impl Iterator<Item = ([(&'static str, &str); 4], &RouteSums)> {
        self.workloads.iter().flat_map(|(workload, sums)| {
            sums.routes.iter().map(move |((method, route), sums)| {
                let labels: [(&'static str, &str); 4] = [
                    ("namespace", &workload.namespace),
                    ("workload", &workload.name),
                    ("method", method),
                    ("route", route),
                ];
                (labels, sums)
            })
        })
    }

    /// Writes the metrics.
    pub(super) fn write(&self, out: &mut Exposition) {
        let help = "HTTP/1 requests that pods have answered, by route and response code.";
        let mut family = out.family("skep_http_requests_total", Kind::Counter, help);
        for (labels, sums) in self.routes() {
            for (code, count) in &sums.codes {
                let code = if *code == OTHER_CODE { OTHER.to_owned() } else { code.to_string() };
                let [namespace, workload, method, route] = labels;
                family.sample(&[namespace, workload, method, route, ("code", &code)], count);
            }
        }
        let help = "Time from the beginning of an HTTP/1 request to that of the response, seen from the pod.";
        let mut family = out.family("skep_http_request_duration_seconds", Kind::Histogram, help);
        for (labels, sums) in self.routes() {
            family.observations(&labels, &sums.durations);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exchange(route: &str, code: u16) -> Exchange {
        Exchange { method: "GET", route: route.into(), code, duration: Some(Duration::from_millis(30)) }
    }

    fn workload(name: &str) -> ServerWorkload {
        ServerWorkload { namespace: "shop".into(), name: name.into() }
    }

    /// Lines of the counter, without its name and the labels of the workload.
    fn counters(sums: &RequestSums) -> Vec<String> {
        let mut out = Exposition::default();
        sums.write(&mut out);
        let prefix = r#"skep_http_requests_total{namespace="shop",workload="web",method="GET","#;
        out.into_text().lines().filter_map(|line| Some(line.strip_prefix(prefix)?.to_owned())).collect()
    }

    #[test]
    fn routes_beyond_the_limit_and_unknown_paths_are_counted_together() {
        let (mut sums, web) = (RequestSums::default(), workload("web"));
        sums.add(&web, exchange("/wp-admin", 404), 1);
        sums.add(&web, exchange("/cart", 200), 1);
        sums.add(&web, exchange("/cart", 404), 1);
        assert_eq!(
            counters(&sums),
            [
                r#"route="/cart",code="200"} 1"#,
                r#"route="/cart",code="404"} 1"#,
                r#"route="other",code="404"} 1"#,
            ]
        );
        for number in 0..1000 {
            sums.add(&web, exchange(&format!("/x{number}"), 200), 1);
        }
        let lines = counters(&sums);
        assert_eq!(lines.len(), MAX_ROUTES + 2, "two routes have two codes");
        assert!(lines.iter().any(|line| line == r#"route="other",code="200"} 902"#), "{lines:?}");
    }

    #[test]
    fn codes_of_a_route_are_limited() {
        let (mut sums, web) = (RequestSums::default(), workload("web"));
        (200..300).for_each(|code| sums.add(&web, exchange("/", code), 1));
        let lines = counters(&sums);
        assert_eq!(lines.len(), MAX_CODES + 1);
        assert_eq!(lines[0], r#"route="/",code="other"} 84"#);
    }

    #[test]
    fn workload_without_requests_for_long_makes_room() {
        let mut sums = RequestSums::default();
        sums.add(&workload("web"), exchange("/", 200), 5);
        for number in 1..MAX_WORKLOADS {
            sums.add(&workload(&number.to_string()), exchange("/", 200), 10);
        }
        sums.add(&workload("web"), exchange("/", 200), 20);
        sums.add(&workload("late"), exchange("/", 200), 21);
        assert_eq!(sums.workloads.len(), MAX_WORKLOADS);
        assert_eq!(counters(&sums), [r#"route="/",code="200"} 2"#]);
    }

    #[test]
    fn workloads_without_requests_for_an_hour_are_forgotten() {
        let mut sums = RequestSums::default();
        sums.add(&workload("gone"), exchange("/", 200), 0);
        sums.add(&workload("later"), exchange("/", 200), 1);
        sums.expire(QUIET);
        assert_eq!(sums.workloads.into_keys().collect::<Vec<_>>(), [workload("later")]);
    }
}
