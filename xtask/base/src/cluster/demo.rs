//! The demo: three replicas of a small HTTP server behind a ClusterIP Service, with requests from a pod and from the node.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use skep_images::load::Outcome;

use super::config::Config;
use super::containerd::DEMO_IMAGE;
use super::program::on_node;
use super::traffic;
use crate::api::{Api, condition};
use crate::layout::Layout;
use crate::proc::until;
use crate::run::{command, describe};
use crate::ui::{Step, Table};

const NAMESPACE: &str = "demo";
const REPLICAS: usize = 3;
const REQUESTS: u64 = 300;
/// Time limit for the start of pods.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Results of the demo.
#[derive(Debug)]
pub struct DemoReport {
    /// The Service's address and port.
    pub service: String,
    /// Requests from the client pod.
    pub from_pod: Outcome,
    /// Requests from the node.
    pub from_host: Outcome,
    /// Traffic by pod, counted by the eBPF programs.
    pub traffic: BTreeMap<String, traffic::Pod>,
}

/// Creates the demo's objects and sends requests to its Service from a pod and from the node.
///
/// # Errors
/// When pods do not start or a request fails.
pub fn demo(config: &Config, layout: &Layout, api: &Api) -> Result<DemoReport> {
    let step = Step::begin(format!(
        "creating the demo: a Deployment with {REPLICAS} replicas and a ClusterIP Service"
    ));
    api.apply(
        "/api/v1/namespaces",
        &json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}),
    )?;
    api.apply(&format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments"), &deployment())?;
    let service = api.apply(&format!("/api/v1/namespaces/{NAMESPACE}/services"), &service())?;
    let address = service["spec"]["clusterIP"].as_str().context("the Service has no clusterIP")?.to_owned();
    let service = format!("{address}:80");
    wait_replicas(api, &step)?;
    step.done(&format!("Service at {service}"));

    let step = Step::begin(format!("sending {REQUESTS} requests to the Service from a pod"));
    let from_pod = send_from_pod(api, &service)?;
    step.done(&format!("{} answered", from_pod.responses()));

    let step = Step::begin(format!("sending {REQUESTS} requests to the Service from the host"));
    let from_host = send_from_host(config, layout, &service)?;
    step.done(&format!("{} answered", from_host.responses()));
    for (client, outcome) in [("the client pod", &from_pod), ("the host", &from_host)] {
        ensure!(
            outcome.failed == 0 && outcome.responses() == REQUESTS,
            "{} of {REQUESTS} requests from {client} failed: {:?}",
            REQUESTS - outcome.responses(),
            outcome.errors,
        );
    }
    Ok(DemoReport { service, from_pod, from_host, traffic: traffic::pods(config, NAMESPACE)? })
}

impl DemoReport {
    /// The results as a table.
    #[must_use]
    pub fn render(&self) -> String {
        let mut table = Table::new(&[
            "POD",
            "FROM POD",
            "FROM HOST",
            "IN BYTES",
            "IN PACKETS",
            "OUT BYTES",
            "OUT PACKETS",
        ]);
        let mut names: Vec<&String> = self.traffic.keys().collect();
        names.extend(self.from_pod.answered.keys().chain(self.from_host.answered.keys()));
        names.sort();
        names.dedup();
        for name in names {
            let count = |outcome: &Outcome| outcome.answered.get(name).copied().unwrap_or(0);
            let traffic = self.traffic.get(name).copied().unwrap_or_default();
            let numbers = [
                count(&self.from_pod),
                count(&self.from_host),
                traffic.in_bytes,
                traffic.in_packets,
                traffic.out_bytes,
                traffic.out_packets,
            ];
            table.row([name.clone()].into_iter().chain(numbers.map(|number| number.to_string())));
        }
        let total = [self.from_pod.responses(), self.from_host.responses()].map(|number| number.to_string());
        table.row(
            ["requests answered / sent".to_owned()]
                .into_iter()
                .chain(total.map(|all| format!("{all}/{REQUESTS}"))),
        );
        format!(
            "Requests to http://{} by the pod that answered them, and traffic of each pod as counted by the eBPF programs:\n\n{}",
            self.service,
            table.render()
        )
    }
}

fn labels() -> Value {
    json!({"app": "demo"})
}

fn pod_name() -> Value {
    json!([{"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}])
}

fn deployment() -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "demo", "namespace": NAMESPACE, "labels": labels()},
        "spec": {
            "replicas": REPLICAS,
            "selector": {"matchLabels": labels()},
            "template": {
                "metadata": {"labels": labels()},
                "spec": {
                    "terminationGracePeriodSeconds": 5,
                    "containers": [{
                        "name": "demo", "image": DEMO_IMAGE, "imagePullPolicy": "IfNotPresent",
                        "args": ["serve", "--port", "8080"],
                        "ports": [{"name": "http", "containerPort": 8080}],
                        "env": pod_name(),
                        "readinessProbe": {"httpGet": {"path": "/readyz", "port": 8080}, "periodSeconds": 1},
                    }],
                },
            },
        },
    })
}

fn service() -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "demo", "namespace": NAMESPACE},
        "spec": {"selector": labels(), "ports": [{"name": "http", "port": 80, "targetPort": 8080}]},
    })
}

fn wait_replicas(api: &Api, step: &Step) -> Result<()> {
    let deployment = format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments/demo");
    let slices = format!("/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices");
    let mut progress = String::new();
    let ready = until(TIMEOUT, || {
        let available = api.get(&deployment).and_then(|response| response.success());
        let available = available.map(|object| object["status"]["availableReplicas"].as_u64().unwrap_or(0));
        let endpoints = api.list(&slices).map(|slices| slices.iter().map(ready_endpoints).sum::<usize>());
        progress = format!(
            "{} available, {} ready endpoints",
            available.as_ref().unwrap_or(&0),
            endpoints.as_ref().unwrap_or(&0)
        );
        step.note(&progress);
        available.is_ok_and(|count| count == REPLICAS as u64)
            && endpoints.is_ok_and(|count| count == REPLICAS)
    });
    if !ready {
        bail!(
            "the demo's pods were not ready within {} s ({progress}): see `kubectl -n {NAMESPACE} describe pods`",
            TIMEOUT.as_secs()
        );
    }
    Ok(())
}

fn ready_endpoints(slice: &Value) -> usize {
    slice["endpoints"]
        .as_array()
        .map_or(0, |all| all.iter().filter(|e| e["conditions"]["ready"] != false).count())
}

fn send_from_pod(api: &Api, service: &str) -> Result<Outcome> {
    let pods = format!("/api/v1/namespaces/{NAMESPACE}/pods");
    let path = format!("{pods}/demo-client");
    api.delete(&format!("{path}?gracePeriodSeconds=0"))?;
    if !until(TIMEOUT, || api.get(&path).is_ok_and(|response| response.status == 404)) {
        bail!(
            "the client pod of an earlier demo was not removed within {} s: see `kubectl -n {NAMESPACE} describe pod demo-client`",
            TIMEOUT.as_secs()
        );
    }
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "demo-client", "namespace": NAMESPACE},
        "spec": {
            "restartPolicy": "Never",
            "containers": [{
                "name": "client", "image": DEMO_IMAGE, "imagePullPolicy": "IfNotPresent",
                // It keeps running for a while, so that its own traffic is in the table, too.
                "args": ["load", service, "--requests", REQUESTS.to_string(), "--stay-ms", "60000"],
            }],
        },
    });
    api.create(&pods, &pod)?.success()?;
    let mut outcome = None;
    let done = until(TIMEOUT, || {
        let log = api.get(&format!("{path}/log")).ok().filter(|response| response.status == 200);
        outcome = log.and_then(|log| serde_json::from_slice::<Outcome>(&log.body).ok());
        outcome.is_some()
    });
    match outcome {
        Some(outcome) if done => Ok(outcome),
        _ => {
            let pod = api.get(&path)?.success()?;
            let phase = &pod["status"]["phase"];
            bail!(
                "the client pod had no result within {} s (phase {phase}, Ready {:?}): see `kubectl -n {NAMESPACE} describe pod demo-client`",
                TIMEOUT.as_secs(),
                condition(&pod, "Ready")
            )
        }
    }
}

/// Sends requests from the first node, outside of pods. Services can be reached only from nodes and pods.
fn send_from_host(config: &Config, layout: &Layout, service: &str) -> Result<Outcome> {
    let mut client = command(layout.bin().join("skep-demo"));
    client.args(["load", service, "--requests", &REQUESTS.to_string()]);
    let node = config.nodes.first().context("the cluster has no nodes")?;
    let output = on_node(config, node, &client)
        .output()
        .with_context(|| format!("cannot start {}", describe(&client)))?;
    serde_json::from_slice(&output.stdout)
        .with_context(|| format!("{}: {}", describe(&client), String::from_utf8_lossy(&output.stderr)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_requests_and_traffic_of_each_pod() {
        let outcome = |pairs: &[(&str, u64)]| Outcome {
            answered: pairs.iter().map(|&(name, count)| (name.to_owned(), count)).collect(),
            ..Outcome::default()
        };
        let report = DemoReport {
            service: "10.96.0.9:80".into(),
            from_pod: outcome(&[("demo-a", 100), ("demo-b", 200)]),
            from_host: outcome(&[("demo-b", 300)]),
            traffic: BTreeMap::from([(
                "demo-a".to_owned(),
                traffic::Pod { in_bytes: 7, ..Default::default() },
            )]),
        };
        let text = report.render();
        let row = |name: &str| -> Vec<&str> {
            text.lines().find(|line| line.starts_with(name)).unwrap().split_whitespace().skip(1).collect()
        };
        assert_eq!(row("demo-a"), ["100", "0", "7", "0", "0", "0"]);
        assert_eq!(row("demo-b"), ["200", "300", "0", "0", "0", "0"]);
        assert!(text.contains("300/300"));
    }

    #[test]
    fn endpoint_without_conditions_is_ready() {
        let slice =
            json!({"endpoints": [{"conditions": {"ready": false}}, {"conditions": {"ready": true}}, {}]});
        assert_eq!(ready_endpoints(&slice), 2);
    }
}
