//! The timelines of all nodes, with the names that the views use. Pure: no clock or I/O.

use super::vertex::{End, Known, Side, Vertex};
use super::work::{Connections, Rates, Summary, Work};
use crate::agents::HOUR;
use crate::pods::Pods;
use jiff::{SignedDuration, Timestamp};
use serde::Serialize;
use skep_object::duration;
use skep_reports::{FlowHistory, Interval, Measure, Peer, ServiceName, Subject, Timeline};
use std::collections::{BTreeMap, HashMap, HashSet};

/// The time of a point of the map's time line, in seconds.
pub(super) const STEP: u32 = 60;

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
    Work(Work),
}

struct NodeHistory {
    name: String,
    subjects: Vec<Named>,
    intervals: Vec<Interval>,
}

impl NodeHistory {
    /// The intervals between two ages, each with its seconds between them.
    fn within(&self, (from, until): (f64, f64)) -> impl Iterator<Item = (&Interval, f64)> {
        let parts = self.intervals.iter().map(move |one| (one, one.from.min(from) - one.until.max(until)));
        parts.filter(|(_, seconds)| *seconds > 0.0)
    }

    fn known_seconds(&self, ages: (f64, f64)) -> f64 {
        self.within(ages).map(|(_, seconds)| seconds).sum()
    }

    /// The mean rates in the part of a time that the node knows.
    fn rates(&self, ages: (f64, f64), is_wanted: &impl Fn(&Named) -> bool) -> Vec<(&Named, Rates)> {
        let known = self.known_seconds(ages);
        let mut all: BTreeMap<usize, (&Named, Rates)> = BTreeMap::new();
        for (interval, seconds) in self.within(ages) {
            for (index, figures) in &interval.figures {
                let Some(named) = self.subjects.get(*index).filter(|named| is_wanted(named)) else {
                    continue;
                };
                let part = Rates::of(figures, (interval.from - interval.until) * known / seconds);
                all.entry(*index).or_insert_with(|| (named, Rates::default())).1.append(&part);
            }
        }
        all.into_values().collect()
    }
}

/// What the nodes have kept.
#[derive(Default)]
pub(super) struct History {
    nodes: Vec<NodeHistory>,
    /// The pods whose requests are counted now.
    pub(super) counted: Vec<End>,
    /// Why nodes are missing.
    pub(super) problems: Vec<String>,
}

impl History {
    /// Adds the answer of a node.
    pub(super) fn add(&mut self, node: &str, answer: Result<FlowHistory, String>, known: Known<'_>) {
        let missing = || crate::agents::NO_FIGURES.to_owned();
        let Timeline { at, subjects, intervals, counted, .. } =
            match answer.and_then(|history| history.timeline.ok_or_else(missing)) {
                Ok(timeline) => timeline,
                Err(problem) => return self.problems.push(format!("node {node}: {problem}")),
            };
        let (at, no_pods) = (at.parse::<Timestamp>().unwrap_or_default(), Pods::default());
        // An address may have got its present pod after the traffic.
        let end = |peer: &Peer, side, age: f64| {
            let (mut peer, age) = (peer.clone(), SignedDuration::try_from_secs_f64(age).unwrap_or_default());
            known.pods.complete_at(&mut peer, at.checked_sub(age).unwrap_or(at));
            End::of(&peer, side, Known { pods: &no_pods, ..known })
        };
        let last_active: HashMap<usize, f64> = intervals
            .iter()
            .flat_map(|one| one.figures.iter().map(|(index, _)| (*index, one.until)))
            .collect();
        let named = |(index, subject): (usize, Subject)| {
            let age = last_active.get(&index).copied().unwrap_or_default();
            let has_server = subject.server != Peer::default() && subject.server.service.is_empty();
            let server = has_server.then(|| end(&subject.server, Side::Server, age));
            Named { client: end(&subject.client, Side::Client, age), server, subject }
        };
        let subjects = subjects.into_iter().enumerate().map(named).collect();
        self.counted.extend(counted.iter().map(|pod| end(pod, Side::Server, 0.0)));
        self.nodes.push(NodeHistory { name: node.to_owned(), subjects, intervals });
    }

    /// Number of all figures.
    pub(super) fn size(&self) -> usize {
        self.nodes.iter().flat_map(|node| &node.intervals).map(|interval| interval.figures.len()).sum()
    }

    /// What the nodes that have answered cannot tell about the last seconds.
    pub(super) fn gaps(&self, seconds: u32) -> Vec<String> {
        let ages = (f64::from(seconds), 0.0);
        let others = |count: usize, text: &str| match count {
            0 | 1 => String::new(),
            _ => format!(" ({count} nodes {text})"),
        };
        let known = self
            .nodes
            .iter()
            .map(|node| (node.intervals.first().map_or(0, |oldest| oldest.from as i64), &node.name));
        // The oldest minute is removed as a whole.
        let short: Vec<_> = known.filter(|(known, _)| (*known as f64) < 0.9 * ages.0).collect();
        let short = short.iter().min().map(|(known, node)| {
            let known = duration::format(SignedDuration::from_secs(*known));
            let others = others(short.len(), "have less than was asked for");
            format!("{node} has only the last {known}{others}: an agent keeps one hour, and nothing from before its start.")
        });
        let has_omitted = |node: &&NodeHistory| node.within(ages).any(|(interval, _)| interval.omitted > 0);
        let full: Vec<_> = self.nodes.iter().filter(has_omitted).collect();
        let full = full.first().map(|node| {
            let (node, others) = (&node.name, others(full.len(), "have done so"));
            format!("{node} has omitted figures for lack of memory{others}, so rates are too low. The metrics have all.")
        });
        short.into_iter().chain(full).collect()
    }

    /// The activity of subjects between two ages in seconds, the greater one first.
    pub(super) fn activity(
        &self,
        ages: (f64, f64),
        is_wanted: impl Fn(&Named) -> bool,
    ) -> Vec<(&Named, Activity)> {
        let (mut all, mut at_clients) = (Vec::new(), Vec::new());
        let mut served: HashMap<_, Work> = HashMap::new();
        for (named, rates) in self.nodes.iter().flat_map(|node| node.rates(ages, &is_wanted)) {
            match named.subject.measure {
                Measure::Connections => all.push((named, Activity::Connections(rates))),
                Measure::ClientTurns => at_clients.push((named, rates)),
                Measure::Lookups | Measure::Other => {}
                measure => {
                    let work = Work::at_server(measure, &named.subject.protocol, rates);
                    if matches!(measure, Measure::Calls | Measure::ServerTurns) {
                        served.entry(named.pair()).or_default().add(&work);
                    }
                    all.push((named, Activity::Work(work)));
                }
            }
        }
        let counted: HashSet<_> = self.counted.iter().map(End::identity).collect();
        for (named, turns) in at_clients {
            let is_counted = named.server.as_ref().is_some_and(|end| counted.contains(&end.identity()));
            all.push((named, Activity::Work(Work::at_client(turns, served.get(&named.pair()), is_counted))));
        }
        all
    }

    fn subjects(&self) -> impl Iterator<Item = &Named> {
        self.nodes.iter().flat_map(|node| &node.subjects)
    }

    /// The last hour of a vertex, or else of the traffic from and to some namespaces, or else of all.
    pub(super) fn course(&self, selected: Option<&Vertex>, namespaces: &[&str]) -> Course {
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
            (_, Measure::Operations | Measure::Routed | Measure::Lookups) => false,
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
        let point = |index: u32| {
            let ages = (f64::from((index + 1) * STEP), f64::from(index * STEP));
            let knowing = self.nodes.iter().filter(|node| node.known_seconds(ages) > 0.0).count();
            let (mut connections, mut work) = (Rates::default(), Work::default());
            for (_, activity) in
                self.activity(ages, |one| if is_client { is_own(one) } else { is_served(one) })
            {
                match activity {
                    Activity::Connections(rates) => connections.add(&rates),
                    Activity::Work(part) => work.add(&part),
                }
            }
            let has_omitted =
                self.nodes.iter().flat_map(|node| node.within(ages)).any(|(one, _)| one.omitted > 0);
            (knowing > 0).then(|| Point {
                is_partial: has_omitted || knowing < self.nodes.len() + self.problems.len(),
                connections: Connections::of(&connections),
                work: work.summary(),
            })
        };
        let points = (0..HOUR / STEP).rev().map(point).collect();
        let notes = self.problems.iter().take(3).cloned().chain(self.gaps(HOUR)).collect();
        Course { step: STEP, is_client, points, notes }
    }
}

/// The data of the page's time line.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Course {
    /// Seconds of each point.
    step: u32,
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
    use crate::pods::Pod;
    use serde_json::{Value, json};
    use skep_reports::Figures;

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
        let interval =
            |&(from, until): &(f64, f64)| Interval { from, until, figures: figures.clone(), omitted: 0 };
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
        let mut history = History::default();
        for (index, answer) in answers.into_iter().enumerate() {
            history.add(&format!("n{index}"), Ok(answer), Known { pods: &Pods::default(), ranges: &[] });
        }
        history
    }

    fn counting(count: u64, errors: u64) -> Figures {
        Figures { count, errors, ..Figures::default() }
    }

    fn course(history: &History, selected: &str, namespaces: &[&str]) -> Value {
        json!(history.course(selected.parse().ok().as_ref(), namespaces))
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
            course["notes"][0].as_str().unwrap().starts_with("n1 has only the last 2m0s (2 nodes"),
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

    #[test]
    fn a_pod_does_not_get_the_earlier_traffic_of_its_address() {
        let mut pods = Pods::default();
        let (addresses, started) = (vec!["10.0.0.1".into()], "2026-01-01T00:50:00Z".parse().ok());
        pods.put(Pod { name: "new".into(), addresses, started, ..Pod::default() });
        let server = Peer { address: "10.0.0.1".into(), ..Peer::default() };
        let all = vec![(subject(Measure::Connections, server, "TCP"), counting(1, 0))];
        let mut history = History::default();
        for ages in [(1300.0, 1200.0), (60.0, 0.0)] {
            history.add("n", Ok(answer(&[ages], all.clone(), &[])), Known { pods: &pods, ranges: &[] });
        }
        let names: Vec<_> = history.subjects().map(|named| &named.server.as_ref().unwrap().name).collect();
        assert_eq!(names, ["10.0.0.1", "new"]);
    }
}
