//! Server-side apply and field ownership.

use super::{Answer, TestServer, test_server, version};
use http::Request;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use skep_client::{Collection, Patch, WriteOptions};
use skep_registry::hooks::full;
use skep_registry::request::UserInfo;

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/d/deployments";

fn deployment(replicas: u32) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a"},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": "a"}},
            "template": {
                "metadata": {"labels": {"app": "a"}},
                "spec": {"containers": [{"name": "c", "image": "i"}]},
            },
        },
    })
}

impl TestServer {
    async fn apply(&self, query: &str, body: impl Into<bytes::Bytes>) -> Answer {
        self.send("PATCH", &format!("{DEPLOYMENTS}/a?{query}"), "application/apply-patch+yaml", body).await
    }

    /// Sends a write with this user agent, which determines the field manager.
    async fn as_agent(&self, agent: &str, method: &str, path: &str, kind: &str, body: &Value) -> Value {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("user-agent", agent)
            .header("content-type", kind)
            .body(full(body.to_string()))
            .unwrap();
        let bytes = self.raw(request).await.into_body().collect().await.unwrap().to_bytes();
        serde_json::from_slice(&bytes).unwrap()
    }
}

/// Manager, operation and subresource of each entry.
fn managers(object: &Value) -> Vec<String> {
    let list = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    let text = |entry: &Value, key: &str| entry[key].as_str().unwrap_or_default().to_owned();
    let of = |entry: &Value| ["manager", "operation", "subresource"].map(|key| text(entry, key)).join(" ");
    list.iter().map(|entry| of(entry).trim_end().to_owned()).collect()
}

fn fields<'a>(object: &'a Value, manager: &str) -> &'a Value {
    let list = object["metadata"]["managedFields"].as_array().unwrap();
    &list.iter().find(|entry| entry["manager"] == manager).unwrap()["fieldsV1"]
}

#[tokio::test]
async fn apply_creates_changes_and_removes_fields() {
    let server = test_server().await;
    let yaml = concat!(
        "apiVersion: apps/v1\n",
        "kind: Deployment\n",
        "metadata: {name: a, labels: {x: z}}\n",
        "spec:\n",
        "  replicas: 2\n",
        "  selector: {matchLabels: {app: a}}\n",
        "  template:\n",
        "    metadata: {labels: {app: a}}\n",
        "    spec:\n",
        "      containers:\n",
        "      - {name: c, image: i, ports: [{containerPort: 80}]}\n",
        "      - {name: e, image: j}\n",
    );
    let dry = server.apply("fieldManager=one&dryRun=All", yaml).await;
    assert_eq!((dry.code, server.get(&format!("{DEPLOYMENTS}/a")).await.code), (201, 404), "{}", dry.body);
    let made = server.apply("fieldManager=one", yaml).await;
    assert_eq!(made.code, 201, "{}", made.body);
    assert_eq!(managers(&made.body), ["one Apply"]);
    let containers = &fields(&made.body, "one")["f:spec"]["f:template"]["f:spec"]["f:containers"];
    assert_eq!(
        containers["k:{\"name\":\"c\"}"]["f:ports"],
        json!({"k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {".": {}, "f:containerPort": {}}})
    );
    // Applying the same configuration again writes nothing.
    let again = server.apply("fieldManager=one", yaml).await;
    assert_eq!((again.code, version(&again.body)), (200, version(&made.body)));
    assert_eq!(again.body, made.body);
    // Fields that the configuration no longer has are removed or defaulted.
    let less = server.apply("fieldManager=one", deployment(2).to_string()).await;
    assert_eq!(less.code, 200, "{}", less.body);
    assert_eq!(less.body["metadata"].get("labels"), None);
    let list = less.body["spec"]["template"]["spec"]["containers"].as_array().unwrap();
    assert_eq!((list.len(), list[0].get("ports")), (1, None));
    assert_eq!(less.body["metadata"]["generation"], 2);
}

#[tokio::test]
async fn apply_with_a_uid_does_not_create_a_deleted_object_again() {
    let server = test_server().await;
    let made = server.apply("fieldManager=one", deployment(1).to_string()).await;
    let mut config = deployment(2);
    for key in ["uid", "resourceVersion"] {
        config["metadata"][key] = made.body["metadata"][key].clone();
    }
    let one = format!("{DEPLOYMENTS}/a");
    assert_eq!(server.json("DELETE", &one, json!({})).await.code, 200);
    let refused = server.apply("fieldManager=one", config.to_string()).await;
    assert_eq!((refused.code, refused.body["reason"].as_str()), (409, Some("Conflict")));
    let uid = made.body["metadata"]["uid"].as_str().unwrap();
    assert_eq!(
        refused.body["message"].as_str().unwrap(),
        format!(
            "Operation cannot be fulfilled on deployments.apps \"a\": uid mismatch: the provided object specified uid {uid}, \
             and no existing object was found"
        )
    );
    assert_eq!(server.get(&one).await.code, 404);
    // A resource version alone does not prevent that.
    config["metadata"].as_object_mut().unwrap().remove("uid");
    assert_eq!(server.apply("fieldManager=one", config.to_string()).await.code, 201);
}

#[tokio::test]
async fn conflicting_apply_is_rejected_unless_forced() {
    let server = test_server().await;
    server.apply("fieldManager=one", deployment(2).to_string()).await;
    let mine = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a"}, "spec": {"replicas": 5}});
    let refused = server.apply("fieldManager=two", mine.to_string()).await;
    assert_eq!((refused.code, refused.body["reason"].as_str()), (409, Some("Conflict")));
    assert_eq!(
        refused.body["message"],
        "Apply failed with 1 conflict: conflict with \"one\": .spec.replicas"
    );
    assert_eq!(
        refused.body["details"]["causes"],
        json!([{"reason": "FieldManagerConflict", "message": "conflict with \"one\"", "field": ".spec.replicas"}])
    );
    let forced = server.apply("fieldManager=two&force=true", mine.to_string()).await;
    assert_eq!((forced.code, forced.body["spec"]["replicas"].as_u64()), (200, Some(5)));
    assert_eq!(fields(&forced.body, "two"), &json!({"f:spec": {"f:replicas": {}}}));
    assert_eq!(fields(&forced.body, "one")["f:spec"].get("f:replicas"), None);
    let wrong = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}});
    let wrong = server.apply("fieldManager=two", wrong.to_string()).await;
    assert_eq!((wrong.code, &wrong.body["message"]), (400, &json!("invalid object type: /v1, Kind=Pod")));
}

#[tokio::test]
async fn every_write_is_recorded_in_managed_fields() {
    let server = test_server().await;
    let json = "application/json";
    let made = server.as_agent("kubectl-create/v1 (linux)", "POST", DEPLOYMENTS, json, &deployment(1)).await;
    assert_eq!(managers(&made), ["kubectl-create Update"]);
    let spec = &fields(&made, "kubectl-create")["f:spec"];
    assert_eq!((&spec["f:selector"], &spec["f:revisionHistoryLimit"]), (&json!({}), &json!({})));
    assert_eq!(fields(&made, "kubectl-create").get("f:metadata"), None);
    let one = format!("{DEPLOYMENTS}/a");
    // An update without changes writes nothing, whoever sends it.
    let same = server.as_agent("other/1", "PUT", &one, json, &made).await;
    assert_eq!(same, made);
    // Changes through the subresources `status` and `scale` have entries of their own.
    let mut seen = made.clone();
    seen["status"] = json!({"replicas": 1});
    seen["spec"]["replicas"] = 9.into();
    let seen = server.as_agent("watcher/1", "PUT", &format!("{one}/status"), json, &seen).await;
    assert_eq!(fields(&seen, "watcher"), &json!({"f:status": {"f:replicas": {}}}));
    let merge = "application/merge-patch+json";
    let scale = json!({"spec": {"replicas": 3}});
    server.as_agent("scaler/1", "PATCH", &format!("{one}/scale?fieldManager=me"), merge, &scale).await;
    let now = server.get(&one).await.body;
    let mut all = managers(&now);
    all.sort();
    assert_eq!(all, ["kubectl-create Update", "me Update scale", "watcher Update status"]);
    assert_eq!(fields(&now, "me"), &json!({"f:spec": {"f:replicas": {}}}));
    assert_eq!(fields(&now, "kubectl-create")["f:spec"].get("f:replicas"), None);
    let refused = server.apply("fieldManager=two", deployment(1).to_string()).await;
    assert_eq!(
        refused.body["message"],
        "Apply failed with 1 conflict: conflict with \"me\" with subresource \"scale\" using apps/v1: .spec.replicas"
    );
    // Clients can clear `managedFields`.
    for reset in [json!([]), json!([{}])] {
        let bare = server
            .as_agent("x/1", "PATCH", &one, merge, &json!({"metadata": {"managedFields": reset}}))
            .await;
        assert_eq!(bare["metadata"].get("managedFields"), None, "{reset}");
    }
    let after = server.apply("fieldManager=two", json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a", "labels": {"x": "y"}},
    }).to_string()).await;
    assert_eq!(managers(&after.body), ["two Apply", "before-first-apply Update"]);
}

#[tokio::test]
async fn in_process_clients_have_field_managers() {
    let server = test_server().await;
    let user = UserInfo::new("system:serviceaccount:kube-system:deployment-controller", &[]);
    let client = server.server.local_client(user);
    let target = Collection::of("apps", "v1", "deployments").item("d", "a");
    let patch = Patch::Apply(deployment(1));
    let refused = client.patch(&target, &patch, &WriteOptions::default()).await.unwrap_err();
    assert_eq!(refused.code, 422);
    let options = WriteOptions { field_manager: Some("me".into()), ..WriteOptions::default() };
    client.patch(&target, &patch, &options).await.unwrap();
    let labels = Patch::Merge(json!({"metadata": {"labels": {"x": "y"}}}));
    let labelled = client.patch(&target, &labels, &WriteOptions::default()).await.unwrap();
    assert_eq!(managers(&labelled.value()), ["me Apply", "kube-controller-manager Update"]);
}
