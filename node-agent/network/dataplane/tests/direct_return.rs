//! Direct server return on test packets, both on the node that a client connects to and on the backend's node.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::net::IpAddr;

use common::driver::{PASS, ROUTER, SEND, arrive, routed};
use common::exposed::{NODE_PORT, ends, exposed, inbound, outbound, sync};
use common::node::{DROP, Node, Plan, REDIRECT, both, run};
use common::packet::{IcmpError, Ip, Packet};
use common::policies::entries;
use common::table::{Key, connections};
use common::{Sandbox, pool, wire};
use skep_abi::conntrack::{idle_timeout, state};
use skep_abi::{CtKey, CtKind, proto};
use skep_dataplane::{Config, Dataplane, DropReason, Forwarding, LbMode};

const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// The first packet of an external client, for each protocol.
fn first(p: &Plan, to: IpAddr, port: u16, sport: u16) -> [Packet; 3] {
    let ip = Ip::new(p.outside, to);
    [
        Packet::tcp(ip, sport, port, SYN),
        Packet::udp(ip, sport, port, true),
        Packet::sctp(ip, sport, port, 1, 16),
    ]
}

/// Passes a packet through both uplink programs, as on the node that the client connects to.
fn through(sandbox: &Sandbox, node: &Node, packet: &Packet) -> Packet {
    outbound(sandbox, node, &inbound(sandbox, node, packet))
}

#[test]
fn forwarded_packets_keep_the_client_address_and_carry_the_option() {
    both(|sandbox, p| {
        let node = Node::with(sandbox, LbMode::Dsr);
        sync(&node, exposed(p, &[p.elsewhere]));
        for (to, port, sport) in [(p.node, NODE_PORT, 50_000), (p.balancer, 80, 50_010)] {
            for packet in first(p, to, port, sport) {
                for _again in 0..2 {
                    let inside = inbound(sandbox, &node, &packet);
                    assert_eq!(ends(&inside), ((p.outside, sport), (p.elsewhere, 8080)));
                    let sent = outbound(sandbox, &node, &inside);
                    assert_eq!(sent, inside.with_dsr_option(to, port));
                    sent.check();
                }
            }
            let later = Packet::tcp(Ip::new(p.outside, to), sport, port, ACK);
            let inside = inbound(sandbox, &node, &later);
            assert_eq!(outbound(sandbox, &node, &inside), inside, "only the first packet carries the option");
            // A router sends an ICMP error about a reply that did not pass this node.
            let answer = Packet::tcp(Ip::new(to, p.outside), port, sport, ACK);
            let error = Packet::icmp_error(Ip::new(p.router, to), IcmpError::TooBig, &answer);
            let received = through(sandbox, &node, &error);
            assert_eq!((received.src(), received.dst()), (p.router, p.elsewhere));
            assert_eq!(ends(&received.quoted()), ((p.elsewhere, 8080), (p.outside, sport)));
        }
        // No reply passes this node, so a client that continues must have received one.
        let replied = |proto| {
            let key = CtKey::new(
                CtKind::Service,
                p.outside.into(),
                p.node.into(),
                50_000_u16.to_be(),
                NODE_PORT.to_be(),
                proto,
            );
            connections(sandbox).get(&Key(key), 0).unwrap().0.state & state::REPLIED
        };
        assert_eq!([proto::TCP, proto::UDP, proto::SCTP].map(replied), [state::REPLIED, state::REPLIED, 0]);
    });
}

#[test]
fn connection_that_the_client_closes_expires_without_the_end_of_the_server() {
    both(|sandbox, p| {
        let node = Node::with(sandbox, LbMode::Dsr);
        sync(&node, exposed(p, &[p.elsewhere]));
        for flags in [SYN, ACK, FIN | ACK] {
            let packet = Packet::tcp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, flags);
            assert_eq!(through(sandbox, &node, &packet).src(), p.outside);
        }
        let table = connections(sandbox);
        let mut entries = table.iter().map(Result::unwrap);
        let (_, entry) = entries.find(|(key, _)| key.0.kind == CtKind::Service as u8).unwrap();
        assert_eq!(idle_timeout(proto::TCP, entry.0.state), 120);
    });
}

#[test]
fn snat_is_used_where_direct_return_is_impossible() {
    both(|sandbox, p| {
        wire::forward();
        let node = Node::with(sandbox, LbMode::Dsr);
        let assert_snat = |packet: &Packet, why: &str| {
            let sent = through(sandbox, &node, packet);
            let (from, port) = ends(&sent).0;
            assert!(from == p.node && port >= 61_000, "{why}: {sent:x?}");
        };
        let syn = |src, sport| Packet::tcp(Ip::new(src, p.node), sport, NODE_PORT, SYN);
        sync(&node, exposed(p, &[p.neighbor]));
        assert_snat(&syn(p.outside, 50_000), "the endpoint is not a pod");
        sync(&node, exposed(p, &[p.elsewhere]));
        node.dataplane.sync_nodes(&[p.neighbor].into()).unwrap();
        assert_snat(&syn(p.outside, 50_006), "other nodes do not know this address");
        node.dataplane.sync_nodes(&[p.node, p.neighbor].into()).unwrap();
        let also = Packet::tcp(Ip::new(p.outside, p.balancer), 50_001, 80, SYN);
        assert_eq!(through(sandbox, &node, &syn(p.outside, 50_001)).src(), p.outside);
        assert_snat(&also, "the client uses the same port with another front end");
        // The client is the next hop to the pod's network.
        let host = if p.node.is_ipv4() { 32 } else { 128 };
        wire::route(node.uplink, p.elsewhere, host, Some(p.neighbor));
        assert_snat(&syn(p.neighbor, 50_002), "the client is the pod's node");
        assert_eq!(through(sandbox, &node, &syn(p.outside, 50_003)).src(), p.outside);
        let small = |sport| Packet::udp(Ip::new(p.outside, p.node), sport, NODE_PORT, true);
        let large = |sport: u16| {
            let len = 1500 - p.header as u16;
            let head = [sport, NODE_PORT, len, 0].map(u16::to_be_bytes).concat();
            let datagram = [&head[..], &vec![7; usize::from(len) - 8]].concat();
            Packet::with_extensions(Ip::new(p.outside, p.node), &[], 17, &datagram).seal(6)
        };
        assert_snat(&large(50_004), "a first packet without room for the option");
        assert_snat(&small(50_004), "later packets of that connection");
        assert_eq!(through(sandbox, &node, &small(50_005)).src(), p.outside);
        let later = through(sandbox, &node, &large(50_005));
        assert_eq!((later.src(), later.0.len()), (p.outside, 1514), "the first packet carried the option");
    });
}

#[test]
fn fragments_follow_the_first_with_direct_return() {
    both(|sandbox, p| {
        let node = Node::with(sandbox, LbMode::Dsr);
        sync(&node, exposed(p, &[p.elsewhere]));
        let at = |frag| Ip { frag, id: 7, ..Ip::new(p.outside, p.node) };
        let first = inbound(sandbox, &node, &Packet::udp(at(0x2000), 50_000, NODE_PORT, false));
        assert_eq!(outbound(sandbox, &node, &first), first.with_dsr_option(p.node, NODE_PORT));
        let later = Packet::fragment(at(3), 17);
        let sent = through(sandbox, &node, &later);
        assert_eq!((sent.src(), sent.dst(), sent.payload()), (p.outside, p.elsewhere, later.payload()));
    });
}

#[test]
fn xdp_forwards_established_direct_return_connections() {
    both(|sandbox, p| {
        let Some(node) = routed(sandbox, p, LbMode::Dsr) else { return };
        wire::neighbor(node.uplink, p.neighbor, ROUTER);
        sync(&node, exposed(p, &[p.elsewhere]));
        let [syn, datagram, _] = first(p, p.node, NODE_PORT, 50_000);
        for packet in [syn, datagram] {
            assert_eq!(arrive(sandbox, &node, &packet), (PASS, packet.clone()));
            assert_eq!(through(sandbox, &node, &packet).src(), p.outside);
            assert_eq!(
                arrive(sandbox, &node, &packet),
                (PASS, packet.clone()),
                "a repeated first packet needs the option again, which XDP does not add"
            );
        }
        let later = Packet::tcp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, ACK);
        let (verdict, sent) = arrive(sandbox, &node, &later);
        assert_eq!((verdict, ends(&sent)), (SEND, ((p.outside, 50_000), (p.elsewhere, 8080))));
        sent.check();
    });
}

#[test]
fn connections_keep_their_return_mode() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.elsewhere]));
        let datagram = |sport| Packet::udp(Ip::new(p.outside, p.node), sport, NODE_PORT, true);
        let ack = |sport| Packet::tcp(Ip::new(p.outside, p.node), sport, NODE_PORT, ACK);
        let syn = |sport| Packet::tcp(Ip::new(p.outside, p.node), sport, NODE_PORT, SYN);
        let reopen = |Node { dataplane, a, b, uplink, far }, lb| {
            drop(dataplane);
            let config = Config { uplinks: wire::uplinks("uplink"), lb, ..sandbox.config() };
            Node { dataplane: Dataplane::open(config).unwrap(), a, b, uplink, far }
        };
        for packet in [datagram(50_000), syn(50_000)] {
            assert_eq!(through(sandbox, &node, &packet).src(), p.node);
        }
        let node = reopen(node, LbMode::Dsr);
        for packet in [datagram(50_000), ack(50_000)] {
            assert_eq!(through(sandbox, &node, &packet).src(), p.node);
        }
        for packet in [datagram(50_001), syn(50_001)] {
            assert_eq!(through(sandbox, &node, &packet).src(), p.outside);
        }
        let node = reopen(node, LbMode::Snat);
        for packet in [datagram(50_001), ack(50_001)] {
            assert_eq!(through(sandbox, &node, &packet).src(), p.outside);
        }
        assert_eq!(through(sandbox, &node, &syn(50_002)).src(), p.node);
    });
}

#[test]
fn backend_node_replies_with_the_service_address() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.elsewhere, p.pod_b]));
        let to_pod = |sport| first(p, p.pod_b, 8080, sport);
        for (asked, port, sport) in [(p.neighbor, NODE_PORT, 50_000), (p.balancer, 80, 50_010)] {
            for packet in to_pod(sport) {
                for _again in 0..2 {
                    assert_eq!(inbound(sandbox, &node, &packet.clone().with_dsr_option(asked, port)), packet);
                }
                let back = outbound(sandbox, &node, &packet.answer());
                assert_eq!(ends(&back), ((asked, port), (p.outside, sport)));
                back.check();
            }
            let later = Packet::tcp(Ip::new(p.outside, p.pod_b), sport, 8080, ACK);
            assert_eq!(inbound(sandbox, &node, &later), later);
            assert_eq!(outbound(sandbox, &node, &later.answer()).src(), asked);
            // The client sees a refusal from the address that it connected to.
            let [_, datagram, _] = to_pod(sport);
            let error = Packet::icmp_error(Ip::new(p.pod_b, p.outside), IcmpError::PortClosed, &datagram);
            let received = outbound(sandbox, &node, &error);
            assert_eq!((received.src(), ends(&received.quoted()).1), (asked, (asked, port)));
        }
        // The same client connects through another node while that connection is active: replies to both would look the
        // same.
        let [syn, datagram, _] = to_pod(50_000);
        for packet in [syn, datagram] {
            let other = packet.with_dsr_option(p.balancer, 80);
            assert_eq!(run(sandbox, "skep_from_net", node.uplink, &other).0, DROP);
        }
        assert_eq!(node.drops(), [(DropReason::TupleInUse, true, 2)]);
    });
}

#[test]
fn backend_node_passes_the_first_packet_to_the_pod_past_a_firewall() {
    both(|sandbox, p| {
        let node = Node::with(sandbox, LbMode::Dsr);
        sync(&node, exposed(p, &[p.pod_a]));
        node.dataplane.set_forwarding(Forwarding::Bypass).unwrap();
        for packet in first(p, p.pod_a, 8080, 50_000) {
            let sent = packet.clone().with_dsr_option(p.balancer, 80);
            let forwarded = packet.clone().with_hops(packet.hops() - 1);
            assert_eq!(run(sandbox, "skep_from_net", node.uplink, &sent), (REDIRECT, forwarded));
        }
    });
}

#[test]
fn forged_option_cannot_spoof_other_addresses() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_b]));
        let nobody = if p.bits == 32 { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
        let [syn, datagram, _] = first(p, p.pod_b, 8080, 50_000);
        for packet in [syn, datagram] {
            for (asked, port) in
                [(p.balancer, 81), (p.outside, 443), (p.router, NODE_PORT), (nobody, NODE_PORT)]
            {
                let forged = packet.clone().with_dsr_option(asked, port);
                assert_eq!(inbound(sandbox, &node, &forged), forged, "the pod ignores the option");
                assert_eq!(outbound(sandbox, &node, &packet.answer()).src(), p.pod_b);
            }
        }
        let remote =
            Packet::tcp(Ip::new(p.outside, p.elsewhere), 50_001, 8080, SYN).with_dsr_option(p.balancer, 80);
        assert_eq!(inbound(sandbox, &node, &remote), remote, "the pod is on another node");
    });
}

#[test]
fn only_backends_of_the_service_reply_with_its_address() {
    both(|sandbox, p| {
        let Node { dataplane, uplink, far: _far, .. } = Node::new(sandbox);
        let serve = |dataplane: &Dataplane, backend| {
            dataplane.sync_services(&[exposed(p, &[backend])].into_iter().collect()).unwrap();
        };
        let mut sports = 50_000..;
        let mut is_accepted = |pod, port| {
            let syn = Packet::tcp(Ip::new(p.outside, pod), sports.next().unwrap(), port, SYN);
            run(sandbox, "skep_from_net", uplink, &syn.clone().with_dsr_option(p.balancer, 80));
            run(sandbox, "skep_to_net", uplink, &syn.answer()).1.src() == p.balancer
        };
        serve(&dataplane, p.pod_b);
        assert!(is_accepted(p.pod_b, 8080) && !is_accepted(p.pod_b, 8081) && !is_accepted(p.pod_a, 8080));
        serve(&dataplane, p.pod_a);
        assert!(is_accepted(p.pod_a, 8080) && !is_accepted(p.pod_b, 8080));
        assert_eq!(entries(&dataplane, "LOCAL_BACKENDS"), 3, "one for each protocol");
        // As after an upgrade from an agent that does not write this map.
        drop(dataplane);
        pool::empty(&sandbox.map("LOCAL_BACKENDS"));
        let _dataplane =
            Dataplane::open(Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() }).unwrap();
        assert!(is_accepted(p.pod_a, 8080) && !is_accepted(p.pod_b, 8080));
    });
}
