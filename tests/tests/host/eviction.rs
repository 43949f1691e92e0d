//! Eviction of pods that exceed their limits for disk, or run on a node that is short of memory.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_tests::{TestCluster, objects};
use xtask::api::condition;

const PODS: &str = "/api/v1/namespaces/default/pods";

fn pod(cluster: &TestCluster, name: &str) -> Value {
    cluster.read(&format!("{PODS}/{name}"))
}

/// Waits until a pod has failed; returns reason and message.
fn failure(cluster: &TestCluster, name: &str) -> Result<(String, String)> {
    cluster.wait(&format!("the end of {name}"), || pod(cluster, name)["status"]["phase"] == "Failed")?;
    let status = pod(cluster, name)["status"].clone();
    let text = |field: &str| status[field].as_str().unwrap_or_default().to_owned();
    Ok((text("reason"), text("message")))
}

/// A pod with room for 10 MiB on disk, in all and in the volume `/scratch`.
fn limited(name: &str, memory: &str) -> Value {
    let mut pod = objects::failing_pod(name, &["sleep"], "Never");
    let container = &mut pod["spec"]["containers"][0];
    container["volumeMounts"] = json!([{"name": "scratch", "mountPath": "/scratch"}]);
    container["resources"] = json!({"requests": {"memory": memory}, "limits": {"ephemeral-storage": "10Mi"}});
    pod["spec"]["volumes"] = json!([{"name": "scratch", "emptyDir": {"sizeLimit": "10Mi"}}]);
    pod
}

/// Writes a file in a pod, as soon as the agent knows the pod.
fn fill(cluster: &TestCluster, pod: &str, file: &str, mib: &str) -> Result<()> {
    let words = ["exec", pod, "--", "/skep-demo", "fill", file, "--mib", mib];
    cluster.wait(&format!("{file} in {pod}"), || cluster.kubectl(&words).is_ok())
}

#[test]
fn pods_above_their_limits_and_requests_are_evicted_first() -> Result<()> {
    let mut cluster = TestCluster::start()?;
    let server = |name: &str| objects::pod(name, &["serve", "--port", "8080"], "Always");
    let mut critical = server("critical");
    critical["spec"]["priorityClassName"] = json!("system-node-critical");
    let limited = [limited("layer", "250Mi"), limited("volume", "250Mi"), limited("modest", "200Mi")];
    let greedy = objects::failing_pod("greedy", &["serve", "--port", "8080"], "Always");
    for pod in limited.iter().chain([&greedy, &critical]) {
        cluster.create(PODS, pod)?;
    }
    for name in ["layer", "volume", "modest", "greedy", "critical"] {
        cluster.wait_pod_ready(name)?;
    }

    // From now on, every machine has too little memory.
    cluster.kill("skep-agent")?;
    cluster.config.agent_args = vec!["--eviction-hard=memory.available<99.999%".to_owned()];
    cluster.start_agent()?;
    // An agent evicts nothing in its first ten seconds.
    fill(&cluster, "layer", "/file", "20")?;
    fill(&cluster, "volume", "/scratch/file", "20")?;
    fill(&cluster, "modest", "/file", "1")?;
    limits_for_disk_are_enforced(&cluster)?;
    memory_is_freed_in_order(&cluster)?;
    cluster.wait("the taint", || {
        let node = cluster.read("/api/v1/nodes/node-1");
        let taints = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
        condition(&node, "MemoryPressure") == Some("True")
            && taints.iter().any(|taint| taint["key"] == "node.kubernetes.io/memory-pressure")
    })?;
    assert_eq!(condition(&pod(&cluster, "critical"), "Ready"), Some("True"));

    let mut late = server("late");
    late["spec"]["nodeName"] = json!("node-1");
    cluster.create(PODS, &late)?;
    let (reason, message) = failure(&cluster, "late")?;
    assert!(
        reason == "Evicted" && message.contains("The node had condition: [MemoryPressure]."),
        "{message}"
    );
    assert_eq!(cluster.stop(), Vec::<String>::new());
    Ok(())
}

fn limits_for_disk_are_enforced(cluster: &TestCluster) -> Result<()> {
    for (name, words) in [
        ("volume", "Usage of EmptyDir volume \"scratch\" exceeds the limit \"10Mi\"."),
        ("layer", "Pod ephemeral local storage usage exceeds the total limit of containers 10Mi."),
    ] {
        let (reason, message) = failure(cluster, name)?;
        assert!(reason == "Evicted" && message.contains(words), "{name}: {reason}: {message}");
        assert_eq!(condition(&pod(cluster, name), "DisruptionTarget"), None, "the pod itself is the cause");
        cluster.wait_event(name, "Evicted", words)?;
    }
    Ok(())
}

/// Pods that use more memory than they requested end before others, one after the other.
fn memory_is_freed_in_order(cluster: &TestCluster) -> Result<()> {
    let mut end = String::new();
    for name in ["greedy", "modest"] {
        let (reason, message) = failure(cluster, name)?;
        assert_eq!(reason, "Evicted");
        assert!(
            message.starts_with("The node was low on resource: memory. Threshold quantity: "),
            "{message}"
        );
        assert_eq!(message.contains("Container demo was using"), name == "greedy", "{message}");
        let status = pod(cluster, name)["status"].clone();
        let all = status["conditions"].as_array().context("no conditions")?;
        let target = all.iter().find(|one| one["type"] == "DisruptionTarget").context("no disruption")?;
        assert_eq!(target["reason"], "TerminationByKubelet");
        let begin = target["lastTransitionTime"].as_str().context("no time")?;
        assert!(end.as_str() <= begin, "{name} was evicted at {begin}, the pod before ended at {end}");
        let terminated = &status["containerStatuses"][0]["state"]["terminated"];
        end = terminated["finishedAt"].as_str().context("the container has no end")?.to_owned();
    }
    Ok(())
}
