//! UDP between real sockets: the source of answers, and fragments in any order. The receiving kernel reassembles them and checks the
//! checksum.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

use common::node::set_flag;
use common::packet::extension::fragment;
use common::packet::{Ip, Packet};
use common::policies::entries;
use common::world::FORWARDINGS;
use common::world::{NODE_PORT, Node, Plan, V4, WAIT, both, far_pod, node, service};
use common::{Netns, Sandbox, preloaded, wire};
use rtnetlink::packet_route::link::MacVlanMode;
use rtnetlink::{LinkMacVlan, LinkUnspec};
use skep_abi::config::flags;
use skep_abi::limits;
use skep_dataplane::{HostPort, Protocol, ServiceSpec, ServiceView, TcMode, TunnelSenders, Uplinks};

const UDP: u8 = 17;
const HOST_PORT: u16 = 7049;

/// Who makes the fragments of a datagram.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fragments<'a> {
    /// The sender's kernel, if any are needed.
    ByKernel,
    /// The test: with this many bytes each, and sent in this order.
    Of(usize, &'a [usize]),
}

/// A UDP socket, and a raw one for its fragments.
pub(crate) struct Peer {
    socket: UdpSocket,
    raw: UdpSocket,
}

impl Peer {
    /// In the network namespace of this thread.
    pub(crate) fn here(at: IpAddr, port: u16) -> Self {
        let socket = UdpSocket::bind((at, port)).unwrap();
        socket.set_read_timeout(WAIT).unwrap();
        let family = if at.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        Self { socket, raw: wire::raw(family, libc::IPPROTO_RAW as u8) }
    }

    pub(crate) fn new(netns: &Netns, at: IpAddr, port: u16) -> Self {
        netns.run(move || Self::here(at, port))
    }

    fn send(&self, to: SocketAddr, data: &[u8], fragments: Fragments<'_>) {
        static IDENTIFICATION: AtomicU32 = AtomicU32::new(1);
        let Fragments::Of(size, order) = fragments else {
            self.socket.send_to(data, to).unwrap();
            return;
        };
        let from = self.socket.local_addr().unwrap();
        let ip = Ip { id: IDENTIFICATION.fetch_add(1, Ordering::Relaxed), ..Ip::new(from.ip(), to.ip()) };
        let header = [from.port(), to.port(), data.len() as u16 + 8, 0].map(u16::to_be_bytes).concat();
        let whole = Packet::with_extensions(ip, &[], UDP, &[&header, data].concat()).seal(6);
        let parts: Vec<&[u8]> = whole.payload().chunks(size).collect();
        for &n in order {
            let (units, more) = ((n * size / 8) as u16, n + 1 < parts.len());
            let ip = Ip { frag: units | u16::from(more) << 13, ..ip };
            let frame = Packet::with_extensions(ip, &[fragment(units, more, ip.id)], UDP, parts[n]);
            self.raw.send_to(&frame.0[14..], (to.ip(), 0)).unwrap();
        }
    }

    /// Returns the sender.
    fn receive(&self, expected: &[u8], what: &str) -> SocketAddr {
        let mut buffer = vec![0; 65_536];
        let (len, from) = self.socket.recv_from(&mut buffer).unwrap_or_else(|e| panic!("{what}: {e}"));
        assert!(buffer[..len] == *expected, "{what}: {len} other bytes");
        from
    }

    /// Sends a datagram that `server` must receive, and whose answer must come from `to`. Returns the client as the server sees it.
    pub(crate) fn ask(
        &self,
        to: SocketAddr,
        server: &Self,
        len: usize,
        fragments: Fragments<'_>,
    ) -> SocketAddr {
        let what = format!("{len} bytes from {} to {to}, {fragments:?}", self.socket.local_addr().unwrap());
        let data = &Vec::from_iter(0..251).repeat(len / 251 + 1)[..len];
        self.send(to, data, fragments);
        let client = server.receive(data, &format!("request of {what}"));
        server.send(client, data, fragments);
        assert_eq!(self.receive(data, &format!("answer to {what}")), to, "source of the answer to {what}");
        client
    }

    /// [`Self::ask`] with a last fragment of one byte, in all orders.
    pub(crate) fn ask_in_any_order(&self, to: SocketAddr, server: &Self) {
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            self.ask(to, server, 2 * 1200 - 8 + 1, Fragments::Of(1200, &order));
        }
    }
}

/// Call it between fragments of the kernel and those of the test, whose identifications may be the same.
pub(crate) fn forget_datagrams(sandbox: &Sandbox) {
    common::pool::empty(&sandbox.map("FRAGMENTS"));
}

/// An external address of the Service, and a second address of the node.
fn more_addresses(p: &Plan) -> [IpAddr; 2] {
    let addresses =
        if p.bits == 32 { ["203.0.113.80", "192.0.2.11"] } else { ["2001:db8:113::80", "2001:db8:0:2::11"] };
    addresses.map(|ip| ip.parse().unwrap())
}

/// A node whose pods have the socket hooks. The external machine routes all addresses to it.
fn routed_node(sandbox: &Sandbox, p: &'static Plan) -> Node {
    let node = node(sandbox, p, TcMode::Probe);
    for (veth, netns) in node.veths.iter().zip(&node.pods) {
        node.dataplane.add_namespace(*veth, &netns.path()).unwrap();
    }
    far_pod(&node, p);
    node.world.run(move || wire::route(wire::index("eth0"), p.any, 0, Some(p.node)));
    wire::address(wire::index("uplink"), more_addresses(p)[1], p.prefix);
    node.dataplane.sync_addresses().unwrap();
    node
}

/// Gives a backend a Service and a host port; returns their addresses, the ClusterIP first.
fn expose(node: &Node, p: &Plan, backend: IpAddr) -> [SocketAddr; 5] {
    let [external, second] = more_addresses(p);
    let plain = service(p, Protocol::Udp, &[backend]).services.remove(0);
    let mut view = ServiceView::from_iter([ServiceSpec { external_ips: vec![external], ..(*plain).clone() }]);
    let (namespace, name, protocol) = ("default".into(), "web".into(), Protocol::Udp);
    view.host_ports.push(HostPort {
        namespace,
        name,
        host_ip: None,
        host_port: HOST_PORT,
        protocol,
        addr: backend,
        port: 8080,
    });
    node.dataplane.sync_services(&view).unwrap();
    [(p.vip, 80), (external, 80), (p.node, NODE_PORT), (second, NODE_PORT), (p.node, HOST_PORT)]
        .map(SocketAddr::from)
}

/// For each pair of addresses, a new socket asks them in turn.
fn ask_in_turn(client: impl Fn() -> Peer, addresses: &[SocketAddr], server: &Peer) {
    for (first, second) in
        addresses.iter().flat_map(|first| addresses.iter().map(move |second| (first, second)))
    {
        let client = client();
        for to in [first, second, first, second] {
            client.ask(*to, server, 10, Fragments::ByKernel);
        }
    }
}

#[test]
fn answers_to_translated_sockets_come_from_the_address_that_was_asked() {
    both(|sandbox, p| {
        let node = routed_node(sandbox, p);
        let server = Peer::new(&node.pods[1], p.pods[1], 8080);
        let addresses = [&expose(&node, p, p.pods[1])[..], &[(p.pods[1], 8080).into()]].concat();
        sandbox.enter_cgroup();
        ask_in_turn(|| Peer::new(&node.pods[0], p.pods[0], 0), &addresses, &server);
        ask_in_turn(|| Peer::here(p.node, 0), &addresses, &server);
        // A dual-stack socket passes the hook of `sendmsg` for IPv4 also while it is connected.
        let client = Peer::new(&node.pods[0], "::".parse().unwrap(), 0);
        for to in addresses.iter().chain(&addresses) {
            let ip = if let IpAddr::V4(ip) = to.ip() { ip.to_ipv6_mapped().into() } else { to.ip() };
            let to = SocketAddr::new(ip, to.port());
            client.socket.connect(to).and_then(|()| client.socket.send(b"?")).unwrap();
            server.send(server.receive(b"?", "request"), b"!", Fragments::ByKernel);
            assert_eq!((client.receive(b"!", "answer"), client.socket.peer_addr().unwrap()), (to, to));
        }
    });
}

#[test]
fn answers_to_translated_packets_come_from_the_address_that_was_asked() {
    both(|sandbox, p| {
        let node = routed_node(sandbox, p);
        for (backend, netns) in [(p.far_pod, &node.world), (p.pods[1], &node.pods[1])] {
            let server = Peer::new(netns, backend, 8080);
            let addresses = [&expose(&node, p, backend)[..], &[(backend, 8080).into()]].concat();
            ask_in_turn(|| Peer::new(&node.pods[0], p.pods[0], 0), &addresses, &server);
            ask_in_turn(|| Peer::new(&node.world, p.world, 0), &addresses[1..], &server);
        }
    });
}

#[test]
fn connected_socket_of_a_pod_follows_the_service() {
    both(follow_service::<false>);
}

#[test]
fn connected_socket_of_a_pod_follows_the_service_where_sockets_cannot_be_aborted() {
    both(follow_service::<true>);
}

fn follow_service<const IS_ALL_BY_PACKET: bool>(sandbox: &Sandbox, p: &'static Plan) {
    let node = routed_node(sandbox, p);
    set_flag(sandbox, flags::UDP_BY_PACKET, IS_ALL_BY_PACKET);
    sandbox.enter_cgroup();
    let (client, to) = (Peer::new(&node.pods[0], p.pods[0], 0), expose(&node, p, p.pods[1])[0]);
    client.socket.connect(to).unwrap();
    for (netns, backend) in [(&node.pods[1], p.pods[1]), (&node.world, p.far_pod)] {
        expose(&node, p, backend);
        let server = Peer::new(netns, backend, 8080);
        client.socket.send(b"?").unwrap();
        server.send(server.receive(b"?", "request"), b"!", Fragments::ByKernel);
        assert_eq!(client.receive(b"!", "answer"), to);
    }
}

#[test]
fn node_port_answers_on_an_uplink_that_is_stacked_on_another() {
    preloaded(|sandbox| {
        let (p, node) = (&V4, node(sandbox, &V4, TcMode::Probe));
        let upper = LinkMacVlan::new("upper", wire::index("uplink"), MacVlanMode::Bridge).up().build();
        wire::netlink(async |h| h.link().add(upper).execute().await);
        let second = more_addresses(p)[1];
        wire::set_mac(wire::index("upper"), [2, 0, 0, 0, 0, 7]);
        wire::address(wire::index("upper"), second, 32);
        node.world.run(move || wire::neighbor(wire::index("eth0"), second, [2, 0, 0, 0, 0, 7]));
        let all = ["uplink", "upper"].map(|name| wire::uplinks(name).all).concat();
        node.dataplane.sync_uplinks(&Uplinks { all, main: None }).unwrap();
        node.dataplane.sync_addresses().unwrap();
        expose(&node, p, p.pods[1]);
        let server = Peer::new(&node.pods[1], p.pods[1], 8080);
        Peer::new(&node.world, p.world, 0).ask_in_any_order((second, NODE_PORT).into(), &server);
    });
}

#[test]
fn fragments_arrive_in_any_order_and_with_any_length() {
    both(|sandbox, p| {
        let node = routed_node(sandbox, p);
        let (outside, pod) = ((&node.world, p.world), (&node.pods[0], p.pods[0]));
        let reversed: Vec<usize> = (0..55).rev().collect();
        let check = |(netns, at): (&Netns, IpAddr), to: SocketAddr, server: &Peer| {
            let client = Peer::new(netns, at, 0);
            // Around the lengths that fill one and two packets, for both IP versions.
            for len in [1448, 1452, 1453, 1472, 1473, 1475, 2889, 2953, 9000, 65_000] {
                client.ask(to, server, len, Fragments::ByKernel);
            }
            forget_datagrams(sandbox);
            client.ask_in_any_order(to, server);
            client.ask(to, server, 65_000, Fragments::Of(1200, &reversed));
        };
        for forwarding in FORWARDINGS {
            node.dataplane.set_forwarding(forwarding).unwrap();
            for (netns, backend) in [(&node.pods[1], p.pods[1]), (&node.world, p.far_pod), pod] {
                println!("backend {backend}, {forwarding:?}");
                let (server, addresses) = (Peer::new(netns, backend, 8080), expose(&node, p, backend));
                addresses.iter().for_each(|to| check(pod, *to, &server));
                addresses[1..].iter().for_each(|to| check(outside, *to, &server));
                check(outside, (backend, 8080).into(), &server);
            }
            check(pod, (p.world, 53).into(), &Peer::new(&node.world, p.world, 53));
            // The node's own sockets get them, too.
            let server = Peer::here(p.node, 53);
            [outside, pod].into_iter().for_each(|client| check(client, (p.node, 53).into(), &server));
        }
        assert_eq!(entries(&node.dataplane, "HELD_FRAGMENTS"), 0);
    });
}

#[test]
fn jumbo_fragments_are_held_also_after_many_that_get_no_first_one() {
    both(|sandbox, p| {
        let node = routed_node(sandbox, p);
        let enlarge = |name| {
            let link = LinkUnspec::new_with_index(wire::index(name)).mtu(9001).build();
            wire::netlink(async |h| h.link().set(link).execute().await);
        };
        ["uplink", "veth1"].into_iter().for_each(enlarge);
        [&node.world, &node.pods[1]].into_iter().for_each(|netns| netns.run(move || enlarge("eth0")));
        let (server, addresses) = (Peer::new(&node.pods[1], p.pods[1], 8080), expose(&node, p, p.pods[1]));
        let client = Peer::new(&node.world, p.world, 0);
        client.ask(addresses[2], &server, 10, Fragments::ByKernel);
        for _ in 0..10 * limits::HELD_FRAGMENTS {
            client.send(addresses[2], &[7; 10], Fragments::Of(16, &[1]));
        }
        client.ask(addresses[2], &server, 20_000, Fragments::Of(8952, &[2, 1, 0]));
    });
}

#[test]
fn fragments_arrive_in_any_order_through_the_tunnel() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        crate::uplinks::connect_by_tunnel(&node, p);
        node.dataplane.restrict_tunnel(4789, TunnelSenders::Any).unwrap();
        let (server, addresses) = (Peer::new(&node.world, p.far_pod, 8080), expose(&node, p, p.far_pod));
        Peer::new(&node.pods[0], p.pods[0], 0).ask_in_any_order(addresses[0], &server);
        Peer::new(&node.world, p.world, 0).ask_in_any_order(addresses[2], &server);
    });
}
