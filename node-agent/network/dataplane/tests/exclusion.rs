//! Doubts about other machines, and the selection of backends while some are excluded.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use common::exposed::{NODE_PORT, exposed, inbound, outbound, sync};
use common::node::{Node, Plan, both};
use common::packet::{Ip, Packet};
use common::wire;
use common::world::{self, WAIT};
use skep_abi::Remote;
use skep_abi::remote::QUERY_PORT;
use skep_dataplane::{Dataplane, Network, Protocol, Remotes, ServiceSpec, TcMode};
use skep_testing::wait;

const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
const PROBE: Ipv4Addr = Ipv4Addr::new(10, 244, 9, 0);

/// The pod CIDR that contains a pod of another node.
fn range(pod: IpAddr) -> Network {
    Network::parse(&format!("{pod}/{}", if pod.is_ipv4() { 24 } else { 64 })).unwrap()
}

/// Writes the entry of that CIDR, with an exclusion until a time.
fn exclude(dataplane: &Dataplane, pod: IpAddr, excluded_until: u64) {
    let remote =
        Remote { excluded_until, awaited_since: 0, ..Remote::new(u32::from_ne_bytes(PROBE.octets())) };
    dataplane.remotes().unwrap().set(&range(pod), remote).unwrap();
}

fn entry(dataplane: &Dataplane, pod: IpAddr) -> Remote {
    dataplane.remotes().unwrap().get(&Network::host(pod)).unwrap().unwrap()
}

/// Pods of the node with [`Plan::elsewhere`].
fn lost_pods(p: &Plan, count: u128) -> Vec<IpAddr> {
    let nth = |n: u128| match p.elsewhere {
        IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() + n as u32).into()),
        IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() + n).into()),
    };
    (0..count).map(nth).collect()
}

#[test]
fn the_last_backend_is_found_among_hundreds_of_excluded_ones() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let all = [&lost_pods(p, 200)[..], &[p.outside]].concat();
        exclude(&node.dataplane, p.elsewhere, u64::MAX);
        node.dataplane.exclusions_changed();
        for (consistent, ports) in [(false, 2000..2100), (true, 3000..3100)] {
            sync(&node, ServiceSpec { consistent, ..exposed(p, &all) });
            node.dataplane.abort_stale_sockets().unwrap();
            for port in ports {
                let syn = Packet::tcp(Ip::new(p.client(port as u8), p.balancer), port, 80, SYN);
                assert_eq!(inbound(sandbox, &node, &syn).dst(), p.outside);
            }
        }
        exclude(&node.dataplane, p.elsewhere, 0);
        node.dataplane.exclusions_changed();
        node.dataplane.abort_stale_sockets().unwrap();
        assert_eq!(common::policies::entries(&node.dataplane, "SUBSTITUTES"), 0);
    });
}

#[test]
fn new_connections_avoid_excluded_backends_unless_they_are_the_last_ones() {
    both(|sandbox, p| {
        let (node, lost) = (Node::new(sandbox), lost_pods(p, 9));
        let all = [&lost[..], &[p.pod_b]].concat();
        let mut port = 1024;
        let mut reached = |service: ServiceSpec| -> BTreeSet<IpAddr> {
            sync(&node, service);
            let one = |n: u8| {
                port += 1;
                let ip = Ip::new(p.outside, [p.node, p.balancer][usize::from(n % 2)]);
                let to = [NODE_PORT, 80][usize::from(n % 2)];
                let packet = if n.is_multiple_of(3) {
                    Packet::udp(ip, port, to, true)
                } else {
                    Packet::tcp(ip, port, to, SYN)
                };
                inbound(sandbox, &node, &packet).dst()
            };
            (0..250).map(one).collect()
        };
        exclude(&node.dataplane, p.elsewhere, u64::MAX);
        assert_eq!(node.dataplane.remotes().unwrap().all().unwrap()[0].0, range(p.elsewhere));
        assert_eq!(reached(exposed(p, &all)), [p.pod_b].into());
        assert_eq!(reached(exposed(p, &lost)).len(), lost.len(), "the last backends");
        assert_eq!(reached(ServiceSpec { keeps_unreachable: true, ..exposed(p, &all) }).len(), all.len());
        // Its time has passed, as after the end of an agent.
        exclude(&node.dataplane, p.elsewhere, Remotes::now().unwrap().as_nanos() as u64);
        assert_eq!(reached(exposed(p, &all)).len(), all.len());
    });
}

#[test]
fn only_the_clients_of_excluded_backends_move_with_affinity_and_with_hashing() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let plain = || exposed(p, &[p.pod_a, p.pod_b, p.elsewhere]);
        let mut port = 20_000;
        let mut reached = || -> Vec<IpAddr> {
            port += 1;
            let syn = |client| Packet::tcp(Ip::new(p.client(client), p.node), port, NODE_PORT, SYN);
            (1..=100).map(|client| inbound(sandbox, &node, &syn(client)).dst()).collect()
        };
        let hashed = ServiceSpec { consistent: true, ..plain() };
        for service in [hashed, ServiceSpec { affinity_seconds: Some(600), ..plain() }] {
            let is_hashed = service.consistent;
            sync(&node, service);
            let before = reached();
            exclude(&node.dataplane, p.elsewhere, u64::MAX);
            let during = reached();
            assert_eq!(reached(), during);
            let moves: BTreeSet<_> = before.iter().zip(&during).filter(|(from, to)| from != to).collect();
            assert_eq!(moves, [(&p.elsewhere, &p.pod_a), (&p.elsewhere, &p.pod_b)].into());
            assert!(!during.contains(&p.elsewhere));
            exclude(&node.dataplane, p.elsewhere, 0);
            assert_eq!(reached(), if is_hashed { before } else { during });
        }
    });
}

#[test]
fn datagrams_and_repeated_syns_leave_an_excluded_backend_but_open_connections_stay() {
    both(|sandbox, p| {
        let (node, ip) = (Node::new(sandbox), Ip::new(p.outside, p.balancer));
        let to = |packet: &Packet| inbound(sandbox, &node, packet).dst();
        sync(&node, exposed(p, &[p.elsewhere]));
        let moving = [Packet::udp(ip, 5000, 80, true), Packet::tcp(ip, 5001, 80, SYN)];
        assert!(
            moving.iter().chain([&Packet::tcp(ip, 5002, 80, SYN)]).all(|packet| to(packet) == p.elsewhere)
        );
        sync(&node, exposed(p, &[p.elsewhere, p.pod_b]));
        assert!(moving.iter().all(|packet| to(packet) == p.elsewhere));
        exclude(&node.dataplane, p.elsewhere, u64::MAX);
        assert!(moving.iter().all(|packet| to(packet) == p.pod_b));
        assert_eq!(to(&Packet::tcp(ip, 5002, 80, ACK)), p.elsewhere);
    });
}

#[test]
fn packets_without_an_answer_raise_a_doubt_and_an_answer_is_noted() {
    both(|sandbox, p| {
        let (node, ip) = (Node::new(sandbox), Ip::new(p.outside, p.balancer));
        let mut doubts = node.dataplane.doubts().unwrap();
        sync(&node, exposed(p, &[p.elsewhere]));
        for packet in [Packet::udp(ip, 5000, 80, true), Packet::tcp(ip, 5001, 80, SYN)] {
            exclude(&node.dataplane, p.elsewhere, 0);
            let send = || outbound(sandbox, &node, &inbound(sandbox, &node, &packet));
            let forwarded = send();
            assert_eq!(doubts.take(), [PROBE; 0]);
            assert!(
                wait::within(WAIT.unwrap(), || send() == forwarded && doubts.take() == [PROBE]),
                "a doubt"
            );
            outbound(sandbox, &node, &inbound(sandbox, &node, &forwarded.answer()));
            let entry = entry(&node.dataplane, p.elsewhere);
            assert!(entry.awaited_since == 0 && entry.heard_at > 0, "{entry:?}");
        }
    });
}

#[test]
fn sockets_note_answers_and_retransmissions_and_avoid_excluded_backends() {
    world::both(|sandbox, p| {
        let node = world::node(sandbox, p, TcMode::Probe);
        world::far_pod(&node, p);
        sandbox.enter_cgroup();
        let (dataplane, vip) = (&node.dataplane, SocketAddr::new(p.vip, 80));
        let mut doubts = dataplane.doubts().unwrap();
        let _listener = node.world.run(move || TcpListener::bind((p.far_pod, 8080)).unwrap());
        let far = node.world.run(move || UdpSocket::bind((p.far_pod, 8080)).unwrap());
        let near = node.pods[1].run(move || UdpSocket::bind((p.pods[1], 8080)).unwrap());
        let udp = || node.pods[0].run(move || UdpSocket::bind((p.any, 0)).unwrap());
        let client = udp();
        let is_answered_by = |server: &UdpSocket| {
            [&client, server].iter().for_each(|socket| socket.set_read_timeout(WAIT).unwrap());
            client.send_to(b"?", vip).unwrap();
            server.send_to(b"!", server.recv_from(&mut [0]).unwrap().1).unwrap();
            client.recv_from(&mut [0]).unwrap().1 == vip
        };
        let is_heard =
            || matches!(entry(dataplane, p.far_pod), Remote { awaited_since: 0, heard_at: 1.., .. });

        exclude(dataplane, p.far_pod, 0);
        dataplane.sync_services(&world::service(p, Protocol::Tcp, &[p.far_pod])).unwrap();
        let stream = node.pods[0].run(move || TcpStream::connect(vip).unwrap());
        assert!(wait::within(WAIT.unwrap(), is_heard), "the answer");

        exclude(dataplane, p.far_pod, 0);
        dataplane.sync_services(&world::service(p, Protocol::Udp, &[p.far_pod])).unwrap();
        assert!(is_answered_by(&far) && is_heard());
        dataplane.sync_services(&world::service(p, Protocol::Udp, &[p.far_pod, p.pods[1]])).unwrap();
        assert!(is_answered_by(&far) && udp().connect((p.far_pod, QUERY_PORT)).is_ok());
        exclude(dataplane, p.far_pod, u64::MAX);
        assert!(is_answered_by(&near) && udp().connect((p.far_pod, QUERY_PORT)).is_err());
        assert!(udp().connect((p.far_pod, 8080)).is_ok(), "its own address is not refused");

        exclude(dataplane, p.far_pod, 0);
        doubts.take();
        node.world.run(|| wire::down(wire::index("eth0")));
        std::io::Write::write_all(&mut &stream, b"lost").unwrap();
        assert!(wait::within(WAIT.unwrap(), || doubts.take().contains(&PROBE)), "a doubt");
    });
}
