//! Taint-based eviction: deletes pods from nodes with `NoExecute` taints that they do not tolerate (any longer).

use super::health::GRACE;
use super::pods::{PodIndex, node_of};
use super::taints::is_not_ready_taint;
use super::uptime::Uptime;
use crate::Context;
use crate::objects::{disruption_target, reference};
use crate::reconcile::{ignore_missing, work_with};
use crate::runtime::{Key, Outcome, Queue, enqueue};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::json;
use skep_client::{Change, Client, DeleteOptions, Informer, Patch, Recorder, WriteOptions};
use skep_object::taint::{Taint, Toleration};
use skep_object::well_known::NOT_READY;
use skep_object::{Meta, Status};
use skep_views::collections::PODS;
use skep_views::{ConditionStatus, Node, Pod, PodTolerations, View};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// When a pod was bound to its node, or else created.
fn bound_at(pod: &Pod) -> Option<Timestamp> {
    let scheduled = pod.condition("PodScheduled", ConditionStatus::True);
    scheduled.and_then(|c| c.last_transition_time).or(pod.metadata.creation_timestamp)
}

/// Reference times for the age of taints.
#[derive(Clone, Copy, Debug)]
struct Times {
    now: Timestamp,
    /// When the pod was bound to its node. It tolerates older taints from then on.
    bound: Option<Timestamp>,
    /// When the pod was first seen on a node with `NoExecute` taints, for taints without `timeAdded`.
    first: Timestamp,
    /// Since when this process has run without an interruption.
    started: Timestamp,
    /// The earliest time at which this process could have found a node unreachable. An older taint of the node lifecycle controller
    /// counts from here, since the node may have reported while the server was down.
    earliest_detection: Timestamp,
}

/// The time until a pod is evicted; `None` if it tolerates all taints without limit.
fn eviction_delay(taints: &[Taint], tolerations: &[Toleration], times: Times) -> Option<Duration> {
    // A time in the future is caused by a changed clock.
    let known = |time: Option<Timestamp>| time.filter(|time| *time <= times.now).unwrap_or(times.first);
    let mut soonest: Option<Duration> = None;
    for taint in taints.iter().filter(|t| t.effect == "NoExecute") {
        let added = known(taint.time_added).max(known(times.bound));
        // A node reports itself that it is not ready, so such a taint of this process needs no time for detection.
        let is_current =
            |time: Timestamp| (times.started.as_second()..=times.now.as_second()).contains(&time.as_second());
        let is_reported = taint.key == NOT_READY && taint.time_added.is_some_and(is_current);
        let since = if is_not_ready_taint(&taint.key, &taint.effect) && !is_reported {
            added.max(times.earliest_detection)
        } else {
            added
        };
        // The first matching toleration counts; without `tolerationSeconds` it is unlimited.
        let tolerated = match tolerations.iter().find(|t| t.tolerates(taint)) {
            Some(toleration) => match toleration.toleration_seconds {
                Some(seconds) => seconds.max(0),
                None => continue,
            },
            None => 0,
        };
        let passed = times.now.as_second() - since.as_second();
        let left = Duration::from_secs(u64::try_from(tolerated.saturating_sub(passed)).unwrap_or(0));
        soonest = Some(soonest.map_or(left, |s| s.min(left)));
    }
    soonest
}

struct Controller {
    client: Arc<dyn Client>,
    pods: Informer,
    by_node: Arc<PodIndex>,
    uptime: Arc<Uptime>,
    events: Recorder,
    /// The `NoExecute` taints of nodes, by name.
    taints: Mutex<HashMap<Box<str>, Arc<[Taint]>>>,
    /// Pods that will be evicted, by uid, with the time when that was decided.
    evictions: Mutex<HashMap<String, Instant>>,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let (by_node, uptime) = (&context.nodes.by_node, &context.nodes.uptime);
    let client = context.client("node-controller");
    let controller = Arc::new(Controller {
        events: Recorder::start(client.clone(), "taint-eviction-controller", ""),
        client,
        pods: context.informers.pods.clone(),
        by_node: by_node.clone(),
        uptime: uptime.clone(),
        taints: Mutex::default(),
        evictions: Mutex::default(),
    });
    let queue = Queue::default();
    let handler = controller.clone();
    enqueue(&controller.pods, &queue, move |change| handler.pod_changed(change));
    let handler = controller.clone();
    enqueue(&context.informers.nodes, &queue, move |change| handler.node_changed(change));
    work_with("taint-eviction", &queue, 8, &controller, |it, key| async move { it.reconcile(&key).await });
}

impl Controller {
    /// Queues a pod if its node has `NoExecute` taints. The pod index is updated before this runs, and `node_changed` records
    /// taints before it reads the index: so one of the two finds the pod.
    fn pod_changed(&self, change: &Change) -> Vec<Key> {
        let Some(pod) = &change.new else {
            if let Some(old) = &change.old {
                self.evictions.lock().remove(&*old.meta().uid);
            }
            return Vec::new();
        };
        if self.taints.lock().is_empty() {
            return Vec::new();
        }
        let node = node_of(pod);
        if self.taints.lock().contains_key(&node) { vec![Key::of(pod)] } else { Vec::new() }
    }

    /// Queues the pods of a node whose taints have changed.
    fn node_changed(&self, change: &Change) -> Vec<Key> {
        let Some(name) = change.latest().map(|node| node.meta().name.clone()) else { return Vec::new() };
        let node = change.new.as_deref().map(Node::of);
        let taints = node.iter().flat_map(|node| &node.spec.taints);
        let taints: Arc<[Taint]> = taints.filter(|taint| taint.effect == "NoExecute").cloned().collect();
        let mut all = self.taints.lock();
        if all.get(&name).map_or(&[][..], |known| known) == &*taints {
            return Vec::new();
        }
        if taints.is_empty() {
            all.remove(&name)
        } else {
            all.insert(name.clone(), taints)
        };
        drop(all);
        if change.new.is_some() { self.by_node.on(&name) } else { Vec::new() }
    }

    async fn reconcile(&self, key: &Key) -> Outcome {
        let Some(object) = self.pods.get(&key.namespace, &key.name) else { return Ok(None) };
        if object.meta().deleting() {
            return Ok(None);
        }
        let pod = Pod::of(&object);
        let taints = self.taints.lock().get(&*pod.spec.node_name).cloned();
        let uid = object.meta().uid.to_string();
        let first = self.evictions.lock().get(&uid).copied();
        let after = taints.and_then(|taints| {
            let times = self.times(bound_at(&pod), first);
            eviction_delay(&taints, &PodTolerations::of(&object).tolerations, times)
        });
        let about = reference("v1", "Pod", &object);
        match after {
            None => {
                if self.evictions.lock().remove(&uid).is_some() {
                    let message = format!("Cancelling deletion of Pod {}/{}", key.namespace, key.name);
                    self.events.normal(&about, "TaintManagerEviction", message);
                }
                Ok(None)
            }
            Some(Duration::ZERO) => {
                let message = format!("Marking for deletion Pod {}/{}", key.namespace, key.name);
                self.events.normal(&about, "TaintManagerEviction", message);
                let why = "Taint manager: deleting due to NoExecute taint";
                ignore_missing(evict(&*self.client, object.meta(), "DeletionByTaintManager", why).await)
                    .map(|()| None)
            }
            later => {
                self.evictions.lock().entry(uid).or_insert_with(Instant::now);
                Ok(later)
            }
        }
    }

    fn times(&self, bound: Option<Timestamp>, first: Option<Instant>) -> Times {
        let before = |now: Timestamp, ago: Duration| {
            SignedDuration::try_from(ago).ok().and_then(|ago| now.checked_sub(ago).ok()).unwrap_or(now)
        };
        // Must be read before the current time, since it checks for changes of the clock.
        let since = self.uptime.since().time;
        let now = Timestamp::now();
        Times {
            now,
            bound,
            first: before(now, first.map_or(Duration::ZERO, |first| first.elapsed())),
            started: since,
            earliest_detection: since.checked_add(GRACE).unwrap_or(since),
        }
    }
}

/// Sets the condition `DisruptionTarget` with a reason and message, then deletes the pod.
pub(crate) async fn evict(
    client: &dyn Client,
    meta: &Meta,
    reason: &str,
    message: &str,
) -> Result<(), Status> {
    let target = PODS.item(&meta.namespace, &meta.name);
    let condition = disruption_target(meta, Some((reason, message)), Timestamp::now());
    let patch =
        Patch::Strategic(json!({"metadata": {"uid": meta.uid}, "status": {"conditions": [condition]}}));
    client.patch(&target.sub("status"), &patch, &WriteOptions::default()).await?;
    let options = DeleteOptions { uid: Some(meta.uid.to_string()), ..DeleteOptions::default() };
    client.delete(&target, &options).await.map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Api, object_of};
    use skep_object::well_known::UNREACHABLE;

    fn toleration(value: serde_json::Value) -> Toleration {
        serde_json::from_value(value).unwrap()
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).unwrap()
    }

    fn taint(key: &str, effect: &str) -> Taint {
        Taint { key: key.into(), effect: effect.into(), time_added: Some(at(0)), ..Taint::default() }
    }

    /// The times at `second` seconds after the taint was added, in a process that started long before.
    fn after(second: i64) -> Times {
        Times {
            now: at(second),
            bound: Some(at(-500)),
            first: at(0),
            started: at(-1050),
            earliest_detection: at(-1000),
        }
    }

    #[test]
    fn toleration_seconds_delay_the_eviction() {
        let taints = [taint("down", "NoExecute"), taint("full", "NoSchedule")];
        let timed = toleration(
            json!({"key": "down", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}),
        );
        let all = toleration(json!({"operator": "Exists"}));
        let delay =
            |taints: &[Taint], tolerations: &[Toleration]| eviction_delay(taints, tolerations, after(100));
        assert_eq!(delay(&taints, &[]), Some(Duration::ZERO));
        assert_eq!(delay(&taints, std::slice::from_ref(&timed)), Some(Duration::from_secs(200)));
        assert_eq!(delay(&taints, std::slice::from_ref(&all)), None);
        assert_eq!(
            delay(&taints, &[all.clone(), timed.clone()]),
            None,
            "the first matching toleration counts"
        );
        assert_eq!(delay(&taints, &[timed.clone(), all]), Some(Duration::from_secs(200)));
        assert_eq!(delay(&[taint("full", "NoSchedule")], &[]), None);
        // A taint with a missing or future `timeAdded` counts from when it was first seen.
        for added in [None, Some(at(5000))] {
            let unclear = [Taint { time_added: added, ..taint("down", "NoExecute") }];
            for (second, left) in [(0, 300), (299, 1), (301, 0)] {
                let left = Some(Duration::from_secs(left));
                assert_eq!(eviction_delay(&unclear, std::slice::from_ref(&timed), after(second)), left);
            }
        }
    }

    #[test]
    fn a_pod_tolerates_older_taints_from_its_binding_on() {
        let timed = toleration(json!({"operator": "Exists", "tolerationSeconds": 300}));
        let taints = [taint("repair", "NoExecute")];
        let delay = |times: Times| eviction_delay(&taints, std::slice::from_ref(&timed), times);
        for (status, left) in [("True", 200), ("False", 100)] {
            let condition =
                json!({"type": "PodScheduled", "status": status, "lastTransitionTime": at(900).to_string()});
            let metadata = json!({"name": "a", "creationTimestamp": at(800).to_string()});
            let pod = json!({"metadata": metadata, "status": {"conditions": [condition]}});
            let pod = Pod::of(&object_of(&pod));
            let times = Times { bound: bound_at(&pod), ..after(1000) };
            assert_eq!(delay(times), Some(Duration::from_secs(left)), "{status}");
        }
        // The clock of the server that bound the pod is ahead.
        let ahead = Times { bound: Some(at(1002)), first: at(1000), ..after(1000) };
        assert_eq!(delay(ahead), Some(Duration::from_secs(300)));
    }

    #[test]
    fn evictions_from_unreachable_nodes_are_postponed_after_a_restart() {
        let timed = toleration(json!({"operator": "Exists", "tolerationSeconds": 300}));
        let after_restart = Times { started: at(1000), earliest_detection: at(1050), ..after(1000) };
        let unreachable = [taint(UNREACHABLE, "NoExecute")];
        assert_eq!(
            eviction_delay(&unreachable, std::slice::from_ref(&timed), after_restart),
            Some(Duration::from_secs(350))
        );
        assert_eq!(eviction_delay(&unreachable, &[], after_restart), Some(Duration::from_secs(50)));
        // Taints set by users do not depend on node heartbeats.
        assert_eq!(
            eviction_delay(&[taint("repair", "NoExecute")], &[timed], after_restart),
            Some(Duration::ZERO)
        );
    }

    #[test]
    fn a_node_that_is_found_not_ready_after_a_restart_gets_no_further_grace() {
        let times = Times { started: at(1000), earliest_detection: at(1050), ..after(1010) };
        for (key, added, left) in [(NOT_READY, 1005, 0), (NOT_READY, 999, 40), (UNREACHABLE, 1005, 40)] {
            let taints = [Taint { time_added: Some(at(added)), ..taint(key, "NoExecute") }];
            assert_eq!(eviction_delay(&taints, &[], times), Some(Duration::from_secs(left)), "{key} {added}");
        }
    }

    #[tokio::test]
    async fn only_pods_of_nodes_with_no_execute_taints_are_queued() {
        let api = Api::start();
        let pod = |name: &str, node: &str| {
            api.put("pods", json!({"metadata": {"name": name, "namespace": "d"}, "spec": {"nodeName": node}}))
        };
        let (here, _) = (pod("here", "a"), pod("elsewhere", "b"));
        let pods = api.informer("pods").await;
        let controller = Controller {
            client: api.clone(),
            by_node: PodIndex::follow(&pods),
            pods,
            uptime: Uptime::start(),
            events: Recorder::start(api.clone(), "test", ""),
            taints: Mutex::default(),
            evictions: Mutex::default(),
        };
        let node = |taints: serde_json::Value| {
            let new = Some(api.put("nodes", json!({"metadata": {"name": "a"}, "spec": {"taints": taints}})));
            controller.node_changed(&Change { old: None, new })
        };
        let changed = || controller.pod_changed(&Change { old: None, new: Some(here.clone()) });
        assert_eq!((node(json!([{"key": "full", "effect": "NoSchedule"}])), changed()), (vec![], vec![]));
        let evictions = vec![Key::new("d", "here")];
        let repair = json!([{"key": "repair", "effect": "NoExecute"}]);
        assert_eq!((node(repair.clone()), changed()), (evictions.clone(), evictions.clone()));
        assert_eq!(node(repair), [], "a heartbeat changes nothing");
        controller.reconcile(&evictions[0]).await.unwrap();
        assert_eq!(api.names("pods"), ["elsewhere"]);
    }
}
