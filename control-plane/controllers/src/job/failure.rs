//! Pod failure policy, backoff and success policy of Jobs.

use super::model::{
    ExitCodes, INDEX_FAILURES, INDEX_IGNORED, Job, RuleAction, SuccessPolicy, annotation_count, ended_at,
    tracked,
};
use jiff::Timestamp;
use skep_base::Backoff;
use skep_object::indexes::Indexes;
use skep_views::pod::ContainerStatus;
use skep_views::{PodObject, PodPhase};
use std::time::Duration;

/// Backoff before a failed pod is replaced.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));
/// The number of consecutive failures from which the backoff has its maximum.
const MAX_FAILURES: usize = 7;

/// The action of the pod failure policy for a failed pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FailureAction {
    /// The failure counts towards the backoff limit.
    Count,
    /// The failure is not counted.
    Ignore,
    /// The index fails without further retries.
    FailIndex,
    /// The Job fails, with this message.
    FailJob(String),
}

/// Applies the first matching rule of the pod failure policy.
pub(super) fn failure_action(job: &Job, pod: &PodObject) -> FailureAction {
    let rules = job.spec.pod_failure_policy.iter().flat_map(|policy| &policy.rules);
    for (at, rule) in rules.enumerate() {
        let pod_name = format!("{}/{}", pod.meta().namespace, pod.meta().name);
        let why = if let Some(codes) = &rule.on_exit_codes {
            let status = &pod.status;
            let ends = status.container_statuses.iter().chain(&status.init_container_statuses);
            ends.filter_map(|c| exit_matches(codes, c).map(|code| (c, code))).next().map(|(c, code)| {
                format!("Container {} for pod {pod_name} failed with exit code {code}", c.name)
            })
        } else {
            let known = |kind: &str, status: &str| {
                rule.on_pod_conditions.iter().any(|p| p.kind == kind && p.status == status)
            };
            let found = pod.status.conditions.iter().find(|c| known(&c.kind, c.status.as_str()));
            found.map(|c| format!("Pod {pod_name} has condition {}", c.kind))
        };
        match (why, rule.action) {
            (None, _) => {}
            (Some(_), RuleAction::Ignore) => return FailureAction::Ignore,
            (Some(_), RuleAction::FailIndex) => return FailureAction::FailIndex,
            (Some(why), RuleAction::FailJob) => {
                return FailureAction::FailJob(format!("{why} matching FailJob rule at index {at}"));
            }
            (Some(_), RuleAction::Other) => return FailureAction::Count,
        }
    }
    FailureAction::Count
}

fn exit_matches(codes: &ExitCodes, container: &ContainerStatus) -> Option<i64> {
    let code = container.state.terminated.as_ref()?.exit_code;
    let container_matches = codes.container_name.as_ref().is_none_or(|name| container.name == **name);
    let listed = codes.values.contains(&code);
    let operator_matches = if codes.operator == "In" { listed } else { !listed };
    (container_matches && code != 0 && operator_matches).then_some(code)
}

/// Whether this failed pod makes its index fail.
pub(super) fn fails_index(job: &Job, pod: &PodObject) -> bool {
    let Some(limit) = job.spec.backoff_limit_per_index else { return false };
    match failure_action(job, pod) {
        FailureAction::FailIndex => true,
        FailureAction::Ignore => false,
        FailureAction::Count | FailureAction::FailJob(_) => annotation_count(pod, INDEX_FAILURES) >= limit,
    }
}

/// The failure counts for the annotations of a failed pod's replacement.
pub(super) fn failure_counts(job: &Job, before: Option<&PodObject>) -> (i64, i64) {
    let Some(pod) = before else { return (0, 0) };
    let ignored = i64::from(failure_action(job, pod) == FailureAction::Ignore);
    (annotation_count(pod, INDEX_FAILURES) + 1 - ignored, annotation_count(pod, INDEX_IGNORED) + ignored)
}

/// The remaining backoff after this number of consecutive failures.
fn remaining(failures: usize, last: Option<Timestamp>, now: Timestamp) -> Duration {
    let (Some(last), Some(doublings)) = (last, failures.checked_sub(1)) else { return Duration::ZERO };
    let wait = BACKOFF.delay(u32::try_from(doublings).unwrap_or(u32::MAX));
    let since = now.duration_since(last);
    if since.is_negative() { wait } else { wait.saturating_sub(since.unsigned_abs()) }
}

/// The failures of a Job's pods since the last success.
///
/// They are remembered while the Job runs, because its pods can be deleted before the backoff is over. The first reconcile after a restart
/// of the controller finds those whose pods still exist.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Failures {
    /// Uid of the Job.
    job: Box<str>,
    last_success: Option<Timestamp>,
    /// Ends and uids of the pods that failed last, in this order.
    pods: Vec<(Timestamp, Box<str>)>,
}

impl Failures {
    /// Adds the pods that have ended.
    pub(super) fn update(&mut self, job: &Job, pods: &[&PodObject]) {
        if self.job != job.metadata.uid {
            *self = Failures { job: job.metadata.uid.clone(), ..Failures::default() };
        }
        let succeeded = pods.iter().filter(|p| p.status.phase == PodPhase::Succeeded);
        self.last_success = self.last_success.max(succeeded.filter_map(|p| ended_at(p)).max());
        // The controller removes the finalizers of pods before it deletes them, for instance those of a suspended Job.
        let is_failure = |p: &PodObject| job.counts_as_failed(p) && (tracked(p) || !p.meta().deleting());
        let is_known = |p: &PodObject| self.pods.iter().any(|(_, uid)| *uid == p.meta().uid);
        let new = pods.iter().filter(|p| is_failure(p) && !is_known(p));
        let new: Vec<_> = new.filter_map(|p| Some((ended_at(p)?, p.meta().uid.clone()))).collect();
        self.pods.extend(new);
        let last_success = self.last_success;
        self.pods.retain(|(at, _)| last_success.is_none_or(|success| *at > success));
        self.pods.sort_unstable();
        let surplus = self.pods.len().saturating_sub(MAX_FAILURES);
        self.pods.drain(..surplus);
    }

    /// The remaining backoff of the Job.
    pub(super) fn backoff(&self, now: Timestamp) -> Duration {
        remaining(self.pods.len(), self.pods.last().map(|(at, _)| *at), now)
    }
}

/// The remaining backoff of an index after this pod failed.
pub(super) fn index_backoff(pod: &PodObject, now: Timestamp) -> Duration {
    let failures = annotation_count(pod, INDEX_FAILURES) + annotation_count(pod, INDEX_IGNORED) + 1;
    remaining(usize::try_from(failures).unwrap_or(1), ended_at(pod), now)
}

/// The message of the first rule of the success policy that the succeeded indexes meet.
pub(super) fn success_message(
    policy: &SuccessPolicy,
    completions: i64,
    succeeded: &Indexes,
) -> Option<String> {
    let met = policy.rules.iter().position(|rule| match (&rule.succeeded_indexes, rule.succeeded_count) {
        (Some(list), count) => {
            let wanted = Indexes::parse(list, completions);
            let have = wanted.common(succeeded).total();
            wanted.total() > 0 && (have == wanted.total() || count.is_some_and(|count| have >= count))
        }
        (None, Some(count)) => succeeded.total() > 0 && succeeded.total() >= count,
        (None, None) => false,
    });
    met.map(|at| format!("Matched rules at index {at}"))
}
