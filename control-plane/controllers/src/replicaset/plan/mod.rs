//! The plan for a ReplicaSet: a pure function of it, the pods of its namespace and the current time.

use jiff::Timestamp;
use serde_json::{Value, json};
use skep_object::Meta;
use skep_object::well_known::DELETION_COST;
use skep_views::{Availability, FromTree, Header, PodObject, PodPhase, views};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

/// Limit of pods created or deleted per reconcile (`BurstReplicas`).
pub(super) const BURST: usize = 500;

views! {
    /// The fields read of `spec`.
    pub(crate) struct Spec {
        replicas: Option<i64> = "replicas",
        min_ready_seconds: u64 = "minReadySeconds",
        selector: Value = "selector",
        template: Value = "template",
    }
}

/// The inputs of [`plan`].
pub(crate) struct Input<'a> {
    pub(crate) meta: &'a Meta,
    pub(crate) spec: &'a Spec,
    /// Pods controlled by the ReplicaSet.
    pub(crate) pods: &'a [PodObject],
    /// Pods of the other ReplicaSets with the same controller. Their nodes matter for the choice of pods to delete.
    pub(crate) related: &'a [PodObject],
    pub(crate) now: Timestamp,
}

/// The actions to take.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Plan {
    /// Number of pods to create.
    pub(crate) create: usize,
    /// Pods to delete.
    pub(crate) delete: Vec<String>,
    /// The counts in `status`.
    pub(crate) counts: Value,
    /// When the next pod becomes available.
    pub(crate) requeue_after: Option<Duration>,
}

/// Computes the plan.
pub(crate) fn plan(input: &Input<'_>) -> Plan {
    let mut plan = Plan::default();
    let terminating = input.pods.iter().filter(|p| p.meta().deleting() && !p.is_finished()).count();
    let active: Vec<&PodObject> = input.pods.iter().filter(|p| p.is_active()).collect();
    let want = usize::try_from(input.spec.replicas.unwrap_or(1)).unwrap_or(0);
    if !input.meta.deleting() {
        plan.create = want.saturating_sub(active.len()).min(BURST);
        let surplus = active.len().saturating_sub(want).min(BURST);
        if surplus > 0 {
            plan.delete = deletion_order(&active, input).into_iter().take(surplus).collect();
        }
    }
    let min_ready = Duration::from_secs(input.spec.min_ready_seconds);
    let labels = Header::from_tree(&input.spec.template).metadata.labels;
    let labelled = |pod: &PodObject| {
        labels.iter().all(|(key, value)| pod.meta().labels.get(key).is_some_and(|own| **own == *value))
    };
    let (mut ready, mut available, mut fully_labeled) = (0u32, 0u32, 0u32);
    for pod in &active {
        fully_labeled += u32::from(labelled(pod));
        ready += u32::from(pod.is_ready());
        match pod.available(min_ready, input.now) {
            Availability::Now => available += 1,
            Availability::In(left) => {
                plan.requeue_after = Some(plan.requeue_after.map_or(left, |t| t.min(left)))
            }
            Availability::No => {}
        }
    }
    plan.counts = json!({
        "replicas": active.len(), "fullyLabeledReplicas": fully_labeled, "readyReplicas": ready,
        "availableReplicas": available, "terminatingReplicas": terminating,
        "observedGeneration": input.meta.generation,
    });
    plan
}

/// Pod names in the order of deletion (`ActivePodsWithRanks`).
fn deletion_order(active: &[&PodObject], input: &Input<'_>) -> Vec<String> {
    let (min_ready, now) = (Duration::from_secs(input.spec.min_ready_seconds), input.now);
    let mut on_node: HashMap<&str, usize> = HashMap::new();
    for pod in active.iter().copied().chain(input.related.iter().filter(|p| p.is_active())) {
        *on_node.entry(pod.spec.node_name.as_str()).or_default() += 1;
    }
    let rank = |pod: &PodObject| {
        let phase = match pod.status.phase {
            PodPhase::Pending => 0,
            PodPhase::Unknown => 1,
            _ => 2,
        };
        let cost: i64 =
            pod.metadata.annotation(DELETION_COST).and_then(|text| text.parse().ok()).unwrap_or(0);
        let neighbors = on_node.get(pod.spec.node_name.as_str()).copied().unwrap_or(0);
        let restarts = pod.status.container_statuses.iter().map(|c| c.restart_count).max().unwrap_or(0);
        let age = if pod.is_ready() {
            let is_available = pod.available(min_ready, now) == Availability::Now;
            (magnitude(pod.ready_since(), now), is_available, Reverse(0), None)
        } else {
            (None, false, Reverse(restarts), magnitude(pod.metadata.creation_timestamp, now))
        };
        let uid = pod.meta().uid.clone();
        ((!pod.spec.node_name.is_empty(), phase, pod.is_ready(), cost), Reverse(neighbors), age, uid)
    };
    let mut pods: Vec<&&PodObject> = active.iter().collect();
    pods.sort_by_cached_key(|p| rank(p));
    pods.into_iter().map(|p| p.meta().name.to_string()).collect()
}

/// The magnitude of the time since then, as a power of two. Between available pods of similar age their random uids decide: otherwise
/// the youngest would always be deleted, and with them the pods of the nodes that were added last.
fn magnitude(since: Option<Timestamp>, now: Timestamp) -> Option<u32> {
    let age = u128::try_from(now.duration_since(since?).as_nanos()).unwrap_or(0);
    Some(age.checked_ilog2().map_or(0, |power| power + 1))
}

/// The pod for a template, with a name generated by the server.
pub(crate) fn pod_from(template: &Value, owner_name: &str, owner: Value) -> Value {
    let mut metadata = json!({"generateName": format!("{owner_name}-"), "ownerReferences": [owner]});
    for key in ["labels", "annotations", "finalizers"] {
        if let Some(value) = template.pointer(&format!("/metadata/{key}")) {
            metadata[key] = value.clone();
        }
    }
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template.get("spec").cloned().unwrap_or_default()})
}

#[cfg(test)]
mod tests;
