//! Checks the host's own netfilter rules, which Skep never changes: whether they drop packets that a node needs, and
//! which rule does.
//!
//! [`Rules`] are parsed from the output of `iptables-save` and `nft -j list ruleset`, and evaluated for the first
//! packet of a connection as in the kernel. If a rule depends on something unknown, both of its results are followed.

mod connection;
mod evaluate;
mod flow;
mod iptables;
mod legacy;
mod nftables;
mod programs;
mod rule;

use std::collections::BTreeMap;
use std::process::Command;

use evaluate::RuleLocation;
use rule::Chain;

pub use connection::Connection;
pub use flow::{Flow, Hook, Machine, Port, interface_of};
pub use legacy::{IpFamily, legacy_chain};
pub use programs::ingress_programs;

/// The rules of a network namespace: chains by table and name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    chains: BTreeMap<(String, String), Chain>,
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
        let mut is_installed = false;
        let mut output_of = |program: &str, words: &[&str]| {
            let output = Command::new(program).args(words).env("PATH", &path).output();
            is_installed |= output.is_ok();
            output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
        };
        // `-t` omits the elements of large sets. `-n` would show numbers instead of states and protocols.
        let nftables = output_of("nft", &["-jt", "list", "ruleset"]);
        // With a table's name as argument, the legacy program would create that table.
        let (iptables, legacy) = (output_of("iptables-save", &[]), output_of("iptables-legacy-save", &[]));
        is_installed.then(|| Self::parse(&nftables, &iptables, &legacy))
    }

    /// Parses the output of `nft -jt list ruleset`, `iptables-save` and `iptables-legacy-save`.
    #[must_use]
    pub fn parse(nftables: &str, iptables: &str, legacy: &str) -> Self {
        let mut rules = Self::default();
        rules.add_nftables(nftables);
        rules.add_iptables(iptables);
        rules.add_table(legacy, "filter (iptables-legacy)");
        rules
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

    fn certain_drop<'a>(&'a self, flow: &'a Flow) -> Option<RuleLocation<'a>> {
        self.outcomes(flow).find_map(|outcomes| outcomes.dropped.filter(|_| !outcomes.accepted))
    }

    /// One sentence about the connections that a rule with an unknown condition may drop; `None` if there are none.
    #[must_use]
    pub fn explain_doubt(&self, flows: &[Flow]) -> Option<String> {
        let doubt = |flow| self.outcomes(flow).find_map(|outcomes| outcomes.dropped.and(outcomes.unknown));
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
        } else if self.chains.keys().any(|(_, name)| name.starts_with("ufw-")) {
            let route = if flow.hook == Hook::Forward { "route " } else { "" };
            format!("run `ufw {route}allow from {network}`")
        } else {
            format!("accept packets from {network} there")
        }
    }
}

#[cfg(test)]
mod tests;
