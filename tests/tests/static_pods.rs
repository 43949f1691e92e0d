//! Pods that the API server does not know or cannot tell of: static pods, pods while no server answers, and those of other agents.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_tests::{TestCluster, objects};
use xtask::api::condition;
use xtask::proc::{Process, all, command_line};

const PODS: &str = "/api/v1/namespaces/default/pods";

/// The directory with the first node's manifests.
fn manifests(cluster: &TestCluster) -> Result<PathBuf> {
    let dir = cluster.config.node_dir(cluster.node(1)?).join("manifests");
    fs::create_dir_all(&dir)?;
    Ok(dir)
}

fn server(name: &str, port: u32) -> Value {
    objects::pod(name, &["serve", "--port", &port.to_string()], "Always")
}

fn get(cluster: &TestCluster, name: &str) -> Value {
    cluster.read(&format!("{PODS}/{name}"))
}

/// The process of a demo server with this port.
fn process(port: u32) -> Option<Process> {
    let arguments = ["serve".to_owned(), "--port".to_owned(), port.to_string(), String::new()];
    let serves = |pid: &i32| command_line(*pid).ends_with(&arguments);
    all().into_keys().find(serves).and_then(Process::now)
}

/// Ports by which the processes of these tests are found, two for each, below those of the kernel for clients.
fn port(number: u32) -> u32 {
    31_000 + std::process::id() % 400 * 4 + number
}

fn static_pod_follows_its_manifest(cluster: &TestCluster) -> Result<()> {
    let dir = manifests(cluster)?;
    let name = format!("web-{}", cluster.node(1)?.name);
    fs::write(dir.join("web.json"), server("web", 8080).to_string())?;
    let first = cluster.wait_pod_ready(&name)?;
    let annotation = |pod: &Value, key: &str| pod["metadata"]["annotations"][key].clone();
    assert_eq!(annotation(&first, "kubernetes.io/config.source"), "file");
    assert_eq!(
        annotation(&first, "kubernetes.io/config.mirror"),
        annotation(&first, "kubernetes.io/config.hash")
    );
    assert_eq!(first["metadata"]["ownerReferences"][0]["kind"], "Node");

    fs::write(dir.join("broken.yaml"), "apiVersion: v1\nkind: Pod\nmetadata: {name: broken}\n")?;
    cluster.wait_event(&cluster.node(1)?.name, "InvalidManifest", "broken.yaml")?;

    let container = |pod: &Value| pod["status"]["containerStatuses"][0]["containerID"].clone();
    cluster.api.delete(&format!("{PODS}/{name}"))?;
    cluster.wait("another mirror pod", || {
        let pod = get(cluster, &name);
        condition(&pod, "Ready") == Some("True") && pod["metadata"]["uid"] != first["metadata"]["uid"]
    })?;
    assert_eq!(container(&get(cluster, &name)), container(&first), "the pod itself goes on");

    fs::write(dir.join("web.json"), server("web", 8081).to_string())?;
    cluster.wait("the pod of the changed manifest", || {
        let pod = get(cluster, &name);
        let hash = annotation(&pod, "kubernetes.io/config.hash");
        condition(&pod, "Ready") == Some("True") && hash != annotation(&first, "kubernetes.io/config.hash")
    })?;

    fs::remove_file(dir.join("web.json"))?;
    cluster.wait("the end of the pod", || {
        cluster.api.get(&format!("{PODS}/{name}")).is_ok_and(|response| response.status == 404)
    })
}

fn containers_are_started_and_restarted_without_a_server(cluster: &TestCluster) -> Result<()> {
    let secret = json!({"metadata": {"name": "key"}, "stringData": {"KEY": "a=b\n$(HOME)"}});
    cluster.create("/api/v1/namespaces/default/secrets", &secret)?;
    let mut web = server("web", port(0));
    web["spec"]["containers"][0]["envFrom"] = json!([{"secretRef": {"name": "key"}}]);
    cluster.create(PODS, &web)?;
    let before = cluster.wait_pod_ready("web")?;
    cluster.kill("skep-server")?;
    cluster.kill("skep-agent")?;

    let former = process(port(0)).context("the server of the pod does not run")?;
    former.signal(Signal::SIGKILL);
    let mut of_host = server("first", port(1));
    of_host["spec"]["hostNetwork"] = json!(true);
    fs::write(manifests(cluster)?.join("first.json"), of_host.to_string())?;
    cluster.start_agent()?;
    cluster.wait("the container to be restarted", || process(port(0)).is_some_and(|pid| pid != former))?;
    let restarted = process(port(0)).context("the restarted container has ended")?;
    let environment = fs::read_to_string(format!("/proc/{}/environ", restarted.pid))?;
    assert!(environment.split('\0').any(|variable| variable == "KEY=a=b\n$(HOME)"), "{environment}");
    cluster.wait("the static pod", || process(port(1)).is_some())?;

    cluster.start_server()?;
    cluster.wait("the number of restarts", || {
        let pod = get(cluster, "web");
        condition(&pod, "Ready") == Some("True") && pod["status"]["containerStatuses"][0]["restartCount"] == 1
    })?;
    let after = get(cluster, "web");
    assert_eq!(after["metadata"]["uid"], before["metadata"]["uid"]);
    assert_eq!(after["status"]["podIP"], before["status"]["podIP"], "the sandbox stays");
    cluster.wait_pod_ready(&format!("first-{}", cluster.node(1)?.name))?;

    // A pod that was started from its saved version still follows the API server.
    cluster.api.delete(&format!("{PODS}/web"))?;
    cluster.wait("the end of the pod", || process(port(0)).is_none())
}

mod slow {
    use super::*;

    #[test]
    fn pods_run_without_a_server() -> Result<()> {
        let cluster = TestCluster::start_nodes(1)?;
        static_pod_follows_its_manifest(&cluster)?;
        containers_are_started_and_restarted_without_a_server(&cluster)?;
        assert_eq!(cluster.stop(), Vec::<String>::new());
        Ok(())
    }

    #[test]
    fn pods_of_another_agent_are_left_alone() -> Result<()> {
        let cluster = TestCluster::start_nodes(1)?;
        let start = |name: &str, port: u32| {
            let mut pod = server(name, port);
            pod["spec"]["automountServiceAccountToken"] = json!(false);
            cluster.create(PODS, &pod)?;
            cluster.wait_pod_ready(name)
        };
        start("own", port(2))?;
        let foreign = start("foreign", port(3))?;
        let container = process(port(3)).context("the foreign pod has no process")?;

        // Another agent's pod is unknown to this API server, and has no directory among this agent's.
        cluster.kill("skep-agent")?;
        for name in ["own", "foreign"] {
            cluster.api.delete(&format!("{PODS}/{name}?gracePeriodSeconds=0"))?.success()?;
        }
        let node = cluster.node(1)?;
        let uid = foreign["metadata"]["uid"].as_str().context("no uid")?;
        fs::remove_dir_all(cluster.config.agent_data(node).join("pods").join(uid))?;
        cluster.start_agent()?;

        cluster.wait("the end of the agent's own pod", || process(port(2)).is_none())?;
        cluster.wait("a warning about the foreign pod", || cluster.logs().contains("leaving a pod alone"))?;
        start("later", port(2))?;
        assert_eq!(process(port(3)), Some(container));
        assert_eq!(cluster.stop(), Vec::<String>::new());
        Ok(())
    }
}
