//! Pods never run with less isolation than they ask for: the node provides it, or refuses them and says why.

use std::fs;
use std::path::Path;

use anyhow::Result;
use http::Method;
use serde_json::{Value, json};
use skep_client::{Config, Credentials, HttpClient};
use skep_tests::{TestCluster, objects};

const PODS: &str = "/api/v1/namespaces/default/pods";
const CLASSES: &str = "/apis/node.k8s.io/v1/runtimeclasses";

/// A demo server with these further fields in its spec.
fn server(name: &str, fields: &Value) -> Value {
    let mut pod = objects::pod(name, &["serve", "--port", "8080"], "Always");
    for (field, value) in fields.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    pod
}

/// Waits until a pod has failed, and checks reason and message.
fn wait_rejected(cluster: &TestCluster, name: &str, reason: &str, words: &str) -> Result<()> {
    let path = format!("{PODS}/{name}");
    cluster.wait(&format!("{name} to be rejected"), || cluster.read(&path)["status"]["phase"] == "Failed")?;
    let status = cluster.read(&path)["status"].clone();
    assert_eq!(status["reason"], reason, "{status:#}");
    assert!(status["message"].as_str().is_some_and(|message| message.contains(words)), "{status:#}");
    Ok(())
}

#[test]
fn pods_without_their_isolation_do_not_run() -> Result<()> {
    let cluster = TestCluster::start_nodes_with(1, &["--allowed-unsafe-sysctls=net.core.*"])?;
    let class = json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass",
        "metadata": {"name": "vm"}, "handler": "no-such-handler"});
    cluster.create(CLASSES, &class)?;
    cluster.create(PODS, &server("vm", &json!({"runtimeClassName": "vm"})))?;
    cluster.wait_event("vm", "FailedCreatePodSandBox", "no-such-handler")?;
    assert_eq!(cluster.read(&format!("{PODS}/vm"))["status"]["phase"], "Pending");
    cluster.api.delete(&format!("{CLASSES}/vm"))?.success()?;
    let missing = "runtimeclass.node.k8s.io \"vm\" not found";
    cluster.wait_event("vm", "FailedCreatePodSandBox", missing)?;

    // What the container runtime supports is in the status of the node; old ones report nothing.
    let node = cluster.read("/api/v1/nodes/node-1")["status"].clone();
    let handlers = node["runtimeHandlers"].as_array().cloned().unwrap_or_default();
    let default = handlers.iter().find(|handler| handler["name"] == "").cloned().unwrap_or_default();
    cluster.create(PODS, &server("users", &json!({"hostUsers": false})))?;
    if default["features"]["userNamespaces"] == true {
        cluster.wait_pod_ready("users")?;
    } else {
        let words = "can't set `spec.hostUsers: false`, runtime does not support user namespaces";
        cluster.wait_event("users", "FailedCreatePodSandBox", words)?;
    }
    cluster.create(
        PODS,
        &server("groups", &json!({"securityContext": {"supplementalGroupsPolicy": "Strict"}})),
    )?;
    if node["features"]["supplementalGroupsPolicy"] == true {
        cluster.wait_pod_ready("groups")?;
    } else {
        let words = "SupplementalGroupsPolicy=Strict is not supported in this node";
        wait_rejected(&cluster, "groups", "SupplementalGroupsPolicyNotSupported", words)?;
    }
    let mut tree = server("tree", &json!({"volumes": [{"name": "v", "emptyDir": {}}]}));
    tree["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "v", "mountPath": "/v", "readOnly": true, "recursiveReadOnly": "Enabled"}]);
    cluster.create(PODS, &tree)?;
    if default["features"]["recursiveReadOnlyMounts"] == true {
        cluster.wait_pod_ready("tree")?;
    } else {
        cluster.wait_event("tree", "Failed", "but it is not supported by the runtime")?;
    }

    let confined = json!({"securityContext": {"appArmorProfile": {"type": "RuntimeDefault"}}});
    cluster.create(PODS, &server("confined", &confined))?;
    let setting = fs::read_to_string("/sys/module/apparmor/parameters/enabled").unwrap_or_default();
    if setting.starts_with('Y') && Path::new("/sys/kernel/security/apparmor").exists() {
        cluster.wait_pod_ready("confined")?;
    } else {
        let words = "Cannot enforce AppArmor: AppArmor is not enabled on the host";
        wait_rejected(&cluster, "confined", "AppArmor", words)?;
    }

    let with_sysctl = |name: &str| json!({"securityContext": {"sysctls": [{"name": name, "value": "1000"}]}});
    cluster.create(PODS, &server("allowed", &with_sysctl("net.core.somaxconn")))?;
    cluster.create(PODS, &server("refused", &with_sysctl("kernel.msgmax")))?;
    cluster.wait_pod_ready("allowed")?;
    let words = "forbidden sysctl: \"kernel.msgmax\" not allowlisted";
    wait_rejected(&cluster, "refused", "SysctlForbidden", words)?;
    assert_eq!(cluster.stop(), Vec::<String>::new());
    Ok(())
}

/// The code of a request without credentials.
fn anonymous(cluster: &TestCluster, path: &str) -> Result<u16> {
    let mut config = Config::from_file(&cluster.config.kubeconfig())?;
    (config.credentials, config.files) = (Credentials::Anonymous, Vec::new());
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let answer = HttpClient::new(&config, "test")?.send(Method::GET, path, "", Default::default()).await;
        Ok(answer.map_or_else(|status| status.code, |response| response.status().as_u16()))
    })
}

#[test]
fn a_hardened_cluster_runs_restricted_pods_alone_and_records_requests() -> Result<()> {
    let cluster = TestCluster::start_hardened("cis")?;
    let refusal =
        |object: &Value| cluster.apply(object).err().map(|error| format!("{error:#}")).unwrap_or_default();
    let why = refusal(&server("plain", &json!({})));
    assert!(why.contains("violates PodSecurity") && why.contains("restricted:latest"), "{why}");
    let mut service = objects::service("taken");
    service["spec"]["externalIPs"] = json!(["192.0.2.1"]);
    let why = refusal(&service);
    assert!(why.contains("external-ip-ranges"), "{why}");
    for (path, code) in
        [("/readyz", 200), ("/api/v1/namespaces/kube-public/configmaps/cluster-info", 200), ("/version", 401)]
    {
        assert_eq!(anonymous(&cluster, path)?, code, "{path}");
    }

    let user = json!({"runAsNonRoot": true, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}});
    let mut pod = server("restricted", &json!({"securityContext": user}));
    pod["spec"]["containers"][0]["securityContext"] =
        json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
    cluster.create(PODS, &pod)?;
    cluster.wait_pod_ready("restricted")?;
    let agent = cluster.api.get("/api/v1/nodes/node-1/proxy/configz")?.success()?["kubeletconfig"].take();
    assert_eq!((&agent["seccompDefault"], &agent["podPidsLimit"]), (&json!(true), &json!(16384)));

    cluster.kubectl(&["create", "secret", "generic", "recorded", "--from-literal=password=unrecorded"])?;
    let log = fs::read_to_string(cluster.config.server_dir(&cluster.config.server(1)).join("audit.log"))?;
    assert!(log.contains("\"name\":\"recorded\""), "the request is not in the audit log");
    assert!(!log.contains("dW5yZWNvcmRlZA"), "the audit log has the Secret");
    Ok(())
}
