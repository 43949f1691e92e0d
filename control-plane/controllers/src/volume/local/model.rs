//! Nodes, claims and volumes as the plan sees them; pure functions.

use super::terms;
use crate::volume::plan::{PROVISIONER, claim_reference};
use serde_json::{Value, json};
use skep_object::json::{annotation, is_deleting, list, text, texts};
use skep_object::local_volumes::{self, LocalVolumes, NODE, Requests, Terms, read_requests};
use skep_object::quantity::QuantityFormat;
use skep_object::volume::class_of;
use skep_object::well_known::{HOSTNAME, PROVISIONED_BY, SELECTED_NODE};
use skep_object::{Object, Quantity};
use skep_views::{FromTree, Header, PersistentVolumeClaim, StorageClass, View, VolumeDetails, VolumePhase};

/// Keeps a PersistentVolume until its directory is deleted. The name is that of external provisioners.
const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
/// Access modes for which a directory of one node is enough.
const MODES: [&str; 2] = ["ReadWriteOnce", "ReadWriteOncePod"];
/// Fields of a claim that ask for more than an empty directory, with the reason why they are refused.
const UNSUPPORTED: [(&str, &str); 4] = [
    ("dataSource", "new local volumes are empty"),
    ("dataSourceRef", "new local volumes are empty"),
    ("selector", "it matches only volumes that exist already"),
    ("volumeAttributesClassName", "local volumes have no such attributes"),
];

/// The fields read of a Node.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) uid: String,
    /// The value of its label [`HOSTNAME`].
    pub(super) hostname: String,
    /// Where it keeps volumes; `None` if it has no place for them.
    pub(super) directory: Option<LocalVolumes>,
    pub(super) requests: Requests,
}

impl Node {
    pub(super) fn read(node: &Object) -> Self {
        let (meta, tree) = (node.meta(), &skep_views::Node::of(node).metadata.annotated_tree());
        let is_usable = |directory: &LocalVolumes| {
            directory.path.starts_with('/') && Quantity::parse(&directory.free).is_ok()
        };
        Node {
            name: meta.name.to_string(),
            uid: meta.uid.to_string(),
            hostname: meta.labels.get(HOSTNAME).unwrap_or(&meta.name).to_string(),
            directory: LocalVolumes::read(tree).filter(is_usable),
            requests: read_requests(tree),
        }
    }
}

/// The node for which a claim needs a local volume: empty before one is selected, `None` if it needs none.
pub(super) fn node_of_claim(claim: &Object) -> Option<String> {
    let view = PersistentVolumeClaim::of(claim);
    let waits = view.spec.volume_name.is_empty()
        && !claim.meta().deleting()
        && view.metadata.annotation(PROVISIONER[0]) == Some(local_volumes::PROVISIONER);
    waits.then(|| view.metadata.annotation(SELECTED_NODE).unwrap_or_default().to_owned())
}

/// The node that has a local volume; `None` for other volumes.
pub(super) fn node_of_volume(volume: &Value) -> Option<&str> {
    annotation(volume, NODE)
        .filter(|_| annotation(volume, PROVISIONED_BY) == Some(local_volumes::PROVISIONER))
}

/// Whether a volume certainly has no data on this node. Its annotations alone do not prove that, since anybody may edit them.
pub(super) fn is_elsewhere(volume: &Value, node: &Node) -> bool {
    let host = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
    text(volume, host) != node.hostname && node_of_volume(volume).is_some_and(|name| name != node.name)
}

/// The path of a volume in this directory.
pub(super) fn path_in(directory: &LocalVolumes, name: &str) -> String {
    format!("{}/{name}", directory.path.trim_end_matches('/'))
}

/// A number of bytes as a quantity.
pub(super) fn size_text(bytes: u64) -> String {
    Quantity::new(bytes.try_into().unwrap_or(i64::MAX), QuantityFormat::BinarySi).to_string()
}

/// Why a directory has no room for a volume that has `present` bytes to get these terms.
pub(super) fn lack_of_space(
    node: &str,
    directory: &LocalVolumes,
    terms: &Terms,
    present: u64,
) -> Option<String> {
    let free = Quantity::parse(&directory.free).unwrap_or_default();
    let more = terms.size.saturating_sub(present);
    (terms.is_promised && more > free.value().try_into().unwrap_or(0)).then(|| {
        format!(
            "node {node} has only {free} left for local volumes below {}, and the claim requests {}{}: free some space, or request less",
            directory.path,
            size_text(more),
            if present == 0 { "" } else { " more" }
        )
    })
}

/// A PersistentVolume, with the claim that it is bound to.
#[derive(Clone, Debug)]
pub(super) struct Volume {
    pub(super) tree: Value,
    pub(super) claim: Option<Value>,
}

impl From<Value> for Volume {
    fn from(tree: Value) -> Self {
        Volume { tree, claim: None }
    }
}

/// A claim that needs a volume, with its StorageClass if that exists.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    pub(super) tree: Value,
    pub(super) class: Option<StorageClass>,
}

impl Claim {
    /// The name of the volume to make.
    pub(super) fn volume_name(&self) -> String {
        format!("pvc-{}", Header::from_tree(&self.tree).metadata.uid)
    }

    /// What its volume gets.
    pub(super) fn terms(&self) -> Terms {
        terms::of_claim(&self.tree, &self.class.clone().unwrap_or_default())
    }

    /// Why no node can make a volume for the claim, and what to change.
    pub(super) fn problem(&self) -> Option<String> {
        let Some(class) = &self.class else {
            let name = class_of(&self.tree);
            return Some(format!(
                "the StorageClass {name:?} does not exist: create it, or recreate the claim with another one"
            ));
        };
        if !class.waits_for_consumer() {
            return Some(format!(
                "a local volume is made on the node of its first pod: recreate the StorageClass {:?} with volumeBindingMode: \
                 WaitForFirstConsumer",
                class.name
            ));
        }
        if let Some(why) = terms::wrong_parameter(class) {
            return Some(why);
        }
        if PersistentVolumeClaim::from_tree(&self.tree).mode() == "Block" {
            return Some(
                "local volumes are directories, not block devices: recreate the claim with volumeMode: Filesystem, or with \
                 another StorageClass"
                    .to_owned(),
            );
        }
        let mut modes = texts(&self.tree, "/spec/accessModes").into_iter();
        if let Some(mode) = modes.find(|mode| !MODES.contains(mode)) {
            return Some(format!(
                "local volumes are on a single node and do not support {mode}: recreate the claim with ReadWriteOnce, or with \
                 another StorageClass"
            ));
        }
        let is_set = |field: &str| {
            let value = self.tree.get("spec").and_then(|spec| spec.get(field));
            value.is_some_and(|value| !value.is_null())
        };
        let (field, why) = UNSUPPORTED.iter().find(|(field, _)| is_set(field))?;
        Some(format!(
            "spec.{field} is not supported, since {why}: recreate the claim without it, or with another StorageClass"
        ))
    }

    /// The PersistentVolume for a directory that the node has made.
    pub(super) fn volume(&self, node: &Node, directory: &LocalVolumes) -> Value {
        let (claim, name) = (&self.tree, self.volume_name());
        let class = &self.class.clone().unwrap_or_default();
        let policy = match class.reclaim_policy.as_str() {
            "" => "Delete",
            policy => policy,
        };
        let here = json!({"key": HOSTNAME, "operator": "In", "values": [node.hostname]});
        let mut annotations = terms::annotations(claim, class);
        annotations.insert(PROVISIONED_BY.to_owned(), local_volumes::PROVISIONER.into());
        annotations.insert(NODE.to_owned(), node.name.clone().into());
        let mut volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {"name": name, "annotations": annotations},
            "spec": {
                "storageClassName": class_of(claim),
                "capacity": {"storage": claim.pointer("/spec/resources/requests/storage")},
                "accessModes": claim.pointer("/spec/accessModes"),
                "volumeMode": "Filesystem",
                "persistentVolumeReclaimPolicy": policy,
                "local": {"path": path_in(directory, &name)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
                "claimRef": claim_reference(&Header::from_tree(claim).metadata),
            },
        });
        if let Some(options) = &class.mount_options {
            volume["spec"]["mountOptions"] = json!(options);
        }
        with_finalizer(&volume).unwrap_or(volume)
    }
}

fn deletes_data(volume: &VolumeDetails) -> bool {
    volume.spec.reclaim_policy == "Delete"
}

/// Whether the data of a volume is kept only for a while, because its claim is gone. A reference without a UID reserves it for a new one.
pub(super) fn is_released(tree: &Value) -> bool {
    let volume = VolumeDetails::from_tree(tree);
    let has_lost_claim = volume.phase == VolumePhase::Released && volume.has_claim_uid();
    node_of_volume(tree).is_some() && deletes_data(&volume) && has_lost_claim
}

/// Whether the data of a volume shall be deleted now: it has no claim, and is being deleted.
pub(super) fn is_purged(tree: &Value) -> bool {
    if node_of_volume(tree).is_none() || !is_deleting(tree) {
        return false;
    }
    let volume = VolumeDetails::from_tree(tree);
    deletes_data(&volume) && matches!(volume.phase, VolumePhase::Released | VolumePhase::Available)
}

/// The volume with the finalizer if its data is deleted with it, or without it if the data stays; `None` if nothing changes.
pub(super) fn with_finalizer(volume: &Value) -> Option<Value> {
    let (needs, has) = (deletes_data(&VolumeDetails::from_tree(volume)), has_finalizer(volume));
    // None can be added to an object that is being deleted, and nobody would remove that of another provisioner's volume.
    if needs == has || (needs && (is_deleting(volume) || node_of_volume(volume).is_none())) {
        return None;
    }
    if has {
        return Some(without_finalizer(volume));
    }
    let mut volume = volume.clone();
    let mut all = finalizers(&volume);
    all.push(FINALIZER.into());
    volume["metadata"]["finalizers"] = all.into();
    Some(volume)
}

fn finalizers(volume: &Value) -> Vec<Value> {
    list(volume, "/metadata/finalizers").to_vec()
}

/// Whether the volume has this provisioner's finalizer.
pub(super) fn has_finalizer(volume: &Value) -> bool {
    finalizers(volume).iter().any(|name| name == FINALIZER)
}

/// The volume without this provisioner's finalizer.
pub(super) fn without_finalizer(volume: &Value) -> Value {
    let mut volume = volume.clone();
    let others: Vec<Value> = finalizers(&volume).into_iter().filter(|name| name != FINALIZER).collect();
    volume["metadata"]["finalizers"] = others.into();
    volume
}
