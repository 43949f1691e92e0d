//! Pod affinity and anti-affinity, counted over all pods.

use super::Cluster;
use crate::core::model::{Node, Pod, PodTerm};
use crate::core::plugins::filter::Rejection;
use std::collections::BTreeMap;

type Domain = (String, Box<str>);

fn domain(term: &PodTerm, node: &Node) -> Option<Domain> {
    node.labels.get(term.topology_key.as_str()).map(|value| (term.topology_key.clone(), value.clone()))
}

type Counts = BTreeMap<Domain, i64>;

fn count(counts: &mut Counts, at: Option<Domain>, by: i64) {
    let Some(at) = at else { return };
    let number = counts.get(&at).copied().unwrap_or(0) + by;
    if number == 0 {
        counts.remove(&at);
    } else {
        counts.insert(at, number);
    }
}

/// The required terms of a pod and of the existing pods, counted over the cluster once.
pub(super) struct RequiredTerms<'a> {
    pod: &'a Pod,
    /// Domains from which existing pods exclude this one by their anti-affinity: label, value and number of pods.
    excluded_by_existing: BTreeMap<String, BTreeMap<Box<str>, i64>>,
    /// For each affinity term: the domains that have a matching pod.
    affinity: Vec<Counts>,
    anti_affinity: Vec<Counts>,
}

impl<'a> RequiredTerms<'a> {
    /// Computes the counts.
    pub(super) fn new(pod: &'a Pod, cluster: &Cluster) -> Self {
        let mut out = RequiredTerms {
            pod,
            excluded_by_existing: BTreeMap::new(),
            affinity: vec![Counts::new(); pod.affinity.len()],
            anti_affinity: vec![Counts::new(); pod.anti_affinity.len()],
        };
        cluster.pods().for_each(|(node, other)| out.update(node, other, 1));
        out
    }

    /// Updates the counts for a pod that is added to a node (`by` 1) or removed from it (-1).
    fn update(&mut self, node: &Node, other: &Pod, by: i64) {
        let pod = self.pod;
        for term in other.anti_affinity.iter().filter(|t| t.selects(pod)) {
            let Some((key, value)) = domain(term, node) else { continue };
            let values = self.excluded_by_existing.entry(key).or_default();
            let number = values.get(&value).copied().unwrap_or(0) + by;
            if number == 0 {
                values.remove(&value);
            } else {
                values.insert(value, number);
            }
        }
        // One pod must match all affinity terms (`podMatchesAllAffinityTerms`).
        if !pod.affinity.is_empty() && pod.affinity.iter().all(|t| t.selects(other)) {
            for (term, counts) in pod.affinity.iter().zip(&mut self.affinity) {
                count(counts, domain(term, node), by);
            }
        }
        for (term, counts) in pod.anti_affinity.iter().zip(&mut self.anti_affinity) {
            if term.selects(other) {
                count(counts, domain(term, node), by);
            }
        }
    }

    /// Why a node is not feasible; `None` if it is.
    pub(super) fn rejection(&self, node: &Node) -> Option<Rejection> {
        if !self.pod.affinity.is_empty() && !self.affinity_met(node) {
            return Some(Rejection::unresolvable("node(s) didn't match pod affinity rules"));
        }
        let here =
            |(term, counts): (&PodTerm, &Counts)| domain(term, node).is_some_and(|d| counts.contains_key(&d));
        if self.pod.anti_affinity.iter().zip(&self.anti_affinity).any(here) {
            return Some(Rejection::resolvable("node(s) didn't match pod anti-affinity rules"));
        }
        let excluded = self.excluded_by_existing.iter().any(|(key, values)| {
            node.labels.get(key.as_str()).is_some_and(|value| values.contains_key(value))
        });
        excluded.then(|| Rejection::resolvable("node(s) didn't satisfy existing pods anti-affinity rules"))
    }

    fn affinity_met(&self, node: &Node) -> bool {
        let terms = &self.pod.affinity;
        let labelled = terms.iter().all(|t| domain(t, node).is_some());
        let met =
            |(term, counts): (&PodTerm, &Counts)| domain(term, node).is_some_and(|d| counts.contains_key(&d));
        let all = terms.iter().zip(&self.affinity).all(met);
        // The first pod of a group with affinity to itself may go anywhere.
        let first = self.affinity.iter().all(Counts::is_empty) && terms.iter().all(|t| t.selects(self.pod));
        labelled && (all || first)
    }
}

/// Scores of 0 to 100 by the preferred terms of the pod and of the existing pods.
pub(super) fn scores(pod: &Pod, cluster: &Cluster, nodes: &[&Node]) -> Vec<i64> {
    // By label and value: with the host name as topology key, there are as many domains as nodes.
    let mut weights: BTreeMap<String, BTreeMap<Box<str>, i64>> = BTreeMap::new();
    let mut add = |term: &PodTerm, node: &Node, weight: i64| {
        if let Some((key, value)) = domain(term, node) {
            *weights.entry(key).or_default().entry(value).or_insert(0) += weight;
        }
    };
    let mut add_weights = |node: &Node, other: &Pod| {
        for (weight, term) in pod.preferred_affinity.iter().filter(|(_, t)| t.selects(other)) {
            add(term, node, *weight);
        }
        for (weight, term) in other.preferred_affinity.iter().filter(|(_, t)| t.selects(pod)) {
            add(term, node, *weight);
        }
        // Required affinity of an existing pod counts as a preference with weight 1 (`HardPodAffinityWeight`).
        for term in other.affinity.iter().filter(|t| t.selects(pod)) {
            add(term, node, 1);
        }
    };
    cluster.pods().for_each(|(node, other)| add_weights(node, other));
    if weights.is_empty() {
        return vec![0; nodes.len()];
    }
    let sum = |node: &&Node| -> i64 {
        weights.iter().filter_map(|(key, values)| values.get(node.labels.get(key.as_str())?)).sum()
    };
    let raw: Vec<i64> = nodes.iter().map(sum).collect();
    let (least, most) = (raw.iter().copied().min().unwrap_or(0), raw.iter().copied().max().unwrap_or(0));
    raw.into_iter().map(|s| if most == least { 0 } else { 100 * (s - least) / (most - least) }).collect()
}
