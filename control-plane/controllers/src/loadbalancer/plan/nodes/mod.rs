//! Which Service of type LoadBalancer gets the addresses of which nodes.
//!
//! A port belongs to one Service on all nodes. Services that have addresses come first, then the oldest ones. Before all of them come
//! the nodes' own servers: a node's address is only used if the node has reported that all ports of the Service are free there. A Service
//! for which no node has all ports takes none of them from others.

use super::{Decision, Problem, is_for_pools};
use crate::loadbalancer::LoadBalancer;
use crate::loadbalancer::model::{Cluster, Node, Service};
use crate::runtime::Key;
use skep_object::load_balancer::RESERVED;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The Services that have ports, by port and whether it is of IPv4.
type Claims<'a> = BTreeMap<(&'a str, bool), &'a Key>;

/// Decides on all Services whose addresses are neither somebody else's nor those of pools. A port that changes hands does so in two
/// plans, of which the first only takes it away: whichever writes fail, no two Services get the same port.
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
    let mut candidates: Vec<_> = services.iter().filter(|(_, service)| service.is_managed()).collect();
    candidates.sort_by_key(|(key, service)| (!service.has_addresses(), &service.created, *key));
    let held: BTreeSet<(&str, IpAddr)> =
        candidates.iter().flat_map(|&(_, service)| held_ports(service)).collect();
    candidates.retain(|(key, service)| !is_for_pools(mode, key, service, cluster));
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
    let of_family = |ip: &&IpAddr| service.has_family(**ip);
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
