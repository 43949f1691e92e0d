//! Pods and their agent: admission, the report of their end, and resizing while they run.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_tests::{TestCluster, objects};
use xtask::api::condition;
use xtask::proc::in_parallel;

const PODS: &str = "/api/v1/namespaces/default/pods";

fn get(cluster: &TestCluster, name: &str) -> Value {
    cluster.api.get(&format!("{PODS}/{name}")).and_then(|response| response.json()).unwrap_or_default()
}

fn container(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]
}

fn amounts(cpu: &str, memory: &str) -> Value {
    json!({"requests": {"cpu": cpu, "memory": memory}, "limits": {"cpu": cpu, "memory": memory}})
}

/// A demo server that is already bound to the node, with these resources.
fn server(name: &str, resources: &Value) -> Value {
    let mut pod = objects::pod(name, &["serve", "--port", "8080"], "Always");
    pod["spec"]["nodeName"] = json!("node-1");
    pod["spec"]["containers"][0]["resources"] = resources.clone();
    pod
}

fn resize(cluster: &TestCluster, resources: &Value) -> Result<()> {
    let patch = json!({"spec": {"containers": [{"name": "demo", "resources": resources}]}}).to_string();
    cluster.kubectl(&["patch", "pod", "grows", "--subresource", "resize", "--patch", &patch]).map(drop)
}

#[test]
fn resizing_changes_the_cgroups_of_pods() -> Result<()> {
    let cluster = TestCluster::start()?;
    running_pods_are_resized_without_a_restart(&cluster)?;
    resources_of_whole_pods_are_resized(&cluster)?;
    assert_eq!(cluster.stop(), Vec::<String>::new());
    Ok(())
}

#[test]
fn agent_admits_and_ends_pods() -> Result<()> {
    let cluster = TestCluster::start()?;
    end_is_reported_while_another_pod_changes_constantly(&cluster)?;
    pods_that_do_not_fit_are_rejected_and_running_ones_stay(&cluster)?;
    // At the same time, because they mostly wait for their own pods.
    let independent: [fn(&TestCluster) -> Result<()>; 6] = [
        a_status_is_restored_each_time_that_it_is_overwritten,
        variables_are_read_from_files,
        containers_end_by_the_signal_in_their_spec,
        liveness_is_not_probed_while_a_pod_ends,
        a_rule_restarts_all_containers,
        pre_stop_hook_runs_after_a_failed_post_start_hook,
    ];
    in_parallel(&independent, |check| check(&cluster)).with_context(|| cluster.logs())?;
    assert_eq!(cluster.stop(), Vec::<String>::new());
    Ok(())
}

fn a_status_is_restored_each_time_that_it_is_overwritten(cluster: &TestCluster) -> Result<()> {
    cluster.create(PODS, &server("overwritten", &json!({})))?;
    let mut stale = container(&cluster.wait_pod_ready("overwritten")?).clone();
    stale["ready"] = false.into();
    for _ in 0..3 {
        let change = json!({"status": {"containerStatuses": [stale]}});
        cluster.api.merge(&format!("{PODS}/overwritten/status"), &change)?.success()?;
        cluster.wait("the restored status", || container(&get(cluster, "overwritten"))["ready"] == true)?;
    }
    Ok(())
}

fn end_is_reported_while_another_pod_changes_constantly(cluster: &TestCluster) -> Result<()> {
    cluster.create(PODS, &server("restless", &json!({})))?;
    cluster.wait_pod_ready("restless")?;
    cluster.create(PODS, &objects::pod("brief", &["exit", "0"], "Never"))?;
    let mut number = 0;
    cluster.wait("the end of the pod", || {
        number += 1;
        let change = json!({"metadata": {"annotations": {"change": number.to_string()}}});
        let changed = cluster.api.merge(&format!("{PODS}/restless"), &change).and_then(|a| a.success());
        changed.is_ok() && get(cluster, "brief")["status"]["phase"] == "Succeeded"
    })
}

fn pods_that_do_not_fit_are_rejected_and_running_ones_stay(cluster: &TestCluster) -> Result<()> {
    let with_port = |name: &str| {
        let mut pod = server(name, &json!({}));
        pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": 8080, "hostPort": 21_999}]);
        pod
    };
    cluster.create(PODS, &with_port("first"))?;
    let first = cluster.wait_pod_ready("first")?;
    let mut unmatched = server("unmatched", &json!({}));
    unmatched["spec"]["nodeSelector"] = json!({"there": "is-none"});
    for (pod, reason, words) in [
        (with_port("second"), "NodePorts", "free ports for the requested pod ports"),
        (unmatched, "NodeAffinity", "didn't match Pod's node affinity/selector"),
        (
            server("big", &amounts("4k", "1Mi")),
            "OutOfcpu",
            "Node didn't have enough resource: cpu, requested: 4000000,",
        ),
    ] {
        let name = pod["metadata"]["name"].as_str().context("a name")?.to_owned();
        cluster.create(PODS, &pod)?;
        cluster
            .wait(&format!("{name} to be rejected"), || get(cluster, &name)["status"]["phase"] == "Failed")?;
        let rejected = get(cluster, &name);
        assert_eq!(rejected["status"]["reason"], reason, "{rejected:#}");
        let message = rejected["status"]["message"].as_str().unwrap_or_default();
        assert!(message.starts_with("Pod was rejected: ") && message.contains(words), "{message}");
        assert_eq!(rejected["status"]["containerStatuses"], Value::Null);
        cluster.wait("the event", || {
            let events = cluster.api.list("/api/v1/namespaces/default/events").unwrap_or_default();
            events.iter().any(|e| e["reason"] == reason && e["involvedObject"]["name"] == *name)
        })?;
    }
    // Taints do not affect running pods, also after a restart of the agent.
    let patch = json!({"spec": {"taints": [{"key": "full", "effect": "NoSchedule"}]}});
    cluster.api.merge("/api/v1/nodes/node-1", &patch)?.success()?;
    cluster.kill("skep-agent")?;
    cluster.start_agent()?;
    cluster.wait("the agent", || cluster.agent_healthy())?;
    // The host port is free after the pod is deleted.
    let after_restart = cluster.wait_pod_ready("first")?;
    assert_eq!(container(&after_restart)["containerID"], container(&first)["containerID"]);
    cluster.api.delete(&format!("{PODS}/first"))?.success()?;
    cluster.wait("the end of first", || get(cluster, "first")["kind"] == "Status")?;
    cluster.create(PODS, &with_port("third"))?;
    cluster.wait_pod_ready("third")?;
    cluster.api.merge("/api/v1/nodes/node-1", &json!({"spec": {"taints": null}}))?.success().map(drop)
}

/// The cgroup of a pod in the hierarchy of a controller.
fn cgroup(controller: &str, uid: &str) -> Option<PathBuf> {
    fn find(at: &Path, name: &str, depth: u32) -> Option<PathBuf> {
        let inner: Vec<PathBuf> =
            std::fs::read_dir(at).ok()?.flatten().map(|e| e.path()).filter(|p| p.is_dir()).collect();
        let own = inner.iter().find(|p| p.ends_with(name)).cloned();
        own.or_else(|| if depth == 0 { None } else { inner.iter().find_map(|p| find(p, name, depth - 1)) })
    }
    let mounts = std::fs::read_to_string("/proc/self/mounts").ok()?;
    let at = mounts.lines().map(|l| l.split(' ').collect::<Vec<_>>()).find(|f| {
        f.get(2) == Some(&"cgroup") && f.get(3).is_some_and(|o| o.split(',').any(|o| o == controller))
    });
    let root = at.and_then(|f| f.get(1).copied()).unwrap_or("/sys/fs/cgroup");
    find(Path::new(root), &format!("pod{uid}"), 4)
}

fn cgroup_memory(uid: &str) -> String {
    let dir = cgroup("memory", uid).unwrap_or_default();
    let files = ["memory.limit_in_bytes", "memory.max"];
    files.iter().find_map(|f| std::fs::read_to_string(dir.join(f)).ok()).unwrap_or_default().trim().to_owned()
}

fn running_pods_are_resized_without_a_restart(cluster: &TestCluster) -> Result<()> {
    cluster.create(PODS, &server("grows", &amounts("100m", "64Mi")))?;
    let before = cluster.wait_pod_ready("grows")?;
    let uid = before["metadata"]["uid"].as_str().context("a uid")?.to_owned();
    assert_eq!(cgroup_memory(&uid), (64 << 20).to_string());

    let is_resized = |resources: &Value| {
        let pod = get(cluster, "grows");
        pod["status"]["observedGeneration"] == pod["metadata"]["generation"]
            && condition(&pod, "PodResizePending").is_none()
            && condition(&pod, "PodResizeInProgress").is_none()
            && container(&pod)["resources"] == *resources
    };
    let bigger = amounts("200m", "96Mi");
    resize(cluster, &bigger)?;
    cluster.wait("the larger size", || is_resized(&bigger))?;
    assert_eq!(cgroup_memory(&uid), (96 << 20).to_string());

    // If the node has not enough free resources, the resize is deferred, also after a restart of the agent.
    let node = cluster.api.get("/api/v1/nodes/node-1")?.success()?;
    let cores: u32 = node["status"]["allocatable"]["cpu"].as_str().context("cores")?.parse()?;
    cluster.create(PODS, &server("fills", &amounts(&format!("{}m", cores * 1000 - 600), "1Mi")))?;
    cluster
        .wait("the other pod to be admitted", || get(cluster, "fills")["status"]["startTime"].is_string())?;
    let deferred_size = amounts("700m", "96Mi");
    resize(cluster, &deferred_size)?;
    let deferred = || {
        let pod = get(cluster, "grows");
        let all = pod["status"]["conditions"].as_array().cloned().unwrap_or_default();
        all.iter().any(|c| c["type"] == "PodResizePending" && c["reason"] == "Deferred")
            && container(&pod)["resources"] == bigger
    };
    cluster.wait("the resize to be deferred", deferred)?;
    cluster.kill("skep-agent")?;
    cluster.start_agent()?;
    cluster.wait("the agent", || cluster.agent_healthy())?;
    assert!(deferred());
    cluster.api.delete(&format!("{PODS}/fills"))?.success()?;
    cluster.wait("the deferred resize", || is_resized(&deferred_size))?;

    // The next agent applies a resize that was requested while none ran.
    cluster.kill("skep-agent")?;
    let smaller = amounts("150m", "80Mi");
    resize(cluster, &smaller)?;
    cluster.start_agent()?;
    cluster.wait("the smaller size", || is_resized(&smaller))?;
    assert_eq!(cgroup_memory(&uid), (80 << 20).to_string());
    let after = get(cluster, "grows");
    assert_eq!(container(&after)["containerID"], container(&before)["containerID"]);
    assert_eq!(container(&after)["restartCount"], 0);
    let events = cluster.api.list("/api/v1/namespaces/default/events")?;
    for reason in ["ResizeStarted", "ResizeCompleted"] {
        assert!(events.iter().any(|e| e["reason"] == reason), "no {reason}");
    }
    Ok(())
}

fn resources_of_whole_pods_are_resized(cluster: &TestCluster) -> Result<()> {
    let mut pod = server("shares", &json!({}));
    pod["spec"]["resources"] = amounts("100m", "64Mi");
    cluster.create(PODS, &pod)?;
    let before = cluster.wait_pod_ready("shares")?;
    let uid = before["metadata"]["uid"].as_str().context("a uid")?.to_owned();
    let has = |resources: &Value| {
        let status = &get(cluster, "shares")["status"];
        status["resources"] == *resources && status["allocatedResources"] == resources["requests"]
    };
    cluster.wait("the first size", || has(&amounts("100m", "64Mi")))?;
    let patch = json!({"spec": {"resources": amounts("150m", "96Mi")}}).to_string();
    cluster.kubectl(&["patch", "pod", "shares", "--subresource", "resize", "--patch", &patch])?;
    cluster.wait("the larger size", || has(&amounts("150m", "96Mi")))?;
    assert_eq!(cgroup_memory(&uid), (96 << 20).to_string());
    assert_eq!(container(&get(cluster, "shares"))["restartCount"], 0);
    Ok(())
}

fn variables_are_read_from_files(cluster: &TestCluster) -> Result<()> {
    let mut pod = objects::pod("reads", &["sleep"], "Always");
    pod["spec"]["volumes"] = json!([{"name": "shared", "emptyDir": {}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "shared", "mountPath": "/shared"}]);
    let mut reader = pod["spec"]["containers"][0].clone();
    reader["name"] = json!("reader");
    let file = json!({"volumeName": "shared", "path": "env", "key": "COLOR"});
    reader["env"] = json!([{"name": "PAINT", "valueFrom": {"fileKeyRef": file}}]);
    pod["spec"]["containers"].as_array_mut().context("containers")?.push(reader);
    cluster.create(PODS, &pod)?;
    cluster.wait("the reader to miss its file", || {
        let all =
            get(cluster, "reads")["status"]["containerStatuses"].as_array().cloned().unwrap_or_default();
        let waiting = all.iter().map(|one| &one["state"]["waiting"]);
        let mut messages = waiting.filter_map(|waiting| waiting["message"].as_str());
        messages.any(|message| message.contains("has no value for COLOR"))
    })?;
    let shell = |container: &str, line: &str| {
        let arguments = ["exec", "-i", "reads", "-c", container, "--", "/skep-demo", "shell"];
        cluster.kubectl_input(&arguments, &format!("{line}\nexit\n"))
    };
    shell("demo", "write /shared/env COLOR='dark red'")?;
    cluster.wait_pod_ready("reads")?;
    let output = shell("reader", "env")?;
    assert!(output.contains("PAINT=dark red"), "{output}");
    Ok(())
}

/// Ends a pod by `activeDeadlineSeconds`, which it gets when it is ready, however long its start took. Returns it with its final status.
fn exceed_deadline(cluster: &TestCluster, name: &str) -> Result<Value> {
    cluster.wait_pod_ready(name)?;
    let deadline = json!({"spec": {"activeDeadlineSeconds": 1}});
    cluster.api.merge(&format!("{PODS}/{name}"), &deadline)?.success()?;
    cluster.wait(&format!("the end of {name}"), || get(cluster, name)["status"]["phase"] == "Failed")?;
    Ok(get(cluster, name))
}

fn containers_end_by_the_signal_in_their_spec(cluster: &TestCluster) -> Result<()> {
    // The program exits with 0 after SIGTERM.
    let mut pod = objects::pod("killed", &["sleep"], "Never");
    pod["spec"]["os"] = json!({"name": "linux"});
    pod["spec"]["terminationGracePeriodSeconds"] = json!(60);
    pod["spec"]["containers"][0]["lifecycle"] = json!({"stopSignal": "SIGKILL"});
    cluster.create(PODS, &pod)?;
    let pod = exceed_deadline(cluster, "killed")?;
    assert_eq!(container(&pod)["state"]["terminated"]["exitCode"], 137, "{pod:#}");
    assert_eq!(container(&pod)["stopSignal"], "SIGKILL");
    Ok(())
}

fn liveness_is_not_probed_while_a_pod_ends(cluster: &TestCluster) -> Result<()> {
    let mut pod = objects::pod("ending", &["serve", "--port", "8080"], "Never");
    pod["spec"]["os"] = json!({"name": "linux"});
    pod["spec"]["terminationGracePeriodSeconds"] = json!(4);
    let demo = &mut pod["spec"]["containers"][0];
    demo["readinessProbe"] = json!({"tcpSocket": {"port": 8080}, "periodSeconds": 1});
    demo["livenessProbe"] = json!({"httpGet": {"path": "/readyz", "port": 8080}, "periodSeconds": 1});
    // The probe would fail from here on. The program ignores the signal, so it runs until the grace period is over.
    let command = ["/skep-demo", "get", "127.0.0.1:8080", "/ready/off"];
    demo["lifecycle"] = json!({"preStop": {"exec": {"command": command}}, "stopSignal": "SIGUSR1"});
    cluster.create(PODS, &pod)?;
    let pod = exceed_deadline(cluster, "ending")?;
    assert_eq!(container(&pod)["state"]["terminated"]["exitCode"], 137, "{pod:#}");
    let events = cluster.api.list("/api/v1/namespaces/default/events")?;
    let is_failure = |event: &&Value| {
        let message = event["message"].as_str().unwrap_or_default();
        event["involvedObject"]["name"] == "ending" && message.contains("statuscode: 503")
    };
    assert_eq!(events.iter().find(is_failure), None);
    Ok(())
}

fn a_rule_restarts_all_containers(cluster: &TestCluster) -> Result<()> {
    let mut pod = objects::pod("again", &["sleep"], "Never");
    let mut init = objects::pod("", &["exit", "0"], "Never")["spec"]["containers"][0].clone();
    init["name"] = json!("init");
    pod["spec"]["initContainers"] = json!([init]);
    // Nothing listens there, so it ends with the code 1.
    let arguments = ["load", "127.0.0.1:1", "--requests", "1", "--stay-ms", "3000"];
    let mut fails = objects::pod("", &arguments, "Never")["spec"]["containers"][0].clone();
    fails["name"] = json!("fails");
    fails["restartPolicy"] = json!("Never");
    fails["restartPolicyRules"] =
        json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [1]}}]);
    pod["spec"]["containers"].as_array_mut().context("containers")?.push(fails);
    cluster.create(PODS, &pod)?;
    let mut address = Value::Null;
    cluster.wait("an address", || {
        address = get(cluster, "again")["status"]["podIP"].clone();
        address.is_string()
    })?;
    cluster.wait("all containers to be restarted", || {
        let status = &get(cluster, "again")["status"];
        let lists = [&status["initContainerStatuses"], &status["containerStatuses"]];
        let all: Vec<&Value> = lists.iter().flat_map(|list| list.as_array().into_iter().flatten()).collect();
        all.len() == 3 && all.iter().all(|one| one["restartCount"].as_u64() >= Some(1))
    })?;
    assert_eq!(get(cluster, "again")["status"]["podIP"], address, "the pod keeps its network");
    cluster.api.delete(&format!("{PODS}/again"))?.success()?;
    Ok(())
}

fn pre_stop_hook_runs_after_a_failed_post_start_hook(cluster: &TestCluster) -> Result<()> {
    let mut pod = objects::pod("hooked", &["sleep"], "Always");
    let fails = json!({"exec": {"command": ["/skep-demo", "exit", "1"]}});
    pod["spec"]["containers"][0]["lifecycle"] = json!({"postStart": fails, "preStop": fails});
    cluster.create(PODS, &pod)?;
    for reason in ["FailedPostStartHook", "FailedPreStopHook"] {
        cluster.wait(reason, || {
            let events = cluster.api.list("/api/v1/namespaces/default/events").unwrap_or_default();
            events.iter().any(|e| e["reason"] == reason && e["involvedObject"]["name"] == "hooked")
        })?;
    }
    cluster.wait("the end of the container", || {
        container(&get(cluster, "hooked"))["lastState"]["terminated"].is_object()
    })?;
    cluster.kubectl(&["logs", "--previous", "hooked"])?;
    cluster.api.delete(&format!("{PODS}/hooked"))?.success()?;
    Ok(())
}
