//! The programs that run on every node, and how they are started in the node's namespaces and cgroup.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::config::{Config, Node};
use super::{agent, containerd, crio, dns};
use crate::kernel;
use crate::layout::Layout;
use crate::proc::{self, Process};
use crate::run::{command, wrapped};

/// Time limit for the start of a process.
pub const START_TIMEOUT: Duration = Duration::from_secs(120);

/// A program of which every node runs one process.
pub struct Program {
    /// File name.
    pub name: &'static str,
    /// Whether it is built from this checkout. Such a process is replaced after a new build.
    pub built: bool,
    /// Creates its files and returns its command line.
    pub command: fn(&Config, &Node, &Layout) -> Result<Command>,
    /// Whether it is ready.
    pub ready: fn(&Config, &Node) -> bool,
}

/// The container runtime. It does not need the server.
pub const CONTAINERD: Program = Program {
    name: "containerd",
    built: false,
    command: |config, node, layout| containerd::prepare(config, node, containerd::Runtime::Skep(layout)),
    ready: containerd::is_ready,
};

/// The other container runtime.
pub const CRIO: Program = Program {
    name: "crio",
    built: false,
    command: |config, node, _| crio::prepare(config, node),
    ready: crio::is_ready,
};

/// The container runtime of a cluster.
#[must_use]
pub fn runtime(config: &Config) -> &'static Program {
    if config.crio.is_some() { &CRIO } else { &CONTAINERD }
}

/// The node agent.
pub const AGENT: Program =
    Program { name: "skep-agent", built: true, command: agent::command_line, ready: |_, _| true };

/// The DNS server.
pub const DNS: Program =
    Program { name: "skep-dns", built: true, command: dns::command_line, ready: dns::ready };

/// Programs that are started after the server, in this order.
pub const AFTER_SERVER: &[&Program] = &[&DNS, &AGENT];

/// All programs of a node, in the order of their start.
pub fn programs(config: &Config) -> impl Iterator<Item = &'static Program> + use<> {
    [runtime(config)].into_iter().chain(AFTER_SERVER.iter().copied())
}

/// Name of the pid file and log of a node's process.
#[must_use]
pub fn process_name(program: &str, node: &Node) -> String {
    format!("{program}-{}", node.name)
}

/// Starts a program on a node and waits until it is ready. Does not check whether it already runs.
///
/// # Errors
/// When it cannot be started, ends, or is not ready in time; the message has its last log message.
pub fn start(program: &Program, config: &Config, node: &Node, layout: &Layout) -> Result<Process> {
    let name = process_name(program.name, node);
    let inner = (program.command)(config, node, layout)?;
    let process = proc::daemon(&on_node(config, node, &inner), &config.log(&name))?;
    process.write(&config.pid_file(&name))?;
    await_process(&name, config, process, || (program.ready)(config, node))?;
    Ok(process)
}

/// Waits until a process is ready.
///
/// # Errors
/// When it ends or is not ready in time; the message has its last log message.
pub fn await_process(
    name: &str,
    config: &Config,
    process: Process,
    mut ready: impl FnMut() -> bool,
) -> Result<()> {
    let mut ended = false;
    let in_time = proc::until(START_TIMEOUT, || {
        ended = !process.alive();
        ended || ready()
    });
    if ended || !in_time {
        let limit = START_TIMEOUT.as_secs();
        let what = if ended { "exited".to_owned() } else { format!("was not ready within {limit} s") };
        let log = config.log(name);
        bail!("{name} {what}: {} (log: {})", proc::last_message(&log), log.display());
    }
    Ok(())
}

/// Sets the host name, joins the cgroups and executes the program, all with the same pid.
const ENTER: &str = r#"echo "$1" > /proc/sys/kernel/hostname; shift
while [ "$1" != -- ]; do echo 0 > "$1" || exit 1; shift; done
shift; exec "$@""#;

/// The command in the network namespace and cgroup of a node, with the node's name as host name. It is unchanged if the node is
/// the machine itself.
#[must_use]
pub fn on_node(config: &Config, node: &Node, inner: &Command) -> Command {
    let (Some(netns), Some(cgroup)) = (config.netns(node), host_cgroup(config, node)) else {
        return wrapped(command(inner.get_program()), inner.get_args(), inner);
    };
    let mut outer = command("nsenter");
    outer.arg(format!("--net={}", netns.display())).args(["unshare", "--uts", "sh", "-c", ENTER, "sh"]);
    outer.arg(&node.name);
    for root in kernel::cgroup_roots() {
        outer.arg(root.join(&cgroup).join("cgroup.procs"));
    }
    outer.arg("--").arg(inner.get_program());
    wrapped(outer, inner.get_args(), inner)
}

/// The cgroup of a node's daemons, beside those of pods: in cgroup2, only leaf cgroups have processes.
fn host_cgroup(config: &Config, node: &Node) -> Option<std::path::PathBuf> {
    config.cgroup(node).map(|cgroup| cgroup.join("host"))
}

/// Creates the cgroup of a node.
///
/// # Errors
/// When a directory cannot be created.
pub fn make_cgroup(config: &Config, node: &Node) -> Result<()> {
    match host_cgroup(config, node) {
        Some(cgroup) => kernel::make_cgroup(&cgroup),
        None => Ok(()),
    }
}

/// Root of a node's part of the cgroup2 hierarchy; `None` if it is the whole hierarchy.
///
/// # Errors
/// When cgroup2 is not mounted.
pub fn cgroup_root(config: &Config, node: &Node) -> Result<Option<std::path::PathBuf>> {
    let Some(cgroup) = config.cgroup(node) else { return Ok(None) };
    let mount = kernel::mounted("cgroup2").context("cgroup2 is not mounted")?;
    Ok(Some(mount.join(cgroup)))
}

/// Whether a process executes this program file, and not one that was replaced by it.
#[must_use]
pub fn runs_from(process: Process, program: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    let inode = |path: &Path| std::fs::metadata(path).map(|meta| (meta.dev(), meta.ino())).ok();
    let running = inode(Path::new(&format!("/proc/{}/exe", process.pid)));
    running.is_some() && running == inode(program)
}
