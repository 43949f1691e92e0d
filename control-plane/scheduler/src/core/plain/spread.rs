//! Topology spread constraints, counted over all pods.

use super::{Cluster, matches_node_affinity};
use crate::core::model::{Node, Pod, Spread};
use crate::core::plugins::filter::{Rejection, untolerated};
use crate::core::plugins::spread::is_counted;
use skep_object::well_known::HOSTNAME;
use std::collections::{BTreeMap, BTreeSet, HashMap};

const MISMATCH: &str = "node(s) didn't match pod topology spread constraints";

/// Number of matching pods in each domain of a constraint.
struct Counts<'a> {
    constraint: &'a Spread,
    domains: BTreeMap<String, i64>,
}

/// Number of matching pods by node.
fn matching<'c>(pod: &Pod, constraint: &Spread, cluster: &'c Cluster) -> HashMap<&'c str, i64> {
    let mut out = HashMap::new();
    for (node, _) in cluster.pods().filter(|(_, p)| is_counted(pod, constraint, p)) {
        *out.entry(node.name.as_str()).or_insert(0) += 1;
    }
    out
}

fn included(pod: &Pod, constraint: &Spread, node: &Node) -> bool {
    (!constraint.honor_affinity || matches_node_affinity(pod, node))
        && (!constraint.honor_taints || untolerated(pod, node).is_none())
}

fn complete(constraints: &[&Spread], node: &Node) -> bool {
    constraints.iter().all(|c| node.labels.contains_key(c.topology_key.as_str()))
}

/// The `DoNotSchedule` constraints of a pod, counted over the cluster once.
pub(super) struct HardConstraints<'a> {
    pod: &'a Pod,
    counts: Vec<Counts<'a>>,
}

impl<'a> HardConstraints<'a> {
    /// Computes the counts.
    pub(super) fn new(pod: &'a Pod, cluster: &Cluster) -> Self {
        let hard: Vec<&Spread> = pod.spread.iter().filter(|c| c.hard).collect();
        // Nodes that lack a topology label of any constraint are not counted.
        let complete = |node: &Node| complete(&hard, node);
        let counts = hard.iter().map(|constraint| {
            let mut domains = BTreeMap::new();
            let pods_by_node = matching(pod, constraint, cluster);
            for node in cluster.nodes.values().filter(|n| complete(n) && included(pod, constraint, n)) {
                if let Some(domain) = node.labels.get(constraint.topology_key.as_str()) {
                    let here = pods_by_node.get(node.name.as_str()).copied().unwrap_or(0);
                    *domains.entry(domain.to_string()).or_insert(0) += here;
                }
            }
            Counts { constraint, domains }
        });
        let counts = counts.collect();
        HardConstraints { pod, counts }
    }

    /// Why a node is not feasible; `None` if it is.
    pub(super) fn rejection(&self, node: &Node) -> Option<Rejection> {
        for counts in &self.counts {
            let Counts { constraint, domains } = counts;
            let Some(domain) = node.labels.get(constraint.topology_key.as_str()) else {
                return Some(Rejection::unresolvable(format!("{MISMATCH} (missing required label)")));
            };
            let few = constraint.min_domains.is_some_and(|min| domains.len() < min);
            let least = if few { 0 } else { domains.values().copied().min().unwrap_or(0) };
            let own = i64::from(constraint.selector.matches(&self.pod.meta.labels));
            let here = domains.get(&**domain).copied().unwrap_or(0);
            if here + own - least > constraint.max_skew {
                return Some(Rejection::resolvable(MISMATCH));
            }
        }
        None
    }
}

/// Scores of 0 to 100 by the `ScheduleAnyway` constraints: more where there are fewer matching pods.
pub(super) fn scores(pod: &Pod, defaults: &[Spread], cluster: &Cluster, nodes: &[&Node]) -> Vec<i64> {
    let own: Vec<&Spread> = pod.spread.iter().filter(|c| !c.hard).collect();
    let has_own = !own.is_empty();
    let constraints: Vec<&Spread> = if pod.spread.is_empty() { defaults.iter().collect() } else { own };
    if constraints.is_empty() {
        return vec![0; nodes.len()];
    }
    // A pod's own constraints ignore nodes without the label; the default constraints do not require it.
    let complete = |node: &Node| !has_own || complete(&constraints, node);
    let mut raw = vec![0f64; nodes.len()];
    for constraint in &constraints {
        let key = constraint.topology_key.as_str();
        let pods_by_node = matching(pod, constraint, cluster);
        let mut domains: HashMap<&str, i64> = HashMap::new();
        for (name, count) in &pods_by_node {
            if let Some(node) = cluster.nodes.get(*name)
                && let Some(domain) = node.labels.get(key)
                && complete(node)
                && included(pod, constraint, node)
            {
                *domains.entry(&**domain).or_insert(0) += count;
            }
        }
        let scored = nodes.iter().filter(|node| complete(node));
        let values = scored.map(|node| node.labels.get(key).map_or("", |domain| &**domain));
        let size = if key == HOSTNAME { values.count() } else { values.collect::<BTreeSet<&str>>().len() };
        let weight = ((size + 2) as f64).ln();
        for (score, node) in raw.iter_mut().zip(nodes) {
            let Some(domain) = node.labels.get(key) else { continue };
            let count =
                if key == HOSTNAME { pods_by_node.get(node.name.as_str()) } else { domains.get(&**domain) };
            let count = count.copied().unwrap_or(0);
            *score += count as f64 * weight + (constraint.max_skew - 1) as f64;
        }
    }
    let rounded: Vec<Option<i64>> =
        raw.iter().zip(nodes).map(|(score, node)| complete(node).then(|| score.round() as i64)).collect();
    let known = || rounded.iter().flatten().copied();
    let (least, most) = (known().min().unwrap_or(0), known().max().unwrap_or(0));
    rounded
        .into_iter()
        .map(|score| match score {
            None => 0,
            Some(_) if most == 0 => 100,
            Some(score) => 100 * (most + least - score) / most,
        })
        .collect()
}
