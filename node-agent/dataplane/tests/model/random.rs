//! Random Services and packets from a seed.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use skep_dataplane::{Endpoint, Network, PortSpec, Protocol, ServiceSpec, ServiceView};
use skep_testing::Random;

use super::headers::Headers;
use super::rules::Program;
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
    /// The same packet again; TCP with other flags.
    Again(u8),
    /// The same packet with data that make the resulting checksum zero.
    Edge,
    /// The packet arrives at its next hop, as it left the program.
    Onward,
    /// The pod itself sends the packet as it left: to the endpoint, without the Service.
    Direct,
    /// Its receiver replies.
    Answer,
    /// Its receiver, or a router, sends an ICMP error.
    Error(IcmpError, bool),
    /// A later fragment of the same datagram, as it arrived or as it left.
    Rest(bool),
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
const CLIENT_PORTS: [u16; 5] = [40_000, 40_001, 61_002, 8080, 40_000];
const SERVICES: u16 = 3;

/// Generates the sequence of a seed.
pub fn sequence(seed: u64, plan: &Plan, length: usize) -> Sequence {
    let mut r = Random::new(seed);
    let ports = if r.percent(25) { 61_000..=61_003 } else { 61_000..=65_535 };
    let direct_return = r.percent(40);
    let mut events = vec![Event::Services(Box::new(services(&mut r, plan)))];
    while events.len() < length {
        let event = match r.below(100) {
            0..2 => Event::Services(Box::new(services(&mut r, plan))),
            2..50 => new_packet(&mut r, plan, events.len() as u32),
            _ => Event::Of(r.below(events.len()), sequel(&mut r)),
        };
        events.push(event);
    }
    Sequence { ports, direct_return, events }
}

fn sequel(r: &mut Random) -> Sequel {
    match r.below(100) {
        0..15 => Sequel::Again(r.pick(&FLAGS)),
        15..25 => Sequel::Edge,
        25..45 => Sequel::Onward,
        45..50 => Sequel::Direct,
        50..75 => Sequel::Answer,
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

fn new_packet(r: &mut Random, p: &Plan, id: u32) -> Event {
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
    let (program, src, dst, dport) = match r.below(100) {
        0..60 => {
            let to = r.pick(&fronts);
            let port = if (to == p.node) != r.percent(5) { 30_080 + n } else { 80 + n };
            (emitted(p, client), client, to, port)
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
    let packet = packet(r, src, dst, dport, id);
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

fn packet(r: &mut Random, src: IpAddr, dst: IpAddr, dport: u16, id: u32) -> Packet {
    let sport = r.pick(&CLIENT_PORTS);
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
                let mut packet = Packet::tcp(ip, sport, dport, r.pick(&FLAGS));
                let l4 = packet.l4();
                packet.0[l4 + 4..l4 + 12].copy_from_slice(&r.number().to_be_bytes());
                packet.0[l4 + 12] = r.pick(&[0x50, 0x50, 0x60, 0xf0]);
                packet.0[l4 + 16..l4 + 18].fill(0);
                packet.seal(16)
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
