//! The conditions in the status of objects.

use crate::time::rfc3339;
use jiff::Timestamp;
use serde_json::{Value, json};

/// One entry of `status.conditions`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// Its `type`, such as `Ready`.
    pub kind: &'static str,
    /// `True`, `False` or `Unknown`.
    pub status: &'static str,
    /// The cause, as one word.
    pub reason: &'static str,
    /// The cause, for people.
    pub message: String,
}

/// The condition of a type.
pub fn find<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    let all = object.pointer("/status/conditions")?.as_array()?;
    all.iter().find(|c| c.get("type").and_then(Value::as_str) == Some(kind))
}

/// All conditions, mutable; the list is created if missing.
pub fn all(object: &mut Value) -> Option<&mut Vec<Value>> {
    let status = object.as_object_mut()?.entry("status").or_insert_with(|| json!({}));
    let list = status.as_object_mut()?.entry("conditions").or_insert_with(|| json!([]));
    if !list.is_array() {
        *list = json!([]);
    }
    list.as_array_mut()
}

/// Sets a condition; `lastTransitionTime` only changes with the status.
pub fn set(object: &mut Value, new: &Condition, now: Timestamp) {
    let at = |old: Option<&Value>| {
        old.filter(|c| c.get("status").and_then(Value::as_str) == Some(new.status))
            .and_then(|c| c.get("lastTransitionTime"))
            .filter(|time| !time.is_null())
            .cloned()
            .unwrap_or_else(|| rfc3339(now).into())
    };
    let Some(conditions) = all(object) else { return };
    let place = conditions.iter().position(|c| c.get("type").and_then(Value::as_str) == Some(new.kind));
    let entry = |time: Value| {
        json!({
            "type": new.kind, "status": new.status, "reason": new.reason, "message": new.message,
            "lastTransitionTime": time,
        })
    };
    match place.and_then(|place| conditions.get_mut(place)) {
        Some(old) => *old = entry(at(Some(old))),
        None => conditions.push(entry(at(None))),
    }
}

/// The object with the condition set; none if nothing changes.
pub fn changed(object: &Value, new: &Condition, now: Timestamp) -> Option<Value> {
    let mut changed = object.clone();
    set(&mut changed, new, now);
    (changed != *object).then_some(changed)
}

/// Whether the condition of a type is true.
pub fn is_true(object: &Value, kind: &str) -> bool {
    find(object, kind).is_some_and(|condition| condition["status"] == "True")
}

/// Whether the condition `Ready` of an object, such as a Node or a Pod, is true.
pub fn is_ready(object: &Value) -> bool {
    is_true(object, "Ready")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transition_time_changes_only_with_the_status() {
        let at = |second: i64| Timestamp::from_second(1_800_000_000 + second).unwrap();
        let new = Condition { kind: "Ready", status: "False", reason: "New", message: String::new() };
        let first = changed(&json!({}), &new, at(0)).unwrap();
        assert_eq!(changed(&first, &new, at(5)), None, "nothing to write");
        let later = changed(&first, &Condition { reason: "Old", ..new.clone() }, at(5)).unwrap();
        assert_eq!(find(&later, "Ready").unwrap()["lastTransitionTime"], rfc3339(at(0)));
        let turned = changed(&later, &Condition { status: "True", ..new }, at(5)).unwrap();
        assert_eq!(find(&turned, "Ready").unwrap()["lastTransitionTime"], rfc3339(at(5)));
        assert_eq!(turned["status"]["conditions"].as_array().unwrap().len(), 1);
    }
}
