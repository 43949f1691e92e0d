//! The controllers of StorageVersionMigrations, DeviceTaintRules and ClusterTrustBundles in a running server, with their own rights.

use crate::fixture::{self, Process};
use serde_json::{Value, json};
use skep_client::{
    Client, ClientExt, Collection, DeleteOptions, HttpClient, ListOptions, Patch, Target, WriteOptions,
};
use skep_object::conditions::{find, is_true};
use skep_object::json::{list, text};
use skep_testing::wait;
use std::path::Path;

/// A server with its administrator.
struct Server {
    _process: Process,
    client: HttpClient,
}

impl Server {
    async fn start(dir: &Path) -> Self {
        let _process = Process::start(&mut fixture::server(dir, "0"));
        let account = Collection::core("serviceaccounts").item("default", "default");
        let client = fixture::administrator(dir, async |client| client.get(&account).await.is_ok()).await;
        Server { _process, client }
    }

    async fn create(&self, collection: &Collection, body: Value) -> Value {
        self.client.create(collection, body, &WriteOptions::default()).await.unwrap().value()
    }

    async fn patch(&self, target: &Target, patch: Value) {
        self.client.patch(target, &Patch::Merge(patch), &WriteOptions::default()).await.unwrap();
    }

    async fn all(&self, collection: &Collection) -> Vec<Value> {
        self.client.list_as(collection, &ListOptions::default()).await.unwrap()
    }

    async fn wait_for(&self, target: &Target, meets: impl Fn(&Value) -> bool) -> Value {
        wait::value(&target.path(), async || self.client.get_as(target).await.ok().filter(&meets)).await
    }

    /// Runs a migration until it ends.
    async fn migrate(&self, name: &str, group: &str, resource: &str) -> Value {
        let migrations = Collection::of("storagemigration.k8s.io", "v1", "storageversionmigrations");
        let spec = json!({"resource": {"group": group, "resource": resource}});
        self.create(&migrations, json!({"metadata": {"name": name}, "spec": spec})).await;
        self.wait_for(&migrations.object(name), |one| is_true(one, "Succeeded") || is_true(one, "Failed"))
            .await
    }
}

fn version(name: &str, storage: bool) -> Value {
    let schema = json!({"type": "object", "properties": {"size": {"type": "integer"}}});
    json!({"name": name, "served": true, "storage": storage, "schema": {"openAPIV3Schema": schema}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_migration_the_former_version_of_a_custom_resource_can_be_removed() {
    /// More than one page.
    const WIDGETS: usize = 510;
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path()).await;
    let definitions = Collection::of("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let definition = definitions.object("widgets.example.com");
    let spec = json!({"group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [version("v1", true), version("v2", false)]});
    server.create(&definitions, json!({"metadata": {"name": definition.name}, "spec": spec})).await;
    server.wait_for(&definition, |one| is_true(one, "Established")).await;
    let widgets = |version| Collection::of("example.com", version, "widgets").within("default");
    for size in 0..WIDGETS {
        let metadata = json!({"name": format!("w{size:03}")});
        let widget =
            json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata, "size": size});
        server.create(&widgets("v1"), widget).await;
    }

    server
        .patch(&definition, json!({"spec": {"versions": [version("v1", false), version("v2", true)]}}))
        .await;
    let without_v1 = Patch::Merge(json!({"spec": {"versions": [version("v2", true)]}}));
    let refused = server.client.patch(&definition, &without_v1, &WriteOptions::default()).await.unwrap_err();
    assert!(refused.message.contains("storedVersions"), "{refused}");
    let migration = server.migrate("first", "example.com", "widgets").await;
    assert!(is_true(&migration, "Succeeded") && !is_true(&migration, "Running"), "{migration}");
    let migrated = server.client.get(&definition).await.unwrap().value();
    assert_eq!(migrated["status"]["storedVersions"], json!(["v2"]), "{migrated}");
    assert_eq!(find(&migrated, "StorageMigrating").unwrap()["reason"], "MigrationSucceeded");

    let written = server.all(&widgets("v2")).await;
    assert!(is_true(&server.migrate("second", "example.com", "widgets").await, "Succeeded"));
    assert!(server.all(&widgets("v2")).await == written, "objects in the storage version are not written");
    assert!(is_true(&server.migrate("built-in", "", "configmaps").await, "Succeeded"));

    // An object that is stored in a removed version cannot be read.
    server.client.patch(&definition, &without_v1, &WriteOptions::default()).await.unwrap();
    drop(server);
    let server = Server::start(dir.path()).await;
    let read = server.all(&widgets("v2")).await;
    assert_eq!(read.len(), WIDGETS);
    for (size, widget) in read.iter().enumerate() {
        assert!(widget["size"] == size && widget["metadata"]["generation"] == 1, "{widget}");
    }
    let widget = server.client.get(&widgets("v2").object("w000")).await.unwrap().value();
    assert_eq!(list(&widget, "/metadata/managedFields").len(), 1, "the controller owns no field: {widget}");
    assert!(is_true(&server.migrate("after-restart", "example.com", "widgets").await, "Succeeded"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_keeps_a_pod_from_a_device_and_later_evicts_it() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path()).await;
    let of = |plural| Collection::of("resource.k8s.io", "v1", plural);
    let named = |spec: Value| json!({"metadata": {"name": "a"}, "spec": spec});
    let amounts = json!({"cpu": "8", "memory": "8Gi", "pods": "110"});
    let status = json!({"capacity": amounts, "allocatable": amounts, "conditions": [{"type": "Ready", "status": "True"}]});
    server.create(&Collection::core("nodes"), json!({"metadata": {"name": "a"}, "status": status})).await;
    server.create(&of("deviceclasses"), named(json!({}))).await;
    let pool = json!({"name": "p", "generation": 1, "resourceSliceCount": 1});
    let slice =
        json!({"driver": "gpu.example.com", "nodeName": "a", "pool": pool, "devices": [{"name": "gpu"}]});
    server.create(&of("resourceslices"), named(slice)).await;
    let taint = json!({"key": "example.com/broken", "effect": "NoSchedule"});
    server
        .create(&of("devicetaintrules"), named(json!({"deviceSelector": {"device": "gpu"}, "taint": taint})))
        .await;
    let rule = of("devicetaintrules").object("a");
    let progress = async |reason: &str| {
        let has_reason =
            |rule: &Value| find(rule, "EvictionInProgress").is_some_and(|one| one["reason"] == reason);
        text(&server.wait_for(&rule, has_reason).await, "/status/conditions/0/message").to_owned()
    };
    progress("OtherEffect").await;

    let requests = json!([{"name": "one", "exactly": {"deviceClassName": "a"}}]);
    server
        .create(&of("resourceclaims").within("default"), named(json!({"devices": {"requests": requests}})))
        .await;
    let spec = json!({
        "containers": [{"name": "c", "image": "i"}], "tolerations": [{"operator": "Exists"}],
        "resourceClaims": [{"name": "gpu", "resourceClaimName": "a"}],
    });
    let pod = Collection::core("pods").item("default", "a");
    server.create(&pod.collection, named(spec)).await;
    let waits =
        |pod: &Value| text(pod, "/status/conditions/0/message").contains("cannot allocate all claims");
    server.wait_for(&pod, waits).await;
    server.patch(&rule, json!({"spec": {"taint": {"effect": "None"}}})).await;
    server.wait_for(&pod, |pod| pod["spec"]["nodeName"] == "a").await;
    assert!(progress("NoEffect").await.starts_with("1 published device selected."));

    server.patch(&rule, json!({"spec": {"taint": {"effect": "NoExecute"}}})).await;
    let evicted = server.wait_for(&pod, |pod| pod["metadata"]["deletionTimestamp"].is_string()).await;
    assert_eq!(find(&evicted, "DisruptionTarget").unwrap()["reason"], "DeletionByDeviceTaintManager");
    assert_eq!(progress("Completed").await, "1 pod evicted since starting the controller.");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ca_is_published_and_statuses_have_their_new_fields() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path()).await;
    let bundles = Collection::of("certificates.k8s.io", "v1", "clustertrustbundles");
    let published = async || wait::value("the bundle", async || server.all(&bundles).await.pop()).await;
    let map =
        server.wait_for(&Collection::core("configmaps").item("default", "kube-root-ca.crt"), |_| true).await;
    let spec =
        json!({"signerName": "kubernetes.io/kube-apiserver-serving", "trustBundle": map["data"]["ca.crt"]});
    let bundle = published().await;
    server
        .client
        .delete(&bundles.object(text(&bundle, "/metadata/name")), &DeleteOptions::default())
        .await
        .unwrap();
    assert_eq!((&bundle["spec"], &published().await["spec"]), (&spec, &spec));
    let former = bundles.object("kubernetes.io:kube-apiserver-serving:former");
    server.create(&bundles, json!({"metadata": {"name": former.name}, "spec": spec})).await;
    wait::until("it is deleted", async || server.client.find(&former).await.unwrap().is_none()).await;

    let user = "system:serviceaccount:kube-system:podcertificaterequestcleaner";
    let attributes =
        json!({"verb": "delete", "group": "certificates.k8s.io", "resource": "podcertificaterequests"});
    let reviews = Collection::of("authorization.k8s.io", "v1", "subjectaccessreviews");
    let review =
        server.create(&reviews, json!({"spec": {"user": user, "resourceAttributes": attributes}})).await;
    assert_eq!(review["status"]["allowed"], true);

    let claim = Collection::core("persistentvolumeclaims").item("default", "a");
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    server.create(&claim.collection, json!({"metadata": {"name": "a"}, "spec": spec})).await;
    server.wait_for(&claim, |claim| is_true(claim, "Unused")).await;

    let autoscaler = Collection::of("autoscaling", "v2", "horizontalpodautoscalers").item("default", "a");
    let source = json!({"metric": {"name": "queue"}, "target": {"type": "Value", "value": "1"}});
    let spec = json!({
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "absent"},
        "minReplicas": 0, "maxReplicas": 1, "metrics": [{"type": "External", "external": source}],
    });
    server.create(&autoscaler.collection, json!({"metadata": {"name": "a"}, "spec": spec})).await;
    let observed = server.wait_for(&autoscaler, |one| find(one, "AbleToScale").is_some()).await;
    assert_eq!(observed["status"]["observedGeneration"], 1, "{observed}");
    assert_eq!(observed["status"]["conditions"][0]["observedGeneration"], 1, "{observed}");
}
