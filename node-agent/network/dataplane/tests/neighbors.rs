//! Beside a neighbour that fills the node's tables, connections are as on a quiet node, and only the neighbour lacks room.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use aya::maps::{HashMap, Map, MapData};
use aya::programs::SchedClassifier;
use common::exposed::{NODE_PORT, exposed, inbound, outbound, sync};
use common::node::{DROP, Node, both, run_program, set_snat_ports};
use common::packet::{Ip, Packet};
use common::policies::{Policies, Rule, all, drops, enforce, entries, forget_connections, received, sent};
use common::table::age;
use common::world::{self, WAIT};
use common::{Sandbox, preloaded};
use skep_abi::conntrack::tcp_flags::{ACK, FIN, SYN};
use skep_abi::policy::ANY_CLASS;
use skep_abi::{Account, Owner, bytes_of, limits};
use skep_dataplane::{Dataplane, DropReason, Lack, Protocol, ServiceSpec, ServiceView, Shared, TcMode};
use skep_testing::wait;
use socket2::{Domain, Socket, Type};

/// The size that the programs assume for a table in these tests.
const SIZE: u32 = 1024;

fn shrink(sandbox: &Sandbox, table: Shared) {
    let map = Map::HashMap(MapData::from_pin(sandbox.map("ALLOWANCES")).unwrap());
    let mut map: HashMap<_, [u8; 4], [u32; 2]> = map.try_into().unwrap();
    let key: [u8; 4] = bytes_of(&Account::of(table, Owner::NODE).whole()).try_into().unwrap();
    map.insert(key, [0, SIZE], 0).unwrap();
}

fn excesses(dataplane: &Dataplane) -> Vec<(Lack, String)> {
    dataplane.excesses().unwrap().into_iter().map(|excess| (excess.lack, excess.owner.to_string())).collect()
}

fn program(sandbox: &Sandbox, name: &str) -> SchedClassifier {
    SchedClassifier::from_pin(sandbox.program(name)).unwrap()
}

/// Lets the cleaner finish a few passes.
fn clean(dataplane: &Dataplane) {
    for _ in 0..3 {
        dataplane.remove_expired_connections().unwrap();
    }
}

#[test]
fn one_pod_gets_nearly_all_connections_and_is_the_only_one_without_room() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_b]));
        shrink(sandbox, Shared::Connections);
        let (to_net, from_net) = (program(sandbox, "skep_to_net"), program(sandbox, "skep_from_net"));
        let ask = |pod, port| {
            let (verdict, out) =
                run_program(&to_net, node.uplink, &Packet::udp(Ip::new(pod, p.outside), 5000, port, true));
            (verdict != DROP).then(|| out.answer())
        };
        let is_answered = |answer: Packet| run_program(&from_net, node.uplink, &answer).1.dst() != p.node;
        let answered = (1..SIZE as u16).filter(|port| ask(p.pod_a, *port).is_some_and(is_answered)).count();
        assert_eq!(answered as u32, SIZE / 2 / 16 * 15);

        let slow = ask(p.pod_b, 53).expect("another pod reaches the outside");
        let syn = |to, port| Packet::tcp(Ip::new(p.outside, to), 40_000 + port, port, SYN);
        assert_eq!(
            inbound(sandbox, &node, &Packet::tcp(Ip::new(p.outside, p.node), 9000, NODE_PORT, SYN)).dst(),
            p.pod_b
        );
        inbound(sandbox, &node, &syn(p.pod_b, 8080));
        assert_eq!(
            excesses(&node.dataplane),
            [(Lack::Room(Shared::Connections), "pod default/a".to_owned())]
        );

        age(sandbox, 3);
        clean(&node.dataplane);
        assert!(ask(p.pod_a, 2000).is_some(), "requests with one answer have made room");
        assert!(is_answered(slow), "the small owner still waits for its server");
    });
}

#[test]
fn a_flood_at_a_node_port_costs_only_its_service() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_b]));
        shrink(sandbox, Shared::Connections);
        let from_net = program(sandbox, "skep_from_net");
        for port in 1..SIZE as u16 {
            run_program(
                &from_net,
                node.uplink,
                &Packet::tcp(Ip::new(p.outside, p.node), port, NODE_PORT, SYN),
            );
        }
        assert_eq!(
            excesses(&node.dataplane),
            [(Lack::Room(Shared::Connections), "Service default/web".to_owned())]
        );
        outbound(sandbox, &node, &Packet::tcp(Ip::new(p.pod_b, p.outside), 40_000, 443, SYN));
    });
}

#[test]
fn idle_connections_of_the_largest_pod_make_room_for_a_smaller_one() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        shrink(sandbox, Shared::Connections);
        let (to_net, from_net) = (program(sandbox, "skep_to_net"), program(sandbox, "skep_from_net"));
        let connects = |pod, port| {
            let send = |flags| {
                run_program(&to_net, node.uplink, &Packet::tcp(Ip::new(pod, p.outside), 5000, port, flags))
            };
            let (verdict, out) = send(SYN);
            verdict != DROP
                && run_program(&from_net, node.uplink, &out.answer()).0 != DROP
                && send(ACK).0 != DROP
        };
        assert!((1..SIZE as u16).any(|port| !connects(p.pod_a, port)));
        age(sandbox, 10);
        clean(&node.dataplane);
        assert_eq!(
            entries(&node.dataplane, "CONNTRACK"),
            u64::from(SIZE / 16 * 15),
            "nobody else needs the room"
        );
        let mut wanted = 1..=100;
        for _ in 0..20 {
            while wanted.clone().next().is_some_and(|port| connects(p.pod_b, port)) {
                wanted.next();
            }
            clean(&node.dataplane);
        }
        assert!(wanted.is_empty(), "{wanted:?}");
        let evicted =
            excesses(&node.dataplane).into_iter().filter(|(lack, _)| matches!(lack, Lack::Evicted(_)));
        assert_eq!(evicted.map(|(_, owner)| owner).collect::<Vec<_>>(), ["pod default/a"]);
    });
}

#[test]
fn one_pod_leaves_ports_to_a_destination_for_others() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        set_snat_ports(sandbox, &(61_000..=61_511));
        let (to_net, from_net) = (program(sandbox, "skep_to_net"), program(sandbox, "skep_from_net"));
        let send = |pod, port| {
            run_program(&to_net, node.uplink, &Packet::udp(Ip::new(pod, p.outside), port, 53, true))
        };
        // With one of 496 ports left, 24 attempts fail 1,000 times once in 10^21 runs.
        let answers: Vec<_> =
            (2000..4000).map(|port| send(p.pod_a, port)).filter(|(verdict, _)| *verdict != DROP).collect();
        assert_eq!(answers.len(), 512 / 32 * 31);
        assert_eq!(excesses(&node.dataplane), [(Lack::Port, "pod default/a".to_owned())]);
        let ports = (2000..2200).map(|port| send(p.pod_b, port)).filter(|(verdict, _)| *verdict != DROP);
        assert_eq!(ports.count(), 512 / 32);

        answers.iter().for_each(|(_, out)| drop(run_program(&from_net, node.uplink, &out.answer())));
        age(sandbox, 3);
        assert!(
            (5000..5020).all(|port| send(p.pod_a, port).0 != DROP),
            "answered requests yield their ports"
        );
    });
}

#[test]
fn flows_outlast_the_connections_of_a_neighbor_and_end_with_their_own() {
    preloaded(|sandbox| {
        let (node, p) = (Node::new(sandbox), &common::node::V4);
        let policies = |ingress: &[Rule]| {
            Policies::of(&node.dataplane).pod(node.a, Some(&[]), None).pod(node.b, Some(ingress), None)
        };
        enforce(&node.dataplane, &policies(&[all(ANY_CLASS)]));
        shrink(sandbox, Shared::Flows);
        let request = |port, flags| Packet::tcp(Ip::new(p.elsewhere, p.pod_b), port, 50_051, flags);
        let reply = |port, flags| Packet::tcp(Ip::new(p.pod_b, p.elsewhere), 50_051, port, flags);
        for port in [1500, 1501] {
            assert!(
                received(sandbox, node.b, &request(port, SYN))
                    && sent(sandbox, node.b, &reply(port, SYN | ACK))
            );
        }
        assert!(
            received(sandbox, node.b, &request(1501, FIN | ACK))
                && sent(sandbox, node.b, &reply(1501, FIN | ACK))
        );
        assert_eq!(entries(&node.dataplane, "FLOWS"), 1, "the closed connection is only in the cache");

        let from_pod = program(sandbox, "skep_from_pod");
        for port in 0..2 * limits::POLICY_FLOWS {
            let datagram = Packet::udp(Ip::new(p.pod_a, p.elsewhere), port as u16, 7000, true);
            assert_ne!(run_program(&from_pod, node.a, &datagram).0, DROP);
        }
        assert_eq!(excesses(&node.dataplane), [(Lack::Room(Shared::Flows), "pod default/a".to_owned())]);
        let query = Packet::udp(Ip::new(p.pod_b, p.elsewhere), 4000, 53, true);
        assert!(sent(sandbox, node.b, &query));
        enforce(&node.dataplane, &policies(&[]));
        assert!(received(sandbox, node.b, &query.answer()));
        assert!(!sent(sandbox, node.b, &reply(1500, ACK)), "open egress does not keep it");
        assert!(!received(sandbox, node.b, &request(1500, ACK)));
    });
}

/// Even without its flow, as if it were older than the policies.
#[test]
fn the_rules_for_its_opener_decide_on_a_connection_whatever_its_ports() {
    world::both(|sandbox, p| {
        let node = world::node(sandbox, p, TcMode::Probe);
        let closed = || Policies::of(&node.dataplane);
        let denials = || drops(&node.dataplane, DropReason::Policy);
        for (from, to) in [(40_000, 5432), (40_001, 50_051), (1500, 5433), (1501, 50_052)] {
            for (pod, is_first_sender_client) in [(0, false), (0, true), (1, false), (1, true)] {
                enforce(&node.dataplane, &closed());
                let at = SocketAddr::new(p.pods[1], to);
                let listener = node.pods[1].run(move || TcpListener::bind(at).unwrap());
                let from = SocketAddr::new(
                    p.pods[0],
                    from + 10 * (2 * pod as u16 + u16::from(is_first_sender_client)),
                );
                let client = node.pods[0].run(move || {
                    let socket = Socket::new(Domain::for_address(at), Type::STREAM, None).unwrap();
                    socket.bind(&from.into()).unwrap();
                    socket.connect(&at.into()).unwrap();
                    TcpStream::from(socket)
                });
                let server = listener.accept().unwrap().0;
                let (mut first, mut second) =
                    if is_first_sender_client { (client, server) } else { (server, client) };
                second.set_read_timeout(WAIT).unwrap();
                // Pod 0 is the client, so only its egress matters, and only the ingress of pod 1.
                let deny = |ingress: bool| {
                    let (ingress, egress) =
                        if ingress { (Some(&[][..]), None) } else { (None, Some(&[][..])) };
                    enforce(&node.dataplane, &closed().pod(node.veths[pod], ingress, egress));
                    forget_connections(sandbox);
                };
                deny(pod == 0);
                first.write_all(b"1").unwrap();
                second.read_exact(&mut [0]).unwrap();
                deny(pod != 0);
                let before = denials();
                first.write_all(b"2").unwrap();
                wait::blocking("a drop", || denials() > before);
                second.set_nonblocking(true).unwrap();
                assert!(second.read(&mut [0]).is_err(), "{from} to {at}, rules of pod {pod}");
                // Resets leave nothing that would be sent again.
                enforce(&node.dataplane, &closed());
                Socket::from(first).set_linger(Some(std::time::Duration::ZERO)).unwrap();
            }
        }
    });
}

#[test]
fn the_first_policy_ends_a_connection_whose_listener_is_closed() {
    world::both(|sandbox, p| {
        let node = world::node(sandbox, p, TcMode::Probe);
        node.dataplane.add_namespace(node.veths[1], &node.pods[1].path()).unwrap();
        let [(mut client, mut accepted), (mut opened, mut server)] = [(0, 1), (1, 0)].map(|(from, to)| {
            let at = SocketAddr::new(p.pods[to], 8080);
            let listener = node.pods[to].run(move || TcpListener::bind(at).unwrap());
            (node.pods[from].run(move || TcpStream::connect(at).unwrap()), listener.accept().unwrap().0)
        });
        // The pod is in the middle of two transfers: the other one gets nothing for the moment.
        let closed = |veth| Policies::of(&node.dataplane).pod(veth, Some(&[]), Some(&[]));
        enforce(&node.dataplane, &closed(node.veths[0]));
        [&mut accepted, &mut opened].into_iter().for_each(|stream| stream.write_all(b"in flight").unwrap());
        enforce(&node.dataplane, &Policies::of(&node.dataplane).pod(node.veths[1], Some(&[]), None));
        server.set_read_timeout(WAIT).unwrap();
        server.read_exact(&mut [0; 9]).expect("the pod's own connection goes on");
        let is_refused = || {
            !node
                .dataplane
                .counters()
                .unwrap()
                .pods
                .iter()
                .find(|pod| pod.pod.ifindex == node.veths[1])
                .unwrap()
                .drops
                .is_empty()
        };
        wait::blocking("a drop by the pod's rules", is_refused);
        client.set_nonblocking(true).unwrap();
        assert!(client.read(&mut [0]).is_err());
    });
}

#[test]
fn the_peers_of_a_socket_last_as_long_as_the_socket() {
    preloaded(|sandbox| {
        let (dataplane, p) = (sandbox.open(), &world::V4);
        sandbox.enter_cgroup();
        let servers = ["127.0.0.2", "127.0.0.3"].map(|ip| UdpSocket::bind((ip, 8080)).unwrap());
        let serve = |index: usize| {
            let ip = servers[index].local_addr().unwrap().ip();
            dataplane.sync_services(&world::service(p, Protocol::Udp, &[ip])).unwrap();
        };
        serve(0);
        let connected = || {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            socket.connect((p.vip, 80)).unwrap();
            socket
        };
        let kept = connected();
        (0..22_000).for_each(|_| drop(connected()));
        assert_eq!(entries(&dataplane, "SOCKETS"), 1);
        serve(1);
        assert_eq!(dataplane.abort_stale_sockets().unwrap().reconnected, 1);
        kept.send(b"?").unwrap();
        servers[1].set_read_timeout(WAIT).unwrap();
        servers[1].recv(&mut [0]).unwrap();
        assert_eq!(kept.peer_addr().unwrap(), (p.vip, 80).into());
        drop(kept);
        assert_eq!(entries(&dataplane, "SOCKETS"), 0);
    });
}

#[test]
fn clients_of_one_service_port_do_not_displace_the_session_affinity_of_another() {
    preloaded(|sandbox| {
        let (node, p) = (Node::new(sandbox), &common::node::V4);
        let backends: Vec<IpAddr> = (1..=200).map(|last| [10, 244, 9, last].into()).collect();
        let web = ServiceSpec { affinity_seconds: Some(600), ..exposed(p, &backends) };
        node.dataplane.sync_services(&ServiceView::from_iter([web])).unwrap();
        shrink(sandbox, Shared::Affinities);
        let (from_net, mut port) = (program(sandbox, "skep_from_net"), 2000);
        let mut backend = |client: u32, is_tcp| {
            port += 1;
            let ip = Ip::new(IpAddr::from((0xc612_0000 + client).to_be_bytes()), p.balancer);
            let packet =
                if is_tcp { Packet::tcp(ip, port, 80, SYN) } else { Packet::udp(ip, port, 80, true) };
            run_program(&from_net, node.uplink, &packet).1.dst()
        };
        let early: Vec<_> = (0..20).map(|client| backend(client, true)).collect();
        let flood: Vec<_> = (0..2 * SIZE).map(|client| backend(client, false)).collect();
        assert_eq!(
            excesses(&node.dataplane),
            [(Lack::Room(Shared::Affinities), "Service default/web".to_owned())]
        );
        assert_eq!((0..20).map(|client| backend(client, true)).collect::<Vec<_>>(), early);
        let again: Vec<_> = (0..2 * SIZE).map(|client| backend(client, false)).collect();
        assert!(again == flood, "those without an entry keep their backend, too");
        assert!(BTreeSet::from_iter(&flood[SIZE as usize..]).len() > 100);
    });
}
