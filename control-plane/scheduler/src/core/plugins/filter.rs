//! Filters that depend on one node and its pods.

use crate::core::model::{Node, Pod, Spec};
use crate::core::profile::Profile;
use crate::core::state::{Match, NodeInfo};
use skep_object::taint::{Taint, find_untolerated};
use skep_object::well_known::UNSCHEDULABLE;
use std::borrow::Cow;

/// Worded as upstream's.
pub(crate) const TOO_MANY_PODS: &str = "Too many pods";
pub(crate) const REPELLED: &str = "node(s) didn't satisfy existing pods anti-affinity rules";
pub(crate) const ENFORCED_AFFINITY: &str = "node(s) didn't match scheduler-enforced node affinity";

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

impl Plugin {
    /// All filters, in upstream's order.
    pub const ALL: [Plugin; 12] = [
        Plugin::NodeUnschedulable,
        Plugin::TaintToleration,
        Plugin::NodeAffinity,
        Plugin::NodePorts,
        Plugin::NodeResourcesFit,
        Plugin::NodeVolumeLimits,
        Plugin::VolumeBinding,
        Plugin::VolumeRestrictions,
        Plugin::PodTopologySpread,
        Plugin::InterPodAffinity,
        Plugin::DynamicResources,
        Plugin::NodeDeclaredFeatures,
    ];
}

/// Why a node is not feasible.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rejection {
    /// The plugin that rejects it; `None` if preemption does.
    pub plugin: Option<Plugin>,
    /// Worded as upstream's, since `kubectl describe` shows them.
    pub reasons: Vec<Cow<'static, str>>,
    /// Whether removing pods from the node cannot help (`UnschedulableAndUnresolvable`).
    pub unresolvable: bool,
    /// Whether the reason is that a selector of the pod's claims fails with an error.
    pub selector_failed: bool,
}

impl Rejection {
    /// A reason that preemption may resolve.
    pub fn resolvable(reason: impl Into<Cow<'static, str>>) -> Self {
        Rejection { reasons: vec![reason.into()], ..Rejection::default() }
    }

    /// A reason that preemption cannot resolve.
    pub fn unresolvable(reason: impl Into<Cow<'static, str>>) -> Self {
        Rejection { unresolvable: true, ..Rejection::resolvable(reason) }
    }

    /// Names the plugin.
    pub fn by(self, plugin: Plugin) -> Self {
        Rejection { plugin: Some(plugin), ..self }
    }
}

/// Why cordon, taints or node affinity keep a pod from a node, if `plugin` is the one that decides this.
pub fn mismatch(plugin: Plugin, found: Match, profile: &Profile, node: &Node) -> Option<&'static str> {
    match plugin {
        Plugin::NodeUnschedulable if found.is_cordoned => Some("node(s) were unschedulable"),
        Plugin::TaintToleration if found.is_tainted => Some("node(s) had untolerated taint(s)"),
        Plugin::NodeAffinity if !profile.added_affinity.matches(&node.name, &node.labels) => {
            Some(ENFORCED_AFFINITY)
        }
        Plugin::NodeAffinity if !found.is_selected => {
            Some("node(s) didn't match Pod's node affinity/selector")
        }
        _ => None,
    }
}

/// Whether the node takes the pod as far as cordons, taints and node affinity decide.
pub fn is_allowed(pod: &Pod, profile: &Profile, node: &Node) -> bool {
    let found = Match::new(pod, node);
    profile.filters.iter().all(|plugin| mismatch(*plugin, found, profile, node).is_none())
}

/// Whether the node is unschedulable, and the pod does not tolerate that.
pub fn is_cordoned(pod: &Spec, node: &Node) -> bool {
    node.unschedulable && {
        let taint = Taint { key: UNSCHEDULABLE.into(), effect: "NoSchedule".into(), ..Taint::default() };
        !pod.tolerations.iter().any(|t| t.tolerates(&taint))
    }
}

/// The first `NoSchedule` or `NoExecute` taint that the pod does not tolerate.
pub fn untolerated<'n>(pod: &Spec, node: &'n Node) -> Option<&'n Taint> {
    find_untolerated(&node.taints, &pod.tolerations, &["NoSchedule", "NoExecute"])
}

/// Whether another pod on the node has one of the pod's host ports.
pub fn ports(pod: &Pod, info: &NodeInfo) -> Option<Rejection> {
    let taken = || info.pods.values().flat_map(|p| &p.host_ports);
    let clash = pod.host_ports.iter().any(|want| taken().any(|have| have.conflicts(want)));
    clash.then(|| Rejection::resolvable("node(s) didn't have free ports for the requested pod ports"))
}

/// Whether the node lacks the feature that the pod needs.
pub fn features(pod: &Pod, node: &Node) -> Option<Rejection> {
    let is_missing = pod.feature.is_some_and(|feature| !node.features.iter().any(|one| one == feature));
    is_missing.then(|| Rejection::unresolvable("node(s) didn't match Pod's required features"))
}

/// The resources of which the node has less than the pod requests, with the free quantities.
pub fn shortages<'p>(
    pod: &'p Pod,
    profile: &Profile,
    node: &Node,
    info: &NodeInfo,
) -> impl Iterator<Item = (&'p str, i64)> {
    pod.request.iter().filter_map(move |(name, wanted)| {
        let all = node.allocatable.get(name);
        let free = all.saturating_sub(info.requested.get(name));
        let is_claimed = || all == 0 && pod.devices.as_ref().is_some_and(|needs| needs.provides(name));
        (wanted > free.max(0) && !is_claimed() && !profile.ignores(name)).then_some((name, free))
    })
}

/// Whether the node has too many pods or too few resources; all reasons are listed.
pub fn resources(pod: &Pod, profile: &Profile, node: &Node, info: &NodeInfo) -> Option<Rejection> {
    let mut out = Rejection::default();
    if i64::try_from(info.pods.len()).unwrap_or(i64::MAX) >= node.allocatable.get("pods") {
        out.reasons.push(TOO_MANY_PODS.into());
    }
    for (name, _) in shortages(pod, profile, node, info) {
        // In a full cluster, a decision rejects thousands of nodes for the first two.
        out.reasons.push(match name {
            "cpu" => "Insufficient cpu".into(),
            "memory" => "Insufficient memory".into(),
            _ => format!("Insufficient {name}").into(),
        });
        out.unresolvable |= pod.request.get(name) > node.allocatable.get(name);
    }
    (!out.reasons.is_empty()).then_some(out)
}
