//! The scheduler's configuration file and its explanations, with nodes that have no agent.

use super::{add_account, add_node, create, start_cluster};
use http::Method;
use serde_json::{Value, json};
use skep_client::placement::{self, Placement, Stage};
use skep_client::{Client, Collection, HttpClient};
use skep_object::Status;
use skep_scheduler::Explainer;
use skep_testing::wait;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;

const CONFIGURATION: &str = "
apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
profiles:
- schedulerName: default-scheduler
- schedulerName: racks
  pluginConfig:
  - name: PodTopologySpread
    args:
      defaultingType: List
      defaultConstraints: [{maxSkew: 1, topologyKey: rack, whenUnsatisfiable: DoNotSchedule}]
";

/// The command for a server with this configuration.
fn server(dir: &Path, configuration: &str) -> Command {
    std::fs::write(dir.join("scheduler.yaml"), configuration).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_skep-server"));
    command.args(["--bind-address=127.0.0.1", "--secure-port=0", "--data-dir"]).arg(dir.join("data"));
    command.arg("--scheduler-config").arg(dir.join("scheduler.yaml"));
    command
}

/// Kills a server on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn add_pod(root: &Arc<dyn Client>, name: &str, cpu: &str, mut spec: Value) -> Arc<skep_object::Object> {
    spec["containers"] = json!([{"name": "c", "image": "i", "resources": {"requests": {"cpu": cpu}}}]);
    let pod = json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": spec});
    create(root, &Collection::core("pods").within("default"), pod).await.unwrap()
}

async fn why(client: &HttpClient, pod: &str) -> Result<Placement, Status> {
    let answer = client.json(Method::GET, &placement::path("default", pod), "", None).await?;
    Ok(serde_json::from_value(answer).unwrap())
}

#[test]
fn a_server_does_not_start_with_an_extender() {
    let dir = tempfile::tempdir().unwrap();
    let output = server(dir.path(), &format!("{CONFIGURATION}extenders: [{{}}]")).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && !dir.path().join("data/pki").exists(), "{error}");
    assert!(
        ["scheduler.yaml", "extenders", "--scheduler=false"].iter().all(|part| error.contains(part)),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_are_explained_to_those_who_may_get_them() {
    let dir = tempfile::tempdir().unwrap();
    let _server = Running(server(dir.path(), CONFIGURATION).spawn().unwrap());
    let config = wait::value("the server", async || {
        let config = skep_client::Config::from_file(&dir.path().join("data/admin.kubeconfig")).ok()?;
        let account = Collection::core("serviceaccounts").item("default", "default");
        HttpClient::new(&config, "test").ok()?.get(&account).await.ok().map(|_| config)
    })
    .await;
    let connect = || HttpClient::new(&config, "test").unwrap();
    let (admin, root): (_, Arc<dyn Client>) = (connect(), Arc::new(connect()));
    add_node(&root, "only").await;
    let service =
        json!({"metadata": {"name": "s"}, "spec": {"selector": {"app": "spread"}, "ports": [{"port": 80}]}});
    create(&root, &Collection::core("services").within("default"), service).await.unwrap();

    add_pod(&root, "bound", "6500m", json!({"schedulerName": "racks"})).await;
    let is_bound = |found: &Placement| found.stage != Stage::Waiting && found.stage != Stage::Preparing;
    let bound = wait::value("the binding", async || why(&admin, "bound").await.ok().filter(is_bound)).await;
    let evaluation = bound.evaluation.unwrap();
    assert_eq!(
        (bound.stage, &*bound.node, evaluation.feasible),
        (Stage::Bound, "only", 1),
        "it does not count twice"
    );
    add_pod(&root, "large", "2", json!({})).await;
    let changes =
        async |client: &HttpClient, pod: &str| why(client, pod).await.unwrap().evaluation.unwrap().changes;
    assert_eq!(changes(&admin, "large").await, ["request at most 1500m CPU (for node only)"]);
    add_pod(&root, "spread", "0", json!({"schedulerName": "racks"})).await;
    assert_eq!(
        changes(&admin, "spread").await,
        ["give the node the label that topologyKey names (for node only)"]
    );
    for (name, spec, stage, is_evaluated) in [
        ("gated", json!({"schedulingGates": [{"name": "example.com/gate"}]}), Stage::Gated, true),
        ("foreign", json!({"schedulerName": "other"}), Stage::Waiting, false),
        ("assigned", json!({"nodeName": "only"}), Stage::Assigned, true),
    ] {
        add_pod(&root, name, "0", spec).await;
        let found = why(&admin, name).await.unwrap();
        assert_eq!((found.stage, found.evaluation.is_some()), (stage, is_evaluated), "{name}");
    }
    assert_eq!(why(&admin, "absent").await.unwrap_err().code, 404);
    let posted = admin.json(Method::POST, &placement::path("default", "large"), "", None).await;
    assert_eq!(posted.unwrap_err().code, 405);

    // A right for all paths allows nothing here.
    let rbac = |resource| Collection::of("rbac.authorization.k8s.io", "v1", resource);
    let rules = json!([
        {"apiGroups": [""], "resources": ["pods"], "resourceNames": ["large"], "verbs": ["get"]},
        {"nonResourceURLs": ["*"], "verbs": ["*"]},
    ]);
    create(&root, &rbac("clusterroles"), json!({"metadata": {"name": "r"}, "rules": rules})).await.unwrap();
    let binding = json!({"metadata": {"name": "r"}, "subjects": [{"kind": "User", "name": "dev"}],
        "roleRef": {"kind": "ClusterRole", "name": "r"}});
    create(&root, &rbac("clusterrolebindings"), binding).await.unwrap();
    let developer = connect().with_header("impersonate-user".parse().unwrap(), "dev".parse().unwrap());
    wait::value("the role", async || why(&developer, "large").await.ok()).await;
    assert_eq!(changes(&developer, "large").await, ["request less CPU"]);
    for pod in ["bound", "absent"] {
        assert_eq!(why(&developer, pod).await.unwrap_err().code, 403, "{pod}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_does_not_schedule_evaluates_pods_and_binds_none() {
    let cluster = start_cluster().await;
    let root = cluster.client("root", &["system:masters"]);
    add_account(&root).await;
    add_node(&root, "only").await;
    let pod = add_pod(&root, "p", "1", json!({"tolerations": [{"operator": "Exists"}]})).await;
    let explainer = Explainer::new(Some(Arc::default()), Arc::new(skep_cel::DeviceRules));
    for _ in 0..2 {
        let found =
            explainer.explain(cluster.client("system:kube-scheduler", &[]), pod.clone(), true).await.unwrap();
        assert_eq!((found.stage, found.evaluation.unwrap().feasible), (Stage::Waiting, 1));
    }
}
