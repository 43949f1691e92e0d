//! The new status of an autoscaler and its events. Pure: no clock or I/O.

use crate::objects::{set_condition, time};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_object::conditions::{self, Condition};
use skep_views::{FromTree, Header};

/// The condition that tells a target that the autoscaler has scaled to zero from one that a person has turned off.
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// An event: whether it is a warning, its reason and message.
pub(super) type Event = (bool, &'static str, String);

/// A status update under construction.
pub(super) struct StatusUpdate {
    /// An object with only the status.
    object: Value,
    generation: i64,
    now: Timestamp,
    /// Events to record.
    pub(super) events: Vec<Event>,
}

impl StatusUpdate {
    /// Starts from the object's current status.
    pub(super) fn new(object: &Value, now: Timestamp) -> Self {
        let tree = object.get("status").filter(|status| status.is_object()).cloned();
        let generation = Header::from_tree(object).metadata.generation.unwrap_or(0);
        let mut status = tree.unwrap_or_else(|| json!({}));
        status["observedGeneration"] = (generation > 0).then_some(generation).into();
        StatusUpdate { object: json!({"status": status}), generation, now, events: Vec::new() }
    }

    fn status(&mut self) -> &mut Value {
        &mut self.object["status"]
    }

    pub(super) fn warn(&mut self, reason: &'static str, message: &str) {
        self.events.push((true, reason, message.to_owned()));
    }

    /// Sets a condition; `lastTransitionTime` changes only with the condition's status.
    pub(super) fn condition(
        &mut self,
        kind: &'static str,
        is_true: bool,
        reason: &'static str,
        message: &str,
    ) {
        let status = if is_true { "True" } else { "False" };
        let condition = Condition { kind, status, reason, message: message.to_owned() };
        set_condition(&mut self.object, &condition, self.generation, self.now);
    }

    /// Whether the autoscaler's last change of the target was to zero.
    pub(super) fn is_scaled_to_zero(&self) -> bool {
        conditions::is_true(&self.object, SCALED_TO_ZERO)
    }

    /// Sets the condition `ScaledToZero`.
    pub(super) fn scaled_to_zero(&mut self, is_true: bool) {
        let (reason, message) = match is_true {
            true => ("ScaledToZero", "the HPA controller scaled the workload to zero"),
            false => ("NotScaledToZero", "the HPA controller did not scale the workload to zero"),
        };
        self.condition(SCALED_TO_ZERO, is_true, reason, message);
    }

    /// Sets `currentMetrics`.
    pub(super) fn metrics(&mut self, metrics: Vec<Value>) {
        self.status()["currentMetrics"] = if metrics.is_empty() { Value::Null } else { metrics.into() };
    }

    /// Sets the current and, if known, the desired replica count.
    pub(super) fn replicas(&mut self, current: i64, desired: Option<i64>) {
        self.status()["currentReplicas"] = current.into();
        let shown = &mut self.status()["desiredReplicas"];
        *shown = desired.or(shown.as_i64()).unwrap_or(0).into();
    }

    /// Sets `lastScaleTime`.
    pub(super) fn scaled(&mut self) {
        self.status()["lastScaleTime"] = time(self.now);
    }

    /// The object with the new status; `None` if it is unchanged.
    pub(super) fn written(&self, object: &Value) -> Option<Value> {
        let mut tree = self.object["status"].clone();
        if let Some(map) = tree.as_object_mut() {
            map.retain(|_, value| !value.is_null());
        }
        let mut out = object.clone();
        out["status"] = tree;
        (out != *object).then_some(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_keep_their_transition_time_while_their_status_is_unchanged() {
        let now = |n: i64| Timestamp::from_second(1_800_000_000 + n).unwrap();
        let object = json!({"spec": {}});
        let mut first = StatusUpdate::new(&object, now(0));
        first.condition("AbleToScale", true, "A", "a");
        first.replicas(1, None);
        let written = first.written(&object).unwrap();
        assert_eq!(written["status"]["desiredReplicas"], 0);
        let mut same = StatusUpdate::new(&written, now(5));
        same.condition("AbleToScale", true, "A", "a");
        same.replicas(1, None);
        assert_eq!(same.written(&written), None);
        let mut other = StatusUpdate::new(&written, now(9));
        other.condition("AbleToScale", true, "B", "b");
        other.condition("ScalingActive", false, "C", "c");
        let conditions = other.written(&written).unwrap()["status"]["conditions"].clone();
        assert_eq!(conditions[0]["lastTransitionTime"], time(now(0)));
        assert_eq!((&conditions[0]["reason"], conditions.as_array().unwrap().len()), (&json!("B"), 2));
        other.condition("AbleToScale", false, "B", "b");
        let conditions = other.written(&written).unwrap()["status"]["conditions"].clone();
        assert_eq!(conditions[0]["lastTransitionTime"], time(now(9)));
    }
}
