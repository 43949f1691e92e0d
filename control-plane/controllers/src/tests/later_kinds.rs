//! Controllers of the kinds that the API server serves only once all servers know them.

use super::{config, node, run, settle};
use crate::ManagedResource;
use crate::testing::Api;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_client::Collection;
use skep_object::conditions::{find, is_true};
use skep_object::json::text;
use skep_object::{GroupVersionKind, Reason};
use skep_views::collections::{
    CLUSTER_TRUST_BUNDLES, DEVICE_TAINT_RULES, NODES, POD_CERTIFICATE_REQUESTS, STORAGE_VERSION_MIGRATIONS,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const RULES: &str = "devicetaintrules";
const BUNDLES: &str = "clustertrustbundles";
const EVICTION: &str = "device-taint-eviction-controller";
const PUBLISHER: &str = "kube-apiserver-serving-clustertrustbundle-publisher-controller";

fn served(collections: &[Collection]) -> Vec<ManagedResource> {
    let kind = GroupVersionKind::new("", "v1", "Any");
    let resource =
        |one: &Collection| ManagedResource { collection: one.clone(), kind: kind.clone(), namespaced: false };
    collections.iter().map(resource).collect()
}

/// Starts controllers while the server has these resources. The sender changes them.
async fn start(
    api: &Arc<Api>,
    selection: &str,
    collections: &[Collection],
) -> watch::Sender<Vec<ManagedResource>> {
    let (sender, resources) = watch::channel(served(collections));
    run(api, crate::Config { resources, root_ca: "abc".to_owned(), ..config(selection) }).await;
    sender
}

/// A running pod with a claim of the same name, which has a device of the pool `p`.
fn put_user(api: &Api, name: &str, device: &str, tolerations: Value) {
    let result = json!({"driver": "d", "pool": "p", "device": device, "tolerations": tolerations});
    let user = json!({"resource": "pods", "name": name, "uid": name});
    let status = json!({"allocation": {"devices": {"results": [result]}}, "reservedFor": [user]});
    let metadata = json!({"name": name, "namespace": "d"});
    api.put("resourceclaims", json!({"metadata": metadata, "status": status}));
    let spec = json!({"nodeName": "a", "resourceClaims": [{"name": "c", "resourceClaimName": name}]});
    api.put("pods", json!({"metadata": metadata, "spec": spec}));
}

fn put_slice(api: &Api, devices: Value) {
    let spec = json!({"driver": "d", "pool": {"name": "p"}, "devices": devices});
    api.put("resourceslices", json!({"metadata": {"name": "s"}, "spec": spec}));
}

fn put_rule(api: &Api, generation: i64, effect: &str) {
    let taint = json!({"key": "broken", "effect": effect, "timeAdded": Timestamp::now().to_string()});
    let spec = json!({"deviceSelector": {"driver": "d", "device": "0"}, "taint": taint});
    api.put(RULES, json!({"metadata": {"name": "r", "generation": generation}, "spec": spec}));
}

/// The condition of the rule, after the time in which it is updated.
async fn progress(api: &Api) -> String {
    tokio::time::sleep(Duration::from_secs(30)).await;
    let rule = api.named(RULES, "r").value();
    let condition = find(&rule, "EvictionInProgress").unwrap();
    assert_eq!(condition["observedGeneration"], rule["metadata"]["generation"]);
    ["/status", "/reason", "/message"].map(|path| text(condition, path)).join(" ")
}

#[tokio::test(start_paused = true)]
async fn a_rule_is_previewed_and_then_evicts_the_pods_that_do_not_tolerate_it() {
    let api = Api::start();
    put_slice(&api, json!([{"name": "0"}, {"name": "1"}]));
    put_user(&api, "affected", "0", json!([]));
    put_user(&api, "for-a-day", "0", json!([{"operator": "Exists", "tolerationSeconds": 86400}]));
    put_user(&api, "other", "1", json!([]));
    put_user(&api, "tolerant", "0", json!([{"key": "broken", "operator": "Exists", "effect": "NoExecute"}]));
    let _resources = start(&api, EVICTION, &[DEVICE_TAINT_RULES]).await;

    put_rule(&api, 1, "None");
    let preview = progress(&api).await;
    let expected = "False NoEffect 1 published device selected. 3 allocated devices selected. 2 pods would be evicted in 1 namespace if";
    assert!(preview.starts_with(expected), "{preview}");
    put_rule(&api, 2, "NoSchedule");
    assert!(progress(&api).await.starts_with("False OtherEffect"));
    assert_eq!(api.names("pods").len(), 4);

    put_rule(&api, 3, "NoExecute");
    assert_eq!(
        progress(&api).await,
        "True PodsPendingEviction 1 pod needs to be evicted in 1 namespace. 1 pod evicted since starting the controller."
    );
    assert_eq!(api.names("pods"), ["for-a-day", "other", "tolerant"]);
    // As when the toleration ends.
    put_user(&api, "for-a-day", "0", json!([]));
    assert_eq!(progress(&api).await, "False Completed 2 pods evicted since starting the controller.");

    api.remove(RULES, &api.named(RULES, "r"));
    settle().await;
    put_user(&api, "later", "0", json!([]));
    settle().await;
    assert_eq!(api.names("pods"), ["later", "other", "tolerant"]);
}

#[tokio::test(start_paused = true)]
async fn no_controller_waits_for_a_kind_and_each_starts_when_its_kind_is_served() {
    let api = Api::start();
    let names = [RULES, BUNDLES, "podcertificaterequests", "storageversionmigrations"];
    names.iter().for_each(|name| api.refuse_reads(name, Some(Reason::NotFound)));
    put_slice(
        &api,
        json!([{"name": "0"}, {"name": "1", "taints": [{"key": "broken", "effect": "NoExecute"}]}]),
    );
    put_user(&api, "by-rule", "0", json!([]));
    put_user(&api, "by-slice", "1", json!([]));
    api.put("nodes", node(0, "a", "z"));
    let selection =
        format!("{EVICTION},{PUBLISHER},podcertificaterequest-cleaner-controller,svm,garbagecollector");
    let resources = start(&api, &selection, &[NODES]).await;
    assert_eq!(api.names("pods"), ["by-rule"]);
    let lists = api.requests().listed_from.len();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(api.requests().listed_from.len(), lists, "the missing kinds are not requested");

    names.iter().for_each(|name| api.refuse_reads(name, None));
    put_rule(&api, 1, "NoExecute");
    for (name, age) in [("new", 60), ("old", 3600)] {
        let created = (Timestamp::now() - Duration::from_secs(age)).to_string();
        api.put(
            names[2],
            json!({"metadata": {"name": name, "namespace": "d", "creationTimestamp": created}}),
        );
    }
    for name in ["first", "second"] {
        api.put(names[3], json!({"metadata": {"name": name}, "spec": {"resource": {"resource": "nodes"}}}));
    }
    let all = [
        NODES,
        DEVICE_TAINT_RULES,
        CLUSTER_TRUST_BUNDLES,
        POD_CERTIFICATE_REQUESTS,
        STORAGE_VERSION_MIGRATIONS,
    ];
    resources.send_replace(served(&all));
    settle().await;
    assert!(api.names("pods").is_empty());
    assert_eq!(api.names(BUNDLES).len(), 1);
    assert!(api.all(names[3]).iter().all(|migration| is_true(&migration.value(), "Succeeded")));
    assert_eq!(api.names(names[2]), ["new", "old"], "the clock may be ahead");
    tokio::time::sleep(Duration::from_secs(16 * 60)).await;
    assert!(api.names(names[2]).is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_bundle_of_the_current_ca_replaces_former_ones_and_is_restored() {
    let api = Api::start();
    for name in ["kubernetes.io:kube-apiserver-serving:former", "example.com:other:a"] {
        api.put(BUNDLES, json!({"metadata": {"name": name}}));
    }
    let _resources = start(&api, PUBLISHER, &[CLUSTER_TRUST_BUNDLES]).await;
    let name = "kubernetes.io:kube-apiserver-serving:ba7816bf8f01cfea414140de";
    assert_eq!(api.names(BUNDLES), ["example.com:other:a", name]);
    let spec = json!({"signerName": "kubernetes.io/kube-apiserver-serving", "trustBundle": "abc"});
    let mut changed = api.named(BUNDLES, name).value();
    changed["spec"]["trustBundle"] = "forged".into();
    api.put(BUNDLES, changed);
    settle().await;
    assert_eq!(api.named(BUNDLES, name).value()["spec"], spec);
    api.remove(BUNDLES, &api.named(BUNDLES, name));
    settle().await;
    assert_eq!(api.named(BUNDLES, name).value()["spec"], spec);
}
