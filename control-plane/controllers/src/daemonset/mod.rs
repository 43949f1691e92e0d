//! The DaemonSet controller: one pod on every eligible node. While all pods have the current template, a round plans only the nodes
//! that have changed, or whose pods have.

mod backoff;
mod model;
mod plan;
mod rolling;

use crate::Context;
use crate::changes::{Changes, Names};
use crate::history::{History, Owner, Revision, Synced};
use crate::objects::{controller_reference, reference};
use crate::podwriter::PodWriter;
use crate::reconcile::{StatusWriter, record_events, work_with};
use crate::runtime::{CACHE_RETRY, Key, Outcome, Queue, enqueue, enqueue_objects};
use crate::selectors::{Selectors, selector};
use backoff::{Backoff, BackoffKey};
use jiff::Timestamp;
use model::{API_VERSION, DaemonSet, HASH_LABEL, KIND, SetStatus, target};
use parking_lot::Mutex;
use plan::{BURST, Counts, Input, Plan, plan, revisions_to_delete};
use serde_json::{Value, json};
use skep_client::{Change, Indexer, Informer, typed};
use skep_object::{LabelSelector, Meta, Object, Status};
use skep_views::collections::DAEMON_SETS;
use skep_views::{Node, NodeObject, Pod, PodObject, View};
use std::collections::HashSet;
use std::sync::Arc;

const CONTROLLER: &str = "daemon-set-controller";
/// Source of its events.
const COMPONENT: &str = "daemonset-controller";

/// Finds the pods of DaemonSets by the uid of the set and their node.
const PODS_BY_NODE: Indexer = Indexer {
    name: "daemon node",
    terms: |pod, add| {
        if let Some(set) = pod.meta().controller().filter(|owner| &*owner.kind == KIND) {
            add((&set.uid, target(&Pod::of(pod)).unwrap_or_default()));
        }
    },
};

/// A DaemonSet whose pods all have the current template.
struct Settled {
    uid: Box<str>,
    generation: i64,
    hash: String,
    counts: Counts,
}

/// What a round plans.
struct Scope {
    nodes: Vec<Arc<Object>>,
    pods: Vec<Arc<Object>>,
    /// The numbers of the last round, and the nodes that have changed since; `None` if all nodes are planned.
    since: Option<(Counts, Names)>,
}

struct Controller {
    sets: Informer,
    pods: Informer,
    nodes: Informer,
    history: History,
    writer: PodWriter,
    status: StatusWriter,
    backoff: Mutex<Backoff>,
    /// By the names of nodes.
    changes: Changes<Settled>,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let client = context.client(CONTROLLER);
    let controller = Arc::new(Controller {
        status: StatusWriter::new(client.clone(), DAEMON_SETS),
        sets: context.informers.of(&DAEMON_SETS),
        pods: context.informers.pods.clone(),
        nodes: context.informers.nodes.clone(),
        history: History::new(client.clone(), context),
        writer: PodWriter::new(client, COMPONENT),
        backoff: Mutex::default(),
        changes: Changes::default(),
    });
    let queue = Queue::default();
    enqueue_objects(&controller.sets, &queue);
    let handler = controller.clone();
    enqueue(&controller.pods, &queue, move |change| handler.pod_changed(change));
    let selectors = Selectors::follow(&controller.sets, selector);
    enqueue(&controller.pods, &queue, move |change| selectors.adopters(change));
    let handler = controller.clone();
    enqueue(&controller.nodes, &queue, move |change| handler.node_changed(change));
    work_with("daemonset", &queue, 2, &controller, |it, key| async move { it.reconcile(&key).await });
}

/// Whether a change of a node may change which daemon pods belong on it.
fn affects_scheduling(change: &Change) -> bool {
    let (Some(old), Some(new)) = (&change.old, &change.new) else { return true };
    old.meta().labels != new.meta().labels || Node::of(old).spec.taints != Node::of(new).spec.taints
}

fn has_hash(pod: &Meta, hash: &str) -> bool {
    pod.labels.get(HASH_LABEL).is_some_and(|label| **label == *hash)
}

impl Controller {
    /// Records the node of a pod for its DaemonSet, before and after the change.
    fn pod_changed(&self, change: &Change) -> Vec<Key> {
        let note = |pod: &Arc<Object>| {
            let set = pod.meta().controller().filter(|owner| &*owner.kind == KIND)?;
            let key = Key::new(&pod.meta().namespace, &set.name);
            self.changes.note(&key, target(&Pod::of(pod)).unwrap_or_default());
            Some(key)
        };
        let mut keys: Vec<Key> = change.old.iter().chain(&change.new).filter_map(note).collect();
        keys.dedup();
        keys
    }

    fn node_changed(&self, change: &Change) -> Vec<Key> {
        let Some(node) = change.latest().filter(|_| affects_scheduling(change)) else { return Vec::new() };
        let keys: Vec<Key> = self.sets.list().iter().map(|set| Key::of(set)).collect();
        keys.iter().for_each(|key| self.changes.note(key, &node.meta().name));
        keys
    }

    /// Begins a round: the changed nodes with their pods, if these can be planned alone, and otherwise all.
    fn scope(&self, key: &Key, set: &Meta, selector: &LabelSelector, hash: Option<&str>) -> Scope {
        if let Some((last, changed)) = self.changes.take(key)
            && (&last.uid, last.generation, Some(&*last.hash)) == (&set.uid, set.generation, hash)
            && self.pods.adoptable(&key.namespace, selector).is_empty()
        {
            let pods_of = |node: &str| self.pods.indexed(&key.namespace, &PODS_BY_NODE, (&set.uid, node));
            let pods: Vec<Arc<Object>> = changed.iter().flat_map(|node| pods_of(node)).collect();
            if pods.iter().all(|pod| has_hash(pod.meta(), &last.hash)) {
                let nodes = changed.iter().filter_map(|node| self.nodes.get("", node)).collect();
                return Scope { nodes, pods, since: Some((last.counts, changed)) };
            }
        }
        Scope { nodes: self.nodes.list(), pods: self.pods.claimable(set, selector), since: None }
    }

    async fn reconcile(&self, key: &Key) -> Outcome {
        if !self.writer.writes.observed(key, &self.pods)
            || !self.status.writes.observed(key, &self.sets)
            || !self.history.observed(key)
        {
            return Ok(Some(CACHE_RETRY));
        }
        // The garbage collector may delete the pods of a deleted DaemonSet at any time, so they are not managed any more.
        let Some(object) = self.sets.get(&key.namespace, &key.name).filter(|set| !set.meta().deleting())
        else {
            self.changes.forget(key);
            return Ok(None);
        };
        let set: DaemonSet = typed::decode(&object)?;
        let Some(selector) = LabelSelector::from_structure(Some(&set.spec.selector)) else {
            return Ok(None);
        };
        let meta = object.meta();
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
        let Scope { nodes, pods, since } = self.scope(key, meta, &selector, synced.update.label(HASH_LABEL));
        let reference = controller_reference(API_VERSION, KIND, &meta.name, &meta.uid);
        let matches = |pod: &Meta| selector.matches(&pod.labels);
        let pods = self.writer.claim(key, meta, &reference, PodObject::all(pods), matches).await?;
        let hash = self.current_hash(key, &mut synced, &pods).await?;
        let backoff_key = |node: &str| BackoffKey {
            uid: set.metadata.uid.to_string(),
            generation: set.status.observed_generation,
            node: node.to_owned(),
        };
        let now = Timestamp::now();
        let (plan, counts) = {
            let input = Input {
                set: &set,
                nodes: &NodeObject::all(nodes),
                pods: &pods,
                hash: &hash,
                collisions: synced.collisions,
                now,
                backoff: &|node| self.backoff.lock().remaining(&backoff_key(node), now),
            };
            let mut plan = plan(&input);
            let settles = plan.is_final() && pods.iter().all(|pod| has_hash(pod.meta(), &hash));
            let counts = since.or_else(|| settles.then(Default::default)).map(|(mut counts, changed)| {
                plan.status = counts.update(&changed, &input);
                counts
            });
            (plan, counts.filter(|_| settles))
        };
        for node in &plan.failed {
            self.backoff.lock().failed(backoff_key(node), now);
        }
        let result = self.apply_plan(key, &object, &set, &hash, &plan).await;
        if result.is_ok() {
            self.clean_up(key, &set, &synced, &pods).await?;
        }
        self.write_status(key, &object, &set.status, &plan.status).await?;
        result?;
        if let Some(counts) = counts {
            let (uid, generation) = (meta.uid.clone(), meta.generation);
            self.changes.settle(key, Settled { uid, generation, hash, counts });
        }
        // The next pods are created without a rest.
        Ok(if plan.create.len() == BURST { Some(CACHE_RETRY) } else { plan.requeue_after })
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
        record_events(&self.writer.events, &about, &plan.events);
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
        let limit = set.spec.revision_history_limit.unwrap_or(10) as usize;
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
        self.status.write(key, tree).await
    }
}
