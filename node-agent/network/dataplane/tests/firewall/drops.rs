//! One more rule that drops never lets a packet through, and always applies.
//!
//! The kernel judges. Where pods bypass the firewall, it has to forward every packet once the refusals are deleted. Where Skep adds its
//! accept rule, the packets of pods have to fare as without the refusal, and all others as before. The programs are not loaded.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use skep_firewall::{Acceptance, ChainName, DropRule, Effect, PodTraffic, Refusal, Rules};
use skep_testing::{Random, run};

use super::{ACK, Addresses, FAMILIES, Router, SYN, condition, feed, lacks_programs};
use crate::common::Netns;
use crate::common::packet::{Ip, Packet};

const BACKENDS: [&str; 3] = ["nft", "legacy", "native"];
/// `OWN` gets random rules, and `DENY` drops everything.
const CHAINS: [&str; 5] = ["PREROUTING", "FORWARD", "FORWARD", "POSTROUTING", "OWN"];
/// For iptables and for nftables. The first four drop, and only the last two lead to `OWN`.
const TARGETS: [[&str; 2]; 9] = [
    ["-j DROP", "drop"],
    ["-j DROP", "drop"],
    ["-j DENY", "jump DENY"],
    ["-g DENY", "goto DENY"],
    ["-j ACCEPT", "accept"],
    ["-j ACCEPT", "accept"],
    ["-j RETURN", "return"],
    ["-j OWN", "jump OWN"],
    ["-g OWN", "goto OWN"],
];
/// Conditions that the evaluator does not know, and some that the connections match by which it finds a refusal.
const CONDITIONS: [[&str; 2]; 5] = [
    ["-m length --length 0:1000", "meta length < 1000"],
    ["-p tcp ! --syn", "tcp flags != syn"],
    ["-p udp --sport 1024:65535", "udp sport > 1023"],
    ["-p tcp --dport 443", "tcp dport 443"],
    ["-p tcp", "meta l4proto tcp"],
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    RulesApply,
    Bypass,
    /// The accept rule was compared with the absence of the refusal.
    Accepted,
    /// The refusal is no policy, so that its absence would bring further rules into effect.
    NotCompared,
}

/// A network namespace with a table for generated rules.
struct Host {
    router: Router,
    random: Random,
    backend: &'static str,
    /// The source port of the last packets, so that conntrack knows none of the next.
    port: u16,
}

impl Host {
    fn new(seed: u64, of: &'static Addresses, name: &str) -> Self {
        let mut random = Random::named(seed, name);
        let router =
            Router { links: Router::links(of), of, effect: None, rules: format!("{name}, seed {seed}\n") };
        let mut host = Self { router, backend: random.pick(&BACKENDS), random, port: 20_000 };
        let base =
            |name: &str| format!("chain {name} {{ type filter hook {} priority 0; }};", name.to_lowercase());
        let chains = ["PREROUTING", "FORWARD", "POSTROUTING"].map(base).concat();
        let table =
            format!("table {} drawn {{ {chains} chain OWN {{ }}; chain DENY {{ drop; }}; }}\n", of.family);
        assert!(feed("nft -f -", &table) && host.change("-N OWN\n-N DENY\n-A DENY -j DROP", ""));
        host
    }

    /// Runs the command for the backend. Returns whether its program accepts the command.
    fn change(&mut self, iptables: &str, nftables: &str) -> bool {
        let (program, text) = match self.backend {
            "native" => ("nft -f -".to_owned(), format!("{nftables}\n")),
            backend => (
                format!("{}tables-{backend}-restore -wn", self.router.of.family),
                format!("*mangle\n{iptables}\nCOMMIT\n"),
            ),
        };
        let is_done = feed(&program, &text);
        self.router.rules.extend(is_done.then(|| format!("{program}: {text}")));
        is_done
    }

    /// Adds a rule at the start or the end of a chain.
    fn add(&mut self, chain: &str, parts: &[[String; 2]]) -> bool {
        let [a, b] = [0, 1].map(|at| parts.iter().map(|part| &*part[at]).collect::<Vec<_>>().join(" "));
        let ([flag, verb], family) =
            (self.random.pick(&[["-I", "insert"], ["-A", "add"]]), self.router.of.family);
        self.change(&format!("{flag} {chain} {a}"), &format!("{verb} rule {family} drawn {chain} {b}"))
    }

    /// Adds a random rule with one of the first [`TARGETS`]. Returns whether it can be a default verdict of the forward hook.
    fn add_random(&mut self, targets: usize) -> bool {
        let attempt = |_| {
            let (random, of) = (&mut self.random, self.router.of);
            let (chain, count) = (random.pick(&CHAINS), random.pick(&[0, 1, 1, 2]));
            let draw = |_| {
                if random.one_in(4) {
                    random.pick(&CONDITIONS).map(str::to_owned)
                } else {
                    condition(random, of)
                }
            };
            let mut parts: Vec<_> = (0..count).map(draw).collect();
            let targets = if chain == "OWN" { targets.min(TARGETS.len() - 2) } else { targets };
            parts.push(random.pick(&TARGETS[..targets]).map(str::to_owned));
            self.add(chain, &parts).then_some(count == 0 && matches!(chain, "FORWARD" | "OWN"))
        };
        (0..50).find_map(attempt).expect("a valid rule")
    }

    fn generate(&mut self) {
        let Addresses { family, pods, .. } = self.router.of;
        if self.random.one_in(2) {
            assert!(
                self.change(
                    "-P FORWARD DROP",
                    &format!("add chain {family} drawn FORWARD {{ policy drop; }}")
                )
            );
        }
        if self.random.one_in(3) {
            for end in ["s", "d"] {
                let rule = [format!("-{end} {pods} -j ACCEPT"), format!("{family} {end}addr {pods} accept")];
                assert!(self.add("FORWARD", &[rule]));
            }
        }
        for _ in 0..self.random.below(6) {
            self.add_random(TARGETS.len());
        }
    }

    /// Sends packets, and answers them. All have to arrive that the programs would forward. Returns whether each first packet has arrived:
    /// of those with an address of pods, and of the others.
    fn send(&mut self) -> [Vec<bool>; 2] {
        let hosts = self.router.of.hosts.map(|(host, _)| host.parse::<IpAddr>().unwrap());
        let (pods, mut results) = (self.router.of.pods.parse::<IpNet>().unwrap(), [Vec::new(), Vec::new()]);
        for ip in
            hosts.into_iter().flat_map(|from| hosts.map(|to| Ip::new(from, to))).filter(|ip| ip.src != ip.dst)
        {
            self.port += 1;
            let tcp = [(22, SYN), (80, SYN), (443, SYN), (81, SYN | ACK), (82, ACK), (83, 0), (84, 0x3f)];
            let tcp = tcp.map(|(port, flags)| Packet::tcp(ip, self.port, port, flags));
            let udp = [53, 80].map(|port| Packet::udp(ip, self.port, port, true));
            for arrived in tcp.iter().chain(&udp).map(|packet| self.router.judge(packet)) {
                results[usize::from(!pods.contains(&ip.src) && !pods.contains(&ip.dst))]
                    .push(arrived.is_some());
                if let Some(arrived) = arrived {
                    self.router.judge(&arrived.answer());
                }
            }
            self.router.judge(&Packet::ping(ip, self.port));
        }
        results
    }

    /// May add a rule that drops, and checks what the agent would do.
    fn judge_one_more_drop(mut self) -> Outcome {
        let of = self.router.of;
        let (uplinks, pods) = (["eth0", "br0"].map(str::to_owned), [of.pods.parse::<IpNet>().unwrap()]);
        let used = [ChainName { table: format!("{} drawn", of.family), chain: "FORWARD".to_owned() }];
        let had_refusal = !Rules::read().refusals(&pods, &uplinks).is_empty();
        let is_default = !self.random.one_in(4) && self.add_random(4);
        let rules = Rules::read();
        let refusals = rules.refusals(&pods, &uplinks);
        self.router.rules += &format!("{refusals:?}");
        match rules.refusal(&pods, &uplinks, &used) {
            None => {
                let traffic = PodTraffic {
                    pods: &pods,
                    interfaces: &uplinks,
                    to_pods: &uplinks[..1],
                    tunnel_port: 4789,
                };
                self.router.effect = rules.effect(&traffic, &used);
                self.send();
                Outcome::RulesApply
            }
            Some(Refusal::Alone(_)) => {
                assert!(had_refusal || is_default, "a bypass without a refusal: {}", self.router.rules);
                refusals.iter().for_each(|rule| delete(rule, of.family));
                self.send();
                Outcome::Bypass
            }
            Some(Refusal::Beside(rule)) => {
                self.router.effect = Some(Effect { is_between_pods: true, rule });
                let [_, others] = self.send();
                assert_eq!(rules.keep(&rules.acceptance(&pods, &uplinks)), [], "{}", self.router.rules);
                let accepted = self.send();
                assert!(accepted[1] == others, "packets of others: {}", self.router.rules);
                if refusals.iter().any(|one| one.rule != "policy drop") {
                    return Outcome::NotCompared;
                }
                assert_eq!(Rules::read().keep(&Acceptance::default()), [], "{}", self.router.rules);
                refusals.iter().for_each(|rule| delete(rule, of.family));
                let [unrefused, _] = self.send();
                // Packets that leave the base chain early reach its policy past the accept rule.
                let leaves =
                    ["RETURN", "return", "-g ", "goto "].iter().any(|word| self.router.rules.contains(word));
                let agree = accepted[0]
                    .iter()
                    .zip(&unrefused)
                    .all(|(with, without)| with == without || leaves && !with);
                assert!(agree, "packets of pods: {}", self.router.rules);
                Outcome::Accepted
            }
        }
    }
}

/// Deletes a rule by its name in a problem, unless it is gone already.
fn delete(DropRule { chain: ChainName { table, chain }, rule, .. }: &DropRule, family: &str) {
    let (first, second) = table.split_once(' ').unwrap();
    let (backend, name) = if second.contains("legacy") { ("legacy", first) } else { ("nft", second) };
    let iptables = |line: String| {
        feed(&format!("{family}tables-{backend}-restore -wn"), &format!("*{name}\n{line}\nCOMMIT\n"))
    };
    let nft = |line: String| feed("nft -f -", &(line + "\n"));
    if let Some(rest) = rule.strip_prefix("rule with handle ") {
        nft(format!("delete rule {table} {chain} handle {}", rest.split(' ').next().unwrap()));
    } else if let Some(text) = rule.strip_prefix("rule `") {
        // A chain may have the same rule several times.
        (0..10).all(|_| iptables(format!("-D {chain} {}", text.trim_end_matches('`'))));
    } else if backend == "legacy" {
        iptables(format!("-P {chain} ACCEPT"));
    } else {
        nft(format!("add chain {table} {chain} {{ policy accept; }}"));
    }
}

/// Judges a host for each seed, in a namespace of its own, and prints how often each outcome occurred.
fn sample(
    name: &str,
    count: u64,
    host: impl Fn(u64) -> Host + Clone + Send + 'static,
) -> BTreeMap<Outcome, u64> {
    let (first, mut counts) = (run::seed().unwrap_or(0), BTreeMap::new());
    for seed in first..first + count {
        let host = host.clone();
        *counts.entry(Netns::new().run(move || host(seed).judge_one_more_drop())).or_default() += 1;
    }
    println!("{name}: {counts:?}");
    counts
}

/// `SKEP_FIREWALL_RULES` may name a folder whose files replace the generated rules: `*.nft` for `nft -f`, and all others for
/// `iptables-restore`. They must not change or translate packets.
#[test]
fn one_more_drop_rule_applies_and_lets_no_packet_through() {
    if lacks_programs() {
        return;
    }
    let Some(folder) = std::env::var_os("SKEP_FIREWALL_RULES") else {
        let counts = sample("generated", if run::is_long() { 2000 } else { 40 }, |seed| {
            let mut host = Host::new(seed, &FAMILIES[usize::from(seed.is_multiple_of(3))], "generated");
            host.generate();
            host
        });
        assert!(
            [Outcome::RulesApply, Outcome::Bypass, Outcome::Accepted]
                .iter()
                .all(|one| counts.contains_key(one))
        );
        return;
    };
    let files: Vec<_> = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(!files.is_empty(), "SKEP_FIREWALL_RULES names an empty folder");
    for file in files {
        let (name, text) =
            (file.file_name().unwrap().display().to_string(), std::fs::read_to_string(&file).unwrap());
        sample(&name.clone(), 8, move |seed| {
            let host = Host::new(seed, &FAMILIES[0], &name);
            let program = if name.ends_with(".nft") { "nft -f -" } else { "iptables-nft-restore -n" };
            assert!(feed(program, &text), "`{program}` refuses {name}");
            // As if Docker were installed, too.
            assert!(seed.is_multiple_of(2) || feed("iptables-legacy -w -P FORWARD DROP", ""));
            host
        });
    }
}
