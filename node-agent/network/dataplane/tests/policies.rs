//! Network policies on single packets: which connections pass the programs of isolated pods.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::net::IpAddr;

use common::exposed::{exposed, sync};
use common::node::{NEXT, Node, Plan, REDIRECT, V6, both, run};
use common::packet::extension::options;
use common::packet::{IcmpError, Ip, Packet};
use common::policies::{
    Policies, Rule, all, deny, drops, enforce, entries, forget_connections, ports, received, sent,
};
use common::{preloaded, sandboxed};
use skep_abi::EventKind;
use skep_abi::policy::ANY_CLASS;
use skep_dataplane::DropReason;

const TCP: u8 = 6;
const UDP: u8 = 17;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
/// A client's port.
const CLIENT: u16 = 40_000;
/// Classes of addresses.
const FRIEND: u64 = 1;
const WORLD: u64 = 2;

fn tcp(src: IpAddr, dst: IpAddr, sport: u16, dport: u16, flags: u8) -> Packet {
    Packet::tcp(Ip::new(src, dst), sport, dport, flags)
}

/// A range with one address.
fn host(p: &Plan, ip: IpAddr) -> String {
    format!("{ip}/{}", p.bits)
}

#[test]
fn only_allowed_peers_reach_an_isolated_pod() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let rules = [ports(FRIEND, TCP, 80..=80)];
        let policies = Policies::of(&node.dataplane).class(p.pod_a, FRIEND).pod(node.b, Some(&rules), None);
        assert_eq!(enforce(&node.dataplane, &policies).isolated, 1);
        let to_b = |src, port| tcp(src, p.pod_b, CLIENT, port, SYN);
        assert_eq!(run(sandbox, "skep_from_pod", node.a, &to_b(p.pod_a, 80)).0, REDIRECT);
        let ip = Ip::new(p.pod_a, p.pod_b);
        for packet in [
            to_b(p.pod_a, 81),
            Packet::udp(ip, CLIENT, 80, true),
            Packet::sctp(ip, CLIENT, 80, 1, 16),
            Packet::ping(ip, 7),
            Packet::other(ip, 47),
        ] {
            assert!(!sent(sandbox, node.a, &packet), "{packet:x?}");
        }
        for stranger in [p.elsewhere, p.outside] {
            assert!(!received(sandbox, node.b, &to_b(stranger, 80)), "{stranger}");
        }
        assert!(received(sandbox, node.b, &to_b(p.pod_a, 80)), "also through the network stack");
        assert_eq!(drops(&node.dataplane, DropReason::Policy), 7);
        assert!(sent(sandbox, node.b, &tcp(p.pod_b, p.outside, CLIENT, 443, SYN)));
        assert!(received(sandbox, node.a, &tcp(p.outside, p.pod_a, CLIENT, 80, SYN)), "not isolated");
    });
}

#[test]
fn isolated_pod_opens_only_allowed_connections() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let rules = [ports(WORLD, TCP, 443..=443)];
        let policies =
            Policies::of(&node.dataplane).range(p.outside_net, WORLD).pod(node.a, None, Some(&rules));
        enforce(&node.dataplane, &policies);
        let from_a = |dst, port| tcp(p.pod_a, dst, CLIENT, port, SYN);
        assert!(sent(sandbox, node.a, &from_a(p.outside, 443)));
        for (dst, port) in
            [(p.outside, 80), (p.neighbor, 443), (p.elsewhere, 443), (p.pod_b, 443), (p.node, 443)]
        {
            assert!(!sent(sandbox, node.a, &from_a(dst, port)), "{dst} {port}");
        }
        let request = tcp(p.outside, p.pod_a, CLIENT, 8080, SYN);
        assert!(received(sandbox, node.a, &request) && sent(sandbox, node.a, &request.answer()));
    });
}

#[test]
fn reporting_rules_drop_nothing_open_nothing_and_report_each_connection_once() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let (enforced, all) = ([ports(FRIEND, TCP, 80..=81)], [ports(FRIEND, TCP, 81..=82)]);
        let policies =
            Policies::of(&node.dataplane).class(p.pod_a, FRIEND).pod(node.b, Some(&enforced), None);
        enforce(&node.dataplane, &policies.clone().reporting(node.b, Some(&all), Some(&[])));
        let mut events = node.dataplane.events().unwrap();
        let to_b = |port, flags| sent(sandbox, node.a, &tcp(p.pod_a, p.pod_b, CLIENT, port, flags));
        assert_eq!([to_b(80, SYN), to_b(81, SYN), to_b(82, SYN)], [true, true, false]);
        assert!(sent(sandbox, node.b, &tcp(p.pod_a, p.pod_b, CLIENT, 80, SYN).answer()) && to_b(80, ACK));
        assert!(sent(sandbox, node.b, &Packet::udp(Ip::new(p.pod_b, p.outside), CLIENT, 123, true)));
        enforce(&node.dataplane, &policies);
        assert!(sent(sandbox, node.b, &tcp(p.pod_b, p.outside, CLIENT, 443, SYN)));

        let mut seen = Vec::new();
        events
            .read(&mut |event| seen.push((event.kind, event.ifindex, u16::from_be(event.edge.port))))
            .unwrap();
        let [reported, dropped] = [EventKind::Reported, EventKind::Dropped].map(|kind| kind as u8);
        assert_eq!(seen, [(reported, node.b, 80), (dropped, node.b, 82), (reported, node.b, 123)]);
        let counters = node.dataplane.counters().unwrap();
        let of_b = counters.pods.iter().find(|one| one.pod.ifindex == node.b).unwrap();
        assert_eq!((of_b.reported, drops(&node.dataplane, DropReason::Policy)), ([1, 1], 1));
        assert_eq!(entries(&node.dataplane, "POD_POLICIES"), counters.pods.len() as u64);
    });
}

#[test]
fn replies_pass_and_new_connections_with_the_same_ports_do_not() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let rules = [ports(FRIEND, TCP, 80..=80)];
        let policies =
            Policies::of(&node.dataplane).class(p.pod_a, FRIEND).pod(node.b, Some(&[]), Some(&rules));
        enforce(&node.dataplane, &policies);
        let request = tcp(p.pod_b, p.pod_a, CLIENT, 80, SYN);
        assert!(sent(sandbox, node.b, &request) && sent(sandbox, node.a, &request.answer()));
        let from_a = |port, flags| tcp(p.pod_a, p.pod_b, port, CLIENT, flags);
        assert!(!sent(sandbox, node.a, &from_a(80, SYN)));
        assert!(sent(sandbox, node.a, &from_a(80, ACK)), "the connection continues");
        assert!(!sent(sandbox, node.a, &from_a(81, ACK)), "there is no such connection");
    });
}

#[test]
fn no_packet_restores_the_record_of_a_connection_that_nothing_else_shows() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let policies = Policies::of(&node.dataplane)
            .range(p.outside_net, WORLD)
            .pod(node.a, Some(&[]), Some(&[ports(WORLD, TCP, 443..=443)]))
            .pod(node.b, Some(&[ports(WORLD, TCP, 80..=80)]), Some(&[]));
        enforce(&node.dataplane, &policies);
        let client = tcp(p.pod_a, p.outside, CLIENT, 443, SYN);
        let server = tcp(p.outside, p.pod_b, CLIENT, 80, SYN);
        assert!(sent(sandbox, node.a, &client) && received(sandbox, node.b, &server));
        for _ in 0..2 {
            forget_connections(sandbox);
            let replies = || {
                let to_client = received(sandbox, node.a, &tcp(p.outside, p.pod_a, 443, CLIENT, ACK));
                [to_client, sent(sandbox, node.b, &tcp(p.pod_b, p.outside, 80, CLIENT, ACK))]
            };
            assert_eq!(replies(), [false; 2], "anybody can send these");
            assert!(sent(sandbox, node.a, &tcp(p.pod_a, p.outside, CLIENT, 443, ACK)));
            assert!(received(sandbox, node.b, &tcp(p.outside, p.pod_b, CLIENT, 80, ACK)));
            assert_eq!(replies(), [false; 2], "a server can send such packets, too");
        }
    });
}

#[test]
fn unreadable_packets_do_not_reach_isolated_pods() {
    preloaded(|sandbox| {
        let node = Node::new(sandbox);
        enforce(&node.dataplane, &Policies::of(&node.dataplane).pod(node.b, Some(&[]), None));
        let mapped = "::ffff:192.0.2.10".parse().unwrap();
        for (ifindex, pod, passes) in [(node.a, V6.pod_a, true), (node.b, V6.pod_b, false)] {
            let datagram = |src, dst| Packet::udp(Ip::new(src, dst), CLIENT, 53, true);
            let mut other_version = datagram(V6.outside, pod);
            other_version.0[14] = 0x40;
            for packet in [datagram(mapped, pod), datagram(V6.outside, mapped), other_version] {
                assert_eq!(received(sandbox, ifindex, &packet), passes, "{packet:x?}");
            }
            assert!(received(sandbox, ifindex, &Packet::arp()));
        }
        assert_eq!(node.drops_of(node.b), [DropReason::Malformed]);
    });
}

#[test]
fn udp_replies_pass_only_after_a_request() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let rules = [ports(WORLD, UDP, 53..=53)];
        let policies =
            Policies::of(&node.dataplane).range(p.outside_net, WORLD).pod(node.a, Some(&[]), Some(&rules));
        enforce(&node.dataplane, &policies);
        let query = Packet::udp(Ip::new(p.pod_a, p.outside), CLIENT, 53, true);
        for _ in 0..2 {
            assert!(!received(sandbox, node.a, &query.answer()), "nobody asked");
            assert!(sent(sandbox, node.a, &query) && received(sandbox, node.a, &query.answer()));
            for (src, port) in [(p.outside, 54), (p.client(1), 53)] {
                let other = Packet::udp(Ip::new(src, p.pod_a), port, CLIENT, true);
                assert!(!received(sandbox, node.a, &other), "{src} {port}");
            }
            forget_connections(sandbox);
        }
    });
}

#[test]
fn node_reaches_its_pods_and_not_the_reverse() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let policies = Policies::of(&node.dataplane).pod(node.b, Some(&[]), Some(&[]));
        enforce(&node.dataplane, &policies);
        let ip = Ip::new(p.node, p.pod_b);
        for packet in [
            Packet::tcp(ip, CLIENT, 80, SYN),
            Packet::udp(ip, CLIENT, 80, true),
            Packet::sctp(ip, CLIENT, 80, 1, 16),
            Packet::ping(ip, 7),
        ] {
            assert!(received(sandbox, node.b, &packet), "{packet:x?}");
            assert!(sent(sandbox, node.b, &packet.answer()), "the reply to {packet:x?}");
        }
        assert!(!sent(sandbox, node.b, &tcp(p.pod_b, p.node, CLIENT, 6443, SYN)));
    });
}

#[test]
fn pod_without_rules_reaches_itself() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_a]));
        let policies = Policies::of(&node.dataplane).pod(node.a, Some(&[]), Some(&[]));
        enforce(&node.dataplane, &policies);
        let from_a = |packet: &Packet| {
            let (verdict, out) = run(sandbox, "skep_from_pod", node.a, packet);
            (verdict, out.src(), out.dst(), out)
        };
        let (verdict, src, dst, out) = from_a(&tcp(p.pod_a, p.vip, CLIENT, 80, SYN));
        assert_eq!((verdict, src, dst), (REDIRECT, p.node, p.pod_a));
        let (verdict, src, dst, _) = from_a(&out.answer());
        assert_eq!((verdict, src, dst), (REDIRECT, p.vip, p.pod_a));
        assert_eq!(from_a(&tcp(p.pod_a, p.pod_a, CLIENT, 8080, SYN)).0, NEXT);
    });
}

#[test]
fn rules_apply_to_the_endpoints_of_services() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let policies = |egress: Rule| {
            Policies::of(&node.dataplane)
                .class(p.pod_a, FRIEND)
                .class(p.pod_b, FRIEND)
                .class(p.elsewhere, FRIEND)
                .range(&host(p, p.vip), WORLD)
                .pod(node.a, Some(&[]), Some(&[egress]))
                .pod(node.b, Some(&[ports(FRIEND, TCP, 8080..=8080)]), Some(&[]))
        };
        enforce(&node.dataplane, &policies(ports(FRIEND, TCP, 8080..=8080)));
        for (endpoint, expected, program, ifindex) in
            [(p.pod_b, REDIRECT, "skep_from_pod", node.b), (p.elsewhere, NEXT, "skep_to_pod", node.a)]
        {
            sync(&node, exposed(p, &[endpoint]));
            let request = tcp(p.pod_a, p.vip, CLIENT, 80, SYN);
            let (verdict, out) = run(sandbox, "skep_from_pod", node.a, &request);
            assert_eq!((verdict, out.dst(), out.ports()), (expected, endpoint, (CLIENT, 8080)));
            let (verdict, back) = run(sandbox, program, ifindex, &out.answer());
            assert_eq!((verdict, back.src(), back.dst()), (expected, p.vip, p.pod_a), "{endpoint}");
        }
        enforce(&node.dataplane, &policies(ports(WORLD, TCP, 80..=80)));
        let request = tcp(p.pod_a, p.vip, CLIENT + 1, 80, SYN);
        assert!(!sent(sandbox, node.a, &request), "a rule for the Service's address allows nothing");
    });
}

#[test]
fn rules_apply_to_sctp_associations_through_services() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_b]));
        let open = |protocol| {
            let rules = [ports(FRIEND, protocol, 8080..=8080)];
            let policies = Policies::of(&node.dataplane).class(p.pod_a, FRIEND);
            enforce(&node.dataplane, &policies.pod(node.b, Some(&rules), None));
            let init = Packet::sctp(Ip::new(p.pod_a, p.vip), CLIENT, 80, 1, 16);
            run(sandbox, "skep_from_pod", node.a, &init)
        };
        assert_ne!(open(TCP).0, REDIRECT, "the rule is for the same port of TCP");
        let (verdict, out) = open(132);
        assert_eq!((verdict, out.dst(), out.ports()), (REDIRECT, p.pod_b, (CLIENT, 8080)));
        let (verdict, back) = run(sandbox, "skep_from_pod", node.b, &out.answer());
        assert_eq!((verdict, back.src(), back.dst()), (REDIRECT, p.vip, p.pod_a));
    });
}

#[test]
fn longest_range_decides_unless_the_address_has_a_class() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let next = match p.outside {
            IpAddr::V4(ip) => IpAddr::from(std::net::Ipv4Addr::from_bits(ip.to_bits() + 1)),
            IpAddr::V6(ip) => IpAddr::from(std::net::Ipv6Addr::from_bits(ip.to_bits() + 1)),
        };
        let of_pods = if p.bits == 32 { "10.0.0.0/8" } else { "fd00::/8" };
        let policies = Policies::of(&node.dataplane)
            .range(p.outside_net, WORLD)
            .range(&host(p, p.outside), ANY_CLASS)
            .range(of_pods, WORLD)
            .class(p.elsewhere, FRIEND)
            .pod(node.a, None, Some(&[all(WORLD)]));
        enforce(&node.dataplane, &policies);
        let reached = |dst| sent(sandbox, node.a, &tcp(p.pod_a, dst, CLIENT, 80, SYN));
        assert!(reached(next) && reached(p.pod_b));
        assert!(!reached(p.outside), "the exception of the range");
        assert!(!reached(p.elsewhere), "its own class");
        assert!(!reached(p.neighbor), "in no range");
    });
}

#[test]
fn port_ranges_end_at_their_last_port() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let rules = [ports(FRIEND, TCP, 8003..=8085), ports(ANY_CLASS, UDP, 0..=u16::MAX)];
        let policies = Policies::of(&node.dataplane).class(p.pod_a, FRIEND).pod(node.b, Some(&rules), None);
        enforce(&node.dataplane, &policies);
        for port in [8003, 8004, 8007, 8008, 8063, 8064, 8084, 8085] {
            assert!(sent(sandbox, node.a, &tcp(p.pod_a, p.pod_b, CLIENT, port, SYN)), "{port}");
        }
        for port in [0, 3, 8002, 8086, 16_195, u16::MAX] {
            assert!(!sent(sandbox, node.a, &tcp(p.pod_a, p.pod_b, CLIENT, port, SYN)), "{port}");
        }
        for port in [1, 8002, u16::MAX] {
            let datagram = Packet::udp(Ip::new(p.pod_a, p.pod_b), CLIENT, port, true);
            assert!(sent(sandbox, node.a, &datagram), "{port}");
        }
    });
}

#[test]
fn denial_for_a_class_overrides_rules_for_everybody() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let rules = [all(ANY_CLASS), ports(FRIEND, TCP, 0..=u16::MAX), deny(FRIEND, TCP, 22)];
        let policies = Policies::of(&node.dataplane).class(p.pod_a, FRIEND).pod(node.b, Some(&rules), None);
        enforce(&node.dataplane, &policies);
        let from_a = |port| sent(sandbox, node.a, &tcp(p.pod_a, p.pod_b, CLIENT, port, SYN));
        assert!(from_a(21) && !from_a(22) && from_a(23));
        assert!(sent(sandbox, node.a, &Packet::udp(Ip::new(p.pod_a, p.pod_b), CLIENT, 22, true)));
        assert!(received(sandbox, node.b, &tcp(p.outside, p.pod_b, CLIENT, 22, SYN)));
    });
}

#[test]
fn ping_needs_a_rule_for_all_protocols() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let with = |ingress: &[Rule]| {
            let policies = Policies::of(&node.dataplane).class(p.pod_a, FRIEND);
            enforce(&node.dataplane, &policies.pod(node.b, Some(ingress), None));
        };
        let ping = |id| Packet::ping(Ip::new(p.pod_a, p.pod_b), id);
        with(&[ports(FRIEND, TCP, 0..=u16::MAX)]);
        assert!(!sent(sandbox, node.a, &ping(7)));
        with(&[all(FRIEND)]);
        assert!(sent(sandbox, node.a, &ping(7)) && sent(sandbox, node.b, &ping(7).answer()));
        with(&[]);
        let own = Packet::ping(Ip::new(p.pod_b, p.pod_a), 9);
        assert!(sent(sandbox, node.b, &own) && sent(sandbox, node.a, &own.answer()));
        assert!(!sent(sandbox, node.a, &Packet::pong(Ip::new(p.pod_a, p.pod_b), 8)), "nobody asked");
        assert!(!sent(sandbox, node.a, &ping(9)), "the same identifier");
    });
}

#[test]
fn errors_and_later_fragments_pass() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let policies = Policies::of(&node.dataplane).pod(node.b, Some(&[]), Some(&[]));
        enforce(&node.dataplane, &policies);
        let request = Packet::udp(Ip::new(p.pod_b, p.outside), CLIENT, 53, true);
        let error = Packet::icmp_error(Ip::new(p.router, p.pod_b), IcmpError::TooBig, &request);
        assert!(received(sandbox, node.b, &error));
        let request = Packet::udp(Ip::new(p.pod_a, p.pod_b), CLIENT, 53, true);
        let error = Packet::icmp_error(Ip::new(p.pod_b, p.pod_a), IcmpError::PortClosed, &request);
        assert!(sent(sandbox, node.b, &error));
        let part = |frag| Ip { frag, id: 7, ..Ip::new(p.pod_a, p.pod_b) };
        assert!(!sent(sandbox, node.a, &Packet::udp(part(0x2000), CLIENT, 53, false)));
        assert!(sent(sandbox, node.a, &Packet::fragment(part(3), UDP)), "useless without the first");
    });
}

#[test]
fn later_fragments_leave_a_pod_only_after_an_allowed_first_one() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let rules = [ports(FRIEND, UDP, 53..=53)];
        let policies = Policies::of(&node.dataplane).class(p.outside, FRIEND).pod(node.a, None, Some(&rules));
        enforce(&node.dataplane, &policies);
        assert!(!sent(sandbox, node.a, &Packet::fragment(Ip { frag: 3, ..Ip::new(p.pod_a, p.outside) }, 6)));
        for (id, port, is_allowed) in [(7, 53, true), (8, 54, false)] {
            let part = |frag| Ip { frag, id, ..Ip::new(p.pod_a, p.outside) };
            assert_eq!(sent(sandbox, node.a, &Packet::udp(part(0x2000), CLIENT, port, false)), is_allowed);
            assert_eq!(sent(sandbox, node.a, &Packet::fragment(part(3), UDP)), is_allowed);
        }
    });
}

#[test]
fn sctp_associations_are_checked_like_tcp_connections() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let rules = [ports(FRIEND, 132, 80..=80)];
        let policies = Policies::of(&node.dataplane).class(p.pod_a, FRIEND).pod(node.b, Some(&rules), None);
        enforce(&node.dataplane, &policies);
        let to_b = |port, kind| Packet::sctp(Ip::new(p.pod_a, p.pod_b), CLIENT, port, kind, 16);
        let (init, data) = (1, 0);
        assert!(sent(sandbox, node.a, &to_b(80, init)) && sent(sandbox, node.b, &to_b(80, init).answer()));
        assert!(sent(sandbox, node.a, &to_b(80, data)));
        assert!(!sent(sandbox, node.a, &to_b(81, init)) && !sent(sandbox, node.a, &to_b(81, data)));
        assert!(!sent(sandbox, node.a, &tcp(p.pod_a, p.pod_b, CLIENT, 80, SYN)));
    });
}

#[test]
fn pods_cannot_send_as_others() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let from = |src, dst| sent(sandbox, node.a, &tcp(src, dst, CLIENT, 80, SYN));
        assert!(from(p.outside, p.pod_b), "without policies, nobody relies on it");
        let policies = Policies::of(&node.dataplane);
        enforce(&node.dataplane, &policies);
        assert!(!from(p.outside, p.pod_b) && !from(p.elsewhere, p.pod_b) && !from(p.pod_b, p.outside));
        assert_eq!(drops(&node.dataplane, DropReason::SourceAddress), 3);
        assert_eq!(node.drops_of(node.a), [DropReason::SourceAddress]);
        assert!(from(p.pod_a, p.pod_b));
        let nobody = if p.bits == 32 { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
        let discover = Packet::udp(Ip::new(nobody, p.multicast), 68, 67, true);
        assert!(sent(sandbox, node.a, &discover), "it has no address yet");
        enforce(&node.dataplane, &policies.any_source(node.a));
        assert!(from(p.outside, p.pod_b) && from(p.pod_a, p.pod_b));
    });
}

#[test]
fn neighbor_discovery_of_isolated_pods_passes() {
    sandboxed(|sandbox| {
        let (node, p) = (Node::new(sandbox), &V6);
        let policies = Policies::of(&node.dataplane).pod(node.a, Some(&[]), Some(&[]));
        enforce(&node.dataplane, &policies);
        let [nobody, gateway, own, group, routers] =
            ["::", "fe80::1", "fe80::ff:fe00:5", "ff02::1:ff00:1", "ff02::16"]
                .map(|ip| ip.parse::<IpAddr>().unwrap());
        for (src, dst) in [(own, gateway), (p.pod_a, group), (nobody, group)] {
            let packet = Packet::neighbor_solicitation(Ip::new(src, dst), p.pod_a);
            assert!(sent(sandbox, node.a, &packet), "{src} to {dst}");
        }
        let packet = Packet::neighbor_solicitation(Ip::new(gateway, p.pod_a), p.pod_a);
        assert!(received(sandbox, node.a, &packet));
        // A multicast listener report (RFC 3810) without records.
        for src in [own, nobody] {
            let report = [143, 0, 0, 0, 0, 0, 0, 0];
            let packet = Packet::with_extensions(Ip::new(src, routers), &[options(0, 1)], 58, &report);
            assert!(sent(sandbox, node.a, &packet.seal(2)), "{src}");
        }
    });
}
