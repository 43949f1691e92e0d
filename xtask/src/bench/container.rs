//! Runs programs in the containers of pods. Unlike `kubectl exec`, this takes hardly any time, and works with another network namespace.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::cluster::{Config, containerd};
use crate::kernel;
use crate::run::{captured, command, text};

/// Joins the cgroups and executes the program, with the same pid.
const JOIN: &str =
    r#"while [ "$1" != -- ]; do echo 0 > "$1/cgroup.procs" || exit 1; shift; done; shift; exec "$@""#;

/// The start of a command line for a program that runs in these cgroups.
pub(super) fn in_cgroups(cgroups: &[PathBuf]) -> Command {
    let mut join = command("sh");
    join.args(["-c", JOIN, "sh"]).args(cgroups).arg("--");
    join
}

/// The files and cgroups of a container, and a network namespace.
#[derive(Clone)]
pub(super) struct Container {
    pid: i32,
    /// One in each hierarchy.
    cgroups: Vec<PathBuf>,
    netns: PathBuf,
}

impl Container {
    /// The first container of a running pod.
    pub(super) fn of_pod(config: &Config, pod: &Value) -> Result<Self> {
        let node = config.node(pod["spec"]["nodeName"].as_str().unwrap_or_default())?;
        let id = pod["status"]["containerStatuses"][0]["containerID"].as_str().unwrap_or_default();
        let tasks = text(containerd::ctr(config, node).args(["tasks", "ls"]))?;
        let pid = process_of(&tasks, id.trim_start_matches("containerd://"));
        let pid = pid.context("containerd has no process of it")?;
        let listed = fs::read_to_string(format!("/proc/{pid}/cgroup")).context("the container has exited")?;
        let paths: Vec<&str> = listed.lines().filter_map(|line| Some(line.split_once(":/")?.1)).collect();
        let has_it = |dir: &PathBuf| {
            let members = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            members.lines().any(|member| member.parse() == Ok(pid))
        };
        let below = |root: PathBuf| paths.iter().map(|path| root.join(path)).find(has_it);
        let cgroups = kernel::cgroup_roots().into_iter().filter_map(below).collect();
        Ok(Container { pid, cgroups, netns: format!("/proc/{pid}/ns/net").into() })
    }

    /// The same container in another network namespace.
    pub(super) fn with_network(&self, netns: PathBuf) -> Self {
        Container { netns, ..self.clone() }
    }

    /// The same container in a new cgroup, relative to the root of each hierarchy.
    pub(super) fn with_cgroup(&self, cgroup: &Path) -> Result<Self> {
        kernel::make_cgroup(cgroup)?;
        Ok(Container {
            cgroups: kernel::cgroup_roots().iter().map(|root| root.join(cgroup)).collect(),
            ..self.clone()
        })
    }

    pub(super) fn netns(&self) -> PathBuf {
        self.netns.clone()
    }

    /// The start of a command line for a program of this machine, in the container's cgroups and network namespace.
    pub(super) fn enter(&self) -> Command {
        let mut enter = in_cgroups(&self.cgroups);
        enter.args(["nsenter", &format!("--net={}", self.netns.display())]);
        enter
    }

    /// A program of the container's image.
    pub(super) fn command(&self, words: &[&str]) -> Command {
        let mut program = self.enter();
        program.arg(format!("--mount=/proc/{}/ns/mnt", self.pid)).args(words);
        program
    }

    /// Sets up TCP in its network namespace. Closed connections leave no socket in TIME_WAIT, whose ports new ones would soon need; the long
    /// limit for FIN_WAIT2 keeps a socket until the peer has closed it too, so the packets are the usual ones. Reno is the congestion control that
    /// every namespace may use. The machine's may be BBR, whose pacing would limit short samples.
    pub(super) fn set_up_tcp(&self) -> Result<()> {
        let script = "cd /proc/sys/net/ipv4 && echo 0 > tcp_max_tw_buckets && echo 120 > tcp_fin_timeout && \
                      echo reno > tcp_congestion_control";
        captured(
            command("nsenter").arg(format!("--net={}", self.netns.display())).args(["sh", "-c", script]),
        )?;
        Ok(())
    }

    /// The CPU weights of its cgroup and of those above it, which influence where the kernel runs a process.
    pub(super) fn weights(&self) -> Vec<String> {
        let dirs = self.cgroups.iter().flat_map(|cgroup| cgroup.ancestors());
        let files = dirs.flat_map(|dir| ["cpu.shares", "cpu.weight"].map(|name| dir.join(name)));
        files.filter_map(|file| Some(fs::read_to_string(file).ok()?.trim().to_owned())).collect()
    }
}

/// The process of a container in the output of `ctr tasks ls`: lines with its id, the process id and the state.
fn process_of(tasks: &str, container: &str) -> Option<i32> {
    let mut lines = tasks.lines().map(str::split_whitespace);
    lines
        .find_map(|mut words| (words.next() == Some(container)).then(|| words.next()?.parse().ok()).flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_of_a_container_is_found_by_its_whole_id() {
        let tasks = "TASK    PID     STATUS\nab1     41      RUNNING\nab      42      RUNNING\nac      -       STOPPED\n";
        assert_eq!(process_of(tasks, "ab"), Some(42));
        assert_eq!(process_of(tasks, "ac"), None);
        assert_eq!(process_of(tasks, ""), None);
    }
}
