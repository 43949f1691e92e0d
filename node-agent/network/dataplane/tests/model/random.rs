//! Random Services and packets from a seed.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use skep_dataplane::{Endpoint, Network, PortSpec, Protocol, ServiceSpec, ServiceView};
use skep_testing::Random;

use super::headers::{End, Headers};
use super::rules::Program;
use super::state::WINDOW;
use crate::common::node::Plan;
use crate::common::packet::extension::{fragment, options, routing};
use crate::common::packet::{IcmpError, Ip, Packet};

/// An event on a node.
#[derive(Clone, Debug)]
pub enum Event {
    /// The Services change.
    Services(Box<ServiceView>),
    /// A new packet arrives.
    New(Program, Packet),
    /// A packet that follows an earlier one, given by its index.
    Of(usize, Sequel),
}

/// What can follow a packet.
#[derive(Clone, Copy, Debug)]
pub enum Sequel {
    /// The same packet again; for TCP the sender's next segment.
    Again(Next),
    /// The same packet with data that make the resulting checksum zero.
    Edge,
    /// The packet arrives at its next hop, as it left the program.
    Onward,
    /// The client itself sends the packet as it left: to the endpoint, without the Service.
    Direct,
    /// Its receiver replies.
    Answer(Next),
    /// Its receiver, or a router, sends an ICMP error.
    Error(IcmpError, bool),
    /// A later fragment of the same datagram, as it arrived or as it left.
    Rest(bool),
}

/// A TCP segment that follows another one.
#[derive(Clone, Copy, Debug)]
pub struct Next {
    pub flags: u8,
    /// The distance of its sequence number from the right one.
    pub error: i32,
    pub has_data: bool,
}

impl Next {
    fn random(r: &mut Random, flags: &[u8], percent_wrong: u64) -> Self {
        let wrong = [-5, -4, -1, 1, 1000, -WINDOW - 1, -WINDOW, WINDOW - 1, WINDOW, 1 << 23, -(1 << 23)];
        let error = if r.percent(percent_wrong) { r.pick(&wrong) } else { 0 };
        Self { flags: r.pick(flags), error, has_data: r.percent(40) }
    }
}

/// The sequence of a seed.
pub struct Sequence {
    /// The port range for SNAT.
    pub ports: RangeInclusive<u16>,
    /// Whether direct server return is enabled.
    pub direct_return: bool,
    pub events: Vec<Event>,
}

const FLAGS: [u8; 10] = [0x02, 0x02, 0x02, 0x02, 0x10, 0x10, 0x12, 0x11, 0x04, 0x14];
/// The flags on an open connection.
const LATER_FLAGS: [u8; 9] = [0x10, 0x10, 0x11, 0x11, 0x11, 0x04, 0x14, 0x02, 0x12];
const CLIENT_PORTS: [u16; 10] = [40_000, 40_001, 61_002, 61_002, 65_535, 8080, 511, 512, 1023, 1024];
const SERVICES: u16 = 3;

/// Generates the sequence of a seed.
pub fn sequence(seed: u64, plan: &Plan, length: usize) -> Sequence {
    let mut r = Random::new(seed);
    let ports = match r.below(100) {
        0..25 => 61_000..=61_003,
        25..35 => 30_080..=30_111, // with the NodePorts
        _ => 61_000..=65_535,
    };
    let direct_return = r.percent(40);
    // With few ports, connections often share one.
    let clients = [40_000, r.pick(&CLIENT_PORTS), r.pick(&CLIENT_PORTS)];
    let clients = &clients[r.below(3)..];
    let mut events = vec![Event::Services(Box::new(services(&mut r, plan)))];
    while events.len() < length {
        let event = match r.below(100) {
            0..2 => Event::Services(Box::new(services(&mut r, plan))),
            2..5 => {
                connection(&mut r, plan, clients, &mut events);
                continue;
            }
            5..50 => new_packet(&mut r, plan, clients, events.len() as u32),
            50..65 => Event::Of(events.len() - 1, sequel(&mut r)),
            _ => Event::Of(r.below(events.len()), sequel(&mut r)),
        };
        events.push(event);
    }
    events.truncate(length);
    Sequence { ports, direct_return, events }
}

/// Adds a TCP handshake and some further segments, each with both of its hops.
fn connection(r: &mut Random, p: &Plan, clients: &[u16], events: &mut Vec<Event>) {
    let (client, n) = (r.pick(&[p.pod_a, p.outside]), r.below(SERVICES));
    let other = if client == p.pod_a { (p.outside, 443) } else { (p.pod_b, 8080) };
    let (server, port) = r.pick(&[(p.balancer, 80 + n), (p.node, 30_080 + n), other]);
    let syn = Packet::tcp(Ip::new(client, server), r.pick(clients), port, 0x02);
    let first = events.len();
    events.push(Event::New(emitted(p, client), syn.with_numbers(number(r), number(r))));
    events.push(Event::Of(first, Sequel::Onward));
    let mut last = first;
    for step in 0..3 + r.below(5) {
        let event = match step {
            0 => Event::Of(last + 1, Sequel::Answer(Next::random(r, &[0x12], 0))),
            1 => Event::Of(last + 1, Sequel::Answer(Next::random(r, &[0x10], 5))),
            _ if r.percent(20) => {
                events.extend(r.percent(60).then(|| Event::Services(Box::new(services(r, p)))));
                Event::Of(first, Sequel::Again(Next::random(r, &[0x02], 50)))
            }
            _ if r.percent(40) => Event::Of(last, Sequel::Again(Next::random(r, &LATER_FLAGS, 35))),
            _ => Event::Of(last + 1, Sequel::Answer(Next::random(r, &LATER_FLAGS, 35))),
        };
        last = events.len();
        events.extend([event, Event::Of(last, Sequel::Onward)]);
    }
}

/// An initial sequence number. None is near the time, which entries have until they know a number.
fn number(r: &mut Random) -> u32 {
    if r.percent(20) { 0x7fff_fff8 } else { 0x4000_0000 + r.below(0x8000_0000_u32) }
}

fn sequel(r: &mut Random) -> Sequel {
    match r.below(100) {
        0..15 => Sequel::Again(Next::random(r, &FLAGS, 40)),
        15..25 => Sequel::Edge,
        25..43 => Sequel::Onward,
        43..50 => Sequel::Direct,
        50..67 => Sequel::Answer(Next::random(r, &[0x12], 10)),
        67..75 => Sequel::Answer(Next::random(r, &LATER_FLAGS, 40)),
        75..87 => Sequel::Error(r.pick(&[IcmpError::PortClosed, IcmpError::TooBig]), r.percent(30)),
        _ => Sequel::Rest(r.percent(40)),
    }
}

/// Services with fixed front ends and random properties.
fn services(r: &mut Random, p: &Plan) -> ServiceView {
    let places = [
        (p.pod_a, 8080),
        (p.pod_b, 8080),
        (p.pod_b, 8081),
        (p.elsewhere, 8080),
        (p.neighbor, 8080),
        (p.node, 6443),
    ];
    let mut service = |n: u16| {
        let chance = r.pick(&[0, 15, 15, 40, 70]);
        let mut port = |protocol| {
            let chosen = places.iter().filter(|_| r.percent(chance));
            let local = |ip: IpAddr| [p.pod_a, p.pod_b, p.node].contains(&ip);
            PortSpec {
                name: format!("{protocol:?}"),
                protocol,
                port: 80 + n,
                node_port: Some(30_080 + n),
                endpoints: chosen.map(|(ip, port)| Endpoint::ready(*ip, *port, local(*ip))).collect(),
            }
        };
        let ports = vec![port(Protocol::Tcp), port(Protocol::Udp)];
        ServiceSpec {
            namespace: "default".into(),
            name: format!("s{n}"),
            cluster_ips: vec![p.vip],
            external_ips: vec![p.client(200)],
            load_balancer_ips: vec![p.balancer],
            source_ranges: Vec::from_iter(Network::parse(p.outside_net).filter(|_| r.percent(20))),
            ports,
            affinity_seconds: r.percent(25).then_some(3600),
            consistent: r.percent(20),
            keeps_unreachable: false,
            internal_local: r.percent(20),
            external_local: r.percent(25),
            ..ServiceSpec::default()
        }
    };
    (0..SERVICES).map(&mut service).collect()
}

/// The program that first sees a packet from this address.
pub fn emitted(p: &Plan, src: IpAddr) -> Program {
    match src {
        ip if ip == p.pod_a => Program::FromPod(0),
        ip if ip == p.pod_b => Program::FromPod(1),
        ip if ip == p.node => Program::ToNet,
        _ => Program::FromNet,
    }
}

/// The program that sees a packet that the node forwards to this address.
pub fn forwarded(p: &Plan, dst: IpAddr) -> Program {
    match dst {
        ip if ip == p.pod_a => Program::ToPod(0),
        ip if ip == p.pod_b => Program::ToPod(1),
        _ => Program::ToNet,
    }
}

fn new_packet(r: &mut Random, p: &Plan, clients: &[u16], id: u32) -> Event {
    let special: [IpAddr; 3] = match p.node {
        IpAddr::V4(_) => ["169.254.1.1", "127.0.0.1", "255.255.255.255"],
        IpAddr::V6(_) => ["fe80::1", "::ffff:10.244.0.6", "::1"],
    }
    .map(|text| text.parse().unwrap());
    let fronts = [p.vip, p.node, p.balancer, p.client(200)];
    let outside = [p.outside, p.client(1), p.neighbor];
    let pods = [p.pod_a, p.pod_b];
    let client = r.pick(&[p.pod_a, p.pod_b, p.outside, p.outside, p.client(1)]);
    let n = r.below(usize::from(SERVICES)) as u16;
    let mut sport = r.pick(clients);
    let (program, src, dst, dport) = match r.below(100) {
        0..52 => {
            let to = r.pick(&fronts);
            let port = if (to == p.node) != r.percent(5) { 30_080 + n } else { 80 + n };
            (emitted(p, client), client, to, port)
        }
        52..60 => {
            // The node's own flows, from the ports of SNAT or of a front end.
            let (port, peer) = r.pick(&[(sport, 443), (30_080 + n, sport), (30_080 + n, sport)]);
            sport = port;
            (forwarded(p, client), p.node, client, peer)
        }
        60..72 => (Program::ToNet, r.pick(&pods), r.pick(&outside), r.pick(&[443, 40_000])),
        72..82 => (Program::FromNet, r.pick(&outside), r.pick(&pods), r.pick(&[8080, 40_000])),
        82..87 => {
            let from = r.below(2);
            (Program::FromPod(from), pods[from], r.pick(&[pods[0], pods[1], p.elsewhere]), 8080)
        }
        _ => {
            let all =
                [&fronts[..], &outside, &pods, &special, &[p.multicast, p.router, p.elsewhere]].concat();
            let program =
                [Program::FromPod(0), Program::ToPod(0), Program::ToPod(1), Program::FromNet, Program::ToNet];
            let (program, mut src) = (r.pick(&program), r.pick(&all));
            // Pods of other nodes reach the node's own addresses with SNAT to those of their nodes.
            if program == Program::FromNet && [p.elsewhere, p.pod_a, p.pod_b].contains(&src) {
                src = p.outside;
            }
            (program, src, r.pick(&all), r.pick(&[80, 8080, 30_080, 61_001]))
        }
    };
    let packet = packet(r, (src, sport), (dst, dport), id);
    let whole = Headers::of(&packet).is_some_and(|headers| headers.upper.is_some());
    if whole && program == Program::FromNet && pods.contains(&dst) && r.percent(40) {
        // Forwarded here by another node with direct server return.
        let port = r.pick(&[30_080, 80, 81]) + n;
        return Event::New(
            program,
            packet.with_dsr_option(r.pick(&[p.neighbor, p.balancer, p.vip, p.router]), port),
        );
    }
    Event::New(program, packet)
}

fn packet(r: &mut Random, (src, sport): End, (dst, dport): End, id: u32) -> Packet {
    let mut ip = Ip { id, ..Ip::new(src, dst) };
    if r.percent(12) {
        ip.frag = r.pick(&[0x2000, 0x2000, 0x2003, 3]);
    }
    if r.percent(10) {
        ip.options = 1 + r.below(10);
    }
    let mut packet = if ip.frag & 0x1fff != 0 {
        Packet::fragment(ip, r.pick(&[6, 17, 1, 47]))
    } else {
        match r.below(100) {
            0..45 => {
                let packet = Packet::tcp(ip, sport, dport, r.pick(&FLAGS));
                packet.with_numbers(number(r), number(r)).with_data_offset(r.pick(&[5, 5, 6, 15]))
            }
            45..80 => Packet::udp(ip, sport, dport, r.percent(70)),
            80..87 => Packet::ping(ip, sport),
            87..90 => Packet::pong(ip, sport),
            _ => Packet::other(ip, r.pick(&[1, 2, 47, 50, 58, 59])),
        }
    };
    if src.is_ipv6() && ip.frag == 0x4000 && r.percent(10) {
        let header = |r: &mut Random| match r.below(8) {
            0 => routing(0),
            1 => routing(1),
            2 => fragment(0, false, id),
            _ => options(r.pick(&[0, 60]), r.pick(&[1, 2, 5])),
        };
        let chain: Vec<_> = (0..1 + r.below(8)).map(|_| header(r)).collect();
        let (protocol, l4) = (packet.protocol(), packet.payload().to_vec());
        packet = Packet::with_extensions(ip, &chain, protocol, &l4);
    }
    if r.percent(4) {
        let least = 14 + if src.is_ipv4() { 20 } else { 40 }; // the kernel's minimum length
        packet.0.truncate(least + r.below(packet.0.len() - least));
    } else if r.percent(1) {
        packet.0[14] = r.number() as u8;
    }
    packet
}
