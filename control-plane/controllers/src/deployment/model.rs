//! The fields that the Deployment controller reads of Deployments and ReplicaSets.

use crate::objects::ObjectMeta;
use crate::replicaset::plan::Spec;
use crate::workload::{Strategy, StrategyType};
use jiff::Timestamp;
use serde_json::Value;
use skep_object::well_known;
use skep_views::{Text, WithTree, views};
use std::collections::BTreeMap;

pub(super) const REVISION: &str = "deployment.kubernetes.io/revision";
pub(super) const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
pub(super) const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
pub(super) const MAX: &str = "deployment.kubernetes.io/max-replicas";
/// Deprecated; holds the revision to return to, or 0 for the one before.
pub(super) const ROLLBACK: &str = "deprecated.deployment.rollback.to";
/// Annotations of a Deployment that are not copied to its ReplicaSets.
pub(super) const NOT_COPIED: &[&str] =
    &[well_known::LAST_APPLIED, REVISION, REVISION_HISTORY, DESIRED, MAX, ROLLBACK];
pub(super) const HASH_LABEL: &str = "pod-template-hash";

pub(super) type Annotations = BTreeMap<String, String>;

views! {
    pub(super) struct Deployment: View {
        metadata: ObjectMeta = "metadata",
        spec: DeploymentSpec = "spec",
        status: WithTree<DeploymentStatus> = "status",
    }

    pub(super) struct DeploymentSpec {
        replicas: Option<i64> = "replicas",
        selector: Value = "selector",
        template: Value = "template",
        strategy: Strategy = "strategy",
        min_ready_seconds: u64 = "minReadySeconds",
        revision_history_limit: Option<i64> = "revisionHistoryLimit",
        paused: bool = "paused",
        progress_deadline_seconds: Option<i64> = "progressDeadlineSeconds",
    }

    pub(super) struct DeploymentStatus {
        replicas: i64 = "replicas",
        updated_replicas: i64 = "updatedReplicas",
        ready_replicas: i64 = "readyReplicas",
        available_replicas: i64 = "availableReplicas",
        collision_count: Option<i64> = "collisionCount",
        conditions: Box<[WithTree<Condition>]> = "conditions",
    }

    /// A condition of a Deployment or ReplicaSet.
    pub(super) struct Condition {
        kind: Text = "type",
        status: Option<Text> = "status",
        reason: Option<Text> = "reason",
        message: Text = "message",
        last_update_time: Option<Timestamp> = "lastUpdateTime",
        last_transition_time: Option<Text> = "lastTransitionTime",
    }

    pub(super) struct ReplicaSet: View {
        metadata: ObjectMeta = "metadata",
        spec: Spec = "spec",
        status: ReplicaSetStatus = "status",
    }

    pub(super) struct ReplicaSetStatus {
        replicas: i64 = "replicas",
        ready_replicas: i64 = "readyReplicas",
        available_replicas: i64 = "availableReplicas",
        terminating_replicas: i64 = "terminatingReplicas",
        observed_generation: i64 = "observedGeneration",
        conditions: Box<[Condition]> = "conditions",
    }
}

impl ReplicaSet {
    pub(super) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(super) fn replicas(&self) -> i64 {
        self.spec.replicas.unwrap_or(1)
    }

    pub(super) fn revision(&self) -> i64 {
        self.metadata.annotation(REVISION).and_then(|r| r.parse().ok()).unwrap_or(0)
    }

    /// The template without the `pod-template-hash` label.
    pub(super) fn template_without_hash(&self) -> Value {
        without_hash(&self.spec.template)
    }
}

/// A template without the `pod-template-hash` label, for comparison.
pub(super) fn without_hash(template: &Value) -> Value {
    let mut out = template.clone();
    if let Some(labels) = out.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove(HASH_LABEL);
    }
    out
}

impl Deployment {
    pub(super) fn replicas(&self) -> i64 {
        self.spec.replicas.unwrap_or(1)
    }

    pub(super) fn rolling(&self) -> bool {
        self.spec.strategy.kind != StrategyType::Recreate
    }

    /// `maxSurge` and `maxUnavailable` as numbers of pods (`ResolveFenceposts`).
    pub(super) fn surge_and_unavailable(&self) -> (i64, i64) {
        if !self.rolling() {
            return (0, 0);
        }
        let update = self.spec.strategy.rolling_update.clone().unwrap_or_default();
        let surge = update.max_surge.map_or(0, |most| most.scaled(self.replicas(), true));
        let unavailable = update.max_unavailable.map_or(0, |most| most.scaled(self.replicas(), false));
        let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
        (surge, unavailable.min(self.replicas()))
    }

    /// The progress deadline, if there is one (`HasProgressDeadline`).
    pub(super) fn deadline(&self) -> Option<i64> {
        self.spec.progress_deadline_seconds.filter(|s| *s != i64::from(i32::MAX))
    }
}
