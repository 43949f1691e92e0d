//! Volume binding: a cache of PersistentVolumes in which volumes are assumed to be bound from the scheduling decision on, and
//! the writes that bind them.

use crate::core::claims::{self, ClaimState, ClaimStates, claim_state, own_claim_problem};
use crate::core::model::{Node, Pod};
use crate::{Scheduler, State};
use serde_json::{Value, json};
use skep_client::{Change, Patch, WriteOptions};
use skep_object::volume::class_of;
use skep_object::volume::matching::{NodeRef, candidates, is_accessible, node_affinity};
use skep_object::well_known::{BOUND_BY_CONTROLLER, SELECTED_NODE};
use skep_object::{Object, Status, local_volumes};
use skep_views::collections::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use skep_views::{
    ClaimObject, CsiDriver, FromTree, PersistentVolume, PersistentVolumeClaim, StorageClass, Text, View,
    VolumePhase, views,
};
use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;

/// How long to wait until the claims of a pod are bound (`bindTimeoutSeconds`).
const BIND_TIMEOUT: Duration = Duration::from_secs(600);

/// A volume selected for a claim of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AssumedVolume {
    /// Name of the volume.
    pub(crate) volume: String,
    /// Its `spec.claimRef` once it is bound.
    pub(crate) claim: Value,
}

impl AssumedVolume {
    pub(crate) fn new(volume: &str, claim: &Object) -> Self {
        let meta = claim.meta();
        let claim = json!({
            "kind": "PersistentVolumeClaim", "apiVersion": "v1",
            "namespace": meta.namespace, "name": meta.name, "uid": meta.uid,
        });
        AssumedVolume { volume: volume.to_owned(), claim }
    }
}

/// PersistentVolumes, unsorted, with their places by name.
#[derive(Debug, Default)]
struct VolumeList {
    trees: Vec<Value>,
    indexes: HashMap<Box<str>, usize>,
}

impl VolumeList {
    fn get(&self, name: &str) -> Option<&Value> {
        self.trees.get(*self.indexes.get(name)?)
    }

    fn push(&mut self, name: &str, tree: Value) {
        self.indexes.insert(name.into(), self.trees.len());
        self.trees.push(tree);
    }

    fn remove(&mut self, name: &str) -> Option<Value> {
        let index = self.indexes.remove(name)?;
        let removed = self.trees.swap_remove(index);
        if let Some(moved) = self.trees.get(index) {
            self.indexes.insert(Filed::from_tree(moved).name.into(), index);
        }
        Some(removed)
    }
}

views! {
    /// Namespace and name of a claim, from its metadata or from a reference to it.
    #[derive(Hash)]
    struct ClaimKey {
        namespace: Text = "namespace",
        name: Text = "name",
    }

    /// What a PersistentVolume is filed by.
    struct Filed {
        name: Text = "metadata" / "name",
        claim: Option<ClaimKey> = "spec" / "claimRef",
    }

    /// What the volumes for a PersistentVolumeClaim are found by.
    struct ClaimBinding {
        key: ClaimKey = "metadata",
        volume: Text = "spec" / "volumeName",
    }
}

/// Cache of all PersistentVolumes. There may be one for each pod, so it is divided by what the claims of a pod need.
#[derive(Debug, Default)]
pub(crate) struct Volumes {
    /// Those without a claim.
    free: VolumeList,
    claimed: VolumeList,
    /// Names of the claimed volumes.
    by_claim: HashMap<ClaimKey, BTreeSet<Box<str>>>,
    /// `claimRef` of volumes that are assumed to be bound, until the API confirms it.
    assumed: HashMap<Box<str>, Value>,
}

fn claim(volume: &mut Value) -> &mut Value {
    &mut volume["spec"]["claimRef"]
}

impl Volumes {
    /// One volume.
    pub(crate) fn get(&self, name: &str) -> Option<&Value> {
        self.free.get(name).or_else(|| self.claimed.get(name))
    }

    /// The volumes that matter for a claim: the one that it names, or else the one that is reserved for it, or else all that are free.
    fn for_claim(&self, claim: &Value) -> Cow<'_, [Value]> {
        let ClaimBinding { key, volume } = ClaimBinding::from_tree(claim);
        if !volume.is_empty() {
            return Cow::Borrowed(self.get(&volume).map(std::slice::from_ref).unwrap_or_default());
        }
        let names = self.by_claim.get(&key).into_iter().flatten();
        let reserved: Vec<Value> = names.filter_map(|name| self.claimed.get(name)).cloned().collect();
        // One that does not satisfy the claim is passed over.
        if candidates(claim, &reserved).is_empty() {
            Cow::Borrowed(self.free.trees.as_slice())
        } else {
            Cow::Owned(reserved)
        }
    }

    fn put(&mut self, name: &str, tree: Value) {
        if let Some(key) = Filed::from_tree(&tree).claim {
            self.by_claim.entry(key).or_default().insert(name.into());
            self.claimed.push(name, tree);
        } else {
            self.free.push(name, tree);
        }
    }

    fn take(&mut self, name: &str) -> Option<Value> {
        let free = self.free.remove(name);
        if free.is_some() {
            return free;
        }
        let tree = self.claimed.remove(name)?;
        let key = Filed::from_tree(&tree).claim.unwrap_or_default();
        if let Some(names) = self.by_claim.get_mut(&key) {
            names.remove(name);
            if names.is_empty() {
                self.by_claim.remove(&key);
            }
        }
        Some(tree)
    }

    /// Applies a change seen by the informer.
    pub(crate) fn apply(&mut self, change: &Change) {
        let Some(name) = change.latest().map(|volume| volume.meta().name.clone()) else { return };
        self.take(&name);
        let Some(volume) = &change.new else {
            self.assumed.remove(&name);
            return;
        };
        let mut tree = volume.value();
        if !claim(&mut tree).is_null() {
            self.assumed.remove(&name);
        } else if let Some(claim_ref) = self.assumed.get(&name) {
            *claim(&mut tree) = claim_ref.clone();
        }
        self.put(&name, tree);
    }

    /// Assumes that the volume is bound to its claim.
    pub(crate) fn assume(&mut self, choice: &AssumedVolume) {
        let Some(mut tree) = self.free.remove(&choice.volume) else { return };
        *claim(&mut tree) = choice.claim.clone();
        self.put(&choice.volume, tree);
        self.assumed.insert(choice.volume.as_str().into(), choice.claim.clone());
    }

    /// Makes the volume available again, unless the API has confirmed the binding.
    pub(crate) fn release(&mut self, choice: &AssumedVolume) {
        if self.assumed.get(&*choice.volume) == Some(&choice.claim) {
            self.assumed.remove(&*choice.volume);
            if let Some(mut tree) = self.take(&choice.volume) {
                *claim(&mut tree) = Value::Null;
                self.put(&choice.volume, tree);
            }
        }
    }
}

/// The nodes for which volumes are being provisioned, by namespace and name of the claim. They are known here before the claims
/// have their annotations.
pub(crate) type SelectedNodes = HashMap<(Box<str>, String), String>;

/// The claims of a pod for which volumes are provisioned, since no available one was chosen.
fn provisioned<'a>(pod: &'a Pod, choices: &[AssumedVolume]) -> Vec<&'a str> {
    let mut names = pod.claim_states.to_provision();
    names.retain(|name| choices.iter().all(|choice| choice.claim["name"] != **name));
    names
}

impl State {
    /// Remembers the node for which the pod's claims get volumes, so that another pod with these claims goes there, too.
    pub(crate) fn select_node(&mut self, pod: &Pod, choices: &[AssumedVolume], node: &str) {
        for name in provisioned(pod, choices) {
            self.selected_nodes.insert((pod.meta.namespace.clone(), name.to_owned()), node.to_owned());
        }
    }

    /// Ends [`State::select_node`]: from now on, the claims have their annotations or volumes.
    pub(crate) fn forget_selected_node(&mut self, pod: &Pod, choices: &[AssumedVolume]) {
        for name in provisioned(pod, choices) {
            self.selected_nodes.remove(&(pod.meta.namespace.clone(), name.to_owned()));
        }
    }
}

impl Scheduler {
    /// Sets the state of the pod's claims.
    pub(crate) fn with_claim_states(&self, pod: Pod, volumes: &Volumes, selected: &SelectedNodes) -> Pod {
        let (mut states, mut exclusive) = (Vec::new(), Vec::new());
        for name in &pod.claims {
            let claim = self.claims.get(&pod.meta.namespace, name);
            if let Some(why) = own_claim_problem(&pod, name, claim.as_deref().map(Object::meta)) {
                states.push((None, (name.clone(), ClaimState::Blocked(why))));
                continue;
            }
            let mut claim = claim.map(|claim| claim.value());
            let node = selected.get(&(pod.meta.namespace.clone(), name.clone()));
            if let (Some(claim), Some(node)) = (&mut claim, node) {
                claim["metadata"]["annotations"][SELECTED_NODE] = node.as_str().into();
            }
            let class = claim.as_ref().and_then(|claim| self.storage_classes.get("", class_of(claim)));
            if claim.as_ref().is_some_and(claims::exclusive) {
                exclusive.push(name.clone());
            }
            let size = claim.as_ref().map(claims::size);
            let reports_capacity = class.as_ref().is_some_and(|class| self.reports_capacity(class));
            let class = class.map(|class| class.value());
            let volumes = claim.as_ref().map(|claim| volumes.for_claim(claim)).unwrap_or_default();
            let state = claim_state(name, claim.as_ref(), &volumes, class.as_ref(), reports_capacity);
            states.push((size, (name.clone(), state)));
        }
        states.sort_by_key(|(size, _)| *size);
        Pod {
            claim_states: ClaimStates(states.into_iter().map(|(_, need)| need).collect()),
            exclusive,
            ..pod
        }
    }

    /// Whether the driver of the class has CSIStorageCapacities.
    fn reports_capacity(&self, class: &Object) -> bool {
        let provisioner = &*StorageClass::of(class).provisioner;
        let driver = || self.csi_drivers.get("", provisioner);
        let reports = |driver: Arc<Object>| CsiDriver::of(&driver).spec.storage_capacity;
        // Local volumes have no CSIDriver: no object can have a name with a slash.
        provisioner == local_volumes::PROVISIONER || driver().is_some_and(reports)
    }

    /// The volumes for the claims of a pod on a node.
    pub(crate) fn choices(&self, pod: &Pod, node: &Node) -> Vec<AssumedVolume> {
        let chosen = pod.claim_states.match_volumes(node).unwrap_or_default().into_iter();
        let claim = |name: &str| self.claims.get(&pod.meta.namespace, name);
        chosen.filter_map(|(name, volume)| Some(AssumedVolume::new(volume, &*claim(name)?))).collect()
    }

    /// Binds the claims that waited for the pod's node, or has their volumes provisioned, and waits until all are bound.
    pub(crate) async fn bind_claims(
        &self,
        pod: &Pod,
        node: &str,
        choices: &[AssumedVolume],
    ) -> Result<(), Status> {
        let waiting = pod.claim_states.unbound();
        if waiting.is_empty() {
            return Ok(());
        }
        let mut changes = self.claims.subscribe();
        for choice in choices {
            let Some(volume) = self.volumes.get("", &choice.volume) else {
                return Err(Status::unavailable(format!("PersistentVolume {} was deleted", choice.volume)));
            };
            // A volume that its creator reserved for the claim has a claimRef already.
            if PersistentVolume::of(&volume).spec.claim_ref.is_some() {
                continue;
            }
            let patch = json!({
                "metadata": {"resourceVersion": volume.revision().to_string(), "annotations": {BOUND_BY_CONTROLLER: "yes"}},
                "spec": {"claimRef": choice.claim},
            });
            let target = PERSISTENT_VOLUMES.object(choice.volume.as_str());
            self.client.patch(&target, &Patch::Merge(patch), &WriteOptions::default()).await?;
        }
        let claims = PERSISTENT_VOLUME_CLAIMS.within(&*pod.meta.namespace);
        let (provisioned, mut annotated) = (provisioned(pod, choices), 0);
        for name in &provisioned {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {SELECTED_NODE: node}}}));
            let written = self.client.patch(&claims.object(*name), &patch, &WriteOptions::default()).await?;
            annotated = annotated.max(written.revision());
        }
        let progress = |name: &str| {
            let is_annotated = provisioned.contains(&name) && self.claims.reached() >= annotated;
            let claim = self.claims.get(&pod.meta.namespace, name);
            progress(claim.as_deref(), is_annotated.then_some(node))
        };
        let all = async {
            while !waiting.iter().all(|name| progress(name) == Progress::Bound) {
                if let Some(name) = waiting.iter().find(|name| progress(name) == Progress::Failed) {
                    return Err(Status::unavailable(format!(
                        "PersistentVolumeClaim {name} was deleted, or its provisioner gave up on node {node}"
                    )));
                }
                if !next_change(&mut changes, &pod.meta.namespace, &waiting).await {
                    break;
                }
            }
            Ok(())
        };
        let late = || Status::timeout("timed out waiting for the pod's PersistentVolumeClaims to be bound");
        tokio::time::timeout(BIND_TIMEOUT, all).await.unwrap_or_else(|_| Err(late()))?;
        for name in provisioned {
            self.check_access(&pod.meta.namespace, name, node).await?;
        }
        Ok(())
    }

    /// Fails if the node cannot access the volume that was provisioned for a claim.
    async fn check_access(&self, namespace: &str, claim: &str, node: &str) -> Result<(), Status> {
        let Some(claim) = self.claims.get(namespace, claim).map(ClaimObject::new) else { return Ok(()) };
        let name = claim.spec.volume_name.as_str();
        let volume = self.client.get(&PERSISTENT_VOLUMES.object(name)).await?;
        let affinity = node_affinity(&volume.value());
        let is_there = self.state.lock().cluster.node(node).is_some_and(|(node, _)| {
            is_accessible(affinity.as_deref(), NodeRef { name: &node.name, labels: &node.labels })
        });
        let why = || format!("PersistentVolume {name} was provisioned, but node {node} cannot access it");
        if is_there { Ok(()) } else { Err(Status::unavailable(why())) }
    }
}

/// Waits for a change of one of these claims; returns `false` if the informer has ended. Every pod that waits gets the changes of all
/// claims, so the others must cost little.
async fn next_change(changes: &mut UnboundedReceiver<Change>, namespace: &str, claims: &[&str]) -> bool {
    while let Some(change) = changes.recv().await {
        let meta = change.latest().map(|claim| claim.meta());
        if meta.is_some_and(|meta| *meta.namespace == *namespace && claims.contains(&&*meta.name)) {
            return true;
        }
    }
    false
}

/// State of a claim that a pod waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Bound,
    Waiting,
    /// Deleted, or the provisioner rejected the node.
    Failed,
}

/// `selected` is the node that the claim was given. A provisioner that gives up removes this annotation.
fn progress(claim: Option<&Object>, selected: Option<&str>) -> Progress {
    let Some(claim) = claim.map(PersistentVolumeClaim::of) else { return Progress::Failed };
    let node = claim.metadata.annotation(SELECTED_NODE);
    match claim.status.phase {
        VolumePhase::Bound => Progress::Bound,
        _ if selected.is_some() && node != selected => Progress::Failed,
        _ => Progress::Waiting,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn volume(name: &str, revision: u64, claim: Value) -> Option<Arc<Object>> {
        let tree = json!({"metadata": {"name": name}, "spec": {"claimRef": claim}});
        Some(Arc::new(Object::from_value(tree, revision, &[]).unwrap()))
    }

    fn choice(volume: &str, claim: &str) -> AssumedVolume {
        let tree = json!({"metadata": {"name": claim, "namespace": "d", "uid": claim}});
        AssumedVolume::new(volume, &Object::from_value(tree, 1, &[]).unwrap())
    }

    fn claims(volumes: &Volumes) -> Vec<(&str, Option<&str>)> {
        let trees = volumes.free.trees.iter().chain(&volumes.claimed.trees);
        let mut all: Vec<(&str, Option<&str>)> = trees
            .map(|v| (v["metadata"]["name"].as_str().unwrap(), v["spec"]["claimRef"]["name"].as_str()))
            .collect();
        all.sort_unstable();
        all
    }

    #[test]
    fn a_claim_needs_only_the_volumes_that_it_may_get() {
        let mut volumes = Volumes::default();
        let references =
            [json!({"namespace": "d", "name": "own"}), json!({"namespace": "e", "name": "free"})];
        for (name, claim) in ["own", "other"].into_iter().zip(references) {
            volumes.apply(&Change { old: None, new: volume(name, 1, claim) });
        }
        for name in ["a", "b"] {
            volumes.apply(&Change { old: None, new: volume(name, 1, Value::Null) });
        }
        let found = |volumes: &Volumes, claim: &str, volume: &str, size: &str| -> Vec<String> {
            let claim = json!({"metadata": {"namespace": "d", "name": claim, "uid": claim},
                "spec": {"volumeName": volume, "resources": {"requests": {"storage": size}}}});
            let trees = volumes.for_claim(&claim);
            trees.iter().map(|tree| tree["metadata"]["name"].as_str().unwrap().to_owned()).collect()
        };
        assert_eq!(found(&volumes, "bound", "other", "1Gi"), ["other"]);
        assert_eq!(found(&volumes, "bound", "gone", "1Gi"), [""; 0]);
        assert_eq!(found(&volumes, "free", "", "0"), ["a", "b"]);
        assert_eq!(found(&volumes, "own", "", "0"), ["own"]);
        assert_eq!(found(&volumes, "own", "", "1Gi"), ["a", "b"], "the reserved volume is too small");
        volumes.assume(&choice("a", "free"));
        assert_eq!(found(&volumes, "free", "", "0"), ["a"]);
        assert_eq!(found(&volumes, "new", "", "0"), ["b"]);
    }

    #[test]
    fn an_assumed_volume_is_unavailable_until_it_is_released() {
        let mut volumes = Volumes::default();
        for name in ["a", "b", "c"] {
            volumes.apply(&Change { old: None, new: volume(name, 1, Value::Null) });
        }
        volumes.assume(&choice("a", "first"));
        volumes.assume(&choice("b", "second"));
        // An unrelated change.
        volumes.apply(&Change { old: None, new: volume("a", 2, Value::Null) });
        assert_eq!(claims(&volumes), [("a", Some("first")), ("b", Some("second")), ("c", None)]);
        volumes.release(&choice("b", "another"));
        volumes.release(&choice("a", "first"));
        assert_eq!(claims(&volumes), [("a", None), ("b", Some("second")), ("c", None)]);
        // Once the API has confirmed the binding, releasing it has no effect.
        volumes.apply(&Change { old: None, new: volume("b", 3, json!({"name": "second", "uid": "second"})) });
        volumes.release(&choice("b", "second"));
        volumes.apply(&Change { old: volume("a", 2, Value::Null), new: None });
        assert_eq!(claims(&volumes), [("b", Some("second")), ("c", None)]);
        volumes.assume(&choice("c", "third"));
        assert_eq!(claims(&volumes), [("b", Some("second")), ("c", Some("third"))]);
    }

    #[tokio::test]
    async fn only_changes_of_its_claims_wake_a_pod() {
        let (sender, mut changes) = tokio::sync::mpsc::unbounded_channel();
        for (namespace, name) in [("d", "other"), ("e", "a"), ("d", "a"), ("d", "other")] {
            let tree = json!({"metadata": {"namespace": namespace, "name": name}});
            let claim = Arc::new(Object::from_value(tree, 1, &[]).unwrap());
            sender.send(Change { old: Some(claim), new: None }).unwrap();
        }
        assert!(next_change(&mut changes, "d", &["a", "b"]).await);
        assert_eq!(changes.len(), 1);
        drop(sender);
        assert!(!next_change(&mut changes, "d", &["a", "b"]).await);
    }

    #[test]
    fn waiting_for_a_claim_ends_when_its_provisioner_gives_up() {
        let claim = |phase: &str, node: Value| json!({"metadata": {"annotations": {SELECTED_NODE: node}}, "status": {"phase": phase}});
        let free = json!({"metadata": {}, "status": {"phase": "Pending"}});
        for (claim, selected, expected) in [
            (Some(claim("Pending", "n".into())), Some("n"), Progress::Waiting),
            (Some(claim("Bound", "n".into())), Some("n"), Progress::Bound),
            (Some(claim("Pending", "other".into())), Some("n"), Progress::Failed),
            (Some(free.clone()), Some("n"), Progress::Failed),
            (Some(free), None, Progress::Waiting),
            (None, None, Progress::Failed),
        ] {
            let object = claim.clone().map(|claim| Object::from_value(claim, 1, &[]).unwrap());
            assert_eq!(progress(object.as_ref(), selected), expected, "{claim:?}");
        }
    }
}
