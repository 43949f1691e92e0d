//! Pod affinity and anti-affinity (`InterPodAffinity`).

use super::filter::{REPELLED, Rejection};
use crate::core::model::{Pod, PodTerm};
use crate::core::state::{Cluster, DomainCounts, NodeId, Role};

/// Numbers for the domains of several topology keys. Terms with the same key share them.
#[derive(Clone, Default)]
struct Sums<'a>(Vec<DomainCounts<'a>>);

impl<'a> Sums<'a> {
    fn of(&mut self, term: &PodTerm, cluster: &'a Cluster) -> &mut DomainCounts<'a> {
        let topology = cluster.topology(&term.topology_key);
        let known = self.0.iter().position(|counts| std::ptr::eq(counts.topology, topology));
        let position = known.unwrap_or_else(|| {
            self.0.push(DomainCounts::new(topology));
            self.0.len() - 1
        });
        &mut self.0[position]
    }

    /// The sum of the numbers of a node's domains.
    fn at(&self, node: NodeId) -> i64 {
        self.0.iter().filter_map(|counts| counts.at(node)).sum()
    }
}

/// The required terms of a pod and of the existing pods, counted by domain.
#[derive(Clone)]
pub struct RequiredTerms<'a> {
    pod: &'a Pod,
    cluster: &'a Cluster,
    /// Existing pods that exclude this one by their anti-affinity.
    excluding: Sums<'a>,
    /// Pods that match all affinity terms (`podMatchesAllAffinityTerms`).
    affinity: Sums<'a>,
    /// Whether the pod is the first of a group with affinity to itself, and may go anywhere.
    is_first: bool,
    anti_affinity: Sums<'a>,
}

impl<'a> RequiredTerms<'a> {
    /// Computes the counts from the groups and terms that match.
    pub fn new(pod: &'a Pod, cluster: &'a Cluster) -> Self {
        let (mut excluding, mut affinity, mut anti_affinity) = <(Sums<'a>, Sums<'a>, Sums<'a>)>::default();
        let groups = cluster.groups();
        for ((role, term), pods) in groups.terms_selecting(pod) {
            if *role == Role::AntiAffinity {
                excluding.of(term, cluster).add_all(pods, |_| 1);
            }
        }
        for term in &pod.affinity {
            affinity.of(term, cluster);
        }
        for (group, pods) in pod.affinity.first().map(|term| groups.selected_by(term)).unwrap_or_default() {
            if pod.affinity.iter().all(|t| t.names(&group.namespace) && t.selector.matches(&group.labels)) {
                affinity.0.iter_mut().for_each(|counts| counts.add_all(pods, |_| 1));
            }
        }
        for term in &pod.anti_affinity {
            for (_, pods) in groups.selected_by(term) {
                anti_affinity.of(term, cluster).add_all(pods, |_| 1);
            }
        }
        let is_first = is_first(pod, &affinity);
        RequiredTerms { pod, cluster, excluding, affinity, is_first, anti_affinity }
    }

    /// Updates the counts for a pod that is added to a node (`by` 1) or removed from it (-1).
    pub fn update(&mut self, node: NodeId, other: &Pod, by: i64) {
        let (pod, cluster) = (self.pod, self.cluster);
        for term in other.anti_affinity.iter().filter(|term| term.selects(pod)) {
            self.excluding.of(term, cluster).add(node, by);
        }
        if !pod.affinity.is_empty() && pod.affinity.iter().all(|term| term.selects(other)) {
            self.affinity.0.iter_mut().for_each(|counts| counts.add(node, by));
            self.is_first = is_first(pod, &self.affinity);
        }
        for term in pod.anti_affinity.iter().filter(|term| term.selects(other)) {
            self.anti_affinity.of(term, cluster).add(node, by);
        }
    }

    /// Why a node is not feasible; `None` if it is.
    pub fn rejection(&self, node: NodeId) -> Option<Rejection> {
        let is_met =
            |counts: &DomainCounts<'_>| counts.at(node).is_some_and(|pods| pods > 0 || self.is_first);
        if !self.affinity.0.iter().all(is_met) {
            return Some(Rejection::unresolvable("node(s) didn't match pod affinity rules"));
        }
        if self.anti_affinity.at(node) > 0 {
            return Some(Rejection::resolvable("node(s) didn't match pod anti-affinity rules"));
        }
        let is_excluded = self.excluding.at(node) > 0;
        is_excluded.then(|| Rejection::resolvable(REPELLED))
    }
}

fn is_first(pod: &Pod, affinity: &Sums<'_>) -> bool {
    affinity.0.iter().all(DomainCounts::is_zero) && pod.affinity.iter().all(|term| term.selects(pod))
}

/// Scores of 0 to 100 by the preferred terms of the pod and of the existing pods.
pub fn scores(pod: &Pod, cluster: &Cluster, nodes: &[NodeId]) -> Vec<i64> {
    let (profile, groups) = (cluster.profile(pod), cluster.groups());
    if profile.ignores_existing_preferences && pod.preferred_affinity.is_empty() {
        return vec![0; nodes.len()];
    }
    let mut weights = Sums::default();
    for (weight, term) in &pod.preferred_affinity {
        for (_, pods) in groups.selected_by(term) {
            weights.of(term, cluster).add_all(pods, |_| *weight);
        }
    }
    for ((role, term), pods) in groups.terms_selecting(pod) {
        let weight = match role {
            Role::Preferred(weight) => *weight,
            Role::Affinity => profile.hard_affinity_weight,
            Role::AntiAffinity => continue,
        };
        weights.of(term, cluster).add_all(pods, |_| weight);
    }
    let raw: Vec<i64> = nodes.iter().map(|node| weights.at(*node)).collect();
    let (least, most) = (raw.iter().copied().min().unwrap_or(0), raw.iter().copied().max().unwrap_or(0));
    raw.into_iter().map(|s| if most == least { 0 } else { 100 * (s - least) / (most - least) }).collect()
}
