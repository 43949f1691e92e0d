//! The command line.

use std::num::ParseIntError;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, CommandFactory, Parser, Subcommand};

use crate::architecture::Architecture;
use crate::bench::{self, BenchContext, DataplaneOptions, Selection};
use crate::cluster::{self, Config, containerd, demo, down, node_exec, status, traffic, up};
use crate::conformance::{self, ConformanceArgs};
use crate::ebpf;
use crate::fuzz::{self, FuzzArgs};
use crate::layout::Layout;
use crate::load::{self, LoadArgs};
use crate::{at_end, builder, docs, gate, kubectl, package, prereq, tidy};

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
  package      .deb, .rpm, tarball and container image, into target/package
  load         load the eBPF programs: verifier statistics, log records

Test:
  test         the gate: format, lints, repository rules, unit tests, eBPF tests, whole clusters
  tidy         repository rules: dependencies between crates, names, file sizes, links
  conformance  run Kubernetes' conformance suite against a new cluster
  fuzz         coverage-guided fuzzing of all parsers
  bench        run benchmarks and compare the results with the goals
  docs         write the generated sections of docs/configuration.md

{usage-heading} {usage}
Run `cargo xtask COMMAND --help` for the options of a command.
";

#[derive(Subcommand)]
enum Task {
    /// Build, start a cluster, wait until its nodes are Ready, and run a demo. If the cluster exists, start its stopped
    /// processes, and restart the processes whose program was rebuilt.
    Up(UpArgs),
    /// Remove a cluster and everything that `up` changed: processes, pods, namespaces, interfaces, pins, cgroups, mounts.
    Down {
        /// Directory of the cluster [default: target/cluster].
        #[arg(long)]
        dir: Option<PathBuf>,
        /// Keep the cluster's data, so that the next `up` continues with it.
        #[arg(long)]
        keep_data: bool,
    },
    /// Show servers, nodes, pods, processes, and loaded eBPF programs with their attach points.
    Status {
        /// Directory of the cluster [default: target/cluster].
        #[arg(long)]
        dir: Option<PathBuf>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Run a command in the network namespace and cgroup of a node.
    NodeExec {
        /// Directory of the cluster [default: target/cluster].
        #[arg(long)]
        dir: Option<PathBuf>,
        /// Name of the node, or its number, counted from 1.
        node: String,
        /// The command with its arguments.
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Build release binaries, the programs of the images, and the eBPF object, into target/skep/bin.
    Build {
        /// Build only the eBPF object, and update the copy that is compiled into skep-agent.
        #[arg(long)]
        ebpf: bool,
    },
    /// Build the packages for users: .deb, .rpm, tarball and container image, into target/package.
    Package {
        /// Build packages for tests: with the dev profile, and without compression.
        #[arg(long)]
        dev: bool,
        /// Also build for this architecture: aarch64 (or arm64) on x86-64. The image then has both.
        #[arg(long, value_name = "ARCHITECTURE", default_value = Architecture::HOST.name, hide_default_value = true)]
        target: Architecture,
        /// Sign SHA256SUMS, the digests of all packages, with this key of GnuPG: a fingerprint or a user ID.
        #[arg(long, value_name = "KEY")]
        sign: Option<String>,
    },
    /// Load the eBPF programs, print the verifier's statistics, and attach them to an interface or a cgroup until Ctrl-C.
    Load(LoadArgs),
    /// Run the gate. The groups of its first stage are fmt, tidy, deny, advisories, clippy, ruff, scripts, doc, unit, bpf, api and e2e.
    /// The groups runtimes, upgrade and arm are parts of machines with --long.
    Test(gate::TestArgs),
    /// Check the repository's rules: dependencies between crates, I/O in pure code, names of kinds in generic code, names of
    /// types, file sizes, links in documents, tests of promises.
    Tidy,
    /// Write the sections of `docs/configuration.md` that list flags and settings, from the programs' definitions.
    Docs,
    /// Run Kubernetes' conformance tests, others of its tests or those of Gateway API against a new cluster and record the results in `tests/conformance`.
    /// Exits with 1 if a test fails.
    Conformance(ConformanceArgs),
    /// Fuzz all parsers with libFuzzer; the targets are in `tests/fuzz`. Exits with 1 if a target fails.
    Fuzz(FuzzArgs),
    /// Run a benchmark and compare the results with the goals. Exits with 1 if a goal is missed. Without a name, lists the
    /// benchmarks.
    Bench {
        /// Name of the benchmark.
        target: Option<String>,
        /// Print a line of JSON for each result.
        #[arg(long)]
        json: bool,
        /// Directory of the cluster [default: target/cluster].
        #[arg(long)]
        dir: Option<PathBuf>,
        /// Folder with the programs to compare with: kube-apiserver and etcd for `api`, etcd for `store`, the whole control
        /// plane for `scale`, and for `dataplane` also kubelet and kube-proxy.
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
        /// In `scale`: a factor above 0 and up to 1 on the numbers of nodes and pods, for a trial.
        #[arg(long, value_parser = factor, default_value = "1")]
        factor: f64,
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        dataplane: DataplaneOptions,
    },
}

/// Arguments of `cargo xtask up`.
#[derive(Args)]
struct UpArgs {
    /// Directory of the cluster [default: target/cluster].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Port of the API server [default: 6443, or the next free one].
    #[arg(long)]
    port: Option<u16>,
    /// Number of nodes in network namespaces, instead of the machine itself as the only node. Such nodes reach only each
    /// other and this machine, so they cannot pull images.
    #[arg(long, value_name = "N")]
    agents: Option<u8>,
    /// Number of API servers: 1, 3 or 5 [default: 1]. Three tolerate one failure, five tolerate two. With several servers, all but the
    /// first run in network namespaces, and so do the nodes (one, unless --agents is given).
    #[arg(long, value_name = "N")]
    servers: Option<u8>,
    /// Give the servers one address, which moves between them. Each server then runs on a node, so there are at least as many nodes.
    #[arg(long)]
    api_address: bool,
    /// Number of networks over which the nodes of --agents are distributed. The router between the networks has no routes to pods.
    #[arg(long, value_name = "N", requires = "agents", default_value_t = 1)]
    networks: u8,
    /// Argument for all agents, such as `--lb-mode=dsr`; can be repeated (see `skep-agent --help`).
    #[arg(long = "agent-arg", value_name = "ARG", allow_hyphen_values = true)]
    agent_args: Vec<String>,
    /// Run the gateway, which serves Ingresses and routes: with --agents at addresses of a pool, otherwise at this machine's address.
    #[arg(long)]
    gateway: bool,
    /// Do not run the demo.
    #[arg(long)]
    no_demo: bool,
    /// Use the binaries of the last build.
    #[arg(long)]
    no_build: bool,
}

/// Runs the command line and returns the exit code.
#[must_use]
pub fn main() -> ExitCode {
    match run(Cli::parse().command) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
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
    let cluster_dir = |dir: Option<PathBuf>| dir.unwrap_or_else(|| layout.cluster());
    match task {
        Task::Up(args) => return start_cluster(&layout, &cluster_dir(args.dir.clone()), args),
        Task::Down { dir, keep_data } => return remove_cluster(&cluster_dir(dir), keep_data),
        Task::Status { dir, json } => {
            let status = status::status(&Config::existing(&cluster_dir(dir))?)?;
            if json {
                println!("{}", serde_json::to_string_pretty(&status)?);
            } else {
                print!("{}", status.render());
            }
        }
        Task::NodeExec { dir, node, command } => {
            return node_exec::node_exec(&Config::existing(&cluster_dir(dir))?, &node, &command);
        }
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
        Task::Load(args) => load::load(args)?,
        Task::Test(args) => gate::test(&layout, &args)?,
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
        Task::Docs => docs::write(&layout)?,
        Task::Conformance(args) => return conformance::run(&layout, &args),
        Task::Fuzz(args) => return fuzz::run(&layout, &args),
        Task::Bench { target, json, dir, against, etcd, churn, long, factor, selection, dataplane } => {
            let dir = cluster_dir(dir);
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
            return bench::run(&context, target.as_deref(), json);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn factor(text: &str) -> Result<f64, &'static str> {
    let factor = text.parse().ok().filter(|factor| *factor > 0.0 && *factor <= 1.0);
    factor.ok_or("choose a number above 0 and up to 1, such as 0.1")
}

fn start_cluster(layout: &Layout, dir: &Path, args: UpArgs) -> Result<ExitCode> {
    prereq::kernel_ready()?;
    prereq::disk_ready(dir, 1)?;
    prereq::ensure(&[prereq::BUILD, prereq::RUN])?;
    let servers = args.servers.unwrap_or(1);
    let agents = args.agents.or(args.api_address.then_some(servers)).or((servers > 1).then_some(1));
    let nodes = agents.map(|agents| (agents, args.networks));
    let adjust = |config: Config| -> Result<Config> {
        let config = config.with_servers(servers)?;
        let config = if args.api_address { config.with_api_address()? } else { config };
        Ok(Config { agent_args: args.agent_args.clone(), gateway: args.gateway, ..config })
    };
    // Mistakes are reported before the build, and nothing is reserved until it has succeeded.
    {
        let _lock = cluster::lock::machine()?;
        if existing_cluster(dir, &args)?.is_none() {
            adjust(cluster::new::plan(dir, "skep", nodes, &cluster::new::running())?)?;
            args.port.map_or(Ok(()), cluster::new::ensure_available)?;
        }
    }
    if !args.no_build {
        builder::build(layout, builder::Profile::Dev)?;
    }
    let _lock = cluster::lock::cluster(dir)?;
    let config = match existing_cluster(dir, &args)? {
        Some(config) => config,
        None => cluster::new::cluster(dir, "skep", nodes, args.port, adjust)?,
    };
    let option = args.dir.map_or_else(String::new, |dir| format!(" --dir {}", dir.display()));
    let hint = format!(
        "the cluster is incomplete: `cargo xtask up{option}` continues its start, `cargo xtask down{option}` removes it"
    );
    let api = at_end::or_else(|| up::up(&config, layout), move || eprintln!("{hint}"))?;
    let mut map = None;
    if !args.no_demo {
        println!("\n{}", demo::demo(&config, layout, &api)?.render());
        map = Some(crate::cluster::map::serve(&config, layout)?);
    }
    println!(
        "\nThe cluster is running. To use it:\n\n  export KUBECONFIG={} PATH={}:$PATH\n  kubectl get nodes",
        config.kubeconfig().display(),
        layout.bin().display()
    );
    if config.servers > 1 {
        println!("\nEach of the {} servers has a kubeconfig:", config.servers);
        for server in config.all_servers() {
            println!("  {}  (server {})", config.server_kubeconfig(&server).display(), server.ip);
        }
    }
    if let Some(address) = config.api_address {
        println!("\nThe API address is {address}:\n  {}", config.api_address_kubeconfig().display());
    }
    println!("\nImages that are on all nodes: {}, {}", containerd::DEMO_IMAGE, containerd::PAUSE_IMAGE);
    println!("To remove the cluster: cargo xtask down{option}");
    let has_kubectl = kubectl::own().is_some();
    if !has_kubectl {
        println!("\nThere is no kubectl on PATH: {}.", kubectl::HINT);
    }
    println!("\n{}", traffic::commands(map.as_deref(), has_kubectl));
    Ok(ExitCode::SUCCESS)
}

/// The cluster in `dir`, which must suit the arguments; `None` if the directory can get a new one.
fn existing_cluster(dir: &Path, args: &UpArgs) -> Result<Option<Config>> {
    let Some(config) = cluster::find(dir)? else { return cluster::new::ensure_empty(dir).map(|()| None) };
    if let Some(difference) = difference(&config, args) {
        bail!("{difference}: remove it first with `cargo xtask down --dir {}`", dir.display());
    }
    cluster::record::ensure_no_conflict(&config)?;
    Ok(Some(config))
}

/// How an existing cluster differs from the arguments of `up`.
fn difference(config: &Config, args: &UpArgs) -> Option<String> {
    let dir = config.dir.display();
    if !config.dir.join("cluster.json").exists() {
        return Some(format!("the directory {dir} of a running cluster was deleted"));
    }
    if args.port.is_some_and(|port| port != config.secure_port) {
        return Some(format!("the API server of the cluster in {dir} has port {}", config.secure_port));
    }
    let nodes = config.lan.map(|_| (config.nodes.len(), config.networks));
    if args.agents.is_some_and(|agents| nodes != Some((agents.into(), args.networks))) {
        return Some(match nodes {
            None => format!("the only node of the cluster in {dir} is the machine itself"),
            Some((nodes, networks)) => {
                format!("the cluster in {dir} has --agents {nodes} --networks {networks}")
            }
        });
    }
    if args.servers.is_some_and(|servers| servers != config.servers) {
        return Some(format!("the cluster in {dir} has --servers {}", config.servers));
    }
    if args.gateway && !config.gateway {
        return Some(format!("the cluster in {dir} has no gateway"));
    }
    if args.api_address && config.api_address.is_none() {
        return Some(format!("the cluster in {dir} has no API address"));
    }
    let other_arguments = !args.agent_args.is_empty() && args.agent_args != config.agent_args;
    other_arguments
        .then(|| format!("the agents of the cluster in {dir} were started with different arguments"))
}

fn remove_cluster(dir: &Path, keep_data: bool) -> Result<ExitCode> {
    let Some(config) = cluster::find(dir)? else {
        println!("there is no cluster in {}", dir.display());
        return Ok(ExitCode::SUCCESS);
    };
    if !nix::unistd::geteuid().is_root() {
        bail!(
            "removing a cluster needs root: run `sudo -E env PATH=\"$PATH\" cargo xtask down --dir {}`",
            dir.display()
        );
    }
    // A full or read-only disk must not prevent the removal.
    let _lock = cluster::lock::cluster(dir).ok();
    // Another command may have replaced the cluster while this one waited.
    let config = cluster::find(dir)?.unwrap_or(config);
    let step = crate::ui::Step::begin(format!("removing cluster {}", config.name));
    let remaining = down::down(&config, keep_data);
    if remaining.is_empty() {
        step.done("");
        return Ok(ExitCode::SUCCESS);
    }
    drop(step);
    for sentence in &remaining {
        eprintln!("not removed: {sentence}");
    }
    if config.dir.exists() {
        eprintln!("the configuration of the cluster was kept, so that the command can be repeated");
    }
    Ok(ExitCode::FAILURE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_cluster_with_other_options_is_not_changed() {
        let dir = std::env::temp_dir().join(format!("skep-xtask-difference-{}", std::process::id()));
        let difference = |config: &Config, line: &str| {
            let words = ["xtask", "up"].into_iter().chain(line.split_whitespace());
            let Task::Up(args) = Cli::parse_from(words).command else { panic!("not `up`") };
            difference(config, &args)
        };
        let machine = Config::new(&dir).unwrap();
        assert!(difference(&machine, "").unwrap().contains("deleted"));
        machine.save().unwrap();
        let nodes = machine.clone().with_agents(3, "10.245.7.0/24".parse().unwrap(), 2).unwrap();
        for same in ["", "--port 6443", "--servers 1", "--no-demo"] {
            assert_eq!(difference(&machine, same), None, "{same}");
        }
        for same in ["", "--agents 3 --networks 2"] {
            assert_eq!(difference(&nodes, same), None, "{same}");
        }
        for other in ["--port 6444", "--agents 1", "--servers 3", "--gateway", "--agent-arg=--lb-mode=dsr"] {
            assert!(difference(&machine, other).is_some(), "{other}");
        }
        assert!(difference(&nodes, "--agents 3").unwrap().contains("--agents 3 --networks 2"));
        std::fs::remove_dir_all(dir).unwrap();
    }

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
    fn released_commands_still_exist() {
        use skep_reference::released;
        released::check_command("xtask", &definition());
        released::check_names("test-group", "xtask", gate::GROUPS.iter().map(|group| group.name));
        released::check_names("bench", "xtask", bench::names());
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
