//! Evictions with and without PodDisruptionBudgets.

use super::{TestServer, test_server_with};
use crate::Handlers;
use crate::server::Limits;
use serde_json::{Value, json};
use skep_api::protobuf;

const PODS: &str = "/api/v1/namespaces/d/pods";
const BUDGETS: &str = "/apis/policy/v1/namespaces/d/poddisruptionbudgets";

async fn cluster() -> TestServer {
    let mut handlers = Handlers::default();
    crate::server::subresources::register(&mut handlers);
    test_server_with(Limits::default(), handlers).await
}

async fn patch(test_server: &TestServer, path: &str, body: Value) {
    let answer = test_server.send("PATCH", path, "application/merge-patch+json", body.to_string()).await;
    assert_eq!(answer.code, 200, "{}", answer.body);
}

/// Creates a running pod.
async fn pod(test_server: &TestServer, name: &str, ready: bool) {
    let body = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "web"}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": "web:1"}]}});
    let answer = test_server.json("POST", PODS, body).await;
    assert_eq!(answer.code, 201, "{}", answer.body);
    let ready = if ready { "True" } else { "False" };
    let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]});
    patch(test_server, &format!("{PODS}/{name}/status"), json!({"status": status})).await;
}

async fn budget(test_server: &TestServer, name: &str, allowed: i64) {
    let body = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": name},
        "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}});
    let answer = test_server.json("POST", BUDGETS, body).await;
    assert_eq!(answer.code, 201, "{}", answer.body);
    allow(test_server, name, allowed).await;
}

async fn allow(test_server: &TestServer, name: &str, allowed: i64) {
    let status = json!({"observedGeneration": 1, "currentHealthy": 1 + allowed, "desiredHealthy": 1,
        "expectedPods": 2, "disruptionsAllowed": allowed});
    patch(test_server, &format!("{BUDGETS}/{name}/status"), json!({"status": status})).await;
}

async fn evict(test_server: &TestServer, name: &str, query: &str, options: Value) -> (u16, Value) {
    let body = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name},
        "deleteOptions": options});
    let answer = test_server.json("POST", &format!("{PODS}/{name}/eviction{query}"), body).await;
    (answer.code, answer.body)
}

#[tokio::test]
async fn eviction_is_rejected_once_the_budget_is_exhausted() {
    let test_server = cluster().await;
    pod(&test_server, "a", true).await;
    pod(&test_server, "b", true).await;
    budget(&test_server, "pdb", 1).await;
    let (code, _) = evict(&test_server, "a", "?dryRun=All", Value::Null).await;
    assert_eq!(code, 201);
    assert_eq!(test_server.get(&format!("{PODS}/a")).await.code, 200, "a dry run deletes nothing");
    let (code, body) = evict(&test_server, "a", "", Value::Null).await;
    assert_eq!((code, &body["status"]), (201, &json!("Success")), "{body}");
    assert_eq!(test_server.get(&format!("{PODS}/a")).await.code, 404);
    let status = test_server.get(&format!("{BUDGETS}/pdb")).await.body["status"].clone();
    assert_eq!(status["disruptionsAllowed"], 0);
    assert!(status["disruptedPods"].get("a").is_some());
    allow(&test_server, "pdb", 0).await;
    let (code, body) = evict(&test_server, "b", "", Value::Null).await;
    assert_eq!((code, &body["reason"]), (429, &json!("TooManyRequests")));
    assert_eq!(body["message"], "Cannot evict pod as it would violate the pod's disruption budget.");
    assert_eq!(
        body["details"]["causes"],
        json!([{"reason": "DisruptionBudget", "message": "The disruption budget pdb needs 1 healthy pods and has 1 currently"}])
    );
    assert_eq!(test_server.get(&format!("{PODS}/b")).await.code, 200);
}

#[tokio::test]
async fn unhealthy_and_finished_pods_need_no_budget() {
    let test_server = cluster().await;
    pod(&test_server, "sick", false).await;
    budget(&test_server, "pdb", 0).await;
    let (code, body) = evict(&test_server, "sick", "", Value::Null).await;
    assert_eq!(code, 201, "{body}");
    pod(&test_server, "done", true).await;
    patch(&test_server, &format!("{PODS}/done/status"), json!({"status": {"phase": "Failed"}})).await;
    let (code, body) = evict(&test_server, "done", "", Value::Null).await;
    assert_eq!(code, 201, "{body}");
    let status = test_server.get(&format!("{BUDGETS}/pdb")).await.body["status"].clone();
    assert!(status.get("disruptedPods").is_none(), "{status}");
}

#[tokio::test]
async fn eviction_checks_preconditions_and_rejects_several_budgets() {
    let test_server = cluster().await;
    pod(&test_server, "a", true).await;
    let (code, body) = evict(&test_server, "a", "", json!({"preconditions": {"uid": "other"}})).await;
    assert_eq!((code, &body["reason"]), (409, &json!("Conflict")), "{body}");
    budget(&test_server, "one", 1).await;
    budget(&test_server, "two", 1).await;
    let (code, body) = evict(&test_server, "a", "", Value::Null).await;
    assert_eq!(code, 500, "{body}");
    assert!(body["message"].as_str().unwrap().starts_with("This pod has more than one"));
    assert_eq!(evict(&test_server, "nobody", "", Value::Null).await.0, 404);
}

#[tokio::test]
async fn evictions_may_have_the_older_version() {
    let test_server = cluster().await;
    let path = format!("{PODS}/a/eviction");
    let body = |version: &str| json!({"apiVersion": version, "kind": "Eviction", "metadata": {"name": "a"}});
    let old = body("policy/v1beta1");
    let binary = protobuf::encode(&old, "policy/v1beta1", "Eviction").unwrap();
    for (kind, bytes) in [("application/json", old.to_string().into_bytes()), (protobuf::MEDIA_TYPE, binary)]
    {
        pod(&test_server, "a", true).await;
        let answer = test_server.send("POST", &path, kind, bytes).await;
        assert_eq!(answer.code, 201, "{kind}: {}", answer.body);
    }
    assert_eq!(test_server.json("POST", &path, body("policy/v1alpha1")).await.code, 400);
}

#[tokio::test]
async fn eviction_with_invalid_options_leaves_the_pod() {
    let test_server = cluster().await;
    pod(&test_server, "a", true).await;
    for (options, code) in [
        (json!({"propagationPolicy": ""}), 422),
        (json!({"propagationPolicy": "Orphan", "orphanDependents": true}), 422),
        (json!({"dryRun": [""]}), 422),
        (json!({"ignoreStoreReadErrorWithClusterBreakingPotential": true}), 422),
        (json!({"preconditions": {"uid": ""}}), 409),
        (json!({"preconditions": {"resourceVersion": ""}}), 409),
        (json!({"dryRun": ["All"]}), 201),
    ] {
        assert_eq!(evict(&test_server, "a", "", options.clone()).await.0, code, "{options}");
    }
    assert_eq!(evict(&test_server, "a", "", json!({})).await.0, 201);
    assert_eq!(evict(&test_server, "a", "", json!({})).await.0, 404);
}
