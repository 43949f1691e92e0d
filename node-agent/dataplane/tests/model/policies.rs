//! The model of network policies: random rules, classes of addresses and packets. A packet must pass exactly if the
//! rules, read one by one, allow the connection that it belongs to.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;

use aya::maps::{HashMap, Map, MapData};
use skep_abi::policy::ANY_CLASS;
use skep_dataplane::Network;
use skep_testing::Random;

use super::headers::{End, TCP, UDP};
use super::services::contains_ip;
use crate::common::Sandbox;
use crate::common::node::{DROP, NEXT, Node, Plan, REDIRECT, both, run};
use crate::common::packet::{IcmpError, Ip, Packet};
use crate::common::policies::{Policies, Rule, all, deny, enforce, forget_connections, ports};

/// Number of events in a sequence.
const LENGTH: usize = 80;
const SCTP: u8 = 132;
const GRE: u8 = 47;
/// The lowest port that Linux gives to clients.
const FIRST_CLIENT_PORT: u16 = 32_768;

/// What a packet shows about its position in a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    /// It opens the connection.
    First,
    /// It does not.
    Later,
    /// It may do either.
    Unknown,
    /// It belongs to none, and passes always.
    Exempt,
}

#[derive(Clone, Copy, Debug)]
struct Probe {
    src: End,
    dst: End,
    protocol: u8,
    position: Position,
}

/// The rules for connections to a pod, and for those that it opens; none where no policy applies.
type PodRules = [Option<Vec<Rule>>; 2];

#[derive(Clone, Debug)]
struct Rules {
    classes: Vec<(IpAddr, u64)>,
    ranges: Vec<(String, u64)>,
    pods: [PodRules; 2],
}

impl Rules {
    fn random(r: &mut Random, p: &Plan) -> Self {
        let everything = if p.bits == 32 { "0.0.0.0/0" } else { "2000::/3" };
        let ranges = [
            everything.to_owned(),
            p.outside_net.to_owned(),
            format!("{}/{}", p.outside, p.bits),
            format!("{}/{}", p.neighbor, p.bits),
        ];
        let mut ranges: Vec<_> = ranges.into_iter().map(|range| (range, r.below(5_u64))).collect();
        ranges.retain(|_| r.percent(50));
        let mut classes: Vec<_> =
            [p.pod_a, p.pod_b, p.elsewhere].into_iter().map(|ip| (ip, 1 + r.below(4_u64))).collect();
        classes.retain(|_| r.percent(70));
        let pods = [(); 2].map(|()| [(); 2].map(|()| r.percent(70).then(|| rules(r))));
        Self { classes, ranges, pods }
    }

    fn tables(&self, node: &Node) -> Policies {
        let mut policies = Policies::default();
        for (ip, class) in &self.classes {
            policies = policies.class(*ip, *class);
        }
        for (range, class) in &self.ranges {
            policies = policies.range(range, *class);
        }
        for (ifindex, [ingress, egress]) in [node.a, node.b].into_iter().zip(&self.pods) {
            policies = policies.pod(ifindex, ingress.as_deref(), egress.as_deref());
        }
        policies
    }

    fn class(&self, ip: IpAddr) -> u64 {
        if let Some((_, class)) = self.classes.iter().find(|(known, _)| *known == ip) {
            return *class;
        }
        let ranges = self.ranges.iter().map(|(range, class)| (Network::parse(range).unwrap(), *class));
        let containing = ranges.filter(|(range, _)| contains_ip(range, ip));
        containing.max_by_key(|(range, _)| range.prefix).map_or(ANY_CLASS, |(_, class)| class)
    }

    /// Whether rules allow a connection with this address, on the port of the server.
    fn allow(&self, rules: Option<&[Rule]>, ip: IpAddr, protocol: u8, port: u16) -> bool {
        let Some(rules) = rules else { return true };
        let has_port = |rule: &Rule| match &rule.ports {
            Some((known, ports)) => *known == protocol && ports.contains(&port),
            None => true,
        };
        for class in [self.class(ip), ANY_CLASS] {
            let matching = rules.iter().filter(|rule| rule.class == class && has_port(rule));
            let matching: Vec<&Rule> = matching.collect();
            if !matching.is_empty() {
                return !matching.iter().any(|rule| rule.denies);
            }
        }
        false
    }
}

fn rules(r: &mut Random) -> Vec<Rule> {
    let count = r.below(5);
    let rule = |_| {
        let class = r.below(5_u64);
        let (first, last) = r.pick(&[(80, 80), (80, 443), (443, 8080), (0, u16::MAX)]);
        match r.below(10) {
            0..2 => all(class),
            2..5 => ports(class, TCP, first..=last),
            5..7 => ports(class, UDP, first..=last),
            7..8 => ports(class, SCTP, first..=last),
            _ => deny(class, r.pick(&[TCP, UDP]), r.pick(&[80, 443, 8080])),
        }
    };
    (0..count).map(rule).collect()
}

/// A key of `POLICY_FLOWS`.
type Key = [u8; 40];
/// Whether the pod opened a connection, for all entries of `POLICY_FLOWS`.
type Flows = BTreeMap<Key, bool>;

fn key(pod: End, peer: End, protocol: u8) -> Key {
    let octets = |ip| match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let mut key = [0; 40];
    key[..16].copy_from_slice(&octets(pod.0));
    key[16..32].copy_from_slice(&octets(peer.0));
    key[32..34].copy_from_slice(&pod.1.to_be_bytes());
    key[34..36].copy_from_slice(&peer.1.to_be_bytes());
    key[36] = protocol;
    key
}

/// The entries of the map, except for connections of pods with themselves.
fn flows(sandbox: &Sandbox) -> Flows {
    let map = Map::LruHashMap(MapData::from_pin(sandbox.map("POLICY_FLOWS")).unwrap());
    let map: HashMap<_, Key, [u8; 16]> = map.try_into().unwrap();
    let entries = map.iter().map(Result::unwrap).filter(|(key, _)| key[..16] != key[16..32]);
    entries.map(|(key, value)| (key, value[14] == 1)).collect()
}

struct Model {
    plan: &'static Plan,
    rules: Rules,
    flows: Flows,
    /// Entries of connections that the last packet was denied for. It is left open whether they are removed.
    denied: Flows,
}

impl Model {
    fn local(&self, ip: IpAddr) -> Option<usize> {
        [self.plan.pod_a, self.plan.pod_b].iter().position(|pod| *pod == ip)
    }

    /// The verdict on a packet that a pod sends by its interface, or that comes from the host's network stack.
    fn verdict(&mut self, sender: Option<usize>, probe: &Probe) -> u32 {
        self.denied.clear();
        let (source, receiver) = (self.local(probe.src.0), self.local(probe.dst.0));
        let passes = match sender {
            Some(pod) => source == sender && self.check(pod, true, probe),
            None => true,
        };
        let next = receiver.filter(|pod| Some(*pod) != sender);
        if !passes || next.is_some_and(|pod| !self.check(pod, false, probe)) {
            DROP
        } else if sender.is_some() && next.is_some() {
            REDIRECT
        } else {
            NEXT
        }
    }

    /// Whether a packet from or to a pod passes its policies.
    fn check(&mut self, pod: usize, is_sender: bool, probe: &Probe) -> bool {
        let [ingress, egress] = &self.rules.pods[pod];
        let is_isolated = ingress.is_some() || egress.is_some();
        if !is_isolated || probe.src.0 == probe.dst.0 || probe.position == Position::Exempt {
            return true;
        }
        let (own, peer) = if is_sender { (probe.src, probe.dst) } else { (probe.dst, probe.src) };
        let key = key(own, peer, probe.protocol);
        let known = self.flows.get(&key).copied();
        let by_pod = match (probe.position, known) {
            (Position::First, _) => is_sender,
            (_, Some(by_pod)) => by_pod,
            (Position::Later, None) => own.1 >= FIRST_CLIENT_PORT,
            (_, None) => is_sender,
        };
        let (rules, port) = if by_pod { (egress, peer.1) } else { (ingress, own.1) };
        // The identifier of an echo is not a port.
        let port = if [TCP, UDP, SCTP].contains(&probe.protocol) { port } else { 0 };
        let from_node = !by_pod && peer.0 == self.plan.node;
        // These pods have no sockets that could show that a connection without an entry exists.
        let exists = known.is_some() || by_pod == is_sender;
        let allowed =
            exists && (from_node || self.rules.allow(rules.as_deref(), peer.0, probe.protocol, port));
        if allowed {
            self.flows.insert(key, by_pod);
        } else if let Some(known) = self.flows.remove(&key) {
            self.denied.insert(key, known);
        }
        allowed
    }

    /// Follows the map for denied connections, and returns whether all other entries are as expected.
    fn matches(&mut self, found: &Flows) -> bool {
        let kept = self.denied.iter().filter(|(key, known)| found.get(*key) == Some(*known));
        self.flows.extend(kept.map(|(key, known)| (*key, *known)));
        self.flows == *found
    }
}

/// A packet to or from a pod, and the pod by whose interface it is sent.
fn packet(r: &mut Random, p: &Plan) -> (Option<usize>, Probe, Packet) {
    let pods = [p.pod_a, p.pod_b];
    let pod = r.pick(&pods);
    let peer = r.pick(&[p.pod_a, p.pod_b, p.node, p.outside, p.neighbor, p.elsewhere, p.client(1)]);
    let (src, dst) = if r.percent(50) { (pod, peer) } else { (peer, pod) };
    let (client, server) = (r.pick(&[40_000, 40_001]), r.pick(&[80, 443, 8080]));
    let (sport, dport) = if r.percent(60) { (client, server) } else { (server, client) };
    let ip = Ip::new(src, dst);
    let opens = |opens| if opens { Position::First } else { Position::Later };
    let id = r.pick(&[7, 8]);
    let (ports, position, packet) = match r.below(100) {
        0..45 => {
            let flags = r.pick(&[0x02, 0x02, 0x02, 0x10, 0x10, 0x12, 0x11, 0x04]);
            ((sport, dport), opens(flags == 0x02), Packet::tcp(ip, sport, dport, flags))
        }
        45..70 => ((sport, dport), Position::Unknown, Packet::udp(ip, sport, dport, true)),
        70..80 => {
            let chunk = r.pick(&[1, 1, 0, 2]);
            ((sport, dport), opens(chunk == 1), Packet::sctp(ip, sport, dport, chunk, 16))
        }
        80..86 => ((id, id), Position::First, Packet::ping(ip, id)),
        86..92 => ((id, id), Position::Unknown, Packet::pong(ip, id)),
        92..95 => ((0, 0), Position::Unknown, Packet::other(ip, GRE)),
        95..97 => ((0, 0), Position::Exempt, Packet::fragment(Ip { frag: 3, ..ip }, TCP)),
        _ => {
            let about = Packet::udp(Ip::new(dst, src), dport, sport, true);
            ((0, 0), Position::Exempt, Packet::icmp_error(ip, IcmpError::PortClosed, &about))
        }
    };
    let protocol = packet.protocol();
    let probe = Probe { src: (src, ports.0), dst: (dst, ports.1), protocol, position };
    let sender = pods.iter().position(|pod| *pod == src);
    // Some packets are sent by the interface of the other pod.
    let sender = sender.map(|pod| if r.percent(4) { 1 - pod } else { pod });
    (sender, probe, packet)
}

/// Runs the sequence of a seed until node and model differ.
fn run_sequence(sandbox: &Sandbox, plan: &'static Plan, node: &Node, seed: u64) {
    let mut r = Random::new(seed);
    forget_connections(sandbox);
    let rules = Rules::random(&mut r, plan);
    enforce(&node.dataplane, &rules.tables(node));
    let mut events = format!("{rules:#?}\n");
    let mut model = Model { plan, rules, flows: Flows::new(), denied: Flows::new() };
    for _ in 0..LENGTH {
        if r.percent(6) {
            model.rules = Rules::random(&mut r, plan);
            enforce(&node.dataplane, &model.rules.tables(node));
            let _ = writeln!(events, "{:#?}", model.rules);
            continue;
        }
        let (sender, probe, packet) = packet(&mut r, plan);
        let expected = model.verdict(sender, &probe);
        let (program, ifindex) = match (sender, model.local(probe.dst.0)) {
            (Some(pod), _) => ("skep_from_pod", [node.a, node.b][pod]),
            (None, receiver) => ("skep_to_pod", [node.a, node.b][receiver.unwrap()]),
        };
        let (verdict, out) = run(sandbox, program, ifindex, &packet);
        let _ = writeln!(events, "{program} of {ifindex}: {probe:?}");
        assert_eq!(verdict, expected, "seed {seed}\n{events}");
        assert!(verdict == DROP || out == packet, "seed {seed}\n{events}{out:x?}");
        let found = flows(sandbox);
        assert!(model.matches(&found), "seed {seed}\n{events}expected {:x?}\nfound {found:x?}", model.flows);
    }
}

#[test]
fn policies_match_the_model() {
    both(|sandbox, plan| {
        let node = Node::new(sandbox);
        super::seeds().for_each(|seed| run_sequence(sandbox, plan, &node, seed));
    });
}
