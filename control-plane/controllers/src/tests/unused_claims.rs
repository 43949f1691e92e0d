//! The protection of claims and volumes, and the condition `Unused`.

use super::{settle, start};
use crate::testing::Api;
use serde_json::json;
use skep_object::conditions::find;

const CLAIMS: &str = "persistentvolumeclaims";

#[tokio::test(start_paused = true)]
async fn a_claim_is_unused_while_it_has_no_pod_that_may_still_run() {
    let api = Api::start();
    let status = json!({"conditions": [{"type": "Resizing", "status": "True"}]});
    api.put(CLAIMS, json!({"metadata": {"name": "c", "namespace": "d"}, "status": status}));
    start(&api, "pvc-protection").await;
    let put_pod = |name: &str, phase: &str| {
        let spec = json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]});
        let metadata = json!({"name": name, "namespace": "d"});
        api.put("pods", json!({"metadata": metadata, "spec": spec, "status": {"phase": phase}}))
    };
    let unused = async || {
        settle().await;
        let claim = api.named(CLAIMS, "c").value();
        assert!(find(&claim, "Resizing").is_some());
        find(&claim, "Unused").unwrap()["status"].clone()
    };
    assert_eq!(unused().await, "True");
    put_pod("a", "Pending");
    assert_eq!(unused().await, "False");
    let (written, other) = (api.last(CLAIMS), put_pod("b", "Running"));
    put_pod("a", "Succeeded");
    assert_eq!((unused().await, api.last(CLAIMS)), (json!("False"), written));
    api.remove("pods", &other);
    assert_eq!(unused().await, "True");
}

#[tokio::test(start_paused = true)]
async fn volumes_are_protected_without_any_other_controller() {
    let api = Api::start();
    start(&api, "pv-protection").await;
    api.put("persistentvolumes", json!({"metadata": {"name": "v"}}));
    settle().await;
    assert_eq!(api.named("persistentvolumes", "v").meta().finalizers.len(), 1);
}
