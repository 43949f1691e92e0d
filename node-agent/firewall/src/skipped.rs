//! Pure: when the firewall is bypassed, and which of its rules then do not apply.
//!
//! The only reason for a bypass is a *blanket refusal*: a default verdict of the forward hook that drops ordinary connections of pods. A
//! default verdict is a chain's policy, or a rule that packets reach and match without any condition.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;

use super::drops::Dropping;
use super::flow::{Flow, Packets};
use super::pod_traffic::{FORWARDING, PODS, anywhere};
use super::{ChainName, Hook, Rules, stock};

/// How many rules of one chain a problem lists. A chain of bans can have thousands.
const MAX_LISTED: usize = 32;

/// A rule that may drop packets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DropRule {
    /// Its chain.
    pub chain: ChainName,
    /// The rule as its tool shows it, or the chain's policy.
    pub rule: String,
    /// For a rule without a condition, the rule that sends packets to it.
    pub after: Option<String>,
}

impl DropRule {
    /// Stands for the rules of a chain that is not evaluated.
    pub const UNREAD: &str = "rules that Skep cannot evaluate";

    fn new(Dropping { rule, selector, .. }: Dropping<'_>) -> Self {
        Self {
            chain: ChainName { table: rule.table.to_owned(), chain: rule.chain.to_owned() },
            rule: rule.rule.to_owned(),
            after: selector
                .filter(|one| *one != rule)
                .map(|one| format!("{} of chain {}", one.rule, one.chain)),
        }
    }
}

impl fmt::Display for DropRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", self.rule, self.chain)
    }
}

/// Ports at which clients outside the cluster reach Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServicePorts {
    /// The address of the node or of a Service.
    pub address: IpAddr,
    /// `tcp`, `udp` or `sctp`; `None` for all.
    pub protocol: Option<&'static str>,
    /// The first and the last port.
    pub ports: (u16, u16),
    /// The pods may listen on the same port, so that a rule for the port in FORWARD may apply.
    pub may_keep_port: bool,
}

impl Rules {
    /// The blanket refusals to forward between these pod CIDRs and any of the uplinks.
    #[must_use]
    pub fn refusals(&self, pods: &[IpNet], uplinks: &[String]) -> Vec<DropRule> {
        self.blanket(pods, uplinks).into_iter().map(DropRule::new).collect()
    }

    /// The refusal for which `host-routing: auto` bypasses the firewall. One for IPv6 alone does not switch the rules for IPv4 off.
    #[must_use]
    pub fn reason_to_bypass(&self, pods: &[IpNet], uplinks: &[String]) -> Option<DropRule> {
        let pods: Vec<IpNet> = pods.iter().copied().filter(|pods| pods.addr().is_ipv4()).collect();
        self.refusals(&pods, uplinks).pop()
    }

    fn blanket(&self, pods: &[IpNet], uplinks: &[String]) -> BTreeSet<Dropping<'_>> {
        let flows =
            pods.iter().flat_map(|pods| uplinks.iter().flat_map(|uplink| Flow::forwarded(*pods, uplink)));
        let drops = flows.flat_map(|flow| self.drops(flow.packets(), Hook::Forward));
        drops
            .filter(|(drop, is_certain)| *is_certain && drop.selector.is_none())
            .map(|(drop, _)| drop)
            .collect()
    }

    /// The other rules that may drop forwarded packets of pods, on any interface. `used` is as for [`Self::effect`].
    #[must_use]
    pub fn skipped(&self, pods: &[IpNet], uplinks: &[String], used: &[ChainName]) -> Vec<DropRule> {
        let blanket = self.blanket(pods, uplinks);
        let mut all = BTreeSet::new();
        for (from, to) in pods.iter().flat_map(|pods| [(*pods, anywhere(pods)), (anywhere(pods), *pods)]) {
            let drops = FORWARDING.into_iter().flat_map(|hook| self.drops(Packets::between(from, to), hook));
            all.extend(drops.map(|(drop, _)| Dropping { names_destination: false, ..drop }));
        }
        let is_of_zone = |drop: &Dropping<'_>| {
            let at = drop.rule;
            drop.selector.is_none()
                && stock::is_firewalld(at)
                && at.chain.starts_with("filter_F")
                && !at.chain.contains("_policy_")
        };
        let rules = all.difference(&blanket).copied().filter(|drop| !is_of_zone(drop)).map(DropRule::new);
        let unread = |chain: &ChainName| DropRule {
            chain: chain.clone(),
            rule: DropRule::UNREAD.to_owned(),
            after: None,
        };
        rules.chain(self.unread(used).map(unread)).collect()
    }

    /// The problems of a host whose firewall is bypassed: one sentence for each chain with [`Self::skipped`] rules and for each
    /// allow-list, with the remedy.
    #[must_use]
    pub fn explain_skipped(&self, pods: &[IpNet], uplinks: &[String], used: &[ChainName]) -> Vec<String> {
        let mut lists = by_chain(&self.skipped(pods, uplinks, used));
        if self.is_incomplete && used.is_empty() {
            lists.push("those that `nft` and `iptables-save` fail to list".to_owned());
        }
        let networks = pods.iter().map(IpNet::to_string).collect::<Vec<_>>().join(" and ");
        // Without the rules, the agent cannot see that they accept the packets.
        let setting = if self.tables.is_empty() { " and set `host-routing: kernel`" } else { "" };
        let explain = |list| {
            format!(
                "pods bypass the host's firewall, which refuses to forward by default, so they also skip rules that may drop their \
                 packets ({list}): to apply the rules, accept the remaining forwarded packets from and to {networks}{setting}; to \
                 ignore all rules, set `host-routing: ebpf`"
            )
        };
        lists.into_iter().map(explain).chain(self.explain_allow_lists(pods, uplinks)).collect()
    }

    /// One sentence for each blanket refusal that is meant for pods: rules name pods, and accept only a part of one direction.
    fn explain_allow_lists(&self, pods: &[IpNet], uplinks: &[String]) -> Vec<String> {
        let blanket = self.blanket(pods, uplinks);
        let directions = pods.iter().flat_map(|pods| {
            [
                Packets { input: PODS, ..Packets::between(*pods, anywhere(pods)) },
                Packets { output: Some(PODS), ..Packets::between(anywhere(pods), *pods) },
            ]
        });
        let drops = directions.flat_map(|packets| self.drops_beside_allow_list(packets));
        let lists: BTreeMap<_, _> =
            drops.filter(|(drop, _)| blanket.contains(drop)).map(|(drop, list)| (drop.rule, list)).collect();
        let explain = |(refusal, list)| {
            format!(
                "the host's firewall accepts only a part of the traffic of pods ({list}), but pods bypass the verdict that drops the \
                 rest ({refusal}): to apply the verdict, also accept the packets between pods and from the clients of Services, and \
                 set `host-routing: kernel`; to ignore all rules, set `host-routing: ebpf`"
            )
        };
        lists.into_iter().map(explain).collect()
    }

    /// One sentence for each chain with rules that would close ports of Services if netfilter saw packets before their translation.
    #[must_use]
    pub fn explain_ineffective(&self, services: &[ServicePorts]) -> Vec<String> {
        let drops = services.iter().flat_map(|service| {
            let to = IpNet::from(service.address);
            let packets = Packets {
                output: None,
                protocol: service.protocol,
                ports: Some(service.ports),
                ..Packets::between(anywhere(&to), to)
            };
            let received = [Hook::Prerouting, Hook::Input].map(|hook| (packets, hook));
            let forwarded = [Hook::Forward, Hook::Postrouting]
                .map(|hook| (Packets { output: Some(PODS), ..packets }, hook));
            let all =
                received.into_iter().chain(forwarded.into_iter().filter(move |_| !service.may_keep_port));
            all.flat_map(move |(packets, hook)| self.drops(packets, hook))
        });
        let drops: BTreeSet<_> = drops
            .map(|(drop, _)| drop)
            .filter(|drop| drop.names_destination && !drop.selector.is_some_and(stock::silences_port))
            .collect();
        let explain = |list| {
            format!(
                "the host's firewall cannot close a node port or another port of a Service, because the packets skip INPUT and \
                 have the pod's address and port in other chains ({list}): match only the client's address in FORWARD, \
                 or replace the rule with a NetworkPolicy"
            )
        };
        by_chain(&drops.into_iter().map(DropRule::new).collect::<Vec<_>>()).into_iter().map(explain).collect()
    }
}

/// A list for each chain. The rules of a chain are adjacent.
fn by_chain(rules: &[DropRule]) -> Vec<String> {
    let show = |one: &DropRule| match &one.after {
        Some(after) => format!("{} after {after}", one.rule),
        None => one.rule.clone(),
    };
    let list = |rules: &[DropRule]| {
        let mut shown: Vec<String> = rules.iter().take(MAX_LISTED).map(show).collect();
        shown.extend((rules.len() > MAX_LISTED).then(|| format!("and {} more", rules.len() - MAX_LISTED)));
        format!("{}, in {}", shown.join(", "), rules[0].chain)
    };
    rules.chunk_by(|a, b| a.chain == b.chain).map(list).collect()
}
