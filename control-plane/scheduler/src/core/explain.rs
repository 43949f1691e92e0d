//! What `kubectl skep why` shows: all filters and scores for a pod on all nodes, and what would make a node feasible.

use super::model::{Node, Pod, Spread};
use super::plugins::filter::{self, ENFORCED_AFFINITY, Plugin, Rejection};
use super::state::{Cluster, NodeInfo};
use super::{Filters, blocked, devices, scores};
use skep_client::placement::{Evaluation, Removed, Score};
use skep_object::taint::Taint;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Number of examples of nodes, of best scores, and of alternative changes.
const SHOWN: usize = 3;

/// Evaluates a pod that the cluster does not count. `own` is its node, or empty. Unless `shows_nodes`, the result has no names, taints,
/// sizes or scores of nodes.
pub fn evaluate(
    pod: &Pod,
    cluster: &Cluster,
    defaults: &[Spread],
    own: &str,
    shows_nodes: bool,
) -> Evaluation {
    let nodes = cluster.node_count();
    let sample = cluster.profile(pod).feasible_nodes_to_find(nodes);
    let mut out = Evaluation { nodes, sample, hides_nodes: !shows_nodes, ..Evaluation::default() };
    if let Some((_, why)) = blocked(pod) {
        return Evaluation { blocked: Some(why.to_owned()), ..out };
    }
    let filters = Filters::new(pod, cluster);
    let (mut feasible, mut rejected) = (Vec::new(), Vec::new());
    for (node, info) in cluster.nodes() {
        let rejections = filters.rejections(node, info);
        if node.name == own {
            out.own_node = rejections.iter().flat_map(|one| &one.reasons).map(ToString::to_string).collect();
        }
        if rejections.is_empty() {
            feasible.push((node, info));
        } else {
            rejected.push(Rejected { node, info, rejections });
        }
    }
    // As the scheduler, which runs no further filter on a node after a rejection.
    if let Some(why) = rejected.iter().find_map(|one| devices::selector_error(one.rejections.first()?)) {
        let why = if shows_nodes { why } else { "a selector of its claims fails for a device" };
        return Evaluation { blocked: Some(why.to_owned()), ..out };
    }
    out.feasible = feasible.len();
    out.removed = removed(&rejected, if shows_nodes { SHOWN } else { 0 });
    if feasible.is_empty() {
        out.changes = changes(pod, cluster, &filters, &rejected, shows_nodes);
    } else if shows_nodes {
        out.scores = best(pod, cluster, defaults, &feasible, own);
    }
    out
}

/// A node that is not feasible.
struct Rejected<'a> {
    node: &'a Node,
    info: &'a NodeInfo,
    /// In the order of the filters.
    rejections: Vec<Rejection>,
}

/// The nodes by their first rejection, in the order of the filters.
fn removed(rejected: &[Rejected<'_>], examples: usize) -> Vec<Removed> {
    let mut by_reason: BTreeMap<(Plugin, String), Removed> = BTreeMap::new();
    for Rejected { node, rejections, .. } in rejected {
        let Some(Rejection { plugin: Some(plugin), reasons, .. }) = rejections.first() else { continue };
        let removed = by_reason.entry((*plugin, reasons.join(", "))).or_default();
        removed.count += 1;
        if removed.examples.len() < examples {
            removed.examples.push(node.name.clone());
        }
    }
    let named = |((plugin, reason), removed)| Removed { plugin: format!("{plugin:?}"), reason, ..removed };
    by_reason.into_iter().map(named).collect()
}

/// The scores of the best nodes and of the pod's own, by the plugins that tell feasible nodes apart.
fn best(
    pod: &Pod,
    cluster: &Cluster,
    defaults: &[Spread],
    feasible: &[(&Node, &NodeInfo)],
    own: &str,
) -> Vec<Score> {
    let mut scores = scores(pod, cluster, defaults, feasible);
    scores.retain(|(_, by_node)| by_node.iter().any(|score| Some(score) != by_node.first()));
    let sum = |at: usize| scores.iter().map(|(_, by_node)| by_node[at]).sum::<i64>();
    let is_own = |at: usize| feasible[at].0.name == own;
    let mut order: Vec<usize> = (0..feasible.len()).collect();
    order.sort_by_cached_key(|at| (Reverse(sum(*at)), !is_own(*at)));
    let shown = order.iter().enumerate().filter(|(place, at)| *place < SHOWN || is_own(**at));
    let score = |(_, at): (usize, &usize)| Score {
        node: feasible[*at].0.name.clone(),
        rank: 1 + order.partition_point(|other| sum(*other) > sum(*at)),
        plugins: scores.iter().map(|(scorer, by_node)| (format!("{scorer:?}"), by_node[*at])).collect(),
    };
    shown.map(score).collect()
}

/// The changes for the nodes that need the fewest. Of nodes with the same reasons, the one that lacks the least stands for all.
fn changes(
    pod: &Pod,
    cluster: &Cluster,
    filters: &Filters<'_>,
    rejected: &[Rejected<'_>],
    shows_nodes: bool,
) -> Vec<String> {
    let mut nearest: BTreeMap<Vec<&str>, (f64, &Rejected<'_>, Vec<Shortage<'_>>)> = BTreeMap::new();
    for one in rejected {
        let with = filters.with_nominated(one.node, one.info);
        let info = with.as_ref().map_or(one.info, |with| &with.1);
        let shortages: Vec<Shortage<'_>> =
            filter::shortages(pod, cluster.profile(pod), one.node, info).collect();
        let share = |(name, free): &Shortage<'_>| *free as f64 / pod.request.get(name) as f64;
        let share = shortages.iter().map(share).fold(1.0, f64::min);
        let reasons: Vec<&str> = one.rejections.iter().flat_map(|r| &r.reasons).map(|r| &**r).collect();
        if nearest.get(&reasons).is_none_or(|(most, ..)| share > *most) {
            nearest.insert(reasons, (share, one, shortages));
        }
    }
    let mut nearest = Vec::from_iter(nearest);
    nearest.sort_by_key(|(reasons, _)| reasons.len());
    let change = |(_, (_, one, shortages)): (_, (f64, &Rejected<'_>, Vec<Shortage<'_>>))| {
        let node = shows_nodes.then_some(one.node);
        let steps = one.rejections.iter().flat_map(|rejection| steps(pod, node, rejection, &shortages));
        let steps = Vec::from_iter(steps).join(", and ");
        node.map_or_else(|| steps.clone(), |node| format!("{steps} (for node {})", node.name))
    };
    nearest.into_iter().take(SHOWN).map(change).collect()
}

/// A resource of which a node has too little, and the free quantity.
type Shortage<'a> = (&'a str, i64);

/// What ends a rejection. Without `node`, the text reveals nothing about the node.
fn steps(pod: &Pod, node: Option<&Node>, rejection: &Rejection, shortages: &[Shortage<'_>]) -> Vec<String> {
    let Some(plugin) = rejection.plugin else { return Vec::new() };
    let says = |text: &str| rejection.reasons.iter().any(|reason| reason == text);
    let step = match plugin {
        Plugin::NodeResourcesFit => {
            let is_full = says(filter::TOO_MANY_PODS).then(|| "remove a pod from the node".to_owned());
            let less = |(name, free): &Shortage<'_>| request_less(name, node.map(|_| *free));
            return is_full.into_iter().chain(shortages.iter().map(less)).collect();
        }
        Plugin::TaintToleration => match node {
            Some(node) => {
                let is_kept_out = |taint: &&Taint| {
                    taint.effect != "PreferNoSchedule" && !pod.tolerations.iter().any(|t| t.tolerates(taint))
                };
                return node.taints.iter().filter(is_kept_out).map(tolerate).collect();
            }
            None => "tolerate the node's taints",
        },
        Plugin::NodeUnschedulable => "uncordon the node",
        Plugin::NodeAffinity if says(ENFORCED_AFFINITY) => {
            "use a scheduler profile whose addedAffinity allows the node"
        }
        Plugin::NodeAffinity => "make nodeSelector and required node affinity match the node",
        Plugin::NodePorts => "use another hostPort",
        Plugin::NodeVolumeLimits if rejection.unresolvable => "run the CSI driver on the node",
        Plugin::NodeVolumeLimits => "use fewer volumes",
        Plugin::VolumeBinding => "provide volumes that the node can use",
        Plugin::VolumeRestrictions => "delete the pod that uses the ReadWriteOncePod claim",
        Plugin::PodTopologySpread if rejection.unresolvable => {
            "give the node the label that topologyKey names"
        }
        Plugin::PodTopologySpread => "raise maxSkew or set whenUnsatisfiable: ScheduleAnyway",
        Plugin::InterPodAffinity if rejection.unresolvable => {
            "run a pod there that the required pod affinity selects"
        }
        Plugin::InterPodAffinity if says(filter::REPELLED) => {
            "use labels that no anti-affinity of other pods selects"
        }
        Plugin::InterPodAffinity => "make the pod anti-affinity preferred instead of required",
        Plugin::DynamicResources => "free or add devices that the claims select",
        Plugin::NodeDeclaredFeatures => "upgrade the node",
    };
    vec![step.to_owned()]
}

fn tolerate(Taint { key, value, effect, .. }: &Taint) -> String {
    format!("tolerate taint {key}{}{value}:{effect}", if value.is_empty() { "" } else { "=" })
}

fn request_less(resource: &str, free: Option<i64>) -> String {
    const MIB: i64 = 1 << 20;
    let name = if resource == "cpu" { "CPU" } else { resource };
    let is_bytes = matches!(resource, "memory" | "ephemeral-storage") || resource.starts_with("hugepages-");
    match free {
        None => format!("request less {name}"),
        Some(..=0) => format!("request no {name}"),
        Some(free) if resource == "cpu" => format!("request at most {free}m {name}"),
        Some(free) if is_bytes && free >= MIB => format!("request at most {}Mi {name}", free / MIB),
        Some(free) => format!("request at most {free} {name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_object::{Meta, Object};

    /// Nodes by name, CPUs and whether they have a taint.
    fn cluster(nodes: &[(&str, &str, bool)]) -> Cluster {
        let mut cluster = Cluster::default();
        for (name, cpu, is_tainted) in nodes {
            let taints = Vec::from_iter(
                is_tainted.then(|| json!({"key": "gpu", "value": "yes", "effect": "NoSchedule"})),
            );
            let tree = json!({"metadata": {"name": name}, "spec": {"taints": taints},
                "status": {"allocatable": {"cpu": cpu, "pods": "9"}}});
            cluster.put_node(Node::read(&Object::from_value(tree, 1, &[]).unwrap()).unwrap());
        }
        cluster
    }

    fn pod(cpu: &str, tolerations: Value) -> Pod {
        let spec =
            json!({"containers": [{"resources": {"requests": {"cpu": cpu}}}], "tolerations": tolerations});
        Pod::from_tree(Meta::default(), &json!({"spec": spec}))
    }

    #[test]
    fn each_change_makes_its_node_feasible() {
        let cluster = cluster(&[
            ("small", "1", false),
            ("medium", "1500m", false),
            ("large", "8", true),
            ("tiny", "1", true),
        ]);
        let waiting = evaluate(&pod("2", Value::Null), &cluster, &[], "", true);
        let removed = waiting.removed.iter().map(|one| (&*one.plugin, one.count, one.examples.join(" ")));
        assert_eq!(
            Vec::from_iter(removed),
            [
                ("TaintToleration", 2, "large tiny".to_owned()),
                ("NodeResourcesFit", 2, "medium small".to_owned())
            ]
        );
        assert_eq!(
            waiting.changes,
            [
                "request at most 1500m CPU (for node medium)",
                "tolerate taint gpu=yes:NoSchedule (for node large)",
                "tolerate taint gpu=yes:NoSchedule, and request at most 1000m CPU (for node tiny)",
            ]
        );
        let tolerant = json!([{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]);
        for (changed, feasible) in
            [(pod("1501m", Value::Null), 0), (pod("1500m", Value::Null), 1), (pod("2", tolerant), 1)]
        {
            assert_eq!(evaluate(&changed, &cluster, &[], "", true).feasible, feasible);
        }
    }

    #[test]
    fn the_best_nodes_and_the_own_one_have_scores() {
        let cluster = cluster(&[
            ("a", "2", false),
            ("b", "10", false),
            ("c", "10", false),
            ("d", "5", false),
            ("e", "4", false),
        ]);
        let scores = evaluate(&pod("1", Value::Null), &cluster, &[], "a", true).scores;
        let scores = scores.iter().map(|score| format!("{} {} {:?}", score.rank, score.node, score.plugins));
        let expected = [(1, "b", 90), (1, "c", 90), (3, "d", 80), (5, "a", 50)];
        let expected =
            expected.map(|(rank, node, score)| format!("{rank} {node} [(\"NodeResourcesFit\", {score})]"));
        assert_eq!(Vec::from_iter(scores), expected);
        assert_eq!(evaluate(&pod("3", Value::Null), &cluster, &[], "a", true).own_node, ["Insufficient cpu"]);
    }

    #[test]
    fn an_evaluation_is_no_longer_for_ten_times_the_nodes() {
        let lines = |count: usize, cpu: &str| {
            let nodes = Vec::from_iter((0..count).map(|n| (format!("n{n}"), format!("{}m", 2000 + n))));
            let nodes = nodes.iter().zip(0..).map(|((name, cpu), n)| (&**name, &**cpu, n % 2 == 0));
            let found = evaluate(&pod(cpu, Value::Null), &cluster(&Vec::from_iter(nodes)), &[], "", true);
            let examples: usize = found.removed.iter().map(|one| one.examples.len()).sum();
            [found.removed.len(), examples, found.changes.len(), found.scores.len()]
        };
        for cpu in ["1", "9"] {
            assert_eq!(lines(500, cpu), lines(50, cpu));
        }
    }

    #[test]
    fn nodes_are_hidden_from_those_who_may_not_list_them() {
        let cluster = cluster(&[("secret-1", "1500m", false), ("secret-2", "8", true)]);
        for cpu in ["1", "2"] {
            let text = json!(evaluate(&pod(cpu, Value::Null), &cluster, &[], "", false)).to_string();
            assert!(
                text.contains("untolerated")
                    && ["secret", "gpu", "1500"].iter().all(|word| !text.contains(word)),
                "{text}"
            );
        }
    }
}
