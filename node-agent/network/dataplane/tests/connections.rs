//! Who talks to whom: the connections of real sockets, as the programs count them by client and server.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::Duration;

use aya::maps::{HashMap, Map, MapData};
use common::node::run;
use common::packet::{Ip, Packet};
use common::world::{NODE_PORT, Plan, V4, WAIT, ask, both, far_pod, node, service, tcp_server};
use common::{sandboxed, wire};
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, socket};
use skep_abi::{Addr, Edge, EdgeKey, limits, proto};
use skep_dataplane::{Dataplane, OpenConnection, Protocol, TcMode};
use skep_testing::wait;

/// The edge of TCP connections without a Service.
fn key(client: IpAddr, server: (IpAddr, u16)) -> EdgeKey {
    let (client, server, port) = (client.into(), server.0.into(), server.1.to_be());
    EdgeKey { client, server, service: 0, port, proto: proto::TCP, pad: 0 }
}

/// The edges with connections. A server may add another one at any time, when it sends a segment again.
fn counted_edges(dataplane: &Dataplane) -> Vec<(EdgeKey, Edge)> {
    dataplane
        .edges()
        .unwrap()
        .into_iter()
        .filter(|(_, edge)| edge.opened + edge.failed + edge.closed > 0)
        .collect()
}

/// The only edge, with the name of its Service instead of the number, when this many connections have ended or failed.
/// (Applications may see the end of a connection before it is counted.)
fn only_edge(dataplane: &Dataplane, ended: u64) -> (EdgeKey, Option<String>, Edge) {
    let mut edges = Vec::new();
    let is_counted = wait::within(wait::LIMIT, || {
        edges = counted_edges(dataplane);
        matches!(edges.as_slice(), [(_, edge)] if edge.closed + edge.failed >= ended)
    });
    assert!(is_counted, "{edges:?}");
    let (key, edge) = edges[0];
    (EdgeKey { service: 0, ..key }, dataplane.service_name(key.service), edge)
}

#[test]
fn connections_through_a_service_are_counted_with_its_name_and_bytes() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[p.pods[1]])).unwrap();
        sandbox.enter_cgroup();
        let server = node.pods[1].run(move || tcp_server(p.pods[1], 8080, 3));
        let received: usize =
            (0..3).map(|_| node.pods[0].run(move || ask((p.vip, 80).into(), 1000)).len()).sum();
        server.join().unwrap();
        let (found, service, edge) = only_edge(&node.dataplane, 3);
        assert_eq!((found, service.as_deref()), (key(p.pods[0], (p.pods[1], 8080)), Some("default/web")));
        assert_eq!((edge.opened, edge.failed, edge.closed, edge.sent), (3, 0, 3, 3000), "{edge:?}");
        // If the client is the first to end its direction, the end of the other one counts as a byte.
        let received = received as u64;
        assert!((received..=received + 3).contains(&edge.received), "{received} bytes: {edge:?}");
        assert!(edge.connect_micros > 0 && edge.rtt_micros > 0 && edge.last_seen > 0, "{edge:?}");
    });
}

/// The table, and the connections that are open afterwards.
fn read(dataplane: &Dataplane) -> (Vec<(EdgeKey, Edge)>, Vec<OpenConnection>) {
    let edges = counted_edges(dataplane);
    let open = dataplane.open_connections(&edges).unwrap();
    (edges, open)
}

/// Sends bytes and receives as many answers.
fn exchange(client: &mut TcpStream, server: &mut TcpStream, sent: usize, answered: usize) {
    client.write_all(&vec![b'x'; sent]).unwrap();
    server.read_exact(&mut vec![0; sent]).unwrap();
    server.write_all(&vec![b'y'; answered]).unwrap();
    client.read_exact(&mut vec![0; answered]).unwrap();
}

#[test]
fn bytes_of_open_connections_are_those_that_are_counted_when_they_end() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[p.pods[1]])).unwrap();
        assert!(!node.dataplane.knows_namespaces().unwrap());
        for (veth, pod) in node.veths.iter().zip(&node.pods) {
            node.dataplane.add_namespace(*veth, &pod.path()).unwrap();
        }
        assert!(node.dataplane.knows_namespaces().unwrap());
        sandbox.enter_cgroup();
        let listener = node.pods[1].run(move || TcpListener::bind((p.pods[1], 8080)).unwrap());
        let mut client = node.pods[0].run(move || TcpStream::connect((p.vip, 80)).unwrap());
        let (mut server, _) = listener.accept().unwrap();
        for stream in [&client, &server] {
            stream.set_read_timeout(WAIT).unwrap();
        }
        // The socket is found, and then read again.
        let mut all = (0, 0);
        for (sent, received) in [(1000, 30), (5, 1)] {
            exchange(&mut client, &mut server, sent, received);
            all = (all.0 + sent as u64, all.1 + received as u64);
            let (edges, open) = read(&node.dataplane);
            let ([(key, edge)], [connection]) = (&edges[..], &open[..]) else { panic!("{edges:?} {open:?}") };
            assert_eq!((edge.opened, edge.closed, edge.sent), (1, 0, 0));
            assert_eq!((connection.edge, connection.sent, connection.received), (*key, all.0, all.1));
            assert!(connection.rtt_micros > 0 && connection.segments >= 5, "{connection:?}");
        }
        drop(server);
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        drop(client);
        let (_, _, edge) = only_edge(&node.dataplane, 1);
        assert_eq!((edge.closed, edge.sent, edge.received), (1, all.0, all.1));
        assert_eq!(read(&node.dataplane).1, []);
    });
}

#[test]
fn open_connections_of_the_node_and_of_clients_outside_are_found() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[p.pods[0]])).unwrap();
        node.dataplane.add_namespace(node.veths[0], &node.pods[0].path()).unwrap();
        let outside = node.world.run(move || TcpListener::bind((p.world, 443)).unwrap());
        sandbox.enter_cgroup();
        let inside = node.pods[0].run(move || TcpListener::bind((p.pods[0], 8080)).unwrap());
        let mut from_node = TcpStream::connect((p.world, 443)).unwrap();
        sandbox.leave_cgroup();
        let mut from_outside = node.world.run(move || TcpStream::connect((p.node, NODE_PORT)).unwrap());
        let [mut outside, mut inside] = [outside, inside].map(|listener| listener.accept().unwrap().0);
        exchange(&mut from_node, &mut outside, 100, 1);
        exchange(&mut from_outside, &mut inside, 200, 1);
        let (edges, open) = read(&node.dataplane);
        let mut found: Vec<_> =
            open.iter().map(|one| (one.sent, EdgeKey { service: 0, ..one.edge })).collect();
        found.sort();
        let expected = [(100, key(p.node, (p.world, 443))), (200, key(p.world, (p.pods[0], 8080)))];
        assert_eq!(found, expected, "{edges:?}");
    });
}

#[test]
fn connections_that_are_older_than_the_programs_are_not_taken_for_later_ones() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        let listener = node.world.run(move || TcpListener::bind((p.world, 443)).unwrap());
        let connect = |bytes| {
            let mut client = TcpStream::connect((p.world, 443)).unwrap();
            let (mut server, _) = listener.accept().unwrap();
            exchange(&mut client, &mut server, bytes, 1);
            (client, server)
        };
        let sent = || {
            let mut sent: Vec<u64> = read(&node.dataplane).1.iter().map(|one| one.sent).collect();
            sent.sort();
            sent
        };
        // The programs do not see it, because it does not begin in the node's cgroup.
        let _old = connect(1000);
        // An agent reads twice when it starts.
        for _ in 0..2 {
            assert!(sent().is_empty());
        }
        sandbox.enter_cgroup();
        let _first = connect(100);
        assert_eq!(sent(), [100]);
        let _second = connect(200);
        assert_eq!(sent(), [100, 200]);
    });
}

/// A MAC address that no interface has: frames for it are lost.
const ABSENT: [u8; 6] = [2, 0, 0, 0, 0, 1];
const PRESENT: [u8; 6] = [2, 0, 0, 0, 0, 2];

#[test]
fn refused_connections_and_those_without_an_answer_have_failed() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        sandbox.enter_cgroup();
        let to = SocketAddr::from((p.world, 443));
        assert_eq!(TcpStream::connect(to).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        let (found, _, edge) = only_edge(&node.dataplane, 1);
        assert_eq!((found, edge.opened, edge.failed), (key(p.node, (p.world, 443)), 0, 1));
        wire::neighbor(wire::index("uplink"), p.world, ABSENT);
        TcpStream::connect_timeout(&to, Duration::from_millis(100)).unwrap_err();
        let (_, _, edge) = only_edge(&node.dataplane, 2);
        assert_eq!((edge.opened, edge.failed, edge.closed), (0, 2, 0));
    });
}

#[test]
fn refused_calls_to_a_service_without_endpoints_have_failed() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[])).unwrap();
        node.dataplane.add_namespace(node.veths[0], &node.pods[0].path()).unwrap();
        sandbox.enter_cgroup();
        node.pods[0].run(move || TcpStream::connect((p.vip, 80)).unwrap_err());
        let (found, service, edge) = only_edge(&node.dataplane, 1);
        let without_server = EdgeKey { server: Addr::default(), ..key(p.pods[0], (p.vip, 80)) };
        assert_eq!((found, service.as_deref()), (without_server, Some("default/web")));
        assert_eq!((edge.opened, edge.failed), (0, 1));
    });
}

fn new_socket(to: SocketAddr, flags: SockFlag) -> OwnedFd {
    let family = if to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC | flags, None).unwrap()
}

/// Sends the first packet of a connection. Writing to the result waits for the answer.
fn begin_to_connect(to: SocketAddr) -> TcpStream {
    let socket = new_socket(to, SockFlag::SOCK_NONBLOCK);
    assert_eq!(connect(socket.as_raw_fd(), &SockaddrStorage::from(to)), Err(Errno::EINPROGRESS));
    let stream = TcpStream::from(socket);
    stream.set_nonblocking(false).unwrap();
    stream.set_nodelay(true).unwrap();
    stream.set_write_timeout(WAIT).unwrap();
    stream.set_read_timeout(WAIT).unwrap();
    stream
}

/// Waits until a queue of a socket is empty.
#[allow(unsafe_code)] // ioctl(2)
fn drain(stream: &TcpStream, queue: libc::Ioctl) {
    wait::blocking("the queue is empty", || {
        let mut bytes: libc::c_int = -1;
        // SAFETY: the requests for the length of a queue write one integer.
        unsafe { libc::ioctl(stream.as_raw_fd(), queue, &raw mut bytes) };
        bytes == 0
    });
}

#[test]
fn lost_segments_are_counted_when_they_are_sent_again() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        sandbox.enter_cgroup();
        node.world.run(|| wire::set_mac(wire::index("eth0"), PRESENT));
        let server = node.world.run(move || tcp_server(p.world, 443, 1));
        let send_to = |hardware| wire::neighbor(wire::index("uplink"), p.world, hardware);
        send_to(ABSENT);
        let mut stream = begin_to_connect((p.world, 443).into());
        send_to(PRESENT);
        stream.write_all(b"x").unwrap();
        // TCP may delay a segment until the previous one is acknowledged.
        drain(&stream, libc::TIOCOUTQ);
        send_to(ABSENT);
        stream.write_all(b"y").unwrap();
        drain(&stream, libc::SIOCOUTQNSD);
        send_to(PRESENT);
        stream.shutdown(Shutdown::Write).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert_eq!(answer, format!("{} 2", p.node));
        server.join().unwrap();
        let (_, _, edge) = only_edge(&node.dataplane, 1);
        assert_eq!((edge.opened, edge.closed, edge.sent), (1, 1, 2), "{edge:?}");
        assert!(edge.retransmitted >= 2, "the first packet, and one with data: {edge:?}");
    });
}

#[test]
fn segments_that_a_server_sends_again_are_counted_while_its_connection_is_open() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        sandbox.enter_cgroup();
        let listener = node.pods[1].run(move || TcpListener::bind((p.pods[1], 8080)).unwrap());
        // Like that of another node, the client's socket is not seen.
        sandbox.leave_cgroup();
        let mut client = node.pods[0].run(move || begin_to_connect((p.pods[1], 8080).into()));
        let (mut server, _) = listener.accept().unwrap();
        let set_filter = |option| {
            let mut drop_all = libc::sock_filter { code: libc::BPF_RET as u16, jt: 0, jf: 0, k: 0 };
            let program = libc::sock_fprog { len: 1, filter: &raw mut drop_all };
            let (value, size) = ((&raw const program).cast(), size_of_val(&program) as u32);
            // SAFETY: the value and its instruction outlive the call.
            #[allow(unsafe_code)]
            let result =
                unsafe { libc::setsockopt(client.as_raw_fd(), libc::SOL_SOCKET, option, value, size) };
            assert_eq!(result, 0);
        };
        set_filter(libc::SO_ATTACH_FILTER);
        server.write_all(b"x").unwrap();
        wait::blocking("the segment is sent again", || !node.dataplane.edges().unwrap().is_empty());
        set_filter(libc::SO_DETACH_FILTER);
        client.read_exact(&mut [0]).unwrap();
        drop(client);
        assert_eq!(server.read(&mut [0]).unwrap(), 0);
        drop(server);
        let [(found, edge)] = node.dataplane.edges().unwrap()[..] else { panic!("one edge is expected") };
        assert_eq!(found, key(p.pods[0], (p.pods[1], 8080)));
        let Edge { retransmitted, last_seen, .. } = edge;
        assert_eq!(edge, Edge { retransmitted, last_seen, ..Edge::default() });
        assert!(retransmitted > 0, "{edge:?}");
    });
}

#[test]
fn connections_of_several_threads_are_all_counted() {
    sandboxed(|sandbox| {
        let p: &'static Plan = &V4;
        let node = node(sandbox, p, TcMode::Probe);
        sandbox.enter_cgroup();
        let listener = node.pods[1].run(move || TcpListener::bind((p.pods[1], 8080)).unwrap());
        std::thread::spawn(move || listener.incoming().for_each(drop));
        let connect = move || {
            for _ in 0..250 {
                let mut stream =
                    TcpStream::connect_timeout(&(p.pods[1], 8080).into(), WAIT.unwrap()).unwrap();
                stream.set_read_timeout(WAIT).unwrap();
                assert_eq!(stream.read(&mut [0; 1]).unwrap(), 0);
            }
        };
        let clients: Vec<_> = (0..4).map(|_| node.pods[0].spawn(connect)).collect();
        clients.into_iter().for_each(|client| client.join().unwrap());
        let (found, _, edge) = only_edge(&node.dataplane, 1000);
        assert_eq!(found, key(p.pods[0], (p.pods[1], 8080)));
        let all = (edge.opened, edge.failed, edge.closed, edge.sent, edge.received);
        assert_eq!(all, (1000, 0, 1000, 0, 0));
    });
}

#[test]
fn connections_that_do_not_fit_are_counted_together_until_there_is_room() {
    sandboxed(|sandbox| {
        let p: &'static Plan = &V4;
        let node = node(sandbox, p, TcMode::Probe);
        sandbox.enter_cgroup();
        let map = MapData::from_pin(sandbox.map("EDGES")).unwrap();
        let mut map: HashMap<_, [u8; 40], [u8; 72]> = Map::HashMap(map).try_into().unwrap();
        let refused = (1_u32..).find(|n| {
            let mut key = [0_u8; 40];
            key[..4].copy_from_slice(&n.to_ne_bytes());
            map.insert(key, [1_u8; 72], 0).is_err()
        });
        assert_eq!(refused, Some(limits::EDGES), "one entry is for connections that do not fit");

        let server = node.pods[1].run(move || tcp_server(p.pods[1], 8080, 2));
        let connect = || node.pods[0].run(move || ask((p.pods[1], 8080).into(), 10));
        let edge = |wanted: EdgeKey| {
            let mut edges = node.dataplane.edges().unwrap().into_iter();
            edges.find(|(key, _)| *key == wanted).map(|(_, edge)| (edge.opened, edge.closed, edge.sent))
        };
        let own = key(p.pods[0], (p.pods[1], 8080));
        connect();
        assert_eq!((edge(own), edge(EdgeKey::default())), (None, Some((1, 1, 10))));
        let idle = node.dataplane.edges().unwrap().into_iter().map(|(key, _)| key);
        let idle = idle.filter(|key| *key != EdgeKey::default()).take(1);
        let forgotten: Vec<EdgeKey> = idle.chain([EdgeKey::default()]).collect();
        node.dataplane.forget_edges(&forgotten).unwrap();
        assert_eq!(edge(forgotten[0]), None);
        connect();
        assert_eq!((edge(own), edge(EdgeKey::default())), (Some((1, 1, 10)), Some((1, 1, 10))));
        server.join().unwrap();
    });
}

#[test]
fn probes_and_connections_within_a_pod_are_not_counted() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[p.pods[1]])).unwrap();
        sandbox.enter_cgroup();
        let server = node.pods[1].run(move || tcp_server(p.pods[1], 8080, 3));
        ask((p.pods[1], 8080).into(), 10);
        node.pods[1].run(move || ask((p.pods[1], 8080).into(), 10));
        assert!(node.dataplane.edges().unwrap().is_empty());
        // A process of the node that uses the Service is no probe.
        ask((p.vip, 80).into(), 10);
        let (found, service, edge) = only_edge(&node.dataplane, 1);
        assert_eq!((found.server, service.as_deref()), (Addr::from(p.pods[1]), Some("default/web")));
        assert_eq!(edge.opened, 1);
        server.join().unwrap();
    });
}

#[test]
fn clients_outside_the_cluster_are_counted_at_the_server() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[p.pods[0]])).unwrap();
        sandbox.enter_cgroup();
        let server = node.pods[0].run(move || tcp_server(p.pods[0], 8080, 2));
        sandbox.leave_cgroup();
        let ask_from_outside = || node.world.run(move || ask((p.node, NODE_PORT).into(), 1000)).len() as u64;
        let received = ask_from_outside();
        let (found, service, edge) = only_edge(&node.dataplane, 1);
        assert_eq!((found, service.as_deref()), (key(p.world, (p.pods[0], 8080)), Some("default/web")));
        assert_eq!((edge.opened, edge.closed, edge.sent, edge.received), (1, 1, 1000, received));

        let nodes = BTreeSet::from([p.world, p.node]);
        for changes in [2, 0] {
            assert_eq!(node.dataplane.sync_nodes(&nodes).unwrap(), changes);
        }
        ask_from_outside();
        server.join().unwrap();
        assert_eq!(only_edge(&node.dataplane, 1).2.opened, 1, "another node counts its connections itself");
    });
}

/// Connects from an address and port, and waits for the end.
fn connect_from(client: SocketAddr, to: SocketAddr) {
    let socket = new_socket(to, SockFlag::empty());
    bind(socket.as_raw_fd(), &SockaddrStorage::from(client)).unwrap();
    connect(socket.as_raw_fd(), &SockaddrStorage::from(to)).unwrap();
    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(WAIT).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    stream.read_to_string(&mut String::new()).unwrap();
}

#[test]
fn connections_with_the_address_of_another_node_are_counted_once() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[p.pods[0]])).unwrap();
        node.dataplane.sync_nodes(&BTreeSet::from([p.world, p.node])).unwrap();
        far_pod(&node, p);
        sandbox.enter_cgroup();
        let server = node.pods[0].run(move || tcp_server(p.pods[0], 8080, 2));
        sandbox.leave_cgroup();
        // With ports for SNAT: a pod of that node uses a node port of this one, and a client outside the cluster is forwarded
        // to a pod.
        for (port, to) in [(61_001_u16, (p.node, NODE_PORT)), (61_002, (p.pods[0], 8080))] {
            node.world.run(move || connect_from((p.world, port).into(), to.into()));
        }
        server.join().unwrap();
        let (found, service, edge) = only_edge(&node.dataplane, 1);
        assert_eq!((found, service, edge.opened), (key(p.world, (p.pods[0], 8080)), None, 1));
    });
}

#[test]
fn udp_sockets_of_pods_are_counted_once_for_each_backend() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Udp, &[p.pods[1]])).unwrap();
        node.dataplane.add_namespace(node.veths[0], &node.pods[0].path()).unwrap();
        sandbox.enter_cgroup();
        let server = node.pods[1].run(move || UdpSocket::bind((p.pods[1], 8080)).unwrap());
        server.set_read_timeout(WAIT).unwrap();
        node.pods[0].run(move || {
            let socket = UdpSocket::bind((p.any, 0)).unwrap();
            for _ in 0..2 {
                socket.send_to(b"?", (p.vip, 80)).unwrap();
            }
        });
        for _ in 0..2 {
            assert_eq!(server.recv(&mut [0; 8]).unwrap(), 1);
        }
        let (found, service, edge) = only_edge(&node.dataplane, 0);
        let desired = EdgeKey { proto: proto::UDP, ..key(p.pods[0], (p.pods[1], 8080)) };
        assert_eq!((found, service.as_deref()), (desired, Some("default/web")));
        assert_eq!((edge.opened, edge.sent), (1, 0));
    });
}

#[test]
fn bytes_of_datagrams_are_counted_by_the_node_of_the_client_or_for_clients_outside() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        far_pod(&node, p);
        let [near, server] = p.pods;
        let socket = node.pods[1].run(move || UdpSocket::bind((server, 8080)).unwrap());
        let clients = [(&node.pods[0], near), (&node.world, p.world), (&node.world, p.far_pod)];
        for (netns, address) in clients {
            let client = netns.run(move || UdpSocket::bind((address, 0)).unwrap());
            [&client, &socket].iter().for_each(|one| one.set_read_timeout(WAIT).unwrap());
            // The second one has fragments.
            for len in [100, 3000] {
                client.send_to(&vec![0; len], (server, 8080)).unwrap();
                let (_, sender) = socket.recv_from(&mut [0; 8]).unwrap();
                socket.send_to(&[0; 7], sender).unwrap();
                assert_eq!(client.recv(&mut [0; 8]).unwrap(), 7);
            }
        }
        run(sandbox, "skep_from_pod", node.veths[0], &Packet::ping(Ip::new(near, p.far_pod), 9));
        run(sandbox, "skep_to_pod", node.veths[0], &Packet::pong(Ip::new(p.far_pod, near), 9));
        let found = node
            .dataplane
            .datagrams()
            .unwrap()
            .into_iter()
            .map(|(key, edge)| (key, edge.sent, edge.received));
        let udp = |client| EdgeKey { proto: proto::UDP, ..key(client, (server, 8080)) };
        let echo = EdgeKey {
            proto: if near.is_ipv4() { proto::ICMP } else { proto::ICMPV6 },
            ..key(near, (p.far_pod, 0))
        };
        let expected =
            [(udp(near), 3100, 14), (udp(p.world), 3100, 14), (udp(p.far_pod), 0, 0), (echo, 8, 8)];
        assert_eq!(BTreeSet::from_iter(found), expected.into());
        node.dataplane.forget_edges(&expected.map(|(key, ..)| key)).unwrap();
        assert_eq!(node.dataplane.datagrams().unwrap(), []);
    });
}
