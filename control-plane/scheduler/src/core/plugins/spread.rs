//! Topology spread constraints (`PodTopologySpread`).

use super::filter::Rejection;
use crate::core::model::{Pod, Spread};
use crate::core::state::{Cluster, DomainCounts, Matches, NodeCounts, NodeId, Topology};
use serde_json::Value;
use skep_object::selector::Requirement;
use skep_object::well_known::{HOSTNAME, ZONE};
use skep_object::{GroupVersion, LabelSelector};

const MISMATCH: &str = "node(s) didn't match pod topology spread constraints";
const UNLABELLED: &str = "node(s) didn't match pod topology spread constraints (missing required label)";

/// The controllers whose pods spread by default: group, kind and resource.
pub const CONTROLLERS: [(&str, &str, &str); 3] = [
    ("", "ReplicationController", "replicationcontrollers"),
    ("apps", "ReplicaSet", "replicasets"),
    ("apps", "StatefulSet", "statefulsets"),
];

/// Reads a selector that is a map of labels.
pub(crate) fn label_map(selector: Option<&Value>) -> LabelSelector {
    let labels = selector.and_then(Value::as_object).into_iter().flatten();
    let equal = |(key, value): (&String, &Value)| {
        Some(Requirement::In(key.clone(), vec![value.as_str()?.to_owned()]))
    };
    LabelSelector(labels.filter_map(equal).collect())
}

/// The selector of the pods from which a pod spreads by default: those that share its Services and its controller. It matches
/// everything if the pod has neither. `services` are the selectors of those in the namespace; `find` takes a resource of [`CONTROLLERS`]
/// and a name.
pub fn default_selector<'a>(
    pod: &Pod,
    services: impl IntoIterator<Item = &'a LabelSelector>,
    find: impl FnOnce(&str, &str) -> Option<Value>,
) -> LabelSelector {
    let mut requirements: Vec<Requirement> = services
        .into_iter()
        .filter(|selector| selector.matches(&pod.meta.labels))
        .flat_map(|selector| selector.0.iter().cloned())
        .collect();
    let controller = pod.meta.controller().and_then(|owner| {
        let group = GroupVersion::parse(&owner.api_version).group;
        let is_owner = |(of, kind, _): &&(&str, &str, &str)| group == *of && *owner.kind == **kind;
        let (.., resource) = CONTROLLERS.iter().find(is_owner)?;
        let controller = find(resource, &owner.name)?;
        let selector = controller.pointer("/spec/selector");
        if group.is_empty() { Some(label_map(selector)) } else { LabelSelector::from_structure(selector) }
    });
    requirements.extend(controller.into_iter().flat_map(|selector| selector.0));
    LabelSelector(requirements)
}

/// The constraints of pods without their own (upstream's system defaults), by their [`default_selector`].
pub fn default_constraints(selector: LabelSelector) -> Vec<Spread> {
    if selector.is_everything() {
        return Vec::new();
    }
    let loose = |topology_key: &str, max_skew: i64| Spread {
        max_skew,
        topology_key: topology_key.to_owned(),
        hard: false,
        selector: selector.clone(),
        min_domains: None,
        honor_affinity: true,
        honor_taints: false,
    };
    vec![loose(HOSTNAME, 3), loose(ZONE, 5)]
}

/// Whether a constraint counts another pod. An empty selector counts none, although it matches all.
pub fn is_counted(pod: &Pod, constraint: &Spread, other: &Pod) -> bool {
    other.meta.namespace == pod.meta.namespace
        && !other.meta.deleting()
        && !constraint.selector.is_everything()
        && constraint.selector.matches(&other.meta.labels)
}

/// The pods that a constraint counts, group by group.
fn matching<'c>(pod: &Pod, constraint: &Spread, cluster: &'c Cluster) -> Vec<&'c NodeCounts> {
    if constraint.selector.is_everything() {
        return Vec::new();
    }
    let groups = cluster.groups().matching(Some(&pod.meta.namespace), &constraint.selector);
    groups.into_iter().filter(|(group, _)| !group.is_deleting).map(|(_, pods)| pods).collect()
}

/// Whether a constraint counts the pods of a node. The node must have the labels of `required`.
fn is_included(constraint: &Spread, required: &[&Topology], matches: &Matches<'_>, node: NodeId) -> bool {
    is_complete(required, node) && {
        let found = matches.of(node);
        (found.is_selected || !constraint.honor_affinity) && !(found.is_tainted && constraint.honor_taints)
    }
}

fn is_complete(required: &[&Topology], node: NodeId) -> bool {
    required.iter().all(|topology| topology.domain(node).is_some())
}

/// Number of matching pods in each domain of a `DoNotSchedule` constraint.
#[derive(Clone)]
struct Counts<'a> {
    constraint: &'a Spread,
    pods: DomainCounts<'a>,
    /// Whether each domain has a node that is included.
    is_eligible: Vec<bool>,
    /// Whether fewer domains than `minDomains` are eligible.
    lacks_domains: bool,
    /// The two eligible domains with the fewest pods, each after its number of pods. One of them is not that of an updated node.
    fewest: [Option<(i64, usize)>; 2],
    /// 1 if the constraint selects the pod itself.
    own: i64,
}

impl Counts<'_> {
    /// The number of pods in the eligible domain with the fewest, where only `domain` may have been updated.
    fn least(&self, domain: usize) -> i64 {
        let elsewhere =
            self.fewest.iter().flatten().find(|(_, other)| *other != domain).map(|(pods, _)| *pods);
        let here = self.is_eligible[domain].then(|| self.pods.of_domain(domain));
        if self.lacks_domains { 0 } else { elsewhere.into_iter().chain(here).min().unwrap_or(0) }
    }
}

/// The `DoNotSchedule` constraints of a pod, counted by domain.
#[derive(Clone)]
pub struct HardConstraints<'a> {
    pod: &'a Pod,
    /// Nodes that lack the label of any constraint are not counted.
    required: Vec<&'a Topology>,
    counts: Vec<Counts<'a>>,
}

impl<'a> HardConstraints<'a> {
    /// Computes the counts from the groups that match.
    pub fn new(pod: &'a Pod, cluster: &'a Cluster, matches: &Matches<'_>) -> Self {
        let hard = pod.spread.iter().filter(|constraint| constraint.hard);
        let required: Vec<&Topology> = hard.clone().map(|one| cluster.topology(&one.topology_key)).collect();
        let count = |(constraint, topology): (&'a Spread, &&'a Topology)| {
            let is_included = |node: NodeId| is_included(constraint, &required, matches, node);
            let mut pods = DomainCounts::new(topology);
            for group in matching(pod, constraint, cluster) {
                pods.add_all(group, |node| is_included(node).into());
            }
            let (mut is_eligible, mut eligible) = (vec![false; topology.size()], 0);
            let mut fewest: [Option<(i64, usize)>; 2] = [None; 2];
            for (node, domain) in topology.nodes() {
                if is_eligible[domain] || !is_included(node) {
                    continue;
                }
                (is_eligible[domain], eligible) = (true, eligible + 1);
                let here = (pods.of_domain(domain), domain);
                if fewest[0].is_none_or(|first| here < first) {
                    fewest = [Some(here), fewest[0]];
                } else if fewest[1].is_none_or(|second| here < second) {
                    fewest[1] = Some(here);
                }
            }
            let lacks_domains = constraint.min_domains.is_some_and(|least| eligible < least);
            let own = constraint.selector.matches(&pod.meta.labels).into();
            Counts { constraint, pods, is_eligible, lacks_domains, fewest, own }
        };
        let counts = hard.zip(&required).map(count).collect();
        HardConstraints { pod, required, counts }
    }

    /// Updates the counts for a pod that is added to a node (`by` 1) or removed from it (-1).
    pub fn update(&mut self, node: NodeId, other: &Pod, by: i64, matches: &Matches<'_>) {
        for Counts { constraint, pods, .. } in &mut self.counts {
            if is_counted(self.pod, constraint, other)
                && is_included(constraint, &self.required, matches, node)
            {
                pods.add(node, by);
            }
        }
    }

    /// Why a node is not feasible; `None` if it is.
    pub fn rejection(&self, node: NodeId) -> Option<Rejection> {
        self.counts.iter().find_map(|counts| {
            let Some(domain) = counts.pods.topology.domain(node) else {
                return Some(Rejection::unresolvable(UNLABELLED));
            };
            let skew = counts.pods.of_domain(domain) + counts.own - counts.least(domain);
            (skew > counts.constraint.max_skew).then(|| Rejection::resolvable(MISMATCH))
        })
    }
}

/// Scores of 0 to 100 by the `ScheduleAnyway` constraints: more where there are fewer matching pods.
pub fn scores(pod: &Pod, defaults: &[Spread], cluster: &Cluster, nodes: &[NodeId]) -> Vec<i64> {
    let soft = if pod.spread.is_empty() { defaults } else { &pod.spread }.iter().filter(|one| !one.hard);
    let topologies: Vec<&Topology> = soft.clone().map(|one| cluster.topology(&one.topology_key)).collect();
    if topologies.is_empty() {
        return vec![0; nodes.len()];
    }
    // A pod's own constraints ignore nodes without the label; the default constraints do not require it.
    let required = if pod.spread.is_empty() { &[][..] } else { &topologies };
    let matches = Matches::new(pod, cluster);
    let mut raw: Vec<Option<f64>> =
        nodes.iter().map(|node| is_complete(required, *node).then_some(0.0)).collect();
    for (constraint, topology) in soft.zip(&topologies) {
        let scored = nodes.iter().zip(&raw).filter(|(_, score)| score.is_some()).map(|(node, _)| *node);
        let groups = matching(pod, constraint, cluster);
        let (size, counts) = if constraint.topology_key == HOSTNAME {
            (scored.count(), on_nodes(&groups, nodes))
        } else {
            let mut pods = DomainCounts::new(topology);
            for group in groups {
                pods.add_all(group, |node| is_included(constraint, required, &matches, node).into());
            }
            (domains_of(topology, scored), nodes.iter().map(|node| pods.at(*node).unwrap_or(0)).collect())
        };
        let weight = ((size + 2) as f64).ln();
        for ((score, node), count) in raw.iter_mut().zip(nodes).zip(counts) {
            if let Some(score) = score.as_mut().filter(|_| topology.domain(*node).is_some()) {
                *score += count as f64 * weight + (constraint.max_skew - 1) as f64;
            }
        }
    }
    let rounded: Vec<Option<i64>> = raw.into_iter().map(|score| Some(score?.round() as i64)).collect();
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

/// The number of pods of these groups on each node.
fn on_nodes(groups: &[&NodeCounts], nodes: &[NodeId]) -> Vec<i64> {
    let mut by_node = vec![0; nodes.iter().max().map_or(0, |last| last + 1)];
    for group in groups {
        crate::core::work::visit(group.len());
        group.range(..by_node.len()).for_each(|(node, pods)| by_node[*node] += pods);
    }
    nodes.iter().map(|node| by_node[*node]).collect()
}

/// The number of domains that nodes are in. Those without the label count as one more.
fn domains_of(topology: &Topology, nodes: impl Iterator<Item = NodeId>) -> usize {
    let mut is_seen = vec![false; topology.size() + 1];
    let domains = nodes.map(|node| topology.domain(node).unwrap_or(topology.size()));
    domains.filter(|domain| !std::mem::replace(&mut is_seen[*domain], true)).count()
}
