//! All verbs and patch types for the kinds that Kubernetes 1.37 adds.

use super::secure::{ROOT, SecureServer, secure};
use super::signers::{BUNDLES, POD_REQUESTS, bundle, issued, pod_request};
use super::{Answer, names};
use crate::discovery;
use http::Request;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use skep_registry::hooks::full;

/// The ways to change an object: an update, and the types of patches.
const WAYS: [&str; 5] =
    ["json", "merge-patch+json", "strategic-merge-patch+json", "json-patch+json", "apply-patch+yaml"];

/// Sets the fields of `part` (`metadata`, `spec` or `status`) that `fields` has, in one of the [`WAYS`].
async fn change(server: &SecureServer, path: &str, way: &str, part: &str, fields: &Value) -> Answer {
    let mut object = server.send(ROOT, "GET", path, &Value::Null).await.body;
    let entries = fields.as_object().unwrap();
    // A second apply by the same manager would remove the fields of the first.
    let apply = format!("?fieldManager={part}&force=true");
    let (method, query) = match way {
        "json" => ("PUT", ""),
        "apply-patch+yaml" => ("PATCH", apply.as_str()),
        _ => ("PATCH", ""),
    };
    if way == "json-patch+json" {
        let add = |(key, value)| json!({"op": "add", "path": format!("/{part}/{key}"), "value": value});
        object = entries.iter().map(add).collect();
    } else {
        if method == "PATCH" {
            let name = json!({"name": object["metadata"]["name"]});
            object = json!({"apiVersion": object["apiVersion"], "kind": object["kind"], "metadata": name});
        }
        for (key, value) in entries {
            object[part][key] = value.clone();
        }
    }
    let request = Request::builder().method(method).uri(format!("{path}{query}")).header("as", ROOT);
    let request = request.header("content-type", format!("application/{way}"));
    let response = server.server.clone().answer_to(request.body(full(object.to_string())).unwrap()).await;
    let (parts, body) = response.into_parts();
    let body = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap();
    Answer { code: parts.status.as_u16(), headers: parts.headers, body }
}

/// The types of the events of a collection after a version, up to the first deletion.
async fn events(server: &SecureServer, collection: &str, after: &Value) -> Vec<String> {
    let path =
        format!("{collection}?watch=true&timeoutSeconds=60&resourceVersion={}", after.as_str().unwrap());
    let request = Request::builder().uri(path).header("as", ROOT).body(full("")).unwrap();
    let (mut body, mut text) = (server.server.clone().answer_to(request).await.into_body(), String::new());
    while !(text.contains("\"DELETED\"") && text.ends_with('\n')) {
        let frame = body.frame().await.expect("the watch has ended").unwrap();
        text += std::str::from_utf8(frame.data_ref().unwrap()).unwrap();
    }
    let kind = |line| serde_json::from_str::<Value>(line).unwrap()["type"].as_str().unwrap().to_owned();
    text.lines().map(kind).collect()
}

/// Takes an object through all verbs, once for each way to change it. `changes` are parts with their new fields; `selector` is a
/// field selector that matches the object.
async fn check_lifecycle(
    collection: &str,
    object: Value,
    changes: &[(&str, Value)],
    selector: &str,
) -> SecureServer {
    let server = secure().await;
    let get = async |path: &str| server.send(ROOT, "GET", path, &Value::Null).await;
    let [_, _, group, version, .., plural] = collection.split('/').collect::<Vec<_>>()[..] else { panic!() };
    let table = server.server.registry().caches().table();
    assert!(discovery::group_list(&table).to_string().contains(&format!("\"{group}/{version}\"")));
    let discovery = discovery::resource_list(&table, group, version).unwrap();
    let announces =
        |name: &str| discovery["resources"].as_array().unwrap().iter().any(|one| one["name"] == name);
    assert!(announces(plural));
    assert_eq!(announces(&format!("{plural}/status")), changes.iter().any(|(part, _)| *part == "status"));

    let name = object["metadata"]["name"].as_str().unwrap();
    let path = format!("{collection}/{name}");
    let labels = ("metadata", json!({"labels": {"changed": "yes"}}));
    for way in WAYS {
        let before = get(collection).await.body["metadata"]["resourceVersion"].clone();
        let created = server.make(collection, object.clone()).await;
        assert_eq!(get(&path).await.body, created);
        let mut expected = vec!["ADDED"];
        for (part, fields) in changes.iter().chain([&labels]) {
            let mut target = path.clone();
            if *part == "status" {
                let ignored = change(&server, &path, "merge-patch+json", part, fields).await;
                assert_eq!((ignored.code, &ignored.body["status"]), (200, &created["status"]));
                target += "/status";
            }
            let changed = change(&server, &target, way, part, fields).await;
            assert_eq!(changed.code, 200, "{way} {part}: {}", changed.body);
            for (key, value) in fields.as_object().unwrap() {
                assert_eq!(&get(&path).await.body[part][key], value, "{way} {part}");
            }
            expected.push("MODIFIED");
        }
        assert_eq!(server.write(ROOT, "PUT", &path, created).await.0, 409, "an update of an old version");
        let selected = format!("{collection}?labelSelector=changed&fieldSelector={selector}");
        assert_eq!(names(&get(&selected).await.body), [name]);
        assert_eq!(names(&get(&format!("{selected}-other")).await.body), [""; 0]);
        let target = if way == "json" { &selected } else { &path };
        assert_eq!(server.write(ROOT, "DELETE", target, Value::Null).await.0, 200);
        assert_eq!(get(&path).await.code, 404);
        expected.push("DELETED");
        assert_eq!(events(&server, collection, &before).await, expected, "{way}");
    }
    server
}

fn condition(kind: &str) -> Value {
    json!({"type": kind, "status": "True", "reason": "R", "message": "m", "lastTransitionTime": "2026-01-01T00:00:00Z"})
}

#[tokio::test]
async fn cluster_trust_bundles_support_all_verbs() {
    let [object, other] = [0, 1].map(|_| bundle("example.com:s:a", "example.com/s"));
    let changes = [("spec", other["spec"].clone())];
    check_lifecycle(BUNDLES, object, &changes, "spec.signerName=example.com/s").await;
}

#[tokio::test]
async fn pod_certificate_requests_support_all_verbs() {
    let key = rcgen::KeyPair::generate().unwrap();
    let selector = "spec.signerName=example.com/s,spec.podName=p,spec.nodeName=n1";
    check_lifecycle(POD_REQUESTS, pod_request(&key), &[("status", issued(&key, 0))], selector).await;
}

#[tokio::test]
async fn storage_version_migrations_support_all_verbs() {
    let object =
        json!({"metadata": {"name": "m"}, "spec": {"resource": {"group": "", "resource": "secrets"}}});
    let status = json!({"resourceVersion": "7", "conditions": [condition("Running")]});
    let collection = "/apis/storagemigration.k8s.io/v1/storageversionmigrations";
    check_lifecycle(collection, object, &[("status", status)], "metadata.name=m").await;
}

#[tokio::test]
async fn device_taint_rules_support_all_verbs_and_date_a_new_effect() {
    let (collection, then) = ("/apis/resource.k8s.io/v1/devicetaintrules", "2026-01-01T00:00:00Z");
    let taint =
        |value: &str| json!({"taint": {"key": "a", "value": value, "effect": "None", "timeAdded": then}});
    let object = json!({"metadata": {"name": "r"}, "spec": taint("b")});
    let changes =
        [("spec", taint("c")), ("status", json!({"conditions": [condition("EvictionInProgress")]}))];
    let server = check_lifecycle(collection, object.clone(), &changes, "metadata.name=r").await;

    assert_eq!(server.make(collection, object).await["metadata"]["generation"], 1);
    let evicting = json!({"spec": {"taint": {"effect": "NoExecute"}}});
    let changed = server.send(ROOT, "PATCH", &format!("{collection}/r"), &evicting).await.body;
    assert_eq!(changed["metadata"]["generation"], 2);
    assert_ne!(changed["spec"]["taint"]["timeAdded"].as_str().unwrap(), then);
}
