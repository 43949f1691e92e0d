//! The fewest stable labels that select the pods of a workload. Pure.

use skep_observe::SeenPod;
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
/// The label with the name of a Job. It is stable unless a CronJob makes the Jobs.
const JOB_NAME: &str = "batch.kubernetes.io/job-name";

/// Keys and values.
pub(super) type Labels<'a> = BTreeMap<&'a str, &'a str>;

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
        !UNSTABLE.iter().any(|end| key.ends_with(end)) || (key, value) == (JOB_NAME, workload)
    };
    let all = own.iter().take(1).flat_map(|pod| &pod.labels).map(|(key, value)| (&**key, &**value));
    let mut stable: Vec<(&str, &str)> =
        all.filter(|label| is_stable(*label) && own.iter().all(|pod| has(pod, *label))).collect();
    stable.sort_by_key(|(key, _)| PREFERRED.iter().position(|known| known == key).unwrap_or(PREFERRED.len()));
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
