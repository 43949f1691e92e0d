//! Cilium as the network of a cluster of Kubernetes' own programs. Its chart makes the configuration. Its programs run on the nodes
//! instead of in pods, because these pods would share this machine's BPF file system and root cgroup with all other nodes.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use super::{Cluster, kubelet, on_node, search_path};
use crate::cluster::Node;
use crate::cluster::program::{await_process, cgroup_root, process_name};
use crate::kernel;
use crate::layout::Layout;
use crate::proc::{self, in_parallel};
use crate::run::{command, text};
use crate::ui::Step;

/// The agent.
pub(crate) const AGENT: &str = "cilium-agent";
const OPERATOR: &str = "cilium-operator-generic";
const PLUGIN: &str = "cilium-cni";
/// The folder with Cilium's source, for its chart and the code of its eBPF programs.
const SOURCE: &str = "cilium";
const HEALTH_PORT: u16 = 9879;

/// Values for a Cilium without Envoy, certificates and the pod of its health checks. No measured packet passes these.
const VALUES: &str =
    "l7Proxy=false,envoy.enabled=false,hubble.tls.enabled=false,endpointHealthChecking.enabled=false";
/// The profile that Cilium's tuning guide recommends, for IPv4. The guide also names netkit, which many kernels lack.
const TUNED: &str = "routingMode=native,autoDirectNodeRoutes=true,directRoutingSkipUnreachable=true,kubeProxyReplacement=true,\
                     bpf.masquerade=true,bpf.distributedLRU.enabled=true,bpf.mapDynamicSizeRatio=0.08,enableIPv4BIGTCP=true,\
                     bpfClockProbe=true";

/// Gives the agent its node's cgroup as the root, a BPF file system and its sources, protects this machine's sysctls, and executes it.
const MOUNT: &str = r#"mkdir -p /run/cilium/cgroupv2 /var/lib/cilium && mount --bind "$1" /run/cilium/cgroupv2 &&
umount --lazy /sys/fs/bpf && mount -t bpf bpf /sys/fs/bpf && cp -r "$2" /var/lib/cilium/bpf &&
mount --bind -o ro /proc/sys/kernel /proc/sys/kernel && shift 2 && exec "$@""#;

/// The programs of Cilium in the folder of `--against`, which may also have the `clang` that they need.
pub(crate) struct Cilium {
    folder: PathBuf,
    helm: PathBuf,
    /// Whether it has the recommended settings for speed, with which it replaces kube-proxy and uses no tunnel.
    is_tuned: bool,
}

impl Cilium {
    /// Checks the folder, and prints the version.
    pub(crate) fn find(layout: &Layout, folder: &Path, is_tuned: bool) -> Result<Self> {
        let folder = super::folder_with(folder, &[AGENT, OPERATOR, PLUGIN, SOURCE])?;
        eprintln!("ok  {}", text(command(folder.join(AGENT)).arg("--version"))?.trim());
        Ok(Cilium { folder, helm: crate::helm::program(layout)?, is_tuned })
    }

    /// Starts the operator and the agents, and kube-proxy unless Cilium replaces it.
    pub(crate) fn install(&self, cluster: &Cluster) -> Result<()> {
        let step = Step::begin("starting Cilium, which compiles its eBPF programs");
        if !self.is_tuned {
            cluster.start_proxies()?;
        }
        let settings = self.write_settings(cluster)?;
        let mut operator = command(self.folder.join(OPERATOR));
        operator.arg("--config-dir").arg(&settings).arg("--k8s-kubeconfig-path").arg(cluster.kubeconfig());
        cluster.run(
            OPERATOR,
            cluster.first_node()?,
            operator.env("CILIUM_K8S_NAMESPACE", "kube-system"),
            || true,
        )?;
        in_parallel(&cluster.config.nodes, |node| self.start_agent(cluster, node, &settings))?;
        step.done("");
        Ok(())
    }

    /// Creates the chart's ConfigMap. Returns a folder with a file for each key, as Cilium's pods have it.
    fn write_settings(&self, cluster: &Cluster) -> Result<PathBuf> {
        let pods = &cluster.config.cluster_cidr;
        let mut helm = command(&self.helm);
        helm.args(["template", "cilium"]).arg(self.folder.join(SOURCE).join("install/kubernetes/cilium"));
        helm.args([
            "--namespace=kube-system",
            "--kube-version=1.34.0",
            "--show-only=templates/cilium-configmap.yaml",
        ]);
        helm.args([
            "--set",
            VALUES,
            "--set",
            &format!("ipam.operator.clusterPoolIPv4PodCIDRList={{{pods}}}"),
        ]);
        if self.is_tuned {
            helm.args(["--set", TUNED, "--set", &format!("ipv4NativeRoutingCIDR={pods}")]);
        }
        let collection = "/api/v1/namespaces/kube-system/configmaps";
        let map = cluster
            .api
            .request("POST".parse()?, collection, "application/yaml", text(&mut helm)?.into())?
            .success()?;
        let dir = cluster.config.dir.join("cilium");
        fs::create_dir_all(&dir)?;
        for (key, value) in map["data"].as_object().context("Cilium's ConfigMap is empty")? {
            fs::write(dir.join(key), value.as_str().unwrap_or_default())?;
        }
        Ok(dir)
    }

    fn start_agent(&self, cluster: &Cluster, node: &Node, settings: &Path) -> Result<()> {
        let (config, name) = (&cluster.config, process_name(AGENT, node));
        let cni = config.node_dir(node).join("cni");
        crate::file::copy(&self.folder.join(PLUGIN), &cni.join("bin").join(PLUGIN))?;
        // containerd 1.6 misses the way in which the agent replaces a file.
        let network = config.node_dir(node).join("cilium/05-cilium.conflist");
        let mut agent = kubelet::beside_runtime(config, node)?;
        agent.args(["unshare", "--mount", "--propagation=slave", "sh", "-c", MOUNT, "sh"]);
        agent
            .arg(cgroup_root(config, node)?.context("the node has no cgroup")?)
            .arg(self.folder.join(SOURCE).join("bpf"));
        agent.arg(self.folder.join(AGENT)).arg("--config-dir").arg(settings).arg("--procfs=/proc");
        agent
            .arg("--k8s-kubeconfig-path")
            .arg(cluster.kubeconfig())
            .arg("--write-cni-conf-when-ready")
            .arg(&network);
        agent.env("K8S_NODE_NAME", &node.name).env("CILIUM_K8S_NAMESPACE", "kube-system");
        let mut agent = on_node(config, node, &agent);
        let path = search_path();
        agent.env(
            "PATH",
            std::env::join_paths([self.folder.clone()].into_iter().chain(std::env::split_paths(&path)))?,
        );
        let get = || {
            skep_images::load::get(
                (Ipv4Addr::LOCALHOST, HEALTH_PORT).into(),
                "/healthz",
                Duration::from_secs(1),
            )
        };
        let is_ready = || {
            let response = kernel::in_netns(config.netns(node).as_deref(), get);
            network.exists() && matches!(response, Ok(Ok(response)) if response.status == 200)
        };
        await_process(&name, config, proc::daemon(&agent, &config.log(&name))?, is_ready)?;
        Ok(fs::write(cni.join("net.d/05-cilium.conflist"), fs::read(&network)?)?)
    }
}
