//! The owners of pods and their budgets, as other controllers than their own and the scheduler read them.

use crate::{Condition, ConditionStatus, Decoded, Text, TextMap};
use jiff::Timestamp;
use serde_json::Value;

/// A Job with its view.
pub type JobObject = Decoded<Job>;

/// The value of `managedBy` for the built-in controller.
const JOB_CONTROLLER: &str = "kubernetes.io/job-controller";

views! {
    /// Any object that selects pods, such as a ReplicaSet, or a scale subresource.
    pub struct Workload: View {
        spec: WorkloadSpec = "spec",
    }

    /// The spec of a workload.
    pub struct WorkloadSpec {
        replicas: Option<i64> = "replicas",
        /// A map of labels in a ReplicationController, and a label selector in other kinds.
        selector: Value = "selector",
    }

    /// A Job.
    pub struct Job: View {
        spec: JobSpec = "spec",
        status: JobStatus = "status",
    }

    /// The spec of a Job.
    pub struct JobSpec {
        managed_by: Option<Text> = "managedBy",
        ttl_seconds_after_finished: Option<i64> = "ttlSecondsAfterFinished",
    }

    /// The status of a Job.
    pub struct JobStatus {
        conditions: Box<[Condition]> = "conditions",
        start_time: Option<Timestamp> = "startTime",
        completion_time: Option<Timestamp> = "completionTime",
    }

    /// A PodDisruptionBudget.
    pub struct PodDisruptionBudget: View {
        selector: Value = "spec" / "selector",
        status: BudgetStatus = "status",
    }

    /// The status of a PodDisruptionBudget.
    pub struct BudgetStatus {
        disruptions_allowed: i64 = "disruptionsAllowed",
        /// The times of approved evictions, by the names of the pods.
        disrupted_pods: TextMap = "disruptedPods",
    }
}

impl Job {
    /// The condition `Complete` or `Failed`, once the Job has finished.
    pub fn finished(&self) -> Option<&Condition> {
        let find = |kind| Condition::find(&self.status.conditions, kind, ConditionStatus::True);
        find("Complete").or_else(|| find("Failed"))
    }

    /// Whether another controller than the built-in one manages the Job.
    pub fn managed_externally(&self) -> bool {
        self.spec.managed_by.as_ref().is_some_and(|name| name != JOB_CONTROLLER)
    }
}
