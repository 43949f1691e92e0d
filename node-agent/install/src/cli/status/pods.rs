//! Pure: how many pods of a node run, and why the others do not.

use serde_json::Value;

/// So many pods are named.
const MAX_NAMED: usize = 10;

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The count for a list of pods, and warnings. Only ready pods count as running: the phase stays `Running` while containers crash.
pub(super) fn summary(list: &Value) -> (String, Vec<String>) {
    let (completed, others): (Vec<_>, Vec<_>) =
        items(&list["items"]).partition(|pod| pod["status"]["phase"] == "Succeeded");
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
fn warning(pod: &Value) -> Option<String> {
    let status = &pod["status"];
    let ready = items(&status["conditions"]).find(|one| one["type"] == "Ready").unwrap_or(&Value::Null);
    if status["phase"] == "Running" && ready["status"] == "True" {
        return None;
    }
    let containers = items(&status["initContainerStatuses"]).chain(items(&status["containerStatuses"]));
    let states = containers.flat_map(|one| [&one["state"]["waiting"], &one["state"]["terminated"]]);
    let causes = [status].into_iter().chain(states).chain([ready]);
    let reason = causes.filter_map(|one| one["reason"].as_str()).find(|reason| *reason != "Completed");
    let reason = reason.or(status["phase"].as_str()).unwrap_or("no status");
    let [namespace, name] =
        ["namespace", "name"].map(|key| pod["metadata"][key].as_str().unwrap_or_default());
    Some(format!("pod {namespace}/{name} is not ready ({reason}): see `kubectl describe pod`"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
        assert_eq!(summary(&json!({"items": vec![&ready; 4]})), ("4 of 4 running".to_owned(), vec![]));
        let completed = pod("Succeeded", "False", json!({}));
        for (phase, state, reason) in [
            ("Running", "waiting", "CrashLoopBackOff"),
            ("Running", "waiting", "ImagePullBackOff"),
            ("Running", "running", "ContainersNotReady"),
            ("Failed", "terminated", "OOMKilled"),
        ] {
            let other = pod(phase, "False", json!({state: {"reason": reason}}));
            let (count, warnings) = summary(&json!({"items": [ready, completed, other]}));
            assert_eq!(count, "1 of 3 running, 1 completed");
            assert_eq!(warnings, [format!("pod a/b is not ready ({reason}): see `kubectl describe pod`")]);
        }
    }

    #[test]
    fn many_pods_without_a_status_are_counted_but_not_all_named() {
        let (count, warnings) = summary(&json!({"items": vec![json!({}); 50]}));
        assert_eq!((&*count, warnings.len()), ("0 of 50 running", MAX_NAMED + 1));
        assert!(warnings[MAX_NAMED].starts_with("50 pods"), "{warnings:?}");
    }
}
