//! What other parts of the agent see of shortages and evictions.

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde_json::json;
use skep_metrics::{Exposition, Kind};
use skep_object::taint::{Taint, Toleration};
use skep_object::well_known;
use skep_pods_lifecycle::pod::admit::{Rejection, is_critical};
use skep_pods_lifecycle::pod::resources::{Qos, qos};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Notify;

/// Reason in the status of an evicted pod, of the event about it, and in the status of a pod that is not admitted under
/// pressure.
pub const EVICTED: &str = "Evicted";

/// Conditions of the node, and the number of evicted pods; clones share them.
#[derive(Debug, Clone, Default)]
pub struct NodePressure(Arc<Mutex<Report>>, Arc<Notify>);

#[derive(Debug, Default)]
struct Report {
    conditions: BTreeSet<Condition>,
    problem: Option<String>,
    /// Number of evicted pods by signal or limit.
    evictions: BTreeMap<&'static str, u64>,
}

impl NodePressure {
    /// The conditions that are true.
    pub fn conditions(&self) -> BTreeSet<Condition> {
        self.0.lock().conditions.clone()
    }

    pub(crate) fn set(&self, conditions: BTreeSet<Condition>) {
        if std::mem::replace(&mut self.0.lock().conditions, conditions.clone()) != conditions {
            self.1.notify_one();
        }
    }

    /// Waits until the conditions have changed. Only the task that writes the node's status may call this.
    pub(crate) async fn changed(&self) {
        self.1.notified().await;
    }

    /// A shortage that evictions cannot end.
    pub fn problem(&self) -> Option<String> {
        self.0.lock().problem.clone()
    }

    pub(crate) fn set_problem(&self, problem: Option<String>) {
        self.0.lock().problem = problem;
    }

    pub(crate) fn count(&self, signal: &'static str) {
        *self.0.lock().evictions.entry(signal).or_default() += 1;
    }

    /// Number of evictions, in the Prometheus text format.
    pub fn metrics(&self) -> String {
        let mut out = Exposition::default();
        let help = "Cumulative number of pod evictions by eviction signal";
        let mut family = out.family("kubelet_evictions", Kind::Counter, help);
        for (signal, count) in &self.0.lock().evictions {
            family.sample(&[("eviction_signal", signal)], count);
        }
        out.into_text()
    }
}

/// Condition of a node with a shortage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// `MemoryPressure`.
    Memory,
    /// `DiskPressure`.
    Disk,
    /// `PIDPressure`.
    Pids,
}

impl Condition {
    /// Name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk => "DiskPressure",
            Self::Pids => "PIDPressure",
        }
    }
}

/// Why a node with these conditions does not admit a pod. Critical pods are always admitted; with a shortage of memory only,
/// all except BestEffort pods that do not tolerate it.
pub fn refusal(pod: &Pod, conditions: &BTreeSet<Condition>) -> Option<Rejection> {
    let spec = pod.spec.as_ref()?;
    if conditions.is_empty() || is_critical(pod) {
        return None;
    }
    if conditions.iter().all(|condition| *condition == Condition::Memory) {
        let taint = Taint {
            key: well_known::MEMORY_PRESSURE.into(),
            effect: "NoSchedule".into(),
            ..Taint::default()
        };
        let tolerations: Vec<Toleration> =
            serde_json::from_value(json!(spec.tolerations)).unwrap_or_default();
        if qos(spec) != Qos::BestEffort || tolerations.iter().any(|one| one.tolerates(&taint)) {
            return None;
        }
    }
    let names: Vec<&str> = conditions.iter().map(|condition| condition.as_str()).collect();
    Some(Rejection::new(EVICTED, format!("The node had condition: [{}]. ", names.join(" "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evictions_are_counted_by_signal() {
        let pressure = NodePressure::default();
        pressure.count("memory.available");
        pressure.clone().count("memory.available");
        let text = pressure.metrics();
        assert!(text.ends_with("\nkubelet_evictions{eviction_signal=\"memory.available\"} 2\n"), "{text}");
    }
}
