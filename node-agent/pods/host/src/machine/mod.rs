//! What the machine has, as `/proc` and `/sys` say: memory, CPUs, huge pages and process ids.

pub mod cpu_set;

use crate::machine::cpu_set::CpuSet;
use std::path::Path;

/// The text of a file, trimmed; empty if it cannot be read.
pub fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// Value of a line `NAME: value kB` in `/proc/meminfo`, in bytes.
pub fn meminfo(text: &str, name: &str) -> u64 {
    text.lines()
        .find_map(|l| l.strip_prefix(name)?.strip_prefix(':')?.split_whitespace().next()?.parse::<u64>().ok())
        .unwrap_or(0)
        * 1024
}

/// Whether SELinux refuses what its policy forbids.
pub fn enforces_selinux() -> bool {
    read("/sys/fs/selinux/enforce") == "1"
}

/// Swap space in bytes.
pub fn swap_space() -> i64 {
    i64::try_from(meminfo(&read("/proc/meminfo"), "SwapTotal")).unwrap_or(i64::MAX)
}

/// Memory in bytes and number of CPUs. Pods can use all of them, also if the agent itself cannot.
pub fn capacity() -> (i64, i64) {
    let memory = meminfo(&read("/proc/meminfo"), "MemTotal");
    let cores = match read("/sys/devices/system/cpu/online").parse::<CpuSet>() {
        Ok(online) if !online.is_empty() => online.len(),
        _ => std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
    };
    (i64::try_from(memory).unwrap_or(i64::MAX), i64::try_from(cores).unwrap_or(1))
}

/// How many processes and threads the machine can have.
pub fn pid_capacity() -> i64 {
    pids().and_then(|level| i64::try_from(level.capacity).ok()).unwrap_or(i64::MAX)
}

/// Huge pages that the kernel has: size in KiB, and number.
pub fn available_huge_pages() -> Vec<(u64, u64)> {
    const DIR: &str = "/sys/kernel/mm/hugepages";
    let mut out = Vec::new();
    for e in std::fs::read_dir(DIR).into_iter().flatten().flatten() {
        let name = e.file_name().to_string_lossy().into_owned();
        let kib = name.strip_prefix("hugepages-").and_then(|n| n.strip_suffix("kB")?.parse().ok());
        if let Some(kib) = kib.filter(|kib: &u64| *kib > 0) {
            out.push((kib, read(&format!("{DIR}/{name}/nr_hugepages")).parse().unwrap_or(0)));
        }
    }
    out.sort_unstable();
    out
}

/// The directories in which the kernel counts how often each CPU became too hot. A container could conclude from them what others
/// compute.
pub fn thermal_directories() -> Vec<String> {
    find_thermal_directories(Path::new("/sys/devices/system/cpu"))
}

fn find_thermal_directories(processors: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(processors).into_iter().flatten().flatten();
    let all = entries.map(|entry| entry.path().join("thermal_throttle")).filter(|path| path.is_dir());
    let mut all: Vec<String> = all.map(|path| path.display().to_string()).collect();
    all.sort();
    all
}

/// How much of a resource is available.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Level {
    /// Available amount.
    pub available: u64,
    /// Capacity.
    pub capacity: u64,
}

impl Level {
    /// The bytes of the file system with this path.
    pub fn of_disk(path: &std::path::Path) -> std::io::Result<Self> {
        let found = nix::sys::statvfs::statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
        Ok(Self { available: bytes(found.blocks_available()), capacity: bytes(found.blocks()) })
    }
}

fn number(path: &str) -> Option<u64> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// The fourth field of `/proc/loadavg`: running and existing processes and threads.
fn processes(loadavg: &str) -> Option<u64> {
    loadavg.split_whitespace().nth(3)?.split_once('/')?.1.parse().ok()
}

/// Process ids that are free, and how many there may be.
pub fn pids() -> Option<Level> {
    let limits = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    let capacity = limits.into_iter().filter_map(number).min()?;
    let used = processes(&std::fs::read_to_string("/proc/loadavg").ok()?)?;
    Some(Level { available: capacity.saturating_sub(used), capacity })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_some_processors_have_a_directory_about_heat() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["cpu1/thermal_throttle", "cpu0/thermal_throttle", "cpu2/topology"] {
            std::fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        let expected = [0, 1].map(|cpu| format!("{}/cpu{cpu}/thermal_throttle", dir.path().display()));
        assert_eq!(find_thermal_directories(dir.path()), expected);
    }

    #[test]
    fn parses_meminfo() {
        assert_eq!(meminfo("MemTotal:       10 kB\nMemFree: 3 kB\n", "MemTotal"), 10240);
        assert_eq!(meminfo("MemTotalX: 10 kB\n", "MemTotal"), 0);
    }

    #[test]
    fn processes_are_counted_by_loadavg() {
        assert_eq!(processes("0.20 0.18 0.12 1/80 11206\n"), Some(80));
        assert_eq!(processes(""), None);
    }
}
