//! The command line.

use std::num::ParseIntError;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{CommandFactory, Parser, Subcommand};
use xtask_base::cli::ClusterTask;

use crate::architecture::Architecture;
use crate::bench::{self, BenchContext, DataplaneOptions, Selection};
use crate::cannot_run::CannotRun;
use crate::conformance::{self, ConformanceArgs};
use crate::ebpf;
use crate::fuzz::{self, FuzzArgs};
use crate::layout::Layout;
use crate::load::{self, LoadArgs};
use crate::ui::exit_code;
use crate::{builder, check, docs, facts, gate, manual, package, release, tidy};

/// Builds, runs and tests Skep from a clone.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", help_template = HELP, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Task,
}

const HELP: &str = "\
{about}

A cluster on this machine (as root):
  up           build, start a cluster, wait until its nodes are Ready, run a demo
  status       show servers, nodes, pods, processes, and eBPF programs with their attach points
  node-exec    run a command in the network namespace and cgroup of a node
  down         remove the cluster and everything that `up` changed

Build:
  build        release binaries, programs of the images, and the eBPF object, into target/skep/bin
  package      .deb, .rpm, tarball and container images, into target/package
  manual       the manual as HTML with a search, into target/manual
  release      build and check all files of a release, into target/release-VERSION
  load         load the eBPF programs: verifier statistics, log records

Test:
  check        build, lint and test only what an edit needs
  test         format, lints, unit tests and two clusters; --second-stage runs the rest of the gate
  soak         bring faults to a cluster under load, and check that it recovers
  tidy         repository rules: dependencies between crates, names, file sizes, links
  conformance  run Kubernetes' conformance suite against a new cluster
  fuzz         coverage-guided fuzzing of all parsers
  bench        run benchmarks, which fail for a defect or a regression
  chart        draw docs/comparison.svg from the recorded results of benchmarks
  docs         write the generated sections of docs/configuration.md
  facts        write the facts about Kubernetes' kinds from its Go types

{usage-heading} {usage}
Run `cargo xtask COMMAND --help` for the options of a command.
";

#[derive(Subcommand)]
enum Task {
    #[command(flatten)]
    Cluster(ClusterTask),
    /// Build release binaries, the programs of the images, and the eBPF object, into target/skep/bin.
    Build {
        /// Build only the eBPF object, and update the copy that is compiled into skep-agent.
        #[arg(long)]
        ebpf: bool,
    },
    /// Build the packages for users: .deb, .rpm, tarball and container images, into target/package.
    Package {
        /// Build packages and images for trials within minutes: with the unoptimized programs of `up`, and without compression.
        #[arg(long)]
        dev: bool,
        /// Also build for this architecture: aarch64 (or arm64) on x86-64. The image then has both.
        #[arg(long, value_name = "ARCHITECTURE", default_value = Architecture::HOST.name, hide_default_value = true)]
        target: Architecture,
        /// Sign SHA256SUMS, the digests of all packages, with this key of GnuPG: a fingerprint or a user ID.
        #[arg(long, value_name = "KEY")]
        sign: Option<String>,
    },
    /// Build the manual as HTML with a search, into target/manual. Fails if a link or an anchor is broken.
    Manual,
    /// Build packages, images, chart, manual and install script from a clean commit into target/release-VERSION/files, and run the checks
    /// that block a release. That takes hours, as root on an idle machine. A second run continues with the steps that have not passed on
    /// this commit. Exits with 1 while a step blocks the release.
    Release(release::ReleaseArgs),
    /// Load the eBPF programs, print the verifier's statistics, and attach them to an interface or a cgroup until Ctrl-C.
    Load(LoadArgs),
    Check(check::CheckArgs),
    /// Run the first stage of the gate: the groups fmt, tidy, deny, advisories, clippy, unit and smoke. The second stage has clippy-all,
    /// ruff, scripts, doc, clients, alone, machines, integration, bpf, api, e2e, slow and docker.
    Test(gate::TestArgs),
    /// Bring seeded faults to a cluster of three machines under load: kills, freezes, partitions, full disks, wrong clocks and damaged
    /// files. After each, the cluster has to work within a minute, with all acknowledged writes.
    Soak(gate::soak::SoakArgs),
    /// Check the repository's rules: dependencies between crates, I/O in pure code, names of kinds in generic code, names of
    /// types, file sizes, links in documents, tests of promises.
    Tidy,
    /// Draw `docs/comparison.svg` from the results of `bench --json` in `xtask/src/bench/recorded`.
    Chart,
    /// Write the sections of `docs/configuration.md` that list flags and settings, from the programs' definitions.
    Docs,
    /// Write the generated tables in `control-plane/api/schema/facts` from the Go types of Kubernetes, and print the fields that are new.
    Facts {
        /// The folder of the module k8s.io/api. The modules apimachinery, apiextensions-apiserver and kube-aggregator must be beside it,
        /// as in `staging/src/k8s.io` of Kubernetes' source.
        #[arg(value_name = "DIR")]
        api: PathBuf,
    },
    /// Run Kubernetes' conformance tests, others of its tests or those of Gateway API against a new cluster and record the results in `tests/conformance`.
    /// Exits with 1 if a test fails.
    Conformance(ConformanceArgs),
    /// Fuzz all parsers with libFuzzer; the targets are in `tests/fuzz`. Exits with 1 if a target fails.
    Fuzz(FuzzArgs),
    /// Run a benchmark. Exits with 1 for a defect, a broken promise of SPECIFICATION.md, or a ratio that misses its floor. Without a
    /// name, lists the benchmarks.
    Bench {
        /// Name of the benchmark.
        target: Option<String>,
        /// Print a line of JSON for each result.
        #[arg(long)]
        json: bool,
        /// Do not exit with 1 for a ratio that misses its floor.
        #[arg(long)]
        promises: bool,
        /// Directory of the cluster [default: target/cluster].
        #[arg(long)]
        dir: Option<PathBuf>,
        /// Folder with the programs to compare with: kube-apiserver and etcd for `api`, etcd for `store`, the whole control
        /// plane for `scale`, and for `dataplane` and `failover` also kubelet and kube-proxy. xtask/src/bench/README.md lists the files of k3s,
        /// Cilium, kwok and kube-burner.
        #[arg(long)]
        against: Option<PathBuf>,
        /// The etcd that `store` is compared with [default: the one in --against, or on PATH, or else Debian's].
        #[arg(long, value_name = "PATH")]
        etcd: Option<PathBuf>,
        /// Duration of the load in `node-port`; minimum duration of each load on Skep's store in `store`.
        #[arg(long, value_name = "MINUTES", value_parser = minutes, default_value = "1")]
        churn: Duration,
        /// In `scale`: fill a cluster of 5,000 nodes. The shorter run precedes that only with --against.
        #[arg(long)]
        long: bool,
        /// In `scale`, `burner` and `churn`: a factor above 0 and up to 1 on the numbers of nodes and objects, for a trial; in `failover`
        /// on the durations of the parts about lost nodes.
        #[arg(long, value_parser = factor, default_value = "1")]
        factor: f64,
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        dataplane: DataplaneOptions,
    },
}

/// Runs the command line and returns the exit code.
#[must_use]
pub fn main() -> ExitCode {
    let mark =
        |why: anyhow::Error| if why.is::<CannotRun>() { why.context(release::CANNOT_RUN) } else { why };
    exit_code(run(Cli::parse().command).map_err(mark))
}

/// The definition of the command line, for tests.
#[must_use]
pub fn definition() -> clap::Command {
    Cli::command()
}

fn minutes(text: &str) -> Result<Duration, ParseIntError> {
    text.parse::<u32>().map(|minutes| Duration::from_secs(60 * u64::from(minutes)))
}

fn run(task: Task) -> Result<ExitCode> {
    let layout = Layout::find();
    match task {
        Task::Cluster(task) => return xtask_base::cli::run(task),
        Task::Build { ebpf } => {
            if ebpf {
                builder::build_ebpf(&layout)?;
            } else {
                builder::build(&layout, builder::Profile::Release)?;
            }
            ebpf::embedded::refresh(&layout.root, &layout.bin().join("skep-ebpf.o"))?;
            eprintln!("ok  everything is in {}", layout.bin().display());
        }
        Task::Package { dev, target, sign } => {
            let key = sign.map(package::SigningKey::named).transpose()?;
            let profile = if dev { builder::Profile::Dev } else { builder::Profile::Release };
            for file in package::all(&layout, profile, target, key.as_ref())? {
                println!("{}", file.display());
            }
        }
        Task::Manual => println!("{}", manual::build(&layout)?.join("index.html").display()),
        Task::Release(args) => return release::run(&layout, &args),
        Task::Load(args) => load::load(args)?,
        Task::Check(args) => check::run(&layout, &args)?,
        Task::Test(args) => gate::test(&layout, &args)?,
        Task::Soak(args) => gate::soak::run(&layout, &args)?,
        Task::Tidy => {
            let faults = tidy::check(&layout, &gate::staged())?;
            for fault in &faults {
                println!("{}: {}", fault.at, fault.what);
            }
            if !faults.is_empty() {
                bail!("{} violations of the repository's rules", faults.len());
            }
            println!("tidy");
        }
        Task::Chart => bench::chart::write(&layout.root)?,
        Task::Docs => docs::write(&layout)?,
        Task::Facts { api } => facts::write(&layout.root, &api)?,
        Task::Conformance(args) => return conformance::run(&layout, &args),
        Task::Fuzz(args) => return fuzz::run(&layout, &args),
        Task::Bench {
            target,
            json,
            promises,
            dir,
            against,
            etcd,
            churn,
            long,
            factor,
            selection,
            dataplane,
        } => {
            let dir = dir.unwrap_or_else(|| layout.cluster());
            let context = BenchContext {
                layout: &layout,
                dir: &dir,
                against: against.as_deref(),
                etcd: etcd.as_deref(),
                churn,
                long,
                factor,
                selection: &selection,
                dataplane: &dataplane,
            };
            return bench::run(&context, target.as_deref(), json, promises);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn factor(text: &str) -> Result<f64, &'static str> {
    let factor = text.parse().ok().filter(|factor| *factor > 0.0 && *factor <= 1.0);
    factor.ok_or("choose a number above 0 and up to 1, such as 0.1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn churn_of_the_store_is_in_minutes() {
        let churn = |line: &str| {
            let words = ["xtask", "bench", "store"].into_iter().chain(line.split_whitespace());
            match Cli::try_parse_from(words).ok()?.command {
                Task::Bench { churn, .. } => Some(churn.as_secs()),
                _ => None,
            }
        };
        assert_eq!((churn(""), churn("--churn 30")), (Some(60), Some(1800)));
        assert_eq!(churn("--churn long"), None);
    }

    #[test]
    fn second_stage_refuses_groups_and_long() {
        let parses = |more: &[&str]| {
            Cli::try_parse_from([&["xtask", "test", "--second-stage"], more].concat()).is_ok()
        };
        assert!(parses(&[]) && !parses(&["unit"]) && !parses(&["--long"]));
    }

    #[test]
    fn overview_lists_all_commands() {
        let definition = definition();
        definition.clone().debug_assert();
        for command in definition.get_subcommands() {
            assert!(HELP.contains(&format!("\n  {} ", command.get_name())), "{}", command.get_name());
        }
        let listed = HELP.lines().filter(|line| line.starts_with("  ")).count();
        assert_eq!(listed, definition.get_subcommands().count());
    }
}
