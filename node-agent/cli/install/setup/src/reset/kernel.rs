//! Removes a node's objects in the kernel: eBPF programs, interfaces, routes, the accept rule, cgroups.

use super::{Leftovers, mounts};
use skep_configuration::Cluster;
use skep_configuration::Paths;
use skep_firewall::{POLICY_FILES, remove_accept_rule};
use skep_local_node::entries::{self, names};
use skep_local_node::programs::output;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

/// Routing protocol number of the node agent's routes.
const PROTOCOL: &str = "83";
/// The cgroup of all pods, without and with systemd.
pub(super) const POD_CGROUPS: [&str; 2] = ["kubepods", "kubepods.slice"];

/// Removes everything. Cgroups of pods are Skep's only if this machine was its node.
pub(super) fn remove(paths: &Paths, was_node: bool, leftovers: &mut Leftovers) {
    let bpffs = paths.node().bpffs;
    for node in names(&bpffs.join("skep").join(Cluster::NAME)) {
        if let Err(error) = skep_dataplane::remove_all(&bpffs, Cluster::NAME, &node) {
            leftovers.add(format!("eBPF programs of {node} ({error})"));
        }
    }
    // The kernel removes veth pairs of pods some time after their network namespaces.
    let links = || names(&paths.at("/sys/class/net")).filter(|name| name.starts_with("skep"));
    for link in links() {
        let _ = output(paths, "ip", &["link", "delete", &link]);
    }
    until(Duration::from_secs(10), || links().next().is_none());
    links().for_each(|link| leftovers.add(format!("the network interface {link}")));
    for family in ["-4", "-6"] {
        let _ = output(paths, "ip", &[family, "route", "flush", "table", "all", "proto", PROTOCOL]);
        let left = output(paths, "ip", &[family, "route", "show", "table", "all", "proto", PROTOCOL])
            .unwrap_or_default();
        left.lines().for_each(|route| leftovers.add(format!("the route {}", route.trim())));
    }
    if paths.is_machine() {
        remove_accept_rule().into_iter().for_each(|part| leftovers.add(part));
    }
    // These also exist while firewalld is stopped.
    for file in POLICY_FILES {
        let _ = fs::remove_file(paths.at(file));
    }
    if !was_node {
        return;
    }
    remove_empty_qdiscs(paths);
    // This exists if systemd manages the cgroups of pods.
    let _ = output(paths, "systemctl", &["stop", "kubepods.slice"]);
    let roots = mounts::points(paths).into_iter().filter(|at| at.starts_with(paths.at("/sys/fs/cgroup")));
    let pods = roots.flat_map(|root| POD_CGROUPS.map(|name| root.join(name)));
    for cgroup in pods.filter(|cgroup| cgroup.is_dir()) {
        if !until(Duration::from_secs(10), || remove_cgroup(&cgroup)) {
            leftovers.add(format!("the cgroup {}", cgroup.display()));
        }
    }
}

/// Removes clsact qdiscs without filters. On kernels before 6.6 the programs were attached to them.
fn remove_empty_qdiscs(paths: &Paths) {
    for link in names(&paths.at("/sys/class/net")) {
        let show = |arguments: &[&str]| output(paths, "tc", arguments).unwrap_or_default();
        let has_filters = || {
            let of = |side| show(&["filter", "show", "dev", &link, side]);
            !of("ingress").trim().is_empty() || !of("egress").trim().is_empty()
        };
        if show(&["qdisc", "show", "dev", &link]).contains("qdisc clsact") && !has_filters() {
            let _ = output(paths, "tc", &["qdisc", "delete", "dev", &link, "clsact"]);
        }
    }
}

fn until(limit: Duration, mut done: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + limit;
    loop {
        if done() {
            return true;
        }
        if Instant::now() >= end {
            return false;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Removes a cgroup, its children first. Its files are virtual.
fn remove_cgroup(dir: &Path) -> bool {
    for child in entries::paths(dir).filter(|entry| entry.is_dir()) {
        remove_cgroup(&child);
    }
    fs::remove_dir(dir).is_ok() || !dir.exists()
}
