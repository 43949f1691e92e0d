//! Changes of network policies: under open connections, for new pods, without an agent, and with full maps.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};

use common::node::{NEXT, Node, REDIRECT, V4, V6, both, pod, run, v4, v6};
use common::packet::{Ip, Packet};
use common::policies::{
    Policies, Rule, all, drops, enforce, entries, forget_connections, ports, received, sent,
};
use common::world::{self, WAIT, ask, tcp_server};
use common::{Netns, sandboxed, wire};
use skep_abi::policy::ANY_CLASS;
use skep_abi::{Addr, limits};
use skep_dataplane::{Config, Dataplane, DropReason, PolicyTables, Protocol, TcMode};
use skep_testing::wait;

const TCP: u8 = 6;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
const CLIENT: u16 = 40_000;
const FRIEND: u64 = 1;
const WORLD: u64 = 2;

fn tcp(src: IpAddr, dst: IpAddr, sport: u16, dport: u16, flags: u8) -> Packet {
    Packet::tcp(Ip::new(src, dst), sport, dport, flags)
}

#[test]
fn new_denial_ends_established_connections() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let allow = |rules: &[Rule]| {
            let policies = Policies::of(&node.dataplane).class(p.pod_a, FRIEND);
            enforce(&node.dataplane, &policies.pod(node.b, Some(rules), None));
        };
        let request = |flags| sent(sandbox, node.a, &tcp(p.pod_a, p.pod_b, CLIENT, 80, flags));
        let reply = |flags| sent(sandbox, node.b, &tcp(p.pod_b, p.pod_a, 80, CLIENT, flags));
        allow(&[all(FRIEND)]);
        assert!(request(SYN) && reply(SYN | ACK) && request(ACK));
        allow(&[ports(FRIEND, TCP, 80..=80)]);
        assert!(request(ACK) && reply(ACK), "the new rules allow it, too");
        allow(&[ports(FRIEND, TCP, 81..=81)]);
        assert!(!request(ACK), "the next packet");
        assert!(!reply(ACK), "the server may open connections, but this is not its own");
        assert!(!request(ACK) && !request(SYN), "the server's packet did not revive it");
        allow(&[all(FRIEND)]);
        assert!(request(ACK) && reply(ACK));
    });
}

#[test]
fn new_pods_are_closed_until_their_policies_are_known() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let from_a = |dst| sent(sandbox, node.a, &tcp(p.pod_a, dst, CLIENT, 80, SYN));
        assert!(from_a(p.pod_b));
        assert_eq!(enforce(&node.dataplane, &Policies::default()).isolated, 2);
        assert!(!from_a(p.pod_b), "the first policies do not know the pods");
        let policies = Policies::of(&node.dataplane);
        assert_eq!(enforce(&node.dataplane, &policies).isolated, 0);
        assert!(from_a(p.pod_b));

        let far = Netns::new();
        let (c, addresses) = (wire::veth("vethc", &far), [v4(10, 244, 0, 7), v6(0xfd00, 0x10, 0x244, 0, 7)]);
        let own = addresses[usize::from(p.bits == 128)];
        assert!(!node.dataplane.attach_pod(&pod(c, &addresses, "c")).unwrap());
        let to_c = |src| received(sandbox, c, &tcp(src, own, CLIENT, 80, SYN));
        let from_c = || sent(sandbox, c, &tcp(own, p.outside, CLIENT, 80, SYN));
        assert!(!from_a(own) && !to_c(p.outside) && !from_c());
        assert!(to_c(p.node), "its node reaches it");
        assert_eq!(enforce(&node.dataplane, &policies).isolated, 1, "they were computed before");
        assert!(!from_a(own) && from_a(p.pod_b));
        assert_eq!(enforce(&node.dataplane, &Policies::of(&node.dataplane)).isolated, 0);
        assert!(from_a(own) && to_c(p.outside) && from_c());
        assert!(node.dataplane.detach_pod(c).unwrap());
        assert_eq!(entries(&node.dataplane, "POD_POLICIES"), 2);
    });
}

#[test]
fn rate_limits_and_repeated_attachment_keep_a_pod_isolated() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let policies = Policies::of(&node.dataplane).pod(node.b, Some(&[]), None);
        enforce(&node.dataplane, &policies);
        let request = tcp(p.pod_a, p.pod_b, CLIENT, 80, SYN);
        let is_isolated = || !received(sandbox, node.b, &request);
        assert!(is_isolated() && !sent(sandbox, node.a, &request));
        node.dataplane.set_rate_limited(node.b, true).unwrap();
        assert!(is_isolated());
        assert!(node.dataplane.attach_pod(&pod(node.b, &[V4.pod_b, V6.pod_b], "b")).unwrap());
        assert!(is_isolated());
        node.dataplane.set_rate_limited(node.b, false).unwrap();
        assert!(is_isolated() && !sent(sandbox, node.a, &request));
        assert_eq!(enforce(&node.dataplane, &policies).writes, 0);
        // Another pod with the same interface does not get its rules.
        assert!(!node.dataplane.attach_pod(&pod(node.a, &[V4.pod_a, V6.pod_a], "new")).unwrap());
        assert!(!received(sandbox, node.a, &tcp(p.pod_b, p.pod_a, CLIENT, 80, SYN)));
    });
}

#[test]
fn policies_outlive_the_agent() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let rules = [ports(FRIEND, TCP, 80..=80)];
        let policies = Policies::of(&node.dataplane).class(p.pod_a, FRIEND).range(p.outside_net, WORLD);
        let policies = policies.pod(node.b, Some(&rules), Some(&[all(WORLD)]));
        enforce(&node.dataplane, &policies);
        let Node { dataplane, a, b, far: _far, .. } = node;
        let request = |port, flags| sent(sandbox, a, &tcp(p.pod_a, p.pod_b, CLIENT, port, flags));
        assert!(request(80, SYN));
        let check = || assert!(request(80, ACK) && !request(81, SYN));
        drop(dataplane);
        check();
        let config = Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() };
        let dataplane = Dataplane::open(config).unwrap();
        check();
        assert_eq!(dataplane.policy_tables(), policies.0, "the next agent changes what it finds");
        let more = Netns::new();
        let (c, own) = (wire::veth("vethc", &more), v4(10, 244, 0, 7));
        dataplane.attach_pod(&pod(c, &[own], "c")).unwrap();
        assert!(!received(sandbox, c, &tcp(V4.outside, own, CLIENT, 80, SYN)), "new pods are closed");
        dataplane.detach_pod(c).unwrap();
        assert!(dataplane.attach_pod(&pod(b, &[V4.pod_b, V6.pod_b], "b")).unwrap());
        check();
        assert_eq!(enforce(&dataplane, &policies).writes, 0, "the maps were adopted with their entries");
        check();
    });
}

#[test]
fn deleting_the_last_policy_opens_all_pods() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let policies = Policies::of(&node.dataplane)
            .class(p.pod_a, FRIEND)
            .range(p.outside_net, WORLD)
            .pod(node.a, Some(&[]), Some(&[all(WORLD)]))
            .pod(node.b, Some(&[all(WORLD)]), Some(&[]));
        let tables = ["PEER_CLASSES", "BLOCK_CLASSES", "VERDICTS", "POD_POLICIES"];
        let sizes = || tables.map(|name| entries(&node.dataplane, name));
        for _ in 0..2 {
            enforce(&node.dataplane, &policies);
            assert!(!sent(sandbox, node.a, &tcp(p.pod_a, p.pod_b, CLIENT, 80, SYN)));
            assert_eq!(sizes(), [1, 1, 1, 2]);
            let report = node.dataplane.sync_policies(&PolicyTables::default(), false).unwrap();
            assert_eq!((report.isolated, report.verdicts), (0, 0));
            assert_eq!(node.dataplane.policy_tables(), PolicyTables::default());
            assert_eq!(sizes(), [0; 4]);
            for src in [p.pod_a, p.outside] {
                assert!(sent(sandbox, node.a, &tcp(src, p.pod_b, CLIENT, 80, SYN)), "{src}");
            }
            let report = node.dataplane.sync_policies(&PolicyTables::default(), false).unwrap();
            assert_eq!(report.writes, 0);
        }
    });
}

/// Ranges with one address each.
fn ranges(first: u32, count: u32) -> impl Iterator<Item = ((Addr, u32), u64)> {
    (first..first + count).map(|ip| ((Addr::from(Ipv4Addr::from_bits(ip)), 128), WORLD))
}

#[test]
fn policies_that_do_not_fit_leave_no_pod_open() {
    sandboxed(|sandbox| {
        let (node, p) = (Node::new(sandbox), &V4);
        let rules = [ports(FRIEND, TCP, 80..=80), all(WORLD)];
        let with = |first: u32, count: u32| {
            let policies = Policies::of(&node.dataplane).class(p.pod_a, FRIEND);
            let mut tables = policies.pod(node.b, Some(&rules), None).0;
            tables.blocks = ranges(first, count).collect();
            node.dataplane.sync_policies(&tables, true)
        };
        let from_a =
            |port| run(sandbox, "skep_from_pod", node.a, &tcp(p.pod_a, p.pod_b, CLIENT, port, SYN)).0;
        let from = |ip: u32| {
            let packet = tcp(Ipv4Addr::from_bits(ip).into(), p.pod_b, CLIENT, 80, SYN);
            run(sandbox, "skep_to_pod", node.b, &packet).0 == NEXT
        };
        let (one, other) = (0x0b00_0000, 0x0c00_0000);
        let error = with(one, limits::BLOCK_CLASSES + 1).unwrap_err();
        let text = error.to_string();
        assert!(error.is_full() && text.contains("BLOCK_CLASSES"), "{text}");
        assert!(text.contains(&(limits::BLOCK_CLASSES - 1).to_string()), "{text}");
        assert_eq!(from_a(80), REDIRECT, "all other rules are in force");
        assert_ne!(from_a(81), REDIRECT);
        // The map has no room for old and new entries at the same time.
        with(one, limits::BLOCK_CLASSES - 1).unwrap();
        assert!(from(one) && !from(other));
        with(other, limits::BLOCK_CLASSES - 1).unwrap();
        assert!(from(other) && !from(one));
        assert_eq!((from_a(80), with(other, 1).unwrap().isolated), (REDIRECT, 1));
    });
}

/// Accepts one connection, and echoes what it receives.
fn echo_once(at: IpAddr, port: u16) {
    let listener = TcpListener::bind((at, port)).unwrap();
    std::thread::spawn(move || {
        let (stream, _) = listener.accept().unwrap();
        std::io::copy(&mut &stream, &mut &stream)
    });
}

#[test]
fn sockets_of_isolated_pods_reach_what_rules_allow() {
    world::both(|sandbox, p| {
        let node = world::node(sandbox, p, TcMode::Probe);
        let (dataplane, pods, [a, b]) = (&node.dataplane, &node.pods, node.veths);
        dataplane.sync_services(&world::service(p, Protocol::Tcp, &[p.pods[1]])).unwrap();
        let allow = |server: &[Rule]| {
            let client = [ports(FRIEND, TCP, 8080..=9090), ports(WORLD, TCP, 443..=443)];
            let policies = Policies::of(dataplane).class(p.pods[0], FRIEND).class(p.pods[1], FRIEND);
            let policies = policies.class(p.world, WORLD).pod(a, Some(&[]), Some(&client));
            enforce(dataplane, &policies.pod(b, Some(server), Some(&[])));
        };
        allow(&[ports(FRIEND, TCP, 8080..=9090)]);
        let bulk = 300_000;
        let server = pods[1].spawn(move || tcp_server(p.pods[1], 8080, 2)).join().unwrap();
        for to in [(p.pods[1], 8080), (p.vip, 80)] {
            let seen = pods[0].run(move || ask(to.into(), bulk));
            assert_eq!(seen, format!("{} {bulk}", p.pods[0]));
        }
        server.join().unwrap();
        let server = node.world.spawn(move || tcp_server(p.world, 443, 1)).join().unwrap();
        assert_eq!(pods[0].run(move || ask((p.world, 443).into(), bulk)), format!("{} {bulk}", p.node));
        server.join().unwrap();

        pods[1].run(move || echo_once(p.pods[1], 9090));
        let connect = move || TcpStream::connect_timeout(&(p.pods[1], 9090).into(), WAIT.unwrap()).unwrap();
        let mut stream = pods[0].run(connect);
        stream.set_read_timeout(WAIT).unwrap();
        let mut received = [0; 4];
        stream.write_all(b"ping").unwrap();
        stream.read_exact(&mut received).unwrap();
        let dropped = || drops(dataplane, DropReason::Policy);
        let before = dropped();
        allow(&[ports(FRIEND, TCP, 8080..=8080)]);
        stream.write_all(b"more").unwrap();
        wait::blocking("a packet of the connection is dropped", || dropped() != before);
        allow(&[ports(FRIEND, TCP, 8080..=9090)]);
        stream.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"more", "it was sent again when it was allowed again");
    });
}

/// Opens a connection from a namespace to a listener; returns the client's end and the server's.
fn connect(from: &Netns, to: (IpAddr, u16), listener: &TcpListener) -> [TcpStream; 2] {
    let client = from.run(move || TcpStream::connect_timeout(&to.into(), WAIT.unwrap()).unwrap());
    let ends = [client, listener.accept().unwrap().0];
    ends.iter().for_each(|end| end.set_read_timeout(WAIT).unwrap());
    ends
}

#[test]
fn connections_without_a_record_continue_whichever_side_sends_first() {
    world::both(|sandbox, p| {
        let node = world::node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&world::service(p, Protocol::Tcp, &[p.pods[1]])).unwrap();
        let listen = |netns: &Netns, at: (IpAddr, u16)| netns.run(move || TcpListener::bind(at).unwrap());
        let (in_pod, outside) =
            (listen(&node.pods[1], (p.pods[1], 8080)), listen(&node.world, (p.world, 443)));
        let connections = [
            ("between pods", connect(&node.pods[0], (p.pods[1], 8080), &in_pod)),
            ("through a Service", connect(&node.pods[0], (p.vip, 80), &in_pod)),
            ("to the outside", connect(&node.pods[0], (p.world, 443), &outside)),
            ("from the outside", connect(&node.world, (p.node, world::NODE_PORT), &in_pod)),
        ];
        let check = |when: &str| {
            for (what, ends) in &connections {
                for (mut from, mut to) in [(&ends[1], &ends[0]), (&ends[0], &ends[1])] {
                    forget_connections(sandbox);
                    from.write_all(b"?").unwrap();
                    to.read_exact(&mut [0]).unwrap_or_else(|error| panic!("{what}, {when}: {error}"));
                }
            }
        };
        let [client, server] = node.veths;
        let policies = Policies::of(&node.dataplane).pod(client, Some(&[]), Some(&[all(ANY_CLASS)])).pod(
            server,
            Some(&[ports(ANY_CLASS, TCP, 8080..=8080)]),
            Some(&[]),
        );
        enforce(&node.dataplane, &policies);
        check("older than the policies");
        node.dataplane.set_rate_limited(client, true).unwrap();
        check("through the network stack");
        drop(node.dataplane);
        check("without an agent");
        let dataplane =
            Dataplane::open(Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() }).unwrap();
        check("with the next agent");
        assert_eq!(drops(&dataplane, DropReason::Policy), 0);
    });
}

#[test]
fn peers_of_pods_are_known_while_connections_are_open() {
    world::both(|sandbox, p| {
        let node = world::node(sandbox, p, TcMode::Probe);
        let (dataplane, pods, [a, b]) = (&node.dataplane, &node.pods, node.veths);
        dataplane.add_namespace(a, &pods[0].path()).unwrap();
        dataplane.add_namespace(b, &pods[1].path()).unwrap();
        let is_connected = || dataplane.connected_peers().unwrap().contains(&p.world);
        assert!(!is_connected());
        let server = node.world.spawn(move || tcp_server(p.world, 443, 1)).join().unwrap();
        let connect = move || TcpStream::connect_timeout(&(p.world, 443).into(), WAIT.unwrap()).unwrap();
        let mut stream = pods[0].run(connect);
        assert!(is_connected());
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
        server.join().unwrap();
        assert!(!is_connected(), "both sides have closed it");

        // Datagrams show no end, so their time decides.
        enforce(dataplane, &Policies::of(dataplane).class(p.world, WORLD).pod(a, None, Some(&[all(WORLD)])));
        let send = move || UdpSocket::bind((p.pods[0], 0)).unwrap().send_to(b"?", (p.world, 443)).unwrap();
        pods[0].run(send);
        wait::blocking("the datagram is known", is_connected);
    });
}
