//! Requests and their responses.

use super::{names, test_server, test_server_with, version};
use crate::gate::{AuthorizedRequest, Handler};
use crate::{Handlers, Limits};
use http::{Request, Response};
use serde_json::{Value, json};
use skep_macros::dyn_async;
use skep_object::Status;
use skep_object::decode::levels;
use skep_registry::hooks::{Body, full};
use std::sync::Arc;

const MAPS: &str = "/api/v1/namespaces/d/configmaps";

fn map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": "v"}})
}

#[tokio::test(flavor = "multi_thread")]
async fn object_can_be_created_read_updated_and_deleted() {
    let server = test_server().await;
    let made = server.json("POST", MAPS, map("a")).await;
    assert_eq!(made.code, 201, "{}", made.body);
    let meta = &made.body["metadata"];
    assert_eq!(meta["namespace"], "d");
    assert!(
        meta["uid"].as_str().unwrap().len() == 36
            && meta["creationTimestamp"].as_str().unwrap().ends_with('Z')
    );
    let read = server.get(&format!("{MAPS}/a")).await;
    assert_eq!((read.code, &read.body), (200, &made.body));

    // An update that changes nothing writes nothing.
    let same = server.json("PUT", &format!("{MAPS}/a"), made.body.clone()).await;
    assert_eq!((same.code, version(&same.body)), (200, version(&made.body)), "{}", same.body);
    let mut changed = made.body.clone();
    changed["data"]["k"] = "w".into();
    let newer = server.json("PUT", &format!("{MAPS}/a"), changed.clone()).await;
    assert_eq!(newer.code, 200);
    assert!(version(&newer.body) > version(&made.body));
    assert_eq!(newer.body["metadata"]["uid"], made.body["metadata"]["uid"]);

    // The old version is stale now.
    changed["data"]["k"] = "x".into();
    let stale = server.json("PUT", &format!("{MAPS}/a"), changed).await;
    assert_eq!((stale.code, stale.body["reason"].as_str().unwrap()), (409, "Conflict"));
    assert_eq!(
        stale.body["message"],
        "Operation cannot be fulfilled on configmaps \"a\": the object has been modified; please apply your changes to the \
         latest version and try again"
    );
    // Without a resource version, an update is unconditional.
    let taken = server.json("PUT", &format!("{MAPS}/a"), map("a")).await;
    assert_eq!((taken.code, taken.body["data"]["k"].as_str().unwrap()), (200, "v"));

    let gone = server.json("DELETE", &format!("{MAPS}/a"), json!({})).await;
    assert_eq!((gone.code, gone.body["status"].as_str().unwrap()), (200, "Success"), "{}", gone.body);
    assert_eq!(gone.body["details"]["kind"], "configmaps");
    let none = server.get(&format!("{MAPS}/a")).await;
    assert_eq!((none.code, none.body["reason"].as_str().unwrap()), (404, "NotFound"));
    assert_eq!(none.body["message"], "configmaps \"a\" not found");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_return_a_status() {
    let server = test_server().await;
    assert_eq!(server.json("POST", MAPS, map("a")).await.code, 201);
    let big = "x".repeat((3 << 20) + 1);
    let fat: Value = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "fat"}, "data": {"k": "x".repeat((1 << 20) + 1)}});
    let fat_secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "fat"}, "stringData": {"k": "x".repeat((1 << 20) + 1)}});
    let mut unknown = map("u");
    unknown["datum"] = json!({});
    let mut wrong = map("u");
    wrong["data"] = json!({"k": 3});
    let mut elsewhere = map("u");
    elsewhere["metadata"]["namespace"] = "e".into();
    let mut versioned = map("u");
    versioned["metadata"]["resourceVersion"] = "5".into();
    let mut also_misnamed = versioned.clone();
    also_misnamed["metadata"]["name"] = "A_b".into();
    let mut fixed = map("fixed");
    fixed["immutable"] = true.into();
    assert_eq!(server.json("POST", MAPS, fixed.clone()).await.code, 201);
    fixed["data"]["k"] = "other".into();
    let one = format!("{MAPS}/a");
    let strict = format!("{MAPS}?fieldValidation=Strict");
    let rows: &[(&str, &str, &str, String, u16, &str, &str)] = &[
        ("POST", &strict, "json", unknown.to_string(), 400, "BadRequest", "unknown field \"datum\""),
        ("POST", MAPS, "json", wrong.to_string(), 400, "BadRequest", "ConfigMap"),
        ("POST", MAPS, "json", "{".into(), 400, "BadRequest", ""),
        ("POST", MAPS, "json", "[]".into(), 400, "BadRequest", ""),
        ("POST", MAPS, "json", "null".into(), 400, "BadRequest", ""),
        ("POST", MAPS, "json", String::new(), 400, "BadRequest", ""),
        ("POST", MAPS, "json", map("a").to_string(), 409, "AlreadyExists", "configmaps \"a\" already exists"),
        (
            "POST",
            MAPS,
            "json",
            map("A_b").to_string(),
            422,
            "Invalid",
            "ConfigMap \"A_b\" is invalid: metadata.name",
        ),
        ("POST", MAPS, "json", map("").to_string(), 422, "Invalid", "name or generateName is required"),
        ("POST", MAPS, "json", elsewhere.to_string(), 400, "BadRequest", "does not match the namespace"),
        ("POST", MAPS, "json", versioned.to_string(), 500, "", "resourceVersion should not be set"),
        ("POST", MAPS, "json", also_misnamed.to_string(), 422, "Invalid", "metadata.name"),
        ("POST", MAPS, "json", big, 413, "RequestEntityTooLarge", "limit is 3145728"),
        ("POST", MAPS, "json", fat.to_string(), 422, "Invalid", "Too long"),
        ("POST", "/api/v1/namespaces/d/secrets", "json", fat_secret.to_string(), 422, "Invalid", "Too long"),
        ("POST", MAPS, "vnd.kubernetes.protobuf", "k8s".into(), 400, "BadRequest", "protobuf"),
        ("POST", MAPS, "cbor", "x".into(), 415, "UnsupportedMediaType", ""),
        (
            "POST",
            MAPS,
            "json",
            json!({"kind": "Pod", "apiVersion": "v1"}).to_string(),
            400,
            "BadRequest",
            "Pod",
        ),
        ("POST", MAPS, "json", json!({"apiVersion": "apps/v1"}).to_string(), 400, "BadRequest", "apps/v1"),
        (
            "PUT",
            &one,
            "json",
            map("b").to_string(),
            400,
            "BadRequest",
            "does not match the name on the URL (a)",
        ),
        ("PUT", &format!("{MAPS}/zz"), "json", map("zz").to_string(), 404, "NotFound", ""),
        ("PUT", &format!("{MAPS}/fixed"), "json", fixed.to_string(), 422, "Invalid", "immutable"),
        ("PATCH", &one, "apply-patch+cbor", "{}".into(), 415, "UnsupportedMediaType", "apply-patch+yaml"),
        ("PATCH", &one, "apply-patch+yaml", "{}".into(), 422, "Invalid", "is required for apply patch"),
        (
            "PATCH",
            &format!("{one}?force=true"),
            "merge-patch+json",
            "{}".into(),
            422,
            "Invalid",
            "may not be specified for non-apply patch",
        ),
        ("PATCH", &one, "merge-patch+json", "{".into(), 400, "BadRequest", ""),
        ("PATCH", &one, "json-patch+json", "{}".into(), 400, "BadRequest", ""),
        ("GET", "/api/v1/namespaces/d/nothings", "json", String::new(), 404, "NotFound", "could not find"),
        ("GET", "/apis/nothing.io/v1/x", "json", String::new(), 404, "NotFound", ""),
        ("GET", "/nothing", "json", String::new(), 404, "NotFound", ""),
        ("POST", &one, "json", map("a").to_string(), 405, "MethodNotAllowed", ""),
        ("DELETE", "/api/v1/configmaps", "json", String::new(), 405, "MethodNotAllowed", ""),
        (
            "GET",
            &format!("{MAPS}?labelSelector=a+b"),
            "json",
            String::new(),
            400,
            "BadRequest",
            "unable to parse",
        ),
        (
            "GET",
            &format!("{MAPS}?fieldSelector=spec.x%3D1"),
            "json",
            String::new(),
            400,
            "BadRequest",
            "\"spec.x\" is not a known field selector",
        ),
        (
            "GET",
            &format!("{MAPS}?continue=zz"),
            "json",
            String::new(),
            400,
            "BadRequest",
            "continue key is not valid",
        ),
        ("GET", &format!("{MAPS}?resourceVersion=x"), "json", String::new(), 400, "BadRequest", ""),
        ("GET", &format!("{MAPS}?limit=x"), "json", String::new(), 400, "BadRequest", ""),
        (
            "GET",
            &format!("{MAPS}?resourceVersionMatch=Exact"),
            "json",
            String::new(),
            422,
            "Invalid",
            "unless resourceVersion is provided",
        ),
        (
            "GET",
            &format!("{MAPS}?watch=1&sendInitialEvents=true"),
            "json",
            String::new(),
            422,
            "Invalid",
            "NotOlderThan",
        ),
        (
            "GET",
            &format!("{MAPS}?sendInitialEvents=true"),
            "json",
            String::new(),
            422,
            "Invalid",
            "forbidden for list",
        ),
        ("POST", &format!("{MAPS}?dryRun=Some"), "json", map("x").to_string(), 422, "Invalid", "dryRun"),
        (
            "DELETE",
            &format!("{one}?propagationPolicy=Up"),
            "json",
            String::new(),
            422,
            "Invalid",
            "propagationPolicy",
        ),
        (
            "DELETE",
            &one,
            "json",
            json!({"preconditions": {"uid": "other"}}).to_string(),
            409,
            "Conflict",
            "the UID in the precondition (other) does not match",
        ),
    ];
    let before = server.get("/api/v1/configmaps").await.body["items"].clone();
    for (method, path, kind, body, code, reason, part) in rows {
        let answer = server.send(method, path, &format!("application/{kind}"), body.clone()).await;
        let text = answer.body.to_string();
        assert_eq!(answer.code, *code, "{method} {path}: {text:.300}");
        assert_eq!(answer.body["kind"], "Status");
        assert_eq!(answer.body["code"], *code);
        assert_eq!(
            answer.body["reason"].as_str().unwrap_or_default(),
            *reason,
            "{method} {path}: {text:.300}"
        );
        let message = answer.body["message"].as_str().unwrap();
        assert!(message.contains(part), "{method} {path}: {message:.300} lacks {part}");
    }
    assert_eq!(server.get("/api/v1/configmaps").await.body["items"], before, "something was written");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_can_decode_lists_of_the_deepest_objects() {
    let server = test_server().await;
    let with_levels = |name: &str, count: usize| {
        // `fieldsV1` is the fifth level.
        let fields = (5..count).fold(json!({}), |inner, _| json!({"f:a": inner}));
        let mut map = map(name);
        map["metadata"]["managedFields"] = json!([
            {"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1", "fieldsV1": fields},
        ]);
        map
    };
    let deepest = server.json("POST", MAPS, with_levels("deepest", 124)).await;
    assert_eq!((deepest.code, levels(&deepest.body)), (201, 124), "{}", deepest.body);
    let refused = server.json("POST", MAPS, with_levels("deeper", 125)).await;
    let message = refused.body["message"].as_str().unwrap();
    assert!(refused.code == 400 && message.contains("the object has 125 levels"), "{message}");

    let list = server.get(MAPS).await.body;
    assert_eq!(skep_client::net::parse_list(list.to_string().as_bytes()).unwrap().items.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_and_warnings_name_the_fields() {
    let server = test_server().await;
    let mut body = map("Bad");
    body["data"] = json!({"a/b": "x"});
    let refused = server.json("POST", MAPS, body).await;
    let fields: Vec<_> =
        refused.body["details"]["causes"].as_array().unwrap().iter().map(|c| c["field"].clone()).collect();
    assert!(fields.contains(&"metadata.name".into()), "{}", refused.body);
    assert_eq!(refused.body["details"]["kind"], "ConfigMap");
    let mut odd = map("odd");
    odd["metadata"]["colour"] = "red".into();
    let warned = server.json("POST", MAPS, odd).await;
    assert_eq!(warned.code, 201, "{}", warned.body);
    assert_eq!(warned.headers["warning"], "299 - \"unknown field \\\"metadata.colour\\\"\"");
    assert!(warned.body["metadata"].get("colour").is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn forbidden_message_matches_upstream() {
    let server = test_server().await;
    for (user, path, code, message) in [
        ("stranger", MAPS, 401, "Unauthorized"),
        (
            "nobody",
            MAPS,
            403,
            "configmaps is forbidden: User \"nobody\" cannot list resource \"configmaps\" in API group \"\" in the namespace \"d\"",
        ),
        (
            "nobody",
            "/api/v1/nodes/n",
            403,
            "nodes \"n\" is forbidden: User \"nobody\" cannot get resource \"nodes\" in API group \"\" at the cluster scope",
        ),
        ("nobody", "/x", 403, "forbidden: User \"nobody\" cannot get path \"/x\""),
    ] {
        let request = Request::builder().uri(path).header("user", user).body(full("")).unwrap();
        let response = server.raw(request).await;
        assert_eq!(response.status(), code);
        let bytes = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
        let body: Value = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(body["message"], message);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn generate_name_creates_unique_names() {
    let server = test_server().await;
    let body = json!({"metadata": {"generateName": "web-"}});
    let (a, b) = (server.json("POST", MAPS, body.clone()).await, server.json("POST", MAPS, body).await);
    let name = |answer: &super::Answer| answer.body["metadata"]["name"].as_str().unwrap().to_owned();
    assert!(name(&a).starts_with("web-") && name(&a).len() == 9 && name(&a) != name(&b));
}

#[tokio::test(flavor = "multi_thread")]
async fn response_says_why_a_name_is_in_use() {
    let server = test_server().await;
    let mut held = map("held");
    held["metadata"]["finalizers"] = json!(["example.com/hold"]);
    let mut generated = map("a");
    generated["metadata"]["generateName"] = "a".into();
    for body in [&held, &generated] {
        assert_eq!(server.json("POST", MAPS, body.clone()).await.code, 201);
    }
    assert_eq!(server.json("DELETE", &format!("{MAPS}/held"), json!({})).await.code, 200);
    for (body, message) in [
        (map("held"), "object is being deleted: configmaps \"held\" already exists"),
        (
            generated,
            "configmaps \"a\" already exists, the server was not able to generate a unique name for the object",
        ),
    ] {
        let refused = server.json("POST", MAPS, body).await;
        assert_eq!((refused.code, &refused.body["reason"]), (409, &json!("AlreadyExists")));
        assert_eq!(refused.body["message"], message);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn update_creates_an_object_unless_it_has_a_uid() {
    let server = test_server().await;
    let path = "/apis/coordination.k8s.io/v1/namespaces/d/leases/a";
    let lease = |key: &str, value: &str| json!({"metadata": {"name": "a", key: value}});
    let refused = server.json("PUT", path, lease("uid", "deleted")).await;
    assert_eq!((refused.code, &refused.body["reason"]), (409, &json!("Conflict")), "{}", refused.body);
    let created = server.json("PUT", path, lease("resourceVersion", "999999")).await;
    assert_eq!(created.code, 201, "{}", created.body);
    // Of an existing object, the resource version counts.
    assert_eq!(server.json("PUT", path, lease("resourceVersion", "999999")).await.code, 409);
    let without = server.json("PUT", path, lease("namespace", "d")).await;
    let why = "leases.coordination.k8s.io \"a\" is invalid: metadata.resourceVersion: Invalid value: 0: must be specified for an \
               update";
    assert_eq!((without.code, &without.body["message"]), (422, &json!(why)));
}

#[tokio::test(flavor = "multi_thread")]
async fn all_patch_types_are_applied() {
    let server = test_server().await;
    server.json("POST", MAPS, map("a")).await;
    let one = format!("{MAPS}/a");
    let merged =
        server.send("PATCH", &one, "application/merge-patch+json", r#"{"data":{"k":null,"m":"1"}}"#).await;
    assert_eq!((merged.code, &merged.body["data"]), (200, &json!({"m": "1"})), "{}", merged.body);
    let body = r#"[{"op":"test","path":"/data/m","value":"1"},{"op":"add","path":"/data/n","value":"2"}]"#;
    let patched = server.send("PATCH", &one, "application/json-patch+json", body).await;
    assert_eq!((patched.code, &patched.body["data"]), (200, &json!({"m": "1", "n": "2"})));
    let failed = server
        .send("PATCH", &one, "application/json-patch+json", r#"[{"op":"test","path":"/data/m","value":"9"}]"#)
        .await;
    assert_eq!(failed.code, 422, "{}", failed.body);
    let body = r#"{"metadata":{"labels":{"x":"y"}}}"#;
    let strategic = server.send("PATCH", &one, "application/strategic-merge-patch+json", body).await;
    assert_eq!((strategic.code, &strategic.body["metadata"]["labels"]), (200, &json!({"x": "y"})));
    let stale = server
        .send("PATCH", &one, "application/merge-patch+json", r#"{"metadata":{"resourceVersion":"1"}}"#)
        .await;
    assert_eq!(stale.code, 409);
    let nothing = server.send("PATCH", &one, "application/merge-patch+json", "{}").await;
    assert_eq!(version(&nothing.body), version(&strategic.body));
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_patches_are_all_applied() {
    let server = Arc::new(test_server().await);
    server.json("POST", MAPS, map("a")).await;
    let one = format!("{MAPS}/a");
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..8 {
        let (server, one) = (server.clone(), one.clone());
        tasks.spawn(async move {
            let mut conflicts = 0;
            for round in 0..10 {
                // After a conflict, the server retries a patch; an update must be retried by its client.
                let body = json!({"data": {format!("p{n}-{round}"): "x"}}).to_string();
                assert_eq!(server.send("PATCH", &one, "application/merge-patch+json", body).await.code, 200);
                loop {
                    let mut object = server.get(&one).await.body;
                    object["data"][format!("u{n}-{round}")] = "x".into();
                    match server.json("PUT", &one, object).await.code {
                        200 => break,
                        409 => conflicts += 1,
                        other => panic!("{other}"),
                    }
                }
            }
            conflicts
        });
    }
    let conflicts: u32 = tasks.join_all().await.into_iter().sum();
    assert!(conflicts > 0, "no update conflicted, so concurrent writes were not tested");
    let data = server.get(&one).await.body["data"].as_object().unwrap().len();
    assert_eq!(data, 1 + 8 * 10 * 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn object_is_deleted_when_its_finalizers_are_removed() {
    let server = test_server().await;
    let mut body = map("a");
    body["metadata"]["finalizers"] = json!(["example.com/hold"]);
    server.json("POST", MAPS, body).await;
    let one = format!("{MAPS}/a");
    let held = server.json("DELETE", &one, json!({"propagationPolicy": "Foreground"})).await;
    assert_eq!(held.code, 200);
    assert_eq!(held.body["metadata"]["finalizers"], json!(["example.com/hold", "foregroundDeletion"]));
    assert_eq!(held.body["metadata"]["deletionGracePeriodSeconds"], 0);
    let again = server.json("DELETE", &one, json!({})).await;
    assert_eq!(version(&again.body), version(&held.body), "a second deletion writes nothing");
    let kept = server
        .send(
            "PATCH",
            &one,
            "application/merge-patch+json",
            r#"{"metadata":{"finalizers":["foregroundDeletion"]}}"#,
        )
        .await;
    assert_eq!(kept.code, 200, "{}", kept.body);
    assert_eq!(server.get(&one).await.code, 200);
    let freed = server
        .send("PATCH", &one, "application/merge-patch+json", r#"{"metadata":{"finalizers":null}}"#)
        .await;
    assert_eq!(freed.code, 200);
    assert_eq!(server.get(&one).await.code, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn who_finalizes_a_namespace_does_not_own_its_status() {
    let server = test_server().await;
    let mut namespace =
        server.json("POST", "/api/v1/namespaces", json!({"metadata": {"name": "n"}})).await.body;
    namespace["spec"]["finalizers"] = json!(["example.com/a", "kubernetes"]);
    namespace["status"]["phase"] = "Terminating".into();
    let path = "/api/v1/namespaces/n/finalize?fieldManager=finalizer";
    let changed = server.json("PUT", path, namespace).await;
    assert_eq!((changed.code, &changed.body["status"]["phase"]), (200, &json!("Active")), "{}", changed.body);
    let entries = changed.body["metadata"]["managedFields"].as_array().unwrap();
    let own = entries.iter().find(|entry| entry["manager"] == "finalizer").unwrap();
    assert_eq!(own["fieldsV1"].as_object().unwrap().keys().collect::<Vec<_>>(), ["f:spec"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_runs_write_nothing() {
    let server = test_server().await;
    let before = server.store.revision();
    let made = server.json("POST", &format!("{MAPS}?dryRun=All"), map("a")).await;
    assert_eq!((made.code, made.body["metadata"]["name"].as_str().unwrap()), (201, "a"));
    assert_eq!((server.store.revision(), server.get(&format!("{MAPS}/a")).await.code), (before, 404));
    server.json("POST", MAPS, map("a")).await;
    let mut changed = map("a");
    changed["data"]["k"] = "z".into();
    let put = server.json("PUT", &format!("{MAPS}/a?dryRun=All"), changed).await;
    assert_eq!((put.code, put.body["data"]["k"].as_str().unwrap()), (200, "z"));
    assert_eq!(server.json("DELETE", &format!("{MAPS}/a"), json!({"dryRun": ["All"]})).await.code, 200);
    assert_eq!(server.get(&format!("{MAPS}/a")).await.body["data"]["k"], "v");
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_a_list_have_one_revision() {
    let server = test_server().await;
    for n in 0..25 {
        server.config_map(&format!("c{n:02}"), json!({"even": (n % 2 == 0).to_string()})).await;
    }
    for selector in ["", "&labelSelector=even%3Dtrue"] {
        let whole = server.get(&format!("{MAPS}?limit=0{selector}")).await.body;
        let mut seen = Vec::new();
        let mut page = server.get(&format!("{MAPS}?limit=4{selector}")).await.body;
        let revision = version(&page);
        let mut round = 0;
        loop {
            assert_eq!(version(&page), revision);
            seen.extend(names(&page));
            let Some(token) = page["metadata"]["continue"].as_str() else { break };
            assert_eq!(page["metadata"].get("remainingItemCount").is_some(), selector.is_empty());
            // Writes between two pages do not affect the list.
            round += 1;
            server.config_map(&format!("c{round:02}-new{}", selector.len()), json!({"even": "true"})).await;
            server.json("DELETE", &format!("{MAPS}/c24-gone"), json!({})).await;
            page = server.get(&format!("{MAPS}?limit=4&continue={token}{selector}")).await.body;
            assert_eq!(page["kind"], "ConfigMapList", "{page}");
        }
        assert_eq!(seen, names(&whole));
    }
    let exact = server.get(&format!("{MAPS}?resourceVersion=3&resourceVersionMatch=Exact")).await;
    assert_eq!(exact.body["metadata"]["resourceVersion"], "3", "{}", exact.body);
    let future = server.get(&format!("{MAPS}?resourceVersion=9999999&resourceVersionMatch=Exact")).await;
    assert_eq!((future.code, future.body["reason"].as_str().unwrap()), (504, "Timeout"));
}

#[tokio::test(flavor = "multi_thread")]
async fn continue_token_expires_after_compaction() {
    let server = test_server().await;
    for n in 0..4 {
        server.config_map(&format!("c{n}"), json!({})).await;
    }
    let page = server.get(&format!("{MAPS}?limit=2")).await.body;
    let token = page["metadata"]["continue"].as_str().unwrap();
    server.config_map("late", json!({})).await;
    server.store.compact(server.store.revision()).await.unwrap();
    let expired = server.get(&format!("{MAPS}?limit=2&continue={token}")).await;
    assert_eq!(
        (expired.code, expired.body["reason"].as_str().unwrap()),
        (410, "Expired"),
        "{}",
        expired.body
    );
    let onward = expired.body["metadata"]["continue"].as_str().unwrap();
    let rest = server.get(&format!("{MAPS}?continue={onward}")).await.body;
    assert_eq!(names(&rest), ["c2", "c3", "late"]);

    // A token expires with the compaction of its revision, even if no object of the kind has changed since.
    let page = server.get(&format!("{MAPS}?limit=2")).await.body;
    let token = page["metadata"]["continue"].as_str().unwrap();
    server.json("POST", "/api/v1/namespaces", json!({"metadata": {"name": "elsewhere"}})).await;
    assert_eq!(server.get(&format!("{MAPS}?limit=2&continue={token}")).await.code, 200);
    server.store.compact(server.store.revision()).await.unwrap();
    assert_eq!(server.get(&format!("{MAPS}?limit=2&continue={token}")).await.code, 410);
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_collection_honours_selectors() {
    let server = test_server().await;
    for n in 0..6 {
        server.config_map(&format!("c{n}"), json!({"odd": (n % 2).to_string()})).await;
    }
    let gone = server.json("DELETE", &format!("{MAPS}?labelSelector=odd%3D1"), json!({})).await;
    assert_eq!((gone.code, names(&gone.body)), (200, vec!["c1".into(), "c3".into(), "c5".into()]));
    assert_eq!(names(&server.get(MAPS).await.body), ["c0", "c2", "c4"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collection_is_deleted_in_order_whatever_its_size() {
    let server = test_server().await;
    let expected: Vec<String> = (10..40).map(|n| format!("c{n}")).collect();
    for name in &expected {
        server.config_map(name, json!({})).await;
    }
    let gone = server.json("DELETE", MAPS, json!({})).await;
    assert_eq!((gone.code, names(&gone.body)), (200, expected));
    assert_eq!(names(&server.get(MAPS).await.body), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_returns_the_object_or_a_status_by_kind() {
    let server = test_server().await;
    let pod =
        json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let named = |key: &str, value: Value| json!({"metadata": {"name": "a"}, key: value});
    for (list, body, kind) in [
        ("/api/v1/namespaces/d/podtemplates", named("template", pod), "PodTemplate"),
        (
            "/apis/storage.k8s.io/v1/namespaces/d/csistoragecapacities",
            named("storageClassName", json!("fast")),
            "Status",
        ),
    ] {
        let made = server.json("POST", list, body).await;
        assert_eq!(made.code, 201, "{}", made.body);
        let deleted = server.json("DELETE", &format!("{list}/a"), json!({})).await;
        assert_eq!((deleted.code, &deleted.body["kind"]), (200, &json!(kind)));
    }
}

const JOBS: &str = "/apis/batch/v1/namespaces/d/jobs";

fn job(name: &str) -> Value {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
    json!({"metadata": {"name": name}, "spec": {"template": {"spec": pod}}})
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_can_be_selected_by_their_successful_pods() {
    let server = test_server().await;
    assert_eq!(server.json("POST", JOBS, job("a")).await.code, 201);
    for (count, expected) in [(0, vec!["a"]), (1, vec![])] {
        let list = server.get(&format!("{JOBS}?fieldSelector=status.successful%3D{count}")).await;
        assert_eq!(list.code, 200, "{}", list.body);
        assert_eq!(names(&list.body), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_warns_if_it_leaves_the_pods_of_jobs() {
    let server = test_server().await;
    assert_eq!(server.json("POST", JOBS, job("a")).await.code, 201);
    for (path, policy, warns) in [
        ("/a", "", true),
        ("", "", true),
        ("/a", "&propagationPolicy=Orphan", false),
        ("", "&propagationPolicy=Background", false),
    ] {
        let answer = server.send("DELETE", &format!("{JOBS}{path}?dryRun=All{policy}"), "", "").await;
        let warning = answer.headers.get("warning").map(|warning| warning.to_str().unwrap());
        assert_eq!((answer.code, warning.is_some()), (200, warns), "{path} {policy}: {}", answer.body);
        assert!(warning.is_none_or(|warning| warning.contains("child pods are preserved by default")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_and_lists_have_the_requested_format() {
    let server = test_server().await;
    server.config_map("a", json!({})).await;
    let send = async |path: &str, accept: &str| {
        let request = Request::builder().uri(path).header("accept", accept).body(full("")).unwrap();
        let response = server.raw(request).await;
        let bytes = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
        serde_json::from_slice::<Value>(&bytes).unwrap()
    };
    let table = send(MAPS, "application/json;as=Table;v=v1;g=meta.k8s.io,application/json").await;
    assert_eq!((table["kind"].as_str(), table["rows"][0]["cells"][0].as_str()), (Some("Table"), Some("a")));
    let list = send(MAPS, "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io").await;
    assert_eq!(list["kind"], "PartialObjectMetadataList");
    assert_eq!(list["items"][0]["kind"], "PartialObjectMetadata");
    let one =
        send(&format!("{MAPS}/a"), "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io").await;
    assert_eq!(one["metadata"]["name"], "a");
    assert_eq!(send(MAPS, "text/html").await["code"], 406);
}

#[tokio::test(flavor = "multi_thread")]
async fn scale_has_columns_and_preconditions_of_its_own() {
    let server = test_server().await;
    let sets = "/apis/apps/v1/namespaces/d/replicasets";
    let template =
        json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"replicas": 3, "selector": {"matchLabels": {"a": "b"}}, "template": template});
    let made = server.json("POST", sets, json!({"metadata": {"name": "x"}, "spec": spec})).await;
    assert_eq!(made.code, 201, "{}", made.body);
    let scale = format!("{sets}/x/scale");
    let request =
        Request::builder().uri(&scale).header("accept", "application/json;as=Table;v=v1;g=meta.k8s.io");
    let response = server.raw(request.body(full("")).unwrap()).await;
    let bytes = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
    let table: Value = serde_json::from_slice(&bytes).unwrap();
    let columns: Vec<&Value> =
        table["columnDefinitions"].as_array().unwrap().iter().map(|column| &column["name"]).collect();
    assert_eq!(columns, ["Name", "Desired", "Available", "Age"]);
    assert_eq!(table["rows"][0]["cells"].as_array().unwrap()[..3], [json!("x"), json!(3), json!(0)]);

    let other = json!({"metadata": {"name": "x", "uid": "other"}, "spec": {"replicas": 1}});
    let refused = server.json("PUT", &scale, other).await;
    assert_eq!((refused.code, &refused.body["reason"]), (409, &json!("Conflict")), "{}", refused.body);
}

struct Panics;

#[dyn_async]
impl Handler for Panics {
    async fn handle(&self, _: AuthorizedRequest) -> Result<Response<Body>, Status> {
        panic!("on purpose")
    }
}

struct Waits;

#[dyn_async]
impl Handler for Waits {
    async fn handle(&self, _: AuthorizedRequest) -> Result<Response<Body>, Status> {
        std::future::pending().await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn panics_and_timeouts_of_handlers_return_errors() {
    let mut handlers = Handlers::default();
    handlers.path("/panics", Arc::new(Panics)).path("/waits", Arc::new(Waits));
    let limits = Limits { timeout: std::time::Duration::from_millis(50), seats: 1, ..Limits::default() };
    let server = Arc::new(test_server_with(limits, handlers).await);
    let panicked = server.get("/panics").await;
    assert_eq!((panicked.code, panicked.body["reason"].as_str().unwrap()), (500, "InternalError"));
    let waiting = server.get("/waits").await;
    assert_eq!((waiting.code, waiting.body["reason"].as_str().unwrap()), (504, "Timeout"));
    let (one, two) = tokio::join!(server.get("/waits"), server.get("/waits"));
    let mut codes = [one.code, two.code];
    codes.sort_unstable();
    assert_eq!(codes, [429, 504]);
}

#[tokio::test]
async fn clients_can_shorten_the_request_timeout() {
    let mut handlers = Handlers::default();
    handlers.path("/waits", Arc::new(Waits));
    let server = test_server_with(Limits::default(), handlers).await;
    let late = server.get("/waits?timeout=1ms").await;
    let why = "the server was unable to return a response in the time allotted (1ms), but the request may have taken effect";
    assert_eq!((late.code, &late.body["message"]), (504, &why.into()));
    for timeout in ["", "0", "1h", "-1s"] {
        assert_eq!(server.get(&format!("/api/v1/pods?timeout={timeout}")).await.code, 200, "{timeout}");
    }
    for path in ["/api/v1/pods", "/version"] {
        let wrong = server.get(&format!("{path}?timeout=soon")).await;
        let why = "invalid timeout specified in the request URL - time: invalid duration \"soon\"";
        assert_eq!((wrong.code, &wrong.body["message"]), (400, &why.into()), "{path}");
    }
}
