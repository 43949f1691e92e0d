//! The fields that the Job controller reads of Jobs and their pods.

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::Value;
use skep_object::Meta;
use skep_views::pod::ContainerStatus;
use skep_views::{Condition, ConditionStatus, PodObject, PodPhase};

/// Finalizer that keeps a pod until the Job's status has counted it.
pub(super) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// Annotation and label with the completion index of a pod.
pub(super) const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Annotations with the number of earlier failures of the index, and of those that the failure policy ignored.
pub(super) const INDEX_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
pub(super) const INDEX_IGNORED: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Job {
    pub(super) metadata: Meta,
    pub(super) spec: Spec,
    pub(super) status: JobStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    pub(super) parallelism: Option<i64>,
    pub(super) completions: Option<i64>,
    pub(super) completion_mode: String,
    pub(super) backoff_limit: Option<i64>,
    pub(super) backoff_limit_per_index: Option<i64>,
    pub(super) max_failed_indexes: Option<i64>,
    pub(super) active_deadline_seconds: Option<i64>,
    pub(super) suspend: bool,
    pub(super) pod_replacement_policy: String,
    pub(super) pod_failure_policy: Option<FailurePolicy>,
    pub(super) success_policy: Option<SuccessPolicy>,
    pub(super) selector: Value,
    pub(super) template: Value,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct FailurePolicy {
    pub(super) rules: Vec<FailureRule>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct FailureRule {
    pub(super) action: String,
    pub(super) on_exit_codes: Option<ExitCodes>,
    pub(super) on_pod_conditions: Vec<Pattern>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ExitCodes {
    pub(super) container_name: Option<String>,
    pub(super) operator: String,
    pub(super) values: Vec<i64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Pattern {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) status: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct SuccessPolicy {
    pub(super) rules: Vec<SuccessRule>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SuccessRule {
    pub(super) succeeded_indexes: Option<String>,
    pub(super) succeeded_count: Option<i64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct JobStatus {
    pub(super) start_time: Option<Timestamp>,
    pub(super) succeeded: i64,
    pub(super) failed: i64,
    pub(super) completed_indexes: String,
    pub(super) failed_indexes: Option<String>,
    pub(super) uncounted_terminated_pods: Uncounted,
    pub(super) conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Uncounted {
    pub(super) succeeded: Vec<String>,
    pub(super) failed: Vec<String>,
}

impl Job {
    pub(super) fn indexed(&self) -> bool {
        self.spec.completion_mode == "Indexed"
    }

    /// The condition of this type, if its status is `True`.
    pub(super) fn true_condition(&self, kind: &str) -> Option<&Condition> {
        Condition::find(&self.status.conditions, kind, ConditionStatus::True)
    }

    /// Whether a terminating pod is replaced only after it has ended (`onlyReplaceFailedPods`).
    pub(super) fn only_replace_failed_pods(&self) -> bool {
        self.spec.pod_replacement_policy == "Failed" || self.spec.pod_failure_policy.is_some()
    }

    /// Whether a pod counts as failed. A terminating pod does, unless it is replaced only after it has ended.
    pub(super) fn counts_as_failed(&self, pod: &PodObject) -> bool {
        match pod.status.phase {
            PodPhase::Failed => true,
            PodPhase::Succeeded => false,
            _ => pod.meta().deleting() && !self.only_replace_failed_pods(),
        }
    }
}

pub(super) fn tracked(pod: &PodObject) -> bool {
    pod.meta().finalizers.iter().any(|f| &**f == FINALIZER)
}

/// The completion index of a pod.
pub(super) fn index(pod: &PodObject) -> Option<i64> {
    pod.metadata.annotation(INDEX)?.parse::<i32>().ok().filter(|i| *i >= 0).map(i64::from)
}

/// A count in an annotation; 0 if it is missing or invalid.
pub(super) fn annotation_count(pod: &PodObject, annotation: &str) -> i64 {
    let number = pod.metadata.annotation(annotation).and_then(|text| text.parse::<i32>().ok());
    number.map_or(0, i64::from).max(0)
}

/// When a pod ended: its last container's end, or else the best approximation.
pub(super) fn ended_at(pod: &PodObject) -> Option<Timestamp> {
    let end = |c: &ContainerStatus| c.state.terminated.as_ref().and_then(|t| t.finished_at);
    let ends: Option<Vec<Timestamp>> = pod.status.container_statuses.iter().map(end).collect();
    let unready = pod.condition("Ready", ConditionStatus::False);
    ends.and_then(|ends| ends.into_iter().max())
        .or_else(|| unready.and_then(|c| c.last_transition_time))
        .or_else(|| deletion_requested_at(pod))
        .or(pod.metadata.creation_timestamp)
}

/// When the deletion of a pod was requested. Its `deletionTimestamp` is later by the grace period.
fn deletion_requested_at(pod: &PodObject) -> Option<Timestamp> {
    let deadline: Timestamp = pod.meta().deletion_timestamp.as_ref()?.parse().ok()?;
    let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
    deadline.checked_sub(SignedDuration::from_secs(grace)).ok()
}
