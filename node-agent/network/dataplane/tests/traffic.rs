//! Real packets through a node with two pods, the host, and external machines, each in a network namespace of its own.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests
#![allow(unsafe_code)] // socket options without a wrapper

use crate::common;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;

use aya::programs::TcAttachType;
use aya::programs::tc::qdisc_detach_program;
use common::packet::{Ip, Packet, association, crc32c};
use common::world::{NODE_PORT, Node, Plan, V4, WAIT, ask, both, far_pod, node, service, tcp_server};
use common::{Netns, Sandbox, sandboxed, wire};
use nix::sys::socket::{
    AddressFamily, Backlog, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, bind, connect,
    listen, recv, socket,
};
use skep_dataplane::{Config, Dataplane, Forwarding, PortSpec, Protocol, TcMode, XdpMode};
use skep_testing::skip;

/// Checks traffic between pods, host and external machine in all directions, and its counters.
fn check_traffic(sandbox: &Sandbox, p: &'static Plan, tc: TcMode) -> Node {
    let node = node(sandbox, p, tc);
    let bulk = 300_000;
    // Pod to pod, in both directions.
    let server = node.pods[1].spawn(move || tcp_server(p.pods[1], 80, 2)).join().unwrap();
    assert_eq!(node.pods[0].run(move || ask((p.pods[1], 80).into(), bulk)), format!("{} {bulk}", p.pods[0]));
    // Host to pod: the host uses the source address of its route.
    assert!(ask((p.pods[1], 80).into(), 10).ends_with(" 10"));
    server.join().unwrap();
    // Pod to host.
    let server = tcp_server(p.node, 8080, 1);
    assert_eq!(node.pods[0].run(move || ask((p.node, 8080).into(), 10)), format!("{} 10", p.pods[0]));
    server.join().unwrap();
    // Pod to outside with SNAT: TCP with bulk data, fragmented UDP, and an ICMP error.
    let server = node.world.spawn(move || tcp_server(p.world, 443, 2)).join().unwrap();
    for pod in &node.pods {
        assert_eq!(pod.run(move || ask((p.world, 443).into(), bulk)), format!("{} {bulk}", p.node));
    }
    server.join().unwrap();
    let echo = node.world.spawn(move || {
        let socket = UdpSocket::bind((p.world, 53)).unwrap();
        std::thread::spawn(move || {
            let mut buffer = vec![0; 9000];
            let (n, from) = socket.recv_from(&mut buffer).unwrap();
            socket.send_to(&buffer[..n], from).unwrap();
            from
        })
    });
    let echo = echo.join().unwrap();
    node.pods[0].run(move || {
        let socket = UdpSocket::bind((p.pods[0], 0)).unwrap();
        socket.set_read_timeout(WAIT).unwrap();
        let sent: Vec<u8> = (0..4000_u32).map(|i| i as u8).collect();
        socket.send_to(&sent, (p.world, 53)).unwrap();
        let mut buffer = vec![0; 9000];
        let (n, from) = socket.recv_from(&mut buffer).unwrap();
        assert_eq!(
            (&buffer[..n], from),
            (&sent[..], (p.world, 53).into()),
            "three fragments in each direction"
        );
    });
    assert_eq!(echo.join().unwrap().ip(), p.node);
    node.pods[0].run(move || {
        let socket = UdpSocket::bind((p.pods[0], 0)).unwrap();
        socket.set_read_timeout(WAIT).unwrap();
        socket.connect((p.world, 9)).unwrap();
        socket.send(b"?").unwrap();
        let error = socket.recv(&mut [0; 8]).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused, "the ICMP error returned");
    });
    // The counters show at least what was sent, in both directions.
    let counters = node.dataplane.counters().unwrap();
    for veth in node.veths {
        let traffic = counters.pods.iter().find(|c| c.pod.ifindex == veth).unwrap().traffic;
        assert!(traffic.tx_bytes > bulk as u64 && traffic.tx_packets > 0, "{traffic:?}");
        assert!(traffic.rx_packets > 0 && traffic.rx_bytes >= 54 * traffic.rx_packets / 2, "{traffic:?}");
    }
    let received = counters.pods.iter().find(|c| c.pod.ifindex == node.veths[1]).unwrap().traffic.rx_bytes;
    assert!(received > bulk as u64, "packets redirected from the other pod are counted: {received}");
    assert!(counters.node_drops.is_empty(), "{:?}", counters.node_drops);
    node
}

#[test]
fn traffic_works_with_tcx() {
    both(|sandbox, p| drop(check_traffic(sandbox, p, TcMode::Probe)));
}

#[test]
fn traffic_works_with_clsact() {
    both(|sandbox, p| {
        let Node { dataplane, world: _world, pods: _pods, .. } = check_traffic(sandbox, p, TcMode::Clsact);
        drop(dataplane);
        // Filters are adopted, their programs replaced in place, and removed at the end.
        let config = Config { uplinks: wire::uplinks("uplink"), tc: TcMode::Clsact, ..sandbox.config() };
        let again = Dataplane::open(config).unwrap();
        assert_eq!(again.opened().links_created, 0);
        let points: Vec<String> =
            again.status().unwrap().programs.into_iter().flat_map(|p| p.attach_points).collect();
        assert!(points.contains(&"uplink egress (clsact)".to_owned()), "{points:?}");
        assert!(again.list_attached().unwrap().iter().all(|p| p.attached));
        drop(again);
        assert!(skep_dataplane::remove_all(&sandbox.dir, "test", "n1.example.org").unwrap());
        for name in ["uplink", "veth0", "veth1"] {
            for direction in [TcAttachType::Ingress, TcAttachType::Egress] {
                for program in ["skep_from_pod", "skep_to_pod", "skep_from_net", "skep_to_net"] {
                    assert!(
                        qdisc_detach_program(name, direction, program).is_err(),
                        "{program} is left on {name}"
                    );
                }
            }
        }
    });
}

#[test]
fn service_is_reachable_from_pod_and_host() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[p.pods[1]])).unwrap();
        let server = node.pods[1].spawn(move || tcp_server(p.pods[1], 8080, 4)).join().unwrap();
        // The process is outside the node's cgroup, so the packets get DNAT at tc.
        assert_eq!(
            node.pods[0].run(move || ask((p.vip, 80).into(), 300_000)),
            format!("{} 300000", p.pods[0])
        );
        // Hairpin: the pod sees the node's address, since it would not reply to its own.
        assert_eq!(node.pods[1].run(move || ask((p.vip, 80).into(), 300_000)), format!("{} 300000", p.node));
        sandbox.enter_cgroup();
        assert_eq!(node.pods[0].run(move || ask((p.vip, 80).into(), 1000)), format!("{} 1000", p.pods[0]));
        assert!(ask((p.vip, 80).into(), 1000).ends_with(" 1000"));
        server.join().unwrap();
    });
}

#[test]
fn node_port_is_reachable_from_outside() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        far_pod(&node, p);
        let bulk = 300_000;
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[p.pods[0]])).unwrap();
        let server = node.pods[0].spawn(move || tcp_server(p.pods[0], 8080, 2)).join().unwrap();
        let seen = node.world.run(move || ask((p.node, NODE_PORT).into(), bulk));
        assert_eq!(seen, format!("{} {bulk}", p.world), "a pod of the node sees the client");
        let seen = node.pods[1].run(move || ask((p.node, NODE_PORT).into(), bulk));
        assert_eq!(seen, format!("{} {bulk}", p.pods[1]), "also a pod without socket hooks");
        server.join().unwrap();
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[p.far_pod])).unwrap();
        let server = node.world.spawn(move || tcp_server(p.far_pod, 8080, 2)).join().unwrap();
        let seen = node.world.run(move || ask((p.node, NODE_PORT).into(), bulk));
        assert_eq!(seen, format!("{} {bulk}", p.node), "a pod on another node sees this node");
        let seen = node.pods[1].run(move || ask((p.node, NODE_PORT).into(), bulk));
        assert_eq!(seen, format!("{} {bulk}", p.pods[1]));
        server.join().unwrap();
    });
}

#[test]
fn udp_node_port_returns_fragments_and_errors() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        far_pod(&node, p);
        for pod in [p.pods[0], p.far_pod] {
            node.dataplane.sync_services(&service(p, Protocol::Udp, &[pod])).unwrap();
            let place = if pod == p.far_pod { &node.world } else { &node.pods[0] };
            let socket = place.run(move || UdpSocket::bind((pod, 8080)).unwrap());
            let echo = std::thread::spawn(move || {
                let mut buffer = vec![0; 9000];
                let (n, from) = socket.recv_from(&mut buffer).unwrap();
                socket.send_to(&buffer[..n], from).unwrap();
            });
            node.world.run(move || {
                let socket = UdpSocket::bind((p.world, 0)).unwrap();
                socket.set_read_timeout(WAIT).unwrap();
                let sent: Vec<u8> = (0..4000_u32).map(|i| i as u8).collect();
                socket.send_to(&sent, (p.node, NODE_PORT)).unwrap();
                let mut buffer = vec![0; 9000];
                let (n, from) = socket.recv_from(&mut buffer).unwrap();
                assert_eq!((&buffer[..n], from), (&sent[..], (p.node, NODE_PORT).into()));
            });
            echo.join().unwrap();
            // The backend's port is closed, and the client gets the error.
            assert_refused(&node.world, p, p.world);
        }
        // There is no endpoint: the node refuses the connection.
        node.dataplane.sync_services(&service(p, Protocol::Udp, &[])).unwrap();
        assert_refused(&node.world, p, p.world);
        assert_refused(&node.pods[0], p, p.pods[0]);
    });
}

fn assert_refused(place: &Netns, p: &'static Plan, from: IpAddr) {
    place.run(move || {
        let socket = UdpSocket::bind((from, 0)).unwrap();
        socket.set_read_timeout(WAIT).unwrap();
        socket.connect((p.node, NODE_PORT)).unwrap();
        socket.send(b"?").unwrap();
        let error = socket.recv(&mut [0; 8]).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
    });
}

#[test]
fn connections_without_endpoints_are_refused_at_once() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[])).unwrap();
        let refused = |to: (IpAddr, u16)| {
            let error = TcpStream::connect_timeout(&to.into(), WAIT.unwrap()).unwrap_err();
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused, "{to:?}");
        };
        node.world.run(move || refused((p.node, NODE_PORT)));
        node.pods[0].run(move || {
            refused((p.node, NODE_PORT));
            refused((p.vip, 80));
        });
    });
}

/// A raw socket for SCTP packets, since not every kernel supports the protocol.
fn raw(at: IpAddr) -> UdpSocket {
    let family = if at.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Sctp).unwrap();
    bind(socket.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(at, 0))).unwrap();
    let socket = UdpSocket::from(socket);
    socket.set_read_timeout(WAIT).unwrap();
    socket
}

/// An [`association`] with the further chunk SHUTDOWN COMPLETE, so that a kernel with SCTP ignores the packet (RFC 9260, 8.4). Otherwise
/// that kernel would reply with an ABORT, which ends the conntrack entry.
fn unanswered(sport: u16, dport: u16, kind: u8, len: usize) -> Vec<u8> {
    let mut packet = [association(sport, dport, kind, len), vec![14, 0, 0, 4]].concat();
    let checksum = crc32c(&packet);
    packet[8..12].copy_from_slice(&checksum);
    packet
}

/// Receives the next packet whose first chunk has this type: sender, ports, and the packet from there on.
fn receive(socket: &UdpSocket, kind: u8) -> (IpAddr, [u16; 2], Vec<u8>) {
    loop {
        let mut packet = vec![0; 2000];
        let (n, from) = socket.recv_from(&mut packet).unwrap();
        packet.truncate(n);
        if from.is_ipv4() {
            packet.drain(..usize::from(packet[0] & 15) * 4); // raw sockets return the IP header
        }
        let port = |at: usize| u16::from_be_bytes([packet[at], packet[at + 1]]);
        if packet[12] == kind {
            return (from.ip(), [port(0), port(2)], packet);
        }
    }
}

#[test]
fn sctp_node_port_has_valid_checksums() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        far_pod(&node, p);
        for (pod, seen) in [(p.pods[0], p.world), (p.far_pod, p.node)] {
            node.dataplane.sync_services(&service(p, Protocol::Sctp, &[pod])).unwrap();
            let place = if pod == p.far_pod { &node.world } else { &node.pods[0] };
            let (server, client) = (place.run(move || raw(pod)), node.world.run(move || raw(p.world)));
            client.send_to(&unanswered(50_000, NODE_PORT, 1, 16), (p.node, 0)).unwrap();
            let (from, [sport, dport], packet) = receive(&server, 1);
            assert_eq!((from, dport, &packet[8..12]), (seen, 8080, &crc32c(&packet)[..]));
            server.send_to(&unanswered(8080, sport, 2, 300), (from, 0)).unwrap();
            let (from, ports, packet) = receive(&client, 2);
            assert_eq!((from, ports), (p.node, [NODE_PORT, 50_000]));
            assert_eq!(packet[8..12], crc32c(&packet));
        }
    });
}

/// Sends a frame as a kernel does with checksum offload for SCTP: with a checksum of zero.
fn send_without_checksum(ifindex: u32, mut packet: Packet) {
    let start = packet.l4();
    packet.0[start + 8..start + 12].fill(0);
    packet.0[..6].fill(0xff);
    // `struct virtio_net_hdr`: needs a checksum, start of the covered bytes, offset of the checksum.
    let frame = [&[1, 0, 0, 0, 0, 0, start as u8, 0, 8, 0], &packet.0[..]].concat();
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None).unwrap();
    let (yes, fd) = (1, socket.as_raw_fd());
    // SAFETY: all zero is a valid address.
    let mut to: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    (to.sll_family, to.sll_ifindex) = (libc::AF_PACKET as u16, ifindex as i32);
    // SAFETY: both calls read live values with their lengths.
    let sent = unsafe {
        libc::setsockopt(fd, libc::SOL_PACKET, libc::PACKET_VNET_HDR, (&raw const yes).cast(), 4);
        let (address, len) = ((&raw const to).cast(), size_of_val(&to) as u32);
        libc::sendto(fd, frame.as_ptr().cast(), frame.len(), 0, address, len)
    };
    assert_eq!(sent, frame.len() as isize, "{}", std::io::Error::last_os_error());
}

#[test]
fn offloaded_sctp_checksum_stays_zero() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Sctp, &[p.pods[1]])).unwrap();
        let server = node.pods[1].run(move || raw(p.pods[1]));
        let packet = Packet::sctp(Ip::new(p.pods[0], p.vip), 40_000, 80, 1, 16);
        node.pods[0].run(move || send_without_checksum(wire::index("eth0"), packet));
        let (from, ports, packet) = receive(&server, 1);
        assert_eq!((from, ports, &packet[8..12]), (p.pods[0], [40_000, 8080], &[0; 4][..]));
    });
}

/// An SCTP socket in the style of TCP (RFC 6458, 4); none if the kernel lacks SCTP.
fn association_socket(at: SocketAddr) -> Option<OwnedFd> {
    let family = if at.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket = socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, SockProtocol::Sctp).ok()?;
    // Binds one address, so that no other is offered to the peer.
    bind(socket.as_raw_fd(), &SockaddrStorage::from(at)).unwrap();
    Some(socket)
}

/// Reads until the end of a line: an association cannot be half closed.
fn read_line(stream: &mut TcpStream) -> Vec<u8> {
    let (mut text, mut buffer) = (Vec::new(), vec![0; 70_000]);
    while text.last() != Some(&b'\n') {
        let n = stream.read(&mut buffer).unwrap();
        assert_ne!(n, 0, "the connection ended early");
        text.extend_from_slice(&buffer[..n]);
    }
    text
}

fn ask_by_association(from: IpAddr, to: SocketAddr, bytes: usize) -> String {
    let mut stream = TcpStream::from(association_socket((from, 0).into()).unwrap());
    stream.set_write_timeout(WAIT).unwrap();
    stream.set_read_timeout(WAIT).unwrap();
    connect(stream.as_raw_fd(), &SockaddrStorage::from(to)).unwrap();
    stream.write_all(&[&vec![b'x'; bytes - 1][..], b"\n"].concat()).unwrap();
    String::from_utf8(read_line(&mut stream)).unwrap().trim().to_owned()
}

#[test]
#[ignore = "needs SCTP: the group `machines` runs it on Debian's kernel"]
fn sctp_sockets_reach_services_and_external_servers() {
    both(|sandbox, p| {
        if skip::unless(association_socket((p.any, 0).into()).is_some(), "SCTP in the kernel") {
            return;
        }
        let node = node(sandbox, p, TcMode::Probe);
        far_pod(&node, p);
        let serve = |place: &Netns, at: (IpAddr, u16), n: usize| {
            place.spawn(move || {
                let socket = association_socket(at.into()).unwrap();
                listen(&socket, Backlog::new(8).unwrap()).unwrap();
                let listener = TcpListener::from(socket);
                std::thread::spawn(move || {
                    for _ in 0..n {
                        let (mut stream, from) = listener.accept().unwrap();
                        let n = read_line(&mut stream).len();
                        stream.write_all(format!("{} {n}\n", from.ip()).as_bytes()).unwrap();
                    }
                })
            })
        };
        let bulk = 60_000;
        for (pod, seen) in [(p.pods[0], p.world), (p.far_pod, p.node)] {
            node.dataplane.sync_services(&service(p, Protocol::Sctp, &[pod])).unwrap();
            let place = if pod == p.far_pod { &node.world } else { &node.pods[0] };
            let server = serve(place, (pod, 8080), 3).join().unwrap();
            let outside =
                node.world.run(move || ask_by_association(p.world, (p.node, NODE_PORT).into(), bulk));
            assert_eq!(outside, format!("{seen} {bulk}"));
            for to in [(p.node, NODE_PORT), (p.vip, 80)] {
                let inside = node.pods[1].run(move || ask_by_association(p.pods[1], to.into(), bulk));
                assert_eq!(inside, format!("{} {bulk}", p.pods[1]));
            }
            server.join().unwrap();
        }
        let server = serve(&node.world, (p.world, 9999), 1).join().unwrap();
        let out = node.pods[1].run(move || ask_by_association(p.pods[1], (p.world, 9999).into(), bulk));
        assert_eq!(out, format!("{} {bulk}", p.node));
        server.join().unwrap();
    });
}

/// Connections of each protocol from outside to the NodePort.
struct Clients(TcpStream, UdpSocket);

impl Clients {
    fn begin(node: &Netns, p: &'static Plan) -> Self {
        node.run(move || {
            let to = SocketAddr::from((p.node, NODE_PORT));
            let (tcp, udp) = (TcpStream::connect_timeout(&to, WAIT.unwrap()), UdpSocket::bind((p.world, 0)));
            let (tcp, udp) = (tcp.unwrap(), udp.unwrap());
            udp.connect(to).unwrap();
            tcp.set_read_timeout(WAIT).unwrap();
            udp.set_read_timeout(WAIT).unwrap();
            Self(tcp, udp)
        })
    }

    /// Sends a message and receives it back.
    fn exchange(&mut self) {
        let (sent, mut received) = ([b'x'; 5000], [0; 5000]);
        self.0.write_all(&sent).unwrap();
        self.0.read_exact(&mut received).unwrap();
        assert_eq!(received, sent);
        for len in [1, 1000] {
            self.1.send(&sent[..len]).unwrap();
            assert_eq!(self.1.recv(&mut received).unwrap(), len);
        }
    }
}

/// Echoes what it receives, until the test ends.
fn echo(at: IpAddr, port: u16) {
    let (tcp, udp) = (TcpListener::bind((at, port)).unwrap(), UdpSocket::bind((at, port)).unwrap());
    std::thread::spawn(move || {
        for stream in tcp.incoming() {
            let stream = stream.unwrap();
            std::thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
        }
    });
    std::thread::spawn(move || {
        let mut buffer = [0; 2000];
        while let Ok((n, from)) = udp.recv_from(&mut buffer) {
            udp.send_to(&buffer[..n], from).unwrap();
        }
    });
}

/// How many of the captured packets for the node have the sum of their pseudo-header as checksum. XDP must leave these to the network
/// stack: it cannot tell the one complete checksum in 65,536 that has this value from one that is offloaded.
fn look_offloaded(capture: &OwnedFd, node: IpAddr) -> u64 {
    let (mut buffer, mut found) = ([0; 2000], 0);
    while let Ok(len) = recv(capture.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
        let packet = Packet(buffer[..len].to_vec());
        if matches!(buffer[12..14], [0x08, 0x00] | [0x86, 0xdd]) && packet.dst() == node {
            let at = match packet.protocol() {
                6 => 16,
                17 => 6,
                _ => continue,
            };
            found += u64::from(packet.clone().with_checksum_offload(at) == packet);
        }
    }
    found
}

#[test]
fn connections_survive_enabling_and_disabling_xdp() {
    both(|sandbox, p| {
        // The kernel's count of forwarded packets tells which ones XDP has left alone.
        sandbox.forwarding.set(Forwarding::Kernel);
        let Node { mut dataplane, world, pods: _pods, veths: _ } = {
            let node = node(sandbox, p, TcMode::Probe);
            far_pod(&node, p);
            node
        };
        let mut view = service(p, Protocol::Tcp, &[p.far_pod]);
        let udp = service(p, Protocol::Udp, &[p.far_pod]).services[0].ports.clone();
        Arc::make_mut(&mut view.services[0])
            .ports
            .extend(udp.into_iter().map(|port| PortSpec { name: "udp".into(), ..port }));
        dataplane.sync_services(&view).unwrap();
        world.run(move || echo(p.far_pod, 8080));
        let _program = world.run(|| wire::attach_passing_xdp("eth0"));
        let mut clients = Vec::new();
        for (mode, full_checksums) in [
            (XdpMode::Always, false),
            (XdpMode::Always, true),
            (XdpMode::Off, true),
            (XdpMode::Always, true),
            (XdpMode::Off, true),
        ] {
            drop(dataplane);
            let config = Config { uplinks: wire::uplinks("uplink"), xdp: mode, ..sandbox.config() };
            dataplane = Dataplane::open(config).unwrap();
            assert_eq!(dataplane.opened().xdp_unavailable, None);
            if full_checksums {
                world.run(|| wire::disable_checksum_offload("eth0"));
            }
            clients.push(Clients::begin(&world, p));
            clients.iter_mut().for_each(Clients::exchange);
            let (capture, before) = (wire::frames("uplink"), wire::forwarded());
            clients.push(Clients::begin(&world, p));
            clients.iter_mut().for_each(Clients::exchange);
            let by_stack = wire::forwarded() - before;
            // More than three among a few hundred are no coincidence.
            let by_chance = look_offloaded(&capture, p.node).min(3);
            assert_eq!(
                by_stack <= by_chance,
                mode == XdpMode::Always && full_checksums,
                "{mode:?}: {by_stack} packets passed the network stack, {by_chance} of them for their checksum"
            );
        }
        assert!(dataplane.counters().unwrap().node_drops.is_empty());
    });
}

#[test]
fn foreign_xdp_program_is_kept() {
    sandboxed(|sandbox| {
        let world = Netns::new();
        wire::address(wire::veth("uplink", &world), V4.node, V4.prefix);
        let open = |xdp| {
            Dataplane::open(Config { uplinks: wire::uplinks("uplink"), xdp, ..sandbox.config() }).unwrap()
        };
        let xdp_status = |dataplane: Dataplane| {
            let programs = dataplane.status().unwrap().programs;
            let program = programs.into_iter().find(|p| p.name == "skep_from_wire").unwrap();
            (program.attach_points, dataplane.opened().xdp_unavailable.clone().unwrap_or_default())
        };
        let foreign = wire::attach_passing_xdp("uplink");
        let (places, why) = xdp_status(open(XdpMode::Always));
        assert!(places.is_empty() && why.contains("another XDP program"), "{places:?} {why}");
        drop(foreign);
        let native = (vec!["uplink xdp (native)".to_owned()], String::new());
        assert_eq!(xdp_status(open(XdpMode::Always)), native);
        let again = open(XdpMode::Always);
        assert_eq!(again.opened().links_created, 0);
        assert_eq!(xdp_status(again), native);
        let (places, why) = xdp_status(open(XdpMode::Auto));
        assert!(places.is_empty() && why.contains("veth"), "{places:?} {why}");
        assert_eq!(xdp_status(open(XdpMode::Always)), native);
        assert_eq!(xdp_status(open(XdpMode::Off)), (vec![], String::new()));
    });
}
