//! The garbage collector while the served version of a custom resource changes.

use super::{config, run, settle};
use crate::testing::Api;
use crate::{Config, ManagedResource};
use serde_json::{Value, json};
use skep_client::Collection;
use skep_object::{GroupVersionKind, Reason};
use skep_views::collections::{CONFIG_MAPS, CUSTOM_RESOURCE_DEFINITIONS};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

const OLD: &str = "v1beta1";
const NEW: &str = "v2";
/// Longer than a removed resource is watched.
const LONG: Duration = Duration::from_secs(100);

/// A collector, and the server's widgets.
struct Cluster {
    api: Arc<Api>,
    resources: watch::Sender<Vec<ManagedResource>>,
}

impl Cluster {
    async fn start() -> Self {
        let cluster = Cluster { api: Api::start(), resources: watch::channel(Vec::new()).0 };
        cluster.serve(Some(OLD)).await;
        let resources = cluster.resources.subscribe();
        run(&cluster.api, Config { resources, ..config("garbage-collector-controller") }).await;
        cluster
    }

    async fn serve(&self, version: Option<&'static str>) {
        let widgets = version.map(|version| (Collection::of("a.io", version, "widgets"), "Widget"));
        let all = [(CONFIG_MAPS, "ConfigMap"), (CUSTOM_RESOURCE_DEFINITIONS, "CustomResourceDefinition")];
        let managed = all.into_iter().chain(widgets).map(|(collection, kind)| {
            let of = collection.group_version.clone();
            let namespaced = collection != CUSTOM_RESOURCE_DEFINITIONS;
            ManagedResource {
                collection,
                kind: GroupVersionKind::new(of.group, of.version, kind),
                namespaced,
            }
        });
        [OLD, NEW].into_iter().for_each(|one| self.api.set_served(one, version == Some(one)));
        self.resources.send_replace(managed.collect());
        settle().await;
    }

    async fn remove(&self, resource: &str, name: &str) {
        self.api.remove(resource, &self.api.named(resource, name));
        settle().await;
    }
}

/// An object that belongs to the ConfigMap `map` or to the widget `widget`.
fn object(name: &str, owner: Option<&str>) -> Value {
    let reference = |owner| match owner {
        "map" => json!({"apiVersion": "v1", "kind": "ConfigMap", "name": owner, "uid": owner}),
        _ => json!({"apiVersion": "a.io/v1beta1", "kind": "Widget", "name": owner, "uid": owner}),
    };
    json!({"metadata": {"name": name, "namespace": "d", "ownerReferences": Vec::from_iter(owner.map(reference))}})
}

#[tokio::test(start_paused = true)]
async fn dependents_stay_known_when_their_version_changes() {
    let changes: [&[Option<&'static str>]; 4] =
        [&[Some(NEW)], &[Some(NEW), Some(OLD)], &[None, Some(OLD)], &[None, Some(NEW)]];
    for (versions, orphans) in changes.into_iter().flat_map(|versions| [(versions, true), (versions, false)])
    {
        let cluster = Cluster::start().await;
        let api = &cluster.api;
        let write_widgets = async || {
            for number in 0..20 {
                api.put("widgets", object(&format!("w{number}"), Some("map")));
                sleep(Duration::from_millis(1)).await;
            }
        };
        let mut owner = api.put("configmaps", object("map", None)).value();
        write_widgets().await;
        for version in versions {
            cluster.serve(*version).await;
        }
        write_widgets().await;
        sleep(LONG).await;
        if orphans {
            owner["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
            owner["metadata"]["finalizers"] = json!(["orphan"]);
            api.put("configmaps", owner);
            settle().await;
            assert!(api.named("configmaps", "map").meta().finalizers.is_empty(), "{versions:?}");
        }
        cluster.remove("configmaps", "map").await;
        let owners = api.all("widgets").into_iter().map(|widget| widget.meta().owner_references.len());
        assert_eq!(Vec::from_iter(owners), vec![0; if orphans { 20 } else { 0 }], "{versions:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dependent_is_deleted_once_it_is_served_again() {
    let cluster = Cluster::start().await;
    cluster.api.put("configmaps", object("map", None));
    cluster.api.put("widgets", object("widget", Some("map")));
    cluster.serve(None).await;
    cluster.remove("configmaps", "map").await;
    assert_eq!(cluster.api.names("widgets"), ["widget"]);
    cluster.serve(Some(NEW)).await;
    assert_eq!(cluster.api.names("widgets"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_deletion_of_an_owner_between_two_watches_is_noticed() {
    let cluster = Cluster::start().await;
    cluster.api.put("widgets", object("widget", None));
    cluster.api.put("configmaps", object("owned", Some("widget")));
    settle().await;
    cluster.api.refuse_reads("widgets", Some(Reason::InternalError));
    cluster.serve(Some(NEW)).await;
    cluster.remove("widgets", "widget").await;
    cluster.api.refuse_reads("widgets", None);
    sleep(LONG).await;
    assert_eq!(cluster.api.names("configmaps"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_is_not_served_exists_until_its_definition_is_deleted() {
    const DEFINITIONS: &str = "customresourcedefinitions";
    let cluster = Cluster::start().await;
    let api = &cluster.api;
    let define = |uid: &str| api.put(DEFINITIONS, json!({"metadata": {"name": "widgets.a.io", "uid": uid}}));
    api.put("widgets", object("widget", None));
    api.put("configmaps", object("early", Some("widget")));
    // A former definition of the same name says nothing about the present objects.
    api.remove(DEFINITIONS, &define("former"));
    define("present");
    cluster.serve(None).await;
    sleep(LONG).await;
    api.put("configmaps", object("late", Some("widget")));
    sleep(LONG).await;
    assert_eq!(api.names("configmaps"), ["early", "late"]);
    cluster.remove(DEFINITIONS, "widgets.a.io").await;
    sleep(LONG).await;
    assert_eq!(api.names("configmaps"), [""; 0]);
}
