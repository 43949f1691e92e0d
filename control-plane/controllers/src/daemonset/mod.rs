//! The DaemonSet controller: one pod on every eligible node.

mod backoff;
mod model;
mod plan;
mod rolling;

use crate::Context;
use crate::history::{History, Owner, Revision, Synced};
use crate::objects::{controller_reference, reference};
use crate::podowners::PodsByOwner;
use crate::podwriter::PodWriter;
use crate::runtime::{
    CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, enqueue, enqueue_controllers, enqueue_objects, work,
};
use crate::selectors::{Selectors, selector};
use backoff::{Backoff, BackoffKey};
use jiff::Timestamp;
use model::{API_VERSION, DaemonSet, HASH_LABEL, KIND, SetStatus};
use parking_lot::Mutex;
use plan::{Input, Plan, plan, revisions_to_delete};
use serde_json::{Value, json};
use skep_client::{Change, Informer, WriteOptions, typed};
use skep_object::{LabelSelector, Meta, Object, Status};
use skep_views::collections::DAEMON_SETS;
use skep_views::{Node, NodeObject, PodObject, View};
use std::collections::HashSet;
use std::sync::Arc;

const CONTROLLER: &str = "daemon-set-controller";
/// Source of its events.
const COMPONENT: &str = "daemonset-controller";

struct Controller {
    sets: Informer,
    pods: Informer,
    by_owner: PodsByOwner,
    nodes: Informer,
    history: History,
    writer: PodWriter,
    writes: ObservedWrites,
    backoff: Mutex<Backoff>,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let client = context.client(CONTROLLER);
    let controller = Arc::new(Controller {
        sets: context.informers.of(&DAEMON_SETS),
        pods: context.informers.pods.clone(),
        by_owner: context.pods.clone(),
        nodes: context.informers.nodes.clone(),
        history: History::new(client.clone(), context),
        writer: PodWriter::new(client, COMPONENT),
        writes: ObservedWrites::default(),
        backoff: Mutex::default(),
    });
    let queue = Queue::default();
    enqueue_objects(&controller.sets, &queue);
    enqueue_controllers(&controller.pods, &queue, KIND);
    let selectors = Selectors::follow(&controller.sets, selector);
    enqueue(&controller.pods, &queue, move |change| selectors.adopters(change));
    let all = controller.sets.clone();
    enqueue(&context.informers.nodes, &queue, move |change| {
        if affects_scheduling(change) {
            all.list().iter().map(|set| Key::of(set)).collect()
        } else {
            Vec::new()
        }
    });
    work("daemonset", &queue, 2, move |key| {
        let controller = controller.clone();
        async move { controller.reconcile(&key).await }
    });
}

/// Whether a change of a node may change which daemon pods belong on it.
fn affects_scheduling(change: &Change) -> bool {
    let (Some(old), Some(new)) = (&change.old, &change.new) else { return true };
    old.meta().labels != new.meta().labels || Node::of(old).spec.taints != Node::of(new).spec.taints
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        if !self.writer.writes.observed(key, &self.pods)
            || !self.writes.observed(key, &self.sets)
            || !self.history.observed(key)
        {
            return Ok(Some(CACHE_RETRY));
        }
        let Some(object) = self.sets.get(&key.namespace, &key.name) else { return Ok(None) };
        // The garbage collector may delete the pods of a deleted DaemonSet at any time, so they are not managed any more.
        if object.meta().deleting() {
            return Ok(None);
        }
        let set: DaemonSet = typed::decode(&object)?;
        let Some(selector) = LabelSelector::from_structure(Some(&set.spec.selector)) else {
            return Ok(None);
        };
        let meta = object.meta();
        let reference = controller_reference(API_VERSION, KIND, &meta.name, &meta.uid);
        let pods = self.by_owner.candidates(&key.namespace, &meta.uid, &selector);
        let matches = |pod: &Meta| selector.matches(&pod.labels);
        let pods = self.writer.claim(key, meta, &reference, pods, matches).await?;
        let owner = Owner {
            api_version: API_VERSION,
            kind: KIND,
            object: &object,
            hash_label: HASH_LABEL,
            selector: &selector,
            template: &set.spec.template,
            collisions: set.status.collision_count,
        };
        let mut synced = self.history.sync(key, &owner).await?;
        let hash = self.current_hash(key, &mut synced, &pods).await?;
        let nodes = NodeObject::all(self.nodes.list());
        let backoff_key = |node: &str| BackoffKey {
            uid: set.metadata.meta.uid.to_string(),
            generation: set.status.observed_generation,
            node: node.to_owned(),
        };
        let now = Timestamp::now();
        let plan = plan(&Input {
            set: &set,
            nodes: &nodes,
            pods: &pods,
            hash: &hash,
            collisions: synced.collisions,
            now,
            backoff: &|node| self.backoff.lock().remaining(&backoff_key(node), now),
        });
        for node in &plan.failed {
            self.backoff.lock().failed(backoff_key(node), now);
        }
        let result = self.apply_plan(key, &object, &set, &hash, &plan).await;
        if result.is_ok() {
            self.clean_up(key, &set, &synced, &pods).await?;
        }
        self.write_status(key, &object, &set.status, &plan.status).await?;
        result.map(|()| plan.requeue_after)
    }

    /// The hash of the current template. Duplicate revisions are merged, and their pods relabelled.
    async fn current_hash(
        &self,
        key: &Key,
        synced: &mut Synced,
        pods: &[PodObject],
    ) -> Result<String, Status> {
        let update = &synced.update;
        let hash = match update.label(HASH_LABEL) {
            Some(hash) => hash.to_owned(),
            None => {
                self.history.label(key, HASH_LABEL, update.name()).await?;
                update.name().to_owned()
            }
        };
        let (duplicates, others): (Vec<Revision>, Vec<Revision>) =
            std::mem::take(&mut synced.others).into_iter().partition(|r| r.data == synced.update.data);
        synced.others = others;
        if !duplicates.is_empty() {
            let of_duplicate = |pod: &&PodObject| {
                let label = pod.meta().labels.get(HASH_LABEL);
                label.is_some_and(|l| duplicates.iter().any(|t| t.label(HASH_LABEL) == Some(l)))
            };
            for pod in pods.iter().filter(of_duplicate) {
                let patch = json!({"metadata": {"labels": {HASH_LABEL: hash}}});
                self.writer.patch(key, &pod.meta().name, patch).await?;
            }
            let names: Vec<String> = duplicates.iter().map(|t| t.name().to_owned()).collect();
            self.history.delete(key, &names).await?;
        }
        Ok(hash)
    }

    async fn apply_plan(
        &self,
        key: &Key,
        object: &Object,
        set: &DaemonSet,
        hash: &str,
        plan: &Plan,
    ) -> Result<(), Status> {
        let about = reference(API_VERSION, KIND, object);
        for (warning, reason, message) in &plan.events {
            if *warning {
                self.writer.events.warning(&about, reason, message.clone());
            } else {
                self.writer.events.normal(&about, reason, message.clone());
            }
        }
        let missing: Vec<Value> = plan.create.iter().map(|node| set.pod(node, hash)).collect();
        let created = self.writer.create(key, &about, &missing).await.map_err(|(_, status)| status);
        self.writer.delete(key, &about, &plan.delete).await?;
        created
    }

    async fn clean_up(
        &self,
        key: &Key,
        set: &DaemonSet,
        synced: &Synced,
        pods: &[PodObject],
    ) -> Result<(), Status> {
        let live: HashSet<&str> =
            pods.iter().filter_map(|p| p.meta().labels.get(HASH_LABEL)).map(|l| &**l).collect();
        let others = synced.others.iter().map(|r| (r.name(), r.label(HASH_LABEL).unwrap_or_default()));
        let limit = set.spec.revision_history_limit.unwrap_or(10);
        self.history.delete(key, &revisions_to_delete(others, limit, &live)).await
    }

    async fn write_status(
        &self,
        key: &Key,
        object: &Object,
        before: &SetStatus,
        status: &SetStatus,
    ) -> Result<(), Status> {
        let mut tree = object.value();
        // The first status is written even if all numbers are zero.
        if before == status && tree["status"].get("numberReady").is_some() {
            return Ok(());
        }
        status.write(&mut tree["status"]);
        let target = DAEMON_SETS.item(&key.namespace, &key.name).sub("status");
        match self.writer.client.update(&target, tree, &WriteOptions::default()).await {
            Ok(set) => {
                self.writes.record(key, set.revision());
                Ok(())
            }
            Err(status) if status.is_not_found() => Ok(()),
            Err(status) => Err(status),
        }
    }
}
