//! The Deployment controller.

mod model;
mod plan;
mod revision;
mod rollback;
mod rollout;
mod status;

use crate::Context;
use crate::claim::{adoption, claim, release};
use crate::objects::{annotate, controlled_by, controller_reference, reference};
use crate::reconcile::{StatusWriter, ignore_missing, record_events, work_with};
use crate::replicaset::is_complete;
use crate::runtime::{
    CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, enqueue, enqueue_controllers, enqueue_objects,
};
use crate::selectors::{Selectors, selector};
use jiff::Timestamp;
use model::{Deployment, REVISION, ReplicaSet, without_hash};
use plan::{Plan, plan, size_annotations, split_sets};
pub(crate) use revision::hash as template_hash;
use rollback::{Rollback, rollback};
use serde_json::{Value, json};
use skep_client::{
    Change, Client, ClientExt, DeleteOptions, Informer, Patch, Recorder, Target, WriteOptions, typed,
};
use skep_object::{LabelSelector, Meta, Object, Status};
use skep_views::collections::{DEPLOYMENTS, REPLICA_SETS};
use skep_views::{FromTree, Pod, View};
use std::sync::Arc;

const API_VERSION: &str = "apps/v1";
const KIND: &str = "Deployment";

struct Controller {
    client: Arc<dyn Client>,
    deployments: Informer,
    sets: Informer,
    pods: Informer,
    events: Recorder,
    writes: ObservedWrites,
    status: StatusWriter,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let client = context.client("deployment-controller");
    let controller = Arc::new(Controller {
        status: StatusWriter::new(client.clone(), DEPLOYMENTS),
        events: Recorder::start(client.clone(), "deployment-controller", ""),
        client,
        deployments: context.informers.deployments.clone(),
        sets: context.informers.replica_sets.clone(),
        pods: context.informers.pods.clone(),
        writes: ObservedWrites::default(),
    });
    let queue = Queue::default();
    queue_changes(&controller.deployments, &controller.sets, &queue);
    work_with("deployment", &queue, 5, &controller, |it, key| async move { it.reconcile(&key).await });
}

/// Queues changed Deployments, those whose ReplicaSets change, and those that may adopt one.
fn queue_changes(deployments: &Informer, sets: &Informer, queue: &Queue) {
    enqueue_objects(deployments, queue);
    enqueue_controllers(sets, queue, KIND);
    let urgent = queue.clone();
    sets.add_event_handler(move |change| {
        if let Some(deployment) = depleted(change) {
            urgent.add_urgent(deployment);
        }
    });
    let selectors = Selectors::follow(deployments, selector);
    enqueue(sets, queue, move |change| selectors.adopters(change));
}

/// The Deployment of a ReplicaSet that was complete and has lost pods. It must not rest, since its status may still say that it is complete.
fn depleted(change: &Change) -> Option<Key> {
    let (old, set) = (change.old.as_deref()?, change.new.as_deref()?);
    let owner = set.meta().controller().filter(|owner| *owner.kind == *KIND)?;
    let has_lost = old.meta().generation == set.meta().generation && is_complete(old) && !is_complete(set);
    has_lost.then(|| Key::new(&set.meta().namespace, &owner.name))
}

fn set_target(key: &Key, name: &str) -> Target {
    REPLICA_SETS.item(&key.namespace, name)
}

fn deployment_target(key: &Key) -> Target {
    DEPLOYMENTS.item(&key.namespace, &key.name)
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        if !self.writes.observed(key, &self.sets) || !self.status.writes.observed(key, &self.deployments) {
            return Ok(Some(CACHE_RETRY));
        }
        let Some(object) = self.deployments.get(&key.namespace, &key.name) else { return Ok(None) };
        let deployment: Deployment = typed::decode(&object)?;
        let Some(selector) = LabelSelector::from_structure(Some(&deployment.spec.selector)) else {
            return Ok(None);
        };
        let sets = self.claim_sets(key, object.meta(), &selector).await?;
        if let Some(rollback) = rollback(&deployment, &sets) {
            // The change of the Deployment adds its key to the queue again.
            self.roll_back(key, &object, rollback).await?;
            return Ok(None);
        }
        let recreate_waits = !deployment.rolling() && self.old_pods_running(key, &deployment, &sets);
        let plan = plan(&deployment, &sets, recreate_waits, Timestamp::now());
        self.apply_plan(key, &object, &deployment, &sets, &plan).await?;
        // The end of the old pods changes no ReplicaSet, so a Recreate rollout polls for it.
        let requeue_after =
            if recreate_waits { Some(std::time::Duration::from_secs(1)) } else { plan.requeue_after };
        Ok(requeue_after)
    }

    /// Adopts and releases ReplicaSets, and returns those of the Deployment.
    async fn claim_sets(
        &self,
        key: &Key,
        owner: &Meta,
        selector: &LabelSelector,
    ) -> Result<Vec<ReplicaSet>, Status> {
        let sets = self.sets.claimable(owner, selector);
        let claims = claim(owner, sets, |set| set.meta(), |set| selector.matches(&set.labels));
        let mut own = claims.owned.iter().map(|set| typed::decode(set)).collect::<Result<Vec<_>, _>>()?;
        for set in claims.release {
            self.patch_set(key, &set, release(owner)).await?;
        }
        for set in claims.adopt {
            let reference = controller_reference(API_VERSION, KIND, &owner.name, &owner.uid);
            own.push(typed::decode(&*self.patch_set(key, &set, adoption(set.meta(), reference)).await?)?);
        }
        Ok(own)
    }

    async fn patch_set(&self, key: &Key, set: &Object, patch: Value) -> Result<Arc<Object>, Status> {
        let target = set_target(key, &set.meta().name);
        let written = self.client.patch(&target, &Patch::Strategic(patch), &WriteOptions::default()).await?;
        self.writes.record(key, written.revision());
        Ok(written)
    }

    /// Whether a pod of an old ReplicaSet still runs.
    fn old_pods_running(&self, key: &Key, deployment: &Deployment, sets: &[ReplicaSet]) -> bool {
        let (_, old) = split_sets(deployment, sets);
        let mut pods = old.iter().flat_map(|set| self.pods.controlled(&key.namespace, &set.metadata.uid));
        pods.any(|pod| !Pod::of(&pod).is_finished())
    }

    async fn roll_back(&self, key: &Key, object: &Object, rollback: Rollback) -> Result<(), Status> {
        let mut tree = object.value();
        tree["metadata"]["annotations"] = json!(rollback.annotations);
        if let Some(template) = rollback.template {
            tree["spec"]["template"] = template;
        }
        self.client.update(&deployment_target(key), tree, &WriteOptions::default()).await?;
        record_events(&self.events, &reference(API_VERSION, KIND, object), &[rollback.event]);
        Ok(())
    }

    async fn apply_plan(
        &self,
        key: &Key,
        object: &Object,
        deployment: &Deployment,
        sets: &[ReplicaSet],
        plan: &Plan,
    ) -> Result<(), Status> {
        let options = WriteOptions::default();
        let about = reference(API_VERSION, KIND, object);
        if let Some(set) = &plan.create {
            self.create_set(key, object, deployment, sets, set).await?;
        }
        if let Some((name, annotations, min_ready)) = &plan.annotate {
            let patch =
                json!({"metadata": {"annotations": annotations}, "spec": {"minReadySeconds": min_ready}});
            let written = self.client.patch(&set_target(key, name), &Patch::Merge(patch), &options).await?;
            self.writes.record(key, written.revision());
        }
        for step in &plan.scale {
            let patch = json!({
                "metadata": {"annotations": size_annotations(plan.sizes)},
                "spec": {"replicas": step.to},
            });
            let written =
                self.client.patch(&set_target(key, &step.name), &Patch::Merge(patch), &options).await?;
            self.writes.record(key, written.revision());
            if step.to == step.from {
                continue;
            }
            let direction = if step.to > step.from { "up" } else { "down" };
            let message =
                format!("Scaled {direction} replica set {} from {} to {}", step.name, step.from, step.to);
            self.events.normal(&about, "ScalingReplicaSet", message);
        }
        for name in &plan.delete {
            ignore_missing(self.client.delete(&set_target(key, name), &DeleteOptions::default()).await)?;
        }
        self.write_status(key, object, plan.status.clone(), plan.revision.as_deref()).await
    }

    async fn write_status(
        &self,
        key: &Key,
        object: &Object,
        status: Value,
        revision: Option<&str>,
    ) -> Result<(), Status> {
        let mut tree = object.value();
        if tree["status"] == status && revision.is_none() {
            return Ok(());
        }
        tree["status"] = status;
        if let Some(revision) = revision {
            annotate(&mut tree, REVISION, revision);
        }
        self.status.write(key, tree).await
    }

    /// Creates the new ReplicaSet. Its name contains the template's hash, so that a retry finds it. If another ReplicaSet has that
    /// name, the collision count is raised, which changes the hash.
    async fn create_set(
        &self,
        key: &Key,
        object: &Object,
        deployment: &Deployment,
        sets: &[ReplicaSet],
        set: &Value,
    ) -> Result<(), Status> {
        let collection = REPLICA_SETS.within(&*key.namespace);
        let new = ReplicaSet::from_tree(set);
        let (name, size) = (new.name(), new.replicas());
        let about = reference(API_VERSION, KIND, object);
        match self.client.create(&collection, set.clone(), &WriteOptions::default()).await {
            Ok(created) => {
                self.writes.record(key, created.revision());
                if size > 0 {
                    let message = format!("Scaled up replica set {name} from 0 to {size}");
                    self.events.normal(&about, "ScalingReplicaSet", message);
                }
                Ok(())
            }
            Err(status) if status.is_already_exists() => {
                let found: ReplicaSet = self.client.get_as(&collection.object(name)).await?;
                let same = controlled_by(&found.metadata.meta, &object.meta().uid)
                    && found.template_without_hash() == without_hash(&deployment.spec.template);
                if same {
                    return Ok(());
                }
                let mut counted = deployment.status.tree.clone();
                counted["collisionCount"] = (deployment.status.collision_count.unwrap_or(0) + 1).into();
                self.write_status(key, object, counted, None).await?;
                Err(status)
            }
            Err(status) => {
                let message = format!("Failed to create new replica set \"{name}\": {status}");
                self.events.warning(&about, "ReplicaSetCreateError", message);
                let event = status::Event::Failed(name, &status.message);
                let all: Vec<&ReplicaSet> = sets.iter().collect();
                let (failed, _) = status::status(deployment, None, &all, event, Timestamp::now());
                self.write_status(key, object, failed, None).await?;
                Err(status)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn a_replica_set_without_a_controller_wakes_the_deployment_that_selects_it() {
        let api = Api::start();
        let spec = json!({"selector": {"matchLabels": {"app": "web"}}});
        api.put("deployments", json!({"metadata": {"name": "web", "namespace": "d"}, "spec": spec}));
        let (deployments, sets) = (api.informer("deployments").await, api.informer("replicasets").await);
        let (queue, web) = (Queue::default(), Key::new("d", "web"));
        queue_changes(&deployments, &sets, &queue);
        let next = || tokio::time::timeout(Duration::from_secs(60), queue.next());
        assert_eq!(next().await.unwrap(), web, "it is new");
        queue.done(&web);
        assert!(next().await.is_err());
        let metadata = json!({"name": "former", "namespace": "d", "labels": {"app": "web"}});
        api.put("replicasets", json!({"metadata": metadata}));
        assert_eq!(next().await.unwrap(), web);
    }

    #[tokio::test(start_paused = true)]
    async fn the_rest_of_a_deployment_ends_when_its_complete_set_loses_a_pod() {
        let api = Api::start();
        let put = |ready: i64| {
            let owners = json!([{"kind": KIND, "name": "web", "uid": "web", "controller": true}]);
            let metadata = json!({"name": "web-1", "namespace": "d", "ownerReferences": owners});
            let set =
                json!({"metadata": metadata, "spec": {"replicas": 3}, "status": {"readyReplicas": ready}});
            api.put("replicasets", set);
        };
        put(2);
        let (deployments, sets) = (api.informer("deployments").await, api.informer("replicasets").await);
        let (queue, web) = (Queue::default(), Key::new("d", "web"));
        queue_changes(&deployments, &sets, &queue);
        let next = || tokio::time::timeout(Duration::from_secs(60), queue.next());
        assert_eq!(next().await.unwrap(), web);
        queue.done_and_rest(&web, Duration::from_secs(3600));
        put(3);
        assert!(next().await.is_err());
        put(2);
        assert_eq!(next().await.unwrap(), web);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_replica_set_leaves_the_pods_of_the_old_one_in_the_status() {
        let api = Api::start();
        let template = |image: &str| json!({"spec": {"containers": [{"image": image, "name": "c"}]}});
        let spec = json!({
            "progressDeadlineSeconds": 600, "replicas": 3, "selector": {"matchLabels": {"app": "web"}},
            "template": template("web:2"),
        });
        api.put("deployments", json!({"metadata": {"name": "web", "namespace": "d"}, "spec": spec}));
        let metadata = json!({
            "name": "old", "namespace": "d", "labels": {"app": "web"},
            "ownerReferences": [controller_reference(API_VERSION, KIND, "web", "web")],
        });
        let status = json!({"replicas": 3, "readyReplicas": 3, "availableReplicas": 3});
        let spec = json!({"replicas": 3, "template": template("web:1")});
        api.put("replicasets", json!({"metadata": metadata, "spec": spec, "status": status}));
        let new = revision::set_name("web", &template_hash(&template("web:2"), 0));
        api.refuse("create", "replicasets", &new);
        let controller = Controller {
            status: StatusWriter::new(api.clone(), DEPLOYMENTS),
            client: api.clone(),
            deployments: api.informer("deployments").await,
            sets: api.informer("replicasets").await,
            pods: api.informer("pods").await,
            events: Recorder::start(api.clone(), "test", ""),
            writes: ObservedWrites::default(),
        };
        let web = Key::new("d", "web");
        assert!(controller.reconcile(&web).await.is_err());
        let written = api.get(&deployment_target(&web)).await.unwrap().value();
        assert_eq!(written["status"]["availableReplicas"], 3);
        assert_eq!(written["status"]["conditions"][0]["reason"], "MinimumReplicasAvailable");
        assert_eq!(written["status"]["conditions"][1]["reason"], "ReplicaSetCreateError");
    }
}
