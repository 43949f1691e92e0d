//! Namespaces and objects are brought back into a real server with its controllers and its default settings.

use crate::fixture::{self, Process, program};
use http::Method;
use serde_json::{Value, json};
use skep_client::HttpClient;
use skep_object::json::{list, text};
use skep_testing::wait;
use tempfile::TempDir;

const SHOP: &str = "/api/v1/namespaces/shop";
const APPS: &str = "/apis/apps/v1/namespaces/shop";
const DATABASES: &str = "/apis/example.org/v1/namespaces/shop/databases";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const VOLUMES: &str = "/api/v1/persistentvolumes";

struct Server {
    _process: Process,
    client: HttpClient,
    dir: TempDir,
}

impl Server {
    /// Returns after the first regular snapshot, which therefore has nothing of a test.
    async fn start() -> Server {
        let dir = tempfile::tempdir().unwrap();
        let _process = Process::start(&mut fixture::server(dir.path(), "0"));
        let client = fixture::administrator(dir.path(), async |client| {
            let status = client.json(Method::GET, "/skep/v1/status", "", None).await.unwrap_or_default();
            text(&status, "snapshots").ends_with("UTC; no copy leaves this machine")
        })
        .await;
        Server { _process, client, dir }
    }

    /// Runs `skep-server snapshot`, checks its exit code, and returns its words.
    fn snapshot(&self, line: &str, code: i32) -> String {
        let ended = program()
            .arg("snapshot")
            .args(line.split(' '))
            .arg("--data-dir")
            .arg(self.dir.path())
            .output()
            .unwrap();
        let output = [ended.stdout, if code == 1 { ended.stderr.clone() } else { Vec::new() }].concat();
        let output = String::from_utf8(output).unwrap();
        assert_eq!(
            ended.status.code(),
            Some(code),
            "{line}: {output}{}",
            String::from_utf8_lossy(&ended.stderr)
        );
        output.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    async fn get(&self, path: &str) -> Value {
        self.client.json(Method::GET, path, "", None).await.unwrap_or_default()
    }

    async fn create(&self, collection: &str, name: &str, mut body: Value) -> Value {
        body["metadata"]["name"] = name.into();
        wait::value(collection, async || {
            match self.client.json(Method::POST, collection, "application/json", Some(&body)).await {
                Err(status) if status.is_not_found() => None,
                created => Some(created.unwrap()),
            }
        })
        .await
    }

    async fn patch(&self, path: &str, patch: Value) {
        self.client.json(Method::PATCH, path, "application/merge-patch+json", Some(&patch)).await.unwrap();
    }

    async fn delete(&self, path: &str) {
        self.client.json(Method::DELETE, path, "", None).await.unwrap();
        wait::until(path, async || self.get(path).await.is_null()).await;
    }

    /// Creates a StatefulSet whose claim is bound to a volume of the same name.
    async fn stateful_set(&self, name: &str) {
        let (size, modes) = (json!({"storage": "1Gi"}), ["ReadWriteOnce"]);
        let volume = json!({"capacity": size, "accessModes": modes, "storageClassName": name, "hostPath": {"path": "/srv/none"}});
        self.create(VOLUMES, name, json!({"spec": volume})).await;
        let claim = json!({"accessModes": modes, "storageClassName": name, "resources": {"requests": size}});
        let mut set = workload(name);
        set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);
        set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenDeleted": "Delete"});
        self.create(&format!("{APPS}/statefulsets"), name, set).await;
        wait::until("the claim is bound", async || self.claim(name).await["status"]["phase"] == "Bound")
            .await;
    }

    async fn claim(&self, set: &str) -> Value {
        self.get(&format!("{SHOP}/persistentvolumeclaims/data-{set}-0")).await
    }
}

fn workload(name: &str) -> Value {
    let template =
        json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "a", "image": "a"}]}});
    json!({"spec": {"selector": {"matchLabels": {"app": name}}, "template": template}})
}

fn owner(object: &Value) -> &Value {
    &object["metadata"]["ownerReferences"][0]["uid"]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_namespace_comes_back_as_it_was_and_says_what_is_gone() {
    let server = Server::start().await;
    server.create("/api/v1/namespaces", "shop", json!({"metadata": {"labels": {"team": "a"}}})).await;
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({
        "group": "example.org", "scope": "Namespaced", "names": {"plural": "databases", "kind": "Database", "shortNames": ["db"]},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    });
    server.create(DEFINITIONS, "databases.example.org", json!({"spec": definition})).await;
    let database = json!({"apiVersion": "example.org/v1", "kind": "Database", "spec": {"size": 3}});
    let uid = server.create(DATABASES, "orders", database).await["metadata"]["uid"].take();
    let owners = json!([{"apiVersion": "example.org/v1", "kind": "Database", "name": "orders", "uid": uid}]);
    let secret = json!({"metadata": {"ownerReferences": owners}, "data": {"password": "c3dvcmRmaXNo"}});
    server.create(&format!("{SHOP}/secrets"), "password", secret).await;
    let service =
        json!({"spec": {"type": "NodePort", "ports": [{"name": "a", "port": 1}, {"name": "b", "port": 2}]}});
    let taken = server.create(&format!("{SHOP}/services"), "taken", service.clone()).await["spec"].take();
    let free = server.create(&format!("{SHOP}/services"), "free", service).await["spec"].take();
    server.stateful_set("kept").await;
    server.stateful_set("lost").await;
    server.create(&format!("{APPS}/deployments"), "web", workload("web")).await;
    let mut template = workload("job")["spec"]["template"].take();
    template["spec"]["restartPolicy"] = "Never".into();
    server
        .create("/apis/batch/v1/namespaces/shop/jobs", "job", json!({"spec": {"template": template}}))
        .await;
    server.create(&format!("{SHOP}/pods"), "alone", template).await;
    server
        .create(
            &format!("{SHOP}/resourcequotas"),
            "quota",
            json!({"spec": {"hard": {"pods": "9", "secrets": "9"}}}),
        )
        .await;
    let account = format!("{SHOP}/serviceaccounts/default");
    server.patch(&account, json!({"imagePullSecrets": [{"name": "password"}]})).await;
    let pods = async || list(&server.get(&format!("{SHOP}/pods")).await, "items").len();
    wait::until("all pods exist", async || pods().await == 5).await;

    server.delete(SHOP).await;
    server.delete(&format!("{DEFINITIONS}/databases.example.org")).await;
    server.delete(&format!("{VOLUMES}/lost")).await;
    let ports = json!([{"port": 1, "nodePort": taken["ports"][1]["nodePort"]}]);
    let other = json!({"spec": {"type": "NodePort", "clusterIP": taken["clusterIP"], "ports": ports}});
    server.create("/api/v1/namespaces/default/services", "other", other).await;
    assert!(server.snapshot("list", 0).contains("UTC, shop shop_"));
    assert_eq!(server.snapshot("get db -n shop", 0), "database.example.org/orders");
    assert!(server.snapshot("get secret/password -n shop", 0).contains("password: c3dvcmRmaXNo"));
    assert!(server.snapshot("bring-back secret/password -n shop", 1).contains("bring back namespace/shop"));

    let report = server.snapshot("bring-back ns/shop", 3);
    assert!(
        report.contains("bring back pv/lost first") && report.contains("statefulset.apps/lost is left"),
        "{report}"
    );
    assert!(
        server.claim("lost").await.is_null()
            && server.get(&format!("{APPS}/statefulsets/lost")).await.is_null()
    );
    assert_eq!(server.get(SHOP).await["metadata"]["labels"]["team"], "a");
    assert_eq!(server.get(&account).await["imagePullSecrets"][0]["name"], "password");
    let (claim, set) = (server.claim("kept").await, server.get(&format!("{APPS}/statefulsets/kept")).await);
    assert_eq!([text(&claim, "/spec/volumeName"), text(&claim, "/status/phase")], ["kept", "Bound"]);
    assert_eq!(owner(&claim), text(&set, "/metadata/uid"));
    let (secret, database) = (
        server.get(&format!("{SHOP}/secrets/password")).await,
        server.get(&format!("{DATABASES}/orders")).await,
    );
    assert!(secret["data"]["password"] == "c3dvcmRmaXNo" && database["spec"]["size"] == 3);
    assert_eq!(owner(&secret), text(&database, "/metadata/uid"));
    assert_eq!(server.get(&format!("{SHOP}/services/free")).await["spec"], free);
    let moved = server.get(&format!("{SHOP}/services/taken")).await["spec"].take();
    let is_same =
        ["/clusterIP", "/ports/0", "/ports/1"].map(|path| moved.pointer(path) == taken.pointer(path));
    assert!(is_same == [false, true, false] && report.contains(text(&taken, "clusterIP")), "{report}");

    let report = server.snapshot("bring-back ns/shop --empty-volumes", 0);
    assert!(report.contains("data-lost-0 is EMPTY") && report.contains("exists secret/password"), "{report}");
    wait::until("all pods exist again", async || pods().await == 5).await;
    assert_eq!(list(&server.get(&format!("{APPS}/replicasets")).await, "items").len(), 1);
    let revisions = server.get(&format!("{APPS}/controllerrevisions")).await;
    assert!(
        list(&revisions, "items").len() == 2
            && list(&revisions, "items").iter().all(|one| owner(one).is_string())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_comes_back_from_a_snapshot_and_replaces_another_only_on_request() {
    let (server, map) = (Server::start().await, format!("{SHOP}/configmaps/settings"));
    server.create("/api/v1/namespaces", "shop", json!({})).await;
    server.create(&format!("{SHOP}/configmaps"), "settings", json!({"data": {"mode": "0123"}})).await;
    server.stateful_set("db").await;
    let file = server.dir.path().join("file").display().to_string();
    server.snapshot(&format!("save {file}"), 0);
    let snapshot = |line: &str, code| server.snapshot(&format!("{line} -n shop --from {file}"), code);
    assert_eq!(server.snapshot("get namespace/default -o name", 0), "namespace/default");
    assert!(
        server
            .snapshot("bring-back cm/settings -n shop", 1)
            .contains("no snapshot or copy of this server has")
    );
    assert!(
        snapshot("get", 0).contains("configmap/settings")
            && snapshot("get cm/other", 1).contains("has no cm/other")
    );

    server.patch(&map, json!({"data": {"mode": "wrong", "more": ""}})).await;
    assert!(snapshot("bring-back cm/settings", 3).contains("pass --overwrite"));
    assert_eq!(server.get(&map).await["data"]["mode"], "wrong");
    snapshot("bring-back cm/settings --overwrite", 0);
    assert_eq!(server.get(&map).await["data"], json!({"mode": "0123"}));

    server.delete(&format!("{APPS}/statefulsets/db")).await;
    wait::until("the claim is deleted", async || server.claim("db").await.is_null()).await;
    let blank =
        json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    server.create(&format!("{SHOP}/persistentvolumeclaims"), "data-db-0", blank).await;
    assert!(snapshot("bring-back sts/db --overwrite", 3).contains("a new claim has its name"));
    assert!(server.get(&format!("{APPS}/statefulsets/db")).await.is_null());
    server.delete(&format!("{SHOP}/persistentvolumeclaims/data-db-0")).await;
    snapshot("bring-back sts/db", 0);
    assert_eq!(
        server.get(&format!("{VOLUMES}/db")).await["spec"]["claimRef"]["uid"],
        text(&server.claim("db").await, "/metadata/uid")
    );
}
