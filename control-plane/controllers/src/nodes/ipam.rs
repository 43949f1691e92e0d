//! Allocates pod CIDRs to nodes, and warns before they are exhausted.

use super::ranges::{Allocator, Ranges, short_family};
use crate::Context;
use crate::reconcile::work_with;
use crate::runtime::{Key, Outcome, Queue, enqueue};
use parking_lot::Mutex;
use serde_json::json;
use skep_client::pod_cidrs::{self, CONFIG_MAP, NAMESPACE};
use skep_client::{Change, Client, Informer, Patch, Recorder, WriteOptions};
use skep_metrics::{Exposition, Kind};
use skep_object::Object;
use skep_views::collections::{CONFIG_MAPS, NODES};
use skep_views::{Node, View};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Nodes that are updated concurrently.
const WORKERS: usize = 8;
/// Delay before a node is retried for which no range was free.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The end of all messages about exhausted pod CIDRs.
const REMEDY: &str = "append a CIDR to the key added-cluster-cidrs with `kubectl -n kube-system edit configmap skep-config`, \
                      or delete the Nodes of removed machines";

/// The controller of this term, if this server leads. Only the workers own the outer `Arc`: event handlers may outlive the term.
static RUNNING: Mutex<Weak<Arc<Controller>>> = Mutex::new(Weak::new());

struct Controller {
    client: Arc<dyn Client>,
    nodes: Informer,
    config_maps: Informer,
    events: Recorder,
    masks: (u8, u8),
    allocator: Mutex<Allocator>,
}

/// The key of the ConfigMap with the added CIDRs and the warning. All other keys are nodes.
fn settings_key() -> Key {
    Key::new(NAMESPACE, CONFIG_MAP)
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
        config_maps: context.informers.of(&CONFIG_MAPS),
        masks: config.node_cidr_masks,
        allocator: Mutex::new(Allocator::new(ranges)),
    });
    let queue = Queue::default();
    let recorder = controller.clone();
    // When this returns, the ranges of all existing nodes are recorded, so that none is allocated twice.
    enqueue(&controller.nodes, &queue, move |change| recorder.record(change));
    let recorder = controller.clone();
    enqueue(&controller.config_maps, &queue, move |change| recorder.record_added(change));
    let controller = Arc::new(controller);
    *RUNNING.lock() = Arc::downgrade(&controller);
    work_with("node-ipam", &queue, WORKERS, &controller, |it, key| async move {
        it.config_maps.synced().await;
        if key == settings_key() { it.warn().await } else { it.reconcile(&key).await }
    });
}

/// Appends the usage of the cluster's pod CIDRs, if this server allocates them.
pub fn expose_pod_cidrs(out: &mut Exposition) {
    let running = RUNNING.lock().upgrade();
    let help = "Subnets for nodes in each pod CIDR of the cluster.";
    let mut family = out.family("skep_pod_cidr_subnets", Kind::Gauge, help);
    for usage in running.map(|controller| controller.allocator.lock().usage()).unwrap_or_default() {
        let cidr = usage.cluster.to_string();
        family.sample(&[("cidr", &cidr), ("state", "used")], usage.used);
        family.sample(&[("cidr", &cidr), ("state", "free")], usage.free);
    }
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
    /// Records a change. Returns the node if it needs pod CIDRs, and the ConfigMap if the usage may have changed.
    fn record(&self, change: &Change) -> Vec<Key> {
        match (&change.old, &change.new) {
            (_, Some(node)) if self.needs_ranges(node) => vec![Key::of(node)],
            (Some(old), Some(new)) if Node::of(old).spec.pod_cidr == Node::of(new).spec.pod_cidr => {
                Vec::new()
            }
            (Some(old), None) => {
                self.allocator.lock().forget(&old.meta().name);
                vec![settings_key()]
            }
            _ => vec![settings_key()],
        }
    }

    /// Records the added CIDRs. Returns the ConfigMap, and the nodes that wait for pod CIDRs.
    fn record_added(&self, change: &Change) -> Vec<Key> {
        let is_settings =
            |map: &Arc<Object>| *map.meta().name == *CONFIG_MAP && *map.meta().namespace == *NAMESPACE;
        if !change.latest().is_some_and(is_settings) {
            return Vec::new();
        }
        let map = change.new.as_ref().map(|map| map.value()).unwrap_or_default();
        let added = pod_cidrs::items(pod_cidrs::added(&map)).take(pod_cidrs::MAX_ADDED);
        self.allocator.lock().set_added(added.filter_map(|cidr| Ranges::parse(cidr, self.masks)).collect());
        let waiting = self.nodes.list().into_iter().filter(|node| ranges_of(node).is_empty());
        waiting.map(|node| Key::of(&node)).chain([settings_key()]).collect()
    }

    /// Keeps the warning in the ConfigMap up to date. It has no counts, since every change is sent to all nodes.
    async fn warn(&self) -> Outcome {
        let Some(map) = self.config_maps.get(NAMESPACE, CONFIG_MAP) else { return Ok(None) };
        let family = short_family(&self.allocator.lock().usage());
        let warning = family
            .map(|family| format!("nodes use more than 90% of the cluster's {family} pod CIDRs: before more nodes join, {REMEDY}"));
        if pod_cidrs::shortage(&map.value()) == warning.as_deref() {
            return Ok(None);
        }
        let metadata = json!({"resourceVersion": map.revision().to_string(), "annotations": {pod_cidrs::SHORTAGE: warning}});
        let patch = Patch::Merge(json!({"metadata": metadata}));
        self.client.patch(&CONFIG_MAPS.item(NAMESPACE, CONFIG_MAP), &patch, &WriteOptions::default()).await?;
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
            self.events.warning(&crate::objects::reference("v1", "ConfigMap", &map), "PodCIDRsLow", warning);
        }
        Ok(None)
    }

    fn needs_ranges(&self, node: &Object) -> bool {
        !self.has_ranges(node) && !node.meta().deleting()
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
        if !self.needs_ranges(&node) {
            return Ok(None);
        }
        let uid = &node.meta().uid;
        let allocated = self.allocator.lock().allocate(&key.name, uid);
        let Some(ranges) = allocated else {
            let about = crate::objects::reference("v1", "Node", &node);
            let message = format!(
                "Node {} status is now: CIDRNotAvailable. --cluster-cidr is exhausted: {REMEDY}",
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
