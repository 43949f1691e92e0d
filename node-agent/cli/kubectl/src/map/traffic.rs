//! The state behind the map, from the reports of all nodes. Pure: time is an argument, in seconds since any instant.

use super::meter::{CallMeter, Coverage, Meter};
use super::vertex::{End, Known, Side, Vertex};
use jiff::Timestamp;
use skep_reports::{
    DnsReport, EdgeReport, Measure, Peer, RefusalReport, ServiceName, Subject, TrafficReport, UnreachablePeer,
};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;

/// Number of figures of an edge.
pub(super) const FIGURES: usize = 10;

/// The sums of an edge. [`super::graph`] takes them apart in the same order, and by the first three, [`Meter`] recognizes one that begins
/// again.
fn sums_of(edge: &EdgeReport) -> [f64; FIGURES] {
    [
        edge.opened as f64,
        edge.failed as f64,
        edge.closed as f64,
        edge.sent_bytes as f64,
        edge.received_bytes as f64,
        edge.retransmitted as f64,
        edge.connect_seconds,
        edge.rtt_seconds + edge.open_rtt_seconds,
        // Each connection has one at its end.
        (edge.closed + edge.open_rtts) as f64,
        edge.segments as f64,
    ]
}

/// The addresses of a client and a server. By them, an edge finds its refusals, calls and turns, which another node may report.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Pair {
    /// The client's address.
    pub(super) client: String,
    /// The server's address.
    pub(super) server: String,
    /// The server's port.
    pub(super) port: u16,
    /// `TCP` or `UDP`.
    pub(super) protocol: String,
}

impl Pair {
    fn new(client: &Peer, server: &Peer, port: u16, protocol: &str) -> Self {
        Pair {
            client: client.address.clone(),
            server: server.address.clone(),
            port,
            protocol: protocol.to_owned(),
        }
    }
}

/// The key of an edge on a node. It contains no names: a node goes on counting when an address gets another pod, and an agent
/// that has just started may not know the name of a Service yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct EdgeKey {
    /// Its addresses.
    pub(super) pair: Pair,
    pub(super) service_id: u32,
}

impl EdgeKey {
    fn of(edge: &EdgeReport) -> Self {
        EdgeKey {
            pair: Pair::new(&edge.client, &edge.server, edge.port, &edge.protocol),
            service_id: edge.service_id,
        }
    }
}

/// The connections of one client to one server.
#[derive(Clone, Debug)]
pub(super) struct Edge {
    /// Its figures.
    pub(super) meter: Meter<FIGURES>,
    /// The client.
    pub(super) client: End,
    /// The Service in between.
    pub(super) service: Option<Vertex>,
    /// The server; `None` if the Service had no endpoint for the client.
    pub(super) server: Option<End>,
    /// When a connection was last opened, refused, closed, or seen in use.
    pub(super) changed: f64,
}

/// Finds the ends of the edges in a report.
#[derive(Clone, Copy)]
struct Namer<'a> {
    known: Known<'a>,
    /// If it is empty, API servers are known only behind their Service.
    api_servers: &'a [SocketAddr],
}

impl Namer<'_> {
    /// Client and server of an edge.
    fn ends(self, edge: &EdgeReport) -> (End, Option<End>) {
        let api_ports = |peer: &Peer| {
            let address = peer.address.parse().ok();
            self.api_servers.iter().filter(move |server| Some(server.ip()) == address).map(SocketAddr::port)
        };
        let mut client = End::of(&edge.client, Side::Client, self.known);
        if matches!(client.vertex, Vertex::Outside(_)) && api_ports(&edge.client).next().is_some() {
            client = client.into_api_server(Side::Client);
        }
        if edge.server == Peer::default() || !edge.server.service.is_empty() {
            return (client, None);
        }
        let server = End::of(&edge.server, Side::Server, self.known);
        let is_api = edge
            .service
            .as_ref()
            .is_some_and(|service| service.namespace == "default" && service.name == "kubernetes")
            || api_ports(&edge.server).any(|port| port == edge.port);
        (client, Some(if is_api { server.into_api_server(Side::Server) } else { server }))
    }
}

impl Edge {
    /// An edge that was reported for the first time.
    fn new(report: &EdgeReport, namer: Namer<'_>) -> Self {
        let (client, server) = namer.ends(report);
        Edge { meter: Meter::starting_at([0.0; FIGURES]), client, service: None, server, changed: 0.0 }
    }

    /// Whether both ends have their names.
    fn is_known(&self) -> bool {
        self.client.is_known() && self.server.as_ref().is_none_or(End::is_known)
    }

    /// Takes over what a node reports this many seconds after its last report. `None` for its first one, which says nothing about rates.
    fn update(&mut self, report: &EdgeReport, seconds: Option<f64>, namer: Namer<'_>, now: f64) {
        let sums = sums_of(report);
        let has_changed = *self.meter.sums() != sums;
        // A quiet edge keeps its names: its pods may be gone, and their addresses in use again.
        if has_changed || !self.is_known() {
            let (client, server) = namer.ends(report);
            let has_other_server =
                self.server.as_ref().map(|end| &end.name) != server.as_ref().map(|end| &end.name);
            if has_changed && (has_other_server || self.client.name != client.name) {
                // The address belongs to another pod now, which has not caused the former traffic.
                self.meter.reset_rates();
            }
            (self.client, self.server) = (client, server);
        }
        if let Some(ServiceName { namespace, name }) = report.service.clone() {
            self.service = Some(Vertex::Service { namespace, name });
        }
        match seconds {
            Some(seconds) => self.meter.update(sums, seconds),
            None => self.meter = Meter::starting_at(sums),
        }
        self.changed = now - report.idle_seconds;
    }
}

/// Connections that network policies refuse.
#[derive(Clone, Debug)]
pub(super) struct Refusal {
    /// Their addresses.
    pub(super) pair: Pair,
    /// An edge without figures, for the case that no node counts these connections. It has changed with the last dropped packet.
    pub(super) edge: Edge,
    /// Names of the policies.
    pub(super) policies: Vec<String>,
    /// Whether they only report.
    pub(super) is_reported: bool,
}

impl Refusal {
    fn of(report: &RefusalReport, namer: Namer<'_>, now: f64) -> Self {
        let RefusalReport { client, server, port, protocol, policies, idle_seconds, is_reported } =
            report.clone();
        let pair = Pair::new(&client, &server, port, &protocol);
        let edge = Edge::new(&EdgeReport { client, server, port, ..EdgeReport::default() }, namer);
        Refusal { pair, edge: Edge { changed: now - idle_seconds, ..edge }, policies, is_reported }
    }
}

/// The requests that a pod of the gateway has sent to one server for one route.
#[derive(Clone, Debug)]
pub(super) struct Routed {
    /// An edge without figures, with the route in the place of a Service.
    pub(super) edge: Edge,
    /// The requests.
    pub(super) meter: CallMeter,
}

/// What calls or turns are about. As [`EdgeKey`], it contains no names of pods.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct CallKey {
    /// Their addresses.
    pub(super) pair: Pair,
    /// As [`Subject::measure`].
    pub(super) measure: Measure,
    /// As [`Subject::protocol`].
    pub(super) protocol: String,
    /// As [`Subject::name`].
    pub(super) name: String,
}

/// DNS queries of one client.
#[derive(Clone, Debug)]
pub(super) struct DnsClient {
    /// The client.
    pub(super) end: End,
    /// Number of responses by response code.
    pub(super) responses: BTreeMap<String, Meter<1>>,
    /// Sum of the response times.
    pub(super) seconds: Meter<1>,
}

/// What a node has reported.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeTraffic {
    at: Option<Timestamp>,
    /// Corrects the rates of all meters.
    pub(super) coverage: Coverage,
    /// Its edges.
    pub(super) edges: HashMap<EdgeKey, Edge>,
    /// What its policies have lately refused.
    pub(super) refusals: Vec<Refusal>,
    /// Calls, operations and turns of its pods.
    pub(super) calls: HashMap<CallKey, CallMeter>,
    /// Its pods whose requests are counted.
    pub(super) counted: Vec<End>,
    /// Requests that its pods of the gateway have routed.
    pub(super) routes: HashMap<(Vertex, Pair), Routed>,
    /// DNS queries of its pods, by address.
    pub(super) dns: HashMap<String, DnsClient>,
    /// Connections that are in no edge, because the node's map is full.
    pub(super) omitted: Option<Meter<1>>,
    /// The machines whose backends it excludes.
    pub(super) excluded: Vec<UnreachablePeer>,
    /// Why the node does not answer.
    pub(super) problem: Option<String>,
}

impl NodeTraffic {
    fn add(&mut self, report: &TrafficReport, known: Known<'_>, now: f64) {
        let at = match report.at.parse::<Timestamp>() {
            Ok(at) => at,
            Err(e) => {
                self.problem =
                    Some(format!("invalid time {:?} in the report of the node's agent: {e}", report.at));
                return;
            }
        };
        self.problem = None;
        self.excluded.clone_from(&report.excluded);
        if self.at == Some(at) {
            // The agent has not read its counters again.
            return;
        }
        let seconds = self.at.map(|before| at.duration_since(before).as_secs_f64());
        // A clock that was set back is like a first report.
        let seconds = seconds.filter(|seconds| *seconds > 0.0);
        match seconds {
            Some(seconds) => self.coverage.extend(seconds),
            None => self.coverage = Coverage::default(),
        }
        self.at = Some(at);
        let namer = Namer { known, api_servers: &report.api_servers };
        self.add_edges(&report.edges, seconds, namer, now);
        self.refusals = report.refusals.iter().map(|refusal| Refusal::of(refusal, namer, now)).collect();
        self.counted = report.counted.iter().map(|pod| End::of(pod, Side::Server, known)).collect();
        self.add_calls(report, seconds, namer, now);
        let mut dns = std::mem::take(&mut self.dns);
        for client in &report.dns {
            let address = &client.client.address;
            let client = advance_dns(dns.remove(address), client, seconds, known);
            self.dns.insert(address.clone(), client);
        }
        self.omitted = Some(advance(self.omitted.take(), [report.omitted as f64], seconds));
    }

    fn add_calls(&mut self, report: &TrafficReport, seconds: Option<f64>, namer: Namer<'_>, now: f64) {
        let (mut calls, mut routes) = (std::mem::take(&mut self.calls), std::mem::take(&mut self.routes));
        for (_, Subject { measure, client, server, port, protocol, name, .. }, sums) in report.figures() {
            if matches!(measure, Measure::Connections | Measure::Lookups | Measure::Throttling) {
                continue;
            }
            let pair = Pair::new(&client, &server, port, "TCP");
            if measure != Measure::Routed {
                let key = CallKey { pair, measure, protocol, name };
                let meter = calls.remove(&key).unwrap_or_default().advanced(sums, seconds);
                self.calls.insert(key, meter);
                continue;
            }
            let Some(key) = Vertex::route(&name).map(|route| (route, pair)) else { continue };
            let (old_edge, meter) = routes.remove(&key).map(|old| (old.edge, old.meter)).unzip();
            let meter: CallMeter = meter.unwrap_or_default();
            // A quiet edge keeps its names.
            let edge = old_edge.filter(|_| meter.is_at(&sums)).unwrap_or_else(|| {
                let new = Edge::new(&EdgeReport { client, server, port, ..EdgeReport::default() }, namer);
                Edge { service: Some(key.0.clone()), changed: now, ..new }
            });
            self.routes.insert(key, Routed { edge, meter: meter.advanced(sums, seconds) });
        }
    }

    /// Edges that are not reported any more are forgotten: the node has removed them, and would count from zero again.
    fn add_edges(&mut self, reports: &[EdgeReport], seconds: Option<f64>, namer: Namer<'_>, now: f64) {
        let mut before = std::mem::take(&mut self.edges);
        for report in reports {
            let key = EdgeKey::of(report);
            let mut edge = before.remove(&key).unwrap_or_else(|| Edge::new(report, namer));
            edge.update(report, seconds, namer, now);
            self.edges.insert(key, edge);
        }
    }
}

/// A meter after a report, given the one before. What is new began at zero, unless it is in the first report.
fn advance<const N: usize>(before: Option<Meter<N>>, sums: [f64; N], seconds: Option<f64>) -> Meter<N> {
    let Some(seconds) = seconds else { return Meter::starting_at(sums) };
    let mut meter = before.unwrap_or_else(|| Meter::starting_at([0.0; N]));
    meter.update(sums, seconds);
    meter
}

fn advance_dns(
    before: Option<DnsClient>,
    report: &DnsReport,
    seconds: Option<f64>,
    known: Known<'_>,
) -> DnsClient {
    let (mut responses, took) =
        before.map_or((BTreeMap::new(), None), |dns| (dns.responses, Some(dns.seconds)));
    let responses = report.responses.iter().map(|(code, count)| {
        let meter = advance(responses.remove(code), [*count as f64], seconds);
        (code.clone(), meter)
    });
    DnsClient {
        end: End::of(&report.client, Side::Client, known),
        responses: responses.collect(),
        seconds: advance(took, [report.seconds], seconds),
    }
}

/// The traffic of the cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct Traffic {
    /// By name of the node.
    pub(super) nodes: BTreeMap<String, NodeTraffic>,
    /// Why the nodes cannot be listed.
    pub(super) error: Option<String>,
}

impl Traffic {
    /// Records the answer of a node: a report or an error.
    pub(super) fn add(
        &mut self,
        node: &str,
        answer: Result<&TrafficReport, String>,
        known: Known<'_>,
        now: f64,
    ) {
        let traffic = self.nodes.entry(node.to_owned()).or_default();
        match answer {
            Ok(report) => traffic.add(report, known, now),
            Err(problem) => traffic.problem = Some(problem),
        }
    }

    /// The nodes whose present figures are known.
    pub(super) fn answering(&self) -> impl Iterator<Item = &NodeTraffic> {
        self.nodes.values().filter(|node| node.problem.is_none())
    }

    /// The identities of the pods whose requests are counted.
    pub(super) fn counted(&self) -> HashSet<(&Vertex, &str)> {
        self.answering().flat_map(|node| &node.counted).map(End::identity).collect()
    }

    /// Number of all edges.
    pub(super) fn edges(&self) -> usize {
        self.nodes.values().map(|node| node.edges.len()).sum()
    }

    /// Forgets all nodes but these.
    pub(super) fn retain(&mut self, is_node: impl Fn(&str) -> bool) {
        self.nodes.retain(|name, _| is_node(name));
    }
}
