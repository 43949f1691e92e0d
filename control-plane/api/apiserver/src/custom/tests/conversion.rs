//! Conversion between the versions of a kind: with strategy `None`, and by a webhook.

use super::*;
use crate::tests::https::https_server;
use crate::tests::names;
use skep_registry::registry::{WatchEvent, WatchQuery, WatchStart};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

async fn watch(server: &TestServer, group: &str, version: &str) -> skep_registry::registry::Watch {
    let row = server.server.registry().caches().row(group, version, "crontabs").unwrap();
    let query = WatchQuery {
        namespace: String::new(),
        selection: Default::default(),
        begin: WatchStart::Latest,
        mark_initial_end: false,
        bookmarks: false,
        timeout: Duration::from_secs(60),
    };
    server.server.registry().watch(&row, query).await.unwrap()
}

/// The stored object.
fn stored(server: &TestServer, group: &str, name: &str) -> Value {
    let resource = skep_object::GroupResource::new(group.to_owned(), "crontabs");
    let key = skep_registry::cache::store_key(&resource, "d", name);
    serde_json::from_slice(&server.store.get(key.as_bytes()).unwrap().value).unwrap()
}

async fn set_versions(server: &TestServer, group: &str, versions: Value) {
    let place = format!("{DEFINITIONS}/crontabs.{group}");
    let patch = json!({"spec": {"versions": versions}}).to_string();
    let changed = server.send("PATCH", &place, MERGE, patch).await;
    assert_eq!(changed.code, 200, "{}", changed.body);
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_version_can_change_and_defaults_apply_on_read() {
    let server = served().await;
    let group = "store.example.com";
    let text = || json!({"cron": {"type": "string"}});
    define(&server, crontabs(group, json!([version("v1", true, text()), version("v2", false, text())])))
        .await;
    create(&server, group, "v2", crontab(group, "v2", "a", json!({"cron": "x"}))).await;
    assert_eq!(stored(&server, group, "a")["apiVersion"], "store.example.com/v1");

    // `v2` becomes the storage version. The schema of `v1` loses `cron` and gets `added`, which has a default.
    let mut first = version("v1", false, json!({"added": {"type": "string", "default": "yes"}}));
    first["schema"]["openAPIV3Schema"]["properties"]["status"] = json!({"type": "object"});
    let second = version("v2", true, json!({"cron": {"type": "string"}, "added": {"type": "string"}}));
    set_versions(&server, group, json!([first, second])).await;
    let read = until(&server, &path(group, "v1", "/a"), |a| a.body["spec"]["added"] == "yes").await.body;
    assert_eq!(
        read["spec"],
        json!({"added": "yes"}),
        "pruned and defaulted by the schema of the stored version"
    );
    assert_eq!(server.get(&path(group, "v2", "/a")).await.body["spec"], json!({"added": "yes"}));
    assert_eq!(stored(&server, group, "a")["apiVersion"], "store.example.com/v1");
    let definition = server.get(&format!("{DEFINITIONS}/crontabs.{group}")).await.body;
    assert_eq!(definition["status"]["storedVersions"], json!(["v1", "v2"]));

    // Any write converts it to the new storage version; lists have one version regardless of the stored ones.
    create(&server, group, "v1", crontab(group, "v1", "b", json!({}))).await;
    assert_eq!(stored(&server, group, "b")["apiVersion"], "store.example.com/v2");
    let list = server.get(&path(group, "v2", "")).await.body;
    assert_eq!(names(&list), ["a", "b"]);
    assert!(
        list["items"].as_array().unwrap().iter().all(|item| item["apiVersion"] == "store.example.com/v2")
    );
    let touched =
        server.send("PATCH", &path(group, "v1", "/a"), MERGE, r#"{"metadata":{"labels":{"x":"y"}}}"#).await;
    assert_eq!(
        (touched.code, &stored(&server, group, "a")["apiVersion"]),
        (200, &json!("store.example.com/v2"))
    );

    // A version that is no longer served returns 404; all watches of the resource end and must be restarted.
    let mut watching = watch(&server, group, "v1").await;
    assert_eq!(watching.next().await.unwrap().unwrap().len(), 2);
    let mut first = version("v1", false, json!({}));
    first["served"] = false.into();
    set_versions(&server, group, json!([first, version("v2", true, text())])).await;
    until(&server, &path(group, "v1", ""), |a| a.code == 404).await;
    assert!(watching.next().await.is_none());
    assert_eq!(server.get(&path(group, "v2", "/a")).await.code, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_keeps_a_value_that_is_invalid_in_a_new_storage_version() {
    let server = served().await;
    let group = "stricter.example.com";
    let versions = |stored: &str, longest: u32| {
        let fields = json!({"cron": {"type": "string", "maxLength": longest}, "note": {"type": "string"}});
        json!(["v1", "v2"].map(|name| version(name, name == stored, fields.clone())))
    };
    let apply = async |version: &str, name: &str, spec: Value| {
        let place = path(group, version, &format!("/{name}?fieldManager=ann"));
        server.send("PATCH", &place, APPLY, crontab(group, version, name, spec).to_string()).await.code
    };
    define(&server, crontabs(group, versions("v1", 9))).await;
    for name in ["v1", "v2"] {
        assert_eq!(apply("v1", name, json!({"cron": "hourly"})).await, 201);
    }
    set_versions(&server, group, versions("v2", 3)).await;
    let definition = format!("{DEFINITIONS}/crontabs.{group}");
    until(&server, &definition, |a| a.body["status"]["storedVersions"] == json!(["v1", "v2"])).await;
    for name in ["v1", "v2"] {
        assert_eq!(apply(name, name, json!({"cron": "weekly"})).await, 422, "{name}");
        assert_eq!(apply(name, name, json!({"cron": "hourly", "note": "a"})).await, 200, "{name}");
        assert_eq!(stored(&server, group, name)["apiVersion"], "stricter.example.com/v2");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_continues_until_the_definition_is_deleted() {
    let server = served().await;
    let group = "watched.example.com";
    define(&server, crontabs(group, json!([version("v1", true, json!({}))]))).await;
    let mut watching = watch(&server, group, "v1").await;
    create(&server, group, "v1", crontab(group, "v1", "a", json!({}))).await;
    let received = watching.next().await.unwrap().unwrap();
    assert!(matches!(&received[..], [WatchEvent::Added(..)]), "{received:?}");
    // Changes of the definition's metadata do not affect watches.
    let place = format!("{DEFINITIONS}/crontabs.{group}");
    let labelled = server.send("PATCH", &place, MERGE, r#"{"metadata":{"labels":{"x":"y"}}}"#).await;
    assert_eq!(labelled.code, 200);
    server.json("DELETE", &place, json!({})).await;
    let received = watching.next().await.unwrap().unwrap();
    assert!(matches!(&received[..], [WatchEvent::Deleted(..)]), "{received:?}");
    assert!(watching.next().await.is_none());
}

/// A webhook that converts `cron` of `v1` to `hours` of `v2` and back; it can be made to return invalid responses.
struct Hook {
    /// Its `clientConfig`.
    client: Value,
    calls: Arc<AtomicUsize>,
    broken: Arc<AtomicBool>,
}

fn converted(review: &Value, broken: bool) -> Value {
    let request = &review["request"];
    let desired = request["desiredAPIVersion"].as_str().unwrap();
    let objects: Vec<Value> = request["objects"]
        .as_array()
        .unwrap()
        .iter()
        .map(|object| {
            let mut object = object.clone();
            object["apiVersion"] = desired.into();
            object["metadata"]["labels"] = json!({"converted": desired.rsplit('/').next()});
            object["metadata"]["generation"] = 99.into();
            let (from, to) = if desired.ends_with("v2") { ("cron", "hours") } else { ("hours", "cron") };
            if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut)
                && let Some(value) = spec.remove(from)
            {
                spec.insert(to.into(), value);
            }
            if broken {
                object["metadata"]["name"] = "another".into();
            }
            object
        })
        .collect();
    json!({
        "kind": review["kind"], "apiVersion": review["apiVersion"],
        "response": {"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": objects},
    })
}

async fn hook() -> Hook {
    let (calls, broken) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
    let (counter, switch) = (calls.clone(), broken.clone());
    let server = https_server(move |_, review| {
        counter.fetch_add(1, Ordering::SeqCst);
        std::future::ready(converted(&review, switch.load(Ordering::SeqCst)))
    });
    Hook { client: server.await.client_config("/convert"), calls, broken }
}

#[tokio::test(flavor = "multi_thread")]
async fn webhook_converts_in_both_directions() {
    let server = served().await;
    let hook = hook().await;
    let group = "hooked.example.com";
    let field = |name: &str| json!({name: {"type": "string"}});
    let mut definition =
        crontabs(group, json!([version("v1", true, field("cron")), version("v2", false, field("hours"))]));
    definition["spec"]["conversion"] = json!({
        "strategy": "Webhook",
        "webhook": {
            "conversionReviewVersions": ["v1"],
            "clientConfig": hook.client,
        },
    });
    define(&server, definition).await;

    let made = create(&server, group, "v2", crontab(group, "v2", "a", json!({"hours": "3"}))).await;
    assert_eq!(made["spec"], json!({"hours": "3"}));
    assert_eq!(made["metadata"]["generation"], 1, "the webhook cannot change the generation");
    let in_store = stored(&server, group, "a");
    assert_eq!(
        (&in_store["apiVersion"], &in_store["spec"]),
        (&json!("hooked.example.com/v1"), &json!({"cron": "3"}))
    );
    assert_eq!(in_store["metadata"]["labels"], json!({"converted": "v1"}));
    for n in 0..5 {
        create(&server, group, "v1", crontab(group, "v1", &format!("b{n}"), json!({"cron": n.to_string()})))
            .await;
    }

    // A list is converted in one call, and the result is cached.
    let before = hook.calls.load(Ordering::SeqCst);
    let list = server.get(&path(group, "v2", "")).await.body;
    assert_eq!(list["items"][5]["spec"], json!({"hours": "4"}));
    assert_eq!(hook.calls.load(Ordering::SeqCst), before + 1);
    let again = server.get(&path(group, "v2", "?labelSelector=converted%3Dv2")).await.body;
    assert_eq!((names(&again).len(), hook.calls.load(Ordering::SeqCst)), (6, before + 1));
    let mut watching = watch(&server, group, "v2").await;
    assert_eq!(watching.next().await.unwrap().unwrap().len(), 6);
    server.send("PATCH", &path(group, "v1", "/a"), MERGE, r#"{"spec":{"cron":"7"}}"#).await;
    let received = watching.next().await.unwrap().unwrap();
    let [WatchEvent::Modified(object, _)] = &received[..] else { panic!("{received:?}") };
    assert_eq!(object.value()["spec"], json!({"hours": "7"}));

    // The storage version needs no webhook; other versions return its error.
    hook.broken.store(true, Ordering::SeqCst);
    create(&server, group, "v1", crontab(group, "v1", "new", json!({"cron": "9"}))).await;
    let failed = server.get(&path(group, "v2", "/new")).await;
    assert_eq!(failed.code, 500);
    let why = failed.body["message"].as_str().unwrap();
    assert!(why.contains("conversion webhook for hooked.example.com/v1, Kind=CronTab"), "{why}");
    assert!(why.contains("must have the same name: new != another"), "{why}");
    assert_eq!(server.get(&path(group, "v1", "/new")).await.code, 200);
    hook.broken.store(false, Ordering::SeqCst);
    assert_eq!(server.get(&path(group, "v2", "/new")).await.body["spec"], json!({"hours": "9"}));

    // A call converts only a few megabytes, since the response is limited.
    let long = "x".repeat(3 << 19);
    for name in ["c0", "c1", "c2"] {
        create(&server, group, "v1", crontab(group, "v1", name, json!({"cron": long}))).await;
    }
    let before = hook.calls.load(Ordering::SeqCst);
    let list = server.get(&path(group, "v2", "")).await.body;
    let converted = list["items"].as_array().unwrap().iter().filter(|item| item["spec"]["hours"] == long);
    assert_eq!((converted.count(), hook.calls.load(Ordering::SeqCst)), (3, before + 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn field_ownership_is_preserved_across_versions() {
    let server = served().await;
    let hook = hook().await;
    let group = "owned.example.com";
    let fields = |name: &str| json!({name: {"type": "string"}, "other": {"type": "string"}});
    let mut definition =
        crontabs(group, json!([version("v1", true, fields("cron")), version("v2", false, fields("hours"))]));
    definition["spec"]["conversion"] = json!({
        "strategy": "Webhook",
        "webhook": {
            "conversionReviewVersions": ["v1"],
            "clientConfig": hook.client,
        },
    });
    define(&server, definition).await;
    let apply = |version: &'static str, who: &'static str, spec: Value| {
        let body = json!({"apiVersion": format!("{group}/{version}"), "kind": "CronTab", "metadata": {"name": "a"}, "spec": spec});
        let place = format!("{}?fieldManager={who}", path(group, version, "/a"));
        let server = &server;
        async move { server.send("PATCH", &place, APPLY, body.to_string()).await }
    };
    let owner = |object: &Value, who: &str| {
        let entries = object["metadata"]["managedFields"].as_array().unwrap();
        entries.iter().find(|e| e["manager"] == who).map_or(Value::Null, |e| e["fieldsV1"]["f:spec"].clone())
    };
    let made = apply("v1", "one", json!({"cron": "3"})).await;
    assert_eq!(made.code, 201, "{}", made.body);

    // `cron` in `v1` is `hours` in `v2`: managers that apply the same value share the field, others conflict.
    let agreed = apply("v2", "two", json!({"hours": "3"})).await;
    assert_eq!(agreed.code, 200, "{}", agreed.body);
    assert_eq!(owner(&agreed.body, "one"), json!({"f:cron": {}}));
    assert_eq!(owner(&agreed.body, "two"), json!({"f:hours": {}}));
    let conflict = apply("v2", "two", json!({"hours": "4"})).await;
    assert_eq!(conflict.code, 409, "{}", conflict.body);
    assert!(conflict.body["message"].as_str().unwrap().contains("\"one\": .spec.cron"), "{}", conflict.body);

    // An update in one version takes ownership of the field from managers in the other version.
    let patch = r#"{"spec":{"hours":"5"}}"#;
    let place = format!("{}?fieldManager=three", path(group, "v2", "/a"));
    let updated = server.send("PATCH", &place, MERGE, patch).await.body;
    assert_eq!((owner(&updated, "one"), owner(&updated, "two")), (Value::Null, Value::Null));
    assert_eq!(owner(&updated, "three"), json!({"f:hours": {}}));

    // A field that a manager applied in one version is removed when its configuration in another version omits it.
    let both = apply("v1", "four", json!({"cron": "5", "other": "x"})).await;
    assert_eq!(both.code, 200, "{}", both.body);
    let less = apply("v2", "four", json!({"hours": "5"})).await;
    assert_eq!((less.code, &less.body["spec"]), (200, &json!({"hours": "5"})), "{}", less.body);
    assert_eq!(owner(&less.body, "four"), json!({"f:hours": {}}));

    // The next write removes the `managedFields` entries of versions that are no longer served.
    let mut old = version("v2", false, fields("hours"));
    old["served"] = false.into();
    set_versions(&server, group, json!([version("v1", true, fields("cron")), old])).await;
    until(&server, &path(group, "v2", "/a"), |a| a.code == 404).await;
    let last = apply("v1", "five", json!({"other": "y"})).await;
    assert_eq!((last.code, owner(&last.body, "three")), (200, Value::Null), "{}", last.body);
}
