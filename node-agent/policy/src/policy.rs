//! NetworkPolicies and ClusterNetworkPolicies in one form.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_object::LabelSelector;

use crate::NamedPort;
use crate::peer::{Peer, PodSelector, Scope};
use crate::traffic::Traffic;

/// Groups of policies, in the order in which they decide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// ClusterNetworkPolicies that NetworkPolicies cannot override.
    Admin,
    /// NetworkPolicies. They deny what none of them accepts.
    Network,
    /// ClusterNetworkPolicies for pods without NetworkPolicies.
    Baseline,
}

/// A policy.
#[derive(Debug)]
pub(crate) struct Policy {
    pub(crate) tier: Tier,
    /// Within the tier; the lowest decides first.
    pub(crate) priority: i64,
    /// Kind, namespace and name, for people.
    pub(crate) name: String,
    /// The pods that it applies to.
    pub(crate) subject: PodSelector,
    /// Rules for connections to these pods; none if it does not apply to them.
    pub(crate) ingress: Option<Vec<Rule>>,
    /// Rules for connections from these pods; none if it does not apply to them.
    pub(crate) egress: Option<Vec<Rule>>,
    /// What could not be read, and what that means: a sentence each.
    pub(crate) problems: Vec<String>,
}

impl Policy {
    /// A policy without subject and rules.
    pub(crate) fn new(tier: Tier, name: String) -> Self {
        let subject = PodSelector { scope: Scope::Named("".into()), pods: LabelSelector::default() };
        Self { tier, priority: 0, name, subject, ingress: None, egress: None, problems: Vec::new() }
    }

    /// The order in which policies decide. The API leaves it open for two with the same priority.
    pub(crate) fn precedence(&self, other: &Self) -> std::cmp::Ordering {
        (self.tier, self.priority, &self.name).cmp(&(other.tier, other.priority, &other.name))
    }

    /// Notes that something cannot be read.
    pub(crate) fn report(&mut self, problem: &str) {
        self.problems.push(format!("{}: {problem}", self.name));
    }
}

/// What a rule does with the traffic that matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Accept,
    Deny,
    /// The next tier decides.
    Pass,
}

/// A rule of a policy.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    pub(crate) action: Action,
    /// The other side; none stands for all addresses.
    pub(crate) peers: Option<Vec<Arc<Peer>>>,
    pub(crate) ports: Ports,
}

impl Rule {
    /// Denies everything.
    pub(crate) fn deny_all() -> Self {
        Self { action: Action::Deny, peers: None, ports: Ports::all() }
    }
}

/// Protocols and ports of the server that a rule applies to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ports {
    pub(crate) traffic: Traffic,
    /// Names of ports with their protocol; none stands for all protocols.
    pub(crate) names: BTreeSet<(Box<str>, Option<u8>)>,
}

impl Ports {
    /// Everything.
    pub(crate) fn all() -> Self {
        Traffic::all().into()
    }

    /// A port by its name.
    pub(crate) fn named(name: &str, protocol: Option<u8>) -> Self {
        Self { traffic: Traffic::default(), names: BTreeSet::from([(name.into(), protocol)]) }
    }

    /// Adds others.
    pub(crate) fn add(&mut self, others: &Self) {
        self.traffic = self.traffic.or(&others.traffic);
        self.names.extend(others.names.iter().cloned());
    }

    /// The traffic, if the server has these named ports.
    pub(crate) fn resolve<'a>(&self, server: impl IntoIterator<Item = &'a NamedPort>) -> Traffic {
        let mut traffic = self.traffic.clone();
        if self.names.is_empty() {
            return traffic;
        }
        for port in server {
            let has_port = |(name, protocol): &(Box<str>, Option<u8>)| {
                *name == port.name && protocol.is_none_or(|protocol| protocol == port.protocol)
            };
            if self.names.iter().any(has_port) {
                traffic = traffic.or(&Traffic::range(port.protocol, (port.port, port.port)));
            }
        }
        traffic
    }
}

impl From<Traffic> for Ports {
    fn from(traffic: Traffic) -> Self {
        Self { traffic, names: BTreeSet::new() }
    }
}

impl FromIterator<Ports> for Ports {
    fn from_iter<I: IntoIterator<Item = Self>>(list: I) -> Self {
        let mut all = Self::default();
        list.into_iter().for_each(|ports| all.add(&ports));
        all
    }
}
