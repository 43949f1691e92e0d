//! Admission of claims and volumes.

use super::secure::{ROOT, secure};
use serde_json::{Value, json};

const CLAIMS: &str = "/api/v1/namespaces/d/persistentvolumeclaims";
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";

fn class(name: &str, expandable: bool) -> Value {
    json!({"metadata": {"name": name, "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "example.com/p", "allowVolumeExpansion": expandable})
}

fn claim(name: &str, class: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": class,
        "resources": {"requests": {"storage": "1Gi"}}}})
}

#[tokio::test]
async fn claims_get_default_class_and_protection_finalizer() {
    let test_server = secure().await;
    let before = test_server.make(CLAIMS, claim("a", Value::Null)).await;
    assert!(before["spec"].get("storageClassName").is_none());
    test_server.make(CLASSES, class("gold", true)).await;
    let after = test_server.make(CLAIMS, claim("b", Value::Null)).await;
    assert_eq!(after["spec"]["storageClassName"], "gold");
    assert_eq!(after["metadata"]["finalizers"], json!(["kubernetes.io/pvc-protection"]));
    assert_eq!(after["status"], json!({"phase": "Pending"}));
    let none = test_server.make(CLAIMS, claim("c", json!(""))).await;
    assert_eq!(
        none["spec"]["storageClassName"], "",
        "an empty class name is not replaced by the default class"
    );
    let volume = json!({"metadata": {"name": "v", "finalizers": ["example.com/f"]}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/tmp/v"}}});
    let volume = test_server.make("/api/v1/persistentvolumes", volume).await;
    assert_eq!(volume["metadata"]["finalizers"], json!(["example.com/f", "kubernetes.io/pv-protection"]));
}

#[tokio::test]
async fn a_volume_has_the_time_since_which_it_is_in_its_phase() {
    let test_server = secure().await;
    let volume = json!({"metadata": {"name": "v"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/tmp/v"}}});
    test_server.make("/api/v1/persistentvolumes", volume).await;
    let patch = async |status: Value| {
        let path = "/api/v1/persistentvolumes/v/status";
        let answer = test_server.send(ROOT, "PATCH", path, &json!({"status": status})).await;
        assert_eq!(answer.code, 200, "{}", answer.body);
        answer.body["status"]["lastPhaseTransitionTime"].clone()
    };
    let old = json!("2020-01-01T00:00:00Z");
    assert_eq!(patch(json!({"phase": "Available", "lastPhaseTransitionTime": old})).await, old);
    assert_eq!(patch(json!({"message": "m"})).await, old);
    let since = patch(json!({"phase": "Released"})).await;
    assert!(since.is_string() && since != old, "{since}");
}

#[tokio::test]
async fn only_bound_claims_of_expandable_classes_can_grow() {
    let test_server = secure().await;
    test_server.make(CLASSES, class("gold", true)).await;
    test_server.make(CLASSES, class("lead", false)).await;
    let more = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    for (name, class, bound, says) in [
        ("a", "gold", false, "spec is immutable after creation"),
        ("b", "lead", true, "only dynamically provisioned pvc can be resized"),
        ("c", "gold", true, ""),
    ] {
        let mut made = test_server.make(CLAIMS, claim(name, class.into())).await;
        let one = format!("{CLAIMS}/{name}");
        if bound {
            made["status"]["phase"] = "Bound".into();
            assert_eq!(test_server.send(ROOT, "PUT", &format!("{one}/status"), &made).await.code, 200);
        }
        let (code, message) = test_server.write(ROOT, "PATCH", &one, more.clone()).await;
        assert_eq!(code == 200, says.is_empty(), "{message}");
        assert!(message.contains(says), "{message}");
    }
}
