//! Metrics of the calls to the container runtime, with the kubelet's names.

use parking_lot::Mutex;
use skep_metrics::{Exposition, Histogram, Kind};
use std::collections::BTreeMap;
use std::time::Duration;

/// Upper bounds of the durations in seconds.
const BOUNDS: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0];

#[derive(Debug)]
struct Calls {
    count: u64,
    errors: u64,
    durations: Histogram,
}

/// The calls since the agent has started, by method.
#[derive(Debug, Default)]
pub(super) struct Operations(Mutex<BTreeMap<&'static str, Calls>>);

/// The kubelet's name for a method such as `run_pod_sandbox`.
fn operation(method: &str) -> String {
    match method {
        "update_container_resources" => "update_container".to_owned(),
        _ => method.replace("pod_sandbox", "podsandbox"),
    }
}

impl Operations {
    /// Counts a call that has ended.
    pub(super) fn count(&self, method: &'static str, duration: Duration, has_failed: bool) {
        let mut all = self.0.lock();
        let calls = all.entry(method).or_insert_with(|| Calls {
            count: 0,
            errors: 0,
            durations: Histogram::new(BOUNDS),
        });
        calls.count += 1;
        calls.errors += u64::from(has_failed);
        calls.durations.observe(duration.as_secs_f64());
    }

    /// The counts in the Prometheus text format.
    pub(super) fn metrics(&self) -> String {
        let (mut out, all) = (Exposition::default(), self.0.lock());
        let rows: Vec<(String, &Calls)> = all.iter().map(|(name, calls)| (operation(name), calls)).collect();
        let help = "Calls to the container runtime.";
        let mut family = out.family("kubelet_runtime_operations_total", Kind::Counter, help);
        for (name, calls) in &rows {
            family.sample(&[("operation_type", name)], calls.count);
        }
        let help = "Calls to the container runtime that failed.";
        let mut family = out.family("kubelet_runtime_operations_errors_total", Kind::Counter, help);
        for (name, calls) in &rows {
            family.sample(&[("operation_type", name)], calls.errors);
        }
        let help = "How long calls to the container runtime took.";
        let mut family = out.family("kubelet_runtime_operations_duration_seconds", Kind::Histogram, help);
        for (name, calls) in &rows {
            family.observations(&[("operation_type", name)], &calls.durations);
        }
        out.into_text()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_counted_by_operation() {
        let operations = Operations::default();
        operations.count("run_pod_sandbox", Duration::from_secs(3), false);
        operations.count("run_pod_sandbox", Duration::from_millis(1), true);
        operations.count("update_container_resources", Duration::ZERO, false);
        let text = operations.metrics();
        for line in [
            r#"kubelet_runtime_operations_total{operation_type="run_podsandbox"} 2"#,
            r#"kubelet_runtime_operations_errors_total{operation_type="run_podsandbox"} 1"#,
            r#"kubelet_runtime_operations_errors_total{operation_type="update_container"} 0"#,
            r#"kubelet_runtime_operations_duration_seconds_bucket{operation_type="run_podsandbox",le="2.5"} 1"#,
            r#"kubelet_runtime_operations_duration_seconds_count{operation_type="run_podsandbox"} 2"#,
        ] {
            assert!(text.lines().any(|one| one == line), "{line} in {text}");
        }
    }
}
