//! Clusters of k3s with its defaults: SQLite, Flannel with VXLAN, kube-proxy with iptables, and kube-router for network policies. The
//! first node is the server. Each node uses this machine's containerd, as Skep's nodes do.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::{has_default_account, is_ready, kubelet, on_node, plugin, search_path};
use crate::api::Api;
use crate::cluster::lan::UPLINK;
use crate::cluster::program::{await_process, process_name, start};
use crate::cluster::{Config, Node, up};
use crate::layout::Layout;
use crate::proc::{self, Process};
use crate::run::{command, text};

/// The program.
pub(crate) const PROGRAM: &str = "k3s";
/// Flannel's CNI plugin.
const FLANNEL: &str = "flannel";
/// The archive with the images of CoreDNS and metrics-server.
pub(crate) const IMAGES: &str = "k3s-images.tar";
/// The plugins to which Flannel's plugin delegates, and those after it in the chain.
const PLUGINS: &[&str] = &["bandwidth", "bridge", "host-local", "portmap"];
/// The nodes are in network namespaces that only this machine reaches.
const TOKEN: &str = "bench";
const PORT: u16 = 6443;

/// Lets k3s write to `/etc/rancher` without changing this machine's folder, and executes it.
const OVERLAY: &str = r#"mkdir -p "$1/upper" "$1/work" &&
mount -t overlay overlay -o "lowerdir=/etc,upperdir=$1/upper,workdir=$1/work" /etc && shift && exec "$@""#;

/// The programs of k3s in the folder of `--against`.
#[derive(Clone)]
pub(crate) struct K3s {
    pub(crate) folder: PathBuf,
    /// Whether the cluster runs CoreDNS and metrics-server, whose work Skep does without pods.
    pub(crate) has_add_ons: bool,
    /// Whether its pods run with crun instead of its default, runc.
    pub(crate) uses_crun: bool,
}

impl K3s {
    /// Checks the folder, and prints the version.
    pub(crate) fn find(folder: &Path, has_add_ons: bool) -> Result<Self> {
        let files = [PROGRAM, FLANNEL].into_iter().chain(has_add_ons.then_some(IMAGES));
        let folder = super::folder_with(folder, &files.collect::<Vec<_>>())?;
        let version = text(command(folder.join(PROGRAM)).arg("--version"))?;
        eprintln!("ok  {}", version.lines().next().unwrap_or_default());
        Ok(K3s { folder, has_add_ons, uses_crun: false })
    }

    /// Starts containerd and k3s on all nodes of a prepared cluster. Returns when the API server is ready.
    pub(crate) fn start(&self, config: &Config, layout: &Layout) -> Result<Api> {
        let first = config.node("1")?;
        let server = self.launch(config, first, layout)?;
        let answers = || -> Result<bool> {
            let written = fs::read_to_string(admin_kubeconfig(config, first))?;
            fs::write(config.kubeconfig(), written.replace("127.0.0.1", &first.ip.to_string()))?;
            Ok(Api::open(&config.kubeconfig())?.get("/readyz")?.status == 200)
        };
        await_process(&process_name(PROGRAM, first), config, server, || answers().unwrap_or(false))?;
        for node in config.nodes.iter().filter(|node| *node != first) {
            self.launch(config, node, layout)?;
        }
        Api::open(&config.kubeconfig())
    }

    /// Waits until all nodes are Ready, and pods can be created.
    pub(crate) fn await_nodes(config: &Config, api: &Api) -> Result<()> {
        for node in &config.nodes {
            let name = process_name(PROGRAM, node);
            let process = Process::read(&config.pid_file(&name))?.context("k3s has no pid file")?;
            await_process(&name, config, process, || is_ready(api, node) && has_default_account(api))?;
        }
        Ok(())
    }

    /// Ends k3s on all nodes with SIGTERM, as its unit does.
    pub(crate) fn stop(config: &Config) -> Result<()> {
        for node in &config.nodes {
            Process::read(&config.pid_file(&process_name(PROGRAM, node)))?.into_iter().for_each(up::end);
        }
        Ok(())
    }

    fn launch(&self, config: &Config, node: &Node, layout: &Layout) -> Result<Process> {
        let runtime = if self.uses_crun { &kubelet::CONTAINERD_WITH_CRUN } else { &kubelet::CONTAINERD };
        start(runtime, config, node, layout)?;
        let (dir, name) = (config.node_dir(node), process_name(PROGRAM, node));
        let (data, cni) = (dir.join(PROGRAM), dir.join("cni"));
        plugin::copy_programs(config, node, PLUGINS)?;
        crate::file::copy(&self.folder.join(FLANNEL), &cni.join("bin").join(FLANNEL))?;
        // k3s writes the configuration of its network for the containerd that it includes.
        let own_cni = data.join("agent/etc/cni");
        if !own_cni.is_symlink() {
            fs::create_dir_all(data.join("agent/etc"))?;
            symlink(&cni, own_cni)?;
        }
        // CoreDNS needs the address of a name server. No host has this one.
        let lan = config.lan.context("the nodes of k3s must be in network namespaces")?;
        fs::write(dir.join("resolv.conf"), format!("nameserver {}\n", lan.external_server()))?;

        let mut k3s = kubelet::beside_runtime(config, node)?;
        k3s.args(["sh", "-c", OVERLAY, "sh"]).arg(dir.join("etc")).arg(self.folder.join(PROGRAM));
        k3s.args(self.role(config, node)?).args(["--config=/dev/null", "--token", TOKEN]);
        k3s.arg("--data-dir").arg(data).arg("--resolv-conf").arg(dir.join("resolv.conf"));
        k3s.arg(format!("--container-runtime-endpoint=unix://{}", config.containerd_socket(node).display()));
        k3s.args(["--node-name", &node.name, "--node-ip", &node.ip.to_string(), "--flannel-iface", UPLINK]);
        k3s.arg(format!("--kubelet-arg=cgroup-root=/{}", kubelet::prepare_cgroup(config, node)?.display()));
        k3s.args(["--kubelet-arg=fail-cgroupv1=false", "--kubelet-arg=eviction-hard=nodefs.available<1Gi"]);
        k3s.arg("--kubelet-arg=volume-plugin-dir=/var/lib/kubelet/volume-plugins");
        let mut k3s = on_node(config, node, &k3s);
        let path = search_path();
        k3s.env("PATH", std::env::join_paths(std::env::split_paths(&path).chain([cni.join("bin")]))?);
        let process = proc::daemon(&k3s, &config.log(&name))?;
        process.write(&config.pid_file(&name))?;
        Ok(process)
    }

    /// The command and the flags that only the server has, or only the agents.
    fn role(&self, config: &Config, node: &Node) -> Result<Vec<String>> {
        let first = config.node("1")?;
        if node != first {
            return Ok(vec!["agent".to_owned(), format!("--server=https://{}:{PORT}", first.ip)]);
        }
        let kubeconfig = admin_kubeconfig(config, node);
        // Skep's gateway is off too, and its local volumes need no pod.
        let unused = if self.has_add_ons { "" } else { ",coredns,metrics-server" };
        Ok(vec![
            "server".to_owned(),
            format!("--disable=traefik,local-storage{unused}"),
            format!("--cluster-cidr={}", config.cluster_cidr),
            format!("--service-cidr={}", config.service_cidr),
            format!("--write-kubeconfig={}", kubeconfig.display()),
        ])
    }
}

fn admin_kubeconfig(config: &Config, node: &Node) -> PathBuf {
    config.node_dir(node).join("k3s.yaml")
}
