//! Which instance of a container a request for its log means. Source: kubelet `validateContainerLogStatus`.

use super::observed::{Container, ObservedPod, State};
use super::sandbox::id;
use super::status::{container_id, reported_ends, reported_status};
use k8s_openapi::api::core::v1::Pod;

/// The latest instance that has run, or has failed to start. With `previous`, the one before; while the container waits for its next start, that is the latest.
///
/// # Errors
/// When there is none.
pub fn instance<'a>(
    pod: &Pod,
    observed: &'a ObservedPod,
    name: &str,
    previous: bool,
) -> Result<&'a Container, String> {
    let (status, pod_name) = (reported_status(pod, name), id(pod).name);
    if previous {
        let last = status.and_then(|s| s.last_state.as_ref()?.terminated.as_ref()?.container_id.as_deref());
        let found = observed.containers.iter().find(|c| last == Some(container_id(c).as_str()));
        return found
            .ok_or_else(|| format!("previous terminated container {name:?} in pod {pod_name:?} not found"));
    }
    let found =
        observed.containers.iter().find(|c| c.name == name && (c.started_at > 0 || c.state == State::Exited));
    found.ok_or_else(|| {
        if reported_ends(pod, name).next().is_some() {
            return format!("container {name:?} in pod {pod_name:?} is terminated");
        }
        let reason = status.and_then(|s| s.state.as_ref()?.waiting.as_ref()?.reason.as_deref());
        let why = match reason.unwrap_or("ContainerCreating") {
            "ErrImagePull" => "image can't be pulled",
            "ImagePullBackOff" => "trying and failing to pull image",
            reason => reason,
        };
        format!("container {name:?} in pod {pod_name:?} is waiting to start: {why}")
    })
}
