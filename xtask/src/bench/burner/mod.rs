//! Control planes under the load of other projects' programs: kwok simulates the nodes, and kube-burner creates and deletes namespaces
//! with Deployments and Services.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::api::SkepServer;
use super::idle::{TICKS, ticks};
use super::scale::{PODS, with_ranges, without_network};
use super::scratch::{Scratch, kill_at_end};
use super::{BenchContext, Figure, Goal, floors};
use crate::api::{Api, condition};
use crate::cluster::Config;
use crate::kubernetes::{self, control_plane};
use crate::prereq;
use crate::proc::{self, Process, in_parallel, until};
use crate::run::{captured, command};
use crate::ui::Step;

const KWOK: &str = "kwok";
/// What kwok does with nodes and pods: `stage-fast.yaml` of its release.
const STAGES: &str = "kwok-stages.yaml";
const BURNER: &str = "kube-burner";
const NODES: f64 = 1000.0;
/// Namespaces in each round.
const ITERATIONS: f64 = 25.0;
const FILES: [(&str, &str); 5] = [
    ("config.yaml", include_str!("config.yaml")),
    ("configmap.yaml", include_str!("configmap.yaml")),
    ("deployment.yaml", include_str!("deployment.yaml")),
    ("secret.yaml", include_str!("secret.yaml")),
    ("service.yaml", include_str!("service.yaml")),
];
/// Time limit for all nodes to be Ready.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The results of one control plane.
struct Outcome {
    /// The seconds of its CPU time, and those that passed, in each round.
    rounds: Vec<[f64; 2]>,
    failed: f64,
}

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let folder = context.against.context(kubernetes::NO_FOLDER)?;
    kubernetes::folder_with(folder, &[control_plane::PROGRAMS, &[KWOK, STAGES, BURNER]].concat())?;
    let programs = kubernetes::programs(folder, control_plane::PROGRAMS)?;
    prereq::kernel_ready()?;
    prereq::ensure(&[prereq::BUILD, prereq::RUN, prereq::CERTIFICATES])?;
    context.selection.build_binaries(context.layout)?;
    let scratch = Scratch::new(context.layout, "burner")?;
    let dir = &scratch.dir;
    FILES.iter().try_for_each(|(name, text)| fs::write(dir.join(name), text))?;
    let load = Load { context, programs: &programs, dir };
    let (ours, theirs) = without_network(dir, || {
        let skep = SkepServer::with(context.layout, with_ranges(Config::new(&dir.join("skep"))?))?;
        let ours = load.measure("Skep", &skep.config.kubeconfig(), &[skep.process])?;
        drop(skep);
        let other = control_plane::start(&programs, &dir.join("other"), PODS)?;
        let theirs = load.measure("Kubernetes", &other.kubeconfig, &other.processes());
        Ok((ours, theirs.with_context(|| other.hint())?))
    })?;
    for (at, name) in ["kube-burner: CPU time", "kube-burner: duration"].into_iter().enumerate() {
        let pairs: Vec<_> =
            ours.rounds.iter().zip(&theirs.rounds).map(|(ours, theirs)| [ours[at], theirs[at]]).collect();
        figures.extend(Figure::comparison(name, "Kubernetes", "s", &pairs));
    }
    figures.push(Figure::new("requests that failed", ours.failed, "", Goal::Zero));
    figures.push(Figure::new("requests that failed on Kubernetes", theirs.failed, "", Goal::None));
    Ok(())
}

/// The programs and files that are the same for both control planes.
struct Load<'a> {
    context: &'a BenchContext<'a>,
    programs: &'a Path,
    dir: &'a Path,
}

impl Load<'_> {
    fn measure(&self, name: &str, kubeconfig: &Path, processes: &[Process]) -> Result<Outcome> {
        let (api, log) = (Api::open(kubeconfig)?, self.dir.join("kwok.log"));
        let failed = || {
            failures(&String::from_utf8(api.get("/metrics")?.body)?).context("the server counts no requests")
        };
        // Requests may fail while a server starts.
        let failed_before = failed()?;
        let mut kwok = command(self.programs.join(KWOK));
        kwok.arg("--kubeconfig").arg(kubeconfig).arg("--config").arg(self.programs.join(STAGES));
        kwok.args(["--manage-all-nodes=true", "--node-lease-duration-seconds=40", "--cidr", PODS]);
        let _end = kill_at_end(proc::daemon(kwok.env("HOME", self.dir), &log)?)?;
        let count = (NODES * self.context.factor).ceil() as usize;
        register(&api, count)
            .with_context(|| format!("{name}: the last message of kwok: {}", proc::last_message(&log)))?;

        let count = self.context.selection.rounds.unwrap_or(floors::ROUNDS);
        let step = Step::begin(format!("{name}: {count} rounds of kube-burner"));
        let mut burner = command(self.programs.join(BURNER));
        burner.args(["init", "--config=config.yaml", "--skip-log-file", "--kubeconfig"]).arg(kubeconfig);
        burner.current_dir(self.dir).env("ITERATIONS", (ITERATIONS * self.context.factor).ceil().to_string());
        let used = || processes.iter().map(|process| ticks(*process)).sum::<Result<u64>>();
        let mut rounds = Vec::new();
        for round in 1..=count {
            step.note(&format!("{round} of {count}"));
            let (before, begun) = (used()?, Instant::now());
            captured(&mut burner).with_context(|| name.to_owned())?;
            rounds.push([(used()? - before) as f64 / TICKS, begun.elapsed().as_secs_f64()]);
        }
        step.done("");
        Ok(Outcome { rounds, failed: failed()? - failed_before })
    }
}

/// Creates nodes, and waits until kwok has made them Ready.
fn register(api: &Api, count: usize) -> Result<()> {
    const CLIENTS: usize = 8;
    let step = Step::begin(format!("creating {count} nodes for kwok"));
    let create = |number: usize| {
        let name = format!("node-{number}");
        let size = json!({"cpu": "32", "memory": "256Gi", "pods": "110"});
        let metadata =
            json!({"name": name, "labels": {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}});
        let node = json!({"metadata": metadata, "status": {"capacity": size, "allocatable": size}});
        api.create("/api/v1/nodes", &node)?.success().map(drop)
    };
    in_parallel(&Vec::from_iter(0..CLIENTS), |first| (*first..count).step_by(CLIENTS).try_for_each(create))?;
    let are_usable = || {
        std::thread::sleep(Duration::from_secs(2));
        let is_usable = |node: &serde_json::Value| {
            condition(node, "Ready") == Some("True") && node["spec"]["taints"][0].is_null()
        };
        api.list("/api/v1/nodes").is_ok_and(|nodes| nodes.iter().all(is_usable))
    };
    ensure!(until(TIMEOUT, are_usable), "the nodes were not Ready within {} s", TIMEOUT.as_secs());
    step.done("");
    Ok(())
}

/// The number of requests with the status 429 or 5xx, by a server's metrics; none if these count no requests.
fn failures(metrics: &str) -> Option<f64> {
    let series = metrics.lines().filter(|line| line.starts_with("apiserver_request_total{"));
    let count = |line: &str| {
        let has_failed = ["code=\"5", "code=\"429\""].iter().any(|code| line.contains(code));
        if has_failed { line.rsplit(' ').next()?.parse().ok() } else { Some(0.0) }
    };
    series.map(count).reduce(|sum, count| Some(sum? + count?))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_server_count_and_missing_metrics_are_not_zero() {
        let series = |code: u16, count: u32| {
            format!("apiserver_request_total{{code=\"{code}\",verb=\"GET\"}} {count}\n")
        };
        let metrics = [series(200, 900), series(409, 30), series(429, 2), series(504, 1)];
        assert_eq!([2, 4].map(|lines| failures(&metrics[..lines].concat())), [Some(0.0), Some(3.0)]);
        assert_eq!(failures("process_open_fds 7\n"), None);
    }
}
