//! Addresses of load balancers, which no interface has: ARP, Neighbor Discovery, pings and unused ports.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use std::io::ErrorKind;
use std::net::{IpAddr, TcpStream, UdpSocket};

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use skep_abi::neighbor::{Arp, MacAddr, mac};
use skep_abi::pool::{Mark, role};
use skep_abi::{Addr, PoolAddress, Sighting, bytes_of};
use skep_dataplane::{Dataplane, Protocol, ServiceSpec, ServiceView, TcMode};
use skep_testing::Random;

use crate::common;
use common::node::{DROP, NEXT, Node, Plan, REDIRECT, run, v4, v6};
use common::packet::{IcmpError, Ip, Packet};
use common::world::{self, FORWARDINGS, WAIT};
use common::{Sandbox, wire};

const OWN: [u8; 6] = [2, 0, 0, 0, 0, 1];
/// The sender of test packets.
const OTHER: MacAddr = mac([2, 0, 0, 0, 0, 2]);

fn set(dataplane: &Dataplane, address: IpAddr, ifindex: u32, role: u8) {
    let entry = PoolAddress { ifindex, asked: 10, mac: mac(OWN), role, interest: 0 };
    dataplane.pool_addresses().unwrap().set(address.into(), entry).unwrap();
    dataplane.use_pool_addresses(true).unwrap();
}

/// Sends an echo request, and waits for the reply.
fn ping(to: IpAddr) {
    std::fs::write("/proc/sys/net/ipv4/ping_group_range", "0 0").unwrap();
    let (family, protocol, kind) = match to {
        IpAddr::V4(_) => (AddressFamily::Inet, SockProtocol::Icmp, 8),
        IpAddr::V6(_) => (AddressFamily::Inet6, SockProtocol::IcmpV6, 128),
    };
    let socket =
        UdpSocket::from(socket(family, SockType::Datagram, SockFlag::SOCK_CLOEXEC, protocol).unwrap());
    socket.set_read_timeout(WAIT).unwrap();
    socket.send_to(&[&[kind, 0, 0, 0, 0, 0, 0, 1], &b"hello"[..]].concat(), (to, 0)).unwrap();
    let mut reply = [0; 64];
    let (length, from) = socket.recv_from(&mut reply).unwrap();
    assert_eq!((from.ip(), &reply[8..length]), (to, &b"hello"[..]));
}

fn pings_and_is_refused(address: IpAddr) {
    ping(address);
    let refused = TcpStream::connect_timeout(&(address, 81).into(), WAIT.unwrap()).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
}

fn groups() -> String {
    std::fs::read_to_string("/proc/thread-self/net/igmp6").unwrap()
}

#[test]
fn held_address_is_like_one_of_an_interface_also_without_an_agent() {
    world::both(|sandbox, p| {
        let address = if p.bits == 32 { v4(192, 0, 2, 80) } else { v6(0x2001, 0xdb8, 0, 2, 0x8080) };
        let (node, uplink) = (world::node(sandbox, p, TcMode::Probe), wire::index("uplink"));
        wire::set_mac(uplink, OWN);
        let service = (*world::service(p, Protocol::Tcp, &p.pods[..1]).services[0]).clone();
        let view = ServiceView::from_iter([ServiceSpec { load_balancer_ips: vec![address], ..service }]);
        node.dataplane.sync_services(&view).unwrap();
        set(&node.dataplane, address, uplink, role::HOLDER);
        for forwarding in FORWARDINGS {
            node.dataplane.set_forwarding(forwarding).unwrap();
            node.pods[1].run(move || pings_and_is_refused(address));
        }
        drop(node.dataplane);

        let server = node.pods[0].run(move || world::tcp_server(p.pods[0], 8080, 1));
        assert_eq!(node.world.run(move || world::ask((address, 80).into(), 5)), format!("{} 5", p.world));
        server.join().unwrap();
        node.world.run(move || pings_and_is_refused(address));
        pings_and_is_refused(address);

        let group = "ff0200000000000000000001ff008080";
        assert_eq!(groups().contains(group), address.is_ipv6());
        let config = sandbox.config();
        drop(skep_dataplane::Drain::begin(&config.bpffs, &config.cluster, &config.node).unwrap());
        assert!(!groups().contains(group));
    });
}

/// A question for the address of the load balancer, with a mark unless the role is a stranger's.
fn question(p: &Plan, role: u8, asked: u32) -> Packet {
    let mut packet = match Addr::from(p.balancer).as_v4() {
        Some(target) => Packet(
            [&[0xff; 6], &[2, 0, 0, 0, 0, 2, 8, 6][..], bytes_of(&Arp::request(OTHER, 0, target))].concat(),
        ),
        None => Packet::neighbor_solicitation(Ip::new(p.neighbor, p.balancer), p.balancer).with_hops(255),
    };
    let mark = if role == role::STRANGER { Mark::default() } else { Mark::new(role, asked) };
    packet.0.extend(bytes_of(&mark));
    packet
}

fn inbound(sandbox: &Sandbox, node: &Node, packet: &Packet) -> (u32, Packet) {
    run(sandbox, "skep_from_net", node.uplink, packet)
}

#[test]
fn only_the_holder_answers_and_it_yields_to_a_better_one() {
    common::node::both(|sandbox, p| {
        let node = Node::new(sandbox);
        let mut sightings = node.dataplane.sightings().unwrap();
        let answered = |packet: &Packet| inbound(sandbox, &node, packet).0 == REDIRECT;
        let of_client = question(p, role::STRANGER, 0);
        for (ifindex, role) in [(node.uplink, role::NONE), (1, role::HOLDER), (0, role::NONE)] {
            set(&node.dataplane, p.balancer, ifindex, role);
            assert!(!answered(&of_client), "interface {ifindex}, role {role}");
        }
        set(&node.dataplane, p.balancer, node.uplink, role::HOLDER);
        let (verdict, answer) = inbound(sandbox, &node, &question(p, role::NONE, 0));
        assert_eq!((verdict, &answer.0[..12]), (REDIRECT, &[2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1][..]));
        assert!(answer.0.ends_with(bytes_of(&Mark::new(role::HOLDER, 11))), "{answer:x?}");
        if p.bits == 128 {
            answer.check();
            assert!(!answered(&of_client.clone().with_hops(254)), "a router has forwarded it");
        }
        assert_eq!(sightings.next(), None);

        for (role, asked, stays) in
            [(role::HOLDER, 10, true), (role::LEAVING, 99, true), (role::HOLDER, 12, false)]
        {
            assert!(answered(&question(p, role, asked)));
            assert_eq!(answered(&of_client), stays, "role {role}, asked {asked}");
            let seen = Sighting { address: p.balancer.into(), asked, mac: OTHER, role, reserved: 0 };
            assert_eq!([sightings.next(), sightings.next()], [Some(seen), None]);
        }
    });
}

#[test]
fn damaged_questions_get_no_other_answer_and_move_nothing() {
    common::node::both(|sandbox, p| {
        let (node, mut random) = (Node::new(sandbox), Random::new(1));
        set(&node.dataplane, p.balancer, node.uplink, role::HOLDER);
        let (_, expected) = inbound(sandbox, &node, &question(p, role::STRANGER, 0));
        for _ in 0..500 {
            let mut packet = question(p, role::STRANGER, 0);
            // The kernel runs no test on less than an IP header.
            let shortest = if p.bits == 32 { 14 } else { 54 };
            packet.0.truncate(shortest + random.below(packet.0.len()));
            for _ in 0..random.below(3) {
                let at = 14 + random.below(packet.0.len());
                packet.0.iter_mut().skip(at).take(1).for_each(|byte| *byte = random.number() as u8);
            }
            let (verdict, out) = inbound(sandbox, &node, &packet);
            assert!(verdict != REDIRECT || out.0.len() <= expected.0.len(), "{packet:x?}");
            assert!(verdict != NEXT || out == packet, "{packet:x?}");
        }
        assert!(node.dataplane.pool_addresses().unwrap().get(p.balancer.into()).unwrap().unwrap().is_held());
    });
}

#[test]
fn no_packet_for_an_address_without_a_front_end_reaches_the_host() {
    common::node::both(|sandbox, p| {
        let node = Node::new(sandbox);
        let ip = Ip::new(p.outside, p.balancer);
        let (ping, datagram) = (Packet::ping(ip, 7).with_hops(1), Packet::udp(ip, 5000, 53, true));
        assert_eq!(inbound(sandbox, &node, &ping).0, NEXT);
        set(&node.dataplane, p.balancer, 0, role::NONE);

        wire::set_mac(node.uplink, OWN);
        let for_host = |packet: Packet| inbound(sandbox, &node, &packet);
        let (verdict, reply) = for_host(ping.clone());
        assert_eq!(
            (verdict, &reply.0[12..]),
            (REDIRECT, &Packet::pong(Ip::new(p.balancer, p.outside), 7).0[12..])
        );
        for packet in [Packet::tcp(ip, 5000, 22, 2), datagram.clone()] {
            let (verdict, refusal) = for_host(packet);
            assert_eq!((verdict, refusal.src(), refusal.dst()), (REDIRECT, p.balancer, p.outside));
        }
        let unanswered = [
            Packet::pong(ip, 7),
            Packet::tcp(ip, 5000, 22, 4),
            Packet::ping(Ip { src: p.multicast, ..ip }, 7),
            Packet::ping(Ip { options: 1, ..ip }, 7),
            Packet::ping(Ip { frag: 0x2000, id: 5, ..ip }, 7),
            Packet::other(ip, 47),
            Packet::icmp_error(ip, IcmpError::PortClosed, &datagram),
        ];
        for packet in unanswered {
            assert_eq!(for_host(packet.clone()).0, DROP, "{packet:x?}");
        }
        let mut flooded = ping;
        flooded.0[5] = 9;
        assert_eq!(for_host(flooded).0, DROP, "for another MAC address");

        // A pool that contains the node's own address locks nobody out.
        node.dataplane.sync_addresses().unwrap();
        set(&node.dataplane, p.node, node.uplink, role::HOLDER);
        assert_eq!(for_host(Packet::tcp(Ip::new(p.outside, p.node), 5000, 22, 2)).0, NEXT);
    });
}
