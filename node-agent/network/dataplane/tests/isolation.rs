//! Random truncated, fragmented and padded packets between network namespaces: none may reach a socket that the policies forbid.
//! Sockets in the receiving kernel judge that. Raw ones get everything that it has reassembled, whatever the ports and flags.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::collections::BTreeSet;
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::os::fd::AsRawFd as _;

use common::packet::extension::{fragment, options, routing};
use common::packet::{Ip, Packet, segment};
use common::policies::{Policies, enforce, ports};
use common::wire::raw;
use common::world::{self, Plan, V4, V6};
use common::{Netns, Sandbox, preloaded, wire};
use nix::sys::socket::{LinkAddr, MsgFlags, sendto};
use skep_abi::policy::ANY_CLASS;
use skep_dataplane::Forwarding;
use skep_dataplane::TcMode;
use skep_testing::{Random, wait};

const TCP: u8 = 6;
const UDP: u8 = 17;
const SCTP: u8 = 132;
const PROTOCOLS: [u8; 3] = [TCP, UDP, SCTP];
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
/// The only port that the policies allow.
const ALLOWED: u16 = 80;
/// Ports that have sockets, too; one of them looks like that of a client.
const FORBIDDEN: [u16; 2] = [81, 50_000];
/// Datagrams for each way through the node, at least.
const DATAGRAMS: usize = 400;
/// Seeds for each IP version: by default, and with SKEP_TEST_LONG.
const SEEDS: [u64; 2] = [1, 50];

fn family(p: &Plan) -> i32 {
    if p.bits == 32 { libc::AF_INET } else { libc::AF_INET6 }
}

/// The layer 4 parts of the packets that a raw socket has received.
fn received(socket: &UdpSocket, p: &Plan) -> Vec<Vec<u8>> {
    let mut buffer = [0; 2000];
    let next = || {
        let length = socket.recv(&mut buffer).ok()?;
        let header = if p.bits == 32 { usize::from(buffer[0] & 15) * 4 } else { 0 };
        Some(buffer[header..length].to_vec())
    };
    std::iter::from_fn(next).collect()
}

fn port(l4: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*l4.get(at..)?.first_chunk()?))
}

/// A pod or a machine that sends frames as it likes.
struct Sender {
    address: IpAddr,
    frames: UdpSocket,
    link: LinkAddr,
    /// Gets the answers of listening TCP sockets.
    answers: UdpSocket,
}

impl Sender {
    /// `gateway` is the node's end of its interface.
    fn new(netns: &Netns, address: IpAddr, gateway: u32, p: &'static Plan) -> Self {
        wire::set_mac(gateway, [2, 0, 0, 0, 0, 1]);
        netns.run(move || {
            let mut own = nix::ifaddrs::getifaddrs().unwrap().filter(|entry| entry.interface_name == "eth0");
            let link = own.find_map(|entry| entry.address?.as_link_addr().copied()).unwrap();
            Self { address, frames: raw(libc::AF_PACKET, 0), link, answers: raw(family(p), TCP) }
        })
    }
}

/// The sockets of the receiving pod.
struct Judge {
    p: &'static Plan,
    raw: [UdpSocket; 3],
    udp: [UdpSocket; 3],
    _listeners: [TcpListener; 3],
    /// Protocols and source ports of what has arrived at the allowed port.
    arrived: BTreeSet<(u8, u16)>,
    /// Whether a UDP socket and a listening TCP socket have got something there.
    served: [bool; 2],
}

impl Judge {
    fn new(netns: &Netns, p: &'static Plan) -> Self {
        netns.run(move || {
            let ports = [ALLOWED, FORBIDDEN[0], FORBIDDEN[1]];
            let udp = ports.map(|port| UdpSocket::bind((p.any, port)).unwrap());
            udp.iter().for_each(|socket| socket.set_nonblocking(true).unwrap());
            let listeners = ports.map(|port| TcpListener::bind((p.any, port)).unwrap());
            let raw = PROTOCOLS.map(|protocol| raw(family(p), protocol));
            Self { p, raw, udp, _listeners: listeners, arrived: BTreeSet::new(), served: [false; 2] }
        })
    }

    /// Reads all sockets; returns what must not have arrived.
    fn read(&mut self, sender: &Sender) -> Vec<String> {
        let mut faults = Vec::new();
        for answer in received(&sender.answers, self.p).iter().filter(|tcp| tcp[13] == SYN | ACK) {
            match port(answer, 0).unwrap() {
                ALLOWED => self.served[1] = true,
                port => faults.push(format!("the listener at port {port} has answered")),
            }
        }
        for socket in &self.udp {
            while socket.recv(&mut [0; 100]).is_ok() {
                match socket.local_addr().unwrap().port() {
                    ALLOWED => self.served[0] = true,
                    port => faults.push(format!("a datagram at port {port}")),
                }
            }
        }
        for (protocol, socket) in PROTOCOLS.into_iter().zip(&self.raw) {
            for l4 in received(socket, self.p) {
                match (port(&l4, 0), port(&l4, 2)) {
                    (Some(from), Some(ALLOWED)) => drop(self.arrived.insert((protocol, from))),
                    _ => faults.push(format!("protocol {protocol}: {l4:x?}")),
                }
            }
        }
        faults
    }
}

/// A layer 4 header with data and the right checksum, which opens a connection or claims to belong to one.
fn message(r: &mut Random, ip: Ip, protocol: u8, (from, to): (u16, u16), opens: bool) -> Vec<u8> {
    let packet = match protocol {
        TCP => {
            let flags = if opens { SYN } else { r.pick(&[ACK, ACK, SYN | ACK, 0x11, 0x04, 0]) };
            // Long enough for a second fragment after the whole header.
            let bytes = [&segment(from, to, flags)[..], &[7; 16]].concat();
            Packet::with_extensions(ip, &[], TCP, &bytes).seal(16)
        }
        UDP => Packet::udp(ip, from, to, true),
        _ => Packet::sctp(ip, from, to, if opens { 1 } else { r.pick(&[0, 2, 10]) }, 16),
    };
    packet.payload().to_vec()
}

/// The frames of a random datagram, and whether it opens an allowed connection as the RFCs prescribe, so that it must arrive.
fn datagram(r: &mut Random, mut ip: Ip, protocol: u8, from: u16) -> (Vec<Packet>, bool) {
    let (to, opens) = (r.pick(&[ALLOWED, FORBIDDEN[0], FORBIDDEN[1]]), r.percent(70));
    let is_v6 = ip.src.is_ipv6();
    if is_v6 && to != ALLOWED && r.percent(10) {
        ip.src = "::ffff:192.0.2.10".parse().unwrap();
    }
    let mut data = message(r, ip, protocol, (from, to), opens);
    // What the programs should take the datagram for.
    let decoy_ports = (from, r.pick(&[to, ALLOWED]));
    let mut decoy = message(r, ip, protocol, decoy_ports, false);
    let mut header = if protocol == UDP { 8 } else { 20 };
    let (mut next, mut extensions) = (protocol, Vec::new());
    ip.options = r.pick(&[0, 0, 1, 10]);
    if is_v6 {
        extensions.extend(r.pick(&[None, None, Some(1), Some(5)]).map(|units| options(60, units)));
        extensions.extend(r.percent(10).then(|| routing(0)));
        // Types that receivers do not know, and skip. Linux refuses long padding and segment routing.
        extensions.iter_mut().for_each(|(_, bytes)| bytes[2] = 30);
        if r.percent(25) {
            // An options header in the part that is fragmented.
            let inner = [&[protocol], &options(60, 1).1[1..]].concat();
            (data, decoy) = ([&inner[..], &data].concat(), [inner, decoy].concat());
            (next, header) = (60, header + 8);
        }
    }
    // Receivers may limit the number and the order of extension headers.
    let mut is_regular = extensions.is_empty();
    // Where the first fragment ends, and where the second one begins.
    let (end, start) = match r.below(10) {
        0..2 => (data.len(), None),
        2..7 => {
            let end = 8 * (1 + r.below((data.len() - 1) / 8));
            is_regular &= end >= header;
            (end, Some(end))
        }
        kind => {
            is_regular = false;
            let end = r.below(data.len());
            (end, [Some(end / 8 * 8), Some(8), None][kind - 7])
        }
    };
    let frame = |offset: usize, more: bool, bytes: &[u8]| {
        let (units, mut extensions) = (offset as u16 / 8, extensions.clone());
        extensions.extend(start.map(|_| fragment(units, more, ip.id)));
        Packet::with_extensions(Ip { frag: units | u16::from(more) << 13, ..ip }, &extensions, next, bytes)
    };
    // Where fragments overlap, the first one is the decoy.
    let first = if start.is_some_and(|start| start + 8 <= end) { &decoy } else { &data };
    let mut frames = vec![frame(0, start.is_some(), &first[..end])];
    match r.below(10) {
        0..5 => frames[0].0.extend(&decoy[end..]),
        5..7 => frames[0].0.extend((0..r.below(40)).map(|_| r.number() as u8)),
        7 => {
            is_regular = false;
            let length = 14 + r.below(frames[0].0.len() - 14);
            frames[0].0.truncate(length);
        }
        _ => {}
    }
    frames.extend(start.map(|start| frame(start, false, &data[start..])));
    if r.percent(30) {
        frames.reverse();
    }
    (frames, is_regular && opens && to == ALLOWED)
}

/// Sends random datagrams to the second pod; `numbers` make their ports and identifications unique.
fn send(r: &mut Random, sender: &Sender, judge: &mut Judge, numbers: &mut impl Iterator<Item = u16>) {
    let mut controls = BTreeSet::new();
    judge.served = [false; 2];
    for (sent, number) in numbers.enumerate() {
        if sent >= DATAGRAMS && controls.len() == 6 {
            break;
        }
        let ip = Ip { id: number.into(), ..Ip::new(sender.address, judge.p.pods[1]) };
        let (protocol, from) = (r.pick(&[TCP, TCP, UDP, SCTP]), r.pick(&[1_000, 33_000]) + number);
        let (frames, must_arrive) = datagram(r, ip, protocol, from);
        for frame in &frames {
            sendto(sender.frames.as_raw_fd(), &frame.0, &sender.link, MsgFlags::empty()).unwrap();
        }
        let is_done = wait::within(wait::LIMIT, || {
            assert_eq!(judge.read(sender), [""; 0], "after {frames:x?}");
            !must_arrive || judge.arrived.contains(&(protocol, from))
        });
        assert!(is_done, "this is allowed: {frames:x?}");
        controls.extend(must_arrive.then_some((protocol, frames.len())));
    }
    assert_eq!(controls.len(), 6, "each protocol has arrived whole and in fragments: {controls:?}");
    assert_eq!(judge.served, [true; 2], "the sockets at the allowed port have got packets");
}

fn run(sandbox: &Sandbox, p: &'static Plan, seed: u64) {
    let node = world::node(sandbox, p, TcMode::Probe);
    let (dataplane, [from, to]) = (&node.dataplane, node.veths);
    let pod = Sender::new(&node.pods[0], p.pods[0], from, p);
    let machine = Sender::new(&node.world, p.world, wire::index("uplink"), p);
    let mut judge = Judge::new(&node.pods[1], p);
    let rules = PROTOCOLS.map(|protocol| ports(ANY_CLASS, protocol, ALLOWED..=ALLOWED));
    let ingress = Policies::of(dataplane).pod(to, Some(&rules), None);
    let egress = Policies::of(dataplane).pod(from, None, Some(&rules));
    let (mut r, mut numbers) = (Random::new(seed), 1..20_000);
    for (what, sender, policies, queued, forwarding) in [
        ("ingress rules, redirected", &pod, &ingress, false, Forwarding::Kernel),
        ("ingress rules, through the stack", &pod, &ingress, true, Forwarding::Kernel),
        ("ingress rules, past FORWARD", &pod, &ingress, true, Forwarding::Bypass),
        ("ingress rules, from outside", &machine, &ingress, false, Forwarding::Kernel),
        ("ingress rules, from outside past FORWARD", &machine, &ingress, false, Forwarding::Bypass),
        ("ingress rules, from outside by the programs", &machine, &ingress, false, Forwarding::Ebpf),
        ("egress rules, redirected", &pod, &egress, false, Forwarding::Kernel),
        ("egress rules, through the stack", &pod, &egress, true, Forwarding::Kernel),
    ] {
        println!("seed {seed}, {}: {what}", sender.address);
        enforce(dataplane, policies);
        dataplane.set_rate_limited(to, queued).unwrap();
        dataplane.set_forwarding(forwarding).unwrap();
        send(&mut r, sender, &mut judge, &mut numbers);
    }
}

#[test]
fn random_packets_reach_only_sockets_that_policies_allow() {
    let long = skep_testing::run::is_long();
    let one = skep_testing::run::seed();
    for seed in one.map_or(0..SEEDS[usize::from(long)], |seed: u64| seed..seed + 1) {
        for p in [&V4, &V6] {
            preloaded(move |sandbox| run(sandbox, p, seed));
        }
    }
}
