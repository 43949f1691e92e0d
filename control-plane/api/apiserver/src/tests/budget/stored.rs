//! Objects past the limits that are stored already: the server starts, and they can be reduced and deleted.

use super::*;
use std::time::Duration;

#[tokio::test]
async fn an_object_that_is_too_large_can_shrink_and_be_deleted() {
    let server = server().await;
    let mut object = json!({"metadata": {"name": "x", "finalizers": ["example.com/a"]}});
    object["spec"] = json!({"free": {"a": "a".repeat(BODY), "c": "c".repeat(100)}});
    server.plant(&server.row("widgets"), object).await;
    let path = format!("{WIDGETS}/x");
    server.cost("PATCH", &path, MERGE, r#"{"spec":{"free":{"b":"b"}}}"#).await.is(413, "3145728 bytes");
    server.cost("PATCH", &path, MERGE, r#"{"spec":{"free":{"c":null}}}"#).await.is(200, "");
    server.cost("DELETE", &path, JSON, "").await.is(200, "deletionTimestamp");
    server.cost("PATCH", &path, MERGE, r#"{"metadata":{"finalizers":null}}"#).await.is(200, "");
    assert_eq!(server.get(&path).await.code, 404);
}

#[tokio::test]
async fn the_next_write_drops_entries_of_unknown_versions() {
    let server = server().await;
    let entries: Value =
        names(2000).map(|name| ownership("o", "Update", &name, json!({"f:data": {}}))).collect();
    let object = json!({"metadata": {"name": "x", "managedFields": entries}});
    let created = server.json("POST", &format!("{MAPS}?dryRun=All"), object.clone()).await;
    assert!(created.code == 201 && created.body["metadata"]["managedFields"].is_null());
    server.plant(&server.row("configmaps"), object).await;
    let cost = server.cost("PATCH", &format!("{MAPS}/x"), MERGE, r#"{"data":{"b":""}}"#).await;
    cost.is(200, "f:b");
    assert!(!cost.text.contains(&name(0)));
}

#[tokio::test]
async fn a_claim_that_compiles_too_much_can_be_deleted() {
    let server = server().await;
    let mut object = claim(&costly_selectors());
    object["metadata"]["finalizers"] = json!(["example.com/a"]);
    server.plant(&server.row("resourceclaims"), object).await;
    let path = format!("{CLAIMS}/x");
    server.cost("DELETE", &path, JSON, "").await.is(200, "deletionTimestamp");
    server.cost("PATCH", &path, MERGE, r#"{"metadata":{"finalizers":null}}"#).await.is(200, "");
    assert_eq!(server.get(&path).await.code, 404);
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_server_starts_with_a_definition_past_the_limits_and_deletes_it() {
        let server = test_server().await;
        // Compiled, they would take hundreds of gigabytes.
        let pattern = |name: String| {
            (name.clone(), json!({"type": "string", "pattern": name + &r"\pL{1000}".repeat(10_000)}))
        };
        let properties: Value = names(35).map(pattern).collect();
        let row = server.row("customresourcedefinitions");
        server.plant(&row, definition("Gadget", json!({"type": "object", "properties": properties}))).await;
        server.plant(&row, widgets()).await;
        crate::custom::tests::serve(&server.server, Arc::new(skep_cel::Rules)).await;
        assert_eq!(server.get(WIDGETS).await.code, 200);
        server.plant(&server.row("gadgets"), json!({"metadata": {"name": "x"}})).await;
        let path = format!("{DEFINITIONS}/gadgets.example.com");
        server.cost("DELETE", &path, JSON, "").await.is(200, "deletionTimestamp");
        let gone = async {
            while server
                .get(&format!("{DEFINITIONS}?fieldSelector=metadata.name%3Dgadgets.example.com"))
                .await
                .body["items"]
                != json!([])
            {
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        };
        // The timeout only keeps a failing test from hanging.
        tokio::time::timeout(Duration::from_secs(120), gone).await.unwrap();
    }
}
