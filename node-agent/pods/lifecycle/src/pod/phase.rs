//! Phase of a pod. Source: kubelet `getPhase`.

use super::observed::State;
use super::rules;
use super::status::View;
use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateTerminated, ContainerStatus, PodSpec,
};

struct Count {
    pending_init: u32,
    pending_sidecar: u32,
    failed_init_final: u32,
    unknown: u32,
    running: u32,
    waiting: u32,
    stopped: u32,
    stopped_final: u32,
    succeeded: u32,
}

pub(super) fn ended(s: Option<&ContainerState>) -> Option<&ContainerStateTerminated> {
    s?.terminated.as_ref()
}

/// Phase of the pod, computed from the container statuses.
pub(super) fn phase(
    view: &View<'_>,
    spec: &PodSpec,
    init: &[ContainerStatus],
    regular: &[ContainerStatus],
    terminal: bool,
    initialized: bool,
) -> &'static str {
    // A container that was stopped in order to restart it has not terminated for good, also when the next one is created.
    let again = |c: &Container, code: i32| {
        let is_created = view.observed.container(&c.name).is_some_and(|s| s.state == State::Created);
        is_created
            || rules::restarting(spec, c, view.observed, view.state)
            || rules::restarts_after(spec, c, code)
    };
    let mut n = Count {
        pending_init: 0,
        pending_sidecar: 0,
        failed_init_final: 0,
        unknown: 0,
        running: 0,
        waiting: 0,
        stopped: 0,
        stopped_final: 0,
        succeeded: 0,
    };
    for c in spec.init_containers.iter().flatten() {
        let st = init.iter().find(|s| s.name == c.name);
        let state = st.and_then(|s| s.state.as_ref());
        let last = st.and_then(|s| ended(s.last_state.as_ref()));
        let (run, end, wait) = (
            state.is_some_and(|s| s.running.is_some()),
            ended(state),
            state.is_some_and(|s| s.waiting.is_some()),
        );
        if rules::is_sidecar(c) {
            if run {
                if st.and_then(|s| s.started) != Some(true) {
                    n.pending_sidecar += 1;
                }
                n.running += 1;
            } else if end.is_some() || (wait && last.is_some()) {
            } else {
                n.pending_sidecar += 1;
                if wait {
                    n.waiting += 1;
                } else {
                    n.unknown += 1;
                }
            }
            continue;
        }
        let code = end.or(if wait { last } else { None }).map(|t| t.exit_code);
        match code {
            Some(0) => {}
            Some(code) => {
                if !again(c, code) {
                    n.failed_init_final += 1;
                } else {
                    n.pending_init += 1;
                }
            }
            None => n.pending_init += 1,
        }
    }
    for c in &spec.containers {
        let st = regular.iter().find(|s| s.name == c.name);
        let state = st.and_then(|s| s.state.as_ref());
        let last = st.and_then(|s| ended(s.last_state.as_ref()));
        match state {
            Some(s) if s.running.is_some() => n.running += 1,
            Some(s) if s.terminated.is_some() => {
                let code = ended(Some(s)).map_or(0, |t| t.exit_code);
                n.stopped += 1;
                n.stopped_final += u32::from(!again(c, code));
                n.succeeded += u32::from(code == 0);
            }
            Some(s) if s.waiting.is_some() => match last {
                Some(t) => {
                    n.stopped += 1;
                    n.stopped_final += u32::from(!again(c, t.exit_code));
                }
                None => n.waiting += 1,
            },
            _ => n.unknown += 1,
        }
    }
    if n.failed_init_final > 0 {
        return "Failed";
    }
    if n.pending_init > 0 || (n.pending_sidecar > 0 && !initialized) || n.waiting > 0 {
        return "Pending";
    }
    if n.running > 0 && n.unknown == 0 {
        return "Running";
    }
    if n.running == 0 && n.stopped > 0 && n.unknown == 0 {
        if !terminal && n.stopped != n.stopped_final {
            return "Running";
        }
        return if n.stopped == n.succeeded { "Succeeded" } else { "Failed" };
    }
    "Pending"
}
