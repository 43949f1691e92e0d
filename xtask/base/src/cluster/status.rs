//! `cargo xtask status`: processes, servers, nodes, pods, and eBPF programs with their attach points.

use std::path::Path;

use anyhow::Result;
use serde::Serialize;
use serde_json::Value;
use skep_dataplane::status_from_pins;

use super::config::Config;
use super::servers::{self, Member};
use super::{Server, processes};
use crate::api::{Api, condition};
use crate::kernel;
use crate::proc::Process;
use crate::ui::Table;

/// The state of a cluster.
#[derive(Debug, Serialize)]
pub struct Status {
    /// Its name.
    pub cluster: String,
    /// Its directory.
    pub dir: String,
    /// Why the API server did not respond, if it did not.
    pub api_error: Option<String>,
    /// Its processes.
    pub processes: Vec<ProcessStatus>,
    /// Its servers, if there are several.
    pub servers: Vec<ServerStatus>,
    /// Its nodes.
    pub nodes: Vec<NodeStatus>,
    /// Its pods.
    pub pods: Vec<PodStatus>,
    /// Loaded programs.
    pub programs: Vec<ProgramStatus>,
    /// Kernel memory of the eBPF maps, in bytes.
    pub map_bytes: u64,
}

/// One process.
#[derive(Debug, Serialize)]
pub struct ProcessStatus {
    /// Program; of further servers also their number.
    pub name: String,
    /// Its node; none for a server.
    pub node: Option<String>,
    /// Its pid while it runs.
    pub pid: Option<i32>,
    /// Resident memory in bytes while it runs.
    pub resident: Option<u64>,
}

/// One of several servers.
#[derive(Debug, Serialize)]
pub struct ServerStatus {
    /// Name of its process.
    pub name: String,
    /// URL.
    pub url: String,
    /// Its part in the cluster: `leader`, `follower`, or why it is neither.
    pub role: &'static str,
    /// Kubeconfig of the administrator.
    pub kubeconfig: String,
}

/// One node.
#[derive(Debug, Serialize)]
pub struct NodeStatus {
    /// Name.
    pub name: String,
    /// Whether its `Ready` condition is true.
    pub ready: bool,
    /// Kubelet version it reports.
    pub version: String,
}

/// One pod.
#[derive(Debug, Serialize)]
pub struct PodStatus {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Phase.
    pub phase: String,
    /// Whether its `Ready` condition is true.
    pub ready: bool,
    /// Address.
    pub ip: String,
    /// Node.
    pub node: String,
}

/// One loaded program.
#[derive(Debug, Serialize)]
pub struct ProgramStatus {
    /// Name.
    pub name: String,
    /// Its node.
    pub node: String,
    /// The kernel's id of it.
    pub id: u32,
    /// Its attach points.
    pub attached: Vec<String>,
}

/// Reads the state of all components. Without the API server, nodes and pods are empty.
///
/// # Errors
/// When pins cannot be read.
pub fn status(config: &Config) -> Result<Status> {
    let processes = processes(config)
        .into_iter()
        .map(|daemon| {
            let process = Process::read(&config.pid_file(&daemon.name)).ok().flatten().filter(Process::alive);
            let pid = process.map(|process| process.pid);
            let name = if daemon.node.is_none() { daemon.name } else { daemon.program.to_owned() };
            ProcessStatus { name, node: daemon.node, pid, resident: pid.and_then(resident) }
        })
        .collect();
    let api = if config.servers > 1 { servers::answering(config) } else { Api::open(&config.kubeconfig()) };
    let servers = if config.servers > 1 { server_states(config, api.as_ref().ok()) } else { Vec::new() };
    let (nodes, pods, api_error) = match api.and_then(|api| objects(&api)) {
        Ok((nodes, pods)) => (nodes, pods, None),
        Err(error) => (Vec::new(), Vec::new(), Some(format!("{error:#}"))),
    };
    let (mut programs, mut map_bytes) = (Vec::new(), 0);
    for node in &config.nodes {
        // The names of interfaces can be read only in their own namespace.
        let netns = config.netns(node);
        let read = || status_from_pins(Path::new("/sys/fs/bpf"), &config.name, &node.name);
        let kernel = kernel::in_netns(netns.as_deref(), read)??;
        map_bytes += kernel.map_bytes();
        programs.extend(kernel.programs.into_iter().map(|program| ProgramStatus {
            name: program.name,
            node: node.name.clone(),
            id: program.id,
            attached: program.attach_points,
        }));
    }
    let (cluster, dir) = (config.name.clone(), config.dir.display().to_string());
    Ok(Status { cluster, dir, api_error, processes, servers, nodes, pods, programs, map_bytes })
}

/// Resident memory of a process, in bytes.
#[must_use]
pub fn resident(pid: i32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().trim_end_matches("kB").trim().parse::<u64>().ok()? * 1024)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// The state of all servers. `api` is one that answers.
fn server_states(config: &Config, api: Option<&Api>) -> Vec<ServerStatus> {
    let members = api.and_then(|api| servers::members(api).ok());
    let status = |server: Server| ServerStatus {
        role: role(members.as_deref(), &config.peer_address(&server)),
        url: format!("https://{}:{}", server.ip, config.secure_port),
        kubeconfig: config.server_kubeconfig(&server).display().to_string(),
        name: server.name,
    };
    config.all_servers().map(status).collect()
}

/// The role of the server with this address.
fn role(members: Option<&[Member]>, address: &str) -> &'static str {
    let Some(members) = members else { return "unknown" };
    match members.iter().find(|member| member.address == address) {
        None => "not a member",
        Some(member) if member.leader => "leader",
        Some(member) if !member.answering => "does not answer",
        Some(member) if !member.voter => "joining",
        Some(_) => "follower",
    }
}

fn objects(api: &Api) -> Result<(Vec<NodeStatus>, Vec<PodStatus>)> {
    let nodes = api.list("/api/v1/nodes")?;
    let nodes = nodes.iter().map(|node| NodeStatus {
        name: text(&node["metadata"]["name"]),
        ready: condition(node, "Ready") == Some("True"),
        version: text(&node["status"]["nodeInfo"]["kubeletVersion"]),
    });
    let pods = api
        .list("/api/v1/pods")?
        .iter()
        .map(|pod| PodStatus {
            namespace: text(&pod["metadata"]["namespace"]),
            name: text(&pod["metadata"]["name"]),
            phase: text(&pod["status"]["phase"]),
            ready: condition(pod, "Ready") == Some("True"),
            ip: text(&pod["status"]["podIP"]),
            node: text(&pod["spec"]["nodeName"]),
        })
        .collect();
    Ok((nodes.collect(), pods))
}

impl Status {
    /// As tables.
    #[must_use]
    pub fn render(&self) -> String {
        let yes = |ready: bool| if ready { "yes" } else { "no" }.to_owned();
        let mut processes = Table::new(&["PROCESS", "NODE", "PID", "RESIDENT MiB"]);
        for process in &self.processes {
            let pid = process.pid.map_or("not running".to_owned(), |pid| pid.to_string());
            let resident = process.resident.map(|bytes| format!("{:.1}", bytes as f64 / 1048576.0));
            let node = process.node.clone().unwrap_or_default();
            processes.row([process.name.clone(), node, pid, resident.unwrap_or_default()]);
        }
        let mut servers = Table::new(&["SERVER", "ROLE", "URL", "KUBECONFIG"]);
        for server in &self.servers {
            let role = server.role.to_owned();
            servers.row([server.name.clone(), role, server.url.clone(), server.kubeconfig.clone()]);
        }
        let servers = if self.servers.is_empty() { String::new() } else { servers.render() + "\n" };
        let mut nodes = Table::new(&["NODE", "READY", "VERSION"]);
        for node in &self.nodes {
            nodes.row([node.name.clone(), yes(node.ready), node.version.clone()]);
        }
        let mut pods = Table::new(&["NAMESPACE", "POD", "PHASE", "READY", "IP", "NODE"]);
        for pod in &self.pods {
            let pod = [&pod.namespace, &pod.name, &pod.phase, &yes(pod.ready), &pod.ip, &pod.node];
            pods.row(pod.map(Clone::clone));
        }
        let mut programs = Table::new(&["PROGRAM", "NODE", "ID", "ATTACHED TO"]);
        for program in &self.programs {
            let (name, node) = (program.name.clone(), program.node.clone());
            programs.row([name, node, program.id.to_string(), program.attached.join(", ")]);
        }
        let api = match &self.api_error {
            Some(error) => format!("The API server does not respond: {error}\n"),
            None => format!("{}\n{}", nodes.render(), pods.render()),
        };
        format!(
            "Cluster {} in {}\n\n{}\n{servers}{api}\n{}\neBPF maps: {:.1} MiB of kernel memory\n",
            self.cluster,
            self.dir,
            processes.render(),
            programs.render(),
            self.map_bytes as f64 / 1048576.0
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_without_an_answer_is_no_follower() {
        let member = |address: &str, leader: bool, answering: bool| Member {
            id: String::new(),
            address: address.to_owned(),
            leader,
            voter: true,
            answering,
        };
        let members = [member("a", true, true), member("b", false, true), member("c", false, false)];
        let roles = ["a", "b", "c", "d"].map(|address| role(Some(&members), address));
        assert_eq!(roles, ["leader", "follower", "does not answer", "not a member"]);
        assert_eq!(role(None, "a"), "unknown");
    }
}
