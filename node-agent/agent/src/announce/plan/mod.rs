//! Which addresses of pools this node serves, and whether it wants their traffic.

#[cfg(test)]
mod tests;

use crate::uplink::Segment;
use skep_announce::{Interest, Link};
use skep_dataplane::{ServiceSpec, ServiceView};
use skep_object::Object;
use skep_object::well_known::{EXCLUDE_FROM_LOAD_BALANCERS, SHUTTING_DOWN};
use skep_pools::{EgressPolicy, Pool};
use skep_views::{NodeDetails, View as _};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// An address of a pool that a Service has, in its status or as an external address.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Served {
    pub(crate) address: IpAddr,
    pub(crate) pool: Arc<Pool>,
    /// Whether routers should send the address's traffic here. A cordon changes nothing, since the node may be the only one that can serve it.
    pub(crate) attracts: bool,
    /// Whether the node wants to hold it on its network.
    pub(super) interest: Interest,
    /// At most how many nodes want it, if that is not all.
    pub(super) nodes: Option<usize>,
    /// Namespace and name of the Services.
    pub(super) services: Vec<(String, String)>,
    /// For an egress address, which only its holder attracts: [`skep_abi::EgressAddress::term`].
    pub(crate) term: Option<u32>,
}

/// An address of EgressPolicies.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ForEgress {
    pub(crate) address: IpAddr,
    /// The names of the policies.
    pub(crate) policies: Vec<String>,
    /// Its pool, unless it is an address of a node.
    pub(crate) pool: Option<Arc<Pool>>,
    /// Whether this node wants to hold it.
    pub(crate) interest: Interest,
}

impl ForEgress {
    /// The address as this node serves it, if it is of a pool. A holder has a `term`.
    pub(super) fn served(&self, term: Option<u32>) -> Option<Served> {
        let (address, interest, pool) = (self.address, self.interest, self.pool.clone()?);
        Some(Served {
            address,
            pool,
            attracts: term.is_some(),
            interest,
            nodes: None,
            services: Vec::new(),
            term,
        })
    }
}

/// The addresses of all EgressPolicies that a node can hold, for the node with this name and object.
pub(super) fn for_egress(
    policies: &[Arc<EgressPolicy>],
    pools: &[Arc<Pool>],
    name: &str,
    node: Option<&Object>,
) -> Vec<ForEgress> {
    let details = node.map(NodeDetails::decode).unwrap_or_default();
    let in_pool = |pool: &Pool| {
        let selected = node.filter(|node| pool.node_selector.matches(&node.meta().labels));
        let interest = selected.map_or(Interest::None, |node| interest_of_node(node, &details));
        if details.spec.unschedulable { interest.min(Interest::LastResort) } else { interest }
    };
    let mut all = BTreeMap::new();
    for (policy, &address) in
        policies.iter().flat_map(|policy| policy.addresses.iter().map(move |address| (policy, address)))
    {
        let (pool, interest) = match (&policy.node, pools.iter().find(|pool| pool.contains(address))) {
            (Some(holder), _) => (None, if holder == name { Interest::Willing } else { Interest::None }),
            (None, Some(pool)) => (Some(pool.clone()), in_pool(pool)),
            (None, None) => continue,
        };
        let new = || ForEgress { address, policies: Vec::new(), pool, interest };
        all.entry(address).or_insert_with(new).policies.push(policy.name.clone());
    }
    all.into_values().collect()
}

#[cfg(test)]
impl Served {
    pub(crate) fn new(address: IpAddr, pool: Arc<Pool>, attracts: bool) -> Self {
        Self {
            address,
            pool,
            attracts,
            interest: Interest::None,
            nodes: None,
            services: Vec::new(),
            term: None,
        }
    }
}

/// The addresses of all Services, for the node with this object.
pub(super) fn served(view: &ServiceView, pools: &[Arc<Pool>], node: Option<&Object>) -> Vec<Served> {
    let mut users: BTreeMap<IpAddr, (&Arc<Pool>, Vec<&ServiceSpec>)> = BTreeMap::new();
    for service in view.services.iter().filter(|_| !pools.is_empty()) {
        for address in addresses_of(service) {
            if let Some(pool) =
                pools.iter().find(|pool| pool.contains(address) && pool.admits(&service.namespace))
            {
                users.entry(address).or_insert((pool, Vec::new())).1.push(service);
            }
        }
    }
    let details = node.map(NodeDetails::decode).unwrap_or_default();
    let of_node = node.map_or(Interest::None, |node| interest_of_node(node, &details));
    // A cordoned node hands its addresses over, but a cluster whose nodes are all cordoned keeps them.
    let is_cordoned = details.spec.unschedulable;
    let one = |(address, (pool, mut services)): (IpAddr, (&Arc<Pool>, Vec<&ServiceSpec>))| {
        services.dedup_by_key(|service| std::ptr::from_ref(*service));
        let is_selected = node.is_some_and(|node| pool.node_selector.matches(&node.meta().labels));
        // A Service without any ready endpoint has no say, so that it does not take down those that share its address.
        let of_services = services.iter().filter_map(|service| interest_of_service(service, address)).min();
        let interest = of_services.unwrap_or(Interest::LastResort).min(of_node);
        let interest = if is_selected { interest } else { Interest::None };
        let local = services.iter().filter(|service| service.external_local);
        Served {
            address,
            pool: pool.clone(),
            attracts: interest == Interest::Willing,
            interest: if is_cordoned { interest.min(Interest::LastResort) } else { interest },
            nodes: local.map(|service| ready(service, address).count()).filter(|count| *count > 0).min(),
            services: services
                .iter()
                .map(|service| (service.namespace.clone(), service.name.clone()))
                .collect(),
            term: None,
        }
    };
    users.into_iter().map(one).collect()
}

/// Those of these addresses whose Service needs a local endpoint, and has ready ones only on other nodes.
pub(super) fn without_endpoint(view: &ServiceView, addresses: &BTreeSet<IpAddr>) -> Vec<IpAddr> {
    let local = view.services.iter().filter(|service| service.external_local);
    let uses = local.flat_map(|service| addresses_of(service).map(move |address| (service, address)));
    let is_lost = |service, address| {
        addresses.contains(&address) && interest_of_service(service, address) == Some(Interest::None)
    };
    uses.filter(|(service, address)| is_lost(service, *address)).map(|(_, address)| address).collect()
}

fn addresses_of(service: &ServiceSpec) -> impl Iterator<Item = IpAddr> {
    service.load_balancer_ips.iter().chain(&service.external_ips).copied()
}

fn interest_of_node(node: &Object, details: &NodeDetails) -> Interest {
    let is_shutting_down =
        details.ready_condition().is_some_and(|ready| ready.message.contains(SHUTTING_DOWN));
    if node.meta().labels.contains_key(EXCLUDE_FROM_LOAD_BALANCERS) {
        Interest::None
    } else if is_shutting_down {
        Interest::LastResort
    } else {
        Interest::Willing
    }
}

/// `None` if the Service needs a local endpoint, and no node has a ready one.
fn interest_of_service(service: &ServiceSpec, address: IpAddr) -> Option<Interest> {
    if !service.external_local {
        return Some(Interest::Willing);
    }
    ready(service, address).map(|is_local| if is_local { Interest::Willing } else { Interest::None }).max()
}

/// For each ready endpoint in the family of an address, whether it is on this node.
fn ready(service: &ServiceSpec, address: IpAddr) -> impl Iterator<Item = bool> {
    let endpoints = service.ports.iter().flat_map(|port| &port.endpoints);
    endpoints.filter(move |one| one.ready && one.addr.is_ipv4() == address.is_ipv4()).map(|one| one.local)
}

/// The interface on which the node answers for an address: the one on its network, or else the first of `named`. If any are named, no
/// other one is used.
pub(super) fn link(segments: &[Segment], named: &[String], address: IpAddr) -> Option<Link> {
    let usable = || segments.iter().filter(|segment| named.is_empty() || named.contains(&segment.name));
    let prefix = |segment: &Segment| {
        segment
            .networks
            .iter()
            .filter(|network| network.contains(&address))
            .map(|network| network.prefix_len())
            .max()
    };
    let nearest =
        usable().filter(|segment| prefix(segment).is_some()).rev().max_by_key(|segment| prefix(segment));
    let first_named = || named.iter().find_map(|name| usable().find(|segment| segment.name == *name));
    nearest.or_else(first_named).map(|segment| segment.link)
}
