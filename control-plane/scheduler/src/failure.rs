//! Records why a pod was not scheduled: in an event, and in its condition `PodScheduled`.

use crate::core::model::Pod;
use crate::{Scheduler, now, reference};
use serde_json::{Value, json};
use skep_client::{Patch, WriteOptions};
use skep_object::{Meta, Object, Status};
use skep_views::collections::PODS;
use skep_views::{ConditionStatus, Text, View, views};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time until the same reason is recorded again.
const REPEAT_AFTER: Duration = Duration::from_secs(10);

views! {
    /// What a pod says about earlier attempts.
    struct Attempted: View {
        node: Text = "spec" / "nodeName",
        status: AttemptStatus = "status",
    }

    struct AttemptStatus {
        nominated: Text = "nominatedNodeName",
        conditions: Box<[Recorded]> = "conditions",
    }

    /// A condition, with its generation, and its time as it was written.
    struct Recorded {
        kind: Text = "type",
        status: ConditionStatus = "status",
        reason: Text = "reason",
        message: String = "message",
        generation: Option<i64> = "observedGeneration",
        since: Option<Text> = "lastTransitionTime",
    }
}

/// The last reason that was recorded for each unschedulable pod, with the generation of the pod. An idle scheduler tries pods after every
/// change that may help them, which can be many times a second.
#[derive(Default)]
pub(crate) struct LastReasons(HashMap<Box<str>, (i64, String, Instant)>);

impl LastReasons {
    /// Whether to record why a pod is unschedulable: at once if something is new, or else after [`REPEAT_AFTER`].
    pub(crate) fn is_due(&mut self, pod: &Meta, why: &str, now: Instant) -> bool {
        let is_known = |(generation, known, at): &(i64, String, Instant)| {
            *generation == pod.generation && known == why && now < *at + REPEAT_AFTER
        };
        if self.0.get(&pod.uid).is_some_and(is_known) {
            return false;
        }
        self.0.insert(pod.uid.clone(), (pod.generation, why.to_owned(), now));
        true
    }

    /// Forgets a pod that waits no more, or whose status has got another reason.
    pub(crate) fn forget(&mut self, uid: &str) {
        self.0.remove(uid);
    }
}

/// What happens to a pod's nomination after a failed attempt.
pub(crate) enum Nomination {
    Keep,
    Clear,
    Set(String),
}

/// A failed attempt to schedule a pod.
pub(crate) struct Failure {
    /// The reason of the condition.
    reason: &'static str,
    message: String,
    nomination: Nomination,
}

impl Failure {
    /// No node is feasible.
    pub(crate) fn unschedulable(message: String, nomination: Nomination) -> Self {
        Failure { reason: "Unschedulable", message, nomination }
    }

    /// The pod could not be bound to its node.
    pub(crate) fn not_bound(why: &Status) -> Self {
        Failure { reason: "SchedulerError", message: why.to_string(), nomination: Nomination::Clear }
    }

    /// What to change in the status of the pod; `None` if it is up to date, or if the pod was bound after all.
    fn change(&self, pod: &Object) -> Option<Value> {
        let Attempted { node, status: old } = Attempted::decode(pod);
        if !node.is_empty() {
            return None;
        }
        let mut status = json!({});
        let written = &*old.nominated;
        match &self.nomination {
            Nomination::Set(node) if node != written => status["nominatedNodeName"] = node.as_str().into(),
            Nomination::Clear if !written.is_empty() => status["nominatedNodeName"] = Value::Null,
            _ => {}
        }
        let old = old.conditions.iter().find(|one| one.kind == "PodScheduled");
        let old = old.filter(|old| old.status == ConditionStatus::False);
        let generation = Some(pod.meta().generation).filter(|generation| *generation > 0);
        let is_same = |old: &Recorded| {
            old.reason == self.reason && old.message == self.message && old.generation == generation
        };
        if !old.is_some_and(is_same) {
            let mut condition = json!({
                "type": "PodScheduled", "status": "False", "reason": self.reason, "message": self.message,
                "lastTransitionTime": old.map_or_else(now, |old| json!(old.since)),
            });
            if let Some(generation) = generation {
                condition["observedGeneration"] = generation.into();
            }
            status["conditions"] = json!([condition]);
        }
        (status != json!({})).then_some(status)
    }
}

impl Scheduler {
    /// Whether a pod whose binding failed still needs a node. That depends on the pod, not on the error: a conflict can mean that it is bound
    /// already, or just that others changed it at the same time, and after a lost answer it may be bound.
    pub(crate) async fn needs_node(&self, pod: &Pod) -> bool {
        let target = PODS.item(&pod.meta.namespace, &pod.meta.name);
        match self.client.get(&target).await {
            Ok(present) => present.meta().uid == pod.meta.uid && Pod::read(&present, None).waits_for_node(),
            Err(status) => !status.is_not_found(),
        }
    }

    /// Records a failure for users, and for autoscalers of the cluster.
    pub(crate) async fn record_failure(self: Arc<Self>, pod: Arc<Pod>, failure: Failure) {
        self.events(&pod).warning(&reference(&pod), "FailedScheduling", failure.message.as_str());
        if let Err(status) = self.write_failure(&pod, &failure).await
            && !status.is_not_found()
        {
            tracing::debug!(pod = pod.meta.key(), %status, "cannot update the status of an unscheduled pod");
        }
    }

    async fn write_failure(&self, pod: &Pod, failure: &Failure) -> Result<(), Status> {
        let target = PODS.item(&pod.meta.namespace, &pod.meta.name);
        let present = self.client.get(&target).await?;
        let Some(status) = failure.change(&present) else { return Ok(()) };
        let patch = Patch::Strategic(json!({"metadata": {"uid": pod.meta.uid}, "status": status}));
        self.client.patch(&target.sub("status"), &patch, &WriteOptions::default()).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_same_reason_is_recorded_every_ten_seconds() {
        let (mut reasons, start) = (LastReasons::default(), Instant::now());
        let mut pod = Meta { uid: "u".into(), generation: 1, ..Meta::default() };
        for (generation, why, seconds, expected) in [
            (1, "a", 0, true),
            (1, "a", 9, false),
            (1, "a", 10, true),
            (1, "b", 11, true),
            (1, "a", 12, true),
            (2, "a", 13, true),
        ] {
            pod.generation = generation;
            let is_due = reasons.is_due(&pod, why, start + Duration::from_secs(seconds));
            assert_eq!(is_due, expected, "{why} after {seconds} seconds");
        }
        reasons.forget("u");
        assert!(reasons.is_due(&pod, "a", start + Duration::from_secs(14)));
    }

    #[test]
    fn a_pod_that_could_not_be_bound_says_why_and_loses_its_nomination() {
        let pod = |spec: Value, status: Value| {
            let tree = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec, "status": status});
            Object::from_value(tree, 1, &[]).unwrap()
        };
        let failure = Failure::not_bound(&Status::unavailable("binding volumes: timed out"));
        let change = failure.change(&pod(json!({}), json!({"nominatedNodeName": "n"}))).unwrap();
        assert_eq!(change.get("nominatedNodeName"), Some(&Value::Null));
        let condition = &change["conditions"][0];
        assert_eq!(
            ["type", "status", "reason", "message"].map(|key| &condition[key]),
            ["PodScheduled", "False", "SchedulerError", "binding volumes: timed out"]
        );
        assert_eq!(failure.change(&pod(json!({}), change)), None, "it is up to date");
        assert_eq!(failure.change(&pod(json!({"nodeName": "n"}), json!({}))), None, "it was bound after all");
    }
}
