//! A node with two pods, and an external machine ("world"), each in a network namespace of its own. They exchange real
//! packets over veth pairs.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use skep_dataplane::{
    Config, Dataplane, Endpoint, Forwarding, PodAttachment, PortSpec, Protocol, ServiceSpec, ServiceView,
    TcMode,
};

use super::node::{v4, v6};
use super::{Netns, Sandbox, preloaded, wire};

/// The addresses of one family.
#[derive(Debug)]
pub struct Plan {
    pub node: IpAddr,
    pub world: IpAddr,
    /// Prefix length of the network between node and external machine.
    pub prefix: u8,
    /// Gateway of all pods: an address on the host's side of each veth pair.
    pub gateway: IpAddr,
    pub gateway_prefix: u8,
    pub pods: [IpAddr; 2],
    /// The network of this node's pods.
    pub pods_net: (IpAddr, u8),
    pub vip: IpAddr,
    /// A pod of another node; [`far_pod`] gives its address to the external machine.
    pub far_pod: IpAddr,
    /// Length of an address in bits.
    pub bits: u8,
    /// The unspecified address, for default routes.
    pub any: IpAddr,
}

pub const V4: Plan = Plan {
    node: v4(192, 0, 2, 10),
    world: v4(192, 0, 2, 1),
    prefix: 24,
    gateway: v4(169, 254, 1, 1),
    gateway_prefix: 32,
    pods: [v4(10, 244, 0, 5), v4(10, 244, 0, 6)],
    pods_net: (v4(10, 244, 0, 0), 24),
    vip: v4(10, 96, 0, 10),
    far_pod: v4(10, 244, 9, 9),
    bits: 32,
    any: v4(0, 0, 0, 0),
};

pub const V6: Plan = Plan {
    node: v6(0x2001, 0xdb8, 0, 2, 0x10),
    world: v6(0x2001, 0xdb8, 0, 2, 1),
    prefix: 64,
    gateway: v6(0xfe80, 0, 0, 0, 1),
    gateway_prefix: 64,
    pods: [v6(0xfd00, 0x10, 0x244, 0, 5), v6(0xfd00, 0x10, 0x244, 0, 6)],
    pods_net: (v6(0xfd00, 0x10, 0x244, 0, 0), 64),
    vip: v6(0xfd00, 0x10, 0x96, 0, 0x10),
    far_pod: v6(0xfd00, 0x10, 0x244, 9, 9),
    bits: 128,
    any: v6(0, 0, 0, 0, 0),
};
pub const FORWARDINGS: [Forwarding; 4] =
    [Forwarding::Kernel, Forwarding::BetweenPods, Forwarding::Ebpf, Forwarding::Bypass];
pub const NODE_PORT: u16 = 30_080;
pub const WAIT: Option<Duration> = Some(Duration::from_secs(10));

pub struct Node {
    pub dataplane: Dataplane,
    pub world: Netns,
    pub pods: [Netns; 2],
    pub veths: [u32; 2],
}

/// Runs a test in a sandbox for each family. Among the long tests, it runs again on nodes whose kernel forwards packets.
pub fn both(test: fn(&Sandbox, &'static Plan)) {
    let long = skep_testing::run::is_long().then_some(Forwarding::Kernel);
    for forwarding in [Forwarding::Ebpf].into_iter().chain(long) {
        for plan in [&V4, &V6] {
            preloaded(move |sandbox| {
                println!("node address {}, {forwarding:?}", plan.node);
                sandbox.forwarding.set(forwarding);
                test(sandbox, plan);
            });
        }
    }
}

pub fn node(sandbox: &Sandbox, p: &'static Plan, tc: TcMode) -> Node {
    for name in ["net/ipv4/ip_forward", "net/ipv4/conf/default/proxy_arp", "net/ipv6/conf/all/forwarding"] {
        std::fs::write(format!("/proc/sys/{name}"), "1").unwrap();
    }
    let (world, pods) = (Netns::new(), [Netns::new(), Netns::new()]);
    let uplink = wire::veth("uplink", &world);
    for plan in [&V4, &V6] {
        wire::address(uplink, plan.node, plan.prefix);
    }
    // The external machine has no route to pods, so it can only reply to the node's address.
    world.run(move || wire::address(wire::index("eth0"), p.world, p.prefix));
    let config = Config { uplinks: wire::uplinks("uplink"), tc, ..sandbox.config() };
    let dataplane = Dataplane::open(config).unwrap_or_else(|e| panic!("{e}"));
    dataplane.set_forwarding(sandbox.forwarding.get()).unwrap();
    let mut veths = [0; 2];
    for (i, (netns, addr)) in pods.iter().zip(p.pods).enumerate() {
        let ifindex = wire::veth(&format!("veth{i}"), netns);
        wire::address(ifindex, p.gateway, p.gateway_prefix);
        wire::route(ifindex, addr, p.bits, None);
        netns.run(move || {
            wire::address(wire::index("eth0"), addr, p.bits);
            wire::route(wire::index("eth0"), p.any, 0, Some(p.gateway));
        });
        let attachment = PodAttachment {
            ifindex,
            addresses: vec![addr],
            uid: format!("uid-{i}"),
            namespace: "default".into(),
            name: format!("pod-{i}"),
        };
        dataplane.attach_pod(&attachment).unwrap();
        veths[i] = ifindex;
    }
    Node { dataplane, world, pods, veths }
}

/// Accepts `n` connections, reads each to its end, and replies with the client's address and the number of bytes.
pub fn tcp_server(at: IpAddr, port: u16, n: usize) -> std::thread::JoinHandle<()> {
    let listener = TcpListener::bind((at, port)).unwrap();
    std::thread::spawn(move || {
        for _ in 0..n {
            let (mut stream, from) = listener.accept().unwrap();
            let mut text = Vec::new();
            stream.read_to_end(&mut text).unwrap();
            write!(stream, "{} {}", from.ip(), text.len()).unwrap();
        }
    })
}

/// Sends this number of bytes, and returns the reply.
pub fn ask(to: SocketAddr, bytes: usize) -> String {
    let mut stream = TcpStream::connect_timeout(&to, WAIT.unwrap()).unwrap();
    stream.set_read_timeout(WAIT).unwrap();
    stream.write_all(&vec![b'x'; bytes]).unwrap();
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

/// A Service on port 80 of [`Plan::vip`] and [`NODE_PORT`] of the node, with these backends on port 8080.
pub fn service(p: &Plan, protocol: Protocol, backends: &[IpAddr]) -> ServiceView {
    let endpoint = |addr: &IpAddr| Endpoint::ready(*addr, 8080, p.pods.contains(addr));
    ServiceView::from_iter([ServiceSpec {
        namespace: "default".into(),
        name: "web".into(),
        cluster_ips: vec![p.vip],
        ports: vec![PortSpec {
            name: String::new(),
            protocol,
            port: 80,
            node_port: Some(NODE_PORT),
            endpoints: backends.iter().map(endpoint).collect(),
        }],
        ..ServiceSpec::default()
    }])
}

/// Makes the external machine act as another node with a pod, [`Plan::far_pod`].
pub fn far_pod(node: &Node, p: &'static Plan) {
    node.world.run(move || {
        wire::address(1, p.far_pod, p.bits);
        // The other node has a route to the pods of this one.
        wire::route(wire::index("eth0"), p.pods_net.0, p.pods_net.1, Some(p.node));
    });
    wire::route(wire::index("uplink"), p.far_pod, p.bits, Some(p.world));
}
