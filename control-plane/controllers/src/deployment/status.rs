//! The status and conditions of a Deployment. Pure: no clock or I/O.

use super::model::{Condition, Deployment, DeploymentStatus, ReplicaSet};
use crate::objects;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_views::{FromTree, WithTree};
use std::time::Duration;

/// The creation of the new ReplicaSet in this reconcile.
pub(super) enum Event<'a> {
    /// None was created.
    None,
    /// It was created.
    Created(&'a str),
    /// Creation failed, with the error.
    Failed(&'a str, &'a str),
}

/// Computes the status, and when the progress deadline passes.
pub(super) fn status(
    deployment: &Deployment,
    new: Option<&ReplicaSet>,
    all: &[&ReplicaSet],
    event: Event<'_>,
    now: Timestamp,
) -> (Value, Option<Duration>) {
    let sum = |f: fn(&ReplicaSet) -> i64| all.iter().map(|s| f(s)).sum::<i64>();
    let available = sum(|s| s.status.available_replicas);
    let requested = sum(ReplicaSet::replicas);
    let old = &deployment.status;
    let mut status = json!({
        "observedGeneration": deployment.metadata.generation,
        "terminatingReplicas": sum(|s| s.status.terminating_replicas),
    });
    for (key, number) in [
        ("replicas", sum(|s| s.status.replicas)),
        ("updatedReplicas", new.map_or(0, |n| n.status.replicas)),
        ("readyReplicas", sum(|s| s.status.ready_replicas)),
        ("availableReplicas", available),
        ("unavailableReplicas", (requested - available).max(0)),
    ] {
        if number != 0 {
            status[key] = number.into();
        }
    }
    if let Some(count) = old.collision_count {
        status["collisionCount"] = count.into();
    }
    let mut conditions = Conditions { list: old.conditions.to_vec(), now };
    if available >= deployment.replicas() - deployment.surge_and_unavailable().1 {
        conditions.set(
            "Available",
            "True",
            "MinimumReplicasAvailable",
            "Deployment has minimum availability.",
        );
    } else {
        let message = "Deployment does not have minimum availability.";
        conditions.set("Available", "False", "MinimumReplicasUnavailable", message);
    }
    let requeue_after =
        progress(deployment, new, &DeploymentStatus::from_tree(&status), &mut conditions, event);
    match all.iter().find_map(|s| s.status.conditions.iter().find(|c| c.kind == "ReplicaFailure")) {
        Some(failure) => conditions.set(
            "ReplicaFailure",
            failure.status.as_deref().unwrap_or("True"),
            failure.reason.as_deref().unwrap_or_default(),
            &failure.message,
        ),
        None => conditions.remove("ReplicaFailure"),
    }
    if !conditions.list.is_empty() {
        status["conditions"] = json!(conditions.list);
    }
    (status, requeue_after)
}

/// Updates the `Progressing` condition and returns when its deadline passes.
fn progress(
    deployment: &Deployment,
    new: Option<&ReplicaSet>,
    status: &DeploymentStatus,
    conditions: &mut Conditions,
    event: Event<'_>,
) -> Option<Duration> {
    const PROGRESSING: &str = "Progressing";
    let Some(deadline) = deployment.deadline() else {
        conditions.remove(PROGRESSING);
        return None;
    };
    match event {
        Event::Created(name) => {
            conditions.set(
                PROGRESSING,
                "True",
                "NewReplicaSetCreated",
                &format!("Created new replica set \"{name}\""),
            );
        }
        Event::Failed(name, why) => {
            let message = format!("Failed to create new replica set \"{name}\": {why}");
            conditions.set(PROGRESSING, "False", "ReplicaSetCreateError", &message);
            return None;
        }
        Event::None => {}
    }
    if deployment.spec.paused {
        if conditions.reason(PROGRESSING) != Some("ProgressDeadlineExceeded") {
            conditions.set(PROGRESSING, "Unknown", "DeploymentPaused", "Deployment is paused");
        }
        return None;
    }
    if conditions.reason(PROGRESSING) == Some("DeploymentPaused") {
        conditions.set(PROGRESSING, "Unknown", "DeploymentResumed", "Deployment is resumed");
    }
    if conditions.reason(PROGRESSING).is_none()
        && let Some(new) = new
    {
        conditions.set(
            PROGRESSING,
            "True",
            "FoundNewReplicaSet",
            &format!("Found new replica set \"{}\"", new.name()),
        );
    }
    let (replicas, updated) = (status.replicas, status.updated_replicas);
    if replicas == updated && conditions.reason(PROGRESSING) == Some("NewReplicaSetAvailable") {
        return None;
    }
    let subject = match new {
        Some(new) => format!("ReplicaSet \"{}\"", new.name()),
        None => format!("Deployment \"{}\"", deployment.metadata.name),
    };
    let want = deployment.replicas();
    let old = &deployment.status;
    if updated == want && replicas == want && status.available_replicas == want {
        conditions.set(
            PROGRESSING,
            "True",
            "NewReplicaSetAvailable",
            &format!("{subject} has successfully progressed."),
        );
        return None;
    }
    if updated > old.updated_replicas
        || status.ready_replicas > old.ready_replicas
        || status.available_replicas > old.available_replicas
        || replicas - updated < old.replicas - old.updated_replicas
    {
        conditions.touch(PROGRESSING, "True", "ReplicaSetUpdated", &format!("{subject} is progressing."));
    }
    let updated_at = conditions.updated(PROGRESSING)?;
    let left = deadline - conditions.now.as_second().saturating_sub(updated_at.as_second());
    match conditions.reason(PROGRESSING) {
        Some("NewReplicaSetAvailable" | "ProgressDeadlineExceeded") => None,
        _ if left < 0 => {
            let message = format!("{subject} has timed out progressing.");
            conditions.set(PROGRESSING, "False", "ProgressDeadlineExceeded", &message);
            None
        }
        // One second more, since conditions have a resolution of seconds.
        _ => Some(Duration::from_secs(left.unsigned_abs() + 1)),
    }
}

struct Conditions {
    list: Vec<WithTree<Condition>>,
    now: Timestamp,
}

impl Conditions {
    fn get(&self, kind: &str) -> Option<&WithTree<Condition>> {
        self.list.iter().find(|c| c.kind == kind)
    }

    fn reason(&self, kind: &str) -> Option<&str> {
        self.get(kind)?.reason.as_deref()
    }

    fn updated(&self, kind: &str) -> Option<Timestamp> {
        self.get(kind)?.last_update_time
    }

    fn remove(&mut self, kind: &str) {
        self.list.retain(|c| c.kind != kind);
    }

    /// Sets a condition unless its status and reason are unchanged.
    fn set(&mut self, kind: &str, status: &str, reason: &str, message: &str) {
        if self
            .get(kind)
            .is_some_and(|c| c.status.as_deref() == Some(status) && c.reason.as_deref() == Some(reason))
        {
            return;
        }
        self.touch(kind, status, reason, message);
    }

    /// Sets a condition and its update time; the transition time changes only with the status.
    fn touch(&mut self, kind: &str, status: &str, reason: &str, message: &str) {
        let now = objects::time(self.now);
        let since = self
            .get(kind)
            .filter(|c| c.status.as_deref() == Some(status))
            .map(|c| json!(c.last_transition_time));
        self.remove(kind);
        self.list.push(WithTree::from(json!({
            "type": kind, "status": status, "reason": reason, "message": message,
            "lastUpdateTime": now, "lastTransitionTime": since.unwrap_or_else(|| now.clone()),
        })));
    }
}
