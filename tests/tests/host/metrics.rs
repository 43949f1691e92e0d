//! Resource usage without an add-on: `kubectl top`, and a HorizontalPodAutoscaler that reacts to it.

use anyhow::{Context, Result};
use serde_json::json;
use skep_tests::{TestCluster, objects};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// Starts a Deployment of demo servers that request so little processor time that a moderate load takes several times as much, and
/// a server without load a fraction. Returns the address of its Service.
fn serve(cluster: &TestCluster) -> Result<String> {
    let mut deployment = objects::deployment("web", 1);
    deployment["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "5m"}});
    cluster.create(DEPLOYMENTS, &deployment)?;
    let service = cluster.create("/api/v1/namespaces/default/services", &objects::service("web"))?;
    cluster.wait_endpoints("web", 1)?;
    let address = service["spec"]["clusterIP"].as_str().context("a Service without clusterIP")?;
    Ok(format!("{address}:80"))
}

mod slow {
    use super::*;

    #[test]
    fn usage_is_shown_and_scales_a_deployment_up_and_down() -> Result<()> {
        let cluster = TestCluster::start()?;
        cluster.scale_every_second()?;
        let service = serve(&cluster)?;

        let nodes = cluster.kubectl(&["top", "node"])?;
        let node = nodes.lines().find(|line| line.starts_with("node-1 ")).with_context(|| nodes.clone())?;
        assert!(!node.contains("unknown") && node.contains('%'), "{nodes}");
        let pods = cluster.kubectl(&["top", "pod", "--containers", "--selector", "app=web"])?;
        let row: Vec<&str> = pods.lines().nth(1).context("no pod")?.split_whitespace().collect();
        assert!(row[0].starts_with("web-") && row[1] == "demo", "{pods}");
        assert!(row[2].ends_with('m') && row[3].ends_with("Mi"), "{pods}");
        let table = cluster.kubectl(&["get", "pods.metrics.k8s.io"])?;
        assert!(table.starts_with("NAME ") && table.contains("WINDOW") && table.contains("web-"), "{table}");

        // Without a limit of the rate, client and server would use all CPU time of a small machine.
        let endless = ["--keep", "--requests", "1000000000", "--concurrency", "1", "--rate", "4000"];
        cluster.start_load("load", &[&[service.as_str()], &endless[..]].concat())?;
        let autoscaler = json!({
            "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"},
            "spec": {
                "minReplicas": 1, "maxReplicas": 2,
                "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
                "behavior": {"scaleDown": {"stabilizationWindowSeconds": 1}},
            },
        });
        let all = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
        cluster.create(all, &autoscaler)?;
        let replicas = || cluster.read(&format!("{DEPLOYMENTS}/web"))["spec"]["replicas"].clone();
        cluster.wait("the busy Deployment to be scaled up", || replicas() == 2)?;
        cluster.wait("the usage in the autoscaler's status", || {
            let autoscaler = cluster.read(&format!("{all}/web"));
            let metric = &autoscaler["status"]["currentMetrics"][0]["resource"];
            metric["current"]["averageUtilization"].as_i64() > Some(80)
        })?;

        cluster.api.delete("/api/v1/namespaces/default/pods/load")?.success()?;
        cluster.wait("the idle Deployment to be scaled down", || replicas() == 1)?;
        cluster.wait_endpoints("web", 1)?;

        let viewer = ["create", "rolebinding", "viewer", "--clusterrole=view", "--user=viewer"];
        cluster.kubectl(&viewer)?;
        let can_i = ["auth", "can-i", "list", "pods.metrics.k8s.io", "--as=viewer", "-q"];
        cluster.wait("the permission to read usage", || {
            cluster.kubectl_with(&can_i, "").is_ok_and(|response| response.code == Some(0))
        })
    }
}
