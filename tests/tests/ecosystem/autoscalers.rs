//! The autoscalers and the descheduler, with the manifests of their projects.

use std::fs;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_object::Quantity;
use skep_tests::{TestCluster, objects};
use xtask::api::condition;

use super::against::{Project, with_logs};
use super::node_group::{NodeGroup, provider_id};
use super::{Lab, monitoring};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const MIB: i64 = 1 << 20;

/// An amount of memory in bytes; 0 if there is none.
fn bytes(quantity: &Value) -> i64 {
    quantity.as_str().and_then(|text| text.parse::<Quantity>().ok()).map_or(0, |quantity| quantity.value())
}

impl Lab {
    /// Waits until the pods with a label `app` are Ready, one on each of these nodes; returns them.
    fn wait_placed(&self, app: &str, nodes: &[&str]) -> Result<Vec<Value>> {
        let mut pods = Vec::new();
        self.wait(&format!("Ready pods of {app} on {nodes:?}"), || {
            pods = self.pods_of(app).unwrap_or_default();
            let mut used: Vec<&str> =
                pods.iter().filter_map(|pod| pod["spec"]["nodeName"].as_str()).collect();
            used.sort_unstable();
            used == nodes && pods.iter().all(|pod| condition(pod, "Ready") == Some("True"))
        })?;
        Ok(pods)
    }

    /// Waits for an event with this reason about a pod.
    fn wait_pod_event(&self, pod: &Value, reason: &str) -> Result<()> {
        self.wait_event(pod["metadata"]["name"].as_str().context("a pod without name")?, reason, "")
    }
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn cluster_autoscaler_adds_a_node_for_a_waiting_pod_and_drains_an_idle_one() -> Result<()> {
    let Some(project) = Project::find("cluster-autoscaler")? else { return Ok(()) };
    let identity = |number| format!("--provider-id={}", provider_id(number));
    with_logs(&mut Lab::on(TestCluster::start_nodes_with(1, &[&identity(1)])?)?, |lab| {
        let group = install_cluster_autoscaler(lab, &project)?;
        // The second node lacks the autoscaler's image.
        lab.run("annotate node node-1 cluster-autoscaler.kubernetes.io/scale-down-disabled=true")?;
        let memory = bytes(&lab.read("/api/v1/nodes/node-1")["status"]["allocatable"]["memory"]);
        let deploy = |lab: &Lab, name: &str, percent: i64| {
            let mut deployment = objects::deployment(name, 1);
            deployment["spec"]["template"]["spec"]["containers"][0]["resources"] =
                json!({"requests": {"memory": (memory / 100 * percent).to_string()}});
            lab.create(DEPLOYMENTS, &deployment)
        };
        deploy(lab, "large", 70)?;
        lab.wait_placed("large", &["node-1"])?;
        assert!(group.is(&[1]));

        deploy(lab, "web", 40)?;
        lab.wait("the request for a second machine", || group.is(&[1, 2]))?;
        lab.cluster.add_node(&[&identity(2)])?;
        let pod = lab.wait_placed("web", &["node-2"])?.remove(0);
        lab.wait_pod_event(&pod, "TriggeredScaleUp")?;
        assert!(group.is(&[1, 2]));

        // The pod uses less than half of its node, and now fits on the other one.
        lab.run("delete deployment large")?;
        lab.wait("the request to delete the second machine", || group.is(&[1]))?;
        assert!(lab.api.list("/api/v1/pods?fieldSelector=spec.nodeName%3Dnode-2")?.is_empty());
        lab.delete_machine(2)?;
        lab.wait_pod_event(&pod, "ScaleDown")?;
        lab.wait_placed("web", &["node-1"]).map(drop)
    })
}

/// Installs the chart, with delays of seconds instead of minutes. The provider's socket is in a folder of the node.
fn install_cluster_autoscaler(lab: &Lab, project: &Project) -> Result<NodeGroup> {
    let folder = lab.config.run_dir().join("provider");
    let group = NodeGroup::serve(&folder.join("socket"))?;
    fs::write(folder.join("config"), "{address: 'unix:/provider/socket', grpc_timeout: 1m}")?;
    let values = json!({
        "cloudProvider": "externalgrpc", "autoDiscovery": {"clusterName": "skep"}, "securityContext": {"runAsUser": 0},
        "extraVolumes": [{"name": "provider", "hostPath": {"path": folder}}],
        "extraVolumeMounts": [{"name": "provider", "mountPath": "/provider"}],
        "extraArgs": {
            "cloud-config": "/provider/config", "scan-interval": "2s", "scale-down-delay-after-add": "2s",
            "scale-down-unneeded-time": "10s", "unremovable-node-recheck-timeout": "2s",
        },
    });
    project.install_chart(lab, "/cluster-autoscaler", &values)?;
    Ok(group)
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn vertical_pod_autoscaler_recommends_and_resizes_in_place() -> Result<()> {
    let Some(project) = Project::find("vertical-pod-autoscaler")? else { return Ok(()) };
    with_logs(&mut Lab::start()?, |lab| {
        // It uses more than the 250 MiB that are recommended at least, even without metrics.
        let mut deployment = objects::deployment("cache", 1);
        let mut spec = objects::pod("cache", &["hold", "/data", "--mib", "300"], "Always")["spec"].take();
        spec["volumes"] = json!([{"name": "data", "emptyDir": {"medium": "Memory"}}]);
        spec["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
        spec["containers"][0]["resources"] =
            json!({"requests": {"memory": "200Mi"}, "limits": {"memory": "400Mi"}});
        deployment["spec"]["template"]["spec"] = spec;
        lab.create(DEPLOYMENTS, &deployment)?;
        let before = lab.wait_placed("cache", &["node-1"])?.remove(0);
        let name = before["metadata"]["name"].as_str().context("a pod without name")?;

        // The script runs kubectl, which is a function of the outer shell.
        let script = project.manifests.join("gencerts.sh");
        let made =
            lab.shell(&format!(r#"bash -c 'kubectl() {{ "$0" "$@"; }}; . "{}"' "$0""#, script.display()))?;
        assert_eq!(made.code, Some(0), "{}", made.stdout);
        project.apply(lab, ".", &["/admission-controller", "/recommender", "/updater"])?;
        lab.run("wait --for=condition=Established crd/verticalpodautoscalers.autoscaling.k8s.io")?;
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "cache"});
        lab.apply(&json!({
            "apiVersion": "autoscaling.k8s.io/v1", "kind": "VerticalPodAutoscaler", "metadata": {"name": "cache"},
            "spec": {"targetRef": target, "updatePolicy": {"updateMode": "Off"}},
        }))?;
        lab.run("--namespace=kube-system wait --for=condition=Available deployments --all --timeout=3m")?;
        let path = "/apis/autoscaling.k8s.io/v1/namespaces/default/verticalpodautoscalers/cache";
        lab.wait("a recommendation that covers the usage", || {
            bytes(&lab.read(path)["status"]["recommendation"]["containerRecommendations"][0]["target"]["memory"])
                > 300 * MIB
        })?;

        let policy = json!({"spec": {"updatePolicy": {"updateMode": "InPlaceOrRecreate", "minReplicas": 1}}});
        lab.api.merge(path, &policy)?.success()?;
        let is_raised = |container: &Value| {
            let resources = &container["resources"];
            bytes(&resources["requests"]["memory"]) > 300 * MIB
                && bytes(&resources["limits"]["memory"]) > 600 * MIB
        };
        let container = |pod: &Value| pod["status"]["containerStatuses"][0].clone();
        let now = || container(&lab.read(&format!("/api/v1/namespaces/default/pods/{name}")));
        lab.wait("the larger container", || is_raised(&now()))?;
        assert_eq!(now()["containerID"], container(&before)["containerID"]);
        lab.wait_pod_event(&before, "InPlaceResizedByVPA")?;

        // The webhook changes new pods. As this one is never created, the updater cannot.
        let mut new = json!({"metadata": before["metadata"], "spec": deployment["spec"]["template"]["spec"]});
        new["metadata"]["name"] = "new".into();
        new["metadata"]["resourceVersion"].take();
        let new = lab.create("/api/v1/namespaces/default/pods?dryRun=All", &new)?;
        assert!(is_raised(&new["spec"]["containers"][0]), "{new}");
        Ok(())
    })
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn descheduler_moves_pods_to_an_empty_node() -> Result<()> {
    let Some(project) = Project::find("descheduler")? else { return Ok(()) };
    with_logs(&mut Lab::on(TestCluster::start_nodes(2)?)?, |lab| {
        lab.run("cordon node-2")?;
        lab.serve("web", 4)?;
        lab.wait_placed("web", &["node-1"; 4])?;
        lab.run("uncordon node-2")?;
        // Its first round is the only one within five minutes.
        lab.wait("node-2 without a taint", || {
            lab.read("/api/v1/nodes/node-2")["spec"]["taints"][0].is_null()
        })?;
        project.apply(lab, "deployment", &["/bin/descheduler"])?;
        lab.wait_placed("web", &["node-1", "node-1", "node-2", "node-2"])?;
        lab.shows("get events --output=jsonpath={..reason}", "RemoveDuplicates")
    })
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn prometheus_adapter_scales_deployments_by_custom_and_external_metrics() -> Result<()> {
    let Some(project) = Project::find("prometheus-adapter")? else { return Ok(()) };
    with_logs(&mut Lab::start()?, |lab| {
        lab.scale_every_second()?;
        let service = lab.serve("web", 1)?;
        lab.serve("worker", 1)?;
        monitoring::start_prometheus(lab, json!({}))?;
        let overrides = json!({"namespace": {"resource": "namespace"}, "pod": {"resource": "pod"}});
        let rule = |name: &str, query: &str| {
            json!([{
                "seriesQuery": "container_network_receive_packets_total{pod!=''}", "resources": {"overrides": overrides},
                "name": {"as": name}, "metricsQuery": query,
            }])
        };
        let rules = json!({
            "custom": rule("packets", "sum(rate(<<.Series>>{<<.LabelMatchers>>}[30s])) by (<<.GroupBy>>)"),
            "external": rule("web_packets", "sum(rate(<<.Series>>{<<.LabelMatchers>>,pod=~'web-.*'}[30s]))"),
        });
        let values = json!({"prometheus": {"port": 80}, "metricsRelistInterval": "10s", "rules": rules});
        project.install_chart(lab, "/adapter", &values)?;
        lab.run("--namespace=kube-system wait --for=condition=Available deployments --all --timeout=3m")?;

        // Readiness probes alone are about 6 packets a second.
        let source = |name: &str| json!({"metric": {"name": name}, "target": {"type": "AverageValue", "averageValue": "50"}});
        let metrics = [
            ("web", json!({"type": "Pods", "pods": source("packets")})),
            ("worker", json!({"type": "External", "external": source("web_packets")})),
        ];
        for (name, metric) in &metrics {
            let spec = json!({
                "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": name}, "maxReplicas": 2,
                "metrics": [metric], "behavior": {"scaleDown": {"stabilizationWindowSeconds": 1}},
            });
            lab.create(
                "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers",
                &json!({"metadata": {"name": name}, "spec": spec}),
            )?;
            lab.shows(&format!("describe hpa {name}"), "ValidMetricFound")?;
        }
        let scaled = |replicas: &str| {
            lab.shows("get deployments --output=jsonpath={.items[*].spec.replicas}", replicas)
        };
        scaled("1 1")?;
        lab.start_load("load", &[&service, "--requests", "1000000000", "--rate", "100"])?;
        scaled("2 2")?;
        lab.end_pod("load")?;
        scaled("1 1")
    })
}
