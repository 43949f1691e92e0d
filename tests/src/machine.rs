//! Snapshots of the machine, to check that a cluster is removed completely.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use aya::programs::ProgramInfo;
use xtask::{kernel, proc};

use crate::TestCluster;

/// Where systemd mounts file systems on demand.
const SYSTEMD_MOUNTS: [&str; 3] = ["/run/credentials", "/run/user", "/proc/sys/fs/binfmt_misc"];

/// Mounts, processes, interfaces and other resources of the machine, by kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    kinds: BTreeMap<&'static str, BTreeSet<String>>,
}

impl Snapshot {
    /// Takes a snapshot, without what systemd creates at any time for its services and for logins.
    ///
    /// # Panics
    /// In a test beside which nextest runs others.
    #[must_use]
    pub fn take() -> Self {
        let is_alone = |test: String| test.split("::").any(|module| module == "alone");
        let advice = "this test would find the clusters of others: move it into a module `alone`";
        assert!(std::env::var("NEXTEST_TEST_NAME").ok().is_none_or(is_alone), "{advice}");
        Self::read()
    }

    fn read() -> Self {
        let mounts: BTreeSet<String> = kernel::mounts()
            .iter()
            .filter(|mount| !SYSTEMD_MOUNTS.iter().any(|at| mount.at.starts_with(at)))
            .map(|mount| format!("{} {}", mount.kind, mount.at.display()))
            .collect();
        let cgroups = kernel::cgroup_roots()
            .iter()
            .flat_map(|root| tree(root))
            .filter(|cgroup| !is_unit(cgroup))
            .collect();
        let pins = tree(Path::new("/sys/fs/bpf"));
        let run = tree(Path::new("/run/skep"));
        let shims = names(Path::new("/run/containerd/s"));
        let kinds = BTreeMap::from([
            ("mount", mounts),
            ("cgroup", cgroups),
            ("pin", pins),
            ("file below /run", run.into_iter().chain(shims).collect()),
            ("interface", names(Path::new("/sys/class/net"))),
            ("network namespace", namespaces()),
            ("process", processes()),
            ("eBPF program", programs()),
            ("route", lines("/proc/net/route")),
            ("ip_forward", lines("/proc/sys/net/ipv4/ip_forward")),
            ("forwarding of IPv6", lines("/proc/sys/net/ipv6/conf/all/forwarding")),
        ]);
        Snapshot { kinds }
    }

    /// Resources in `later` that are not in this snapshot.
    #[must_use]
    pub fn added(&self, later: &Snapshot) -> Vec<String> {
        let nothing = BTreeSet::new();
        let added = |(kind, items): (&&'static str, &BTreeSet<String>)| {
            let before = self.kinds.get(kind).unwrap_or(&nothing);
            items.difference(before).map(|item| format!("{kind}: {item}")).collect::<Vec<_>>()
        };
        later.kinds.iter().flat_map(added).collect()
    }

    /// The resources that have a cluster's name, the processes with that name in their arguments or cgroups, and these eBPF programs.
    fn of_cluster(&self, name: &str, programs: &[u32]) -> Vec<String> {
        let has_name = |text: &str| text.split(|c: char| !c.is_ascii_alphanumeric()).any(|word| word == name);
        let is_own = |kind: &str, item: &str| match kind {
            "eBPF program" => programs.iter().any(|id| item.starts_with(&format!("{id} "))),
            "process" => ["cmdline", "cgroup"].iter().any(|file| {
                let pid = item.rsplit(' ').next().unwrap_or_default();
                fs::read_to_string(format!("/proc/{pid}/{file}")).is_ok_and(|text| has_name(&text))
            }),
            _ => has_name(item),
        };
        let all = self.kinds.iter().flat_map(|(kind, items)| items.iter().map(move |item| (kind, item)));
        all.filter(|(kind, item)| is_own(kind, item)).map(|(kind, item)| format!("{kind}: {item}")).collect()
    }

    /// Resources that are new since this snapshot. Waits for a while if there are any, because the kernel removes some
    /// asynchronously.
    #[must_use]
    pub fn added_since(&self) -> Vec<String> {
        let mut added = Vec::new();
        let _ = proc::until(Duration::from_secs(20), || {
            added = self.added(&Snapshot::read());
            added.is_empty()
        });
        added
    }
}

impl TestCluster {
    /// Removes a cluster whose nodes are in network namespaces, and returns what is left of it. Other clusters may run meanwhile, because
    /// only what has this cluster's name counts.
    ///
    /// # Panics
    /// When the search does not find the running cluster.
    #[must_use]
    pub fn stop_and_find_leaks(self) -> Vec<String> {
        let name = self.config.name.clone();
        let pinned = tree(&self.config.pins()).into_iter().filter(|pin| pin.contains("/programs/"));
        let programs = Vec::from_iter(pinned.filter_map(|pin| Some(ProgramInfo::from_pin(pin).ok()?.id())));
        let find = || Snapshot::read().of_cluster(&name, &programs);
        let mut found = find();
        for kind in ["process", "pin", "cgroup", "mount", "interface", "route", "file", "eBPF program"] {
            assert!(found.iter().any(|line| line.starts_with(kind)), "the cluster has no {kind}: {found:?}");
        }
        let left = self.stop();
        let _ = crate::poll(|| {
            found = find();
            found.is_empty()
        });
        [left, found].concat()
    }
}

/// Whether a cgroup is that of a unit of systemd for the system or a user.
fn is_unit(cgroup: &str) -> bool {
    let kind = cgroup.rsplit('.').next().unwrap_or_default();
    let is_in_slice = cgroup.split('/').any(|name| matches!(name, "system.slice" | "user.slice"));
    kind == "mount" || (is_in_slice && matches!(kind, "scope" | "service" | "slice" | "socket"))
}

fn tree(root: &Path) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut folders = vec![root.to_path_buf()];
    while let Some(folder) = folders.pop() {
        for child in kernel::subdirectories(&folder) {
            found.insert(child.display().to_string());
            folders.push(child);
        }
        if !folder.starts_with("/sys/fs/cgroup") {
            found.extend(names(&folder).into_iter().map(|name| folder.join(name).display().to_string()));
        }
    }
    found
}

fn names(folder: &Path) -> BTreeSet<String> {
    let Ok(entries) = fs::read_dir(folder) else { return BTreeSet::new() };
    entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

fn lines(file: &str) -> BTreeSet<String> {
    fs::read_to_string(file).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Network namespaces of all processes, except those in other units of systemd than this process.
fn namespaces() -> BTreeSet<String> {
    let own = lines("/proc/self/cgroup");
    let counts = |pid: &&i32| {
        !lines(&format!("/proc/{pid}/cgroup"))
            .difference(&own)
            .any(|line| line.starts_with("0::") && is_unit(line))
    };
    let link = |pid: &i32| fs::read_link(format!("/proc/{pid}/ns/net")).ok();
    proc::all().keys().filter(counts).filter_map(link).map(|target| target.display().to_string()).collect()
}

/// Processes of programs that clusters start.
fn processes() -> BTreeSet<String> {
    let ours =
        |name: &str| name.starts_with("skep-") || name.starts_with("containerd") || name.starts_with("runc");
    let all = proc::all();
    all.iter()
        .filter(|(_, stat)| stat.state != 'Z' && ours(&stat.name))
        .map(|(pid, stat)| format!("{} {pid}", stat.name))
        .collect()
}

/// All loaded eBPF programs but systemd's.
fn programs() -> BTreeSet<String> {
    aya::programs::loaded_programs()
        .flatten()
        .filter(|program| !program.name().starts_with(b"sd_"))
        .map(|program| format!("{} {}", program.id(), program.name_as_str().unwrap_or_default()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_resources_are_listed_with_their_kind() {
        let before =
            Snapshot { kinds: BTreeMap::from([("mount", BTreeSet::from(["a".to_owned(), "b".to_owned()]))]) };
        let after = Snapshot {
            kinds: BTreeMap::from([
                ("mount", BTreeSet::from(["b".to_owned(), "c".to_owned()])),
                ("pin", BTreeSet::from(["p".to_owned()])),
            ]),
        };
        assert_eq!(before.added(&after), ["mount: c", "pin: p"]);
        assert_eq!(after.added(&after), Vec::<String>::new());
    }

    #[test]
    fn cgroups_of_clusters_are_not_taken_for_units_of_the_machine() {
        assert!(is_unit("/sys/fs/cgroup/system.slice/apt-daily.service"));
        for cgroup in ["skep/a", "kubepods.slice/cri-containerd-1.scope", "user.slice/a.scope/kubepods"] {
            assert!(!is_unit(&format!("/sys/fs/cgroup/{cgroup}")), "{cgroup}");
        }
    }

    #[test]
    fn snapshot_has_interfaces_and_mounts() {
        let now = Snapshot::read();
        assert!(now.kinds["interface"].contains("lo"));
        assert!(!now.kinds["mount"].is_empty());
    }
}
