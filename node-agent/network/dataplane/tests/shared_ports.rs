//! Single packets of a pod that opens a direct connection to a backend, from the source port of one through a Service.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::collections::BTreeSet;

use common::exposed::{exposed, sync};
use common::node::{DROP, NEXT, Node, both, run, set_snat_ports};
use common::packet::{IcmpError, Ip, Packet};
use common::policies::{Policies, enforce, ports};
use skep_abi::conntrack::tcp_flags::{ACK, RST, SYN};
use skep_abi::proto;
use skep_dataplane::DropReason;

const CLASS: u64 = 1;

#[test]
fn direct_connection_keeps_its_new_port_in_an_isolated_pod() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let egress = [ports(CLASS, proto::TCP, 8080..=8080)];
        let classes = Policies::of(&node.dataplane).class(p.elsewhere, CLASS).class(p.outside, CLASS);
        enforce(&node.dataplane, &classes.pod(node.a, Some(&[]), Some(&egress)));
        let pass = |program, packet: &Packet| {
            let (verdict, out) = run(sandbox, program, node.a, packet);
            assert_eq!(verdict, NEXT, "{packet:x?}");
            out.check();
            out
        };
        for (backend, port) in [(p.elsewhere, 40_000), (p.outside, 40_001)] {
            sync(&node, exposed(p, &[backend]));
            let to_service = pass("skep_from_pod", &Packet::tcp(Ip::new(p.pod_a, p.vip), port, 80, SYN));
            assert_eq!((to_service.dst(), to_service.ports()), (backend, (port, 8080)));

            let direct = |flags| Packet::tcp(Ip::new(p.pod_a, backend), port, 8080, flags);
            let first = pass("skep_from_pod", &direct(SYN));
            assert_eq!((first.src(), first.dst(), first.ports().1), (p.pod_a, backend, 8080));
            assert_ne!(first.ports().0, port);
            assert_eq!(pass("skep_from_pod", &direct(SYN)), first, "a retransmission");
            assert_eq!(pass("skep_to_pod", &first.answer()), direct(SYN).answer());
            assert_eq!(pass("skep_to_pod", &to_service.answer()).src(), p.vip);

            sync(&node, exposed(p, &[]));
            assert_eq!(pass("skep_from_pod", &direct(ACK)).ports(), first.ports());
            let error = Packet::icmp_error(Ip::new(p.router, p.pod_a), IcmpError::TooBig, &first);
            assert_eq!(pass("skep_to_pod", &error).quoted().ports(), (port, 8080));
        }
    });
}

/// Otherwise a pod with many short connections would run out of ports.
#[test]
fn direct_connection_keeps_a_port_whose_other_connection_has_ended() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.elsewhere]));
        for flags in [SYN, RST] {
            run(sandbox, "skep_from_pod", node.a, &Packet::tcp(Ip::new(p.pod_a, p.vip), 40_000, 80, flags));
        }
        let direct = Packet::tcp(Ip::new(p.pod_a, p.elsewhere), 40_000, 8080, SYN);
        assert_eq!(run(sandbox, "skep_from_pod", node.a, &direct).1.ports(), direct.ports());
    });
}

#[test]
fn many_direct_connections_get_different_ports() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.elsewhere]));
        let mut seen_by_backend = BTreeSet::new();
        for port in 40_000..40_500 {
            for (to, to_port) in [(p.vip, 80), (p.elsewhere, 8080)] {
                let syn = Packet::tcp(Ip::new(p.pod_a, to), port, to_port, SYN);
                let (verdict, sent) = run(sandbox, "skep_from_pod", node.a, &syn);
                assert_eq!(verdict, NEXT, "{syn:x?}");
                assert!(seen_by_backend.insert(sent.ports()), "{syn:x?}");
                assert_eq!(run(sandbox, "skep_to_pod", node.a, &sent.answer()).1, syn.answer());
            }
        }
    });
}

#[test]
fn direct_connection_is_dropped_until_another_port_is_free() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        set_snat_ports(sandbox, &(61_000..=61_000));
        sync(&node, exposed(p, &[p.elsewhere]));
        let send = |packet: &Packet| run(sandbox, "skep_from_pod", node.a, packet);
        let to_service = |port| Packet::tcp(Ip::new(p.pod_a, p.vip), port, 80, SYN);
        let direct = |port| Packet::tcp(Ip::new(p.pod_a, p.elsewhere), port, 8080, SYN);
        let open = [to_service(40_000), to_service(40_001), direct(40_000)].map(|syn| (send(&syn).1, syn));
        assert_eq!(open[2].0.ports().0, 61_000);

        assert_eq!(send(&direct(40_001)).0, DROP);
        assert_eq!(node.drops_of(node.a), [DropReason::TupleInUse]);
        for (sent, syn) in &open {
            assert_eq!(run(sandbox, "skep_to_pod", node.a, &sent.answer()).1, syn.answer());
        }

        set_snat_ports(sandbox, &(61_001..=61_001));
        let (verdict, retransmitted) = send(&direct(40_001));
        assert_eq!((verdict, retransmitted.ports().0), (NEXT, 61_001));
    });
}
