//! The Services of a cluster as plain values: addresses, ports and endpoints.

use std::net::IpAddr;
use std::sync::Arc;

/// Transport protocol of a Service port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP, the API's default.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP; always per-packet DNAT, since the kernel has no socket hook for it.
    Sctp,
}

impl Protocol {
    /// The IP protocol number.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => skep_abi::proto::TCP,
            Self::Udp => skep_abi::proto::UDP,
            Self::Sctp => skep_abi::proto::SCTP,
        }
    }

    /// The protocol of an API field; absent means TCP (core/v1 `ServicePort.protocol`).
    #[must_use]
    pub fn from_api(name: Option<&str>) -> Option<Self> {
        let number = skep_abi::proto::from_api(name)?;
        [Self::Tcp, Self::Udp, Self::Sctp].into_iter().find(|protocol| protocol.number() == number)
    }
}

/// Topology hint of an endpoint for this node (discovery/v1 `EndpointHints`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hint {
    /// The slice has no hint.
    #[default]
    Absent,
    /// For this node, or its zone.
    Match,
    /// For other nodes or zones only.
    Mismatch,
}

/// An endpoint of a Service port, from an EndpointSlice.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    /// The pod's (or other target's) address.
    pub addr: IpAddr,
    /// Its port; with a named target port, endpoints may have different ones.
    pub port: u16,
    /// Condition `ready`; absent in the API means true.
    pub ready: bool,
    /// Condition `serving`; absent in the API means the same as `ready`.
    pub serving: bool,
    /// Condition `terminating`; absent in the API means false.
    pub terminating: bool,
    /// Whether it runs on this node.
    pub local: bool,
    /// Hint for nodes.
    pub node_hint: Hint,
    /// Hint for zones.
    pub zone_hint: Hint,
}

impl Endpoint {
    /// A ready endpoint without hints.
    #[must_use]
    pub const fn ready(addr: IpAddr, port: u16, local: bool) -> Self {
        Self {
            addr,
            port,
            ready: true,
            serving: true,
            terminating: false,
            local,
            node_hint: Hint::Absent,
            zone_hint: Hint::Absent,
        }
    }

    /// Whether it gets new connections if no endpoint is ready.
    const fn serves_while_terminating(&self) -> bool {
        self.serving && self.terminating
    }
}

/// One port of a Service with its endpoints, ready or not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortSpec {
    /// The port's name; empty for the only port of a Service.
    pub name: String,
    /// Its protocol.
    pub protocol: Protocol,
    /// The port on the ClusterIP.
    pub port: u16,
    /// The NodePort.
    pub node_port: Option<u16>,
    /// All endpoints.
    pub endpoints: Vec<Endpoint>,
}

/// A network in CIDR notation, IPv4 or IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network {
    /// Its first address.
    pub addr: IpAddr,
    /// The prefix length.
    pub prefix: u8,
}

impl Network {
    /// See [`skep_abi::cidr::network`].
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        skep_abi::cidr::network(text).map(|(addr, prefix)| Self { addr, prefix })
    }

    /// The network with this address alone.
    #[must_use]
    pub const fn host(addr: IpAddr) -> Self {
        Self { addr, prefix: if addr.is_ipv4() { 32 } else { 128 } }
    }

    /// Whether it has an address.
    pub(crate) fn contains(&self, ip: IpAddr) -> bool {
        let bits = |ip: IpAddr| match ip {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
            IpAddr::V6(ip) => ip.to_bits(),
        };
        ip.is_ipv4() == self.addr.is_ipv4()
            && (bits(ip) ^ bits(self.addr)).leading_zeros() >= self.bits().into()
    }

    /// The prefix length in maps. They compare 128 bits, and an IPv4 address is the last quarter of them.
    pub(crate) const fn bits(&self) -> u8 {
        if self.addr.is_ipv4() { 96 + self.prefix } else { self.prefix }
    }
}

impl std::fmt::Display for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.addr, self.prefix)
    }
}

/// A Service with ClusterIPs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceSpec {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub name: String,
    /// When it was created, as a number with the digits `YYYYMMDDhhmmss`. Older Services come first if the maps are
    /// full.
    pub created: u64,
    /// The ClusterIPs, IPv4 and IPv6. None for a headless Service.
    pub cluster_ips: Vec<IpAddr>,
    /// External addresses that are routed to the nodes (`externalIPs`).
    pub external_ips: Vec<IpAddr>,
    /// Ports at those addresses that the Service does not get, because a machine of the cluster needs them.
    pub withheld: Vec<(IpAddr, u16, Protocol)>,
    /// Addresses of load balancers that do not translate the destination (`ipMode: VIP`).
    pub load_balancer_ips: Vec<IpAddr>,
    /// Clients that may connect to those (`loadBalancerSourceRanges`); all if empty.
    pub source_ranges: Vec<Network>,
    /// The ports.
    pub ports: Vec<PortSpec>,
    /// `sessionAffinity: ClientIP` and its timeout in seconds.
    pub affinity_seconds: Option<u32>,
    /// Consistent hashing: the client's address determines its backend, on all nodes alike.
    pub consistent: bool,
    /// Whether its backends are used also while their machines are excluded ([`crate::Remotes`]).
    pub keeps_unreachable: bool,
    /// `internalTrafficPolicy: Local`.
    pub internal_local: bool,
    /// `externalTrafficPolicy: Local`.
    pub external_local: bool,
    /// The port for health checks of load balancers (`healthCheckNodePort`).
    pub health_check_port: Option<u16>,
    /// The maps have no room for its endpoints: new connections are refused, and sockets keep theirs.
    pub is_refused: bool,
}

/// All Services of the cluster. Services that are not in it are removed from the node, so it must only be built after
/// the informers of both Services **and** EndpointSlices have synced; until then the kernel keeps its state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceView {
    /// The Services. An `Arc` that was in the last view, too, is known to be unchanged, so that views are compared
    /// quickly.
    pub services: Vec<Arc<ServiceSpec>>,
    /// Ports of this node for single pods (`hostPort`).
    pub host_ports: Vec<HostPort>,
}

impl FromIterator<ServiceSpec> for ServiceView {
    /// A view without host ports.
    fn from_iter<I: IntoIterator<Item = ServiceSpec>>(services: I) -> Self {
        Self { services: services.into_iter().map(Arc::new).collect(), host_ports: Vec::new() }
    }
}

/// A port of this node for a port of one of its pods (`hostPort`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The node's address; all addresses if absent.
    pub host_ip: Option<IpAddr>,
    /// The port on the node.
    pub host_port: u16,
    /// Its protocol.
    pub protocol: Protocol,
    /// The pod's address.
    pub addr: IpAddr,
    /// The pod's port.
    pub port: u16,
}

impl PortSpec {
    /// The endpoints of an IP version. Each version has slices of its own, which change one after the other.
    pub(crate) fn of_version(&self, v4: bool) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().filter(move |e| e.addr.is_ipv4() == v4)
    }

    /// Whether an endpoint of an IP version serves.
    pub(crate) fn serves(&self, v4: bool) -> bool {
        self.of_version(v4).any(|e| e.serving)
    }

    /// The endpoints of an IP version for new connections with a `Cluster` policy: the ready ones, only those with a hint
    /// for this node or zone if all have hints; if none is ready, those that still serve while terminating (KEP-1669).
    pub fn cluster(&self, v4: bool) -> impl Iterator<Item = &Endpoint> {
        let any_ready = self.of_version(v4).any(|e| e.ready);
        let hint = self.preferred(v4);
        self.of_version(v4).filter(move |e| match (any_ready, hint) {
            (true, Some(hint)) => e.ready && hint(e) == Hint::Match,
            (true, None) => e.ready,
            (false, _) => e.serves_while_terminating(),
        })
    }

    /// The endpoints of an IP version for new connections with a `Local` policy: the ready ones on this node; if there are
    /// none, those that still serve while terminating.
    pub fn local(&self, v4: bool) -> impl Iterator<Item = &Endpoint> {
        let any_ready = self.of_version(v4).any(|e| e.local && e.ready);
        self.of_version(v4)
            .filter(move |e| e.local && if any_ready { e.ready } else { e.serves_while_terminating() })
    }

    /// The hints to use: those for nodes, else those for zones, but only if every ready endpoint has one and one of
    /// them matches. So partially written hints never leave a client without endpoints.
    fn preferred(&self, v4: bool) -> Option<fn(&Endpoint) -> Hint> {
        let hints: [fn(&Endpoint) -> Hint; 2] = [|e| e.node_hint, |e| e.zone_hint];
        hints.into_iter().find(|hint| {
            let mut here = false;
            let ready = self.of_version(v4).filter(|e| e.ready);
            let all = ready.map(hint).all(|h| {
                here |= h == Hint::Match;
                h != Hint::Absent
            });
            all && here
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(last: u8, ready: bool, serving: bool, terminating: bool) -> Endpoint {
        Endpoint {
            ready,
            serving,
            terminating,
            ..Endpoint::ready(IpAddr::from([10, 244, 0, last]), 80, last.is_multiple_of(2))
        }
    }

    fn hinted(last: u8, node_hint: Hint, zone_hint: Hint) -> Endpoint {
        Endpoint { node_hint, zone_hint, ..endpoint(last, true, true, false) }
    }

    fn port(endpoints: Vec<Endpoint>) -> PortSpec {
        PortSpec { name: String::new(), protocol: Protocol::Tcp, port: 80, node_port: None, endpoints }
    }

    fn last(list: impl Iterator<Item = impl std::borrow::Borrow<Endpoint>>) -> Vec<u8> {
        let last = |addr| match addr {
            IpAddr::V4(ip) => ip.octets()[3],
            IpAddr::V6(_) => 0,
        };
        list.map(|e| last(e.borrow().addr)).collect()
    }

    #[test]
    fn only_ready_endpoints_get_new_connections() {
        let port = port(vec![
            endpoint(1, true, true, false),
            endpoint(2, false, false, false),
            endpoint(3, false, true, true),
        ]);
        assert_eq!(last(port.cluster(true)), [1]);
    }

    #[test]
    fn terminating_endpoints_serve_if_none_is_ready() {
        let all = port(vec![
            endpoint(1, false, false, true),
            endpoint(2, false, false, false),
            endpoint(3, false, true, true),
        ]);
        assert_eq!(last(all.cluster(true)), [3]);
        assert!(last(port(vec![endpoint(2, false, true, false)]).cluster(true)).is_empty());
    }

    #[test]
    fn policies_fall_back_to_terminating_endpoints_independently() {
        let port = port(vec![endpoint(1, true, true, false), endpoint(2, false, true, true)]);
        assert_eq!((last(port.cluster(true)), last(port.local(true))), (vec![1], vec![2]));
    }

    #[test]
    fn hints_apply_if_all_endpoints_have_them_and_one_matches() {
        use Hint::{Absent, Match, Mismatch};
        let cluster = |endpoints| last(port(endpoints).cluster(true));
        assert_eq!(cluster(vec![hinted(1, Match, Absent), hinted(3, Mismatch, Absent)]), [1]);
        assert_eq!(cluster(vec![hinted(1, Absent, Match), hinted(3, Absent, Mismatch)]), [1]);
        assert_eq!(
            cluster(vec![hinted(1, Match, Absent), hinted(3, Absent, Absent)]),
            [1, 3],
            "one endpoint has no hint"
        );
        assert_eq!(
            cluster(vec![hinted(1, Mismatch, Match), hinted(3, Mismatch, Mismatch)]),
            [1],
            "zone hints are used instead"
        );
        assert_eq!(cluster(vec![hinted(1, Mismatch, Mismatch)]), [1], "no hint matches");
        let unready = Endpoint { ready: false, ..hinted(5, Absent, Absent) };
        assert_eq!(cluster(vec![hinted(1, Match, Absent), hinted(3, Mismatch, Absent), unready]), [1]);
    }

    #[test]
    fn ip_versions_do_not_affect_each_other() {
        let six = |endpoint: Endpoint| Endpoint { addr: "fd00::1".parse().unwrap(), ..endpoint };
        let port = port(vec![
            hinted(1, Hint::Absent, Hint::Match),
            hinted(3, Hint::Absent, Hint::Mismatch),
            six(hinted(5, Hint::Absent, Hint::Mismatch)),
            endpoint(2, false, true, true),
            six(endpoint(2, true, true, false)),
        ]);
        assert_eq!(last(port.cluster(true)), [1]);
        assert_eq!(port.cluster(false).count(), 2, "one has no hint");
        assert_eq!(last(port.local(true)), [2], "no other IPv4 endpoint is on this node");
    }

    #[test]
    fn local_policy_ignores_hints() {
        let here = hinted(2, Hint::Mismatch, Hint::Absent);
        let there = hinted(1, Hint::Match, Hint::Absent);
        let port = port(vec![here, there]);
        assert_eq!((last(port.cluster(true)), last(port.local(true))), (vec![1], vec![2]));
    }

    #[test]
    fn networks_are_parsed_as_in_the_api() {
        for (text, expected) in [
            (" 192.0.2.0/24 ", "192.0.2.0/24"),
            ("010.000.2.0/024", "10.0.2.0/24"),
            ("192.0.2.7/24", "192.0.2.0/24"),
            ("::ffff:192.0.2.0/120", "192.0.2.0/24"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("fd00::1/64", "fd00::/64"),
            ("::/0", "::/0"),
        ] {
            let Network { addr, prefix } = Network::parse(text).unwrap();
            assert_eq!(format!("{addr}/{prefix}"), expected, "{text:?}");
        }
        for bad in ["192.0.2.0", "192.0.2.0/33", "192.0.2/24", "10.0.0.0/+8", "fd00::/129", "x/8", ""] {
            assert!(Network::parse(bad).is_none(), "{bad}");
        }
    }
}
