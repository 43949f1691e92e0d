//! Tests every branch of every tc program on single packets, with `BPF_PROG_TEST_RUN`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::net::IpAddr;

use aya::util::KernelVersion;
use common::node::{DROP, NEXT, Node, Plan, REDIRECT, V4, V6, both, pod, run, set_snat_ports, traffic};
use common::packet::{IcmpError, Ip, Packet};
use common::table::connections;
use common::{sandboxed, wire};
use skep_dataplane::{Config, Dataplane, DropReason, Endpoint, PortSpec, Protocol, ServiceSpec, ServiceView};

#[test]
fn packets_between_pods_are_counted_and_redirected() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let to_b = Packet::tcp(Ip::new(p.pod_a, p.pod_b), 40_000, 80, 0x02);
        let len = to_b.0.len() as u64;
        let (verdict, out) = run(sandbox, "skep_from_pod", node.a, &to_b);
        assert_eq!((verdict, &out), (REDIRECT, &to_b), "to a pod of this node");
        let counters = node.dataplane.counters().unwrap();
        assert_eq!(traffic(&counters, node.a), (0, 0, 1, len));
        assert_eq!(traffic(&counters, node.b), (1, len, 0, 0));
        for (what, packet) in [
            ("outside", Packet::tcp(Ip::new(p.pod_a, p.outside), 40_000, 80, 0x02)),
            ("pod elsewhere", Packet::tcp(Ip::new(p.pod_a, p.elsewhere), 40_000, 80, 0x02)),
            ("itself", Packet::tcp(Ip::new(p.pod_a, p.pod_a), 40_000, 80, 0x02)),
            ("ARP", Packet::arp()),
        ] {
            assert_eq!(run(sandbox, "skep_from_pod", node.a, &packet), (NEXT, packet), "{what}");
        }
        assert_eq!(traffic(&node.dataplane.counters().unwrap(), node.a).2, 5);
        let (verdict, out) = run(sandbox, "skep_to_pod", node.a, &to_b);
        assert_eq!((verdict, out), (NEXT, to_b));
        assert_eq!(traffic(&node.dataplane.counters().unwrap(), node.a).0, 1);
        // An interface that is not a pod's is not counted.
        assert_eq!(run(sandbox, "skep_to_pod", node.uplink, &Packet::arp()).0, NEXT);
        assert!(node.dataplane.detach_pod(node.b).unwrap());
        let to_b = Packet::tcp(Ip::new(p.pod_a, p.pod_b), 40_000, 80, 0x02);
        assert_eq!(run(sandbox, "skep_from_pod", node.a, &to_b).0, NEXT, "a removed pod");
    });
}

/// A bridge or a virtual machine in a pod drops frames for another MAC address.
#[test]
fn frames_to_a_pod_of_this_node_have_its_mac_address() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let mac = [2, 0xb, 0xc, 0xd, 0xe, 0xf];
        node.dataplane.set_pod_mac(node.b, mac).unwrap();
        // A restarted agent attaches again.
        assert!(node.dataplane.attach_pod(&pod(node.b, &[V4.pod_b, V6.pod_b], "b")).unwrap());
        let sent = Packet::udp(Ip::new(p.pod_a, p.pod_b), 40_000, 80, true);
        let (verdict, received) = run(sandbox, "skep_from_pod", node.a, &sent);
        assert_eq!(verdict, REDIRECT);
        assert_eq!((&received.0[..6], &received.0[6..12]), (&mac[..], &sent.0[..6]));
        assert_eq!(received.0[12..], sent.0[12..]);
        let back = received.answer();
        assert_eq!(run(sandbox, "skep_from_pod", node.b, &back).1, back, "the other one has none");
    });
}

#[test]
fn rate_limited_pods_are_not_bypassed() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        node.dataplane.sync_services(&service(p, &[p.pod_b])).unwrap();
        let to_b = Packet::tcp(Ip::new(p.pod_a, p.pod_b), 40_000, 80, 0x02);
        let to_vip = |from| Packet::tcp(Ip::new(from, p.vip), 40_000, 80, 0x02);
        let verdict = |from, packet: &Packet| run(sandbox, "skep_from_pod", from, packet).0;
        node.dataplane.set_rate_limited(node.b, true).unwrap();
        assert_eq!(verdict(node.a, &to_b), NEXT, "through the network stack and the interface's qdisc");
        assert_eq!(verdict(node.b, &to_b.answer()), REDIRECT, "no rate limit in the other direction");
        assert_eq!(run(sandbox, "skep_from_pod", node.a, &to_vip(p.pod_a)).1.dst(), p.pod_b);
        assert_eq!(verdict(node.a, &to_vip(p.pod_a)), NEXT);
        assert_eq!(
            verdict(node.b, &to_vip(p.pod_b)),
            REDIRECT,
            "the network stack would not accept a packet from the pod to itself"
        );
        // A restarted agent attaches again.
        assert!(node.dataplane.attach_pod(&pod(node.b, &[V4.pod_b, V6.pod_b], "b")).unwrap());
        assert_eq!(verdict(node.a, &to_b), NEXT);
        node.dataplane.set_rate_limited(node.b, false).unwrap();
        assert_eq!(verdict(node.a, &to_b), REDIRECT);
        node.dataplane.set_rate_limited(node.uplink, true).unwrap();
    });
}

#[test]
fn external_connections_get_snat_and_replies_return() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let packets = [
            Packet::tcp(Ip::new(p.pod_a, p.outside), 40_000, 443, 0x02),
            Packet::udp(Ip::new(p.pod_a, p.outside), 40_000, 53, true),
            Packet::udp(Ip::new(p.pod_a, p.outside), 40_001, 53, false),
            Packet::sctp(Ip::new(p.pod_a, p.outside), 40_000, 443, 1, 16),
            Packet::ping(Ip::new(p.pod_a, p.outside), 77),
            Packet::tcp(Ip { options: 2, ..Ip::new(p.pod_b, p.outside) }, 40_000, 443, 0x02),
        ];
        let mut ports = Vec::new();
        for packet in packets {
            let (verdict, out) = run(sandbox, "skep_to_net", node.uplink, &packet);
            assert_eq!(verdict, NEXT);
            assert_eq!((out.src(), out.dst()), (p.node, p.outside));
            out.check();
            assert!(out.ports().0 >= 61_000, "{}: outside the host's ephemeral range", out.ports().0);
            ports.push((packet.protocol(), out.ports()));
            let again = run(sandbox, "skep_to_net", node.uplink, &packet).1;
            assert_eq!(again, out, "a connection keeps its port");
            let answer = out.answer();
            let (verdict, back) = run(sandbox, "skep_from_net", node.uplink, &answer);
            assert_eq!(verdict, NEXT);
            back.check();
            assert_eq!((back.src(), back.dst()), (p.outside, packet.src()));
            assert_eq!(back.ports(), packet.answer().ports());
        }
        ports.sort_unstable();
        let all = ports.len();
        ports.dedup();
        assert_eq!(ports.len(), all, "no two connections share a port");
        let unset = Packet::udp(Ip::new(p.pod_a, p.outside), 40_002, 53, false);
        assert_eq!(run(sandbox, "skep_to_net", node.uplink, &unset).1.udp_checksum(), 0);
    });
}

/// The metadata service of clouds has such an address, and only answers the machine itself.
#[test]
fn link_local_destinations_get_snat() {
    sandboxed(|sandbox| {
        let (node, p) = (Node::new(sandbox), &V4);
        let cloud = IpAddr::from([169, 254, 169, 254]);
        let request = Packet::tcp(Ip::new(p.pod_a, cloud), 40_000, 80, 0x02);
        assert_eq!(run(sandbox, "skep_from_pod", node.a, &request), (NEXT, request.clone()));
        let sent = run(sandbox, "skep_to_net", node.uplink, &request).1;
        assert_eq!((sent.src(), sent.dst()), (p.node, cloud));
        sent.check();
        let answer = run(sandbox, "skep_from_net", node.uplink, &sent.answer()).1;
        assert_eq!((answer.src(), answer.dst(), answer.ports()), (cloud, p.pod_a, (80, 40_000)));
    });
}

#[test]
fn unrelated_packets_are_unchanged() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        for (what, packet) in [
            ("the host's own", Packet::tcp(Ip::new(p.node, p.outside), 40_000, 80, 0x02)),
            ("to a pod elsewhere", Packet::tcp(Ip::new(p.pod_a, p.elsewhere), 40_000, 80, 0x02)),
            ("multicast", Packet::udp(Ip::new(p.pod_a, p.multicast), 5353, 5353, true)),
            ("ARP", Packet::arp()),
            ("an answer to a ping", Packet::pong(Ip::new(p.pod_a, p.outside), 9)),
            ("another protocol", Packet::other(Ip::new(p.node, p.outside), 47)),
        ] {
            assert_eq!(run(sandbox, "skep_to_net", node.uplink, &packet), (NEXT, packet), "{what}");
        }
        for (what, packet) in [
            ("to the host", Packet::tcp(Ip::new(p.outside, p.node), 443, 22, 0x02)),
            ("to a port without a connection", Packet::tcp(Ip::new(p.outside, p.node), 443, 61_500, 0x10)),
            ("between other machines", Packet::tcp(Ip::new(p.outside, p.neighbor), 443, 61_500, 0x10)),
            ("ARP", Packet::arp()),
            ("from a pod elsewhere", Packet::tcp(Ip::new(p.elsewhere, p.pod_a), 40_000, 80, 0x02)),
        ] {
            assert_eq!(run(sandbox, "skep_from_net", node.uplink, &packet), (NEXT, packet), "{what}");
        }
        assert!(node.drops().is_empty());
    });
}

#[test]
fn a_protocol_without_ports_leaves_only_where_it_needs_no_snat() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let packet = Packet::other(Ip::new(p.pod_a, p.outside), 47);
        assert_eq!(run(sandbox, "skep_to_net", node.uplink, &packet).0, DROP);
        assert_eq!(node.drops(), [(DropReason::NoPorts, false, 1)]);
        node.dataplane.sync_no_snat(&[skep_dataplane::Network { addr: p.outside, prefix: p.bits }]).unwrap();
        assert_eq!(run(sandbox, "skep_to_net", node.uplink, &packet), (NEXT, packet));
    });
}

#[test]
fn pods_in_an_added_range_get_snat_only_to_the_outside() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let network = |addr: &str, prefix| skep_dataplane::Network { addr: addr.parse().unwrap(), prefix };
        let added: IpAddr = if p.node.is_ipv4() { "10.130.0.5" } else { "fd00:99:0:2::5" }.parse().unwrap();
        let source = |from, to, port| {
            run(sandbox, "skep_to_net", node.uplink, &Packet::tcp(Ip::new(from, to), port, 80, 0x02)).1.src()
        };
        node.dataplane.sync_pod_ranges(&[network("10.128.0.0", 11), network("fd00:99::", 48)]).unwrap();
        assert_eq!((source(p.pod_a, added, 40_000), source(added, p.pod_a, 40_000)), (p.pod_a, added));
        assert_eq!((source(p.pod_a, p.outside, 40_000), source(added, p.outside, 40_000)), (p.node, p.node));
        node.dataplane.sync_pod_ranges(&[network("10.160.0.0", 11)]).unwrap();
        assert_eq!(source(p.pod_a, added, 40_001), p.node, "the range was removed");
    });
}

#[test]
fn new_connections_to_exempt_networks_get_no_snat() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let source = |to, port| {
            run(sandbox, "skep_to_net", node.uplink, &Packet::tcp(Ip::new(p.pod_a, to), port, 80, 0x02))
                .1
                .src()
        };
        assert_eq!(source(p.outside, 40_000), p.node);
        let prefix = if p.outside.is_ipv4() { 32 } else { 128 };
        node.dataplane.sync_no_snat(&[skep_dataplane::Network { addr: p.outside, prefix }]).unwrap();
        assert_eq!((source(p.outside, 40_001), source(p.neighbor, 40_001)), (p.pod_a, p.node));
        assert_eq!(source(p.outside, 40_000), p.node, "the connection was open");
        node.dataplane.sync_no_snat(&[]).unwrap();
        assert_eq!(source(p.outside, 40_002), p.node);
    });
}

#[test]
fn direct_connections_to_pods_get_no_snat() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let syn = Packet::tcp(Ip::new(p.outside, p.pod_a), 50_000, 80, 0x02);
        assert_eq!(run(sandbox, "skep_from_net", node.uplink, &syn), (NEXT, syn.clone()));
        let answer = syn.answer();
        assert_eq!(run(sandbox, "skep_to_net", node.uplink, &answer), (NEXT, answer));
        let own = Packet::tcp(Ip::new(p.pod_a, p.outside), 80, 50_001, 0x02);
        assert_eq!(run(sandbox, "skep_to_net", node.uplink, &own).1.src(), p.node);
    });
}

#[test]
fn fragments_are_translated_like_the_first() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let first = Packet::udp(Ip { frag: 0x2000, id: 7, ..Ip::new(p.pod_a, p.outside) }, 40_000, 53, false);
        let later = Packet::fragment(Ip { frag: 3, id: 7, ..Ip::new(p.pod_a, p.outside) }, 17);
        let sent = run(sandbox, "skep_to_net", node.uplink, &first).1;
        assert_eq!(sent.src(), p.node);
        let out = run(sandbox, "skep_to_net", node.uplink, &later).1;
        assert_eq!((out.src(), out.payload()), (p.node, later.payload()));
        out.check_ip();
        let (_, port) = sent.answer().ports();
        let first = Packet::udp(Ip { frag: 0x2000, id: 9, ..Ip::new(p.outside, p.node) }, 53, port, false);
        let later = Packet::fragment(Ip { frag: 3, id: 9, ..Ip::new(p.outside, p.node) }, 17);
        assert_eq!(
            run(sandbox, "skep_from_net", node.uplink, &later),
            (DROP, later.clone()),
            "held until the first one arrives"
        );
        assert_eq!(run(sandbox, "skep_from_net", node.uplink, &first).1.dst(), p.pod_a);
        let back = run(sandbox, "skep_from_net", node.uplink, &later).1;
        assert_eq!((back.dst(), back.payload()), (p.pod_a, later.payload()));
        back.check_ip();
    });
}

#[test]
fn icmp_errors_reach_the_pod_behind_snat() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let packet = Packet::udp(Ip::new(p.pod_a, p.outside), 40_000, 53, true);
        let sent = run(sandbox, "skep_to_net", node.uplink, &packet).1;
        let error = Packet::icmp_error(Ip::new(p.router, p.node), IcmpError::TooBig, &sent);
        let (verdict, out) = run(sandbox, "skep_from_net", node.uplink, &error);
        assert_eq!((verdict, out.src(), out.dst()), (NEXT, p.router, p.pod_a));
        out.check();
        let quoted = out.quoted();
        assert_eq!((quoted.src(), quoted.dst(), quoted.ports()), (p.pod_a, p.outside, packet.ports()));
        quoted.check_ip();
        let stranger = Packet::udp(Ip::new(p.node, p.outside), 61_999, 9, true);
        let error = Packet::icmp_error(Ip::new(p.router, p.node), IcmpError::TooBig, &stranger);
        assert_eq!(run(sandbox, "skep_from_net", node.uplink, &error), (NEXT, error));
    });
}

/// TCP headers that are too short, at every length: none creates a conntrack entry.
#[test]
fn truncated_tcp_headers_are_not_tracked() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        node.dataplane.sync_services(&service(p, &[p.pod_b])).unwrap();
        for length in 0..20 {
            let short = |src, dst| {
                let mut packet = Packet::tcp(Ip::new(src, dst), 40_000, 80, 0x02);
                packet.0.truncate(packet.l4() + length);
                packet
            };
            let out = short(p.pod_a, p.outside);
            assert_eq!(run(sandbox, "skep_to_net", node.uplink, &out).0, DROP, "{length} bytes");
            let to_service = short(p.pod_a, p.vip);
            assert_eq!(run(sandbox, "skep_from_pod", node.a, &to_service).0, DROP, "{length} bytes");
            // Not to a Service: the program passes it, and the network stack refuses it.
            let to_pod = short(p.outside, p.pod_a);
            assert_eq!(run(sandbox, "skep_from_net", node.uplink, &to_pod), (NEXT, to_pod), "{length} bytes");
        }
        assert_eq!(node.drops(), [(DropReason::Malformed, false, 20)]);
        assert_eq!(connections(sandbox).keys().count(), 0);
    });
}

#[test]
fn drops_are_counted_by_reason() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let mut short = Packet::tcp(Ip::new(p.pod_a, p.outside), 40_000, 80, 0x02);
        short.0.truncate(short.l4() + 6);
        assert_eq!(run(sandbox, "skep_to_net", node.uplink, &short).0, DROP);
        assert_eq!(node.drops(), [(DropReason::Malformed, false, 1)]);
        set_snat_ports(sandbox, &(61_000..=61_000)); // the second connection to the same destination gets no port
        let one = Packet::tcp(Ip::new(p.pod_a, p.outside), 40_000, 80, 0x02);
        let two = Packet::tcp(Ip::new(p.pod_a, p.outside), 40_001, 80, 0x02);
        let elsewhere = Packet::tcp(Ip::new(p.pod_a, p.outside), 40_001, 81, 0x02);
        assert_eq!(run(sandbox, "skep_to_net", node.uplink, &one).1.ports().0, 61_000);
        assert_eq!(run(sandbox, "skep_to_net", node.uplink, &two).0, DROP);
        assert_eq!(run(sandbox, "skep_to_net", node.uplink, &elsewhere).1.ports().0, 61_000);
        assert!(node.drops().contains(&(DropReason::NoPort, false, 1)), "{:?}", node.drops());
    });
}

#[test]
fn pod_attachments_are_adopted_and_removed() {
    sandboxed(|sandbox| {
        let p = &V4;
        let Node { dataplane, a, b, far: _far, .. } = Node::new(sandbox);
        assert!(
            dataplane.attach_pod(&pod(a, &[V4.pod_a, V6.pod_a], "a")).unwrap(),
            "the second call finds the programs attached"
        );
        run(sandbox, "skep_to_pod", a, &Packet::arp());
        drop(dataplane);
        let config = Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() };
        let dataplane = Dataplane::open(config).unwrap();
        let opened = dataplane.opened();
        assert_eq!((opened.links_adopted, opened.links_created), (12, 0));
        let listed = dataplane.list_attached().unwrap();
        assert_eq!(
            listed.iter().map(|p| (p.pod.ifindex, p.attached)).collect::<Vec<_>>(),
            [(a, true), (b, true)]
        );
        assert_eq!(listed[0].pod, pod(a, &[V4.pod_a, V6.pod_a], "a"));
        assert_eq!(traffic(&dataplane.counters().unwrap(), a).0, 1, "counters continue");
        let status = dataplane.status().unwrap();
        let points =
            |name: &str| status.programs.iter().find(|p| p.name == name).unwrap().attach_points.clone();
        let how =
            if KernelVersion::current().unwrap() < KernelVersion::new(6, 6, 0) { "clsact" } else { "tcx" };
        assert_eq!(points("skep_from_pod"), ["vetha", "vethb"].map(|name| format!("{name} ingress ({how})")));
        assert_eq!(points("skep_to_net"), [format!("uplink egress ({how})")]);
        assert!(dataplane.kernel_map_bytes().unwrap() > 0);
        println!("maps: {} KiB", dataplane.kernel_map_bytes().unwrap() / 1024);
        // The address moves to another pod, and stays there when the old one is detached.
        dataplane.attach_pod(&pod(b, &[p.pod_a], "b")).unwrap();
        assert!(dataplane.detach_pod(a).unwrap());
        let to_a = Packet::tcp(Ip::new(p.outside, p.pod_a), 1, 2, 2);
        assert_eq!(run(sandbox, "skep_from_pod", 1, &to_a).0, REDIRECT);
        assert!(!dataplane.detach_pod(a).unwrap());
        assert_eq!(dataplane.list_attached().unwrap().len(), 1);
        assert!(dataplane.attach_pod(&pod(4_000_000, &[p.pod_b], "c")).is_err());
        assert_eq!(dataplane.list_attached().unwrap().len(), 1);
    });
}

/// A Service on port 80 of [`Plan::vip`] with these backends on port 8080, for TCP, UDP and SCTP.
fn service(p: &Plan, backends: &[IpAddr]) -> ServiceView {
    let endpoint = |addr: &IpAddr| Endpoint::ready(*addr, 8080, true);
    let port = |protocol| PortSpec {
        name: format!("{protocol:?}"),
        protocol,
        port: 80,
        node_port: None,
        endpoints: backends.iter().map(endpoint).collect(),
    };
    ServiceView::from_iter([ServiceSpec {
        namespace: "default".into(),
        name: "web".into(),
        cluster_ips: vec![p.vip],
        ports: [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].map(port).to_vec(),
        ..ServiceSpec::default()
    }])
}

#[test]
fn packets_without_socket_hook_get_dnat() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        node.dataplane.sync_services(&service(p, &[p.pod_b])).unwrap();
        for packet in [
            Packet::tcp(Ip::new(p.pod_a, p.vip), 40_000, 80, 0x02),
            Packet::sctp(Ip::new(p.pod_a, p.vip), 40_000, 80, 1, 16),
            Packet::udp(Ip::new(p.pod_a, p.vip), 40_000, 80, true),
            Packet::udp(Ip::new(p.pod_a, p.vip), 40_001, 80, false),
        ] {
            let (verdict, out) = run(sandbox, "skep_from_pod", node.a, &packet);
            assert_eq!((verdict, out.src(), out.dst()), (REDIRECT, p.pod_a, p.pod_b));
            assert_eq!(out.ports(), (packet.ports().0, 8080));
            out.check();
            // The reply, redirected from a pod on this node, and through the network stack from elsewhere.
            for (program, ifindex, expected) in
                [("skep_from_pod", node.b, REDIRECT), ("skep_to_pod", node.a, NEXT)]
            {
                let (verdict, back) = run(sandbox, program, ifindex, &out.answer());
                assert_eq!((verdict, back.src(), back.dst()), (expected, p.vip, p.pod_a), "{program}");
                assert_eq!(back.ports(), packet.answer().ports());
                back.check();
            }
        }
        let plain = Packet::tcp(Ip::new(p.pod_b, p.pod_a), 1234, 40_000, 0x10);
        assert_eq!(run(sandbox, "skep_from_pod", node.b, &plain).1, plain, "not a reply from a Service");
    });
}

#[test]
fn an_uplink_leaves_connections_to_a_cluster_ip_alone_that_began_without_the_programs() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        node.dataplane.sync_services(&service(p, &[p.pod_b])).unwrap();
        let tcp = |flags| Packet::tcp(Ip::new(p.elsewhere, p.vip), 40_000, 80, flags);
        let receive = |flags| run(sandbox, "skep_from_net", node.uplink, &tcp(flags));
        assert_eq!(receive(0x10), (NEXT, tcp(0x10)));
        assert_eq!([receive(0x02).1.dst(), receive(0x10).1.dst()], [p.pod_b; 2]);
    });
}

#[test]
fn other_ports_and_pings_of_a_cluster_ip_are_refused() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let ip = Ip::new(p.pod_a, p.vip);
        let syn = Packet::tcp(ip, 40_000, 81, 0x02);
        let others = [Packet::udp(ip, 40_000, 81, true), Packet::ping(ip, 7)];
        let send = |packet: &Packet| run(sandbox, "skep_from_pod", node.a, packet);
        let assert_passes = |why: &str| {
            for packet in [&syn].into_iter().chain(&others) {
                assert_eq!(send(packet), (NEXT, packet.clone()), "{why}");
            }
        };
        assert_passes("the Service may be new");
        node.dataplane.sync_services(&service(p, &[p.pod_b])).unwrap();
        let (verdict, reset) = send(&syn);
        assert_eq!(
            (verdict, reset.src(), reset.ports(), reset.flags()),
            (REDIRECT, p.vip, (81, 40_000), 0x14)
        );
        for packet in &others {
            let (verdict, out) = send(packet);
            let refusal = Packet::icmp_error(Ip::new(p.vip, p.pod_a), IcmpError::PortClosed, packet);
            assert_eq!((verdict, out.src(), out.icmp_type()), (REDIRECT, p.vip, refusal.icmp_type()));
            assert_eq!((out.dst(), out.quoted().ports()), (p.pod_a, packet.ports()));
            out.check();
        }
        assert_eq!(node.drops_of(node.a), [DropReason::NoBackend]);
        assert_eq!(send(&Packet::tcp(ip, 40_000, 80, 0x02)).1.dst(), p.pod_b);
        node.dataplane.sync_services(&ServiceView::default()).unwrap();
        assert_passes("the Service was removed");
    });
}

#[test]
fn connections_survive_removal_of_the_endpoint() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        node.dataplane.sync_services(&service(p, &[p.pod_b])).unwrap();
        let to = |packet: Packet| run(sandbox, "skep_from_pod", node.a, &packet).1.dst();
        let tcp = |flags| Packet::tcp(Ip::new(p.pod_a, p.vip), 40_000, 80, flags);
        let udp = || Packet::udp(Ip::new(p.pod_a, p.vip), 40_000, 80, true);
        assert_eq!((to(tcp(0x02)), to(udp())), (p.pod_b, p.pod_b));
        node.dataplane.sync_services(&service(p, &[p.elsewhere])).unwrap();
        assert_eq!(to(tcp(0x10)), p.pod_b, "established connections keep the backend");
        assert_eq!(to(udp()), p.elsewhere, "a datagram goes to a current endpoint");
        assert_eq!(to(tcp(0x02)), p.elsewhere, "so does a new connection with the same ports");
        node.dataplane.sync_services(&service(p, &[])).unwrap();
        let new = Packet::tcp(Ip::new(p.pod_a, p.vip), 41_000, 80, 0x02);
        let (verdict, out) = run(sandbox, "skep_from_pod", node.a, &new);
        assert_eq!((verdict, out.src(), out.ports(), out.flags()), (REDIRECT, p.vip, (80, 41_000), 0x14));
        assert_eq!(node.drops_of(node.a), [DropReason::NoBackend]);
    });
}

#[test]
fn fragments_to_services_are_translated_like_the_first() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        node.dataplane.sync_services(&service(p, &[p.pod_b])).unwrap();
        let first = Packet::udp(Ip { frag: 0x2000, id: 7, ..Ip::new(p.pod_a, p.vip) }, 40_000, 80, false);
        let later = Packet::fragment(Ip { frag: 3, id: 7, ..Ip::new(p.pod_a, p.vip) }, 17);
        assert_eq!(run(sandbox, "skep_from_pod", node.a, &first).1.dst(), p.pod_b);
        let (verdict, out) = run(sandbox, "skep_from_pod", node.a, &later);
        assert_eq!((verdict, out.dst(), out.payload()), (REDIRECT, p.pod_b, later.payload()));
        out.check_ip();
        let first = Packet::udp(Ip { frag: 0x2000, id: 8, ..Ip::new(p.pod_b, p.pod_a) }, 8080, 40_000, false);
        let later = Packet::fragment(Ip { frag: 3, id: 8, ..Ip::new(p.pod_b, p.pod_a) }, 17);
        assert_eq!(run(sandbox, "skep_from_pod", node.b, &first).1.src(), p.vip);
        let out = run(sandbox, "skep_from_pod", node.b, &later).1;
        assert_eq!(out.src(), p.vip);
        out.check_ip();
    });
}
