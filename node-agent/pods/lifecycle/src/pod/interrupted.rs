//! Starts of containers that the runtime has given up because it or the agent ended during the call. It records them like a missing
//! command, which would fail a pod that has not run.

use super::observed::{Container, ObservedPod, Op, State, WorkerState};
use super::status::container_id;
use k8s_openapi::api::core::v1::Pod;

/// containerd's reason for a container that it has not started.
const START_ERROR: &str = "StartError";

/// Whether the start of a container has failed, and the runtime has not given that failure as the answer to the agent's call. If the
/// failure had another cause, the next start gets that answer.
pub fn is_interrupted(c: &Container, pod: &Pod, observed: &ObservedPod, state: &WorkerState) -> bool {
    let is_newest = observed.container(&c.name).is_some_and(|newest| newest.id == c.id);
    if c.state != State::Exited || c.reason != START_ERROR || !is_newest || is_reported(c, pod) {
        return false;
    }
    let awaits_answer = state.in_flight.contains(&Op::Start(c.name.clone()));
    let is_answer = state.start_errors.get(&c.name).is_some_and(|error| error.message.contains(&c.message));
    state.last_starts.get(&c.name).is_none_or(|attempt| *attempt != c.attempt)
        || !(awaits_answer || is_answer)
}

/// Whether the pod's status has the end of a container.
fn is_reported(c: &Container, pod: &Pod) -> bool {
    let lists = pod.status.iter().flat_map(|status| {
        [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses]
    });
    let states = lists.flatten().flatten().flat_map(|status| status.state.iter().chain(&status.last_state));
    let id = container_id(c);
    states.filter_map(|state| state.terminated.as_ref()).any(|end| end.container_id.as_ref() == Some(&id))
}
