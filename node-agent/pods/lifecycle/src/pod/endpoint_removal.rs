//! How long the containers of a deleted pod keep running so that no node sends it new connections when they get SIGTERM.

use super::rules;
use super::status::View;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use skep_object::duration;

/// Annotation of a pod with the longest wait, such as `5s`; `0` for none.
const TIMEOUT_ANNOTATION: &str = "skep.dev/endpoint-removal-timeout";
/// The longest wait of other pods. The wait ends as soon as each node has confirmed the removal or counts as silent. A node counts as
/// silent after 4 s without a report to the API server and 4 s without a direct answer, so a shorter limit would give up on busy nodes.
const DEFAULT_TIMEOUT: SignedDuration = SignedDuration::from_secs(10);

/// The longest wait of a pod.
///
/// # Errors
/// When its annotation is invalid. The default applies then.
pub fn timeout(pod: &Pod) -> Result<SignedDuration, String> {
    let annotations = pod.metadata.annotations.as_ref();
    let Some(text) = annotations.and_then(|all| all.get(TIMEOUT_ANNOTATION)) else {
        return Ok(DEFAULT_TIMEOUT);
    };
    duration::parse_signed(text)
        .map_err(|why| format!("annotation {TIMEOUT_ANNOTATION}: {why}; the default of 10s applies"))
}

/// When the wait ends at the latest; `None` if the pod does not wait, or not any more.
///
/// Only a deletion takes a pod out of its Services while it runs. The node does not wait when it needs resources or shuts down, and
/// half of the grace period is left for the containers.
pub fn deadline(view: &View<'_>) -> Option<Timestamp> {
    let state = view.state;
    let is_deleted = view.pod.metadata.deletion_timestamp.is_some() && !state.orphaned;
    if !is_deleted || state.failure.is_some() || state.endpoints_removed || !view.observed.any_running() {
        return None;
    }
    let grace = SignedDuration::from_secs(rules::termination_grace(view.pod, state));
    let longest = timeout(view.pod).unwrap_or(DEFAULT_TIMEOUT).min(grace / 2);
    let end = state.stopping_since.unwrap_or(view.now).checked_add(longest).ok()?;
    (view.now < end).then_some(end)
}
