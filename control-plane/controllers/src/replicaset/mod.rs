//! The ReplicaSet and ReplicationController controllers.

pub(crate) mod plan;

use crate::Context;
use crate::objects::{self, controlled_by, controller_reference, reference};
use crate::podwriter::PodWriter;
use crate::reconcile::{StatusWriter, work_with};
use crate::runtime::{CACHE_RETRY, Key, Outcome, Queue, enqueue, enqueue_controllers, enqueue_objects};
use crate::selectors::Selectors;
use jiff::Timestamp;
pub(crate) use plan::pod_from;
use plan::{BURST, Input, Plan, Spec, plan};
use serde_json::{Value, json};
use skep_client::{Change, Collection, Informer};
use skep_object::disruption::DISRUPTION_TARGET;
use skep_object::{LabelSelector, Meta, Object, Status};
use skep_views::collections::{REPLICA_SETS, REPLICATION_CONTROLLERS};
use skep_views::decode::Mode;
use skep_views::{ConditionStatus, Pod, PodObject, View, Workload, views};
use std::sync::Arc;

/// The differences between the two kinds.
struct Kind {
    api_version: &'static str,
    name: &'static str,
    collection: Collection,
    controller: &'static str,
    selector: fn(&Value) -> Option<LabelSelector>,
    /// Whether the status has `terminatingReplicas`.
    reports_terminating: bool,
}

static REPLICA_SET: Kind = Kind {
    api_version: "apps/v1",
    name: "ReplicaSet",
    collection: REPLICA_SETS,
    controller: "replicaset-controller",
    selector: |selector| LabelSelector::from_structure(Some(selector)),
    reports_terminating: true,
};

static REPLICATION_CONTROLLER: Kind = Kind {
    api_version: "v1",
    name: "ReplicationController",
    collection: REPLICATION_CONTROLLERS,
    controller: "replication-controller",
    selector: |labels| LabelSelector::from_structure(Some(&json!({"matchLabels": labels}))),
    reports_terminating: false,
};

views! {
    /// The numbers of a set's pods.
    struct Counts: View {
        wanted: i64 = "spec" / "replicas",
        ready: i64 = "status" / "readyReplicas",
    }
}

struct Controller {
    kind: &'static Kind,
    sets: Informer,
    pods: Informer,
    pod: PodWriter,
    status: StatusWriter,
}

/// Starts the controller of ReplicaSets.
pub(crate) fn start(context: &Context) {
    start_for(&REPLICA_SET, context);
}

/// Starts the controller of ReplicationControllers.
pub(crate) fn start_replication_controllers(context: &Context) {
    start_for(&REPLICATION_CONTROLLER, context);
}

fn start_for(kind: &'static Kind, context: &Context) {
    let client = context.client(kind.controller);
    let controller = Arc::new(Controller {
        status: StatusWriter::new(client.clone(), kind.collection.clone()),
        kind,
        pod: PodWriter::new(client, kind.controller),
        sets: context.informers.of(&kind.collection),
        pods: context.informers.pods.clone(),
    });
    let queue = Queue::default();
    enqueue_objects(&controller.sets, &queue);
    enqueue_controllers(&controller.pods, &queue, kind.name);
    // After the loss of many nodes, thousands of sets wait for a new status. Replacements must not wait behind them.
    let replacing = queue.clone();
    controller.pods.add_event_handler(move |change| {
        if let Some(set) = disrupted_set(change, kind.name) {
            replacing.add_first(set);
        }
    });
    // A client that waits for a complete set must not go on because the set rests with its former status.
    let (sets, depleted) = (controller.sets.clone(), queue.clone());
    controller.pods.add_event_handler(move |change| {
        if let Some(set) = depleted_set(change, kind.name, &sets) {
            depleted.add_urgent(set);
        }
    });
    let selectors =
        Selectors::follow(&controller.sets, move |set| (kind.selector)(&Workload::decode(set).spec.selector));
    enqueue(&controller.pods, &queue, move |change| selectors.adopters(change));
    work_with(kind.controller, &queue, 5, &controller, |it, key| async move { it.reconcile(&key).await });
}

/// The set of a pod whose deletion begins with this change because of a disruption, such as an eviction.
fn disrupted_set(change: &Change, kind: &str) -> Option<Key> {
    let (old, pod) = (change.old.as_ref()?, change.new.as_ref()?);
    let owner = pod.meta().controller().filter(|owner| *owner.kind == *kind)?;
    let is_disrupted = pod.meta().deleting()
        && !old.meta().deleting()
        && Pod::of(pod).condition(DISRUPTION_TARGET, ConditionStatus::True).is_some();
    is_disrupted.then(|| Key::new(&pod.meta().namespace, &owner.name))
}

/// The set of a pod whose deletion begins with this change, if the set's status says that it is complete.
fn depleted_set(change: &Change, kind: &str, sets: &Informer) -> Option<Key> {
    let is_deleted = change.new.as_ref().is_none_or(|pod| pod.meta().deleting());
    let pod = change.old.as_ref().filter(|pod| is_deleted && !pod.meta().deleting())?.meta();
    let owner = pod.controller().filter(|owner| *owner.kind == *kind)?;
    let set = sets.get(&pod.namespace, &owner.name)?;
    is_complete(&set).then(|| Key::of(&set))
}

/// Whether the status of a set says that exactly the wanted number of pods is ready.
pub(crate) fn is_complete(set: &Object) -> bool {
    set.read::<Counts>().is_ok_and(|counts| counts.wanted == counts.ready)
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        if !self.pod.writes.observed(key, &self.pods) || !self.status.writes.observed(key, &self.sets) {
            return Ok(Some(CACHE_RETRY));
        }
        let Some(object) = self.sets.get(&key.namespace, &key.name) else { return Ok(None) };
        let tree = object.value();
        let spec: Spec = Mode::Strict.decode(&tree["spec"]).map_err(Status::internal)?;
        let Some(selector) = (self.kind.selector)(&spec.selector) else { return Ok(None) };
        let meta = object.meta();
        let owner = controller_reference(self.kind.api_version, self.kind.name, &meta.name, &meta.uid);
        let mut pods = PodObject::all(self.pods.claimable(meta, &selector));
        pods.retain(|pod| pod.is_active() || controlled_by(pod.meta(), &meta.uid));
        let pods = self.pod.claim(key, meta, &owner, pods, |pod| selector.matches(&pod.labels)).await?;
        let wanted = usize::try_from(spec.replicas.unwrap_or(1)).unwrap_or(0);
        // Only needed to choose pods to delete.
        let related =
            if pods.len() > wanted { related_pods(&self.sets, &self.pods, meta) } else { Vec::new() };
        let input = Input { meta, spec: &spec, pods: &pods, related: &related, now: Timestamp::now() };
        let plan = plan(&input);
        let result = self.apply_plan(key, &object, owner, &spec, &plan).await;
        self.write_status(key, tree, &plan, result.as_ref().err()).await?;
        // The next pods are created without a rest.
        result.map(|()| if plan.create == BURST { Some(CACHE_RETRY) } else { plan.requeue_after })
    }

    async fn apply_plan(
        &self,
        key: &Key,
        set: &Object,
        owner: Value,
        spec: &Spec,
        plan: &Plan,
    ) -> Result<(), Status> {
        let about = reference(self.kind.api_version, self.kind.name, set);
        let missing = vec![pod_from(&spec.template, &set.meta().name, owner); plan.create];
        self.pod.create(key, &about, &missing).await.map_err(|(_, status)| status)?;
        self.pod.delete(key, &about, &plan.delete).await
    }

    async fn write_status(
        &self,
        key: &Key,
        tree: Value,
        plan: &Plan,
        failure: Option<&Status>,
    ) -> Result<(), Status> {
        let mut status = plan.counts.clone();
        if let Some(map) = status.as_object_mut().filter(|_| !self.kind.reports_terminating) {
            map.remove("terminatingReplicas");
        }
        let conditions = conditions(&tree["status"], plan, failure, Timestamp::now());
        if !conditions.is_empty() {
            status["conditions"] = conditions.into();
        }
        self.status.replace(key, tree, status).await
    }
}

/// The pods of the other sets with the same controller, such as a Deployment.
fn related_pods(sets: &Informer, pods: &Informer, set: &Meta) -> Vec<PodObject> {
    let Some(owner) = set.controller() else { return Vec::new() };
    let sets = sets.controlled(&set.namespace, &owner.uid);
    let related = sets.iter().map(|other| other.meta()).filter(|other| other.uid != set.uid);
    PodObject::all(related.flat_map(|other| pods.controlled(&set.namespace, &other.uid)))
}

/// The conditions, with `ReplicaFailure` while creations or deletions fail. Those that others have set are kept.
fn conditions(old: &Value, plan: &Plan, failure: Option<&Status>, now: Timestamp) -> Vec<Value> {
    let mut list = old["conditions"].as_array().cloned().unwrap_or_default();
    let is_failure = |condition: &Value| condition["type"] == "ReplicaFailure";
    match failure {
        None => list.retain(|condition| !is_failure(condition)),
        Some(_) if list.iter().any(is_failure) => {}
        Some(failure) => {
            let reason = if plan.create > 0 { "FailedCreate" } else { "FailedDelete" };
            list.push(json!({
                "type": "ReplicaFailure", "status": "True", "reason": reason, "message": failure.message,
                "lastTransitionTime": objects::time(now),
            }));
        }
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Api, object_of};

    #[test]
    fn selectors_are_parsed_in_the_format_of_each_kind() {
        let labels: std::collections::BTreeMap<Box<str>, Box<str>> = [("app".into(), "web".into())].into();
        let set = (REPLICA_SET.selector)(&json!({"matchLabels": {"app": "web"}})).unwrap();
        let controller = (REPLICATION_CONTROLLER.selector)(&json!({"app": "web"})).unwrap();
        assert!(set.matches(&labels) && controller.matches(&labels));
        assert!(!(REPLICATION_CONTROLLER.selector)(&json!({"app": "api"})).unwrap().matches(&labels));
        assert_eq!(REPLICATION_CONTROLLER.collection.path(), "/api/v1/replicationcontrollers");
        assert_eq!(REPLICA_SET.collection.path(), "/apis/apps/v1/replicasets");
    }

    #[tokio::test]
    async fn pods_are_related_if_their_sets_have_the_same_controller() {
        let api = Api::start();
        let owned = |name: &str, owner: &str| {
            let owners = json!([{"kind": "K", "name": owner, "uid": owner, "controller": true}]);
            json!({"metadata": {"name": name, "namespace": "d", "ownerReferences": owners}})
        };
        for (set, owner) in [("new", "web"), ("old", "web"), ("other", "api")] {
            api.put("replicasets", owned(set, owner));
            api.put("pods", owned(&format!("{set}-1"), set));
        }
        let sets = api.informer("replicasets").await;
        let pods = api.informer("pods").await;
        let old = sets.get("d", "old").unwrap();
        let related = related_pods(&sets, &pods, old.meta());
        assert_eq!(related.iter().map(|pod| &*pod.meta().name).collect::<Vec<_>>(), ["new-1"]);
    }

    #[test]
    fn a_set_comes_first_when_the_eviction_of_its_pod_begins() {
        let pod = |condition: &str, deleted: Option<&str>| {
            let owners = json!([{"kind": "ReplicaSet", "name": "web", "controller": true}]);
            Some(object_of(&json!({
                "metadata": {"name": "p", "namespace": "d", "ownerReferences": owners, "deletionTimestamp": deleted},
                "status": {"conditions": [{"type": condition, "status": "True"}]},
            })))
        };
        let set = |condition, old, new| {
            disrupted_set(&Change { old: pod(condition, old), new: pod(condition, new) }, "ReplicaSet")
        };
        let deleted = Some("2026-01-01T00:00:00Z");
        assert_eq!(set(DISRUPTION_TARGET, None, deleted), Some(Key::new("d", "web")));
        assert_eq!(set(DISRUPTION_TARGET, None, None), None);
        assert_eq!(set(DISRUPTION_TARGET, deleted, deleted), None);
        assert_eq!(set("Ready", None, deleted), None);
    }

    #[tokio::test]
    async fn only_a_complete_set_is_urgent_when_it_loses_a_pod() {
        let api = Api::start();
        for (name, ready) in [("complete", 2), ("growing", 1), ("shrinking", 3)] {
            let metadata = json!({"name": name, "namespace": "d"});
            let set =
                json!({"metadata": metadata, "spec": {"replicas": 2}, "status": {"readyReplicas": ready}});
            api.put("replicasets", set);
        }
        let sets = api.informer("replicasets").await;
        let pod = |set: &str, deleted: Option<&str>| {
            let owners = json!([{"kind": "ReplicaSet", "name": set, "controller": true}]);
            let metadata = json!({"name": "p", "namespace": "d", "ownerReferences": owners, "deletionTimestamp": deleted});
            Some(object_of(&json!({"metadata": metadata})))
        };
        let (running, ending) = (pod("complete", None), pod("complete", Some("2026-01-01T00:00:00Z")));
        for (old, new, is_urgent) in [
            (running.clone(), ending.clone(), true),
            (running.clone(), None, true),
            (running.clone(), running, false),
            (ending, None, false),
            (pod("growing", None), None, false),
            (pod("shrinking", None), None, false),
        ] {
            let change = Change { old, new };
            assert_eq!(depleted_set(&change, "ReplicaSet", &sets).is_some(), is_urgent, "{change:?}");
        }
    }

    #[test]
    fn only_the_condition_about_failures_changes() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let plan = Plan { create: 1, ..Plan::default() };
        let types = |list: &[Value]| {
            list.iter().map(|c| c["type"].as_str().unwrap().to_owned()).collect::<Vec<_>>().join(" ")
        };
        let foreign = json!({"conditions": [{"type": "Audited", "status": "True"}]});
        let quota = Status::internal("exceeded quota");
        let failed = conditions(&foreign, &plan, Some(&quota), now);
        assert_eq!(types(&failed), "Audited ReplicaFailure");
        assert_eq!((&failed[1]["reason"], &failed[1]["status"]), (&json!("FailedCreate"), &json!("True")));
        let status = json!({"conditions": failed});
        let later = now + jiff::SignedDuration::from_secs(9);
        assert_eq!(conditions(&status, &plan, Some(&quota), later), failed, "its time stays");
        assert_eq!(types(&conditions(&status, &plan, None, later)), "Audited");
        assert!(conditions(&Value::Null, &plan, None, now).is_empty());
    }
}
