//! Joins the edges of all nodes with the refusals and HTTP requests that the nodes of their servers report, and with the
//! requests by route of the gateway. Pure: no clock or I/O.

use crate::map::traffic::{Edge, FIGURES, HTTP_FIGURES, NodeTraffic, Pair, Routed, Traffic};
use std::collections::{HashMap, HashSet};

/// An edge that has been quiet for this time is not shown any more, in seconds.
const GONE: f64 = 120.0;

/// A refusal is shown for this time after its last packet, in seconds. The rate of failures takes about as long to fall.
const REFUSED: f64 = 60.0;

/// Rates below this one count as zero: an average never reaches it.
const NONE: f64 = 0.005;

/// Sums over several edges.
#[derive(Clone, Debug, Default)]
pub(in crate::map) struct Totals {
    /// Rates of connections.
    pub(in crate::map) rates: [f64; FIGURES],
    /// Rates of requests.
    pub(super) http: [f64; HTTP_FIGURES],
    /// Connections that are open now.
    pub(super) open: f64,
}

impl Totals {
    /// The present figures of an edge. Those of a node that does not answer are not known.
    fn of(node: &NodeTraffic, pair: &Pair, edge: &Edge) -> Self {
        if node.problem.is_some() {
            return Totals::default();
        }
        let [opened, _, closed, ..] = *edge.meter.sums();
        // The end of UDP sockets is not counted.
        let open = if pair.protocol == "TCP" { (opened - closed).max(0.0) } else { 0.0 };
        Totals {
            rates: edge.meter.rates().map(|rate| node.coverage.correct(rate)),
            open,
            ..Totals::default()
        }
    }

    /// Adds the figures of another edge.
    pub(super) fn add(&mut self, other: &Totals) {
        for (sum, value) in
            self.rates.iter_mut().chain(&mut self.http).zip(other.rates.iter().chain(&other.http))
        {
            *sum += value;
        }
        self.open += other.open;
    }

    fn is_connected(&self) -> bool {
        self.rates[0] >= NONE || self.open > 0.0
    }

    fn bytes(&self) -> f64 {
        let [_, _, _, sent, received, ..] = self.rates;
        sent + received
    }
}

/// An edge with all that the cluster knows about it.
pub(in crate::map) struct Joined<'a> {
    /// Its addresses.
    pub(super) pair: &'a Pair,
    /// Its ends.
    pub(in crate::map) edge: &'a Edge,
    /// Its figures as the client has them.
    pub(in crate::map) totals: Totals,
    /// Seconds since it has changed; 0 while a connection is open.
    pub(super) idle: f64,
    /// The policies that refuse it.
    pub(super) policies: &'a [String],
    /// The protocols of its requests, as [`skep_observe::CallReport`] names them.
    pub(super) protocols: Vec<&'a str>,
    /// Whether its failures are caused by who the client is, so that they say nothing about the server.
    is_refused: bool,
}

impl<'a> Joined<'a> {
    fn new(pair: &'a Pair, edge: &'a Edge, totals: Totals, now: f64) -> Self {
        let idle = if totals.open > 0.0 { 0.0 } else { now - edge.changed };
        Joined { pair, edge, totals, idle, policies: &[], protocols: Vec::new(), is_refused: false }
    }

    /// Its figures as the server has them.
    pub(super) fn at_server(&self) -> Totals {
        let mut totals = self.totals.clone();
        if self.is_refused {
            let [_, failed, ..] = &mut totals.rates;
            *failed = 0.0;
        }
        totals
    }
}

/// The edges that are shown at a time.
pub(in crate::map) fn edges(traffic: &Traffic, now: f64) -> Vec<Joined<'_>> {
    let mut all = Vec::new();
    for node in traffic.nodes.values() {
        let joined = node
            .edges
            .iter()
            .map(|(key, edge)| Joined::new(&key.pair, edge, Totals::of(node, &key.pair, edge), now));
        all.extend(joined.filter(|joined| joined.idle <= GONE));
    }
    add_refusals(&mut all, traffic, now);
    add_requests(&mut all, traffic);
    add_routes(&mut all, traffic, now);
    all
}

fn add_refusals<'a>(all: &mut Vec<Joined<'a>>, traffic: &'a Traffic, now: f64) {
    let refusals: HashMap<_, _> = (traffic.nodes.values().flat_map(|node| &node.refusals))
        .filter(|refusal| now - refusal.edge.changed <= REFUSED && !refusal.policies.is_empty())
        .map(|refusal| (&refusal.pair, refusal))
        .collect();
    // A connection is counted when it has failed, which may take minutes, and UDP only through a Service.
    let counted: HashSet<&Pair> = all.iter().map(|joined| joined.pair).collect();
    let uncounted = refusals.values().copied().filter(|refusal| !counted.contains(&refusal.pair));
    all.extend(uncounted.map(|refusal| Joined::new(&refusal.pair, &refusal.edge, Totals::default(), now)));

    let server = |pair: &'a Pair| (&pair.server, pair.port, &pair.protocol);
    let connected = all.iter().filter(|joined| joined.totals.is_connected());
    let accepting: HashSet<_> = connected.map(|joined| server(joined.pair)).collect();
    for joined in all {
        joined.policies = refusals.get(joined.pair).copied().map_or(&[], |refusal| &refusal.policies);
        // Older agents report no refusals. There it is one if the server accepts others, but never this client.
        let is_singled_out = !joined.totals.is_connected() && accepting.contains(&server(joined.pair));
        joined.is_refused = !joined.policies.is_empty() || is_singled_out;
    }
}

fn add_requests<'a>(all: &mut [Joined<'a>], traffic: &'a Traffic) {
    let mut requests: HashMap<&Pair, (Totals, Vec<&str>)> = HashMap::new();
    for node in traffic.nodes.values().filter(|node| node.problem.is_none()) {
        for ((pair, protocol), served) in &node.served {
            let (totals, protocols) = requests.entry(pair).or_default();
            totals.add(&Totals {
                http: served.meter.rates().map(|rate| node.coverage.correct(rate)),
                ..Totals::default()
            });
            protocols.push(protocol);
        }
    }
    // A client may reach the same pod through several Services, of which the server knows nothing. The busiest gets the requests.
    let mut served: Vec<_> = all.iter_mut().filter(|joined| requests.contains_key(joined.pair)).collect();
    served.sort_by(|a, b| b.totals.bytes().total_cmp(&a.totals.bytes()));
    for joined in served {
        (Totals { http: joined.totals.http, .. }, joined.protocols) =
            requests.remove(joined.pair).unwrap_or_default();
    }
}

/// The gateway's connections to a pod serve all routes to it. They become those of the busiest route.
fn add_routes<'a>(all: &mut Vec<Joined<'a>>, traffic: &'a Traffic, now: f64) {
    let mut routed = Vec::new();
    for node in traffic.nodes.values().filter(|node| node.problem.is_none()) {
        for ((_, pair), Routed { edge, meter }) in &node.routes {
            let http = meter.rates().map(|rate| node.coverage.correct(rate));
            routed.push(Joined::new(pair, edge, Totals { http, ..Totals::default() }, now));
        }
    }
    routed.sort_by(|a, b| a.totals.http[0].total_cmp(&b.totals.http[0]));
    let busiest: HashMap<&Pair, usize> = routed.iter().enumerate().map(|(at, one)| (one.pair, at)).collect();
    all.retain(|direct| {
        let Some(route) = busiest.get(direct.pair).map(|at| &mut routed[*at]) else { return true };
        route.totals.add(&Totals { http: Default::default(), ..direct.totals.clone() });
        (route.policies, route.is_refused) = (direct.policies, direct.is_refused);
        false
    });
    all.append(&mut routed);
}
