//! Query parameters, preconditions and patch options; the expected messages are upstream's.

use super::{names, test_server, version};
use serde_json::{Value, json};

const MAPS: &str = "/api/v1/namespaces/d/configmaps";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/d/deployments";
const APPLY: &str = "application/apply-patch+yaml";

fn deployment(name: &str) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": 3, "selector": {"matchLabels": {"a": "b"}}, "template": {
            "metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]},
        }},
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_query_parameters_are_rejected() {
    let server = test_server().await;
    server.config_map("a", json!({})).await;
    let number = "strconv.ParseInt: parsing \"x\": invalid syntax";
    let revision = "resourceVersion: Invalid value: \"x\": strconv.ParseUint: parsing \"x\": invalid syntax";
    let in_list = format!("invalid resource version: {revision}");
    for (query, code, message) in [
        ("limit=x", 400, number),
        ("timeoutSeconds=x", 400, number),
        ("limit=-1", 200, ""),
        ("resourceVersion=x", 400, in_list.as_str()),
        ("watch=1&resourceVersion=x", 500, revision),
        ("continue=foo", 400, "invalid continue token: continue key is not valid: "),
        (
            "resourceVersionMatch=Exact",
            422,
            "resourceVersionMatch is forbidden unless resourceVersion is provided",
        ),
        (
            "watch=1&sendInitialEvents=true",
            422,
            "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
        ),
        (
            "fieldSelector=foo%3Dx",
            400,
            "\"foo\" is not a known field selector: only \"metadata.name\", \"metadata.namespace\"",
        ),
        (
            "fieldSelector=metadata.name",
            400,
            "invalid selector: 'metadata.name'; can't understand 'metadata.name'",
        ),
    ] {
        let answer = server.get(&format!("{MAPS}?{query}")).await;
        let said = answer.body["message"].as_str().unwrap_or_default();
        assert_eq!((answer.code, said.contains(message)), (code, true), "{query}: {said}");
    }
    for (value, code) in [("true", 400), ("", 400), ("false", 200)] {
        assert_eq!(server.get(&format!("{MAPS}/a?export={value}")).await.code, code, "export={value}");
    }
    let pods = server.get("/api/v1/pods?fieldSelector=spec.foo%3Dx").await;
    assert_eq!(pods.body["message"], "field label not supported: spec.foo");
    for (query, message) in [
        ("dryRun=All&dryRun=x", "dryRun: Unsupported value: [\"All\",\"x\"]: supported values: \"All\""),
        (
            "fieldValidation=x",
            "fieldValidation: Unsupported value: \"x\": supported values: \"\", \"Ignore\", \"Strict\", \"Warn\"",
        ),
        ("fieldManager=%C3%A4%01b", "invalid character U+0001 (at position 2)"),
    ] {
        let answer =
            server.json("POST", &format!("{MAPS}?{query}"), json!({"metadata": {"name": "b"}})).await;
        let said = answer.body["message"].as_str().unwrap_or_default();
        assert_eq!((answer.code, said.contains(message)), (422, true), "{query}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deletions_check_preconditions_and_limits() {
    let server = test_server().await;
    for name in ["a", "b", "c"] {
        server.config_map(name, json!({})).await;
    }
    let wrong = server.json("DELETE", &format!("{MAPS}/a"), json!({"preconditions": {"uid": "other"}})).await;
    assert_eq!(wrong.code, 409);
    let said = wrong.body["message"].as_str().unwrap();
    let begin = "Operation cannot be fulfilled on ConfigMap \"a\": the UID in the precondition (other) does not match";
    assert!(said.starts_with(begin), "{said}");
    let stale = json!({"preconditions": {"resourceVersion": "999"}});
    assert_eq!(server.json("DELETE", &format!("{MAPS}/a"), stale).await.code, 409);
    let first = server.send("DELETE", &format!("{MAPS}?limit=2"), "", "").await;
    assert_eq!((first.code, names(&first.body)), (200, vec!["a".to_owned(), "b".to_owned()]));
    let token = first.body["metadata"]["continue"].as_str().unwrap();
    assert_eq!(first.body["metadata"]["remainingItemCount"], 1);
    let rest = server.send("DELETE", &format!("{MAPS}?limit=2&continue={token}"), "", "").await;
    assert_eq!(names(&rest.body), ["c"]);
    assert!(names(&server.get(MAPS).await.body).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn options_of_a_deletion_are_in_its_body_or_query() {
    let server = test_server().await;
    let one = format!("{MAPS}/a");
    server.config_map("a", json!({})).await;
    let both = format!("{one}?orphanDependents=true&propagationPolicy=Orphan");
    let refused = server.send("DELETE", &both, "", "").await;
    assert_eq!((refused.code, &refused.body["reason"]), (422, &json!("Invalid")));
    assert_eq!(server.send("DELETE", &format!("{one}?dryRun=All"), "", "").await.code, 200);
    assert_eq!(server.get(&one).await.code, 200);
    // With a body, the query does not count.
    let body = json!({"propagationPolicy": "Background"});
    assert_eq!(server.json("DELETE", &format!("{both}&dryRun=All"), body).await.code, 200);
    assert_eq!(server.get(&one).await.code, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_by_the_deprecated_option_is_accepted_while_the_object_stays() {
    let server = test_server().await;
    let one = format!("{MAPS}/a");
    let held = json!({"metadata": {"name": "a", "finalizers": ["example.com/hold"]}});
    assert_eq!(server.json("POST", MAPS, held).await.code, 201);
    for (body, code) in [
        (json!({"orphanDependents": false}), 202),
        (json!({"orphanDependents": true}), 200),
        (json!({"propagationPolicy": "Background"}), 200),
    ] {
        let marked = server.json("DELETE", &one, body).await;
        assert_eq!((marked.code, &marked.body["kind"]), (code, &json!("ConfigMap")));
    }
    let freed = r#"{"metadata":{"finalizers":null}}"#;
    assert_eq!(server.send("PATCH", &one, "application/merge-patch+json", freed).await.code, 200);
    server.config_map("a", json!({})).await;
    assert_eq!(server.json("DELETE", &one, json!({"orphanDependents": false})).await.code, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_keys_in_patches_are_reported() {
    let server = test_server().await;
    assert_eq!(server.json("POST", DEPLOYMENTS, deployment("a")).await.code, 201);
    let strict = format!("{DEPLOYMENTS}/a?fieldValidation=Strict");
    for (kind, body, message) in [
        (
            "merge-patch",
            r#"{"spec":{"foo":1,"paused":true,"paused":false}}"#,
            "strict decoding error: duplicate field \"spec.paused\", unknown field \"spec.foo\"",
        ),
        (
            "json-patch",
            r#"[{"op":"add","path":"/spec/foo","value":{"a":1,"a":2}}]"#,
            "strict decoding error: json patch duplicate field \"[0].value.a\", unknown field \"spec.foo\"",
        ),
    ] {
        let answer = server.send("PATCH", &strict, &format!("application/{kind}+json"), body).await;
        let said = answer.body["message"].as_str().unwrap_or_default();
        assert_eq!((answer.code, said.ends_with(message)), (422, true), "{said}");
        let loose = format!("{DEPLOYMENTS}/a?fieldValidation=Warn");
        let answer = server.send("PATCH", &loose, &format!("application/{kind}+json"), body).await;
        assert_eq!((answer.code, answer.headers.get_all("warning").iter().count()), (200, 2));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scale_supports_apply() {
    let server = test_server().await;
    let place = format!("{DEPLOYMENTS}/a");
    let mine = deployment("a").to_string();
    assert_eq!(server.send("PATCH", &format!("{place}?fieldManager=m"), APPLY, mine).await.code, 201);
    let scale = |replicas: Value| {
        json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "a"}, "spec": {"replicas": replicas}})
            .to_string()
    };
    let other = format!("{place}/scale?fieldManager=s");
    let refused = server.send("PATCH", &other, APPLY, scale(0.into())).await;
    assert_eq!(refused.code, 409);
    assert_eq!(refused.body["message"], "Apply failed with 1 conflict: conflict with \"m\": .spec.replicas");
    let taken = server.send("PATCH", &format!("{other}&force=true"), APPLY, scale(0.into())).await;
    assert_eq!((taken.code, &taken.body["kind"], &taken.body["spec"]), (200, &json!("Scale"), &json!({})));
    let whole = server.get(&place).await.body;
    assert_eq!((version(&whole), &whole["spec"]["replicas"]), (version(&taken.body), &json!(0)));
    let entries = whole["metadata"]["managedFields"].as_array().unwrap();
    let entry = entries.iter().find(|entry| entry["manager"] == "s").unwrap();
    assert_eq!((&entry["operation"], &entry["subresource"]), (&json!("Apply"), &json!("scale")));
    assert_eq!(entry["fieldsV1"], json!({"f:spec": {"f:replicas": {}}}));
    assert_eq!(server.send("PATCH", &other, APPLY, scale((-1).into())).await.code, 422);
    assert_eq!(server.send("PATCH", &other, APPLY, deployment("a").to_string()).await.code, 400);
}

#[tokio::test]
async fn unknown_keys_of_a_json_patch_are_reported() {
    let server = super::test_server().await;
    server.config_map("a", json!({})).await;
    let patch = json!([{"op": "add", "path": "/data", "value": {}, "valeu": 1}]).to_string();
    for (validation, code, warnings) in [("Ignore", 200, 0), ("Warn", 200, 1), ("Strict", 422, 0)] {
        let path = format!("/api/v1/namespaces/d/configmaps/a?fieldValidation={validation}");
        let answer = server.send("PATCH", &path, "application/json-patch+json", patch.clone()).await;
        assert_eq!((answer.code, answer.headers.get_all("warning").iter().count()), (code, warnings));
        let message = answer.body["message"].as_str().unwrap_or_default();
        assert_eq!(message.contains("json patch unknown field \"[0].valeu\""), code == 422, "{message}");
    }
}

#[tokio::test]
async fn unknown_and_repeated_fields_are_reported_in_the_order_and_words_of_go() {
    let server = super::test_server().await;
    let maps = "/api/v1/namespaces/d/configmaps";
    let json = r#"{"z": {"y": 1, "y": 2}, "metadata": {"name": "b", "name": "a", "ownerReferences": [{"x": 1}]}, "z": 1, "c": null}"#;
    let in_json = r#"unknown field "z", duplicate field "metadata.name", unknown field "metadata.ownerReferences[0].x", unknown field "c""#;
    let yaml = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: b, name: a}\n";
    let in_yaml = "yaml: unmarshal errors:\n  line 3: key \"name\" already set in map";
    for (method, path, media_type, body, expected) in [
        ("POST", "?", "application/json", json.to_owned(), format!("strict decoding error: {in_json}")),
        (
            "POST",
            "?",
            "application/yaml",
            format!("{yaml}c: 1"),
            format!("error: {in_yaml}, unknown field \"c\""),
        ),
        (
            "PATCH",
            "/a?fieldManager=m&",
            APPLY,
            yaml.to_owned(),
            format!("error converting YAML to JSON: {in_yaml}"),
        ),
    ] {
        let answer =
            server.send(method, &format!("{maps}{path}fieldValidation=Strict"), media_type, body).await;
        let message = answer.body["message"].as_str().unwrap_or_default();
        assert!(answer.code == 400 && message.ends_with(&expected), "{media_type}: {message}");
    }
}

#[tokio::test]
async fn only_an_empty_list_clears_the_claims_in_the_status_of_a_pod() {
    let server = super::test_server().await;
    let claims = json!([{"name": "gpu", "resourceClaimTemplateName": "t"}]);
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}], "resourceClaims": claims}});
    assert_eq!(server.json("POST", "/api/v1/namespaces/d/pods", pod).await.code, 201);
    let set = json!([{"name": "gpu", "resourceClaimName": "c"}]);
    for (sent, stored) in [(&set, &set), (&json!(null), &set), (&json!([]), &json!(null))] {
        let patch = json!({"status": {"resourceClaimStatuses": sent}}).to_string();
        let answer = server
            .send("PATCH", "/api/v1/namespaces/d/pods/p/status", "application/merge-patch+json", patch)
            .await;
        assert_eq!((answer.code, &answer.body["status"]["resourceClaimStatuses"]), (200, stored), "{sent}");
    }
}
