//! Finds container starts that were interrupted because the agent or the runtime stopped. containerd records them as ordinary start
//! errors, which would fail a pod that has never run.

use super::observed::{Container, ObservedPod, Op, State, WorkerState};
use super::status::{container_id, reported_ends};
use k8s_openapi::api::core::v1::Pod;

/// containerd's reason for a container that it has not started.
const START_ERROR: &str = "StartError";

/// Whether a container has a start error that this agent process never received as the answer to its call. Such a start is repeated. If
/// the error is real, the next call returns it.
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
    reported_ends(pod, &c.name).any(|end| end.container_id == Some(container_id(c)))
}
