//! The world whose node has netfilter rules: those of kube-proxy's mode `nftables` with the rule of its mode `iptables` that drops invalid
//! packets, those of the CNI plugin `portmap`, and masquerading for pods.
//!
//! One thing differs. Where kube-proxy draws a random endpoint for a new flow, these rules read a [`Choice`] from the packet's DSCP. So
//! both worlds can make the same choice, and the rules stay the same when endpoints change.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;

use super::cluster::{Family, HOST_PORTS, Host, SERVED, Service, Target};
use super::machines::{CONNECTED, Machines, configure};
use super::netlink::{Netlink, attribute, bytes, find};

/// What the rules of a Service do with a new flow.
#[derive(Clone, Copy, Debug)]
pub(super) enum Choice {
    /// The Service has no endpoints.
    Reject,
    /// Its traffic policy allows none of them.
    Drop,
    Endpoint(Host),
}

impl Choice {
    pub(super) fn dscp(self) -> u8 {
        match self {
            Self::Reject => 0,
            Self::Drop => 1,
            Self::Endpoint(host) => 2 + host as u8,
        }
    }
}

/// Marks of UDP flows. netfilter gives a flow with a reply [`STREAM_TIMEOUT`] at its next packet after two real seconds. Since no real
/// time passes, [`KubeProxy::age`] marks such flows as old, a rule marks the next packet, and the next call extends the timeout.
const OLD: u32 = 1;
const STREAM: u32 = 2;
const STREAM_TIMEOUT: u32 = 120;

fn rules(family: Family) -> String {
    let (ip, pods) = family.pick(("ip", "10.244.0.0/16"), ("ip6", "fd00:10:244::/56"));
    let (transport, masquerade) = ("meta l4proto { tcp, udp }", "meta mark set meta mark | 0x4000");
    let [mut chains, mut services, mut unserved, mut hairpins] = [const { String::new() }; 4];
    for service in Service::ALL {
        let mut endpoints = String::new();
        for host in Host::BACKENDS {
            let to = SocketAddr::new(host.address(family), service.target_port());
            let chosen = format!("{ip} dscp {}", Choice::Endpoint(host).dscp());
            writeln!(endpoints, "{chosen} {ip} saddr {} {masquerade}", to.ip()).unwrap();
            writeln!(endpoints, "{chosen} {transport} dnat to {to}").unwrap();
        }
        writeln!(chains, "chain service-{service:?} {{\n{endpoints}}}").unwrap();
        for front in service.fronts() {
            let at = front.address(family);
            let matches = format!("{ip} daddr {} {transport} th dport {}", at.ip(), at.port());
            let masqueraded = match front {
                Target::ClusterIp(_) => format!("{ip} saddr != {pods}"),
                _ if service == Service::Local => "fib saddr type local".to_owned(),
                _ => String::new(),
            };
            writeln!(services, "{matches} {masqueraded} {masquerade}\n{matches} goto service-{service:?}")
                .unwrap();
            writeln!(unserved, "{matches} {ip} dscp {} drop\n{matches} reject", Choice::Drop.dscp()).unwrap();
        }
        writeln!(unserved, "{ip} daddr {} reject", Target::ClusterIp(service).address(family).ip()).unwrap();
    }
    for (pod, port) in HOST_PORTS {
        let (to, loopback) = (SocketAddr::new(pod.address(family), SERVED), family.pick("127.0.0.1", "::1"));
        writeln!(services, "fib daddr type local {transport} th dport {port} dnat to {to}").unwrap();
        writeln!(hairpins, "{ip} saddr {{ {0}, {loopback} }} {ip} daddr {0} masquerade", to.ip()).unwrap();
    }
    let check = format!("ct state new jump unserved; ct mark {OLD} ct mark set {STREAM};");
    format!(
        "table {ip} kube-proxy {{
            {chains}
            chain services {{\n{services}}}
            chain unserved {{\n{unserved}}}
            chain nat-prerouting {{ type nat hook prerouting priority -100; jump services; }}
            chain nat-output {{ type nat hook output priority -100; jump services; }}
            chain filter-input {{ type filter hook input priority 0; {check} }}
            chain filter-output {{ type filter hook output priority 0; {check} }}
            chain filter-forward {{ type filter hook forward priority 0; ct state invalid drop; {check} }}
            chain nat-postrouting {{
                type nat hook postrouting priority 100;
                meta mark & 0x4000 != 0 meta mark set meta mark ^ 0x4000 masquerade fully-random
                {hairpins}
                {ip} saddr {pods} {ip} daddr != {pods} masquerade fully-random
            }}
        }}\n"
    )
}

/// Messages and attributes of `linux/netfilter/nfnetlink_conntrack.h`.
const UPDATE: u16 = 0x100;
const GET: u16 = 0x101;
const DELETE: u16 = 0x102;
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const TIMEOUT: u16 = 7;
const MARK: u16 = 8;
const SEEN_REPLY: u32 = 2;

/// An entry of the conntrack table, as the kernel lists it.
struct Flow(Vec<u8>);

impl Flow {
    fn get(&self, path: &[u16]) -> &[u8] {
        find(&self.0[4..], path)
    }

    fn number(&self, kind: u16) -> u32 {
        u32::from_be_bytes(bytes(self.get(&[kind]), 0))
    }

    fn is_udp(&self) -> bool {
        self.get(&[ORIGINAL, 2, 1]) == [libc::IPPROTO_UDP as u8]
    }

    /// The server, as packets of one direction name it.
    fn server(&self, direction: u16) -> SocketAddr {
        let is_destination = u16::from(direction == ORIGINAL);
        let address = if i32::from(self.0[0]) == libc::AF_INET {
            IpAddr::from(bytes::<4>(self.get(&[direction, 1, 1 + is_destination]), 0))
        } else {
            IpAddr::from(bytes::<16>(self.get(&[direction, 1, 3 + is_destination]), 0))
        };
        (address, u16::from_be_bytes(bytes(self.get(&[direction, 2, 2 + is_destination]), 0))).into()
    }

    /// The start of a request about it.
    fn key(&self) -> Vec<u8> {
        [&self.0[..4], &attribute(ORIGINAL | libc::NLA_F_NESTED as u16, self.get(&[ORIGINAL]))].concat()
    }
}

pub(super) struct KubeProxy {
    pub(super) machines: Machines,
    conntrack: Netlink,
}

impl KubeProxy {
    pub(super) fn new() -> Self {
        let machines = Machines::new();
        machines.enter(Host::Node);
        let nft = Command::new("nft").arg(Family::ALL.map(rules).concat()).output().unwrap();
        assert!(nft.status.success(), "{}", String::from_utf8_lossy(&nft.stderr));
        // The defaults of kube-proxy, and what portmap sets.
        configure("netfilter/nf_conntrack_tcp_timeout_established", "86400");
        configure("netfilter/nf_conntrack_tcp_timeout_close_wait", "3600");
        configure("ipv4/conf/all/route_localnet", "1");
        Self { machines, conntrack: Netlink::open(libc::NETLINK_NETFILTER) }
    }

    fn flows(&self) -> impl Iterator<Item = Flow> {
        self.conntrack.list(GET, &[0; 4]).into_iter().map(Flow)
    }

    /// Forgets all flows.
    pub(super) fn begin(&self) {
        self.machines.remove_closed_sockets(CONNECTED);
        self.conntrack.change(DELETE, &[0; 4]);
    }

    /// Removes the UDP flows of a Service that lead to none of its endpoints, as kube-proxy does.
    pub(super) fn set_endpoints(&self, family: Family, service: Service, endpoints: &[Host]) {
        for flow in self.flows().filter(Flow::is_udp) {
            if service.fronts().iter().any(|front| front.address(family) == flow.server(ORIGINAL))
                && endpoints.iter().all(|host| host.address(family) != flow.server(REPLY).ip())
            {
                self.conntrack.change(DELETE, &flow.key());
            }
        }
    }

    /// Shortens the remaining time of all flows.
    pub(super) fn age(&self, seconds: u32) {
        for flow in self.flows() {
            let left = if flow.number(MARK) == STREAM { STREAM_TIMEOUT } else { flow.number(TIMEOUT) };
            if left <= seconds {
                self.conntrack.change(DELETE, &flow.key());
                continue;
            }
            let mark = if flow.is_udp() && flow.number(STATUS) & SEEN_REPLY != 0 { OLD } else { 0 };
            let [timeout, mark] = [(TIMEOUT, left - seconds), (MARK, mark)]
                .map(|(kind, value)| attribute(kind, &value.to_be_bytes()));
            self.conntrack.change(UPDATE, &[flow.key(), timeout, mark].concat());
        }
    }
}
