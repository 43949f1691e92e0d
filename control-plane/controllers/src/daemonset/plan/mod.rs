//! The plan for a DaemonSet: a pure function of it, its pods, the nodes and the current time.

use super::model::{DaemonSet, Fit, SetStatus, target};
use super::rolling::{self, rolling_update};
use crate::changes::Names;
use jiff::Timestamp;
use skep_views::{Availability, NodeObject, PodObject, PodPhase};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

/// Limit of pods created or deleted per reconcile.
pub(super) const BURST: usize = 250;

/// The inputs of [`plan`].
pub(super) struct Input<'a> {
    pub(super) set: &'a DaemonSet,
    /// All nodes; or some, if all pods have the current template, since only a rollout weighs nodes against each other.
    pub(super) nodes: &'a [NodeObject],
    /// Pods controlled by the DaemonSet: all, or those of the same nodes.
    pub(super) pods: &'a [PodObject],
    /// Hash of the current template.
    pub(super) hash: &'a str,
    pub(super) collisions: i64,
    pub(super) now: Timestamp,
    /// Remaining backoff of a node whose pod failed.
    pub(super) backoff: &'a dyn Fn(&str) -> Option<Duration>,
}

/// The actions to take.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// Nodes that need a pod.
    pub(super) create: Vec<String>,
    /// Pods to delete.
    pub(super) delete: Vec<String>,
    /// Nodes with a failed pod in `delete`.
    pub(super) failed: Vec<String>,
    /// Events: whether it is a warning, the reason and the message.
    pub(super) events: Vec<(bool, &'static str, String)>,
    pub(super) status: SetStatus,
    /// When to reconcile again without any change.
    pub(super) requeue_after: Option<Duration>,
}

impl Plan {
    /// Whether nothing is left to do after this plan, until a pod or a node changes.
    pub(super) fn is_final(&self) -> bool {
        self.requeue_after.is_none() && self.create.len() < BURST && self.delete.len() < BURST
    }

    fn requeue_in(&mut self, after: Duration) {
        self.requeue_after = Some(self.requeue_after.map_or(after, |known| known.min(after)));
    }
}

/// Pods by node; the pod that counts for the status is first.
pub(super) type ByNode<'a> = BTreeMap<&'a str, Vec<&'a PodObject>>;

impl Input<'_> {
    pub(super) fn available(&self, pod: &PodObject) -> bool {
        let least = Duration::from_secs(self.set.spec.min_ready_seconds);
        pod.available(least, self.now) == Availability::Now
    }
}

/// Computes the plan.
pub(super) fn plan(input: &Input<'_>) -> Plan {
    let mut plan = Plan::default();
    let placement = input.set.placement();
    let fits: BTreeMap<&str, Fit> =
        input.nodes.iter().map(|node| (&*node.meta().name, placement.fit(node))).collect();
    let by_node = by_node(input.pods);
    let mut total = SetStatus::default();
    fits.iter().for_each(|(node, fit)| total.add(&node_status(input, *fit, by_node.get(node)), 1));
    plan.status = status(input, total);
    for (node, fit) in &fits {
        match (fit, by_node.get(node)) {
            (Fit::Run, None) => plan.create.push((*node).to_owned()),
            (Fit::Run | Fit::ContinueRunning, pods) => {
                let pods = pods.map(Vec::as_slice).unwrap_or_default();
                manage_node(input, node, *fit, pods, &mut plan);
            }
            (Fit::Exclude, Some(pods)) => plan.delete.extend(not_terminating(pods).map(name)),
            (Fit::Exclude, None) => {}
        }
    }
    // Unbound pods for nodes that no longer exist would stay pending for ever.
    let lost = by_node.iter().filter(|(node, _)| !fits.contains_key(*node)).flat_map(|(_, pods)| pods);
    plan.delete.extend(lost.filter(|p| p.spec.node_name.is_empty()).map(|p| name(p)));
    if plan.create.is_empty() && plan.delete.is_empty() && input.set.rolling() {
        let desired = plan.status.desired_number_scheduled;
        let rolling::Steps { create, delete } = rolling_update(input, &fits, by_node, desired);
        (plan.create, plan.delete) = (create, delete);
    }
    plan.create.truncate(BURST);
    plan.delete.truncate(BURST);
    let least = Duration::from_secs(input.set.spec.min_ready_seconds);
    for pod in input.pods {
        if let Availability::In(left) = pod.available(least, input.now) {
            plan.requeue_in(left);
        }
    }
    plan
}

pub(super) fn name(pod: &PodObject) -> String {
    pod.meta().name.to_string()
}

fn not_terminating<'a>(pods: &'a [&'a PodObject]) -> impl Iterator<Item = &'a PodObject> {
    pods.iter().copied().filter(|pod| !pod.meta().deleting())
}

/// Pods by the node that they are bound to or that their affinity requires: bound pods first, then the oldest.
fn by_node(pods: &[PodObject]) -> ByNode<'_> {
    let mut out = ByNode::new();
    for pod in pods.iter().filter(|pod| !(pod.is_finished() && pod.meta().deleting())) {
        if let Some(node) = target(pod) {
            out.entry(node).or_default().push(pod);
        }
    }
    for pods in out.values_mut() {
        let rank = |p: &&PodObject| (p.spec.node_name.is_empty(), p.metadata.creation_timestamp, name(p));
        pods.sort_by_cached_key(rank);
    }
    out
}

/// Ensures that a node has one daemon pod, or two during a surge.
fn manage_node(input: &Input<'_>, node: &str, fit: Fit, pods: &[&PodObject], plan: &mut Plan) {
    let mut running = Vec::new();
    for pod in not_terminating(pods) {
        let pod_on_node = format!("{}/{} on node {node}", pod.meta().namespace, pod.meta().name);
        match pod.status.phase {
            PodPhase::Failed => {
                if let Some(left) = (input.backoff)(node) {
                    plan.requeue_in(left);
                    continue;
                }
                plan.failed.push(node.to_owned());
                let message = format!("Found failed daemon pod {pod_on_node}, will try to kill it");
                plan.events.push((true, "FailedDaemonPod", message));
                plan.delete.push(name(pod));
            }
            PodPhase::Succeeded => {
                let message = format!("Found succeeded daemon pod {pod_on_node}, will try to delete it");
                plan.events.push((false, "SucceededDaemonPod", message));
                plan.delete.push(name(pod));
            }
            _ => running.push(pod),
        }
    }
    // Of several pods, keep an available one, or else the oldest.
    running.sort_by_key(|pod| !input.available(pod));
    if input.set.max_surge(1) == 0 {
        plan.delete.extend(running.iter().skip(1).map(|p| name(p)));
        return;
    }
    if running.is_empty() {
        if fit == Fit::Run {
            plan.create.push(node.to_owned());
        }
        return;
    }
    // Two pods may run: a new one that is not available yet, and a ready old one.
    let (mut new, mut old) = (None, None);
    for pod in running {
        let updated = pod.meta().labels.get(super::model::HASH_LABEL).is_some_and(|l| **l == *input.hash);
        let slot = if updated { &mut new } else { &mut old };
        match slot {
            None => *slot = Some(pod),
            Some(_) => plan.delete.push(name(pod)),
        }
    }
    if let (Some(new), Some(old)) = (new, old)
        && (!old.is_ready() || input.available(new))
    {
        plan.delete.push(name(old));
    }
}

/// What a node with these pods adds to the status.
fn node_status(input: &Input<'_>, fit: Fit, pods: Option<&Vec<&PodObject>>) -> SetStatus {
    let first = pods.and_then(|pods| pods.first());
    if fit != Fit::Run {
        return SetStatus { number_misscheduled: first.is_some().into(), ..SetStatus::default() };
    }
    let available = first.is_some_and(|pod| input.available(pod));
    SetStatus {
        desired_number_scheduled: 1,
        current_number_scheduled: first.is_some().into(),
        number_ready: first.is_some_and(|pod| pod.is_ready()).into(),
        updated_number_scheduled: first.is_some_and(|pod| input.set.updated(pod, input.hash)).into(),
        number_available: available.into(),
        number_unavailable: (!available).into(),
        ..SetStatus::default()
    }
}

fn status(input: &Input<'_>, total: SetStatus) -> SetStatus {
    SetStatus {
        observed_generation: input.set.metadata.generation,
        collision_count: input.collisions,
        ..total
    }
}

/// The numbers of the status by node, so that a plan for some nodes yields the status for all.
#[derive(Default)]
pub(super) struct Counts {
    total: SetStatus,
    by_node: HashMap<Box<str>, SetStatus>,
}

impl Counts {
    /// Replaces the numbers of the `changed` nodes by those of the input's nodes; returns the status.
    pub(super) fn update(&mut self, changed: &Names, input: &Input<'_>) -> SetStatus {
        for old in changed.iter().filter_map(|node| self.by_node.remove(node)) {
            self.total.add(&old, -1);
        }
        let (placement, pods) = (input.set.placement(), by_node(input.pods));
        for node in input.nodes {
            let name = &node.meta().name;
            let new = node_status(input, placement.fit(node), pods.get(&**name));
            if new != SetStatus::default() {
                self.total.add(&new, 1);
                self.by_node.insert(name.clone(), new);
            }
        }
        status(input, self.total.clone())
    }
}

/// The oldest revisions beyond the limit that no pod uses.
pub(super) fn revisions_to_delete<'a>(
    revisions: impl ExactSizeIterator<Item = (&'a str, &'a str)>,
    limit: usize,
    live: &HashSet<&str>,
) -> Vec<String> {
    let surplus = revisions.len().saturating_sub(limit);
    let idle = revisions.filter(|(_, hash)| !live.contains(hash));
    idle.take(surplus).map(|(name, _)| name.to_owned()).collect()
}

#[cfg(test)]
mod tests;
