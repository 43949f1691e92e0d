//! Finds what on the host may apply to forwarded packets of pods, and would be skipped by routing in eBPF. A survey asks only the kernel,
//! which is cheap. The chains of netfilter that it finds count unless their rules, as programs list them, prove harmless.

mod ingress;
mod ipsec;
mod nftables;
mod routing_rules;

use crate::{ChainName, IpFamily, PodTraffic, Refusal, Rules, interfaces_to, legacy_chains};
use ipnet::IpNet;
use skep_netlink::IPV6;
use std::io;

/// What a host does with forwarded packets. Each kind takes precedence over those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Rules may apply to them, unless they go from a pod to a pod.
    RulesForOthers,
    /// The firewall refuses to forward by default, and has nothing else but stock rules.
    Refusal,
    /// Rules may apply to any of them.
    Rules,
}

/// Something on the host that only packets on the kernel's path pass.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// What it does.
    pub kind: Kind,
    /// Its name, such as `chain FORWARD of table ip filter`.
    pub name: String,
}

impl From<Refusal> for Finding {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Alone(name) => Self { kind: Kind::Refusal, name },
            Refusal::Beside(name) => Self { kind: Kind::Rules, name },
        }
    }
}

/// Looks for one kind of rules, and returns the name of the first.
type Search = fn(&Survey) -> io::Result<Option<String>>;

/// The kinds of rules other than netfilter's.
const SEARCHES: [(&str, Search); 4] = [
    ("IPsec", Survey::ipsec),
    ("policy routing", Survey::routing_rules),
    ("tc", Survey::ingress),
    ("IPVS", |_| ipvs()),
];

/// Where packets of pods can be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// The pod CIDRs.
    pub pods: Vec<IpNet>,
    /// Names of the uplinks and the tunnel.
    pub interfaces: Vec<String>,
}

/// The result of a survey.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Surveyed {
    survey: Survey,
    /// The finding that takes precedence, apart from chains. Rules that cannot be read count as one.
    found: Option<Finding>,
    /// The base chains that forwarded packets pass, of nftables.
    nftables: Vec<ChainName>,
    /// Those of iptables-legacy, whose rules change without a notification.
    pub legacy: Vec<ChainName>,
}

impl Surveyed {
    /// The result for a host on which rules of this kind cannot be read.
    #[must_use]
    pub fn unreadable(kind: &str, error: &io::Error) -> Self {
        Self { found: Some(unreadable(kind, error)), ..Self::default() }
    }

    /// The base chains that forwarded packets pass.
    #[must_use]
    pub fn chains(&self) -> Vec<ChainName> {
        [&self.nftables[..], &self.legacy].concat()
    }

    /// The finding that takes precedence, given the rules of the chains. `own` is the interface with the node's address.
    #[must_use]
    pub fn find(
        self,
        rules: &Rules,
        refusal: Option<Refusal>,
        own: &str,
        tunnel_port: u16,
    ) -> Option<Finding> {
        let chains = self.chains();
        let Survey { pods, interfaces } = self.survey;
        if self.found.is_some() || chains.is_empty() {
            return self.found;
        }
        if let Some(refusal) = refusal {
            return Some(refusal.into());
        }
        // Nodes that join later are reached by the tunnel or by the node's own network.
        let routed = interfaces_to(&pods);
        let leads_to_pods = |name: &&String| {
            *name == own || name.starts_with("skep-") || routed.as_ref().is_none_or(|all| all.contains(*name))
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
    #[must_use]
    pub fn run(&self) -> Surveyed {
        let found = self.first(&SEARCHES);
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

    fn ipsec(&self) -> io::Result<Option<String>> {
        let policy = ipsec::policies()?.into_iter().find(|policy| self.has(policy.family));
        let default = || ipsec::blocks_by_default().then(|| "the default policy of IPsec".to_owned());
        Ok(policy.map(|policy| policy.name()).or_else(default))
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
#[must_use]
pub fn dropping_chain() -> Option<String> {
    nftables::chains()
        .ok()?
        .into_iter()
        .find(|chain| chain.drops_forwarded)
        .map(|chain| chain.name.to_string())
}

#[cfg(test)]
mod tests;
