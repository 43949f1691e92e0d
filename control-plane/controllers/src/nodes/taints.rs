//! Taints of a node by its conditions. Pure: no clock or I/O.

use super::zones::Eviction;
use crate::objects;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_object::json::{list, text};
use skep_object::well_known;
use skep_object::well_known::{NOT_READY, UNREACHABLE, UNSCHEDULABLE};
use skep_views::{ConditionStatus, NodeObject};

/// Conditions with the status and key of the `NoSchedule` taint that they cause.
const TAINTS: &[(&str, ConditionStatus, &str)] = &[
    ("Ready", ConditionStatus::False, NOT_READY),
    ("Ready", ConditionStatus::Unknown, UNREACHABLE),
    ("MemoryPressure", ConditionStatus::True, well_known::MEMORY_PRESSURE),
    ("DiskPressure", ConditionStatus::True, well_known::DISK_PRESSURE),
    ("PIDPressure", ConditionStatus::True, well_known::PID_PRESSURE),
    ("NetworkUnavailable", ConditionStatus::True, well_known::NETWORK_UNAVAILABLE),
];

/// Whether this is a taint of a node that is not ready, which evicts its pods.
pub(super) fn is_not_ready_taint(key: &str, effect: &str) -> bool {
    effect == "NoExecute" && [NOT_READY, UNREACHABLE].contains(&key)
}

/// The taints of a node by its conditions and `spec.unschedulable`; others are kept. `None` if they are unchanged.
pub(super) fn taints(node: &NodeObject, eviction: Eviction, now: Timestamp) -> Option<Value> {
    let present = &node.spec.taints;
    let is_evicting = present.iter().any(|taint| is_not_ready_taint(&taint.key, &taint.effect));
    let evict = eviction == Eviction::Now || (eviction == Eviction::Undecided && is_evicting);
    let mut wanted: Vec<(&str, &str)> = Vec::new();
    for (kind, when, key) in TAINTS {
        if node.condition(kind) == Some(*when) {
            wanted.push((key, "NoSchedule"));
            if *kind == "Ready" && evict {
                wanted.push((key, "NoExecute"));
            }
        }
    }
    if node.spec.unschedulable {
        wanted.push((UNSCHEDULABLE, "NoSchedule"));
    }
    let is_kept = |key: &str, effect: &str| {
        let is_ours = key == UNSCHEDULABLE || TAINTS.iter().any(|t| t.2 == key);
        // A node that has not reported yet keeps its initial taint.
        !is_ours || wanted.contains(&(key, effect)) || (key == NOT_READY && node.condition("Ready").is_none())
    };
    let has = |key: &str, effect: &str| present.iter().any(|t| t.key == key && t.effect == effect);
    let missing: Vec<_> = wanted.iter().filter(|(key, effect)| !has(key, effect)).collect();
    if missing.is_empty() && present.iter().all(|taint| is_kept(&taint.key, &taint.effect)) {
        return None;
    }
    let tree = node.object.value();
    let stored = list(&tree, "/spec/taints");
    // A change between "not ready" and "unreachable" keeps `timeAdded`, from which the `tolerationSeconds` of pods count.
    let evicting =
        stored.iter().find(|taint| is_not_ready_taint(text(taint, "/key"), text(taint, "/effect")));
    let since = evicting.map(|taint| taint["timeAdded"].clone()).filter(Value::is_string);
    let kept = stored.iter().filter(|taint| is_kept(text(taint, "/key"), text(taint, "/effect")));
    let added = missing.into_iter().map(|&(key, effect)| {
        let added = since.clone().filter(|_| effect == "NoExecute").unwrap_or_else(|| objects::time(now));
        json!({"key": key, "effect": effect, "timeAdded": added})
    });
    Some(kept.cloned().chain(added).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decoded;

    fn node(ready: Option<&str>, taints: Value, unschedulable: bool) -> Value {
        let conditions: Vec<Value> = ready.iter().map(|s| json!({"type": "Ready", "status": s})).collect();
        json!({"spec": {"taints": taints, "unschedulable": unschedulable}, "status": {"conditions": conditions}})
    }

    fn keys(node: &Value, eviction: Eviction) -> Option<Vec<String>> {
        let list = taints(&decoded(node), eviction, Timestamp::UNIX_EPOCH)?;
        let text = |taint: &Value| {
            format!("{}:{}", taint["key"].as_str().unwrap(), taint["effect"].as_str().unwrap())
        };
        Some(list.as_array().unwrap().iter().map(text).collect())
    }

    #[test]
    fn taints_follow_conditions() {
        let own = json!([{"key": "gpu", "effect": "NoSchedule"}]);
        let initial = json!([{"key": NOT_READY, "effect": "NoSchedule"}]);
        let undecided = |node: Value| keys(&node, Eviction::Undecided);
        assert_eq!(undecided(node(Some("True"), own.clone(), false)), None);
        assert_eq!(
            undecided(node(Some("False"), own, false)).unwrap(),
            ["gpu:NoSchedule", "node.kubernetes.io/not-ready:NoSchedule"]
        );
        assert_eq!(undecided(node(Some("True"), initial.clone(), false)).unwrap(), [""; 0]);
        assert_eq!(undecided(node(None, initial, false)), None);
        assert_eq!(
            undecided(node(Some("True"), json!([]), true)).unwrap(),
            ["node.kubernetes.io/unschedulable:NoSchedule"]
        );
    }

    #[test]
    fn no_execute_taints_are_added_once_decided_and_kept_until_the_node_is_ready() {
        let silent = node(Some("Unknown"), json!([]), false);
        let schedule = "node.kubernetes.io/unreachable:NoSchedule";
        let execute = "node.kubernetes.io/unreachable:NoExecute";
        assert_eq!(keys(&silent, Eviction::Undecided).unwrap(), [schedule]);
        assert_eq!(keys(&silent, Eviction::Now).unwrap(), [schedule, execute]);
        let mut tainted = silent.clone();
        tainted["spec"]["taints"] = taints(&decoded(&silent), Eviction::Now, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(keys(&tainted, Eviction::Undecided), None, "kept after a restart");
        assert_eq!(keys(&tainted, Eviction::Stopped).unwrap(), [schedule]);
        tainted["status"]["conditions"][0]["status"] = "True".into();
        assert_eq!(keys(&tainted, Eviction::Now).unwrap(), [""; 0]);
    }

    #[test]
    fn the_time_of_the_taint_is_kept_when_an_unreachable_node_reports_not_ready() {
        let since = "2026-01-01T00:00:00Z";
        let taint = json!({"key": UNREACHABLE, "effect": "NoExecute", "timeAdded": since});
        let changed = node(Some("False"), json!([taint]), false);
        let now = "2026-01-01T00:04:00Z".parse().unwrap();
        let taints = taints(&decoded(&changed), Eviction::Now, now).unwrap();
        let of =
            |effect: &str| taints.as_array().unwrap().iter().find(|t| t["effect"] == effect).unwrap().clone();
        assert_eq!(of("NoExecute"), json!({"key": NOT_READY, "effect": "NoExecute", "timeAdded": since}));
        assert_eq!(of("NoSchedule")["timeAdded"], "2026-01-01T00:04:00Z");
    }
}
