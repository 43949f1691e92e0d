//! The pods of each controller, so that a reconcile does not read all pods of the namespace.

use crate::index::Index;
use crate::objects::controlled_by;
use skep_client::{Change, Informer};
use skep_object::{LabelSelector, Object};
use skep_views::PodObject;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// A namespace, and the uid of a controller, or `None` for pods without one.
type Group = (Box<str>, Option<Box<str>>);

type Names = HashMap<Group, BTreeSet<Box<str>>>;

fn apply(names: &mut Names, change: &Change) {
    let versions = [&change.old, &change.new];
    let [old, new] = versions.map(|pod| pod.as_deref().map(|pod| (group(pod), &pod.meta().name)));
    if old == new {
        return;
    }
    if let Some((group, name)) = old
        && let Some(of_group) = names.get_mut(&group)
    {
        of_group.remove(name);
        if of_group.is_empty() {
            names.remove(&group);
        }
    }
    if let Some((group, name)) = new {
        names.entry(group).or_default().insert(name.clone());
    }
}

fn group(pod: &Object) -> Group {
    let meta = pod.meta();
    (meta.namespace.clone(), meta.controller().map(|owner| owner.uid.clone()))
}

/// Finds the pods of a controller; clones share the index.
#[derive(Clone)]
pub(crate) struct PodsByOwner {
    pods: Informer,
    names: Index<Names>,
}

impl PodsByOwner {
    /// Creates an index that follows an informer.
    pub(crate) fn follow(pods: &Informer) -> Self {
        PodsByOwner { pods: pods.clone(), names: Index::follow(pods, Names::new(), apply) }
    }

    /// Names of the pods of a namespace that have one of these controllers.
    fn names(&self, namespace: &str, uids: &[Option<&str>]) -> BTreeSet<Box<str>> {
        let groups = uids.iter().map(|uid| -> Group { (namespace.into(), uid.map(Into::into)) });
        self.names.read(|names| groups.filter_map(|group| names.get(&group)).flatten().cloned().collect())
    }

    /// The pods that an owner controls, by name.
    pub(crate) fn controlled(&self, namespace: &str, uid: &str) -> Vec<Arc<Object>> {
        let names = self.names(namespace, &[Some(uid)]);
        let pods = names.iter().filter_map(|name| self.pods.get(namespace, name));
        pods.filter(|pod| controlled_by(pod.meta(), uid)).collect()
    }

    /// The pods that an owner controls or may adopt, by name.
    pub(crate) fn candidates(&self, namespace: &str, uid: &str, selector: &LabelSelector) -> Vec<PodObject> {
        let names = self.names(namespace, &[Some(uid), None]);
        let pods = names.iter().filter_map(|name| self.pods.get(namespace, name));
        // The index may be newer or older than a pod.
        let is_candidate = |pod: &Arc<Object>| match pod.meta().controller() {
            Some(owner) => &*owner.uid == uid,
            None => selector.matches(&pod.meta().labels),
        };
        PodObject::all(pods.filter(is_candidate))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::{Value, json};

    fn pod(name: &str, namespace: &str, controller: Option<&str>, app: &str) -> Value {
        let owner = |uid: &str| json!({"kind": "K", "name": uid, "uid": uid, "controller": true});
        let owners: Vec<Value> = controller.map(owner).into_iter().collect();
        let labels = json!({"app": app});
        json!({"metadata":
            {"name": name, "namespace": namespace, "labels": labels, "ownerReferences": owners}})
    }

    #[tokio::test]
    async fn an_owner_finds_its_pods_and_those_that_it_may_adopt() {
        let api = Api::start();
        for (name, namespace, controller, app) in [
            ("a", "d", None, "web"),
            ("b", "d", Some("u"), "web"),
            ("c", "d", Some("u"), "other"),
            ("d", "d", None, "other"),
            ("e", "d", Some("x"), "web"),
            ("f", "e", None, "web"),
        ] {
            api.put("pods", pod(name, namespace, controller, app));
        }
        let informer = api.informer("pods").await;
        let pods = PodsByOwner::follow(&informer);
        let selector = LabelSelector::from_structure(Some(&json!({"matchLabels": {"app": "web"}}))).unwrap();
        let names = || {
            let candidates = pods.candidates("d", "u", &selector);
            candidates.iter().map(|pod| pod.meta().name.to_string()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(names(), "a b c");
        let controlled = pods.controlled("d", "u");
        assert_eq!(controlled.iter().map(|pod| &*pod.meta().name).collect::<Vec<_>>(), ["b", "c"]);

        // One is adopted by another owner, one is released, and one is new.
        api.put("pods", pod("a", "d", Some("x"), "web"));
        api.put("pods", pod("c", "d", None, "other"));
        let last = api.put("pods", pod("g", "d", Some("u"), "web")).revision();
        while informer.reached() < last {
            tokio::task::yield_now().await;
        }
        assert_eq!(names(), "b g", "a change that the informer has seen counts at once");
    }

    #[tokio::test]
    async fn a_reconcile_reads_only_pods_that_may_be_its_own() {
        let api = Api::start();
        for n in 0..100 {
            api.put("pods", pod(&format!("{n}"), "d", Some(&format!("set-{}", n % 10)), "web"));
        }
        let pods = PodsByOwner::follow(&api.informer("pods").await);
        assert_eq!(pods.names("d", &[Some("set-3"), None]).len(), 10);
        assert!(pods.names("e", &[Some("set-3"), None]).is_empty());
    }
}
