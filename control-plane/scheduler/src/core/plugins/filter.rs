//! Filters that depend on one node and its pods.

use super::limits;
use crate::core::model::{Node, Pod};
use crate::core::state::NodeInfo;
use skep_object::taint::{Taint, find_untolerated};
use skep_object::well_known::UNSCHEDULABLE;

/// The filters, by the plugin of kube-scheduler that decides the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Plugin {
    /// Cordoned nodes.
    NodeUnschedulable,
    /// Taints.
    TaintToleration,
    /// Node selectors and required node affinity.
    NodeAffinity,
    /// Host ports.
    NodePorts,
    /// Resource requests, and the number of pods.
    NodeResourcesFit,
    /// The number of CSI volumes.
    NodeVolumeLimits,
    /// Claims and their volumes, with zones.
    VolumeBinding,
    /// Claims that only one pod can use.
    VolumeRestrictions,
    /// Topology spread constraints.
    PodTopologySpread,
    /// Pod affinity and anti-affinity.
    InterPodAffinity,
    /// Devices.
    DynamicResources,
    /// Features that nodes declare.
    NodeDeclaredFeatures,
}

/// Why a node is not feasible.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rejection {
    /// The plugin that rejects it; `None` if preemption does.
    pub plugin: Option<Plugin>,
    /// Worded as upstream's, since `kubectl describe` shows them.
    pub reasons: Vec<String>,
    /// Whether removing pods from the node cannot help (`UnschedulableAndUnresolvable`).
    pub unresolvable: bool,
}

impl Rejection {
    /// A reason that preemption may resolve.
    pub fn resolvable(reason: impl Into<String>) -> Self {
        Rejection { reasons: vec![reason.into()], ..Rejection::default() }
    }

    /// A reason that preemption cannot resolve.
    pub fn unresolvable(reason: impl Into<String>) -> Self {
        Rejection { unresolvable: true, ..Rejection::resolvable(reason) }
    }

    /// Names the plugin.
    pub fn by(self, plugin: Plugin) -> Self {
        Rejection { plugin: Some(plugin), ..self }
    }
}

/// Runs the filters in upstream's order. The first failure is returned, except that all insufficient resources are listed.
pub fn rejection(pod: &Pod, node: &Node, info: &NodeInfo) -> Option<Rejection> {
    let claims = || pod.claim_states.rejection_reason(node);
    unschedulable(pod, node)
        .map(|why| Rejection::unresolvable(why).by(Plugin::NodeUnschedulable))
        .or_else(|| Some(Rejection::unresolvable(taints(pod, node)?).by(Plugin::TaintToleration)))
        .or_else(|| Some(Rejection::unresolvable(affinity(pod, node)?).by(Plugin::NodeAffinity)))
        .or_else(|| Some(Rejection::resolvable(ports(pod, info)?).by(Plugin::NodePorts)))
        .or_else(|| Some(resources(pod, node, info)?.by(Plugin::NodeResourcesFit)))
        .or_else(|| Some(limits::rejection(pod, info)?.by(Plugin::NodeVolumeLimits)))
        .or_else(|| Some(Rejection::unresolvable(claims()?).by(Plugin::VolumeBinding)))
}

fn unschedulable(pod: &Pod, node: &Node) -> Option<String> {
    if !node.unschedulable {
        return None;
    }
    let taint = Taint { key: UNSCHEDULABLE.into(), effect: "NoSchedule".into(), ..Taint::default() };
    let is_tolerated = pod.tolerations.iter().any(|t| t.tolerates(&taint));
    (!is_tolerated).then(|| "node(s) were unschedulable".into())
}

/// The first `NoSchedule` or `NoExecute` taint that the pod does not tolerate.
pub fn untolerated<'n>(pod: &Pod, node: &'n Node) -> Option<&'n Taint> {
    find_untolerated(&node.taints, &pod.tolerations, &["NoSchedule", "NoExecute"])
}

fn taints(pod: &Pod, node: &Node) -> Option<String> {
    untolerated(pod, node).map(|_| "node(s) had untolerated taint(s)".into())
}

/// Whether the node matches the pod's node selector and required node affinity.
pub fn matches_node_affinity(pod: &Pod, node: &Node) -> bool {
    pod.node_affinity.matches(&node.name, &node.labels)
}

fn affinity(pod: &Pod, node: &Node) -> Option<String> {
    (!matches_node_affinity(pod, node)).then(|| "node(s) didn't match Pod's node affinity/selector".into())
}

fn ports(pod: &Pod, info: &NodeInfo) -> Option<String> {
    let taken = || info.pods.values().flat_map(|p| &p.host_ports);
    let clash = pod.host_ports.iter().any(|want| taken().any(|have| have.conflicts(want)));
    clash.then(|| "node(s) didn't have free ports for the requested pod ports".into())
}

/// Whether the node lacks the feature that the pod needs. Upstream runs this filter after all others.
pub fn features(pod: &Pod, node: &Node) -> Option<Rejection> {
    let is_missing = pod.feature.is_some_and(|feature| !node.features.iter().any(|one| one == feature));
    is_missing.then(|| Rejection::unresolvable("node(s) didn't match Pod's required features"))
}

/// Whether the node takes the pod as far as cordons, taints and node affinity decide.
pub fn is_allowed(pod: &Pod, node: &Node) -> bool {
    unschedulable(pod, node).is_none() && untolerated(pod, node).is_none() && matches_node_affinity(pod, node)
}

fn resources(pod: &Pod, node: &Node, info: &NodeInfo) -> Option<Rejection> {
    let mut out = Rejection::default();
    if i64::try_from(info.pods.len()).unwrap_or(i64::MAX) >= node.allocatable.get("pods") {
        out.reasons.push("Too many pods".to_owned());
    }
    let is_claimed = |name: &str| pod.devices.as_ref().is_some_and(|needs| needs.provides(name));
    for (name, want) in pod.request.iter().filter(|(_, want)| *want > 0) {
        let all = node.allocatable.get(name);
        if all == 0 && is_claimed(name) {
            continue;
        }
        if want > all - info.requested.get(name) {
            out.reasons.push(format!("Insufficient {name}"));
            out.unresolvable |= want > all;
        }
    }
    (!out.reasons.is_empty()).then_some(out)
}
