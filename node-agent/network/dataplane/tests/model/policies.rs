//! The model of network policies: random rules, classes of addresses and packets. A packet must pass exactly if the
//! rules, read one by one, allow the connection that it belongs to. Where nothing shows who has opened that, the rules of the
//! packet's sender decide.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::{AsRawFd as _, OwnedFd};

use aya::maps::{HashMap, Map, MapData};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, setsockopt, socket, sockopt,
};
use skep_abi::conntrack::state::PICKED_UP;
use skep_abi::policy::ANY_CLASS;
use skep_abi::{CtEntry, CtKey, CtKind, Shared};
use skep_dataplane::Network;
use skep_testing::Random;

use super::headers::{End, Flow, Segment, TCP, UDP};
use super::services::contains_ip;
use super::usage;
use crate::common::node::{DROP, NEXT, Node, Plan, REDIRECT, both, run};
use crate::common::packet::{IcmpError, Ip, Packet};
use crate::common::policies::{Policies, Rule, all, deny, enforce, forget_connections, ports};
use crate::common::table::{self, connections};
use crate::common::{Sandbox, pool, wire};

/// Number of events in a sequence.
const LENGTH: usize = 80;
const SCTP: u8 = 132;
const GRE: u8 = 47;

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
    /// It is a later fragment without a first one. A pod with policies may get it, but not send it.
    Fragment,
}

#[derive(Clone, Copy, Debug)]
struct Probe {
    src: End,
    dst: End,
    protocol: u8,
    position: Position,
    /// Those of TCP, or what the chunk of SCTP means in their terms.
    flags: u8,
    /// Whether it is a TCP segment with data.
    has_data: bool,
}

impl Probe {
    const fn flow(&self) -> Flow {
        Flow { protocol: self.protocol, src: self.src, dst: self.dst }
    }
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

/// A key of `FLOWS` and `POLICY_FLOWS`.
type Key = [u8; 40];

/// An allowed connection.
#[derive(Clone, Copy, Debug, Default)]
struct Connection {
    /// Whether the pod has opened it.
    by_pod: bool,
    is_reset: bool,
    /// Whether client and server have closed it.
    closed: [bool; 2],
}

impl Connection {
    fn has_ended(self) -> bool {
        self.is_reset || self.closed == [true; 2]
    }

    fn record(&mut self, probe: &Probe, answer: bool) {
        let has = |flags| probe.flags & flags != 0;
        if has(Segment::SYN) {
            (self.is_reset, self.closed) = (false, [false; 2]);
        } else if has(Segment::FIN) {
            self.closed[usize::from(answer)] = true;
        } else if probe.has_data && self.has_ended() {
            // The end was a stray flag, or this is a repetition. What was closed counts as half-closed.
            (self.is_reset, self.closed) = (false, [self.closed.contains(&true), false]);
        }
        self.is_reset |= has(Segment::RST);
    }
}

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

/// The entries of `FLOWS`.
fn kept(sandbox: &Sandbox) -> Vec<(Key, [u8; 20])> {
    let map = Map::HashMap(MapData::from_pin(sandbox.map("FLOWS")).unwrap());
    HashMap::try_from(map).unwrap().iter().map(Result::unwrap).collect()
}

/// For the entries of both maps, whether the pod has opened the connection, and whether they are in the cache. Sorted.
fn flows(sandbox: &Sandbox) -> Vec<(Key, bool, bool)> {
    let cache = Map::LruHashMap(MapData::from_pin(sandbox.map("POLICY_FLOWS")).unwrap());
    let cache: HashMap<_, Key, [u8; 16]> = cache.try_into().unwrap();
    let cached = cache.iter().map(Result::unwrap).map(|(key, value)| (key, value[14] == 1, true));
    let kept = kept(sandbox).into_iter().map(|(key, value)| (key, value[14] == 1, false));
    let mut all: Vec<_> = kept.chain(cached).collect();
    all.sort_unstable();
    all
}

/// The connections for which the first pod has sockets, from client to server.
fn connected(p: &Plan) -> Vec<Flow> {
    let with = |peer| [((peer, 40_000), (p.pod_a, 80)), ((p.pod_a, 40_001), (peer, 443))];
    let ends = [p.elsewhere, p.neighbor, p.outside].into_iter().flat_map(with);
    ends.map(|(src, dst)| Flow { protocol: TCP, src, dst }).collect()
}

/// Opens these connections over the pod's loopback interface, and returns their sockets.
fn open_sockets(p: &'static Plan) -> Vec<OwnedFd> {
    let (mut listeners, mut sockets) = (BTreeMap::new(), Vec::new());
    for ip in [p.pod_a, p.elsewhere, p.neighbor, p.outside] {
        wire::address(1, ip, p.bits);
    }
    let family = if p.bits == 32 { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let address = |end: End| SockaddrStorage::from(SocketAddr::from(end));
    for Flow { src, dst, .. } in connected(p) {
        let listener = listeners.entry(dst).or_insert_with(|| TcpListener::bind(dst).unwrap());
        let client = socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
        setsockopt(&client, sockopt::ReuseAddr, &true).unwrap();
        bind(client.as_raw_fd(), &address(src)).unwrap();
        connect(client.as_raw_fd(), &address(dst)).unwrap();
        sockets.extend([client, listener.accept().unwrap().0.into()]);
    }
    sockets.extend(listeners.into_values().map(OwnedFd::from));
    sockets
}

struct Model {
    plan: &'static Plan,
    rules: Rules,
    flows: BTreeMap<Key, Connection>,
    /// The connections with an entry of NAT, from client to server, and whether that shows who the client is.
    tracked: BTreeMap<Flow, bool>,
}

impl Model {
    fn local(&self, ip: IpAddr) -> Option<usize> {
        [self.plan.pod_a, self.plan.pod_b].iter().position(|pod| *pod == ip)
    }

    /// The verdict on a packet that a pod sends by its interface, or that comes from the host's network stack.
    fn verdict(&mut self, sender: Option<usize>, probe: &Probe) -> u32 {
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
        if probe.position == Position::Fragment {
            return !(is_isolated && is_sender);
        }
        if !is_isolated || probe.src.0 == probe.dst.0 || probe.position == Position::Exempt {
            return true;
        }
        let (own, peer) = if is_sender { (probe.src, probe.dst) } else { (probe.dst, probe.src) };
        let key = key(own, peer, probe.protocol);
        let known = self.flows.get(&key).copied();
        let opener = match (probe.position, known) {
            (Position::First, _) => Some(is_sender),
            (_, Some(known)) => Some(known.by_pod),
            (Position::Later, None) => {
                self.shown_opener(Flow { protocol: probe.protocol, src: own, dst: peer }, is_sender)
            }
            (_, None) => Some(is_sender),
        };
        let by_pod = opener.unwrap_or(is_sender);
        let (rules, port) = if by_pod { (egress, peer.1) } else { (ingress, own.1) };
        // The identifier of an echo is not a port.
        let port = if [TCP, UDP, SCTP].contains(&probe.protocol) { port } else { 0 };
        let from_node = !by_pod && peer.0 == self.plan.node;
        let allowed = from_node || self.rules.allow(rules.as_deref(), peer.0, probe.protocol, port);
        if allowed && opener.is_some() {
            let new = Connection { by_pod, ..Connection::default() };
            let mut connection = known.filter(|known| known.by_pod == by_pod).unwrap_or(new);
            connection.record(probe, by_pod != is_sender);
            self.flows.insert(key, connection);
        }
        allowed
    }

    /// Whether NAT or its sockets show that a pod has opened the connection on which it sends these packets.
    fn shown_opener(&self, sent: Flow, is_sender: bool) -> Option<bool> {
        let shown = |is_opened: &dyn Fn(Flow) -> bool| {
            [(sent, true), (sent.reversed(), false)].into_iter().find(|it| is_opened(it.0)).map(|it| it.1)
        };
        let by_socket = shown(&|flow| connected(self.plan).contains(&flow));
        // A pod can make up a socket, as these do. That does not let it send to the outside.
        let is_credible = |by_pod: &bool| *by_pod || !is_sender || sent.dst.0 != self.plan.outside;
        shown(&|flow| self.tracked.get(&flow) == Some(&true)).or(by_socket.filter(is_credible))
    }

    /// Gives the connection from client to server an entry of NAT, unless it has one.
    fn track(&mut self, r: &mut Random, sandbox: &Sandbox, flow: Flow) -> Option<(CtKind, u16)> {
        let (kind, state) = match (self.local(flow.src.0), self.local(flow.dst.0)) {
            _ if [flow, flow.reversed()].iter().any(|flow| self.tracked.contains_key(flow)) => return None,
            (Some(_), None) if r.percent(60) => (CtKind::Snat, 0),
            (None, Some(_)) if r.percent(60) => (CtKind::Direct, r.pick(&[0, PICKED_UP])),
            _ => (CtKind::ServiceReply, 0),
        };
        let Flow { protocol, src, dst } = if kind == CtKind::Snat { flow } else { flow.reversed() };
        let key = CtKey::new(kind, src.0.into(), dst.0.into(), src.1.to_be(), dst.1.to_be(), protocol);
        // It changes no packet.
        let entry = table::Entry(CtEntry { addr: key.src, port: key.sport, state, ..CtEntry::default() });
        connections(sandbox).insert(table::Key(key), entry, 0).unwrap();
        self.tracked.insert(flow, state != PICKED_UP);
        Some((kind, state))
    }

    /// What [`flows`] must return.
    fn expected(&self) -> Vec<(Key, bool, bool)> {
        self.flows.iter().map(|(key, it)| (*key, it.by_pod, it.has_ended())).collect()
    }
}

/// The ends of a new connection, from client to server.
fn ends(r: &mut Random, p: &Plan) -> (End, End) {
    if r.percent(15) {
        let flow = r.pick(&connected(p));
        return (flow.src, flow.dst);
    }
    let pod = r.pick(&[p.pod_a, p.pod_b]);
    let peer = r.pick(&[p.pod_a, p.pod_b, p.node, p.outside, p.neighbor, p.elsewhere, p.client(1)]);
    let (client, server) = if r.percent(50) { (pod, peer) } else { (peer, pod) };
    ((client, r.pick(&[40_000, 40_001, 700])), (server, r.pick(&[80, 443, 8080])))
}

/// A packet between these ends, and the pod by whose interface it is sent.
fn packet(r: &mut Random, p: &Plan, (client, server): (End, End)) -> (Option<usize>, Probe, Packet) {
    let pods = [p.pod_a, p.pod_b];
    let ((src, sport), (dst, dport)) = if r.percent(60) { (client, server) } else { (server, client) };
    let (mut flags, mut has_data) = (0, false);
    let ip = Ip::new(src, dst);
    let opens = |opens| if opens { Position::First } else { Position::Later };
    let id = r.pick(&[7, 8]);
    let (ports, position, packet) = match r.below(100) {
        0..55 => {
            (flags, has_data) =
                (r.pick(&[0x02, 0x02, 0x02, 0x10, 0x10, 0x12, 0x11, 0x11, 0x04]), r.percent(50));
            let packet = Packet::tcp(ip, sport, dport, flags).with_data_offset(if has_data { 5 } else { 6 });
            ((sport, dport), opens(flags == 0x02), packet)
        }
        55..70 => ((sport, dport), Position::Unknown, Packet::udp(ip, sport, dport, true)),
        70..80 => {
            // INIT, DATA, INIT ACK, ABORT and SHUTDOWN.
            let chunk;
            (chunk, flags) = r.pick(&[(1, 0x02), (1, 0x02), (0, 0x10), (2, 0x12), (6, 0x04), (7, 0x01)]);
            ((sport, dport), opens(chunk == 1), Packet::sctp(ip, sport, dport, chunk, 16))
        }
        80..86 => ((id, id), Position::First, Packet::ping(ip, id)),
        86..92 => ((id, id), Position::Unknown, Packet::pong(ip, id)),
        92..95 => ((0, 0), Position::Unknown, Packet::other(ip, GRE)),
        95..97 => ((0, 0), Position::Fragment, Packet::fragment(Ip { frag: 3, ..ip }, TCP)),
        _ => {
            let about = Packet::udp(Ip::new(dst, src), dport, sport, true);
            ((0, 0), Position::Exempt, Packet::icmp_error(ip, IcmpError::PortClosed, &about))
        }
    };
    let protocol = packet.protocol();
    let probe = Probe { src: (src, ports.0), dst: (dst, ports.1), protocol, position, flags, has_data };
    let sender = pods.iter().position(|pod| *pod == src);
    // Some packets are sent by the interface of the other pod.
    let sender = sender.map(|pod| if r.percent(4) { 1 - pod } else { pod });
    (sender, probe, packet)
}

/// Runs the sequence of a seed until node and model differ.
fn run_sequence(sandbox: &Sandbox, plan: &'static Plan, node: &Node, seed: u64) {
    let mut r = Random::new(seed);
    forget_connections(sandbox);
    ["CONNTRACK", "USAGE"].into_iter().for_each(|name| pool::empty(&sandbox.map(name)));
    let rules = Rules::random(&mut r, plan);
    enforce(&node.dataplane, &rules.tables(node));
    let mut events = format!("{rules:#?}\n");
    let mut model = Model { plan, rules, flows: BTreeMap::new(), tracked: BTreeMap::new() };
    let mut used = vec![ends(&mut r, plan)];
    for _ in 0..LENGTH {
        if r.percent(6) {
            model.rules = Rules::random(&mut r, plan);
            enforce(&node.dataplane, &model.rules.tables(node));
            let _ = writeln!(events, "{:#?}", model.rules);
            continue;
        }
        if r.percent(25) {
            used.push(ends(&mut r, plan));
        }
        let between = if r.percent(70) { used[used.len() - 1] } else { r.pick(&used) };
        let (sender, probe, packet) = packet(&mut r, plan, between);
        if probe.position == Position::Later && r.percent(15) {
            let flow = r.pick(&[probe.flow(), probe.flow().reversed()]);
            let _ = writeln!(events, "{:?} for {flow:?}", model.track(&mut r, sandbox, flow));
        }
        let expected = model.verdict(sender, &probe);
        let (program, ifindex) = match (sender, model.local(probe.dst.0)) {
            (Some(pod), _) => ("skep_from_pod", [node.a, node.b][pod]),
            (None, receiver) => ("skep_to_pod", [node.a, node.b][receiver.unwrap()]),
        };
        let (verdict, out) = run(sandbox, program, ifindex, &packet);
        let _ = writeln!(events, "{program} of {ifindex}: {probe:?}");
        assert_eq!(verdict, expected, "seed {seed}\n{events}");
        assert!(verdict == DROP || out == packet, "seed {seed}\n{events}{out:x?}");
        assert_eq!(flows(sandbox), model.expected(), "seed {seed}\n{events}");
    }
    let owners = kept(sandbox).into_iter().map(|(_, value)| u16::from_ne_bytes([value[16], value[17]]));
    assert_eq!(usage::difference(sandbox, Shared::Flows, owners), None, "seed {seed}\n{events}");
}

#[test]
fn policies_match_the_model() {
    both(|sandbox, plan| {
        let node = Node::new(sandbox);
        let _sockets = node.far[1].run(move || open_sockets(plan));
        super::seeds().for_each(|seed| run_sequence(sandbox, plan, &node, seed));
    });
}
