//! The metrics that every program of Kubernetes has.

use crate::{Exposition, Kind};
use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

/// What this process uses.
#[derive(Clone, Copy, Debug)]
pub struct ProcessUsage {
    /// Processor time in seconds.
    pub cpu: f64,
    /// Resident memory in bytes.
    pub resident: u64,
}

impl ProcessUsage {
    /// The present values.
    pub fn now() -> Self {
        let [stat, status] =
            ["/proc/self/stat", "/proc/self/status"].map(|file| fs::read_to_string(file).unwrap_or_default());
        let number = |word: &str| word.parse::<u64>().unwrap_or(0);
        // `utime` and `stime` are fields 14 and 15, in ticks of 10 ms. Field 2, the name, may contain spaces.
        let after_name = stat.rsplit_once(") ").map_or("", |(_, rest)| rest);
        let ticks: u64 = after_name.split(' ').skip(11).take(2).map(number).sum();
        let kilobytes =
            status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
        ProcessUsage { cpu: ticks as f64 / 100.0, resident: kilobytes.map_or(0, number) * 1024 }
    }
}

/// Appends what this process uses, its time, and the version of Kubernetes that it implements, such as `v1.36.0`.
pub fn process(out: &mut Exposition, version: &str) {
    let own = ProcessUsage::now();
    let help = "Total user and system CPU time spent in seconds.";
    out.family("process_cpu_seconds_total", Kind::Counter, help).sample(&[], own.cpu);
    out.family("process_resident_memory_bytes", Kind::Gauge, "Resident memory size in bytes.")
        .sample(&[], own.resident);
    let open = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    out.family("process_open_fds", Kind::Gauge, "Number of open file descriptors.").sample(&[], open);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    out.family("skep_time_seconds", Kind::Gauge, "The time by the machine's clock, since 1970.")
        .sample(&[], now);
    let mut parts = version.trim_start_matches('v').split('.');
    let labels = [
        ("git_version", version),
        ("major", parts.next().unwrap_or_default()),
        ("minor", parts.next().unwrap_or_default()),
    ];
    out.family("kubernetes_build_info", Kind::Gauge, "The version of Kubernetes. The value is always 1.")
        .sample(&labels, 1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_in_bytes_and_the_version_in_labels() {
        let (touched, mut out) = (std::hint::black_box(vec![1_u8; 64 << 20]), Exposition::default());
        process(&mut out, "v1.36.0+skep-0.1.0");
        let text = out.into_text();
        let resident = text.lines().find_map(|line| line.strip_prefix("process_resident_memory_bytes "));
        assert!((touched.len()..2 * touched.len()).contains(&resident.unwrap().parse().unwrap()), "{text}");
        assert!(
            text.ends_with("{git_version=\"v1.36.0+skep-0.1.0\",major=\"1\",minor=\"36\"} 1\n"),
            "{text}"
        );
    }
}
