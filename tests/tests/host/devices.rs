//! Devices of a plugin, devices by ResourceClaims, and processors and memory that a container has for itself.

use std::fs;
use std::path::Path;
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_pods_devices::core::pod_resources::{ListPodResourcesRequest, PodResources};
use skep_pods_plugins::grpc;
use skep_testing::skip;
use skep_tests::drivers::DriverProcess;
use skep_tests::{TestCluster, objects};
use xtask::api::elements;

const PODS: &str = "/api/v1/namespaces/default/pods";
const GPU: &str = "example.com/gpu";
const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
/// The driver whose device pods claim.
const DRIVER: &str = "dra.example.com";

/// The process of a plugin, which ends with the test.
struct Plugin(Child);

impl Plugin {
    fn start(sockets: &Path) -> Result<Self> {
        Ok(Self(xtask::run::command(env!("CARGO_BIN_EXE_device-plugin")).arg(sockets).spawn()?))
    }
}

impl Drop for Plugin {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits for a call of the driver since its start.
fn wait_called(cluster: &TestCluster, driver: &DriverProcess, call: &str, times: usize) -> Result<()> {
    cluster.wait(&format!("the driver's call {call:?}"), || {
        driver.calls().iter().filter(|one| *one == call).count() == times
    })
}

/// Publishes the device of the driver.
fn publish_device(cluster: &TestCluster) -> Result<()> {
    let of = |kind: &str, name: &str, spec: Value| json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    let selector = json!({"cel": {"expression": format!("device.driver == '{DRIVER}'")}});
    let class = of("DeviceClass", "one", json!({"selectors": [selector]}));
    cluster.create("/apis/resource.k8s.io/v1/deviceclasses", &class)?;
    let request = json!({"name": "one", "exactly": {"deviceClassName": "one"}});
    let template = of("ResourceClaimTemplate", "one", json!({"spec": {"devices": {"requests": [request]}}}));
    cluster.create("/apis/resource.k8s.io/v1/namespaces/default/resourceclaimtemplates", &template)?;
    let slice = json!({"driver": DRIVER, "nodeName": cluster.node(1)?.name, "devices": [{"name": "one"}],
        "pool": {"name": "all", "generation": 1, "resourceSliceCount": 1}});
    cluster.create("/apis/resource.k8s.io/v1/resourceslices", &of("ResourceSlice", "all", slice)).map(drop)
}

/// Starts a pod that claims the device; returns the name of its claim.
fn start_claiming(cluster: &TestCluster, driver: &DriverProcess, name: &str) -> Result<String> {
    let mut pod = objects::pod(name, &["sleep"], "Always");
    pod["spec"]["resourceClaims"] = json!([{"name": "device", "resourceClaimTemplateName": "one"}]);
    pod["spec"]["containers"][0]["resources"] = json!({"claims": [{"name": "device"}]});
    cluster.create(PODS, &pod)?;
    let pod = cluster.wait_pod_ready(name)?;
    let claim = pod["status"]["resourceClaimStatuses"][0]["resourceClaimName"].as_str();
    let claim = claim.with_context(|| format!("{pod:#}"))?.to_owned();
    wait_called(cluster, driver, &format!("prepare {claim}"), 1)?;
    let allocated = &cluster.read(&format!("{CLAIMS}/{claim}"))["status"]["allocation"]["devices"]["results"];
    assert_eq!(allocated[0]["device"], "one", "{allocated:#}");
    Ok(claim)
}

/// A pod on the node with one device.
fn pod(cluster: &TestCluster, name: &str) -> Result<Value> {
    let mut pod = objects::pod(name, &["sleep"], "Always");
    pod["spec"]["nodeName"] = json!(cluster.node(1)?.name);
    pod["spec"]["containers"][0]["resources"] = json!({"limits": {"memory": "64Mi", GPU: "1"}});
    Ok(pod)
}

/// Waits until the node has so many devices, and so many healthy ones.
fn wait_devices(cluster: &TestCluster, devices: &str, healthy: &str) -> Result<()> {
    let path = format!("/api/v1/nodes/{}", cluster.node(1)?.name);
    cluster.wait(&format!("{devices} devices, {healthy} of them healthy"), || {
        let status = &cluster.read(&path)["status"];
        status["capacity"][GPU] == *devices && status["allocatable"][GPU] == *healthy
    })
}

/// Runs commands of the demo program's shell in a pod; returns its output.
fn run(cluster: &TestCluster, pod: &str, lines: &str) -> Result<String> {
    cluster.kubectl_input(&["exec", "-i", pod, "--", "/skep-demo", "shell"], &format!("{lines}\nexit\n"))
}

/// The name of a pod's device, as the plugin has told the container.
fn device(cluster: &TestCluster, pod: &str) -> Result<String> {
    let output = run(cluster, pod, "env\ncat /dev/gpu")?;
    assert!(!output.contains("cat: "), "{output}");
    let value =
        output.lines().find_map(|line| line.strip_prefix("demo$ ").unwrap_or(line).strip_prefix("GPUS="));
    Ok(value.with_context(|| output.clone())?.to_owned())
}

/// The pods with devices in the pod resources API, and how much memory of certain NUMA nodes they have.
fn pods_with_devices(socket: &Path) -> Result<Vec<(String, u64)>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listed = runtime.block_on(grpc::call(socket, ListPodResourcesRequest {}, Duration::from_secs(20)))?;
    let has_devices =
        |pod: &PodResources| pod.containers.iter().any(|container| !container.devices.is_empty());
    let memory = |pod: &PodResources| {
        pod.containers.iter().flat_map(|container| &container.memory).map(|memory| memory.size).sum::<u64>()
    };
    let pods = listed.pod_resources.into_iter().filter(has_devices);
    Ok(pods.map(|pod| (pod.name.clone(), memory(&pod))).collect())
}

/// Waits until the status of a pod shows one device with this health.
fn wait_health(cluster: &TestCluster, pod: &str, resource: &str, health: &str) -> Result<()> {
    let path = format!("{PODS}/{pod}");
    cluster.wait(&format!("{pod} to have a device of {resource}: {health}"), || {
        let status = &cluster.read(&path)["status"]["containerStatuses"][0]["allocatedResourcesStatus"][0];
        let devices = elements(&status["resources"]);
        status["name"] == *resource && matches!(devices, [one] if one["health"] == *health)
    })
}

/// The processors that a new process in a pod may use.
fn processors(cluster: &TestCluster, pod: &str) -> Result<String> {
    let output = run(cluster, pod, "cat /proc/self/status")?;
    let list = output.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    Ok(list.with_context(|| output.clone())?.trim().to_owned())
}

mod slow {
    use super::*;

    #[test]
    fn devices_and_processors_belong_to_one_pod_at_a_time() -> Result<()> {
        // Pods share the first processor, so a machine with a single one has none for a container alone.
        let has_spare = !skip::unless(std::thread::available_parallelism()?.get() > 1, "two processors");
        let policies = [
            "--cpu-manager-policy=static",
            "--reserved-cpus=0",
            "--memory-manager-policy=Static",
            "--reserved-memory=0:memory=64Mi",
        ];
        let flags: &[&str] = if has_spare { &policies } else { &[] };
        let cluster = TestCluster::start_with(flags)?;
        let data = cluster.config.agent_data(cluster.node(1)?);
        let sockets = data.join("device-plugins");
        let plugin = Plugin::start(&sockets)?;
        cluster.create(PODS, &objects::pod("shares", &["sleep"], "Always"))?;
        cluster.wait_pod_ready("shares")?;
        let all = processors(&cluster, "shares")?;
        wait_devices(&cluster, "2", "2")?;
        let mut first = pod(&cluster, "first")?;
        first["spec"]["containers"][0]["resources"]["limits"]["cpu"] = json!("1");
        cluster.create(PODS, &first)?;
        let first = cluster.wait_pod_ready("first")?;
        let own = device(&cluster, "first")?;
        let memory = if has_spare { 64 << 20 } else { 0 };
        assert_eq!(
            pods_with_devices(&data.join("pod-resources/kubelet.sock"))?,
            [("first".to_owned(), memory)]
        );

        wait_health(&cluster, "first", GPU, "Healthy")?;

        // The other device fails, so the next pod gets none.
        let broken = sockets.join(if own == "a" { "b.broken" } else { "a.broken" });
        fs::write(&broken, "")?;
        wait_devices(&cluster, "2", "1")?;
        cluster.create(PODS, &pod(&cluster, "refused")?)?;
        let path = format!("{PODS}/refused");
        cluster.wait("the pod to be rejected", || cluster.read(&path)["status"]["phase"] == "Failed")?;
        let status = &cluster.read(&path)["status"];
        assert_eq!(status["reason"], "UnexpectedAdmissionError", "{status:#}");
        let message = status["message"].as_str().unwrap_or_default();
        assert!(message.contains("unavailable for example.com/gpu. Requested: 1, Available: 0"), "{message}");

        if has_spare {
            let processor: u32 = processors(&cluster, "first")?.parse().context("one processor")?;
            assert_ne!(processor, 0, "it is reserved");
            cluster.wait("the other pod to leave the processor", || {
                processors(&cluster, "shares").is_ok_and(|now| now != all && now.starts_with('0'))
            })?;
        }

        let driver = DriverProcess::start(&cluster, env!("CARGO_BIN_EXE_dra-driver"), DRIVER)?;
        wait_called(&cluster, &driver, "registered true", 1)?;
        publish_device(&cluster)?;
        let claim = start_claiming(&cluster, &driver, "claims")?;
        wait_health(&cluster, "claims", "claim:device", "Unknown")?;

        // The next agent knows who has which device, and the plugin registers again.
        cluster.kill("skep-agent")?;
        cluster.start_agent()?;
        cluster.wait("the agent", || cluster.agent_healthy())?;
        fs::remove_file(&broken)?;
        wait_devices(&cluster, "2", "2")?;
        cluster.create(PODS, &pod(&cluster, "second")?)?;
        cluster.wait_pod_ready("second")?;
        assert_ne!(device(&cluster, "second")?, own);
        let after = cluster.wait_pod_ready("first")?;
        let container = |pod: &Value| pod["status"]["containerStatuses"][0]["containerID"].clone();
        assert_eq!(container(&after), container(&first), "it was restarted");
        wait_called(&cluster, &driver, "registered true", 2)?;
        cluster.kubectl(&["delete", "pod", "claims"])?;
        wait_called(&cluster, &driver, &format!("unprepare {claim}"), 1)?;
        start_claiming(&cluster, &driver, "next")?;
        drop(driver);
        // It would create its directory again.
        drop(plugin);
        assert_eq!(cluster.stop(), Vec::<String>::new());
        Ok(())
    }
}
