//! The plan for one CronJob: a pure function of it, its Jobs and the current time.

use super::missed::{missed, until_next};
use super::model::{Concurrency, CronJob, CronStatus, InvalidSchedule, finished_condition};
use jiff::Timestamp;
use serde_json::Value;
use skep_views::JobObject;
use std::collections::HashSet;
use std::time::Duration;

/// The inputs of [`plan`].
pub(super) struct Input<'a> {
    pub(super) cron: &'a CronJob,
    /// Jobs controlled by it.
    pub(super) jobs: &'a [JobObject],
    /// Uids of active Jobs that no longer exist.
    pub(super) missing: &'a HashSet<String>,
    pub(super) now: Timestamp,
}

/// An event: whether it is a warning, its reason and message.
pub(super) type Event = (bool, &'static str, String);

/// The actions, in this order.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// Finished Jobs beyond the history limits: name and uid.
    pub(super) delete_finished: Vec<(String, String)>,
    /// Running Jobs that the next one replaces: name and uid.
    pub(super) replace: Vec<(String, String)>,
    /// The Job to create.
    pub(super) start: Option<Start>,
    /// The new status, without the Job to create.
    pub(super) status: CronStatus,
    pub(super) events: Vec<Event>,
    /// When to reconcile again.
    pub(super) requeue_after: Option<Duration>,
}

/// A Job to create.
#[derive(Debug, PartialEq)]
pub(super) struct Start {
    pub(super) at: Timestamp,
    pub(super) body: Value,
}

/// Computes the plan (`syncCronJob`).
pub(super) fn plan(input: &Input<'_>) -> Plan {
    let spec = &input.cron.spec;
    let mut plan = Plan { status: input.cron.status.clone(), ..Plan::default() };
    for (end, limit) in
        [("Complete", spec.successful_jobs_history_limit), ("Failed", spec.failed_jobs_history_limit)]
    {
        if let Some(limit) = limit {
            delete_finished(input, end, limit, &mut plan);
        }
    }
    update_status(input, &mut plan);
    if input.cron.metadata.deleting() {
        return plan;
    }
    match start(input, &mut plan) {
        Ok(()) => {}
        Err(InvalidSchedule::Zone(name)) => {
            let message = format!("invalid timeZone: {name:?}: unknown time zone {name}");
            plan.events.push((true, "UnknownTimeZone", message));
        }
        Err(InvalidSchedule::Schedule(why)) => {
            let message = format!("unparseable schedule: {:?} : {why}", spec.schedule);
            plan.events.push((true, "UnparseableSchedule", message));
        }
    }
    plan
}

/// Plans the deletion of the oldest finished Jobs above the limit.
fn delete_finished(input: &Input<'_>, end: &str, limit: u32, plan: &mut Plan) {
    let mut ended: Vec<&JobObject> =
        input.jobs.iter().filter(|job| finished_condition(job) == Some(end)).collect();
    ended.sort_by_key(|job| (job.status.start_time.unwrap_or(Timestamp::MAX), job.meta().name.to_string()));
    let surplus = ended.len().saturating_sub(limit as usize);
    let old = ended.into_iter().take(surplus).filter(|job| !job.meta().deleting());
    plan.delete_finished.extend(old.map(|job| (job.meta().name.to_string(), job.meta().uid.to_string())));
}

/// Updates the status for Jobs that finished, disappeared, or were not created by this controller.
fn update_status(input: &Input<'_>, plan: &mut Plan) {
    for job in input.jobs {
        let known = plan.status.has(&job.meta().uid);
        match finished_condition(job) {
            None if known => {}
            None => {
                let message =
                    format!("Saw a job that the controller did not create or forgot: {}", job.meta().name);
                plan.events.push((true, "UnexpectedJob", message));
            }
            Some(end) => {
                if known {
                    plan.status.forget(&job.meta().uid);
                    let message = format!("Saw completed job: {}, condition: {end}", job.meta().name);
                    plan.events.push((false, "SawCompletedJob", message));
                }
                if end == "Complete" {
                    let last = &mut plan.status.last_successful_time;
                    *last = (*last).max(job.status.completion_time);
                }
            }
        }
    }
    let active = plan.status.active.clone();
    for job in active.iter().filter(|job| input.missing.contains(&*job.uid)) {
        let message = format!("Active job went missing: {}", job.name);
        plan.events.push((false, "MissingJob", message));
        plan.status.forget(&job.uid);
    }
}

/// Plans the start of a Job if one is due and allowed.
fn start(input: &Input<'_>, plan: &mut Plan) -> Result<(), InvalidSchedule> {
    let (cron, spec, now) = (input.cron, &input.cron.spec, input.now);
    if let (Some(name), Err(InvalidSchedule::Zone(_))) = (&spec.time_zone, cron.schedule()) {
        return Err(InvalidSchedule::Zone(name.clone()));
    }
    if spec.suspend {
        return Ok(());
    }
    let schedule = cron.schedule()?;
    let found = match missed(&schedule, cron.last_scheduled(now), spec.starting_deadline_seconds, now) {
        Ok(found) => found,
        Err(why) => {
            let message = format!("invalid schedule: {} : {why}", spec.schedule);
            plan.events.push((true, "InvalidSchedule", message));
            return Ok(());
        }
    };
    plan.requeue_after = until_next(&schedule, cron.last_scheduled(now), now);
    let Some(due) = found.latest else { return Ok(()) };
    if found.too_many() {
        let message =
            "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
        plan.events.push((true, "TooManyMissedTimes", message.into()));
    }
    let late = |seconds: i64| due.as_second().saturating_add(seconds) < now.as_second();
    if spec.starting_deadline_seconds.is_some_and(late) {
        let shown = due.strftime("%a, %d %b %Y %H:%M:%S +0000");
        let message = format!("Missed scheduled time to start a job: {shown}");
        plan.events.push((true, "MissSchedule", message));
        return Ok(());
    }
    let name = cron.job_name(due);
    let known = plan.status.active.iter().any(|job| job.name == *name);
    if known || plan.status.last_schedule_time == Some(due) {
        return Ok(());
    }
    if spec.concurrency_policy == Concurrency::Forbid && !plan.status.active.is_empty() {
        let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
        plan.events.push((false, "JobAlreadyActive", message.into()));
        return Ok(());
    }
    if spec.concurrency_policy == Concurrency::Replace {
        let running = plan.status.active.iter();
        plan.replace = running.map(|job| (job.name.to_string(), job.uid.to_string())).collect();
    }
    // The next run is computed as if the start of this one were recorded in the status already.
    let after = CronJob {
        status: CronStatus { last_schedule_time: Some(due), ..CronStatus::default() },
        ..cron.clone()
    };
    plan.requeue_after = until_next(&schedule, after.last_scheduled(now), now);
    plan.start = Some(Start { at: due, body: cron.job(due)? });
    Ok(())
}

#[cfg(test)]
mod tests;
