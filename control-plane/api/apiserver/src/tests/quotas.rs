//! Effects of ResourceQuotas and LimitRanges on writes.

use super::secure::{ROOT, SecureServer, secure};
use futures::future::join_all;
use serde_json::{Value, json};

const QUOTAS: &str = "/api/v1/namespaces/d/resourcequotas";
const PODS: &str = "/api/v1/namespaces/d/pods";

/// A quota with a computed status.
async fn quota(test_server: &SecureServer, hard: Value, used: Value) {
    let mut made = test_server.make(QUOTAS, json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).await;
    made["status"] = json!({"hard": hard, "used": used});
    let answer = test_server.send(ROOT, "PUT", &format!("{QUOTAS}/q/status"), &made).await;
    assert_eq!(answer.code, 200, "{}", answer.body);
}

async fn used(test_server: &SecureServer, name: &str) -> Value {
    test_server.send(ROOT, "GET", &format!("{QUOTAS}/q"), &Value::Null).await.body["status"]["used"][name]
        .clone()
}

fn pod(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

#[tokio::test]
async fn qos_class_includes_limit_range_defaults() {
    let test_server = secure().await;
    let limits =
        json!([{"type": "Container", "default": {"memory": "1Gi"}, "defaultRequest": {"cpu": "100m"}}]);
    let range = json!({"metadata": {"name": "r"}, "spec": {"limits": limits}});
    test_server.make("/api/v1/namespaces/d/limitranges", range).await;
    assert_eq!(test_server.make(PODS, pod("a")).await["status"]["qosClass"], "Burstable");
}

#[tokio::test]
async fn quota_usage_changes_in_the_objects_transaction() {
    let test_server = secure().await;
    quota(
        &test_server,
        json!({"pods": "1", "count/configmaps": "5"}),
        json!({"pods": "0", "count/configmaps": "0"}),
    )
    .await;
    let first = test_server.send(ROOT, "POST", &format!("{PODS}?dryRun=All"), &pod("a")).await;
    assert_eq!((first.code, used(&test_server, "pods").await), (201, json!("0")));
    test_server.make(PODS, pod("a")).await;
    assert_eq!(used(&test_server, "pods").await, "1");
    let (code, message) = test_server.write(ROOT, "POST", PODS, pod("b")).await;
    assert_eq!(code, 403);
    assert_eq!(
        message,
        "pods \"b\" is forbidden: exceeded quota: q, requested: pods=1, used: pods=1, limited: pods=1"
    );
    let now = format!("{PODS}/a?gracePeriodSeconds=0");
    assert_eq!(test_server.send(ROOT, "DELETE", &now, &Value::Null).await.code, 200);
    assert_eq!(used(&test_server, "pods").await, "0");
    test_server.make("/api/v1/namespaces/d/configmaps", json!({"metadata": {"name": "m"}})).await;
    assert_eq!(used(&test_server, "count/configmaps").await, "1");
}

#[tokio::test]
async fn finished_pod_releases_its_quota() {
    let test_server = secure().await;
    quota(&test_server, json!({"pods": "1", "count/pods": "2"}), json!({"pods": "0", "count/pods": "0"}))
        .await;
    let mut pod = test_server.make(PODS, pod("a")).await;
    pod["status"]["phase"] = "Succeeded".into();
    assert_eq!(test_server.send(ROOT, "PUT", &format!("{PODS}/a/status"), &pod).await.code, 200);
    assert_eq!(
        (used(&test_server, "pods").await, used(&test_server, "count/pods").await),
        (json!("0"), json!("1"))
    );
}

#[tokio::test]
async fn quota_is_released_when_the_last_finalizer_is_removed() {
    let test_server = secure().await;
    quota(&test_server, json!({"count/secrets": "9"}), json!({"count/secrets": "0"})).await;
    let secrets = "/api/v1/namespaces/d/secrets";
    test_server.make(secrets, json!({"metadata": {"name": "s", "finalizers": ["example.com/f"]}})).await;
    let one = format!("{secrets}/s");
    assert_eq!(test_server.send(ROOT, "DELETE", &one, &Value::Null).await.code, 200);
    assert_eq!(used(&test_server, "count/secrets").await, "1");
    let free = json!({"metadata": {"finalizers": null}});
    assert_eq!(test_server.send(ROOT, "PATCH", &one, &free).await.code, 200);
    assert_eq!(used(&test_server, "count/secrets").await, "0");
}

#[tokio::test]
async fn concurrent_creates_never_exceed_a_quota() {
    let test_server = secure().await;
    quota(&test_server, json!({"pods": "7"}), json!({"pods": "0"})).await;
    let codes = |answers: Vec<(u16, String)>| {
        let count = |expected: u16| answers.iter().filter(|(code, _)| *code == expected).count();
        (count(201), count(403), count(200), answers.len())
    };
    let pods = (0..40).map(|i| test_server.write(ROOT, "POST", PODS, pod(&format!("p{i}"))));
    assert_eq!(codes(join_all(pods).await), (7, 33, 0, 40));
    assert_eq!(used(&test_server, "pods").await, "7");
    let list = test_server.send(ROOT, "GET", PODS, &Value::Null).await.body;
    let gone = super::names(&list).into_iter().map(|name| {
        let (test_server, path) = (&test_server, format!("{PODS}/{name}?gracePeriodSeconds=0"));
        async move { test_server.write(ROOT, "DELETE", &path, Value::Null).await }
    });
    assert_eq!(codes(join_all(gone).await), (0, 0, 7, 7));
    assert_eq!(used(&test_server, "pods").await, "0");
}
