//! The connections that all nodes have seen, with the pods at their ends. Pure: no clock or I/O.

use super::services::{self, Port, Service};
use anyhow::{Result, ensure};
use jiff::Timestamp;
use skep_base::cidr::{self, IpNet};
use skep_reports::{Mesh, Peer, SeenConnection, SeenPod, SeenTraffic};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

/// Seconds by which the times of two nodes, or those of a pod and its connections, may differ.
const TOLERANCE: i64 = 60;
/// Records of fewer seconds than this lack the connections of daily jobs.
const SHORT: i64 = 86_400;

/// The kinds of traffic that are never recorded.
pub(super) const NEVER_SEEN: &str = "Not recorded: ICMP, connections that are older than Skep on their node, and UDP without a Service \
                                     and SCTP unless a policy has reported them.";

/// A side of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum End<'a> {
    /// A pod of a workload.
    Pod(&'a SeenPod),
    /// The DNS servers of the nodes.
    Dns,
    /// Machines by their addresses, with a word for them; with `has_more`, any may be among them.
    Machines { name: &'static str, addresses: BTreeSet<IpAddr>, has_more: bool },
    /// A name outside the cluster, with one of its addresses.
    Domain(&'a str, Option<IpAddr>),
    /// A pod that no node has recorded, or a Service whose endpoint is not known.
    Unknown(&'a Peer),
}

impl End<'_> {
    pub(super) fn pod(&self) -> Option<&SeenPod> {
        if let End::Pod(pod) = self { Some(pod) } else { None }
    }
}

impl fmt::Display for End<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            End::Pod(pod) => write!(f, "{}/{}", pod.namespace, pod.workload),
            End::Dns => f.write_str("DNS"),
            End::Machines { name, .. } | End::Domain(name, _) => f.write_str(name),
            End::Unknown(peer) if !peer.service.is_empty() => {
                write!(f, "Service {}/{}", peer.namespace, peer.service)
            }
            End::Unknown(peer) if !peer.pod.is_empty() => write!(f, "pod {}/{}", peer.namespace, peer.pod),
            End::Unknown(peer) => f.write_str(&peer.address),
        }
    }
}

/// Connections between two sides on one port.
#[derive(Clone, Debug)]
pub(super) struct Link<'a> {
    pub(super) client: End<'a>,
    pub(super) server: End<'a>,
    pub(super) port: u16,
    pub(super) protocol: &'a str,
    /// When one was last open.
    pub(super) last: i64,
    /// A Service that leads to the server, with its target port.
    pub(super) service: Option<(&'a Service, Port<'a>)>,
    /// If none was seen: why the same work can need them.
    pub(super) reason: Option<String>,
}

impl Link<'_> {
    /// A note for the user if the labels of its client or server are not known.
    pub(super) fn gap(&self) -> Option<String> {
        let is_unknown = [&self.client, &self.server].into_iter().any(|end| matches!(end, End::Unknown(_)));
        let Link { client, server, port, protocol, .. } = self;
        is_unknown.then(|| format!("Left out, because the labels of one side are not known: {client} to {server}, {port}/{protocol}."))
    }
}

/// The answers of all nodes.
pub(super) struct Records {
    nodes: BTreeMap<String, SeenTraffic>,
    /// The nodes that have not answered, with the reason.
    silent: Vec<(String, String)>,
    /// The Services of the cluster, or why they are not known.
    pub(super) services: Result<Vec<Service>, String>,
    /// The period, in seconds since 1970.
    since: i64,
    until: i64,
}

pub(super) fn time(seconds: i64) -> String {
    Timestamp::from_second(seconds).unwrap_or_default().strftime("%F %R").to_string()
}

/// Finds the pods of connections.
struct Pods<'a> {
    by_name: HashMap<(&'a str, &'a str), &'a SeenPod>,
    by_workload: HashMap<(&'a str, &'a str), &'a SeenPod>,
    by_address: HashMap<IpAddr, Vec<&'a SeenPod>>,
}

impl<'a> Pods<'a> {
    fn new(all: impl Iterator<Item = &'a SeenPod>) -> Self {
        let mut all: Vec<&SeenPod> = all.collect();
        all.sort_by_key(|pod| pod.from);
        let mut by_address: HashMap<_, Vec<_>> = HashMap::new();
        all.iter().for_each(|pod| {
            pod.addresses.iter().for_each(|address| by_address.entry(*address).or_default().push(*pod))
        });
        let by = |name: fn(&'a SeenPod) -> &'a str| {
            all.iter().map(|pod| ((pod.namespace.as_str(), name(pod)), *pod)).collect()
        };
        Self { by_name: by(|pod| &pod.name), by_workload: by(|pod| &pod.workload), by_address }
    }

    /// The pod of a side at a time. An address counts only if one workload had it then.
    fn find(&self, peer: &Peer, at: i64) -> Option<&'a SeenPod> {
        if !peer.workload.is_empty() {
            let named = self.by_name.get(&(&peer.namespace, &peer.pod));
            return named.or_else(|| self.by_workload.get(&(&peer.namespace, &peer.workload))).copied();
        }
        let had_it = |pod: &&&SeenPod| {
            pod.from <= at + TOLERANCE && pod.until.is_none_or(|until| at <= until + TOLERANCE)
        };
        let mut owners = self.by_address.get(&peer.address.parse().ok()?)?.iter().filter(had_it);
        let first = *owners.next()?;
        owners
            .all(|other| (&other.namespace, &other.workload) == (&first.namespace, &first.workload))
            .then_some(first)
    }
}

impl Records {
    /// With `seconds`, only the connections of that time before the end count.
    pub(super) fn new(answers: Vec<(String, Result<SeenTraffic, String>)>, seconds: Option<u32>) -> Self {
        let (mut nodes, mut silent) = (BTreeMap::new(), Vec::new());
        for (node, answer) in answers {
            match answer {
                Ok(seen) => drop(nodes.insert(node, seen)),
                Err(why) => silent.push((node, why)),
            }
        }
        let until = nodes.values().map(|seen| seen.until).max().unwrap_or(0);
        let first = nodes.values().map(|seen| seen.since).min().unwrap_or(0);
        Self {
            nodes,
            silent,
            services: Ok(Vec::new()),
            since: seconds.map_or(first, |seconds| first.max(until - i64::from(seconds))),
            until,
        }
    }

    pub(super) fn ensure_all_nodes(&self) -> Result<()> {
        ensure!(
            self.silent.is_empty(),
            "the records of {} of {} nodes are missing; try again when they answer",
            self.silent.len(),
            self.silent.len() + self.nodes.len()
        );
        Ok(())
    }

    /// The period, for people.
    pub(super) fn period(&self) -> String {
        format!("from {} to {} UTC", time(self.since), time(self.until))
    }

    /// Why these records lack connections, in a sentence each.
    pub(super) fn omissions(&self) -> impl Iterator<Item = String> {
        let silent = self
            .silent
            .iter()
            .map(|(node, why)| format!("The records of node {node} are missing: {}.", why.trim()));
        let services = self.services.as_ref().err().map(|why| {
            format!("Pods of a Service that a client has not reached yet are left out, because Services cannot be listed: {why}.")
        });
        silent.chain(services).chain(self.nodes.iter().filter_map(|(node, seen)| {
            let at = seen.omitted_at.filter(|at| *at >= self.since)?;
            Some(format!("Node {node} had no room for some connections, last at {}.", time(at)))
        }))
    }

    /// Where the records are incomplete, in a sentence each.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes: Vec<String> = self.omissions().collect();
        for (node, seen) in &self.nodes {
            if seen.since > self.since + 5 * TOLERANCE {
                notes.push(format!("The records of node {node} begin only at {}.", time(seen.since)));
            }
            if seen.until < self.until - 5 * TOLERANCE {
                notes.push(format!("The records of node {node} end at {}.", time(seen.until)));
            }
        }
        if self.until - self.since < SHORT && !self.nodes.is_empty() {
            notes.push("The period is shorter than a day, so rare connections may be missing.".to_owned());
        }
        let mut connections = self.nodes.values().flat_map(|seen| &seen.connections);
        if connections.any(|seen| seen.last >= self.since && Some(seen.port) == Mesh::AMBIENT.tunnel_port) {
            notes.push(format!("Probes are not recorded, but {}.", Mesh::AMBIENT_PROBES));
        }
        notes
    }

    /// The pods that have run in the period.
    pub(super) fn pods(&self) -> impl Iterator<Item = &SeenPod> {
        self.all_pods().filter(|pod| pod.until.is_none_or(|until| until + TOLERANCE >= self.since))
    }

    fn all_pods(&self) -> impl Iterator<Item = &SeenPod> {
        self.nodes.values().flat_map(|seen| &seen.pods)
    }

    /// The pod CIDRs of the cluster.
    pub(super) fn pod_ranges(&self) -> BTreeSet<IpNet> {
        self.nodes.values().flat_map(|seen| &seen.pod_ranges).filter_map(|range| cidr::parse(range)).collect()
    }

    /// The connections of the period, and those that the same work can need.
    pub(super) fn links(&self) -> Vec<Link<'_>> {
        let (pods, ranges) = (Pods::new(self.all_pods()), self.pod_ranges());
        let api_servers: BTreeSet<SocketAddr> =
            self.nodes.values().flat_map(|seen| &seen.api_servers).copied().collect();
        let connections =
            self.nodes.values().flat_map(|seen| &seen.connections).filter(|seen| seen.last >= self.since);
        let link = |seen| {
            let [client, server] =
                [false, true].map(|is_server| end(seen, is_server, &pods, &ranges, &api_servers));
            let link = Link {
                port: if server == End::Dns { skep_policy::DNS_PORT } else { seen.port },
                client,
                server,
                protocol: &seen.protocol,
                last: seen.last,
                service: None,
                reason: None,
            };
            (link, seen.service.as_ref())
        };
        let running = self.all_pods().filter(|pod| pod.until.is_none());
        services::complete(
            connections.map(link).collect(),
            self.services.as_deref().unwrap_or_default(),
            running,
        )
    }
}

fn end<'a>(
    seen: &'a SeenConnection,
    is_server: bool,
    pods: &Pods<'a>,
    ranges: &BTreeSet<IpNet>,
    api_servers: &BTreeSet<SocketAddr>,
) -> End<'a> {
    let peer = if is_server { &seen.server } else { &seen.client };
    let is_behind = |namespace, name| {
        is_server
            && seen
                .service
                .as_ref()
                .is_some_and(|service| service.namespace == namespace && service.name == name)
    };
    let is_in_pods =
        peer.address.parse().is_ok_and(|address: IpAddr| ranges.iter().any(|range| range.contains(&address)));
    if peer.node.is_empty() && (!peer.namespace.is_empty() || is_in_pods) {
        return pods.find(peer, seen.last).map_or(End::Unknown(peer), End::Pod);
    }
    if is_behind("kube-system", "kube-dns") {
        return End::Dns;
    }
    if !peer.domain.is_empty() {
        return End::Domain(&peer.domain, seen.addresses.last().copied());
    }
    let mut addresses: BTreeSet<IpAddr> = seen.addresses.iter().copied().collect();
    let is_api =
        |server: &SocketAddr| addresses.contains(&server.ip()) && (!is_server || server.port() == seen.port);
    let mut name = if peer.node.is_empty() { "outside" } else { "nodes" };
    // Any of the API servers may be the next one.
    if is_behind("default", "kubernetes") || api_servers.iter().any(is_api) {
        addresses.extend(api_servers.iter().map(SocketAddr::ip));
        name = if is_server { "API server" } else { "nodes or API server" };
    }
    End::Machines { name, addresses, has_more: seen.has_more }
}
