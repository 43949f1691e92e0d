//! Evicts pods whose devices have got `NoExecute` taints that their claims do not tolerate (any longer). The taints come from
//! ResourceSlices and from DeviceTaintRules, whose status shows the progress.

use super::rules::{self, Impact};
use super::taints::{DeviceTaints, eviction_by, has_devices_of, published, selected};
use super::{claims_of, has_claims, plan};
use crate::Context;
use crate::nodes::eviction::evict;
use crate::reconcile::work_with;
use crate::runtime::{Key, Outcome, Queue, concerns, enqueue, enqueue_objects, work};
use jiff::Timestamp;
use parking_lot::Mutex;
use skep_client::{Change, Client, Informer, Recorder, Reference, WriteOptions};
use skep_object::{Object, Status};
use skep_views::collections::{DEVICE_TAINT_RULES, RESOURCE_CLAIMS, RESOURCE_SLICES};
use skep_views::devices::{ResourceClaim, ResourceSlice};
use skep_views::{DeviceTaintRule, Pod, View};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

/// Name of the service account.
const NAME: &str = "device-taint-eviction-controller";
/// Delay between a change of pods or claims and the update of a rule's status, which reads all claims.
const STATUS_DELAY: Duration = Duration::from_secs(10);

/// What this controller has evicted.
#[derive(Default)]
struct Evicted {
    /// Uids of the pods that still exist, so that none is counted twice.
    pods: HashSet<Box<str>>,
    /// The number of pods by the name of the rule.
    by_rule: HashMap<Box<str>, usize>,
}

struct Controller {
    client: Arc<dyn Client>,
    pods: Informer,
    claims: Informer,
    slices: Informer,
    taints: Mutex<DeviceTaints>,
    evicted: Mutex<Evicted>,
    /// The rules whose status may be outdated.
    statuses: Queue,
    events: Recorder,
}

impl Controller {
    /// The claims with devices of a pool whose taints have changed.
    fn slice_changed(&self, change: &Change) -> Vec<Key> {
        let Some(slice) = change.latest().map(|slice| ResourceSlice::decode(slice)) else {
            return Vec::new();
        };
        let changed = self.taints.lock().apply(&slice, change.new.is_none());
        let Some(pool) = changed else { return Vec::new() };
        let affected = self.claims.filter(|claim| has_devices_of(&ResourceClaim::decode(claim), &pool));
        affected.iter().map(|claim| Key::of(claim)).collect()
    }

    /// The claims whose pods a changed rule evicts.
    fn rule_changed(&self, change: &Change) -> Vec<Key> {
        let Some(name) = change.latest().map(|rule| &rule.meta().name) else { return Vec::new() };
        if concerns(change, |rule| rule.meta().uid.clone()) {
            self.evicted.lock().by_rule.remove(name);
        }
        let changed = self.taints.lock().apply_rule(name, change.new.as_deref().map(DeviceTaintRule::of));
        let Some(rule) = changed else { return Vec::new() };
        let affected =
            self.claims.filter(|claim| eviction_by(&rule, &ResourceClaim::decode(claim)).is_some());
        affected.iter().map(|claim| Key::of(claim)).collect()
    }

    /// Queues the status of the rules that evict the pods of a claim.
    fn report_later(&self, claim: &ResourceClaim) {
        let rules = self.taints.lock().evicting_rules(claim);
        rules.iter().for_each(|(name, _)| self.statuses.add_after(Key::new("", name), STATUS_DELAY));
    }

    /// The claims of a pod, which may have been bound after its devices got taints.
    fn pod_changed(&self, change: &Change) -> Vec<Key> {
        if let Some(old) = change.old.as_ref().filter(|_| concerns(change, |pod| pod.meta().uid.clone())) {
            self.evicted.lock().pods.remove(&old.meta().uid);
        }
        if self.taints.lock().is_empty() {
            return Vec::new();
        }
        let Some(pod) = change.latest().filter(|pod| has_claims(pod)) else { return Vec::new() };
        let names = claims_of(pod).into_iter().filter_map(|entry| entry.claim);
        names.map(|name| Key::new(&pod.meta().namespace, &name)).collect()
    }

    /// Evicts the pods of a claim, if it is time.
    async fn reconcile(&self, key: &Key) -> Outcome {
        let Some(claim) = self.claims.get(&key.namespace, &key.name) else { return Ok(None) };
        let claim = ResourceClaim::decode(&claim);
        let Some(at) = self.taints.lock().eviction(&claim) else { return Ok(None) };
        self.report_later(&claim);
        let left = at.as_second().saturating_sub(Timestamp::now().as_second());
        if let Some(left) = u64::try_from(left).ok().filter(|left| *left > 0) {
            return Ok(Some(Duration::from_secs(left)));
        }
        for pod in self.running_users(&key.namespace, &claim) {
            self.evict_user(&pod, &claim).await?;
        }
        Ok(None)
    }

    /// The pods with a claim that have a node, and have neither ended nor been deleted.
    fn running_users(&self, namespace: &str, claim: &ResourceClaim) -> Vec<Arc<Object>> {
        let pod = |user: &skep_views::Reference| {
            self.pods.get(namespace, &user.name).filter(|pod| user.uid == *pod.meta().uid)
        };
        let runs = |pod: &Arc<Object>| {
            !Pod::of(pod).spec.node_name.is_empty() && !plan::is_done(pod) && !pod.meta().deleting()
        };
        claim.status.users.iter().filter_map(pod).filter(runs).collect()
    }

    async fn evict_user(&self, pod: &Object, claim: &ResourceClaim) -> Result<(), Status> {
        let meta = pod.meta();
        if !self.evicted.lock().pods.insert(meta.uid.clone()) {
            return Ok(());
        }
        let about = Reference::to("v1", "Pod", pod);
        self.events.normal(&about, "DeviceTaintManagerEviction", "Marking for deletion");
        let message = "Device Taint manager: deleting due to NoExecute taint";
        if let Err(status) = evict(&*self.client, meta, "DeletionByDeviceTaintManager", message).await {
            self.evicted.lock().pods.remove(&meta.uid);
            return if status.is_not_found() { Ok(()) } else { Err(status) };
        }
        let (rules, now) = (self.taints.lock().evicting_rules(claim), Timestamp::now().as_second());
        for (name, _) in rules.into_iter().filter(|(_, at)| at.as_second() <= now) {
            *self.evicted.lock().by_rule.entry(name).or_default() += 1;
        }
        self.report_later(claim);
        Ok(())
    }

    /// Updates the status of a rule.
    async fn report(&self, all: &Informer, key: &Key) -> Outcome {
        self.claims.synced().await;
        self.slices.synced().await;
        let Some(rule) = all.get("", &key.name) else { return Ok(None) };
        let tree = rule.value();
        if !rules::is_final(&tree)
            && let Some(new) = rules::with_condition(&tree, self.impact(&rule), Timestamp::now())
        {
            let target = DEVICE_TAINT_RULES.object(&*key.name).sub("status");
            self.client.update(&target, new, &WriteOptions::default()).await?;
        }
        Ok(None)
    }

    fn impact(&self, object: &Object) -> Impact {
        let (rule, mut impact) = (DeviceTaintRule::of(object), Impact::default());
        let (mut pods, mut namespaces) = (HashSet::new(), HashSet::new());
        for claim in self.claims.list() {
            let (namespace, claim) = (&claim.meta().namespace, ResourceClaim::decode(&claim));
            impact.allocated += selected(&rule, &claim).count();
            if eviction_by(&rule, &claim).is_some() {
                for pod in self.running_users(namespace, &claim) {
                    pods.insert(pod.meta().uid.clone());
                    namespaces.insert(namespace.clone());
                }
            }
        }
        if rule.spec.taint.effect == "None" {
            impact.published =
                published(&rule, self.slices.list().iter().map(|slice| ResourceSlice::decode(slice)));
        }
        let evicted = self.evicted.lock().by_rule.get(&object.meta().name).copied().unwrap_or(0);
        Impact { pods: pods.len(), namespaces: namespaces.len(), evicted, ..impact }
    }

    /// Follows the rules. `queue` is that of the claims.
    fn follow_rules(self: Arc<Self>, rules: Informer, queue: &Queue) {
        let handler = self.clone();
        enqueue(&rules, queue, move |change| handler.rule_changed(change));
        // A write of the status must not cause the next one at once.
        enqueue(&rules, &self.statuses, |change| {
            let version = |rule: &Object| (rule.meta().uid.clone(), rule.meta().generation);
            change.new.iter().filter(|_| concerns(change, version)).map(|rule| Key::of(rule)).collect()
        });
        let handler = self.clone();
        self.claims.add_event_handler(move |change| {
            if let Some(old) = change.old.as_ref().filter(|_| !handler.taints.lock().is_empty()) {
                handler.report_later(&ResourceClaim::decode(old));
            }
        });
        let controller = self.clone();
        work("device-taint-rule-status", &self.statuses, 1, move |key| {
            let (controller, rules) = (controller.clone(), rules.clone());
            async move { controller.report(&rules, &key).await }
        });
    }
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let client = context.client(NAME);
    let controller = Arc::new(Controller {
        events: Recorder::start(client.clone(), NAME, ""),
        client,
        pods: context.informers.pods.clone(),
        claims: context.informers.of(&RESOURCE_CLAIMS),
        slices: context.informers.of(&RESOURCE_SLICES),
        taints: Mutex::default(),
        evicted: Mutex::default(),
        statuses: Queue::default(),
    });
    let queue = Queue::default();
    let handler = controller.clone();
    enqueue(&controller.slices, &queue, move |change| handler.slice_changed(change));
    let handler = controller.clone();
    enqueue(&controller.pods, &queue, move |change| handler.pod_changed(change));
    enqueue_objects(&controller.claims, &queue);
    let (follower, claims) = (controller.clone(), queue.clone());
    context.when_served(DEVICE_TAINT_RULES, move |rules| follower.follow_rules(rules, &claims));
    work_with(NAME, &queue, 2, &controller, |it, key| async move { it.reconcile(&key).await });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::Value;
    use serde_json::json;

    #[tokio::test]
    async fn pods_with_tainted_devices_are_evicted() {
        let api = Api::start();
        let result = json!({"driver": "d", "pool": "p", "device": "0"});
        let users = ["here", "waiting"].map(|name| json!({"resource": "pods", "name": name, "uid": name}));
        let status = json!({"allocation": {"devices": {"results": [result]}}, "reservedFor": users});
        api.put("resourceclaims", json!({"metadata": {"name": "c", "namespace": "d"}, "status": status}));
        for (name, node) in [("here", "a"), ("waiting", ""), ("other", "a")] {
            let spec = json!({"nodeName": node, "resourceClaims": [{"name": "c", "resourceClaimName": "c"}]});
            api.put("pods", json!({"metadata": {"name": name, "namespace": "d"}, "spec": spec}));
        }
        let controller = Controller {
            client: api.clone(),
            pods: api.informer("pods").await,
            claims: api.informer("resourceclaims").await,
            slices: api.informer("resourceslices").await,
            taints: Mutex::default(),
            evicted: Mutex::default(),
            statuses: Queue::default(),
            events: Recorder::start(api.clone(), "test", ""),
        };
        let pod = controller.pods.get("d", "here");
        let bound = || controller.pod_changed(&Change { old: None, new: pod.clone() });
        let slice = |taints: Value| {
            let spec =
                json!({"driver": "d", "pool": {"name": "p"}, "devices": [{"name": "0", "taints": taints}]});
            let new = Some(api.put("resourceslices", json!({"metadata": {"name": "s"}, "spec": spec})));
            controller.slice_changed(&Change { old: None, new })
        };
        assert_eq!((slice(json!([])), bound()), (vec![], vec![]));
        let affected = vec![Key::new("d", "c")];
        let taint = json!({"key": "broken", "effect": "NoExecute", "timeAdded": "2026-05-01T12:00:00Z"});
        assert_eq!((slice(json!([taint])), bound()), (affected.clone(), affected.clone()));
        controller.reconcile(&affected[0]).await.unwrap();
        assert_eq!(api.names("pods"), ["other", "waiting"]);
    }
}
