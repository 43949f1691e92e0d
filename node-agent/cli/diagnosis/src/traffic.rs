//! The figures and events of all nodes, with complete names, by client and by server.

use crate::course::{Course, Point, Sums};
use crate::facts::{Facts, Pod};

use jiff::Timestamp;
use skep_reports::{FlowEvent, FlowHistory, Measure, Peer, ServiceName, Subject, Timeline};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::IpAddr;
use std::ops::Range;

/// Maximum seconds between two sightings of an address for which it is taken to have the same pod.
const SAME_POD: f64 = 130.0;

/// A client or server, without regard to its pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Party {
    /// With namespace and name.
    Workload(String, String),
    /// A Service that has not led to an endpoint.
    Service(ServiceName),
    /// Anything else, by its name or address.
    Outside(String),
    /// The server of all lookups.
    Dns,
    #[default]
    Nobody,
}

impl Party {
    pub(crate) fn of(pod: &Pod) -> Self {
        Party::Workload(pod.namespace.clone(), pod.workload.clone())
    }

    pub(crate) fn namespace(&self) -> &str {
        match self {
            Party::Workload(namespace, _) | Party::Service(ServiceName { namespace, .. }) => namespace,
            _ => "",
        }
    }

    pub(crate) fn name(&self) -> &str {
        match self {
            Party::Workload(_, name) | Party::Service(ServiceName { name, .. }) | Party::Outside(name) => {
                name
            }
            Party::Dns => "DNS",
            Party::Nobody => "clients",
        }
    }
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Party::Workload(namespace, name) => write!(f, "{namespace}/{name}"),
            Party::Service(ServiceName { namespace, name }) => write!(f, "Service {namespace}/{name}"),
            _ => f.write_str(self.name()),
        }
    }
}

/// One side of a series.
#[derive(Clone, Debug, Default)]
pub(crate) struct Side {
    pub(crate) party: Party,
    pub(crate) pod: String,
    pub(crate) node: String,
}

/// The course of one subject on one node, or one kept event.
#[derive(Debug)]
pub(crate) struct Series<'a> {
    /// [`Measure::Other`] for an event.
    pub(crate) measure: Measure,
    pub(crate) event: Option<&'a FlowEvent>,
    pub(crate) client: Side,
    pub(crate) server: Side,
    pub(crate) service: Option<ServiceName>,
    pub(crate) port: u16,
    pub(crate) protocol: &'a str,
    pub(crate) name: &'a str,
    pub(crate) points: Vec<Point<'a>>,
}

impl Series<'_> {
    pub(crate) const fn is_turns(&self) -> bool {
        matches!(self.measure, Measure::ClientTurns | Measure::ServerTurns)
    }

    pub(crate) fn is_event(&self, kind: &str) -> bool {
        self.event.is_some_and(|event| event.kind == kind)
    }

    /// The age of its beginning.
    pub(crate) fn began(&self) -> f64 {
        self.points.first().map_or(0.0, |point| point.from)
    }

    /// Its counters in some slices.
    pub(crate) fn sum(&self, slices: &Range<usize>) -> Sums {
        let mut sums = Sums::default();
        self.points.iter().for_each(|point| sums.count_in(&point.sums, point.within(slices)));
        sums
    }

    pub(crate) fn is_in(&self, slices: &Range<usize>) -> bool {
        self.points.iter().any(|point| point.within(slices) > 0.0)
    }
}

/// Several series as one.
pub(crate) fn course<'a>(series: impl IntoIterator<Item = &'a Series<'a>>) -> Course {
    let mut course = Course::default();
    series.into_iter().flat_map(|one| &one.points).for_each(|point| course.add(point));
    course
}

pub(crate) fn grouped<'a, K: Ord>(
    series: impl IntoIterator<Item = &'a Series<'a>>,
    key: impl Fn(&'a Series<'a>) -> K,
) -> BTreeMap<K, Vec<&'a Series<'a>>> {
    let mut groups = BTreeMap::<K, Vec<_>>::new();
    series.into_iter().for_each(|one| groups.entry(key(one)).or_default().push(one));
    groups
}

/// A course for each route, or where routes are not known, for each port.
pub(crate) fn parts<'a>(series: &[&'a Series<'a>]) -> Vec<Course> {
    let groups = grouped(series.iter().copied(), |one| (&one.server.party, one.measure, one.port, one.name));
    groups.into_values().map(course).collect()
}

/// The key with the most errors in some slices.
pub(crate) fn commonest<'a, K: Ord>(
    series: impl IntoIterator<Item = &'a Series<'a>>,
    slices: &Range<usize>,
    key: impl Fn(&'a Series<'a>, &'a Point<'a>) -> Option<K>,
) -> Option<K> {
    let mut errors = BTreeMap::<K, f64>::new();
    for one in series {
        for point in &one.points {
            let weight = point.sums.errors * point.within(slices);
            if let Some(key) = key(one, point).filter(|_| weight > 0.0) {
                *errors.entry(key).or_default() += weight;
            }
        }
    }
    errors.into_iter().rev().max_by(|a, b| a.1.total_cmp(&b.1)).map(|(key, _)| key)
}

/// The traffic of the hour.
pub(crate) struct Traffic<'a> {
    pub(crate) series: Vec<Series<'a>>,
    /// Those of [`Measure::Throttling`], which are no traffic.
    pub(crate) throttled: Vec<Series<'a>>,
    by_client: BTreeMap<Party, Vec<usize>>,
    by_server: BTreeMap<Party, Vec<usize>>,
    /// Namespace and name of the pods whose requests are counted.
    pub(crate) counted: BTreeSet<(&'a str, &'a str)>,
}

impl<'a> Traffic<'a> {
    /// With `only`, the other pods of that pod's workload are left out.
    pub(crate) fn of(facts: &'a Facts, only: Option<&Pod>) -> Self {
        let histories = facts.nodes.values().filter_map(|node| node.history.as_ref()?.as_ref().ok());
        let (mut raw, mut counted) = (Vec::new(), BTreeSet::new());
        for history in histories {
            raw.extend(history.timeline.iter().flat_map(figures));
            raw.extend(events(history, facts.now));
            let pods = history.timeline.iter().flat_map(|timeline| &timeline.counted);
            counted.extend(pods.map(|peer| (peer.namespace.as_str(), peer.pod.as_str())));
        }
        let names = Names::of(facts, &raw);
        let only = only.map(|pod| (Party::of(pod), &pod.name));
        let is_other =
            |side: &Side| only.as_ref().is_some_and(|(party, pod)| side.party == *party && side.pod != **pod);
        let series = raw.into_iter().map(|(series, client, server)| names.complete(series, client, server));
        let series = series.filter(|one| !is_other(&one.client) && !is_other(&one.server));
        let (throttled, series): (_, Vec<_>) = series.partition(|one| one.measure == Measure::Throttling);
        let (mut by_client, mut by_server) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
        for (index, one) in series.iter().enumerate() {
            by_client.entry(one.client.party.clone()).or_default().push(index);
            by_server.entry(one.server.party.clone()).or_default().push(index);
        }
        Traffic { series, throttled, by_client, by_server, counted }
    }

    fn listed(&self, indices: Option<&Vec<usize>>) -> Vec<&Series<'a>> {
        indices.into_iter().flatten().filter_map(|index| self.series.get(*index)).collect()
    }

    /// What a client sends to others.
    pub(crate) fn sent(&self, client: &Party) -> Vec<&Series<'a>> {
        let mut sent = self.listed(self.by_client.get(client));
        sent.retain(|one| one.server.party != *client && one.server.party != Party::Nobody);
        sent
    }

    pub(crate) fn received(&self, server: &Party) -> Vec<&Series<'a>> {
        self.listed(self.by_server.get(server))
    }
}

/// The calls among some series, each once: by route if possible, and as the client saw them only if the server's pod has no figures.
pub(crate) fn calls<'a>(series: &[&'a Series<'a>]) -> Vec<&'a Series<'a>> {
    let rank = |one: &Series<'_>| match one.measure {
        Measure::Operations => Some(0),
        Measure::Calls => Some(1),
        Measure::ServerTurns => Some(2),
        Measure::Routed => Some(3),
        Measure::ClientTurns => Some(4),
        _ => None,
    };
    let ranked = series.iter().copied().filter(|one| rank(one).is_some());
    let by_pod = grouped(ranked, |one| (&one.server.party, &one.server.pod, one.port));
    let best = by_pod.into_values().flat_map(|mut all| {
        let best = all.iter().filter_map(|one| rank(one)).min();
        // The server's turns are those of other connections than its calls.
        all.retain(|one| rank(one) == best || one.measure == Measure::ServerTurns);
        all
    });
    best.collect()
}

/// The series of known clients among those that a server has received. Probes are requests, but their connections are not counted.
pub(crate) fn without_probes<'a>(received: &[&'a Series<'a>]) -> Vec<&'a Series<'a>> {
    let connections = received.iter().filter(|one| one.measure == Measure::Connections);
    let clients = BTreeSet::from_iter(connections.map(|one| &one.client.party));
    let is_known = |one: &&Series<'_>| {
        one.measure != Measure::Operations
            && (!one.client.pod.is_empty() || clients.contains(&one.client.party))
    };
    received.iter().copied().filter(is_known).collect()
}

/// A series without its sides, and these as the node has reported them.
type Raw<'a> = (Series<'a>, &'a Peer, &'a Peer);

fn figures(timeline: &Timeline) -> Vec<Raw<'_>> {
    let mut points = vec![Vec::new(); timeline.subjects.len()];
    for interval in &timeline.intervals {
        for (index, figures) in &interval.figures {
            if let (Some(points), Some(subject)) = (points.get_mut(*index), timeline.subjects.get(*index)) {
                let (sums, code) = (Sums::of(subject.measure, figures), figures.last_error.as_str());
                points.push(Point { from: interval.from, until: interval.until.max(0.0), sums, code });
            }
        }
    }
    let subjects = timeline.subjects.iter().zip(points);
    // The calls of the protocol `encrypted` are connections.
    let known = subjects.filter(|(one, _)| one.measure != Measure::Other && one.protocol != "encrypted");
    let series = known.filter(|(_, points)| !points.is_empty()).map(|(subject, points)| {
        let Subject { measure, client, server, service, port, protocol, name } = subject;
        let series = Series {
            measure: *measure,
            event: None,
            client: Side::default(),
            server: Side::default(),
            service: service.clone(),
            port: *port,
            protocol,
            name,
            points,
        };
        (series, client, server)
    });
    series.collect()
}

fn events(history: &FlowHistory, now: Timestamp) -> impl Iterator<Item = Raw<'_>> {
    let now = history.timeline.as_ref().and_then(|timeline| timeline.at.parse().ok()).unwrap_or(now);
    let age = move |time: &str| Some(now.duration_since(time.parse().ok()?).as_secs_f64().max(0.0));
    history.events.iter().filter(|event| event.omitted == 0 && !event.is_reported()).filter_map(
        move |event| {
            let (until, times) = (age(event.until())?, event.times() as f64);
            let sums = Sums { count: times, errors: times, ..Sums::default() };
            let series = Series {
                measure: Measure::Other,
                event: Some(event),
                client: Side::default(),
                server: Side::default(),
                service: event.service.clone(),
                port: event.server_port,
                protocol: &event.protocol,
                name: "",
                points: vec![Point {
                    from: age(&event.at)?.max(until + 0.001),
                    until,
                    sums,
                    code: &event.reason,
                }],
            };
            Some((series, &event.client, &event.server))
        },
    )
}

/// A node knows the names of its own pods and of those behind Services. This has the others.
struct Names<'a> {
    facts: &'a Facts,
    pods: HashMap<&'a str, &'a Pod>,
    /// The names that addresses had, with the ages of the beginning and the end of that time.
    sightings: HashMap<&'a str, BTreeMap<&'a Peer, (f64, f64)>>,
}

fn span(series: &Series<'_>) -> (f64, f64) {
    (series.began(), series.points.last().map_or(0.0, |point| point.until))
}

impl<'a> Names<'a> {
    fn of(facts: &'a Facts, raw: &[Raw<'a>]) -> Self {
        let pods = facts.namespaces.values().flat_map(|one| one.pods.values()).filter(|pod| !pod.has_ended);
        let pods = pods.flat_map(|pod| pod.addresses.iter().map(move |address| (address.as_str(), pod)));
        let mut sightings = HashMap::<_, BTreeMap<_, _>>::new();
        for (series, client, server) in raw {
            let (from, until) = span(series);
            for peer in [*client, *server].into_iter().filter(|peer| !peer.pod.is_empty()) {
                let known = sightings.entry(peer.address.as_str()).or_default();
                let known: &mut (f64, f64) = known.entry(peer).or_insert((from, until));
                *known = (known.0.max(from), known.1.min(until));
            }
        }
        Names { facts, pods: pods.collect(), sightings }
    }

    fn complete(&self, mut series: Series<'a>, client: &Peer, server: &Peer) -> Series<'a> {
        (series.client, series.server) = (self.side(client, span(&series)), self.side(server, span(&series)));
        let is_to_node = series.measure == Measure::Connections && !server.node.is_empty();
        let is_query =
            is_to_node && series.service.as_ref().is_some_and(|service| service.name == "kube-dns");
        if series.measure == Measure::Lookups || series.is_event("dns") || is_query {
            series.server = Side { party: Party::Dns, ..Side::default() };
        }
        if let Party::Service(name) = &series.server.party {
            series.service = Some(name.clone());
        }
        if let (Party::Nobody | Party::Service(_), Some(name)) = (&series.server.party, &series.service) {
            // A client's socket has the ClusterIP if its packets are translated later.
            let behind = if series.is_turns() { self.facts.selected(name) } else { Vec::new() };
            series.server.party = behind.first().map_or(Party::Service(name.clone()), |pod| Party::of(pod));
        }
        series
    }

    fn side(&self, peer: &Peer, (from, until): (f64, f64)) -> Side {
        let is_bare = peer.pod.is_empty() && peer.node.is_empty() && !peer.address.is_empty();
        let sightings = self.sightings.get(peer.address.as_str()).filter(|_| is_bare).into_iter().flatten();
        let distances = sightings.map(|(named, seen)| (*named, until.max(seen.1) - from.min(seen.0)));
        let nearest = distances.filter(|one| one.1 <= SAME_POD).min_by(|a, b| a.1.total_cmp(&b.1));
        let holder = self.pods.get(peer.address.as_str()).copied();
        let holder = holder.filter(|pod| is_bare && self.facts.age(pod.created) >= until);
        let peer = nearest.filter(|_| holder.is_none()).map_or(peer, |(named, _)| named);
        let listed = holder.or_else(|| self.facts.pod(&peer.namespace, &peer.pod));
        let address = peer.address.parse::<IpAddr>().ok();
        let mut nodes = self.facts.nodes.iter();
        let by_range =
            address.and_then(|ip| nodes.find(|(_, node)| node.ranges.iter().any(|net| net.contains(&ip))));
        // A pod of a StatefulSet may have been on another node under the same name.
        let node =
            by_range.map(|(name, _)| name).or(listed.map(|pod| &pod.node)).unwrap_or(&peer.node).clone();
        if let Some(pod) = listed {
            return Side { party: Party::of(pod), pod: pod.name.clone(), node };
        }
        let party = if !peer.pod.is_empty() {
            let workload = if peer.workload.is_empty() { &peer.pod } else { &peer.workload };
            Party::Workload(peer.namespace.clone(), workload.clone())
        } else if !peer.service.is_empty() {
            Party::Service(ServiceName { namespace: peer.namespace.clone(), name: peer.service.clone() })
        } else {
            let name = [&peer.domain, &peer.address].into_iter().find(|name| !name.is_empty());
            name.map_or(Party::Nobody, |name| Party::Outside(name.clone()))
        };
        Side { party, pod: peer.pod.clone(), node }
    }
}
