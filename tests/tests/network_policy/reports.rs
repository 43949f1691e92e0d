//! Policies that report what they would drop.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_tests::connectivity::Server;
use skep_tests::{TestCluster, objects};

use super::{PODS, POLICIES, labelled};

#[test]
fn a_policy_reports_what_it_drops_once_it_is_enforced() -> Result<()> {
    let cluster = TestCluster::start_nodes(1)?;
    let web =
        Server::start(&cluster, 1, |pod| pod["metadata"] = json!({"name": "web", "labels": {"app": "web"}}))?;
    let web = web.targets().next().context("a server without address")?.to_string();
    for name in ["friend", "stranger"] {
        cluster.create(PODS, &objects::pod(name, &["sleep"], "Always"))?;
        cluster.wait_pod_ready(name)?;
    }
    let reaches = |pod: &str| {
        cluster.kubectl(&["exec", pod, "--", "/skep-demo", "get", &web, "/", "--timeout-ms", "2000"]).is_ok()
    };
    let apply = |report_only: &str| {
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"name": "friends", "annotations": {"skep.dev/report-only": report_only}},
            "spec": {"podSelector": labelled("app", "web"), "ingress": [{"from": [{"podSelector": labelled("app", "friend")}]}]},
        });
        cluster.api.apply(POLICIES, &policy).map(drop)
    };
    // The clients and the policies of some events.
    let seen = |flag: &str| -> Result<Vec<Value>> {
        let lines =
            cluster.shell(&format!("kubectl skep flows --since 10m --json {flag} 2>/dev/null"))?.stdout;
        let events = lines.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
        let mut seen = Vec::from_iter(
            events.iter().map(|one| json!([one["client"]["pod"], one["policies"], one["direction"]])),
        );
        seen.dedup();
        Ok(seen)
    };
    let expected = [json!(["stranger", ["default/friends"], "ingress"])];

    apply("true")?;
    cluster.wait("the report", || {
        reaches("friend") && reaches("stranger") && seen("--reported").is_ok_and(|seen| !seen.is_empty())
    })?;
    assert_eq!((seen("--reported")?, seen("--drops")?), (expected.to_vec(), Vec::new()));
    let metrics = cluster.kubectl(&["get", "--raw", "/api/v1/nodes/node-1/proxy/metrics"])?;
    let is_counter = |line: &str| {
        line.starts_with("skep_pod_reported_connections_total{") && line.contains(r#"pod="web""#)
    };
    ensure!(metrics.lines().any(is_counter) && !metrics.contains(r#"reason="policy""#), "{metrics}");
    let trace = cluster.shell("kubectl skep trace stranger pod/web:8080")?;
    ensure!(trace.stdout.contains("The connection works"), "{trace:?}");

    apply("")?;
    cluster
        .wait("the drop", || !reaches("stranger") && seen("--drops").is_ok_and(|seen| seen == expected))?;
    cluster.kubectl(&["label", "namespace", "default", "skep.dev/report-only=true"])?;
    cluster.wait("the label", || reaches("stranger"))?;
    apply("false")?;
    cluster.wait("the exception", || !reaches("stranger") && reaches("friend"))
}
