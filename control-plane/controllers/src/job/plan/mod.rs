//! The plan for a Job: a pure function of it, the pods of its namespace and the current time.
//!
//! To count each finished pod once, its uid is first recorded in the status, then its finalizer is removed, then the uid is
//! replaced by a higher count. After an interruption the next reconcile continues from the recorded uids.

use super::failure::{
    self, FailureAction, Failures, fails_index, failure_action, failure_counts, success_message,
};
use super::model::{
    FINALIZER, INDEX, INDEX_FAILURES, INDEX_IGNORED, Job, annotation_count, ended_at, index, tracked,
};
use crate::claim::claim;
use crate::objects::{self, annotate, controlled_by, set_label};
use crate::replicaset::pod_from;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_object::LabelSelector;
use skep_object::indexes::Indexes;
use skep_views::{FromTree, PodDetails, PodObject, PodPhase};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

/// Limit of pods created, deleted or newly recorded as finished per reconcile.
pub(super) const BURST: usize = 500;
/// Reasons of events about failed Jobs.
const FAILURES: [&str; 5] = [
    "PodFailurePolicy",
    "BackoffLimitExceeded",
    "DeadlineExceeded",
    "MaxFailedIndexesExceeded",
    "FailedIndexes",
];
/// Maximum length of a pod's `generateName`.
const PREFIX_MAX: usize = 58;

/// The inputs of [`plan`].
pub(super) struct Input<'a> {
    pub(super) job: &'a Job,
    /// The whole status.
    pub(super) status: &'a Value,
    pub(super) selector: &'a LabelSelector,
    pub(super) pods: &'a [PodObject],
    /// Those of the plan before.
    pub(super) failures: &'a Failures,
    pub(super) now: Timestamp,
}

/// The actions to take, in this order.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// Matching pods without a controller, to adopt.
    pub(super) adopt: Vec<String>,
    /// Pods that no longer match, to release.
    pub(super) release: Vec<String>,
    /// Pods to delete without counting them; their finalizers are removed first.
    pub(super) remove_finalizer_first: Vec<String>,
    /// Pods to delete.
    pub(super) delete: Vec<String>,
    /// Pods to create.
    pub(super) create: Vec<Value>,
    /// The status with newly recorded uids, written before finalizers are removed.
    pub(super) interim_status: Option<Value>,
    /// Finished pods whose finalizers are removed once they are recorded.
    pub(super) untrack: Vec<String>,
    /// The status to write at the end.
    pub(super) status: Value,
    /// Events: whether it is a warning, the reason and the message.
    pub(super) events: Vec<(bool, &'static str, String)>,
    /// When to reconcile again without any change.
    pub(super) requeue_after: Option<Duration>,
    /// To remember for the next plan.
    pub(super) failures: Failures,
}

impl Plan {
    fn requeue_in(&mut self, after: Duration) {
        self.requeue_after = Some(self.requeue_after.map_or(after, |known| known.min(after)));
    }
}

/// How the Job ends.
#[derive(Clone, Debug)]
struct JobResult {
    success: bool,
    /// Whether the status has the interim condition already.
    reported: bool,
    reason: String,
    message: String,
}

impl JobResult {
    fn failure(reason: &str, message: impl Into<String>) -> Self {
        JobResult { success: false, reported: false, reason: reason.into(), message: message.into() }
    }

    fn success(reason: &str, message: impl Into<String>) -> Self {
        JobResult { success: true, ..JobResult::failure(reason, message) }
    }
}

/// The state of the Job's pods.
struct PodState<'a> {
    job: &'a Job,
    now: Timestamp,
    pods: Vec<&'a PodObject>,
    active: Vec<&'a PodObject>,
    terminating: i64,
    ready: i64,
    succeeded: i64,
    failed: i64,
    completed_indexes: Indexes,
    failed_indexes: Indexes,
    /// Failed pods by index. Each is kept until its replacement exists, since that takes over its failure count.
    waiting: BTreeMap<i64, &'a PodObject>,
}

/// Computes the plan.
pub(super) fn plan(input: &Input<'_>) -> Plan {
    let mut plan = Plan { failures: input.failures.clone(), ..Plan::default() };
    let job = input.job;
    let pods = claim_pods(input, &mut plan);
    plan.status = input.status.clone();
    if !plan.adopt.is_empty() {
        // Adopted pods are counted after the update that adds the finalizer is seen.
        return plan;
    }
    let mut state = pod_state(job, pods, input.now);
    plan.failures.update(job, &state.pods);
    let mut status = match input.status {
        Value::Object(_) => input.status.clone(),
        _ => json!({}),
    };
    let mut start = job.status.start_time;
    if start.is_none() && !job.spec.suspend {
        start = Some(input.now);
        status["startTime"] = objects::time(input.now);
    }
    let mut end = end(&state, start, &mut plan);
    if end.is_some() {
        plan.delete = names(&state.active);
        state.terminating += count(&state.active);
        state.ready = 0;
        state.active.clear();
    } else {
        let mut active = count(&state.active);
        if !job.metadata.deleting() {
            active = manage(&mut state, &mut plan);
        }
        let complete = match job.spec.completions {
            Some(wanted) => state.succeeded >= wanted,
            None => state.succeeded > 0,
        };
        if complete && active == 0 {
            end = Some(JobResult::success("CompletionsReached", "Reached expected number of succeeded pods"));
        } else if !job.metadata.deleting() {
            update_suspension(job, &mut status, input.now, &mut plan);
        }
    }
    let active = count(&state.active) + count(&plan.create);
    put(&mut status, "active", active.into());
    status["ready"] = state.ready.into();
    status["terminating"] = state.terminating.into();
    if job.indexed() {
        put(&mut status, "succeeded", state.completed_indexes.total().into());
        put(&mut status, "completedIndexes", state.completed_indexes.to_string().into());
        if job.spec.backoff_limit_per_index.is_some() {
            status["failedIndexes"] = state.failed_indexes.to_string().into();
        }
    }
    count_finished(input, &state, end.as_ref(), status, &mut plan);
    plan
}

fn count<T>(list: &[T]) -> i64 {
    i64::try_from(list.len()).unwrap_or(i64::MAX)
}

fn names(pods: &[&PodObject]) -> Vec<String> {
    pods.iter().map(|p| p.meta().name.to_string()).collect()
}

/// Sets a field, or removes it if the value is zero or empty.
fn put(status: &mut Value, field: &str, value: Value) {
    if value == 0 || value == "" {
        if let Some(map) = status.as_object_mut() {
            map.remove(field);
        }
    } else {
        status[field] = value;
    }
}

/// The pods of the Job by index; plans adoptions and releases.
fn claim_pods<'a>(input: &Input<'a>, plan: &mut Plan) -> Vec<&'a PodObject> {
    let owner = &input.job.metadata;
    let pods = input.pods.iter().filter(|pod| pod.is_active() || controlled_by(pod.meta(), &owner.uid));
    let mut claims = claim(owner, pods, |pod| pod.meta(), |pod| input.selector.matches(&pod.labels));
    (plan.adopt, plan.release) = (names(&claims.adopt), names(&claims.release));
    claims.owned.sort_by_key(|pod| index(pod));
    claims.owned
}

fn pod_state<'a>(job: &'a Job, pods: Vec<&'a PodObject>, now: Timestamp) -> PodState<'a> {
    let limit = job.spec.completions.unwrap_or(0);
    let uncounted = &job.status.uncounted_terminated_pods;
    let open = |pod: &PodObject, list: &[String]| {
        tracked(pod) && has_valid_index(job, pod) && !list.iter().any(|uid| **uid == *pod.meta().uid)
    };
    let active: Vec<&PodObject> = pods.iter().copied().filter(|p| p.is_active()).collect();
    let number =
        |meets: &dyn Fn(&PodObject) -> bool| count(&pods.iter().filter(|p| meets(p)).collect::<Vec<_>>());
    let succeeded = number(&|p| p.status.phase == PodPhase::Succeeded && open(p, &uncounted.succeeded));
    let failed = number(&|p| {
        job.counts_as_failed(p)
            && open(p, &uncounted.failed)
            && failure_action(job, p) != FailureAction::Ignore
    });
    let mut state = PodState {
        job,
        now,
        terminating: number(&|p| p.meta().deleting() && !p.is_finished()),
        ready: count(&active.iter().filter(|p| p.is_ready()).collect::<Vec<_>>()),
        succeeded: job.status.succeeded + succeeded + count(&uncounted.succeeded),
        failed: job.status.failed + failed + count(&uncounted.failed),
        completed_indexes: Indexes::parse(&job.status.completed_indexes, limit),
        failed_indexes: Indexes::parse(job.status.failed_indexes.as_deref().unwrap_or_default(), limit),
        waiting: BTreeMap::new(),
        pods,
        active,
    };
    if job.indexed() {
        indexes(&mut state);
    }
    state
}

/// Whether the pod has a valid index, if the Job is indexed.
fn has_valid_index(job: &Job, pod: &PodObject) -> bool {
    !job.indexed() || index(pod).is_some_and(|i| i < job.spec.completions.unwrap_or(0))
}

fn indexes(state: &mut PodState<'_>) {
    let job = state.job;
    let of = |meets: &dyn Fn(&PodObject) -> bool| {
        let pods = state.pods.iter().filter(|p| tracked(p) && has_valid_index(job, p) && meets(p));
        pods.filter_map(|p| Some((index(p)?, *p))).collect::<Vec<_>>()
    };
    let (succeeded, failed) =
        (of(&|p| p.status.phase == PodPhase::Succeeded), of(&|p| job.counts_as_failed(p)));
    for (index, _) in succeeded {
        state.completed_indexes.insert(index);
    }
    state.succeeded = state.completed_indexes.total();
    if job.spec.backoff_limit_per_index.is_none() {
        return;
    }
    for (index, pod) in &failed {
        if !state.completed_indexes.has(*index) && fails_index(job, pod) {
            state.failed_indexes.insert(*index);
        }
    }
    let running: HashSet<i64> = state.active.iter().filter_map(|p| index(p)).collect();
    for (index, pod) in failed {
        if state.completed_indexes.has(index) || state.failed_indexes.has(index) || running.contains(&index) {
            continue;
        }
        let rank = |p: &PodObject| {
            (annotation_count(p, INDEX_FAILURES) + annotation_count(p, INDEX_IGNORED), ended_at(p))
        };
        let later = state.waiting.get(&index).is_none_or(|known| rank(known) <= rank(pod));
        if later {
            state.waiting.insert(index, pod);
        }
    }
}

/// Whether the Job ends for another reason than completion.
fn end(state: &PodState<'_>, start: Option<Timestamp>, plan: &mut Plan) -> Option<JobResult> {
    let (job, spec) = (state.job, &state.job.spec);
    for (kind, success) in [("SuccessCriteriaMet", true), ("FailureTarget", false)] {
        if let Some(known) = job.true_condition(kind) {
            let (reason, message) = (known.reason.to_string(), known.message.to_string());
            return Some(JobResult { success, reported: true, reason, message });
        }
    }
    let failed_pods = state.pods.iter().filter(|p| job.counts_as_failed(p));
    let message = failed_pods.filter_map(|p| match failure_action(job, p) {
        FailureAction::FailJob(message) => Some(message),
        _ => None,
    });
    if let Some(message) = message.take(1).next() {
        return Some(JobResult::failure("PodFailurePolicy", message));
    }
    let limit = spec.backoff_limit.unwrap_or(6);
    if state.failed > limit || restarted_too_often(state, limit) {
        let message = "Job has reached the specified backoff limit";
        return Some(JobResult::failure("BackoffLimitExceeded", message));
    }
    if let (Some(seconds), Some(start), false) = (spec.active_deadline_seconds, start, spec.suspend) {
        let left = seconds.saturating_sub(state.now.as_second() - start.as_second());
        match u64::try_from(left) {
            Ok(left) if left > 0 => plan.requeue_in(Duration::from_secs(left)),
            _ => {
                let message = "Job was active longer than specified deadline";
                return Some(JobResult::failure("DeadlineExceeded", message));
            }
        }
    }
    let completions = spec.completions.unwrap_or(0);
    if spec.max_failed_indexes.is_some_and(|most| state.failed_indexes.total() > most) {
        let message = "Job has exceeded the specified maximal number of failed indexes";
        return Some(JobResult::failure("MaxFailedIndexesExceeded", message));
    }
    if state.failed_indexes.total() > 0
        && state.failed_indexes.total() + state.completed_indexes.total() >= completions
    {
        return Some(JobResult::failure("FailedIndexes", "Job has failed indexes"));
    }
    let policy = spec.success_policy.as_ref().filter(|_| job.indexed())?;
    Some(JobResult::success("SuccessPolicy", success_message(policy, completions, &state.completed_indexes)?))
}

/// Whether in-place restarts reach the backoff limit (`restartPolicy: OnFailure`).
fn restarted_too_often(state: &PodState<'_>, limit: i64) -> bool {
    if PodDetails::from_tree(&state.job.spec.template).spec.restart_policy != "OnFailure" {
        return false;
    }
    let running =
        state.pods.iter().filter(|p| matches!(p.status.phase, PodPhase::Running | PodPhase::Pending));
    let containers =
        running.flat_map(|p| p.status.init_container_statuses.iter().chain(&p.status.container_statuses));
    let restarts: i64 = containers.map(|c| c.restart_count).sum();
    restarts > 0 && restarts >= limit
}

/// Plans deletions or creations, and returns the resulting number of active pods.
fn manage(state: &mut PodState<'_>, plan: &mut Plan) -> i64 {
    let (job, spec) = (state.job, &state.job.spec);
    let active = count(&state.active);
    let parallelism = spec.parallelism.unwrap_or(1);
    let want = match spec.completions {
        _ if spec.suspend => 0,
        Some(completions) => (completions - state.succeeded).min(parallelism).max(0),
        None if state.succeeded > 0 => active,
        None => parallelism,
    };
    let surplus = pods_to_delete(state, usize::try_from(active - want).unwrap_or(0));
    if !surplus.is_empty() {
        let gone: HashSet<&str> = surplus.iter().map(|p| &*p.meta().uid).collect();
        plan.delete = names(&surplus);
        plan.remove_finalizer_first =
            names(&surplus.iter().copied().filter(|p| tracked(p)).collect::<Vec<_>>());
        state.terminating += count(&surplus);
        state.ready -= count(&surplus.iter().filter(|p| p.is_ready()).collect::<Vec<_>>());
        state.active.retain(|p| !gone.contains(&*p.meta().uid));
        return count(&state.active);
    }
    let leaving = if job.only_replace_failed_pods() { state.terminating } else { 0 };
    let missing = usize::try_from(want - leaving - active).unwrap_or(0).min(BURST);
    if missing > 0 {
        plan.create = missing_pods(state, missing, plan);
    }
    active + count(&plan.create)
}

/// Selects at least `at_least` pods to delete, always including those with an invalid or duplicate index.
fn pods_to_delete<'a>(state: &PodState<'a>, at_least: usize) -> Vec<&'a PodObject> {
    let rank = |pod: &PodObject| {
        (
            (!pod.spec.node_name.is_empty(), pod.status.phase != PodPhase::Pending, pod.is_ready()),
            Reverse(pod.ready_since()),
            Reverse(pod.metadata.creation_timestamp),
            pod.meta().uid.clone(),
        )
    };
    let mut pods = state.active.clone();
    pods.sort_by_cached_key(|p| rank(p));
    let (mut gone, mut left) = (Vec::new(), Vec::new());
    let mut kept = HashSet::new();
    for pod in pods.into_iter().rev() {
        // The order is reversed, so that the best pod of each index is kept.
        let stays = !state.job.indexed() || (has_valid_index(state.job, pod) && kept.insert(index(pod)));
        if stays { left.push(pod) } else { gone.push(pod) }
    }
    let more = at_least.saturating_sub(gone.len());
    gone.extend(left.into_iter().rev().take(more));
    gone.truncate(BURST);
    gone
}

/// The pods to create, unless they have to wait for a backoff.
fn missing_pods(state: &PodState<'_>, missing: usize, plan: &mut Plan) -> Vec<Value> {
    let job = state.job;
    let per_index = job.spec.backoff_limit_per_index.is_some();
    let wait = if per_index { Duration::ZERO } else { plan.failures.backoff(state.now) };
    if !wait.is_zero() {
        plan.requeue_in(wait);
        return Vec::new();
    }
    if !job.indexed() {
        return vec![pod(job, None); missing];
    }
    let mut taken = state.completed_indexes.clone();
    taken.extend(&state.failed_indexes);
    let wait_for_terminating = job.only_replace_failed_pods();
    for pod in &state.pods {
        if pod.is_active() || (wait_for_terminating && pod.meta().deleting() && !pod.is_finished()) {
            index(pod).into_iter().for_each(|i| taken.insert(i));
        }
    }
    let free = taken.missing(missing, job.spec.completions.unwrap_or(0));
    let waits =
        |i: &i64| state.waiting.get(i).map_or(Duration::ZERO, |p| failure::index_backoff(p, state.now));
    let (now, later): (Vec<i64>, Vec<i64>) = free.into_iter().partition(|i| waits(i).is_zero());
    if let Some(wait) = later.iter().map(waits).min() {
        plan.requeue_in(wait);
    }
    let before = |i: &i64| per_index.then(|| failure_counts(job, state.waiting.get(i).copied()));
    now.iter().map(|i| pod(job, Some((*i, before(i))))).collect()
}

/// A pod of the Job, optionally for an index with its failure counts.
fn pod(job: &Job, index: Option<(i64, Option<(i64, i64)>)>) -> Value {
    let meta = &job.metadata;
    let owner = objects::controller_reference(super::API_VERSION, super::KIND, &meta.name, &meta.uid);
    let mut pod = pod_from(&job.spec.template, &meta.name, owner);
    let tracked = pod["metadata"]["finalizers"].as_array().cloned().unwrap_or_default();
    let others = tracked.into_iter().filter(|f| f != FINALIZER);
    pod["metadata"]["finalizers"] = others.chain([FINALIZER.into()]).collect();
    let Some((index, failures)) = index else { return pod };
    let suffix = format!("-{index}-");
    let prefix: String = meta.name.chars().take(PREFIX_MAX.saturating_sub(suffix.len())).collect();
    pod["metadata"]["generateName"] = format!("{prefix}{suffix}").into();
    annotate(&mut pod, INDEX, index.to_string());
    set_label(&mut pod, INDEX, index.to_string());
    if let Some((failed, ignored)) = failures {
        annotate(&mut pod, INDEX_FAILURES, failed.to_string());
        if ignored > 0 {
            annotate(&mut pod, INDEX_IGNORED, ignored.to_string());
        }
    }
    pod["spec"]["hostname"] = format!("{}-{index}", meta.name).into();
    for list in ["initContainers", "containers"] {
        let containers = pod["spec"].get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let mut env = container["env"].as_array().cloned().unwrap_or_default();
            if env.iter().all(|v| v["name"] != "JOB_COMPLETION_INDEX") {
                let path = format!("metadata.labels['{INDEX}']");
                let source = json!({"fieldRef": {"apiVersion": "v1", "fieldPath": path}});
                env.push(json!({"name": "JOB_COMPLETION_INDEX", "valueFrom": source}));
                container["env"] = env.into();
            }
        }
    }
    pod
}

/// Updates the condition `Suspended`; the start time is reset with it.
fn update_suspension(job: &Job, status: &mut Value, now: Timestamp, plan: &mut Plan) {
    let was = job.true_condition("Suspended").is_some();
    let (event, value, reason) = if job.spec.suspend {
        ("Suspended", "True", "JobSuspended")
    } else {
        ("Resumed", "False", "JobResumed")
    };
    if was == job.spec.suspend {
        return;
    }
    let message = if job.spec.suspend { "Job suspended" } else { "Job resumed" };
    set_condition(status, "Suspended", value, reason, message, now);
    plan.events.push((false, event, message.into()));
    if job.spec.suspend {
        if let Some(map) = status.as_object_mut() {
            map.remove("startTime");
        }
    } else {
        status["startTime"] = objects::time(now);
    }
}

fn set_condition(status: &mut Value, kind: &str, value: &str, reason: &str, message: &str, now: Timestamp) {
    let mut list = status["conditions"].as_array().cloned().unwrap_or_default();
    list.retain(|c| c["type"] != kind);
    list.push(json!({
        "type": kind, "status": value, "reason": reason, "message": message,
        "lastProbeTime": objects::time(now), "lastTransitionTime": objects::time(now),
    }));
    status["conditions"] = list.into();
}

/// Plans how finished pods are counted.
fn count_finished(
    input: &Input<'_>,
    state: &PodState<'_>,
    end: Option<&JobResult>,
    mut status: Value,
    plan: &mut Plan,
) {
    let job = input.job;
    let tracked_uids: HashSet<&str> =
        state.pods.iter().filter(|p| tracked(p)).map(|p| &*p.meta().uid).collect();
    let known = &job.status.uncounted_terminated_pods;
    let mut lists = [known.succeeded.to_vec(), known.failed.to_vec()];
    count_untracked(&mut status, &mut lists, job, |uid| !tracked_uids.contains(uid));
    let (mut counted, mut capped) = (0, false);
    let mut untracked = HashSet::new();
    for pod in state.pods.iter().filter(|p| tracked(p)) {
        let (uid, succeeded, failed) =
            (&*pod.meta().uid, pod.status.phase == PodPhase::Succeeded, job.counts_as_failed(pod));
        let waits = index(pod).and_then(|i| state.waiting.get(&i)).is_some_and(|p| &*p.meta().uid == uid);
        if !(job.metadata.deleting() || end.is_some() || succeeded || (failed && !waits)) {
            continue;
        }
        if counted >= BURST {
            capped = true;
            break;
        }
        plan.untrack.push(pod.meta().name.to_string());
        untracked.insert(uid);
        let has = |list: &[String]| list.iter().any(|known| known == uid);
        if succeeded && !has(&lists[1]) {
            if !job.indexed() && !has(&lists[0]) {
                lists[0].push(uid.to_owned());
            }
            counted += 1;
        } else if (failed || end.is_some_and(|end| !end.success))
            && !has(&lists[1])
            && has_valid_index(job, pod)
            && failure_action(job, pod) != FailureAction::Ignore
        {
            lists[1].push(uid.to_owned());
            counted += 1;
        }
    }
    write_lists(&mut status, &lists);
    let mut condition_added = false;
    if let Some(end) = end.filter(|end| !end.reported) {
        let kind = if end.success { "SuccessCriteriaMet" } else { "FailureTarget" };
        set_condition(&mut status, kind, "True", &end.reason, &end.message, input.now);
        condition_added = true;
    }
    if status != *input.status && (condition_added || !plan.untrack.is_empty()) {
        plan.interim_status = Some(status.clone());
    }
    count_untracked(&mut status, &mut lists, job, |uid| untracked.contains(uid));
    write_lists(&mut status, &lists);
    let all_counted = !capped && state.terminating == 0 && lists.iter().all(Vec::is_empty);
    if let Some(end) = end.filter(|_| all_counted) {
        let kind = if end.success { "Complete" } else { "Failed" };
        set_condition(&mut status, kind, "True", &end.reason, &end.message, input.now);
        if end.success {
            status["completionTime"] = objects::time(input.now);
            let succeeded = status["succeeded"].as_i64().unwrap_or(0);
            if job.spec.completions.is_some_and(|wanted| succeeded > wanted) {
                let message = "Too many succeeded pods running after completion count reached";
                plan.events.push((true, "TooManySucceededPods", message.into()));
            }
            plan.events.push((false, "Completed", "Job completed".into()));
        } else {
            // Reasons set by other controllers are replaced by a general one.
            let reason = FAILURES.into_iter().find(|known| *known == end.reason).unwrap_or("JobFailed");
            plan.events.push((true, reason, end.message.clone()));
        }
    }
    plan.status = status;
}

/// Removes the recorded uids of pods without a finalizer, and raises the counts by their number.
fn count_untracked(status: &mut Value, lists: &mut [Vec<String>; 2], job: &Job, gone: impl Fn(&str) -> bool) {
    for (list, field) in lists.iter_mut().zip(["succeeded", "failed"]) {
        let before = count(list);
        list.retain(|uid| !gone(uid));
        let more = before - count(list);
        // An Indexed Job counts succeeded indexes instead.
        if more > 0 && !(job.indexed() && field == "succeeded") {
            status[field] = (status[field].as_i64().unwrap_or(0) + more).into();
        }
    }
}

fn write_lists(status: &mut Value, lists: &[Vec<String>; 2]) {
    let mut out = json!({});
    for (list, field) in lists.iter().zip(["succeeded", "failed"]) {
        if !list.is_empty() {
            out[field] = json!(list);
        }
    }
    status["uncountedTerminatedPods"] = out;
}

#[cfg(test)]
mod tests;
