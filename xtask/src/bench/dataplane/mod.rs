//! The dataplane: connections to a ClusterIP compared with those to a pod and with other proxies, an agent with many Services and
//! many changes, and the delay of network policies.

mod agent;
mod changes;
pub(super) mod node_port;
mod policies;
mod replacement;

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::api::SkepServer;
use super::scratch::Scratch;
use super::{BenchContext, Figure, Goal, results};
use crate::at_end::AtEnd;
use crate::builder;
use crate::kernel;
use crate::kubernetes;
use crate::layout::Layout;
use crate::prereq;
use crate::proc::{Process, until};
use crate::run::command;
use crate::ui::Step;

/// The program that measures in network namespaces.
fn program(layout: &Layout) -> PathBuf {
    layout.target.join("release/skep-bench-dataplane")
}

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let against = context.against.map(|folder| kubernetes::programs(folder, replacement::PROGRAMS));
    let against = against.transpose()?;
    prereq::kernel_ready()?;
    prereq::ensure(&[prereq::RUN])?;
    if against.is_some() {
        prereq::ensure(&[prereq::CERTIFICATES, prereq::OTHER_PLUGIN, replacement::TOOLS])?;
    }
    builder::build(context.layout, builder::Profile::Release)?;
    builder::build_benchmarks(context.layout)?;
    let scratch = Scratch::new(context.layout, "dataplane")?;
    measure(context.layout, against.as_deref(), &scratch.dir, figures)
}

fn measure(layout: &Layout, against: Option<&Path>, dir: &Path, figures: &mut Vec<Figure>) -> Result<()> {
    // This comes first, because it needs the most programs, so that a missing or unsuitable one is noticed early.
    if let Some(programs) = against {
        figures.extend(replacement::measure(layout, programs, &dir.join("replacement"))?);
    }
    let mut bench = command(program(layout));
    bench.env("PATH", kubernetes::search_path());
    bench.arg("--object").arg(layout.bin().join("skep-ebpf.o"));
    // `SKEP_BENCH_DATAPLANE="--pairs 4 --sizes 1,100"` gives quick results with less precision.
    let options = std::env::var("SKEP_BENCH_DATAPLANE").unwrap_or_default();
    bench.args(options.split_whitespace());
    let server = match against {
        Some(programs) => {
            let server = SkepServer::start(layout, &dir.join("server"))?;
            bench.arg("--kube-proxy").arg(programs.join("kube-proxy"));
            bench.arg("--kubeconfig").arg(server.config.kubeconfig());
            Some(server)
        }
        None => None,
    };
    run_program(&mut bench, figures)?;
    drop(server);
    figures.extend(agent::measure(layout, &dir.join("cluster"))?);
    figures.extend(policies::measure(layout, &dir.join("policies"))?);
    Ok(())
}

/// Runs the program with its progress on this terminal, and adds its results with their goals.
fn run_program(bench: &mut Command, figures: &mut Vec<Figure>) -> Result<()> {
    let step = Step::begin("measuring in network namespaces");
    let mut child =
        bench.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("skep-bench-dataplane")?;
    let pid = i32::try_from(child.id())?;
    let process = Process::now(pid);
    let _end = AtEnd::new(move || {
        process.iter().for_each(Process::kill_with_descendants);
        remove_rest(pid);
    })?;
    let before = figures.len();
    for line in
        BufReader::new(child.stdout.take().context("skep-bench-dataplane has no standard output")?).lines()
    {
        let Figure { name, value, unit, .. } = results::parse(&line?)?;
        step.note(&name);
        figures.push(Figure::new(&name, value, &unit, goal(&name)));
    }
    let status = child.wait()?;
    ensure!(status.success(), "skep-bench-dataplane failed ({status}): see its message above");
    ensure!(figures.len() > before, "skep-bench-dataplane printed no results");
    step.done("");
    Ok(())
}

/// Removes the cgroup and the mount point that the program leaves if a signal ends it.
fn remove_rest(pid: i32) {
    let name = format!("skep-bench-{pid}");
    for cgroup in kernel::cgroup_roots().into_iter().map(|root| root.join(&name)) {
        // A killed process may stay in its cgroup for a moment.
        if !until(Duration::from_secs(10), || kernel::remove_cgroup(&cgroup)) {
            eprintln!("not removed: {}", cgroup.display());
        }
    }
    let _ = fs::remove_dir(std::env::temp_dir().join(name));
}

/// Goals of the program's results: a Service is almost as fast as the pod's own address, and never slower than with another
/// proxy. Network policies and counting cost little.
fn goal(name: &str) -> Goal {
    if name.ends_with(", isolated pods / the pod IP: median") {
        return Goal::AtLeast(0.97);
    }
    if name == "counting 10,000 connections a second" {
        return Goal::AtMost(2.0);
    }
    let Some((what, rest)) = name.split_once(", Skep / ") else { return Goal::None };
    match rest.split_once(": ") {
        Some(("the pod IP", "median")) => Goal::AtLeast(0.98),
        Some(("the pod IP", "lower bound")) if !what.starts_with("bulk") => Goal::AtLeast(0.95),
        Some((other, "median")) if other != "the pod IP" => Goal::AtLeast(1.0),
        _ => Goal::None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_have_goals() {
        let ratio_goal = |rest: &str| goal(&format!("connections, 100 Services, Skep / {rest}"));
        assert_eq!(ratio_goal("the pod IP: median"), Goal::AtLeast(0.98));
        assert_eq!(ratio_goal("the pod IP: lower bound"), Goal::AtLeast(0.95));
        assert_eq!(ratio_goal("the pod IP: upper bound"), Goal::None);
        assert_eq!(ratio_goal("nftables: median"), Goal::AtLeast(1.0));
        assert_eq!(ratio_goal("kube-proxy (iptables): lower bound"), Goal::None);
        assert_eq!(goal("bulk, 1 Services, Skep / the pod IP: lower bound"), Goal::None);
        assert_eq!(goal("bulk, 1 Services, Skep / the pod IP: median"), Goal::AtLeast(0.98));
        assert_eq!(goal("connections, 1 Services, Skep"), Goal::None);
        assert_eq!(goal("requests, 1 Services, isolated pods / the pod IP: median"), Goal::AtLeast(0.97));
        assert_eq!(goal("requests, 1 Services, isolated pods / the pod IP: lower bound"), Goal::None);
        assert_eq!(goal("counting 10,000 connections a second"), Goal::AtMost(2.0));
    }

    #[test]
    fn an_interrupted_program_leaves_no_directory() {
        let source = include_str!("../../../bench/src/dataplane/skep.rs");
        assert!(source.contains("format!(\"skep-bench-{}\", std::process::id())"));
        // Greater than any pid.
        let pid = i32::MAX;
        let dir = std::env::temp_dir().join(format!("skep-bench-{pid}"));
        fs::create_dir_all(&dir).unwrap();
        remove_rest(pid);
        assert!(!dir.exists());
    }

    #[test]
    fn ratios_are_named_as_in_the_program() {
        let source = include_str!("../../../bench/src/dataplane/main.rs");
        for part in [
            ", Skep / {}",
            ": median",
            ": lower bound",
            "the pod IP",
            ", isolated pods / the pod IP",
            "counting 10,000 connections a second",
        ] {
            assert!(source.contains(part), "{part}");
        }
    }
}
