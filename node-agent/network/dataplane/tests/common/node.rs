//! A node with an uplink and two pods, whose programs run on test packets.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use aya::maps::{Array, Map, MapData};
use aya::programs::{SchedClassifier, TestRun, TestRunOptions, TestRunResult};
use skep_abi::config::flags;
use skep_dataplane::{Config, Counters, Dataplane, DropReason, LbMode, PodAttachment};

use super::packet::Packet;
use super::{Netns, Sandbox, preloaded, wire};

/// The addresses of a cluster for one IP version.
#[derive(Debug)]
pub struct Plan {
    pub node: IpAddr,
    /// Another node on the node's network.
    pub neighbor: IpAddr,
    pub outside: IpAddr,
    /// A network that contains [`Plan::outside`].
    pub outside_net: &'static str,
    pub router: IpAddr,
    pub pod_a: IpAddr,
    pub pod_b: IpAddr,
    /// A pod of another node.
    pub elsewhere: IpAddr,
    /// A ClusterIP.
    pub vip: IpAddr,
    /// An address of a load balancer.
    pub balancer: IpAddr,
    pub multicast: IpAddr,
    /// Length of an IP header.
    pub header: usize,
    /// Number of bits of an address.
    pub bits: u8,
}

impl Plan {
    /// Another external client.
    pub fn client(&self, n: u8) -> IpAddr {
        match self.outside {
            IpAddr::V4(_) => Ipv4Addr::new(198, 51, 101, n).into(),
            IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0x101, 0, 0, 0, 0, n.into()).into(),
        }
    }
}

pub const fn v4(a: u8, b: u8, c: u8, d: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(a, b, c, d))
}

pub const fn v6(a: u16, b: u16, c: u16, d: u16, last: u16) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, last))
}

pub const V4: Plan = Plan {
    node: v4(192, 0, 2, 10),
    neighbor: v4(192, 0, 2, 99),
    outside: v4(198, 51, 100, 7),
    outside_net: "198.51.100.0/24",
    router: v4(203, 0, 113, 1),
    pod_a: v4(10, 244, 0, 5),
    pod_b: v4(10, 244, 0, 6),
    elsewhere: v4(10, 244, 9, 9),
    vip: v4(10, 96, 0, 10),
    balancer: v4(203, 0, 113, 80),
    multicast: v4(224, 0, 0, 251),
    header: 20,
    bits: 32,
};

pub const V6: Plan = Plan {
    node: v6(0x2001, 0xdb8, 0, 2, 0x10),
    neighbor: v6(0x2001, 0xdb8, 0, 2, 0x99),
    outside: v6(0x2001, 0xdb8, 0x100, 0, 7),
    outside_net: "2001:db8:100::/48",
    router: v6(0x2001, 0xdb8, 0x113, 0, 1),
    pod_a: v6(0xfd00, 0x10, 0x244, 0, 5),
    pod_b: v6(0xfd00, 0x10, 0x244, 0, 6),
    elsewhere: v6(0xfd00, 0x10, 0x244, 9, 9),
    vip: v6(0xfd00, 0x10, 0x96, 0, 0x10),
    balancer: v6(0x2001, 0xdb8, 0x113, 0, 0x80),
    multicast: v6(0xff02, 0, 0, 0, 0xfb),
    header: 40,
    bits: 128,
};

/// Runs a test in a sandbox for IPv4 and for IPv6, each on a node with both.
pub fn both(test: fn(&Sandbox, &'static Plan)) {
    for plan in [&V4, &V6] {
        preloaded(move |sandbox| {
            println!("IP version of {}", plan.outside);
            test(sandbox, plan);
        });
    }
}

/// Verdicts as `BPF_PROG_TEST_RUN` returns them.
pub const NEXT: u32 = u32::MAX;
pub const DROP: u32 = 2;
pub const REDIRECT: u32 = 7;

pub struct Node {
    pub dataplane: Dataplane,
    pub a: u32,
    pub b: u32,
    pub uplink: u32,
    /// Namespaces of the veth peers of the uplink, pod a and pod b.
    pub far: [Netns; 3],
}

impl Node {
    pub fn new(sandbox: &Sandbox) -> Self {
        Self::with(sandbox, LbMode::Snat)
    }

    pub fn with(sandbox: &Sandbox, lb: LbMode) -> Self {
        let far = [Netns::new(), Netns::new(), Netns::new()];
        let uplink = wire::veth("uplink", &far[0]);
        wire::address(uplink, V4.node, 24);
        wire::address(uplink, V6.node, 64);
        let config = Config { uplinks: wire::uplinks("uplink"), lb, ..sandbox.config() };
        let dataplane = Dataplane::open(config).unwrap_or_else(|e| panic!("{e}"));
        let (a, b) = (wire::veth("vetha", &far[1]), wire::veth("vethb", &far[2]));
        for (ifindex, addr, name) in [(a, [V4.pod_a, V6.pod_a], "a"), (b, [V4.pod_b, V6.pod_b], "b")] {
            assert!(!dataplane.attach_pod(&pod(ifindex, &addr, name)).unwrap());
        }
        dataplane.sync_nodes(&[V4.node, V4.neighbor, V6.node, V6.neighbor].into()).unwrap();
        Self { dataplane, a, b, uplink, far }
    }

    pub fn drops(&self) -> Vec<(DropReason, bool, u64)> {
        let counters = self.dataplane.counters().unwrap();
        counters.node_drops.iter().map(|(_, d)| (d.reason, d.inbound, d.packets)).collect()
    }

    /// Reasons for drops on a pod's interface.
    pub fn drops_of(&self, ifindex: u32) -> Vec<DropReason> {
        let counters = self.dataplane.counters().unwrap();
        let pod = counters.pods.into_iter().find(|p| p.pod.ifindex == ifindex).unwrap();
        pod.drops.into_iter().map(|d| d.reason).collect()
    }
}

pub fn pod(ifindex: u32, addresses: &[IpAddr], name: &str) -> PodAttachment {
    PodAttachment {
        ifindex,
        addresses: addresses.to_vec(),
        uid: format!("uid-{name}"),
        namespace: "default".into(),
        name: name.into(),
    }
}

/// Sets the port range for SNAT, without a second one.
pub fn set_snat_ports(sandbox: &Sandbox, ports: &RangeInclusive<u16>) {
    configure(sandbox, |bytes| {
        bytes[28..30].copy_from_slice(&ports.start().to_ne_bytes());
        bytes[30..32].copy_from_slice(&ports.end().to_ne_bytes());
    });
    set_flag(sandbox, flags::MORE_SNAT_PORTS, false);
}

/// Enables or disables direct server return.
pub fn set_direct_return(sandbox: &Sandbox, directly: bool) {
    set_flag(sandbox, flags::DIRECT_RETURN, directly);
}

/// Sets or clears one of [`flags`].
pub fn set_flag(sandbox: &Sandbox, flag: u32, is_set: bool) {
    configure(sandbox, |bytes| {
        let set = |(byte, flag): (&mut u8, u8)| *byte = *byte & !flag | if is_set { flag } else { 0 };
        bytes[32..36].iter_mut().zip(flag.to_ne_bytes()).for_each(set);
    });
}

fn configure(sandbox: &Sandbox, change: impl FnOnce(&mut [u8; 144])) {
    let map = MapData::from_pin(sandbox.map("CONFIG")).unwrap();
    let mut config: Array<_, [u8; 144]> = Map::Array(map).try_into().unwrap();
    let mut bytes = config.get(&0, 0).unwrap();
    change(&mut bytes);
    config.set(0, bytes, 0).unwrap();
}

/// Runs a pinned program on a packet on this interface.
pub fn run(sandbox: &Sandbox, program: &str, ifindex: u32, packet: &Packet) -> (u32, Packet) {
    run_program(&SchedClassifier::from_pin(sandbox.program(program)).unwrap(), ifindex, packet)
}

/// Runs a program on a packet on this interface.
pub fn run_program(program: &SchedClassifier, ifindex: u32, packet: &Packet) -> (u32, Packet) {
    let mut context = [0_u8; 192];
    context[40..44].copy_from_slice(&ifindex.to_ne_bytes()); // __sk_buff.ifindex
    run_in(program, &context, packet)
}

/// Runs a program on a packet with this context.
pub fn run_in<P>(program: &P, context: &[u8], packet: &Packet) -> (u32, Packet)
where
    P: for<'a> TestRun<Opts<'a> = TestRunOptions<'a>, Result = TestRunResult>,
{
    let mut out = vec![0_u8; packet.0.len() + 64];
    let options = TestRunOptions {
        data_in: Some(&packet.0),
        data_out: Some(&mut out),
        ctx_in: Some(context),
        ..TestRunOptions::default()
    };
    let result = program.test_run(options).unwrap();
    out.truncate(result.data_size_out as usize);
    (result.return_value, Packet(out))
}

pub fn traffic(counters: &Counters, ifindex: u32) -> (u64, u64, u64, u64) {
    let t = counters.pods.iter().find(|p| p.pod.ifindex == ifindex).unwrap().traffic;
    (t.rx_packets, t.rx_bytes, t.tx_packets, t.tx_bytes)
}
