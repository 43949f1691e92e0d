//! Ends the processes of pods: containerd's shims and their descendants, which outlive containerd.

use super::Leftovers;
use super::kernel::POD_CGROUPS;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_configuration::Paths;
use skep_local_node::entries;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Grace period of containers.
const GRACE: Duration = Duration::from_secs(10);

/// A process. The start time tells it from a later process with the same pid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Process {
    pid: i32,
    started: u64,
}

/// Parent and start time of a process, from `/proc/PID/stat`. Its name is in parentheses and may contain any character.
fn parse(stat: &str) -> Option<(i32, u64)> {
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    // A zombie has no resources any more.
    (*fields.first()? != "Z").then_some(())?;
    Some((fields.get(1)?.parse().ok()?, fields.get(19)?.parse().ok()?))
}

fn all(paths: &Paths) -> BTreeMap<i32, (i32, u64)> {
    let process = |name: String| {
        let pid = name.parse().ok()?;
        Some((pid, parse(&std::fs::read_to_string(paths.at(&format!("/proc/{name}/stat"))).ok()?)?))
    };
    entries::names(&paths.at("/proc")).filter_map(process).collect()
}

/// The shims of this node's containerd: its socket is on their command lines.
fn shims(paths: &Paths, all: &BTreeMap<i32, (i32, u64)>) -> BTreeSet<i32> {
    let socket = paths.node().containerd_socket.display().to_string();
    let is_shim = |pid: &i32| {
        let line = std::fs::read(paths.at(&format!("/proc/{pid}/cmdline"))).unwrap_or_default();
        let words: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
        let name = words.first().and_then(|program| program.rsplit(|byte| *byte == b'/').next());
        name.is_some_and(|name| name.starts_with(b"containerd-shim"))
            && words[1..].contains(&socket.as_bytes())
    };
    all.keys().copied().filter(is_shim).collect()
}

fn descendants(roots: &BTreeSet<i32>, all: &BTreeMap<i32, (i32, u64)>) -> BTreeSet<i32> {
    let mut found = BTreeSet::new();
    let mut parents = roots.clone();
    while !parents.is_empty() {
        let children = all.iter().filter(|(_, (parent, _))| parents.contains(parent)).map(|(pid, _)| *pid);
        parents = children.filter(|pid| found.insert(*pid)).collect();
    }
    found
}

fn signal(paths: &Paths, process: Process, signal: Signal) {
    if alive(paths, process) {
        let _ = kill(Pid::from_raw(process.pid), signal);
    }
}

fn alive(paths: &Paths, process: Process) -> bool {
    let stat = std::fs::read_to_string(paths.at(&format!("/proc/{}/stat", process.pid)));
    stat.ok().and_then(|stat| parse(&stat)).is_some_and(|(_, started)| started == process.started)
}

/// Waits until all have ended; returns those that still run.
fn await_end(paths: &Paths, processes: &[Process], limit: Duration) -> Vec<Process> {
    let end = Instant::now() + limit;
    loop {
        let left: Vec<Process> = processes.iter().copied().filter(|one| alive(paths, *one)).collect();
        if left.is_empty() || Instant::now() >= end {
            return left;
        }
        thaw_pods(paths);
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// With cgroup v1, a frozen process does not even end on SIGKILL. runc freezes a container while it sets the limits, and may end meanwhile.
fn thaw_pods(paths: &Paths) {
    let mut cgroups = Vec::from(POD_CGROUPS.map(|name| paths.at("/sys/fs/cgroup/freezer").join(name)));
    while let Some(cgroup) = cgroups.pop() {
        let _ = std::fs::write(cgroup.join("freezer.state"), "THAWED");
        cgroups.extend(entries::paths(&cgroup).filter(|entry| entry.is_dir()));
    }
}

/// Ends all containers with SIGTERM, then with SIGKILL.
pub(super) fn end_containers(paths: &Paths, leftovers: &mut Leftovers) {
    let sockets = shim_sockets(paths);
    let (mut first_pass, mut last) = (true, Vec::new());
    // A single pass could miss a shim that starts meanwhile.
    for _ in 0..5 {
        let all = all(paths);
        let shims = shims(paths, &all);
        let in_containers = descendants(&shims, &all);
        let process = |pid: &i32| Some(Process { pid: *pid, started: all.get(pid)?.1 });
        let processes: Vec<Process> = shims.union(&in_containers).filter_map(process).collect();
        if processes.is_empty() {
            last.clear();
            break;
        }
        if std::mem::take(&mut first_pass) {
            let containers: Vec<Process> = in_containers.iter().filter_map(process).collect();
            containers.iter().for_each(|one| signal(paths, *one, Signal::SIGTERM));
            await_end(paths, &containers, GRACE);
        }
        processes.iter().for_each(|one| signal(paths, *one, Signal::SIGKILL));
        last = await_end(paths, &processes, GRACE);
    }
    for process in last {
        leftovers.add(format!("process {}, which does not exit on SIGKILL", process.pid));
    }
    for socket in sockets {
        let _ = std::fs::remove_file(socket);
    }
}

/// The sockets of shims, which are outside containerd's directories; their paths are in the bundles.
fn shim_sockets(paths: &Paths) -> Vec<PathBuf> {
    let tasks = paths.node().containerd_state.join("io.containerd.runtime.v2.task/k8s.io");
    let address = |bundle: PathBuf| {
        let text = std::fs::read_to_string(bundle.join("address")).ok().or_else(|| {
            let text = std::fs::read(bundle.join("bootstrap.json")).ok()?;
            Some(serde_json::from_slice::<serde_json::Value>(&text).ok()?["address"].as_str()?.to_owned())
        })?;
        Some(PathBuf::from(text.trim().strip_prefix("unix://")?))
    };
    entries::paths(&tasks)
        .filter_map(address)
        .filter(|socket| socket.starts_with("/run/containerd/s"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_parentheses_does_not_shift_fields() {
        let line = "42 (a) S (b) S 7 42 42 0 -1 4194560 1 2 3 4 50 60 0 0 20 0 1 0 12345 1 2";
        assert_eq!(parse(line), Some((7, 12345)));
        assert_eq!((parse(&line.replace(") S 7", ") Z 7")), parse("nonsense")), (None, None));
    }

    #[test]
    fn only_the_cgroups_of_pods_are_thawed() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let states =
            ["kubepods/pod/container", "kubepods.slice/container.scope", "docker/paused"].map(|name| {
                let cgroup = paths.at("/sys/fs/cgroup/freezer").join(name);
                std::fs::create_dir_all(&cgroup).unwrap();
                std::fs::write(cgroup.join("freezer.state"), "FROZEN").unwrap();
                cgroup.join("freezer.state")
            });
        thaw_pods(&paths);
        assert_eq!(states.map(|file| std::fs::read_to_string(file).unwrap()), ["THAWED", "THAWED", "FROZEN"]);
    }

    #[test]
    fn descendants_are_found_over_several_generations() {
        let all = BTreeMap::from([(2, (1, 0)), (3, (2, 0)), (4, (3, 0)), (5, (1, 0)), (6, (4, 0))]);
        assert_eq!(descendants(&BTreeSet::from([2]), &all), BTreeSet::from([3, 4, 6]));
    }
}
