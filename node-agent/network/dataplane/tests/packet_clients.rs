//! Pods whose packets to Services are translated instead of their sockets, as in a service mesh: their connections work and
//! are counted as those of other pods.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

use common::policies::entries;
use common::world::{NODE_PORT, Node, Plan, WAIT, ask, both, node, service, tcp_server};
use common::{Sandbox, wire};
use skep_abi::{Addr, Edge, EdgeKey, proto};
use skep_dataplane::{Protocol, TcMode};
use skep_testing::wait;

/// A node with a Service for its second pod. Packets of the first one are translated.
fn node_with_service(sandbox: &Sandbox, p: &'static Plan, protocol: Protocol) -> Node {
    let node = node(sandbox, p, TcMode::Probe);
    for (veth, netns) in node.veths.iter().zip(&node.pods) {
        node.dataplane.add_namespace(*veth, &netns.path()).unwrap();
    }
    node.dataplane.sync_services(&service(p, protocol, &[p.pods[1]])).unwrap();
    node.dataplane.translate_by_packet("default", "pod-0", true).unwrap();
    sandbox.enter_cgroup();
    node
}

#[test]
fn packets_carry_the_address_of_the_service_until_they_have_left_the_pod() {
    both(|sandbox, p| {
        let node = node_with_service(sandbox, p, Protocol::Tcp);
        let [client, backend] = &node.pods;
        let server = backend.run(move || tcp_server(p.pods[1], 8080, 5));
        let of_client = format!("{} 1000", p.pods[0]);
        // A connection has two entries.
        let tracked = || entries(&node.dataplane, "CONNTRACK") / 2;
        assert_eq!(client.run(move || ask((p.vip, 80).into(), 1000)), of_client);
        assert_eq!(tracked(), 1);
        assert_eq!(client.run(move || ask((p.node, NODE_PORT).into(), 1000)), of_client);
        assert_eq!(tracked(), 2, "a node port");

        let of_itself = move || ask((p.vip, 80).into(), 1000);
        assert_eq!(backend.run(of_itself), format!("{} 1000", p.pods[1]));
        assert_eq!(tracked(), 2, "the socket of another pod is translated");
        node.dataplane.translate_by_packet("default", "pod-1", true).unwrap();
        assert_eq!(backend.run(of_itself), format!("{} 1000", p.node), "a pod that reaches itself");

        let tracked_before = tracked();
        node.dataplane.translate_by_packet("default", "pod-0", false).unwrap();
        assert_eq!(client.run(move || ask((p.vip, 80).into(), 1000)), of_client);
        assert_eq!(tracked(), tracked_before, "its socket is translated again");
        server.join().unwrap();
    });
}

#[test]
fn endpoint_accepts_a_connection_from_the_port_of_one_through_its_service() {
    both(|sandbox, p| {
        let node = node_with_service(sandbox, p, Protocol::Tcp);
        let [client, backend] = &node.pods;
        let listener = backend.run(move || TcpListener::bind((p.pods[1], 8080)).unwrap());
        let server = std::thread::spawn(move || {
            for _ in 0..2 {
                listener.accept().unwrap().0.write_all(b"!").unwrap();
            }
        });
        client.run(|| std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "40000 40000").unwrap());
        for to in [(p.vip, 80), (p.pods[1], 8080)] {
            client.run(move || {
                let stream = TcpStream::connect_timeout(&to.into(), WAIT.unwrap()).unwrap();
                stream.set_read_timeout(WAIT).unwrap();
                // The connection ends with a reset, because this leaves the byte unread.
                assert_eq!(stream.peek(&mut [0; 1]).unwrap(), 1);
            });
        }
        server.join().unwrap();
    });
}

#[test]
fn connections_to_a_service_and_to_its_endpoint_can_share_a_source_port() {
    both(|sandbox, p| {
        let node = node_with_service(sandbox, p, Protocol::Tcp);
        let [client, backend] = &node.pods;
        let listener = backend.run(move || TcpListener::bind((p.pods[1], 8080)).unwrap());
        // The first two ports are in the range from which NAT allocates.
        for (port, is_direct_first) in [(62_000, true), (62_001, false), (40_000, true), (40_001, false)] {
            let range = format!("{port} {port}");
            client.run(|| std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", range).unwrap());
            let mut destinations = [(p.vip, 80), (p.pods[1], 8080)];
            destinations.rotate_left(is_direct_first.into());
            let mut connections = destinations.map(|to| {
                let stream =
                    client.run(move || TcpStream::connect_timeout(&to.into(), WAIT.unwrap()).unwrap());
                assert_eq!(stream.local_addr().unwrap().port(), port);
                (stream, listener.accept().unwrap().0)
            });
            let seen = connections.each_ref().map(|(_, server)| server.peer_addr().unwrap());
            assert_eq!(
                seen.map(|peer| (peer.ip(), peer.port() == port)),
                [(p.pods[0], true), (p.pods[0], false)]
            );
            for (number, (client, server)) in (1..).zip(&mut connections) {
                assert_eq!([pass(client, server, number), pass(server, client, number)], [number; 2]);
            }
            // The later connection keeps its port when the earlier one ends.
            let [earlier, (mut client, mut server)] = connections;
            drop(earlier);
            assert_eq!([pass(&mut client, &mut server, 3), pass(&mut server, &mut client, 3)], [3; 2]);
        }
    });
}

/// Sends a byte, and returns what the other side receives.
fn pass(sender: &mut TcpStream, receiver: &mut TcpStream, byte: u8) -> u8 {
    let mut received = [0];
    sender.write_all(&[byte]).unwrap();
    receiver.set_read_timeout(WAIT).unwrap();
    receiver.read_exact(&mut received).unwrap();
    received[0]
}

#[test]
fn service_without_endpoints_refuses_packets() {
    both(|sandbox, p| {
        let node = node_with_service(sandbox, p, Protocol::Tcp);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[])).unwrap();
        let error = node.pods[0].run(move || TcpStream::connect((p.vip, 80)).unwrap_err());
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    });
}

/// The only edge, when this many connections were opened; with `has_end`, when they have ended, too.
fn only_edge(node: &Node, opened: u64, has_end: bool) -> (EdgeKey, Edge) {
    let mut edges = Vec::new();
    let is_counted = wait::within(wait::LIMIT, || {
        edges = node.dataplane.edges().unwrap();
        matches!(edges.as_slice(), [(_, edge)] if edge.opened >= opened && (!has_end || edge.closed >= opened))
    });
    assert!(is_counted, "{edges:?}");
    edges[0]
}

fn assert_names(node: &Node, p: &Plan, key: &EdgeKey, protocol: u8) {
    let (client, server): (IpAddr, IpAddr) = (key.client.into(), key.server.into());
    assert_eq!((client, server, key.port, key.proto), (p.pods[0], p.pods[1], 8080_u16.to_be(), protocol));
    assert_eq!(node.dataplane.service_name(key.service).as_deref(), Some("default/web"));
}

#[test]
fn connections_are_counted_with_the_endpoint_and_the_service() {
    both(|sandbox, p| {
        let node = node_with_service(sandbox, p, Protocol::Tcp);
        let server = node.pods[1].run(move || tcp_server(p.pods[1], 8080, 2));
        for _ in 0..2 {
            node.pods[0].run(move || ask((p.vip, 80).into(), 1000));
        }
        server.join().unwrap();
        let (key, edge) = only_edge(&node, 2, true);
        assert_names(&node, p, &key, proto::TCP);
        assert_eq!((edge.opened, edge.failed, edge.closed, edge.sent), (2, 0, 2, 2000), "{edge:?}");
    });
}

#[test]
fn udp_socket_gets_answers_from_the_service_and_is_counted_once() {
    both(|sandbox, p| {
        let node = node_with_service(sandbox, p, Protocol::Udp);
        let server = node.pods[1].run(move || UdpSocket::bind((p.pods[1], 8080)).unwrap());
        server.set_read_timeout(WAIT).unwrap();
        let echo = std::thread::spawn(move || {
            for _ in 0..2 {
                let (_, from) = server.recv_from(&mut [0; 8]).unwrap();
                server.send_to(b"!", from).unwrap();
            }
        });
        node.pods[0].run(move || {
            let socket = UdpSocket::bind((p.any, 0)).unwrap();
            socket.set_read_timeout(WAIT).unwrap();
            for _ in 0..2 {
                socket.send_to(b"?", (p.vip, 80)).unwrap();
                assert_eq!(socket.recv_from(&mut [0; 8]).unwrap(), (1, (p.vip, 80).into()));
            }
        });
        echo.join().unwrap();
        let (key, edge) = only_edge(&node, 1, false);
        assert_names(&node, p, &key, proto::UDP);
        assert_eq!(edge.opened, 1);
        assert_ne!(key.server, Addr::from(p.vip));
    });
}

#[test]
fn connection_to_a_removed_endpoint_that_is_silent_is_aborted() {
    both(|sandbox, p| {
        let node = node_with_service(sandbox, p, Protocol::Tcp);
        // A namespace is found by its processes.
        let mut process = node.pods[0].run(|| Command::new("sleep").arg("120").spawn().unwrap());
        let listener = node.pods[1].run(move || TcpListener::bind((p.pods[1], 8080)).unwrap());
        let mut client = node.pods[0].run(move || TcpStream::connect((p.vip, 80)).unwrap());
        client.set_read_timeout(WAIT).unwrap();
        let _server = listener.accept().unwrap();
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[])).unwrap();
        node.pods[1].run(|| wire::down(wire::index("eth0")));
        client.write_all(b"?").unwrap();
        let is_aborted = wait::within(Duration::from_secs(20), || {
            node.dataplane.abort_stale_sockets().unwrap().aborted == 1
        });
        assert!(is_aborted, "20 s without an answer");
        assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::ConnectionAborted);
        process.kill().unwrap();
        process.wait().unwrap();
    });
}

#[test]
fn setting_ends_with_the_pod() {
    both(|sandbox, p| {
        let node = node_with_service(sandbox, p, Protocol::Tcp);
        node.dataplane.translate_by_packet("default", "absent", true).unwrap();
        assert_eq!(entries(&node.dataplane, "PACKET_CLIENTS"), 1);
        node.dataplane.detach_pod(node.veths[0]).unwrap();
        assert_eq!(entries(&node.dataplane, "PACKET_CLIENTS"), 0);
    });
}
