//! `cargo xtask down`: removes a cluster completely, whatever state it is in.
//!
//! It needs none of the cluster's processes, because any of them may be dead. Processes are found by the cluster's paths on their
//! command lines, everything else by name.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use nix::sys::signal::Signal;

use super::config::{CONFIGURATION, Config, Node};
use super::program::{AFTER_SERVER, CONTAINERD, runtime};
use super::undo::Undo;
use super::{ClusterProcess, lan, lock, map, record, up};
use crate::at_end::AtEnd;
use crate::kernel;
use crate::proc::{self, Process};
use crate::ui::Step;

const BPFFS: &str = "/sys/fs/bpf";

/// Removes the cluster when the result is dropped, or when SIGINT or SIGTERM ends this process.
///
/// # Errors
/// When the signals cannot be handled.
pub fn at_end(config: &Config) -> Result<AtEnd> {
    let config = config.clone();
    AtEnd::new(move || {
        let step = Step::begin(format!("removing the cluster {}", config.name));
        let left = down(&config, false);
        step.done(&if left.is_empty() { String::new() } else { format!("not removed: {}", left.join("; ")) });
    })
}

/// Removes the cluster; returns what could not be removed.
#[must_use]
pub fn down(config: &Config, keep_data: bool) -> Vec<String> {
    let mut left = Vec::new();
    end_daemons(config);
    let mut lock = lock::machine();
    if record::exists(config) {
        // The record keeps other clusters from taking the name meanwhile.
        drop(lock);
        remove_nodes(config, &mut left);
        lock = lock::machine();
        release_machine(config, &mut left);
    } else if record::ensure_no_conflict(config).is_ok() {
        // After a conflict, what has the name or the addresses of this stopped cluster belongs to another one.
        remove_nodes(config, &mut left);
        release_machine(config, &mut left);
    }
    left.extend(lock.err().map(|error| format!("{error:#}")));
    if keep_data {
        let of_nodes = config.nodes.iter().map(|node| config.node_dir(node));
        let of_nodes = of_nodes.flat_map(|dir| ["cni", "containerd.toml"].map(|name| dir.join(name)));
        for path in [config.dir.join("pids")].into_iter().chain(of_nodes) {
            remove_dir(&path, &mut left);
        }
    } else {
        remove_data(&config.dir, &mut left);
    }
    left
}

/// Removes the remaining processes, and the mounts, eBPF programs, network namespaces and cgroups.
fn remove_nodes(config: &Config, left: &mut Vec<String>) {
    let pods = end_processes(config, left);
    for dir in config.nodes.iter().map(|node| config.node_run(node)).chain([config.dir.clone()]) {
        kernel::unmount_below(&dir);
    }
    for node in &config.nodes {
        let done = kernel::in_netns(config.netns(node).as_deref(), || remove_from_kernel(config, node));
        left.extend(done.unwrap_or_else(|error| vec![format!("{error:#}")]));
    }
    remove_dir(&config.pins(), left);
    // The network namespaces of nodes, which nothing uses any more.
    kernel::unmount_below(&config.run_dir());
    remove_cgroups(config, &pods, left);
}

/// Removes a cluster's directory. The configuration and the lock come last, and stay if something is left, so that the removal can be
/// repeated.
fn remove_data(dir: &Path, left: &mut Vec<String>) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    for path in entries.filter(|path| !path.ends_with(CONFIGURATION) && !path.ends_with(lock::FOLDER)) {
        remove_dir(&path, left);
    }
    if left.is_empty() {
        remove_dir(dir, left);
    }
}

/// Removes routes, reverts the changes to the machine's settings, and removes the directories that clusters share. The caller has the lock
/// of the machine.
fn release_machine(config: &Config, left: &mut Vec<String>) {
    left.extend(lan::remove(config).err().map(|error| format!("{error:#}")));
    left.extend(Undo::revert(config));
    let run = config.run_dir();
    remove_dir(&run, left);
    remove_shared(&run, &config.pins(), &kernel::cgroup_roots());
}

/// Removes the directories that contain those of all clusters, if they are empty and no other cluster is about to use them. `run` and `pins`
/// are those of the removed cluster.
fn remove_shared(run: &Path, pins: &Path, cgroup_roots: &BTreeSet<PathBuf>) {
    let Some(clusters) = run.parent() else { return };
    let mut cgroups = vec!["skep"];
    // Agents and container runtimes do not know the lock.
    if !lan::machine_is_node_of_another(clusters, run) {
        cgroups.extend(["kubepods/burstable", "kubepods/besteffort", "kubepods"]);
    }
    for root in cgroup_roots {
        for cgroup in &cgroups {
            let _ = fs::remove_dir(root.join(cgroup));
        }
    }
    if let Some(all_pins) = pins.parent().filter(|_| kernel::subdirectories(clusters).is_empty()) {
        let _ = fs::remove_dir(all_pins);
    }
    let _ = fs::remove_dir(clusters);
}

fn remove_dir(path: &Path, left: &mut Vec<String>) {
    // It may be a volume with data of others.
    if let Some(at) = kernel::mounts_below(path).first() {
        left.push(format!("{}, since something is still mounted at {}", path.display(), at.display()));
        return;
    }
    let result = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match result {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            left.push(format!("cannot remove {}: {error}", path.display()));
        }
        _ => {}
    }
}

/// The cluster's daemons, its map and containerd's shims, found by pid file and command line.
fn roots(config: &Config) -> BTreeSet<i32> {
    let of_nodes = config.nodes.iter().flat_map(|node| {
        let toml = config.node_dir(node).join("containerd.toml");
        [
            config.agent_data(node),
            config.dns_data(node),
            config.cni_socket(node),
            config.containerd_socket(node),
            toml,
        ]
    });
    let of_servers = config.all_servers().map(|server| config.server_dir(&server));
    let paths = of_servers.chain(of_nodes).chain([config.kubeconfig()]);
    let paths: BTreeSet<String> = paths.map(|path| path.display().to_string()).collect();
    let recorded = super::processes(config)
        .into_iter()
        .filter_map(|process| Process::read(&config.pid_file(&process.name)).ok().flatten())
        .filter(Process::alive)
        .map(|process| process.pid);
    let me = i32::try_from(std::process::id()).unwrap_or_default();
    proc::all()
        .into_keys()
        .filter(|&pid| pid != me && is_ours(&proc::command_line(pid), &paths))
        .chain(recorded)
        .collect()
}

/// Whether a command line is that of one of the cluster's programs and contains one of its paths.
fn is_ours(words: &[String], paths: &BTreeSet<String>) -> bool {
    let program = words.first().map(|word| word.rsplit('/').next().unwrap_or(word)).unwrap_or_default();
    let known = program == up::SERVER
        || AFTER_SERVER.iter().chain([&&CONTAINERD]).any(|ours| ours.name == program)
        || program.starts_with("containerd-shim")
        || program == map::PROGRAM
        || program == "skep-cni";
    known && words.iter().skip(1).any(|word| paths.contains(word.strip_prefix("unix://").unwrap_or(word)))
}

/// Ends Skep's own daemons with SIGTERM. They end first, so that no container is restarted meanwhile and logs are complete.
fn end_daemons(config: &Config) {
    let mut daemons = super::processes(config);
    daemons.retain(|process| process.program != runtime(config).name);
    let recorded = |process: &ClusterProcess| Process::read(&config.pid_file(&process.name)).ok().flatten();
    let (servers, others): (Vec<_>, Vec<_>) = daemons.into_iter().partition(|process| process.node.is_none());
    // In reverse order, so that the servers end last.
    for process in others.iter().rev().filter_map(recorded) {
        process.signal(Signal::SIGTERM);
        let _ = process.wait_gone(Duration::from_secs(5));
    }
    // All at once: the last one could not finish its writes without the others.
    let servers: Vec<Process> = servers.iter().filter_map(recorded).collect();
    servers.iter().for_each(|process| process.signal(Signal::SIGTERM));
    for process in &servers {
        let _ = process.wait_gone(Duration::from_secs(5));
    }
}

/// Ends all processes of the cluster; returns the cgroups of its pods.
fn end_processes(config: &Config, left: &mut Vec<String>) -> PodCgroups {
    let sockets = shim_sockets(config);
    let mut pods = PodCgroups::find(config, &proc::with_descendants(&roots(config), &proc::all()));
    // One pass would miss a shim that starts meanwhile.
    for _ in 0..5 {
        let mut pids = proc::with_descendants(&roots(config), &proc::all());
        pids.extend(cgroups(config).iter().flat_map(|dir| kernel::cgroup_pids(dir)));
        pods.0.append(&mut PodCgroups::find(config, &pids).0);
        let ours: Vec<Process> = pids.into_iter().filter_map(Process::now).collect();
        if ours.is_empty() {
            break;
        }
        for process in &ours {
            process.signal(Signal::SIGKILL);
        }
        for process in &ours {
            if !process.wait_gone(Duration::from_secs(10)) {
                left.push(format!("process {} did not end within 10 s of SIGKILL", process.pid));
            }
        }
    }
    for socket in sockets {
        let _ = fs::remove_file(socket);
    }
    pods
}

/// Sockets of containerd's shims. They are outside its state directory; each bundle contains the path.
fn shim_sockets(config: &Config) -> Vec<PathBuf> {
    let tasks = "containerd/io.containerd.runtime.v2.task/k8s.io";
    let bundles =
        config.nodes.iter().flat_map(|node| kernel::subdirectories(&config.node_run(node).join(tasks)));
    bundles
        .filter_map(|bundle| fs::read_to_string(bundle.join("address")).ok())
        .filter_map(|address| Some(PathBuf::from(address.trim().strip_prefix("unix://")?)))
        .filter(|socket| socket.starts_with("/run/containerd/s"))
        .collect()
}

/// Removes interfaces. The kernel would remove those of pods with their network namespaces, but on a busy machine only much later.
fn remove_interfaces(indexes: &BTreeSet<u32>, left: &mut Vec<String>) {
    let remaining = || -> Vec<String> {
        let Ok(entries) = fs::read_dir("/sys/class/net") else { return Vec::new() };
        let index = |dir: &Path| fs::read_to_string(dir.join("ifindex")).ok()?.trim().parse::<u32>().ok();
        entries
            .flatten()
            .filter(|entry| index(&entry.path()).is_some_and(|index| indexes.contains(&index)))
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .collect()
    };
    for name in remaining() {
        // It fails for one that the kernel is removing.
        let _ = crate::run::captured(crate::run::command("ip").args(["link", "delete", &name]));
    }
    if !proc::until(Duration::from_secs(20), || remaining().is_empty()) {
        left.push(format!("network interfaces {}", remaining().join(", ")));
    }
}

/// Removes a node's eBPF programs and maps, and its interfaces. Must run in the node's network namespace. Returns what
/// could not be removed.
fn remove_from_kernel(config: &Config, node: &Node) -> Vec<String> {
    let mut left = Vec::new();
    // The pinned maps contain the pods' interfaces, so they are read before they are removed.
    let known = skep_dataplane::status_from_pins(Path::new(BPFFS), &config.name, &node.name);
    let known = known.unwrap_or_default();
    // It outlasts the agent. Without programs of this cluster, it belongs to another one.
    let probed =
        fs::read_to_string("/sys/class/net/skep-node/ifindex").ok().filter(|_| !known.programs.is_empty());
    let probed = probed.and_then(|index| index.trim().parse().ok());
    let indexes = known.pods.iter().map(|pod| pod.pod.ifindex).chain(probed).collect();
    // Interfaces in a node's own network namespace are removed with the namespace.
    if config.lan.is_none() {
        remove_interfaces(&indexes, &mut left);
    }
    if let Err(error) = skep_dataplane::remove_all(Path::new(BPFFS), &config.name, &node.name) {
        left.push(format!("{error}"));
    }
    left
}

/// Cgroups of pods, relative to the root of every hierarchy.
#[derive(Debug, Default, PartialEq, Eq)]
struct PodCgroups(BTreeSet<PathBuf>);

impl PodCgroups {
    /// Cgroups of the pods in the agents' data directories, and those of these processes.
    fn find(config: &Config, pids: &BTreeSet<i32>) -> Self {
        let mut found = PodCgroups::default();
        let pods = config.nodes.iter().map(|node| config.agent_data(node).join("pods"));
        for pod in pods.flat_map(|dir| kernel::subdirectories(&dir)) {
            let Some(uid) = pod.file_name().and_then(|name| name.to_str()) else { continue };
            for class in ["kubepods", "kubepods/burstable", "kubepods/besteffort"] {
                found.0.insert(Path::new(class).join(format!("pod{uid}")));
            }
        }
        for pid in pids {
            found.read(&fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default());
        }
        found
    }

    /// Adds the pod's cgroup from the content of a `/proc/PID/cgroup`.
    fn read(&mut self, text: &str) {
        for line in text.lines() {
            let Some(path) = line.splitn(3, ':').nth(2) else { continue };
            let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
            let Some(pod) = parts.iter().position(|part| part.starts_with("pod")) else { continue };
            if parts[..pod].contains(&"kubepods") {
                self.0.insert(parts[..=pod].iter().collect());
            }
        }
    }
}

/// The cluster's cgroup in every hierarchy, which contains those of nodes in namespaces.
fn cgroups(config: &Config) -> Vec<PathBuf> {
    let own = Path::new("skep").join(&config.name);
    kernel::cgroup_roots().into_iter().map(|root| root.join(&own)).filter(|dir| dir.is_dir()).collect()
}

fn remove_cgroups(config: &Config, pods: &PodCgroups, left: &mut Vec<String>) {
    let roots = kernel::cgroup_roots();
    let pods = pods.0.iter().flat_map(|pod| roots.iter().map(move |root| root.join(pod)));
    for dir in pods.filter(|dir| dir.is_dir()).chain(cgroups(config)) {
        // A killed process may stay in its cgroup for a moment.
        if !proc::until(Duration::from_secs(10), || kernel::remove_cgroup(&dir)) {
            left.push(format!("cgroup {}", dir.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn processes_of_other_clusters_and_programs_are_not_ended() {
        let paths = BTreeSet::from(["/run/skep/skep/containerd.sock".to_owned(), "/c/server".to_owned()]);
        let ours = |line: &str| is_ours(&words(line), &paths);
        assert!(ours(
            "/usr/bin/containerd-shim-runc-v2 -namespace k8s.io -address /run/skep/skep/containerd.sock"
        ));
        assert!(ours("/x/skep-server --data-dir /c/server"));
        assert!(ours("skep-agent --container-runtime-endpoint unix:///run/skep/skep/containerd.sock"));
        assert!(!ours("containerd-shim-runc-v2 -address /run/containerd/containerd.sock"));
        assert!(!ours("/x/skep-server --data-dir /c/server2"));
        assert!(!ours("tail -f /c/server"));
    }

    #[test]
    fn configuration_stays_until_everything_else_is_removed() {
        let dir = std::env::temp_dir().join(format!("skep-down-data-{}", std::process::id()));
        fs::create_dir_all(dir.join("server")).unwrap();
        for file in [CONFIGURATION, "admin.kubeconfig", "server/log"] {
            fs::write(dir.join(file), "").unwrap();
        }
        remove_data(&dir, &mut vec!["process 5 did not end".to_owned()]);
        let names = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(names.collect::<Vec<_>>(), [CONFIGURATION]);
        let mut left = Vec::new();
        remove_data(&dir, &mut left);
        assert!(left.is_empty() && !dir.exists());
    }

    #[test]
    fn shared_directories_stay_while_another_cluster_may_use_them() {
        let dir = std::env::temp_dir().join(format!("skep-down-{}", std::process::id()));
        let (clusters, pins, cgroups) = (dir.join("run"), dir.join("pins"), dir.join("cgroup"));
        let (pods, on_machine) = (cgroups.join("kubepods/besteffort"), clusters.join("on-the-machine"));
        for made in [&pods, &pins, &on_machine, &clusters.join("in-namespaces/netns")] {
            fs::create_dir_all(made).unwrap();
        }
        let remove =
            || remove_shared(&clusters.join("own"), &pins.join("own"), &BTreeSet::from([cgroups.clone()]));
        remove();
        assert!(pods.exists() && pins.exists());
        fs::remove_dir(&on_machine).unwrap();
        remove();
        assert!(!cgroups.join("kubepods").exists() && pins.exists());
        fs::remove_dir_all(clusters.join("in-namespaces")).unwrap();
        remove();
        assert!(!pins.exists() && !clusters.exists());
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn cgroup_of_a_pod_is_found_in_every_hierarchy() {
        let mut found = PodCgroups::default();
        found.read("8:pids:/kubepods/besteffort/podabc/def\n0::/node-1/kubepods/podabc\n4:memory:/user/pod1\nnonsense\n");
        let expected = ["kubepods/besteffort/podabc", "node-1/kubepods/podabc"].map(PathBuf::from);
        assert_eq!(found, PodCgroups(BTreeSet::from(expected)));
    }
}
