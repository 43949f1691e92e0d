//! The pod garbage collector: deletes pods of nodes that no longer exist or are out of service, pods that were deleted before they
//! were bound, and finished pods beyond a limit.

use super::pods::{PodIndex, node_of};
use crate::reconcile::ignore_races;
use crate::runtime::{Key, Queue, work};
use crate::{Context, objects};
use serde_json::json;
use skep_client::{Client, ClientExt, DeleteOptions, Informer, Patch, WriteOptions};
use skep_object::well_known::OUT_OF_SERVICE;
use skep_object::{Object, Status};
use skep_views::collections::{NODES, PODS};
use skep_views::{Node, Pod, View};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Interval between runs (`gcCheckPeriod`).
const PERIOD: Duration = Duration::from_secs(20);
/// A node must be missing for this long before its pods are deleted (`quarantineTime`).
const QUARANTINE: Duration = Duration::from_secs(40);

struct Controller {
    client: Arc<dyn Client>,
    pods: Informer,
    nodes: Informer,
    by_node: Arc<PodIndex>,
    /// Maximum number of finished pods, or 0 for no limit. Evicted ones are deleted first, then the oldest.
    max_finished: usize,
    missing: Mutex<HashMap<Box<str>, Instant>>,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let by_node = &context.nodes.by_node;
    let controller = Arc::new(Controller {
        client: context.client("pod-garbage-collector"),
        pods: context.informers.pods.clone(),
        nodes: context.informers.nodes.clone(),
        by_node: by_node.clone(),
        max_finished: context.config.max_finished_pods,
        missing: Mutex::default(),
    });
    let queue = Queue::default();
    queue.add(Key::new("", "all"));
    work("podgc", &queue, 1, move |_| {
        let controller = controller.clone();
        async move {
            controller.collect().await;
            Ok(Some(PERIOD))
        }
    });
}

/// Whether a node is not ready and has the out-of-service taint, so that its pods cannot be running (KEP-2268).
fn out_of_service(node: &Object) -> bool {
    let node = Node::of(node);
    !node.is_ready() && node.has_taint(OUT_OF_SERVICE)
}

/// The status written before a pod is deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FinalStatus {
    /// Unchanged: the pod has finished.
    Unchanged,
    /// Failed.
    Failed,
    /// Failed, with the condition `DisruptionTarget`, since the node no longer exists.
    NodeGone,
}

impl Controller {
    /// Deletes all pods that are due. A failed deletion is retried in the next run and does not delay others.
    async fn collect(&self) {
        let max_finished = if self.max_finished == 0 { usize::MAX } else { self.max_finished };
        for key in self.by_node.finished_beyond(max_finished) {
            self.delete_pod(&key, FinalStatus::Unchanged).await;
        }
        let mut out_of_service_nodes: HashMap<Box<str>, bool> = HashMap::new();
        for pod in self.pods.filter(|pod| pod.meta().deleting()) {
            let node = node_of(&pod);
            let mut is_out_of_service = |node: Box<str>| {
                *out_of_service_nodes.entry(node).or_insert_with_key(|node| self.is_out_of_service(node))
            };
            if node.is_empty() || is_out_of_service(node) {
                self.delete_pod(&Key::of(&pod), FinalStatus::Failed).await;
            }
            tokio::task::yield_now().await;
        }
        let nodes = self.by_node.nodes();
        self.forget_nodes_without_pods(&nodes).await;
        for node in nodes {
            match self.node_is_gone(&node).await {
                Ok(false) => {}
                Ok(true) => {
                    for key in self.by_node.on(&node) {
                        self.delete_pod(&key, FinalStatus::NodeGone).await;
                    }
                }
                Err(status) => tracing::debug!(%node, %status, "cannot check whether a node exists"),
            }
        }
    }

    fn is_out_of_service(&self, node: &str) -> bool {
        self.nodes.get("", node).is_some_and(|node| out_of_service(&node))
    }

    /// Forgets missing nodes without pods, so that a later node with the same name gets the full quarantine time.
    async fn forget_nodes_without_pods(&self, nodes: &[Box<str>]) {
        let nodes: HashSet<&str> = nodes.iter().map(|node| &**node).collect();
        self.missing.lock().await.retain(|node, _| nodes.contains(&**node));
    }

    /// Whether a node has been missing for the quarantine time and does not exist.
    async fn node_is_gone(&self, node: &str) -> Result<bool, Status> {
        let mut missing = self.missing.lock().await;
        if self.nodes.get("", node).is_some() {
            missing.remove(node);
            return Ok(false);
        }
        if missing.entry(node.into()).or_insert_with(Instant::now).elapsed() < QUARANTINE {
            return Ok(false);
        }
        Ok(self.client.find(&NODES.object(node)).await?.is_none())
    }

    /// Deletes a pod; an error is logged.
    async fn delete_pod(&self, key: &Key, end: FinalStatus) {
        let Some(pod) = self.pods.get(&key.namespace, &key.name) else { return };
        if let Err(status) = self.remove(&pod, end).await {
            tracing::warn!(pod = pod.meta().key(), %status, "cannot delete an orphaned or finished pod");
        }
    }

    async fn remove(&self, pod: &Object, end: FinalStatus) -> Result<(), Status> {
        let meta = pod.meta();
        let target = PODS.item(&meta.namespace, &meta.name);
        if end != FinalStatus::Unchanged && !Pod::of(pod).is_finished() {
            let mut status = json!({"phase": "Failed"});
            if meta.generation > 0 {
                status["observedGeneration"] = meta.generation.into();
            }
            if end == FinalStatus::NodeGone {
                let cause = ("DeletionByPodGC", "PodGC: node no longer exists");
                let condition = objects::disruption_target(meta, Some(cause), jiff::Timestamp::now());
                status["conditions"] = json!([condition]);
            }
            let patch = Patch::Strategic(json!({"metadata": {"uid": meta.uid}, "status": status}));
            match self.client.patch(&target.sub("status"), &patch, &WriteOptions::default()).await {
                // Deleted, or replaced by another pod with the same name.
                Err(status) if status.is_not_found() || status.is_conflict() => return Ok(()),
                result => drop(result?),
            }
        }
        let options = DeleteOptions {
            grace_period_seconds: Some(0),
            uid: Some(meta.uid.to_string()),
            ..DeleteOptions::default()
        };
        ignore_races(self.client.delete(&target, &options).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Api, object_of};

    #[test]
    fn a_node_is_out_of_service_only_with_the_taint_and_not_ready() {
        let node = |ready: &str, key: &str| {
            object_of(&json!({"spec": {"taints": [{"key": key, "effect": "NoExecute"}]},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}}))
        };
        assert!(out_of_service(&node("Unknown", OUT_OF_SERVICE)));
        assert!(!out_of_service(&node("True", OUT_OF_SERVICE)));
        assert!(!out_of_service(&node("Unknown", "other")));
    }

    async fn controller(api: &Arc<Api>) -> Controller {
        let (pods, nodes) = (api.informer("pods").await, api.informer("nodes").await);
        Controller {
            client: api.clone(),
            by_node: PodIndex::follow(&pods),
            max_finished: 0,
            pods,
            nodes,
            missing: Mutex::default(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_returned_and_left_again_gets_a_new_quarantine() {
        let api = Api::start();
        let put = |name: &str| {
            let pod = json!({"metadata": {"name": name, "namespace": "d"}, "spec": {"nodeName": "n"}});
            api.put("pods", pod);
        };
        put("a");
        let controller = controller(&api).await;
        let collect = async || {
            while controller.pods.reached() < api.last("pods") {
                tokio::task::yield_now().await;
            }
            controller.collect().await;
        };
        collect().await;
        tokio::time::advance(QUARANTINE).await;
        collect().await;
        assert_eq!(api.names("pods"), [""; 0]);
        collect().await;
        // The node returned, got a pod, and left again between two runs.
        put("b");
        collect().await;
        assert_eq!(api.names("pods"), ["b"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_cannot_be_deleted_does_not_delay_others() {
        let api = Api::start();
        for (name, node) in [("a", "gone"), ("b", "gone"), ("c", "here")] {
            let pod = json!({"metadata": {"name": name, "namespace": "d"}, "spec": {"nodeName": node}});
            api.put("pods", pod);
        }
        api.put("nodes", json!({"metadata": {"name": "here"}}));
        api.refuse("patch", "pods", "a");
        let controller = controller(&api).await;
        controller.collect().await;
        assert_eq!(api.names("pods"), ["a", "b", "c"], "within the quarantine time");
        tokio::time::advance(QUARANTINE).await;
        controller.collect().await;
        assert_eq!(api.names("pods"), ["a", "c"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_deleted_before_it_was_bound_fails_first() {
        let api = Api::start();
        let metadata = json!({"name": "a", "namespace": "d", "deletionTimestamp": "2026-01-01T00:00:00Z"});
        api.put("pods", json!({"metadata": metadata, "spec": {}, "status": {"phase": "Pending"}}));
        // Like a finalizer, this leaves the pod to those who wait for its end.
        api.refuse("delete", "pods", "a");
        controller(&api).await.collect().await;
        let pod = api.get(&PODS.item("d", "a")).await.unwrap();
        assert_eq!(pod.value()["status"]["phase"], "Failed");
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_status_of_an_orphaned_pod_has_its_generation() {
        let api = Api::start();
        let metadata = json!({"name": "a", "namespace": "d", "generation": 3});
        api.put("pods", json!({"metadata": metadata, "spec": {"nodeName": "gone"}}));
        api.refuse("delete", "pods", "a");
        controller(&api).await.delete_pod(&Key::new("d", "a"), FinalStatus::NodeGone).await;
        let pod = api.get(&PODS.item("d", "a")).await.unwrap().value();
        assert_eq!(pod["status"]["observedGeneration"], 3);
        assert_eq!(pod["status"]["conditions"][0]["observedGeneration"], 3);
    }

    #[tokio::test(start_paused = true)]
    async fn finished_pods_beyond_the_threshold_are_deleted_unless_it_is_zero() {
        let api = Api::start();
        for (name, day) in [("a", 2), ("b", 1), ("c", 3)] {
            let created = format!("2026-01-0{day}T00:00:00Z");
            let metadata = json!({"name": name, "namespace": "d", "creationTimestamp": created});
            api.put("pods", json!({"metadata": metadata, "spec": {}, "status": {"phase": "Succeeded"}}));
        }
        let mut controller = controller(&api).await;
        controller.collect().await;
        assert_eq!(api.names("pods"), ["a", "b", "c"]);
        controller.max_finished = 2;
        controller.collect().await;
        assert_eq!(api.names("pods"), ["a", "c"]);
    }
}
