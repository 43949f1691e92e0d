//! The status of a PodDisruptionBudget: a pure function of it, its pods, their controllers and the current time.

use crate::objects::ObjectMeta;
use crate::workload::Amount;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use skep_object::disruption;
use skep_views::{ConditionStatus, PodObject, views};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// A pod with an approved eviction that is not deleted within this time is no longer counted as disrupted.
pub(super) const DELETION_TIMEOUT: SignedDuration = SignedDuration::from_secs(120);

views! {
    /// A PodDisruptionBudget.
    pub(super) struct Budget: View {
        metadata: ObjectMeta = "metadata",
        spec: Spec = "spec",
        /// The whole status.
        status: Value = "status",
    }

    pub(super) struct Spec {
        selector: Value = "selector",
        min_available: Option<Amount> = "minAvailable",
        max_unavailable: Option<Amount> = "maxUnavailable",
    }
}

impl Spec {
    /// Whether the expected number of pods is read from the scales of their controllers.
    pub(super) fn depends_on_scale(&self) -> bool {
        self.max_unavailable.is_some() || matches!(self.min_available, Some(Amount::Percent(_)))
    }
}

/// Desired replicas by the uid of the controller.
pub(super) type Scales = HashMap<String, i64>;

/// The inputs of [`plan`].
pub(super) struct Input<'a> {
    pub(super) budget: &'a Budget,
    pub(super) pods: &'a [PodObject],
    pub(super) scales: &'a Scales,
    pub(super) now: Timestamp,
}

/// The actions to take.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// The new status.
    pub(super) status: Value,
    /// Pods that were approved for eviction but not deleted in time.
    pub(super) not_deleted: Vec<String>,
    /// When the next approved eviction expires.
    pub(super) requeue_after: Option<Duration>,
}

/// Computes the plan (`trySync`).
pub(super) fn plan(input: &Input<'_>) -> Plan {
    let mut plan = Plan::default();
    let (expected, desired_healthy) = expected(input);
    let disrupted = disrupted(input, &mut plan);
    let healthy = input
        .pods
        .iter()
        .filter(|pod| !pod.meta().deleting() && !disrupted.contains_key(&*pod.meta().name) && pod.is_ready());
    let healthy = count(healthy.count());
    // Without expected pods no disruption is allowed, so that new pods are protected before they are counted.
    let allowed = if expected > 0 { (healthy - desired_healthy).max(0) } else { 0 };
    let mut status = json!({
        "currentHealthy": healthy, "desiredHealthy": desired_healthy, "expectedPods": expected,
        "disruptionsAllowed": allowed, "observedGeneration": input.budget.metadata.generation,
    });
    if !disrupted.is_empty() {
        status["disruptedPods"] = json!(disrupted);
    }
    if let Some(conditions) = input.budget.status.get("conditions") {
        status["conditions"] = conditions.clone();
    }
    plan.status = disruption::with_condition(status, input.now);
    plan
}

fn count(number: usize) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// The expected number of pods, and how many of them must be healthy.
fn expected(input: &Input<'_>) -> (i64, i64) {
    let spec = &input.budget.spec;
    let scale: i64 = input.scales.values().sum();
    match (spec.max_unavailable, spec.min_available) {
        (Some(most), _) => (scale, (scale - most.scaled(scale, true)).max(0)),
        (_, Some(Amount::Number(least))) => (count(input.pods.len()), least),
        (_, Some(least)) => (scale, least.scaled(scale, true)),
        _ => (0, 0),
    }
}

/// Pods with an approved eviction that are not deleted yet.
fn disrupted(input: &Input<'_>, plan: &mut Plan) -> BTreeMap<String, String> {
    let mut out = BTreeMap::new();
    for pod in input.pods.iter().filter(|pod| !pod.meta().deleting()) {
        let name = &*pod.meta().name;
        let Some(since) = input.budget.status["disruptedPods"][name].as_str() else { continue };
        let until = since.parse::<Timestamp>().ok().and_then(|at| at.checked_add(DELETION_TIMEOUT).ok());
        match until.filter(|until| *until >= input.now) {
            Some(until) => {
                let left = Duration::try_from(until.duration_since(input.now)).unwrap_or_default();
                plan.requeue_after = Some(plan.requeue_after.map_or(left, |known| known.min(left)));
                out.insert(name.to_owned(), since.to_owned());
            }
            None => plan.not_deleted.push(name.to_owned()),
        }
    }
    out
}

/// Time until the pod's `DisruptionTarget` condition is stale; `None` if it has none that can become stale.
pub(super) fn time_until_stale(pod: &PodObject, now: Timestamp) -> Option<Duration> {
    if pod.meta().deleting() || pod.is_finished() {
        return None;
    }
    let mark = pod.condition(disruption::DISRUPTION_TARGET, ConditionStatus::True)?;
    if mark.reason == "TerminationByKubelet" {
        return None;
    }
    let end = mark.last_transition_time?.checked_add(DELETION_TIMEOUT).ok()?;
    Some(Duration::try_from(end.duration_since(now)).unwrap_or_default())
}

#[cfg(test)]
mod tests;
