//! Numbers of pods by where they come from and how far they are, as metrics with the kubelet's names.

use crate::workers::admission::has_terminated;
use crate::workers::worker::PodSnapshot;
use crate::workers::{Handle, Pods};
use skep_metrics::{Exposition, Kind};
use skep_pods_lifecycle::pod::admit::is_static;
use std::sync::atomic::Ordering;

/// Whether pods are static, with the value of the label `static`.
const SOURCES: [(bool, &str); 2] = [(false, ""), (true, "true")];

/// Values of the label `lifecycle`: the pod runs or is being started, its containers are being stopped, and none runs any more.
const LIFECYCLES: [&str; 3] = ["sync", "terminating", "terminated"];

/// A pod as the metrics count it.
#[derive(Debug, Clone, Copy)]
struct PodState {
    is_static: bool,
    /// Whether its object or manifest is there.
    is_desired: bool,
    /// Whether the node has admitted it, and its object or manifest is there.
    is_admitted: bool,
    lifecycle: &'static str,
}

fn lifecycle(snapshot: &PodSnapshot) -> &'static str {
    let [runs, ends, has_ended] = LIFECYCLES;
    match snapshot.is_terminating {
        _ if has_terminated(snapshot) => has_ended,
        true => ends,
        false => runs,
    }
}

impl PodState {
    fn of(handle: &Handle) -> Self {
        Self {
            is_static: is_static(&handle.pod),
            is_desired: !handle.ended,
            is_admitted: handle.admitted,
            lifecycle: lifecycle(&handle.snapshot.read()),
        }
    }

    /// Whether the node works on the pod, or has done so. A rejected pod only has a status.
    fn is_working(&self) -> bool {
        self.is_admitted || !self.is_desired
    }

    /// Whether the pod has resources of the node.
    fn is_active(&self) -> bool {
        self.is_admitted && self.lifecycle != LIFECYCLES[2]
    }
}

fn metrics(pods: &[PodState], mirrors: usize) -> String {
    let mut out = Exposition::default();
    let count = |meets: &dyn Fn(&PodState) -> bool| pods.iter().filter(|pod| meets(pod)).count();
    let help = "Number of pods that the node has to run. Static pods come from manifests on the node.";
    let mut family = out.family("kubelet_desired_pods", Kind::Gauge, help);
    for (is_static, label) in SOURCES {
        family.sample(&[("static", label)], count(&|pod| pod.is_static == is_static && pod.is_desired));
    }
    let help = "Number of pods whose requests count when a new pod is admitted.";
    let mut family = out.family("kubelet_active_pods", Kind::Gauge, help);
    for (is_static, label) in SOURCES {
        family.sample(&[("static", label)], count(&|pod| pod.is_static == is_static && pod.is_active()));
    }
    let help = "Number of API objects that stand for static pods.";
    out.family("kubelet_mirror_pods", Kind::Gauge, help).sample(&[], mirrors);
    let help =
        "Number of pods that the node works on. An orphan is a pod whose object or manifest was deleted.";
    let mut family = out.family("kubelet_working_pods", Kind::Gauge, help);
    for lifecycle in LIFECYCLES {
        for (is_desired, config) in [(true, "desired"), (false, "orphan")] {
            for (is_static, label) in SOURCES {
                let number = count(&|pod| {
                    (pod.lifecycle, pod.is_desired, pod.is_static) == (lifecycle, is_desired, is_static)
                        && pod.is_working()
                });
                let labels = [("lifecycle", lifecycle), ("config", config), ("static", label)];
                family.sample(&labels, number);
            }
        }
    }
    out.into_text()
}

impl Pods {
    /// The numbers in the Prometheus text format.
    pub(crate) fn metrics(&self) -> String {
        let pods: Vec<PodState> = self.workers.lock().values().map(PodState::of).collect();
        metrics(&pods, self.mirrors.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_pods_lifecycle::pod::observed::{Container, ObservedPod, State};
    use std::sync::Arc;

    #[test]
    fn pod_has_terminated_once_its_containers_have() {
        let of = |phase: &str, state, is_terminating| {
            let pod = serde_json::from_value(json!({"metadata": {}, "status": {"phase": phase}})).unwrap();
            let containers = vec![Container { state, ..Container::default() }];
            let observed = Arc::new(ObservedPod { containers, ..ObservedPod::default() });
            lifecycle(&PodSnapshot { pod: Arc::new(pod), observed, is_terminating, kill_at: None })
        };
        assert_eq!(of("Running", State::Running, false), "sync");
        assert_eq!(of("Running", State::Running, true), "terminating");
        assert_eq!(of("Failed", State::Running, true), "terminating");
        assert_eq!(of("Failed", State::Exited, true), "terminated");
    }

    #[test]
    fn each_pod_counts_where_it_belongs() {
        let runs =
            PodState { is_static: false, is_desired: true, is_admitted: true, lifecycle: LIFECYCLES[0] };
        let completed = PodState { lifecycle: LIFECYCLES[2], ..runs };
        let rejected = PodState { is_admitted: false, ..completed };
        let removed =
            PodState { is_static: true, is_desired: false, is_admitted: false, lifecycle: LIFECYCLES[1] };
        let text = metrics(&[runs, completed, rejected, removed], 5);
        for line in [
            r#"kubelet_desired_pods{static=""} 3"#,
            r#"kubelet_desired_pods{static="true"} 0"#,
            r#"kubelet_active_pods{static=""} 1"#,
            "kubelet_mirror_pods 5",
            r#"kubelet_working_pods{lifecycle="sync",config="desired",static=""} 1"#,
            r#"kubelet_working_pods{lifecycle="terminated",config="desired",static=""} 1"#,
            r#"kubelet_working_pods{lifecycle="terminating",config="orphan",static="true"} 1"#,
            r#"kubelet_working_pods{lifecycle="terminated",config="orphan",static=""} 0"#,
        ] {
            assert!(text.lines().any(|one| one == line), "{line} in {text}");
        }
    }
}
