//! Permissions for the status of ResourceClaims.

use crate::tests::secure::{ROOT, SecureServer, secure};
use serde_json::{Value, json};
use skep_object::device_claims::GROUP;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

/// Gives jane verbs on a subresource of claims in all namespaces.
async fn allow(test_server: &SecureServer, subresource: &str, verb: &str) {
    let resource = format!("resourceclaims/{subresource}");
    let rules = json!([{"apiGroups": [GROUP], "resources": [resource], "verbs": [verb]}]);
    let metadata = json!({"name": subresource});
    let role = json!({"metadata": metadata, "rules": rules});
    test_server.make(&format!("{RBAC}/clusterroles"), role).await;
    let group = "rbac.authorization.k8s.io";
    let binding = json!({"metadata": metadata,
        "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": subresource},
        "subjects": [{"apiGroup": group, "kind": "User", "name": "jane"}]});
    test_server.make(&format!("{RBAC}/clusterrolebindings"), binding).await;
    test_server.server.registry().caches().fresh().await.unwrap();
}

#[tokio::test]
async fn parts_of_the_status_of_claims_need_permissions_of_their_own() {
    let test_server = secure().await;
    let claims = "/apis/resource.k8s.io/v1/namespaces/d/resourceclaims";
    let exactly = json!({"deviceClassName": "gpu"});
    let spec = json!({"devices": {"requests": [{"name": "r", "exactly": exactly}]}});
    let mut claim = test_server.make(claims, json!({"metadata": {"name": "c"}, "spec": spec})).await;
    let path = format!("{claims}/c/status");
    allow(&test_server, "status", "update").await;

    let result = json!({"request": "r", "driver": "d.example.com", "pool": "p", "device": "0"});
    claim["status"] = json!({"allocation": {"devices": {"results": [result]}}});
    let (code, why) = test_server.write("jane", "PUT", &path, claim.clone()).await;
    assert!(code == 422 && why.contains("status.allocation: Forbidden"), "{code} {why}");
    allow(&test_server, "binding", "update").await;
    let allocated = test_server.send("jane", "PUT", &path, &claim).await;
    assert_eq!(allocated.code, 200, "{}", allocated.body);

    let mut reported = allocated.body;
    reported["status"]["devices"] = json!([{"driver": "d.example.com", "pool": "p", "device": "0"}]);
    let (code, why) = test_server.write("jane", "PUT", &path, reported.clone()).await;
    assert!(
        code == 422 && why.contains("status.devices: Forbidden: changing status.devices requires"),
        "{code} {why}"
    );
    allow(&test_server, "driver", "arbitrary-node:update").await;
    let (code, why) = test_server.write("jane", "PUT", &path, reported).await;
    assert_eq!(code, 200, "{why}");
    let found = test_server.send(ROOT, "GET", &format!("{claims}/c"), &Value::Null).await.body;
    assert_eq!(found["status"]["devices"][0]["driver"], "d.example.com");
}
