//! What policies say about single connections, without tables.

use std::net::IpAddr;

use skep_object::domain;

use crate::budget::Budget;
use crate::digest::Id;
use crate::peer::{Members, Namespaces, Peer, PodSelector, Scope};
use crate::policy::{Action, Policy, Rule, Tier};
use crate::read::{cluster_network_policy, network_policy, node_policy};
use crate::rule_set::RuleSet;
use crate::{Cluster, Pod};

/// A side of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Party<'a> {
    /// Its address.
    pub address: IpAddr,
    /// The pod with that address.
    pub pod: Option<&'a Pod>,
    /// The name for which the cluster's DNS server has returned that address.
    pub domain: Option<&'a str>,
}

/// A new connection.
#[derive(Clone, Copy, Debug)]
pub struct Connection<'a> {
    /// The side that opens it.
    pub client: Party<'a>,
    /// The other side.
    pub server: Party<'a>,
    /// IP protocol number.
    pub protocol: u8,
    /// The server's port.
    pub port: u16,
}

/// The names of the policies that apply to a pod, of which none allows the connection.
pub type Refusal<'a> = Vec<&'a str>;

/// The policies of a cluster.
#[derive(Debug)]
pub struct Verdicts {
    /// Those that are enforced, in the order in which they decide.
    policies: Vec<Policy>,
    reporting: Vec<Policy>,
    namespaces: Namespaces,
}

impl Verdicts {
    /// Reads the policies and namespaces of a cluster.
    #[must_use]
    pub fn new(cluster: &Cluster) -> Self {
        let global =
            cluster.cluster_policies.iter().map(|object| cluster_network_policy(object, &cluster.nodes));
        let of_nodes = cluster.node_policies.iter().flat_map(|object| node_policy(object, cluster));
        let mut policies: Vec<Policy> = cluster
            .policies
            .iter()
            .map(|object| network_policy(object))
            .chain(global)
            .chain(of_nodes)
            .collect();
        policies.sort_unstable_by(Policy::precedence);
        let (reporting, policies) = policies.into_iter().partition(|policy| policy.reports(cluster));
        Self { policies, reporting, namespaces: cluster.namespaces.clone() }
    }

    /// The names of the policies that only report. They have no part in any verdict.
    pub fn reporting(&self) -> impl Iterator<Item = &str> {
        self.reporting.iter().map(|policy| policy.name.as_str())
    }

    /// What cannot be read in the policies, in a sentence each.
    pub fn problems(&self) -> impl Iterator<Item = &str> {
        self.policies.iter().chain(&self.reporting).flat_map(|policy| &policy.problems).map(String::as_str)
    }

    /// Whether any policy applies to a pod.
    #[must_use]
    pub fn applies_to(&self, pod: &Pod) -> bool {
        self.policies.iter().any(|policy| self.selects(&policy.subject, pod))
    }

    /// Why the client may not open a connection, if it is a pod that may not.
    #[must_use]
    pub fn egress(&self, connection: &Connection<'_>) -> Option<Refusal<'_>> {
        self.refusal(
            connection.client.pod?,
            |policy| policy.egress.as_deref(),
            &connection.server,
            connection,
        )
    }

    /// Why the server may not accept a connection, likewise.
    #[must_use]
    pub fn ingress(&self, connection: &Connection<'_>) -> Option<Refusal<'_>> {
        self.refusal(
            connection.server.pod?,
            |policy| policy.ingress.as_deref(),
            &connection.client,
            connection,
        )
    }

    /// The names of the NodePolicy and of its rule that deny a connection: one from outside to a `place` of this node
    /// ([`skep_abi::policy::node`]), or else one of a pod.
    #[must_use]
    pub fn node_refusal(&self, connection: &Connection<'_>, place: Option<u32>) -> Option<(&str, &str)> {
        let mut parts =
            self.policies.iter().filter(|policy| policy.tier == Tier::Node && policy.guards == place);
        let first = |policy: &'_ Policy| {
            let (rules, other) = match (place, connection.client.pod) {
                (Some(_), _) => (policy.ingress.as_ref()?, &connection.client),
                (None, pod) => (
                    policy
                        .egress
                        .as_ref()
                        .filter(|_| pod.is_some_and(|pod| self.selects(&policy.subject, pod)))?,
                    &connection.server,
                ),
            };
            let matches = |rule: &&Rule| {
                rule.peer.as_ref().is_none_or(|peer| self.is_member(peer, other))
                    && rule.ports.traffic.contains(connection.protocol, connection.port)
            };
            rules.iter().find(matches).map(|rule| rule.action)
        };
        let (policy, action) = parts.find_map(|policy| Some((policy, first(policy)?)))?;
        (action == Action::Deny).then_some((&*policy.origin.name, &*policy.rule.1))
    }

    fn refusal(
        &self,
        pod: &Pod,
        rules: fn(&Policy) -> Option<&[Rule]>,
        other: &Party<'_>,
        connection: &Connection<'_>,
    ) -> Option<Refusal<'_>> {
        let applies = |policy: &&Policy| rules(policy).is_some() && self.selects(&policy.subject, pod);
        let policies: Vec<&Policy> = self.policies.iter().filter(applies).collect();
        let mut budget = Budget::UNLIMITED;
        let tiers = policies.iter().filter_map(|policy| Some((policy.tier, rules(policy)?)));
        let set = RuleSet::new(tiers, None, &mut budget).ok()??;
        let groups = set.peers.iter().filter(|(peer, _)| self.is_member(peer, other));
        let groups: Vec<Id> = groups.map(|(_, group)| *group).collect();
        let ports: Vec<_> = connection.server.pod.iter().flat_map(|server| server.ports.iter()).collect();
        let allowed = set.allowed(&groups, &ports, &mut budget);
        let is_allowed = allowed.is_ok_and(|allowed| allowed.contains(connection.protocol, connection.port));
        (!is_allowed).then(|| policies.iter().map(|policy| policy.name.as_str()).collect())
    }

    fn selects(&self, selector: &PodSelector, pod: &Pod) -> bool {
        let is_in_scope = match &selector.scope {
            Scope::Named(name) => *name == pod.namespace,
            Scope::Selected(labels) => self
                .namespaces
                .get(&pod.namespace)
                .map_or(labels.is_everything(), |found| labels.matches(found)),
        };
        is_in_scope && selector.pods.matches(&pod.labels)
    }

    fn is_member(&self, peer: &Peer, party: &Party<'_>) -> bool {
        match &peer.members {
            Members::Pods(selector) => party.pod.is_some_and(|pod| self.selects(selector, pod)),
            Members::Block(block, except) => {
                block.contains(party.address.into())
                    && !except.iter().any(|block| block.contains(party.address.into()))
            }
            Members::Any(parts) => parts.iter().any(|part| self.is_member(part, party)),
            Members::Domain(pattern) => {
                party.domain.is_some_and(|name| domain::patterns_of(name).any(|other| other == **pattern))
            }
        }
    }
}
