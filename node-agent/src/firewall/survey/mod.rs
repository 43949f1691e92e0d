//! Finds what on the host may apply to forwarded packets of pods, and would be skipped by routing in eBPF. A survey asks only the kernel,
//! which is cheap. The chains of netfilter that it finds count unless their rules, as programs list them, prove harmless.

mod ingress;
mod ipsec;
mod netlink;
mod nftables;
mod routes;
mod routing_rules;

use super::choice::{Finding, Kind};
use crate::routes::TUNNEL_NAMES;
use skep_base::cidr::IpNet;
use skep_firewall::{ChainName, IpFamily, PodTraffic, Rules, legacy_chains};
use std::io;

// Address families, which netfilter numbers alike.
const IPV4: u8 = 2;
const IPV6: u8 = 10;

/// Looks for one kind of rules, and returns the name of the first.
type Search = fn(&Survey) -> io::Result<Option<String>>;

/// The kinds of rules other than IPsec policies and netfilter's.
const SEARCHES: [(&str, Search); 3] =
    [("policy routing", Survey::routing_rules), ("tc", Survey::ingress), ("IPVS", |_| ipvs())];

/// Where packets of pods can be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Survey {
    /// The pod CIDRs.
    pub(super) pods: Vec<IpNet>,
    /// Names of the uplinks and the tunnel.
    pub(super) interfaces: Vec<String>,
}

/// The result of a survey.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Surveyed {
    survey: Survey,
    /// The finding that takes precedence, apart from chains. Rules that cannot be read count as one.
    found: Option<Finding>,
    /// The base chains that forwarded packets pass, of nftables.
    nftables: Vec<ChainName>,
    /// Those of iptables-legacy, whose rules change without a notification.
    pub(super) legacy: Vec<ChainName>,
}

impl Surveyed {
    pub(super) fn unreadable(kind: &str, error: &io::Error) -> Self {
        Self { found: Some(unreadable(kind, error)), ..Self::default() }
    }

    /// The base chains that forwarded packets pass.
    pub(super) fn chains(&self) -> Vec<ChainName> {
        [&self.nftables[..], &self.legacy].concat()
    }

    /// The finding that takes precedence, given the rules of the chains. `own` is the interface with the node's address. Whether rules
    /// certainly drop packets is not evaluated.
    pub(super) fn find(self, rules: &Rules, own: &str, tunnel_port: u16) -> Option<Finding> {
        let chains = self.chains();
        let Survey { pods, interfaces } = self.survey;
        if self.found.is_some() || chains.is_empty() {
            return self.found;
        }
        // Nodes that join later are reached by the tunnel or by the node's own network.
        let routed = routes::interfaces_to(&pods);
        let leads_to_pods = |name: &&String| {
            *name == own
                || TUNNEL_NAMES.contains(&name.as_str())
                || routed.as_ref().is_none_or(|all| all.contains(*name))
        };
        let to_pods: Vec<String> = interfaces.iter().filter(leads_to_pods).cloned().collect();
        let traffic = PodTraffic { pods: &pods, interfaces: &interfaces, to_pods: &to_pods, tunnel_port };
        let effect = rules.effect(&traffic, &chains)?;
        Some(Finding {
            kind: if effect.is_between_pods { Kind::Rules } else { Kind::RulesForOthers },
            name: effect.rule,
        })
    }
}

impl Survey {
    /// Surveys this network namespace.
    pub(super) fn run(&self) -> Surveyed {
        let ipsec = self.ipsec().unwrap_or_else(|error| Some(unreadable("IPsec", &error)));
        let found = ipsec.or_else(|| self.first(&SEARCHES));
        match self.nftables().and_then(|nftables| Ok((nftables, self.legacy()?))) {
            Ok((nftables, legacy)) => Surveyed { survey: self.clone(), found, nftables, legacy },
            Err(error) => {
                Surveyed { found: found.or(Some(unreadable("netfilter", &error))), ..Surveyed::default() }
            }
        }
    }

    fn first(&self, searches: &[(&str, Search)]) -> Option<Finding> {
        searches.iter().find_map(|(kind, search)| match search(self) {
            Ok(name) => Some(Finding { kind: Kind::Rules, name: name? }),
            Err(error) => Some(unreadable(kind, &error)),
        })
    }

    /// Whether pods can have packets of a family.
    fn has(&self, family: u8) -> bool {
        family != IPV6 || self.pods.iter().any(|range| range.addr().is_ipv6())
    }

    fn ipsec(&self) -> io::Result<Option<Finding>> {
        let finding = |policy: ipsec::Policy| {
            let protects_pods = self.pods.iter().any(|range| policy.protects(range));
            Finding { kind: if protects_pods { Kind::Encryption } else { Kind::Rules }, name: policy.name() }
        };
        Ok(ipsec::policies()?.into_iter().filter(|policy| self.has(policy.family)).map(finding).max())
    }

    fn nftables(&self) -> io::Result<Vec<ChainName>> {
        Ok(nftables::chains()?
            .into_iter()
            .filter(|chain| self.has(chain.family))
            .map(|chain| chain.name)
            .collect())
    }

    fn legacy(&self) -> io::Result<Vec<ChainName>> {
        let v6 = if self.has(IPV6) { legacy_chains(IpFamily::V6)? } else { Vec::new() };
        Ok([legacy_chains(IpFamily::V4)?, v6].concat())
    }

    fn routing_rules(&self) -> io::Result<Option<String>> {
        Ok(routing_rules::added()?.into_iter().find(|(family, _)| self.has(*family)).map(|(_, name)| name))
    }

    fn ingress(&self) -> io::Result<Option<String>> {
        self.interfaces.iter().find_map(|interface| ingress::foreign(interface).transpose()).transpose()
    }
}

fn unreadable(kind: &str, error: &io::Error) -> Finding {
    Finding { kind: Kind::Rules, name: format!("rules of {kind} that cannot be read ({error})") }
}

/// IPVS translates the replies of its backends when they are forwarded.
fn ipvs() -> io::Result<Option<String>> {
    /// Lines of the file before the first virtual server.
    const HEADING: usize = 3;
    match std::fs::read_to_string("/proc/thread-self/net/ip_vs") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        list => Ok(list?.lines().nth(HEADING).map(|_| "a virtual server of IPVS".to_owned())),
    }
}

/// The name of a chain of nftables that drops the forwarded packets which no rule accepts. For hosts whose rules no program lists.
pub(super) fn dropping_chain() -> Option<String> {
    nftables::chains()
        .ok()?
        .into_iter()
        .find(|chain| chain.drops_forwarded)
        .map(|chain| chain.name.to_string())
}

#[cfg(test)]
mod tests;
