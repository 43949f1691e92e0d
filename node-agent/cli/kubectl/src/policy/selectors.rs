//! The fewest stable labels that select the pods of a workload. Pure.

use skep_reports::SeenPod;
use std::collections::BTreeMap;

/// Labels that name a workload, the most usual first. Others follow by their keys.
#[rustfmt::skip]
const PREFERRED: [&str; 8] = [
    "app.kubernetes.io/name", "app", "k8s-app", "name", "run", "app.kubernetes.io/component", "component", "app.kubernetes.io/instance",
];
/// Endings of the keys of labels that differ between the pods of a workload, or change with an upgrade or a failover.
#[rustfmt::skip]
const UNSTABLE: [&str; 15] = [
    "hash", "checksum", "uid", "generation", "revision", "version", "chart", "pod-name", "index", "job-name", "commit", "sha",
    "instanceName", "instanceRole", "-id",
];
/// Endings of the keys of labels to which controllers give a new value with each rollout or run.
const RENEWED: [&str; 4] = ["template-hash", "revision-hash", "template-generation", "controller-uid"];
/// The label with the name of a Job. It is stable unless the name is generated.
pub(super) const JOB_NAME: &str = "batch.kubernetes.io/job-name";

/// Keys and values.
pub(super) type Labels<'a> = BTreeMap<&'a str, &'a str>;

/// Whether a name ends like one from `generateName`, or has a time or an ID in it.
fn is_generated(name: &str) -> bool {
    let is_random = |byte: &u8| b"bcdfghjklmnpqrstvwxz2456789".contains(byte);
    let is_id = |part: &str| {
        part.len() >= 8
            && part.bytes().all(|byte| byte.is_ascii_hexdigit())
            && part.bytes().any(|byte| byte.is_ascii_digit())
    };
    (name.len() > 5 && name.as_bytes()[name.len() - 5..].iter().all(is_random))
        || name.split(['-', '_', '.']).any(is_id)
}

/// Whether controllers give this label a new value with each rollout or run.
pub(super) fn is_renewed(key: &str) -> bool {
    RENEWED.iter().any(|end| key.ends_with(end))
}

/// Whether the pod that does the same work after the next rollout, or in the next run, has another value for a label.
pub(super) fn is_one_time(pod: &SeenPod, (key, value): (&str, &str)) -> bool {
    if key.ends_with("job-name") {
        return value != pod.workload || is_generated(value);
    }
    // Workflows and the like label their pods with the generated name of the run.
    let is_of_run = !PREFERRED.contains(&key)
        && !pod.labels.keys().any(|key| key.ends_with("-hash"))
        && is_generated(value)
        && (pod.name.contains(value) || value.len() >= 32);
    is_renewed(key) || is_of_run
}

/// How to select a workload.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Selector<'a> {
    /// Empty if it has no stable label.
    pub(super) labels: Labels<'a>,
    /// Other workloads that have all its stable labels.
    pub(super) also: Vec<&'a str>,
}

/// The selector of a workload among the pods of its namespace.
pub(super) fn selector<'a>(workload: &str, pods: &[&'a SeenPod]) -> Selector<'a> {
    let (own, mut others): (Vec<&SeenPod>, Vec<&SeenPod>) =
        pods.iter().partition(|pod| pod.workload == workload);
    let has = |pod: &SeenPod, (key, value): (&str, &str)| {
        pod.labels.get(key).is_some_and(|found| **found == *value)
    };
    let is_stable = |(key, value): (&str, &str)| {
        (key == JOB_NAME || !UNSTABLE.iter().any(|end| key.ends_with(end)))
            && !own.iter().any(|pod| is_one_time(pod, (key, value)))
    };
    let all = own.iter().take(1).flat_map(|pod| &pod.labels).map(|(key, value)| (&**key, &**value));
    let mut stable: Vec<(&str, &str)> =
        all.filter(|label| is_stable(*label) && own.iter().all(|pod| has(pod, *label))).collect();
    stable.sort_by_key(|(key, _)| {
        (*key == JOB_NAME, PREFERRED.iter().position(|known| known == key).unwrap_or(PREFERRED.len()))
    });
    // One label that is enough is better than the most usual one with a second.
    let is_enough =
        |label: &(&str, &str)| PREFERRED.contains(&label.0) && !others.iter().any(|pod| has(pod, *label));
    if let Some(at) = stable.iter().position(is_enough) {
        stable.swap(0, at);
    }
    let mut labels = Labels::new();
    for label in stable {
        let before = others.len();
        others.retain(|pod| has(pod, label));
        if labels.is_empty() || others.len() < before {
            labels.insert(label.0, label.1);
        }
    }
    let mut also: Vec<&str> = others.iter().map(|pod| pod.workload.as_str()).collect();
    also.sort_unstable();
    also.dedup();
    Selector { labels, also }
}
