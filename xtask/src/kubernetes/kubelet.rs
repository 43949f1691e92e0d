//! The kubelet and containerd of a node, which see directories of its own in place of this machine's.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::cluster::containerd::Runtime;
use crate::cluster::program::{self, Program, process_name};
use crate::cluster::{Config, Node, containerd};
use crate::kernel;
use crate::proc::Process;
use crate::run::{command, wrapped};

/// Where a node sees its directory ([`Config::node_dir`]). By default, Skep's agent has its data there.
pub(crate) const NODE_DIR: &str = "/run/skep";
/// The file in a cluster's directory that is the resolver configuration of its kubelets, if it exists.
pub const RESOLV_CONF: &str = "resolv.conf";
/// Directories that each node has for itself, because programs have fixed paths there.
pub(super) const OWN_DIRECTORIES: [&str; 3] = ["/run", "/var/lib", "/var/log"];
/// Sysctls of the whole machine that a kubelet changes.
pub(super) const SYSCTLS: &[&str] = &[
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
];

/// Mounts these directories and executes the program. Sockets and network namespaces keep their paths below `/run/skep`. The mounts are
/// shared, so that volumes which the kubelet mounts appear in containers.
const MOUNT: &str = r#"node=$1 run=$2 name=$3; shift 3
mkdir -p "$node/$name" "$node/kubelet" && mount --rbind "$run" "$node/$name" &&
mount -t tmpfs tmpfs /run && mkdir /run/skep && mount --rbind "$node" /run/skep &&
mount -t tmpfs tmpfs /var/lib && mkdir /var/lib/kubelet && mount --rbind /run/skep/kubelet /var/lib/kubelet &&
mount -t tmpfs tmpfs /var/log && mount --make-rshared / && exec "$@""#;

/// containerd with these directories. They last as long as it, its containers and the kubelet.
pub(super) const CONTAINERD: Program = Program {
    command: |config, node, _| containerd_with(config, node, Runtime::Runc),
    ..program::CONTAINERD
};
/// The same with crun in place of runc.
pub(super) const CONTAINERD_WITH_CRUN: Program = Program {
    command: |config, node, _| containerd_with(config, node, Runtime::Crun),
    ..program::CONTAINERD
};

fn containerd_with(config: &Config, node: &Node, runtime: Runtime<'_>) -> Result<Command> {
    let inner = containerd::prepare(config, node, runtime)?;
    let mut outer = command("unshare");
    outer.args(["--mount", "sh", "-c", MOUNT, "sh"]);
    outer.arg(config.node_dir(node)).arg(config.run_dir()).arg(&config.name).arg(inner.get_program());
    Ok(wrapped(outer, inner.get_args(), &inner))
}

/// The command line of a node's kubelet, whose containerd runs. `program` is its file.
pub(super) fn command_line(
    program: &Path,
    kubeconfig: &Path,
    config: &Config,
    node: &Node,
) -> Result<Command> {
    let cgroup = prepare_cgroup(config, node)?;
    let file = config.node_dir(node).join("kubelet.json");
    let dns = config.facts()?.cluster_dns;
    fs::write(&file, serde_json::to_vec_pretty(&settings(config, node, &cgroup, &dns))?)?;
    let mut kubelet = beside_runtime(config, node)?;
    kubelet.arg(program);
    kubelet.arg("--kubeconfig").arg(kubeconfig).arg("--config").arg(file);
    kubelet.args([format!("--hostname-override={}", node.name), format!("--node-ip={}", node.ip)]);
    Ok(kubelet)
}

/// The start of a command line for a program that sees the same directories as a node's containerd, which runs.
pub(super) fn beside_runtime(config: &Config, node: &Node) -> Result<Command> {
    let runtime = Process::read(&config.pid_file(&process_name(program::CONTAINERD.name, node)))?;
    let mut enter = command("nsenter");
    enter.arg(format!("--mount=/proc/{}/ns/mnt", runtime.context("containerd has no pid file")?.pid));
    Ok(enter)
}

fn settings(config: &Config, node: &Node, cgroup: &Path, dns: &str) -> Value {
    let resolver = Some(config.dir.join(RESOLV_CONF)).filter(|file| file.exists()).unwrap_or_default();
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": true}, "webhook": {"enabled": false}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [dns], "clusterDomain": "cluster.local",
        "containerRuntimeEndpoint": format!("unix://{}", config.containerd_socket(node).display()),
        "cgroupDriver": "cgroupfs", "cgroupRoot": format!("/{}", cgroup.display()),
        "enforceNodeAllocatable": [], "failCgroupV1": false, "failSwapOn": false,
        // A full disk of this machine does not matter here.
        "evictionHard": {"nodefs.available": "0%", "nodefs.inodesFree": "0%", "imagefs.available": "0%"},
        "imageGCHighThresholdPercent": 100, "serializeImagePulls": false,
        // Less than 0 needs a capability that a machine which is a container itself does not have.
        "oomScoreAdj": 0,
        // Nodes reach no name server. By default, the directory for volume plugins is created in `/usr`.
        "resolvConf": resolver, "volumePluginDir": "/var/lib/kubelet/volume-plugins",
    })
}

/// Returns the cgroup of a node, after enabling the controllers that a kubelet needs in version 2. (In version 1, every cgroup has them.)
pub(super) fn prepare_cgroup(config: &Config, node: &Node) -> Result<PathBuf> {
    let cgroup = config.cgroup(node).context("the node has no cgroup")?;
    enable_controllers(&cgroup);
    Ok(cgroup)
}

/// Enables those controllers in a cgroup and its ancestors.
pub(crate) fn enable_controllers(cgroup: &Path) {
    for mut dir in kernel::cgroup_roots() {
        for part in cgroup {
            for controller in ["cpu", "cpuset", "hugetlb", "memory", "pids"] {
                let _ = fs::write(dir.join("cgroup.subtree_control"), format!("+{controller}"));
            }
            dir.push(part);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_script_mounts_all_directories_of_a_node() {
        for directory in OWN_DIRECTORIES {
            assert!(MOUNT.contains(&format!("mount -t tmpfs tmpfs {directory} &&")), "{directory}");
        }
        assert!(MOUNT.contains(&format!("mount --rbind \"$node\" {NODE_DIR} &&")));
    }
}
