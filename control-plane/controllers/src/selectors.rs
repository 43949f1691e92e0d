//! Finds the objects whose selector matches a pod or a ReplicaSet, with each selector parsed once.

use crate::index::Index;
use crate::runtime::Key;
use skep_client::{Change, Informer};
use skep_object::{LabelSelector, Object};
use skep_views::{View, Workload};
use std::collections::{BTreeMap, HashMap};

/// Reads an object's selector; `None` selects nothing.
type Parser = Box<dyn Fn(&Object) -> Option<LabelSelector> + Send>;

struct Data {
    parse: Parser,
    /// By namespace and name.
    selectors: HashMap<Box<str>, BTreeMap<Box<str>, LabelSelector>>,
}

impl Data {
    fn apply(&mut self, change: &Change) {
        let Some(latest) = change.latest() else { return };
        let meta = latest.meta();
        if let Some(selector) = change.new.as_ref().and_then(|object| (self.parse)(object)) {
            self.selectors.entry(meta.namespace.clone()).or_default().insert(meta.name.clone(), selector);
        } else if let Some(of_namespace) = self.selectors.get_mut(&meta.namespace) {
            of_namespace.remove(&meta.name);
            if of_namespace.is_empty() {
                self.selectors.remove(&meta.namespace);
            }
        }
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
        let data = Data { parse: Box::new(parse), selectors: HashMap::new() };
        Selectors(Index::follow(informer, data, Data::apply))
    }

    /// The objects that select a pod, by name.
    pub(crate) fn matching(&self, pod: &Object) -> Vec<Key> {
        let meta = pod.meta();
        self.0.read(|data| {
            let of_namespace = data.selectors.get(&meta.namespace).into_iter().flatten();
            let matching = of_namespace.filter(|(_, selector)| selector.matches(&meta.labels));
            matching.map(|(name, _)| Key::new(&meta.namespace, name)).collect()
        })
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
    use crate::testing::Api;
    use serde_json::{Value, json};
    use std::sync::Arc;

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
}
