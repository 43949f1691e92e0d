//! The server's limits that follow its machine: seats, history, storage quota, threads and open files.

use clap::{Args, value_parser};
use nix::sys::resource::{Resource, getrlimit};
use skep_object::GroupResource;
use skep_registry::cache::Caches;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const MIB: u64 = 1 << 20;
/// Interval between checks of the limit of open files.
const PERIOD: Duration = Duration::from_secs(60);

/// Flags that replace the defaults for this machine.
#[derive(Args, Debug, Clone, Default)]
pub(crate) struct CapacityFlags {
    #[arg(long, value_parser = value_parser!(u32).range(100..=100_000))]
    request_seats: Option<u32>,
    #[arg(long, value_parser = value_parser!(u32).range(16..=65536))]
    history_mib: Option<u32>,
    #[arg(long, value_parser = value_parser!(u32).range(1..=1_048_576))]
    storage_quota_mib: Option<u32>,
    #[arg(long, value_parser = value_parser!(u32).range(2..=256))]
    threads: Option<u32>,
}

impl CapacityFlags {
    /// Number of seats for flow control.
    pub(crate) fn seats(&self) -> usize {
        self.request_seats.map_or_else(|| default_seats(cpus()), |seats| seats as usize)
    }

    /// Maximum memory of the store's history, in bytes.
    pub(crate) fn history_bytes(&self) -> usize {
        let of_machine = || default_history(memory(Path::new("/")));
        self.history_mib.map_or_else(of_machine, |mib| u64::from(mib) * MIB) as usize
    }

    /// Maximum size of all objects, in bytes, for a server whose objects had the size `initial` when it first had a quota.
    pub(crate) fn storage_quota(&self, initial: u64) -> u64 {
        let of_machine = || default_quota(memory(Path::new("/")), initial);
        self.storage_quota_mib.map_or_else(of_machine, |mib| u64::from(mib) * MIB)
    }

    /// Number of threads of a runtime.
    pub(crate) fn threads(&self) -> usize {
        self.threads.map_or_else(|| default_threads(cpus()), |threads| threads as usize)
    }
}

/// At least the 600 of kube-apiserver.
fn default_seats(cpus: usize) -> usize {
    (cpus * 75).clamp(600, 4800)
}

/// An upper bound: history takes memory only as objects change.
fn default_history(memory: Option<u64>) -> u64 {
    memory.map_or(256 * MIB, |memory| (memory / 128).clamp(256 * MIB, 2048 * MIB).min(memory / 8))
}

/// Objects take several times their size in memory: decoded, in indexes, and while a checkpoint is written. A cluster that was larger
/// before it had a quota keeps working.
fn default_quota(memory: Option<u64>, initial: u64) -> u64 {
    memory.map_or(2048 * MIB, |memory| memory / 16).max(32 * MIB).max(initial.saturating_mul(2))
}

/// At least two, so that one long computation does not block everything; at most eight, because each thread costs memory and the
/// store, which writes in one thread, is the bottleneck by then.
fn default_threads(cpus: usize) -> usize {
    cpus.clamp(2, 8)
}

/// The CPUs that this process may use, within the quota of its cgroup.
fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The memory of the machine in bytes, or the lowest limit of this process's cgroup and its ancestors. `root` has `proc` and `sys`.
fn memory(root: &Path) -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let (info, cgroups) = (read(Path::new("proc/meminfo")), read(Path::new("proc/self/cgroup")));
    let kib = info.split_whitespace().skip_while(|word| *word != "MemTotal:").nth(1);
    let mut limits: Vec<u64> =
        kib.and_then(|kib| kib.parse::<u64>().ok()).map(|kib| kib << 10).into_iter().collect();
    for line in cgroups.lines() {
        let (mount, file, cgroup) = match line.split_once(':').and_then(|(_, rest)| rest.split_once(":/")) {
            Some(("", cgroup)) => ("sys/fs/cgroup", "memory.max", cgroup),
            Some(("memory", cgroup)) => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", cgroup),
            _ => continue,
        };
        let limit =
            |cgroup: &Path| read(&Path::new(mount).join(cgroup).join(file)).trim().parse::<u64>().ok();
        limits.extend(Path::new(cgroup).ancestors().filter_map(limit));
    }
    limits.into_iter().min()
}

/// Raises the soft limit of open files to the hard limit.
pub(crate) fn raise_open_files() {
    if let Err(error) = skep_base::raise_open_files() {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// The warning if a server with this limit of open files cannot serve all nodes, as it must when the other servers are down. Each node
/// has two connections to the server, and may have one from it.
fn open_files_warning(limit: u64, nodes: usize) -> Option<String> {
    let needed = 512 + 3 * nodes as u64;
    (limit < needed).then(|| {
        format!(
            "the server may open {limit} files, but needs {needed} for {nodes} nodes: raise the hard limit, with LimitNOFILE= in its \
             systemd unit or with `ulimit -Hn`"
        )
    })
}

/// Logs a warning every minute while the limit of open files is too low for the cluster.
pub(crate) async fn check_open_files(caches: Arc<Caches>) {
    loop {
        let nodes = caches.peek_all(&GroupResource::new("", "nodes"), None).len();
        let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        if let Some(warning) = open_files_warning(limit, nodes) {
            tracing::warn!("{warning}");
        }
        tokio::time::sleep(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runtime_threads_are_limited_to_two_to_eight() {
        assert_eq!([1, 2, 6, 128].map(default_threads), [2, 2, 6, 8]);
    }

    #[test]
    fn seats_and_history_follow_the_machine_unless_they_are_set() {
        assert_eq!([2, 8, 16, 256].map(default_seats), [600, 600, 1200, 4800]);
        let history = |gib: u64| default_history(Some(gib << 30)) / MIB;
        assert_eq!([1, 2, 24, 64, 1024].map(history), [128, 256, 256, 512, 2048]);
        let set = CapacityFlags {
            request_seats: Some(900),
            history_mib: Some(32),
            storage_quota_mib: None,
            threads: Some(12),
        };
        assert_eq!((set.seats(), set.history_bytes(), set.threads()), (900, 32 << 20, 12));
    }

    #[test]
    fn the_default_quota_follows_the_machine_and_leaves_a_larger_cluster_room() {
        assert_eq!([256, 1024, 16_384].map(|mib| default_quota(Some(mib * MIB), 0) / MIB), [32, 64, 1024]);
        assert_eq!(default_quota(Some(1024 * MIB), 100 * MIB), 200 * MIB);
        let set = CapacityFlags { storage_quota_mib: Some(50), ..CapacityFlags::default() };
        assert_eq!(set.storage_quota(100 * MIB), 50 * MIB);
    }

    #[test]
    fn the_lowest_limit_of_memory_applies() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(memory(root.path()), None);
        for (path, text, expected) in [
            ("proc/meminfo", "MemTotal:  8 kB\nMemFree:  1 kB\n", 8192),
            ("proc/self/cgroup", "4:memory:/old\n0::/a/b\n", 8192),
            ("sys/fs/cgroup/a/b/memory.max", "max\n", 8192),
            ("sys/fs/cgroup/a/memory.max", "4096\n", 4096),
            ("sys/fs/cgroup/memory/old/memory.limit_in_bytes", "2048\n", 2048),
        ] {
            let file = root.path().join(path);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
            assert_eq!(memory(root.path()), Some(expected), "{path}");
        }
    }

    #[test]
    fn a_low_limit_of_open_files_is_reported_with_the_remedy() {
        assert_eq!((open_files_warning(1024, 100), open_files_warning(524_288, 5000)), (None, None));
        let warning = open_files_warning(4096, 5000).unwrap();
        assert!(
            warning.contains("needs 15512 for 5000 nodes") && warning.contains("LimitNOFILE"),
            "{warning}"
        );
    }
}
