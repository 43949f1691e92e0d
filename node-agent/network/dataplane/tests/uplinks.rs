//! Real packets over several interfaces of a node, VLANs on one of them, and a host whose firewall drops forwarded
//! packets.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::process::Command;

use common::node::{DROP, NEXT, REDIRECT, run};
use common::packet::{Ip, Packet};
use common::policies::drops;
use common::world::{NODE_PORT, Node, Plan, V4, WAIT, ask, both, far_pod, node, service, tcp_server};
use common::{Netns, preloaded, wire};
use nix::sys::socket::{MsgFlags, recv, send};
use rtnetlink::packet_route::route::RouteIpTunnel;
use rtnetlink::{LinkMessageBuilder, LinkVxlan, RouteMessageBuilder};
use skep_dataplane::Forwarding;
use skep_dataplane::{
    Config, Dataplane, DropReason, Protocol, TcMode, Tunnel, TunnelSenders, Uplinks, uplinks_from_pins,
};
use skep_firewall::{Machine, Rules};
use skep_testing::{skip, wait};

/// The node's address on a second network, and that of another machine there.
pub(crate) fn second(p: &Plan) -> [IpAddr; 2] {
    let addresses =
        if p.node.is_ipv4() { ["203.0.113.10", "203.0.113.1"] } else { ["2001:db8:3::10", "2001:db8:3::1"] };
    addresses.map(|ip| ip.parse().unwrap())
}

/// Adds an interface to the node, with a network behind it.
pub(crate) fn add_second_uplink(p: &'static Plan) -> Netns {
    let (there, [own, peer]) = (Netns::new(), second(p));
    wire::address(wire::veth("second", &there), own, p.prefix);
    there.run(move || wire::address(wire::index("eth0"), peer, p.prefix));
    there
}

pub(crate) fn both_uplinks() -> Uplinks {
    let [first, second] = ["uplink", "second"].map(wire::uplinks);
    Uplinks { all: [first.all, second.all].concat(), main: first.main }
}

fn attach_points(node: &Node) -> Vec<String> {
    let programs = node.dataplane.status().unwrap().programs;
    programs.into_iter().find(|program| program.name == "skep_to_net").unwrap().attach_points
}

#[test]
fn every_uplink_has_snat_and_node_ports() {
    both(|sandbox, p| {
        let (node, [own, peer]) = (node(sandbox, p, TcMode::Probe), second(p));
        far_pod(&node, p);
        for _recreated in 0..2 {
            let there = add_second_uplink(p);
            node.dataplane.sync_uplinks(&both_uplinks()).unwrap();
            node.dataplane.sync_addresses().unwrap();
            assert_eq!(attach_points(&node).len(), 2);
            let server = there.spawn(move || tcp_server(peer, 443, 1)).join().unwrap();
            assert_eq!(node.pods[0].run(move || ask((peer, 443).into(), 3000)), format!("{own} 3000"));
            server.join().unwrap();
            // A pod of the node sees the client; one behind the other interface sees the node's address there.
            for (pod, place, seen) in [(p.pods[0], &node.pods[0], peer), (p.far_pod, &node.world, p.node)] {
                node.dataplane.sync_services(&service(p, Protocol::Tcp, &[pod])).unwrap();
                let server = place.spawn(move || tcp_server(pod, 8080, 1)).join().unwrap();
                assert_eq!(there.run(move || ask((own, NODE_PORT).into(), 3000)), format!("{seen} 3000"));
                server.join().unwrap();
            }
            let index = wire::index("second");
            wire::netlink(async |h| h.link().del(index).execute().await);
        }
        node.dataplane.sync_uplinks(&wire::uplinks("uplink")).unwrap();
        assert_eq!(attach_points(&node).len(), 1);
    });
}

#[test]
fn uplinks_are_kept_for_the_next_agent() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        let _there = add_second_uplink(p);
        node.dataplane.sync_uplinks(&both_uplinks()).unwrap();
        let known = uplinks_from_pins(&sandbox.dir, "test", "n1.example.org").unwrap();
        assert_eq!(known, both_uplinks().all);
        assert_eq!(uplinks_from_pins(&sandbox.dir, "test", "another").unwrap(), []);
    });
}

#[test]
fn filters_of_an_earlier_agent_get_no_links_beside_them() {
    preloaded(|sandbox| {
        let earlier = node(sandbox, &V4, TcMode::Clsact);
        drop(earlier.dataplane);
        let dataplane =
            Dataplane::open(Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() }).unwrap();
        assert_eq!(attach_points(&Node { dataplane, ..earlier }), ["uplink egress (clsact)"]);
    });
}

#[test]
fn vlan_packets_are_left_to_the_vlan_interface() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        // Connections are refused.
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[])).unwrap();
        node.world.run(move || {
            wire::keep_order();
            let socket = wire::frames("eth0");
            let mut tagged = Packet::tcp(Ip::new(p.world, p.node), 50_001, NODE_PORT, 0x02);
            tagged.0.splice(12..12, [0x81, 0, 0, 5]);
            let untagged = Packet::tcp(Ip::new(p.world, p.node), 50_002, NODE_PORT, 0x02);
            for packet in [&tagged, &untagged] {
                assert_eq!(send(socket.as_raw_fd(), &packet.0, MsgFlags::empty()).unwrap(), packet.0.len());
            }
            let mut buffer = [0; 2000];
            let refused = loop {
                let len = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty()).unwrap();
                let packet = Packet(buffer[..len].to_vec());
                let is_ip = matches!(buffer[12..14], [0x08, 0x00] | [0x86, 0xdd]);
                if is_ip && packet.protocol() == 6 && packet.src() == p.node {
                    break packet.ports().1;
                }
            };
            assert_eq!(refused, 50_002);
        });
    });
}

/// Makes the host reject forwarded packets; false if the test is skipped because no tool can add rules.
pub(crate) fn refuse_forwarded() -> bool {
    let refuse = |program: &str| Command::new(program).args(["-A", "FORWARD", "-j", "REJECT"]).status();
    let done =
        ["iptables", "ip6tables"].iter().all(|program| refuse(program).is_ok_and(|status| status.success()));
    !skip::unless(done, "iptables and ip6tables that can add filter rules")
}

#[test]
fn traffic_bypasses_netfilter_forward_rules() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        far_pod(&node, p);
        if !refuse_forwarded() {
            return;
        }
        let machine = Machine {
            uplink: "uplink",
            address: [192, 0, 2, 10].into(),
            pods: "10.244.0.0/16".parse().unwrap(),
            from_pods: &[],
            from_machines: &[],
        };
        let complaint = Rules::read().explain_drop(&machine.forwarded()[0]).unwrap();
        assert!(complaint.contains("-j REJECT") && complaint.contains("chain FORWARD"), "{complaint}");

        node.dataplane.set_forwarding(Forwarding::Kernel).unwrap();
        let server = node.world.spawn(move || tcp_server(p.world, 443, 1)).join().unwrap();
        let refused =
            node.pods[0].run(move || TcpStream::connect_timeout(&(p.world, 443).into(), WAIT.unwrap()));
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionRefused);
        node.dataplane.set_forwarding(Forwarding::Bypass).unwrap();
        let bulk = 300_000;
        assert_eq!(node.pods[0].run(move || ask((p.world, 443).into(), bulk)), format!("{} {bulk}", p.node));
        server.join().unwrap();
        // A NodePort, with a pod on this node and one elsewhere.
        for (pod, place, seen) in [(p.pods[0], &node.pods[0], p.world), (p.far_pod, &node.world, p.node)] {
            node.dataplane.sync_services(&service(p, Protocol::Tcp, &[pod])).unwrap();
            let server = place.spawn(move || tcp_server(pod, 8080, 1)).join().unwrap();
            assert_eq!(
                node.world.run(move || ask((p.node, NODE_PORT).into(), bulk)),
                format!("{seen} {bulk}")
            );
            server.join().unwrap();
        }
        // A pod elsewhere and one on this node, by their own addresses.
        let server = node.world.spawn(move || tcp_server(p.far_pod, 80, 1)).join().unwrap();
        assert_eq!(
            node.pods[0].run(move || ask((p.far_pod, 80).into(), bulk)),
            format!("{} {bulk}", p.pods[0])
        );
        server.join().unwrap();
        // A pod whose interface has a rate limit.
        node.dataplane.set_rate_limited(node.veths[1], true).unwrap();
        let server = node.pods[1].spawn(move || tcp_server(p.pods[1], 80, 1)).join().unwrap();
        assert_eq!(
            node.pods[0].run(move || ask((p.pods[1], 80).into(), bulk)),
            format!("{} {bulk}", p.pods[0])
        );
        server.join().unwrap();
        // Fragmented datagrams.
        let echo = node.world.run(move || UdpSocket::bind((p.world, 53)).unwrap());
        let echo = std::thread::spawn(move || {
            let mut buffer = [0; 5000];
            let (n, from) = echo.recv_from(&mut buffer).unwrap();
            echo.send_to(&buffer[..n], from).unwrap();
        });
        node.pods[0].run(move || {
            let socket = UdpSocket::bind((p.pods[0], 0)).unwrap();
            socket.set_read_timeout(WAIT).unwrap();
            socket.send_to(&[7; 4000], (p.world, 53)).unwrap();
            assert_eq!(socket.recv(&mut [0; 5000]).unwrap(), 4000);
        });
        echo.join().unwrap();
    });
}

/// Creates this node's VXLAN interface to another node, with an address and the route to `pods` there.
fn add_tunnel(own: IpAddr, [node, peer]: [Ipv4Addr; 2], pods: (IpAddr, u8)) -> u32 {
    let hardware = |node: Ipv4Addr| [&[2, 0x53], &node.octets()[..]].concat().try_into().unwrap();
    let (own_hardware, peer_hardware): ([u8; 6], [u8; 6]) = (hardware(node), hardware(peer));
    let link =
        LinkMessageBuilder::<LinkVxlan>::new("tunnel").collect_metadata(true).learning(false).port(4789);
    let link = link.address(own_hardware.to_vec()).mtu(1450).build();
    wire::netlink(async |h| h.link().add(link).execute().await);
    let index = wire::index("tunnel");
    wire::up(index);
    wire::address(index, own, if own.is_ipv4() { 32 } else { 128 });
    let hop: IpAddr = match own {
        IpAddr::V4(_) => peer.into(),
        IpAddr::V6(_) => Ipv6Addr::from_bits(0xfe80 << 112 | u128::from(peer.to_bits())).into(),
    };
    wire::neighbor(index, hop, peer_hardware);
    let route = RouteMessageBuilder::<IpAddr>::new().destination_prefix(pods.0, pods.1).unwrap();
    let route = route.output_interface(index).gateway(hop).unwrap().onlink();
    let key = vec![RouteIpTunnel::Id(83), RouteIpTunnel::Destination(peer), RouteIpTunnel::Ttl(64)];
    wire::netlink(async |h| h.route().add(route.encap_ip(key).build()).execute().await);
    index
}

/// Makes the external machine act as another node behind the tunnel, with [`Plan::far_pod`]. Returns its address in the tunnel.
pub(crate) fn connect_by_tunnel(node: &Node, p: &'static Plan) -> IpAddr {
    let addresses = if p.node.is_ipv4() {
        ["10.244.0.1", "10.244.9.1", "10.244.9.0"]
    } else {
        ["fd00:10:244::1", "fd00:10:244:9::1", "fd00:10:244:9::"]
    };
    let [own, far, far_pods] = addresses.map(|ip| ip.parse::<IpAddr>().unwrap());
    let outer = |ip: IpAddr| if let IpAddr::V4(ip) = ip { ip } else { panic!("{ip}") };
    node.world.run(move || {
        if !p.world.is_ipv4() {
            wire::address(wire::index("eth0"), V4.world, V4.prefix);
        }
        wire::address(1, p.far_pod, p.bits);
        add_tunnel(far, [V4.world, V4.node].map(outer), p.pods_net);
    });
    let ifindex = add_tunnel(own, [V4.node, V4.world].map(outer), (far_pods, p.pods_net.1));
    node.dataplane.sync_tunnel(&Tunnel { ifindex, addresses: vec![own] }).unwrap();
    far
}

#[test]
fn bypass_uses_the_tunnel_up_to_its_mtu() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        if !refuse_forwarded() {
            return;
        }
        let far = connect_by_tunnel(&node, p);
        node.dataplane.set_forwarding(Forwarding::Bypass).unwrap();
        let bulk = 300_000;
        let server = node.world.spawn(move || tcp_server(p.far_pod, 80, 1)).join().unwrap();
        assert_eq!(
            node.pods[0].run(move || ask((p.far_pod, 80).into(), bulk)),
            format!("{} {bulk}", p.pods[0])
        );
        server.join().unwrap();
        let server = node.pods[1].spawn(move || tcp_server(p.pods[1], 80, 1)).join().unwrap();
        assert_eq!(node.world.run(move || ask((p.pods[1], 80).into(), bulk)), format!("{far} {bulk}"));
        server.join().unwrap();
        // For a longer packet, the network stack tells the pod the MTU of the route.
        for (len, verdict) in [(1450, REDIRECT), (1451, NEXT)] {
            let len = len - if p.node.is_ipv4() { 20 } else { 40 };
            let head = [40_000, 53, len, 0].map(u16::to_be_bytes).concat();
            let datagram = [&head[..], &vec![7; usize::from(len) - 8]].concat();
            let packet = Packet::with_extensions(Ip::new(p.pods[0], p.far_pod), &[], 17, &datagram).seal(6);
            assert_eq!(run(sandbox, "skep_from_pod", node.veths[0], &packet).0, verdict, "{len}");
        }
    });
}

#[test]
fn syns_of_clients_outside_get_the_mss_of_the_tunnel() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        connect_by_tunnel(&node, p);
        let (tunnel, fits) = (wire::index("tunnel"), if p.node.is_ipv4() { 1410 } else { 1390 });
        let segment = |ip, (sport, dport), flags, offset, mss: u16| {
            let mut l4 = common::packet::segment(sport, dport, flags);
            l4[12] = offset;
            l4[20..].copy_from_slice(&[[2, 4], mss.to_be_bytes()].concat());
            Packet::with_extensions(ip, &[], 6, &l4).seal(16)
        };
        let pass = |program, packet: Packet| {
            let passed = run(sandbox, program, tunnel, &packet).1;
            passed.check();
            (u16::from_be_bytes(*passed.payload().last_chunk().unwrap()), passed)
        };
        // The last two have data that looks like the option, and an option without a SYN.
        for (syn, offset, offered, expected) in [
            (2, 0x60, 1460, fits),
            (2, 0x60, 65535, fits),
            (2, 0x60, 1200, 1200),
            (2, 0x50, 1460, 1460),
            (0, 0x60, 1460, 1460),
        ] {
            let request = segment(Ip::new(p.world, p.far_pod), (40_000, 80), syn, offset, offered);
            let (mss, sent) = pass("skep_to_tunnel", request);
            assert_eq!(mss, expected);
            let reply =
                segment(Ip::new(p.far_pod, sent.src()), (80, sent.ports().0), syn | 0x10, offset, offered);
            let (mss, received) = pass("skep_from_tunnel", reply);
            assert_eq!((mss, received.dst()), (expected, p.world));
        }
    });
}

#[test]
fn with_encryption_no_packet_of_a_remote_pod_passes_an_uplink() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        let uplink = wire::index("uplink");
        let passes = |program, from, to| {
            run(sandbox, program, uplink, &Packet::udp(Ip::new(from, to), 40_000, 53, true)).0 != DROP
        };
        let of_pods = || {
            [
                passes("skep_from_net", p.far_pod, p.pods[0]),
                passes("skep_from_net", p.far_pod, p.node),
                passes("skep_to_net", p.pods[0], p.far_pod),
                passes("skep_to_net", p.node, p.far_pod),
            ]
        };
        assert_eq!(of_pods(), [true; 4]);
        node.dataplane.require_encryption(true).unwrap();
        drop(node.dataplane);
        let next = Dataplane::open(Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() }).unwrap();
        assert_eq!(of_pods(), [false; 4], "also with the next agent");
        assert_eq!(drops(&next, DropReason::Unencrypted), 4);
        assert!(passes("skep_from_net", p.world, p.node) && passes("skep_to_net", p.pods[0], p.world));
        next.require_encryption(false).unwrap();
        assert_eq!(of_pods(), [true; 4]);
    });
}

#[test]
fn only_permitted_senders_reach_pods_through_the_tunnel() {
    preloaded(|sandbox| {
        let (p, node) = (&V4, node(sandbox, &V4, TcMode::Probe));
        let (own, outer) =
            (IpAddr::from([10, 244, 0, 1]), [10, 1].map(|last| Ipv4Addr::new(192, 0, 2, last)));
        let ifindex = add_tunnel(own, outer, (IpAddr::from([10, 244, 9, 0]), 24));
        node.dataplane.sync_tunnel(&Tunnel { ifindex, addresses: vec![own] }).unwrap();
        node.dataplane.sync_addresses().unwrap();
        let bind = |netns: &Netns, port: u16| {
            let socket = netns.run(move || UdpSocket::bind((p.any, port)).unwrap());
            socket.set_broadcast(true).and_then(|()| socket.set_read_timeout(WAIT)).unwrap();
            socket
        };
        let (pod, receiver, world) =
            (bind(&node.pods[0], 4789), bind(&node.pods[1], 53), bind(&node.world, 4789));
        let mut inner = Packet::udp(Ip::new(p.far_pod, p.pods[1]), 40_000, 53, true);
        inner.0[..6].copy_from_slice(&[2, 0x53, 192, 0, 2, 10]);
        let forged = [&[8, 0, 0, 0, 0, 0, 83, 0], &inner.0[..]].concat();
        let dropped = || drops(&node.dataplane, DropReason::TunnelSender);
        // Whether the datagram arrives at the socket, instead of being dropped.
        let arrives = |from: &UdpSocket, to: IpAddr, at: &UdpSocket| {
            let (before, mut has_arrived) = (dropped(), false);
            at.set_nonblocking(true).unwrap();
            from.send_to(&forged, (to, 4789)).unwrap();
            wait::blocking(&format!("the datagram to {to} arrives or is dropped"), || {
                has_arrived = at.recv(&mut [0; 100]).is_ok();
                has_arrived || dropped() > before
            });
            has_arrived
        };
        let of_node = [p.node, own, IpAddr::from([192, 0, 2, 255]), IpAddr::from([255; 4])];
        assert!(of_node.iter().all(|to| arrives(&pod, *to, &receiver)), "without a restriction");
        let other_pod = bind(&node.pods[1], 4789);
        for (senders, is_node, enters, leaves) in [
            (TunnelSenders::Any, false, true, true),
            (TunnelSenders::Any, true, true, false),
            (TunnelSenders::Nodes, false, false, false),
            (TunnelSenders::Nodes, true, true, false),
        ] {
            println!("{senders:?}; the other machine is a node: {is_node}");
            node.dataplane.restrict_tunnel(4789, senders).unwrap();
            node.dataplane.sync_nodes(&is_node.then_some(p.world).into_iter().collect()).unwrap();
            for to in of_node {
                assert!(!arrives(&pod, to, &receiver), "{to}");
            }
            assert_eq!(arrives(&world, p.node, &receiver), enters);
            assert_eq!(arrives(&pod, p.world, &world), leaves);
            assert!(arrives(&pod, p.pods[1], &other_pod), "pods may have tunnels of their own");
        }
        drop(node.dataplane);
        let _next = Dataplane::open(Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() }).unwrap();
        let outside = Packet::udp(Ip::new(p.pods[0], IpAddr::from([192, 0, 2, 7])), 40_000, 4789, true);
        assert_eq!(
            run(sandbox, "skep_from_pod", node.veths[0], &outside).0,
            DROP,
            "the next agent keeps the setting"
        );
    });
}
