//! Evaluates the host's own netfilter rules, which Skep never changes: whether they drop packets that a node needs, and whether they can
//! affect the packets that the eBPF programs would forward past them.
//!
//! [`Rules`] are parsed from the output of `nft` and `iptables-save`.

mod connection;
mod evaluate;
mod flow;
mod iptables;
mod legacy;
mod nftables;
mod pod_traffic;
mod programs;
mod rule;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::process::Command;

use evaluate::{Outcomes, RuleLocation};
use rule::Chain;

pub use connection::Connection;
pub use flow::{Flow, Hook, Machine, Port, interface_of};
pub use legacy::legacy_chains;
pub use pod_traffic::{Effect, PodTraffic};
pub use programs::ingress_programs;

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

    /// Reads the rules of this network namespace with the programs that list them; `None` if none of these is installed,
    /// as in a container image.
    #[must_use]
    pub fn try_read() -> Option<Self> {
        // `PATH` may lack the directories of system administration programs.
        let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
        let (mut is_installed, mut is_incomplete) = (false, false);
        let mut output_of = |program: &str, words: &[&str]| {
            let Ok(output) = Command::new(program).args(words).env("PATH", &path).output() else {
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
        let iptables = IPTABLES.map(|program| output_of(program, &[])).concat();
        let mut rules = is_installed.then(|| Self::parse(&nftables, &iptables))?;
        rules.is_incomplete |= is_incomplete;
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
        let rule = self.certain_drop(flow)?;
        Some(format!("{} is blocked by the host's firewall ({rule}): {}", flow.name, self.remedy(rule, flow)))
    }

    /// The rule that drops a connection, with its chain and table; `None` if no rule certainly does.
    #[must_use]
    pub fn dropping_rule(&self, flow: &Flow) -> Option<String> {
        self.certain_drop(flow).map(|rule| rule.to_string())
    }

    fn certain_drop(&self, flow: &Flow) -> Option<RuleLocation<'_>> {
        // Doubts about the prerouting hook are not reported: firewalls check the reverse path there, which cannot be evaluated.
        let before_routing = self.outcomes(flow.packets(), Hook::Prerouting).into_iter();
        before_routing
            .chain(self.first_packet(flow))
            .find_map(|outcomes| outcomes.dropped.filter(|_| !outcomes.accepted))
    }

    /// One sentence about the connections that a rule with an unknown condition may drop; `None` if there are none.
    #[must_use]
    pub fn explain_doubt(&self, flows: &[Flow]) -> Option<String> {
        let doubt =
            |flow| self.first_packet(flow).find_map(|outcomes| outcomes.dropped.and(outcomes.unknown));
        let undecided = flows.iter().filter(|flow| self.explain_drop(flow).is_none());
        let doubts: Vec<(&Flow, RuleLocation<'_>)> =
            undecided.filter_map(|flow| Some((flow, doubt(flow)?))).collect();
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
        if rule.table.ends_with(" firewalld") {
            format!(
                "run `firewall-cmd --permanent --zone=trusted --add-source={network}` and `firewall-cmd --reload`"
            )
        } else if self.tables.values().flat_map(Table::keys).any(|name| name.starts_with("ufw-")) {
            let route = if flow.hook == Hook::Forward { "route " } else { "" };
            format!("run `ufw {route}allow from {network}`")
        } else {
            format!("accept packets from {network} there")
        }
    }
}

#[cfg(test)]
mod tests;
