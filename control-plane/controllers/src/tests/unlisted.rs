//! Controllers of all resources while one resource cannot be listed, as when its conversion webhook is down.

use super::{config, run};
use crate::testing::Api;
use crate::{Config, ManagedResource};
use serde_json::{Value, json};
use skep_client::Collection;
use skep_object::{GroupVersionKind, Reason};
use std::sync::Arc;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(600);

async fn start_without_widgets(api: &Arc<Api>, selection: &str) {
    let resources =
        [("", "configmaps", "ConfigMap"), ("a.io", "widgets", "Widget")].map(|(group, plural, kind)| {
            let kind = GroupVersionKind::new(group, "v1", kind);
            ManagedResource { collection: Collection::of(group, "v1", plural), kind, namespaced: true }
        });
    api.refuse_reads("widgets", Some(Reason::InternalError));
    let config = Config { resources: tokio::sync::watch::channel(resources.into()).1, ..config(selection) };
    tokio::time::timeout(LONG, run(api, config)).await.expect("the controllers start");
}

async fn repair(api: &Api) {
    api.refuse_reads("widgets", None);
    tokio::time::sleep(LONG).await;
}

fn owned(name: &str, version: &str, kind: &str, owner: &str) -> Value {
    let owner = json!({"apiVersion": version, "kind": kind, "name": owner, "uid": owner});
    json!({"metadata": {"name": name, "namespace": "d", "ownerReferences": [owner]}})
}

#[tokio::test(start_paused = true)]
async fn garbage_of_other_resources_is_collected_and_no_orphan_is_lost() {
    let api = Api::start();
    for name in ["orphan", "foregroundDeletion"] {
        let metadata = json!({"name": name, "namespace": "d", "finalizers": [name], "deletionTimestamp": "2026-01-01T00:00:00Z"});
        api.put("configmaps", json!({"metadata": metadata}));
    }
    api.put("widgets", owned("widget", "v1", "ConfigMap", "orphan"));
    api.put("configmaps", owned("of-widget", "a.io/v1", "Widget", "widget"));
    api.put("configmaps", owned("garbage", "v1", "ConfigMap", "gone"));
    let waits = |name| !api.named("configmaps", name).meta().finalizers.is_empty();

    start_without_widgets(&api, "garbage-collector-controller").await;
    assert_eq!(api.names("configmaps"), ["foregroundDeletion", "of-widget", "orphan"]);
    assert!(waits("orphan") && !waits("foregroundDeletion"));
    assert!(api.events(1).await[0]["message"].to_string().contains("`kubectl get widgets.a.io -A`"));

    repair(&api).await;
    assert!(!waits("orphan") && api.named("widgets", "widget").meta().owner_references.is_empty());
}

#[tokio::test(start_paused = true)]
async fn quotas_limit_the_other_resources() {
    let api = Api::start();
    let amounts = |maps: &str, widgets: &str| json!({"configmaps": maps, "count/widgets.a.io": widgets});
    for (name, status) in [("new", json!({})), ("old", json!({"used": amounts("2", "2")}))] {
        let spec = json!({"hard": amounts("5", "5")});
        api.put(
            "resourcequotas",
            json!({"metadata": {"name": name, "namespace": "d"}, "spec": spec, "status": status}),
        );
    }
    let used =
        || ["new", "old"].map(|name| api.named("resourcequotas", name).value()["status"]["used"].take());
    start_without_widgets(&api, "resourcequota-controller").await;
    assert_eq!(used(), [json!({"configmaps": "0"}), amounts("0", "2")]);
    repair(&api).await;
    assert_eq!(used(), [amounts("0", "0"), amounts("0", "0")]);
}
