//! The commands for clusters.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{Args, Parser};

use crate::cluster::{self, Config, containerd, demo, down, node_exec, status, traffic, up};
use crate::layout::Layout;
use crate::{at_end, builder, kubectl, prereq};

/// Builds, runs and tests Skep from a clone.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
pub enum ClusterTask {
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
}

/// Arguments of `cargo xtask up`.
#[derive(Args)]
pub struct UpArgs {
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

/// Runs a command.
///
/// # Errors
/// Why it failed, with the remedy.
pub fn run(task: ClusterTask) -> Result<ExitCode> {
    let layout = Layout::find();
    let cluster_dir = |dir: Option<PathBuf>| dir.unwrap_or_else(|| layout.cluster());
    match task {
        ClusterTask::Up(args) => return start_cluster(&layout, &cluster_dir(args.dir.clone()), args),
        ClusterTask::Down { dir, keep_data } => return remove_cluster(&cluster_dir(dir), keep_data),
        ClusterTask::Status { dir, json } => {
            let status = status::status(&Config::existing(&cluster_dir(dir))?)?;
            if json {
                println!("{}", serde_json::to_string_pretty(&status)?);
            } else {
                print!("{}", status.render());
            }
        }
        ClusterTask::NodeExec { dir, node, command } => {
            return node_exec::node_exec(&Config::existing(&cluster_dir(dir))?, &node, &command);
        }
    }
    Ok(ExitCode::SUCCESS)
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
    cluster::lan::ensure_here(&config)?;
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
            "removing a cluster needs root: run `sudo env HOME=\"$HOME\" PATH=\"$PATH\" cargo xtask down --dir {}`",
            dir.display()
        );
    }
    // A full or read-only disk must not prevent the removal.
    let _lock = cluster::lock::cluster(dir).ok();
    // Another command may have replaced the cluster while this one waited.
    let config = cluster::find(dir)?.unwrap_or(config);
    cluster::lan::ensure_here(&config)?;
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
            let ClusterTask::Up(args) = ClusterTask::parse_from(words) else { panic!("not `up`") };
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
}
