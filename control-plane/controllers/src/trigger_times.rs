//! The time of the change that caused a write of endpoints, from which monitoring computes how long Services take to follow their pods.

use crate::runtime::Key;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;
use skep_client::Change;
use skep_object::Object;
use skep_object::well_known::LAST_CHANGE_TRIGGER_TIME;
use skep_views::{Pod, Service, View};
use std::collections::HashMap;

/// Sets the annotation, or removes that of an earlier change.
pub(crate) fn annotate(tree: &mut Value, at: Option<Timestamp>) {
    if let Some(at) = at {
        crate::objects::annotate(tree, LAST_CHANGE_TRIGGER_TIME, at.to_string());
    } else if let Some(all) = tree.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        all.remove(LAST_CHANGE_TRIGGER_TIME);
    }
}

/// For each Service that was reconciled: when it was created, and the first change of a pod's readiness since its last round.
#[derive(Debug, Default)]
pub(crate) struct TriggerTimes(Mutex<HashMap<Key, (Timestamp, Option<Timestamp>)>>);

impl TriggerTimes {
    /// Records a change of one of a Service's pods.
    pub(crate) fn note(&self, key: &Key, change: &Change) {
        let [old, new] = [&change.old, &change.new].map(|pod| Pod::of(pod.as_ref()?).readiness_changed());
        if new > old
            && let Some((_, first)) = self.0.lock().get_mut(key)
        {
            *first = first.iter().copied().chain(new).min();
        }
    }

    /// The time of the first change since the last call for this Service, or the creation of a new one; `None` if there was no change.
    pub(crate) fn next(&self, key: &Key, service: &Object) -> Option<Timestamp> {
        let created = Service::of(service).metadata.creation_timestamp?;
        let last = self.0.lock().insert(key.clone(), (created, None));
        last.filter(|(known, _)| created <= *known).map_or(Some(created), |(_, first)| first)
    }

    /// Forgets a deleted Service.
    pub(crate) fn forget(&self, key: &Key) {
        self.0.lock().remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_first_change_since_the_last_write_counts() {
        let times = TriggerTimes::default();
        let key = Key::new("d", "s");
        let service = json!({"metadata": {"name": "s", "creationTimestamp": "2026-01-01T00:00:00Z"}});
        let service = Object::from_value(service, 1, &[]).unwrap();
        let pod = |second: u8| {
            let at = format!("2026-01-02T00:00:{second:02}Z");
            let conditions = json!([{"type": "Ready", "status": "False", "lastTransitionTime": at}]);
            crate::testing::object_of(&json!({"status": {"conditions": conditions}}))
        };
        let next = |changes: &[(Option<u8>, u8)]| {
            for (old, new) in changes {
                times.note(&key, &Change { old: old.map(pod), new: Some(pod(*new)) });
            }
            times.next(&key, &service).map(|at| at.to_string())
        };
        assert_eq!(next(&[(None, 1)]).unwrap(), "2026-01-01T00:00:00Z", "a new Service");
        assert_eq!(next(&[(Some(1), 1)]), None);
        assert_eq!(next(&[(Some(1), 9), (None, 5)]).unwrap(), "2026-01-02T00:00:05Z");
        times.forget(&key);
        assert_eq!(next(&[]).unwrap(), "2026-01-01T00:00:00Z");
    }

    #[test]
    fn the_time_of_an_earlier_change_is_removed() {
        let mut tree = json!({"metadata": {"name": "s"}});
        annotate(&mut tree, Some("2026-01-01T00:00:00.5Z".parse().unwrap()));
        assert_eq!(tree["metadata"]["annotations"][LAST_CHANGE_TRIGGER_TIME], "2026-01-01T00:00:00.5Z");
        annotate(&mut tree, None);
        assert_eq!(tree["metadata"]["annotations"], json!({}));
    }
}
