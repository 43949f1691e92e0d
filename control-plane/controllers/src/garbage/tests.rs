use super::*;
use crate::testing::Api;
use skep_client::Collection;
use skep_object::{GroupVersionKind, Object};
use skep_views::collections::{CONFIG_MAPS, SERVICES};

const OWNERS: usize = 0;
const OWNED: usize = 1;

fn resource(plural: &'static str, kind: &'static str) -> ManagedResource {
    let collection = Collection::core(plural);
    ManagedResource { collection, kind: GroupVersionKind::new("", "v1", kind), namespaced: true }
}

fn collector(api: &Arc<Api>) -> Collector {
    Collector {
        client: api.clone(),
        events: Recorder::start(api.clone(), "test", ""),
        graph: Mutex::default(),
        unlisted: Mutex::default(),
        served: watch::channel(Vec::new()).1,
        deleted_definitions: Mutex::default(),
        resources: RwLock::new(vec![resource("services", "Service"), resource("configmaps", "ConfigMap")]),
    }
}

fn object(name: &str, owner: Option<&str>) -> Value {
    let owners: Vec<Value> = owner
        .map(|name| {
            json!({"apiVersion": "v1", "kind": "Service", "name": name, "uid": name, "blockOwnerDeletion": true})
        })
        .into_iter()
        .collect();
    json!({"metadata": {"name": name, "namespace": "d", "ownerReferences": owners}})
}

fn change(old: Option<&Arc<Object>>, new: Option<&Arc<Object>>) -> Change {
    Change { old: old.cloned(), new: new.cloned() }
}

#[tokio::test]
async fn an_object_is_kept_after_its_owner_reference_was_removed() {
    let api = Api::start();
    let collector = collector(&api);
    let owner = api.put("services", object("owner", None));
    let owned = api.put("configmaps", object("kept", Some("owner")));
    let other = api.put("configmaps", object("left", Some("owner")));
    collector.update_graph(OWNERS, &change(None, Some(&owner)));
    collector.update_graph(OWNED, &change(None, Some(&owned)));
    collector.update_graph(OWNED, &change(None, Some(&other)));

    // The owner reference is removed and then the owner deleted; the collector sees both in the other order.
    let free = api.put("configmaps", object("kept", None));
    collector.update_graph(OWNERS, &change(Some(&owner), None));
    let early = collector.reconcile("kept").await;
    assert!(early.is_err_and(|status| status.is_conflict()), "the conflict causes another reconcile");
    collector.reconcile("left").await.unwrap();
    assert_eq!(api.names("configmaps"), ["kept"]);

    collector.update_graph(OWNED, &change(Some(&owned), Some(&free)));
    assert_eq!(collector.reconcile("kept").await.unwrap(), None);
    assert_eq!(api.names("configmaps"), ["kept"]);
}

/// A collector that knows a deleted owner with this finalizer, and its dependents `a` and `b`.
fn waiting_owner(api: &Arc<Api>, finalizer: &str) -> Collector {
    let collector = collector(api);
    let mut owner = object("owner", None);
    owner["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    owner["metadata"]["finalizers"] = json!([finalizer]);
    collector.update_graph(OWNERS, &change(None, Some(&api.put("services", owner))));
    for name in ["a", "b"] {
        let owned = api.put("configmaps", object(name, Some("owner")));
        collector.update_graph(OWNED, &change(None, Some(&owned)));
    }
    collector
}

async fn has_owner(api: &Api, name: &str) -> bool {
    match api.get(&CONFIG_MAPS.item("d", name)).await {
        Ok(object) => !object.meta().owner_references.is_empty(),
        Err(status) => !status.is_not_found(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_dependent_that_cannot_be_changed_does_not_delay_others() {
    for (finalizer, verb) in [(graph::FOREGROUND, "delete"), (graph::ORPHAN, "patch")] {
        let api = Api::start();
        let collector = waiting_owner(&api, finalizer);
        api.refuse(verb, "configmaps", "a");
        assert!(collector.reconcile("owner").await.is_err(), "the error causes another reconcile");
        assert!(!has_owner(&api, "b").await, "{finalizer}");

        let api = Api::start();
        let collector = waiting_owner(&api, finalizer);
        api.stall(verb, "configmaps", "a");
        assert!(tokio::time::timeout(RETRY_DELAY, collector.reconcile("owner")).await.is_err());
        assert!(!has_owner(&api, "b").await, "{finalizer}");
    }
}

#[tokio::test]
async fn an_owner_does_not_wait_for_dependents_that_do_not_block_its_deletion() {
    let api = Api::start();
    let collector = collector(&api);
    let mut owner = object("owner", None);
    owner["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    owner["metadata"]["finalizers"] = json!([graph::FOREGROUND, "example.com/cleanup"]);
    collector.update_graph(OWNERS, &change(None, Some(&api.put("services", owner))));
    for name in ["a", "b"] {
        let mut owned = object(name, Some("owner"));
        owned["metadata"]["ownerReferences"][0]["blockOwnerDeletion"] = false.into();
        collector.update_graph(OWNED, &change(None, Some(&api.put("configmaps", owned))));
    }
    api.refuse("delete", "configmaps", "a");
    collector.reconcile("owner").await.unwrap();
    assert_eq!(api.names("configmaps"), ["a"]);
    let owner = api.get(&SERVICES.item("d", "owner")).await.unwrap();
    assert_eq!(owner.meta().finalizers, ["example.com/cleanup".into()] as [Box<str>; 1]);
}

#[tokio::test(start_paused = true)]
async fn a_cluster_scoped_object_with_a_namespaced_owner_is_kept_and_reported() {
    let api = Api::start();
    let collector = collector(&api);
    let mut owned = object("owned", Some("owner"));
    owned["metadata"]["namespace"] = Value::Null;
    collector.update_graph(OWNED, &change(None, Some(&api.put("configmaps", owned))));
    let owner = api.put("services", object("owner", None));
    for change in [None, Some(change(None, Some(&owner))), Some(change(Some(&owner), None))] {
        change.iter().for_each(|change| drop(collector.update_graph(OWNERS, change)));
        assert_eq!(collector.reconcile("owned").await.unwrap(), None);
    }
    assert_eq!(api.names("configmaps"), ["owned"]);
    assert_eq!(api.events(1).await[0]["reason"], "OwnerRefInvalidNamespace");
}
