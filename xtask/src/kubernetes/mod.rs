//! Clusters of Kubernetes' own programs: control plane and kubelets, with this machine's containerd. Their nodes are network namespaces, as
//! in Skep's clusters, and the first one also runs the control plane. The caller chooses the network of pods and the proxy of Services.

pub mod apiserver;
pub(crate) mod cilium;
pub(crate) mod control_plane;
pub(crate) mod k3s;
pub(crate) mod kubelet;
pub mod plain;
mod plugin;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::api::{Api, condition};
use crate::at_end::AtEnd;
use crate::cluster::program::{self, await_process, process_name, start};
use crate::cluster::undo::Undo;
use crate::cluster::{Config, Node, containerd, down, lan, up};
use crate::layout::Layout;
use crate::prereq::{self, Prerequisite};
use crate::proc::{self, Process, in_parallel, until};
use crate::run::{captured, command, text, which};
use crate::ui::Step;
use apiserver::KubeApiserver;

/// Programs of the cluster, which one folder must have.
pub(crate) const PROGRAMS: &[&str] =
    &["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet"];
/// What kube-proxy needs beside `iptables`.
pub(crate) const PROXY_TOOLS: &[Prerequisite] = &[Prerequisite {
    name: "nft",
    why: "kube-proxy writes its rules with it",
    package: "nftables",
    is_present: || which("nft").is_some(),
}];
/// What k3s and Cilium need.
pub(crate) const IPTABLES: &[Prerequisite] = &[
    Prerequisite {
        name: "iptables",
        why: "k3s and Cilium write their rules with it",
        package: "iptables",
        is_present: || which("iptables").is_some(),
    },
    Prerequisite {
        name: "ipset",
        why: "the network policies of k3s use it",
        package: "ipset",
        is_present: || which("ipset").is_some(),
    },
];
/// The error of a benchmark that only compares.
pub(crate) const NO_FOLDER: &str =
    "name the folder with the peer's files in --against; xtask/src/bench/README.md lists them";
/// Time limit for servers and nodes to be ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// The absolute path of the folder in `--against`, in which the programs with these names run on this machine.
///
/// # Errors
/// When one is missing or does not run.
pub(crate) fn programs(folder: &Path, names: &[&str]) -> Result<PathBuf> {
    let folder = apiserver::programs(folder, names)?;
    for program in names.iter().map(|name| folder.join(name)) {
        text(command(&program).arg("--version")).with_context(|| {
            let architecture = std::env::consts::ARCH;
            format!("{} must be executable, and built for {architecture}", program.display())
        })?;
    }
    Ok(folder)
}

/// As [`programs`], for a cluster with kube-proxy. Also installs the tools that this cluster needs.
pub(crate) fn programs_with_proxy(folder: &Path) -> Result<PathBuf> {
    let folder = programs(folder, &[PROGRAMS, &["kube-proxy"]].concat())?;
    prereq::ensure(&[prereq::CERTIFICATES, prereq::OTHER_PLUGIN, PROXY_TOOLS])?;
    Ok(folder)
}

/// The absolute path of the folder in `--against`, which must have these files of other projects.
pub(crate) fn folder_with(folder: &Path, names: &[&str]) -> Result<PathBuf> {
    checked_folder(folder, names, "xtask/src/bench/README.md says where to get each file")
}

fn checked_folder(folder: &Path, names: &[&str], remedy: &str) -> Result<PathBuf> {
    let missing: Vec<&str> = names.iter().copied().filter(|name| !folder.join(name).exists()).collect();
    ensure!(
        missing.is_empty(),
        "--against {}: this folder has no {}; {remedy}",
        folder.display(),
        missing.join(", ")
    );
    fs::canonicalize(folder).with_context(|| format!("--against {}", folder.display()))
}

/// Prepares this machine for a cluster whose nodes may run kubelets.
pub(crate) fn prepare(config: &Config) -> Result<()> {
    up::prepare(config)?;
    Undo::expect_kubelets(config, kubelet::SYSCTLS)
}

/// `PATH` with the directories of system programs, which that of a user may lack. kube-proxy runs `iptables` and `nft`.
#[must_use]
pub fn search_path() -> OsString {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::join_paths(std::env::split_paths(&path).chain(system)).unwrap_or(path)
}

/// The cluster.
pub(crate) struct Cluster {
    /// Folder with Kubernetes' programs.
    programs: PathBuf,
    pub(crate) config: Config,
    pub(crate) api: Api,
    server: KubeApiserver,
    /// Removes everything when the cluster is dropped, unless it is kept.
    _removal: Option<AtEnd>,
}

impl Cluster {
    /// Starts the control plane and the kubelets, and waits until the nodes have registered. They are Ready once there is a network for
    /// pods. The cluster has IPv4 addresses only. With `keep`, it stays when this is dropped.
    pub(crate) fn start(layout: &Layout, programs: &Path, config: Config, keep: bool) -> Result<Self> {
        for dir in [&*config.dir, programs] {
            ensure!(
                !kubelet::OWN_DIRECTORIES.iter().any(|own| dir.starts_with(own)),
                "{}: choose a directory outside of {}, which is private to each node",
                dir.display(),
                kubelet::OWN_DIRECTORIES.join(", ")
            );
        }
        let removal = if keep { None } else { Some(down::at_end(&config)?) };
        prepare(&config)?;
        let step = Step::begin("starting a cluster of Kubernetes' own programs");
        in_parallel(&config.nodes, |node| start(&kubelet::CONTAINERD, &config, node, layout).map(drop))?;
        containerd::import_images(&config, layout)?;
        let server = start_server(programs, &config)?;
        let api = Api::open(&server.kubeconfig)?;
        let cluster = Cluster { programs: programs.to_owned(), config, api, server, _removal: removal };
        // Clients such as helm need the OpenAPI document, which comes a moment after the server is ready.
        let responds = |path: &&str| cluster.api.get(path).is_ok_and(|response| response.status == 200);
        let is_ready = || ["/readyz", "/openapi/v2"].iter().all(responds);
        ensure!(
            until(READY_TIMEOUT, is_ready),
            "kube-apiserver was not ready within {} s: {}",
            READY_TIMEOUT.as_secs(),
            cluster.server.hint()
        );
        cluster.start_controllers()?;
        for node in &cluster.config.nodes {
            let program = cluster.programs.join("kubelet");
            let kubelet = kubelet::command_line(&program, cluster.kubeconfig(), &cluster.config, node)?;
            let has_range = || cluster.pod_range(node).is_ok();
            cluster
                .run(&process_name("kubelet", node), node, &kubelet, has_range)
                .with_context(|| cluster.logs())?;
        }
        step.done("");
        Ok(cluster)
    }

    /// The first node, which has the control plane.
    pub(crate) fn first_node(&self) -> Result<&Node> {
        self.config.node("1")
    }

    /// Credentials of an administrator.
    pub(crate) fn kubeconfig(&self) -> &Path {
        &self.server.kubeconfig
    }

    /// One of Kubernetes' programs with the administrator's credentials.
    fn component(&self, name: &str, arguments: &[&str]) -> Command {
        let mut program = command(self.programs.join(name));
        program.arg("--kubeconfig").arg(self.kubeconfig()).args(arguments);
        program
    }

    /// Starts a program on a node and waits until it is ready. `name` is that of its log.
    fn run(
        &self,
        name: &str,
        node: &Node,
        program: &Command,
        ready: impl FnMut() -> bool,
    ) -> Result<Process> {
        let process = proc::daemon(&self.on_node(node, program), &self.config.log(name))?;
        await_process(name, &self.config, process, ready)?;
        Ok(process)
    }

    /// The command on a node.
    fn on_node(&self, node: &Node, program: &Command) -> Command {
        on_node(&self.config, node, program)
    }

    fn start_controllers(&self) -> Result<()> {
        let node = self.first_node()?;
        let common = ["--leader-elect=false", "--bind-address=127.0.0.1"];
        let mut manager = self.component("kube-controller-manager", &common);
        manager.args(self.server.signing_flags());
        manager.arg("--allocate-node-cidrs=true");
        manager.arg(format!("--cluster-cidr={}", self.config.cluster_cidr));
        manager.arg(format!("--service-cluster-ip-range={}", self.config.service_cidr));
        // There are none. By default, the directory is created in `/usr`.
        let plugins = self.config.node_run(node).join("volume-plugins");
        manager.arg(format!("--flex-volume-plugin-dir={}", plugins.display()));
        self.run("kube-controller-manager", node, &manager, || has_default_account(&self.api))?;
        self.run("kube-scheduler", node, &self.component("kube-scheduler", &common), || true)?;
        Ok(())
    }

    fn node_object(&self, node: &Node) -> Result<Value> {
        self.api.get(&format!("/api/v1/nodes/{}", node.name))?.success()
    }

    /// The pod CIDR range of a node, which kube-controller-manager assigns.
    fn pod_range(&self, node: &Node) -> Result<String> {
        let object = self.node_object(node)?;
        let range = object["spec"]["podCIDR"].as_str().map(str::to_owned);
        range.with_context(|| format!("{} has no pod CIDR range", node.name))
    }

    /// Gives pods a network without Skep: the CNI plugin `ptp`, and the routes and tunnels between nodes that it lacks.
    pub(crate) fn install_plugin(&self) -> Result<()> {
        let nodes = self.config.nodes.iter().map(|node| Ok((node, self.pod_range(node)?)));
        let nodes = nodes.collect::<Result<Vec<_>>>()?;
        for (node, pods) in &nodes {
            for line in plugin::routes(node, &nodes) {
                captured(&mut self.on_node(node, command("sh").args(["-c", &line])))?;
            }
            plugin::install(&self.config, node, pods)?;
        }
        Ok(())
    }

    /// Starts kube-proxy in the mode `nftables` on all nodes, and waits until it has written rules.
    pub(crate) fn start_proxies(&self) -> Result<()> {
        in_parallel(&self.config.nodes, |node| {
            let mut proxy = self.component("kube-proxy", &["--proxy-mode=nftables"]);
            proxy.arg(format!("--hostname-override={}", node.name));
            proxy.arg(format!("--cluster-cidr={}", self.config.cluster_cidr));
            // Settings of the whole machine stay as they are.
            proxy.arg("--conntrack-max-per-core=0");
            proxy.args(["--conntrack-tcp-timeout-established=0s", "--conntrack-tcp-timeout-close-wait=0s"]);
            let mut list = self.on_node(node, command("nft").args(["list", "table", "ip", "kube-proxy"]));
            self.run(&process_name("kube-proxy", node), node, &proxy, || captured(&mut list).is_ok())
                .map(drop)
        })?;
        Ok(())
    }

    /// Waits until all nodes are Ready, and adds this machine's routes to their pods.
    pub(crate) fn await_nodes(&self) -> Result<()> {
        let step = Step::begin("waiting for the nodes to be Ready");
        for node in &self.config.nodes {
            ensure!(
                until(READY_TIMEOUT, || is_ready(&self.api, node)),
                "{} was not Ready within {} s\n{}",
                node.name,
                READY_TIMEOUT.as_secs(),
                self.logs()
            );
            lan::add_route(&self.config, node, &self.pod_range(node)?)?;
        }
        step.done("");
        Ok(())
    }

    /// The last lines of the logs of what runs pods. They are deleted with the cluster.
    pub(crate) fn logs(&self) -> String {
        let controllers = ["kube-controller-manager", "kube-scheduler"].map(str::to_owned);
        let kubelets = self.config.nodes.iter().map(|node| process_name("kubelet", node));
        let others = controllers.into_iter().chain(kubelets).map(|name| self.config.log(&name));
        let of = |log: PathBuf| format!("--- {}\n{}", log.display(), proc::tail(&log, 8));
        [self.server.log()].into_iter().chain(others).map(of).collect::<Vec<_>>().join("\n")
    }
}

/// Pods cannot be created before kube-controller-manager has created their service account.
fn has_default_account(api: &Api) -> bool {
    api.get("/api/v1/namespaces/default/serviceaccounts/default").is_ok_and(|found| found.status == 200)
}

fn is_ready(api: &Api, node: &Node) -> bool {
    let found = api.get(&format!("/api/v1/nodes/{}", node.name)).and_then(|response| response.success());
    found.is_ok_and(|found| condition(&found, "Ready") == Some("True"))
}

/// The command on a node. It connects to others without this machine's HTTP proxy, which does not reach the nodes.
fn on_node(config: &Config, node: &Node, program: &Command) -> Command {
    let mut outer = program::on_node(config, node, program);
    outer.env("NO_PROXY", "*").env("no_proxy", "*").env("PATH", search_path());
    outer
}

/// Starts etcd and kube-apiserver on the first node.
fn start_server(programs: &Path, config: &Config) -> Result<KubeApiserver> {
    let node = config.node("1")?;
    let dir = config.dir.join("control-plane");
    let mut flags = apiserver::aggregation_flags(&dir)?;
    // The names of nodes cannot be resolved.
    flags.push("--kubelet-preferred-address-types=InternalIP".to_owned());
    let place = |program: &Command| on_node(config, node, program);
    let server = KubeApiserver::start(programs, &dir, node.ip, &config.service_cidr, &flags, &place)?;
    // They are in the node's cgroup, whose processes end with the cluster.
    server.detach();
    // Where the clusters of `cargo xtask up` have theirs.
    fs::copy(&server.kubeconfig, config.kubeconfig())?;
    Ok(server)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_that_does_not_run_is_named() {
        let dir = std::env::temp_dir().join(format!("skep-xtask-programs-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        std::os::unix::fs::symlink(which("setsid").unwrap(), dir.join("etcd")).unwrap();
        assert_eq!(programs(&dir, &["etcd"]).unwrap(), fs::canonicalize(&dir).unwrap());
        fs::write(dir.join("kubelet"), "").unwrap();
        let error = format!("{:#}", programs(&dir, &["etcd", "kubelet"]).unwrap_err());
        assert!(error.contains("/kubelet must be executable"), "{error}");
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn missing_files_of_peers_are_refused_with_cause_and_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path();
        fs::write(folder.join(k3s::PROGRAM), "").unwrap();
        fs::create_dir(folder.join("cilium")).unwrap();
        std::os::unix::fs::symlink(folder.join("gone"), folder.join(cilium::AGENT)).unwrap();
        let layout = Layout { root: folder.to_owned(), target: folder.to_owned() };
        for (error, missing) in [
            (k3s::K3s::find(folder, false).err(), "flannel"),
            (k3s::K3s::find(folder, true).err(), "flannel, k3s-images.tar"),
            (
                cilium::Cilium::find(&layout, folder, false).err(),
                "cilium-agent, cilium-operator-generic, cilium-cni",
            ),
        ] {
            let error = error.unwrap().to_string();
            let cause = format!("--against {}: this folder has no {missing};", folder.display());
            assert!(error.starts_with(&cause) && error.contains("xtask/src/bench/README.md"), "{error}");
            for file in missing.split(", ") {
                assert!(include_str!("../bench/README.md").contains(&format!("`{file}`")), "{file}");
            }
        }
    }

    #[test]
    fn system_programs_are_found_after_those_of_the_user() {
        let path = search_path().to_string_lossy().into_owned();
        assert!(path.ends_with(":/usr/sbin:/sbin"), "{path}");
    }
}
