//! Pure: how many pods of a node run, and what is wrong with the others.

use skep_configuration::paths::NodeFiles;
use skep_views::{PodDetails, PodPhase};
use std::path::{Path, PathBuf};

/// So many pods are named.
const MAX_NAMED: usize = 10;

/// The count for a list of pods, and warnings. Only ready pods count as running: the phase stays `Running` while containers crash.
pub(super) fn summary(pods: &[PodDetails]) -> (String, Vec<String>) {
    let (completed, others): (Vec<_>, Vec<_>) =
        pods.iter().partition(|pod| pod.status.phase == PodPhase::Succeeded);
    let mut warnings: Vec<String> = others.iter().copied().filter_map(warning).collect();
    let mut count =
        format!("{} of {} running", others.len() - warnings.len(), others.len() + completed.len());
    if !completed.is_empty() {
        count += &format!(", {} completed", completed.len());
    }
    if warnings.len() > MAX_NAMED {
        let all = format!("{} pods in all are not ready: see `kubectl get pods -A -o wide`", warnings.len());
        warnings.truncate(MAX_NAMED);
        warnings.push(all);
    }
    (count, warnings)
}

/// Why a pod is not ready; none if it is.
fn warning(pod: &PodDetails) -> Option<String> {
    let phase = pod.status.phase;
    if phase == PodPhase::Running && pod.is_ready() {
        return None;
    }
    let states =
        pod.container_statuses().flat_map(|one| [&one.state.waiting, &one.state.terminated]).flatten();
    let reasons = [&pod.status.reason].into_iter().chain(states.map(|state| &state.reason));
    let reasons = reasons.chain(pod.condition("Ready").map(|ready| &ready.reason));
    let reason = reasons.filter_map(|reason| reason.non_empty()).find(|reason| *reason != "Completed");
    let reason = reason.unwrap_or(if phase == PodPhase::Other { "no status" } else { phase.as_str() });
    let command = format!("kubectl describe pod -n {} {}", pod.metadata.namespace, pod.metadata.name);
    Some(format!("pod {} is not ready ({reason}): see `{command}`", name(pod)))
}

fn name(pod: &PodDetails) -> String {
    format!("{}/{}", pod.metadata.namespace, pod.metadata.name)
}

/// Warns of pods that mount the socket or the images of another containerd, but not Skep's. Where the distribution's containerd runs,
/// such a pod is ready and finds nothing. `real` resolves links.
pub(super) fn with_other_containerd(
    pods: &[PodDetails],
    node: &NodeFiles,
    real: impl Fn(&Path) -> PathBuf,
) -> Vec<String> {
    let content = node.containerd_root.join("io.containerd.content.v1.content");
    let warning = |pod: &PodDetails, own: &Path| {
        let mounted = pod.spec.volumes.iter().filter_map(|volume| volume.host_path.as_deref());
        let alike: Vec<&Path> =
            mounted.map(Path::new).filter(|path| path.file_name() == own.file_name()).collect();
        let other = alike.first().filter(|_| alike.iter().all(|path| real(path) != real(own)))?.display();
        Some(format!(
            "pod {} mounts {other}, which is not of this node's containerd: use {}",
            name(pod),
            own.display()
        ))
    };
    let all = pods.iter().flat_map(|pod| [warning(pod, &node.containerd_socket), warning(pod, &content)]);
    all.flatten().take(MAX_NAMED).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_views::items;

    fn pod(phase: &str, ready: &str, state: Value) -> Value {
        json!({"metadata": {"namespace": "a", "name": "b"}, "status": {
            "phase": phase,
            "conditions": [{"type": "Ready", "status": ready, "reason": "ContainersNotReady"}],
            "initContainerStatuses": [{"state": {"terminated": {"reason": "Completed"}}}],
            "containerStatuses": [{"state": state}],
        }})
    }

    #[test]
    fn only_ready_pods_count_as_running_and_the_others_are_named() {
        let ready = pod("Running", "True", json!({"running": {}}));
        assert_eq!(
            summary(&items(&json!({"items": vec![&ready; 4]}))),
            ("4 of 4 running".to_owned(), vec![])
        );
        let completed = pod("Succeeded", "False", json!({}));
        for (phase, state, reason) in [
            ("Running", "waiting", "CrashLoopBackOff"),
            ("Running", "waiting", "ImagePullBackOff"),
            ("Running", "running", "ContainersNotReady"),
            ("Failed", "terminated", "OOMKilled"),
        ] {
            let other = pod(phase, "False", json!({state: {"reason": reason}}));
            let (count, warnings) = summary(&items(&json!({"items": [ready, completed, other]})));
            assert_eq!(count, "1 of 3 running, 1 completed");
            assert_eq!(
                warnings,
                [format!("pod a/b is not ready ({reason}): see `kubectl describe pod -n a b`")]
            );
        }
    }

    #[test]
    fn pods_that_mount_only_another_containerd_are_named() {
        let node = skep_configuration::Paths::below(Path::new("/")).node();
        let said = |paths: &[&str]| {
            let volumes: Vec<Value> = paths.iter().map(|path| json!({"hostPath": {"path": path}})).collect();
            let real = |path: &Path| PathBuf::from(path.to_string_lossy().replace("/var/run", "/run"));
            let pods = items(&json!({"items": [{"spec": {"volumes": volumes}}]}));
            with_other_containerd(&pods, &node, real).concat()
        };
        let usual = "/run/containerd/containerd.sock";
        assert!(said(&[usual]).ends_with("use /run/skep/containerd.sock"));
        assert!(
            said(&["/var/lib/containerd/io.containerd.content.v1.content/"]).contains("use /var/lib/skep/")
        );
        assert_eq!(said(&[usual, "/var/run/skep/containerd.sock", "/var/log"]), "");
    }

    #[test]
    fn many_pods_without_a_status_are_counted_but_not_all_named() {
        let (count, warnings) = summary(&items(&json!({"items": vec![json!({}); 50]})));
        assert_eq!((&*count, warnings.len()), ("0 of 50 running", MAX_NAMED + 1));
        assert!(warnings[MAX_NAMED].starts_with("50 pods"), "{warnings:?}");
    }
}
