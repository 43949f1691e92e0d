//! Converts Services to front ends and backend sets. Pure.
//!
//! All front ends of a Service port with the same IP version share a backend set, so that backends are stored once, and
//! session affinity applies across all addresses of the Service.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_abi::service::flags;
use skep_abi::{Addr, ServiceKey};

use crate::maglev;
use crate::model::{Endpoint, HostPort, Network, PortSpec, Protocol, ServiceSpec, ServiceView};
use crate::stale_peers::{KeptEndpoints, keeps};

/// A member of a backend set: address, port in network byte order, and whether it is on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    pub(crate) addr: Addr,
    pub(crate) port: u16,
    pub(crate) local: bool,
}

/// Properties of a single front end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Front {
    pub(crate) flags: u32,
}

/// A backend set with its front ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Set {
    pub(crate) fronts: Vec<(ServiceKey, Front)>,
    pub(crate) affinity_seconds: u32,
    /// See [`ServiceSpec::keeps_unreachable`].
    pub(crate) keeps_unreachable: bool,
    /// Ordered by slot, see [`skep_abi::Service`].
    pub(crate) targets: Vec<Target>,
    /// Endpoints that get no new connections, but the datagrams of clients that know them already, as with kube-proxy:
    /// over UDP, those that serve, but terminate or have a hint for other nodes, and all if none serves. None with session
    /// affinity, which would send them new connections, too.
    pub(crate) retained: Vec<Target>,
    pub(crate) local_count: u32,
    pub(crate) cluster_start: u32,
    /// Source ranges of the restricted front ends: address, and prefix length of 128 bits.
    pub(crate) ranges: BTreeSet<(Addr, u8)>,
    /// The protocol, and the endpoints whose sockets are kept: address, and port in network byte order.
    pub(crate) kept: (u8, KeptEndpoints),
}

impl Set {
    /// Keys of its front ends.
    pub fn keys(&self) -> impl Iterator<Item = ServiceKey> + '_ {
        self.fronts.iter().map(|(key, _)| *key)
    }
}

/// A front end that two Services claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub(crate) key: ServiceKey,
    /// The Service or pod that does not get it, with the address, for reports.
    pub(crate) claim: String,
}

/// The backend sets of a view. If two Services claim a front end, the one with the better [`Rank`] gets it, then the first
/// by namespace and name, and Services take precedence over host ports; the others are returned as conflicts.
#[must_use]
pub fn sets(view: &ServiceView) -> (Vec<Set>, Vec<Conflict>) {
    sets_beside(&[], view)
}

/// As [`sets`], with the front ends of the API address, which take precedence over all others.
pub(crate) fn sets_beside(api: &[HostPort], view: &ServiceView) -> (Vec<Set>, Vec<Conflict>) {
    let mut services: Vec<_> = view.services.iter().collect();
    services.sort_by_key(|s| (&s.namespace, &s.name));
    let api: Vec<Set> = api.iter().map(|port| of_host_port(port, flags::API)).collect();
    let mut claims = Claims { taken: api.iter().flat_map(Set::keys).collect(), conflicts: Vec::new() };
    let mut claimed = Vec::new();
    for service in services {
        for port in &service.ports {
            let both = [true, false].map(|v4| (service, port.protocol, of_port(service, port, v4)));
            claimed.extend(both.into_iter().filter(|(_, _, set)| !set.fronts.is_empty()));
        }
    }
    for rank in [Rank::Allocated, Rank::LoadBalancer, Rank::External] {
        for (service, protocol, set) in &mut claimed {
            claims.take(set, (&service.namespace, &service.name), *protocol, |key| {
                Rank::of(service, key) == rank
            });
        }
    }
    let mut sets: Vec<Set> =
        claimed.into_iter().map(|(_, _, set)| set).filter(|set| !set.fronts.is_empty()).collect();
    let mut host_ports: Vec<_> = view.host_ports.iter().collect();
    host_ports.sort();
    for port in host_ports {
        let mut set = of_host_port(port, 0);
        claims.take(&mut set, (&port.namespace, &port.name), port.protocol, |_| true);
        if !set.fronts.is_empty() {
            sets.push(set);
        }
    }
    sets.extend(api);
    (sets, claims.conflicts)
}

/// Who has given a front end to a Service, in the order of precedence.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rank {
    /// The API server: a ClusterIP or NodePort.
    Allocated,
    /// A load balancer controller.
    LoadBalancer,
    /// Whoever wrote the Service.
    External,
}

impl Rank {
    fn of(service: &ServiceSpec, key: &ServiceKey) -> Self {
        let ip = IpAddr::from(key.addr);
        if service.cluster_ips.contains(&ip) {
            Self::Allocated
        } else if service.load_balancer_ips.contains(&ip) {
            Self::LoadBalancer
        } else if ip.is_unspecified() {
            Self::Allocated
        } else {
            Self::External
        }
    }
}

/// The front ends that are taken.
struct Claims {
    taken: BTreeSet<ServiceKey>,
    conflicts: Vec<Conflict>,
}

impl Claims {
    /// Takes the front ends of a set that are due, and removes those of them that are taken already.
    fn take(
        &mut self,
        set: &mut Set,
        (namespace, name): (&str, &str),
        protocol: Protocol,
        is_due: impl Fn(&ServiceKey) -> bool,
    ) {
        let mut own = BTreeSet::new();
        set.fronts.retain(|(key, _)| {
            if !is_due(key) {
                return true;
            }
            if !own.insert(*key) {
                return false; // the Service lists the address twice
            }
            if self.taken.insert(*key) {
                return true;
            }
            let (ip, port) = (IpAddr::from(key.addr), u16::from_be(key.port));
            let claim = format!("{namespace}/{name} {ip}:{port} {protocol:?}");
            self.conflicts.push(Conflict { key: *key, claim });
            false
        });
    }
}

/// The unspecified address, which stands for all addresses of the node.
fn unspecified(v4: bool) -> IpAddr {
    if v4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

fn of_port(service: &ServiceSpec, port: &PortSpec, v4: bool) -> Set {
    let (affinity_seconds, keeps_unreachable) =
        (service.affinity_seconds.unwrap_or(0), service.keeps_unreachable);
    let mut set = Set { affinity_seconds, keeps_unreachable, ..Set::default() };
    let key = |ip: IpAddr, port: u16, protocol: Protocol| {
        ServiceKey::new(Addr::from(ip), port.to_be(), protocol.number())
    };
    let of_family =
        |ips: &[IpAddr]| -> Vec<IpAddr> { ips.iter().copied().filter(|ip| ip.is_ipv4() == v4).collect() };
    let cluster_ips = of_family(&service.cluster_ips);
    if cluster_ips.is_empty() {
        return set;
    }
    let ranges: BTreeSet<(Addr, u8)> =
        service.source_ranges.iter().filter(|n| n.addr.is_ipv4() == v4).map(range).collect();
    let internal = if service.internal_local { flags::LOCAL_ONLY } else { 0 };
    let external = if service.external_local { flags::LOCAL_FROM_OUTSIDE } else { 0 };
    let load_balancer = external | if ranges.is_empty() { 0 } else { flags::RESTRICTED };
    let mut front = |ip: IpAddr, number: u16, flags: u32| {
        set.fronts.push((key(ip, number, port.protocol), Front { flags }));
    };
    cluster_ips.into_iter().for_each(|ip| front(ip, port.port, internal));
    of_family(&service.load_balancer_ips).into_iter().for_each(|ip| front(ip, port.port, load_balancer));
    let is_free = |ip: &IpAddr| !service.withheld.contains(&(*ip, port.port, port.protocol));
    of_family(&service.external_ips)
        .into_iter()
        .filter(is_free)
        .for_each(|ip| front(ip, port.port, external));
    if let Some(number) = port.node_port {
        front(unspecified(v4), number, external);
    }
    set.ranges = ranges;
    set.kept = (port.protocol.number(), kept(port, v4));
    let has_local_policy = service.internal_local || service.external_local;
    if !service.is_refused {
        targets(&mut set, port, v4, has_local_policy);
    }
    if service.consistent {
        set.fronts.iter_mut().for_each(|(_, front)| front.flags |= flags::CONSISTENT);
        use_maglev(&mut set, has_local_policy);
    }
    set
}

/// Replaces the slots of both policies by Maglev tables; for `Local` only if a policy needs it.
fn use_maglev(set: &mut Set, has_local_policy: bool) {
    let table = |targets: &[Target]| -> Vec<Target> {
        let names: Vec<(Addr, u16)> = targets.iter().map(|t| (t.addr, t.port)).collect();
        maglev::table(&names).into_iter().map(|i| targets[i]).collect()
    };
    let local = if has_local_policy { table(&set.targets[..set.local_count as usize]) } else { Vec::new() };
    let cluster = table(&set.targets[set.cluster_start as usize..]);
    set.local_count = local.len() as u32;
    // If all backends are on this node, both tables are equal.
    set.cluster_start = if local == cluster { 0 } else { set.local_count };
    set.targets = if local == cluster { cluster } else { [local, cluster].concat() };
}

/// Fills the slots of a set in the order for both policies.
fn targets(set: &mut Set, port: &PortSpec, v4: bool, has_local_policy: bool) {
    let target = |e: &Endpoint| Target { addr: Addr::from(e.addr), port: e.port.to_be(), local: e.local };
    let mut local: BTreeSet<Target> = port.local(v4).map(target).collect();
    let cluster: BTreeSet<Target> = port.cluster(v4).map(target).collect();
    // With session affinity, a client keeps any endpoint of the set. It must leave one that terminates while others are ready.
    if set.affinity_seconds != 0 && !has_local_policy {
        local.retain(|target| cluster.contains(target));
    }
    set.targets.extend(local.difference(&cluster));
    set.cluster_start = set.targets.len() as u32;
    set.targets.extend(local.intersection(&cluster));
    set.local_count = set.targets.len() as u32;
    set.targets.extend(cluster.difference(&local));
    if port.protocol == Protocol::Udp && set.affinity_seconds == 0 {
        let serves = port.serves(v4);
        let known = port.of_version(v4).filter(|e| e.serving || !serves);
        let known: BTreeSet<Target> = known.map(target).collect();
        let others = known.into_iter().filter(|t| !local.contains(t) && !cluster.contains(t));
        set.retained = others.collect();
    }
}

/// The endpoints whose sockets are kept: all if none serves.
fn kept(port: &PortSpec, v4: bool) -> KeptEndpoints {
    let serves = port.serves(v4);
    let kept = port.of_version(v4).filter(|e| !serves || keeps(port.protocol, e));
    let kept: BTreeSet<(Addr, u16)> = kept.map(|e| (Addr::from(e.addr), e.port.to_be())).collect();
    kept.into_iter().collect()
}

fn range(network: &Network) -> (Addr, u8) {
    (Addr::from(network.addr), network.bits())
}

fn of_host_port(port: &HostPort, further_flags: u32) -> Set {
    let v4 = port.addr.is_ipv4();
    let ip = port.host_ip.filter(|ip| !ip.is_unspecified()).unwrap_or(unspecified(v4));
    let key = ServiceKey::new(Addr::from(ip), port.host_port.to_be(), port.protocol.number());
    if ip.is_ipv4() != v4 {
        return Set::default();
    }
    Set {
        fronts: vec![(key, Front { flags: flags::HOST_PORT | further_flags })],
        targets: vec![Target { addr: Addr::from(port.addr), port: port.port.to_be(), local: true }],
        local_count: 1,
        kept: (port.protocol.number(), vec![(Addr::from(port.addr), port.port.to_be())]),
        ..Set::default()
    }
}

#[cfg(test)]
mod tests;
