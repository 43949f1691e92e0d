//! Sums of requests by workload and operation. Their number is limited, whatever clients and servers send: the metrics of all
//! nodes end up in one database.

use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::RandomState;
use skep_abi::segment::Ends;
use skep_metrics::{Exposition, Family, Kind};
use skep_protocols::{Call, Code, Findings, OTHER_ROUTE, Operation, Outcome, Protocol, Unread};

use super::ServerWorkload;
use super::routes::{Fold, Patterns, has_words, widest};

/// Maximum number of workloads, more than a node has pods; the one without requests for the longest time is forgotten.
const MAX_WORKLOADS: usize = 256;
/// A workload or an operation without requests for this long is forgotten, since it may be gone.
const QUIET: Duration = Duration::from_secs(3600);
/// Maximum number of operations of a workload that are in use; the others have the route or method [`OTHER_ROUTE`].
const MAX_ROUTES: usize = 100;
/// The same with those that were folded, and stay for [`BRIEFLY_QUIET`].
const MAX_WITH_FOLDED: usize = 3 * MAX_ROUTES;
/// The same time for an operation that was folded, or that takes the room of others.
const BRIEFLY_QUIET: Duration = Duration::from_secs(600);
/// A position in the routes is folded if there is no room and it has this many values,
const SOME_VALUES: usize = 10;
/// or if it has this many, and most of them had no more than so many calls.
const MANY_VALUES: usize = 50;
const FEW_CALLS: u64 = 2;
/// Maximum number of folded positions of a workload.
const MAX_FOLDS: usize = 32;
/// In the metrics, a route with words is [`OTHER_ROUTE`] until so many connections have asked for it: names and tokens rarely recur.
const CONNECTIONS: usize = 3;
/// Maximum number of response codes of an operation; the others are [`Code::OTHER`].
const MAX_CODES: usize = 16;

/// Upper bounds of the histograms' buckets in seconds, for HTTP and for other calls.
const HTTP_BOUNDS: &[f64] = &[0.005, 0.025, 0.1, 0.5, 2.5, 10.0];
const CALL_BOUNDS: [f64; 13] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0];

#[derive(Debug, Default)]
struct OperationSums {
    codes: BTreeMap<(Code, Outcome), u64>,
    /// Calls by their first bucket.
    buckets: [u64; CALL_BOUNDS.len() + 1],
    seconds: f64,
    /// The calls among `codes` whose responses were truncated later.
    truncated: u64,
    /// When the last call has ended.
    changed: u64,
    /// Whether further calls belong to a folded route. The sums stay until they were collected.
    is_folded: bool,
    /// The connections with such calls, while they are fewer than [`CONNECTIONS`]. The operation is in the metrics only if this is empty.
    first_connections: Vec<Ends>,
    /// The calls from that time, which are not among the other sums.
    withheld: u64,
}

/// The sums of one workload.
#[derive(Debug, Default)]
pub(super) struct WorkloadSums {
    /// Both versions of HTTP count as HTTP/1.
    operations: HashMap<Operation, OperationSums, RandomState>,
    /// The number of those that are folded.
    folded: usize,
    /// Each with the time of its last use.
    folds: Vec<(Fold, u64)>,
    missed_calls: u64,
    missed_bytes: u64,
    unread: BTreeMap<Unread, u64>,
    /// When the last request was answered, in nanoseconds of the programs' clock.
    changed: u64,
}

fn bounds(protocol: Protocol) -> &'static [f64] {
    if protocol == Protocol::Http1 { HTTP_BOUNDS } else { &CALL_BOUNDS }
}

/// The protocol under which calls appear in the metrics.
pub(super) fn in_metrics(protocol: Protocol) -> Protocol {
    if protocol == Protocol::Http2 { Protocol::Http1 } else { protocol }
}

fn route(operation: &Operation) -> Option<&str> {
    operation.path.as_deref().filter(|path| operation.protocol == Protocol::Http1 && path.starts_with('/'))
}

/// Whether an operation may have a name or a token in its route.
pub(super) fn is_doubtful(operation: &Operation, patterns: &Patterns) -> bool {
    let path = operation.path.as_deref().filter(|path| path.starts_with('/'));
    in_metrics(operation.protocol) == Protocol::Http1 && path.is_some_and(|route| has_words(route, patterns))
}

/// What an operation counts as if there is no room for it.
pub(super) fn other(Operation { protocol, verb, .. }: &Operation) -> Operation {
    let verb = if in_metrics(*protocol) == Protocol::Http1 { verb } else { "" };
    Operation { protocol: *protocol, verb, path: Some(OTHER_ROUTE.into()) }
}

impl OperationSums {
    fn add(&mut self, call: &Call, count: u64, at: u64) {
        let Call { code, outcome, duration, .. } = *call;
        let bounds = bounds(in_metrics(call.operation.protocol));
        self.changed = at;
        let has_code = self.codes.len() < MAX_CODES || self.codes.contains_key(&(code, outcome));
        *self.codes.entry((if has_code { code } else { Code::OTHER }, outcome)).or_default() += count;
        if let Some(seconds) = duration.map(|duration| duration.as_secs_f64()) {
            self.buckets[bounds.partition_point(|bound| *bound < seconds)] += count;
            self.seconds += seconds * count as f64;
        }
    }

    fn calls(&self) -> u64 {
        self.codes.values().sum::<u64>() + self.withheld
    }

    fn is_withheld(&self) -> bool {
        !self.first_connections.is_empty()
    }

    /// Notes a call on a connection; returns whether too few have asked for the operation.
    fn withholds(&mut self, connection: Ends) -> bool {
        if !self.first_connections.contains(&connection) {
            self.first_connections.push(connection);
        }
        if self.first_connections.len() >= CONNECTIONS {
            self.first_connections = Vec::new();
        }
        self.is_withheld()
    }
}

impl WorkloadSums {
    /// Adds equal calls, and gives their operation its name. Calls that are [doubtful](is_doubtful) come with their connection.
    pub(super) fn add(&mut self, call: &mut Call, count: u64, patterns: &Patterns, connection: Option<Ends>) {
        let (protocol, at) = (call.operation.protocol, self.changed);
        call.operation.protocol = in_metrics(protocol);
        let known = patterns.is_empty().then(|| self.operations.get_mut(&call.operation)).flatten();
        if let Some(sums) = known.filter(|sums| !sums.is_folded && !sums.is_withheld()) {
            sums.add(call, count, at);
        } else {
            let used = self.name(&mut call.operation, call.may_be_made_up, patterns);
            self.folds
                .iter_mut()
                .enumerate()
                .filter(|(index, _)| used >> index & 1 == 1)
                .for_each(|(_, fold)| fold.1 = at);
            let before = self.operations.len();
            let sums = self.operations.entry(call.operation.clone()).or_default();
            let is_open = route(&call.operation).is_some() && (sums.is_withheld() || sums.codes.is_empty());
            if connection.is_some_and(|connection| is_open && sums.withholds(connection)) {
                (sums.withheld, sums.changed) = (sums.withheld + count, at);
                self.operations.entry(other(&call.operation)).or_default().add(call, count, at);
            } else {
                sums.first_connections.clear();
                sums.add(call, count, at);
            }
            if self.operations.len() > before {
                self.fold();
            }
        }
        call.operation.protocol = protocol;
    }

    /// Notes that the response of a call which was added is truncated, and names its operation as [`Self::add`] does.
    pub(super) fn add_truncated(&mut self, call: &mut Call, patterns: &Patterns) {
        call.operation = self.name_of(call.operation.clone(), call.may_be_made_up, patterns);
        let operation = Operation { protocol: in_metrics(call.operation.protocol), ..call.operation.clone() };
        let is_shown = self.operations.get(&operation).is_some_and(|sums| !sums.is_withheld());
        let is_withheld = !is_shown && is_doubtful(&operation, patterns);
        let sums =
            self.operations.entry(if is_withheld { other(&operation) } else { operation }).or_default();
        (sums.truncated, sums.changed) = (sums.truncated + 1, self.changed);
    }

    /// The name that an operation would get.
    pub(super) fn name_of(
        &self,
        mut operation: Operation,
        may_be_made_up: bool,
        patterns: &Patterns,
    ) -> Operation {
        let protocol = operation.protocol;
        operation.protocol = in_metrics(protocol);
        self.name(&mut operation, may_be_made_up, patterns);
        Operation { protocol, ..operation }
    }

    /// Applies patterns, folds and limits. Returns a bit for each fold that was used.
    fn name(&self, operation: &mut Operation, may_be_made_up: bool, patterns: &Patterns) -> u64 {
        let is_known =
            |operation: &Operation| self.operations.get(operation).is_some_and(|sums| !sums.is_folded);
        let declared = route(operation).and_then(|route| patterns.find(route)).cloned();
        let (is_declared, mut used) = (declared.is_some(), 0);
        operation.path = declared.or(operation.path.take());
        for (index, (fold, _)) in self.folds.iter().enumerate() {
            if is_declared || is_known(operation) {
                break;
            }
            if let Some(folded) = route(operation).and_then(|route| fold.apply(route)) {
                (operation.path, used) = (Some(folded), used | 1 << index);
            }
        }
        // Scanners ask for many paths that do not exist, which must not use up the routes.
        let may_be_added = self.has_room() && (is_declared || !may_be_made_up);
        if !may_be_added && !is_known(operation) {
            *operation = other(operation);
        }
        used
    }

    fn has_room(&self) -> bool {
        self.operations.len() - self.folded < MAX_ROUTES && self.operations.len() < MAX_WITH_FOLDED
    }

    /// Folds the position with the most values, if they are many. Routes with more calls than most keep their names.
    fn fold(&mut self) {
        let has_room = self.has_room();
        let least = if has_room { MANY_VALUES } else { SOME_VALUES };
        if self.operations.len() - self.folded < least || self.folds.len() >= MAX_FOLDS {
            return;
        }
        let active = self.operations.iter().filter(|(_, sums)| !sums.is_folded);
        let Some(fold) = widest(active.filter_map(|(operation, _)| route(operation)), least) else { return };
        let is_concerned =
            |operation: &Operation| route(operation).and_then(|route| fold.apply(route)).is_some();
        let concerned =
            self.operations.iter_mut().filter(|(operation, sums)| !sums.is_folded && is_concerned(operation));
        let mut concerned: Vec<_> = concerned.map(|(_, sums)| sums).collect();
        concerned.sort_unstable_by_key(|sums| sums.calls());
        let typical = concerned.get(concerned.len() / 2).map_or(0, |sums| sums.calls());
        if has_room && typical > FEW_CALLS {
            return;
        }
        for sums in concerned.into_iter().filter(|sums| sums.calls() <= typical) {
            sums.is_folded = true;
            self.folded += 1;
        }
        self.folds.retain(|(known, _)| *known != fold);
        self.folds.push((fold, self.changed));
    }

    fn expire(&mut self, now: Duration) {
        let is_within =
            |time: Duration, changed: u64| now.saturating_sub(Duration::from_nanos(changed)) < time;
        let has_room = self.has_room();
        self.operations.retain(|_, sums| {
            is_within(if has_room && !sums.is_folded { QUIET } else { BRIEFLY_QUIET }, sums.changed)
        });
        self.folded = self.operations.values().filter(|sums| sums.is_folded).count();
        self.folds.retain(|(_, used)| is_within(QUIET, *used));
    }

    /// Takes over what a decoder could not read.
    pub(super) fn take_missed(&mut self, findings: &mut Findings) {
        self.missed_calls += mem::take(&mut findings.missed_calls);
        self.missed_bytes += mem::take(&mut findings.missed_bytes);
        if let Some(why) = findings.unread.take() {
            *self.unread.entry(why).or_default() += 1;
        }
    }
}

/// Sums since the agent started.
#[derive(Debug, Default)]
pub(super) struct RequestSums {
    workloads: HashMap<Arc<ServerWorkload>, WorkloadSums, RandomState>,
}

type Labels<'a> = Vec<(&'static str, &'a str)>;

pub(super) fn labels<'a>(workload: &'a ServerWorkload, more: &[(&'static str, &'a str)]) -> Labels<'a> {
    [&[("namespace", &*workload.namespace), ("workload", &*workload.name)], more].concat()
}

fn write_durations(mut family: Family<'_>, operations: &[(Labels<'_>, Protocol, &OperationSums)]) {
    for (labels, protocol, sums) in operations {
        let totals = sums.buckets.iter().scan(0, |total, count| {
            *total += count;
            Some(*total)
        });
        family.histogram(
            labels,
            bounds(*protocol).iter().copied().zip(totals),
            (sums.seconds, sums.buckets.iter().sum()),
        );
    }
}

impl RequestSums {
    /// Whether nothing was added.
    pub(super) fn is_empty(&self) -> bool {
        self.workloads.is_empty()
    }

    /// The sums of a workload, which grow at the time `at`.
    pub(super) fn of(&mut self, workload: &Arc<ServerWorkload>, at: u64) -> &mut WorkloadSums {
        if self.workloads.len() >= MAX_WORKLOADS && !self.workloads.contains_key(workload) {
            let quietest = self.workloads.iter().min_by_key(|(_, sums)| sums.changed);
            quietest
                .map(|(workload, _)| workload.clone())
                .and_then(|workload| self.workloads.remove(&workload));
        }
        let sums = self.workloads.entry(workload.clone()).or_default();
        sums.changed = at;
        sums
    }

    /// The sums of a workload, if it has any.
    pub(super) fn get(&self, workload: &ServerWorkload) -> Option<&WorkloadSums> {
        self.workloads.get(workload)
    }

    /// The protocols that each workload has served, some of them repeatedly.
    pub(super) fn protocols(&self) -> impl Iterator<Item = (&ServerWorkload, Protocol)> {
        self.workloads
            .iter()
            .flat_map(|(workload, sums)| sums.operations.keys().map(|one| (&**workload, one.protocol)))
    }

    /// Removes the workloads and operations that have had no request for a long time.
    pub(super) fn expire(&mut self, now: Duration) {
        self.workloads.retain(|_, sums| now.saturating_sub(Duration::from_nanos(sums.changed)) < QUIET);
        self.workloads.values_mut().for_each(|sums| sums.expire(now));
    }

    /// Writes the metrics.
    pub(super) fn write(&self, out: &mut Exposition) {
        let workloads: BTreeMap<_, _> = self.workloads.iter().collect();
        let (mut http, mut calls) = (Vec::new(), Vec::new());
        for (workload, sums) in &workloads {
            for (Operation { protocol, verb, path }, sums) in
                sums.operations.iter().filter(|(_, sums)| !sums.is_withheld()).collect::<BTreeMap<_, _>>()
            {
                let name = path.as_deref().unwrap_or(verb);
                match protocol {
                    Protocol::Http1 => {
                        http.push((labels(workload, &[("method", verb), ("route", name)]), *protocol, sums))
                    }
                    _ => calls.push((
                        labels(workload, &[("protocol", protocol.name()), ("method", name)]),
                        *protocol,
                        sums,
                    )),
                }
            }
        }
        let help = "HTTP requests to pods that have ended, by route and response code.";
        let mut family = out.family("skep_http_requests_total", Kind::Counter, help);
        for (labels, _, sums) in &http {
            let mut codes: BTreeMap<Code, u64> = BTreeMap::new();
            sums.codes.iter().for_each(|((code, _), count)| *codes.entry(*code).or_default() += count);
            for (code, count) in codes {
                family.sample(&[&labels[..], &[("code", &code.to_string())]].concat(), count);
            }
        }
        let help = "Those of them below code 500 whose body the server has not completed.";
        let mut family = out.family("skep_http_truncated_responses_total", Kind::Counter, help);
        for (labels, _, sums) in http.iter().filter(|(.., sums)| sums.truncated > 0) {
            family.sample(labels, sums.truncated);
        }
        let help = "Time from the beginning of an HTTP request to that of the response, seen from the pod.";
        write_durations(out.family("skep_http_request_duration_seconds", Kind::Histogram, help), &http);

        let help = "Calls of gRPC, PostgreSQL, MySQL and Redis that pods have answered, by method or verb and status.";
        let mut family = out.family("skep_calls_total", Kind::Counter, help);
        for (labels, _, sums) in &calls {
            for ((code, outcome), count) in &sums.codes {
                family.sample(
                    &[&labels[..], &[("code", &code.to_string()), ("result", outcome.name())]].concat(),
                    count,
                );
            }
        }
        let help = "Time from the beginning of such a call to its result, seen from the pod.";
        write_durations(out.family("skep_call_duration_seconds", Kind::Histogram, help), &calls);
        write_missed(out, &workloads);
    }
}

fn write_missed(out: &mut Exposition, workloads: &BTreeMap<&Arc<ServerWorkload>, &WorkloadSums>) {
    let help = "Calls and HTTP requests whose result was not seen.";
    let mut family = out.family("skep_calls_missed_total", Kind::Counter, help);
    for (workload, sums) in workloads {
        family.sample(&labels(workload, &[]), sums.missed_calls);
    }
    let help = "Bytes of their connections that were lost or could not be decoded, and may have contained further calls.";
    let mut family = out.family("skep_call_missed_bytes_total", Kind::Counter, help);
    for (workload, sums) in workloads {
        family.sample(&labels(workload, &[]), sums.missed_bytes);
    }
    let help =
        "Connections to pods whose calls cannot be counted, because of encryption or another protocol.";
    let mut family = out.family("skep_call_unread_connections_total", Kind::Counter, help);
    for (workload, sums) in workloads {
        for (why, count) in &sums.unread {
            family.sample(&labels(workload, &[("reason", why.name())]), count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::get;
    use super::*;

    impl WorkloadSums {
        fn get(&mut self, route: &str, code: u16) {
            self.add(&mut get(route, code, Some(30)), 1, &Patterns::default(), None);
        }
    }

    fn workload(name: &str) -> Arc<ServerWorkload> {
        Arc::new(ServerWorkload { namespace: "shop".into(), name: name.into() })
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
        sums.of(&web, 1).get("/wp-admin", 404);
        sums.of(&web, 1).get("/cart", 200);
        sums.of(&web, 1).get("/cart", 404);
        assert_eq!(
            counters(&sums),
            [
                r#"route="/cart",code="200"} 1"#,
                r#"route="/cart",code="404"} 1"#,
                r#"route="other",code="404"} 1"#,
            ]
        );
        for number in 0..1000 {
            // No position has many values.
            let route: String = (0..5).map(|place| format!("/x{}", (number >> (2 * place)) % 4)).collect();
            sums.of(&web, 1).get(&route, 200);
        }
        let lines = counters(&sums);
        assert_eq!(lines.len(), MAX_ROUTES + 2, "two routes have two codes");
        assert!(lines.iter().any(|line| line == r#"route="other",code="200"} 902"#), "{lines:?}");
    }

    #[test]
    fn names_of_things_are_folded_and_leave_room_for_other_routes() {
        let (mut sums, web) = (RequestSums::default(), workload("web"));
        (0..20).for_each(|_| sums.of(&web, 1).get("/products/search", 200));
        (0..1000).for_each(|number| sums.of(&web, 1).get(&format!("/products/hat-{number}"), 200));
        sums.of(&web, 1).get("/products/hat-1", 200);
        let counts =
            counters(&sums).into_iter().map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap());
        assert_eq!(counts.sum::<u64>(), 1021, "no call is lost or counted twice");
        for (route, code) in [("/products/search", 200), ("/checkout", 500), ("/products/cap", 200)] {
            sums.of(&web, 2).get(route, code);
        }
        sums.expire(BRIEFLY_QUIET + Duration::from_nanos(2));
        assert_eq!(
            counters(&sums),
            [
                r#"route="/checkout",code="500"} 1"#,
                r#"route="/products/search",code="200"} 21"#,
                r#"route="/products/{id}",code="200"} 953"#,
            ]
        );
    }

    #[test]
    fn routes_in_regular_use_are_folded_only_without_room_and_the_rarer_ones_first() {
        let (mut sums, web) = (RequestSums::default(), workload("web"));
        let mut is_named = |number: usize| {
            let (route, mut call) = (format!("/api/m{number}"), get(&format!("/api/m{number}"), 200, None));
            sums.of(&web, 1).add(&mut call, 3 + number as u64, &Patterns::default(), None);
            call.operation.path.as_deref() == Some(&*route)
        };
        assert!((0..MAX_ROUTES).all(&mut is_named));
        assert_eq!([0, 90, MAX_ROUTES].map(is_named), [false, true, false]);
    }

    #[test]
    fn idle_routes_of_a_busy_workload_are_forgotten_and_declared_ones_have_their_names() {
        let (mut sums, web) = (RequestSums::default(), workload("web"));
        sums.of(&web, 0).get("/old", 200);
        sums.of(&web, 1).add(&mut get("/files/a/b", 404, None), 1, &Patterns::parse("/files/*"), None);
        sums.expire(QUIET);
        assert_eq!(counters(&sums), [r#"route="/files/*",code="404"} 1"#]);
    }

    #[test]
    fn codes_of_a_route_are_limited() {
        let (mut sums, web) = (RequestSums::default(), workload("web"));
        (200..300).for_each(|code| sums.of(&web, 1).get("/", code));
        let lines = counters(&sums);
        assert_eq!(lines.len(), MAX_CODES + 1);
        assert_eq!(lines[MAX_CODES], r#"route="/",code="other"} 84"#);
    }

    #[test]
    fn workload_without_requests_for_long_makes_room() {
        let mut sums = RequestSums::default();
        sums.of(&workload("web"), 5).get("/", 200);
        for number in 1..MAX_WORKLOADS {
            sums.of(&workload(&number.to_string()), 10).get("/", 200);
        }
        sums.of(&workload("web"), 20).get("/", 200);
        sums.of(&workload("late"), 21).get("/", 200);
        assert_eq!(sums.workloads.len(), MAX_WORKLOADS);
        assert_eq!(counters(&sums), [r#"route="/",code="200"} 2"#]);
    }

    #[test]
    fn workloads_without_requests_for_an_hour_are_forgotten() {
        let mut sums = RequestSums::default();
        sums.of(&workload("gone"), 0).get("/", 200);
        sums.of(&workload("later"), 1).get("/", 200);
        sums.expire(QUIET);
        assert_eq!(sums.workloads.into_keys().collect::<Vec<_>>(), [workload("later")]);
    }
}
