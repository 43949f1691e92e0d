//! How nodes suit the tolerations and node affinity of pods. Pods that have the same share the results, until a node changes.

use super::{Cluster, NodeId};
use crate::core::model::{Node, Pod, Spec};
use crate::core::plugins::{filter, score};
use crate::core::work;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

/// Number of different tolerations and node affinities whose results are kept.
const KEPT: usize = 32;

/// How one node suits a pod.
#[derive(Clone, Copy, Debug, Default)]
pub struct Match {
    /// The node is unschedulable, and the pod does not tolerate that.
    pub is_cordoned: bool,
    /// The node has a `NoSchedule` or `NoExecute` taint that the pod does not tolerate.
    pub is_tainted: bool,
    /// The node matches the node selector and the required node affinity.
    pub is_selected: bool,
    /// Number of `PreferNoSchedule` taints that the pod does not tolerate.
    pub soft_taints: i32,
    /// Sum of the weights of the preferred terms that the node matches.
    pub preference: i32,
}

impl Match {
    /// Compares a node with a pod.
    pub fn new(pod: &Spec, node: &Node) -> Self {
        work::visit(1);
        Match {
            is_cordoned: filter::is_cordoned(pod, node),
            is_tainted: filter::untolerated(pod, node).is_some(),
            is_selected: pod.node_affinity.matches(&node.name, &node.labels),
            soft_taints: score::soft_taints(pod, node).try_into().unwrap_or(i32::MAX),
            preference: score::preference(&pod.preferred_terms, node).try_into().unwrap_or(i32::MAX),
        }
    }
}

/// By node; each is computed when it is first needed.
type Results = Arc<Vec<OnceLock<Match>>>;

/// The results of recent pods, the latest first.
#[derive(Debug, Default)]
pub(super) struct RecentMatches(RefCell<VecDeque<(Arc<Spec>, Results)>>);

impl RecentMatches {
    /// Forgets the results of a node that is new or has changed.
    pub(super) fn forget(&mut self, node: NodeId) {
        for (_, results) in self.0.get_mut() {
            let results = Arc::make_mut(results);
            results.resize(results.len().max(node + 1), OnceLock::new());
            results[node] = OnceLock::new();
        }
    }
}

/// How all nodes suit one pod.
#[derive(Clone)]
pub struct Matches<'a> {
    pod: &'a Spec,
    cluster: &'a Cluster,
    results: Results,
}

impl<'a> Matches<'a> {
    /// Continues with the results of an earlier pod, if there are any.
    pub fn new(pod: &'a Pod, cluster: &'a Cluster) -> Self {
        let is_alike = |(other, _): &(Arc<Spec>, Results)| {
            other.node_affinity == pod.node_affinity
                && other.tolerations == pod.tolerations
                && other.preferred_terms == pod.preferred_terms
        };
        let mut recent = cluster.recent_matches.0.borrow_mut();
        let known = recent.iter().position(is_alike).and_then(|position| recent.remove(position));
        let new = || Arc::new(vec![OnceLock::new(); cluster.infos.len()]);
        let results = known.map_or_else(new, |(_, results)| results);
        recent.push_front((pod.spec.clone(), results.clone()));
        recent.truncate(KEPT);
        Matches { pod: &pod.spec, cluster, results }
    }

    /// How a node suits the pod.
    pub fn of(&self, node: NodeId) -> Match {
        let compare =
            || self.cluster.at(node).map(|(node, _)| Match::new(self.pod, node)).unwrap_or_default();
        self.results.get(node).map_or_else(compare, |result| *result.get_or_init(compare))
    }
}
