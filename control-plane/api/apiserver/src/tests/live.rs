//! Resources that are added and removed at runtime, and kinds with several versions.

use super::{TestServer, names, test_server, version};
use serde_json::{Value, json};
use skep_api::Resource;
use skep_api::resource::{Pure, Stored};
use skep_object::{GroupResource, GroupVersionKind};
use skep_registry::cache::store_key;
use skep_registry::registry::{WatchEvent, WatchQuery, WatchStart};
use skep_store::{Op, Txn};
use std::sync::Arc;
use std::time::Duration;

/// A kind like ConfigMap, in its own API group.
fn widgets(version: &'static str) -> Resource {
    let table = skep_kinds::table();
    let like = table.get("", "v1", "configmaps").unwrap();
    Resource {
        gvk: GroupVersionKind::new("example.com", version, "Widget"),
        plural: "widgets".into(),
        singular: "widget".into(),
        short_names: Vec::new(),
        ..Resource::clone(like)
    }
}

/// Version `v2` of the widgets: `data.size` is served as `data.length`, which is a selectable field.
fn widgets_v2() -> Resource {
    fn renamed(mut object: Value, version: &str, from: &str, to: &str) -> Value {
        object["apiVersion"] = format!("example.com/{version}").into();
        if let Some(data) = object.get_mut("data").and_then(Value::as_object_mut)
            && let Some(value) = data.remove(from)
        {
            data.insert(to.into(), value);
        }
        object
    }
    let pure = Pure {
        to_served: |object| renamed(object, "v2", "size", "length"),
        to_stored: |object| renamed(object, "v1", "length", "size"),
    };
    Resource {
        stored: Some(Stored::new(
            GroupResource::new("example.com", "widgets"),
            widgets("v1").gvk,
            Arc::new(pure),
        )),
        selectable_fields: vec!["data.length".into()],
        ..widgets("v2")
    }
}

fn path(version: &str, name: &str) -> String {
    format!("/apis/example.com/{version}/namespaces/d/widgets{name}")
}

fn widget(version: &str, name: &str, data: Value) -> Value {
    json!({"apiVersion": format!("example.com/{version}"), "kind": "Widget", "metadata": {"name": name}, "data": data})
}

async fn serve(server: &TestServer, rows: Vec<Resource>) {
    let caches = server.server.registry().caches().clone();
    tokio::task::spawn_blocking(move || caches.change_table(|table| table.with(rows)))
        .await
        .unwrap()
        .unwrap();
}

fn withdraw(server: &TestServer, version: &str) {
    let keep = |row: &Resource| row.gvk.group != "example.com" || row.gvk.version != version;
    server.server.registry().caches().change_table(|table| table.retain(keep)).unwrap();
}

async fn watch(server: &TestServer, version: &str, begin: WatchStart) -> skep_registry::registry::Watch {
    let row = server.server.registry().caches().row("example.com", version, "widgets").unwrap();
    let query = WatchQuery {
        namespace: String::new(),
        selection: Default::default(),
        begin,
        mark_initial_end: false,
        bookmarks: false,
        timeout: Duration::from_secs(60),
    };
    server.server.registry().watch(&row, query).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn new_resource_is_complete_during_concurrent_writes() {
    let server = test_server().await;
    // A store without any write has no revision that a watch could begin after.
    server.config_map("first", json!({})).await;
    let resource = GroupResource::new("example.com", "widgets");
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let (store, resource, stopped) = (server.store.clone(), resource.clone(), stopped.clone());
            tokio::spawn(async move {
                let mut rounds = 0_u32;
                while !*stopped.borrow() {
                    for name in 0..5 {
                        let key = store_key(&resource, "d", &format!("w{writer}-{name}"));
                        let body =
                            widget("v1", &format!("w{writer}-{name}"), json!({"size": rounds.to_string()}));
                        let value = skep_object::Object::canonical(body).unwrap();
                        let op = if rounds % 3 == 2 {
                            Op::Delete { key: key.into() }
                        } else {
                            Op::Put { key: key.into(), value }
                        };
                        store.txn(Txn { compare: vec![], ops: vec![op] }).await.unwrap();
                    }
                    rounds += 1;
                }
                rounds
            })
        })
        .collect();
    for _ in 0..20 {
        serve(&server, vec![widgets("v1")]).await;
        let listed = server.get(&path("v1", "")).await;
        assert_eq!(listed.code, 200, "{}", listed.body);
        // The watch delivers every change after this list: each event must fit the state so far.
        let mut state: std::collections::BTreeMap<String, u64> = listed.body["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| (item["metadata"]["name"].as_str().unwrap().to_owned(), version(item)))
            .collect();
        let mut watch = watch(&server, "v1", WatchStart::After(version(&listed.body))).await;
        let mut received = 0;
        while received < 40 {
            for one in watch.next().await.unwrap().unwrap() {
                received += 1;
                match one {
                    WatchEvent::Added(o, _) => {
                        assert!(state.insert(o.meta().name.to_string(), o.revision()).is_none())
                    }
                    WatchEvent::Modified(o, _) => {
                        assert!(
                            state.insert(o.meta().name.to_string(), o.revision()).unwrap() < o.revision()
                        );
                    }
                    WatchEvent::Deleted(o, _) => assert!(state.remove(&*o.meta().name).is_some()),
                    WatchEvent::Bookmark { .. } => unreachable!("no bookmarks were requested"),
                }
            }
        }
        withdraw(&server, "v1");
        assert_eq!(server.get(&path("v1", "")).await.code, 404);
    }
    stop.send(true).unwrap();
    for writer in writers {
        assert!(writer.await.unwrap() > 0);
    }
    serve(&server, vec![widgets("v1")]).await;
    let cached = names(&server.get(&path("v1", "?resourceVersion=0")).await.body);
    let prefix = skep_registry::cache::prefix_of(&resource);
    let stored =
        server.store.range(prefix.as_bytes(), &skep_store::prefix_end(prefix.as_bytes()), 0, None).unwrap();
    assert_eq!(cached.len(), stored.kvs.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_of_a_removed_resource_deliver_everything_and_end() {
    let server = test_server().await;
    serve(&server, vec![widgets("v1")]).await;
    let mut running = watch(&server, "v1", WatchStart::Latest).await;
    assert_eq!(server.json("POST", &path("v1", ""), widget("v1", "a", json!({}))).await.code, 201);
    withdraw(&server, "v1");
    let received = running.next().await.unwrap().unwrap();
    assert!(matches!(&received[..], [WatchEvent::Added(object, _)] if &*object.meta().name == "a"));
    assert!(running.next().await.is_none());

    // Replacing a row ends its watches, because they would continue with the old conversion.
    serve(&server, vec![widgets("v1")]).await;
    let mut running = watch(&server, "v1", WatchStart::Now).await;
    serve(&server, vec![widgets("v1")]).await;
    assert!(running.next().await.is_none());
    // Changes of other resources do not affect it.
    let mut table_changes = server.server.registry().caches().table_changes();
    let running = tokio::spawn({
        let mut watch = watch(&server, "v1", WatchStart::Now).await;
        async move { watch.next().await.unwrap().unwrap().len() }
    });
    serve(
        &server,
        vec![Resource { gvk: GroupVersionKind::new("other.example.com", "v1", "Widget"), ..widgets("v1") }],
    )
    .await;
    table_changes.changed().await.unwrap();
    assert_eq!(server.json("POST", &path("v1", ""), widget("v1", "b", json!({}))).await.code, 201);
    assert_eq!(running.await.unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_share_objects_and_convert_them() {
    let server = test_server().await;
    serve(&server, vec![widgets("v1"), widgets_v2()]).await;
    let mut first = watch(&server, "v1", WatchStart::Latest).await;
    let mut second = watch(&server, "v2", WatchStart::Latest).await;
    let made = server.json("POST", &path("v2", ""), widget("v2", "a", json!({"length": "3"}))).await;
    assert_eq!((made.code, &made.body["data"]), (201, &json!({"length": "3"})));
    assert_eq!(made.body["apiVersion"], "example.com/v2");
    let old = server.get(&path("v1", "/a")).await.body;
    assert_eq!((old["apiVersion"].as_str(), &old["data"]), (Some("example.com/v1"), &json!({"size": "3"})));
    assert_eq!(version(&old), version(&made.body));

    // It is stored once, in the first version.
    let key = store_key(&GroupResource::new("example.com", "widgets"), "d", "a");
    let stored: Value = serde_json::from_slice(&server.store.get(key.as_bytes()).unwrap().value).unwrap();
    assert_eq!((&stored["apiVersion"], &stored["data"]), (&json!("example.com/v1"), &json!({"size": "3"})));

    // Each can be changed in either form.
    let patch = json!({"data": {"length": "4"}}).to_string();
    let patched = server.send("PATCH", &path("v2", "/a"), "application/merge-patch+json", patch).await;
    assert_eq!((patched.code, &patched.body["data"]), (200, &json!({"length": "4"})));
    let mut tree = server.get(&path("v1", "/a")).await.body;
    tree["data"]["size"] = "5".into();
    assert_eq!(server.json("PUT", &path("v1", "/a"), tree).await.body["data"], json!({"size": "5"}));
    assert_eq!(server.get(&path("v2", "/a")).await.body["data"], json!({"length": "5"}));

    // Lists, field selectors and tables use the requested version.
    let none = server.get(&path("v2", "?fieldSelector=data.length%3D4")).await.body;
    let one = server.get(&path("v2", "?fieldSelector=data.length%3D5")).await.body;
    assert_eq!((names(&none).len(), names(&one)), (0, vec!["a".to_owned()]));
    assert_eq!(one["items"][0]["data"], json!({"length": "5"}));
    assert_eq!(server.get(&path("v1", "?fieldSelector=data.length%3D5")).await.code, 400);
    let exact = version(&one);
    let then =
        server.get(&path("v2", &format!("?resourceVersion={exact}&resourceVersionMatch=Exact"))).await.body;
    assert_eq!(then["items"], one["items"]);

    // An update without changes writes nothing, and a dry run returns the requested version.
    let same = server
        .send("PATCH", &path("v2", "/a"), "application/merge-patch+json", r#"{"data":{"length":"5"}}"#)
        .await;
    assert_eq!(version(&same.body), version(&one["items"][0]));
    let dry = server
        .send(
            "PATCH",
            &path("v2", "/a?dryRun=All"),
            "application/merge-patch+json",
            r#"{"data":{"length":"9"}}"#,
        )
        .await;
    assert_eq!(dry.body["data"], json!({"length": "9"}));

    let gone = server.json("DELETE", &path("v2", "/a"), json!({})).await;
    assert_eq!(gone.code, 200, "{}", gone.body);
    let mut seen = [Vec::new(), Vec::new()];
    for (watch, seen) in [&mut first, &mut second].into_iter().zip(&mut seen) {
        while seen.len() < 4 {
            for received in watch.next().await.unwrap().unwrap() {
                let (word, object) = match received {
                    WatchEvent::Added(object, _) => ("ADDED", object),
                    WatchEvent::Modified(object, _) => ("MODIFIED", object),
                    WatchEvent::Deleted(object, _) => ("DELETED", object),
                    WatchEvent::Bookmark { .. } => unreachable!("no bookmarks were requested"),
                };
                seen.push(format!("{word} {} {}", object.value()["apiVersion"], object.value()["data"]));
            }
        }
    }
    let want = |version: &str, field: &str| -> Vec<String> {
        [("ADDED", 3), ("MODIFIED", 4), ("MODIFIED", 5), ("DELETED", 5)]
            .map(|(word, n)| format!("{word} \"example.com/{version}\" {{\"{field}\":\"{n}\"}}"))
            .into()
    };
    assert_eq!(seen, [want("v1", "size"), want("v2", "length")]);

    // One version can be removed while the other is still served.
    withdraw(&server, "v2");
    assert_eq!(server.get(&path("v2", "")).await.code, 404);
    assert_eq!(server.get(&path("v1", "")).await.code, 200);
    assert!(second.next().await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn conversions_are_cached_with_the_object() {
    let server = test_server().await;
    serve(&server, vec![widgets("v1"), widgets_v2()]).await;
    server.json("POST", &path("v1", ""), widget("v1", "a", json!({"size": "3"}))).await;
    let registry = server.server.registry();
    let row = registry.caches().row("example.com", "v2", "widgets").unwrap();
    registry.caches().fresh().await.unwrap();
    let get = || registry.get(&row, "d", "a", skep_registry::registry::ReadVersion::Latest);
    let (one, other) = (get().await.unwrap(), get().await.unwrap());
    assert!(Arc::ptr_eq(&one, &other));
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_of_built_in_kinds_share_objects() {
    let server = test_server().await;
    let event = json!({
        "apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": {"name": "e"},
        "eventTime": "2026-05-01T11:59:00.000000Z", "reportingController": "skep.dev/agent", "reportingInstance": "n1",
        "action": "Killing", "reason": "Killing", "type": "Normal", "note": "It goes.",
        "regarding": {"kind": "Pod", "name": "web", "namespace": "d"},
    });
    let new = "/apis/events.k8s.io/v1/namespaces/d/events";
    let made = server.json("POST", new, event).await;
    assert_eq!((made.code, &made.body["note"]), (201, &json!("It goes.")), "{}", made.body);
    let core = server.get("/api/v1/namespaces/d/events/e").await.body;
    assert_eq!((&core["message"], &core["involvedObject"]["name"]), (&json!("It goes."), &json!("web")));
    let found = server
        .get(&format!("{new}?fieldSelector=regarding.name%3Dweb,reportingController%3Dskep.dev/agent"))
        .await;
    assert_eq!(names(&found.body), ["e"]);
    assert_eq!(found.body["items"][0]["regarding"]["name"], "web");
    assert_eq!(server.get(&format!("{new}?fieldSelector=involvedObject.name%3Dweb")).await.code, 400);
    assert_eq!(
        names(&server.get("/api/v1/events?fieldSelector=involvedObject.name%3Dweb").await.body),
        ["e"]
    );
    // Strict validation uses the requested version.
    let patch = r#"{"series":{"count":3,"lastObservedTime":"2026-05-01T12:00:00.000000Z"}}"#;
    let patched =
        server.send("PATCH", &format!("{new}/e"), "application/strategic-merge-patch+json", patch).await;
    assert_eq!((patched.code, &patched.body["series"]["count"]), (200, &json!(3)));
    let refused =
        server.send("PATCH", &format!("{new}/e"), "application/merge-patch+json", r#"{"note":"x"}"#).await;
    assert_eq!(refused.code, 422, "{}", refused.body);
    let received = server
        .send("PATCH", "/api/v1/namespaces/d/events/e", "application/merge-patch+json", r#"{"message":"x"}"#)
        .await;
    assert_eq!(received.code, 200, "{}", received.body);
    assert_eq!(server.get(&format!("{new}/e")).await.body["note"], "x");

    let scaler = json!({
        "apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"},
        "spec": {"scaleTargetRef": {"kind": "Deployment", "name": "web", "apiVersion": "apps/v1"}, "maxReplicas": 5},
    });
    let (first, second) = (
        "/apis/autoscaling/v1/namespaces/d/horizontalpodautoscalers",
        "/apis/autoscaling/v2/namespaces/d/horizontalpodautoscalers",
    );
    let made = server.json("POST", first, scaler).await;
    assert_eq!(
        (made.code, &made.body["spec"]["targetCPUUtilizationPercentage"]),
        (201, &json!(80)),
        "{}",
        made.body
    );
    let read = server.get(&format!("{second}/web")).await.body;
    assert_eq!(read["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 80);
    let patch = r#"[{"op":"add","path":"/spec/metrics/-","value":{"type":"Resource","resource":{"name":"memory","target":{"type":"Utilization","averageUtilization":50}}}}]"#;
    let patched = server.send("PATCH", &format!("{second}/web"), "application/json-patch+json", patch).await;
    assert_eq!(patched.code, 200, "{}", patched.body);
    let old = server.get(&format!("{first}/web")).await.body;
    assert!(
        old["metadata"]["annotations"]["autoscaling.alpha.kubernetes.io/metrics"]
            .as_str()
            .unwrap()
            .contains("memory")
    );
    // Fields that the old version stores in annotations survive a write in that version.
    let mut tree = old;
    tree["spec"]["maxReplicas"] = 7.into();
    assert_eq!(server.json("PUT", &format!("{first}/web"), tree).await.code, 200);
    let read = server.get(&format!("{second}/web")).await.body;
    assert_eq!(
        (&read["spec"]["maxReplicas"], read["spec"]["metrics"].as_array().unwrap().len()),
        (&json!(7), 2)
    );
    let bad = server
        .send(
            "PATCH",
            &format!("{first}/web"),
            "application/merge-patch+json",
            r#"{"spec":{"maxReplicas":0}}"#,
        )
        .await;
    assert_eq!(bad.code, 422);
    let applied = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "spec": {"maxReplicas": 9}});
    let conflict = server
        .send(
            "PATCH",
            &format!("{second}/web?fieldManager=other"),
            "application/apply-patch+yaml",
            applied.to_string(),
        )
        .await;
    assert_eq!(
        conflict.code, 409,
        "the owner of a field in one version owns it in the other: {}",
        conflict.body
    );
}

#[tokio::test]
async fn the_series_of_a_resource_go_with_it() {
    let server = test_server().await;
    serve(&server, vec![widgets("v1")]).await;
    server.config_map("a", json!({})).await;
    assert_eq!(server.get(&path("v1", "")).await.code, 200);
    let has = |name: &str| server.server.metrics().text().contains(&format!("resource=\"{name}\""));
    assert!(has("widgets"));
    withdraw(&server, "v1");
    skep_testing::wait::until("the series are gone", async || !has("widgets")).await;
    assert!(has("configmaps"));
}
