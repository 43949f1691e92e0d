//! The fields that the controller reads of CronJobs, and the Jobs that it creates.

use crate::objects::{ObjectMeta, controller_reference};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use skep_object::schedule::{Schedule, ScheduleError, time_zone};
use skep_views::{ConditionStatus, JobObject, Reference, WithTree, strings, views};

pub(super) const API_VERSION: &str = "batch/v1";
pub(super) const KIND: &str = "CronJob";
/// Annotation with a Job's scheduled time, in the CronJob's time zone.
const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// If the clock is set back by up to this much, no scheduled time is repeated.
const MAX_SETBACK: SignedDuration = SignedDuration::from_hours(3);

strings! {
    /// What happens if a Job is due while an earlier one runs.
    pub(super) enum Concurrency { Forbid, Replace }
}

views! {
    pub(super) struct CronJob: View {
        metadata: ObjectMeta = "metadata",
        spec: Spec = "spec",
        status: CronStatus = "status",
    }

    pub(super) struct Spec {
        schedule: String = "schedule",
        time_zone: Option<String> = "timeZone",
        starting_deadline_seconds: Option<i64> = "startingDeadlineSeconds",
        concurrency_policy: Concurrency = "concurrencyPolicy",
        suspend: bool = "suspend",
        job_template: JobTemplate = "jobTemplate",
        successful_jobs_history_limit: Option<u32> = "successfulJobsHistoryLimit",
        failed_jobs_history_limit: Option<u32> = "failedJobsHistoryLimit",
    }

    pub(super) struct JobTemplate {
        metadata: TemplateMeta = "metadata",
        spec: Value = "spec",
    }

    pub(super) struct TemplateMeta {
        labels: Option<Value> = "labels",
        annotations: Value = "annotations",
    }

    pub(super) struct CronStatus {
        /// References to running Jobs.
        active: Box<[WithTree<Reference>]> = "active",
        last_schedule_time: Option<Timestamp> = "lastScheduleTime",
        last_successful_time: Option<Timestamp> = "lastSuccessfulTime",
    }
}

impl CronStatus {
    pub(super) fn value(&self) -> Value {
        let mut out = json!({});
        if !self.active.is_empty() {
            out["active"] = json!(self.active);
        }
        for (field, at) in
            [("lastScheduleTime", self.last_schedule_time), ("lastSuccessfulTime", self.last_successful_time)]
        {
            if let Some(at) = at {
                out[field] = crate::objects::time(at);
            }
        }
        out
    }

    pub(super) fn has(&self, uid: &str) -> bool {
        self.active.iter().any(|known| known.uid == uid)
    }

    pub(super) fn forget(&mut self, uid: &str) {
        self.active = self.active.iter().filter(|known| known.uid != uid).cloned().collect();
    }

    pub(super) fn add(&mut self, reference: Value) {
        self.active = self.active.iter().cloned().chain([reference.into()]).collect();
    }
}

/// `Complete` or `Failed`, once the Job has finished.
pub(super) fn finished_condition(job: &JobObject) -> Option<&str> {
    let true_kinds = job.status.conditions.iter().filter(|c| c.status == ConditionStatus::True);
    true_kinds.map(|c| c.kind.as_str()).find(|kind| matches!(*kind, "Complete" | "Failed"))
}

/// Why a schedule cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidSchedule {
    /// Unknown time zone.
    #[error("unknown time zone {0}")]
    Zone(String),
    /// Invalid cron expression.
    #[error(transparent)]
    Schedule(#[from] ScheduleError),
}

impl CronJob {
    fn zone(&self) -> Result<TimeZone, InvalidSchedule> {
        match self.spec.time_zone.as_deref() {
            None => Ok(TimeZone::UTC),
            Some(name) => time_zone(name).ok_or_else(|| InvalidSchedule::Zone(name.to_owned())),
        }
    }

    pub(super) fn schedule(&self) -> Result<Schedule, InvalidSchedule> {
        Ok(Schedule::parse(&self.spec.schedule, &self.zone()?)?)
    }

    /// The start of the search for missed times: the last scheduled time, or the CronJob's creation. If that is far in the future, the clock
    /// was wrong then, and only the last minute is searched.
    pub(super) fn last_scheduled(&self, now: Timestamp) -> Timestamp {
        let last = self.status.last_schedule_time.or(self.metadata.creation_timestamp).unwrap_or_default();
        if last.duration_since(now) <= MAX_SETBACK {
            return last;
        }
        now.saturating_sub(SignedDuration::from_mins(1)).unwrap_or(now)
    }

    /// The name of the Job for a scheduled time; it is deterministic, so that no scheduled time gets two Jobs.
    pub(super) fn job_name(&self, at: Timestamp) -> String {
        format!("{}-{}", self.metadata.name, at.as_second().div_euclid(60))
    }

    /// The Job for a scheduled time.
    pub(super) fn job(&self, at: Timestamp) -> Result<Value, InvalidSchedule> {
        let meta = &self.metadata.meta;
        let template = &self.spec.job_template;
        let mut metadata = json!({
            "name": self.job_name(at),
            "namespace": meta.namespace,
            "annotations": template.metadata.annotations,
            "ownerReferences": [controller_reference(API_VERSION, KIND, &meta.name, &meta.uid)],
        });
        if let Some(labels) = &template.metadata.labels {
            metadata["labels"] = labels.clone();
        }
        metadata["annotations"][SCHEDULED] = local(at, self.zone()?).into();
        let spec = &template.spec;
        Ok(json!({"apiVersion": API_VERSION, "kind": "Job", "metadata": metadata, "spec": spec}))
    }
}

/// An instant in RFC 3339 format with the zone's offset.
fn local(at: Timestamp, zone: TimeZone) -> String {
    let at = at.to_zoned(zone);
    if at.offset().is_zero() {
        at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
    } else {
        at.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
    }
}

/// A reference to a running Job.
pub(super) fn job_reference(meta: &skep_object::Meta, revision: u64) -> Value {
    json!({
        "apiVersion": API_VERSION, "kind": "Job", "name": meta.name, "namespace": meta.namespace,
        "uid": meta.uid, "resourceVersion": revision.to_string(),
    })
}
