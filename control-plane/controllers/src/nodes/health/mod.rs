//! Node health, from node leases and statuses: the node lifecycle controller.

use super::pods::PodIndex;
use super::taints::{is_not_ready_taint, taints};
use super::uptime::Uptime;
use super::zones::{Check, Evictions, Health};
use crate::Context;
use crate::objects::{self, reference};
use crate::reconcile::work_with;
use crate::runtime::{Key, Outcome, Queue, enqueue_objects, work};
use futures::StreamExt;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_client::{Change, Client, Informer, Patch, Recorder, WriteOptions};
use skep_object::json::list;
use skep_object::{Meta, Object, Status, well_known};
use skep_views::collections::{LEASES, NODES, PODS};
use skep_views::{ConditionStatus, Lease, Node, NodeObject, Text, View};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between checks of all nodes (`--node-monitor-period`).
const PERIOD: Duration = Duration::from_secs(5);
/// A node without a heartbeat for this long is considered unreachable (`--node-monitor-grace-period`).
pub(super) const GRACE: Duration = Duration::from_secs(50);
/// Number of nodes checked before other tasks may run.
const YIELD_EVERY: usize = 100;
/// Concurrent updates of a node's pods.
const CONCURRENT_WRITES: usize = 16;

/// The namespace of the nodes' leases.
const NODE_LEASES: &str = "kube-node-lease";

/// Conditions that are set to `Unknown` for an unreachable node.
const REPORTED: &[&str] = &["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];
/// Nodes with this label are not counted in the health of their zone.
const EXCLUDED: &str = "node.kubernetes.io/exclude-disruption";
/// Zone and region labels, the current ones first.
const ZONE: [&str; 2] = [well_known::ZONE, well_known::BETA_ZONE];
const REGION: [&str; 2] = [well_known::REGION, well_known::BETA_REGION];

/// The last heartbeat and state of a node.
#[derive(Clone, Default)]
struct Report {
    /// Resource versions of the Node and the Lease that were read last.
    read: (u64, u64),
    /// Last heartbeat time of the Node's conditions and renew time of its Lease.
    heartbeats: (Option<Text>, Option<Text>),
    /// Status of the condition `Ready`; `Other` if it was never reported.
    ready: ConditionStatus,
    /// Whether all reported conditions are `Unknown` already.
    unknown: bool,
    tainted: bool,
}

impl Report {
    /// Reads the Node and Lease if they have changed. A Lease that is older than the last one is ignored.
    fn update(&mut self, node: &Object, lease: Option<&Object>) {
        let read = (node.revision(), lease.map_or(0, Object::revision).max(self.read.1));
        if self.read.0 != read.0 {
            let node = Node::of(node);
            self.ready = node.condition("Ready").unwrap_or_default();
            self.unknown = REPORTED.iter().all(|kind| node.condition(kind) == Some(ConditionStatus::Unknown));
            self.heartbeats.0 =
                node.status.conditions.iter().filter_map(|c| c.last_heartbeat_time.clone()).max();
            self.tainted = node.spec.taints.iter().any(|t| is_not_ready_taint(&t.key, &t.effect));
        }
        if self.read.1 != read.1 {
            self.heartbeats.1 = lease.and_then(|lease| Lease::decode(lease).renew_time);
        }
        self.read = read;
    }
}

struct State {
    /// Reports with the time of the last heartbeat by the local clock, since the node's clock may differ.
    reports: HashMap<Box<str>, (Report, Instant)>,
    /// Start of the current grace period of all nodes.
    grace_start: Instant,
    evictions: Evictions,
    /// Unreachable nodes whose pods have not been marked as not ready yet.
    unmarked: BTreeSet<Box<str>>,
}

struct Controller {
    client: Arc<dyn Client>,
    nodes: Informer,
    leases: Informer,
    pods: Informer,
    by_node: Arc<PodIndex>,
    uptime: Arc<Uptime>,
    events: Recorder,
    started: Instant,
    /// Nodes whose pods are to be marked as not ready. It has workers of its own: after the loss of many nodes, their taints must not wait
    /// for thousands of pods, since the scheduler would bind further pods to them meanwhile.
    marking: Queue,
    state: Mutex<State>,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let (by_node, uptime) = (&context.nodes.by_node, &context.nodes.uptime);
    let client = context.client("node-controller");
    let started = Instant::now();
    let controller = Arc::new(Controller {
        events: Recorder::start(client.clone(), "node-controller", ""),
        nodes: context.informers.nodes.clone(),
        pods: context.informers.pods.clone(),
        leases: context.informers.of(&LEASES.within(NODE_LEASES)),
        client,
        by_node: by_node.clone(),
        uptime: uptime.clone(),
        started,
        marking: Queue::default(),
        state: Mutex::new(State {
            reports: HashMap::new(),
            grace_start: started,
            evictions: Evictions::default(),
            unmarked: BTreeSet::new(),
        }),
    });
    let events = controller.events.clone();
    controller.nodes.add_event_handler(move |change| record_removal(&events, change));
    let queue = Queue::default();
    enqueue_objects(&controller.nodes, &queue);
    work_with("node-lifecycle", &queue, 8, &controller, |it, key| async move { it.reconcile(&key).await });
    work_with("node-lifecycle-pods", &controller.marking, 2, &controller, |it, key| async move {
        it.mark_pods(&key.name).await
    });
    let timer = Queue::default();
    timer.add(Key::new("", "all"));
    work("node-monitor", &timer, 1, move |_| {
        let (controller, queue) = (controller.clone(), queue.clone());
        async move {
            controller.check_all(&queue).await;
            Ok(Some(PERIOD))
        }
    });
}

/// Records an event about a node that was deleted.
fn record_removal(events: &Recorder, change: &Change) {
    if let (Some(node), None) = (&change.old, &change.new) {
        let name = &node.meta().name;
        let message = format!("Node {name} event: Removing Node {name} from Controller");
        events.normal(&reference("v1", "Node", node), "RemovingNode", message);
    }
}

fn zone(meta: &Meta) -> Box<str> {
    let label =
        |keys: [&str; 2]| keys.iter().find_map(|key| meta.labels.get(*key)).map_or("", |value| &**value);
    match (label(REGION), label(ZONE)) {
        ("", "") => Box::default(),
        (region, zone) => format!("{region}:{zone}").into(),
    }
}

/// The conditions of an unreachable node; `None` if they are set already.
fn unknown(conditions: &[Value], now: &Value) -> Option<Vec<Value>> {
    let mut out = conditions.to_vec();
    for kind in REPORTED {
        let (reason, message, beat) = match conditions.iter().find(|c| c["type"] == *kind) {
            Some(c) if c["status"] == "Unknown" => continue,
            Some(c) => {
                ("NodeStatusUnknown", "Kubelet stopped posting node status.", c["lastHeartbeatTime"].clone())
            }
            None => ("NodeStatusNeverUpdated", "Kubelet never posted node status.", now.clone()),
        };
        out.retain(|c| c["type"] != *kind);
        out.push(json!({
            "type": kind, "status": "Unknown", "reason": reason, "message": message,
            "lastHeartbeatTime": beat, "lastTransitionTime": now,
        }));
    }
    (out != conditions).then_some(out)
}

impl Controller {
    /// The current report of a node, and the time since its last heartbeat.
    fn report(&self, node: &Object) -> (Report, Duration) {
        self.report_with(node, self.leases.get(NODE_LEASES, &node.meta().name))
    }

    fn report_with(&self, node: &Object, lease: Option<Arc<Object>>) -> (Report, Duration) {
        let name = &node.meta().name;
        let since = self.uptime.since().instant;
        let now = Instant::now();
        let mut state = self.state.lock();
        let new = !state.reports.contains_key(name);
        let (report, at) = state.reports.entry(name.clone()).or_insert_with(|| (Report::default(), now));
        let before = report.heartbeats.clone();
        report.update(node, lease.as_deref());
        if report.heartbeats != before {
            *at = now;
        }
        let (report, at) = (report.clone(), *at);
        if new {
            if report.ready == ConditionStatus::Unknown {
                state.unmarked.insert(name.clone());
            }
            let message = format!("Node {name} event: Registered Node {name} in Controller");
            self.events.normal(&reference("v1", "Node", node), "RegisteredNode", message);
        }
        (report, now.duration_since(at.max(since).max(state.grace_start)))
    }

    /// Checks all nodes and queues those that became unreachable or whose pods are to be evicted.
    async fn check_all(&self, queue: &Queue) {
        let mut nodes = BTreeMap::new();
        let mut due: Vec<Box<str>> = Vec::new();
        for (number, node) in self.nodes.list().iter().enumerate() {
            if number % YIELD_EVERY == YIELD_EVERY - 1 {
                tokio::task::yield_now().await;
            }
            let (report, silent) = self.report(node);
            let (meta, silent) = (node.meta(), silent > GRACE);
            if silent && !report.unknown {
                due.push(meta.name.clone());
            }
            let health = Health {
                zone: zone(meta),
                ready: report.ready == ConditionStatus::True && !silent,
                overdue: report.ready == ConditionStatus::False || silent,
                tainted: report.tainted,
                counts: !meta.labels.contains_key(EXCLUDED),
            };
            nodes.insert(meta.name.clone(), health);
        }
        let mut state = self.state.lock();
        state.reports.retain(|name, _| nodes.contains_key(name));
        state.unmarked.retain(|name| nodes.contains_key(name));
        match state.evictions.check(&nodes, self.started.elapsed()) {
            Check::Evict(chosen) => due.extend(chosen),
            Check::Stop => {
                tracing::warn!(
                    nodes = nodes.len(),
                    "no node is ready: evictions are stopped; check the network between the nodes and this server, the node \
                     agents, and the admission webhooks"
                );
                due.extend(nodes.into_iter().filter(|(_, node)| node.tainted).map(|(name, _)| name));
            }
            Check::Resume => {
                tracing::info!("a node is ready again: evictions resume after a new grace period");
                state.grace_start = Instant::now();
            }
        }
        drop(state);
        due.iter().for_each(|name| queue.add(Key::new("", name)));
    }

    async fn reconcile(&self, key: &Key) -> Outcome {
        let Some(node) = self.nodes.get("", &key.name) else {
            self.state.lock().reports.remove(&*key.name);
            return Ok(None);
        };
        let (report, mut silent) = self.report(&node);
        // The informer may lag behind. After an error it decides, so that a lost node is noticed in any case.
        if silent > GRACE
            && !report.unknown
            && let Ok(lease) = self.client.get(&LEASES.item(NODE_LEASES, &key.name)).await
        {
            silent = self.report_with(&node, Some(lease)).1;
        }
        let mut node = NodeObject::new(node);
        let about = reference("v1", "Node", &node.object);
        let target = NODES.object(&*key.name);
        let options = WriteOptions::default();
        let now = Timestamp::now();
        if silent > GRACE
            && let mut tree = node.object.value()
            && let Some(conditions) = unknown(list(&tree, "/status/conditions"), &objects::time(now))
        {
            // Recorded first, so that the pods are marked by the next attempt if a later write fails.
            self.state.lock().unmarked.insert(node.meta().name.clone());
            tree["status"]["conditions"] = conditions.into();
            node = NodeObject::new(self.client.update(&target.sub("status"), tree, &options).await?);
            let message = format!("Node {} status is now: NodeNotReady", key.name);
            self.events.normal(&about, "NodeNotReady", message);
        }
        let eviction = self.state.lock().evictions.of(&key.name);
        if let Some(taints) = taints(&node, eviction, now) {
            let patch = json!({
                "metadata": {"resourceVersion": node.object.revision().to_string()}, "spec": {"taints": taints},
            });
            self.client.patch(&target, &Patch::Merge(patch), &options).await?;
        }
        let reporting =
            node.status.conditions.iter().any(|c| c.kind == "Ready" && c.status != ConditionStatus::Unknown);
        let unmarked = &mut self.state.lock().unmarked;
        if reporting {
            unmarked.remove(&*key.name);
        } else if unmarked.contains(&*key.name) {
            self.marking.add(key.clone());
        }
        Ok(None)
    }

    /// Sets pods of an unreachable node to not ready, which removes them from the endpoints of Services.
    async fn mark_pods(&self, name: &str) -> Outcome {
        if !self.state.lock().unmarked.contains(name) {
            return Ok(None);
        }
        let writes = self.by_node.on(name).into_iter().map(|pod| self.mark_pod(pod));
        let results: Vec<_> =
            futures::stream::iter(writes).buffer_unordered(CONCURRENT_WRITES).collect().await;
        results.into_iter().collect::<Result<(), Status>>()?;
        self.state.lock().unmarked.remove(name);
        Ok(None)
    }

    async fn mark_pod(&self, key: Key) -> Result<(), Status> {
        let Some(pod) = self.pods.get(&key.namespace, &key.name) else { return Ok(()) };
        let mut tree = pod.value();
        let conditions = tree.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
        let ready = conditions.into_iter().flatten().find(|c| c["type"] == "Ready" && c["status"] == "True");
        let Some(ready) = ready.filter(|_| !pod.meta().deleting()) else { return Ok(()) };
        ready["status"] = "False".into();
        ready["lastTransitionTime"] = objects::time(Timestamp::now());
        let target = PODS.item(&key.namespace, &key.name).sub("status");
        match self.client.update(&target, tree, &WriteOptions::default()).await {
            Err(status) if status.is_not_found() => Ok(()),
            Err(status) => Err(status),
            Ok(_) => {
                self.events.warning(&reference("v1", "Pod", &pod), "NodeNotReady", "Node is not ready");
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests;
