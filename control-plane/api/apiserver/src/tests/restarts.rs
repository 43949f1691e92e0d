//! Watches that continue over restarts of store and caches, on random histories.

use futures::FutureExt;
use serde_json::json;
use skep_object::{GroupResource, Object};
use skep_registry::cache::{Caches, store_key};
use skep_registry::registry::{Registry, WatchEvent, WatchQuery, WatchStart};
use skep_registry::selection::Selection;
use skep_store::{Config, Op, Store, Txn, TxnOutcome};
use skep_testing::Random;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The first one changes often, the last one rarely.
const RESOURCES: [&str; 3] = ["pods", "configmaps", "secrets"];
/// Namespace and name that watches select; empty for all.
const SCOPES: [(&str, &str); 4] = [("", ""), ("n0", ""), ("", "o1"), ("n1", "o2")];

/// An event: revision, type, namespace and name.
type Record = (u64, &'static str, String, String);

/// A store, and all changes that were ever made in it.
struct History {
    random: Random,
    changes: BTreeMap<&'static str, Vec<Record>>,
}

impl History {
    async fn change(&mut self, store: &Store) {
        let resource = RESOURCES[[0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 2][self.random.below(12)]];
        let (namespace, name) = (format!("n{}", self.random.below(2)), format!("o{}", self.random.below(3)));
        let key = store_key(&GroupResource::new("", resource), &namespace, &name);
        let value = Object::canonical(json!({"metadata": {"namespace": namespace, "name": name}})).unwrap();
        let (kind, op) = match (store.get(key.as_bytes()), self.random.below(2)) {
            (None, _) => ("ADDED", Op::Put { key: key.into(), value }),
            (Some(_), 0) => ("MODIFIED", Op::Put { key: key.into(), value }),
            (Some(_), _) => ("DELETED", Op::Delete { key: key.into() }),
        };
        let outcome = store.txn(Txn { compare: Vec::new(), ops: vec![op] }).await.unwrap();
        let TxnOutcome::Committed { revision } = outcome else { panic!("{outcome:?}") };
        self.changes.entry(resource).or_default().push((revision, kind, namespace, name));
    }

    fn after(&self, resource: &str, (namespace, name): (&str, &str), revision: u64) -> Vec<Record> {
        let all = self.changes.get(resource).into_iter().flatten();
        let is_selected =
            |seen: &&Record| [&*seen.2, ""].contains(&namespace) && [&*seen.3, ""].contains(&name);
        all.filter(|seen| seen.0 > revision).filter(is_selected).cloned().collect()
    }
}

async fn start(config: &Config) -> (Store, Registry) {
    let store = Store::open(config.clone()).await.unwrap();
    let caches = Caches::start(store.clone(), skep_kinds::table()).await.unwrap();
    (store, Registry::new(caches, Arc::new(super::AllowAll), Default::default()))
}

/// The events of a watch so far; none if its revision is too old.
async fn watch(registry: &Registry, resource: &str, scope: (&str, &str), after: u64) -> Option<Vec<Record>> {
    let row = registry.caches().row("", "v1", resource).unwrap();
    let query = WatchQuery {
        namespace: scope.0.into(),
        selection: if scope.1.is_empty() {
            Selection::default()
        } else {
            Selection::default().named(scope.1)
        },
        begin: WatchStart::After(after),
        mark_initial_end: false,
        bookmarks: true,
        timeout: Duration::from_secs(3600),
    };
    let mut watch = registry.watch(&row, query).await.unwrap();
    let mut seen = Vec::new();
    while let Some(events) = watch.next().now_or_never() {
        for event in events.unwrap().inspect_err(|status| assert!(status.is_expired())).ok()? {
            let (kind, object) = match event {
                WatchEvent::Added(object, _) => ("ADDED", object),
                WatchEvent::Modified(object, _) => ("MODIFIED", object),
                WatchEvent::Deleted(object, _) => ("DELETED", object),
                WatchEvent::Bookmark { .. } => continue,
            };
            let meta = object.meta();
            seen.push((object.revision(), kind, meta.namespace.to_string(), meta.name.to_string()));
        }
    }
    let last = watch.last_bookmark();
    assert!(
        matches!(last, Some(WatchEvent::Bookmark { revision, .. }) if revision == registry.caches().reached())
    );
    Some(seen)
}

/// With a checkpoint after every few writes.
fn config(dir: &Path) -> Config {
    Config { checkpoint_bytes: 2 << 10, segment_bytes: 64 << 10, ..Config::new(dir) }
}

#[tokio::test]
async fn a_watch_continues_over_restarts_without_a_gap_or_not_at_all() {
    let (mut beyond_history, mut refused) = (0, 0);
    for seed in 1..=4 {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        // With it, a store stops as if it were killed: without a last checkpoint.
        config.lasting_history = Duration::from_secs(3600 * (seed % 2));
        let mut history = History { random: Random::new(seed), changes: BTreeMap::new() };
        for round in 0..4 {
            let (store, registry) = start(&config).await;
            let (oldest, now) = (store.oldest_revision(), store.revision());
            for (resource, after) in RESOURCES.into_iter().flat_map(|one| (0..=now).map(move |at| (one, at)))
            {
                let scope = SCOPES[history.random.below(4)];
                let context = format!("seed {seed}, round {round}: {resource} {scope:?} after {after}");
                let Some(seen) = watch(&registry, resource, scope, after).await else {
                    let is_changed = !history.after(resource, SCOPES[0], after).is_empty();
                    assert!(after < oldest && is_changed, "{context} could continue");
                    refused += 1;
                    continue;
                };
                assert_eq!(seen, history.after(resource, scope, after), "{context}");
                beyond_history += u32::from(after < oldest);
            }
            for _ in 0..history.random.below(50) {
                history.change(&store).await;
            }
            if history.random.below(4) == 0 {
                store.compact(history.random.below(store.revision() + 1)).await.unwrap();
            }
            store.shutdown().await;
        }
    }
    assert!(beyond_history > 0 && refused > 0, "{beyond_history} {refused}");
}

#[tokio::test]
async fn the_latest_changes_survive_a_restart_whenever_the_last_checkpoint_was_written() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config { lasting_history: Duration::from_secs(3600), ..config(dir.path()) };
    let mut history = History { random: Random::new(7), changes: BTreeMap::new() };
    let (mut store, _) = start(&config).await;
    while !dir.path().join("checkpoint/current").exists() {
        history.change(&store).await;
    }
    for count in [0, 9, 17, 30] {
        for _ in 0..count {
            history.change(&store).await;
        }
        store.shutdown().await;
        let registry;
        (store, registry) = start(&config).await;
        assert!(store.oldest_revision() > 0);
        let after = store.revision() - 2;
        assert_eq!(
            watch(&registry, "pods", SCOPES[0], after).await,
            Some(history.after("pods", SCOPES[0], after))
        );
    }
}
