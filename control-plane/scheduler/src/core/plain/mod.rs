//! A plain scheduler, which visits all pods for each decision. On random clusters, the one with indexes must decide the same.

mod comparison;
mod interpod;
mod scores;
mod spread;

use super::model::{ImageId, Node, Pod, Spread};
use super::plugins::filter::{self, Plugin, Rejection};
use super::plugins::score::{normalize, preference, soft_taints};
use super::profile::Profile;
use super::state::{NodeInfo, ZONE};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Nodes and counted pods, without any index.
#[derive(Clone, Default)]
struct Cluster {
    nodes: BTreeMap<String, Node>,
    pods: BTreeMap<Box<str>, Arc<Pod>>,
    /// Each pod has the node that it is nominated to.
    nominated: BTreeMap<Box<str>, Arc<Pod>>,
}

fn matches_node_affinity(pod: &Pod, node: &Node) -> bool {
    pod.node_affinity.matches(&node.name, &node.labels)
}

impl Cluster {
    /// The pods on known nodes.
    fn pods(&self) -> impl Iterator<Item = (&Node, &Arc<Pod>)> {
        self.pods.values().filter_map(|pod| Some((self.nodes.get(&pod.node)?, pod)))
    }

    fn nodes_with_image(&self, image: ImageId) -> usize {
        self.nodes.values().filter(|node| node.images.contains_key(&image)).count()
    }

    fn info(&self, node: &Node) -> NodeInfo {
        let mut info = NodeInfo::default();
        self.pods.values().filter(|pod| pod.node == node.name).for_each(|pod| info.add(pod.clone()));
        info
    }

    /// The rejections of all nodes, by name.
    fn rejections(&self, pod: &Pod) -> BTreeMap<&str, Option<Rejection>> {
        let counts = (spread::HardConstraints::new(pod, self), interpod::RequiredTerms::new(pod, self));
        let rejection = |node: &Node| {
            let is_first = |other: &&Arc<Pod>| other.node == node.name && other.priority >= pod.priority;
            let nominated = self.nominated.values().filter(is_first);
            let with_nominated = nominated.clone().next().and_then(|_| {
                let mut with = self.clone();
                with.pods.extend(nominated.map(|other| (other.meta.uid.clone(), other.clone())));
                let counts =
                    (spread::HardConstraints::new(pod, &with), interpod::RequiredTerms::new(pod, &with));
                with.rejection(pod, node, &counts)
            });
            with_nominated.or_else(|| self.rejection(pod, node, &counts))
        };
        self.nodes.values().map(|node| (node.name.as_str(), rejection(node))).collect()
    }

    fn rejection(
        &self,
        pod: &Pod,
        node: &Node,
        (spread, interpod): &(spread::HardConstraints<'_>, interpod::RequiredTerms<'_>),
    ) -> Option<Rejection> {
        let unless = |is_rejected: bool, why: &'static str| is_rejected.then(|| Rejection::unresolvable(why));
        let shares_claim = |other: &Pod| {
            other.meta.namespace == pod.meta.namespace
                && other.claims.iter().any(|claim| pod.exclusive.contains(claim))
        };
        let is_claim_used = !pod.exclusive.is_empty() && self.pods().any(|(_, other)| shares_claim(other));
        let is_elsewhere = !matches_node_affinity(pod, node);
        let all = [
            (Plugin::NodeUnschedulable, unless(node.unschedulable, "node(s) were unschedulable")),
            (
                Plugin::TaintToleration,
                unless(filter::untolerated(pod, node).is_some(), "node(s) had untolerated taint(s)"),
            ),
            (Plugin::NodeAffinity, unless(is_elsewhere, "node(s) didn't match Pod's node affinity/selector")),
            (Plugin::NodeResourcesFit, filter::resources(pod, &Profile::default(), node, &self.info(node))),
            (
                Plugin::VolumeRestrictions,
                is_claim_used.then(|| Rejection::resolvable(super::fit::CLAIM_IN_USE)),
            ),
            (Plugin::PodTopologySpread, spread.rejection(node)),
            (Plugin::InterPodAffinity, interpod.rejection(node)),
        ];
        all.into_iter().find_map(|(plugin, rejection)| Some(rejection?.by(plugin)))
    }

    /// All nodes in the order in which a cycle evaluates them.
    fn order(&self, cycle: usize, enough: usize) -> Vec<&Node> {
        let mut nodes: Vec<&Node> = self.nodes.values().collect();
        if nodes.len() > enough {
            let mut seen: BTreeMap<Option<&str>, usize> = BTreeMap::new();
            nodes.sort_by_cached_key(|node| {
                let zone = node.labels.get(ZONE[1]).map(|zone| &**zone);
                (*seen.entry(zone).and_modify(|earlier| *earlier += 1).or_default(), zone)
            });
            nodes.rotate_left(cycle * enough % self.nodes.len());
        }
        nodes
    }

    /// The weighted scores of the default profile.
    fn scores(&self, pod: &Pod, defaults: &[Spread], nodes: &[&Node]) -> Vec<Vec<i64>> {
        let each = |score: &dyn Fn(&Node) -> i64| nodes.iter().map(|node| score(node)).collect::<Vec<i64>>();
        let all = [
            (3, normalize(each(&|node| soft_taints(pod, node)), true)),
            (2, normalize(each(&|node| preference(&pod.preferred_terms, node)), false)),
            (1, each(&|node| scores::least_allocated(pod, node, &self.info(node)))),
            (1, each(&|node| scores::balanced(pod, node, &self.info(node)))),
            (1, each(&|_| 0)),
            (2, spread::scores(pod, defaults, self, nodes)),
            (2, interpod::scores(pod, self, nodes)),
            (2, each(&|_| 0)),
            (1, scores::images(pod, self, nodes)),
        ];
        all.into_iter().map(|(weight, scores)| scores.iter().map(|score| weight * score).collect()).collect()
    }
}
