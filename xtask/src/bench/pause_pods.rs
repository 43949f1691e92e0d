//! Pods that do nothing, for benchmarks of a running cluster.

use std::collections::BTreeSet;
use std::io::BufRead;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::api::{Api, condition};
use crate::at_end::AtEnd;
use crate::cluster::containerd::PAUSE_IMAGE;
use crate::proc::until;

pub(super) const NAMESPACE: &str = "bench-pods";
/// Time limit for the start of pods, and for their removal.
const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn names(prefix: &str, numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("{prefix}-{number}")).collect()
}

/// The pods of a benchmark, on one node.
pub(super) struct Pods {
    pub(super) api: Api,
    pub(super) node: String,
}

impl Pods {
    fn collection() -> String {
        format!("/api/v1/namespaces/{NAMESPACE}/pods")
    }

    /// Creates the namespace. It is removed when the result is dropped.
    pub(super) fn create_namespace(&self) -> Result<AtEnd> {
        let path = format!("/api/v1/namespaces/{NAMESPACE}");
        // A run that was killed may have left it.
        self.api.delete(&path)?;
        let is_gone = || self.api.get(&path).is_ok_and(|response| response.status == 404);
        ensure!(
            until(TIMEOUT, is_gone),
            "the namespace {NAMESPACE} of an earlier run was not removed within {} s: see `kubectl describe namespace {NAMESPACE}`",
            TIMEOUT.as_secs()
        );
        let (api, removed) = (self.api.clone(), path.clone());
        let removal = AtEnd::new(move || {
            if let Err(error) = api.delete(&removed).and_then(|response| response.success()) {
                eprintln!("not removed: the namespace {NAMESPACE}: {error:#}");
            }
        })?;
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
        self.api.create("/api/v1/namespaces", &namespace)?.success()?;
        // Pods need both, which controllers create.
        for object in ["serviceaccounts/default", "configmaps/kube-root-ca.crt"] {
            let path = format!("{path}/{object}");
            let exists = || self.api.get(&path).is_ok_and(|response| response.status == 200);
            ensure!(until(TIMEOUT, exists), "{path} was not created: see the log of skep-server");
        }
        Ok(removal)
    }

    /// Creates pods with a local image and no probes; returns the time until the last one is ready.
    pub(super) fn start(&self, names: &[String]) -> Result<Duration> {
        let watch = || self.api.watch(&Self::collection());
        let events = watch()?;
        // The watch keeps its connection, so this opens the one for the pods.
        self.api.get("/version")?.success()?;
        let begun = Instant::now();
        for name in names {
            let pod = json!({
                "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
                "spec": {
                    "nodeSelector": {"kubernetes.io/hostname": self.node},
                    "terminationGracePeriodSeconds": 5,
                    "containers": [{"name": "c", "image": PAUSE_IMAGE, "imagePullPolicy": "IfNotPresent"}],
                },
            });
            self.api.create(&Self::collection(), &pod)?.success()?;
        }
        follow_until_ready(events, watch, names, TIMEOUT)?;
        Ok(begun.elapsed())
    }

    /// Number of pods on the node that have not ended.
    pub(super) fn count(&self) -> Result<usize> {
        let all = self.api.list(&format!("/api/v1/pods?fieldSelector=spec.nodeName={}", self.node))?;
        let has_ended = |pod: &Value| matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
        Ok(all.iter().filter(|pod| !has_ended(pod)).count())
    }

    pub(super) fn remove_all(&self) -> Result<()> {
        self.api.delete(&Self::collection())?.success()?;
        let are_gone = || self.api.list(&Self::collection()).is_ok_and(|pods| pods.is_empty());
        ensure!(
            until(TIMEOUT, are_gone),
            "pods were not removed within {} s: see `kubectl -n {NAMESPACE} describe pods`",
            TIMEOUT.as_secs()
        );
        Ok(())
    }
}

/// Waits until all these pods are ready. A watch ends after 30 seconds, and the next one begins with all pods as they are.
fn follow_until_ready<R: BufRead>(
    events: R,
    next: impl Fn() -> Result<R>,
    names: &[String],
    limit: Duration,
) -> Result<()> {
    let begun = Instant::now();
    let mut ready = wait_until_ready(events, names);
    while ready.is_err() && begun.elapsed() < limit {
        ready = wait_until_ready(next()?, names);
    }
    ready
}

/// Reads the events of a watch until all these pods are ready.
fn wait_until_ready(events: impl BufRead, names: &[String]) -> Result<()> {
    let mut missing: BTreeSet<&str> = names.iter().map(String::as_str).collect();
    let mut lines = events.lines();
    while !missing.is_empty() {
        let event = lines.next().and_then(|line| serde_json::from_str::<Value>(&line.ok()?).ok());
        let event = event.with_context(|| {
            let left = missing.iter().copied().collect::<Vec<_>>().join(", ");
            format!("pods were not ready in time: {left}; see `kubectl -n {NAMESPACE} describe pods`")
        })?;
        let pod = &event["object"];
        if condition(pod, "Ready") == Some("True") {
            missing.remove(pod["metadata"]["name"].as_str().unwrap_or_default());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(name: &str, ready: &str) -> String {
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        let pod = json!({"metadata": {"name": name}, "status": status});
        format!("{}\n", json!({"type": "MODIFIED", "object": pod}))
    }

    #[test]
    fn pods_may_need_longer_than_a_watch_lasts() {
        let names = names("a", 0..2);
        let (first, second) = (event("a-1", "True"), event("a-1", "True") + &event("a-0", "True"));
        let follow = |limit| follow_until_ready(first.as_bytes(), || Ok(second.as_bytes()), &names, limit);
        follow(TIMEOUT).unwrap();
        assert!(follow(Duration::ZERO).is_err());
    }

    #[test]
    fn all_pods_have_to_be_ready() {
        let names = names("a", 0..2);
        let first = event("a-1", "True") + &event("a-0", "False") + &event("b", "True");
        let error = wait_until_ready(first.as_bytes(), &names).unwrap_err().to_string();
        assert!(error.contains("a-0;"), "{error}");
        let all = first + &event("a-0", "True") + "not read any more";
        wait_until_ready(all.as_bytes(), &names).unwrap();
    }
}
