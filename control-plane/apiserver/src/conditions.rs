//! Status conditions that the server itself maintains.

use jiff::Timestamp;
use serde_json::{Value, json};
use skep_client::{Client, Collection, Informer, Patch, WriteOptions};
use skep_object::Object;
use skep_object::time::rfc3339;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Delay for batching changes.
const GATHER: Duration = Duration::from_millis(50);
/// Delay before a retry.
const RETRY: Duration = Duration::from_secs(1);

/// One entry of `status.conditions`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) kind: &'static str,
    pub(crate) status: &'static str,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

/// The condition of a type.
pub(crate) fn find<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    let all = object.pointer("/status/conditions")?.as_array()?;
    all.iter().find(|c| c.get("type").and_then(Value::as_str) == Some(kind))
}

/// All conditions, mutable; the list is created if missing.
pub(crate) fn all(object: &mut Value) -> Option<&mut Vec<Value>> {
    let status = object.as_object_mut()?.entry("status").or_insert_with(|| json!({}));
    let list = status.as_object_mut()?.entry("conditions").or_insert_with(|| json!([]));
    if !list.is_array() {
        *list = json!([]);
    }
    list.as_array_mut()
}

/// Sets a condition; `lastTransitionTime` only changes with the status.
pub(crate) fn set(object: &mut Value, new: &Condition, now: Timestamp) {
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
pub(crate) fn changed(object: &Value, new: &Condition, now: Timestamp) -> Option<Value> {
    let mut changed = object.clone();
    set(&mut changed, new, now);
    (changed != *object).then_some(changed)
}

/// What to do about the status of an object.
#[derive(Debug)]
pub(crate) enum StatusUpdate {
    /// Nothing, until the object itself changes.
    Final,
    /// Nothing, until this or another object changes.
    None,
    /// Apply this patch.
    Patch(Patch),
}

/// Patches the status of each object of a collection as `status_update` says, whenever one of them or of `others` changes.
pub(crate) async fn run(
    client: Arc<dyn Client>,
    collection: Collection,
    others: &[&Informer],
    options: &WriteOptions,
    status_update: impl Fn(&Object) -> StatusUpdate + Send + Sync,
) {
    let objects = Informer::all(client.clone(), collection.clone());
    let changed_notify = Arc::new(Notify::new());
    for informer in others.iter().copied().chain([&objects]) {
        informer.synced().await;
        let changed_notify = changed_notify.clone();
        informer.add_event_handler(move |_| changed_notify.notify_one());
    }
    // Objects that need no update until they change themselves, by name and revision.
    let mut settled: HashMap<Box<str>, u64> = HashMap::new();
    loop {
        tokio::time::sleep(GATHER).await;
        let mut failed = false;
        let all = objects.list();
        for object in &all {
            let name = &object.meta().name;
            if settled.get(name) == Some(&object.revision()) {
                continue;
            }
            let patch = match status_update(object) {
                StatusUpdate::Patch(patch) => patch,
                StatusUpdate::None => continue,
                StatusUpdate::Final => {
                    settled.insert(name.clone(), object.revision());
                    continue;
                }
            };
            let target = collection.object(&**name).sub("status");
            if let Err(status) = client.patch(&target, &patch, options).await
                && !status.is_not_found()
            {
                tracing::debug!(%name, resource = %collection.resource, %status, "cannot update a status condition; retrying");
                failed = true;
            }
        }
        if settled.len() > all.len() {
            settled.clear(); // Some of these objects no longer exist.
        }
        tokio::select! {
            () = changed_notify.notified() => {}
            () = tokio::time::sleep(RETRY), if failed => {}
        }
    }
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
