//! Incidents without failing requests, which real controllers report in their objects.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_images::report::{self, Step};
use skep_tests::{TestCluster, objects};

/// Waits until the answer about a target has this verdict, and these words.
fn answers(cluster: &TestCluster, target: &str, verdict: &str, words: &str) -> Result<()> {
    let mut last = Value::Null;
    let waited = cluster.wait(&format!("the answer about {target}"), || {
        let output = cluster.shell(&format!("kubectl skep why {target} --output json 2>/dev/null"));
        last = output.ok().and_then(|output| output.stdout.parse().ok()).unwrap_or_default();
        last["verdict"] == verdict && last.to_string().contains(words)
    });
    waited.with_context(|| format!("expected {verdict} with {words:?}: {last:#}"))
}

fn run(cluster: &TestCluster, line: &str) -> Result<()> {
    cluster.kubectl(&Vec::from_iter(line.split(' '))).map(drop)
}

/// The spec of a pod that takes its steps from a ConfigMap.
fn configured(name: &str, restart: &str) -> Value {
    let mut pod = objects::pod(name, &["report"], restart);
    pod["spec"]["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": name}}]);
    pod["spec"].take()
}

fn configure(cluster: &TestCluster, name: &str, step: Step) -> Result<()> {
    let data = json!({report::VARIABLE: json!([step]).to_string()});
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
    cluster.kubectl_input(&["apply", "--filename=-"], &object.to_string()).map(drop)
}

mod slow {
    use super::*;

    #[test]
    fn why_names_jobs_changes_quotas_and_budgets() -> Result<()> {
        let cluster = &TestCluster::start_nodes(1)?;
        for (name, code) in [("good", 0), ("bad", 3)] {
            configure(cluster, name, Step::Exit(code))?;
            let spec = json!({"backoffLimit": 0, "template": {"spec": configured(name, "Never")}});
            cluster.create(
                "/apis/batch/v1/namespaces/default/jobs",
                &json!({"metadata": {"name": name}, "spec": spec}),
            )?;
        }
        configure(cluster, "web", Step::Await("/never".into()))?;
        let mut web = objects::deployment("web", 1);
        web["spec"]["template"]["spec"] = configured("web", "Always");
        // A pod that crashes is never ready, so the old one stays.
        let probe = json!({"exec": {"command": ["/skep-demo", "exit"]}, "initialDelaySeconds": 2, "periodSeconds": 1, "timeoutSeconds": 30});
        web["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] = probe;
        cluster.create("/apis/apps/v1/namespaces/default/deployments", &web)?;
        answers(cluster, "job/good", "healthy", "Job default/good completed")?;
        answers(cluster, "job/bad", "cause", "BackoffLimitExceeded")?;
        answers(cluster, "job/bad", "cause", "exited with code 3")?;
        answers(cluster, "node/node-1", "healthy", "Ready: 1 of 1 pod")?;

        let pod = cluster.kubectl(&[
            "get",
            "pods",
            "--selector=app=web",
            "--output=jsonpath={.items[0].metadata.name}",
        ])?;
        let token = cluster.kubectl(&[
            "create",
            "token",
            "default",
            "--bound-object-kind=Pod",
            "--bound-object-name",
            &pod,
        ])?;
        let server = cluster.kubectl(&[
            "config",
            "view",
            "--minify",
            "--output=jsonpath={.clusters[0].cluster.server}",
        ])?;
        let refused = format!(
            "--kubeconfig=/dev/null --insecure-skip-tls-verify --server={server} --token={} get secrets",
            token.trim()
        );
        assert!(format!("{:#}", run(cluster, &refused).unwrap_err()).contains("forbidden"));
        answers(cluster, "deployment/web", "unknown", "The API server refused a request of pod")?;

        run(cluster, "create poddisruptionbudget keep --selector=app=web --min-available=1")?;
        run(cluster, "cordon node-1")?;
        answers(cluster, "node/node-1", "cause", "PodDisruptionBudget default/keep allows no eviction")?;
        run(cluster, "uncordon node-1")?;

        run(cluster, "create quota few --hard=pods=1")?;
        run(cluster, "wait quota/few --for=jsonpath={.status.used.pods}=1")?;
        // Times of objects have whole seconds.
        std::thread::sleep(std::time::Duration::from_secs(1));
        configure(cluster, "web", Step::Exit(1))?;
        run(cluster, "rollout restart deployment/web")?;
        answers(cluster, "deployment/web", "cause", "exceeded quota")?;
        run(cluster, "delete quota few")?;
        answers(cluster, "deployment/web", "cause", "describe -n default configmap/web")
    }
}
