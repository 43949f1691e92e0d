//! The fields that the Job controller reads of Jobs and their pods.

use crate::objects::ObjectMeta;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use skep_views::pod::ContainerStatus;
use skep_views::{Condition, ConditionStatus, PodObject, PodPhase, strings, views};

/// Finalizer that keeps a pod until the Job's status has counted it.
pub(super) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// Annotation and label with the completion index of a pod.
pub(super) const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Annotations with the number of earlier failures of the index, and of those that the failure policy ignored.
pub(super) const INDEX_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
pub(super) const INDEX_IGNORED: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

strings! {
    /// The action of a rule of the pod failure policy.
    pub(super) enum RuleAction { Ignore, FailIndex, FailJob }
}

views! {
    pub(super) struct Job: View {
        metadata: ObjectMeta = "metadata",
        spec: Spec = "spec",
        status: JobStatus = "status",
    }

    pub(super) struct Spec {
        parallelism: Option<i64> = "parallelism",
        completions: Option<i64> = "completions",
        completion_mode: String = "completionMode",
        backoff_limit: Option<i64> = "backoffLimit",
        backoff_limit_per_index: Option<i64> = "backoffLimitPerIndex",
        max_failed_indexes: Option<i64> = "maxFailedIndexes",
        active_deadline_seconds: Option<i64> = "activeDeadlineSeconds",
        suspend: bool = "suspend",
        pod_replacement_policy: String = "podReplacementPolicy",
        pod_failure_policy: Option<FailurePolicy> = "podFailurePolicy",
        success_policy: Option<SuccessPolicy> = "successPolicy",
        selector: Value = "selector",
        template: Value = "template",
    }

    pub(super) struct FailurePolicy {
        rules: Box<[FailureRule]> = "rules",
    }

    pub(super) struct FailureRule {
        action: RuleAction = "action",
        on_exit_codes: Option<ExitCodes> = "onExitCodes",
        on_pod_conditions: Box<[Pattern]> = "onPodConditions",
    }

    pub(super) struct ExitCodes {
        container_name: Option<String> = "containerName",
        operator: String = "operator",
        values: Box<[i64]> = "values",
    }

    pub(super) struct Pattern {
        kind: String = "type",
        status: String = "status",
    }

    pub(super) struct SuccessPolicy {
        rules: Box<[SuccessRule]> = "rules",
    }

    pub(super) struct SuccessRule {
        succeeded_indexes: Option<String> = "succeededIndexes",
        succeeded_count: Option<i64> = "succeededCount",
    }

    pub(super) struct JobStatus {
        start_time: Option<Timestamp> = "startTime",
        succeeded: i64 = "succeeded",
        failed: i64 = "failed",
        completed_indexes: String = "completedIndexes",
        failed_indexes: Option<String> = "failedIndexes",
        uncounted_terminated_pods: Uncounted = "uncountedTerminatedPods",
        conditions: Box<[Condition]> = "conditions",
    }

    pub(super) struct Uncounted {
        succeeded: Box<[String]> = "succeeded",
        failed: Box<[String]> = "failed",
    }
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
