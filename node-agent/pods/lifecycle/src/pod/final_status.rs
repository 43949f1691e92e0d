//! Container statuses of a pod of which nothing is left on its node: each container that may have run gets a result. Source: kubelet
//! `TerminatePod`.

use super::rules;
use k8s_openapi::api::core::v1::{ContainerState, ContainerStateTerminated, ContainerStatus, PodSpec};

fn has_ended(state: Option<&ContainerState>) -> bool {
    state.is_some_and(|s| s.terminated.is_some())
}

/// Whether a container has ever run.
fn has_run(s: &ContainerStatus) -> bool {
    has_ended(s.last_state.as_ref()) || s.state.as_ref().is_some_and(|s| s.waiting.is_none())
}

/// Whether the init containers have completed, so that regular ones may have run.
fn is_initialized(spec: &PodSpec, init: &[ContainerStatus], regular: &[ContainerStatus]) -> bool {
    let (Some(last), Some(status)) = (spec.init_containers.iter().flatten().next_back(), init.last()) else {
        return true;
    };
    let has_completed = |state: Option<&ContainerState>| {
        state.and_then(|s| s.terminated.as_ref()).is_some_and(|t| t.exit_code == 0)
    };
    let is_done = if rules::is_sidecar(last) {
        status.started == Some(true)
    } else {
        has_completed(status.state.as_ref()) || has_completed(status.last_state.as_ref())
    };
    is_done || regular.iter().any(has_run)
}

/// Gives containers without a result one that counts as a failure, because nobody knows whether they have done their work.
pub(super) fn complete(spec: &PodSpec, init: &mut [ContainerStatus], regular: &mut [ContainerStatus]) {
    let regular: &mut [ContainerStatus] = if is_initialized(spec, init, regular) { regular } else { &mut [] };
    // Later ones have not begun.
    let begun = init.iter().rposition(has_run).map_or(1, |last| last + 1);
    for s in init.iter_mut().take(begun).chain(regular).filter(|s| !has_ended(s.state.as_ref())) {
        s.state = Some(unknown_result(None));
        s.ready = false;
    }
}

/// State of a container that has ended with an unknown result.
pub(super) fn unknown_result(container_id: Option<String>) -> ContainerState {
    let terminated = ContainerStateTerminated {
        container_id,
        exit_code: rules::UNKNOWN_EXIT_CODE,
        reason: Some("ContainerStatusUnknown".into()),
        message: Some("The container could not be located when the pod was terminated".into()),
        ..ContainerStateTerminated::default()
    };
    ContainerState { terminated: Some(terminated), ..ContainerState::default() }
}
