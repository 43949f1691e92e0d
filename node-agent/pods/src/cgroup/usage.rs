//! Resource usage of the node: of the whole machine if the node's cgroup is the root, else of its cgroup.

use crate::cgroup::Cgroups;

/// Cumulative CPU time and current memory usage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time in nanoseconds.
    pub cpu_nanos: u64,
    /// Memory usage in bytes, including page cache.
    pub memory: u64,
    /// Working set in bytes.
    pub working_set: u64,
    /// Anonymous memory in bytes.
    pub rss: u64,
    /// Memory that is swapped out, in bytes.
    pub swap: u64,
}

/// Nanoseconds per tick in `/proc/stat`.
const NANOS_PER_TICK: u64 = 10_000_000;

/// Number after `name` in a file with one value per line.
pub(crate) fn number(text: &str, name: &str) -> u64 {
    text.lines()
        .find_map(|line| {
            line.strip_prefix(name)?.trim_start_matches(':').split_whitespace().next()?.parse().ok()
        })
        .unwrap_or(0)
}

/// Usage of the machine, from `/proc/stat` and `/proc/meminfo`. Its memory is anonymous memory and the page cache, as in the root cgroup
/// of version 1; the kernel's own memory, much of which it can free, does not count.
fn machine(stat: &str, meminfo: &str) -> Usage {
    // user, nice, system, idle, iowait, irq, softirq, steal; guest time is included in user.
    let ticks: Vec<u64> = stat
        .lines()
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .skip(1)
        .map(|word| word.parse().unwrap_or(0))
        .collect();
    let busy: u64 =
        ticks.iter().enumerate().filter(|(i, _)| !matches!(i, 3 | 4) && *i < 8).map(|(_, t)| t).sum();
    let kib = |name: &str| number(meminfo, name) * 1024;
    let memory = kib("AnonPages") + kib("Buffers") + kib("Cached") + kib("SwapCached");
    let working_set = memory.saturating_sub(kib("Inactive(file)"));
    let swap = kib("SwapTotal").saturating_sub(kib("SwapFree"));
    Usage { cpu_nanos: busy * NANOS_PER_TICK, memory, working_set, rss: kib("AnonPages"), swap }
}

/// Boot time in seconds since the epoch.
pub fn booted() -> i64 {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    i64::try_from(number(&stat, "btime ")).unwrap_or(0)
}

/// Size and working set of the machine's memory in bytes; `None` if they cannot be read.
pub(crate) fn machine_memory() -> Option<(u64, u64)> {
    memory_of(&std::fs::read_to_string("/proc/meminfo").ok()?)
}

/// Huge pages count as used, also the free ones: no other allocation gets their memory.
fn memory_of(meminfo: &str) -> Option<(u64, u64)> {
    let [size, huge] = ["MemTotal", "Hugetlb"].map(|name| number(meminfo, name) * 1024);
    (size > 0).then(|| (size, machine("", meminfo).working_set + huge))
}

/// Usage of a cgroup; that of the machine for the root, unless that is the cgroup of a container.
pub fn read(cgroups: &Cgroups, path: &str) -> Usage {
    let file = |controller: &str, name: &str| cgroups.read(controller, path, name).unwrap_or_default();
    let has = |name: &str| !file("memory", name).is_empty();
    let is_of_container = || has("memory.current") || has("memory.usage_in_bytes") && !has("release_agent");
    if path.trim_matches('/').is_empty() && !is_of_container() {
        let file = |at: &str| std::fs::read_to_string(at).unwrap_or_default();
        return machine(&file("/proc/stat"), &file("/proc/meminfo"));
    }
    let whole = |text: String| text.trim().parse::<u64>().unwrap_or(0);
    let memory = file("memory", "memory.stat");
    let (cpu_nanos, used, inactive, rss, swap) = if cgroups.pure_v2() {
        let cpu = number(&file("cpu", "cpu.stat"), "usage_usec ") * 1000;
        let used = whole(file("memory", "memory.current"));
        let swap = whole(file("memory", "memory.swap.current"));
        (cpu, used, number(&memory, "inactive_file "), number(&memory, "anon "), swap)
    } else {
        let cpu = whole(file("cpuacct", "cpuacct.usage"));
        let used = whole(file("memory", "memory.usage_in_bytes"));
        let swap = whole(file("memory", "memory.memsw.usage_in_bytes")).saturating_sub(used);
        (cpu, used, number(&memory, "total_inactive_file "), number(&memory, "total_rss "), swap)
    };
    Usage { cpu_nanos, memory: used, working_set: used.saturating_sub(inactive), rss, swap }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_usage_of_the_machine() {
        let stat = "cpu  10 1 5 1000 99 2 3 4 50 0\ncpu0 1 1 1 1\n";
        let meminfo = "MemTotal:    1000 kB\nMemFree:      100 kB\nBuffers: 20 kB\nCached: 520 kB\nSwapCached: 10 kB\n\
                       Inactive:   500 kB\nInactive(file):  100 kB\nAnonPages: 50 kB\nSlab: 300 kB\nSwapTotal: 9 kB\nSwapFree: 2 kB\n";
        let want = Usage {
            cpu_nanos: 25 * NANOS_PER_TICK,
            memory: 600 * 1024,
            working_set: 500 * 1024,
            rss: 50 * 1024,
            swap: 7 * 1024,
        };
        assert_eq!(machine(stat, meminfo), want);
        assert_eq!(machine("", ""), Usage::default());
    }

    #[test]
    fn huge_pages_are_not_available_as_memory() {
        let meminfo = "MemTotal: 900 kB\nAnonPages: 50 kB\nHugePages_Free: 2\nHugetlb: 400 kB\n";
        assert_eq!(memory_of(meminfo), Some((900 * 1024, 450 * 1024)));
    }

    #[test]
    fn parses_lines_with_numbers() {
        assert_eq!(number("usage_usec 12\nuser_usec 3\n", "usage_usec "), 12);
        assert_eq!(number("inactive_file 5\ntotal_inactive_file 7\n", "total_inactive_file "), 7);
        assert_eq!(number("x", "usage_usec "), 0);
    }

    #[test]
    fn reads_usage_of_this_machine() {
        assert!(booted() > 0);
        let used = read(&Cgroups::default(), "/");
        assert!(used.cpu_nanos > 0 && used.memory > used.working_set && used.working_set > 0, "{used:?}");
        assert!(used.rss > 0 && used.rss < used.memory, "{used:?}");
        assert!(machine_memory().is_some_and(|(size, working_set)| 0 < working_set && working_set < size));
    }
}
