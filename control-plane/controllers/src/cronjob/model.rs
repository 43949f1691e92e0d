//! The fields that the controller reads of CronJobs, and the Jobs that it creates.

use crate::objects::{ObjectMeta, controller_reference};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_object::schedule::{Schedule, ScheduleError, time_zone};
use skep_views::{ConditionStatus, JobObject};

pub(super) const API_VERSION: &str = "batch/v1";
pub(super) const KIND: &str = "CronJob";
/// Annotation with a Job's scheduled time, in the CronJob's time zone.
const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// If the clock is set back by up to this much, no scheduled time is repeated.
const MAX_SETBACK: SignedDuration = SignedDuration::from_hours(3);

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct CronJob {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: Spec,
    pub(super) status: CronStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    pub(super) schedule: String,
    pub(super) time_zone: Option<String>,
    pub(super) starting_deadline_seconds: Option<i64>,
    pub(super) concurrency_policy: String,
    pub(super) suspend: bool,
    pub(super) job_template: Value,
    pub(super) successful_jobs_history_limit: Option<usize>,
    pub(super) failed_jobs_history_limit: Option<usize>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct CronStatus {
    /// References to running Jobs.
    pub(super) active: Vec<Value>,
    pub(super) last_schedule_time: Option<Timestamp>,
    pub(super) last_successful_time: Option<Timestamp>,
}

impl CronStatus {
    pub(super) fn value(&self) -> Value {
        let mut out = json!({});
        if !self.active.is_empty() {
            out["active"] = self.active.clone().into();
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
        self.active.iter().any(|known| known["uid"] == uid)
    }

    pub(super) fn forget(&mut self, uid: &str) {
        self.active.retain(|known| known["uid"] != uid);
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
        format!("{}-{}", self.metadata.meta.name, at.as_second().div_euclid(60))
    }

    /// The Job for a scheduled time.
    pub(super) fn job(&self, at: Timestamp) -> Result<Value, InvalidSchedule> {
        let meta = &self.metadata.meta;
        let template = &self.spec.job_template;
        let mut metadata = json!({
            "name": self.job_name(at),
            "namespace": meta.namespace,
            "ownerReferences": [controller_reference(API_VERSION, KIND, &meta.name, &meta.uid)],
        });
        if let Some(labels) = template.pointer("/metadata/labels") {
            metadata["labels"] = labels.clone();
        }
        let annotations = template.pointer("/metadata/annotations").filter(|a| a.is_object());
        metadata["annotations"] = annotations.cloned().unwrap_or_else(|| json!({}));
        metadata["annotations"][SCHEDULED] = local(at, self.zone()?).into();
        let spec = template.get("spec").cloned().unwrap_or_default();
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
