//! Whether rules can affect the packets of pods that the eBPF programs would forward past them. A rule affects a packet if it does anything
//! but accept it. In doubt it does.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::evaluate::{Outcomes, RuleLocation};
use super::flow::Packets;
use super::rule::Verdict;
use super::{ChainName, Hook, Rules};

/// The interfaces of pods.
pub(super) const PODS: &str = "skep*";
/// Each pair of interfaces is evaluated. More than this many are not told apart.
const MAX_INTERFACES: usize = 32;
/// The hooks that forwarded packets pass.
pub(super) const FORWARDING: [Hook; 3] = [Hook::Prerouting, Hook::Forward, Hook::Postrouting];

/// Where the packets of pods can be.
#[derive(Clone, Copy, Debug)]
pub struct PodTraffic<'a> {
    /// The pod CIDRs.
    pub pods: &'a [IpNet],
    /// The uplinks and the tunnel.
    pub interfaces: &'a [String],
    /// Those of them that lead to pods of other nodes.
    pub to_pods: &'a [String],
    /// The UDP port of the tunnel.
    pub tunnel_port: u16,
}

/// A rule that may affect packets of pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    /// Whether these include packets between two pods.
    pub is_between_pods: bool,
    /// The rule, with its chain and table.
    pub rule: String,
}

impl Rules {
    /// A rule that may affect packets of pods; one for packets between pods, if there is any. `used` are the base chains that forwarded packets
    /// pass according to the kernel. One that the programs have not listed may do anything.
    #[must_use]
    pub fn effect(&self, traffic: &PodTraffic<'_>, used: &[ChainName]) -> Option<Effect> {
        if let Some(unread) = self.unread(used).next() {
            return Some(Effect { is_between_pods: true, rule: unread.to_string() });
        }
        used.first()?;
        let mark = self.are_unmarked(traffic).then_some(0);
        let between = self.between_pods(traffic, mark);
        let rule = between.or_else(|| self.with_others(traffic, mark))?;
        Some(Effect { is_between_pods: between.is_some(), rule: rule.to_string() })
    }

    /// The base chains for forwarded packets whose rules are not evaluated.
    pub(super) fn unread<'a>(&'a self, used: &'a [ChainName]) -> impl Iterator<Item = &'a ChainName> {
        let hook = move |name: &ChainName| self.tables.get(&name.table)?.get(&name.chain)?.hook;
        let unlisted = used.iter().filter(move |name| self.is_incomplete || hook(name).is_none());
        unlisted.chain(self.of_interfaces.iter().filter(move |name| !used.contains(name)))
    }

    fn between_pods(&self, traffic: &PodTraffic<'_>, mark: Option<u32>) -> Option<RuleLocation<'_>> {
        let is_pod = |to: IpNet| traffic.pods.iter().any(|pods| pods.contains(&to) || to.contains(pods));
        let pairs = traffic.pods.iter().flat_map(|from| traffic.pods.iter().map(|to| (*from, *to)));
        let pairs = pairs.filter(|(from, to)| from.addr().is_ipv4() == to.addr().is_ipv4());
        let forwarded = pairs.flat_map(|(from, to)| forwarded(traffic.to_pods, from, to, mark));
        // Conntrack misses the connections that the programs forward, so it takes ICMP errors about them for invalid.
        let errors = traffic.pods.iter().flat_map(|to| {
            let protocol = if to.addr().is_ipv4() { "icmp" } else { "ipv6-icmp" };
            let all = self::forwarded(traffic.to_pods, anywhere(to), *to, mark);
            all.filter(|packets| packets.input != PODS)
                .map(move |packets| Packets { protocol: Some(protocol), ..packets })
        });
        self.affecting(forwarded, |_| true)
            .or_else(|| self.affecting(errors, |outcomes| outcomes.is_stateful))
            .or_else(|| self.translating(|to| to.is_none_or(is_pod)))
    }

    /// A rule for packets between a pod and any other address.
    fn with_others(&self, traffic: &PodTraffic<'_>, mark: Option<u32>) -> Option<RuleLocation<'_>> {
        let pairs = traffic.pods.iter().flat_map(|pods| [(*pods, anywhere(pods)), (anywhere(pods), *pods)]);
        let forwarded = pairs.flat_map(|(from, to)| forwarded(traffic.interfaces, from, to, mark));
        self.affecting(forwarded, |_| true).or_else(|| self.translating(|_| true))
    }

    /// A rule that may affect any of these packets, in a base chain whose outcomes count.
    fn affecting<'p>(
        &self,
        all: impl Iterator<Item = Packets<'p>>,
        counts: impl Fn(&Outcomes<'_>) -> bool,
    ) -> Option<RuleLocation<'_>> {
        let outcomes = all.flat_map(|packets| FORWARDING.map(|hook| self.outcomes(packets, hook))).flatten();
        outcomes.filter(counts).find_map(|outcomes| outcomes.acted.or(outcomes.dropped))
    }

    /// A rule for DNAT or SNAT whose target counts. Whichever packets it matches, netfilter has to see the replies, which have that address.
    fn translating(&self, counts: impl Fn(Option<IpNet>) -> bool) -> Option<RuleLocation<'_>> {
        self.tables.iter().find_map(|(table, chains)| {
            chains.iter().find_map(|(chain, content)| {
                let mut rules = content.rules.iter().flatten();
                let rule = rules.find(|rule| matches!(rule.verdict, Verdict::Translate(to) if counts(to)))?;
                Some(RuleLocation { table, chain, rule: &rule.text })
            })
        })
    }

    /// Whether packets have no mark when they arrive. Those from the tunnel keep the mark of the tunnel's own packets.
    fn are_unmarked(&self, traffic: &PodTraffic<'_>) -> bool {
        let is_unmarked = |source: IpNet| {
            let ports = Some((traffic.tunnel_port, traffic.tunnel_port));
            let all = Packets::between(source, source);
            let tunnel = Packets { output: None, protocol: Some("udp"), ports, mark: Some(0), ..all };
            let outcomes = [Hook::Prerouting, Hook::Input].map(|hook| self.outcomes(tunnel, hook));
            outcomes.iter().flatten().all(|outcomes| outcomes.acted.is_none())
        };
        !self.has_bridge_rules && traffic.pods.iter().map(anywhere).all(is_unmarked)
    }
}

/// All addresses of the same family.
pub(super) fn anywhere(like: &IpNet) -> IpNet {
    if like.addr().is_ipv4() { Ipv4Net::default().into() } else { Ipv6Net::default().into() }
}

/// The packets with these addresses between any two of `interfaces`, and between them and those of pods.
fn forwarded(
    interfaces: &[String],
    source: IpNet,
    destination: IpNet,
    mark: Option<u32>,
) -> impl Iterator<Item = Packets<'_>> {
    let names = if interfaces.len() > MAX_INTERFACES {
        vec!["*"]
    } else {
        interfaces.iter().map(String::as_str).collect()
    };
    // A pod's interface carries only packets with an address of pods at that end.
    let ends = |address: IpNet| names.iter().copied().chain((address.prefix_len() > 0).then_some(PODS));
    let pairs: Vec<_> =
        ends(source).flat_map(|input| ends(destination).map(move |output| (input, output))).collect();
    // Packets between pods of one node never pass the rules.
    pairs.into_iter().filter(|pair| *pair != (PODS, PODS)).map(move |(input, output)| Packets {
        input,
        output: Some(output),
        mark,
        ..Packets::between(source, destination)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fmt::Write as _;

    /// Whether rules affect packets between pods; `None` if they affect no packet of pods. The uplinks are `eth0` and a bridge.
    fn affects(nftables: &str, iptables: &str, bridge: &str) -> Option<bool> {
        let rules = Rules::parse(nftables, iptables);
        let interfaces = ["eth0", "skep-vxlan", bridge].map(str::to_owned);
        let pods = ["10.244.0.0/16", "fd00:10:244::/56"].map(|cidr| cidr.parse().unwrap());
        let traffic =
            PodTraffic { pods: &pods, interfaces: &interfaces, to_pods: &interfaces[..2], tunnel_port: 4789 };
        let (table, chains) =
            rules.tables.iter().find(|(_, chains)| chains.values().any(|c| c.hook.is_some())).unwrap();
        let chain = chains.iter().find(|(_, chain)| chain.hook.is_some()).unwrap().0.clone();
        rules
            .effect(&traffic, &[ChainName { table: table.clone(), chain }])
            .map(|effect| effect.is_between_pods)
    }

    fn with(table: &str, rules: &str) -> Option<bool> {
        let chains = ":PREROUTING ACCEPT\n:INPUT ACCEPT\n:FORWARD ACCEPT\n:POSTROUTING ACCEPT";
        affects("", &format!("*{table}\n{chains}\n{rules}\nCOMMIT\n"), "br0")
    }

    /// The fixtures are from libvirt 9.0 with its default network, Podman's netavark 1.4 with a published port, fail2ban 1.0 with a ban in
    /// INPUT and one in FORWARD, and ufw 0.36 after `ufw default allow routed`.
    #[test]
    fn recorded_rules_affect_only_what_they_are_for() {
        let docker = include_str!("fixtures/docker.txt");
        for (name, text, bridge, expected) in [
            ("libvirt", include_str!("fixtures/libvirt.txt"), "virbr0", Some(false)),
            ("Podman", include_str!("fixtures/podman.txt"), "podman0", Some(false)),
            ("fail2ban", include_str!("fixtures/fail2ban.txt"), "br0", Some(false)),
            ("Docker", &docker.replace("FORWARD DROP", "FORWARD ACCEPT"), "docker0", Some(false)),
            ("Docker that drops", docker, "docker0", Some(true)),
            ("ufw that routes", include_str!("fixtures/ufw-routed.txt"), "br0", None),
            ("ufw", include_str!("fixtures/ufw.txt"), "br0", Some(true)),
        ] {
            assert_eq!(affects("", text, bridge), expected, "{name}");
        }
        assert_eq!(affects(include_str!("fixtures/firewalld-opened.json"), "", "br0"), Some(true));
    }

    #[test]
    fn addresses_interfaces_and_marks_are_evaluated() {
        for (rules, expected) in [
            ("-A FORWARD -s 10.244.0.0/16 -j ACCEPT", None),
            ("-A FORWARD -i wg7 -j DROP", None),
            ("-A FORWARD -m mark --mark 0x4/0x4 -j DROP", None),
            ("-A PREROUTING -m addrtype --dst-type LOCAL -j LOG", None),
            (
                "-A FORWARD -s 10.0.0.0/8 -j ACCEPT\n-A FORWARD -d 10.0.0.0/8 -j ACCEPT\n-A FORWARD -j DROP",
                None,
            ),
            ("-A FORWARD -o br0 -j DROP", Some(false)),
            ("-A POSTROUTING -s 172.17.0.0/16 -j MASQUERADE", Some(false)),
            ("-A POSTROUTING -s 10.244.0.0/16 ! -d 10.244.0.0/16 -j MASQUERADE", Some(false)),
            (
                "-A PREROUTING -m addrtype --dst-type LOCAL -j DNAT --to-destination 172.17.0.2:80",
                Some(false),
            ),
            ("-A PREROUTING -m addrtype --dst-type LOCAL -j DNAT --to-destination 10.244.0.2:80", Some(true)),
            ("-A FORWARD -s 10.244.7.7/32 -j DROP", Some(true)),
            ("-A FORWARD -i skep0123456789a -j DROP", Some(true)),
            ("-A FORWARD -p tcp", Some(true)),
            ("-A FORWARD -m recent --set -j ACCEPT", Some(true)),
            (r#"-A FORWARD -m comment --comment "a \" -i wg7 b" -j DROP"#, Some(true)),
            ("-A INPUT -p udp -j MARK --set-mark 4\n-A FORWARD -m mark --mark 0x4 -j DROP", Some(true)),
            (
                "-A FORWARD -s 10.244.0.0/16 -j ACCEPT\n-A FORWARD -m state --state INVALID -j DROP",
                Some(true),
            ),
        ] {
            assert_eq!(with("mangle", rules), expected, "{rules}");
        }
    }

    #[test]
    fn chains_that_no_program_has_listed_count() {
        let traffic = PodTraffic { pods: &[], interfaces: &[], to_pods: &[], tunnel_port: 4789 };
        let used = [ChainName { table: "ip filter".to_owned(), chain: "FORWARD".to_owned() }];
        let listed = Rules::parse("", "*filter\n:FORWARD ACCEPT\n");
        assert_eq!(listed.effect(&traffic, &used), None);
        let expected = Effect { is_between_pods: true, rule: "chain FORWARD of table ip filter".to_owned() };
        for rules in [Rules::default(), Rules { is_incomplete: true, ..listed }] {
            assert_eq!(rules.effect(&traffic, &used).as_ref(), Some(&expected));
        }
    }

    /// Each of its 10^14 ways would be followed if chains were evaluated more than once.
    #[test]
    fn nested_jumps_are_evaluated_once() {
        let mut rules = (0..15).fold(String::new(), |all, level| all + &format!(":L{level} -\n"));
        for level in (0..14).flat_map(|level| [level; 10]) {
            writeln!(rules, "-A L{level} -p tcp -j L{}", level + 1).unwrap();
        }
        assert_eq!(with("filter", &(rules + "-A FORWARD -j L0")), None);
    }

    #[test]
    fn the_last_of_thousands_of_rules_counts_on_a_host_with_hundreds_of_interfaces() {
        let interfaces: Vec<String> = (0..320).map(|number| format!("br{number}")).collect();
        let pods = ["10.244.0.0/16".parse().unwrap()];
        let traffic =
            PodTraffic { pods: &pods, interfaces: &interfaces, to_pods: &interfaces, tunnel_port: 4789 };
        let mut others = String::new();
        for number in 0..5000 {
            writeln!(
                others,
                "-A FORWARD -s 172.16.{}.{} -d 192.0.2.0/24 -j DROP",
                number / 250,
                number % 250
            )
            .unwrap();
        }
        for (last, expected) in [("", None), ("-A FORWARD -o br319 -j DROP\n", Some(true))] {
            let rules = Rules::parse("", &format!("*filter\n:FORWARD ACCEPT\n{others}{last}COMMIT\n"));
            let forward =
                ChainName { table: rules.tables.keys().next().unwrap().clone(), chain: "FORWARD".into() };
            assert_eq!(rules.effect(&traffic, &[forward]).map(|effect| effect.is_between_pods), expected);
        }
    }
}
