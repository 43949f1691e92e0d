//! What policies allow a pod in one direction.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::NamedPort;
use crate::budget::{Budget, KEPT, Limit};
use crate::digest::{Digest, Id};
use crate::peer::Peer;
use crate::policy::{Action, Ports, Rule, Tier};
use crate::traffic::Traffic;

/// The rules of all policies of a pod for one direction.
///
/// Peers for which consecutive rules do the same form a group. Classes of addresses are made of groups, so that the ports of a rule need
/// verdicts once, however many peers it has.
#[derive(Debug, Default)]
pub(crate) struct RuleSet {
    /// The rules of each [`Tier`], in the order in which they decide.
    tiers: [Vec<GroupRule>; 4],
    /// Tier and position of the rules for each group, and of those for all addresses.
    rules_of: HashMap<Option<Id>, Vec<(usize, usize)>>,
    /// The peers of all rules, each with its group.
    pub(crate) peers: Vec<(Arc<Peer>, Id)>,
    /// The names of ports of all rules.
    pub(crate) port_names: BTreeSet<Box<str>>,
}

/// A rule for a group of peers, or for all addresses.
#[derive(Debug)]
struct GroupRule {
    action: Action,
    group: Option<Id>,
    ports: Arc<Ports>,
}

impl RuleSet {
    /// Joins the rules of a pod's policies, given in the order in which they decide. None if there are none, so that everything is
    /// allowed. `server` has the named ports if the pod itself is the server.
    pub(crate) fn new<'a>(
        policies: impl Iterator<Item = (Tier, &'a [Rule])>,
        server: Option<&[NamedPort]>,
        budget: &mut Budget,
    ) -> Result<Option<Self>, Limit> {
        let deny_all = Rule::deny_all();
        let mut tiers: [Vec<&Rule>; 4] = Default::default();
        let mut is_isolated = false;
        for (tier, rules) in policies {
            is_isolated |= tier == Tier::Network;
            // NetworkPolicies leave nothing for the last tier to decide.
            if tier != Tier::Baseline || !is_isolated {
                let named =
                    |rule: &Rule| server.filter(|_| !rule.ports.names.is_empty()).map_or(0, <[_]>::len);
                budget.work(rules.iter().map(|rule| KEPT + 4 * rule.ports.size() + named(rule)).sum())?;
                tiers[tier as usize].extend(rules);
            }
        }
        tiers[Tier::Network as usize].extend(is_isolated.then_some(&deny_all));
        let mut set = Self::default();
        for (tier, rules) in tiers.iter().enumerate() {
            rules.chunk_by(|a, b| a.action == b.action).for_each(|rules| set.add(tier, rules, server));
        }
        Ok((!set.rules_of.is_empty()).then_some(set))
    }

    /// Adds consecutive rules with the same action, whose order does not matter.
    fn add(&mut self, tier: usize, rules: &[&Rule], server: Option<&[NamedPort]>) {
        let peer_of = |rule: &Rule| rule.peer.as_ref().map(|peer| peer.id);
        let mut rules = rules.to_vec();
        rules.retain(|rule| rule.peer.as_ref().is_none_or(|peer| peer.size > 0));
        rules.sort_unstable_by_key(|rule| peer_of(rule));
        let mut joined = Vec::new();
        let mut by_ports: BTreeMap<Arc<Ports>, Vec<&Arc<Peer>>> = BTreeMap::new();
        for same_peer in rules.chunk_by(|a, b| peer_of(a) == peer_of(b)) {
            let mut ports = match same_peer {
                [rule] => rule.ports.clone(),
                rules => Arc::new(rules.iter().map(|rule| Ports::clone(&rule.ports)).collect()),
            };
            if let Some(server) = server.filter(|_| !ports.names.is_empty()) {
                ports = Arc::new(ports.traffic.or(&ports.named_in(server)).into());
            }
            match &same_peer[0].peer {
                _ if *ports == Ports::default() => {}
                Some(peer) => by_ports.entry(ports).or_default().push(peer),
                None => joined.push((None, ports)),
            }
        }
        for (ports, peers) in by_ports {
            let group = Id::of_union(&peers.iter().map(|peer| peer.id).collect::<Vec<_>>());
            self.peers.extend(peers.into_iter().map(|peer| (peer.clone(), group)));
            joined.push((Some(group), ports));
        }
        joined.sort_unstable();
        for (group, ports) in joined {
            self.port_names.extend(ports.names.iter().map(|(name, _)| name.clone()));
            self.rules_of.entry(group).or_default().push((tier, self.tiers[tier].len()));
            self.tiers[tier].push(GroupRule { action: rules[0].action, group, ports });
        }
    }

    /// Identifies the rules.
    pub(crate) fn id(&self) -> Id {
        let mut digest = Digest::new("rules");
        // Without NodePolicies, the numbers are those in the maps of version 0.4.
        for tier in &self.tiers[usize::from(self.tiers[Tier::Node as usize].is_empty())..] {
            digest.length(tier.len());
            tier.iter().for_each(|rule| rule.add_to(&mut digest));
        }
        digest.finish()
    }

    /// The groups of its rules, in no order.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &Id> {
        self.rules_of.keys().flatten()
    }

    /// What is allowed to or from an address that belongs to these groups and, if it is the server, has these named ports.
    pub(crate) fn allowed(
        &self,
        groups: &[Id],
        server: &[&NamedPort],
        budget: &mut Budget,
    ) -> Result<Traffic, Limit> {
        let named = groups.iter().copied().map(Some).chain([None]);
        let mut matching: Vec<(usize, usize)> =
            named.filter_map(|group| self.rules_of.get(&group)).flatten().copied().collect();
        matching.sort_unstable();
        matching.dedup();
        let rule = |&(tier, position): &(usize, usize)| &self.tiers[tier][position];
        let (mut allowed, mut undecided) = (Traffic::default(), Traffic::all());
        for of_tier in matching.chunk_by(|(a, _), (b, _)| a == b) {
            let mut passed = Traffic::default();
            for same_action in of_tier.chunk_by(|a, b| rule(a).action == rule(b).action) {
                let ports = || same_action.iter().map(|place| &*rule(place).ports);
                let ranges: usize = ports().map(|ports| ports.size() + server.len()).sum();
                budget.work(2 * (ranges + undecided.size() + allowed.size() + passed.size()))?;
                let named: Vec<Traffic> =
                    ports().map(|ports| ports.named_in(server.iter().copied())).collect();
                let matched =
                    undecided.and(&Traffic::union(ports().map(|ports| &ports.traffic).chain(&named)));
                undecided = undecided.without(&matched);
                match rule(&same_action[0]).action {
                    Action::Accept => allowed = allowed.or(&matched),
                    Action::Pass => passed = passed.or(&matched),
                    Action::Deny => {}
                }
            }
            undecided = undecided.or(&passed);
        }
        Ok(allowed.or(&undecided))
    }
}

impl GroupRule {
    fn add_to(&self, digest: &mut Digest) {
        digest.number(match self.action {
            Action::Accept => 0_u8,
            Action::Deny => 1,
            Action::Pass => 2,
        });
        digest.number(self.group.is_some());
        digest.ids(self.group.as_slice());
        digest.number(self.ports.traffic.others);
        for ranges in &self.ports.traffic.ports {
            digest.length(ranges.len());
            for &(first, last) in ranges {
                digest.number(first);
                digest.number(last);
            }
        }
        digest.length(self.ports.names.len());
        for (name, protocol) in &self.ports.names {
            digest.text(name);
            digest.number(protocol.unwrap_or_default());
        }
    }
}
