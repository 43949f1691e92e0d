//! Rate, errors and duration of requests by route, and what happened to connections.
//!
//! Each worker counts in a [`Tally`] of its own, so that requests share no cache line. Readers move the tallies into the totals.

use http::StatusCode;
use parking_lot::{Mutex, MutexGuard};
use skep_metrics::{Exposition, Kind, Numbers};
use skep_reports::{HttpReport, Peer, RouteReport};
use skep_routes::Key;
use skep_routes::table::Rule;
use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Further routes are counted together, under the kind `other`.
const MAX_ROUTES: usize = 2000;
/// Further pairs of route and endpoint are not on the map.
const MAX_PAIRS: usize = 5000;
/// A pair without requests for so long is forgotten.
const PAIR_LIFETIME: Duration = Duration::from_secs(120);
/// Upper bounds of the durations in microseconds.
const BOUNDS: [u64; 9] =
    [1_000, 5_000, 25_000, 100_000, 250_000, 1_000_000, 2_500_000, 10_000_000, 60_000_000];
const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

#[derive(Clone, Copy, Default)]
struct Counts {
    by_class: [u64; CLASSES.len()],
    /// Not cumulative.
    by_duration: [u64; BOUNDS.len()],
    micros: u64,
}

impl Counts {
    fn add(&mut self, other: &Counts) {
        let own = self.by_class.iter_mut().chain(&mut self.by_duration);
        own.zip(other.by_class.iter().chain(&other.by_duration)).for_each(|(sum, count)| *sum += count);
        self.micros += other.micros;
    }
}

/// The address of a rule, and an endpoint.
type RuleAndEndpoint = (usize, Option<SocketAddr>);

/// The latest requests of one worker. It keeps their rules alive.
#[derive(Default)]
pub(crate) struct Tally(Mutex<BTreeMap<RuleAndEndpoint, Box<Counted>>>);

type Counted = (Option<Arc<Rule>>, Counts);

impl Tally {
    pub(crate) fn count(
        &self,
        rule: Option<&Arc<Rule>>,
        endpoint: Option<SocketAddr>,
        status: StatusCode,
        took: Duration,
    ) {
        let (place, micros) =
            ((rule.map_or(0, |rule| Arc::as_ptr(rule).addr()), endpoint), took.as_micros() as u64);
        let mut all = self.0.lock();
        let counts = &mut all.entry(place).or_insert_with(|| Box::new((rule.cloned(), Counts::default()))).1;
        counts.by_class[usize::from(status.as_u16() / 100).clamp(1, CLASSES.len()) - 1] += 1;
        if let Some(bucket) = counts.by_duration.get_mut(BOUNDS.partition_point(|bound| *bound < micros)) {
            *bucket += 1;
        }
        counts.micros += micros;
    }
}

/// The requests for a route that have gone to one endpoint.
struct Pair {
    requests: u64,
    errors: u64,
    micros: u64,
    last: Instant,
}

#[derive(Default)]
pub(crate) struct Totals {
    tallies: Vec<Arc<Tally>>,
    routes: BTreeMap<Key, Counts>,
    other: Counts,
    unrouted: Counts,
    pairs: BTreeMap<(Key, Option<SocketAddr>), Pair>,
}

impl Totals {
    fn add(&mut self, route: Option<&Key>, endpoint: Option<SocketAddr>, counts: &Counts, now: Instant) {
        let Some(route) = route else { return self.unrouted.add(counts) };
        match self.routes.len() < MAX_ROUTES || self.routes.contains_key(route) {
            true => self.routes.entry(route.clone()).or_default().add(counts),
            false => self.other.add(counts),
        }
        let key = (route.clone(), endpoint);
        if self.pairs.len() < MAX_PAIRS || self.pairs.contains_key(&key) {
            let pair = self.pairs.entry(key).or_insert(Pair { requests: 0, errors: 0, micros: 0, last: now });
            pair.requests += counts.by_class.iter().sum::<u64>();
            pair.errors += counts.by_class[CLASSES.len() - 1];
            (pair.micros, pair.last) = (pair.micros + counts.micros, now);
        }
    }
}

pub(crate) struct Metrics {
    totals: Mutex<Totals>,
    /// By a fixed set of reasons.
    pub(crate) dropped: Numbers<1>,
    pub(crate) retries: Numbers<0>,
    pub(crate) lost_lines: Numbers<0>,
    pub(crate) uncollected: Numbers<0>,
}

impl Default for Metrics {
    fn default() -> Self {
        let help = "Connections that the gateway refused or ended.";
        let dropped = Numbers::counter("skep_gateway_dropped_connections_total", ["reason"], help);
        let retries = Numbers::counter("skep_gateway_retries_total", [], "Requests that were sent again.");
        let help = "Lines of the access log that were dropped, since the output was too slow.";
        let lost_lines = Numbers::counter("skep_gateway_lost_log_lines_total", [], help);
        let help = "Request bodies without a length for which the pod had no disk space.";
        let uncollected = Numbers::counter("skep_gateway_uncollected_bodies_total", [], help);
        [&retries, &lost_lines, &uncollected].iter().for_each(|counter| counter.add([], 0));
        Metrics { totals: Mutex::default(), dropped, retries, lost_lines, uncollected }
    }
}

impl Metrics {
    pub(crate) fn new_tally(&self) -> Arc<Tally> {
        self.totals.lock().tallies.push_mut(Arc::default()).clone()
    }

    /// Empties the tallies into the totals. To be called every few seconds.
    pub(crate) fn collect(&self) -> MutexGuard<'_, Totals> {
        let (mut totals, now) = (self.totals.lock(), Instant::now());
        totals.pairs.retain(|_, pair| now - pair.last < PAIR_LIFETIME);
        let recent: Vec<_> =
            totals.tallies.iter().map(|tally| std::mem::take(&mut *tally.0.lock())).collect();
        for ((_, endpoint), counted) in recent.into_iter().flatten() {
            totals.add(counted.0.as_ref().map(|rule| &rule.route), endpoint, &counted.1, now);
        }
        totals
    }

    /// Removes the series of all routes but these.
    pub(crate) fn retain<'a>(&self, routes: impl Iterator<Item = &'a Key>) {
        let routes: HashSet<&Key> = routes.collect();
        self.collect().routes.retain(|route, _| routes.contains(route));
    }

    /// The sums by route and endpoint, without the gateway's own name.
    pub(crate) fn reports(&self) -> Vec<RouteReport> {
        let report = |((route, endpoint), pair): (&(Key, Option<SocketAddr>), &Pair)| RouteReport {
            kind: route.kind.name().to_owned(),
            namespace: route.name.namespace.to_string(),
            name: route.name.name.to_string(),
            http: HttpReport {
                client: Peer::default(),
                server: Peer {
                    address: endpoint.map(|at| at.ip().to_string()).unwrap_or_default(),
                    ..Peer::default()
                },
                port: endpoint.map_or(0, |at| at.port()),
                requests: pair.requests,
                errors: pair.errors,
                timed: pair.requests,
                seconds: pair.micros as f64 / 1e6,
                ..HttpReport::default()
            },
        };
        self.collect().pairs.iter().map(report).collect()
    }

    pub(crate) fn expose(&self, out: &mut Exposition) {
        let totals = self.collect();
        let routes = totals
            .routes
            .iter()
            .map(|(key, counts)| ([key.kind.name(), &key.name.namespace, &key.name.name], counts));
        let all = routes.chain([(["other", "", ""], &totals.other), (["none", "", ""], &totals.unrouted)]);
        let help = "Requests by route and class of status.";
        let mut requests = out.family("skep_gateway_requests_total", Kind::Counter, help);
        for ([kind, namespace, route], counts) in all.clone() {
            let classes = CLASSES.into_iter().zip(counts.by_class);
            for (code, count) in classes.filter(|(code, count)| *count > 0 || *code == "5xx") {
                let labels =
                    [("kind", kind), ("route_namespace", namespace), ("route", route), ("code", code)];
                requests.sample(&labels, count);
            }
        }
        let help = "Time from the head of a request to the end of its response.";
        let mut durations = out.family("skep_gateway_request_duration_seconds", Kind::Histogram, help);
        for ([kind, namespace, route], counts) in all {
            let mut sum = 0;
            let buckets = BOUNDS.into_iter().zip(counts.by_duration).map(|(bound, count)| {
                sum += count;
                (bound as f64 / 1e6, sum)
            });
            let labels = [("kind", kind), ("route_namespace", namespace), ("route", route)];
            durations.histogram(&labels, buckets, (counts.micros as f64 / 1e6, counts.by_class.iter().sum()));
        }
        self.dropped.expose(out);
        self.retries.expose(out);
        self.lost_lines.expose(out);
        self.uncollected.expose(out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_number_of_series_is_bounded_and_deleted_routes_make_room() {
        let metrics = Metrics::default();
        let (one, other) = (metrics.new_tally(), metrics.new_tally());
        let rule = |at: usize| Arc::new(Rule::of(skep_routes::Kind::Ingress.key("n", &at.to_string())));
        let rules: Vec<Arc<Rule>> = (0..MAX_PAIRS + 3).map(rule).collect();
        for rule in &rules {
            one.count(Some(rule), None, StatusCode::OK, Duration::from_millis(5));
            if rule.route.name.name.ends_with("000") {
                drop(metrics.collect());
            }
        }
        assert_eq!((metrics.reports().len(), metrics.collect().routes.len()), (MAX_PAIRS, MAX_ROUTES));
        metrics.retain(rules.last().map(|rule| &rule.route).into_iter());
        other.count(rules.last(), None, StatusCode::BAD_GATEWAY, Duration::from_millis(6));
        let mut out = Exposition::default();
        metrics.expose(&mut out);
        let text = out.into_text();
        for line in [
            r#"requests_total{kind="other",route_namespace="",route="",code="2xx"} 3003"#,
            r#"requests_total{kind="Ingress",route_namespace="n",route="5002",code="5xx"} 1"#,
            r#"route="5002",le="0.005"} 0"#,
            r#"route="5002",le="0.025"} 1"#,
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
        assert!(!text.contains(r#"route="7""#));
        tokio::time::advance(PAIR_LIFETIME).await;
        assert_eq!(metrics.reports(), []);
    }
}
