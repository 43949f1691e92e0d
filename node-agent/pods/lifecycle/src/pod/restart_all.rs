//! Restarts of all containers of a pod, by the restart rule `RestartAllContainers`. Source: kubelet `ShouldAllContainersRestart`, KEP-5532.
//!
//! Each container carries how often its pod was restarted before. Once one exits with a code of such a rule, all containers with the
//! same number are stopped, and the pod begins again with its init containers.

use super::observed::{Container as ObservedContainer, ObservedPod, State};
use k8s_openapi::api::core::v1::{Container, PodSpec};

/// Annotation of a container with the number of restarts of its pod before.
pub const ANNOTATION: &str = "skep.dev/pod-restarts";
/// Condition of a pod whose containers are being restarted.
pub const CONDITION: &str = "AllContainersRestarting";
/// Waiting reason of its containers.
pub const REASON: &str = "RestartingAllContainers";

const ACTION: &str = "RestartAllContainers";

/// The action of the first restart rule that matches an exit code.
pub fn action(c: &Container, code: i32) -> Option<&str> {
    let rule = c.restart_policy_rules.iter().flatten().find(|rule| {
        let Some(codes) = &rule.exit_codes else { return false };
        let is_listed = codes.values.iter().flatten().any(|value| *value == code);
        match codes.operator.as_str() {
            "In" => is_listed,
            "NotIn" => !is_listed,
            _ => false,
        }
    });
    rule.map(|rule| rule.action.as_str())
}

/// The containers that are restarted together.
fn members(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.init_containers.iter().flatten().chain(&spec.containers)
}

/// Whether a container can have all others restarted.
pub fn is_possible(spec: &PodSpec) -> bool {
    members(spec).any(|c| c.restart_policy_rules.iter().flatten().any(|rule| rule.action == ACTION))
}

/// How often the pod was restarted, including a restart that has just begun.
pub fn count(spec: &PodSpec, observed: &ObservedPod) -> u32 {
    let after = |s: &ObservedContainer| {
        let begins = s.state == State::Exited
            && members(spec).any(|c| c.name == s.name && action(c, s.exit_code) == Some(ACTION));
        s.pod_restarts.saturating_add(u32::from(begins))
    };
    observed.containers.iter().map(after).max().unwrap_or(0)
}

/// Whether a container is from before the last restart of its pod.
pub fn is_former(spec: &PodSpec, observed: &ObservedPod, s: &ObservedContainer) -> bool {
    s.pod_restarts < count(spec, observed) && members(spec).any(|c| c.name == s.name)
}

/// Whether the pod is being restarted, and no container has been created since.
pub fn has_begun(spec: &PodSpec, observed: &ObservedPod) -> bool {
    let mut known = observed.containers.iter().filter(|s| members(spec).any(|c| c.name == s.name)).peekable();
    known.peek().is_some() && known.all(|s| is_former(spec, observed, s))
}
