//! Configuration of a cluster: name, ports, address ranges, nodes and paths.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use super::addresses::{own_address, own_ipv6_address};
use super::lan::Lan;
use crate::{json, kernel};

/// Name of a cluster's configuration in its directory.
pub(super) const CONFIGURATION: &str = "cluster.json";

/// A cluster on this machine, stored as `cluster.json` in its directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// Name; part of the paths of pins and cgroups, and of paths below `/run`.
    pub name: String,
    /// Directory with data, logs and credentials.
    pub dir: PathBuf,
    /// Address of the (first) API server for nodes, pods and users.
    pub server_ip: Ipv4Addr,
    /// Port of the API server.
    pub secure_port: u16,
    /// IPv4 range of pods.
    pub cluster_cidr: String,
    /// IPv4 range of Services.
    pub service_cidr: String,
    /// IPv6 ranges; none if the kernel has no IPv6.
    #[serde(default)]
    pub ipv6: Option<Ipv6>,
    /// Port of the DNS server on each node.
    pub dns_port: u16,
    /// The (first) network between nodes in network namespaces. `None` if the only node is the machine itself.
    pub lan: Option<Lan>,
    /// Number of consecutive networks, starting with `lan`.
    #[serde(default = "one")]
    pub networks: u8,
    /// Its nodes, at least one.
    pub nodes: Vec<Node>,
    /// Additional arguments of all agents.
    #[serde(default)]
    pub agent_args: Vec<String>,
    /// The setting `hardening` of all daemons.
    #[serde(default)]
    pub hardening: Option<String>,
    /// Whether it runs the gateway.
    #[serde(default)]
    pub gateway: bool,
    /// Whether its ACME server is Pebble, at the address of the client outside the cluster.
    #[serde(default)]
    pub pebble: bool,
    /// The folder with `crio` and `pinns`, if the nodes run CRI-O instead of containerd.
    #[serde(default)]
    pub crio: Option<PathBuf>,
    /// Additional arguments of all DNS servers.
    #[serde(default)]
    pub dns_args: Vec<String>,
    /// Number of its servers.
    #[serde(default = "one")]
    pub servers: u8,
    /// Port at which the servers reach each other, if there are several.
    #[serde(default = "peer_port")]
    pub peer_port: u16,
    /// One address for all servers. With it, each server runs on the node with its number, as on installed machines.
    #[serde(default)]
    pub api_address: Option<Ipv4Addr>,
}

/// IPv6 ranges of a dual-stack cluster: unique local addresses (RFC 4193).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ipv6 {
    /// Range of pods.
    pub cluster_cidr: String,
    /// Range of Services.
    pub service_cidr: String,
}

impl Ipv6 {
    /// Default ranges; none if the kernel has no IPv6.
    fn default_ranges() -> Option<Self> {
        kernel::has_ipv6().then(|| Ipv6 {
            cluster_cidr: "fd00:10:244::/56".to_owned(),
            service_cidr: "fd00:10:96::/112".to_owned(),
        })
    }
}

/// A node of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Name of the node and of its Node object.
    pub name: String,
    /// Its IPv4 address.
    pub ip: Ipv4Addr,
    /// Its IPv6 address, if it has one.
    #[serde(default)]
    pub ip6: Option<Ipv6Addr>,
    /// Port of the agent's kubelet API.
    pub agent_port: u16,
    /// Port of the agent's health endpoint, on loopback.
    pub healthz_port: u16,
    /// Port of the DNS server's health endpoint, on loopback.
    pub dns_http_port: u16,
    /// Port of the Service proxy's health endpoint, on all addresses.
    #[serde(default = "proxy_healthz_port")]
    pub proxy_healthz_port: u16,
    /// Index of its network.
    #[serde(default)]
    pub network: u8,
}

/// The port of clusters that were created before it could be configured.
const fn proxy_healthz_port() -> u16 {
    10256
}

const fn one() -> u8 {
    1
}

const fn peer_port() -> u16 {
    6444
}

impl Node {
    fn numbered(number: u8, ip: Ipv4Addr, ip6: Option<Ipv6Addr>) -> Self {
        Node {
            name: format!("node-{number}"),
            ip,
            ip6,
            agent_port: 10250,
            healthz_port: 10248,
            dns_http_port: 9153,
            proxy_healthz_port: proxy_healthz_port(),
            network: 0,
        }
    }

    /// Its addresses, IPv4 first.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        [IpAddr::V4(self.ip)].into_iter().chain(self.ip6.map(IpAddr::V6))
    }

    /// Its addresses for command lines, separated by commas.
    #[must_use]
    pub fn ip_list(&self) -> String {
        self.ips().map(|ip| ip.to_string()).collect::<Vec<_>>().join(",")
    }
}

impl Config {
    /// A cluster in `dir` with default values, whose only node is the machine itself.
    ///
    /// # Errors
    /// When `dir` cannot be made absolute.
    pub fn new(dir: &Path) -> Result<Self> {
        let ip = own_address();
        let ipv6 = Ipv6::default_ranges();
        let ip6 = ipv6.as_ref().and_then(|_| own_ipv6_address());
        Ok(Config {
            name: "skep".to_owned(),
            dir: std::path::absolute(dir)?,
            server_ip: ip,
            secure_port: 6443,
            cluster_cidr: "10.244.0.0/16".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            ipv6,
            dns_port: 10053,
            lan: None,
            networks: 1,
            nodes: vec![Node::numbered(1, ip, ip6)],
            agent_args: Vec::new(),
            hardening: None,
            gateway: false,
            pebble: false,
            crio: None,
            dns_args: Vec::new(),
            servers: one(),
            peer_port: peer_port(),
            api_address: None,
        })
    }

    /// The same cluster with `agents` nodes in network namespaces, which are distributed round-robin over `networks`
    /// consecutive networks, starting with `lan`.
    ///
    /// # Errors
    /// When a network has too few addresses for the nodes, or there are more networks than nodes.
    pub fn with_agents(self, agents: u8, lan: Lan, networks: u8) -> Result<Self> {
        ensure!((1..=Lan::NODES).contains(&agents), "--agents {agents}: choose 1 to {} nodes", Lan::NODES);
        ensure!(
            (1..=agents).contains(&networks),
            "--networks {networks}: choose 1 to {agents} networks for {agents} nodes"
        );
        let node = |number: u8| {
            let network = (number - 1) % networks;
            let lan = lan.nth(network);
            let ip6 = self.ipv6.as_ref().map(|_| lan.node6(number));
            Node { network, ..Node::numbered(number, lan.node(number), ip6) }
        };
        let nodes = (1..=agents).map(node).collect();
        Ok(Config { server_ip: lan.machine(), lan: Some(lan), networks, nodes, ..self })
    }

    /// All networks between its nodes.
    pub(super) fn lans(&self) -> impl Iterator<Item = Lan> {
        (0..self.networks).filter_map(|number| Some(self.lan?.nth(number)))
    }

    /// The same cluster without IPv6, which clusters of Kubernetes' own programs do not have.
    #[must_use]
    pub fn ipv4_only(mut self) -> Self {
        self.nodes.iter_mut().for_each(|node| node.ip6 = None);
        Config { ipv6: None, ..self }
    }

    /// The node with this name or number, counted from 1.
    ///
    /// # Errors
    /// When there is none; the message lists the nodes.
    pub fn node(&self, which: &str) -> Result<&Node> {
        let number = which.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
        let named = self.nodes.iter().find(|node| node.name == which);
        named.or_else(|| self.nodes.get(number?)).with_context(|| {
            let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            format!("no node {which}: this cluster has {} (use a name, or a number from 1)", names.join(", "))
        })
    }

    /// Reads the configuration in a directory; `None` if there is none.
    ///
    /// # Errors
    /// When the file exists but cannot be read.
    pub fn load(dir: &Path) -> Result<Option<Self>> {
        json::read(&std::path::absolute(dir)?.join(CONFIGURATION))
    }

    /// Reads the configuration in a directory that must have one.
    ///
    /// # Errors
    /// When there is none.
    pub fn existing(dir: &Path) -> Result<Self> {
        match Self::load(dir)? {
            Some(config) => Ok(config),
            None => bail!("there is no cluster in {}: start one with `cargo xtask up`", dir.display()),
        }
    }

    /// Writes the configuration to the cluster's directory.
    ///
    /// # Errors
    /// When that fails.
    pub fn save(&self) -> Result<()> {
        self.save_in(&self.dir)
    }

    pub(super) fn save_in(&self, dir: &Path) -> Result<()> {
        fs::create_dir_all(dir).with_context(|| format!("{}", dir.display()))?;
        // Atomically: if the disk is full, `down` still needs the old configuration.
        crate::file::update(&dir.join(CONFIGURATION), &serde_json::to_vec_pretty(self)?, 0o644)
    }

    /// Directory for what does not survive a reboot: sockets, containerd's state, network namespaces.
    #[must_use]
    pub fn run_dir(&self) -> PathBuf {
        Path::new("/run/skep").join(&self.name)
    }

    /// A node's part of [`Config::run_dir`].
    #[must_use]
    pub fn node_run(&self, node: &Node) -> PathBuf {
        self.run_dir().join(&node.name)
    }

    /// A node's part of the cluster's directory.
    #[must_use]
    pub fn node_dir(&self, node: &Node) -> PathBuf {
        self.dir.join("nodes").join(&node.name)
    }

    /// Mount point of a node's network namespace; `None` if it is the machine's.
    #[must_use]
    pub fn netns(&self, node: &Node) -> Option<PathBuf> {
        self.lan.map(|_| self.run_dir().join("netns").join(&node.name))
    }

    /// A node's cgroup, relative to the root of every hierarchy; `None` if it is the root.
    #[must_use]
    pub fn cgroup(&self, node: &Node) -> Option<PathBuf> {
        self.lan.map(|_| Path::new("skep").join(&self.name).join(&node.name))
    }

    /// Socket of a node's containerd.
    #[must_use]
    pub fn containerd_socket(&self, node: &Node) -> PathBuf {
        self.node_run(node).join("containerd.sock")
    }

    /// Socket of a node's agent for skep-cni.
    #[must_use]
    pub fn cni_socket(&self, node: &Node) -> PathBuf {
        self.node_run(node).join("cni.sock")
    }

    /// Directory of the cluster's pins in the BPF file system.
    #[must_use]
    pub fn pins(&self) -> PathBuf {
        Path::new("/sys/fs/bpf/skep").join(&self.name)
    }

    /// Kubeconfig of the administrator, for the (first) server.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("admin.kubeconfig")
    }

    /// Kubeconfig of the administrator that names the API address, if the cluster has one.
    #[must_use]
    pub fn api_address_kubeconfig(&self) -> PathBuf {
        self.dir.join("api-address.kubeconfig")
    }

    /// The (first) server's data directory.
    #[must_use]
    pub fn server_data(&self) -> PathBuf {
        self.dir.join("server")
    }

    /// Data directory of a node's agent.
    #[must_use]
    pub fn agent_data(&self, node: &Node) -> PathBuf {
        self.node_dir(node).join("agent")
    }

    /// Data directory of a node's DNS server.
    #[must_use]
    pub fn dns_data(&self, node: &Node) -> PathBuf {
        self.node_dir(node).join("dns")
    }

    /// Ranges of pods for command lines, separated by commas.
    #[must_use]
    pub fn cluster_cidrs(&self) -> String {
        both(&self.cluster_cidr, self.ipv6.as_ref().map(|ipv6| &ipv6.cluster_cidr))
    }

    /// Ranges of Services for command lines, separated by commas.
    #[must_use]
    pub fn service_cidrs(&self) -> String {
        both(&self.service_cidr, self.ipv6.as_ref().map(|ipv6| &ipv6.service_cidr))
    }

    /// Log of a process.
    #[must_use]
    pub fn log(&self, process: &str) -> PathBuf {
        self.dir.join("logs").join(format!("{process}.log"))
    }

    /// Pid file of a process.
    #[must_use]
    pub fn pid_file(&self, process: &str) -> PathBuf {
        self.dir.join("pids").join(process)
    }

    /// URL of the (first) API server for nodes.
    #[must_use]
    pub fn server_url(&self) -> String {
        format!("https://{}:{}", self.server_ip, self.secure_port)
    }
}

fn both(v4: &str, v6: Option<&String>) -> String {
    v6.map_or_else(|| v4.to_owned(), |v6| format!("{v4},{v6}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_configuration_is_loaded() {
        let dir = std::env::temp_dir().join(format!("skep-xtask-config-{}", std::process::id()));
        assert_eq!(Config::load(&dir).unwrap(), None);
        assert!(Config::existing(&dir).unwrap_err().to_string().contains("cargo xtask up"));
        let config = Config { name: "other".into(), ..Config::new(&dir).unwrap() };
        config.save().unwrap();
        assert_eq!(Config::load(&dir).unwrap(), Some(config));
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_failed_write_keeps_the_former_configuration() {
        let dir = std::env::temp_dir().join(format!("skep-xtask-save-{}", std::process::id()));
        let former = Config::new(&dir).unwrap();
        former.save().unwrap();
        // Takes the place of the new file.
        fs::create_dir(skep_base::file::unfinished(&dir.join(CONFIGURATION))).unwrap();
        assert!(Config { name: "other".into(), ..former.clone() }.save().is_err());
        assert_eq!(Config::load(&dir).unwrap(), Some(former));
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn nodes_are_found_by_name_and_number() {
        let machine = Config::new(Path::new("/a")).unwrap();
        assert_eq!(machine.node("1").unwrap(), machine.node("node-1").unwrap());
        assert_eq!((machine.netns(&machine.nodes[0]), machine.cgroup(&machine.nodes[0])), (None, None));
        assert!(machine.node("0").is_err() && machine.node("2").is_err());
        let lan: Lan = "10.245.7.0/24".parse().unwrap();
        let two = machine.clone().with_agents(2, lan, 1).unwrap();
        assert_eq!(two.node("2").unwrap(), &two.nodes[1]);
        assert!(two.node("node-3").unwrap_err().to_string().contains("node-1, node-2"));
        assert_ne!(two.nodes[0].ip, two.nodes[1].ip);
        let ipv4_only = Config { ipv6: None, ..machine.clone() }.with_agents(1, lan, 1).unwrap();
        assert_eq!(ipv4_only.nodes[0].ip_list(), "10.245.7.1");
        assert_eq!(ipv4_only.cluster_cidrs(), "10.244.0.0/16");
        let ranges = Ipv6 { cluster_cidr: "fd00::/56".into(), service_cidr: "fd01::/112".into() };
        let dual = Config { ipv6: Some(ranges), ..machine.clone() }.with_agents(2, lan, 1).unwrap();
        assert_eq!(dual.nodes[1].ip_list(), "10.245.7.2,fd00:10:245:7::2");
        assert_eq!(dual.service_cidrs(), "10.96.0.0/16,fd01::/112");
        let two_networks = machine.clone().with_agents(3, lan, 2).unwrap();
        let ips: Vec<String> = two_networks.nodes.iter().map(|node| node.ip.to_string()).collect();
        assert_eq!(ips, ["10.245.7.1", "10.245.8.2", "10.245.7.3"]);
        for networks in [0, 3] {
            assert!(machine.clone().with_agents(2, lan, networks).is_err(), "{networks}");
        }
        for agents in [0, 201, 255] {
            assert!(machine.clone().with_agents(agents, lan, 1).is_err(), "{agents}");
        }
    }
}
