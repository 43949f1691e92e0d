//! The service map with the traffic of real programs.

use std::fs;

use anyhow::{Context, Result};
use serde_json::json;
use skep_tests::browser::Browser;
use skep_tests::objects;
use skep_tests::traffic::plugin;

use super::{Lab, reading};

/// What the page has to show: Traefik's requests to its backend, the refusal, and the API server.
const EXPECTED: [&str; 6] = [
    "data-from=\"workload/default/traefik\" data-to=\"workload/default/site\"",
    "data-from=\"workload/batch/report\" data-to=\"service/default/cache\"",
    "data-from=\"workload/default/prometheus\" data-to=\"service/default/kubernetes\"",
    " req/s",
    "refused by default/only-shop",
    "data-id=\"apiserver/server\"",
];

impl Lab {
    /// Opens the map, waits until it has these texts, and saves screenshots with this name.
    pub(super) fn open_map(&mut self, name: &str, expected: &[&str]) -> Result<Browser> {
        let mut map = plugin(&self.config.kubeconfig());
        self.background("map", map.arg("map").env("KUBECACHEDIR", self.config.dir.join("cache")))?;
        let mut url = None;
        self.wait("the address of the map", || {
            let log = fs::read_to_string(self.config.dir.join("logs/map.log")).unwrap_or_default();
            url = xtask::cluster::map::address(&log).map(str::to_owned);
            url.is_some()
        })?;
        let mut browser = Browser::start()?;
        browser.open(&url.context("the map has no address")?)?;
        let mut missing = expected.to_vec();
        let shown = self.wait("the traffic on the map", || {
            let page = browser.elements().unwrap_or_default();
            missing = expected.iter().copied().filter(|text| !page.contains(text)).collect();
            missing.is_empty()
        });
        browser.save_screenshots(&self.layout.root.join("target/screenshots"), name)?;
        shown.with_context(|| format!("missing: {missing:?}"))?;
        browser.check_geometry()?;
        Ok(browser)
    }

    /// Starts a pod that sends requests to port 80 of a Service until the test ends.
    fn client(&self, namespace: &str, name: &str, service: &str, options: &str) -> Result<()> {
        let address = self.run(&format!("get service {service} --output=jsonpath={{.spec.clusterIP}}"))?;
        let line = format!("load {}:80 --requests 1000000 {options}", address.trim());
        let pod = objects::pod(name, &line.split(' ').collect::<Vec<_>>(), "Always");
        self.run(&format!("create namespace {namespace}"))?;
        let pods = format!("/api/v1/namespaces/{namespace}/pods");
        // The namespace's ServiceAccount has to exist.
        self.wait("the creation of a client", || self.create(&pods, &pod).is_ok())
    }
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn map_of_traefik_prometheus_and_a_refused_client_is_readable() -> Result<()> {
    let mut lab = Lab::start()?;
    for backend in ["site", "cache", "orders"] {
        lab.serve(backend, 1)?;
    }
    lab.run("annotate pods --selector=app=site skep.dev/http-metrics=true")?;
    lab.run("create ingress site --rule=/*=site:http")?;
    let read = reading(&["services", "secrets", "nodes", "endpointslices", "ingresses", "ingressclasses"]);
    lab.account("traefik", &json!([read]))?;
    let arguments =
        ["--entrypoints.web.address=:8080", "--ping.entrypoint=web", "--providers.kubernetesingress"];
    lab.pod("traefik", &arguments, &json!({}), "/ping")?;

    lab.account("prometheus", &json!([reading(&["endpoints", "pods", "services"])]))?;
    let job = json!({"job_name": "pods", "kubernetes_sd_configs": [{"role": "pod"}],
        "relabel_configs": [{"action": "keep", "source_labels": ["__meta_kubernetes_pod_label_app"], "regex": "site|orders"}]});
    let config = json!({"global": {"scrape_interval": "3s"}, "scrape_configs": [job]});
    let arguments =
        ["--config.file=/config/prometheus.yaml", "--storage.tsdb.path=/tmp", "--web.listen-address=:8080"];
    lab.pod("prometheus", &arguments, &json!({"prometheus.yaml": config.to_string()}), "/-/ready")?;

    let shop = json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}});
    let spec = json!({"podSelector": {"matchLabels": {"app": "cache"}}, "ingress": [{"from": [shop]}]});
    let policies = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    lab.create(policies, &json!({"metadata": {"name": "only-shop"}, "spec": spec}))?;
    lab.client("visitors", "visitor", "traefik", "--keep --rate 70")?;
    lab.client("shop", "checkout", "cache", "--rate 5")?;
    lab.client("billing", "invoices", "orders", "--keep --rate 20")?;
    lab.client("batch", "report", "cache", "--concurrency 1 --rate 1 --timeout-ms 500")?;

    let mut browser = lab.open_map("map", &EXPECTED)?;
    let failing =
        "[...document.querySelectorAll('#links [data-trouble=failing]')].map(({ dataset }) => dataset.from)";
    let failing = browser.evaluate(failing)?.to_string();
    assert!(
        failing.contains("workload/batch/report") && !failing.contains("service/default/cache"),
        "{failing}"
    );
    Ok(())
}
