//! Topology spread constraints (`PodTopologySpread`).

use super::filter::{Rejection, matches_node_affinity, untolerated};
use crate::core::model::{Node, Pod, Spread};
use crate::core::state::Cluster;
use serde_json::Value;
use skep_object::selector::Requirement;
use skep_object::well_known::{HOSTNAME, ZONE};
use skep_object::{GroupVersion, LabelSelector};
use std::collections::{BTreeMap, BTreeSet, HashMap};

const MISMATCH: &str = "node(s) didn't match pod topology spread constraints";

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

/// Number of matching pods in each domain of a constraint.
#[derive(Clone)]
struct Counts<'a> {
    constraint: &'a Spread,
    domains: BTreeMap<String, i64>,
    /// How many domains have each number of pods. There may be as many domains as nodes, and each node needs the minimum.
    sizes: BTreeMap<i64, usize>,
}

impl<'a> Counts<'a> {
    fn new(constraint: &'a Spread, domains: BTreeMap<String, i64>) -> Self {
        let mut sizes = BTreeMap::new();
        for number in domains.values() {
            *sizes.entry(*number).or_insert(0) += 1;
        }
        Counts { constraint, domains, sizes }
    }

    fn add(&mut self, domain: &str, by: i64) {
        let old = self.domains.get(domain).copied();
        if let Some(old) = old
            && let Some(domains) = self.sizes.get_mut(&old)
        {
            *domains -= 1;
            if *domains == 0 {
                self.sizes.remove(&old);
            }
        }
        let new = old.unwrap_or(0) + by;
        *self.sizes.entry(new).or_insert(0) += 1;
        self.domains.insert(domain.to_owned(), new);
    }

    /// The number of pods in the domain with the fewest.
    fn least(&self) -> i64 {
        self.sizes.first_key_value().map_or(0, |(number, _)| *number)
    }
}

/// Whether a constraint counts another pod. An empty selector counts none, although it matches all.
pub fn is_counted(pod: &Pod, constraint: &Spread, other: &Pod) -> bool {
    other.meta.namespace == pod.meta.namespace
        && !other.meta.deleting()
        && !constraint.selector.is_everything()
        && constraint.selector.matches(&other.meta.labels)
}

/// Number of matching pods by node.
fn matching<'c>(pod: &Pod, constraint: &Spread, cluster: &'c Cluster) -> HashMap<&'c str, i64> {
    let mut out = HashMap::new();
    for (node, _) in cluster.in_namespace(&pod.meta.namespace).filter(|(_, p)| is_counted(pod, constraint, p))
    {
        *out.entry(node).or_insert(0) += 1;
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
#[derive(Clone)]
pub struct HardConstraints<'a> {
    pod: &'a Pod,
    counts: Vec<Counts<'a>>,
}

impl<'a> HardConstraints<'a> {
    /// Computes the counts.
    pub fn new(pod: &'a Pod, cluster: &Cluster) -> Self {
        let hard: Vec<&Spread> = pod.spread.iter().filter(|c| c.hard).collect();
        // Nodes that lack a topology label of any constraint are not counted.
        let complete = |node: &Node| complete(&hard, node);
        let counts = hard.iter().map(|constraint| {
            let mut domains = BTreeMap::new();
            let pods_by_node = matching(pod, constraint, cluster);
            for (node, _) in cluster.nodes().filter(|(n, _)| complete(n) && included(pod, constraint, n)) {
                if let Some(domain) = node.labels.get(constraint.topology_key.as_str()) {
                    let here = pods_by_node.get(node.name.as_str()).copied().unwrap_or(0);
                    *domains.entry(domain.to_string()).or_insert(0) += here;
                }
            }
            Counts::new(constraint, domains)
        });
        let counts = counts.collect();
        HardConstraints { pod, counts }
    }

    /// Updates the counts for a pod that is added to a node (`by` 1) or removed from it (-1).
    pub fn update(&mut self, node: &Node, other: &Pod, by: i64) {
        if self.counts.is_empty() {
            return;
        }
        let all: Vec<&Spread> = self.counts.iter().map(|c| c.constraint).collect();
        if !complete(&all, node) {
            return;
        }
        for counts in &mut self.counts {
            let constraint = counts.constraint;
            let Some(domain) = node.labels.get(constraint.topology_key.as_str()) else { continue };
            if included(self.pod, constraint, node) && is_counted(self.pod, constraint, other) {
                counts.add(domain, by);
            }
        }
    }

    /// Why a node is not feasible; `None` if it is.
    pub fn rejection(&self, node: &Node) -> Option<Rejection> {
        for counts in &self.counts {
            let Counts { constraint, domains, .. } = counts;
            let Some(domain) = node.labels.get(constraint.topology_key.as_str()) else {
                return Some(Rejection::unresolvable(format!("{MISMATCH} (missing required label)")));
            };
            let few = constraint.min_domains.is_some_and(|min| domains.len() < min);
            let least = if few { 0 } else { counts.least() };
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
pub fn scores(pod: &Pod, defaults: &[Spread], cluster: &Cluster, nodes: &[&Node]) -> Vec<i64> {
    let own: Vec<&Spread> = pod.spread.iter().filter(|c| !c.hard).collect();
    let has_own = !own.is_empty();
    let constraints: Vec<&Spread> = if pod.spread.is_empty() { defaults.iter().collect() } else { own };
    if constraints.is_empty() {
        return vec![0; nodes.len()];
    }
    // A pod's own constraints ignore nodes without the label; the default constraints do not require it.
    let complete = |node: &Node| !has_own || complete(&constraints, node);
    let mut raw = vec![0f64; nodes.len()];
    let (mut counted, mut pods_by_node): (Option<&LabelSelector>, HashMap<&str, i64>) = Default::default();
    for constraint in &constraints {
        let key = constraint.topology_key.as_str();
        // The default constraints count the same pods.
        if counted != Some(&constraint.selector) {
            pods_by_node = matching(pod, constraint, cluster);
            counted = Some(&constraint.selector);
        }
        let mut domains: HashMap<&str, i64> = HashMap::new();
        for (name, count) in &pods_by_node {
            if let Some((node, _)) = cluster.node(name)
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
