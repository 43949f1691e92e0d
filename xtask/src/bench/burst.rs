//! Where the machine's time goes while pods start.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::time::{clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;

use super::idle::TICKS;
use super::{Figure, Goal};
use crate::proc::Stat;

/// The programs whose processes outlast a burst, by the names that the kernel shows.
const LASTING: [&str; 5] = ["skep-server", "skep-agent", "containerd", "containerd-shim", "skep-shim"];
const KERNEL: &str = "kernel threads";
/// The parent of the kernel's threads.
const KTHREADD: i32 = 2;
/// Processes that containerd has run and waited for.
const PLUGINS: &str = "CNI plugins, starts of shims";

/// Counters of the whole machine, with times in seconds.
pub(super) struct Reading {
    by_program: BTreeMap<&'static str, f64>,
    busy: f64,
    idle: f64,
    waiting: f64,
    flushes: f64,
}

impl Reading {
    pub(super) fn now() -> Result<Self> {
        let mut by_program = BTreeMap::new();
        let entries = fs::read_dir("/proc")?.flatten();
        for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
            let clock = clock_getcpuclockid(Pid::from_raw(pid)).and_then(clock_gettime);
            // Otherwise it has just exited.
            let Some((stat, time)) = Stat::of(pid).zip(clock.ok()) else { continue };
            let known = LASTING.into_iter().find(|name| *name == stat.name);
            if let Some(name) = known.or((stat.parent == KTHREADD).then_some(KERNEL)) {
                *by_program.entry(name).or_default() += Duration::from(time).as_secs_f64();
            }
            if stat.name == "containerd" {
                *by_program.entry(PLUGINS).or_default() += stat.ticks_of_children as f64 / TICKS;
            }
        }
        let [busy, idle, waiting] =
            times(&fs::read_to_string("/proc/stat")?).context("/proc/stat has no times")?;
        Ok(Reading {
            by_program,
            busy,
            idle,
            waiting,
            flushes: flushes(&fs::read_to_string("/proc/diskstats")?),
        })
    }

    /// What each of so many pods has cost since an earlier reading.
    pub(super) fn since(&self, before: &Self, pods: usize) -> Vec<Figure> {
        let spent =
            |(name, time): (&&'static str, &f64)| (*name, time - before.by_program.get(name).unwrap_or(&0.0));
        let mut times = Vec::from_iter(self.by_program.iter().map(spent));
        let (busy, known) = (self.busy - before.busy, times.iter().map(|(_, time)| time).sum::<f64>());
        times.extend([
            ("OCI runtime, containers, others", busy - known),
            ("all CPU time", busy),
            ("idle CPUs", self.idle - before.idle),
            ("CPUs that wait for the disk", self.waiting - before.waiting),
        ]);
        let figure = |name, sum: f64, unit| {
            Figure::new(&format!("per pod: {name}"), sum / pods as f64, unit, Goal::None)
        };
        let times = times.into_iter().map(|(name, seconds)| figure(name, seconds * 1e3, "ms"));
        times.chain([figure("flushes of the disk", self.flushes - before.flushes, "syncs")]).collect()
    }
}

/// The seconds in which CPUs were busy, were idle, and waited for a disk.
fn times(stat: &str) -> Option<[f64; 3]> {
    let ticks = stat.lines().next()?.split_whitespace().filter_map(|word| word.parse::<f64>().ok());
    let [user, nice, system, idle, waiting, irq, soft_irq, ..] = ticks.collect::<Vec<_>>()[..] else {
        return None;
    };
    Some([user + nice + system + irq + soft_irq, idle, waiting].map(|ticks| ticks / TICKS))
}

/// How often the disks have emptied their caches. Only whole disks count that.
fn flushes(disks: &str) -> f64 {
    disks.lines().filter_map(|line| line.split_whitespace().nth(18)?.parse::<f64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_lasting_program_has_used_counts_for_the_runtime() {
        let reading = |containerd, stat, disks| {
            let [busy, idle, waiting] = times(stat).unwrap();
            Reading {
                by_program: [("containerd", containerd)].into(),
                busy,
                idle,
                waiting,
                flushes: flushes(disks),
            }
        };
        let before =
            reading(1.0, "cpu  100 0 100 500 10 0 0 7 0 0", "8 0 sda 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 6 9");
        let after =
            reading(1.5, "cpu  200 0 150 600 60 0 50 9 0 0", "8 0 sda 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 56 9");
        let values = Vec::from_iter(after.since(&before, 10).iter().map(|figure| figure.value.round()));
        assert_eq!(values, [50.0, 150.0, 200.0, 100.0, 50.0, 5.0]);
    }
}
