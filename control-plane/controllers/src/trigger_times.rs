//! The time of the change that caused a write of endpoints, from which monitoring computes how long Services take to follow their pods.

use crate::runtime::Key;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;
use skep_object::Object;
use skep_object::well_known::LAST_CHANGE_TRIGGER_TIME;
use skep_views::{PodObject, Service, View};
use std::collections::HashMap;

/// Sets the annotation, or removes that of an earlier change.
pub(crate) fn annotate(tree: &mut Value, at: Option<Timestamp>) {
    if let Some(at) = at {
        tree["metadata"]["annotations"][LAST_CHANGE_TRIGGER_TIME] = at.to_string().into();
    } else if let Some(all) = tree.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        all.remove(LAST_CHANGE_TRIGGER_TIME);
    }
}

/// The times of changes that are known for a Service.
#[derive(Debug, Default)]
struct Changes {
    /// When it was created.
    service: Option<Timestamp>,
    /// When its pods became ready or unready, by their names.
    pods: HashMap<Box<str>, Timestamp>,
}

impl Changes {
    /// The earliest change since `before`; for a new Service its creation.
    fn first_since(&self, before: Option<&Changes>) -> Option<Timestamp> {
        let Some(before) = before else { return self.service };
        let is_new = |name: &str, at: Timestamp| before.pods.get(name).is_none_or(|known| at > *known);
        let pods = self.pods.iter().filter(|(name, at)| is_new(name, **at)).map(|(_, at)| *at);
        let service = self.service.filter(|at| before.service.is_none_or(|known| *at > known));
        pods.chain(service).min()
    }
}

/// The changes that were seen when each Service was last reconciled.
#[derive(Debug, Default)]
pub(crate) struct TriggerTimes(Mutex<HashMap<Key, Changes>>);

impl TriggerTimes {
    /// The time of the first change since the last call for this Service; `None` if there was none.
    pub(crate) fn next(&self, key: &Key, service: &Object, pods: &[PodObject]) -> Option<Timestamp> {
        let created = Service::of(service).metadata.creation_timestamp?;
        let pods = pods.iter().filter_map(|pod| Some((pod.meta().name.clone(), pod.readiness_changed()?)));
        let now = Changes { service: Some(created), pods: pods.collect() };
        let mut all = self.0.lock();
        let first = now.first_since(all.get(key));
        all.insert(key.clone(), now);
        first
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
        let pod = |name: &str, second: u8| -> PodObject {
            let conditions = json!([{"type": "Ready", "status": "False", "lastTransitionTime": format!("2026-01-02T00:00:{second:02}Z")}]);
            serde_json::from_value(json!({"metadata": {"name": name}, "status": {"conditions": conditions}}))
                .unwrap()
        };
        let next = |pods: &[PodObject]| times.next(&key, &service, pods).map(|at| at.to_string());
        assert_eq!(next(&[pod("a", 1)]).unwrap(), "2026-01-01T00:00:00Z", "a new Service");
        assert_eq!(next(&[pod("a", 1)]), None);
        assert_eq!(next(&[pod("a", 9), pod("b", 5)]).unwrap(), "2026-01-02T00:00:05Z");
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
