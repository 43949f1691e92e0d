//! Objects of one version: schema, subresources, tables, selectors, patches.

use super::*;
use crate::tests::names;

const GROUP: &str = "stable.example.com";

fn full_version() -> Value {
    let mut v = version(
        "v1",
        true,
        json!({
            "cron": {"type": "string", "pattern": "^\\S+( \\S+)*$"},
            "replicas": {"type": "integer", "default": 1, "minimum": 0},
            "ports": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                      "items": {"type": "object", "required": ["name"], "properties": {
                          "name": {"type": "string"}, "port": {"type": "integer"}, "by": {"type": "string"}}}},
        }),
    );
    v["subresources"] = json!({
        "status": {},
        "scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas",
                  "labelSelectorPath": ".status.selector"},
    });
    v["additionalPrinterColumns"] = json!([
        {"name": "Cron", "type": "string", "jsonPath": ".spec.cron"},
        {"name": "Replicas", "type": "integer", "jsonPath": ".spec.replicas", "priority": 1},
    ]);
    v["selectableFields"] = json!([{"jsonPath": ".spec.cron"}]);
    v
}

async fn stable() -> TestServer {
    let server = served().await;
    define(&server, crontabs(GROUP, json!([full_version()]))).await;
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_objects_are_validated_pruned_and_defaulted() {
    let server = stable().await;
    let all = path(GROUP, "v1", "");
    let body = || crontab(GROUP, "v1", "a", json!({"cron": "* *", "unknown": 1}));
    let strict = server.json("POST", &format!("{all}?fieldValidation=Strict"), body()).await;
    assert_eq!(strict.code, 400);
    assert!(
        strict.body["message"].as_str().unwrap().contains("unknown field \"spec.unknown\""),
        "{}",
        strict.body
    );
    let made = server.json("POST", &all, body()).await;
    assert_eq!((made.code, &made.body["spec"]), (201, &json!({"cron": "* *", "replicas": 1})));
    assert_eq!(warnings(&made), ["299 - \"unknown field \\\"spec.unknown\\\"\""]);
    assert_eq!(made.body["metadata"]["generation"], 1);
    let bad = server.json("POST", &all, crontab(GROUP, "v1", "b", json!({"cron": "", "replicas": -1}))).await;
    assert_eq!(bad.code, 422, "{}", bad.body);
    let why = bad.body["message"].as_str().unwrap();
    assert!(why.contains("spec.replicas") && why.contains("spec.cron"), "{why}");
    let missing = server.json("POST", &all, crontab(GROUP, "v1", "c", json!({"ports": [{"port": 1}]}))).await;
    assert!(missing.body["message"].as_str().unwrap().contains("spec.ports[0].name: Required value"));
    // Custom resources have no protobuf encoding.
    let proto = server.send("POST", &all, "application/vnd.kubernetes.protobuf", "k8s\0").await;
    assert!(matches!(proto.code, 400 | 415), "{}", proto.body);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_patch_of_the_scale_invents_no_number_of_replicas() {
    let server = served().await;
    let mut without_default = version("v1", true, json!({"replicas": {"type": "integer"}}));
    without_default["subresources"] = full_version()["subresources"].take();
    define(&server, crontabs(GROUP, json!([without_default]))).await;
    create(&server, GROUP, "v1", crontab(GROUP, "v1", "a", json!({}))).await;
    let one = path(GROUP, "v1", "/a");
    for (spec, code) in [(json!({}), 400), (json!({"replicas": 0}), 200)] {
        let patch = json!({"spec": spec}).to_string();
        assert_eq!(server.send("PATCH", &format!("{one}/scale"), MERGE, patch).await.code, code);
        assert_eq!(server.get(&one).await.body["spec"], spec);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_scale_change_only_their_own_fields() {
    let server = stable().await;
    create(&server, GROUP, "v1", crontab(GROUP, "v1", "a", json!({"cron": "x"}))).await;
    let one = path(GROUP, "v1", "/a");
    let status = format!("{one}/status");
    let patch = r#"{"spec":{"cron":"y"},"status":{"replicas":2,"selector":"a=b"}}"#;
    let patched = server.send("PATCH", &status, MERGE, patch).await;
    assert_eq!((patched.code, &patched.body["spec"]["cron"]), (200, &json!("x")));
    assert_eq!(patched.body["metadata"]["generation"], 1);
    let main = server.send("PATCH", &one, MERGE, r#"{"spec":{"cron":"y"},"status":{"replicas":9}}"#).await;
    assert_eq!(
        (&main.body["status"]["replicas"], &main.body["metadata"]["generation"]),
        (&json!(2), &json!(2))
    );
    let scale = server.get(&format!("{one}/scale")).await.body;
    assert_eq!((&scale["kind"], &scale["apiVersion"]), (&json!("Scale"), &json!("autoscaling/v1")));
    assert_eq!(
        (&scale["spec"], &scale["status"]),
        (&json!({"replicas": 1}), &json!({"replicas": 2, "selector": "a=b"}))
    );
    let scaled = server.send("PATCH", &format!("{one}/scale"), MERGE, r#"{"spec":{"replicas":7}}"#).await;
    assert_eq!((scaled.code, &scaled.body["spec"]["replicas"]), (200, &json!(7)));
    assert_eq!(server.get(&one).await.body["spec"]["replicas"], 7);
    let name = json!({"name": scale["metadata"]["name"]});
    for (metadata, code, replicas) in [(&scale["metadata"], 409, 7), (&name, 200, 4)] {
        let body = json!({"metadata": metadata, "spec": {"replicas": 4}}).to_string();
        assert_eq!(server.send("PUT", &format!("{one}/scale"), "application/json", body).await.code, code);
        assert_eq!(server.get(&one).await.body["spec"]["replicas"], replicas);
    }
    let none = server.get(&format!("{one}/other")).await;
    assert_eq!((none.code, &none.body["reason"]), (404, &json!("NotFound")));
}

#[tokio::test(flavor = "multi_thread")]
async fn who_applies_a_status_does_not_own_metadata() {
    let server = stable().await;
    create(&server, GROUP, "v1", crontab(GROUP, "v1", "a", json!({"cron": "x"}))).await;
    let apply = async |place: &str, mut config: Value| {
        config["apiVersion"] = format!("{GROUP}/v1").into();
        config["kind"] = "CronTab".into();
        server.send("PATCH", &path(GROUP, "v1", place), APPLY, config.to_string()).await
    };
    let config = json!({"metadata": {"labels": {"x": "1"}}, "status": {"replicas": 2}});
    let status = apply("/a/status?fieldManager=one", config).await;
    assert_eq!((status.code, status.body["metadata"].get("labels")), (200, None), "{}", status.body);
    let entries = status.body["metadata"]["managedFields"].as_array().unwrap();
    let own = entries.iter().find(|entry| entry["manager"] == "one").unwrap();
    assert_eq!(own["fieldsV1"], json!({"f:status": {"f:replicas": {}}}));
    // So another manager can set the same label.
    let labelled = apply("/a?fieldManager=two", json!({"metadata": {"labels": {"x": "2"}}})).await;
    assert_eq!((labelled.code, &labelled.body["metadata"]["labels"]), (200, &json!({"x": "2"})));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_namespace_objects_can_only_be_listed() {
    let server = stable().await;
    let (custom, built_in) = (format!("/apis/{GROUP}/v1/crontabs"), "/api/v1/configmaps".to_owned());
    for (method, path, code) in [
        ("GET", &custom, 200),
        ("POST", &custom, 404),
        ("DELETE", &custom, 404),
        ("GET", &format!("{custom}/a"), 404),
        ("GET", &built_in, 200),
        ("POST", &built_in, 405),
        ("DELETE", &format!("{built_in}?fieldSelector=metadata.name%3Da"), 405),
        ("GET", &format!("{built_in}/a"), 404),
    ] {
        let answer = server.json(method, path, json!({})).await;
        assert_eq!(answer.code, code, "{method} {path}: {}", answer.body);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn printer_columns_and_selectable_fields_are_used() {
    let server = stable().await;
    for (name, cron) in [("a", "x"), ("b", "y")] {
        create(&server, GROUP, "v1", crontab(GROUP, "v1", name, json!({"cron": cron}))).await;
    }
    let all = path(GROUP, "v1", "");
    let list = server.get(&all).await.body;
    assert_eq!((&list["kind"], names(&list)), (&json!("CronTabList"), vec!["a".to_owned(), "b".to_owned()]));
    let y = server.get(&format!("{all}?fieldSelector=spec.cron%3Dy")).await.body;
    assert_eq!(names(&y), ["b"]);
    assert_eq!(server.get(&format!("{all}?fieldSelector=spec.replicas%3D1")).await.code, 400);
    let request = http::Request::get(&all).header("accept", "application/json;as=Table;v=v1;g=meta.k8s.io");
    let response = server.raw(request.body(skep_registry::hooks::full("")).unwrap()).await;
    let bytes = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
    let table: Value = serde_json::from_slice(&bytes).unwrap();
    let columns: Vec<&str> =
        table["columnDefinitions"].as_array().unwrap().iter().map(|c| c["name"].as_str().unwrap()).collect();
    assert_eq!(columns, ["Name", "Cron", "Replicas"]);
    assert_eq!(table["rows"][1]["cells"], json!(["b", "y", 1]));
    assert_eq!(
        server.json("DELETE", &format!("{all}?fieldSelector=spec.cron%3Dx"), json!({})).await.code,
        200
    );
    assert_eq!(names(&server.get(&all).await.body), ["b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_objects_can_be_patched_and_applied() {
    let server = stable().await;
    create(&server, GROUP, "v1", crontab(GROUP, "v1", "a", json!({"cron": "x"}))).await;
    let one = path(GROUP, "v1", "/a");
    let strategic = server.send("PATCH", &one, "application/strategic-merge-patch+json", "{}").await;
    assert_eq!(strategic.code, 415);
    assert!(!strategic.body["message"].as_str().unwrap().contains("strategic"), "{}", strategic.body);
    let json_patch = r#"[{"op":"replace","path":"/spec/cron","value":"z"}]"#;
    assert_eq!(
        server.send("PATCH", &one, "application/json-patch+json", json_patch).await.body["spec"]["cron"],
        "z"
    );

    let apply = |who: &str, force: &str, ports: Value| {
        let body = json!({"apiVersion": format!("{GROUP}/v1"), "kind": "CronTab", "metadata": {"name": "applied"}, "spec": {"ports": ports}});
        let place = format!("{}?fieldManager={who}{force}", path(GROUP, "v1", "/applied"));
        let server = &server;
        async move { server.send("PATCH", &place, APPLY, body.to_string()).await }
    };
    let first = apply("one", "", json!([{"name": "http", "port": 80}])).await;
    assert_eq!(first.code, 201, "{}", first.body);
    let second = apply("two", "", json!([{"name": "https", "port": 443}])).await;
    assert_eq!(
        second.body["spec"]["ports"].as_array().unwrap().len(),
        2,
        "elements with different keys are merged"
    );
    let conflict =
        apply("two", "", json!([{"name": "https", "port": 443}, {"name": "http", "port": 81}])).await;
    assert_eq!(conflict.code, 409);
    let why = conflict.body["message"].as_str().unwrap();
    assert!(why.contains(".spec.ports[name=\"http\"].port"), "{why}");
    let forced = apply("two", "&force=true", json!([{"name": "http", "port": 81}])).await;
    assert_eq!(
        forced.body["spec"]["ports"],
        json!([{"name": "http", "port": 81}]),
        "elements that the manager no longer applies are removed"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn deprecated_versions_return_a_warning() {
    let server = served().await;
    let mut old = version("v1beta1", false, json!({}));
    old["deprecated"] = true.into();
    define(&server, crontabs("old.example.com", json!([version("v1", true, json!({})), old]))).await;
    let answer = server.get(&path("old.example.com", "v1beta1", "")).await;
    let want = "299 - \"old.example.com/v1beta1 CronTab is deprecated; use old.example.com/v1 CronTab\"";
    assert_eq!(warnings(&answer), [want]);
    assert!(warnings(&server.get(&path("old.example.com", "v1", "")).await).is_empty());
}

#[tokio::test]
async fn only_an_apply_may_have_null_in_a_required_field_without_a_type() {
    let server = served().await;
    let fields = json!({"a/b": {"x-kubernetes-preserve-unknown-fields": true}, "text": {"type": "string"}});
    let item = json!({"type": "object", "required": ["a/b", "text"], "properties": fields});
    let spec = json!({"x/y": {"type": "array", "items": item}});
    define(&server, crontabs(GROUP, json!([version("v1", true, spec)]))).await;
    let object = |text: Value| crontab(GROUP, "v1", "a", json!({"x/y": [{"a/b": null, "text": text}]}));
    assert_eq!(server.json("POST", &path(GROUP, "v1", ""), object("t".into())).await.code, 422);
    for (text, code) in [(Value::Null, 422), ("t".into(), 201), ("u".into(), 200)] {
        let place = path(GROUP, "v1", "/a?fieldManager=one");
        let applied = server.send("PATCH", &place, APPLY, object(text).to_string()).await;
        assert_eq!(applied.code, code, "{}", applied.body);
    }
}

#[tokio::test]
async fn only_an_apply_is_refused_for_a_null_that_the_schema_forbids() {
    let server = served().await;
    let text = json!({"type": "string"});
    let spec = json!({
        "text": text, "map": {"type": "object", "additionalProperties": text},
        "list": {"type": "array", "items": {"type": "object", "properties": {"text": text}}},
        "nullable": {"type": "string", "nullable": true}, "defaulted": {"type": "string", "default": "d"},
        "any": {"x-kubernetes-preserve-unknown-fields": true},
    });
    define(&server, crontabs(GROUP, json!([version("v1", true, spec)]))).await;
    for (spec, refused) in [
        (json!({"text": null}), Some("spec.text")),
        (json!({"map": null}), Some("spec.map")),
        (json!({"map": {"a": null}}), Some("spec.map.a")),
        (json!({"list": [{}, {"text": null}]}), Some("spec.list[1].text")),
        (json!({"nullable": null, "defaulted": null, "any": null}), None),
    ] {
        let object = crontab(GROUP, "v1", "a", spec);
        assert_eq!(server.json("POST", &path(GROUP, "v1", "?dryRun=All"), object.clone()).await.code, 201);
        let applied =
            server.send("PATCH", &path(GROUP, "v1", "/a?fieldManager=one"), APPLY, object.to_string()).await;
        assert_eq!(applied.code, if refused.is_some() { 422 } else { 201 }, "{}", applied.body);
        assert_eq!(applied.body["details"]["causes"][0]["field"].as_str(), refused);
    }
}
