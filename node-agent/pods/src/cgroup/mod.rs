//! Cgroups of pods in all mounted hierarchies, created before the pod's sandbox and removed after it. Slices
//! are managed by systemd, which would revert changes that are made only in the cgroup file system.

pub mod usage;

use crate::systemd::Systemd;
use k8s_cri::v1::HugepageLimit;
use skep_pods_lifecycle::pod::cgroups::{disabled_controllers, slice, uid};
use skep_pods_lifecycle::pod::resize::{CurrentLimits, Step};
use skep_pods_lifecycle::pod::resources::{CgroupSettings, PERIOD_US, Qos, weight};
use skep_pods_lifecycle::pod::sandbox::{Node, qos_cgroup};
use skep_pods_lifecycle::pod::swap;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

/// The mounted cgroup hierarchies.
#[derive(Debug, Clone, Default)]
pub struct Cgroups {
    v1: Vec<(Vec<String>, PathBuf)>,
    v2: Option<PathBuf>,
    systemd: Option<Systemd>,
}

impl Cgroups {
    /// Finds the hierarchies in the mounts of this process.
    pub fn discover() -> Self {
        let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        Self { systemd: Systemd::find(), ..Self::parse(&mounts) }
    }

    /// systemd and the unit name, if the cgroup is a slice.
    fn manager<'a>(&self, path: &'a str) -> io::Result<Option<(&Systemd, &'a str)>> {
        let Some(name) = slice(path) else { return Ok(None) };
        let systemd = self.systemd.as_ref().ok_or_else(|| {
            io::Error::other(
                "the container runtime uses the systemd cgroup driver, but systemd does not run here; set SystemdCgroup = false in \
                 containerd's configuration, or cgroup_manager = \"cgroupfs\" in that of CRI-O",
            )
        })?;
        Ok(Some((systemd, name)))
    }

    /// Parses `/proc/mounts`.
    pub fn parse(mounts: &str) -> Self {
        let mut out = Self::default();
        for line in mounts.lines() {
            let f: Vec<&str> = line.split_whitespace().collect();
            let [_, at, kind, options, ..] = f.as_slice() else { continue };
            match *kind {
                "cgroup" => {
                    let known = [
                        "cpu",
                        "cpuacct",
                        "cpuset",
                        "memory",
                        "devices",
                        "freezer",
                        "blkio",
                        "pids",
                        "systemd",
                        "hugetlb",
                        "net_cls",
                        "net_prio",
                        "perf_event",
                        "rdma",
                        "misc",
                    ];
                    let own = options
                        .split(',')
                        .map(|o| o.strip_prefix("name=").unwrap_or(o))
                        .filter(|o| known.contains(o))
                        .map(str::to_owned)
                        .collect();
                    out.v1.push((own, PathBuf::from(at)));
                }
                "cgroup2" if out.v2.is_none() => out.v2 = Some(PathBuf::from(at)),
                _ => {}
            }
        }
        out
    }

    /// Mount point of the cgroup2 hierarchy.
    pub fn unified(&self) -> Option<&Path> {
        self.v2.as_deref()
    }

    /// Whether the controllers are in the cgroup2 hierarchy, and not in one of version 1.
    pub fn pure_v2(&self) -> bool {
        !self.v1.iter().any(|(c, _)| c.iter().any(|c| c == "memory" || c == "cpu"))
    }

    /// Reads a file of a cgroup in the hierarchy of a controller.
    pub fn read(&self, controller: &str, path: &str, file: &str) -> Option<String> {
        let root = self.root(controller)?;
        std::fs::read_to_string(root.join(path.trim_start_matches('/')).join(file)).ok()
    }

    /// Mount point of a controller's hierarchy.
    pub fn root(&self, controller: &str) -> Option<&Path> {
        if self.pure_v2() {
            return self.v2.as_deref();
        }
        self.v1.iter().find(|(c, _)| c.iter().any(|c| c == controller)).map(|(_, root)| root.as_path())
    }

    fn roots(&self) -> impl Iterator<Item = &Path> {
        self.v1.iter().map(|(_, p)| p.as_path()).chain(self.v2.as_deref())
    }

    /// Creates a cgroup in every hierarchy and sets its limits. Idempotent. May block for seconds.
    pub fn ensure(&self, path: &str, k: Option<&CgroupSettings>) -> io::Result<()> {
        if let Some((systemd, name)) = self.manager(path)? {
            systemd.start(name, k.unwrap_or(&CgroupSettings::default()), self.pure_v2())?;
        }
        for root in self.roots() {
            let mut dir = root.to_path_buf();
            for part in path.split('/').filter(|p| !p.is_empty()) {
                if self.pure_v2() {
                    // Controllers have to be enabled level by level.
                    let read = |file: &str| std::fs::read_to_string(dir.join(file)).unwrap_or_default();
                    let (available, enabled) = (read("cgroup.controllers"), read("cgroup.subtree_control"));
                    for c in disabled_controllers(&available, &enabled) {
                        if let Err(error) =
                            std::fs::write(dir.join("cgroup.subtree_control"), format!("+{c}"))
                            && error.kind() == io::ErrorKind::ResourceBusy
                        {
                            let dir = dir.display();
                            return Err(io::Error::other(format!(
                                "the cgroup {dir} has processes, so its children get no controller {c}: move them into a child"
                            )));
                        }
                    }
                }
                let parent = dir.clone();
                dir.push(part);
                match std::fs::create_dir(&dir) {
                    Ok(()) => inherit_cpuset(&parent, &dir),
                    Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                    Err(e) => return Err(e),
                }
            }
        }
        if let Some(k) = k {
            self.limit(path, k);
        }
        Ok(())
    }

    /// Sets limits. A missing or failing controller does not keep the pod from running.
    fn limit(&self, path: &str, k: &CgroupSettings) {
        let put = |root: &Path, file: &str, value: String| {
            let at = root.join(path.trim_start_matches('/')).join(file);
            if let Err(error) = std::fs::write(&at, value) {
                tracing::debug!(path = %at.display(), %error, "cannot write cgroup limit");
            }
        };
        for (controllers, root) in &self.v1 {
            let has = |c: &str| controllers.iter().any(|x| x == c);
            if has("cpu") {
                put(root, "cpu.shares", k.shares.to_string());
                if k.quota > 0 {
                    put(root, "cpu.cfs_period_us", k.period.to_string());
                    put(root, "cpu.cfs_quota_us", k.quota.to_string());
                }
            }
            if has("memory") && k.memory > 0 {
                put(root, "memory.limit_in_bytes", k.memory.to_string());
            }
        }
        if let Some(root) = self.v2.as_deref().filter(|_| self.pure_v2()) {
            put(root, "cpu.weight", weight(k.shares).to_string());
            if k.quota > 0 {
                put(root, "cpu.max", format!("{} {}", k.quota, k.period));
            }
            if k.memory > 0 {
                put(root, "memory.max", k.memory.to_string());
            }
        }
    }

    /// Limits the processes and threads in a cgroup. May block for seconds.
    pub fn limit_pids(&self, path: &str, max: i64) -> io::Result<()> {
        if let Some((systemd, name)) = self.manager(path)? {
            systemd.limit_tasks(name, max)?;
        }
        let file = self.root("pids").map(|root| root.join(path.trim_start_matches('/')).join("pids.max"));
        let file = file.filter(|file| file.exists()).ok_or_else(|| {
            io::Error::other(
                "reserving process ids or --pod-max-pids needs the cgroup controller pids, which this machine does not have; enable it in the kernel, or omit the setting",
            )
        })?;
        write(&file, &max.to_string())
    }

    /// Limits the huge pages in a cgroup. Without the controller, those of containers have no limits either.
    pub fn limit_huge_pages(&self, path: &str, limits: &[HugepageLimit]) -> io::Result<()> {
        let Some(root) = self.root("hugetlb") else { return Ok(()) };
        let word = if self.pure_v2() { "max" } else { "limit_in_bytes" };
        for one in limits {
            // Pages in use, and those that a process has reserved for later.
            for file in [word.to_owned(), format!("rsvd.{word}")] {
                let name = format!("hugetlb.{}.{file}", one.page_size);
                let at = root.join(path.trim_start_matches('/')).join(name);
                if at.exists() {
                    write(&at, &one.limit.to_string())?;
                }
            }
        }
        Ok(())
    }

    /// Whether the kernel can limit the swap space of containers. `own` is `/proc/self/cgroup`: the root cgroup has no limits.
    pub fn can_limit_swap(&self, own: &str) -> bool {
        let path = own.lines().find_map(|line| line.strip_prefix("0::"));
        self.pure_v2() && path.is_some_and(|path| self.read("memory", path, swap::FILE).is_some())
    }

    /// Current limits of a pod's cgroup.
    pub fn now(&self, path: &str) -> CurrentLimits {
        let number = |controller: &str, file: &str| -> Option<i64> {
            self.read(controller, path, file)?.split_whitespace().next()?.parse().ok()
        };
        if self.pure_v2() {
            let weight = number("cpu", "cpu.weight").unwrap_or(1).clamp(1, 10_000);
            return CurrentLimits {
                memory: number("memory", "memory.max"),
                quota: number("cpu", "cpu.max"),
                shares: (weight - 1) * 262_142 / 9999 + 2,
            };
        }
        CurrentLimits {
            // Without a limit the kernel reports the largest multiple of the page size.
            memory: number("memory", "memory.limit_in_bytes").filter(|n| *n < i64::MAX / 2),
            quota: number("cpu", "cpu.cfs_quota_us").filter(|n| *n > 0),
            shares: number("cpu", "cpu.shares").unwrap_or(2),
        }
    }

    /// Memory usage of a cgroup in bytes, including page cache.
    pub fn memory_used(&self, path: &str) -> Option<i64> {
        let file = if self.pure_v2() { "memory.current" } else { "memory.usage_in_bytes" };
        self.read("memory", path, file)?.trim().parse().ok()
    }

    /// Changes one limit of a pod's cgroup. May block for seconds.
    pub fn resize(&self, path: &str, step: &Step) -> io::Result<()> {
        let v2 = self.pure_v2();
        if let Some((systemd, name)) = self.manager(path)? {
            let k = match step {
                Step::Container { .. } => CgroupSettings::default(),
                Step::PodMemory(memory) => CgroupSettings { memory: *memory, ..CgroupSettings::default() },
                Step::PodQuota(quota) => {
                    CgroupSettings { quota: *quota, period: PERIOD_US, ..CgroupSettings::default() }
                }
                Step::PodShares(shares) => CgroupSettings { shares: *shares, ..CgroupSettings::default() },
            };
            systemd.change(name, &k, v2)?;
        }
        let (controller, file, value) = match (step, v2) {
            (Step::Container { .. }, _) => return Ok(()),
            (Step::PodMemory(n), true) => ("memory", "memory.max", n.to_string()),
            (Step::PodMemory(n), false) => ("memory", "memory.limit_in_bytes", n.to_string()),
            (Step::PodQuota(n), true) => ("cpu", "cpu.max", format!("{n} {PERIOD_US}")),
            (Step::PodQuota(n), false) => ("cpu", "cpu.cfs_quota_us", n.to_string()),
            (Step::PodShares(n), true) => ("cpu", "cpu.weight", weight(*n).to_string()),
            (Step::PodShares(n), false) => ("cpu", "cpu.shares", n.to_string()),
        };
        // Without the controller the node cannot enforce limits; the pod runs all the same.
        let Some(root) = self.root(controller) else { return Ok(()) };
        write(&root.join(path.trim_start_matches('/')).join(file), &value)
    }

    /// Removes a cgroup and its children in every hierarchy; fails if they have processes. May block for
    /// seconds.
    pub fn remove(&self, path: &str) -> io::Result<()> {
        let at = |root: &Path| root.join(path.trim_start_matches('/'));
        if !self.roots().any(|root| at(root).exists()) {
            return Ok(());
        }
        if let Some((systemd, name)) = self.manager(path)? {
            // Stopping a slice kills its processes.
            if self.roots().any(|root| !processes(&at(root)).is_empty()) {
                return Err(io::Error::new(
                    io::ErrorKind::ResourceBusy,
                    format!("{name} still has processes"),
                ));
            }
            systemd.stop(name)?;
        }
        let mut worst = Ok(());
        for root in self.roots() {
            if let Err(e) = remove_tree(&at(root)) {
                worst = Err(e);
            }
        }
        worst
    }

    /// The processes of a cgroup and its children, in every hierarchy.
    pub fn processes(&self, path: &str) -> BTreeSet<i32> {
        let pids = self.roots().flat_map(|root| processes(&root.join(path.trim_start_matches('/'))));
        // A process of another PID namespace is listed as 0.
        pids.filter(|pid| *pid > 0).collect()
    }

    /// Kills the processes of a cgroup and its children. Returns their number.
    pub fn kill(&self, path: &str) -> usize {
        let kill = |pid| nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL);
        let count = self.processes(path).into_iter().filter(|pid| kill(*pid).is_ok()).count();
        if let Some(root) = self.root("freezer").filter(|_| !self.pure_v2()) {
            thaw(&root.join(path.trim_start_matches('/')));
        }
        count
    }

    /// Uid and path of every pod cgroup on this node.
    pub fn pods(&self, node: &Node) -> Vec<(String, String)> {
        let mut out = Vec::new();
        for class in [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort] {
            let parent = qos_cgroup(node, class);
            for root in self.roots() {
                let Ok(dir) = std::fs::read_dir(root.join(parent.trim_start_matches('/'))) else { continue };
                for e in dir.flatten() {
                    let name = e.file_name().to_string_lossy().into_owned();
                    if let Some(uid) = uid(node.driver(), &name) {
                        let entry = (uid, format!("{parent}/{name}"));
                        if !out.contains(&entry) {
                            out.push(entry);
                        }
                    }
                }
            }
        }
        out
    }
}

fn write(file: &Path, value: &str) -> io::Result<()> {
    std::fs::write(file, value).map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", file.display())))
}

fn inherit_cpuset(parent: &Path, dir: &Path) {
    for file in ["cpuset.cpus", "cpuset.mems"] {
        if let Ok(v) = std::fs::read_to_string(parent.join(file)) {
            let _ = std::fs::write(dir.join(file), v.trim());
        }
    }
}

/// The processes of a cgroup and its children.
fn processes(dir: &Path) -> Vec<i32> {
    let own = std::fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let below = entries.filter(|e| e.file_type().is_ok_and(|t| t.is_dir()));
    own.lines().filter_map(|pid| pid.parse().ok()).chain(below.flat_map(|e| processes(&e.path()))).collect()
}

/// With cgroup v1, a frozen process does not even end on SIGKILL. runc freezes a container for a moment, and may be killed meanwhile.
fn thaw(dir: &Path) {
    let _ = std::fs::write(dir.join("freezer.state"), "THAWED");
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|e| e.file_type().is_ok_and(|t| t.is_dir())).for_each(|e| thaw(&e.path()));
}

fn remove_tree(dir: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(dir) {
        Ok(e) => e,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
    };
    for e in entries.flatten() {
        if e.file_type().is_ok_and(|t| t.is_dir()) {
            remove_tree(&e.path())?;
        }
    }
    match std::fs::remove_dir(dir) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_that_the_runtime_has_lost_are_killed() {
        let root = tempfile::tempdir().unwrap();
        let container = root.path().join("pod/container");
        std::fs::create_dir_all(&container).unwrap();
        let mut lost = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        std::fs::write(container.join("cgroup.procs"), format!("{}\n", lost.id())).unwrap();
        let cgroups = Cgroups::parse(&format!("cgroup2 {} cgroup2 rw 0 0\n", root.path().display()));
        assert_eq!([cgroups.kill("/other"), cgroups.kill("/pod")], [0, 1]);
        assert_eq!(lost.wait().unwrap().code(), None);
    }

    #[test]
    fn frozen_containers_are_thawed_so_that_they_can_end() {
        let root = tempfile::tempdir().unwrap();
        let state = root.path().join("pod/container/freezer.state");
        std::fs::create_dir_all(state.parent().unwrap()).unwrap();
        std::fs::write(&state, "FROZEN").unwrap();
        Cgroups::parse(&format!("cgroup {} cgroup rw,freezer,memory 0 0\n", root.path().display()))
            .kill("/pod");
        assert_eq!(std::fs::read_to_string(state).unwrap(), "THAWED");
    }

    #[test]
    fn limits_need_their_controllers() {
        let root = tempfile::tempdir().unwrap();
        let pod = root.path().join("pod");
        std::fs::create_dir(&pod).unwrap();
        let cgroups = Cgroups::parse(&format!("cgroup2 {} cgroup2 rw 0 0\n", root.path().display()));
        let why = cgroups.limit_pids("/pod", 100).unwrap_err().to_string();
        assert!(why.contains("--pod-max-pids needs the cgroup controller pids"), "{why}");
        assert!(!cgroups.can_limit_swap("0::/pod\n"));
        std::fs::write(pod.join("pids.max"), "max\n").unwrap();
        std::fs::write(pod.join("memory.swap.max"), "max\n").unwrap();
        cgroups.limit_pids("/pod", 100).unwrap();
        assert_eq!(std::fs::read_to_string(pod.join("pids.max")).unwrap(), "100");
        assert!(cgroups.can_limit_swap("0::/pod\n"));
    }

    #[test]
    fn huge_pages_are_limited_where_the_kernel_can() {
        let root = tempfile::tempdir().unwrap();
        let pod = root.path().join("pod");
        std::fs::create_dir(&pod).unwrap();
        let cgroups = Cgroups::parse(&format!("cgroup2 {} cgroup2 rw 0 0\n", root.path().display()));
        let limits = ["2MB", "1GB"].map(|size| HugepageLimit { page_size: size.into(), limit: 1 << 30 });
        for file in ["hugetlb.2MB.max", "hugetlb.2MB.rsvd.max"] {
            std::fs::write(pod.join(file), "max\n").unwrap();
        }
        cgroups.limit_huge_pages("/pod", &limits).unwrap();
        for file in ["hugetlb.2MB.max", "hugetlb.2MB.rsvd.max"] {
            assert_eq!(std::fs::read_to_string(pod.join(file)).unwrap(), "1073741824", "{file}");
        }
        assert!(!pod.join("hugetlb.1GB.max").exists());
    }
}
