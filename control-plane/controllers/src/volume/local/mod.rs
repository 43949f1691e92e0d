//! The provisioner of local volumes: directories that the agents of the nodes make and delete. Annotations of the Node objects carry
//! the requests ([`skep_object::local_volumes`]).

mod capacity;
mod class;
mod model;
mod plan;
mod terms;
#[cfg(test)]
mod tests;

use crate::Context;
use crate::reconcile::{ignore_missing, work_with};
use crate::runtime::{CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, enqueue};
use jiff::Timestamp;
use model::{
    Claim, Node, Volume, has_finalizer, is_elsewhere, node_of_claim, node_of_volume, without_finalizer,
};
use parking_lot::Mutex;
use plan::{Action, Progress, RETRY_SECONDS, discarded, plan, without_node};
use serde_json::{Value, json};
use skep_client::{
    Client, ClientExt, Collection, DeleteOptions, Indexer, Informer, Patch, Recorder, Reference, WriteOptions,
};
use skep_object::local_volumes::{self, render_requests};
use skep_object::volume::class_of;
use skep_object::well_known::SELECTED_NODE;
use skep_object::{Object, Status};
use skep_views::collections::{
    CSI_STORAGE_CAPACITIES, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, STORAGE_CLASSES,
};
use skep_views::{
    FromTree, Header, PersistentVolume, PersistentVolumeClaim, StorageClass, Text, View, VolumeDetails,
};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = crate::LOCAL_VOLUMES;

/// Finds CSIStorageCapacities by the uid of their node.
const BY_NODE: Indexer =
    Indexer { name: "node", terms: |object, add| add(("", capacity::node_uid(&object.meta().name))) };

/// An informer, and the writes that it must have seen before the next plan.
struct Source {
    informer: Informer,
    writes: ObservedWrites,
}

impl Source {
    fn new(informer: Informer) -> Self {
        Source { informer, writes: ObservedWrites::default() }
    }

    fn is_current(&self, key: &Key) -> bool {
        self.writes.observed(key, &self.informer)
    }

    fn wrote(&self, key: &Key, object: &Object) {
        self.writes.record(key, object.revision());
    }
}

/// Nodes with their claims that need volumes, and with their volumes; the latter have keys without namespace.
type NodeIndex = Arc<Mutex<BTreeSet<(String, Key)>>>;

struct Controller {
    client: Arc<dyn Client>,
    events: Recorder,
    nodes: Source,
    claims: Source,
    volumes: Source,
    capacities: Source,
    classes: Informer,
    index: NodeIndex,
    progress: Mutex<HashMap<String, Progress>>,
}

const CLAIM: &str = "PersistentVolumeClaim";
const VOLUME: &str = "PersistentVolume";

/// A reference for events, from the namespace, name and UID.
fn named(kind: &str, names: [Text; 3]) -> Reference {
    let [namespace, name, uid] = names.map(|text| text.to_string());
    let (api_version, kind) = ("v1".to_owned(), kind.to_owned());
    Reference { api_version, kind, namespace, name, uid, field_path: String::new() }
}

/// The reference to a claim or volume.
fn reference(kind: &str, tree: &Value) -> Reference {
    let meta = Header::from_tree(tree).metadata;
    named(kind, [meta.namespace, meta.name, meta.uid])
}

/// The reference to the claim of a volume.
fn claim_of(volume: &Value) -> Reference {
    let claim = VolumeDetails::from_tree(volume).spec.claim.unwrap_or_default();
    named(CLAIM, [claim.namespace, claim.name, claim.uid])
}

fn is_own_class(class: &Object) -> bool {
    StorageClass::of(class).provisioner == local_volumes::PROVISIONER
}

impl Controller {
    fn new(client: Arc<dyn Client>, informer: impl Fn(Collection) -> Informer) -> Self {
        Controller {
            events: Recorder::start(client.clone(), NAME, ""),
            client,
            nodes: Source::new(informer(NODES)),
            claims: Source::new(informer(PERSISTENT_VOLUME_CLAIMS)),
            volumes: Source::new(informer(PERSISTENT_VOLUMES)),
            capacities: Source::new(informer(CSI_STORAGE_CAPACITIES)),
            classes: informer(STORAGE_CLASSES),
            index: NodeIndex::default(),
            progress: Mutex::default(),
        }
    }

    /// The claims and volumes of a node.
    fn objects_of(&self, node: &str) -> (Vec<Claim>, Vec<Volume>) {
        let index = self.index.lock();
        let entries = index.range((node.to_owned(), Key::new("", ""))..).take_while(|(of, _)| of == node);
        let keys: Vec<Key> = entries.map(|(_, key)| key.clone()).collect();
        drop(index);
        let (of_volumes, of_claims): (Vec<Key>, Vec<Key>) =
            keys.into_iter().partition(|key| key.namespace.is_empty());
        let claim = |key: &Key| {
            // The index may be older than the informer.
            let is_here = |claim: &Arc<Object>| node_of_claim(claim).as_deref() == Some(node);
            let tree = self.claims.informer.get(&key.namespace, &key.name).filter(is_here)?.value();
            let class = self.classes.get("", class_of(&tree)).map(|class| StorageClass::decode(&class));
            Some(Claim { tree, class })
        };
        let volume = |key: &Key| {
            let tree = self.volumes.informer.get("", &key.name)?.value();
            let of = claim_of(&tree);
            let claim = self
                .claims
                .informer
                .get(&of.namespace, &of.name)
                .filter(|claim| *claim.meta().uid == *of.uid);
            Some(Volume { tree, claim: claim.map(|claim| claim.value()) })
        };
        (of_claims.iter().filter_map(claim).collect(), of_volumes.iter().filter_map(volume).collect())
    }

    async fn reconcile(&self, name: &str) -> Outcome {
        let key = Key::new("", name);
        let sources = [&self.nodes, &self.claims, &self.volumes, &self.capacities];
        if !sources.iter().all(|source| source.is_current(&key)) {
            return Ok(Some(CACHE_RETRY));
        }
        let (waiting, mut present) = self.objects_of(name);
        let now = Timestamp::now();
        let ends =
            present.iter().filter_map(|volume| terms::kept_until(&volume.tree)).filter(|end| *end > now);
        // The clock may jump.
        let retry = Duration::from_secs(RETRY_SECONDS.into());
        let next_end = ends.min().map(|end| end.duration_since(now).unsigned_abs().min(retry));
        let Some(object) = self.nodes.informer.get("", name) else {
            self.progress.lock().remove(name);
            self.carry_out(&key, without_node(name, &waiting, &present, now)).await?;
            return Ok(next_end);
        };
        let node = Node::read(&object);
        let progress = self.progress.lock().get(name).cloned().unwrap_or_default().of(&node);
        for volume in discarded(&node, &waiting, &present, &progress) {
            // Only the API server knows whether there is a volume, and data must not be lost.
            let found =
                self.client.find(&PERSISTENT_VOLUMES.object(volume)).await?.map(|volume| volume.value());
            present.extend(found.filter(|volume| !is_elsewhere(volume, &node)).map(Volume::from));
        }
        let plan = plan(&node, &waiting, &present, &progress, now);
        if plan.requests != node.requests {
            // The node changes the annotation as well, so the version that was read is a precondition.
            let requests = (!plan.requests.is_empty()).then(|| render_requests(&plan.requests));
            let patch = json!({"metadata": {
                "resourceVersion": object.revision().to_string(), "annotations": {local_volumes::REQUESTS: requests},
            }});
            let target = NODES.object(name);
            let written = self.client.patch(&target, &Patch::Merge(patch), &WriteOptions::default()).await?;
            self.nodes.wrote(&key, &written);
        }
        let has_problems = !plan.progress.reported.is_empty();
        self.progress.lock().insert(name.to_owned(), plan.progress);
        let done = self.carry_out(&key, plan.actions).await;
        // Also after a failure, which may concern a single volume.
        self.publish_capacity(&key, &node).await?;
        done?;
        Ok(next_end.or(has_problems.then_some(retry)))
    }

    /// Carries out all actions, and returns the first error.
    async fn carry_out(&self, key: &Key, actions: Vec<Action>) -> Result<(), Status> {
        let mut result = Ok(());
        for action in actions {
            let done = self.act(key, action).await;
            result = result.and(done);
        }
        result
    }

    async fn act(&self, key: &Key, action: Action) -> Result<(), Status> {
        let options = WriteOptions::default();
        match action {
            Action::Create(volume) => {
                let about = claim_of(&volume);
                let message =
                    format!("Successfully provisioned volume {}", Header::from_tree(&volume).metadata.name);
                match self.client.create(&PERSISTENT_VOLUMES, volume, &options).await {
                    Ok(written) => self.volumes.wrote(key, &written),
                    Err(status) if status.is_already_exists() => {}
                    Err(status) => {
                        let why = format!("cannot create the PersistentVolume: {}", status.message);
                        self.events.warning(&about, "ProvisioningFailed", why);
                        return Err(status);
                    }
                }
                self.events.normal(&about, "ProvisioningSucceeded", message);
            }
            Action::Update(volume) => self.update_volume(key, volume).await?,
            Action::Delete(volume) => {
                let meta = reference(VOLUME, &volume);
                if has_finalizer(&volume) {
                    self.update_volume(key, without_finalizer(&volume)).await?;
                }
                let preconditions = DeleteOptions { uid: Some(meta.uid), ..DeleteOptions::default() };
                ignore_missing(
                    self.client.delete(&PERSISTENT_VOLUMES.object(meta.name), &preconditions).await,
                )?;
            }
            Action::Purge(volume) => {
                let meta = Header::from_tree(&volume).metadata;
                let revision = meta.resource_version.parse().ok();
                let unchanged = DeleteOptions { revision, ..DeleteOptions::default() };
                let target = PERSISTENT_VOLUMES.object(&*meta.name);
                self.client.delete(&target, &unchanged).await?;
                let claim = claim_of(&volume);
                let end = meta.annotations.get(local_volumes::KEPT_UNTIL).unwrap_or("now");
                let message = format!(
                    "Deleting the data of the former claim {}/{}. It was kept until {end}, or until its node needed the room",
                    claim.namespace, claim.name
                );
                self.events.normal(&reference(VOLUME, &volume), "KeptDataDeleted", message);
            }
            Action::ShowCapacity(claim, capacity) => {
                let about = reference(CLAIM, &claim);
                let patch =
                    json!({"metadata": {"uid": about.uid}, "status": {"capacity": {"storage": capacity}}});
                let target = PERSISTENT_VOLUME_CLAIMS.item(&about.namespace, &about.name).sub("status");
                let written = self.client.patch(&target, &Patch::Merge(patch), &options).await?;
                self.claims.wrote(key, &written);
                self.events.normal(&about, "VolumeResizeSuccessful", "Resize volume succeeded");
            }
            Action::ReportGrowth(claim, why) => {
                let about = reference(CLAIM, &claim);
                self.events.warning(&about, "VolumeResizeFailed", why);
            }
            Action::Reschedule(claim) => {
                let meta = Header::from_tree(&claim).metadata;
                let patch = json!({"metadata": {
                    "resourceVersion": meta.resource_version,
                    "annotations": {SELECTED_NODE: null},
                }});
                let target = PERSISTENT_VOLUME_CLAIMS.item(&meta.namespace, &meta.name);
                let written = self.client.patch(&target, &Patch::Merge(patch), &options).await?;
                self.claims.wrote(key, &written);
            }
            Action::ReportClaim(claim, why) => {
                let about = reference(CLAIM, &claim);
                self.events.warning(&about, "ProvisioningFailed", why);
            }
            Action::ReportVolume(volume, why) => {
                let about = reference(VOLUME, &volume);
                self.events.warning(&about, "VolumeFailedDelete", why);
            }
        }
        Ok(())
    }

    async fn update_volume(&self, key: &Key, volume: Value) -> Result<(), Status> {
        let target = PERSISTENT_VOLUMES.object(&*Header::from_tree(&volume).metadata.name);
        let written = self.client.update(&target, volume, &WriteOptions::default()).await?;
        self.volumes.wrote(key, &written);
        Ok(())
    }

    async fn publish_capacity(&self, key: &Key, node: &Node) -> Result<(), Status> {
        let own = self.classes.filter(is_own_class);
        let own: Vec<StorageClass> = own.iter().map(|class| StorageClass::decode(class)).collect();
        let present = self.capacities.informer.indexed(capacity::NAMESPACE, &BY_NODE, ("", &node.uid));
        let present: Vec<Value> = present.iter().map(|object| object.value()).collect();
        let (all, options) = (CSI_STORAGE_CAPACITIES.within(capacity::NAMESPACE), WriteOptions::default());
        for change in capacity::changes(node, &own, &present) {
            let written = match change {
                capacity::Change::Create(object) => self.client.create(&all, object, &options).await?,
                capacity::Change::Update(object) => {
                    let target = all.object(&*Header::from_tree(&object).metadata.name);
                    self.client.update(&target, object, &options).await?
                }
                capacity::Change::Delete(name) => {
                    match self.client.delete(&all.object(name), &DeleteOptions::default()).await {
                        Err(status) if !status.is_not_found() => return Err(status),
                        _ => continue,
                    }
                }
            };
            self.capacities.wrote(key, &written);
        }
        Ok(())
    }
}

/// Keeps the index up to date with an informer, and queues the nodes whose objects change.
fn follow(informer: &Informer, index: &NodeIndex, queue: &Queue, node_of: fn(&Object) -> Option<String>) {
    let index = index.clone();
    enqueue(informer, queue, move |change| {
        let Some(key) = change.latest().map(|object| Key::of(object)) else { return Vec::new() };
        let [old, new] = [&change.old, &change.new].map(|version| version.as_deref().and_then(node_of));
        let mut index = index.lock();
        if let Some(node) = &old {
            index.remove(&(node.clone(), key.clone()));
        }
        index.extend(new.clone().map(|node| (node, key)));
        [old, new].into_iter().flatten().map(|node| Key::new("", &node)).collect()
    });
}

/// Queues nodes when they or the storage classes change.
fn watch_nodes(controller: &Controller, queue: &Queue) {
    enqueue(&controller.nodes.informer, queue, |change| {
        let read = |version: &Option<Arc<Object>>| version.as_deref().map(Node::read);
        let node = change.latest().filter(|_| read(&change.old) != read(&change.new));
        node.map(|node| Key::of(node)).into_iter().collect()
    });
    let nodes = controller.nodes.informer.clone();
    enqueue(&controller.classes, queue, move |change| {
        if ![&change.old, &change.new].into_iter().flatten().any(|class| is_own_class(class)) {
            return Vec::new();
        }
        // The empty name stands for claims without a node.
        nodes.list().iter().map(|node| Key::of(node)).chain([Key::new("", "")]).collect()
    });
    enqueue(&controller.capacities.informer, queue, |change| {
        let deleted = change.old.iter().filter(|_| change.new.is_none());
        let owners = deleted.flat_map(|object| &object.meta().owner_references);
        owners.filter(|owner| &*owner.kind == "Node").map(|owner| Key::new("", &owner.name)).collect()
    });
}

/// Starts the provisioner.
pub(crate) fn start(context: &Context) {
    let controller = Controller::new(context.client(NAME), |collection| context.informers.of(&collection));
    tokio::spawn(run(Arc::new(controller), context.config.local_volumes));
}

async fn run(controller: Arc<Controller>, creates_class: bool) {
    let Controller { nodes, claims, volumes, capacities, classes, .. } = &*controller;
    // With incomplete informers, volumes in use would look unused.
    for informer in [&nodes.informer, &claims.informer, &volumes.informer, &capacities.informer, classes] {
        informer.synced().await;
    }
    let queue = Queue::default();
    follow(&claims.informer, &controller.index, &queue, node_of_claim);
    let node_of: fn(&Object) -> Option<String> =
        |volume| node_of_volume(&PersistentVolume::of(volume).metadata.annotated_tree()).map(str::to_owned);
    follow(&volumes.informer, &controller.index, &queue, node_of);
    let of_claims = volumes.informer.clone();
    enqueue(&claims.informer, &queue, move |change| {
        let volume = change
            .new
            .as_ref()
            .and_then(|claim| of_claims.get("", &PersistentVolumeClaim::of(claim).spec.volume_name));
        volume.and_then(|volume| node_of(&volume)).map(|node| Key::new("", &node)).into_iter().collect()
    });
    watch_nodes(&controller, &queue);
    work_with(NAME, &queue, 1, &controller, |it, key| async move { it.reconcile(&key.name).await });
    tokio::join!(class::allow_growth(&controller.client, classes), async {
        if creates_class {
            class::create(&controller.client, classes).await;
        }
    });
}
