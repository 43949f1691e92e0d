//! The garbage collector: deletes objects whose owners are deleted.

mod graph;
mod watches;

use crate::reconcile::{ignore_missing, work_with};
use crate::runtime::{Outcome, Queue};
use crate::{Context, ManagedResource};
use futures::StreamExt;
use graph::{Action, Graph, Node, Uid};
use parking_lot::{Mutex, RwLock};
use serde_json::{Value, json};
use skep_client::{
    Change, Client, ClientExt, DeleteOptions, Informer, Patch, Propagation, Recorder, Reference, Target,
    WriteOptions,
};
use skep_object::meta::OwnerReference;
use skep_object::{GroupResource, GroupVersion, Meta, Status};
use skep_views::collections::CUSTOM_RESOURCE_DEFINITIONS;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use watches::Watches;

/// Delay before an owner that waits for its dependents is checked again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Number of objects that are reconciled at the same time.
const WORKERS: usize = 20;

/// Number of an owner's dependents that are changed at the same time.
const CONCURRENT_CHANGES: usize = 16;

/// How long the first list of a resource may take. A custom resource cannot be listed while its conversion webhook is down.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

struct Collector {
    client: Arc<dyn Client>,
    events: Recorder,
    graph: Mutex<Graph>,
    /// All resources ever watched, each in its latest version; graph nodes refer to them by index, so none is removed.
    resources: RwLock<Vec<ManagedResource>>,
    served: watch::Receiver<Vec<ManagedResource>>,
    /// The names of the CustomResourceDefinitions whose deletion was seen.
    deleted_definitions: Mutex<HashSet<Box<str>>>,
    /// The resources whose objects are not in the graph yet, and since when they are watched.
    unlisted: Mutex<HashMap<usize, Instant>>,
}

/// Starts the collector once all resources have been listed, or after [`LIST_TIMEOUT`].
pub(crate) async fn start(context: &Context) {
    let client = context.client("generic-garbage-collector");
    let collector = Arc::new(Collector {
        events: Recorder::start(client.clone(), "garbage-collector-controller", ""),
        client,
        graph: Mutex::default(),
        resources: RwLock::default(),
        served: context.config.resources.clone(),
        deleted_definitions: Mutex::default(),
        unlisted: Mutex::default(),
    });
    let queue = Queue::default();
    let mut resources = context.config.resources.clone();
    let mut watched = Watches::new(collector.clone(), queue.clone());
    let first = resources.borrow_and_update().clone();
    let informers: Vec<Informer> = first.iter().map(|r| context.informers.of(&r.collection)).collect();
    for (resource, informer) in first.iter().zip(&informers) {
        watched.watch(resource.clone(), informer.clone()).await;
    }
    let deadline = Instant::now() + LIST_TIMEOUT;
    for (resource, informer) in first.iter().zip(&informers) {
        if tokio::time::timeout_at(deadline, informer.synced()).await.is_err() {
            tracing::warn!("garbage collection is incomplete while {}", cannot_list(resource));
        }
    }
    let client = context.client("kube-controller-manager");
    tokio::spawn(async move {
        while resources.changed().await.is_ok() {
            let now = resources.borrow_and_update().clone();
            watched.change(now, &client).await;
        }
    });
    work_with("garbage", &queue, WORKERS, &collector, |it, key| async move { it.reconcile(&key.name).await });
}

impl Collector {
    /// Updates the graph, and returns the objects to reconcile.
    fn update_graph(&self, resource: usize, change: &Change) -> Vec<Uid> {
        if let (Some(old), None) = (&change.old, &change.new)
            && self.resources.read()[resource].collection == CUSTOM_RESOURCE_DEFINITIONS
        {
            self.deleted_definitions.lock().insert(old.meta().name.clone());
        }
        let mut graph = self.graph.lock();
        let mut affected = Vec::new();
        match (&change.old, &change.new) {
            (Some(old), Some(new)) if old.meta().uid != new.meta().uid => {
                affected.extend(graph.remove(&old.meta().uid));
                affected.extend(graph.upsert(resource, new));
            }
            (Some(_), Some(new)) => affected.extend(graph.upsert(resource, new)),
            (None, Some(new)) => {
                affected.extend(graph.upsert(resource, new));
                // A former watch has added the object, and its deletion may have failed while its version was not served.
                if affected.is_empty() {
                    affected.push(new.meta().uid.clone());
                }
            }
            (Some(old), None) => affected.extend(graph.remove(&old.meta().uid)),
            (None, None) => {}
        }
        affected.retain(|uid| graph.needs_action(uid));
        affected
    }

    fn target(&self, node: &Node) -> Target {
        self.resources.read()[node.resource].collection.item(&node.meta().namespace, &node.meta().name)
    }

    fn node(&self, uid: &str) -> Option<Node> {
        self.graph.lock().get(uid).cloned()
    }

    /// Carries out the next action for an object.
    async fn reconcile(&self, uid: &str) -> Outcome {
        let unlisted = self.unlisted.lock().iter().map(|(resource, since)| (*since, *resource)).min();
        let (node, action, invalid) = {
            let graph = self.graph.lock();
            (graph.get(uid).cloned(), graph.next_action(uid), graph.invalid_owners(uid))
        };
        let Some(node) = node else { return Ok(None) };
        invalid.iter().for_each(|owner| self.report_invalid_owner(&node, owner));
        match action {
            Action::Keep => Ok(None),
            Action::CheckOwners(owners) => {
                for owner in owners {
                    // An unknown kind may become known later.
                    let Some(resource) = self.resource_of(&owner) else { continue };
                    if resource.namespaced && node.meta().namespace.is_empty() {
                        self.report_invalid_owner(&node, &owner);
                        return Ok(None);
                    }
                    if self.is_missing(&node, &owner, &resource).await? {
                        self.graph.lock().mark_absent(&owner.uid, &node.meta().namespace);
                    }
                }
                // An existing owner that is not in the graph yet will be seen soon.
                let again = matches!(self.graph.lock().next_action(uid), Action::CheckOwners(_));
                Ok(Some(if again { RETRY_DELAY } else { Duration::from_millis(1) }))
            }
            Action::Delete { foreground } => {
                self.delete(&node, foreground.then_some(Propagation::Foreground)).await?;
                Ok(None)
            }
            Action::RemoveOwners(owners) => {
                self.remove_owners(&node, &owners).await?;
                Ok(None)
            }
            Action::DeleteDependents(dependents) => {
                self.change_dependents(dependents, None).await?;
                Ok(Some(RETRY_DELAY))
            }
            Action::OrphanDependents(dependents) => {
                self.change_dependents(dependents, Some(uid.into())).await?;
                Ok(Some(RETRY_DELAY))
            }
            Action::Unblock => {
                self.unblock(&node).await?;
                Ok(None)
            }
            Action::RemoveFinalizer(finalizer) => {
                if let Some((since, resource)) = unlisted {
                    if since.elapsed() < LIST_TIMEOUT {
                        return Ok(Some(Duration::from_secs(1)));
                    }
                    // An unknown dependent would keep its reference, and be deleted once it is listed.
                    if finalizer == graph::ORPHAN {
                        let why = cannot_list(&self.resources.read()[resource]);
                        let message =
                            format!("the deletion waits, so that no dependent is lost, while {why}");
                        self.events.warning(&self.reference(&node), "DependentsUnknown", message);
                        return Ok(Some(LIST_TIMEOUT));
                    }
                }
                // Another finalizer may keep the object for long, so the dependents that do not block its deletion are deleted now. It does
                // not wait for them: after an error, they are deleted when it is gone.
                let left = self.graph.lock().undeleted(uid);
                if let Err(status) = self.change_dependents(left, None).await {
                    tracing::debug!(owner = node.meta().key(), %status, "cannot delete a dependent");
                }
                self.remove_finalizer(&node, finalizer).await?;
                Ok(None)
            }
        }
    }

    fn reference(&self, node: &Node) -> Reference {
        let kind = self.resources.read()[node.resource].kind.clone();
        let Meta { namespace, name, uid, .. } = node.meta();
        Reference {
            api_version: kind.group_version().to_string(),
            kind: kind.kind.to_string(),
            namespace: namespace.to_string(),
            name: name.to_string(),
            uid: uid.to_string(),
            field_path: String::new(),
        }
    }

    /// Records that an object names an owner in another namespace, which cannot own it.
    fn report_invalid_owner(&self, dependent: &Node, owner: &OwnerReference) {
        let (about, namespace) = (self.reference(dependent), &dependent.meta().namespace);
        let OwnerReference { api_version, kind, name, .. } = owner;
        let message =
            format!("ownerRef {api_version}/{kind} {name} does not exist in namespace {namespace:?}");
        self.events.warning(&about, "OwnerRefInvalidNamespace", message);
    }

    /// The resource of an owner, even if it is no longer served.
    fn resource_of(&self, owner: &OwnerReference) -> Option<ManagedResource> {
        let version = GroupVersion::parse(&owner.api_version);
        let wanted = |r: &&ManagedResource| r.kind.kind == *owner.kind && r.kind.group == version.group;
        let served = self.served.borrow().iter().find(wanted).cloned();
        served.or_else(|| self.resources.read().iter().rfind(wanted).cloned())
    }

    /// Whether an owner does not exist or is another object with the same name.
    async fn is_missing(
        &self,
        dependent: &Node,
        owner: &OwnerReference,
        resource: &ManagedResource,
    ) -> Result<bool, Status> {
        let namespace = if resource.namespaced { &*dependent.meta().namespace } else { "" };
        match self.client.get(&resource.collection.item(namespace, &owner.name)).await {
            Ok(found) => Ok(found.meta().uid != owner.uid),
            Err(status) if status.is_missing(&owner.name) => Ok(true),
            // The objects of a resource that is not served may still exist.
            Err(status) if status.is_not_found() => self.is_undefined(resource).await,
            Err(status) => Err(status),
        }
    }

    /// Whether the definition of a resource was deleted, and with it all objects.
    async fn is_undefined(&self, resource: &ManagedResource) -> Result<bool, Status> {
        let name = resource.group_resource().to_string();
        if !self.deleted_definitions.lock().contains(name.as_str()) {
            return Ok(false);
        }
        Ok(self.client.find(&CUSTOM_RESOURCE_DEFINITIONS.object(name)).await?.is_none())
    }

    /// Deletes the dependents of an owner, or removes it from them if it orphans them. Returns the first error: one dependent that
    /// cannot be changed, or only slowly, does not delay the others.
    async fn change_dependents(&self, dependents: Vec<Uid>, orphaned_by: Option<Uid>) -> Result<(), Status> {
        let changes = dependents.into_iter().map(|uid| self.change_dependent(uid, orphaned_by.clone()));
        let results: Vec<_> =
            futures::stream::iter(changes).buffer_unordered(CONCURRENT_CHANGES).collect().await;
        results.into_iter().collect()
    }

    /// A dependent with other owners is not deleted, and only loses its references to deleted ones.
    async fn change_dependent(&self, uid: Uid, orphaned_by: Option<Uid>) -> Result<(), Status> {
        let Some(dependent) = self.node(&uid) else { return Ok(()) };
        if let Some(owner) = orphaned_by {
            return self.remove_owners(&dependent, &[owner]).await;
        }
        let action = self.graph.lock().next_action(&uid);
        let policy = match action {
            Action::Delete { foreground: true } => Propagation::Foreground,
            Action::Delete { foreground: false } => Propagation::Background,
            Action::RemoveOwners(owners) => return self.remove_owners(&dependent, &owners).await,
            _ => return Ok(()),
        };
        self.delete(&dependent, Some(policy)).await
    }

    /// Deletes exactly this object: not a newer one with the same name, and not if its owner references have changed. Since each
    /// resource has its own watch, that change may be seen after the deletion of the former owner.
    async fn delete(&self, node: &Node, propagation: Option<Propagation>) -> Result<(), Status> {
        let target = self.target(node);
        let Some(now) = self.client.find(&target).await? else { return Ok(()) };
        if now.meta().uid != node.meta().uid {
            return Ok(());
        }
        if now.meta().owner_references != node.meta().owner_references {
            let resource = GroupResource::new(
                target.collection.group_version.group.clone(),
                target.collection.resource.clone(),
            );
            return Err(Status::stale(&resource, &target.name));
        }
        let options = DeleteOptions {
            uid: Some(now.meta().uid.to_string()),
            revision: Some(now.revision()),
            propagation: propagation.or_else(|| Some(propagation_policy(now.meta()))),
            ..DeleteOptions::default()
        };
        ignore_missing(self.client.delete(&target, &options).await.map(|_| ()))
    }

    async fn remove_owners(&self, node: &Node, owners: &[Uid]) -> Result<(), Status> {
        self.change(node, |tree| {
            let list = tree.pointer_mut("/metadata/ownerReferences").and_then(Value::as_array_mut)?;
            let before = list.len();
            list.retain(|o| !owners.iter().any(|uid| o["uid"] == **uid));
            let left = Value::Array(list.clone());
            (before != list.len()).then(|| json!({"ownerReferences": left}))
        })
        .await
    }

    async fn unblock(&self, node: &Node) -> Result<(), Status> {
        self.change(node, |tree| {
            let list = tree.pointer_mut("/metadata/ownerReferences").and_then(Value::as_array_mut)?;
            let mut changed = false;
            for owner in list.iter_mut().filter(|owner| owner["blockOwnerDeletion"] == true) {
                owner["blockOwnerDeletion"] = false.into();
                changed = true;
            }
            let references = Value::Array(list.clone());
            changed.then(|| json!({"ownerReferences": references}))
        })
        .await
    }

    async fn remove_finalizer(&self, node: &Node, finalizer: &str) -> Result<(), Status> {
        self.change(node, |tree| {
            let list = tree.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut)?;
            let before = list.len();
            list.retain(|f| f != finalizer);
            let left = Value::Array(list.clone());
            (before != list.len()).then(|| json!({"finalizers": left}))
        })
        .await
    }

    /// Patches metadata of the current object, with its resource version as precondition. After a conflict, the next attempt sees
    /// whether the object was replaced.
    async fn change(&self, node: &Node, edit: impl Fn(&mut Value) -> Option<Value>) -> Result<(), Status> {
        let target = self.target(node);
        let Some(object) = self.client.find(&target).await? else { return Ok(()) };
        if object.meta().uid != node.meta().uid {
            return Ok(());
        }
        let Some(mut metadata) = edit(&mut object.value()) else { return Ok(()) };
        metadata["uid"] = (*node.meta().uid).into();
        metadata["resourceVersion"] = object.revision().to_string().into();
        let patch = Patch::Merge(json!({"metadata": metadata}));
        ignore_missing(self.client.patch(&target, &patch, &WriteOptions::default()).await.map(|_| ()))
    }
}

fn cannot_list(resource: &ManagedResource) -> String {
    let name = resource.group_resource();
    format!("{name} cannot be listed: `kubectl get {name} -A` shows the cause")
}

/// The propagation policy for an object's own dependents, as its finalizers request it.
fn propagation_policy(meta: &Meta) -> Propagation {
    let has = |finalizer: &str| meta.finalizers.iter().any(|f| **f == *finalizer);
    match (has(graph::ORPHAN), has(graph::FOREGROUND)) {
        (true, _) => Propagation::Orphan,
        (_, true) => Propagation::Foreground,
        _ => Propagation::Background,
    }
}

#[cfg(test)]
mod tests;
