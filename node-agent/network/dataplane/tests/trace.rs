//! Explanations of connections on the real kernel: what the maps say, and what the programs do with a test packet.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use common::exposed::{NODE_PORT, exposed, sync};
use common::node::{Node, Plan, both, run};
use common::packet::{Ip, Packet};
use common::policies::{Policies, enforce, entries, ports};
use common::{object, sandboxed};
use skep_abi::Remote;
use skep_abi::proto::TCP;
use skep_dataplane::trace::{
    Choice, Client, Direction, DryRun, FirstPacket, LiveMaps, PodConnection, Ruling, TestVerdict,
    planned_backends,
};
use skep_dataplane::{DropReason, Network, Protocol, ServiceSpec};

const FRIEND: u64 = 1;

fn maps(node: &Node) -> LiveMaps {
    LiveMaps::open(node.dataplane.config()).unwrap()
}

fn dry_run(node: &Node) -> DryRun {
    DryRun::load(node.dataplane.config(), &object()).unwrap()
}

fn tcp(source: IpAddr, to: IpAddr, port: u16) -> FirstPacket {
    FirstPacket { source, destination: SocketAddr::new(to, port), protocol: Protocol::Tcp }
}

#[test]
fn test_packets_get_the_verdicts_of_the_maps() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let policies = Policies::of(&node.dataplane)
            .class(p.pod_a, FRIEND)
            .class(p.pod_b, FRIEND)
            .pod(node.a, None, Some(&[ports(FRIEND, TCP, 80..=89)]))
            .pod(node.b, Some(&[ports(FRIEND, TCP, 80..=80)]), None);
        enforce(&node.dataplane, &policies);
        let (maps, mut dry_run) = (maps(&node), dry_run(&node));
        assert_eq!(maps.interface_of(p.pod_b).unwrap(), Some(node.b));
        let denial = |ifindex, inbound| TestVerdict::Drop { reason: DropReason::Policy, ifindex, inbound };
        for (port, egress, ingress, verdict) in [
            (80, Ruling::Allow, Ruling::Allow, TestVerdict::Pass(SocketAddr::new(p.pod_b, 80))),
            (81, Ruling::Allow, Ruling::Deny, denial(node.b, true)),
            (90, Ruling::Deny, Ruling::Deny, denial(node.a, false)),
        ] {
            let protocol = Protocol::Tcp;
            let of_a =
                PodConnection { pod: p.pod_a, peer: p.pod_b, port, protocol, direction: Direction::Egress };
            let of_b =
                PodConnection { pod: p.pod_b, peer: p.pod_a, port, protocol, direction: Direction::Ingress };
            assert_eq!(maps.ruling(node.a, &of_a).unwrap(), egress, "{port}");
            assert_eq!(maps.ruling(node.b, &of_b).unwrap(), ingress, "{port}");
            let packet = tcp(p.pod_a, p.pod_b, port);
            assert_eq!(dry_run.from_pod(node.a, &packet).unwrap(), verdict, "{port}");
            let received = dry_run.to_pod(node.b, &packet).unwrap();
            assert_eq!(matches!(received, TestVerdict::Pass(_)), ingress.passes(), "{port}");
        }
        let from_node = PodConnection {
            pod: p.pod_b,
            peer: p.node,
            port: 9,
            protocol: Protocol::Tcp,
            direction: Direction::Ingress,
        };
        assert_eq!(maps.ruling(node.b, &from_node).unwrap(), Ruling::Exempt);
        let packet = tcp(p.node, p.pod_b, 9);
        assert_eq!(dry_run.to_pod(node.b, &packet).unwrap(), TestVerdict::Pass(packet.destination));
    });
}

#[test]
fn test_packets_leave_nothing_behind() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_b]));
        enforce(&node.dataplane, &Policies::of(&node.dataplane).pod(node.a, None, Some(&[])));
        // Counts and tables that are not empty.
        run(sandbox, "skep_from_pod", node.b, &Packet::tcp(Ip::new(p.pod_b, p.vip), 40_000, 80, 0x02));
        let state = || {
            let tables = ["CONNTRACK", "FLOWS", "POLICY_FLOWS", "AFFINITIES", "USAGE", "DROPS"];
            (node.dataplane.counters().unwrap(), tables.map(|name| entries(&node.dataplane, name)))
        };
        let before = state();
        let mut dry_run = dry_run(&node);
        for (ifindex, source) in [(node.a, p.pod_a), (node.b, p.pod_b)] {
            for to in [p.vip, p.pod_a, p.pod_b, p.outside] {
                dry_run.from_pod(ifindex, &tcp(source, to, 80)).unwrap();
                dry_run.to_pod(ifindex, &tcp(to, source, 80)).unwrap();
            }
        }
        assert_eq!(state(), before);
    });
}

#[test]
fn translation_of_the_maps_is_that_of_the_programs() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let service = exposed(p, &[p.pod_b, p.elsewhere]);
        sync(&node, service.clone());
        let (maps, mut dry_run) = (maps(&node), dry_run(&node));
        let client = maps.pod_client(p.pod_a).unwrap();
        for (to, port, is_node_port) in [(p.vip, 80, false), (p.node, NODE_PORT, true)] {
            let packet = tcp(p.pod_a, to, port);
            let found = maps.translation(&client, &packet).unwrap().unwrap();
            assert_eq!((found.choice, found.is_node_port), (Choice::Random, is_node_port));
            let planned = planned_backends(&service, packet.destination, Protocol::Tcp, is_node_port);
            let backends: BTreeSet<SocketAddr> = found.backends.iter().copied().collect();
            assert_eq!(planned, Some(backends));
            let verdict = dry_run.from_pod(node.a, &packet).unwrap();
            assert!(matches!(verdict, TestVerdict::Pass(to) if found.backends.contains(&to)), "{verdict:?}");
        }
        assert_eq!(maps.translation(&client, &tcp(p.pod_a, p.vip, 81)).unwrap(), None);
        sync(&node, exposed(p, &[]));
        let packet = tcp(p.pod_a, p.vip, 80);
        let refusal = maps.translation(&client, &packet).unwrap().unwrap().choice;
        assert_eq!(refusal, Choice::Refusal(DropReason::NoBackend));
        let verdict = dry_run.from_pod(node.a, &packet).unwrap();
        assert!(matches!(verdict, TestVerdict::Drop { reason: DropReason::NoBackend, .. }), "{verdict:?}");
        let node_client = maps.node_client(p.node.is_ipv4()).unwrap();
        assert_eq!((node_client.address, node_client.is_node), (p.node, true));
    });
}

/// Addresses of pods on other machines.
fn remote_pods(p: &Plan, count: u8) -> Vec<IpAddr> {
    let pod = |last| match p.elsewhere {
        IpAddr::V4(_) => IpAddr::from([10, 244, 9, last]),
        IpAddr::V6(_) => IpAddr::from([0xfd00, 0x10, 0x244, 9, 0, 0, 0, u16::from(last)]),
    };
    (1..=count).map(pod).collect()
}

/// Gives each pod a range of its own, and excludes those whose bit is set in `mask`.
fn exclude(node: &Node, pods: &[IpAddr], mask: u32) {
    let mut remotes = node.dataplane.remotes().unwrap();
    for (index, pod) in pods.iter().enumerate() {
        let excluded_until = if mask >> index & 1 == 1 { u64::MAX } else { 1 };
        remotes.set(&Network::host(*pod), Remote { excluded_until, ..Remote::new(1) }).unwrap();
    }
}

#[test]
fn predictions_with_excluded_backends_are_what_the_programs_do() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let (maps, mut dry_run) = (maps(&node), dry_run(&node));
        let client = Client { by_packet: true, ..maps.pod_client(p.pod_a).unwrap() };
        let (packet, pods) = (tcp(p.pod_a, p.vip, 80), remote_pods(p, 20));
        let all = (1 << pods.len()) - 1;
        let (mut port, mut seen) = (10_000, BTreeSet::new());
        for variant in 0..8 {
            let [consistent, has_affinity, keeps_unreachable] = [1, 2, 4].map(|bit| variant & bit != 0);
            let affinity_seconds = has_affinity.then_some(600);
            sync(&node, ServiceSpec { consistent, affinity_seconds, keeps_unreachable, ..exposed(p, &pods) });
            let all_but_one = (0..pods.len()).map(|index| all ^ 1 << index);
            for mask in [0, 0x5_5555, 0xa_aaaa, 0x3_3333, 0xc_cccc, all].into_iter().chain(all_but_one) {
                exclude(&node, &pods, mask);
                let found = maps.translation(&client, &packet).unwrap().unwrap();
                assert_eq!(found.excluded.len() as u32, mask.count_ones());
                node.dataplane.exclusions_changed();
                node.dataplane.abort_stale_sockets().unwrap();
                let is_possible = |to: IpAddr| found.candidates().any(|one| one.ip() == to);
                port += 1;
                let syn = Packet::tcp(Ip::new(p.pod_a, p.vip), port, 80, 0x02);
                let to = run(sandbox, "skep_from_pod", node.a, &syn).1.dst();
                match found.choice {
                    Choice::Random => assert!(is_possible(to), "{to} {found:?}"),
                    Choice::Affinity(backend) | Choice::Hash(backend) => {
                        assert_eq!(to, backend.ip(), "{found:?}")
                    }
                    Choice::Refusal(_) => panic!("{found:?}"),
                }
                dry_run.renew(node.dataplane.config()).unwrap();
                let verdict = dry_run.from_pod(node.a, &packet).unwrap();
                assert!(
                    matches!(verdict, TestVerdict::Pass(to) if is_possible(to.ip())),
                    "{verdict:?} {found:?}"
                );
                seen.insert(format!("{:?}", found.avoidance));
            }
        }
        assert_eq!(Vec::from_iter(seen), ["Complete", "Disabled", "Impossible"]);
    });
}

#[test]
fn test_packets_raise_no_doubt_about_other_machines() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.elsewhere]));
        exclude(&node, &[p.elsewhere], 0);
        let (remotes, mut doubts) = (node.dataplane.remotes().unwrap(), node.dataplane.doubts().unwrap());
        let before = remotes.all().unwrap();
        dry_run(&node).from_pod(node.a, &tcp(p.pod_a, p.vip, 80)).unwrap();
        assert_eq!((remotes.all().unwrap(), doubts.take().len()), (before, 0));
        run(sandbox, "skep_from_pod", node.a, &Packet::tcp(Ip::new(p.pod_a, p.vip), 40_000, 80, 0x02));
        assert_eq!(doubts.take().len(), 1, "a real packet does");
    });
}

#[test]
fn renewed_programs_forget_earlier_test_packets() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let mut dry_run = dry_run(&node);
        let packet = tcp(p.pod_a, p.vip, 80);
        let mut verdict = |backends: &[IpAddr]| {
            sync(&node, exposed(p, backends));
            dry_run.renew(node.dataplane.config()).unwrap();
            dry_run.from_pod(node.a, &packet).unwrap()
        };
        let first = verdict(&[p.pod_b]);
        assert!(matches!(first, TestVerdict::Pass(to) if to.ip() == p.pod_b), "{first:?}");
        // 64 random selections of two: all equal with probability 1 in 10^19. An existing connection keeps its backend.
        assert!((0..64).any(|_| verdict(&[p.pod_b, p.elsewhere]) != first));
        assert!(matches!(verdict(&[]), TestVerdict::Drop { reason: DropReason::NoBackend, .. }));
        assert_eq!(verdict(&[p.pod_b]), first);
    });
}

#[test]
fn programs_of_another_object_are_not_run() {
    sandboxed(|sandbox| {
        let node = Node::new(sandbox);
        let copy = std::env::temp_dir().join(format!("skep-other-object-{}", std::process::id()));
        std::fs::write(&copy, [std::fs::read(object()).unwrap(), vec![0]].concat()).unwrap();
        let result = DryRun::load(node.dataplane.config(), &copy);
        std::fs::remove_file(&copy).unwrap();
        assert!(result.unwrap_err().to_string().contains("restart the agent"));
    });
}
