//! Finds the objects whose selector matches a pod or a ReplicaSet, with each selector parsed once. A selector is indexed by one
//! label that it requires, so that only selectors that require one of the pod's labels are tried, and those that require none.

use crate::index::Index;
use crate::runtime::Key;
use skep_client::{Change, Informer, Term, required_labels};
use skep_object::{LabelSelector, Meta, Object};
use skep_views::{View, Workload};
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::Arc;

/// Reads an object's selector; `None` selects nothing.
type Parser = Box<dyn Fn(&Object) -> Option<LabelSelector> + Send>;

struct Entry {
    key: Key,
    selector: LabelSelector,
    /// Its places in [`Data::by_label`].
    hashes: Vec<u64>,
}

struct Data {
    parse: Parser,
    by_key: HashMap<Key, Arc<Entry>>,
    /// By the [`hash`](Self::hash) of a namespace and a required label.
    by_label: HashMap<u64, Vec<Arc<Entry>>>,
}

impl Data {
    fn hash(&self, namespace: &str, label: Option<Term<'_>>) -> u64 {
        self.by_label.hasher().hash_one((namespace, label))
    }

    fn apply(&mut self, change: &Change) {
        let Some(key) = change.latest().map(|object| Key::of(object)) else { return };
        let selector = change.new.as_ref().and_then(|object| (self.parse)(object));
        if self.by_key.get(&key).map(|known| &known.selector) == selector.as_ref() {
            return;
        }
        self.remove(&key);
        if let Some(selector) = selector {
            self.insert(key, selector);
        }
    }

    /// Indexes a selector by the required label that the fewest others are indexed by.
    fn insert(&mut self, key: Key, selector: LabelSelector) {
        let choices = required_labels(&selector).into_iter().map(|labels| -> Vec<u64> {
            labels.into_iter().map(|label| self.hash(&key.namespace, Some(label))).collect()
        });
        let others = |hashes: &Vec<u64>| -> usize {
            hashes.iter().filter_map(|hash| self.by_label.get(hash)).map(Vec::len).sum()
        };
        let mut hashes = choices.min_by_key(others).unwrap_or_else(|| vec![self.hash(&key.namespace, None)]);
        hashes.sort_unstable();
        hashes.dedup();
        let entry = Arc::new(Entry { key: key.clone(), selector, hashes });
        for hash in &entry.hashes {
            self.by_label.entry(*hash).or_default().push(entry.clone());
        }
        self.by_key.insert(key, entry);
    }

    fn remove(&mut self, key: &Key) {
        let Some(entry) = self.by_key.remove(key) else { return };
        for hash in &entry.hashes {
            let Some(entries) = self.by_label.get_mut(hash) else { continue };
            entries.retain(|other| !Arc::ptr_eq(other, &entry));
            if entries.is_empty() {
                self.by_label.remove(hash);
            }
        }
    }

    /// The selectors that may match a pod.
    fn candidates<'a>(&'a self, pod: &'a Meta) -> impl Iterator<Item = &'a Arc<Entry>> {
        let labels = pod.labels.iter().map(|(key, value)| Some((&**key, &**value))).chain([None]);
        let entries = labels.filter_map(|label| self.by_label.get(&self.hash(&pod.namespace, label)));
        entries.flatten().filter(|entry| entry.key.namespace == *pod.namespace)
    }
}

/// The pod selectors of all objects of an informer.
pub(crate) struct Selectors(Index<Data>);

impl Selectors {
    /// Reads the selectors with `parse` and follows their changes.
    pub(crate) fn follow(
        informer: &Informer,
        parse: impl Fn(&Object) -> Option<LabelSelector> + Send + 'static,
    ) -> Self {
        let data = Data { parse: Box::new(parse), by_key: HashMap::new(), by_label: HashMap::new() };
        Selectors(Index::follow(informer, data, Data::apply))
    }

    /// The objects that select a pod, by name.
    pub(crate) fn matching(&self, pod: &Object) -> Vec<Key> {
        let meta = pod.meta();
        let mut keys: Vec<Key> = self.0.read(|data| {
            let matching = data.candidates(meta).filter(|entry| entry.selector.matches(&meta.labels));
            matching.map(|entry| entry.key.clone()).collect()
        });
        keys.sort();
        keys
    }

    /// The objects that select a pod before or after its change.
    pub(crate) fn affected(&self, change: &Change) -> Vec<Key> {
        let mut keys = change.new.as_ref().map_or_else(Vec::new, |pod| self.matching(pod));
        if let Some(old) = change.old.as_ref().filter(|old| !has_labels(old, change.new.as_deref())) {
            keys.extend(self.matching(old));
        }
        keys
    }

    /// The objects that may adopt a pod, if it has just become a pod without a controller that they select. Other changes do not matter
    /// to them.
    pub(crate) fn adopters(&self, change: &Change) -> Vec<Key> {
        let is_orphan = |pod: &Object| pod.meta().controller().is_none();
        let Some(pod) = change.new.as_ref().filter(|pod| is_orphan(pod)) else { return Vec::new() };
        let known = change.old.as_ref().is_some_and(|old| {
            old.meta().uid == pod.meta().uid && is_orphan(old) && has_labels(old, Some(pod))
        });
        if known { Vec::new() } else { self.matching(pod) }
    }
}

/// The label selector in `spec.selector`.
pub(crate) fn selector(object: &Object) -> Option<LabelSelector> {
    LabelSelector::from_structure(Some(&Workload::decode(object).spec.selector))
}

/// Whether a version of a pod exists and has the labels of another.
fn has_labels(pod: &Object, other: Option<&Object>) -> bool {
    other.is_some_and(|other| other.meta().labels == pod.meta().labels)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Api, object_of};
    use serde_json::{Value, json};

    fn set(name: &str, namespace: &str, app: &str) -> Value {
        let metadata = json!({"name": name, "namespace": namespace});
        json!({"metadata": metadata, "spec": {"selector": {"matchLabels": {"app": app}}}})
    }

    fn pod(uid: &str, app: &str, controller: Option<&str>, phase: &str) -> Option<Arc<Object>> {
        let owner = |uid: &str| json!({"kind": "K", "name": uid, "uid": uid, "controller": true});
        let owners: Vec<Value> = controller.map(owner).into_iter().collect();
        let metadata = json!({"name": "p", "namespace": "d", "uid": uid, "labels": {"app": app},
            "ownerReferences": owners});
        let tree = json!({"metadata": metadata, "status": {"phase": phase}});
        Some(Arc::new(Object::from_value(tree, 1, &[]).unwrap()))
    }

    fn names(keys: Vec<Key>) -> String {
        keys.into_iter().map(|key| key.name).collect::<Vec<_>>().join(" ")
    }

    async fn selectors(api: &Arc<Api>) -> (Informer, Selectors) {
        let informer = api.informer("sets").await;
        let selectors = Selectors::follow(&informer, selector);
        (informer, selectors)
    }

    #[tokio::test]
    async fn selectors_follow_the_changes_of_their_objects() {
        let api = Api::start();
        for (name, namespace, app) in
            [("a", "d", "web"), ("b", "d", "web"), ("c", "d", "api"), ("a", "e", "web")]
        {
            api.put("sets", set(name, namespace, app));
        }
        api.put("sets", json!({"metadata": {"name": "none", "namespace": "d"}}));
        let (informer, selectors) = selectors(&api).await;
        let change = |old, new| names(selectors.affected(&Change { old, new }));
        assert_eq!(change(None, pod("u", "web", None, "")), "a b");
        assert_eq!(change(pod("u", "web", None, ""), pod("u", "web", None, "Running")), "a b");
        assert_eq!(change(pod("u", "web", None, ""), pod("u", "api", None, "")), "c a b");
        assert_eq!(change(pod("u", "api", None, ""), None), "c");

        let last = api.put("sets", set("a", "d", "api")).revision();
        while informer.reached() < last {
            tokio::task::yield_now().await;
        }
        assert_eq!(change(None, pod("u", "web", None, "")), "b");
    }

    #[tokio::test]
    async fn a_pod_wakes_only_those_that_may_adopt_it_and_only_once() {
        let api = Api::start();
        for (name, app) in [("a", "web"), ("b", "api")] {
            api.put("sets", set(name, "d", app));
        }
        let (_informer, selectors) = selectors(&api).await;
        let change = |old, new| names(selectors.adopters(&Change { old, new }));
        let orphan = |phase| pod("u", "web", None, phase);
        assert_eq!(change(None, orphan("")), "a");
        assert_eq!(change(orphan(""), orphan("Running")), "", "a change of its status");
        assert_eq!(change(pod("u", "api", None, ""), orphan("")), "a");
        assert_eq!(change(pod("u", "web", Some("x"), ""), orphan("")), "a", "its controller has released it");
        assert_eq!(change(pod("v", "web", None, ""), orphan("")), "a", "another pod of this name");
        assert_eq!(change(orphan(""), pod("u", "web", Some("x"), "")), "");
        assert_eq!(change(orphan(""), None), "");
    }

    #[test]
    fn the_index_agrees_with_a_scan_and_tries_few_selectors() {
        let parse = |object: &Object| LabelSelector::parse(object.value()["selector"].as_str()?).ok();
        let mut data = Data { parse: Box::new(parse), by_key: HashMap::new(), by_label: HashMap::new() };
        let put = |data: &mut Data, name: usize, selector: Option<&str>| {
            let tree =
                json!({"metadata": {"name": name.to_string(), "namespace": "d"}, "selector": selector});
            data.apply(&Change { old: None, new: Some(object_of(&tree)) });
        };
        let pod = |a: &str, b: &str| Meta {
            namespace: "d".into(),
            labels: [("a".into(), a.into()), ("b".into(), b.into())].into(),
            ..Meta::default()
        };
        let selectors = ["", "a=0", "a=1,b=1", "a in (1,0,1)", "a!=1", "b,a=9"].map(Some);
        for step in 0..100 {
            put(&mut data, step % 5, selectors.get(step % 7).copied().flatten());
            for pod in [pod("0", "0"), pod("1", "0"), pod("1", "1"), pod("2", "1")] {
                let matching = |entries: Vec<&Arc<Entry>>| {
                    let matching = entries.into_iter().filter(|entry| entry.selector.matches(&pod.labels));
                    let mut keys: Vec<Key> = matching.map(|entry| entry.key.clone()).collect();
                    keys.sort();
                    keys
                };
                assert_eq!(
                    matching(data.candidates(&pod).collect()),
                    matching(data.by_key.values().collect())
                );
            }
        }
        (0..5).for_each(|name| put(&mut data, name, None));
        assert!(data.by_label.is_empty() && data.by_key.is_empty());
        (0..100).for_each(|name| put(&mut data, name, Some(&format!("a=shop,b={name}"))));
        assert_eq!(data.candidates(&pod("shop", "7")).count(), 2, "its own, and the first one");
    }
}
