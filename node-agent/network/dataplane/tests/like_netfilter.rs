//! Cases in which programs rely on what netfilter's connection tracking does. [`crate::netfilter`] generates others.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use common::exposed::{NODE_PORT, exposed, inbound, outbound, sync};
use common::node::{Node, both, run};
use common::packet::{Ip, Packet};
use common::policies::entries;
use common::table::age;
use common::world::{self, WAIT};
use skep_abi::conntrack::tcp_flags::{ACK, RST, SYN};
use skep_dataplane::{Protocol, ServiceSpec, ServiceView, TcMode};
use socket2::{Domain, Socket, Type};

#[test]
fn privileged_source_ports_stay_privileged() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.elsewhere]));
        let mount = |pod, port| Packet::tcp(Ip::new(pod, p.outside), port, 2049, SYN);
        let first = outbound(sandbox, &node, &mount(p.pod_a, 840));
        assert_eq!((first.src(), first.ports().0), (p.node, 840));
        let second = outbound(sandbox, &node, &mount(p.pod_b, 840));
        assert!((600..1024).contains(&second.ports().0) && second.ports().0 != 840);
        assert_eq!(inbound(sandbox, &node, &second.answer()), mount(p.pod_b, 840).answer());
        let own = outbound(sandbox, &node, &mount(p.node, 840));
        assert!(![840, second.ports().0].contains(&own.ports().0), "the node comes later, too");
        assert_eq!(inbound(sandbox, &node, &own.answer()), mount(p.node, 840).answer());

        let _server = TcpListener::bind((p.node, 22)).unwrap();
        let port = outbound(sandbox, &node, &mount(p.pod_a, 22)).ports().0;
        assert!(port < 512 && port != 22, "a pod gets no connections to the node's server");
        let forwarded =
            inbound(sandbox, &node, &Packet::tcp(Ip::new(p.outside, p.node), 841, NODE_PORT, SYN));
        assert_eq!(outbound(sandbox, &node, &forwarded).ports(), (841, 8080));
    });
}

#[test]
fn only_a_reset_with_the_right_number_ends_a_connection() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.elsewhere]));
        // Each test segment has four bytes.
        for (reset_at, left) in [(1_u32 << 30, 4), (7, 4), (8, 0)] {
            let send = |flags, number: u32| {
                let mut packet = Packet::tcp(Ip::new(p.outside, p.node), 40_000, NODE_PORT, flags);
                let at = packet.l4() + 4;
                packet.0[at..at + 4].copy_from_slice(&number.to_be_bytes());
                outbound(sandbox, &node, &inbound(sandbox, &node, &packet.seal(16)))
            };
            if entries(&node.dataplane, "CONNTRACK") == 0 {
                outbound(sandbox, &node, &inbound(sandbox, &node, &send(SYN, 0).answer()));
                send(ACK, 4);
            }
            send(RST, reset_at);
            age(sandbox, 45);
            node.dataplane.remove_expired_connections().unwrap();
            assert_eq!(entries(&node.dataplane, "CONNTRACK"), left, "a reset at {reset_at}");
        }
    });
}

#[test]
fn answers_to_the_node_are_not_taken_by_a_front_end_with_the_same_port() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_b]));
        let ask = |to| Packet::udp(Ip::new(p.node, to), NODE_PORT, 7000, true);
        for server in [p.outside, p.elsewhere] {
            assert_eq!(outbound(sandbox, &node, &ask(server)), ask(server));
            assert_eq!(inbound(sandbox, &node, &ask(server).answer()), ask(server).answer());
        }
        run(sandbox, "skep_to_pod", node.a, &ask(p.pod_a));
        assert_eq!(run(sandbox, "skep_from_pod", node.a, &ask(p.pod_a).answer()).1.dst(), p.node);
        assert_eq!(
            inbound(sandbox, &node, &ask(p.neighbor).answer()).dst(),
            p.pod_b,
            "nobody has asked that one"
        );
    });
}

#[test]
fn a_udp_socket_keeps_its_backend_whichever_call_sends() {
    world::both(|sandbox, p| {
        let node = world::node(sandbox, p, TcMode::Probe);
        world::far_pod(&node, p);
        node.dataplane.add_namespace(node.veths[0], &node.pods[0].path()).unwrap();
        sandbox.enter_cgroup();
        for (netns, letter) in [(&node.pods[1], b"a"), (&node.world, b"b")] {
            let at = if letter == b"a" { p.pods[1] } else { p.far_pod };
            let server = netns.run(move || UdpSocket::bind((at, 8080)).unwrap());
            std::thread::spawn(move || {
                while let Ok((_, from)) = server.recv_from(&mut [0]) {
                    server.send_to(letter, from).unwrap();
                }
            });
        }
        // The hooks translate the first port, and tc the second.
        for port in [53, 7143] {
            let mut view = world::service(p, Protocol::Udp, &[p.pods[1], p.far_pod]);
            std::sync::Arc::make_mut(&mut view.services[0]).ports[0].port = port;
            node.dataplane.sync_services(&view).unwrap();
            node.pods[0].run(move || {
                for _ in 0..20 {
                    let (socket, to) = (UdpSocket::bind((p.any, 0)).unwrap(), SocketAddr::new(p.vip, port));
                    socket.set_read_timeout(WAIT).unwrap();
                    let answer = |sent: std::io::Result<usize>| {
                        let mut letter = [0];
                        assert_eq!((sent.unwrap(), socket.recv_from(&mut letter).unwrap().1), (1, to));
                        letter
                    };
                    let first = answer(socket.send_to(b".", to));
                    socket.connect(to).unwrap();
                    assert_eq!([answer(socket.send(b".")), answer(socket.send_to(b".", to))], [first; 2]);
                }
            });
        }
    });
}

#[test]
fn one_source_port_reaches_a_pod_at_several_addresses() {
    world::both(|sandbox, p| {
        let node = world::node(sandbox, p, TcMode::Probe);
        world::far_pod(&node, p);
        node.dataplane.add_namespace(node.veths[0], &node.pods[0].path()).unwrap();
        let other = match p.vip {
            IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() + 1).into()),
            IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() + 1).into()),
        };
        let ports = [Protocol::Tcp, Protocol::Udp].map(|protocol| {
            let port = world::service(p, protocol, &[p.pods[1]]).services[0].ports[0].clone();
            skep_dataplane::PortSpec { name: format!("{protocol:?}"), ..port }
        });
        let first = ServiceSpec {
            name: "a".into(),
            cluster_ips: vec![p.vip],
            ports: ports.to_vec(),
            ..ServiceSpec::default()
        };
        let mut second = ServiceSpec { name: "b".into(), cluster_ips: vec![other], ..first.clone() };
        second.ports.iter_mut().for_each(|port| port.node_port = None);
        node.dataplane.sync_services(&ServiceView::from_iter([first, second])).unwrap();
        let at = SocketAddr::new(p.pods[1], 8080);
        let (listener, server) =
            node.pods[1].run(move || (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap()));
        server.set_read_timeout(WAIT).unwrap();
        let (node_port, services) =
            (SocketAddr::new(p.node, NODE_PORT), [p.vip, other].map(|ip| SocketAddr::new(ip, 80)));
        for (client, port, targets) in [
            (&node.world, 5060, [node_port, at]),
            (&node.world, 5061, [at, node_port]),
            (&node.pods[0], 5060, services),
        ] {
            if targets == services {
                // The hooks see the sockets of pods, but not those of the external machine.
                sandbox.enter_cgroup();
            }
            let from = SocketAddr::new(p.any, port);
            let connect = move |to: SocketAddr| {
                let socket = Socket::new(Domain::for_address(to), Type::STREAM, None).unwrap();
                socket.set_reuse_address(true).unwrap();
                socket.bind(&from.into()).unwrap();
                socket.connect_timeout(&to.into(), WAIT.unwrap()).unwrap();
                socket.set_read_timeout(WAIT).unwrap();
                TcpStream::from(socket)
            };
            let streams = targets.map(|to| (client.run(move || connect(to)), listener.accept().unwrap().0));
            for (mut client, mut server) in streams {
                server.write_all(b"!").unwrap();
                client.read_exact(&mut [0]).unwrap();
            }
            let socket = client.run(move || UdpSocket::bind(from).unwrap());
            socket.set_read_timeout(WAIT).unwrap();
            let seen = targets
                .map(|to| socket.send_to(b"?", to).and_then(|_| server.recv_from(&mut [0])).unwrap().1);
            let sources =
                seen.map(|to| server.send_to(b"!", to).and_then(|_| socket.recv_from(&mut [0])).unwrap().1);
            assert_eq!(sources, targets);
        }
    });
}
