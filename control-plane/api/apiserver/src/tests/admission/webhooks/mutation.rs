//! Changes by mutating webhooks.

use super::*;
use crate::tests::secure::warnings;
use skep_registry::annotations::AuditAnnotations;

/// Appends the last letter of the path to the field `order`.
fn append(path: &str, request: &Value) -> Value {
    let before = request["object"]["data"]["order"].as_str().unwrap_or_default();
    let after = format!("{before}{}", path.chars().last().unwrap());
    patch(&json!([{"op": "add", "path": "/data/order", "value": after}]))
}

#[tokio::test]
async fn webhooks_change_objects_in_the_order_of_their_names() {
    let server = server().await;
    let hooks = Hooks::start(|path, request| match path {
        "/check" => json!({"allowed": request["object"]["data"]["order"] == "abc"}),
        _ => append(path, request),
    })
    .await;
    configure(&server, "mutating", "second", json!([hooks.webhook("c", json!({}))])).await;
    let first = json!([hooks.webhook("a", json!({})), hooks.webhook("b", json!({}))]);
    configure(&server, "mutating", "first", first).await;
    configure(&server, "validating", "first", json!([hooks.webhook("check", json!({}))])).await;

    let made = server.make(CONFIG_MAPS, config_map("x", json!({"order": ""}))).await;
    assert_eq!(made["data"], json!({"order": "abc"}));
    assert_eq!(hooks.paths(), ["/a", "/b", "/c", "/check"]);
    let seen = hooks.seen.lock();
    assert_eq!(seen[0].1["object"]["metadata"]["uid"], Value::Null, "set after mutation");
    assert_eq!(seen[3].1["object"]["metadata"]["uid"], made["metadata"]["uid"]);
}

#[tokio::test]
async fn patched_objects_are_defaulted_and_validated() {
    let server = server().await;
    let hooks = Hooks::start(|path, _| {
        let name = if path == "/good" { "side" } else { "NO" };
        let container = json!({"name": name, "image": "i"});
        patch(&json!([{"op": "add", "path": "/spec/containers/-", "value": container}]))
    })
    .await;
    let rules = |label: &str| json!({"rules": [rule(&["CREATE"], "", &["pods"])], "objectSelector": {"matchLabels": {"use": label}}});
    let both = json!([hooks.webhook("good", rules("good")), hooks.webhook("bad", rules("bad"))]);
    configure(&server, "mutating", "inject", both).await;

    let mut body = pod("a");
    body["metadata"]["labels"] = json!({"use": "good"});
    let made = server.make(PODS, body.clone()).await;
    let side = &made["spec"]["containers"][1];
    assert_eq!((&side["name"], &side["imagePullPolicy"]), (&json!("side"), &json!("Always")));
    // The built-in plugins run again: the new container also gets the token of the service account.
    assert_eq!(side["volumeMounts"], made["spec"]["containers"][0]["volumeMounts"]);
    assert!(side["volumeMounts"].is_array(), "{made}");

    body["metadata"]["labels"] = json!({"use": "bad"});
    let (code, why) = server.write(ROOT, "POST", PODS, body).await;
    assert!(code == 422 && why.contains("spec.containers[1].name: Invalid value"), "{code} {why}");
}

#[tokio::test]
async fn duplicate_owners_are_removed_before_and_after_webhooks() {
    let server = server().await;
    let hooks = Hooks::start(|_, request| {
        let owner = &request["object"]["metadata"]["ownerReferences"][0];
        patch(&json!([{"op": "add", "path": "/metadata/ownerReferences/-", "value": owner}]))
    })
    .await;
    configure(&server, "mutating", "w", json!([hooks.webhook("own", json!({}))])).await;
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u"});
    let mut body = config_map("x", json!({}));
    body["metadata"]["ownerReferences"] = json!([owner, owner]);
    let made = server.send(ROOT, "POST", CONFIG_MAPS, &body).await;
    assert_eq!((made.code, &made.body["metadata"]["ownerReferences"]), (201, &json!([owner])));
    assert_eq!(hooks.seen.lock()[0].1["object"]["metadata"]["ownerReferences"], json!([owner]));
    let warnings = warnings(&made);
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[0].contains("contains duplicate entries; "), "{warnings:?}");
    assert!(
        warnings[1].contains("contains duplicate entries after mutating admission happens; "),
        "{warnings:?}"
    );
}

#[tokio::test]
async fn webhooks_are_reinvoked_if_needed() {
    let server = server().await;
    let hooks = Hooks::start(|path, _| match path {
        "/change" => patch(&json!([{"op": "add", "path": "/data/changed", "value": "yes"}])),
        _ => json!({"allowed": true}),
    })
    .await;
    let webhooks = json!([
        hooks.webhook("again", json!({"reinvocationPolicy": "IfNeeded"})),
        hooks.webhook("once", json!({})),
        hooks.webhook("change", json!({})),
    ]);
    configure(&server, "mutating", "w", webhooks).await;
    server.make(CONFIG_MAPS, config_map("x", json!({"a": "b"}))).await;
    assert_eq!(hooks.paths(), ["/again", "/once", "/change", "/again"]);
    assert_eq!(hooks.seen.lock()[3].1["object"]["data"], json!({"a": "b", "changed": "yes"}));

    // The patch changes nothing this time, so no webhook is called again.
    hooks.seen.lock().clear();
    let path = format!("{CONFIG_MAPS}/x");
    let updated = server.send(ROOT, "PATCH", &path, &json!({"data": {"a": "c"}})).await;
    assert_eq!(updated.body["data"], json!({"a": "c", "changed": "yes"}));
    assert_eq!(hooks.paths(), ["/again", "/once", "/change"]);
}

#[tokio::test]
async fn webhooks_cannot_change_what_clients_cannot() {
    let server = server().await;
    let hooks = Hooks::start(|path, _| match path {
        "/identity" => patch(&json!([{"op": "add", "path": "/metadata/uid", "value": "mine"}])),
        _ => patch(&json!([
            {"op": "add", "path": "/metadata/generation", "value": 9},
            {"op": "add", "path": "/spec/paused", "value": true},
            {"op": "add", "path": "/status", "value": {"replicas": 7}},
        ])),
    })
    .await;
    let deployments = "/apis/apps/v1/namespaces/d/deployments";
    let path = format!("{deployments}/web");
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod("x")["spec"]});
    let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
    let made = server.make(deployments, json!({"metadata": {"name": "web"}, "spec": spec})).await;
    let rules = json!({"rules": [rule(&["UPDATE"], "apps", &["deployments"])]});
    configure(&server, "mutating", "status", json!([hooks.webhook("status", rules.clone())])).await;

    let labelled = json!({"metadata": {"labels": {"x": "y"}}});
    let changed = server.send(ROOT, "PATCH", &path, &labelled).await.body;
    assert_eq!((&changed["spec"]["paused"], &changed["metadata"]["generation"]), (&json!(true), &json!(2)));
    assert_eq!(changed["status"], made["status"]);

    configure(&server, "mutating", "identity", json!([hooks.webhook("identity", rules)])).await;
    let (code, why) = server.write(ROOT, "PATCH", &path, labelled).await;
    assert!(code == 422 && why.contains("metadata.uid: Invalid value"), "{code} {why}");
}

#[tokio::test]
async fn older_versions_are_converted_for_the_webhook() {
    let server = server().await;
    let hooks = Hooks::start(|_, request| {
        let percentage = request["object"]["spec"]["targetCPUUtilizationPercentage"].as_i64();
        patch(&json!([
            {"op": "add", "path": "/spec/targetCPUUtilizationPercentage", "value": percentage.unwrap_or(0) + 1},
        ]))
    })
    .await;
    let mut old = rule(&["*"], "autoscaling", &["horizontalpodautoscalers"]);
    old["apiVersions"] = json!(["v1"]);
    configure(&server, "mutating", "w", json!([hooks.webhook("old", json!({"rules": [old]}))])).await;
    let metric = json!({"type": "Resource", "resource": {"name": "cpu",
        "target": {"type": "Utilization", "averageUtilization": 50}}});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let body = json!({"metadata": {"name": "web"},
        "spec": {"maxReplicas": 3, "scaleTargetRef": target, "metrics": [metric]}});
    let made = server.make("/apis/autoscaling/v2/namespaces/d/horizontalpodautoscalers", body).await;
    assert_eq!(made["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 51);
    let request = &hooks.seen.lock()[0].1;
    assert_eq!(request["object"]["apiVersion"], "autoscaling/v1");
    assert_eq!(
        (&request["kind"]["version"], &request["requestKind"]["version"]),
        (&json!("v1"), &json!("v2"))
    );
}

#[tokio::test]
async fn calls_are_annotated_for_the_audit_log() {
    let server = server().await;
    let hooks = Hooks::start(|_, _| {
        let mut answer = patch(&json!([{"op": "add", "path": "/data/a", "value": "b"}]));
        answer["auditAnnotations"] = json!({"why": "because"});
        answer
    })
    .await;
    configure(&server, "mutating", "c", json!([hooks.webhook("w", json!({}))])).await;
    let annotations = AuditAnnotations::default();
    let body = config_map("x", json!({"x": "y"}));
    assert_eq!(annotations.collect(server.send(ROOT, "POST", CONFIG_MAPS, &body)).await.code, 201);
    let call = r#"{"configuration":"c","webhook":"w.example.com","mutated":true}"#;
    let patch = r#"{"configuration":"c","webhook":"w.example.com","patch":[{"op":"add","path":"/data/a","value":"b"}],"patchType":"JSONPatch"}"#;
    let expected = [
        ("mutation.webhook.admission.k8s.io/round_0_index_0", call),
        ("patch.webhook.admission.k8s.io/round_0_index_0", patch),
        ("w.example.com/why", "because"),
    ];
    assert_eq!(annotations.take(), expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
}

#[tokio::test]
async fn limits_of_service_accounts_hold_for_the_last_change() {
    let server = server().await;
    let limits = json!({"metadata": {"annotations": {"kubernetes.io/enforce-mountable-secrets": "true"}}});
    let account = "/api/v1/namespaces/d/serviceaccounts/default";
    assert_eq!(server.send(ROOT, "PATCH", account, &limits).await.code, 200);
    let hooks = Hooks::start(|path, request| {
        let is_changed = request["object"]["metadata"]["labels"]["changed"] == "yes";
        let volume = json!({"name": "s", "secret": {"secretName": "other"}});
        match path {
            "/change" => {
                patch(&json!([{"op": "add", "path": "/metadata/labels", "value": {"changed": "yes"}}]))
            }
            _ if is_changed => patch(&json!([{"op": "add", "path": "/spec/volumes/-", "value": volume}])),
            _ => json!({"allowed": true}),
        }
    })
    .await;
    let pods =
        |policy: &str| json!({"rules": [rule(&["CREATE"], "", &["pods"])], "reinvocationPolicy": policy});
    let both = json!([hooks.webhook("late", pods("IfNeeded")), hooks.webhook("change", pods("Never"))]);
    configure(&server, "mutating", "w", both).await;
    let (code, why) = server.write(ROOT, "POST", PODS, pod("a")).await;
    assert!(code == 403 && why.contains("secret.secretName=\"other\" is not allowed"), "{code} {why}");
    assert_eq!(hooks.paths(), ["/late", "/change", "/late"]);
}

#[tokio::test]
async fn connections_use_the_patched_options() {
    let server = server().await;
    let hooks = Hooks::start(|_, request| {
        let container = if request["name"] == "p" { json!("other") } else { json!(7) };
        patch(&json!([{"op": "add", "path": "/container", "value": container}]))
    })
    .await;
    let rules = json!({"rules": [rule(&["CONNECT"], "", &["pods/exec"])]});
    configure(&server, "mutating", "w", json!([hooks.webhook("w", rules)])).await;
    server.make(PODS, pod("p")).await;
    let exec = |name: &str| format!("{PODS}/{name}/exec?container=main&command=ls");
    assert_eq!(
        server.write(ROOT, "POST", &exec("p"), Value::Null).await,
        (400, "container other is not valid for pod p".to_owned())
    );
    let (code, why) = server.write(ROOT, "POST", &exec("q"), Value::Null).await;
    assert!(code == 500 && why.contains("container has a value of the wrong type"), "{why}");
}
