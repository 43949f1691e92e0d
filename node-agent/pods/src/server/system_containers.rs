//! System containers of the kubelet API: the agent, the container runtime, and all pods.

use super::stats::SystemContainerStats;
use crate::cgroup::usage::{self, Usage};
use crate::workers::context::Context;
use skep_metrics::ProcessUsage;
use skep_pods_lifecycle::pod::resources::Qos;
use skep_pods_lifecycle::pod::sandbox::qos_cgroup;

/// Measures all system containers. `booted`: when the machine started, in seconds since the epoch.
pub(super) fn measure(cx: &Context, booted: i64) -> Vec<SystemContainerStats> {
    [Some(agent(cx)), runtime(cx, booted), Some(pods(cx, booted))].into_iter().flatten().collect()
}

fn agent(cx: &Context) -> SystemContainerStats {
    let own = ProcessUsage::now();
    let usage = Usage {
        cpu_nanos: (own.cpu * 1e9) as u64,
        memory: own.resident,
        working_set: own.resident,
        rss: own.resident,
        swap: 0,
    };
    let runs = i64::try_from(cx.began.elapsed().as_secs()).unwrap_or(0);
    let began = jiff::Timestamp::now().as_second() - runs;
    SystemContainerStats { name: "kubelet", usage, began, ..SystemContainerStats::default() }
}

fn pods(cx: &Context, booted: i64) -> SystemContainerStats {
    let cgroup = qos_cgroup(&cx.node, Qos::Guaranteed);
    let usage = usage::read(&cx.cgroups, &cgroup);
    SystemContainerStats { name: "pods", usage, began: booted, cgroup, ..SystemContainerStats::default() }
}

/// The container runtime with all processes in its cgroup; `None` if it has none of its own.
fn runtime(cx: &Context, booted: i64) -> Option<SystemContainerStats> {
    let process = cx.rt.process()?;
    let file = |name: &str| std::fs::read_to_string(format!("/proc/{process}/{name}")).ok();
    let (cgroups, stat) = (file("cgroup")?, file("stat")?);
    let cgroup = cgroup(&cgroups, cx.cgroups.pure_v2()).filter(|path| *path != "/")?.to_owned();
    // It is not found if the agent is in another cgroup namespace.
    let usage = Some(usage::read(&cx.cgroups, &cgroup)).filter(|usage| *usage != Usage::default())?;
    let began = booted + started(&stat);
    Some(SystemContainerStats { name: "runtime", usage, began, cgroup, ..SystemContainerStats::default() })
}

/// The cgroup of a process, from its file `cgroup` in `/proc`. With version 1, the one that counts its memory.
fn cgroup(text: &str, is_v2: bool) -> Option<&str> {
    let controller = if is_v2 { "" } else { "memory" };
    text.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        controllers.split(',').any(|one| one == controller).then_some(path)
    })
}

/// When a process started, in seconds after the machine, from its file `stat` in `/proc`.
fn started(stat: &str) -> i64 {
    // Field 22, in ticks of 10 ms. The name, which is the second field, may contain spaces.
    let after_name = stat.rsplit_once(") ").map_or("", |(_, rest)| rest);
    after_name.split(' ').nth(19).and_then(|ticks| ticks.parse::<i64>().ok()).unwrap_or(0) / 100
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_cgroup_of_a_process() {
        assert_eq!(cgroup("0::/system.slice/a.service\n", true), Some("/system.slice/a.service"));
        let hybrid = "5:cpu,cpuacct:/a\n4:memory:/b:c\n1:name=systemd:/d\n0::/e\n";
        assert_eq!((cgroup(hybrid, false), cgroup(hybrid, true)), (Some("/b:c"), Some("/e")));
        assert_eq!(cgroup("0::/e\n", false), None);
    }

    #[test]
    fn finds_the_start_of_a_process() {
        let stat = "7 (a b) c) S 1 7 7 0 -1 4194560 9 0 0 0 3 2 0 0 20 0 12 0 4250 1000 5 0";
        assert_eq!(started(stat), 42);
        assert_eq!(started(""), 0);
    }
}
