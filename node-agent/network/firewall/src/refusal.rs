//! Pure: whether the firewall refuses to forward, whether it has anything else, and what it then does to pods.
//!
//! A *blanket refusal* is a default verdict of the forward hook that drops ordinary connections of pods. A
//! default verdict is a chain's policy, or a rule that packets reach and match without any condition. The default verdict of an
//! *allow-list*, whose rules name pods and accept only a part of one direction, is meant for pods. It is no blanket refusal, and applies.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;

use super::drops::Dropping;
use super::flow::{ANY_PORT, Flow, POD, Packets, Peer};
use super::pod_traffic::{FORWARDING, PODS, anywhere};
use super::{Acceptance, ChainName, Hook, Rules, stock};

/// How many rules of one chain a problem lists. A chain of bans can have thousands.
const MAX_LISTED: usize = 32;

/// The mark by which Tailscale selects the packets from its interface for SNAT.
const TAILSCALE_MARK: u32 = 0x4_0000;

/// A blanket refusal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It is all that the firewall has for pods, apart from stock rules, so they may bypass it. With the name of the refusal.
    Alone(String),
    /// The kernel has to forward. With the name of what else may apply to pods.
    Beside(String),
}

/// Sentences about a firewall, each with its remedy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// What certainly does not work.
    pub problems: Vec<String>,
    /// What may be intended, or cannot be evaluated.
    pub warnings: Vec<String>,
}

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

    /// The blanket refusal, if there is one. `used` is as for [`Self::effect`].
    #[must_use]
    pub fn refusal(&self, pods: &[IpNet], uplinks: &[String], used: &[ChainName]) -> Option<Refusal> {
        let name = self.blanket(pods, uplinks).last()?.rule.to_string();
        let v4: Vec<IpNet> = pods.iter().copied().filter(|pods| pods.addr().is_ipv4()).collect();
        Some(match self.other(pods, uplinks, used) {
            Some(other) => Refusal::Beside(other),
            // A refusal for IPv6 alone does not switch the rules for IPv4 off.
            None if self.blanket(&v4, uplinks).is_empty() => Refusal::Beside(name),
            None => Refusal::Alone(name),
        })
    }

    /// Whether a default verdict drops ordinary connections of pods, even if it is that of an allow-list.
    #[must_use]
    pub fn drops_by_default(&self, pods: &[IpNet], uplinks: &[String]) -> bool {
        !self.default_verdicts(pods, uplinks).is_empty()
    }

    fn default_verdicts(&self, pods: &[IpNet], uplinks: &[String]) -> BTreeSet<Dropping<'_>> {
        let flows =
            pods.iter().flat_map(|pods| uplinks.iter().flat_map(|uplink| Flow::forwarded(*pods, uplink)));
        let drops = flows.flat_map(|flow| self.drops(flow.packets(), Hook::Forward));
        drops
            .filter(|(drop, is_certain)| *is_certain && drop.selector.is_none())
            .map(|(drop, _)| drop)
            .collect()
    }

    pub(super) fn blanket(&self, pods: &[IpNet], uplinks: &[String]) -> BTreeSet<Dropping<'_>> {
        let mut all = self.default_verdicts(pods, uplinks);
        let directions = pods.iter().flat_map(|pods| {
            [
                Packets { input: PODS, ..Packets::between(*pods, anywhere(pods)) },
                Packets { output: Some(PODS), ..Packets::between(anywhere(pods), *pods) },
            ]
        });
        for verdict in directions.flat_map(|packets| self.drops_beside_allow_list(packets)) {
            all.remove(&verdict);
        }
        all
    }

    /// Anything but the blanket refusals and the stock rules that may affect forwarded packets of pods, on any interface.
    fn other(&self, pods: &[IpNet], uplinks: &[String], used: &[ChainName]) -> Option<String> {
        if let Some(unread) = self.unread(used).next() {
            return Some(unread.to_string());
        }
        let blanket = self.blanket(pods, uplinks);
        let is_other = |drop: &Dropping<'_>| {
            !(blanket.contains(drop) || drop.selector.is_none() && stock::is_zone_verdict(drop.rule))
        };
        let ends = pods.iter().flat_map(|pods| [(*pods, anywhere(pods)), (anywhere(pods), *pods)]);
        let mut all = ends.flat_map(|(from, to)| FORWARDING.map(|hook| (Packets::between(from, to), hook)));
        let rule = all.find_map(|(packets, hook)| {
            let drop = self.drops(packets, hook).into_iter().map(|(drop, _)| drop).find(is_other);
            drop.map(|drop| drop.selector.unwrap_or(drop.rule)).or_else(|| self.action(packets, hook))
        });
        let unlisted =
            || self.is_incomplete.then(|| "a rule that `nft` and `iptables-save` fail to list".to_owned());
        rule.map(|rule| rule.to_string()).or_else(unlisted)
    }

    /// What the firewall does to the IPv4 packets of pods that the kernel forwards, once it has the entries of `acceptance`. Its
    /// obstacles are all that matters, if it has any.
    #[must_use]
    pub fn explain_forwarded(&self, acceptance: &Acceptance, pods: &[IpNet], uplinks: &[String]) -> Findings {
        if acceptance.obstacles.is_empty() {
            self.with(acceptance).findings(pods, uplinks)
        } else {
            Findings::default()
        }
    }

    /// A rule with conditions that only separates pods from outside hosts may be meant that way, so it is no problem.
    fn findings(&self, pods: &[IpNet], uplinks: &[String]) -> Findings {
        let (blanket, mut findings, mut flows) =
            (self.blanket(pods, uplinks), Findings::default(), Vec::new());
        for pods in pods.iter().filter(|pods| pods.addr().is_ipv4()) {
            let of_cidr: Vec<Flow> =
                uplinks.iter().flat_map(|uplink| Flow::forwarded(*pods, uplink)).collect();
            let is_refused = |flow: &&Flow| {
                self.certain_drop(flow).is_some_and(|rule| blanket.iter().any(|refusal| refusal.rule == rule))
            };
            let other_pod = pods.hosts().next_back().unwrap_or(pods.addr());
            let cuts = |direction: usize| {
                let between = |uplink: &String| {
                    let flow = Flow::forwarded(*pods, uplink)[direction].with_peer(other_pod);
                    let flow = Flow { peer: Peer::Known, port: ANY_PORT, ..flow };
                    // A rule against forged sources is right where pods use the tunnel.
                    let rule = self.certain_drop(&flow)?;
                    let is_default =
                        |(drop, _): &(Dropping<'_>, bool)| drop.rule == rule && drop.selector.is_none();
                    let counts =
                        direction == 0 || self.drops(flow.packets(), Hook::Forward).iter().any(is_default);
                    self.explain_drop(&flow).filter(|_| counts)
                };
                uplinks.iter().map(between).collect::<Option<Vec<_>>>()?.pop()
            };
            let refused = of_cidr.iter().find(is_refused).and_then(|flow| self.explain_drop(flow));
            match refused.or_else(|| (0..2).find_map(cuts)) {
                Some(problem) => findings.problems.push(problem),
                None => findings.warnings.extend(of_cidr.iter().find_map(|flow| self.explain_drop(flow))),
            }
            flows.extend(of_cidr);
        }
        findings.warnings.extend(self.explain_doubt(&flows));
        findings.warnings.extend(flows.iter().find_map(|flow| self.explain_snat(flow)));
        findings
    }

    /// A sentence about a rule that replaces the address of a client outside the cluster on its way to a pod.
    fn explain_snat(&self, flow: &Flow) -> Option<String> {
        if flow.output != POD {
            return None;
        }
        let packets = [0, TAILSCALE_MARK].map(|mark| Packets { mark: Some(mark), ..flow.packets() });
        let mut outcomes = packets.into_iter().flat_map(|packets| self.outcomes(packets, Hook::Postrouting));
        let rule = outcomes.find_map(|outcomes| outcomes.translated)?;
        let remedy = if rule.chain == "ts-postrouting" {
            "unless this machine is a subnet router or an exit node, run `tailscale set --snat-subnet-routes=false`"
        } else {
            "except the packets to the pod CIDRs from that rule"
        };
        Some(format!(
            "pods, network policies and the gateway may see clients under this node's address, because the host's firewall applies SNAT \
             to their packets ({rule}): {remedy}"
        ))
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
