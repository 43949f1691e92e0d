//! The timelines of all nodes, with the names that the views use. Pure: no clock or I/O.

use super::vertex::{End, Known, Side, Vertex};
use super::work::{Connections, Rates, Summary, Work};
use crate::past::{Past, time_at};
use crate::period::{DAY, HOUR, MINUTE, Period};
use crate::pods::Pods;
use serde::Serialize;
use skep_reports::{Figures, Interval, Measure, Peer, ServiceName, Subject, Timeline, WEEK};
use std::collections::{BTreeMap, HashMap, HashSet};

/// The lengths of the map's time line, each with that of a point, in seconds.
const TIME_LINES: [(u32, u32); 3] = [(HOUR, MINUTE), (DAY, HOUR), (WEEK, 3 * HOUR)];

/// Fewer seconds than these make no point of their own, and no gap in one.
const MOMENT: f64 = 5.0;

/// The period of a time line with about this length and end, and the seconds of its points.
pub(super) fn time_line(seconds: u32, until: Option<u32>) -> (Period, u32) {
    let (seconds, step) =
        TIME_LINES.into_iter().find(|(length, _)| *length >= seconds).unwrap_or(TIME_LINES[2]);
    (Period { seconds, until }, step)
}

/// Which figures are added up, and in which unit.
#[derive(Clone, Copy)]
pub(super) enum Sum {
    /// All, per second in which their node has counted.
    Rates,
    /// All, as they are.
    Counts,
    /// The rates between two times, in seconds since 1970.
    Between(f64, f64),
}

/// A subject with its ends.
pub(super) struct Named {
    /// As the node reports it.
    pub(super) subject: Subject,
    /// The client.
    pub(super) client: End,
    /// The server; `None` if a Service had no endpoint.
    pub(super) server: Option<End>,
}

impl Named {
    fn pair(&self) -> (&str, &str, u16) {
        (&self.subject.client.address, &self.subject.server.address, self.subject.port)
    }

    /// The namespace of the server or Service, or of the client if the server is in none.
    pub(super) fn namespace(&self) -> &str {
        let service = self.subject.service.as_ref().map(|service| service.namespace.as_str());
        let server = self.server.as_ref().and_then(|end| end.vertex.namespace());
        server.or(service).or(self.client.vertex.namespace()).unwrap_or_default()
    }

    /// The server, or else the Service without one.
    pub(super) fn target(&self) -> Option<Vertex> {
        let service = |ServiceName { namespace, name }| Vertex::Service { namespace, name };
        self.server
            .as_ref()
            .map(|end| end.vertex.clone())
            .or_else(|| self.subject.service.clone().map(service))
    }
}

/// The rates of a subject in some time.
pub(super) enum Activity {
    /// Those of [`Measure::Connections`].
    Connections(Rates),
    /// Those of calls, operations and turns.
    Work(Box<Work>),
}

/// The figures of one node.
#[derive(Clone, Copy)]
pub(super) struct NodeHistory<'a> {
    pub(super) timeline: &'a Timeline,
    subjects: &'a [Named],
}

impl<'a> NodeHistory<'a> {
    /// Seconds since 1970.
    fn end(self) -> f64 {
        time_at(self.timeline, 0.0).as_duration().as_secs_f64()
    }

    /// The intervals between two times, each with its share between them.
    fn within(self, from: f64, until: f64) -> impl Iterator<Item = (&'a Interval, f64)> {
        let (from, until) = (self.end() - from, self.end() - until);
        let share =
            move |one: &Interval| (one.from.min(from) - one.until.max(until)) / (one.from - one.until);
        // The times of intervals have milliseconds.
        self.timeline.intervals.iter().map(move |one| (one, share(one))).filter(|(_, share)| *share > 1e-6)
    }

    fn known_seconds(self, from: f64, until: f64) -> f64 {
        self.within(from, until).map(|(interval, share)| share * interval.known()).sum()
    }

    /// The sums of all intervals, by subject.
    pub(super) fn sums(self) -> impl Iterator<Item = (&'a Named, Figures)> {
        let mut all: BTreeMap<usize, Figures> = BTreeMap::new();
        for (index, figures) in self.timeline.intervals.iter().flat_map(|interval| &interval.figures) {
            all.entry(*index).or_default().append(figures);
        }
        all.into_iter().filter_map(move |(index, sums)| Some((self.subjects.get(index)?, sums)))
    }

    fn rates(self, sum: Sum, is_wanted: &impl Fn(&Named) -> bool) -> Vec<(&'a Named, Rates)> {
        let whole = |seconds: f64| {
            self.sums()
                .filter(|(named, _)| is_wanted(named))
                .map(|(named, sums)| (named, Rates::of(&sums, seconds)))
                .collect()
        };
        let (from, until) = match sum {
            Sum::Counts => return whole(1.0),
            Sum::Rates => return whole(self.timeline.intervals.iter().map(Interval::known).sum()),
            Sum::Between(from, until) => (from, until),
        };
        let known = self.known_seconds(from, until);
        let mut all: BTreeMap<usize, (&Named, Rates)> = BTreeMap::new();
        for (interval, share) in self.within(from, until) {
            for (index, figures) in &interval.figures {
                let Some(named) = self.subjects.get(*index).filter(|named| is_wanted(named)) else {
                    continue;
                };
                all.entry(*index)
                    .or_insert_with(|| (named, Rates::default()))
                    .1
                    .append(&Rates::of(figures, known / share));
            }
        }
        all.into_values().collect()
    }
}

/// What the nodes have kept.
#[derive(Default)]
pub(super) struct History {
    /// Without its subjects.
    pub(super) past: Past,
    /// Those of each timeline.
    subjects: Vec<Vec<Named>>,
    /// The pods whose requests are counted.
    pub(super) counted: Vec<End>,
    /// Why nodes are missing.
    pub(super) problems: Vec<String>,
}

/// The end of past traffic. An address without a name may have got its present pod later.
pub(super) fn past_end(peer: &Peer, side: Side, known: Known<'_>) -> End {
    let no_pods = Pods::default();
    End::of(peer, side, if peer.pod.is_empty() { Known { pods: &no_pods, ..known } } else { known })
}

impl History {
    /// The figures must have their names.
    pub(super) fn of(mut past: Past, known: Known<'_>) -> Self {
        let named = |subject: Subject| {
            let has_server = subject.server != Peer::default() && subject.server.service.is_empty();
            let server = has_server.then(|| past_end(&subject.server, Side::Server, known));
            Named { client: past_end(&subject.client, Side::Client, known), server, subject }
        };
        let subjects =
            past.timelines.iter_mut().map(|one| one.subjects.drain(..).map(named).collect()).collect();
        let counted = past
            .timelines
            .iter()
            .flat_map(|one| &one.counted)
            .map(|pod| past_end(pod, Side::Server, known))
            .collect();
        let problems = past
            .failures
            .iter()
            .map(|(node, failure)| format!("node {node}: {}", failure.message.trim()))
            .collect();
        History { past, subjects, counted, problems }
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeHistory<'_>> {
        self.past
            .timelines
            .iter()
            .zip(&self.subjects)
            .map(|(timeline, subjects)| NodeHistory { timeline, subjects })
    }

    /// Number of all figures.
    pub(super) fn size(&self) -> usize {
        self.past
            .timelines
            .iter()
            .flat_map(|node| &node.intervals)
            .map(|interval| interval.figures.len())
            .sum()
    }

    /// The activity of subjects.
    pub(super) fn activity(&self, sum: Sum, is_wanted: impl Fn(&Named) -> bool) -> Vec<(&Named, Activity)> {
        let (mut all, mut at_clients) = (Vec::new(), Vec::new());
        let mut served: HashMap<_, Work> = HashMap::new();
        for (named, rates) in self.nodes().flat_map(|node| node.rates(sum, &is_wanted)) {
            match named.subject.measure {
                Measure::Connections => all.push((named, Activity::Connections(rates))),
                Measure::ClientTurns => at_clients.push((named, rates)),
                Measure::Lookups | Measure::Throttling | Measure::Other => {}
                measure => {
                    let work = Work::at_server(measure, &named.subject.protocol, rates);
                    if matches!(measure, Measure::Calls | Measure::ServerTurns) {
                        served.entry(named.pair()).or_default().add(&work);
                    }
                    all.push((named, Activity::Work(work.into())));
                }
            }
        }
        let counted: HashSet<_> = self.counted.iter().map(End::identity).collect();
        for (named, turns) in at_clients {
            let is_counted = named.server.as_ref().is_some_and(|end| counted.contains(&end.identity()));
            all.push((
                named,
                Activity::Work(Work::at_client(turns, served.get(&named.pair()), is_counted).into()),
            ));
        }
        all
    }

    fn subjects(&self) -> impl Iterator<Item = &Named> {
        self.subjects.iter().flatten()
    }

    /// The time line of a vertex, or else of the traffic from and to some namespaces, or else of all.
    pub(super) fn course(
        &self,
        selected: Option<&Vertex>,
        namespaces: &[&str],
        (period, step): (Period, u32),
    ) -> Course {
        let api = Vertex::Service { namespace: "default".into(), name: "kubernetes".into() };
        let selected = if selected == Some(&Vertex::ApiServer(Side::Server)) { Some(&api) } else { selected };
        let is_through = |named: &Named| match (selected, &named.subject.service) {
            (Some(Vertex::Service { namespace, name }), Some(service)) => {
                (namespace, name) == (&service.namespace, &service.name)
            }
            _ => false,
        };
        let endpoint = |named: &Named| (named.subject.server.address.clone(), named.subject.port);
        let endpoints: HashSet<_> = self.subjects().filter(|named| is_through(named)).map(endpoint).collect();
        let is_served = |named: &Named| match (selected, named.subject.measure) {
            (Some(_), Measure::Routed) => Vertex::route(&named.subject.name).as_ref() == selected,
            (_, Measure::Operations | Measure::Routed | Measure::Lookups | Measure::Throttling) => false,
            (Some(Vertex::Service { .. }), Measure::Connections) => is_through(named),
            (Some(Vertex::Service { .. }), _) => endpoints.contains(&endpoint(named)),
            (Some(vertex), _) => named.server.as_ref().is_some_and(|end| end.vertex == *vertex),
            (None, _) => {
                let ends = [named.namespace(), named.client.vertex.namespace().unwrap_or_default()];
                namespaces.is_empty() || ends.iter().any(|namespace| namespaces.contains(namespace))
            }
        };
        let is_own = |named: &Named| {
            Some(&named.client.vertex) == selected
                && !matches!(named.subject.measure, Measure::Operations | Measure::Routed)
        };
        let is_client = !self.subjects().any(&is_served) && self.subjects().any(is_own);
        let mut ends = Vec::from_iter(self.nodes().map(NodeHistory::end));
        ends.sort_by(f64::total_cmp);
        let (now, length) = (ends.get(ends.len() / 2).copied().unwrap_or_default(), f64::from(step));
        let end = ((now - MOMENT) / length).ceil() * length;
        let point =
            |index: u32| {
                let (from, until) = (end - f64::from(index + 1) * length, end - f64::from(index) * length);
                let known = Vec::from_iter(self.nodes().map(|node| node.known_seconds(from, until)));
                let (mut connections, mut work) = (Rates::default(), Work::default());
                for (_, activity) in self.activity(Sum::Between(from, until), |one| {
                    if is_client { is_own(one) } else { is_served(one) }
                }) {
                    match activity {
                        Activity::Connections(rates) => connections.add(&rates),
                        Activity::Work(part) => work.add(&part),
                    }
                }
                let has_omitted =
                    self.nodes().flat_map(|node| node.within(from, until)).any(|(one, _)| one.omitted > 0);
                let has_gap = known.iter().any(|seconds| seconds + MOMENT < until.min(now) - from);
                known.iter().any(|seconds| *seconds > 0.0).then(|| Point {
                    is_partial: has_omitted || has_gap || !self.problems.is_empty(),
                    connections: Connections::of(&connections),
                    work: work.summary(),
                })
            };
        let points = (0..period.seconds / step).rev().map(point).collect();
        let notes = self.problems.iter().take(3).cloned().chain(self.past.gaps(period.seconds)).collect();
        Course { step, end, is_client, points, notes }
    }
}

/// The data of the page's time line.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Course {
    /// Seconds of each point.
    step: u32,
    /// The end of the last one, in seconds since 1970.
    end: f64,
    /// Whether the vertex serves nothing, so that the figures are those of what it calls.
    is_client: bool,
    /// The oldest one first; `None` where no node can tell.
    points: Vec<Option<Point>>,
    /// Why figures are missing.
    notes: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Point {
    /// Whether figures of some nodes are missing.
    is_partial: bool,
    #[serde(flatten)]
    connections: Connections,
    #[serde(flatten)]
    work: Summary,
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::agents::{Failure, NO_FIGURES};
    use serde_json::{Value, json};
    use skep_reports::FlowHistory;

    /// A pod in the namespace `shop`, whose workload has its name up to a hyphen.
    pub(in crate::map) fn pod(name: &str) -> Peer {
        let (address, workload) = (name.to_owned(), name.split('-').next().unwrap().to_owned());
        Peer { address, namespace: "shop".into(), pod: name.into(), workload, ..Peer::default() }
    }

    /// A subject with the client `web-1`.
    pub(in crate::map) fn subject(measure: Measure, server: Peer, protocol: &str) -> Subject {
        Subject {
            measure,
            client: pod("web-1"),
            server,
            port: 80,
            protocol: protocol.into(),
            ..Subject::default()
        }
    }

    /// The answer of a node with the same figures in each of these intervals.
    pub(in crate::map) fn answer(
        ages: &[(f64, f64)],
        all: Vec<(Subject, Figures)>,
        counted: &[&str],
    ) -> FlowHistory {
        let (subjects, figures): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        let figures: Vec<_> = figures.into_iter().enumerate().collect();
        let interval = |&(from, until): &(f64, f64)| Interval {
            from,
            until,
            figures: figures.clone(),
            ..Interval::default()
        };
        let timeline = Timeline {
            at: "2026-01-01T01:00:00Z".into(),
            subjects,
            intervals: ages.iter().map(interval).collect(),
            counted: counted.iter().map(|name| pod(name)).collect(),
            ..Timeline::default()
        };
        FlowHistory { timeline: Some(timeline), ..FlowHistory::default() }
    }

    /// The history of nodes with the names `n0`, `n1` and so on.
    pub(in crate::map) fn history(answers: impl IntoIterator<Item = FlowHistory>) -> History {
        let mut past = Past::default();
        for (index, answer) in answers.into_iter().enumerate() {
            let node = format!("n{index}");
            match answer.timeline {
                Some(timeline) => past.timelines.push(Timeline { node, ..timeline }),
                None => past.failures.push((node, Failure::new(NO_FIGURES))),
            }
        }
        History::of(past, Known { pods: &Pods::default(), ranges: &[] })
    }

    fn counting(count: u64, errors: u64) -> Figures {
        Figures { count, errors, ..Figures::default() }
    }

    fn course(history: &History, selected: &str, namespaces: &[&str]) -> Value {
        json!(history.course(selected.parse().ok().as_ref(), namespaces, time_line(HOUR, None)))
    }

    #[test]
    fn intervals_are_spread_over_minutes_and_unknown_time_is_not_zero() {
        let calls = vec![(subject(Measure::Calls, pod("api-1"), "http"), counting(180, 90))];
        let history = history([answer(&[(150.0, 60.0)], calls, &[]), answer(&[(120.0, 0.0)], vec![], &[])]);
        let course = course(&history, "", &[]);
        let point =
            |at: usize| ["requests", "errors", "isPartial"].map(|field| course["points"][at][field].clone());
        assert_eq!(course["points"][56], Value::Null);
        assert_eq!(
            json!([57, 58, 59].map(point)),
            json!([[2.0, 1.0, true], [2.0, 1.0, false], [0.0, 0.0, true]])
        );
        assert!(
            course["notes"][0]
                .as_str()
                .unwrap()
                .starts_with("n1 has only the last 2m0s of this period. This concerns 2"),
            "{course}"
        );
    }

    #[test]
    fn each_kind_of_vertex_has_its_own_course() {
        let service = Some(ServiceName { namespace: "shop".into(), name: "front".into() });
        let routed =
            Subject { name: "Ingress/shop/in".into(), ..subject(Measure::Routed, pod("api-1"), "http") };
        let all = vec![
            (Subject { service, ..subject(Measure::Connections, pod("api-1"), "TCP") }, counting(60, 0)),
            (subject(Measure::Calls, pod("api-1"), "http"), counting(60, 0)),
            (subject(Measure::Operations, pod("api-1"), "http"), counting(60, 0)),
            (subject(Measure::Calls, pod("api-2"), "http"), counting(120, 0)),
            (subject(Measure::Calls, pod("db-1"), "redis"), counting(240, 0)),
            (routed, counting(480, 0)),
        ];
        let history = history([answer(&[(60.0, 0.0)], all, &[])]);
        for (selected, namespaces, requests, is_client) in [
            ("", &[][..], 7.0, false),
            ("", &["other"][..], 0.0, false),
            ("service/shop/front", &[][..], 1.0, false),
            ("workload/shop/api", &[][..], 3.0, false),
            ("service/shop/idle", &[][..], 0.0, false),
            ("route/shop/Ingress/in", &[][..], 8.0, false),
            ("workload/shop/web", &[][..], 7.0, true),
        ] {
            let course = course(&history, selected, namespaces);
            let found = json!([course["points"][59]["requests"], course["isClient"]]);
            assert_eq!(found, json!([requests, is_client]), "{selected}");
        }
    }

    #[test]
    fn a_namespace_has_the_failures_of_its_clients_and_of_its_servers() {
        let server = Peer { namespace: "data".into(), ..pod("db-1") };
        let refused = vec![(subject(Measure::Connections, server, "TCP"), counting(60, 60))];
        let history = history([answer(&[(60.0, 0.0)], refused, &[])]);
        let failed = |namespaces| course(&history, "", namespaces)["points"][59]["failed"].take();
        assert_eq!(
            [&["shop"][..], &["data"], &["shop", "data"], &["other"]].map(failed),
            [1.0, 1.0, 1.0, 0.0]
        );
    }
}
