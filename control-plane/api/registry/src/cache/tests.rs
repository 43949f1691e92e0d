//! Which changes wake a watcher, which ones it may miss, and which objects are found without reading all.

use super::resource::Cache;
use super::{Lagged, Property, Trigger, Watcher};
use bytes::Bytes;
use futures::FutureExt;
use serde_json::json;
use skep_object::Object;
use skep_store::{Event, EventKind};
use std::sync::Arc;
use std::time::Duration;

/// A cache of pods, to which changes are applied as the feed does.
struct Pods {
    cache: Arc<Cache>,
    node_name: Property,
    revision: u64,
}

impl Pods {
    fn new() -> Self {
        Pods::with_history(0)
    }

    fn with_history(history_bytes: usize) -> Self {
        let table = skep_kinds::table();
        let row = table.get("", "v1", "pods").unwrap();
        let index = row.selectable_fields.iter().position(|path| path == "spec.nodeName").unwrap();
        Pods {
            cache: Arc::new(Cache::new(row, history_bytes)),
            node_name: Property::Field(index),
            revision: 0,
        }
    }

    fn put(&mut self, name: &str, node: &str, text: &str) {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "d"},
            "spec": {"nodeName": node}, "status": {"message": text}});
        self.apply(name, EventKind::Put, Object::canonical(pod).unwrap());
    }

    fn delete(&mut self, name: &str) {
        self.apply(name, EventKind::Delete, Bytes::new());
    }

    fn apply(&mut self, name: &str, kind: EventKind, value: Bytes) {
        self.revision += 1;
        let event = Event { key: Bytes::new(), value, kind, revision: self.revision, prev: None };
        self.cache.apply(&format!("d/{name}"), &event);
    }

    fn watch(&self, after: u64, property: Property, value: &str) -> Watcher {
        let trigger = Trigger { property, value: value.into() };
        self.cache.watch(after).unwrap().limited_to(Some(trigger))
    }

    /// The names of the selected pods from a key on; none if all pods would have to be read.
    fn select(&self, namespace: &str, start: &str, property: Property, value: &str) -> Option<Vec<String>> {
        let trigger = Trigger { property, value: value.into() };
        let view = self.cache.select(0, namespace, start, &trigger)?;
        Some(view.items.iter().map(|pod| pod.meta().name.to_string()).collect())
    }

    /// A watcher of the pods of a node.
    fn watch_node(&self, after: u64, node: &str) -> Watcher {
        self.watch(after, self.node_name, node)
    }
}

fn is_woken(watcher: &mut Watcher) -> bool {
    watcher.wait().now_or_never().is_some()
}

/// The names and event types of the next changes.
fn taken(watcher: &mut Watcher) -> Vec<String> {
    let changes = watcher.take(100).unwrap();
    changes.iter().map(|change| format!("{} {}", change.event_type(), change.object.meta().name)).collect()
}

#[test]
fn a_change_wakes_only_the_watchers_that_it_concerns() {
    let mut pods = Pods::new();
    let mut nodes = ["n1", "n2", "n3"].map(|node| pods.watch_node(0, node));
    let mut named = pods.watch(0, Property::Name, "b");
    let mut all = pods.cache.watch(0).unwrap();
    let mut woken = |pods: &mut Pods, change: &dyn Fn(&mut Pods)| {
        change(pods);
        let watchers = nodes.iter_mut().chain([&mut named, &mut all]);
        watchers.map(|watcher| (is_woken(watcher), taken(watcher).len())).collect::<Vec<_>>()
    };
    let (no, yes) = ((false, 0), (true, 1));
    assert_eq!(woken(&mut pods, &|pods| pods.put("a", "n1", "")), [yes, no, no, no, yes]);
    assert_eq!(woken(&mut pods, &|pods| pods.put("b", "n2", "")), [no, yes, no, yes, yes]);
    // Both the old and the new value count.
    assert_eq!(woken(&mut pods, &|pods| pods.put("a", "n3", "")), [yes, no, yes, no, yes]);
    assert_eq!(woken(&mut pods, &|pods| pods.delete("b")), [no, yes, no, yes, yes]);
}

#[test]
fn a_watcher_gets_the_changes_since_its_revision_whoever_watched_before() {
    let mut pods = Pods::new();
    for (name, node) in [("a", "n1"), ("b", "n2"), ("c", "n1")] {
        pods.put(name, node, "");
    }
    let mut late = pods.watch_node(2, "n1");
    let mut early = pods.watch_node(0, "n1");
    pods.put("d", "n1", "");
    assert_eq!(taken(&mut late), ["ADDED c", "ADDED d"]);
    assert_eq!(taken(&mut early), ["ADDED a", "ADDED c", "ADDED d"]);
    drop((late, early));
    pods.put("e", "n1", "");
    assert_eq!(taken(&mut pods.watch_node(4, "n1")), ["ADDED e"]);
}

#[test]
fn a_watcher_only_falls_behind_if_a_change_that_concerns_it_is_dropped() {
    let mut pods = Pods::new();
    pods.put("a", "n1", "");
    let (mut quiet, mut slow) = (pods.watch_node(1, "n1"), pods.watch_node(1, "n2"));
    let mut all = pods.cache.watch(1).unwrap();
    pods.put("b", "n2", "");
    // More than are kept.
    let text = "x".repeat(300 << 10);
    (0..80).for_each(|_| pods.put("c", "n3", &text));
    assert!(matches!(all.take(100), Err(Lagged)));
    assert!(matches!(slow.take(100), Err(Lagged)));
    assert!(is_woken(&mut quiet) && taken(&mut quiet).is_empty());
    assert!(
        pods.cache.watch(quiet.mark()).is_some(),
        "it is woken for a bookmark from which it can continue"
    );
    pods.put("c", "n3", "");
    assert!(!is_woken(&mut quiet));
    pods.put("a", "n1", "more");
    assert!(is_woken(&mut quiet));
    assert_eq!(taken(&mut quiet), ["MODIFIED a"]);

    pods.cache.reset(&[], pods.revision, pods.revision);
    assert!(is_woken(&mut quiet), "it has to begin again");
    assert!(matches!(quiet.take(100), Err(Lagged)));
}

#[tokio::test(start_paused = true)]
async fn old_changes_are_dropped_except_for_the_latest() {
    let mut pods = Pods::new();
    (0..100).for_each(|_| pods.put("a", "n1", ""));
    tokio::time::advance(Duration::from_secs(301)).await;
    assert!(pods.cache.watch(0).is_some());
    pods.put("a", "n1", "");
    assert!(pods.cache.watch(36).is_none());
    assert_eq!(pods.cache.watch(37).unwrap().take(100).unwrap().len(), 64);
    (0..100).for_each(|_| pods.put("a", "n1", ""));
    assert_eq!(pods.cache.watch(101).unwrap().take(1000).unwrap().len(), 100, "new changes are kept");
}

#[tokio::test(start_paused = true)]
async fn no_old_change_of_a_burst_is_kept() {
    let mut pods = Pods::new();
    (0..1000).for_each(|_| pods.put("a", "n1", ""));
    let mut current = pods.cache.watch(1000).unwrap();
    let wait = async |pods: &Pods| {
        tokio::time::advance(Duration::from_secs(301)).await;
        pods.cache.drop_old_changes();
    };
    wait(&pods).await;
    assert!(pods.cache.watch(999).is_none() && pods.cache.watch(1000).is_some());
    pods.put("b", "n1", "");
    assert_eq!(taken(&mut current), ["ADDED b"]);
    wait(&pods).await;
    assert!(pods.cache.watch(1000).is_some(), "the resource is quiet again");
}

#[test]
fn objects_are_found_by_name_and_by_a_field_that_many_watch() {
    let mut pods = Pods::new();
    for (name, node) in [("a", "n1"), ("b", "n2"), ("c", "n1")] {
        pods.put(name, node, "");
    }
    let found = |names: &[&str]| Some(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
    assert_eq!(pods.select("d", "", Property::Name, "b"), found(&["b"]));
    assert_eq!(pods.select("d", "", Property::Name, "x"), found(&[]));
    assert_eq!(pods.select("", "", Property::Name, "b"), None, "each namespace may have one");
    let node = pods.node_name;
    assert_eq!(pods.select("d", "", node, "n1"), None);
    let watchers: Vec<Watcher> = (1..=8).map(|n| pods.watch_node(0, &format!("n{n}"))).collect();
    assert_eq!(pods.select("d", "", node, "n1"), found(&["a", "c"]));
    pods.put("a", "n2", "");
    pods.put("d", "n1", "");
    pods.delete("c");
    assert_eq!(pods.select("", "", node, "n1"), found(&["d"]));
    assert_eq!(pods.select("d", "", node, "n2"), found(&["a", "b"]));
    assert_eq!(pods.select("d", "d/b", node, "n2"), found(&["b"]), "from a key on");
    assert_eq!(pods.select("other", "", node, "n2"), found(&[]));
    assert_eq!(pods.select("d", "", node, "n9"), found(&[]), "a node without pods and watchers");
    drop(watchers);
    assert_eq!(pods.select("d", "", node, "n1"), None);
}

#[test]
fn replaced_versions_lose_their_decoded_views_after_a_while() {
    let mut pods = Pods::new();
    let decoded = |pods: &Pods| Arc::downgrade(&pods.cache.get("d/a").unwrap().derived(|_| ()));
    pods.put("a", "n", "first");
    let replaced = decoded(&pods);
    pods.put("a", "n", "second");
    let current = decoded(&pods);
    assert!(replaced.upgrade().is_some(), "informers have yet to compare both versions");
    (0..super::resource::DECODED_CHANGES).for_each(|_| pods.put("b", "n", ""));
    assert!(replaced.upgrade().is_none() && current.upgrade().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_busy_resource_keeps_more_changes_while_they_are_recent() {
    let mut pods = Pods::with_history(40 << 20);
    let text = "x".repeat(100 << 10);
    (0..190).for_each(|_| pods.put("a", "n1", &text));
    tokio::time::advance(super::RECENT).await;
    pods.cache.drop_old_changes();
    assert!(pods.cache.watch(0).is_some());
    (0..20).for_each(|_| pods.put("a", "n1", &text));
    assert!(pods.cache.watch(0).is_none() && pods.cache.watch(10).is_some(), "20 MiB are kept");
    tokio::time::advance(Duration::from_secs(1)).await;
    pods.cache.drop_old_changes();
    assert!(pods.cache.watch(40).is_none() && pods.cache.watch(50).is_some(), "16 MiB are kept");
}

#[test]
fn watchers_of_another_namespace_are_not_woken() {
    let mut pods = Pods::new();
    let named = || Some(Trigger { property: Property::Name, value: "a".into() });
    let mut watchers = [(None, "d"), (None, "e"), (named(), "d"), (named(), "e"), (named(), "")].map(
        |(selected, namespace)| pods.cache.watch(0).unwrap().limited_to(Trigger::within(selected, namespace)),
    );
    pods.put("a", "n1", "");
    assert_eq!(watchers.each_mut().map(is_woken), [true, false, true, false, true]);
    assert_eq!(watchers.each_mut().map(|watcher| taken(watcher).len()), [1, 0, 1, 0, 1]);
}

#[test]
fn watchers_that_begin_at_any_revision_get_the_changes_of_their_node() {
    let mut pods = Pods::new();
    let mut running = Vec::new();
    for n in 0..60_u64 {
        pods.put(&format!("p{}", n % 7), &format!("n{}", n * n % 5), "");
        let (after, node) = (n * 37 % (n + 1) * 11 % (n + 1), format!("n{}", n % 5));
        running.push((after, pods.watch_node(after, &node), node));
    }
    for (after, mut watcher, node) in running {
        let is_on_node = |pod: &Object| pod.value()["spec"]["nodeName"] == *node;
        let mut expected = pods.cache.watch(after).unwrap().take(100).unwrap();
        expected.retain(|change| {
            is_on_node(&change.object) || change.previous.as_deref().is_some_and(is_on_node)
        });
        let found = watcher.take(100).unwrap();
        assert!(found.iter().map(Arc::as_ptr).eq(expected.iter().map(Arc::as_ptr)), "{node} after {after}");
    }
}

#[test]
fn the_changes_of_all_resources_share_one_budget() {
    const BUDGET: usize = 4 << 20;
    let mut all: Vec<Pods> = (0..11).map(|_| Pods::with_history(BUDGET)).collect();
    let text = "x".repeat(100 << 10);
    for pods in &mut all[1..] {
        (0..60).for_each(|_| pods.put("a", "n1", &text));
    }
    (0..60).for_each(|_| all[0].put("a", "n1", ""));
    let mut selective = all[1].watch_node(60, "n2");
    super::budget::Budget::new(BUDGET).enforce(all.iter().map(|pods| &pods.cache));
    let kept: usize = all.iter().map(|pods| pods.cache.history_bytes()).sum();
    assert!((BUDGET / 2..=BUDGET).contains(&kept), "{kept}");
    assert!(all[0].cache.watch(0).is_some(), "the quiet resource keeps its changes");
    assert!(all[1].cache.watch(0).is_none() && all[1].cache.watch(58).is_some());
    assert!(is_woken(&mut selective) && taken(&mut selective).is_empty());
    assert_eq!(selective.mark(), 60, "it gets a bookmark from which it can continue");
}

#[tokio::test(start_paused = true)]
async fn replaced_versions_of_a_quiet_resource_lose_their_decoded_views() {
    let mut pods = Pods::new();
    pods.put("a", "n", "first");
    let replaced = Arc::downgrade(&pods.cache.get("d/a").unwrap().derived(|_| ()));
    pods.put("a", "n", "second");
    pods.cache.drop_old_changes();
    assert!(replaced.upgrade().is_some());
    tokio::time::advance(Duration::from_secs(10)).await;
    pods.cache.drop_old_changes();
    assert!(replaced.upgrade().is_none());
}
