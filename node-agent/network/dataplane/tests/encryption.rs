//! With encryption, connections of pods to another node take the tunnel. A TUN interface stands in for WireGuard, and the external machine
//! for the other node.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd as _;

use nix::poll::{PollFd, PollFlags, poll};
use skep_dataplane::{DropReason, Protocol, TcMode, Tunnel};

use crate::common::node::{DROP, NEXT, REDIRECT, run};
use crate::common::packet::{IcmpError, Ip, Packet};
use crate::common::policies::drops;
use crate::common::world::{FORWARDINGS, NODE_PORT, Node, Plan, WAIT, both, node, service};
use crate::common::{Sandbox, wire};

const FIRST_PORT: u16 = 61_000;

/// The packets that the node encrypts and decrypts.
struct Wireguard(File);

impl Wireguard {
    fn add(node: &Node, p: &Plan) -> Self {
        let own: IpAddr = if p.node.is_ipv4() { "10.244.0.1" } else { "fd00:10:244::1" }.parse().unwrap();
        let file = wire::tun("tunnel", own, p.bits);
        node.dataplane.require_encryption(true).unwrap();
        node.dataplane.sync_tunnel(&Tunnel { ifindex: wire::index("tunnel"), addresses: vec![own] }).unwrap();
        node.dataplane.sync_encrypted_nodes(&[p.node, p.world].into()).unwrap();
        Self(file)
    }

    /// The next packet for the other node.
    fn sent(&mut self, p: &Plan) -> Packet {
        let ethertype = if p.node.is_ipv4() { [8, 0] } else { [0x86, 0xdd] };
        let mut next = || {
            let ready = poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], 10_000_u16);
            assert_eq!(ready, Ok(1), "nothing has entered the tunnel");
            let mut buffer = [0; 2000];
            let len = self.0.read(&mut buffer).unwrap();
            let is_of_family = (buffer[0] >> 4 == 4) == p.node.is_ipv4();
            is_of_family.then(|| Packet([&[0; 12][..], &ethertype, &buffer[..len]].concat()))
        };
        // The kernel also looks for routers.
        (0..20).filter_map(|_| next()).find(|packet| packet.dst() == p.world).unwrap()
    }

    fn deliver(&mut self, packet: &Packet) {
        self.0.write_all(&packet.0[14..]).unwrap();
    }
}

fn bind(address: IpAddr, port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((address, port)).unwrap();
    socket.set_read_timeout(WAIT).unwrap();
    socket
}

fn sender_of_next(socket: &UdpSocket) -> SocketAddr {
    socket.recv_from(&mut [0; 100]).unwrap().1
}

#[test]
fn connections_of_pods_to_nodes_take_the_tunnel_in_both_directions() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        let mut wireguard = Wireguard::add(&node, p);
        std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1").unwrap();
        node.dataplane.sync_addresses().unwrap();
        node.dataplane.sync_services(&service(p, Protocol::Udp, &p.pods[1..])).unwrap();
        let (host, backend) = (bind(p.node, 53), node.pods[1].run(move || bind(p.any, 8080)));
        let other = node.world.run(move || bind(p.world, 53));
        for (number, forwarding) in (0..).zip(FORWARDINGS) {
            println!("{forwarding:?}");
            node.dataplane.set_forwarding(forwarding).unwrap();
            for own_port in [0, 700 + number] {
                let client = node.pods[0].run(move || bind(p.any, own_port));
                client.send_to(b"request", (p.world, 53)).unwrap();
                let request = wireguard.sent(p);
                assert!(request.src() == p.node && request.ports().0 >= FIRST_PORT, "{request:?}");
                wireguard.deliver(&Packet::udp(Ip::new(p.world, p.node), 53, request.ports().0, true));
                assert_eq!(sender_of_next(&client), (p.world, 53).into());
            }
            // A pod of the other node asks a program of this one, and a node port.
            let client = FIRST_PORT + number;
            for (port, server) in [(53, &host), (NODE_PORT, &backend)] {
                wireguard.deliver(&Packet::udp(Ip::new(p.world, p.node), client, port, true));
                assert_eq!(sender_of_next(server), (p.world, client).into());
                server.send_to(b"reply", (p.world, client)).unwrap();
                let reply = wireguard.sent(p);
                assert_eq!((reply.src(), reply.ports()), (p.node, (port, client)));
            }
            // The nodes' own traffic is the first that arrives in plain text.
            host.send_to(b"own", (p.world, 53)).unwrap();
            assert_eq!(sender_of_next(&other), (p.node, 53).into());
        }
    });
}

/// What the egress of the uplink does with a packet: [`REDIRECT`] sends it into the tunnel.
fn leave(sandbox: &Sandbox, packet: &Packet) -> (u32, Packet) {
    run(sandbox, "skep_to_net", wire::index("uplink"), packet)
}

#[test]
fn fragments_and_errors_follow_their_connection() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.restrict_tunnel(62_000, skep_dataplane::TunnelSenders::Nodes).unwrap();
        let _wireguard = Wireguard::add(&node, p);
        let (own, of_pod) = (Ip::new(p.node, p.world), Ip::new(p.pods[0], p.world));
        for (id, (ip, ports, expected)) in (1..).zip([
            (of_pod, (40_000, 53), REDIRECT),
            (own, (53, FIRST_PORT), REDIRECT),
            (own, (53, FIRST_PORT - 1), NEXT),
            // The tunnel's own packets.
            (own, (62_000, 62_000), NEXT),
        ]) {
            let first = Packet::udp(Ip { frag: 0x2000, id, ..ip }, ports.0, ports.1, true);
            assert_eq!(leave(sandbox, &first).0, expected, "{ports:?}");
            let later = Packet::fragment(Ip { frag: 3, id, ..ip }, 17);
            assert_eq!(leave(sandbox, &later).0, expected, "{ports:?}");
        }
        let without_first = Packet::fragment(Ip { frag: 3, id: 9, ..own }, 17);
        assert_eq!(leave(sandbox, &without_first).0, REDIRECT);
        for (client, expected) in [(FIRST_PORT, REDIRECT), (FIRST_PORT - 1, NEXT)] {
            let refused = Packet::udp(Ip::new(p.world, p.node), client, 53, true);
            assert_eq!(leave(sandbox, &Packet::icmp_error(own, IcmpError::PortClosed, &refused)).0, expected);
        }
        assert_eq!(leave(sandbox, &Packet::ping(of_pod, 7)).0, REDIRECT);
        if p.node.is_ipv6() {
            assert_eq!(leave(sandbox, &Packet::neighbor_solicitation(own, p.world)).0, NEXT);
        }
    });
}

#[test]
fn no_connection_to_a_node_falls_back_to_plain_text() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        let datagram = Packet::udp(Ip::new(p.pods[0], p.world), 700, 53, true);
        let (verdict, plain) = leave(sandbox, &datagram);
        assert_eq!((verdict, plain.ports().0), (NEXT, 700));
        let _wireguard = Wireguard::add(&node, p);
        assert_eq!(leave(sandbox, &datagram).0, REDIRECT, "a connection from before");
        node.dataplane.sync_encrypted_nodes(&[p.world].into()).unwrap();
        assert_eq!(leave(sandbox, &datagram).0, DROP, "the other node would answer in plain text");
        node.dataplane.sync_encrypted_nodes(&[p.node, p.world].into()).unwrap();
        node.dataplane.sync_tunnel(&Tunnel::default()).unwrap();
        assert_eq!(leave(sandbox, &datagram).0, DROP, "without a tunnel");
        assert_eq!(drops(&node.dataplane, DropReason::Unencrypted), 2);
        node.dataplane.sync_encrypted_nodes(&[p.node].into()).unwrap();
        assert_eq!(leave(sandbox, &datagram).0, NEXT, "the address is no node's");
    });
}
