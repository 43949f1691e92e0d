//! Rare branches of the tc programs: truncated headers, fragments out of order, ICMP errors about unknown connections,
//! missing conntrack entries.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::net::IpAddr;

use common::node::{DROP, NEXT, Node, Plan, REDIRECT, both, run, set_flag, set_snat_ports};
use common::packet::{IcmpError, Ip, Packet};
use common::table::{Entry, Key, connections};
use common::{Sandbox, wire};
use skep_abi::config::flags;
use skep_abi::conntrack::state;
use skep_abi::{CtEntry, CtKind};
use skep_dataplane::Forwarding;
use skep_dataplane::{Config, Dataplane, Endpoint, PortSpec, Protocol, ServiceSpec, ServiceView};

const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
const GRE: u8 = 47;
const UDP: u8 = 17;

/// A Service on port 80 of [`Plan::vip`] and [`Plan::balancer`], for TCP and UDP, with port 8080 of a pod on this node.
fn sync(node: &Node, p: &Plan, backend: IpAddr) {
    let port = |protocol| PortSpec {
        name: format!("{protocol:?}"),
        protocol,
        port: 80,
        node_port: None,
        endpoints: vec![Endpoint::ready(backend, 8080, true)],
    };
    let service = ServiceSpec {
        cluster_ips: vec![p.vip],
        load_balancer_ips: vec![p.balancer],
        ports: vec![port(Protocol::Tcp), port(Protocol::Udp)],
        ..ServiceSpec::default()
    };
    node.dataplane.sync_services(&ServiceView::from_iter([service])).unwrap();
}

/// Makes all connections idle for this time.
fn pass_seconds(sandbox: &Sandbox, seconds: u32) {
    let mut table = connections(sandbox);
    for (key, Entry(entry)) in table.iter().map(Result::unwrap).collect::<Vec<_>>() {
        // The machine may have started a moment ago.
        let earlier = CtEntry { last_seen: entry.last_seen.wrapping_sub(seconds), ..entry };
        table.insert(key, Entry(earlier), 0).unwrap();
    }
}

fn at(src: IpAddr, dst: IpAddr, id: u32, frag: u16) -> Ip {
    Ip { frag, id, ..Ip::new(src, dst) }
}

#[test]
fn malformed_packets_are_left_to_the_receiver() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, p, p.pod_b);
        let request = Packet::tcp(Ip::new(p.pod_a, p.vip), 40_000, 80, SYN);
        assert_eq!(
            run(sandbox, "skep_from_pod", node.a, &request).1.dst(),
            p.pod_b,
            "the pod has tracked connections"
        );
        let cut = |src, dst, length| {
            let mut packet = Packet::tcp(Ip::new(src, dst), 8080, 40_000, SYN);
            packet.0.truncate(length);
            packet
        };
        let l4 = 14 + p.header;
        for (program, ifindex, packet, verdict) in [
            ("skep_from_pod", node.b, cut(p.pod_b, p.pod_a, l4 + 6), REDIRECT),
            ("skep_to_pod", node.a, cut(p.pod_b, p.pod_a, l4 + 6), NEXT),
            ("skep_to_net", node.uplink, cut(p.node, p.outside, l4 + 6), NEXT),
            ("skep_from_net", node.uplink, cut(p.outside, p.node, l4 + 6), NEXT),
        ] {
            assert_eq!(run(sandbox, program, ifindex, &packet), (verdict, packet), "{program}");
        }
        assert!(node.drops().is_empty());
    });
}

#[test]
fn later_fragments_leave_like_the_first() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let outbound = |packet: &Packet| run(sandbox, "skep_to_net", node.uplink, packet).1;
        // A fragmented ping from outside, to which the pod replies without SNAT.
        let ping = Packet::ping(Ip::new(p.outside, p.pod_a), 77);
        assert_eq!(run(sandbox, "skep_from_net", node.uplink, &ping), (NEXT, ping));
        let icmp = Packet::ping(Ip::new(p.pod_a, p.outside), 1).protocol();
        node.dataplane.sync_nodes(&[p.neighbor].into()).unwrap();
        for (first, protocol) in [
            (Packet::pong(at(p.pod_a, p.outside, 7, 0x2000), 77), icmp),
            (Packet::pong(at(p.pod_a, p.outside, 8, 0x2000), 78), icmp),
            (Packet::other(at(p.pod_a, p.neighbor, 9, 0x2000), GRE), GRE),
        ] {
            let id = if first.protocol() == GRE { 9 } else { u32::from(first.ports().0) - 70 };
            let later = Packet::fragment(at(p.pod_a, first.dst(), id, 3), protocol);
            assert_eq!(outbound(&first), first);
            assert_eq!(outbound(&later), later, "{protocol}");
        }
        let early = Packet::fragment(at(p.pod_a, p.outside, 10, 3), UDP);
        assert_eq!(outbound(&early).src(), p.node, "the first fragment may arrive later");
        let of_host = Packet::fragment(at(p.node, p.outside, 10, 3), UDP);
        assert_eq!(outbound(&of_host), of_host);
    });
}

#[test]
fn hairpin_fragments_and_errors_return_to_the_pod() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, p, p.pod_a);
        let send = |packet: &Packet| {
            let (verdict, out) = run(sandbox, "skep_from_pod", node.a, packet);
            assert_eq!(verdict, REDIRECT, "{packet:x?}");
            out
        };
        let request = Packet::udp(at(p.pod_a, p.vip, 7, 0x2000), 40_000, 80, false);
        let sent = send(&request);
        assert_eq!((sent.src(), sent.dst()), (p.node, p.pod_a));
        let rest = send(&Packet::fragment(at(p.pod_a, p.vip, 7, 3), UDP));
        assert_eq!((rest.src(), rest.dst()), (p.node, p.pod_a));
        let answer = Packet::udp(at(p.pod_a, p.node, 8, 0x2000), 8080, sent.ports().0, false);
        let back = send(&answer);
        assert_eq!((back.src(), back.dst(), back.ports()), (p.vip, p.pod_a, (80, 40_000)));
        let rest = send(&Packet::fragment(at(p.pod_a, p.node, 8, 3), UDP));
        assert_eq!((rest.src(), rest.dst()), (p.vip, p.pod_a));
        // The port of the Service is closed, and then that of the client.
        for (about, from, request) in [(&sent, p.vip, &request), (&back, p.node, &answer)] {
            let error = Packet::icmp_error(Ip::new(p.pod_a, about.src()), IcmpError::PortClosed, about);
            let out = send(&error);
            assert_eq!((out.src(), out.dst()), (from, p.pod_a));
            let quoted = out.quoted();
            assert_eq!(
                (quoted.src(), quoted.dst(), quoted.ports()),
                (request.src(), request.dst(), request.ports())
            );
            out.check();
        }
    });
}

#[test]
fn icmp_errors_about_unknown_connections_pass() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let request = Packet::udp(Ip::new(p.pod_a, p.outside), 40_000, 53, true);
        let sent = run(sandbox, "skep_to_net", node.uplink, &request).1;
        let error = |to, about: &Packet| Packet::icmp_error(Ip::new(p.router, to), IcmpError::TooBig, about);
        let mut no_error = error(p.node, &sent);
        let l4 = no_error.l4();
        no_error.0[l4] = if p.node.is_ipv4() { 5 } else { 137 }; // a redirect
        no_error.0[l4 + 2..l4 + 4].fill(0);
        let mut cut = error(p.node, &sent);
        cut.0.truncate(l4 + 8 + p.header + 4);
        for (what, packet) in [
            ("a redirect", no_error.seal(2)),
            ("to an address that did not send the quoted packet", error(p.neighbor, &sent)),
            (
                "about a protocol without ports",
                error(p.node, &Packet::other(Ip::new(p.node, p.outside), GRE)),
            ),
            ("truncated after the quoted ports", cut),
        ] {
            assert_eq!(run(sandbox, "skep_from_net", node.uplink, &packet), (NEXT, packet), "{what}");
        }
        assert_eq!(run(sandbox, "skep_from_net", node.uplink, &error(p.node, &sent)).1.dst(), p.pod_a);
    });
}

#[test]
fn packets_to_unknown_pods_are_not_tracked() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, p, p.pod_b);
        for (what, packet) in [
            ("a pod of another node", Packet::tcp(Ip::new(p.outside, p.elsewhere), 40_000, 80, SYN)),
            ("no ports", Packet::other(Ip::new(p.outside, p.pod_a), GRE)),
            ("multicast", Packet::udp(Ip::new(p.outside, p.multicast), 5353, 5353, true)),
        ] {
            assert_eq!(run(sandbox, "skep_from_net", node.uplink, &packet), (NEXT, packet), "{what}");
        }
        let no_service = Packet::tcp(Ip::new(p.node, p.vip), 40_000, 81, SYN);
        assert_eq!(run(sandbox, "skep_to_net", node.uplink, &no_service), (NEXT, no_service));
        assert_eq!(connections(sandbox).keys().count(), 0);
    });
}

#[test]
fn connection_keeps_its_port_without_the_reply_entry() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, p, p.pod_b);
        let forget = |kind: CtKind| {
            let mut table = connections(sandbox);
            let key = table.keys().map(Result::unwrap).find(|key| key.0.kind == kind as u8).unwrap();
            table.remove(&key).unwrap();
        };
        let out = Packet::tcp(Ip::new(p.pod_a, p.outside), 40_000, 443, SYN);
        let sent = run(sandbox, "skep_to_net", node.uplink, &out).1;
        forget(CtKind::SnatReply);
        assert_eq!(run(sandbox, "skep_to_net", node.uplink, &out).1, sent);
        assert_eq!(run(sandbox, "skep_from_net", node.uplink, &sent.answer()).1.dst(), p.pod_a);
        let to_service = Packet::tcp(Ip::new(p.pod_a, p.vip), 40_000, 80, SYN);
        let sent = run(sandbox, "skep_from_pod", node.a, &to_service).1;
        forget(CtKind::ServiceReply);
        assert_eq!(run(sandbox, "skep_from_pod", node.a, &to_service).1, sent);
        assert_eq!(run(sandbox, "skep_from_pod", node.b, &sent.answer()).1.src(), p.vip);
    });
}

#[test]
fn reused_client_port_does_not_reach_a_removed_pod() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, p, p.pod_b);
        let ip = Ip::new(p.outside, p.balancer);
        let requests = [Packet::tcp(ip, 40_000, 80, SYN), Packet::udp(ip, 40_000, 80, true)];
        let uplink = node.uplink;
        let reached =
            || requests.clone().map(|packet| run(sandbox, "skep_from_net", uplink, &packet).1.dst());
        assert_eq!(reached(), [p.pod_b; 2]);
        // The pod and its backend numbers are removed before the agent ends.
        node.dataplane.sync_services(&ServiceView::default()).unwrap();
        let Node { dataplane, a, b, far, .. } = node;
        drop(dataplane);
        let config = Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() };
        let node = Node { dataplane: Dataplane::open(config).unwrap(), a, b, uplink, far };
        sync(&node, p, p.pod_a);
        assert_eq!(reached(), [p.pod_a; 2]);
    });
}

#[test]
fn bypassing_netfilter_decrements_the_ttl() {
    both(|sandbox, p| {
        wire::forward();
        let node = Node::new(sandbox);
        wire::route(node.uplink, p.outside, p.bits, Some(p.neighbor));
        let packet = |hops| Packet::tcp(Ip::new(p.pod_a, p.outside), 40_000, 443, SYN).with_hops(hops);
        let sent = |hops| run(sandbox, "skep_from_pod", node.a, &packet(hops));
        assert_eq!(sent(9), (NEXT, packet(9)), "without a bypass, netfilter sees the packet");
        node.dataplane.set_forwarding(Forwarding::Bypass).unwrap();
        assert_eq!(sent(9), (REDIRECT, packet(8)));
        assert_eq!(sent(1), (NEXT, packet(1)), "the network stack sends the ICMP error");
        let nowhere = Packet::tcp(Ip::new(p.pod_a, p.router), 40_000, 443, SYN);
        assert_eq!(run(sandbox, "skep_from_pod", node.a, &nowhere), (NEXT, nowhere), "there is no route");
    });
}

/// A reply does not prove that the client has this address.
#[test]
fn connections_are_open_when_the_client_has_acknowledged() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, p, p.pod_b);
        let positions = state::CLIENT_POSITION | state::SERVER_POSITION;
        let state_of = |kind: CtKind| {
            let table = connections(sandbox);
            let mut entries = table.iter().map(Result::unwrap);
            entries.find_map(|(key, entry)| (key.0.kind == kind as u8).then_some(entry.0.state)).unwrap()
                & !positions
        };
        let (uplink, ip) = (node.uplink, Ip::new);
        for (kind, there, back, request) in [
            (CtKind::SnatReply, ("skep_to_net", uplink), ("skep_from_net", uplink), ip(p.pod_a, p.outside)),
            (CtKind::Service, ("skep_from_pod", node.a), ("skep_from_pod", node.b), ip(p.pod_a, p.vip)),
            (CtKind::Direct, ("skep_from_net", uplink), ("skep_to_net", uplink), ip(p.outside, p.pod_b)),
        ] {
            let send = |flags| run(sandbox, there.0, there.1, &Packet::tcp(request, 40_000, 80, flags)).1;
            let reply = send(SYN).answer();
            assert_eq!(state_of(kind), state::OPENING, "{kind:?}");
            run(sandbox, back.0, back.1, &reply);
            send(SYN);
            assert_eq!(state_of(kind), state::OPENING | state::REPLIED, "{kind:?}");
            send(ACK);
            assert_eq!(state_of(kind), state::REPLIED, "{kind:?}");
        }
    });
}

#[test]
fn expired_connections_release_their_ports() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, p, p.pod_b);
        set_snat_ports(sandbox, &(61_000..=61_000));
        let out = |sport| {
            let packet = Packet::tcp(Ip::new(p.pod_a, p.outside), sport, 443, SYN);
            run(sandbox, "skep_to_net", node.uplink, &packet).1.ports().0
        };
        let to_service = |to| {
            let packet = Packet::tcp(Ip::new(p.pod_a, to), 40_000, 80, SYN);
            run(sandbox, "skep_from_pod", node.a, &packet).1.ports().0
        };
        assert_eq!((out(40_000), to_service(p.vip)), (61_000, 40_000));
        let mut table = connections(sandbox);
        for (Key(key), Entry(mut entry)) in table.iter().map(Result::unwrap).collect::<Vec<_>>() {
            (entry.last_seen, entry.state) = (0, state::RST);
            table.insert(Key(key), Entry(entry), 0).unwrap();
        }
        assert_eq!((out(40_001), to_service(p.balancer)), (61_000, 40_000));
    });
}

#[test]
fn closed_connections_release_their_ports_after_seconds() {
    both(|sandbox, p| {
        // A FIN counts only with a number after that of the SYN.
        let numbered = |packet: Packet, flags| packet.with_numbers(u32::from(flags & SYN == 0), 1);
        let node = Node::new(sandbox);
        set_snat_ports(sandbox, &(61_000..=61_000));
        let send = |sport, flags| {
            let packet = Packet::tcp(Ip::new(p.pod_a, p.outside), sport, 443, flags);
            run(sandbox, "skep_to_net", node.uplink, &numbered(packet, flags))
        };
        let receive = |flags| {
            let packet = Packet::tcp(Ip::new(p.outside, p.node), 443, 61_000, flags);
            run(sandbox, "skep_from_net", node.uplink, &numbered(packet, flags)).1.dst()
        };
        send(40_000, SYN);
        assert_eq!([SYN | ACK, ACK].map(receive), [p.pod_a; 2]);
        send(40_000, FIN | ACK);
        pass_seconds(sandbox, 10);
        assert_eq!(send(40_001, SYN).0, DROP, "the server still sends");
        receive(FIN | ACK);
        assert_eq!(send(40_001, SYN).0, DROP, "the last packets may be sent again");
        pass_seconds(sandbox, 10);
        assert_eq!(send(40_001, SYN).1.ports().0, 61_000);
    });
}

/// A client that has sent all of its request closes its side, and may wait long for the answer.
#[test]
fn half_closed_connections_deliver_a_late_answer() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, p, p.pod_b);
        let (uplink, ip) = (node.uplink, Ip::new);
        for (there, back, request) in [
            (("skep_to_net", uplink), ("skep_from_net", uplink), ip(p.pod_a, p.outside)),
            (("skep_from_pod", node.a), ("skep_from_pod", node.b), ip(p.pod_a, p.vip)),
            (("skep_from_net", uplink), ("skep_to_net", uplink), ip(p.outside, p.balancer)),
        ] {
            let send = |flags| run(sandbox, there.0, there.1, &Packet::tcp(request, 40_000, 80, flags)).1;
            let first = send(SYN);
            let reply = |flags| {
                let (client, server) = first.ports();
                let packet = Packet::tcp(ip(first.dst(), first.src()), server, client, flags);
                run(sandbox, back.0, back.1, &packet).1
            };
            reply(SYN | ACK);
            send(ACK);
            send(FIN | ACK);
            reply(ACK);
            pass_seconds(sandbox, 1800);
            node.dataplane.remove_expired_connections().unwrap();
            let answer = reply(ACK);
            assert_eq!((answer.src(), answer.dst()), (request.dst, request.src));
            assert_eq!(answer.ports(), (80, 40_000));
        }
    });
}

#[test]
fn busy_destinations_get_ports_of_a_second_range() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        set_snat_ports(sandbox, &(61_000..=61_000));
        set_flag(sandbox, flags::MORE_SNAT_PORTS, true);
        let sent = [40_000, 40_001].map(|sport| {
            let packet = Packet::tcp(Ip::new(p.pod_a, p.outside), sport, 443, SYN);
            run(sandbox, "skep_to_net", node.uplink, &packet).1
        });
        let (first, second) = (sent[0].ports().0, sent[1].ports().0);
        assert!(first == 61_000 && (7_000..30_000).contains(&second), "{first} {second}");
        for (sent, port) in sent.iter().zip([40_000, 40_001]) {
            let back = run(sandbox, "skep_from_net", node.uplink, &sent.answer()).1;
            assert_eq!((back.dst(), back.ports().1), (p.pod_a, port));
        }
    });
}
