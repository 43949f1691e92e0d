//! Names, conditions, discovery and deletion of definitions.

use super::*;
use crate::custom::CustomResources;
use crate::discovery;
use skep_api::schema::Schemas;
use skep_api::{Resource, openapi};
use skep_dial::Services;
use skep_dial::webhook::Webhooks;
use skep_object::GroupVersion;
use skep_store::StoreError;

fn table(server: &TestServer) -> skep_api::ResourceTable {
    server.server.registry().caches().table()
}

/// The resources in discovery and OpenAPI documents.
fn announced(server: &TestServer) -> Vec<Resource> {
    table(server).rows().filter(|row| row.announced()).map(|row| Resource::clone(row)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn definition_is_established_served_and_deleted() {
    let server = served().await;
    let group = "life.example.com";
    assert_eq!(server.get(&path(group, "v1", "")).await.code, 404);
    let mut versions = json!([version("v1", true, json!({"cron": {"type": "string"}}))]);
    versions[0]["subresources"] = json!({"status": {}});
    let definition = define(&server, crontabs(group, versions)).await;
    assert_eq!(definition["status"]["acceptedNames"]["listKind"], "CronTabList");
    assert_eq!(definition["status"]["storedVersions"], json!(["v1"]));
    assert_eq!(condition(&definition, "NamesAccepted"), "True");

    // Discovery documents are updated after the condition.
    wait::until("discovery has the group", async || {
        discovery::resource_list(&table(&server), group, "v1").is_some()
    })
    .await;
    let list = discovery::resource_list(&table(&server), group, "v1").unwrap();
    let main = &list["resources"][0];
    assert_eq!((&main["name"], &main["kind"]), (&json!("crontabs"), &json!("CronTab")));
    assert_eq!((&main["shortNames"], &main["categories"]), (&json!(["ct"]), &json!(["all"])));
    assert_eq!(list["resources"][1]["name"], "crontabs/status");
    assert!(discovery::aggregated(&table(&server), false, "v2").to_string().contains("life.example.com"));

    // The definition exists until its objects are deleted; meanwhile no objects can be created.
    let mut held = crontab(group, "v1", "held", json!({}));
    held["metadata"]["finalizers"] = json!(["example.com/wait"]);
    create(&server, group, "v1", held).await;
    create(&server, group, "v1", crontab(group, "v1", "free", json!({}))).await;
    let place = format!("{DEFINITIONS}/crontabs.{group}");
    let deleted = server.json("DELETE", &place, json!({})).await;
    assert_eq!((deleted.code, condition(&deleted.body, "Terminating").as_str()), (200, "True"));
    until(&server, &path(group, "v1", "/free"), |a| a.code == 404).await;
    until(&server, &place, |a| {
        a.body["status"]["conditions"].to_string().contains("InstanceDeletionInProgress")
    })
    .await;
    let refused = server.json("POST", &path(group, "v1", ""), crontab(group, "v1", "new", json!({}))).await;
    assert_eq!(refused.code, 403);
    let why = refused.body["message"].as_str().unwrap();
    assert!(why.ends_with("create not allowed while custom resource definition is terminating"), "{why}");
    let list = discovery::resource_list(&table(&server), group, "v1").unwrap();
    assert!(!list["resources"][0]["verbs"].to_string().contains("create"));
    let released =
        server.send("PATCH", &path(group, "v1", "/held"), MERGE, r#"{"metadata":{"finalizers":null}}"#).await;
    assert_eq!(released.code, 200, "{}", released.body);
    until(&server, &place, |a| a.code == 404).await;
    until(&server, &path(group, "v1", ""), |a| a.code == 404).await;
    assert!(discovery::one_group(&table(&server), group).is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn names_are_unique_within_a_group() {
    let server = served().await;
    let group = "names.example.com";
    let versions = || json!([version("v1", true, json!({}))]);
    define(&server, crontabs(group, versions())).await;
    let mut other = crontabs(group, versions());
    other["metadata"]["name"] = format!("others.{group}").into();
    other["spec"]["names"] =
        json!({"plural": "others", "singular": "other", "kind": "CronTab", "shortNames": ["ct"]});
    assert_eq!(server.json("POST", DEFINITIONS, other).await.code, 201);
    let place = format!("{DEFINITIONS}/others.{group}");
    let refused = until(&server, &place, |a| !condition(&a.body, "NamesAccepted").is_empty()).await.body;
    assert_eq!(
        (condition(&refused, "NamesAccepted"), condition(&refused, "Established")),
        ("False".into(), "False".into())
    );
    assert_eq!(server.get(&format!("/apis/{group}/v1/namespaces/d/others")).await.code, 404);

    // When the first is deleted, the second gets its names.
    server.json("DELETE", &format!("{DEFINITIONS}/crontabs.{group}"), json!({})).await;
    established(&server, &format!("others.{group}")).await;
    until(&server, &format!("/apis/{group}/v1/namespaces/d/others"), |a| a.code == 200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_definitions_that_changed_or_wait_for_names_are_checked() {
    let server = test_server().await;
    let dialer = crate::tests::dial::dialer();
    let definitions = crate::custom::start(&server.server, Arc::new(NoRules), dialer).await.unwrap();
    let client = server.server.local_client(UserInfo::new("system:apiserver", &["system:masters"]));
    let controller = definitions.controller(client, None);
    let outdated = || -> Vec<String> {
        let all = controller.resources.all();
        controller.outdated(&all).iter().map(|(version, _)| version.object.meta().name.to_string()).collect()
    };
    // The server learns of changes in the background.
    let until = async |expected: &[&str], settle: bool| {
        wait::until(&format!("{expected:?} are outdated"), async || {
            let is_reached = outdated() == expected;
            if !is_reached && settle {
                controller.settle().await;
            }
            is_reached
        })
        .await;
    };
    let versions = || json!([version("v1", true, json!({}))]);
    for group in ["one.example.com", "two.example.com"] {
        assert_eq!(server.json("POST", DEFINITIONS, crontabs(group, versions())).await.code, 201);
        until(&[format!("crontabs.{group}").as_str()], false).await;
        until(&[], true).await;
        let place = format!("{DEFINITIONS}/crontabs.{group}");
        assert_eq!(condition(&server.get(&place).await.body, "Established"), "True");
    }
    let place = format!("{DEFINITIONS}/crontabs.two.example.com");
    server.send("PATCH", &place, MERGE, r#"{"metadata":{"labels":{"a":"b"}}}"#).await;
    until(&["crontabs.two.example.com"], false).await;
    until(&[], true).await;

    let mut other = crontabs("one.example.com", versions());
    other["metadata"]["name"] = "others.one.example.com".into();
    other["spec"]["names"] = json!({"plural": "others", "singular": "other", "kind": "CronTab"});
    assert_eq!(server.json("POST", DEFINITIONS, other).await.code, 201);
    until(&["others.one.example.com"], false).await;
    while condition(&server.get(&format!("{DEFINITIONS}/others.one.example.com")).await.body, "NamesAccepted")
        != "False"
    {
        controller.settle().await;
    }
    controller.settle().await;
    assert_eq!(outdated(), ["others.one.example.com"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn built_in_resources_cannot_be_redefined() {
    let server = served().await;
    let group = "coordination.k8s.io";
    let mut definition = crontabs(group, json!([version("v1", true, json!({}))]));
    definition["metadata"] = json!({
        "name": "leases.coordination.k8s.io",
        "annotations": {"api-approved.kubernetes.io": "unapproved, to see what becomes of it"},
    });
    definition["spec"]["names"] = json!({"plural": "leases", "singular": "lease", "kind": "Lease"});
    let made = server.json("POST", DEFINITIONS, definition).await;
    assert_eq!(made.code, 201, "{}", made.body);
    let place = format!("{DEFINITIONS}/leases.coordination.k8s.io");
    until(&server, &place, |a| condition(&a.body, "NamesAccepted") == "True").await;
    let row = table(&server).get(group, "v1", "leases").cloned().unwrap();
    assert!(row.custom.is_none());
    // Deleting the definition does not delete the objects of the built-in resource.
    let key = skep_registry::cache::store_key(&row.group_resource(), "d", "kept");
    let op = skep_store::Op::Put {
        key: key.clone().into(),
        value: b"{\"metadata\":{\"name\":\"kept\"}}".to_vec().into(),
    };
    server.store.txn(skep_store::Txn { compare: vec![], ops: vec![op] }).await.unwrap();
    server.json("DELETE", &place, json!({})).await;
    until(&server, &place, |a| a.code == 404).await;
    assert!(server.store.get(key.as_bytes()).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn built_in_versions_get_no_custom_resources() {
    let (server, group) = (served().await, "coordination.k8s.io");
    let mut definition =
        crontabs(group, json!([version("v1", false, json!({})), version("v9", true, json!({}))]));
    definition["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": "unapproved"});
    define(&server, definition).await;
    for (version, code) in [("v9", 200), ("v1", 404)] {
        assert_eq!(server.get(&path(group, version, "")).await.code, code, "{version}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openapi_documents_contain_custom_schemas() {
    let server = served().await;
    let group = "docs.example.com";
    let spec = json!({"cron": {"type": "string", "pattern": "^a", "description": "When."}});
    let mut versions = json!([version("v1", true, spec)]);
    versions[0]["subresources"] =
        json!({"scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}});
    let definition = define(&server, crontabs(group, versions)).await;
    let gv = GroupVersion::new(group, "v1");
    let v3 = |server: &TestServer| openapi::v3(&announced(server), Schemas::builtin(), &gv);
    wait::until("the document is published", async || v3(&server).is_some()).await;
    let document: Value = serde_json::from_slice(&v3(&server).unwrap()).unwrap();
    let schema = &document["components"]["schemas"]["com.example.docs.v1.CronTab"];
    assert_eq!(schema["properties"]["spec"]["properties"]["cron"]["pattern"], "^a");
    assert_eq!(schema["x-kubernetes-group-version-kind"][0]["kind"], "CronTab");
    assert!(document["components"]["schemas"]["io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"].is_object());
    assert!(document["components"]["schemas"]["io.k8s.api.autoscaling.v1.Scale"].is_object());
    let list = &document["paths"][format!("/apis/{group}/v1/namespaces/{{namespace}}/crontabs")]["get"];
    assert!(list["responses"]["200"].to_string().contains("com.example.docs.v1.CronTabList"));
    let v2: Value = serde_json::from_slice(&openapi::v2(&announced(&server), Schemas::builtin())).unwrap();
    let given = &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
    assert_eq!(&v2["definitions"]["com.example.docs.v1.CronTab"]["properties"]["spec"], given);

    // The document changes with the definition and is removed with it.
    let hash = |server: &TestServer| openapi::hash(&announced(server), Some(&gv));
    let before = hash(&server);
    let patch = json!([{"op": "replace", "path": "/spec/versions/0/schema/openAPIV3Schema/description", "value": "New."}]);
    let place = format!("{DEFINITIONS}/crontabs.{group}");
    let patch = patch.to_string().replace("replace", "add");
    assert_eq!(server.send("PATCH", &place, "application/json-patch+json", patch).await.code, 200);
    wait::until("the document changes", async || hash(&server) != before).await;
    server.json("DELETE", &place, json!({})).await;
    until(&server, &place, |a| a.code == 404).await;
    until(&server, &path(group, "v1", ""), |a| a.code == 404).await;
    assert!(v3(&server).is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn definitions_are_served_after_a_restart() {
    let server = served().await;
    let group = "again.example.com";
    define(&server, crontabs(group, json!([version("v1", true, json!({"cron": {"type": "string"}}))]))).await;
    create(&server, group, "v1", crontab(group, "v1", "a", json!({"cron": "x"}))).await;
    // Another server over the same store.
    let caches =
        skep_registry::cache::Caches::start(server.store.clone(), skep_kinds::table()).await.unwrap();
    let other = crate::ApiServer::new(crate::Parts {
        caches,
        authenticator: server.server.authenticator.clone(),
        authorizer: server.server.gate.authorizer.clone(),
        admission: server.server.registry().admission.clone(),
        handlers: Default::default(),
        limits: Default::default(),
    });
    super::super::start(&other, Arc::new(NoRules), crate::tests::dial::dialer()).await.unwrap();
    let request = http::Request::get(path(group, "v1", "/a")).body(skep_registry::hooks::full("")).unwrap();
    assert_eq!(other.clone().answer_to(request).await.status(), 200);
    assert!(discovery::one_group(&other.registry().caches().table(), group).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn definitions_are_tried_again_until_they_are_served() {
    let server = served().await;
    define(&server, crontabs("again.example.com", json!([version("v1", true, json!({}))]))).await;
    // Another server knows the definition, but cannot load its objects.
    let caches =
        skep_registry::cache::Caches::start(server.store.clone(), skep_kinds::table()).await.unwrap();
    let webhooks = Webhooks::new(Services::new(caches.clone()), crate::tests::dial::dialer());
    let resources = CustomResources {
        caches,
        compilation: crate::custom::compilation(Arc::new(NoRules)),
        webhooks: Arc::new(webhooks),
        known: Default::default(),
    };
    server.store.clone().shutdown().await;
    for _ in 0..2 {
        assert!(matches!(resources.serve_now(), Err(StoreError::Closed)));
        assert!(resources.all().is_empty(), "it would be established");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schema_is_shared_and_compiled_when_an_object_needs_it() {
    let (server, group) = (served().await, "lazy.example.com");
    let versions = json!([version("v1", true, json!({})), version("v2", false, json!({}))]);
    define(&server, crontabs(group, versions)).await;
    let schema =
        |version| table(&server).get(group, version, "crontabs").unwrap().custom_schema().unwrap().clone();
    let first = schema("v1");
    assert!(Arc::ptr_eq(&first, &schema("v2")));
    assert_eq!(server.get(&path(group, "v2", "")).await.code, 200);
    let document = || openapi::v3(&announced(&server), Schemas::builtin(), &GroupVersion::new(group, "v1"));
    wait::until("the document is published", async || document().is_some()).await;
    assert!(!first.is_compiled());
    create(&server, group, "v2", crontab(group, "v2", "a", json!({}))).await;
    assert!(first.is_compiled());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_definition_with_a_thousand_versions_is_served_with_each_schema_once() {
    let (server, group) = (served().await, "many.example.com");
    let numbered = |number: usize| {
        let mut version = version(&format!("v{number}"), number == 1, json!({}));
        version["schema"]["openAPIV3Schema"] =
            json!({"type": "object", "description": (number % 500).to_string()});
        version
    };
    define(&server, crontabs(group, (1..=1000).map(numbered).collect())).await;
    let schema =
        |version| table(&server).get(group, version, "crontabs").unwrap().custom_schema().unwrap().clone();
    assert!(Arc::ptr_eq(&schema("v7"), &schema("v507")) && !Arc::ptr_eq(&schema("v7"), &schema("v8")));
    assert_eq!(server.get(&path(group, "v1000", "")).await.code, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_of_another_kind_is_invalid() {
    let server = served().await;
    let group = "kind.example.com";
    define(&server, crontabs(group, json!([version("v1", true, json!({}))]))).await;
    let mut object = crontab(group, "v1", "a", json!({}));
    object["kind"] = "Other".into();
    let refused = server.json("POST", &path(group, "v1", ""), object).await;
    assert_eq!(refused.code, 422, "{}", refused.body);
    let why = "Other.kind.example.com \"a\" is invalid: kind: Invalid value: \"Other\": must be CronTab";
    assert_eq!(refused.body["message"], why);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_verb_finds_a_subresource_without_its_namespace() {
    let server = served().await;
    let group = "scope.example.com";
    let mut versions = json!([version("v1", true, json!({}))]);
    versions[0]["subresources"] = json!({"status": {}});
    define(&server, crontabs(group, versions)).await;
    let outside = format!("/apis/{group}/v1/crontabs/a/status");
    for method in ["POST", "DELETE"] {
        assert_eq!(server.json(method, &outside, json!({})).await.code, 404, "{method}");
        assert_eq!(
            server.json(method, &path(group, "v1", "/a/status"), json!({})).await.code,
            405,
            "{method}"
        );
    }
}
