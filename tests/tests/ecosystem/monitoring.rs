//! Prometheus with the jobs of kube-prometheus-stack, and with Skep's alerts and dashboard.

use std::fs;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use xtask::api::elements;
use xtask::calls::{ANNOTATION, Servers};
use xtask::gate::databases::REDIS;

use super::{Lab, reading};

/// Names a further file of rules, such as those of the chart.
const MORE_RULES: &str = "SKEP_PROMETHEUS_RULES";

/// The jobs, with the labels that the chart gives them.
fn jobs() -> Value {
    let account = "/var/run/secrets/kubernetes.io/serviceaccount";
    let job = |name: &str, path: &str, role: &str, keep: Value| {
        let labels = [
            json!({"target_label": "job", "replacement": name}),
            json!({"target_label": "metrics_path", "replacement": path}),
            keep,
        ];
        json!({
            "job_name": format!("{name}{path}"), "scheme": "https", "metrics_path": path, "honor_labels": true,
            "bearer_token_file": format!("{account}/token"), "tls_config": {"ca_file": format!("{account}/ca.crt")},
            "kubernetes_sd_configs": [{"role": role}], "relabel_configs": labels,
        })
    };
    let keep = |label: &str, regex: &str| json!({"action": "keep", "source_labels": [label], "regex": regex});
    let all = || keep("__address__", ".+");
    json!([
        job(
            "apiserver",
            "/metrics",
            "endpoints",
            keep("__meta_kubernetes_service_label_component", "apiserver")
        ),
        job("kubelet", "/metrics", "node", all()),
        job("kubelet", "/metrics/cadvisor", "node", all()),
    ])
}

/// Runs Prometheus with these files of rules, behind port 80 of the Service `prometheus`.
pub(super) fn start_prometheus(lab: &Lab, mut files: Value) -> Result<()> {
    let read = reading(&["endpoints", "nodes", "nodes/metrics", "pods", "services"]);
    lab.account("prometheus", &json!([read, {"nonResourceURLs": ["/metrics"], "verbs": ["get"]}]))?;
    let config = json!({
        "global": {"scrape_interval": "3s", "evaluation_interval": "3s"}, "rule_files": ["*.rules"], "scrape_configs": jobs(),
    });
    files["prometheus.yaml"] = config.to_string().into();
    let arguments =
        ["--config.file=/config/prometheus.yaml", "--storage.tsdb.path=/tmp", "--web.listen-address=:8080"];
    lab.pod("prometheus", &arguments, &files, "/-/ready")
}

impl Lab {
    pub(super) fn prometheus(&self, path: &str) -> Result<Value> {
        Ok(self
            .api
            .get(&format!("/api/v1/namespaces/default/services/prometheus:http/proxy/api/v1/{path}"))?
            .success()?["data"]
            .take())
    }

    /// Waits until all queries have results.
    pub(super) fn has_data<'a>(&self, queries: impl IntoIterator<Item = &'a str>) -> Result<()> {
        let mut empty: Vec<&str> = queries.into_iter().collect();
        let waited = self.wait("data in Prometheus", || {
            empty.retain(|query| {
                let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
                !self
                    .prometheus(&format!("query?query={encoded}"))
                    .is_ok_and(|data| !elements(&data["result"]).is_empty())
            });
            empty.is_empty()
        });
        waited.with_context(|| format!("no data: {empty:#?}"))
    }

    /// The alerts that fire or are about to, and the rules that fail.
    fn complaints(&self) -> Result<Vec<String>> {
        let groups = self.prometheus("rules")?;
        let rules = elements(&groups["groups"]).iter().flat_map(|group| elements(&group["rules"]));
        let complains = |rule: &&Value| rule["health"] != "ok" || !elements(&rule["alerts"]).is_empty();
        Ok(rules.filter(complains).map(|rule| format!("{} {}", rule["name"], rule["lastError"])).collect())
    }
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn prometheus_finds_what_the_usual_rules_ask_for_and_no_false_alarm() -> Result<()> {
    let lab = Lab::start()?;
    let shipped = |name: &str| fs::read_to_string(lab.layout.root.join("charts/monitoring").join(name));
    let values: Value = serde_saphyr::from_str(&shipped("values.yaml")?)?;
    let mut files = json!({"skep.rules": values["additionalPrometheusRulesMap"]["skep"].to_string()});
    if let Some(file) = std::env::var_os(MORE_RULES) {
        let mut rules: Value = serde_saphyr::from_str(&fs::read_to_string(file)?)?;
        // Otherwise a group is first evaluated at some time within its interval, which may be minutes.
        for group in rules["groups"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
            group.remove("interval");
        }
        files["more.rules"] = rules.to_string().into();
    }
    start_prometheus(&lab, files.clone())?;
    lab.serve("web", 1)?;
    // For the panels of requests.
    let servers = Servers::new(&lab.layout, &lab.config, "default")?;
    lab.run(&format!("annotate namespace default {ANNOTATION}=true"))?;
    servers.start(&REDIS)?;
    servers.run(&REDIS, "redis-cli -h redis -r 600 -i 0.5 get > /dev/null 2>&1 &")?;
    let dashboard: Value = serde_json::from_str(&shipped("dashboard.json")?)?;
    lab.has_data(
        elements(&dashboard["panels"]).iter().filter_map(|panel| panel["targets"][0]["expr"].as_str()),
    )?;
    let mut complaints = Vec::new();
    let calm = lab.wait("rules without alarms", || {
        complaints = lab.complaints().unwrap_or_else(|error| vec![error.to_string()]);
        complaints.is_empty()
    });
    calm.with_context(|| format!("{complaints:#?}"))?;

    // An aggregated API and a webhook whose Services are missing: every creation of a Secret fails.
    let service = json!({"namespace": "default", "name": "missing"});
    let spec = json!({"group": "down.example.org", "version": "v1", "service": service, "groupPriorityMinimum": 1, "versionPriority": 1});
    lab.create(
        "/apis/apiregistration.k8s.io/v1/apiservices",
        &json!({"metadata": {"name": "v1.down.example.org"}, "spec": spec}),
    )?;
    let webhook = json!({
        "name": "down.example.org", "clientConfig": {"service": service}, "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"]}],
    });
    let configurations = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    lab.create(configurations, &json!({"metadata": {"name": "down"}, "webhooks": [webhook]}))?;
    let secret = json!({"metadata": {"generateName": "s-"}});
    let fails = || {
        lab.api
            .create("/api/v1/namespaces/default/secrets", &secret)
            .is_ok_and(|response| response.status == 500)
    };
    lab.wait("a failed creation", fails)?;
    lab.has_data(
        fs::read_to_string(lab.file("selectors.txt"))?.lines().filter(|line| !line.starts_with('#')),
    )?;
    if files.get("more.rules").is_some() {
        let burns = || {
            fails()
                && lab
                    .complaints()
                    .is_ok_and(|all| all.iter().any(|one| one.contains("KubeAPIErrorBudgetBurn")))
        };
        lab.wait("the alert on failing requests", burns)?;
    }
    Ok(())
}
