//! The cluster's servers. The first one runs in the machine's network namespace, each other one in a namespace of its own on the first
//! network between nodes. In a cluster with an API address, each one runs on a node instead.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use serde::Deserialize;
use serde_json::Value;

use super::config::{Config, Node};
use super::program::{await_process, on_node};
use super::up::{SERVER, running};
use super::{join, new};
use crate::api::Api;
use crate::layout::Layout;
use crate::pebble;
use crate::proc::{self, Process};
use crate::run::{command, wrapped};

/// Numbers of servers that a cluster can have. An even one would survive no more losses than one server less.
const COUNTS: [u8; 3] = [1, 3, 5];

/// A server of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// Its number, counted from 1.
    pub number: u8,
    /// Name of its pid file and log.
    pub name: String,
    /// Address at which nodes, users and other servers reach it.
    pub ip: Ipv4Addr,
}

impl Server {
    /// A name that differs between servers. The first server has the same one as the only server of a cluster.
    fn distinct(&self, name: &str) -> String {
        distinct(name, self.number)
    }
}

fn distinct(name: &str, number: u8) -> String {
    if number == 1 { name.to_owned() } else { format!("{name}-{number}") }
}

/// A server as the servers know each other.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Member {
    /// Its number in the store, as hexadecimal digits.
    pub id: String,
    /// Address and port at which the other servers reach it.
    pub address: String,
    /// Whether it leads.
    pub leader: bool,
    /// Whether it votes. A new server does not until it has all data.
    pub voter: bool,
    /// Whether it answers the leader.
    pub answering: bool,
}

impl Config {
    /// The same cluster with several servers.
    ///
    /// # Errors
    /// When the number is not suitable, or the only node is the machine, so that there is no network for further servers.
    pub fn with_servers(self, servers: u8) -> Result<Self> {
        ensure!(COUNTS.contains(&servers), "--servers {servers}: choose 1, 3 or 5");
        ensure!(
            servers == 1 || self.lan.is_some(),
            "--servers {servers}: several servers need nodes in network namespaces; add --agents 1"
        );
        Ok(Config { servers, ..self })
    }

    /// The same cluster with an API address, and each server on a node.
    ///
    /// # Errors
    /// When a server would have no node on the first network.
    pub fn with_api_address(self) -> Result<Self> {
        let has_nodes = self.nodes.len() >= self.servers.into() && self.networks == 1;
        let lan = self.lan.filter(|_| has_nodes).with_context(|| {
            format!("--api-address: each server needs a node on one network; choose --agents {} and no --networks", self.servers)
        })?;
        Ok(Config { api_address: Some(lan.api_address()), server_ip: lan.node(1), ..self })
    }

    /// The node on which a server runs, if there is one.
    #[must_use]
    pub fn node_of(&self, server: &Server) -> Option<&Node> {
        self.api_address.and(self.nodes.iter().find(|node| node.ip == server.ip))
    }

    /// The server that runs on a node, if there is one.
    #[must_use]
    pub fn server_on(&self, node: &Node) -> Option<Server> {
        self.all_servers().find(|server| self.node_of(server) == Some(node))
    }

    /// The server with this number, counted from 1.
    #[must_use]
    pub fn server(&self, number: u8) -> Server {
        let ip = match self.lan {
            Some(lan) if self.api_address.is_some() => lan.node(number),
            Some(lan) if number > 1 => lan.server(number),
            _ => self.server_ip,
        };
        Server { number, name: distinct(SERVER, number), ip }
    }

    /// All servers in the order of their numbers.
    pub fn all_servers(&self) -> impl Iterator<Item = Server> {
        (1..=self.servers).map(move |number| self.server(number))
    }

    /// Mount point of a server's own network namespace; `None` if it is in the machine's, or in that of a node.
    #[must_use]
    pub fn server_netns(&self, server: &Server) -> Option<PathBuf> {
        (server.number > 1 && self.node_of(server).is_none())
            .then(|| self.run_dir().join("netns").join(server.distinct("server")))
    }

    /// A server's data directory.
    #[must_use]
    pub fn server_dir(&self, server: &Server) -> PathBuf {
        self.dir.join(server.distinct("server"))
    }

    /// Kubeconfig of the administrator for a server.
    #[must_use]
    pub fn server_kubeconfig(&self, server: &Server) -> PathBuf {
        self.dir.join(server.distinct("admin")).with_extension("kubeconfig")
    }

    /// Address and port at which other servers reach a server.
    #[must_use]
    pub fn peer_address(&self, server: &Server) -> String {
        format!("{}:{}", server.ip, self.peer_port)
    }
}

/// A server's command line, in its network namespace.
///
/// # Errors
/// When an address or a range is invalid.
pub fn command_line(config: &Config, server: &Server, layout: &Layout) -> Result<Command> {
    let mut settings = config.server_settings()?;
    settings.set("advertise-address", [server.ip.to_string()])?;
    if config.hardening.is_none() {
        // For the tests of `externalIPs`.
        settings.set("external-ip-ranges", ["0.0.0.0/0", "::/0"])?;
    }
    if skep_configuration::hardening::is_cis(&settings) {
        settings
            .set("audit-log-path", [config.server_dir(server).join("audit.log").display().to_string()])?;
    }
    skep_configuration::hardening::prepare_server(&settings, &config.server_dir(server))?;
    let mut program = command(layout.bin().join(SERVER));
    if let Some(lan) = config.lan.filter(|_| config.pebble) {
        settings.set("acme-directory", [pebble::directory(lan.external_client())])?;
        program.env("SSL_CERT_FILE", config.dir.join(pebble::CERTIFICATE));
    }
    program.args(skep_configuration::commands::server(&config.server_dir(server), &settings));
    if config.servers > 1 {
        program.args(["--peer-address", &config.peer_address(server)]);
    }
    if let Some(node) = config.node_of(server) {
        return Ok(on_node(config, node, &program));
    }
    let Some(netns) = config.server_netns(server) else { return Ok(program) };
    let mut enter = command("nsenter");
    enter.arg(format!("--net={}", netns.display())).arg(program.get_program());
    Ok(wrapped(enter, program.get_args(), &program))
}

/// Starts a server and waits until it is ready. If it is new and not the first one, [`join::fetch_keys`] must have prepared its data
/// directory.
///
/// # Errors
/// When it ends or is not ready in time.
pub fn start(config: &Config, server: &Server, layout: &Layout) -> Result<Process> {
    let process = launch(config, server, layout)?;
    await_ready(config, server, process)?;
    Ok(process)
}

/// Starts a server without waiting for it. Servers with data need each other for a quorum, so several of them must be started before
/// [`await_ready`].
///
/// # Errors
/// When it cannot be started.
pub fn launch(config: &Config, server: &Server, layout: &Layout) -> Result<Process> {
    fs::create_dir_all(config.server_dir(server))?;
    let process = proc::daemon(&command_line(config, server, layout)?, &config.log(&server.name))?;
    process.write(&config.pid_file(&server.name))?;
    Ok(process)
}

/// Waits until a server is ready, and copies its administrator's kubeconfig.
///
/// # Errors
/// When it ends or is not ready in time.
pub fn await_ready(config: &Config, server: &Server, process: Process) -> Result<()> {
    let original = config.server_dir(server).join("admin.kubeconfig");
    let kubeconfig = config.server_kubeconfig(server);
    await_process(&server.name, config, process, || {
        if !original.exists() {
            return false;
        }
        let ready = || -> Result<bool> {
            let mut text = fs::read_to_string(&original)?;
            if config.api_address.is_some() {
                crate::file::update(&config.api_address_kubeconfig(), text.as_bytes(), 0o600)?;
                text = without_api_address(&text).context("the kubeconfig has no second context")?;
            }
            crate::file::update(&kubeconfig, text.as_bytes(), 0o600)?;
            Ok(Api::open(&kubeconfig)?.get("/readyz")?.status == 200)
        };
        ready().unwrap_or(false)
    })
}

/// A kubeconfig in which all contexts have the URL of the server itself. That is the one after the API address.
fn without_api_address(kubeconfig: &str) -> Option<String> {
    let mut urls = kubeconfig.lines().filter(|line| line.trim_start().starts_with("server:"));
    let (shared, own) = (urls.next()?, urls.next()?);
    Some(kubeconfig.replacen(shared, own, 1))
}

/// Starts the servers that do not run, and joins new ones to the cluster. Returns the pids of all, as a text.
///
/// # Errors
/// When one does not start.
pub fn start_all(config: &Config, layout: &Layout) -> Result<String> {
    // The CA is the last file that a server gets from the others before it can join them.
    let has_keys = |server: &Server| config.server_dir(server).join("pki/ca.crt").exists();
    let is_new = !config.all_servers().any(|server| has_keys(&server));
    let (mut members, mut joining, mut has_launched) = (Vec::new(), Vec::new(), false);
    for server in config.all_servers() {
        if let Some(process) = running(&server.name, Some(SERVER), config, layout)? {
            members.push((process, server));
            continue;
        }
        if server.number == 1 {
            new::ensure_free(config.secure_port)?;
        }
        if has_keys(&server) || (is_new && server.number == 1) {
            members.push((launch(config, &server, layout)?, server));
            has_launched = true;
        } else {
            joining.push(server);
        }
    }
    // Running servers are included, because an interrupted command may not have copied their kubeconfigs.
    for (process, server) in &members {
        await_ready(config, server, *process)?;
    }
    for server in &joining {
        let (_, through) = members.first().context("no server is running for the new server to join")?;
        join::fetch_keys(config, server, through, layout)?;
        start(config, server, layout)?;
    }
    let pids = config.all_servers().filter_map(|server| {
        let process = Process::read(&config.pid_file(&server.name)).ok()??;
        Some(process.pid.to_string())
    });
    let pids = pids.collect::<Vec<_>>().join(", ");
    let was_running = !has_launched && joining.is_empty();
    Ok(if was_running { format!("already running, pid {pids}") } else { format!("pid {pids}") })
}

/// The servers as a server knows them.
///
/// # Errors
/// When it does not answer.
pub fn members(api: &Api) -> Result<Vec<Member>> {
    read_members(api.get("/skep/v1/servers")?.success()?)
}

fn read_members(mut answer: Value) -> Result<Vec<Member>> {
    serde_json::from_value(answer["servers"].take()).context("the list of servers has an unknown format")
}

/// A client of the first server that answers.
///
/// # Errors
/// When none does.
pub fn answering(config: &Config) -> Result<Api> {
    let mut failure = None;
    for server in config.all_servers() {
        let opened = Api::open(&config.server_kubeconfig(&server)).and_then(|api| {
            api.get("/version")?;
            Ok(api)
        });
        match opened {
            Ok(api) => return Ok(api),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    Err(failure.unwrap_or_else(|| anyhow!("the cluster has no servers")))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::json;

    use super::*;

    fn config(servers: u8) -> Result<Config> {
        let lan = "10.245.7.0/24".parse().unwrap();
        Config::new(Path::new("/a")).unwrap().with_agents(1, lan, 1).unwrap().with_servers(servers)
    }

    #[test]
    fn servers_share_no_address_or_file() {
        let config = config(5).unwrap();
        let servers: Vec<Server> = config.all_servers().collect();
        for (index, one) in servers.iter().enumerate() {
            for other in &servers[..index] {
                assert_ne!(one.ip, other.ip);
                assert_ne!(one.name, other.name);
                assert_ne!(config.server_dir(one), config.server_dir(other));
                assert_ne!(config.server_kubeconfig(one), config.server_kubeconfig(other));
                assert_ne!(config.server_netns(one), config.server_netns(other));
            }
            assert!(config.nodes.iter().all(|node| node.ip != one.ip));
        }
    }

    #[test]
    fn first_server_has_the_files_of_an_only_server() {
        let config = config(3).unwrap();
        let first = config.server(1);
        assert_eq!((&*first.name, first.ip), (SERVER, config.server_ip));
        assert_eq!(config.server_dir(&first), config.server_data());
        assert_eq!(config.server_kubeconfig(&first), config.kubeconfig());
        assert_eq!(config.server_netns(&first), None);
    }

    #[test]
    fn only_odd_numbers_of_servers_with_a_network_are_accepted() {
        for servers in [0, 2, 4, 6] {
            assert!(config(servers).unwrap_err().to_string().contains("1, 3 or 5"), "{servers}");
        }
        let machine = Config::new(Path::new("/a")).unwrap();
        assert!(machine.clone().with_servers(3).unwrap_err().to_string().contains("--agents"));
        assert_eq!(machine.clone().with_servers(1).unwrap(), machine);
    }

    #[test]
    fn members_are_read_and_unknown_fields_ignored() {
        let member = json!({"id": "1", "address": "10.0.0.1:6444", "api": "https://10.0.0.1:6443", "leader": true,
                            "voter": true, "answering": true});
        let all = read_members(json!({"servers": [member]})).unwrap();
        assert_eq!((all.len(), all[0].leader, &*all[0].address), (1, true, "10.0.0.1:6444"));
        assert!(read_members(json!({"servers": [{"id": "1"}]})).is_err());
    }
}
