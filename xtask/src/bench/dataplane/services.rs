//! Rates beside up to 30,000 Services: a ClusterIP compared with the pod's own address and with kube-proxy's rules. `skep-bench-dataplane`
//! measures them on nodes that it sets up itself.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{Figure, Goal};
use crate::at_end::AtEnd;
use crate::bench::api::SkepServer;
use crate::bench::{median, results};
use crate::layout::Layout;
use crate::proc::{Process, until};
use crate::run::command;
use crate::ui::Step;
use crate::{kernel, kubernetes};

/// With `against`, kube-proxy itself is measured too; it reads the Services from a server in `dir`.
pub(super) fn measure(
    layout: &Layout,
    program: &Path,
    against: Option<&Path>,
    dir: &Path,
    figures: &mut Vec<Figure>,
) -> Result<()> {
    let mut bench = command(program);
    bench.env("PATH", kubernetes::search_path());
    bench.arg("--object").arg(layout.bin().join("skep-ebpf.o"));
    // `SKEP_BENCH_DATAPLANE="--pairs 4 --sizes 1,100"` gives quick results with less precision.
    let options = std::env::var("SKEP_BENCH_DATAPLANE").unwrap_or_default();
    bench.args(options.split_whitespace());
    let _server = match against {
        Some(programs) => {
            let server = SkepServer::start(layout, dir)?;
            bench.arg("--kube-proxy").arg(programs.join("kube-proxy"));
            bench.arg("--kubeconfig").arg(server.config.kubeconfig());
            Some(server)
        }
        None => None,
    };
    let mut samples = Vec::new();
    let outcome = run_program(&mut bench, &mut samples);
    figures.extend(summarize(&samples));
    outcome
}

/// Runs the program with its progress on this terminal, and adds what it prints.
fn run_program(bench: &mut Command, samples: &mut Vec<Figure>) -> Result<()> {
    let step = Step::begin("measuring in network namespaces");
    let mut child =
        bench.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("skep-bench-dataplane")?;
    let pid = i32::try_from(child.id())?;
    let process = Process::now(pid);
    let _end = AtEnd::new(move || {
        process.iter().for_each(Process::kill_with_descendants);
        remove_rest(pid);
    })?;
    for line in
        BufReader::new(child.stdout.take().context("skep-bench-dataplane has no standard output")?).lines()
    {
        let sample = results::parse(&line?)?;
        step.note(&sample.name);
        samples.push(sample);
    }
    let status = child.wait()?;
    ensure!(status.success(), "skep-bench-dataplane failed ({status}): see its message above");
    ensure!(!samples.is_empty(), "skep-bench-dataplane printed no results");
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

/// The medians of the rounds, which the program prints one after the other with the same name.
fn summarize(samples: &[Figure]) -> Vec<Figure> {
    let mut figures = Vec::new();
    for rounds in samples.chunk_by(|one, next| one.name == next.name) {
        let (Figure { name, unit, .. }, values) =
            (&rounds[0], rounds.iter().map(|round| round.value).collect());
        match name.split_once(", Skep / ") {
            Some((what, "the pod IP")) => {
                let ratio = Figure::ratio(name, values);
                let lower = ratio
                    .interval
                    .filter(|_| !what.starts_with("bulk"))
                    .map(|[lower, _]| Figure::new(&format!("{name}: lower bound"), lower, "", Goal::None));
                figures.extend([ratio].into_iter().chain(lower));
            }
            Some(_) => figures.push(Figure::ratio(name, values)),
            None => figures.push(Figure::new(name, median(values), unit, Goal::None)),
        }
    }
    figures
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::floors;

    #[test]
    fn recorded_ratios_have_floors() {
        let goals = |name: &str| {
            let rounds = [0.9, 1.1, 1.0].map(|value| Figure::new(name, value, "", Goal::None));
            let all = floors::applied("dataplane", summarize(&rounds)).into_iter();
            all.map(|figure| format!("{} {}", figure.value, figure.goal.unwrap_or_default()))
                .collect::<Vec<_>>()
        };
        assert_eq!(goals("connections, 5000 Services, Skep / the pod IP"), ["1 >= 0.93", "0.9 "]);
        assert_eq!(goals("connections, 100 Services, Skep / kube-proxy (iptables)"), ["1 "]);
        assert_eq!(goals("bulk, 1 Services, Skep / the pod IP"), ["1 "]);
        assert_eq!(goals("connections, 1 Services, Skep"), ["1 "]);
        assert_eq!(goals("counting 10,000 connections a second"), ["1 "]);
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
        for part in [", Skep / {}", "the pod IP", "counting 10,000 connections a second"] {
            assert!(source.contains(part), "{part}");
        }
    }
}
