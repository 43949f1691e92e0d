//! Which Service of type LoadBalancer gets the addresses of which nodes.
//!
//! A port belongs to one Service on all nodes. Services that have addresses come first, then the oldest ones. Before all of them come
//! the nodes' own servers: a node's address is only used if the node has reported that all ports of the Service are free there. A Service
//! for which no node has all ports takes none of them from others.

use super::LoadBalancer;
use super::model::{Cluster, Ingress, Node, Service};
use crate::runtime::Key;
use skep_object::load_balancer::RESERVED;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// How long a new Service may be without addresses before that is reported.
const PATIENCE: Duration = Duration::from_secs(60);

/// Why a Service has no addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Problem {
    /// The cluster assigns none.
    Off,
    /// The port is one of [`RESERVED`].
    Reserved(String),
    /// The port belongs to another Service.
    Taken(String, Key),
    /// The node uses the port itself.
    Used(String, String),
    /// No node can have the Service.
    NoNode,
}

impl Problem {
    /// In which time to report it, for a Service of this age; `None` for never.
    pub(super) fn report_in(&self, age: Duration) -> Option<Duration> {
        match self {
            // Only for new Services, so that a restart of the server repeats nothing.
            Problem::Off => (age < 2 * PATIENCE).then(|| PATIENCE.saturating_sub(age)),
            // Nodes may still have to answer which ports are free.
            Problem::NoNode => Some(PATIENCE.saturating_sub(age)),
            Problem::Reserved(_) | Problem::Taken(..) | Problem::Used(..) => Some(Duration::ZERO),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const REMEDY: &str = "choose another port, or use the Service's node port";
        match self {
            Problem::Off => f.write_str(
                "this cluster assigns no addresses to Services of type LoadBalancer: set load-balancer: nodes in \
                 /etc/skep/config.yaml of the servers to use the nodes' addresses, install a load balancer controller, or use the \
                 Service's node port",
            ),
            Problem::Reserved(port) => {
                write!(f, "the port {port} of the nodes is reserved for the nodes themselves: {REMEDY}")
            }
            Problem::Taken(port, Key { namespace, name }) => {
                write!(f, "the port {port} of the nodes belongs to the Service {namespace}/{name}: {REMEDY}")
            }
            Problem::Used(port, node) => write!(
                f,
                "a program on the node {node}, or the host port of a pod there, uses the port {port}: stop it, {REMEDY}"
            ),
            Problem::NoNode => f.write_str(
                "no node can answer for this Service: it needs a Ready node with an address of the Service's IP family and, with \
                 externalTrafficPolicy: Local, a ready endpoint",
            ),
        }
    }
}

/// The result for a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) service: Key,
    /// The addresses to write; `None` if the status is right, or if the Service has to wait until another one has lost a port.
    pub(super) write: Option<Vec<IpAddr>>,
    pub(super) problem: Option<Problem>,
}

/// The Services that have ports, by port and whether it is of IPv4.
type Claims<'a> = BTreeMap<(&'a str, bool), &'a Key>;

/// Decides on all Services whose addresses are not somebody else's. A port that changes hands does so in two plans, of which the first
/// only takes it away: whichever writes fail, no two Services get the same port.
pub(super) fn plan(
    mode: LoadBalancer,
    services: &BTreeMap<Key, Service>,
    cluster: &Cluster,
) -> Vec<Decision> {
    let mut claims = Claims::new();
    for (key, service) in services {
        for port in &service.node_ports {
            claims.extend([true, false].map(|v4| ((port.as_str(), v4), key)));
        }
    }
    let candidates = services.iter().filter(|(_, service)| service.is_balanced);
    let mut candidates: Vec<_> =
        candidates.filter(|(_, service)| service.ingress != Ingress::Foreign).collect();
    candidates.sort_by_key(|(key, service)| (!service.has_addresses(), &service.created, *key));
    let held: BTreeSet<(&str, IpAddr)> =
        candidates.iter().flat_map(|&(_, service)| held_ports(service)).collect();
    let mut decisions = Vec::new();
    for (key, service) in candidates {
        let found = match mode {
            LoadBalancer::Off => Err(Problem::Off),
            LoadBalancer::Nodes => {
                claim(&mut claims, key, service, cluster).and_then(|()| addresses(key, service, cluster))
            }
        };
        let (mut wanted, problem) = match found {
            Ok(addresses) => (addresses, None),
            Err(problem) => (Vec::new(), Some(problem)),
        };
        let present = service.addresses();
        let own: BTreeSet<&IpAddr> = present.iter().collect();
        let is_held = |ip: IpAddr| service.ports.iter().any(|port| held.contains(&(port.as_str(), ip)));
        wanted.retain(|ip| own.contains(ip) || !is_held(*ip));
        let write = (wanted != present).then_some(wanted);
        decisions.push(Decision { service: key.clone(), write, problem });
    }
    decisions
}

/// The ports that a Service has now, with the addresses.
fn held_ports(service: &Service) -> impl Iterator<Item = (&str, IpAddr)> {
    let ports = service.ports.iter();
    ports.flat_map(move |port| service.addresses().iter().map(move |ip| (port.as_str(), *ip)))
}

/// Takes all ports of a Service. If they are not free, or if each node uses one of them itself, it takes none.
fn claim<'a>(
    claims: &mut Claims<'a>,
    key: &'a Key,
    service: &'a Service,
    cluster: &Cluster,
) -> Result<(), Problem> {
    if let Some(port) = service.ports.iter().find(|port| RESERVED.contains(&port.as_str())) {
        return Err(Problem::Reserved(port.clone()));
    }
    let families = || service.families.iter().map(|family| family == "IPv4");
    let wanted: Vec<(&str, bool)> =
        service.ports.iter().flat_map(|port| families().map(move |v4| (port.as_str(), v4))).collect();
    for port in &wanted {
        if let Some(owner) = claims.get(port).filter(|owner| **owner != key) {
            return Err(Problem::Taken(port.0.to_owned(), (*owner).clone()));
        }
    }
    // Also nodes that are not Ready: a Service must not lose its ports to another one while a node restarts.
    let is_used = |node: &Node| service.ports.iter().any(|port| node.ports.get(port) == Some(&false));
    if !cluster.nodes.iter().all(is_used) {
        claims.extend(wanted.into_iter().map(|port| (port, key)));
    }
    Ok(())
}

/// The Ready nodes whose addresses the Service may have. If only nodes with an endpoint answer, it gets these. While there is no
/// endpoint, it keeps the nodes that it has, and a new Service gets all: some clients create their pods only when it has an address,
/// and DNS records of its addresses must not disappear while its only pod restarts.
fn usable_nodes<'a>(key: &Key, service: &Service, cluster: &'a Cluster) -> Vec<&'a Node> {
    let ready: Vec<&Node> = cluster.nodes.iter().filter(|node| node.is_ready).collect();
    if !service.is_local {
        return ready;
    }
    if let Some(names) = cluster.endpoints.get(key).filter(|names| !names.is_empty()) {
        return ready.into_iter().filter(|node| names.contains(&node.name)).collect();
    }
    let is_present = |ip: &IpAddr| service.addresses().contains(ip);
    let has_service = |node: &&Node| node.external.iter().chain(&node.internal).any(is_present);
    let present: Vec<&Node> = ready.iter().copied().filter(has_service).collect();
    if present.is_empty() { ready } else { present }
}

/// The addresses of the nodes that can have the Service, at least one.
fn addresses(key: &Key, service: &Service, cluster: &Cluster) -> Result<Vec<IpAddr>, Problem> {
    let nodes = usable_nodes(key, service, cluster).into_iter();
    let state = |node: &Node, port: &String| node.ports.get(port).copied();
    let (free, others): (Vec<&Node>, Vec<&Node>) =
        nodes.partition(|node| service.ports.iter().all(|port| state(node, port) == Some(true)));
    let of_family = |ip: &&IpAddr| {
        let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
        service.families.iter().any(|wanted| wanted == family)
    };
    // A router may translate an external address to the internal one, under which packets then arrive: the dataplane needs both.
    let external = free.iter().flat_map(|node| &node.external);
    let all = external.chain(free.iter().flat_map(|node| &node.internal)).filter(of_family);
    let mut known = BTreeSet::new();
    let found: Vec<IpAddr> = all.copied().filter(|ip| known.insert(*ip)).collect();
    if !found.is_empty() {
        return Ok(found);
    }
    let used = others.iter().find_map(|node| {
        let port = service.ports.iter().find(|port| state(node, port) == Some(false))?;
        Some(Problem::Used(port.clone(), node.name.clone()))
    });
    Err(used.unwrap_or(Problem::NoNode))
}

#[cfg(test)]
mod tests;
