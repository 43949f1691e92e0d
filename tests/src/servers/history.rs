//! What scheduler and controllers did, as a watch shows it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::Value;
use skep_client::WatchEvent;
use xtask::api::condition;

/// Number of pods of the Deployment that is rolled out.
pub const REPLICAS: usize = 2;
/// Its `maxSurge`.
pub const SURGE: usize = 1;
/// The label `app` of the Deployment that is rolled out.
pub const ROLLED: &str = "web";

/// Pods and ReplicaSets since the start.
#[derive(Default)]
pub(super) struct History {
    /// Names of all pods that were ever created.
    pods: BTreeSet<String>,
    /// Number of pods that each ReplicaSet created.
    created: BTreeMap<String, usize>,
    /// When each pod was bound to a node.
    pub(super) bound: BTreeMap<String, Instant>,
    /// When the first ReplicaSet of each Deployment was created.
    pub(super) deployed: BTreeMap<String, Instant>,
    /// Sizes of the ReplicaSets of the Deployment that is rolled out.
    sizes: BTreeMap<String, usize>,
}

impl History {
    /// Applies events of pods. No pod fails here, so each ReplicaSet creates exactly as many as it has replicas.
    pub(super) fn apply_pods(&mut self, events: &[WatchEvent]) -> Result<()> {
        events.iter().try_for_each(|event| self.apply_pod(event))
    }

    fn apply_pod(&mut self, event: &WatchEvent) -> Result<()> {
        let (WatchEvent::Added(pod) | WatchEvent::Modified(pod)) = event else { return Ok(()) };
        let name = pod.meta().name.to_string();
        if matches!(event, WatchEvent::Added(_)) {
            ensure!(self.pods.insert(name.clone()), "pod {name} was created twice");
            if let Some(owner) = pod.meta().controller().filter(|owner| &*owner.kind == "ReplicaSet") {
                let created = self.created.entry(owner.name.to_string()).or_default();
                *created += 1;
                let is_rolled = pod.meta().labels.get("app").is_some_and(|app| &**app == ROLLED);
                let size = if is_rolled { REPLICAS } else { 1 };
                ensure!(*created <= size, "ReplicaSet {} of size {size} created {created} pods", owner.name);
            }
        }
        if pod.value()["spec"]["nodeName"].is_string() {
            self.bound.entry(name).or_insert_with(Instant::now);
        }
        Ok(())
    }

    /// Applies events of ReplicaSets that show one state. Together, those of a Deployment must never be larger than `maxSurge` allows.
    pub(super) fn apply_replica_sets(&mut self, events: &[WatchEvent]) -> Result<()> {
        events.iter().for_each(|event| self.apply_replica_set(event));
        let total: usize = self.sizes.values().sum();
        ensure!(total <= REPLICAS + SURGE, "more pods than maxSurge allows: {:?}", self.sizes);
        Ok(())
    }

    fn apply_replica_set(&mut self, event: &WatchEvent) {
        let (set, size) = match event {
            WatchEvent::Bookmark { .. } => return,
            WatchEvent::Deleted(set) => (set, 0),
            WatchEvent::Added(set) | WatchEvent::Modified(set) => {
                (set, set.value()["spec"]["replicas"].as_u64().unwrap_or(0) as usize)
            }
        };
        let Some(owner) = set.meta().controller() else { return };
        self.deployed.entry(owner.name.to_string()).or_insert_with(Instant::now);
        if &*owner.name == ROLLED {
            self.sizes.insert(set.meta().name.to_string(), size);
        }
    }
}

/// Applies events of nodes, which must stay Ready.
pub(super) fn check_nodes(events: &[WatchEvent]) -> Result<()> {
    events.iter().try_for_each(check_node)
}

fn check_node(event: &WatchEvent) -> Result<()> {
    let (WatchEvent::Added(node) | WatchEvent::Modified(node)) = event else { return Ok(()) };
    let value: Value = node.value();
    ensure!(
        condition(&value, "Ready") == Some("True"),
        "the node is not Ready: {}",
        value["status"]["conditions"]
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use skep_object::Object;
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    fn replica_set(name: &str, replicas: usize) -> WatchEvent {
        let owner = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "name": ROLLED, "uid": "1", "controller": true,
        });
        let set = json!({
            "apiVersion": "apps/v1", "kind": "ReplicaSet", "spec": {"replicas": replicas},
            "metadata": {
                "name": name, "namespace": "default", "uid": name, "resourceVersion": "1", "ownerReferences": [owner],
            },
        });
        WatchEvent::Modified(Arc::new(Object::from_wire(set).unwrap()))
    }

    #[test]
    fn a_list_is_compared_with_max_surge_as_a_whole() {
        let mut history = History::default();
        history.apply_replica_sets(&[replica_set("new", 1), replica_set("old", 2)]).unwrap();
        history.apply_replica_sets(&[replica_set("new", 2), replica_set("old", 0)]).unwrap();
        assert!(history.apply_replica_sets(&[replica_set("old", 2)]).is_err());
    }
}
