//! Service meshes: a pod whose netfilter rules redirect connections to a proxy, which needs the Service's address.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use serde_json::json;
use skep_images::load::Outcome;
use skep_tests::TestCluster;
use skep_tests::connectivity::Server;
use xtask::run::{command, text, which};

const POD: &str = "behind-proxy";

/// The network namespace of the pod, as a file of one of its processes.
fn namespace() -> Result<PathBuf> {
    let variable = format!("POD_NAME={POD}");
    for process in fs::read_dir("/proc")?.flatten() {
        let environment = fs::read(process.path().join("environ")).unwrap_or_default();
        if environment.split(|byte| *byte == 0).any(|one| one == variable.as_bytes()) {
            return Ok(process.path().join("ns/net"));
        }
    }
    bail!("pod {POD} has no process")
}

/// Redirects the pod's connections to an address to port 8080 of the pod itself, as meshes do for all addresses.
fn redirect(address: &str) -> Result<()> {
    let iptables = which("iptables").context("iptables")?;
    let rule = format!("-w -t nat -A OUTPUT -p tcp -d {address} --dport 80 -j REDIRECT --to-ports 8080");
    let mut inside = command("nsenter");
    inside.arg(format!("--net={}", namespace()?.display())).arg(iptables).args(rule.split(' '));
    text(&mut inside).map(drop)
}

#[test]
fn proxy_in_a_pod_gets_connections_to_services() -> Result<()> {
    let cluster = TestCluster::start()?;
    let service = cluster.serve("web", 1)?;
    let pod = Server::start(&cluster, 1, |pod| {
        pod["metadata"]["name"] = POD.into();
        pod["metadata"]["annotations"] = json!({"sidecar.istio.io/status": "{}"});
    })?;
    let respondent = || -> Result<String> {
        let outcome = pod.run(&cluster, &["load", &service, "--requests", "1"])?;
        let outcome: Outcome = serde_json::from_str(&outcome)?;
        outcome.answered.into_keys().next().with_context(|| format!("no response: {:?}", outcome.errors))
    };
    assert!(respondent()?.starts_with("web-"), "without a proxy, the Service works as for other pods");
    redirect(service.split(':').next().context("an address")?)?;
    assert_eq!(respondent()?, POD);

    let annotate = |mode: &str| {
        let annotation = format!("skep.dev/service-translation={mode}");
        cluster.kubectl(&["annotate", "--overwrite", "pod", POD, &annotation])
    };
    annotate("socket")?;
    cluster.wait("the rule to see the endpoint's address", || {
        respondent().is_ok_and(|name| name.starts_with("web-"))
    })?;
    assert!(annotate("proxy").is_err(), "an invalid value is accepted");
    let invalid = json!({"metadata": {"annotations": {"skep.dev/service-translation": "proxy"}}});
    cluster
        .api
        .merge(&format!("/api/v1/namespaces/default/pods/{POD}?fieldValidation=Warn"), &invalid)?
        .success()?;
    cluster.wait_event(POD, "ServiceTranslationNotApplied", "must be packet or socket")?;
    cluster.wait("the proxy to get connections again", || respondent().is_ok_and(|name| name == POD))
}
