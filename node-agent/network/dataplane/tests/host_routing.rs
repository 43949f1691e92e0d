//! Forwarding by the programs on a host without rules: real packets fare as they do when the kernel forwards them.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd as _, OwnedFd};

use common::node::traffic;
use common::packet::extension::{fragment, options};
use common::packet::{Ip, Packet};
use common::wire::forwarded;
use common::world::{
    FORWARDINGS, NODE_PORT, Node, Plan, WAIT, ask, both, far_pod, node, service, tcp_server,
};
use common::{Netns, wire};
use nix::sys::socket::{MsgFlags, recv, send};
use rtnetlink::LinkUnspec;
use skep_dataplane::{Forwarding, Protocol, TcMode};

use crate::udp::{Fragments, Peer};
use crate::uplinks::{connect_by_tunnel, second};

const BULK: usize = 300_000;
const UDP: u8 = 17;
/// The MAC address of the node's interfaces.
const NODE: [u8; 6] = [2, 0, 0, 0, 0, 1];

/// Sends [`BULK`] bytes to `to`, which must arrive at `at` from the address `seen`.
fn transfer(client: &Netns, to: SocketAddr, (server, at): (&Netns, SocketAddr), seen: IpAddr) {
    let server = server.run(move || tcp_server(at.ip(), at.port(), 1));
    assert_eq!(client.run(move || ask(to, BULK)), format!("{seen} {BULK}"));
    server.join().unwrap();
}

#[test]
fn kernel_forwards_no_packet_of_ordinary_connections() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        far_pod(&node, p);
        let at = |address: IpAddr, port: u16| SocketAddr::from((address, port));
        for forwarding in FORWARDINGS {
            node.dataplane.set_forwarding(forwarding).unwrap();
            assert_eq!(node.dataplane.forwarding().unwrap(), forwarding);
            let check = |what: &str, client: &Netns, to: SocketAddr, server, seen: IpAddr| {
                let before = forwarded();
                transfer(client, to, server, seen);
                let is_between_pods = seen == p.pods[0];
                let by_kernel = forwarding == Forwarding::Kernel
                    || forwarding == Forwarding::BetweenPods && !is_between_pods;
                assert_eq!(forwarded() > before, by_kernel, "{what}, {forwarding:?}");
            };
            let (pod, far) = ((&node.pods[0], at(p.pods[0], 8080)), (&node.world, at(p.far_pod, 8080)));
            check("to a pod of another node", pod.0, far.1, far, p.pods[0]);
            check("SNAT", pod.0, at(p.world, 443), (&node.world, at(p.world, 443)), p.node);
            for (backend, seen) in [(pod, p.world), (far, p.node)] {
                node.dataplane.sync_services(&service(p, Protocol::Tcp, &[backend.1.ip()])).unwrap();
                check("node port", &node.world, at(p.node, NODE_PORT), backend, seen);
            }
            check("DNAT of packets", pod.0, at(p.vip, 80), far, p.pods[0]);
        }
    });
}

#[test]
fn kernel_forwards_no_packet_through_the_tunnel() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        let far = connect_by_tunnel(&node, p);
        node.dataplane.set_forwarding(Forwarding::Ebpf).unwrap();
        let mtu = LinkUnspec::new_with_index(node.veths[0]).mtu(1450).build();
        wire::netlink(async |h| h.link().set(mtu).execute().await);
        let (pod, other) = (SocketAddr::from((p.pods[0], 80)), SocketAddr::from((p.far_pod, 80)));
        transfer(&node.pods[0], other, (&node.world, other), p.pods[0]);
        transfer(&node.world, pod, (&node.pods[0], pod), far);
        assert_eq!(forwarded(), 0);
    });
}

#[test]
fn packets_are_counted_once_and_pass_the_qdisc_of_a_rate_limit() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        far_pod(&node, p);
        let (far, pod) = (Peer::new(&node.world, p.far_pod, 0), Peer::new(&node.pods[0], p.pods[0], 53));
        let ask = || far.ask((p.pods[0], 53).into(), &pod, 1000, Fragments::ByKernel);
        // Bytes to the pod according to the programs, and those that the host's side of the veth pair has received for sending.
        let counted = || {
            let devices = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap();
            let row = devices.lines().find_map(|line| line.trim().strip_prefix("veth0:")).unwrap().to_owned();
            let sent: u64 = row.split_whitespace().nth(8).unwrap().parse().unwrap();
            [traffic(&node.dataplane.counters().unwrap(), node.veths[0]).1, sent]
        };
        node.dataplane.set_forwarding(Forwarding::Ebpf).unwrap();
        ask();
        for is_limited in [false, true] {
            node.dataplane.set_rate_limited(node.veths[0], is_limited).unwrap();
            let before = counted();
            ask();
            let after = counted();
            // Neighbor Discovery may add a few bytes.
            let datagrams = [0, 1].map(|of| (after[of] - before[of]) / 1000);
            assert_eq!(datagrams, [1, u64::from(is_limited)]);
        }
        assert_eq!(forwarded(), 0);
    });
}

#[test]
fn open_connections_survive_every_change_of_the_forwarding() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        far_pod(&node, p);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[p.pods[0]])).unwrap();
        let open = |client: &Netns, to: (IpAddr, u16), server: &Netns, at: (IpAddr, u16)| {
            let listener = server.run(move || TcpListener::bind(at).unwrap());
            [client.run(move || TcpStream::connect(to).unwrap()), listener.accept().unwrap().0]
        };
        let connections = [
            open(&node.pods[0], (p.far_pod, 80), &node.world, (p.far_pod, 80)),
            open(&node.pods[0], (p.world, 443), &node.world, (p.world, 443)),
            open(&node.world, (p.node, NODE_PORT), &node.pods[0], (p.pods[0], 8080)),
        ];
        for forwarding in FORWARDINGS.into_iter().flat_map(|from| FORWARDINGS.map(|to| [from, to])).flatten()
        {
            node.dataplane.set_forwarding(forwarding).unwrap();
            for (mut from, mut to) in connections.iter().flat_map(|[a, b]| [(a, b), (b, a)]) {
                to.set_read_timeout(WAIT).and_then(|()| from.write_all(b"?")).unwrap();
                to.read_exact(&mut [0]).unwrap_or_else(|error| panic!("{forwarding:?}: {error}"));
            }
        }
    });
}

/// A datagram to port 53 in several forms, each with its name.
fn forms(ip: Ip) -> Vec<(&'static str, Packet)> {
    let datagram = |ip: Ip, extensions: &[(u8, Vec<u8>)], len: u16| {
        let len = len - if ip.src.is_ipv4() { 20 } else { 40 };
        let header = [40_000, 53, len, 0].map(u16::to_be_bytes).concat();
        let bytes = [header, vec![7; usize::from(len) - 8]].concat();
        let mut packet = Packet::with_extensions(ip, extensions, UDP, &bytes).seal(6);
        packet.0[..6].copy_from_slice(&NODE);
        packet
    };
    let for_mac = |mac: [u8; 6]| Packet([&mac, &datagram(ip, &[], 100).0[6..]].concat());
    vec![
        ("plain", datagram(ip, &[], 100)),
        ("TTL 1", datagram(ip, &[], 100).with_hops(1)),
        ("TTL 2", datagram(ip, &[], 100).with_hops(2)),
        ("as long as the pod's MTU", datagram(ip, &[], 1400)),
        ("longer than the pod's MTU", datagram(ip, &[], 1401)),
        ("longer, and may be fragmented", datagram(Ip { frag: 0, ..ip }, &[], 1401)),
        ("longer than the uplink's MTU", datagram(ip, &[], 1451)),
        ("options", datagram(Ip { options: 1, ..ip }, &[options(0, 1)], 100)),
        ("first fragment", datagram(Ip { frag: 0x2000, ..ip }, &[fragment(0, true, 1)], 1024)),
        ("for another machine", for_mac([2, 0, 0, 0, 0, 2])),
        ("for all machines", for_mac([0xff; 6])),
    ]
}

/// What a socket has received from the node of UDP packets to port 53 and of ICMP errors, since the last call.
fn received(socket: &OwnedFd) -> Vec<String> {
    let (mut buffer, mut found) = ([0; 2000], Vec::new());
    while let Ok(len) = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
        let packet = Packet(buffer[..len].to_vec());
        if packet.0[6..12] != NODE || !matches!(packet.0[12..14], [0x08, 0x00] | [0x86, 0xdd]) {
            continue;
        }
        let what = match packet.protocol() {
            UDP if packet.ports().1 == 53 => "datagram".to_owned(),
            1 | 58 if packet.icmp_type()[0] < 128 => format!("ICMP {:?}", packet.icmp_type()),
            _ => continue,
        };
        packet.check_ip();
        found.push(format!(
            "{what}, {len} bytes from {} to {}, TTL {}",
            packet.src(),
            packet.dst(),
            packet.hops()
        ));
    }
    found
}

/// Gives the uplink the MTU 1450 and the first pod 1400, enables reverse path filtering, and lifts the limit on ICMP errors.
fn make_strict(node: &Node, p: &'static Plan) {
    let settings = [
        ("ipv4/conf/all/rp_filter", "1"),
        ("ipv4/conf/all/send_redirects", "0"),
        ("ipv4/conf/uplink/send_redirects", "0"),
        ("ipv4/icmp_ratemask", "0"),
        ("ipv6/icmp/ratemask", "\n"),
    ];
    for (name, value) in settings {
        std::fs::write(format!("/proc/sys/net/{name}"), value).unwrap();
    }
    for (ifindex, mtu) in [(wire::index("uplink"), 1450), (node.veths[0], 1400), (node.veths[1], 1500)] {
        let changed = LinkUnspec::new_with_index(ifindex).mtu(mtu).address(NODE.to_vec()).build();
        wire::netlink(async |h| h.link().set(changed).execute().await);
    }
    let mac = [2, 0, 0, 0, 0, 5];
    node.pods[0].run(move || wire::set_mac(wire::index("eth0"), mac));
    node.dataplane.set_pod_mac(node.veths[0], mac).unwrap();
    far_pod(node, p);
}

#[test]
fn packets_of_every_form_fare_as_with_the_kernel() {
    both(|sandbox, p| {
        wire::keep_order();
        let node = node(sandbox, p, TcMode::Probe);
        make_strict(&node, p);
        let [world, receiver, sender] =
            [&node.world, &node.pods[0], &node.pods[1]].map(|at| at.run(|| wire::frames("eth0")));
        let _listeners = [&node.world, &node.pods[0]].map(|at| Peer::new(at, p.any, 53));
        // An exchange with each pod takes more steps than any packet before it, and resolves all neighbours.
        let far = Peer::new(&node.world, p.far_pod, 0);
        let pods = [0, 1].map(|pod| Peer::new(&node.pods[pod], p.pods[pod], 7));
        let settle =
            || [0, 1].map(|pod| far.ask((p.pods[pod], 7).into(), &pods[pod], 1, Fragments::ByKernel));
        settle();
        let special =
            if p.bits == 32 { ["0.0.0.0", "127.0.0.1", "224.0.0.9"] } else { ["::", "::1", "ff02::9"] };
        let sources = [p.far_pod, p.world, p.node, p.pods[0], p.pods[1], second(p)[1]];
        let sources = sources.into_iter().chain(special.map(|address| address.parse().unwrap()));
        let mut past_the_kernel = Vec::new();
        for source in sources {
            for (from, to) in [(&world, p.pods[0]), (&sender, p.far_pod), (&sender, p.world)] {
                for (form, packet) in forms(Ip::new(source, to)) {
                    let [by_kernel, by_programs] = [Forwarding::Kernel, Forwarding::Ebpf].map(|forwarding| {
                        node.dataplane.set_forwarding(forwarding).unwrap();
                        let before = forwarded();
                        // The veth pair refuses a frame that is too long for its other end.
                        let _ = send(from.as_raw_fd(), &packet.0, MsgFlags::empty());
                        settle();
                        ([&world, &receiver, &sender].map(received), forwarded() == before)
                    });
                    assert_eq!(by_programs.0, by_kernel.0, "{form} from {source} to {to}");
                    let has_arrived = by_programs.0.iter().flatten().any(|one| one.starts_with("datagram"));
                    if form == "plain" && has_arrived && by_programs.1 {
                        past_the_kernel.push((source, to));
                    }
                }
            }
        }
        let genuine =
            [(p.far_pod, p.pods[0]), (p.world, p.pods[0]), (p.pods[1], p.far_pod), (p.pods[1], p.world)];
        assert_eq!(past_the_kernel, genuine);
    });
}
