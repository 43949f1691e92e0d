//! Finds what on the host may apply to forwarded packets of pods, and would be skipped by routing in eBPF. Asks only the kernel, because
//! the image for clusters with a kubelet lacks the programs that list rules.

mod ingress;
mod ipsec;
mod netlink;
mod nftables;
mod routing_rules;

use super::choice::{Finding, Kind};
use skep_base::cidr::IpNet;
use skep_dataplane::firewall::{IpFamily, legacy_chain};
use std::io;

// Address families, which netfilter numbers alike.
const IPV4: u8 = 2;
const IPV6: u8 = 10;

/// Looks for one kind of rules, and returns the name of the first.
type Search = fn(&Survey) -> io::Result<Option<String>>;

/// The kinds of rules other than IPsec policies.
const SEARCHES: [(&str, Search); 5] = [
    ("nftables", Survey::nftables),
    ("iptables-legacy", Survey::legacy),
    ("policy routing", Survey::routing_rules),
    ("tc", Survey::ingress),
    ("IPVS", |_| ipvs()),
];

/// Where packets of pods can be.
pub(super) struct Survey {
    /// The pod CIDRs.
    pub(super) pods: Vec<IpNet>,
    /// Names of the uplinks and the tunnel.
    pub(super) interfaces: Vec<String>,
}

impl Survey {
    /// The finding that takes precedence in this network namespace. Rules that cannot be read count as one. Whether rules drop packets is
    /// not evaluated.
    pub(super) fn find(&self) -> Option<Finding> {
        self.ipsec()
            .unwrap_or_else(|error| Some(unreadable("IPsec", &error)))
            .or_else(|| self.first(&SEARCHES))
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

    fn nftables(&self) -> io::Result<Option<String>> {
        Ok(nftables::chains()?.into_iter().find(|chain| self.has(chain.family)).map(|chain| chain.name))
    }

    fn legacy(&self) -> io::Result<Option<String>> {
        match legacy_chain(IpFamily::V4)? {
            None if self.has(IPV6) => legacy_chain(IpFamily::V6),
            found => Ok(found),
        }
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
    nftables::chains().ok()?.into_iter().find(|chain| chain.drops_forwarded).map(|chain| chain.name)
}

#[cfg(test)]
mod tests;
