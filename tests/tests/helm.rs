//! Helm 3 and helm 4 install, upgrade, roll back and uninstall a chart with hooks and a custom resource definition, and Skep's own chart,
//! whose agent changes nothing where Skep's agent runs the pods.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_tests::TestCluster;
use skep_tests::connectivity::demo_on;
use xtask::cluster::containerd::DEMO_IMAGE;
use xtask::cluster::program::{cgroup_root, on_node};
use xtask::kernel;
use xtask::proc::daemon;
use xtask::run::command;

/// Name of the release, and of its Deployment and its Offer.
const RELEASE: &str = "shop";

struct Helm<'a> {
    cluster: &'a TestCluster,
    program: PathBuf,
}

impl Helm<'_> {
    fn output(&self, arguments: &[&str]) -> Result<Output> {
        let config = &self.cluster.config;
        let mut helm = command(&self.program);
        helm.args(arguments).env("KUBECONFIG", config.kubeconfig()).env("HOME", &config.dir);
        helm.current_dir(&config.dir).output().with_context(|| format!("{}", self.program.display()))
    }

    /// Runs helm, which must succeed; returns its standard output.
    fn run(&self, arguments: &[&str]) -> Result<String> {
        let output = self.output(arguments)?;
        let (text, errors) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        ensure!(output.status.success(), "helm {}: {text}{errors}", arguments.join(" "));
        Ok(text.into_owned())
    }

    /// The status of each revision of the release.
    fn history(&self) -> Result<Vec<String>> {
        let history: Value = serde_json::from_str(&self.run(&["history", RELEASE, "--output=json"])?)?;
        let revisions = history.as_array().context("the history is no list")?;
        Ok(revisions.iter().filter_map(|revision| Some(revision["status"].as_str()?.to_owned())).collect())
    }
}

/// The number of replicas in the Deployment, and of pieces in the Offer.
fn sizes(cluster: &TestCluster) -> Result<[Value; 2]> {
    let get = |path: &str| cluster.api.get(&format!("{path}/{RELEASE}"))?.success();
    let deployment = get("/apis/apps/v1/namespaces/default/deployments")?;
    let offer = get("/apis/shop.example.com/v1/namespaces/default/offers")?;
    Ok([deployment["spec"]["replicas"].clone(), offer["spec"]["pieces"].clone()])
}

fn manage_release(helm: &Helm<'_>, chart: &Path) -> Result<()> {
    let cluster = helm.cluster;
    let chart = chart.display().to_string();
    let image = format!("--set=image={DEMO_IMAGE}");
    helm.run(&["install", RELEASE, &chart, &image, "--wait", "--timeout=60s"])?;
    assert_eq!(sizes(cluster)?, [1, 1]);
    assert_eq!(
        cluster.kubectl(&["get", "job", "shop-pre-install", "-o", "jsonpath={.status.succeeded}"])?,
        "1"
    );

    // The change is applied, and then its check fails.
    let failing = ["--set=replicas=2,check=3", "--timeout=20s"];
    let upgrade = helm.output(&[&["upgrade", RELEASE, &chart, &image], &failing[..]].concat())?;
    let errors = String::from_utf8_lossy(&upgrade.stderr);
    ensure!(!upgrade.status.success() && errors.contains("post-upgrade hooks failed"), "{errors}");
    assert_eq!(sizes(cluster)?, [2, 2]);
    assert_eq!(helm.history()?, ["deployed", "failed"]);

    helm.run(&["rollback", RELEASE, "1", "--wait", "--timeout=60s"])?;
    assert_eq!(sizes(cluster)?, [1, 1]);
    assert_eq!(helm.history()?.last().map(String::as_str), Some("deployed"));

    // Helm leaves definitions and hooks.
    helm.run(&["uninstall", RELEASE, "--wait", "--timeout=60s"])?;
    let left = cluster.kubectl(&["get", "deployments,services,offers", "-o", "name"])?;
    assert_eq!(left, "service/kubernetes\n");
    let farewell = cluster.api.get("/api/v1/namespaces/default/configmaps/shop-farewell")?.success()?;
    assert_eq!(farewell["data"], json!({"pieces": "1"}));
    let hooks = ["delete", "job/shop-pre-install", "job/shop-post-upgrade", "configmap/shop-farewell"];
    cluster.kubectl(&hooks)?;
    cluster.kubectl(&["delete", "crd", "offers.shop.example.com", "--timeout=60s"]).map(drop)
}

/// Installs, upgrades and uninstalls Skep's own chart. No node has the label that it asks for, because the nodes do not have its image.
fn manage_own_chart(helm: &Helm<'_>) -> Result<()> {
    let chart = helm.cluster.layout.root.join("charts/skep").display().to_string();
    let release = ["skep", &*chart, "--namespace=kube-system", "--set=nodeSelector.none=none"];
    let wait = ["--wait", "--timeout=60s"];
    helm.run(&[&["install"][..], &release[..], &wait[..]].concat())?;
    let token = || {
        let secret = helm.cluster.api.get("/api/v1/namespaces/kube-system/secrets/skep-metrics-token");
        secret.and_then(|response| response.success()).ok().map(|secret| secret["data"]["token"].clone())
    };
    let first = token().context("the metrics port of a new installation needs no token")?;
    for (value, expected) in [("role=network", Some(first)), ("metricsToken=false", None)] {
        helm.run(&[&["upgrade"][..], &release[..], &["--set", value][..]].concat())?;
        assert_eq!(token(), expected, "{value}");
    }

    // An upgrade from agents of 0.4.0 without a token, beside a router.
    let network = [&["upgrade"][..], &release[..], &["--set=role=network"][..]].concat();
    let kubectl = |line: &str| -> Result<()> {
        let output = helm.cluster.shell(&format!("kubectl -n kube-system {line}"))?;
        ensure!(output.code == Some(0), "{output:?}");
        Ok(())
    };
    kubectl("label --overwrite daemonset skep app.kubernetes.io/version=0.4.0")?;
    kubectl(
        r#"run router --image=none --annotations=skep.dev/allow-any-source=true --overrides='{"spec": {"nodeSelector": {"none": "none"}}}'"#,
    )?;
    let errors = String::from_utf8_lossy(&helm.output(&network)?.stderr).into_owned();
    ensure!(errors.contains("kubectl label namespace kube-system"), "{errors}");
    kubectl("label namespace kube-system skep.dev/allow-any-source=true")?;
    helm.run(&[&network[..], &["--dry-run=server"][..]].concat())?;
    kubectl(&format!(
        "label --overwrite daemonset skep app.kubernetes.io/version={}",
        env!("CARGO_PKG_VERSION")
    ))?;
    helm.run(&network)?;
    ensure!(token().is_some(), "an upgrade leaves the metrics port open");

    let upgrade = helm.output(&[&["upgrade"][..], &release[..], &["--set=dns.enabled=true"][..]].concat())?;
    let errors = String::from_utf8_lossy(&upgrade.stderr);
    ensure!(!upgrade.status.success() && errors.contains("set dns.enabled=false"), "{errors}");
    let values = [
        "--set=dns.enabled=true,apiServer.host=192.0.2.1,serviceCIDR=10.96.0.0/16",
        "--set=affinity.nodeAffinity.a=b",
    ];
    let text = helm.run(&[&["template"][..], &release[..], &values[..]].concat())?;
    ensure!(text.matches("nodeAffinity").count() == 2, "agent and DNS server are on different nodes: {text}");
    helm.run(&[&["uninstall", "skep", "--namespace=kube-system"][..], &wait[..]].concat()).map(drop)
}

mod slow {
    use super::*;

    #[test]
    fn chart_with_hooks_is_installed_upgraded_rolled_back_and_uninstalled() -> Result<()> {
        let cluster = TestCluster::start_nodes(1)?;
        let chart = cluster.layout.root.join("tests/fixtures/chart");
        for program in xtask::helm::both_versions(&cluster.layout)? {
            println!("with {}", program.display());
            manage_release(&Helm { cluster: &cluster, program }, &chart)?;
        }
        Ok(())
    }

    #[test]
    fn own_chart_changes_nothing_until_a_kubelet_replaces_the_agent_of_the_node() -> Result<()> {
        let cluster = TestCluster::start_nodes(1)?;
        for program in skep_tests::versions(xtask::helm::both_versions(&cluster.layout)?) {
            println!("with {}", program.display());
            manage_own_chart(&Helm { cluster: &cluster, program })?;
        }
        let (config, node) = (&cluster.config, cluster.node(1)?);
        let (data, log) = (config.node_run(node).join("chart"), config.log("skep-agent-chart"));
        let mut agent = command(cluster.layout.bin().join("skep-agent"));
        agent.args(["--role=services", &format!("--node-name={}", node.name)]);
        agent.arg("--kubeconfig").arg(config.kubeconfig()).arg("--data-dir").arg(&data);
        agent.arg(format!("--cluster-name={}", config.name));
        agent.arg(format!("--service-cluster-ip-range={}", config.service_cidrs()));
        let token = config.node_dir(node).join("metrics-token");
        fs::write(&token, "right")?;
        agent.arg("--daemonset=kube-system/chart").arg("--metrics-token-file").arg(&token);
        agent.args(cgroup_root(config, node)?.map(|root| format!("--cgroup-root={}", root.display())));
        daemon(&on_node(config, node, &agent), &log)?;
        let answer = |path: &str| demo_on(&cluster, 1, &format!("get 127.0.0.1:10246 {path}"));
        let messages = || fs::read_to_string(&log).unwrap_or_default();
        cluster.wait("the agent to be ready", || answer("/readyz").is_ok()).with_context(messages)?;
        assert!(messages().contains("this one changes nothing until a kubelet takes over"));
        assert!(!data.exists() && answer("/skep/status").is_err());

        // As if a kubelet renewed the lease now.
        let former = cluster.process("skep-agent")?;
        former.signal(Signal::SIGTERM);
        ensure!(former.wait_gone(Duration::from_secs(60)), "the agent of the node did not end");
        let lease = format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{}", node.name);
        let renewal = json!({"spec": {"renewTime": "2026-01-01T00:00:00.000000Z"}});
        cluster.api.merge(&format!("{lease}?fieldManager=kubelet"), &renewal)?.success()?;
        let is_refused = |path: &str| {
            let target = (Ipv4Addr::LOCALHOST, 10246).into();
            let get = || skep_images::load::get(target, path, Duration::from_secs(5));
            matches!(kernel::in_netns(config.netns(node).as_deref(), get), Ok(Ok(it)) if it.status == 403)
        };
        let serves = || is_refused("/skep/status") && answer("/readyz").is_ok();
        cluster.wait("the other agent to serve Services", serves).with_context(messages)?;
        assert!(["/metrics", "/skep/edges", "/skep/flows"].into_iter().all(is_refused));
        Ok(())
    }
}
