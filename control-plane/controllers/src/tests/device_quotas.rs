//! Quotas of extended resources that DeviceClasses provide.

use super::{config, run, settle};
use crate::testing::Api;
use crate::{Config, ManagedResource};
use serde_json::json;
use skep_object::GroupVersionKind;
use skep_object::device_claims::{EXTENDED_CLAIM, GROUP};
use skep_views::collections::{PODS, RESOURCE_CLAIMS};

const NAMES: [&str; 2] = ["requests.example.com/gpu", "requests.deviceclass.resource.kubernetes.io/gpu"];

#[tokio::test(start_paused = true)]
async fn the_usage_follows_claims_and_classes() {
    let api = Api::start();
    let metadata = |name: &str| json!({"name": name, "namespace": "d"});
    let hard = json!({NAMES[0]: "9", NAMES[1]: "9"});
    api.put("resourcequotas", json!({"metadata": metadata("q"), "spec": {"hard": hard}}));
    let scoped = json!({"hard": hard, "scopes": ["Terminating"]});
    api.put("resourcequotas", json!({"metadata": metadata("scoped"), "spec": scoped}));
    let container = json!({"resources": {"requests": {"example.com/gpu": "1"}}});
    api.put("pods", json!({"metadata": metadata("p"), "spec": {"containers": [container]}}));
    let resources =
        [(PODS, "", "Pod"), (RESOURCE_CLAIMS, GROUP, "ResourceClaim")].map(|(collection, group, kind)| {
            ManagedResource { collection, kind: GroupVersionKind::new(group, "v1", kind), namespaced: true }
        });
    let resources = tokio::sync::watch::channel(resources.into()).1;
    run(&api, Config { resources, ..config("resourcequota-controller") }).await;
    let used = async |quota: &str| {
        settle().await;
        let quota = api.named("resourcequotas", quota).value();
        NAMES.map(|name| quota["status"]["used"][name].clone())
    };
    assert_eq!(used("q").await, ["1", "0"]);

    let spec =
        json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu", "count": 2}}]}});
    let mut claim = json!({"metadata": metadata("c"), "spec": spec});
    api.put("resourceclaims", claim.clone());
    assert_eq!(used("q").await, ["1", "2"]);
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "example.com/gpu"}});
    api.put("deviceclasses", class);
    assert_eq!(used("q").await, ["3", "2"]);
    assert_eq!(used("scoped").await, ["0", "0"]);

    let uid = api.named("pods", "p").meta().uid.clone();
    claim["metadata"]["annotations"] = json!({EXTENDED_CLAIM: "true"});
    claim["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "controller": true}]);
    let claim = api.put("resourceclaims", claim);
    assert_eq!(used("q").await, ["2", "2"], "the pod's device counts once");
    api.remove("resourceclaims", &claim);
    assert_eq!(used("q").await, ["1", "0"]);
}
