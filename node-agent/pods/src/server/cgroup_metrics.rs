//! Metrics of containers that the runtime does not report, from their cgroups. Names and units are those of cAdvisor.

use super::metrics::{ContainerLabels, cadvisor_labels};
use super::stats::Stats;
use super::summary_details::field;
use crate::cgroup::Cgroups;
use crate::cgroup::usage::number;
use skep_metrics::{Exposition, Kind};
use skep_pods_lifecycle::pod::resize::CurrentLimits;
use skep_pods_lifecycle::pod::resources::PERIOD_US;

/// What the kernel counts for a container, with times in seconds.
#[derive(Debug, Default)]
struct Counters {
    limits: CurrentLimits,
    user_time: f64,
    system_time: f64,
    /// Periods of the CPU quota.
    periods: u64,
    /// Periods in which the quota was used up.
    throttled: u64,
    /// How long processes waited for the next period.
    throttled_time: f64,
    /// Page cache in bytes.
    cache: u64,
    /// Mapped files in bytes.
    mapped: u64,
    /// Swapped memory in bytes.
    swap: u64,
    /// The most memory that was used at once, in bytes; unknown before Linux 5.19.
    peak: Option<u64>,
    /// How often the limit for memory was reached.
    limit_hits: u64,
    /// Page faults, and those among them that read from a disk.
    faults: [u64; 2],
    /// Processes that were killed for lack of memory.
    oom_kills: u64,
    processes: usize,
    threads: u64,
    /// For CPU, memory and I/O: how long some and how long all processes waited.
    waits: [Option<[f64; 2]>; 3],
    /// By device: bytes read and written, numbers of reads and writes.
    disks: Vec<(String, [u64; 4])>,
}

/// Path of a block device with a number such as `8:0`.
fn device(number: &str) -> String {
    let link = std::fs::read_link(format!("/sys/dev/block/{number}")).unwrap_or_default();
    link.file_name().map_or_else(|| number.to_owned(), |name| format!("/dev/{}", name.to_string_lossy()))
}

/// Parses `io.stat`.
fn disks(text: &str) -> Vec<(String, [u64; 4])> {
    let disk = |line: &str| {
        // Some kernels write the numbers of unused devices before the one that the line is about.
        let number = line.split_whitespace().take_while(|word| !word.contains('=')).last()?;
        let value = |name: &str| field::<u64>(line, name);
        Some((device(number), [value("rbytes=")?, value("wbytes=")?, value("rios=")?, value("wios=")?]))
    };
    text.lines().filter_map(disk).collect()
}

/// Parses a file such as `cpu.pressure`.
fn waits(text: &str) -> Option<[f64; 2]> {
    let seconds = |kind: &str| {
        let words = text.lines().find_map(|line| line.strip_prefix(kind))?;
        Some(field::<u64>(words, "total=")? as f64 / 1e6)
    };
    // Kernels before 5.13 have no second line for the CPU.
    Some([seconds("some ")?, seconds("full ").unwrap_or(0.0)])
}

/// `None` if the container has ended.
fn read(cgroups: &Cgroups, path: &str) -> Option<Counters> {
    let file = |controller: &str, name: &str| cgroups.read(controller, path, name);
    let text = |controller: &str, name: &str| file(controller, name).unwrap_or_default();
    let (cpu, memory) = (file("cpu", "cpu.stat")?, text("memory", "memory.stat"));
    let out = Counters {
        limits: cgroups.now(path),
        periods: number(&cpu, "nr_periods "),
        throttled: number(&cpu, "nr_throttled "),
        processes: text("pids", "cgroup.procs").lines().count(),
        threads: text("pids", "pids.current").trim().parse().unwrap_or(0),
        ..Counters::default()
    };
    if !cgroups.pure_v2() {
        let ticks = text("cpuacct", "cpuacct.stat");
        return Some(Counters {
            user_time: number(&ticks, "user ") as f64 / 100.0,
            system_time: number(&ticks, "system ") as f64 / 100.0,
            throttled_time: number(&cpu, "throttled_time ") as f64 / 1e9,
            cache: number(&memory, "total_cache "),
            mapped: number(&memory, "total_mapped_file "),
            peak: text("memory", "memory.max_usage_in_bytes").trim().parse().ok(),
            limit_hits: text("memory", "memory.failcnt").trim().parse().unwrap_or(0),
            faults: ["total_pgfault ", "total_pgmajfault "].map(|name| number(&memory, name)),
            swap: number(&memory, "total_swap "),
            oom_kills: number(&text("memory", "memory.oom_control"), "oom_kill "),
            ..out
        });
    }
    let events = text("memory", "memory.events");
    Some(Counters {
        user_time: number(&cpu, "user_usec ") as f64 / 1e6,
        system_time: number(&cpu, "system_usec ") as f64 / 1e6,
        throttled_time: number(&cpu, "throttled_usec ") as f64 / 1e6,
        cache: number(&memory, "file "),
        mapped: number(&memory, "file_mapped "),
        peak: text("memory", "memory.peak").trim().parse().ok(),
        limit_hits: number(&events, "max "),
        faults: ["pgfault ", "pgmajfault "].map(|name| number(&memory, name)),
        swap: text("memory", "memory.swap.current").trim().parse().unwrap_or(0),
        oom_kills: number(&events, "oom_kill "),
        waits: ["cpu.pressure", "memory.pressure", "io.pressure"].map(|name| waits(&text("", name))),
        disks: disks(&text("io", "io.stat")),
        ..out
    })
}

/// The metrics of all containers. Blocks for some milliseconds.
pub(super) fn metrics(stats: &Stats, cgroups: &Cgroups) -> String {
    let mut all = Vec::new();
    for pod in &stats.pods {
        for one in &pod.containers {
            if let Some(counters) = read(cgroups, &one.cgroup) {
                all.push((cadvisor_labels(pod, one), counters));
            }
        }
    }
    let mut out = Exposition::default();
    values(&mut out, &all);
    let mut family =
        out.family("container_memory_failures_total", Kind::Counter, "Page faults of the container.");
    for (labels, c) in &all {
        let [container, id, image, name, namespace, pod] = *labels;
        for (kind, count) in ["pgfault", "pgmajfault"].into_iter().zip(c.faults) {
            // The kernel always counts the cgroups below, too.
            for scope in ["container", "hierarchy"] {
                let labels =
                    [container, ("failure_type", kind), id, image, name, namespace, pod, ("scope", scope)];
                family.sample(&labels, count);
            }
        }
    }
    for (at, resource) in ["cpu", "memory", "io"].into_iter().enumerate() {
        for (which, word) in ["waiting", "stalled"].into_iter().enumerate() {
            let name = format!("container_pressure_{resource}_{word}_seconds_total");
            let who = if which == 0 { "some" } else { "all" };
            let help = format!("How long {who} processes of the container waited for this resource.");
            let mut family = out.family(&name, Kind::Counter, &help);
            for (labels, c) in &all {
                if let Some(seconds) = c.waits[at] {
                    family.sample(labels, seconds[which]);
                }
            }
        }
    }
    let names = ["reads_bytes_total", "writes_bytes_total", "reads_total", "writes_total"];
    for (at, name) in names.into_iter().enumerate() {
        let name = format!("container_fs_{name}");
        let mut family = out.family(&name, Kind::Counter, "Reads and writes of the container by disk.");
        for (labels, c) in &all {
            for (device, counts) in &c.disks {
                let [container, id, image, name, namespace, pod] = *labels;
                let labels = [container, ("device", device.as_str()), id, image, name, namespace, pod];
                family.sample(&labels, counts[at]);
            }
        }
    }
    out.into_text()
}

/// Metrics with one value for each container.
fn values(out: &mut Exposition, all: &[(ContainerLabels<'_>, Counters)]) {
    type Value = fn(&Counters) -> Option<f64>;
    let counters: [(&str, &str, Value); 7] = [
        ("cpu_user_seconds_total", "CPU time in user mode.", |c| Some(c.user_time)),
        ("cpu_system_seconds_total", "CPU time in the kernel.", |c| Some(c.system_time)),
        ("cpu_cfs_periods_total", "Periods of the CPU quota.", |c| c.limits.quota.map(|_| c.periods as f64)),
        ("cpu_cfs_throttled_periods_total", "Periods in which the CPU quota was used up.", |c| {
            c.limits.quota.map(|_| c.throttled as f64)
        }),
        ("cpu_cfs_throttled_seconds_total", "How long processes waited for more CPU quota.", |c| {
            c.limits.quota.map(|_| c.throttled_time)
        }),
        ("oom_events_total", "Processes that were killed for lack of memory.", |c| Some(c.oom_kills as f64)),
        ("memory_failcnt", "How often the limit for memory was reached.", |c| Some(c.limit_hits as f64)),
    ];
    let gauges: [(&str, &str, Value); 10] = [
        ("memory_cache", "Page cache in bytes.", |c| Some(c.cache as f64)),
        ("memory_mapped_file", "Mapped files in bytes.", |c| Some(c.mapped as f64)),
        ("memory_swap", "Swapped memory in bytes.", |c| Some(c.swap as f64)),
        ("memory_max_usage_bytes", "The most memory that was used at once, in bytes.", |c| {
            c.peak.map(|bytes| bytes as f64)
        }),
        ("processes", "Number of processes.", |c| Some(c.processes as f64)),
        ("threads", "Number of threads.", |c| Some(c.threads as f64)),
        ("spec_memory_limit_bytes", "Memory limit; 0 if there is none.", |c| {
            Some(c.limits.memory.unwrap_or(0) as f64)
        }),
        ("spec_cpu_quota", "CPU quota of a period in microseconds.", |c| c.limits.quota.map(|us| us as f64)),
        ("spec_cpu_period", "Period of the CPU quota in microseconds.", |_| Some(PERIOD_US as f64)),
        ("spec_cpu_shares", "CPU shares.", |c| Some(c.limits.shares as f64)),
    ];
    let rows =
        counters.map(|row| (Kind::Counter, row)).into_iter().chain(gauges.map(|row| (Kind::Gauge, row)));
    for (kind, (name, help, value)) in rows {
        let name = format!("container_{name}");
        let mut family = out.family(&name, kind, help);
        for (labels, c) in all {
            if let Some(value) = value(c) {
                family.sample(labels, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::stats::tests::sample;
    use super::*;

    /// The metrics of a container `a` whose cgroup has these files.
    fn metrics_of(files: &[(&str, &str)]) -> String {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("a")).unwrap();
        for (name, text) in files {
            std::fs::write(root.path().join("a").join(name), text).unwrap();
        }
        let cgroups = Cgroups::parse(&format!("cgroup2 {} cgroup2 rw 0 0\n", root.path().display()));
        let mut stats = sample();
        stats.pods[0].containers[0].cgroup = "/a".into();
        metrics(&stats, &cgroups)
    }

    #[test]
    fn cgroups_have_the_metrics_of_alerts_and_dashboards() {
        let cpu = "usage_usec 3500000\nuser_usec 2500000\nsystem_usec 1000000\nnr_periods 10\nnr_throttled 4\n\
                   throttled_usec 500000\n";
        let text = metrics_of(&[
            ("cpu.stat", cpu),
            ("cpu.max", "50000 100000\n"),
            ("cpu.pressure", "some avg10=0.00 avg60=0.00 avg300=0.00 total=1500000\n"),
            ("memory.stat", "anon 5\nfile 4096\nfile_mapped 7\npgfault 30\npgmajfault 4\n"),
            ("memory.max", "max\n"),
            ("memory.peak", "8192\n"),
            ("memory.events", "max 6\noom 3\noom_kill 2\noom_group_kill 1\n"),
            ("cgroup.procs", "1\n20\n"),
            ("pids.current", "5\n"),
            ("io.stat", "4000:2 4000:1 rbytes=512 wbytes=1024 rios=1 wios=2 dbytes=0 dios=0\n4000:3\n"),
        ]);
        let labels = r#"id="/a",image="",name="a",namespace="d",pod="p""#;
        for (name, value) in [
            ("cpu_user_seconds_total", "2.5"),
            ("cpu_cfs_periods_total", "10"),
            ("cpu_cfs_throttled_periods_total", "4"),
            ("cpu_cfs_throttled_seconds_total", "0.5"),
            ("memory_cache", "4096"),
            ("memory_mapped_file", "7"),
            ("memory_max_usage_bytes", "8192"),
            ("memory_failcnt", "6"),
            ("processes", "2"),
            ("threads", "5"),
            ("oom_events_total", "2"),
            ("spec_memory_limit_bytes", "0"),
            ("spec_cpu_quota", "50000"),
            ("pressure_cpu_waiting_seconds_total", "1.5"),
            ("pressure_cpu_stalled_seconds_total", "0"),
        ] {
            let line = format!(r#"container_{name}{{container="a",{labels}}} {value}"#);
            assert!(text.lines().any(|one| one == line), "{line} in {text}");
        }
        let line = format!(
            r#"container_memory_failures_total{{container="a",failure_type="pgmajfault",{labels},scope="container"}} 4"#
        );
        assert!(text.lines().any(|one| one == line), "{line} in {text}");
        let line =
            format!(r#"container_fs_writes_bytes_total{{container="a",device="4000:1",{labels}}} 1024"#);
        assert!(text.lines().any(|one| one == line), "{line} in {text}");
        assert!(!text.contains("4000:2") && !text.contains("4000:3"), "{text}");
        assert!(!text.contains(r#"container="b""#), "it has no cgroup: {text}");
    }

    #[test]
    fn containers_without_quota_have_no_throttling() {
        let text = metrics_of(&[("cpu.stat", "user_usec 1\nnr_periods 0\n"), ("cpu.max", "max 100000\n")]);
        assert!(
            text.contains("container_spec_cpu_period{") && !text.contains("cfs_periods_total{"),
            "{text}"
        );
    }
}
