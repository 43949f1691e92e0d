//! Generated firewall rules, with the kernel as the judge: it forwards unchanged each packet that the evaluator leaves to the eBPF programs.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

mod drops;

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::IpAddr;
use std::process::{Command, Stdio};

use ipnet::IpNet;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use skep_firewall::{ChainName, Effect, PodTraffic, Rules};
use skep_testing::Random;

use crate::common::packet::{IcmpError, Ip, Packet};
use crate::common::{Netns, wire};

const ETHERNET: usize = 14;
const SYN: u8 = 2;
const ACK: u8 = 16;

/// The interfaces: a pod's, the uplink to other nodes, and a bridge of containers.
const INTERFACES: [&str; 3] = ["skep0123456789a", "eth0", "br0"];

/// The addresses of one family.
struct Addresses {
    /// The family in nftables.
    family: &'static str,
    pods: &'static str,
    /// The node's network on each of [`INTERFACES`]. The second has the default route.
    own: [&'static str; 3],
    /// Other hosts, each with the index of its interface.
    hosts: [(&'static str, usize); 5],
    /// What rules compare addresses with, beside the hosts.
    networks: [&'static str; 4],
}

const FAMILIES: [Addresses; 2] = [
    Addresses {
        family: "ip",
        pods: "10.244.0.0/16",
        own: ["10.244.1.1/24", "192.0.2.1/24", "172.17.0.1/16"],
        hosts: [
            ("10.244.1.5", 0),
            ("10.244.2.5", 1),
            ("192.0.2.2", 1),
            ("198.51.100.7", 1),
            ("172.17.0.2", 2),
        ],
        networks: ["10.244.0.0/16", "10.244.2.0/24", "10.0.0.0/8", "172.17.0.0/16"],
    },
    Addresses {
        family: "ip6",
        pods: "fd00:a::/48",
        own: ["fd00:a:0:1::1/64", "2001:db8::1/64", "fd00:b::1/64"],
        hosts: [
            ("fd00:a:0:1::5", 0),
            ("fd00:a:0:2::5", 1),
            ("2001:db8::2", 1),
            ("2001:db8:7::7", 1),
            ("fd00:b::2", 2),
        ],
        networks: ["fd00:a::/48", "fd00:a:0:2::/64", "fd00::/16", "fd00:b::/64"],
    },
];

/// Tables of iptables with a base chain each; nftables gets the same.
const CHAINS: [(&str, &str); 6] = [
    ("mangle", "PREROUTING"),
    ("nat", "PREROUTING"),
    ("filter", "FORWARD"),
    ("mangle", "FORWARD"),
    ("mangle", "POSTROUTING"),
    ("nat", "POSTROUTING"),
];

/// A condition, for iptables and for nftables.
fn condition(random: &mut Random, of: &Addresses) -> [String; 2] {
    let [not, differs] = if random.one_in(4) { ["! ", "!= "] } else { ["", ""] };
    let network = if random.one_in(3) { random.pick(&of.hosts).0 } else { random.pick(&of.networks) };
    let name = random.pick(&["skep+", "skep0123456789a", "eth0", "br0", "br+", "wg7"]);
    let (pattern, family) = (name.replace('+', "*"), of.family);
    let state = random.pick(&["new", "established", "related", "invalid"]);
    let (mark, protocol) = (random.pick(&[0, 4]), random.pick(&["tcp", "udp"]));
    match random.below(12) {
        0..=2 => [format!("{not}-s {network}"), format!("{family} saddr {differs}{network}")],
        3..=5 => [format!("{not}-d {network}"), format!("{family} daddr {differs}{network}")],
        6 => [format!("{not}-i {name}"), format!("iifname {differs}\"{pattern}\"")],
        7 => [format!("{not}-o {name}"), format!("oifname {differs}\"{pattern}\"")],
        8 => [format!("-m conntrack {not}--ctstate {state}"), format!("ct state {differs}{state}")],
        9 => [
            format!("-m mark {not}--mark {mark}/4"),
            format!("meta mark & 4 {} {mark}", if not.is_empty() { "==" } else { "!=" }),
        ],
        10 => [format!("-m addrtype {not}--dst-type LOCAL"), format!("fib daddr type {differs}local")],
        _ => [format!("-p {protocol} {not}--dport 80"), format!("{protocol} dport {differs}80")],
    }
}

/// A target for a chain, for iptables and for nftables.
fn target(random: &mut Random, of: &Addresses, (table, chain): (&str, &str)) -> [String; 2] {
    let to = random.pick(&of.hosts).0;
    let mut all = vec![
        ["-j ACCEPT", "accept"],
        ["-j RETURN", "return"],
        ["-j OWN", "jump OWN"],
        ["-g OWN", "goto OWN"],
    ];
    let dscp = format!("{} dscp set 7", of.family);
    let dnat = [format!("-j DNAT --to-destination {to}"), format!("dnat to {to}")];
    let snat = [format!("-j SNAT --to-source {to}"), format!("snat to {to}")];
    match (table, chain) {
        ("nat", "PREROUTING") => all.extend([[&*dnat[0], &dnat[1]]; 3]),
        ("nat", "POSTROUTING") => all.extend([
            [&*snat[0], &snat[1]],
            ["-j MASQUERADE", "masquerade"],
            ["-j MASQUERADE", "masquerade"],
        ]),
        ("nat", _) => {}
        ("mangle", _) => all.extend([
            ["-j MARK --set-mark 4", "meta mark set 4"],
            ["-j DSCP --set-dscp 7", &dscp],
            ["-j DROP", "drop"],
        ]),
        _ => all.extend([["-j DROP", "drop"]; 3]),
    }
    all.retain(|target| chain != "OWN" || !target[0].ends_with("OWN"));
    random.pick(&all).map(str::to_owned)
}

/// Runs a command with this input, and returns whether it succeeds.
fn feed(command: &str, input: &str) -> bool {
    let mut shell = Command::new("sh");
    let mut child = shell.args(["-c", command]).stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    child.wait().unwrap().success()
}

fn lacks_programs() -> bool {
    let exist = ["nft", "iptables-legacy"].iter().all(|name| Command::new(name).arg("-V").output().is_ok());
    skep_testing::skip::unless_root() || skep_testing::skip::unless(exist, "nft and iptables")
}

/// Loads random rules. Returns their text and their base chain, or `None` if the program refuses them.
fn load(random: &mut Random, of: &Addresses) -> Option<(String, ChainName)> {
    let ((table, chain), family) = (random.pick(&CHAINS), of.family);
    let backend = random.pick(&["nft", "legacy", "native"]);
    let is_native = backend == "native";
    let policy = if table != "nat" && random.one_in(6) { "DROP" } else { "ACCEPT" };
    let mut lines = vec![if is_native {
        let (kind, hook) = (if table == "nat" { "nat" } else { "filter" }, chain.to_lowercase());
        let base = format!("type {kind} hook {hook} priority 0; policy {};", policy.to_lowercase());
        format!("table {family} {table} {{ chain {chain} {{ {base} }}; chain OWN {{ }}; }}")
    } else {
        format!("*{table}\n:{chain} {policy} [0:0]\n:OWN - [0:0]")
    }];
    for _ in 0..=random.below(4) {
        let chain = if random.one_in(4) { "OWN" } else { chain };
        let mut parts: Vec<_> = (0..=random.below(3)).map(|_| condition(random, of)).collect();
        parts.push(target(random, of, (table, chain)));
        let rule = parts.iter().map(|part| &*part[usize::from(is_native)]).collect::<Vec<_>>().join(" ");
        lines.push(if is_native {
            format!("add rule {family} {table} {chain} {rule}")
        } else {
            format!("-A {chain} {rule}")
        });
    }
    let text = lines.join("\n") + if is_native { "\n" } else { "\nCOMMIT\n" };
    let program =
        if is_native { "nft -f -".to_owned() } else { format!("{family}tables-{backend}-restore -w") };
    let table = if backend == "legacy" {
        format!("{table} ({family}tables-legacy)")
    } else {
        format!("{family} {table}")
    };
    feed(&program, &text)
        .then(|| (format!("{program}\n{text}"), ChainName { table, chain: chain.to_owned() }))
}

/// A node that forwards between TUN interfaces. It has handled a packet when the write returns.
struct Router {
    links: [File; 3],
    of: &'static Addresses,
    effect: Option<Effect>,
    rules: String,
}

impl Router {
    fn links(of: &Addresses) -> [File; 3] {
        wire::forward();
        let links = [0, 1, 2].map(|at| {
            let own: IpNet = of.own[at].parse().unwrap();
            let link = wire::tun(INTERFACES[at], own.addr(), own.prefix_len());
            fcntl(&link, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).unwrap();
            link
        });
        let any: IpAddr = if of.family == "ip" { "0.0.0.0" } else { "::" }.parse().unwrap();
        wire::route(wire::index(INTERFACES[1]), any, 0, None);
        links
    }

    /// The interface of another host.
    fn link_of(&self, address: IpAddr) -> Option<usize> {
        self.of.hosts.iter().find(|(host, _)| host.parse() == Ok(address)).map(|(_, link)| *link)
    }

    /// What the kernel forwards for a packet.
    fn forward(&self, packet: &Packet) -> Option<Packet> {
        (&self.links[self.link_of(packet.src())?]).write_all(&packet.0[ETHERNET..]).unwrap();
        let mut all = Vec::new();
        let mut bytes = [0; 2000];
        for mut link in &self.links {
            while let Ok(len) = link.read(&mut bytes) {
                let is_same_family = bytes[0] >> 4 == packet.0[ETHERNET] >> 4;
                all.extend(is_same_family.then(|| Packet([&packet.0[..ETHERNET], &bytes[..len]].concat())));
            }
        }
        // The node's own packets have another TTL.
        all.into_iter().find(|out| out.hops() == packet.hops() - 1)
    }

    /// Forwards a packet, which must leave unchanged if the programs would have forwarded it.
    fn judge(&self, packet: &Packet) -> Option<Packet> {
        let pods: IpNet = self.of.pods.parse().unwrap();
        let ends = [packet.src(), packet.dst()];
        let is_fast = match &self.effect {
            None => ends.iter().any(|end| pods.contains(end)),
            Some(effect) => !effect.is_between_pods && ends.iter().all(|end| pods.contains(end)),
        };
        let links = ends.map(|end| self.link_of(end));
        let out = self.forward(packet);
        if is_fast && !links.contains(&None) && links != [Some(0); 2] {
            let expected = packet.clone().with_hops(packet.hops() - 1);
            let (effect, rules) = (&self.effect, &self.rules);
            assert_eq!(out.as_ref().map(|out| &out.0), Some(&expected.0), "{ends:?}, {effect:?}\n{rules}");
        }
        out
    }

    /// Sends packets of several kinds between all hosts and to the node, and answers those that arrive.
    fn judge_all(&self) {
        let hosts = self.of.hosts.map(|(host, _)| host.parse::<IpAddr>().unwrap());
        let node = self.of.own[1].parse::<IpNet>().unwrap().addr();
        let pairs = hosts
            .into_iter()
            .flat_map(|from| hosts.into_iter().chain([node]).map(move |to| Ip::new(from, to)));
        for (ip, port) in pairs.filter(|ip| ip.src != ip.dst).zip(20_000..) {
            let all = [
                Packet::tcp(ip, port, 80, SYN),
                Packet::tcp(ip, port, 81, SYN | ACK),
                Packet::udp(ip, port, 80, true),
                Packet::udp(ip, port, 53, true),
            ];
            for arrived in all.iter().filter_map(|packet| self.judge(packet)) {
                self.judge(&arrived.answer());
            }
        }
        if self.effect.as_ref().is_none_or(|effect| !effect.is_between_pods) {
            // Conntrack knows only the first of these connections.
            let [known, unknown] =
                [1, 2].map(|port| Packet::udp(Ip::new(hosts[0], hosts[1]), port, 53, true));
            self.judge(&known);
            let error = |about| Packet::icmp_error(Ip::new(hosts[2], hosts[0]), IcmpError::TooBig, about);
            let arrives = [&known, &unknown].map(|about| self.judge(&error(about)).is_some());
            assert_eq!(arrives[0], arrives[1], "an ICMP error\n{}", self.rules);
        }
    }
}

#[test]
fn no_verdict_changes_for_packets_that_the_programs_forward() {
    if lacks_programs() {
        return;
    }
    let (first, count) =
        (skep_testing::run::seed().unwrap_or(0), if skep_testing::run::is_long() { 3000 } else { 200 });
    let judge = |seed: u64| {
        let (mut random, of) = (Random::new(seed), &FAMILIES[usize::from(seed.is_multiple_of(3))]);
        Netns::new().run(move || {
            let (rules, chain) = load(&mut random, of)?;
            let (interfaces, pods) = (["eth0", "br0"].map(str::to_owned), [of.pods.parse().unwrap()]);
            let traffic = PodTraffic {
                pods: &pods,
                interfaces: &interfaces,
                to_pods: &interfaces[..1],
                tunnel_port: 4789,
            };
            let effect = Rules::read().effect(&traffic, &[chain]);
            let router =
                Router { links: Router::links(of), of, effect, rules: format!("seed {seed}: {rules}") };
            router.judge_all();
            Some(router.effect.map(|effect| effect.is_between_pods))
        })
    };
    let results: Vec<_> = (first..first + count).filter_map(judge).collect();
    for kind in [None, Some(false), Some(true)] {
        let cases = results.iter().filter(|result| **result == kind).count() as u64;
        assert!(cases >= count / 20, "only {cases} of {count} rule sets with the result {kind:?}");
    }
}
