//! Allocates pod CIDRs to nodes.

use super::ranges::{Allocator, Ranges};
use crate::Context;
use crate::runtime::{Key, Outcome, Queue, enqueue, work};
use parking_lot::Mutex;
use serde_json::json;
use skep_client::{Change, Client, Informer, Patch, Recorder, WriteOptions};
use skep_object::Object;
use skep_views::collections::NODES;
use skep_views::{Node, View};
use std::sync::Arc;
use std::time::Duration;

/// Nodes that are updated concurrently.
const WORKERS: usize = 8;
/// Delay before a node is retried for which no range was free.
const RETRY_DELAY: Duration = Duration::from_secs(60);

struct Controller {
    client: Arc<dyn Client>,
    nodes: Informer,
    events: Recorder,
    allocator: Mutex<Allocator>,
}

/// Starts the controller; logs an error and does nothing if the cluster CIDR is invalid.
pub(crate) fn start(context: &Context) {
    let config = &context.config;
    let ranges = match Ranges::parse_all(&config.cluster_cidr, config.node_cidr_masks) {
        Ok(ranges) => ranges,
        Err(error) => return tracing::error!(error, "nodes get no pod CIDRs"),
    };
    let client = context.client("node-controller");
    let controller = Arc::new(Controller {
        events: Recorder::start(client.clone(), "cidrAllocator", ""),
        client,
        nodes: context.informers.nodes.clone(),
        allocator: Mutex::new(Allocator::new(ranges)),
    });
    let queue = Queue::default();
    let recorder = controller.clone();
    // When this returns, the ranges of all existing nodes are recorded, so that none is allocated twice.
    enqueue(&controller.nodes, &queue, move |change| recorder.record(change));
    work("node-ipam", &queue, WORKERS, move |key| {
        let controller = controller.clone();
        async move { controller.reconcile(&key).await }
    });
}

/// The pod CIDRs of a node.
fn ranges_of(node: &Object) -> Vec<String> {
    let spec = &Node::of(node).spec;
    if spec.pod_cidrs.is_empty() && !spec.pod_cidr.is_empty() {
        return vec![spec.pod_cidr.to_string()];
    }
    spec.pod_cidrs.iter().map(ToString::to_string).collect()
}

impl Controller {
    /// Records a change, and returns the node if it needs pod CIDRs.
    fn record(&self, change: &Change) -> Vec<Key> {
        match (&change.old, &change.new) {
            (_, Some(node)) if !self.has_ranges(node) && !node.meta().deleting() => vec![Key::of(node)],
            (Some(old), None) => {
                self.allocator.lock().forget(&old.meta().name);
                Vec::new()
            }
            _ => Vec::new(),
        }
    }

    /// Whether a node has pod CIDRs. They are immutable, so they are recorded only once.
    fn has_ranges(&self, node: &Object) -> bool {
        let (name, uid) = (&node.meta().name, &node.meta().uid);
        if self.allocator.lock().has(name, uid) {
            return true;
        }
        let ranges = ranges_of(node);
        if ranges.is_empty() {
            return false;
        }
        let text = ranges.join(", ");
        if self.allocator.lock().record(name, uid, ranges) {
            tracing::error!(
                node = %name,
                ranges = text,
                "pod CIDR conflict: another node has the same range; delete one of the two Node objects to allocate a new one"
            );
        }
        true
    }

    async fn reconcile(&self, key: &Key) -> Outcome {
        let Some(node) = self.nodes.get("", &key.name) else {
            self.allocator.lock().forget(&key.name);
            return Ok(None);
        };
        if self.has_ranges(&node) || node.meta().deleting() {
            return Ok(None);
        }
        let uid = &node.meta().uid;
        let allocated = self.allocator.lock().allocate(&key.name, uid);
        let Some(ranges) = allocated else {
            let about = crate::objects::reference("v1", "Node", &node);
            let message = format!(
                "Node {} status is now: CIDRNotAvailable. --cluster-cidr is exhausted: delete the Nodes of removed machines",
                key.name
            );
            self.events.normal(&about, "CIDRNotAvailable", message);
            return Ok(Some(RETRY_DELAY));
        };
        let patch = json!({
            "metadata": {"uid": uid, "resourceVersion": node.revision().to_string()},
            "spec": {"podCIDR": ranges.first(), "podCIDRs": ranges},
        });
        let target = NODES.object(&*key.name);
        self.client.patch(&target, &Patch::Merge(patch), &WriteOptions::default()).await?;
        self.allocator.lock().written(&key.name, uid);
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::object_of;

    #[test]
    fn pod_cidrs_are_read_from_both_fields() {
        let ranges_of = |node: &serde_json::Value| ranges_of(&object_of(node));
        let node = json!({"spec": {"podCIDR": "10.1.0.0/24", "podCIDRs": ["10.1.0.0/24", "fd00::/64"]}});
        assert_eq!(ranges_of(&node), ["10.1.0.0/24", "fd00::/64"]);
        assert_eq!(ranges_of(&json!({"spec": {"podCIDR": "10.1.0.0/24"}})), ["10.1.0.0/24"]);
        assert_eq!(ranges_of(&json!({"spec": {}})), [""; 0]);
    }
}
