//! Settings of a node that apply to all its pods.

use super::backoff;
use super::resources::CgroupSettings;
use super::swap::SwapBehavior;
use jiff::SignedDuration;

/// What the operator of a node can set for all its pods. The default is that of a node without such settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodSettings {
    /// Maximum number of processes and threads of a pod; `None` without a limit.
    pub max_pids: Option<i64>,
    /// Whether containers without a seccomp profile get that of the container runtime.
    pub has_default_seccomp: bool,
    /// Whether CPU limits throttle containers.
    pub has_cpu_quota: bool,
    /// Whether the OOM killer ends single processes of a container, and not all of them.
    pub single_process_oom_kill: bool,
    /// Which containers may use swap space; `None` if the kernel cannot limit that.
    pub swap: Option<SwapBehavior>,
    /// Longest delay before a container is restarted.
    pub longest_backoff: SignedDuration,
}

impl Default for PodSettings {
    fn default() -> Self {
        Self {
            max_pids: None,
            has_default_seccomp: false,
            has_cpu_quota: true,
            single_process_oom_kill: false,
            swap: Some(SwapBehavior::NoSwap),
            longest_backoff: backoff::MAX,
        }
    }
}

impl PodSettings {
    /// Cgroup settings without a CPU quota where none applies. A container with CPUs for itself has none: nothing else could use
    /// the time in which a quota stops it.
    pub fn throttled(&self, settings: CgroupSettings, has_own_cpus: bool) -> CgroupSettings {
        if self.has_cpu_quota && !has_own_cpus { settings } else { CgroupSettings { quota: -1, ..settings } }
    }
}
