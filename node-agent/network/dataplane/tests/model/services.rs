//! The behaviour of Services: which client may reach which endpoint. Derived from the specs alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skep_dataplane::{Network, ServiceSpec, ServiceView};

use super::headers::{End, Flow};

/// The result for a packet to a front end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// No Service has the address and port.
    NoService,
    /// There is no endpoint: refused.
    Refused,
    /// A traffic policy or source range forbids it: dropped.
    Dropped,
    /// Any of these endpoints.
    Any(BTreeSet<End>),
}

/// A port of a Service.
pub type Port = (String, u8, u16);

/// The current Services, and the state of their clients.
#[derive(Default)]
pub struct Services {
    view: ServiceView,
    node: Vec<IpAddr>,
    /// The last endpoint of each client, for session affinity.
    kept: BTreeMap<(Port, IpAddr), End>,
    /// The endpoint of each client for consistent hashing, and whether the policy is `Local`.
    hashed: BTreeMap<(Port, IpAddr, bool), End>,
}

pub fn contains_ip(network: &Network, ip: IpAddr) -> bool {
    let bits = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()) << 96,
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let mask = u128::MAX.checked_shl(128 - u32::from(network.prefix)).unwrap_or(0);
    let differs = (bits(network.addr) ^ bits(ip)) & if network.prefix == 0 { 0 } else { mask };
    network.addr.is_ipv4() == ip.is_ipv4() && differs == 0
}

/// The policy of a front end.
struct Policy {
    /// Whether only endpoints on this node may be selected.
    bound: bool,
    /// Whether the client is in the source ranges.
    open: bool,
}

impl Services {
    pub fn new(node: Vec<IpAddr>) -> Self {
        Self { node, ..Self::default() }
    }

    /// The Services change. The state of a client is dropped with its endpoint.
    pub fn change(&mut self, view: &ServiceView) {
        self.view = view.clone();
        self.hashed.clear();
        let mut kept = std::mem::take(&mut self.kept);
        kept.retain(|(port, _), end| self.serves(port, *end));
        self.kept = kept;
    }

    /// Whether an endpoint belongs to a port.
    pub fn serves(&self, port: &Port, end: End) -> bool {
        let services = self.view.services.iter().filter(|s| s.name == port.0);
        let mut ports = services.flat_map(|s| &s.ports);
        ports.any(|p| {
            (p.protocol.number(), p.port) == (port.1, port.2)
                && p.endpoints.iter().any(|e| (e.addr, e.port) == end)
        })
    }

    fn policy(
        &self,
        service: &ServiceSpec,
        ports: (u16, Option<u16>),
        flow: &Flow,
        outside: bool,
    ) -> Option<Policy> {
        let (ip, port) = flow.dst;
        let external = service.external_local && outside;
        if port == ports.0 && service.cluster_ips.contains(&ip) {
            return Some(Policy { bound: service.internal_local, open: true });
        }
        if port == ports.0 && service.load_balancer_ips.contains(&ip) {
            let ranges = &service.source_ranges;
            let open = ranges.is_empty() || ranges.iter().any(|range| contains_ip(range, flow.src.0));
            return Some(Policy { bound: external, open });
        }
        let node_port = Some(port) == ports.1 && self.node.contains(&ip);
        let external_ip = port == ports.0 && service.external_ips.contains(&ip);
        (node_port || external_ip).then_some(Policy { bound: external, open: true })
    }

    /// Whether a Service has this ClusterIP.
    pub fn has_cluster_ip(&self, ip: IpAddr) -> bool {
        self.view.services.iter().any(|service| service.cluster_ips.contains(&ip))
    }

    /// Whether an address and port belong to a Service.
    pub fn has(&self, flow: &Flow) -> bool {
        self.find(flow, false).is_some()
    }

    /// Whether this is a front end, a Service's own address or a NodePort on one of these nodes, that leads to the endpoint.
    pub fn leads_to(&self, protocol: u8, (ip, port): End, nodes: &[IpAddr], endpoint: End) -> bool {
        self.view.services.iter().any(|service| {
            let all = [&service.cluster_ips, &service.load_balancer_ips, &service.external_ips];
            let own = all.iter().any(|ips| ips.contains(&ip));
            let mut ports = service.ports.iter().filter(|p| p.protocol.number() == protocol);
            ports.any(|p| {
                (own && p.port == port || nodes.contains(&ip) && p.node_port == Some(port))
                    && p.endpoints.iter().any(|e| (e.addr, e.port) == endpoint)
            })
        })
    }

    fn find(&self, flow: &Flow, outside: bool) -> Option<(Port, Policy, &ServiceSpec, BTreeMap<End, bool>)> {
        self.view.services.iter().map(AsRef::as_ref).find_map(|service| {
            let ports = service.ports.iter().filter(|p| p.protocol.number() == flow.protocol);
            ports.into_iter().find_map(|p| {
                let policy = self.policy(service, (p.port, p.node_port), flow, outside)?;
                let name = (service.name.clone(), flow.protocol, p.port);
                let ends = p.endpoints.iter().map(|e| ((e.addr, e.port), e.local)).collect();
                Some((name, policy, service, ends))
            })
        })
    }

    /// The result for a new connection.
    pub fn answer(&self, flow: &Flow, outside: bool) -> (Port, Answer) {
        let Some((port, policy, service, ends)) = self.find(flow, outside) else {
            return (Port::default(), Answer::NoService);
        };
        let allowed: BTreeSet<End> =
            ends.iter().filter(|(_, local)| !policy.bound || **local).map(|(end, _)| *end).collect();
        let client = flow.src.0;
        let known = |end: Option<&End>| end.copied().filter(|end| allowed.contains(end));
        let kept = service.affinity_seconds.and_then(|_| known(self.kept.get(&(port.clone(), client))));
        let hashed =
            known(self.hashed.get(&(port.clone(), client, policy.bound))).filter(|_| service.consistent);
        let answer = match kept.or(hashed) {
            _ if !policy.open => Answer::Dropped,
            _ if ends.is_empty() => Answer::Refused,
            _ if allowed.is_empty() => Answer::Dropped,
            Some(end) => Answer::Any([end].into()),
            None => Answer::Any(allowed),
        };
        (port, answer)
    }

    /// Records the endpoint that was selected.
    pub fn chosen(&mut self, flow: &Flow, outside: bool, end: End) {
        let Some((port, policy, service, _)) = self.find(flow, outside) else { return };
        let (bound, consistent, keeps) =
            (policy.bound, service.consistent, service.affinity_seconds.is_some());
        let client = flow.src.0;
        let by_affinity = keeps && self.kept.get(&(port.clone(), client)) == Some(&end);
        if consistent && !by_affinity {
            self.hashed.insert((port.clone(), client, bound), end);
        }
        if keeps {
            self.kept.insert((port, client), end);
        }
    }
}
