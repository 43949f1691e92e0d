//! Evaluates the host's own netfilter rules: whether they drop packets that a node needs, and whether they can affect the packets that the
//! eBPF programs would forward past them. It also keeps the one rule that Skep writes ([`Acceptance`]).
//!
//! [`Rules`] are parsed from the output of `nft` and `iptables-save`.

mod accept;
mod connection;
mod drops;
mod evaluate;
mod firewalld;
mod flow;
mod iptables;
mod legacy;
mod nftables;
mod pod_traffic;
mod programs;
mod refusal;
mod routes;
mod rule;
mod stock;
pub mod survey;
mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use evaluate::{Outcomes, RuleLocation};
use flow::{OUTSIDE, Peer};
use rule::{Chain, Field, Value, Verdict};

pub use accept::{Acceptance, explain_missing_rule};
pub use connection::Connection;
pub use firewalld::{POLICY_FILES, Policy};
pub use flow::{Flow, Hook, Machine, Port, addressed_interfaces, interface_of};
pub use legacy::legacy_chains;
pub use pod_traffic::{Effect, PodTraffic};
pub use refusal::{DropRule, Findings, Refusal, ServicePorts};
pub use routes::{explain_diversions, interfaces_to};
pub use tables::{TableFlag, tables_with};

/// How many of the addresses that rules name are tried as those of other machines.
const MAX_PEERS: usize = 256;

/// The programs that list the rules of iptables. They get no arguments: with a table's name, the legacy programs would create that table.
const IPTABLES: [&str; 4] =
    ["iptables-save", "ip6tables-save", "iptables-legacy-save", "ip6tables-legacy-save"];

/// A version of IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IpFamily {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl IpFamily {
    fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Its name in netfilter.
    fn name(self) -> &'static str {
        if self == Self::V4 { "ip" } else { "ip6" }
    }

    fn legacy_table(self, name: &str) -> String {
        format!("{name} ({}tables-legacy)", self.name())
    }
}

/// Where a chain is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainName {
    /// `FAMILY NAME` for a table of nftables, or `NAME (iptables-legacy)`.
    pub table: String,
    /// Its name in that table.
    pub chain: String,
}

impl fmt::Display for ChainName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "chain {} of table {}", self.chain, self.table)
    }
}

/// Chains by name.
type Table = BTreeMap<String, Chain>;

/// The rules of a network namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// By [`ChainName::table`].
    tables: BTreeMap<String, Table>,
    /// The chains at the hooks `ingress` and `egress` that are in use. They are not evaluated.
    of_interfaces: Vec<ChainName>,
    /// The tables that only their owners can change.
    owned: BTreeSet<String>,
    /// Rules of bridges are not evaluated, but they may mark packets.
    has_bridge_rules: bool,
    /// A program has reported a problem, so rules or parts of them may be missing.
    is_incomplete: bool,
}

impl Rules {
    /// Reads the rules of this network namespace. If no program that lists them is installed, the result is empty.
    #[must_use]
    pub fn read() -> Self {
        Self::try_read().unwrap_or_default()
    }

    /// Reads the rules of this network namespace with the programs that list them; `None` if none of these is installed.
    #[must_use]
    pub fn try_read() -> Option<Self> {
        let (mut is_installed, mut is_incomplete) = (false, false);
        let mut output_of = |name: &str, words: &[&str]| {
            let Ok(output) = programs::output(name, words, "") else {
                return String::new();
            };
            // Warnings begin with `#`. A program for a backend that the kernel lacks fails without output.
            let complains = output
                .stderr
                .split(|&byte| byte == b'\n')
                .any(|line| line.first().is_some_and(|&byte| byte != b'#'));
            is_incomplete |= !output.stdout.is_empty() && (complains || !output.status.success());
            is_installed = true;
            String::from_utf8_lossy(&output.stdout).into_owned()
        };
        // `-t` omits the elements of large sets. `-n` would show numbers instead of states and protocols.
        let nftables = output_of("nft", &["-jt", "list", "ruleset"]);
        let iptables = IPTABLES.map(|name| output_of(name, &[])).concat();
        let mut rules = is_installed.then(|| Self::parse(&nftables, &iptables))?;
        rules.is_incomplete |= is_incomplete;
        let dormant = tables_with(TableFlag::Dormant).unwrap_or_default();
        rules.tables.retain(|table, _| !dormant.contains(table));
        rules.of_interfaces.retain(|chain| !dormant.contains(&chain.table));
        rules.owned = tables_with(TableFlag::Owned).unwrap_or_default();
        Some(rules)
    }

    /// Parses the output of `nft -jt list ruleset`, and that of `iptables-save` and its variants.
    #[must_use]
    pub fn parse(nftables: &str, iptables: &str) -> Self {
        let mut rules = Self::default();
        rules.add_nftables(nftables);
        rules.add_iptables(iptables);
        rules
    }

    fn chain_mut(&mut self, table: &str, name: &str) -> Option<&mut Chain> {
        self.tables.get_mut(table)?.get_mut(name)
    }

    fn first_packet(&self, flow: &Flow) -> impl Iterator<Item = Outcomes<'_>> + use<'_> {
        self.outcomes(flow.packets(), flow.hook).into_iter()
    }

    /// One sentence with the rule that drops a connection, and the remedy; `None` if no rule certainly does.
    #[must_use]
    pub fn explain_drop(&self, flow: &Flow) -> Option<String> {
        self.explain_drops(std::slice::from_ref(flow)).pop()
    }

    /// One sentence for each rule that certainly drops some of these connections, with the remedies.
    #[must_use]
    pub fn explain_drops(&self, flows: &[Flow]) -> Vec<String> {
        let mut by_rule = BTreeMap::<_, (BTreeSet<&str>, BTreeSet<String>)>::new();
        for flow in flows {
            let Some(rule) = self.certain_drop(flow) else { continue };
            let (names, remedies) = by_rule.entry(rule).or_default();
            names.insert(&flow.name);
            remedies.insert(self.remedy(rule, flow));
        }
        let sentences = by_rule.into_iter().map(|(rule, (names, remedies))| {
            let verb = if names.len() == 1 { "is" } else { "are" };
            let (names, remedies) =
                (Vec::from_iter(names).join("; "), Vec::from_iter(remedies).join(", and "));
            format!("{names} {verb} blocked by the host's firewall ({rule}): {remedies}")
        });
        sentences.collect()
    }

    fn certain_drop(&self, flow: &Flow) -> Option<RuleLocation<'_>> {
        self.drop_of_example(flow).filter(|_| self.with_admitted_peer(flow).is_none())
    }

    /// The flow with an address of its peer that no rule certainly drops. A port may be open only to the other machines.
    fn with_admitted_peer(&self, flow: &Flow) -> Option<Flow> {
        let others: BTreeSet<IpAddr> = match flow.peer {
            Peer::Known => BTreeSet::new(),
            Peer::Outside => OUTSIDE.map(IpAddr::V4).into(),
            Peer::Machine(pods) => {
                let field = if flow.hook == Hook::Output { Field::Destination } else { Field::Source };
                let is_host = |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if matches!(ip.octets()[0], 1..=126 | 128..=223) && !ip.is_link_local());
                self.admitted(field).filter(|ip| is_host(ip) && !pods.contains(ip)).collect()
            }
        };
        let others = others.into_iter().take(MAX_PEERS).map(|address| flow.with_peer(address));
        std::iter::once(flow.clone()).chain(others).find(|flow| self.drop_of_example(flow).is_none())
    }

    /// An address of each network that a rule may accept, or excepts from a drop.
    fn admitted(&self, field: Field) -> impl Iterator<Item = IpAddr> {
        // Tailscale excepts a range of ChromeOS, in which there are no other machines.
        let chains = self.tables.values().flatten().filter(|(name, _)| *name != "ts-input");
        let rules = chains.flat_map(|(_, chain)| chain.rules.iter().flatten());
        let conditions = rules.flat_map(|rule| {
            rule.conditions.iter().filter(|one| one.negated || rule.verdict != Verdict::Drop)
        });
        let values = conditions.filter(move |one| one.field == field).flat_map(|one| &one.values);
        values.filter_map(|value| if let Value::Net(net) = value { Some(net.addr()) } else { None })
    }

    fn drop_of_example(&self, flow: &Flow) -> Option<RuleLocation<'_>> {
        // Doubts about these hooks are not reported: firewalls check the reverse path there, which cannot be evaluated.
        let hooks: &[Hook] = match flow.hook {
            Hook::Input => &[Hook::Prerouting],
            Hook::Output => &[Hook::Postrouting],
            _ => &[Hook::Prerouting, Hook::Postrouting],
        };
        hooks
            .iter()
            .flat_map(|hook| self.outcomes(flow.packets(), *hook))
            .chain(self.first_packet(flow))
            .find_map(|outcomes| outcomes.dropped.filter(|_| !outcomes.accepted))
    }

    /// One sentence about the connections that a rule with an unknown condition may drop; `None` if there are none.
    #[must_use]
    pub fn explain_doubt(&self, flows: &[Flow]) -> Option<String> {
        let doubt = |flow: &Flow| {
            let flow = self.with_admitted_peer(flow)?;
            self.first_packet(&flow).find_map(|outcomes| outcomes.dropped.and(outcomes.unknown))
        };
        let doubts: Vec<(&Flow, RuleLocation<'_>)> =
            flows.iter().filter_map(|flow| Some((flow, doubt(flow)?))).collect();
        let &(first, rule) = doubts.first()?;
        let mut names: Vec<&str> = doubts.iter().map(|(flow, _)| flow.name.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        Some(format!(
            "the host's firewall may block {}, depending on a condition that Skep cannot evaluate ({rule}): if it does, {}",
            names.join("; "),
            self.remedy(rule, first)
        ))
    }

    fn remedy(&self, rule: RuleLocation<'_>, flow: &Flow) -> String {
        let network = &flow.network;
        let side = if flow.output == flow::POD { "to" } else { "from" };
        let has_ufw = self
            .tables
            .get(rule.table)
            .is_some_and(|table| table.keys().any(|name| name.starts_with("ufw-")));
        if flow.hook == Hook::Output && has_ufw {
            format!("run `ufw allow out to {network}`")
        } else if flow.hook == Hook::Output {
            format!("accept packets to {network} there")
        } else if stock::is_firewalld(rule) {
            format!(
                "run `firewall-cmd --permanent --zone=trusted --add-source={network}` and `firewall-cmd --reload`"
            )
        } else if has_ufw {
            let route = if flow.hook == Hook::Forward { "route " } else { "" };
            format!("run `ufw {route}allow {side} {network}`")
        } else {
            format!("accept packets {side} {network} there")
        }
    }
}

/// Removes the accept rule and its policy from this network namespace. Returns a description of each part that is left.
#[must_use]
pub fn remove_accept_rule() -> Vec<String> {
    let rules = Rules::read();
    let mut left = rules.keep(&Acceptance::default());
    left.extend(firewalld::remove(&rules).err().map(|error| ("firewalld".to_owned(), error.to_string())));
    left.into_iter()
        .map(|(place, cause)| format!("the accept rule for pods in {place}, because {cause}"))
        .collect()
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod tests_in_kernel;
