//! Joins the edges of all nodes with the refusals, calls and turns that the nodes report, and with the
//! requests by route of the gateway. Pure: no clock or I/O.

use crate::map::traffic::{Edge, FIGURES, NodeTraffic, Pair, Routed, Traffic};
use crate::map::work::{NONE, Work};
use skep_reports::{CallReport, Measure};
use std::collections::{HashMap, HashSet};

/// An edge that has been quiet for this time is not shown any more, in seconds.
const GONE: f64 = 120.0;

/// A refusal is shown for this time after its last packet, in seconds. The rate of failures takes about as long to fall.
const REFUSED: f64 = 60.0;

/// Sums over several edges.
#[derive(Clone, Debug, Default)]
pub(super) struct Totals {
    /// Rates of connections.
    pub(super) rates: [f64; FIGURES],
    /// Requests and turns.
    pub(super) work: Work,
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
        for (sum, value) in self.rates.iter_mut().zip(other.rates) {
            *sum += value;
        }
        self.work.add(&other.work);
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
pub(super) struct Joined<'a> {
    /// Its addresses.
    pub(super) pair: &'a Pair,
    /// Its ends.
    pub(super) edge: &'a Edge,
    /// Its figures as the client has them.
    pub(super) totals: Totals,
    /// Seconds since it has changed; 0 while a connection is open.
    pub(super) idle: f64,
    /// The policies that refuse it.
    pub(super) policies: &'a [String],
    /// Those that would, if they did not only report.
    pub(super) reporting: &'a [String],
    /// Whether its failures are caused by who the client is, so that they say nothing about the server.
    is_refused: bool,
}

impl<'a> Joined<'a> {
    fn new(pair: &'a Pair, edge: &'a Edge, totals: Totals, now: f64) -> Self {
        let idle = if totals.open > 0.0 { 0.0 } else { now - edge.changed };
        Joined { pair, edge, totals, idle, policies: &[], reporting: &[], is_refused: false }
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
pub(super) fn edges(traffic: &Traffic, now: f64) -> Vec<Joined<'_>> {
    let mut all = Vec::new();
    for node in traffic.nodes.values() {
        let joined = node
            .edges
            .iter()
            .map(|(key, edge)| Joined::new(&key.pair, edge, Totals::of(node, &key.pair, edge), now));
        all.extend(joined.filter(|joined| joined.idle <= GONE));
    }
    // The busiest of the edges with the same addresses gets what the server's node reports: it knows nothing of Services.
    all.sort_by(|a, b| b.totals.bytes().total_cmp(&a.totals.bytes()));
    add_retransmissions(&mut all);
    add_refusals(&mut all, traffic, now);
    add_work(&mut all, traffic);
    add_routes(&mut all, traffic, now);
    all
}

fn add_refusals<'a>(all: &mut Vec<Joined<'a>>, traffic: &'a Traffic, now: f64) {
    let refusals: HashMap<_, _> = (traffic.nodes.values().flat_map(|node| &node.refusals))
        .filter(|refusal| now - refusal.edge.changed <= REFUSED && !refusal.policies.is_empty())
        .map(|refusal| ((&refusal.pair, refusal.is_reported), refusal))
        .collect();
    // A connection is counted when it has failed, which may take minutes, and UDP only through a Service.
    let mut counted: HashSet<&Pair> = all.iter().map(|joined| joined.pair).collect();
    let uncounted = refusals.values().copied().filter(|refusal| counted.insert(&refusal.pair));
    all.extend(uncounted.map(|refusal| Joined::new(&refusal.pair, &refusal.edge, Totals::default(), now)));

    let server = |pair: &'a Pair| (&pair.server, pair.port, &pair.protocol);
    let connected = all.iter().filter(|joined| joined.totals.is_connected());
    let accepting: HashSet<_> = connected.map(|joined| server(joined.pair)).collect();
    for joined in all {
        [joined.policies, joined.reporting] = [false, true].map(|is_reported| {
            refusals.get(&(joined.pair, is_reported)).copied().map_or(&[][..], |refusal| &refusal.policies)
        });
        // Nodes do not report the refusals of another CNI plugin. There it is one if the server accepts others, but never this client.
        let is_singled_out = !joined.totals.is_connected() && accepting.contains(&server(joined.pair));
        joined.is_refused = !joined.policies.is_empty() || is_singled_out;
    }
}

/// The server's node reports its retransmissions in an edge without connections, which is no link of its own.
fn add_retransmissions(all: &mut Vec<Joined<'_>>) {
    let mut of_servers: HashMap<&Pair, Totals> = HashMap::new();
    all.retain(|joined| {
        let [opened, failed, _, sent, received, retransmitted, ..] = *joined.edge.meter.sums();
        let is_of_server = opened + failed + sent + received == 0.0 && retransmitted > 0.0;
        if is_of_server {
            of_servers.entry(joined.pair).or_default().add(&joined.totals);
        }
        !is_of_server
    });
    for joined in all {
        if let Some(totals) = of_servers.remove(joined.pair) {
            joined.totals.add(&totals);
        }
    }
}

fn add_work<'a>(all: &mut [Joined<'a>], traffic: &'a Traffic) {
    let (mut served, mut at_clients) = (HashMap::<&Pair, Work>::new(), HashMap::new());
    for node in traffic.answering() {
        for (key, meter) in node.calls.iter().filter(|(key, _)| key.measure != Measure::Operations) {
            let rates = meter.rates(node.coverage);
            if key.measure == Measure::ClientTurns {
                at_clients.insert(&key.pair, rates);
            } else {
                served.entry(&key.pair).or_default().add(&Work::at_server(key.measure, &key.protocol, rates));
            }
        }
    }
    let counted = traffic.counted();
    for joined in all {
        let served = served.remove(joined.pair);
        if let Some(turns) = at_clients.remove(joined.pair) {
            let is_counted = joined.edge.server.as_ref().is_some_and(|end| counted.contains(&end.identity()));
            joined.totals.work = Work::at_client(turns, served.as_ref(), is_counted);
        }
        joined.totals.work.add(&served.unwrap_or_default());
    }
}

/// The gateway's connections to a pod serve all routes to it. They become those of the busiest route.
fn add_routes<'a>(all: &mut Vec<Joined<'a>>, traffic: &'a Traffic, now: f64) {
    let mut routed = Vec::new();
    for node in traffic.answering() {
        for ((_, pair), Routed { edge, meter }) in &node.routes {
            let work = Work::at_server(Measure::Routed, CallReport::HTTP, meter.rates(node.coverage));
            routed.push(Joined::new(pair, edge, Totals { work, ..Totals::default() }, now));
        }
    }
    routed.sort_by(|a, b| a.totals.work.summary().requests.total_cmp(&b.totals.work.summary().requests));
    let busiest: HashMap<&Pair, usize> = routed.iter().enumerate().map(|(at, one)| (one.pair, at)).collect();
    all.retain(|direct| {
        let Some(route) = busiest.get(direct.pair).map(|at| &mut routed[*at]) else { return true };
        route.totals.add(&Totals { work: Work::default(), ..direct.totals.clone() });
        (route.policies, route.reporting, route.is_refused) =
            (direct.policies, direct.reporting, direct.is_refused);
        false
    });
    all.append(&mut routed);
}
