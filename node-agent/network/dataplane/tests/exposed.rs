//! Connections from outside (NodePorts, external addresses, load balancers) on test packets.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::collections::BTreeSet;
use std::net::IpAddr;

use common::driver::{OWN, PASS, ROUTER, SEND, arrive, routed};
use common::exposed::{NODE_PORT, ends, exposed, inbound, outbound, sync};
use common::node::{DROP, NEXT, Node, REDIRECT, both, run, set_snat_ports};
use common::packet::{IcmpError, Ip, Packet, segment};
use common::{Netns, wire};
use skep_dataplane::{
    Config, Dataplane, DropReason, HostPort, LbMode, Network, Protocol, ServiceSpec, ServiceView, Tunnel,
};

const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

#[test]
fn external_clients_keep_their_address_to_local_pods() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_b]));
        for (to, port, sport) in [(p.node, NODE_PORT, 50_000), (p.balancer, 80, 50_010), (p.vip, 80, 50_020)]
        {
            for packet in [
                Packet::tcp(Ip::new(p.outside, to), sport, port, SYN),
                Packet::udp(Ip::new(p.outside, to), sport, port, true),
                Packet::udp(Ip::new(p.outside, to), sport + 1, port, false),
                Packet::sctp(Ip::new(p.outside, to), sport, port, 1, 16),
            ] {
                let sport = packet.ports().0;
                let out = inbound(sandbox, &node, &packet);
                assert_eq!(ends(&out), ((p.outside, sport), (p.pod_b, 8080)));
                out.check();
                let back = outbound(sandbox, &node, &out.answer());
                assert_eq!(ends(&back), ((to, port), (p.outside, sport)));
                back.check();
            }
        }
        let other = Packet::tcp(Ip::new(p.outside, p.node), 50_000, 30_081, SYN);
        assert_eq!(inbound(sandbox, &node, &other), other, "another port of the node");
        let other = Packet::tcp(Ip::new(p.outside, p.balancer), 50_000, NODE_PORT, SYN);
        assert_eq!(inbound(sandbox, &node, &other), other, "not an address of the node");
        let own = Packet::tcp(Ip::new(p.pod_b, p.outside), 8080, 443, SYN);
        assert_eq!(outbound(sandbox, &node, &own).src(), p.node, "a connection opened by the pod");
    });
}

/// The node's own connections may begin at a port that is also one of a Service or a pod.
#[test]
fn only_the_first_packet_opens_a_connection_to_a_port_of_the_node() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let host_port = |host_port, host_ip| HostPort {
            namespace: "default".into(),
            name: format!("pod-{host_port}"),
            host_ip,
            host_port,
            protocol: Protocol::Tcp,
            addr: p.pod_b,
            port: 8080,
        };
        let host_ports = vec![host_port(40_000, None), host_port(40_001, Some(p.node))];
        let services = ServiceView::from_iter([exposed(p, &[p.pod_b])]);
        node.dataplane.sync_services(&ServiceView { host_ports, ..services }).unwrap();
        for port in [NODE_PORT, 40_000, 40_001] {
            let packet = |flags| Packet::tcp(Ip::new(p.outside, p.node), 443, port, flags);
            for reply in [SYN | ACK, ACK] {
                assert_eq!(inbound(sandbox, &node, &packet(reply)), packet(reply), "to port {port}");
            }
            for request in [SYN, ACK] {
                assert_eq!(inbound(sandbox, &node, &packet(request)).dst(), p.pod_b, "to port {port}");
            }
        }
        let unknown = Packet::tcp(Ip::new(p.outside, p.balancer), 443, 80, ACK);
        assert_eq!(inbound(sandbox, &node, &unknown).dst(), p.pod_b, "the pod resets the connection");
    });
}

#[test]
fn connection_to_an_endpoint_from_the_port_of_one_through_its_service_gets_no_snat() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.elsewhere]));
        for flags in [SYN, RST | ACK] {
            let through = Packet::tcp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, flags);
            let sent = outbound(sandbox, &node, &inbound(sandbox, &node, &through));
            assert_eq!((sent.src(), sent.dst()), (p.node, p.elsewhere));
        }
        for flags in [SYN, ACK] {
            let direct = Packet::tcp(Ip::new(p.outside, p.elsewhere), 50_000, 8080, flags);
            assert_eq!(outbound(sandbox, &node, &direct), direct);
        }
    });
}

#[test]
fn connections_to_remote_pods_get_snat() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.elsewhere]));
        for packet in [
            Packet::tcp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, SYN),
            Packet::udp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, true),
            Packet::sctp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, 1, 16),
        ] {
            let inside = inbound(sandbox, &node, &packet);
            assert_eq!(ends(&inside), ((p.outside, 50_000), (p.elsewhere, 8080)));
            let sent = outbound(sandbox, &node, &inside);
            let (from, port) = ends(&sent).0;
            assert_eq!((from, ends(&sent).1), (p.node, (p.elsewhere, 8080)));
            assert!(port >= 61_000, "{port}");
            sent.check();
            let back = inbound(sandbox, &node, &sent.answer());
            assert_eq!(ends(&back), ((p.elsewhere, 8080), (p.outside, 50_000)));
            let back = outbound(sandbox, &node, &back);
            assert_eq!(ends(&back), ((p.node, NODE_PORT), (p.outside, 50_000)));
            back.check();
        }
        let passing = Packet::tcp(Ip::new(p.outside, p.elsewhere), 50_001, 8080, SYN);
        assert_eq!(outbound(sandbox, &node, &passing), passing, "a packet that this node did not forward");
    });
}

#[test]
fn connections_through_the_tunnel_get_snat_to_its_address() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.elsewhere]));
        let (far, own): (_, [IpAddr; 2]) =
            (Netns::new(), ["10.244.0.1", "fd00:10:244::1"].map(|ip| ip.parse().unwrap()));
        let ifindex = wire::veth("tunnel", &far);
        let tunnel = Tunnel { ifindex, addresses: own.to_vec() };
        node.dataplane.sync_tunnel(&tunnel).unwrap();
        let end = *own.iter().find(|own| own.is_ipv4() == p.node.is_ipv4()).unwrap();
        let through = |program: &str, packet: &Packet| {
            let (verdict, out) = run(sandbox, program, ifindex, packet);
            assert_eq!(verdict, NEXT, "{program} {packet:x?}");
            out
        };
        for packet in [
            Packet::tcp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, SYN),
            Packet::udp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, true),
            Packet::sctp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, 1, 16),
        ] {
            let sent = through("skep_to_tunnel", &inbound(sandbox, &node, &packet));
            let (from, port) = ends(&sent).0;
            assert_eq!((from, ends(&sent).1), (end, (p.elsewhere, 8080)));
            assert!(port >= 61_000, "{port}");
            sent.check();
            let back = through("skep_from_tunnel", &sent.answer());
            assert_eq!(ends(&back), ((p.elsewhere, 8080), (p.outside, 50_000)));
            let back = outbound(sandbox, &node, &back);
            assert_eq!(ends(&back), ((p.node, NODE_PORT), (p.outside, 50_000)));
            back.check();
            // An ICMP error about the forwarded packet reaches the client, too.
            let trouble = Packet::icmp_error(Ip::new(p.elsewhere, end), IcmpError::PortClosed, &sent);
            let error = through("skep_from_tunnel", &trouble);
            assert_eq!(
                (error.dst(), ends(&error.quoted())),
                (p.outside, ends(&inbound(sandbox, &node, &packet)))
            );
        }
        let at = |src, dst, frag| Ip { frag, id: 7, ..Ip::new(src, dst) };
        let first = Packet::udp(at(p.outside, p.node, 0x2000), 50_000, NODE_PORT, false);
        let later = Packet::fragment(at(p.outside, p.node, 3), 17);
        let sent = through("skep_to_tunnel", &inbound(sandbox, &node, &first));
        let out = through("skep_to_tunnel", &inbound(sandbox, &node, &later));
        assert_eq!((out.src(), out.dst(), out.payload()), (end, p.elsewhere, later.payload()));
        let first = Packet::udp(at(p.elsewhere, end, 0x2000), 8080, ends(&sent).0.1, false);
        let later = Packet::fragment(at(p.elsewhere, end, 3), 17);
        assert_eq!(through("skep_from_tunnel", &first).dst(), p.outside);
        assert_eq!(through("skep_from_tunnel", &later).dst(), p.outside);
        // Pods and the node itself keep their addresses.
        for from in [p.pod_a, end] {
            let own = Packet::tcp(Ip::new(from, p.elsewhere), 40_000, 80, SYN);
            assert_eq!(through("skep_to_tunnel", &own), own);
            assert_eq!(through("skep_from_tunnel", &own.answer()), own.answer());
        }
        // The next agent adopts the tunnel, and detaches the programs when it is gone.
        drop(node.dataplane);
        let config = Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() };
        wire::address(ifindex, own[0], 32);
        let again = Dataplane::open(config).unwrap();
        assert_eq!((again.opened().links_adopted, again.opened().links_created), (14, 0));
        let datagram_to_pod = Packet::udp(Ip::new(p.outside, p.elsewhere), 50_001, 8080, true);
        assert_eq!(through("skep_to_tunnel", &datagram_to_pod).src(), end);
        again.sync_tunnel(&Tunnel::default()).unwrap();
        assert_eq!(through("skep_to_tunnel", &datagram_to_pod), datagram_to_pod);
        let status = again.status().unwrap();
        let on = status.programs.iter().filter(|program| program.name.ends_with("_tunnel"));
        assert!(on.clone().count() == 2 && on.clone().all(|program| program.attach_points.is_empty()));
    });
}

#[test]
fn external_local_policy_uses_only_local_pods() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let policy = |backends: &[IpAddr]| ServiceSpec { external_local: true, ..exposed(p, backends) };
        sync(&node, policy(&[p.elsewhere, p.pod_b]));
        for sport in 50_000..50_020 {
            let packet = Packet::tcp(Ip::new(p.outside, p.node), sport, NODE_PORT, SYN);
            assert_eq!(ends(&inbound(sandbox, &node, &packet)), ((p.outside, sport), (p.pod_b, 8080)));
        }
        sync(&node, policy(&[p.elsewhere]));
        let packet = Packet::tcp(Ip::new(p.outside, p.node), 50_100, NODE_PORT, SYN);
        assert_eq!(run(sandbox, "skep_from_net", node.uplink, &packet).0, DROP, "no refusal is sent");
        assert_eq!(node.drops(), [(DropReason::NoLocalBackend, true, 1)]);
        // A pod of the cluster is not an external client.
        let packet = Packet::tcp(Ip::new(p.pod_a, p.node), 50_100, NODE_PORT, SYN);
        let (verdict, out) = run(sandbox, "skep_from_pod", node.a, &packet);
        assert_eq!((verdict, ends(&out)), (NEXT, ((p.pod_a, 50_100), (p.elsewhere, 8080))));
        // For a ClusterIP the internal policy applies.
        sync(&node, ServiceSpec { internal_local: true, ..exposed(p, &[p.elsewhere]) });
        let packet = Packet::tcp(Ip::new(p.pod_a, p.vip), 50_101, 80, SYN);
        assert_eq!(run(sandbox, "skep_from_pod", node.a, &packet).0, DROP);
        assert_eq!(node.drops_of(node.a), [DropReason::NoLocalBackend]);
        let of_host = Packet::tcp(Ip::new(p.node, p.vip), 50_102, 80, SYN);
        assert_eq!(
            run(sandbox, "skep_to_net", node.uplink, &of_host).0,
            DROP,
            "it does not leave the node either"
        );
    });
}

#[test]
fn source_ranges_apply_only_to_load_balancer_addresses() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let stranger = p.client(7);
        let range = |text: &str| vec![Network::parse(text).unwrap()];
        sync(&node, ServiceSpec { source_ranges: range(p.outside_net), ..exposed(p, &[p.pod_b]) });
        let syn = |from, to, port| Packet::tcp(Ip::new(from, to), 20_000 + port, port, SYN);
        assert_eq!(inbound(sandbox, &node, &syn(p.outside, p.balancer, 80)).dst(), p.pod_b);
        assert_eq!(run(sandbox, "skep_from_net", node.uplink, &syn(stranger, p.balancer, 80)).0, DROP);
        assert_eq!(node.drops(), [(DropReason::SourceRange, true, 1)]);
        assert_eq!(
            inbound(sandbox, &node, &syn(stranger, p.node, NODE_PORT)).dst(),
            p.pod_b,
            "the node port is open"
        );
        assert_eq!(
            run(sandbox, "skep_from_pod", node.a, &syn(p.pod_a, p.balancer, 80)).0,
            DROP,
            "source ranges apply to pods, too"
        );
        sync(
            &node,
            ServiceSpec { source_ranges: range(&format!("{stranger}/{}", p.bits)), ..exposed(p, &[p.pod_b]) },
        );
        let again = Packet::tcp(Ip::new(stranger, p.balancer), 50_001, 80, SYN);
        assert_eq!(inbound(sandbox, &node, &again).dst(), p.pod_b);
        let again = Packet::tcp(Ip::new(p.outside, p.balancer), 50_001, 80, SYN);
        assert_eq!(run(sandbox, "skep_from_net", node.uplink, &again).0, DROP);
    });
}

#[test]
fn service_without_endpoints_sends_refusals() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[]));
        for (program, ifindex, from, to, port) in [
            ("skep_from_net", node.uplink, p.outside, p.node, NODE_PORT),
            ("skep_from_net", node.uplink, p.outside, p.balancer, 80),
            ("skep_from_pod", node.a, p.pod_a, p.vip, 80),
            ("skep_from_pod", node.a, p.pod_a, p.node, NODE_PORT),
        ] {
            let syn = Packet::tcp(Ip::new(from, to), 50_000, port, SYN);
            let (verdict, out) = run(sandbox, program, ifindex, &syn);
            assert_eq!((verdict, ends(&out)), (REDIRECT, ((to, port), (from, 50_000))), "{to}:{port}");
            assert_eq!((out.flags(), out.0.len()), (0x14, 14 + p.header + 20));
            assert_eq!((&out.0[..6], &out.0[6..12]), (&syn.0[6..12], &syn.0[..6]), "back to its sender");
            out.check();
            for checksum in [true, false] {
                let datagram = Packet::udp(Ip::new(from, to), 50_000, port, checksum);
                let (verdict, out) = run(sandbox, program, ifindex, &datagram);
                assert_eq!((verdict, out.src(), out.dst()), (REDIRECT, to, from));
                let refused = Packet::icmp_error(Ip::new(to, from), IcmpError::PortClosed, &datagram);
                assert_eq!(out.icmp_type(), refused.icmp_type());
                assert_eq!(ends(&out.quoted()), ends(&datagram));
                out.check();
            }
        }
        let reset = Packet::tcp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, 0x04);
        let verdict = run(sandbox, "skep_from_net", node.uplink, &reset).0;
        assert_eq!(verdict, NEXT, "a reset opens no connection to the Service: it is for the node itself");
        let options = Packet::tcp(Ip { options: 1, ..Ip::new(p.outside, p.node) }, 50_000, NODE_PORT, SYN);
        assert_eq!(run(sandbox, "skep_from_net", node.uplink, &options).0, DROP);
    });
}

#[test]
fn fragments_to_remote_pods_are_translated_like_the_first() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.elsewhere]));
        let at = |src, dst, id, frag| Ip { frag, id, ..Ip::new(src, dst) };
        let first = Packet::udp(at(p.outside, p.node, 7, 0x2000), 50_000, NODE_PORT, false);
        let sent = outbound(sandbox, &node, &inbound(sandbox, &node, &first));
        let later = Packet::fragment(at(p.outside, p.node, 7, 3), 17);
        let out = outbound(sandbox, &node, &inbound(sandbox, &node, &later));
        assert_eq!((out.src(), out.dst(), out.payload()), (p.node, p.elsewhere, later.payload()));
        out.check_ip();
        let port = ends(&sent).0.1;
        let first = Packet::udp(at(p.elsewhere, p.node, 8, 0x2000), 8080, port, false);
        let back = outbound(sandbox, &node, &inbound(sandbox, &node, &first));
        assert_eq!(ends(&back), ((p.node, NODE_PORT), (p.outside, 50_000)));
        let later = Packet::fragment(at(p.elsewhere, p.node, 8, 3), 17);
        let out = outbound(sandbox, &node, &inbound(sandbox, &node, &later));
        assert_eq!((out.src(), out.dst(), out.payload()), (p.node, p.outside, later.payload()));
        out.check_ip();
    });
}

#[test]
fn icmp_errors_about_translated_packets_reach_both_sides() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_b]));
        let request = Packet::udp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, true);
        let inside = inbound(sandbox, &node, &request);
        // The pod's port is closed: the client gets an error about the NodePort.
        let out = outbound(
            sandbox,
            &node,
            &Packet::icmp_error(Ip::new(p.pod_b, p.outside), IcmpError::PortClosed, &inside),
        );
        assert_eq!((out.src(), out.dst(), ends(&out.quoted())), (p.node, p.outside, ends(&request)));
        out.check();
        out.quoted().check_ip();
        // The reply exceeds a router's MTU: the pod gets an error about the client's address.
        let answer = inside.answer();
        let sent = outbound(sandbox, &node, &answer);
        let out =
            inbound(sandbox, &node, &Packet::icmp_error(Ip::new(p.router, p.node), IcmpError::TooBig, &sent));
        assert_eq!((out.src(), out.dst(), ends(&out.quoted())), (p.router, p.pod_b, ends(&answer)));
        out.check();
        out.quoted().check_ip();

        sync(&node, exposed(p, &[p.elsewhere]));
        let request = Packet::udp(Ip::new(p.outside, p.node), 50_001, NODE_PORT, true);
        let sent = outbound(sandbox, &node, &inbound(sandbox, &node, &request));
        let error = Packet::icmp_error(Ip::new(p.elsewhere, p.node), IcmpError::PortClosed, &sent);
        let out = outbound(sandbox, &node, &inbound(sandbox, &node, &error));
        assert_eq!((out.src(), out.dst(), ends(&out.quoted())), (p.node, p.outside, ends(&request)));
        out.check();
        let answer = sent.answer();
        let back = outbound(sandbox, &node, &inbound(sandbox, &node, &answer));
        let error = Packet::icmp_error(Ip::new(p.outside, p.node), IcmpError::PortClosed, &back);
        let out = outbound(sandbox, &node, &inbound(sandbox, &node, &error));
        assert_eq!((out.dst(), ends(&out.quoted())), (p.elsewhere, ends(&answer)));
        out.check();

        // Between pods, through a ClusterIP.
        sync(&node, exposed(p, &[p.pod_b]));
        let request = Packet::udp(Ip::new(p.pod_a, p.vip), 50_002, 80, true);
        let sent = run(sandbox, "skep_from_pod", node.a, &request).1;
        let error = Packet::icmp_error(Ip::new(p.pod_b, p.pod_a), IcmpError::PortClosed, &sent);
        let (verdict, out) = run(sandbox, "skep_from_pod", node.b, &error);
        assert_eq!((verdict, out.src(), out.dst()), (REDIRECT, p.vip, p.pod_a));
        assert_eq!(ends(&out.quoted()), ends(&request));
        out.check();
    });
}

#[test]
fn hairpin_connection_gets_snat() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_a]));
        for (to, port) in [(p.vip, 80), (p.node, NODE_PORT)] {
            for request in [
                Packet::tcp(Ip::new(p.pod_a, to), 20_000 + port, port, SYN),
                Packet::sctp(Ip::new(p.pod_a, to), 20_000 + port, port, 1, 16),
            ] {
                let (verdict, out) = run(sandbox, "skep_from_pod", node.a, &request);
                assert_eq!((verdict, out.src(), ends(&out).1), (REDIRECT, p.node, (p.pod_a, 8080)));
                out.check();
                let (verdict, back) = run(sandbox, "skep_from_pod", node.a, &out.answer());
                assert_eq!((verdict, ends(&back)), (REDIRECT, ((to, port), (p.pod_a, 20_000 + port))));
                back.check();
            }
        }
    });
}

#[test]
fn session_affinity_keeps_the_backend() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let pods = [p.pod_a, p.pod_b, p.elsewhere];
        let sticky =
            |backends: &[IpAddr]| ServiceSpec { affinity_seconds: Some(3600), ..exposed(p, backends) };
        let reached = |from: IpAddr, ports: std::ops::Range<u16>| -> BTreeSet<IpAddr> {
            let syn = |sport| Packet::tcp(Ip::new(from, p.node), sport, NODE_PORT, SYN);
            ports.map(|sport| inbound(sandbox, &node, &syn(sport)).dst()).collect()
        };
        sync(&node, sticky(&pods));
        let first = reached(p.outside, 20_000..20_040);
        assert_eq!(first.len(), 1);
        // Also through another address of the same port.
        let syn = Packet::tcp(Ip::new(p.outside, p.balancer), 20_100, 80, SYN);
        assert_eq!(inbound(sandbox, &node, &syn).dst(), *first.first().unwrap());
        // 40 other clients do not all get the same backend: probability 1 in 3^39.
        let others: BTreeSet<IpAddr> = (1..=40).flat_map(|n| reached(p.client(n), 20_000..20_001)).collect();
        assert!(others.len() > 1, "{others:?}");
        // The backend is removed: the client gets another one, and keeps it.
        let left: Vec<IpAddr> = pods.into_iter().filter(|p| !first.contains(p)).collect();
        sync(&node, sticky(&left));
        let second = reached(p.outside, 21_000..21_040);
        assert_eq!(second.len(), 1);
        assert!(left.contains(second.first().unwrap()));
        // Affinity is disabled: 40 random selections of two, all equal with probability 1 in 2^39.
        sync(&node, exposed(p, &left));
        assert_eq!(reached(p.outside, 22_000..22_040).len(), 2);
    });
}

/// A packet from one port of [`Plan::outside`] to a front end.
type Ask = fn(Ip, u16, u16) -> Packet;
const ASKS: [Ask; 3] = [
    |ip, sport, dport| Packet::tcp(ip, sport, dport, SYN),
    |ip, sport, dport| Packet::udp(ip, sport, dport, true),
    |ip, sport, dport| Packet::udp(ip, sport, dport, false),
];

#[test]
fn client_port_can_use_several_front_ends_at_once() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let fronts = [(p.node, NODE_PORT), (p.balancer, 80), (p.vip, 80)];
        for (n, ask) in ASKS.into_iter().enumerate() {
            let sport = 50_000 + n as u16;
            sync(&node, exposed(p, &[p.pod_b]));
            for _ in 0..3 {
                let sent = fronts.map(|(to, port)| {
                    let sent = inbound(sandbox, &node, &ask(Ip::new(p.outside, to), sport, port));
                    assert_eq!(
                        (sent.src(), ends(&sent).1),
                        (p.outside, (p.pod_b, 8080)),
                        "the pod's own address"
                    );
                    sent.check();
                    sent
                });
                assert_eq!(sent[0].ports().0, sport, "the first keeps its port");
                let ports: BTreeSet<u16> = sent.iter().map(|packet| packet.ports().0).collect();
                assert_eq!(ports.len(), 3, "{ports:?}");
                for (front, sent) in fronts.iter().zip(&sent) {
                    let back = outbound(sandbox, &node, &sent.answer());
                    assert_eq!(ends(&back), (*front, (p.outside, sport)));
                    back.check();
                }
            }
            // With SNAT, where the backend is on another node.
            let sport = sport + 100;
            sync(&node, exposed(p, &[p.elsewhere]));
            let sent = fronts.map(|(to, port)| {
                let request = ask(Ip::new(p.outside, to), sport, port);
                outbound(sandbox, &node, &inbound(sandbox, &node, &request))
            });
            for (front, sent) in fronts.iter().zip(&sent) {
                assert_eq!((sent.src(), ends(sent).1), (p.node, (p.elsewhere, 8080)));
                sent.check();
                let back = outbound(sandbox, &node, &inbound(sandbox, &node, &sent.answer()));
                assert_eq!(ends(&back), (*front, (p.outside, sport)));
                back.check();
            }
        }
        assert!(node.drops().is_empty());
    });
}

#[test]
fn pod_port_can_use_several_front_ends_at_once() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let fronts = [(p.vip, 80), (p.node, NODE_PORT), (p.balancer, 80)];
        for (backend, ifindex, base) in [(p.pod_b, node.b, 50_000), (p.pod_a, node.a, 50_010)] {
            sync(&node, exposed(p, &[backend]));
            for (n, ask) in ASKS.into_iter().enumerate() {
                let sport = base + n as u16;
                let sent = fronts.map(|(to, port)| {
                    let request = ask(Ip::new(p.pod_a, to), sport, port);
                    let (verdict, sent) = run(sandbox, "skep_from_pod", node.a, &request);
                    assert_eq!((verdict, ends(&sent).1), (REDIRECT, (backend, 8080)));
                    sent.check();
                    sent
                });
                for (front, sent) in fronts.iter().zip(&sent) {
                    let (verdict, back) = run(sandbox, "skep_from_pod", ifindex, &sent.answer());
                    assert_eq!((verdict, ends(&back)), (REDIRECT, (*front, (p.pod_a, sport))));
                    back.check();
                }
            }
        }
    });
}

#[test]
fn icmp_errors_quote_the_port_that_each_side_knows() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_b]));
        inbound(sandbox, &node, &Packet::udp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, true));
        let request = Packet::udp(Ip::new(p.outside, p.balancer), 50_000, 80, true);
        let inside = inbound(sandbox, &node, &request);
        assert_ne!(inside.ports().0, 50_000);
        let error = Packet::icmp_error(Ip::new(p.pod_b, p.outside), IcmpError::PortClosed, &inside);
        let out = outbound(sandbox, &node, &error);
        assert_eq!((out.src(), out.dst(), ends(&out.quoted())), (p.balancer, p.outside, ends(&request)));
        out.check();
        let answer = inside.answer();
        let sent = outbound(sandbox, &node, &answer);
        let error = Packet::icmp_error(Ip::new(p.router, p.balancer), IcmpError::TooBig, &sent);
        let out = inbound(sandbox, &node, &error);
        assert_eq!((out.src(), out.dst(), ends(&out.quoted())), (p.router, p.pod_b, ends(&answer)));
        out.check();
    });
}

#[test]
fn new_connection_does_not_replace_an_active_one() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        set_snat_ports(sandbox, &(61_000..=61_000)); // the first connection has its own port, the second this one
        sync(&node, exposed(p, &[p.pod_b]));
        let [one, two, three] = [(p.node, NODE_PORT), (p.balancer, 80), (p.vip, 80)]
            .map(|(to, port)| Packet::tcp(Ip::new(p.outside, to), 50_000, port, SYN));
        let [first, second] = [&one, &two].map(|packet| inbound(sandbox, &node, packet));
        assert_eq!((first.ports().0, second.ports().0), (50_000, 61_000));
        assert_eq!(run(sandbox, "skep_from_net", node.uplink, &three).0, DROP);
        assert_eq!(node.drops(), [(DropReason::TupleInUse, true, 1)]);
        assert_eq!(outbound(sandbox, &node, &first.answer()).src(), p.node, "the other connections continue");
        assert_eq!(outbound(sandbox, &node, &second.answer()).src(), p.balancer);
    });
}

#[test]
fn consistent_hashing_keeps_backends_when_others_change() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let pods = [p.pod_a, p.pod_b, p.elsewhere];
        let hashed = |backends: &[IpAddr]| ServiceSpec { consistent: true, ..exposed(p, backends) };
        let mut port = 20_000;
        let mut reached = |client: u8| {
            port += 1;
            let syn = Packet::tcp(Ip::new(p.client(client), p.node), port, NODE_PORT, SYN);
            inbound(sandbox, &node, &syn).dst()
        };
        sync(&node, hashed(&pods));
        let first: Vec<IpAddr> = (1..=60).map(&mut reached).collect();
        assert_eq!((1..=60).map(&mut reached).collect::<Vec<_>>(), first, "without state about the clients");
        assert_eq!(first.iter().collect::<BTreeSet<_>>().len(), 3);
        // One backend is removed: nearly all clients of the others keep theirs.
        sync(&node, hashed(&pods[..2]));
        let second: Vec<IpAddr> = (1..=60).map(&mut reached).collect();
        let moved = first.iter().zip(&second).filter(|(a, b)| **a != p.elsewhere && a != b).count();
        assert!(moved <= 6, "{moved} of 60");
        assert!(!second.contains(&p.elsewhere));
        // It returns, and gets its clients back.
        sync(&node, hashed(&[p.elsewhere, p.pod_b, p.pod_a]));
        assert_eq!((1..=60).map(&mut reached).collect::<Vec<_>>(), first);
        // Also for clients in the cluster, and with local backends only if a policy says so.
        let syn = |sport| Packet::tcp(Ip::new(p.pod_a, p.vip), sport, 80, SYN);
        let inside: BTreeSet<IpAddr> =
            (1..=20).map(|n| run(sandbox, "skep_from_pod", node.a, &syn(n)).1.dst()).collect();
        assert_eq!(inside.len(), 1);
        sync(&node, ServiceSpec { external_local: true, ..hashed(&[p.elsewhere, p.pod_b]) });
        assert_eq!((1..=60).map(&mut reached).collect::<BTreeSet<_>>(), [p.pod_b].into());
    });
}

#[test]
fn xdp_forwards_like_the_network_stack() {
    both(|sandbox, p| {
        let Some(node) = routed(sandbox, p, LbMode::Snat) else { return };
        sync(&node, exposed(p, &[p.elsewhere]));
        let ask = |to, port, sport| {
            let ip = Ip::new(p.outside, to);
            [
                Packet::tcp(ip, sport, port, SYN),
                Packet::udp(ip, sport, port, true),
                Packet::udp(ip, sport + 1, port, false),
            ]
        };
        let first = &ask(p.node, NODE_PORT, 49_000)[0];
        assert_eq!(
            arrive(sandbox, &node, first),
            (PASS, first.clone()),
            "the network stack resolves the next hop first"
        );
        wire::neighbor(node.uplink, p.neighbor, ROUTER);
        for (to, port, sport) in [(p.node, NODE_PORT, 50_000), (p.balancer, 80, 50_010), (p.vip, 80, 50_020)]
        {
            for packet in ask(to, port, sport) {
                let client = (p.outside, packet.ports().0);
                let (verdict, sent) = arrive(sandbox, &node, &packet);
                let ((from, masked), there) = ends(&sent);
                assert_eq!((verdict, from, there), (SEND, p.node, (p.elsewhere, 8080)), "{packet:x?}");
                assert!(masked >= 61_000, "{masked}");
                assert_eq!((&sent.0[..6], &sent.0[6..12], sent.hops()), (&ROUTER[..], &OWN[..], 63));
                sent.check();
                let (verdict, back) = arrive(sandbox, &node, &sent.answer());
                assert_eq!((verdict, ends(&back), back.hops()), (SEND, ((to, port), client), 63));
                back.check();
                // The network stack continues connections that XDP began, and XDP those of the stack.
                let by_stack = outbound(sandbox, &node, &inbound(sandbox, &node, &packet));
                assert_eq!(ends(&by_stack), ends(&sent));
                let by_stack = outbound(sandbox, &node, &inbound(sandbox, &node, &sent.answer()));
                assert_eq!(ends(&by_stack), ends(&back));
            }
            for packet in ask(to, port, sport + 5) {
                let by_stack = outbound(sandbox, &node, &inbound(sandbox, &node, &packet));
                let (verdict, sent) = arrive(sandbox, &node, &packet);
                assert_eq!((verdict, ends(&sent)), (SEND, ends(&by_stack)));
            }
        }
        assert!(node.drops().is_empty());
    });
}

#[test]
fn xdp_passes_all_other_packets() {
    both(|sandbox, p| {
        let Some(node) = routed(sandbox, p, LbMode::Snat) else { return };
        wire::neighbor(node.uplink, p.neighbor, ROUTER);
        let at = |src, dst| Ip::new(src, dst);
        let syn = |ip: Ip, port| Packet::tcp(ip, 50_000, port, SYN);
        let request = || syn(at(p.outside, p.node), NODE_PORT);
        let mut tagged = request();
        tagged.0.splice(12..12, [0x81, 0, 0, 5]);
        let mut of_another = request();
        of_another.0[5] = 7;
        let long = [&segment(50_000, NODE_PORT, SYN)[..], &[7; 1460]].concat();
        let long = Packet::with_extensions(at(p.outside, p.node), &[], 6, &long).seal(16);
        let mut short = request();
        short.0.truncate(short.l4() + 12);
        let passes = |what: &str, packet: &Packet| {
            assert_eq!(arrive(sandbox, &node, packet), (PASS, packet.clone()), "{what}");
        };
        sync(&node, exposed(p, &[p.elsewhere]));
        for (what, packet) in [
            ("options", syn(Ip { options: 1, ..at(p.outside, p.node) }, NODE_PORT)),
            (
                "a first fragment",
                Packet::udp(Ip { frag: 0x2000, ..at(p.outside, p.node) }, 50_000, NODE_PORT, true),
            ),
            ("a later fragment", Packet::fragment(Ip { frag: 3, ..at(p.outside, p.node) }, 17)),
            ("a ping", Packet::ping(at(p.outside, p.node), 1)),
            ("not IP", Packet::arp()),
            ("a VLAN tag", tagged),
            ("to another MAC address", of_another),
            ("longer than the MTU", long),
            ("shorter than its headers", short),
            ("a TTL of 1", request().with_hops(1)),
            ("TCP checksum offload", request().with_checksum_offload(16)),
            (
                "UDP checksum offload",
                Packet::udp(at(p.outside, p.node), 50_000, NODE_PORT, true).with_checksum_offload(6),
            ),
            ("from a pod", syn(at(p.elsewhere, p.node), NODE_PORT)),
            ("to a pod", syn(at(p.outside, p.pod_a), 8080)),
            ("another port", syn(at(p.outside, p.node), 30_081)),
            ("a reply without a connection", syn(at(p.elsewhere, p.node), 61_234)),
        ] {
            passes(what, &packet);
        }
        assert_eq!(arrive(sandbox, &node, &request()).0, SEND, "without any of these properties");
        let of_pod = outbound(sandbox, &node, &syn(at(p.pod_a, p.outside), 443));
        passes("an answer to a pod of the node", &of_pod.answer());
        sync(&node, exposed(p, &[p.pod_b]));
        let again = |sport| Packet::tcp(at(p.outside, p.node), sport, NODE_PORT, SYN);
        passes("a backend on the node", &again(50_001));
        assert_eq!(ends(&inbound(sandbox, &node, &again(50_001))), ((p.outside, 50_001), (p.pod_b, 8080)));
        sync(&node, exposed(p, &[]));
        passes("no backend", &again(50_002));
        assert!(node.drops().is_empty(), "drops are counted by the program that refuses connections");
    });
}
