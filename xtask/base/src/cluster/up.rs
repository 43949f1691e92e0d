//! `cargo xtask up`: starts a cluster and waits until its nodes are Ready.

use std::fs;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use serde_json::json;

use super::config::{Config, Node};
use super::program::{
    AFTER_SERVER, AGENT, Program, await_process, make_cgroup, process_name, runs_from, runtime, start,
};
use super::undo::Undo;
use super::{containerd, lan, lock, record, servers};
use crate::api::{Api, condition, elements};
use crate::layout::Layout;
use crate::proc::{Process, in_parallel};
use crate::ui::Step;

/// Program and process name of the server.
pub const SERVER: &str = "skep-server";

/// Starts the cluster, or those of its processes that do not run. The binaries must have been built.
///
/// # Errors
/// When a process does not start; the message has its last log message.
pub fn up(config: &Config, layout: &Layout) -> Result<Api> {
    prepare(config)?;
    start_runtime_and_servers(config, layout)?;
    let api = Api::open(&config.kubeconfig())?;
    if config.gateway && config.lan.is_some() {
        create_pool(config, &api)?;
    }
    for program in AFTER_SERVER {
        on_every_node(program, config, layout)?;
    }
    wait_ready(config, &api)?;
    Ok(api)
}

/// Creates the AddressPool `default` on the nodes' network, with a range for each family of the cluster, unless it exists.
///
/// # Errors
/// When the server rejects it.
pub fn create_pool(config: &Config, api: &Api) -> Result<()> {
    let lan = config.lan.context("the nodes are not in network namespaces")?;
    let (first, last) = lan.pool();
    let [first6, last6] = [first, last].map(|ip| lan.node6(ip.octets()[3]));
    let mut ranges = vec![format!("{first}-{last}")];
    ranges.extend(config.ipv6.as_ref().map(|_| format!("{first6}-{last6}")));
    let pool = json!({
        "apiVersion": "network.skep.dev/v1", "kind": "AddressPool",
        "metadata": {"name": "default"}, "spec": {"addresses": ranges},
    });
    let response = api.create("/apis/network.skep.dev/v1/addresspools", &pool)?;
    if response.status != 409 {
        response.success().context("cannot create the AddressPool")?;
    }
    Ok(())
}

/// Prepares the machine: directories, sysctls, network namespaces, the network between nodes, cgroups. The configuration is
/// saved first, so that [`super::down`] can revert all of it.
///
/// # Errors
/// When one of them cannot be created, and when another cluster has taken the name or an address range.
pub fn prepare(config: &Config) -> Result<()> {
    let _lock = lock::machine()?;
    record::write(config)?;
    fs::create_dir_all(config.dir.join("logs"))?;
    fs::create_dir_all(config.dir.join("pids"))?;
    Undo::prepare(config)?;
    if let Some(lan) = config.lan {
        let step = Step::begin(format!("creating the network of {} nodes", config.nodes.len()));
        lan::create(config)?;
        step.done(&lan.to_string());
    }
    config.nodes.iter().try_for_each(|node| make_cgroup(config, node))
}

/// Starts the container runtime with the pause and demo images, and at the same time the servers, since neither needs the other.
fn start_runtime_and_servers(config: &Config, layout: &Layout) -> Result<()> {
    let step = Step::begin(format!("starting {} with images, and {SERVER}", runtime(config).name));
    let start_runtime = || {
        start_missing(runtime(config), config, layout)?;
        containerd::import_images(config, layout)
    };
    let (runtime, servers) = thread::scope(|scope| {
        let runtime = scope.spawn(start_runtime);
        let servers = servers::start_all(config, layout);
        (runtime.join().unwrap_or_else(|_| bail!("a thread panicked")), servers)
    });
    runtime?;
    step.done(&format!("{SERVER} {}", servers?));
    Ok(())
}

/// Starts a program on the nodes where it does not run, in parallel.
fn start_missing(program: &Program, config: &Config, layout: &Layout) -> Result<()> {
    in_parallel(&config.nodes, |node| {
        let name = process_name(program.name, node);
        if running(&name, program.built.then_some(program.name), config, layout)?.is_none() {
            start(program, config, node, layout)?;
        }
        Ok(())
    })?;
    Ok(())
}

/// As [`start_missing`]; shows the processes of all nodes.
fn on_every_node(program: &Program, config: &Config, layout: &Layout) -> Result<()> {
    let step = Step::begin(format!("starting {}", program.name));
    start_missing(program, config, layout)?;
    let all = config.nodes.iter().filter_map(|node| {
        let process = Process::read(&config.pid_file(&process_name(program.name, node))).ok()??;
        Some(format!("pid {} on {}", process.pid, node.name))
    });
    step.done(&all.collect::<Vec<_>>().join(", "));
    Ok(())
}

/// The process of this name, if it runs. If `from`, a program of this checkout, was rebuilt since its start, the process is ended
/// and `None` returned.
pub(super) fn running(
    name: &str,
    from: Option<&str>,
    config: &Config,
    layout: &Layout,
) -> Result<Option<Process>> {
    let Some(process) = Process::read(&config.pid_file(name))?.filter(Process::alive) else {
        return Ok(None);
    };
    if from.is_none_or(|from| runs_from(process, &layout.bin().join(from))) {
        return Ok(Some(process));
    }
    end(process);
    Ok(None)
}

/// Ends a process with SIGTERM, or with SIGKILL if it does not end in time.
pub fn end(process: Process) {
    process.signal(Signal::SIGTERM);
    if !process.wait_gone(Duration::from_secs(10)) {
        process.signal(Signal::SIGKILL);
        let _ = process.wait_gone(Duration::from_secs(10));
    }
}

/// The command line of the (first) server.
///
/// # Errors
/// When an address or a range is invalid.
pub fn server_command(config: &Config, layout: &Layout) -> Result<Command> {
    servers::command_line(config, &config.server(1), layout)
}

/// Starts the (first) server and waits until it is ready.
///
/// # Errors
/// When it ends or is not ready in time.
pub fn start_server(config: &Config, layout: &Layout) -> Result<Process> {
    servers::start(config, &config.server(1), layout)
}

/// Waits until all nodes are Ready, and adds this machine's routes to their pods.
fn wait_ready(config: &Config, api: &Api) -> Result<()> {
    let names: Vec<&str> = config.nodes.iter().map(|node| node.name.as_str()).collect();
    let step = Step::begin(format!("waiting for {} to be Ready", names.join(", ")));
    for node in &config.nodes {
        let name = process_name(AGENT.name, node);
        let agent = Process::read(&config.pid_file(&name))?.context("the agent has no pid file")?;
        let mut pods = None;
        let result = await_process(&name, config, agent, || {
            pods = ready(api, node);
            pods.is_some()
        });
        result.with_context(|| not_ready(api, node))?;
        for range in pods.unwrap_or_default() {
            lan::add_route(config, node, &range)?;
        }
    }
    step.done("");
    Ok(())
}

/// Why a node is not Ready, from its condition.
fn not_ready(api: &Api, node: &Node) -> String {
    let object = api.get(&format!("/api/v1/nodes/{}", node.name)).and_then(|response| response.success());
    let object = object.unwrap_or_default();
    let conditions = elements(&object["status"]["conditions"]);
    let ready = conditions.iter().find(|condition| condition["type"] == "Ready");
    let message = ready.and_then(|condition| condition["message"].as_str());
    format!("{} is not Ready ({})", node.name, message.unwrap_or("it has not registered"))
}

/// The pod CIDRs of a node; `None` if it is not Ready.
fn ready(api: &Api, node: &Node) -> Option<Vec<String>> {
    let object =
        api.get(&format!("/api/v1/nodes/{}", node.name)).and_then(|response| response.success()).ok()?;
    let pods =
        object["spec"]["podCIDRs"].as_array()?.iter().filter_map(|range| Some(range.as_str()?.to_owned()));
    (condition(&object, "Ready") == Some("True")).then(|| pods.collect())
}
