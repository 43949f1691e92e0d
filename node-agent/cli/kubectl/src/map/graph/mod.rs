//! The page's data: vertices and links with their figures, and the pods behind the selected vertex. Pure: no clock or I/O.

mod excluded;
mod joined;

use super::traffic::{Edge, NodeTraffic, Traffic};
use super::vertex::{End, Side, Vertex};
use super::work::{Connections, Summary, Work};
use excluded::{Excluded, Exclusion};
use joined::{Joined, Totals};
use serde::Serialize;
use skep_reports::Measure;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of pods or addresses that are shown behind a vertex: those that fail, and the busiest ones.
const MAX_PODS: usize = 100;

/// Maximum number of routes that are shown behind a vertex: those that fail, and the busiest ones.
const MAX_ROUTES: usize = 30;

/// Maximum number of names outside the cluster that have their own vertex: those with the most connections.
const MAX_DOMAINS: usize = 12;

/// Maximum number of ports that are named for a link.
const MAX_PORTS: usize = 4;

/// The page's data.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Graph {
    /// Number of nodes that were asked.
    nodes: usize,
    /// Why nodes do not answer.
    problems: Vec<Problem>,
    /// The machines whose backends nodes exclude.
    exclusions: Vec<Exclusion>,
    /// Why the nodes are not known.
    error: Option<String>,
    /// New connections per second that are in no link, because the map of a node is full.
    omitted: f64,
    vertices: Vec<VertexRow>,
    links: Vec<Link>,
    /// What is behind the selected vertex, if it exists.
    selected: Option<Selected>,
    /// For a past period: its time in words. The figures are then counts.
    pub(super) period: Option<String>,
    /// What the figures lack.
    pub(super) notes: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Problem {
    node: String,
    message: String,
}

#[derive(Debug, Serialize)]
struct VertexRow {
    id: String,
    /// Kind of a route, or of a workload if that is known.
    kind: String,
    /// Empty for what is no object.
    namespace: String,
    /// Empty for what is no object.
    name: String,
    /// Number of pods, nodes or addresses behind it.
    members: usize,
    /// Number of those whose requests fail or wait.
    failing: usize,
    /// For each of those that is on an excluded machine, the name of that machine.
    excluded: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Link {
    from: String,
    to: String,
    /// The server's ports, such as `80/TCP`.
    ports: Vec<String>,
    /// Whether it only has DNS queries.
    dns: bool,
    /// Seconds since a connection was last opened, refused or closed; 0 while one is open.
    idle: f64,
    /// The network policies that refuse the client.
    policies: Vec<String>,
    /// Those that would, if they did not only report.
    reporting: Vec<String>,
    #[serde(flatten)]
    figures: Figures,
}

/// Figures of connections. Rates are per second.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Figures {
    #[serde(flatten)]
    connections: Connections,
    sent_bytes: f64,
    received_bytes: f64,
    /// Connections that are open now.
    open: f64,
    /// Mean time until a connection was established.
    connect_seconds: Option<f64>,
    /// Mean round-trip time of connections, while they are in use and at their end.
    rtt_seconds: Option<f64>,
    #[serde(flatten)]
    work: Summary,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Selected {
    id: String,
    members: Vec<Member>,
    /// Number of further members.
    more: usize,
    /// Whether any of its pods counts its requests.
    counted: bool,
    /// The requests of all clients to its pods.
    routes: Vec<Route>,
    /// Number of further routes.
    more_routes: usize,
    /// DNS responses per second, by response code.
    dns: BTreeMap<String, f64>,
    /// Mean time until a DNS response.
    dns_seconds: Option<f64>,
}

/// A route, method or command.
#[derive(Debug, Serialize)]
struct Route {
    name: String,
    #[serde(flatten)]
    work: Summary,
}

/// A pod, a node, or an address.
#[derive(Debug, Serialize)]
struct Member {
    name: String,
    /// Whether it is on an excluded machine.
    excluded: bool,
    /// Connections that it opens.
    client: Option<Figures>,
    /// Connections that it accepts.
    server: Option<Figures>,
}

impl Figures {
    fn of(totals: &Totals) -> Self {
        let [opened, failed, _, sent_bytes, received_bytes, retransmitted, connect, rtt, rtts, segments] =
            totals.rates;
        Figures {
            connections: Connections::new(opened, failed, retransmitted, segments),
            sent_bytes,
            received_bytes,
            open: totals.open,
            connect_seconds: mean(connect, opened),
            rtt_seconds: mean(rtt, rtts),
            work: totals.work.summary(),
        }
    }
}

fn mean(sum: f64, count: f64) -> Option<f64> {
    (count > 0.0 && sum > 0.0).then(|| sum / count)
}

/// A link while its edges are added up.
struct LinkTotals<'a> {
    totals: Totals,
    ports: BTreeSet<(u16, &'a str)>,
    policies: BTreeSet<&'a String>,
    reporting: BTreeSet<&'a String>,
    dns: bool,
    idle: f64,
}

/// Whether an edge has DNS queries, which almost every workload sends to the same Service.
fn is_dns(Joined { pair, edge, .. }: &Joined<'_>) -> bool {
    let is_cluster_dns = |service: &Vertex| match service {
        Vertex::Service { namespace, name } => namespace == "kube-system" && name == "kube-dns",
        _ => false,
    };
    pair.port == 53 || edge.service.as_ref().is_some_and(is_cluster_dns)
}

/// What is behind a vertex: for a Service, its endpoints.
#[derive(Default)]
struct Members<'a> {
    kind: &'a str,
    /// What each does as a server.
    names: BTreeMap<&'a str, Work>,
    /// The addresses and ports at which they are called; 0 matches sums over all ports.
    ports: BTreeSet<(&'a str, u16)>,
    is_counted: bool,
    /// The excluded machines of those that are on one.
    excluded: BTreeMap<&'a str, &'a str>,
}

/// What a member does as a client and as a server.
#[derive(Default)]
struct Roles {
    client: Option<Totals>,
    server: Option<Totals>,
}

impl Graph {
    /// The graph at a time. `selected` is the identifier of a vertex, or anything else.
    pub(super) fn of(traffic: &Traffic, selected: &str, now: f64) -> Self {
        let selected = selected.parse::<Vertex>().ok();
        let mut vertices: BTreeMap<&Vertex, Members<'_>> = BTreeMap::new();
        let mut links: BTreeMap<(&Vertex, &Vertex), LinkTotals<'_>> = BTreeMap::new();
        let mut roles: BTreeMap<&str, Roles> = BTreeMap::new();
        let edges = joined::edges(traffic, now);
        let (domains, excluded) = (busiest_domains(&edges), Excluded::of(traffic));
        let counted = traffic.counted();
        for joined in edges {
            let (path, at_server) = (path_of(joined.edge, &domains), joined.at_server());
            // A refusal belongs to the client and its link alone.
            let totals_at = |index| if index == 0 { &joined.totals } else { &at_server };
            for (index, ends) in path.windows(2).enumerate() {
                let link = links.entry((ends[0].0, ends[1].0)).or_insert_with(|| LinkTotals {
                    totals: Totals::default(),
                    ports: BTreeSet::new(),
                    policies: BTreeSet::new(),
                    reporting: BTreeSet::new(),
                    dns: true,
                    idle: joined.idle,
                });
                link.totals.add(totals_at(index));
                // A request that the gateway has answered itself has no port.
                link.ports.extend(
                    Some((joined.pair.port, &*joined.pair.protocol))
                        .filter(|(port, protocol)| *port > 0 || *protocol == "ICMP"),
                );
                link.policies.extend(joined.policies.iter().filter(|_| index == 0));
                link.reporting.extend(joined.reporting.iter().filter(|_| index == 0));
                link.dns &= is_dns(&joined);
                link.idle = link.idle.min(joined.idle);
            }
            for (index, (vertex, end)) in path.into_iter().enumerate() {
                let members = vertices.entry(vertex).or_default();
                let Some(end) = end else { continue };
                let work = members.names.entry(&end.name).or_default();
                if index > 0 {
                    work.add(&at_server.work);
                    members
                        .ports
                        .extend([joined.pair.port, 0].map(|port| (joined.pair.server.as_str(), port)));
                }
                members.is_counted |= counted.contains(&end.identity());
                let address = if index == 0 { &joined.pair.client } else { &joined.pair.server };
                members.excluded.extend(excluded.node_of(address).map(|node| (end.name.as_str(), node)));
                if end.vertex == *vertex && !end.kind.is_empty() {
                    members.kind = &end.kind;
                }
                if selected.as_ref() == Some(vertex) {
                    let roles = roles.entry(&end.name).or_default();
                    let role = if index == 0 { &mut roles.client } else { &mut roles.server };
                    role.get_or_insert_default().add(totals_at(index));
                }
            }
        }
        let selected =
            selected.and_then(|selected| Some(details(traffic, &selected, vertices.get(&selected)?, roles)));
        let problem = |(node, traffic): (&String, &NodeTraffic)| {
            Some(Problem { node: node.clone(), message: traffic.problem.clone()? })
        };
        let omitted = |node: &NodeTraffic| {
            let rate = node.omitted.as_ref().map_or(0.0, |meter| meter.rates()[0]);
            node.coverage.correct(rate)
        };
        Graph {
            nodes: traffic.nodes.len(),
            problems: traffic.nodes.iter().filter_map(problem).collect(),
            exclusions: excluded.rows,
            error: traffic.error.clone(),
            omitted: traffic.nodes.values().map(omitted).sum(),
            vertices: vertices.iter().map(|(vertex, members)| vertex_row(vertex, members)).collect(),
            links: links.into_iter().map(link_row).collect(),
            selected,
            period: None,
            notes: Vec::new(),
        }
    }
}

/// The names outside the cluster that get a vertex.
fn busiest_domains<'a>(edges: &[Joined<'a>]) -> Vec<&'a Vertex> {
    let mut opened: BTreeMap<&Vertex, f64> = BTreeMap::new();
    for Joined { edge, .. } in edges {
        if let Some(End { vertex: vertex @ Vertex::Domain(_), .. }) = &edge.server {
            *opened.entry(vertex).or_default() += edge.meter.sums()[0];
        }
    }
    let mut domains: Vec<&Vertex> = opened.keys().copied().collect();
    domains.sort_by(|a, b| opened[b].total_cmp(&opened[a]));
    domains.truncate(MAX_DOMAINS);
    domains
}

/// The vertices that an edge connects, each with the end behind it. Other names than `domains` are part of the outside.
fn path_of<'a>(edge: &'a Edge, domains: &[&Vertex]) -> Vec<(&'a Vertex, Option<&'a End>)> {
    static OUTSIDE: Vertex = Vertex::Outside(Side::Server);
    let is_hidden = |vertex: &Vertex| matches!(vertex, Vertex::Domain(_)) && !domains.contains(&vertex);
    let server = edge.server.as_ref();
    let service = edge.service.iter().map(|service| (service, server));
    let last = server.map(|end| (if is_hidden(&end.vertex) { &OUTSIDE } else { &end.vertex }, server));
    [(&edge.client.vertex, Some(&edge.client))].into_iter().chain(service).chain(last).collect()
}

fn vertex_row(vertex: &Vertex, members: &Members<'_>) -> VertexRow {
    let (namespace, name) = match vertex {
        Vertex::Workload { namespace, name }
        | Vertex::Service { namespace, name }
        | Vertex::Route { namespace, name, .. } => (namespace.clone(), name.clone()),
        Vertex::Domain(name) => (String::new(), name.clone()),
        Vertex::ApiServer(_) | Vertex::Nodes(_) | Vertex::Pods(_) | Vertex::Outside(_) => {
            (String::new(), String::new())
        }
    };
    let kind = if let Vertex::Route { kind, .. } = vertex { kind } else { members.kind };
    let excluded = members.excluded.values().map(|&node| node.to_owned()).collect();
    VertexRow {
        id: vertex.to_string(),
        kind: kind.to_owned(),
        namespace,
        name,
        members: members.names.len(),
        failing: members.names.values().filter(|work| work.summary().is_failing()).count(),
        excluded,
    }
}

fn link_row(((from, to), link): ((&Vertex, &Vertex), LinkTotals<'_>)) -> Link {
    let ports = link.ports.iter().take(MAX_PORTS).map(|(port, protocol)| {
        if *port == 0 { format!("echo/{protocol}") } else { format!("{port}/{protocol}") }
    });
    let more = (link.ports.len() > MAX_PORTS).then(|| "…".to_owned());
    Link {
        from: from.to_string(),
        to: to.to_string(),
        ports: ports.chain(more).collect(),
        // A refused query is no routine.
        dns: link.dns && link.policies.is_empty() && link.reporting.is_empty(),
        idle: link.idle,
        policies: link.policies.into_iter().cloned().collect(),
        reporting: link.reporting.into_iter().cloned().collect(),
        figures: Figures::of(&link.totals),
    }
}

fn details(
    traffic: &Traffic,
    selected: &Vertex,
    behind: &Members<'_>,
    roles: BTreeMap<&str, Roles>,
) -> Selected {
    let rate = |totals: &Option<Totals>| totals.as_ref().map_or(0.0, |totals| totals.rates[0]);
    let mut members: Vec<(&str, Roles)> = roles.into_iter().collect();
    let busyness = |(_, roles): &(&str, Roles)| rate(&roles.client) + rate(&roles.server);
    // Stable, so members with the same rate stay in the order of their names.
    members.sort_by(|a, b| busyness(b).total_cmp(&busyness(a)));
    members.sort_by_cached_key(|(name, _)| {
        !behind.names.get(name).is_some_and(|work| work.summary().is_failing())
    });
    let more = members.len().saturating_sub(MAX_PODS);
    members.truncate(MAX_PODS);

    let (mut dns, mut seconds) = (BTreeMap::new(), 0.0);
    for node in traffic.answering() {
        for client in node.dns.values().filter(|client| client.end.vertex == *selected) {
            for (code, meter) in &client.responses {
                *dns.entry(code.clone()).or_insert(0.0) += node.coverage.correct(meter.rates()[0]);
            }
            seconds += node.coverage.correct(client.seconds.rates()[0]);
        }
    }
    // The pods behind an Ingress or route also serve other requests.
    let mut routes =
        if matches!(selected, Vertex::Route { .. }) { Vec::new() } else { routes_of(traffic, behind) };
    let more_routes = routes.len().saturating_sub(MAX_ROUTES);
    routes.truncate(MAX_ROUTES);
    Selected {
        id: selected.to_string(),
        members: members
            .into_iter()
            .map(|(name, roles)| Member {
                name: name.to_owned(),
                excluded: behind.excluded.contains_key(name),
                client: roles.client.as_ref().map(Figures::of),
                server: roles.server.as_ref().map(Figures::of),
            })
            .collect(),
        more,
        counted: behind.is_counted,
        routes,
        more_routes,
        dns_seconds: mean(seconds, dns.values().sum()),
        dns,
    }
}

/// The routes of members that are in use: those that fail first, and then the busiest.
fn routes_of(traffic: &Traffic, behind: &Members<'_>) -> Vec<Route> {
    let mut all: BTreeMap<&str, Work> = BTreeMap::new();
    for node in traffic.answering() {
        for (key, meter) in node.calls.iter().filter(|(key, _)| key.measure == Measure::Operations) {
            if behind.ports.contains(&(key.pair.server.as_str(), key.pair.port)) {
                let work = Work::at_server(key.measure, &key.protocol, meter.rates(node.coverage));
                all.entry(&key.name).or_default().add(&work);
            }
        }
    }
    let routes = all.into_iter().map(|(name, work)| Route { name: name.to_owned(), work: work.summary() });
    let mut routes: Vec<Route> =
        routes.filter(|one| one.work.requests > 0.0 || one.work.waiting > 0).collect();
    routes.sort_by(|Route { work: a, .. }, Route { work: b, .. }| {
        b.is_failing().cmp(&a.is_failing()).then(b.requests.total_cmp(&a.requests))
    });
    routes
}

#[cfg(test)]
mod tests;
