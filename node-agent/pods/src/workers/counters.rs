//! Numbers of containers that have exited and of pods with a user namespace, as metrics with the kubelet's names.

use k8s_openapi::api::core::v1::PodSpec;
use parking_lot::Mutex;
use skep_metrics::{Exposition, Kind};
use skep_pods_lifecycle::pod::observed::{Container, ObservedPod, State};
use skep_pods_lifecycle::pod::status::exit_reason;
use std::collections::BTreeMap;

/// Counts since the agent has started.
#[derive(Debug, Default)]
pub struct PodCounters(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// Exits of containers by type of container, exit code and reason.
    exits: BTreeMap<(&'static str, i32, String), u64>,
    /// Started pods with a user namespace.
    user_namespaces: u64,
    /// Errors when such pods or their containers were started.
    user_namespace_errors: u64,
}

/// Type of a container in metrics.
fn container_type(spec: &PodSpec, name: &str) -> &'static str {
    if spec.containers.iter().any(|c| c.name == name) {
        "container"
    } else if spec.init_containers.iter().flatten().any(|c| c.name == name) {
        "init_container"
    } else {
        "ephemeral_container"
    }
}

impl PodCounters {
    /// Counts the containers of a pod that have exited since `before`.
    pub(crate) fn count_exits(&self, spec: &PodSpec, before: &ObservedPod, after: &ObservedPod) {
        let is_known =
            |c: &Container| before.containers.iter().any(|b| b.id == c.id && b.state == State::Exited);
        for c in after.containers.iter().filter(|c| c.state == State::Exited && !is_known(c)) {
            let key = (container_type(spec, &c.name), c.exit_code, exit_reason(c));
            *self.0.lock().exits.entry(key).or_default() += 1;
        }
    }

    /// Counts the start of a pod if it has a user namespace, or an error during that.
    pub(crate) fn count_start(&self, spec: &PodSpec, has_failed: bool) {
        if spec.host_users == Some(false) {
            let mut counts = self.0.lock();
            let count =
                if has_failed { &mut counts.user_namespace_errors } else { &mut counts.user_namespaces };
            *count += 1;
        }
    }

    /// The counts in the Prometheus text format.
    pub fn metrics(&self) -> String {
        let (mut out, counts) = (Exposition::default(), self.0.lock());
        let help = "Cumulative number of container terminations.";
        let mut family = out.family("kubelet_terminated_containers_total", Kind::Counter, help);
        for ((kind, code, reason), count) in &counts.exits {
            let code = code.to_string();
            family.sample(&[("container_type", kind), ("exit_code", &code), ("reason", reason)], count);
        }
        let help = "Cumulative number of pods with user namespaces started.";
        let mut family = out.family("kubelet_started_user_namespaced_pods_total", Kind::Counter, help);
        family.sample(&[], counts.user_namespaces);
        let help = "Cumulative number of errors when starting pods with user namespaces.";
        let mut family = out.family("kubelet_started_user_namespaced_pods_errors_total", Kind::Counter, help);
        family.sample(&[], counts.user_namespace_errors);
        out.into_text()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_exit_is_counted_once() {
        let spec: PodSpec =
            serde_json::from_value(json!({"containers": [{"name": "c"}], "initContainers": [{"name": "i"}]}))
                .unwrap();
        let container = |name: &str, state, exit_code| Container {
            id: name.into(),
            name: name.into(),
            state,
            exit_code,
            ..Container::default()
        };
        let observed = |containers: Vec<Container>| ObservedPod { containers, ..ObservedPod::default() };
        let first = observed(vec![container("c", State::Running, 0), container("i", State::Exited, 0)]);
        let second = observed(vec![container("c", State::Exited, 139), container("i", State::Exited, 0)]);
        let counters = PodCounters::default();
        counters.count_exits(&spec, &first, &second);
        counters.count_exits(&spec, &second, &second);
        let text = counters.metrics();
        let line = r#"kubelet_terminated_containers_total{container_type="container",exit_code="139",reason="Error"} 1"#;
        assert!(text.lines().any(|one| one == line), "{text}");
        assert!(!text.contains("init_container"), "it had exited before: {text}");
        counters.count_exits(&spec, &ObservedPod::default(), &first);
        let init = r#"container_type="init_container",exit_code="0",reason="Completed""#;
        assert!(counters.metrics().contains(init));
    }

    #[test]
    fn only_pods_with_a_user_namespace_are_counted() {
        let spec = |host: Option<bool>| PodSpec { host_users: host, ..PodSpec::default() };
        let counters = PodCounters::default();
        for host in [None, Some(true), Some(false)] {
            counters.count_start(&spec(host), false);
        }
        counters.count_start(&spec(Some(false)), true);
        counters.count_start(&spec(Some(false)), true);
        let text = counters.metrics();
        assert!(text.contains("\nkubelet_started_user_namespaced_pods_total 1\n"), "{text}");
        assert!(text.ends_with("\nkubelet_started_user_namespaced_pods_errors_total 2\n"), "{text}");
    }
}
