//! An index of pods by node and of finished pods, updated incrementally, since reading all pods would block other tasks of the
//! process.

use crate::runtime::Key;
use jiff::Timestamp;
use parking_lot::Mutex;
use skep_client::{Change, Informer};
use skep_object::Object;
use skep_views::{Pod, PodPhase, View};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// The node of a pod, empty if it is unbound.
pub(super) fn node_of(pod: &Object) -> Box<str> {
    Pod::of(pod).spec.node_name.as_str().into()
}

/// Whether two versions of a pod have the same place in the index, as most do.
fn same_place(old: &Object, new: &Object) -> bool {
    let (before, after) = (Pod::of(old), Pod::of(new));
    old.meta().uid == new.meta().uid
        && before.spec.node_name == after.spec.node_name
        && !before.is_finished()
        && !after.is_finished()
}

#[derive(Default)]
struct Sets {
    on_node: HashMap<Box<str>, BTreeSet<Key>>,
    /// Whether they were not evicted, and their creation times, so that evicted pods come first, and then the oldest.
    finished: BTreeSet<(bool, Option<Timestamp>, Key)>,
}

/// Pods by node, and finished pods.
#[derive(Default)]
pub(super) struct PodIndex(Mutex<Sets>);

impl PodIndex {
    /// Creates an index that is updated by an informer.
    pub(super) fn follow(pods: &Informer) -> Arc<Self> {
        let index = Arc::new(PodIndex::default());
        let updated = index.clone();
        pods.add_event_handler(move |change| updated.update(change));
        index
    }

    fn update(&self, change: &Change) {
        if change.old.as_ref().zip(change.new.as_ref()).is_some_and(|(old, new)| same_place(old, new)) {
            return;
        }
        let replaced =
            |old: &&Arc<Object>| change.new.as_ref().is_none_or(|new| new.meta().uid != old.meta().uid);
        if let Some(old) = change.old.as_ref().filter(replaced) {
            self.put(old, false);
        }
        if let Some(new) = &change.new {
            self.put(new, true);
        }
    }

    /// Adds or updates a pod, or removes it if it does not exist.
    fn put(&self, pod: &Object, exists: bool) {
        let view = Pod::of(pod);
        let (node, created) = (view.spec.node_name.as_str(), view.metadata.creation_timestamp);
        let key = Key::of(pod);
        let mut sets = self.0.lock();
        let mut entry = (false, created, key.clone());
        // Its reason may have changed.
        for is_other in [false, true] {
            entry.0 = is_other;
            sets.finished.remove(&entry);
        }
        if exists && view.is_finished() {
            entry.0 = !(view.status.phase == PodPhase::Failed && view.status.reason == "Evicted");
            sets.finished.insert(entry);
        }
        if node.is_empty() {
            return;
        }
        if exists {
            sets.on_node.entry(node.into()).or_default().insert(key);
        } else if let Some(keys) = sets.on_node.get_mut(node) {
            keys.remove(&key);
            if keys.is_empty() {
                sets.on_node.remove(node);
            }
        }
    }

    /// The pods of a node.
    pub(super) fn on(&self, node: &str) -> Vec<Key> {
        self.0.lock().on_node.get(node).into_iter().flatten().cloned().collect()
    }

    /// Names of all nodes that have pods, whether the nodes exist or not.
    pub(super) fn nodes(&self) -> Vec<Box<str>> {
        self.0.lock().on_node.keys().cloned().collect()
    }

    /// The finished pods beyond `max`: evicted ones first, then the oldest.
    pub(super) fn finished_beyond(&self, max: usize) -> Vec<Key> {
        let finished = &self.0.lock().finished;
        let surplus = finished.len().saturating_sub(max);
        finished.iter().take(surplus).map(|(_, _, key)| key.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(name: &str, uid: &str, day: u8, spec: Value, phase: &str) -> Option<Arc<Object>> {
        let metadata = json!({"name": name, "namespace": "d", "uid": uid,
            "creationTimestamp": format!("2026-01-{day:02}T00:00:00Z")});
        let tree = json!({"metadata": metadata, "spec": spec, "status": {"phase": phase}});
        Some(Arc::new(Object::from_value(tree, 1, &[]).unwrap()))
    }

    fn names(keys: &[Key]) -> Vec<&str> {
        keys.iter().map(|key| &*key.name).collect()
    }

    #[test]
    fn pods_are_indexed_by_node_until_they_are_deleted() {
        let index = PodIndex::default();
        let on = |node: &str| json!({"nodeName": node});
        let waiting = pod("a", "1", 1, json!({"containers": []}), "Pending");
        let bound = pod("a", "1", 1, on("n"), "Running");
        index.update(&Change { old: None, new: waiting.clone() });
        assert!(index.nodes().is_empty());
        index.update(&Change { old: waiting, new: bound.clone() });
        index.update(&Change { old: None, new: pod("b", "2", 1, on("n"), "Running") });
        assert_eq!(names(&index.on("n")), ["a", "b"]);
        // A new pod with the same name, without an event for the old one's deletion.
        let next = pod("a", "3", 2, on("m"), "Running");
        index.update(&Change { old: bound, new: next.clone() });
        assert_eq!((names(&index.on("n")), names(&index.on("m"))), (vec!["b"], vec!["a"]));
        index.update(&Change { old: next, new: None });
        assert_eq!(index.nodes(), ["n".into()] as [Box<str>; 1]);
    }

    #[test]
    fn unbound_pods_have_no_node() {
        for (spec, node) in [
            (json!({"nodeName": "n"}), "n"),
            (json!({"nodeName": ""}), ""),
            (json!({"containers": []}), ""),
            (json!(null), ""),
        ] {
            assert_eq!(&*node_of(&pod("a", "1", 1, spec.clone(), "").unwrap()), node, "{spec}");
        }
    }

    #[test]
    fn the_oldest_finished_pods_exceed_the_limit() {
        let index = PodIndex::default();
        let put = |name: &str, day: u8, phase: &str| {
            let new = pod(name, name, day, json!({"nodeName": "n"}), phase);
            index.update(&Change { old: None, new: new.clone() });
            new
        };
        put("c", 3, "Failed");
        let oldest = put("a", 1, "Succeeded");
        put("r", 1, "Running");
        put("b", 2, "Failed");
        assert_eq!(names(&index.finished_beyond(1)), ["a", "b"]);
        assert!(index.finished_beyond(3).is_empty());
        index.update(&Change { old: oldest, new: None });
        assert_eq!(names(&index.finished_beyond(1)), ["b"]);
    }

    #[test]
    fn evicted_pods_exceed_the_limit_before_older_ones() {
        let index = PodIndex::default();
        let put = |old: Option<Arc<Object>>, name: &str, day: u8, reason: &str| {
            let mut tree = pod(name, name, day, json!({"nodeName": "n"}), "Failed").unwrap().value();
            tree["status"]["reason"] = reason.into();
            let new = Some(Arc::new(Object::from_value(tree, 2, &[]).unwrap()));
            index.update(&Change { old, new: new.clone() });
            new
        };
        put(None, "a", 1, "DeadlineExceeded");
        let last = put(None, "b", 2, "");
        put(None, "c", 3, "Evicted");
        assert_eq!(names(&index.finished_beyond(1)), ["c", "a"]);
        let last = put(last, "b", 2, "Evicted");
        assert_eq!(names(&index.finished_beyond(0)), ["b", "c", "a"]);
        index.update(&Change { old: last, new: None });
        assert_eq!(names(&index.finished_beyond(0)), ["c", "a"]);
    }
}
