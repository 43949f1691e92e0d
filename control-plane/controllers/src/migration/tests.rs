//! The controller against the in-memory API, in which every patch is a write.

use super::*;
use crate::testing::Api;
use skep_client::ObjectList;
use skep_memory_api::Script;
use skep_object::conditions::{find, is_true};
use skep_object::json::text;
use skep_object::{GroupVersionKind, Reason};

const MIGRATIONS: &str = "storageversionmigrations";
const DEFINITIONS: &str = "customresourcedefinitions";
const DEFINITION: &str = "widgets.example.com";

fn key() -> Key {
    Key::new("example.com", "widgets")
}

fn widgets() -> Collection {
    Collection::of("example.com", "v2", "widgets")
}

/// A controller without any state, like that of a new leader.
fn controller(api: &Arc<Api>) -> Controller {
    let kind = GroupVersionKind::new("example.com", "v2", "Widget");
    Controller {
        client: api.clone(),
        resources: watch::channel(vec![ManagedResource { collection: widgets(), kind, namespaced: true }]).1,
        served_definitions: watch::channel(u64::MAX).1,
    }
}

fn put_widget(api: &Api, name: &str) -> Arc<Object> {
    api.put("widgets", json!({"metadata": {"name": name, "namespace": "d"}}))
}

fn put_migration(api: &Api, name: &str, resource: &str, created: Timestamp) {
    let metadata = json!({"name": name, "creationTimestamp": created.to_string()});
    let spec = json!({"resource": {"group": "example.com", "resource": resource}});
    api.put(MIGRATIONS, json!({"metadata": metadata, "spec": spec}));
}

/// The widgets `a` and `b`, their definition, and the migration `m`.
fn cluster() -> Arc<Api> {
    let api = Api::start();
    let definition = json!({
        "metadata": {"name": DEFINITION, "generation": 2},
        "spec": {"versions": [{"name": "v1", "storage": false}, {"name": "v2", "storage": true}]},
        "status": {"storedVersions": ["v1", "v2"]},
    });
    api.put(DEFINITIONS, definition);
    put_widget(&api, "a");
    put_widget(&api, "b");
    put_migration(&api, "m", "widgets", Timestamp::now());
    api
}

fn message(api: &Api, migration: &str, kind: &str) -> String {
    let migration = api.named(MIGRATIONS, migration).value();
    assert!(is_true(&migration, kind), "{migration}");
    text(find(&migration, kind).unwrap(), "/message").to_owned()
}

/// The stored versions of the definition, and the reason of its condition.
fn definition(api: &Api) -> Value {
    let definition = api.named(DEFINITIONS, DEFINITION).value();
    json!([definition["status"]["storedVersions"], find(&definition, "StorageMigrating").unwrap()["reason"]])
}

#[tokio::test(start_paused = true)]
async fn another_leader_continues_with_the_objects_that_are_left() {
    let api = cluster();
    api.stall("patch", "widgets", "b");
    let first = controller(&api);
    assert!(tokio::time::timeout(Duration::from_secs(1), first.reconcile(&key())).await.is_err());
    assert_eq!(definition(&api), json!([["v1", "v2"], "MigrationRunning"]));
    let checkpoint = Migration::decode(&api.named(MIGRATIONS, "m")).checkpoint().unwrap();
    let written = api.named("widgets", "a").revision();
    assert!(written > checkpoint && api.named("widgets", "b").revision() <= checkpoint);

    // The request for `b` would hang again, so a client writes that object.
    put_widget(&api, "b");
    controller(&api).reconcile(&key()).await.unwrap();
    assert_eq!(api.named("widgets", "a").revision(), written, "it is not written twice");
    let migration = api.named(MIGRATIONS, "m").value();
    assert!(is_true(&migration, "Succeeded") && !Migration::from_tree(&migration).is_running());
    assert_eq!(definition(&api), json!([["v2"], "MigrationSucceeded"]));
}

#[tokio::test]
async fn an_error_that_may_pass_is_reported_and_a_deleted_migration_releases_its_definition() {
    let api = cluster();
    api.refuse("patch", "widgets", "b");
    controller(&api).reconcile(&key()).await.unwrap_err();
    let running = message(&api, "m", "Running");
    assert!(
        running.contains("namespaces/d/widgets/b") && running.contains("refused by the test"),
        "{running}"
    );
    api.remove(MIGRATIONS, &api.named(MIGRATIONS, "m"));
    controller(&api).reconcile(&key()).await.unwrap();
    assert_eq!(definition(&api), json!([["v1", "v2"], "MigrationFailed"]));
}

#[tokio::test]
async fn a_refusal_fails_the_migration_and_keeps_the_stored_versions() {
    let api = cluster();
    api.refuse("patch", "widgets", "b");
    controller(&api).reconcile(&key()).await.unwrap_err();
    api.refuse_reads("widgets", Some(Reason::Forbidden));
    controller(&api).reconcile(&key()).await.unwrap();
    assert!(message(&api, "m", "Failed").contains("widgets is refused"));
    assert_eq!(definition(&api), json!([["v1", "v2"], "MigrationFailed"]));
}

#[tokio::test]
async fn an_unknown_resource_fails_after_a_minute() {
    let (api, key) = (Api::start(), Key::new("example.com", "gadgets"));
    put_migration(&api, "old", "gadgets", Timestamp::now() - Duration::from_secs(61));
    put_migration(&api, "new", "gadgets", Timestamp::now() + Duration::from_secs(3600));
    assert_eq!(controller(&api).reconcile(&key).await, Ok(None));
    assert!(message(&api, "old", "Failed").contains("gadgets.example.com; create a migration"));
    assert_eq!(controller(&api).reconcile(&key).await, Ok(Some(UNKNOWN_RETRY)));
    assert!(message(&api, "new", "Running").ends_with("the resource gadgets.example.com is not served"));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_written_while_the_server_has_an_older_definition() {
    let api = cluster();
    let (served, served_definitions) = watch::channel(0);
    let controller = Controller { served_definitions, ..controller(&api) };
    controller.reconcile(&key()).await.unwrap_err();
    assert!(api.requests().patches.is_empty());
    served.send_replace(api.last(DEFINITIONS));
    controller.reconcile(&key()).await.unwrap();
    assert_eq!(definition(&api), json!([["v2"], "MigrationSucceeded"]));
}

#[tokio::test]
async fn all_pages_are_read() {
    let other = Api::start();
    let page = |name: &str, token: Option<&str>| {
        let continue_token = token.map(str::to_owned);
        Ok(ObjectList { items: vec![put_widget(&other, name)], revision: 9, continue_token })
    };
    let lists = [page("a", Some("1")), page("b", Some("2")), page("later", None)].into();
    let api = Api::scripted(Script { lists, ..Script::default() });
    let keys = controller(&api).written_until(&widgets(), 2).await.unwrap();
    assert_eq!(keys, [Key::new("d", "a"), Key::new("d", "b")]);
    assert_eq!(api.requests().listed_from, [None, Some("1".to_owned()), Some("2".to_owned())]);
}
