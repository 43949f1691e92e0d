//! A cluster of Kubernetes' own programs in which kube-proxy is replaced by Skep's agent: pods send the same messages to the same Service, with
//! each proxy in turn.

mod client;
mod pod;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{Figure, Goal, goal};
use crate::bench::median;
use crate::cluster::lan::Lan;
use crate::cluster::program::cgroup_root;
use crate::cluster::{Config, up};
use crate::kubernetes::Cluster;
use crate::layout::Layout;
use crate::prereq::Prerequisite;
use crate::proc::{Process, until};
use crate::run::{captured, command, text, which};
use crate::ui::Step;
use client::Worker;

/// Programs that the folder in `--against` must have.
pub(super) const PROGRAMS: &[&str] =
    &["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy"];
/// What kube-proxy needs beside `iptables`.
pub(super) const TOOLS: &[Prerequisite] = &[Prerequisite {
    name: "nft",
    why: "kube-proxy writes its rules with it in one of the measured modes",
    package: "nftables",
    is_present: || which("nft").is_some(),
}];
/// IPv4 range of Services.
const SERVICES: &str = "10.97.0.0/16";
/// IPv4 range of pods.
const PODS: &str = "10.243.0.0/24";
/// Number of times that each proxy is measured.
const ROUNDS: usize = 6;
/// Duration of a sample.
const WINDOW: Duration = Duration::from_secs(2);
/// Time for a proxy to finish its start after the Service works.
const SETTLE: Duration = Duration::from_secs(2);
/// Time limit for the Service to fail after its proxy was removed.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);
/// What is measured, by the names that `skep-bench-dataplane` knows.
const METRICS: [&str; 2] = ["connections", "requests"];

/// A program that serves the cluster's Services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Proxy {
    /// kube-proxy in this mode.
    Kube(&'static str),
    /// Skep's agent beside the kubelet.
    Skep,
}

const PROXIES: &[Proxy] = &[Proxy::Kube("nftables"), Proxy::Skep, Proxy::Kube("iptables")];

impl Proxy {
    fn name(self) -> String {
        match self {
            Self::Kube(mode) => format!("kube-proxy ({mode})"),
            Self::Skep => "Skep".to_owned(),
        }
    }

    fn command(self, layout: &Layout, cluster: &Cluster) -> Result<Command> {
        let (config, node) = (&cluster.config, cluster.first_node()?);
        let Self::Kube(mode) = self else {
            let mut agent = command(layout.bin().join("skep-agent"));
            agent.args(["--role=services", &format!("--node-name={}", node.name)]);
            agent
                .arg("--kubeconfig")
                .arg(cluster.kubeconfig())
                .arg("--data-dir")
                .arg(config.agent_data(node));
            agent.arg("--bpf-object").arg(layout.bin().join("skep-ebpf.o"));
            agent.arg(format!("--cluster-name={}", config.name));
            agent.arg(format!("--service-cluster-ip-range={SERVICES}"));
            if let Some(root) = cgroup_root(config, node)? {
                agent.arg("--cgroup-root").arg(root);
            }
            return Ok(agent);
        };
        Ok(cluster.component(
            "kube-proxy",
            &[
                &format!("--proxy-mode={mode}"),
                &format!("--hostname-override={}", node.name),
                &format!("--cluster-cidr={PODS}"),
                // Settings of the whole machine stay as they are.
                "--conntrack-max-per-core=0",
                "--conntrack-tcp-timeout-established=0s",
                "--conntrack-tcp-timeout-close-wait=0s",
            ],
        ))
    }

    /// Starts it and waits until the Service works.
    fn start(self, layout: &Layout, cluster: &Cluster, client: &mut Worker) -> Result<Process> {
        let name = match self {
            Self::Kube(_) => "kube-proxy",
            Self::Skep => "skep-agent",
        };
        let node = cluster.first_node()?;
        fs::create_dir_all(cluster.config.agent_data(node))?;
        let process = cluster.run(name, node, &self.command(layout, cluster)?, || client.responds())?;
        thread::sleep(SETTLE);
        Ok(process)
    }

    /// Ends it, and removes its rules or programs from the node.
    fn remove(self, layout: &Layout, cluster: &Cluster, process: Process) -> Result<()> {
        up::end(process);
        let node = cluster.first_node()?;
        if self == Self::Skep {
            let mut agent = self.command(layout, cluster)?;
            return text(&mut cluster.on_node(node, agent.arg("--remove"))).map(drop);
        }
        let mut cleanup = command(cluster.programs.join("kube-proxy"));
        // It also fails when it lacks a tool for a mode that was not used; the caller checks the result.
        let _ = captured(&mut cluster.on_node(node, cleanup.arg("--cleanup")));
        Ok(())
    }
}

/// Starts a cluster with one node and no proxy.
fn start_cluster(layout: &Layout, programs: &Path, dir: &Path) -> Result<Cluster> {
    let config = Config {
        name: format!("kube{}", std::process::id()),
        service_cidr: SERVICES.into(),
        cluster_cidr: PODS.into(),
        ipv6: None,
        ..Config::new(dir)?
    };
    let cluster = Cluster::start(layout, programs, config.with_agents(1, Lan::free(1)?, 1)?, false)?;
    cluster.install_plugin()?;
    cluster.await_nodes()?;
    // Without a proxy, connections of pods to Services fail at once.
    let mut route = command("ip");
    route.args(["route", "add", "unreachable", SERVICES]);
    captured(&mut cluster.on_node(cluster.first_node()?, &route))?;
    Ok(cluster)
}

/// Measures all proxies in turn, and compares Skep with the others.
pub(super) fn measure(layout: &Layout, programs: &Path, dir: &Path) -> Result<Vec<Figure>> {
    let cluster = start_cluster(layout, programs, dir)?;
    let step = Step::begin("replacing kube-proxy in that cluster, and back");
    let server = pod::create(&cluster, "server")?;
    let service = json!({
        "metadata": {"name": "server"},
        "spec": {"selector": {"app": "server"}, "ports": [{"port": client::PORT, "targetPort": client::PORT}]},
    });
    let service = cluster.api.create("/api/v1/namespaces/default/services", &service)?.success()?;
    let address = service["spec"]["clusterIP"].as_str().context("the Service has no ClusterIP")?;
    let program = super::program(layout);
    let _server = Worker::start(&program, "server", server, address)?;
    // Each proxy has a client pod of its own: the node's conntrack table keeps closed connections for ten seconds, and drops the first packet of
    // a new one whose replies would look like those of a connection through the proxy before.
    let mut clients = Vec::with_capacity(PROXIES.len());
    for number in 1..=PROXIES.len() {
        let client = pod::create(&cluster, &format!("client-{number}"))?;
        clients.push(Worker::start(&program, "client", client, address)?);
    }
    let mut rates = vec![vec![Vec::new(); METRICS.len()]; PROXIES.len()];
    for round in 0..ROUNDS {
        for turn in 0..PROXIES.len() {
            // Each round begins with another one.
            let at = (round + turn) % PROXIES.len();
            let (proxy, client) = (PROXIES[at], &mut clients[at]);
            let process = proxy.start(layout, &cluster, client).with_context(|| proxy.name())?;
            for (metric, rates) in METRICS.iter().zip(&mut rates[at]) {
                rates.push(client.rate(metric, WINDOW).with_context(|| proxy.name())?);
            }
            proxy.remove(layout, &cluster, process).with_context(|| proxy.name())?;
            let gone = until(REMOVAL_TIMEOUT, || !client.responds());
            ensure!(gone, "{} was removed, and the Service still works", proxy.name());
            step.note(&format!("round {} of {ROUNDS}: {}", round + 1, proxy.name()));
        }
    }
    step.done("");
    Ok(METRICS.iter().enumerate().flat_map(|(at, metric)| figures(metric, at, &rates)).collect())
}

/// The median rate of each proxy, and Skep's ratios to the others in the same round. `rates` are by proxy, metric and round.
fn figures(metric: &str, at: usize, rates: &[Vec<Vec<f64>>]) -> Vec<Figure> {
    let title = format!("{metric}, Kubernetes' own cluster");
    let all = || PROXIES.iter().zip(rates.iter().filter_map(move |metrics| metrics.get(at)));
    let mut figures: Vec<Figure> = all()
        .map(|(proxy, rates)| {
            Figure::new(&format!("{title}, {}", proxy.name()), median(rates.clone()), "1/s", Goal::None)
        })
        .collect();
    let Some((_, ours)) = all().find(|(proxy, _)| **proxy == Proxy::Skep) else { return figures };
    for (proxy, theirs) in all().filter(|(proxy, _)| **proxy != Proxy::Skep) {
        let mut ratios: Vec<f64> = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
        ratios.sort_by(f64::total_cmp);
        let ends = [ratios.first(), ratios.last()].map(|end| end.copied().unwrap_or(f64::NAN));
        for (what, value) in [("median", median(ratios)), ("lowest", ends[0]), ("highest", ends[1])] {
            let name = format!("{title}, Skep / {}: {what}", proxy.name());
            figures.push(Figure::new(&name, value, "", goal(&name)));
        }
    }
    figures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_those_of_the_same_round_and_have_goals() {
        let of = |connections: [f64; 3]| vec![connections.to_vec(), vec![1.0; 3]];
        let rates = [of([10.0, 20.0, 40.0]), of([20.0, 30.0, 40.0]), of([40.0, 30.0, 20.0])];
        let found = figures("connections", 0, &rates);
        let value = |end: &str| {
            let figure = found.iter().find(|figure| figure.name.ends_with(end)).unwrap();
            (figure.value, figure.met)
        };
        assert_eq!(value("cluster, Skep"), (30.0, None));
        assert_eq!(value("Skep / kube-proxy (nftables): median"), (1.5, Some(true)));
        assert_eq!(value("Skep / kube-proxy (nftables): highest"), (2.0, None));
        assert_eq!(value("Skep / kube-proxy (iptables): lowest"), (0.5, None));
        assert_eq!(found.len(), PROXIES.len() + 3 * (PROXIES.len() - 1));
    }

    #[test]
    fn metrics_are_those_of_the_measuring_program() {
        let source = include_str!("../../../../bench/src/dataplane/worker.rs");
        assert!(METRICS.iter().all(|metric| source.contains(&format!("\"{metric}\""))));
        let rules = include_str!("../../../../bench/src/dataplane/rules.rs");
        assert!(rules.contains(&format!("PORT: u16 = {};", client::PORT)));
    }
}
