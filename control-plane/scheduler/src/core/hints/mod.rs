//! Which changes of nodes, pods and namespaces may make an unschedulable pod schedulable (upstream's queueing hints).
//!
//! The functions are asked for each plugin that rejected the pod on some node. A change matters only if that plugin does so no longer:
//! where it did not before either, another plugin did, and is asked too. `cluster` has the change already.

use super::model::{Node, Pod};
use super::plugins::filter::{Plugin, is_allowed};
use super::plugins::spread::is_counted;
use super::state::{Cluster, NodeInfo};
use std::sync::Arc;

/// Whether a new node (without `old`) or a changed one may help the pod `waiting`.
pub fn node_may_help(
    cluster: &Cluster,
    old: Option<&Node>,
    new: &Node,
    waiting: &Pod,
    plugin: Plugin,
) -> bool {
    let is_relabelled = old.is_none_or(|old| old.labels != new.labels);
    let has_other_resources = old.is_none_or(|old| old.allocatable != new.allocatable);
    match plugin {
        Plugin::NodeUnschedulable | Plugin::TaintToleration | Plugin::NodeAffinity => {
            let profile = cluster.profile(waiting);
            is_allowed(waiting, profile, new) && old.is_none_or(|old| !is_allowed(waiting, profile, old))
        }
        Plugin::NodeResourcesFit => cluster.node(&new.name).is_some_and(|(_, info)| {
            let now = Load { cluster, node: new, info, former: None };
            has_more_room(waiting, now, old.map(|node| Load { node, ..now }))
        }),
        Plugin::NodePorts | Plugin::NodeVolumeLimits => old.is_none(),
        Plugin::VolumeBinding | Plugin::InterPodAffinity => is_relabelled,
        Plugin::VolumeRestrictions => false,
        Plugin::PodTopologySpread => is_relabelled || old.is_none_or(|old| old.taints != new.taints),
        Plugin::DynamicResources => is_relabelled || has_other_resources,
        Plugin::NodeDeclaredFeatures => old.is_none_or(|old| old.features != new.features),
    }
}

/// The only plugins for which [`pod_may_help`] can hold if a pod is new on its node.
pub const HELPED_BY_NEW_PODS: [Plugin; 2] = [Plugin::PodTopologySpread, Plugin::InterPodAffinity];

/// Whether a change of a pod with a node may help the pod `waiting`. Without `old` it is new there, without `new` it has ended or left.
pub fn pod_may_help(
    cluster: &Cluster,
    old: Option<&Pod>,
    new: Option<&Pod>,
    waiting: &Pod,
    plugin: Plugin,
) -> bool {
    let gone = old.filter(|_| new.is_none());
    let is_relabelled = old.map(|pod| &pod.meta.labels) != new.map(|pod| &pod.meta.labels);
    match plugin {
        Plugin::NodeResourcesFit => old.is_some_and(|old| {
            let Some((node, info)) = cluster.node(&old.node) else { return false };
            let now = Load { cluster, node, info, former: None };
            has_more_room(waiting, now, Some(Load { former: Some((old, new)), ..now }))
        }),
        Plugin::NodePorts => gone.is_some_and(|gone| {
            gone.host_ports.iter().any(|port| waiting.host_ports.iter().any(|wanted| wanted.conflicts(port)))
        }),
        // The volume of a pod may turn out to be one that is attached already.
        Plugin::NodeVolumeLimits => {
            old.is_some_and(|old| !old.claims.is_empty() && new.is_none_or(|new| new.volumes != old.volumes))
        }
        Plugin::VolumeRestrictions => gone.is_some_and(|gone| {
            gone.meta.namespace == waiting.meta.namespace
                && gone.claims.iter().any(|claim| waiting.claims.contains(claim))
        }),
        // The constraints are the defaults of its profile, whose selector is not known here.
        Plugin::PodTopologySpread if waiting.spread.is_empty() => {
            let is_deleting = |pod: Option<&Pod>| pod.map(|pod| pod.meta.deleting());
            old.or(new).is_some_and(|pod| pod.meta.namespace == waiting.meta.namespace)
                && (is_relabelled || is_deleting(old) != is_deleting(new))
        }
        Plugin::PodTopologySpread => {
            waiting.spread.iter().filter(|constraint| constraint.hard).any(|constraint| {
                let counts = |pod: Option<&Pod>| pod.is_some_and(|pod| is_counted(waiting, constraint, pod));
                counts(old) != counts(new)
            })
        }
        Plugin::InterPodAffinity => {
            is_relabelled
                && (new.is_some_and(|new| satisfies_affinity(new, waiting))
                    || old.is_some_and(|old| may_exclude(old, waiting)))
        }
        Plugin::NodeUnschedulable
        | Plugin::TaintToleration
        | Plugin::NodeAffinity
        | Plugin::VolumeBinding
        | Plugin::DynamicResources
        | Plugin::NodeDeclaredFeatures => false,
    }
}

/// Whether a new namespace, or one with other labels, may help the pod `waiting`.
pub fn namespace_may_help(namespace: &str, waiting: &Pod, plugin: Plugin) -> bool {
    let is_own = *waiting.meta.namespace == *namespace;
    match plugin {
        // The terms of other pods select it by its own namespace.
        Plugin::InterPodAffinity => {
            let mut terms = waiting.affinity.iter().chain(&waiting.anti_affinity);
            is_own || terms.any(|term| term.by_labels.is_some())
        }
        // A label allows admin access to devices.
        Plugin::DynamicResources => is_own,
        _ => false,
    }
}

/// A node with its pods, now or before one of them changed.
#[derive(Clone, Copy)]
struct Load<'a> {
    cluster: &'a Cluster,
    node: &'a Node,
    info: &'a NodeInfo,
    /// The earlier version of a pod, and the one that `info` has instead.
    former: Option<(&'a Pod, Option<&'a Pod>)>,
}

impl Load<'_> {
    /// Whether a pod gets the resources that it requests. With `preempts`, it can have those of pods with a lower priority. With
    /// `has_devices`, there are devices for the extended resources that the node has none of.
    fn has_room(&self, waiting: &Pod, preempts: bool, has_devices: bool) -> bool {
        let profile = self.cluster.profile(waiting);
        if !is_allowed(waiting, profile, self.node) {
            return false;
        }
        let is_victim = |pod: &Pod| preempts && pod.priority < waiting.priority;
        let victims: Vec<&Arc<Pod>> = self.info.pods.values().filter(|pod| is_victim(pod)).collect();
        // Pods that are nominated to the node count as if they ran there, unless this one has a higher priority.
        let is_first = |pod: &Pod| pod.priority >= waiting.priority && pod.meta.uid != waiting.meta.uid;
        let nominated = self.cluster.nominated(&self.node.name);
        let nominated: Vec<&Arc<Pod>> = nominated.filter(|pod| is_first(pod)).collect();
        let former = self.former.filter(|(old, _)| !is_victim(old));
        let has_left = former.is_some_and(|(_, new)| new.is_none());
        let pods = self.info.pods.len() + nominated.len() + usize::from(has_left) - victims.len();
        let used = |name: &str| {
            let of = |pod: &Pod| pod.request.get(name);
            let sum = |pods: &[&Arc<Pod>]| pods.iter().map(|pod| of(pod)).sum::<i64>();
            let more = former.map_or(0, |(old, new)| of(old) - new.map_or(0, of));
            self.info.requested.get(name) + sum(&nominated) + more - sum(&victims)
        };
        let all = &self.node.allocatable;
        let is_device = |name: &str| {
            has_devices && all.get(name) == 0 && waiting.extended.iter().any(|one| one.resource == name)
        };
        let fits = |(name, wanted): (&str, i64)| {
            wanted <= 0 || wanted <= all.get(name) - used(name) || is_device(name) || profile.ignores(name)
        };
        i64::try_from(pods).is_ok_and(|pods| pods < all.get("pods")) && waiting.request.iter().all(fits)
    }
}

/// Whether a pod gets its resources on a node where it did not get them `before`; new nodes have no such state.
fn has_more_room(waiting: &Pod, now: Load<'_>, before: Option<Load<'_>>) -> bool {
    // What a pod of a lower priority used was free for preemption.
    let is_victim = |(old, _): (&Pod, Option<&Pod>)| old.priority < waiting.priority;
    let may_preempt = waiting.may_preempt
        && now.cluster.has_pods_below(waiting.priority)
        && !before.and_then(|before| before.former).is_some_and(is_victim);
    let has_more = |preempts: bool, has_devices: bool| {
        now.has_room(waiting, preempts, has_devices)
            && before.is_none_or(|before| !before.has_room(waiting, preempts, has_devices))
    };
    let has_more_with =
        |has_devices: bool| has_more(false, has_devices) || (may_preempt && has_more(true, has_devices));
    has_more_with(false) || (!waiting.extended.is_empty() && has_more_with(true))
}

/// Whether `waiting` may need `other` near it. One pod must match all terms.
fn satisfies_affinity(other: &Pod, waiting: &Pod) -> bool {
    !waiting.affinity.is_empty() && waiting.affinity.iter().all(|term| term.may_select(other))
}

/// Whether `other` may keep `waiting` from nodes: by the anti-affinity of one of them, or because a group of pods must stay together, of
/// which only the first may go anywhere.
fn may_exclude(other: &Pod, waiting: &Pod) -> bool {
    waiting.anti_affinity.iter().any(|term| term.may_select(other))
        || other.anti_affinity.iter().any(|term| term.may_select(waiting))
        || satisfies_affinity(other, waiting)
}

#[cfg(test)]
mod tests;
