//! The plan for a Deployment: a pure function of it, its ReplicaSets and the current time.

use super::model::{Annotations, DESIRED, Deployment, MAX, REVISION, ReplicaSet, without_hash};
use super::revision::{annotations, max_revision, new_set};
use super::rollout::{Scale, is_scaling, new_set_size, rescale, roll};
use super::status::{Event, status};
use jiff::Timestamp;
use serde_json::Value;
use skep_views::{FromTree, Header};
use std::time::Duration;

/// The actions to take, in this order.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// The ReplicaSet to create for the current template.
    pub(super) create: Option<Value>,
    /// Changed annotations and `minReadySeconds` of the new ReplicaSet.
    pub(super) annotate: Option<(String, Annotations, u64)>,
    /// ReplicaSets to scale.
    pub(super) scale: Vec<Scale>,
    /// The `desired-replicas` and `max-replicas` annotations of scaled ReplicaSets.
    pub(super) sizes: (i64, i64),
    /// ReplicaSets beyond the history limit.
    pub(super) delete: Vec<String>,
    /// The Deployment's new revision annotation.
    pub(super) revision: Option<String>,
    /// Its new status.
    pub(super) status: Value,
    /// When the progress deadline passes.
    pub(super) requeue_after: Option<Duration>,
}

/// The ReplicaSet of the current template, and the others, oldest first.
pub(super) fn split_sets<'a>(
    deployment: &Deployment,
    sets: &'a [ReplicaSet],
) -> (Option<&'a ReplicaSet>, Vec<&'a ReplicaSet>) {
    let template = without_hash(&deployment.spec.template);
    let mut sorted: Vec<&ReplicaSet> = sets.iter().collect();
    sorted.sort_by_key(|s| (s.metadata.creation_timestamp, s.name().to_owned()));
    match sorted.iter().position(|s| s.template_without_hash() == template) {
        Some(at) => {
            let new = sorted.remove(at);
            (Some(new), sorted)
        }
        None => (None, sorted),
    }
}

/// Computes the plan. `old_pods_running` says whether pods of old ReplicaSets still run; a Recreate rollout waits for their end.
pub(super) fn plan(
    deployment: &Deployment,
    sets: &[ReplicaSet],
    old_pods_running: bool,
    now: Timestamp,
) -> Plan {
    let (new, old) = split_sets(deployment, sets);
    let all: Vec<&ReplicaSet> = new.into_iter().chain(old.iter().copied()).collect();
    let sizes = (deployment.replicas(), deployment.replicas() + deployment.surge_and_unavailable().0);
    let mut out = Plan { sizes, ..Plan::default() };
    let mut event = Event::None;
    let created;
    if !deployment.metadata.deleting() {
        match new {
            Some(new) => {
                let revision = max_revision(old.iter().copied()) + 1;
                let annotations_update =
                    annotations(deployment, new.metadata.annotations.as_ref(), revision, true);
                let present = || new.metadata.annotations.clone().unwrap_or_default();
                if annotations_update.is_some()
                    || new.spec.min_ready_seconds != deployment.spec.min_ready_seconds
                {
                    let annotations_update = annotations_update.unwrap_or_else(present);
                    out.annotate =
                        Some((new.name().to_owned(), annotations_update, deployment.spec.min_ready_seconds));
                }
                let revision =
                    out.annotate.as_ref().map_or_else(present, |(_, a, _)| a.clone()).remove(REVISION);
                out.revision = revision.filter(|r| deployment.metadata.annotation(REVISION) != Some(r));
            }
            None if may_create(deployment, &old, old_pods_running) => {
                let total = old.iter().map(|s| s.replicas()).sum();
                let collisions = deployment.status.collision_count.unwrap_or(0);
                let revision = max_revision(old.iter().copied()) + 1;
                let set = new_set(deployment, revision, new_set_size(deployment, total, 0), collisions);
                created = Header::from_tree(&set).metadata.name;
                event = Event::Created(&created);
                out.revision = Some(revision.to_string());
                out.create = Some(set);
            }
            None => {}
        }
        out.scale = scaling_steps(deployment, new, &old, &all, old_pods_running);
        // A Recreate rollout finds the pods whose end it waits for by their ReplicaSets.
        let is_paused = deployment.spec.paused && !old_pods_running;
        if is_paused || is_complete(deployment, new, &old) {
            out.delete = sets_to_delete(deployment, &old, &out.scale);
        }
    }
    (out.status, out.requeue_after) = status(deployment, new, &all, event, now);
    out
}

/// Whether a new ReplicaSet may be created: not while paused or scaling, and with Recreate only after the old pods ended.
fn may_create(deployment: &Deployment, old: &[&ReplicaSet], old_pods_running: bool) -> bool {
    let old_done = !old_pods_running && old.iter().all(|s| s.replicas() == 0);
    !deployment.spec.paused && !is_scaling(deployment, old) && (deployment.rolling() || old_done)
}

fn scaling_steps(
    deployment: &Deployment,
    new: Option<&ReplicaSet>,
    old: &[&ReplicaSet],
    all: &[&ReplicaSet],
    old_pods_running: bool,
) -> Vec<Scale> {
    // Recreate never runs pods of two templates at once, not even while it is paused.
    if !deployment.rolling() && old_pods_running && old.iter().all(|s| s.replicas() == 0) {
        return Vec::new();
    }
    if deployment.spec.paused || is_scaling(deployment, all) {
        return rescale(deployment, new, old);
    }
    if !deployment.rolling() {
        let down: Vec<Scale> = old
            .iter()
            .filter(|s| s.replicas() > 0)
            .map(|s| Scale { name: s.name().to_owned(), from: s.replicas(), to: 0 })
            .collect();
        let up = new.filter(|n| down.is_empty() && n.replicas() != deployment.replicas());
        let up =
            up.map(|n| Scale { name: n.name().to_owned(), from: n.replicas(), to: deployment.replicas() });
        return down.into_iter().chain(up).collect();
    }
    new.map(|new| roll(deployment, new, old)).unwrap_or_default()
}

/// Whether only the new ReplicaSet has pods, and all are available.
fn is_complete(deployment: &Deployment, new: Option<&ReplicaSet>, old: &[&ReplicaSet]) -> bool {
    new.is_some_and(|n| {
        let want = deployment.replicas();
        n.status.available_replicas == want
            && n.status.replicas == want
            && old.iter().all(|s| s.status.replicas == 0)
    })
}

/// Old ReplicaSets beyond `revisionHistoryLimit`, without those that have pods or are about to get some.
fn sets_to_delete(deployment: &Deployment, old: &[&ReplicaSet], scale: &[Scale]) -> Vec<String> {
    let Some(limit) = deployment.spec.revision_history_limit.and_then(|l| usize::try_from(l).ok()) else {
        return Vec::new();
    };
    let mut old: Vec<&ReplicaSet> = old.iter().copied().filter(|s| !s.metadata.deleting()).collect();
    old.sort_by_key(|s| s.revision());
    old.truncate(old.len().saturating_sub(limit));
    old.retain(|s| {
        s.replicas() == 0
            && s.status.replicas == 0
            && s.status.observed_generation >= s.metadata.generation
            && scale.iter().all(|step| step.name != s.name())
    });
    old.iter().map(|s| s.name().to_owned()).collect()
}

/// The annotations with the sizes that a ReplicaSet was scaled for.
pub(super) fn size_annotations((desired, max): (i64, i64)) -> Value {
    serde_json::json!({DESIRED: desired.to_string(), MAX: max.to_string()})
}

#[cfg(test)]
mod tests;
