//! Rules about restart policies, grace periods and phases.

use super::observed::{FailureCause, ObservedPod, State, WorkerState};
use super::restart_all;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};

/// Restart policy of a pod or container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restart {
    /// After any exit.
    Always,
    /// After a failure.
    OnFailure,
    /// Never.
    Never,
}

impl Restart {
    fn parse(s: Option<&str>) -> Option<Self> {
        match s? {
            "Always" => Some(Self::Always),
            "OnFailure" => Some(Self::OnFailure),
            "Never" => Some(Self::Never),
            _ => None,
        }
    }

    /// Whether a container that exited with `code` is restarted.
    pub fn after(self, code: i32) -> bool {
        match self {
            Self::Always => true,
            Self::OnFailure => code != 0,
            Self::Never => false,
        }
    }
}

/// Restart policy of the pod; default `Always`.
pub fn pod_restart(spec: &PodSpec) -> Restart {
    Restart::parse(spec.restart_policy.as_deref()).unwrap_or(Restart::Always)
}

/// Restart policy of a container: its own, else the pod's.
pub fn container_restart(spec: &PodSpec, c: &Container) -> Restart {
    Restart::parse(c.restart_policy.as_deref()).unwrap_or_else(|| pod_restart(spec))
}

/// Whether a container that exited with `code` is restarted, by its `restartPolicyRules` and restart policy.
pub fn restarts_after(spec: &PodSpec, c: &Container, code: i32) -> bool {
    restart_all::action(c, code).is_some() || container_restart(spec, c).after(code)
}

/// Whether it is a sidecar: an init container with restart policy `Always`.
pub fn is_sidecar(c: &Container) -> bool {
    c.restart_policy.as_deref() == Some("Always")
}

/// Whether the container was stopped in order to restart it.
pub fn restarting(spec: &PodSpec, c: &Container, observed: &ObservedPod, state: &WorkerState) -> bool {
    observed
        .container(&c.name)
        .is_some_and(|s| state.restarting.contains(&s.id) || restart_all::is_former(spec, observed, s))
}

/// Exit code of a container whose result is unknown.
pub const UNKNOWN_EXIT_CODE: i32 = 137;

/// The exit code of a regular or ephemeral container that the runtime has lost, by the pod's status; `None` if it was waiting.
pub fn lost_exit_code(pod: &Pod, name: &str) -> Option<i32> {
    let status = pod.status.as_ref()?;
    let mut all = status.container_statuses.iter().chain(&status.ephemeral_container_statuses).flatten();
    let state = all.find(|s| s.name == name)?.state.as_ref()?;
    let reported = state.terminated.as_ref().map(|ended| ended.exit_code);
    reported.or(state.running.is_some().then_some(UNKNOWN_EXIT_CODE))
}

/// Whether a container in the spec has to be started or restarted.
pub fn should_start(
    pod: &Pod,
    spec: &PodSpec,
    c: &Container,
    observed: &ObservedPod,
    state: &WorkerState,
) -> bool {
    let deleting = pod.metadata.deletion_timestamp.is_some();
    match observed.container(&c.name) {
        None => {
            let restarts = |code: i32| restarts_after(spec, c, code) || restart_all::is_possible(spec);
            !deleting && lost_exit_code(pod, &c.name).is_none_or(restarts)
        }
        Some(s) => match s.state {
            State::Running => false,
            State::Unknown | State::Created => !deleting,
            State::Exited => {
                let restarts = state.restarting.contains(&s.id)
                    || restarts_after(spec, c, s.exit_code)
                    || restart_all::is_former(spec, observed, s);
                !deleting && restarts
            }
        },
    }
}

/// Whether any regular container has been created.
pub fn any_regular_created(spec: &PodSpec, observed: &ObservedPod) -> bool {
    spec.containers.iter().any(|c| observed.container(&c.name).is_some())
}

/// Whether the pod uses the host network.
pub fn host_network(spec: &PodSpec) -> bool {
    spec.host_network == Some(true)
}

/// Maximum grace period in seconds: ten years. Longer ones overflow some clocks.
pub const GRACE_MAX: i64 = 10 * 365 * 86400;

/// Grace period in seconds: that of the deletion, else that of the spec, else 30.
pub fn grace_seconds(pod: &Pod) -> i64 {
    let spec = pod.spec.as_ref().and_then(|s| s.termination_grace_period_seconds).unwrap_or(30);
    let grace = if pod.metadata.deletion_timestamp.is_some() {
        pod.metadata.deletion_grace_period_seconds.unwrap_or(spec)
    } else {
        spec
    };
    grace.clamp(0, GRACE_MAX)
}

/// Grace period in seconds of a pod that terminates: its own, or the shorter one of its eviction.
pub fn termination_grace(pod: &Pod, state: &WorkerState) -> i64 {
    let own = grace_seconds(pod);
    match state.failure.as_ref().map(|failure| &failure.cause) {
        Some(FailureCause::Evicted { grace: Some(grace), .. }) => own.min(*grace),
        _ => own,
    }
}

/// Whether the pod object is being deleted, or has a final phase: the pod needs no resources any more.
pub fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
        || terminal_phase(pod.status.as_ref().and_then(|s| s.phase.as_deref()))
}

/// Whether the phase is final.
pub fn terminal_phase(phase: Option<&str>) -> bool {
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// `name_namespace(uid)`, as in the kubelet's messages.
pub fn describe(pod: &Pod) -> String {
    format!(
        "{}_{}({})",
        pod.metadata.name.as_deref().unwrap_or_default(),
        pod.metadata.namespace.as_deref().unwrap_or_default(),
        pod.metadata.uid.as_deref().unwrap_or_default()
    )
}
