//! Binding decisions for claims and volumes; pure functions (`pkg/controller/volume/persistentvolume`).

use crate::objects::annotate;
use serde_json::{Value, json};
use skep_object::json::{annotation, text};
use skep_object::volume::matching::{NodeRef, find_volume, is_reserved_for, mismatch};
use skep_object::volume::names_class;
use skep_object::well_known::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, NO_PROVISIONER, PROVISIONED_BY, SELECTED_NODE,
};
use skep_object::{Meta, Object, Quantity};
use skep_views::{
    ClaimObject, FromTree, Header, ObjectMeta, PersistentVolume, PersistentVolumeClaim, StorageClass, View,
    VolumeObject, VolumePhase,
};

/// Annotations with the provisioner for a claim, current and beta.
pub(super) const PROVISIONER: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];
/// Annotation of a volume that was enlarged, with the size that its file system still has.
const FORMER_SIZE: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
/// Reason of the event about a claim that no pod uses yet.
pub(super) const FIRST_CONSUMER: &str = "WaitForFirstConsumer";

/// An event: whether it is a warning, its reason and message.
#[derive(Debug, PartialEq)]
pub(super) struct Event(pub(super) bool, pub(super) &'static str, pub(super) String);

/// The next action for a claim.
#[derive(Debug, PartialEq)]
pub(super) enum ClaimAction {
    /// Wait.
    Wait(Option<Event>),
    /// Wait for a provisioner, which the updated claim names.
    Provision(Value, Event),
    /// Bind it to this volume.
    Bind(Value),
    /// Mark it as lost, since its volume is gone.
    Lost(Event),
}

fn is_free(volume: &Value) -> bool {
    PersistentVolume::from_tree(volume).spec.claim_ref.is_none()
}

/// Whether a volume belongs to no claim, or to one of this name.
pub(super) fn may_bind(volume: &Object, claim: &Meta) -> bool {
    let volume = PersistentVolume::of(volume);
    volume.spec.claim_ref.as_ref().is_none_or(|of| of.namespace == *claim.namespace && of.name == *claim.name)
}

/// Computes the action for a claim. `class` is its StorageClass, if that exists; `node` is the selected node.
pub(super) fn claim_action(
    claim: &Value,
    volumes: &[Value],
    class: Option<&StorageClass>,
    node: Option<NodeRef<'_>>,
) -> ClaimAction {
    let view = PersistentVolumeClaim::from_tree(claim);
    let volume_name = view.spec.volume_name.as_str();
    let volume = volumes.iter().find(|volume| text(volume, "/metadata/name") == volume_name);
    if view.metadata.annotation(BIND_COMPLETED).is_some() {
        return bound(claim, volume_name, volume);
    }
    if volume_name.is_empty() {
        return unbound(claim, volumes, class, node);
    }
    let Some(volume) = volume else { return ClaimAction::Wait(None) };
    if is_reserved_for(volume, claim) {
        // Both name each other: somebody wants them together, even if their classes differ.
        return ClaimAction::Bind(volume.clone());
    }
    if !is_free(volume) {
        let message = format!("volume {volume_name:?} already bound to a different claim.");
        return ClaimAction::Wait(Some(Event(true, "FailedBinding", message)));
    }
    match unsuitable(volume, claim) {
        None => ClaimAction::Bind(volume.clone()),
        Some(why) => {
            let message = format!("Cannot bind to requested volume {volume_name:?}: {why}");
            ClaimAction::Wait(Some(Event(true, "VolumeMismatch", message)))
        }
    }
}

/// Why a claim cannot get the volume that it names.
fn unsuitable(volume: &Value, claim: &Value) -> Option<String> {
    let metadata = Header::from_tree(volume).metadata;
    if metadata.deletion_timestamp.is_some() {
        return Some(format!("the volume is marked for deletion {:?}", metadata.name));
    }
    let wanted = PersistentVolumeClaim::from_tree(claim).spec.volume_attributes_class_name;
    let is_different = PersistentVolume::from_tree(volume).spec.volume_attributes_class_name != wanted;
    mismatch(volume, claim)
        .or_else(|| is_different.then(|| "volumeAttributesClassName does not match".to_owned()))
}

fn bound(claim: &Value, volume_name: &str, volume: Option<&Value>) -> ClaimAction {
    let lost = |reason: &'static str, message: &str| ClaimAction::Lost(Event(true, reason, message.into()));
    match volume {
        _ if volume_name.is_empty() => lost(
            "ClaimLost",
            "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
        ),
        None => lost("ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!"),
        Some(volume) if is_free(volume) || is_reserved_for(volume, claim) => {
            ClaimAction::Bind(volume.clone())
        }
        Some(_) => {
            lost("ClaimMisbound", "Two claims are bound to the same volume, this one is bound incorrectly")
        }
    }
}

/// The event about a claim whose volume depends on the node of its first pod. `pods` are those that use it and have no node yet.
pub(super) fn wait_for_node(pods: &[String]) -> Event {
    let names = pods.join(",");
    let (reason, message) = match pods.len() {
        0 => (FIRST_CONSUMER, "waiting for first consumer to be created before binding".into()),
        1 => ("WaitForPodScheduled", format!("waiting for pod {names} to be scheduled")),
        _ => ("WaitForPodScheduled", format!("waiting for pods {names} to be scheduled")),
    };
    Event(false, reason, message)
}

fn unbound(
    claim: &Value,
    volumes: &[Value],
    class: Option<&StorageClass>,
    node: Option<NodeRef<'_>>,
) -> ClaimAction {
    let wait = |warning: bool, reason: &'static str, message: String| {
        ClaimAction::Wait(Some(Event(warning, reason, message)))
    };
    let delayed = class.is_some_and(StorageClass::waits_for_consumer);
    if let Some(volume) = find_volume(claim, volumes, node, delayed) {
        return ClaimAction::Bind(volume.clone());
    }
    if delayed && annotation(claim, SELECTED_NODE).is_none() {
        return ClaimAction::Wait(Some(wait_for_node(&[])));
    }
    let name = skep_object::volume::class_of(claim);
    match class {
        _ if name.is_empty() => {
            let message = "no persistent volumes available for this claim and no storage class is set";
            wait(false, "FailedBinding", message.into())
        }
        None => wait(true, "ProvisioningFailed", format!("storageclass.storage.k8s.io {name:?} not found")),
        Some(class) if class.provisioner == NO_PROVISIONER => {
            let message = "no volume plugin matched name: kubernetes.io/no-provisioner";
            wait(true, "ProvisioningFailed", message.into())
        }
        Some(class) => {
            let mut annotated = claim.clone();
            for key in PROVISIONER {
                annotate(&mut annotated, key, class.provisioner.as_str());
            }
            let message = format!(
                "Waiting for a volume to be created either by the external provisioner '{}' or manually by the system \
                 administrator. If volume creation is delayed, please verify that the provisioner is running and correctly \
                 registered.",
                class.provisioner
            );
            ClaimAction::Provision(annotated, Event(false, "ExternalProvisioning", message))
        }
    }
}

/// A claim without volume and class, with the default class (KEP-3333).
pub(super) fn with_default_class(claim: &Value, default: Option<&str>) -> Option<Value> {
    let view = PersistentVolumeClaim::from_tree(claim);
    let unbound = view.spec.volume_name.is_empty() && view.metadata.annotation(BIND_COMPLETED).is_none();
    let default = default.filter(|_| unbound && !names_class(claim))?;
    let mut claim = claim.clone();
    claim["spec"]["storageClassName"] = default.into();
    Some(claim)
}

/// The next action for a volume.
#[derive(Debug, PartialEq)]
pub(super) enum VolumeAction {
    /// None; its claim is reconciled.
    None,
    /// Set this phase, with a reason and message for `Failed`.
    Phase(VolumePhase, Option<Event>),
    /// Remove the claim reference, since the claim is bound to another volume.
    Unbind(Value),
    /// None, since the claim requests another mode. Events about the volume and about the claim say so.
    Mismatch([Event; 2]),
}

/// Computes the action for a volume. `claim` is the one it refers to, if that exists.
pub(super) fn volume_action(volume: &VolumeObject, claim: Option<&ClaimObject>) -> VolumeAction {
    let (.., uid) = volume.claim();
    if uid.is_empty() {
        return VolumeAction::Phase(VolumePhase::Available, None);
    }
    let Some(claim) = claim.filter(|claim| *claim.meta().uid == *uid) else { return released(volume) };
    let name = &*volume.meta().name;
    match claim.spec.volume_name.as_str() {
        "" if volume.mode() != claim.mode() => mode_mismatch(name, &claim.meta().name),
        // Reconciling the claim will bind it.
        "" => VolumeAction::None,
        own if own == name => VolumeAction::Phase(VolumePhase::Bound, None),
        // Nobody else needs a volume that was provisioned for this claim.
        _ if volume.metadata.annotation(PROVISIONED_BY).is_some()
            && volume.spec.reclaim_policy == "Delete" =>
        {
            released(volume)
        }
        _ => VolumeAction::Unbind(without_claim(volume.object.value())),
    }
}

/// The action for a volume that was created for a claim of another mode.
fn mode_mismatch(volume: &str, claim: &str) -> VolumeAction {
    let event = |(of_volume, of_claim): (&str, &str)| {
        let (what, to) = ("Cannot bind PersistentVolume", "to requested PersistentVolumeClaim");
        let message = format!("{what}{of_volume} {to}{of_claim} due to incompatible volumeMode.");
        Event(true, "VolumeMismatch", message)
    };
    let (volume, claim) = (format!(" {volume:?}"), format!(" {claim:?}"));
    VolumeAction::Mismatch([("", claim.as_str()), (volume.as_str(), "")].map(event))
}

/// The action for a volume whose claim was deleted, or got another volume.
fn released(volume: &VolumeObject) -> VolumeAction {
    let phase = volume.phase;
    if phase != VolumePhase::Released && phase != VolumePhase::Failed {
        return VolumeAction::Phase(VolumePhase::Released, None);
    }
    // The provisioner deletes its own volumes.
    let theirs = volume.metadata.annotation(PROVISIONED_BY).is_some() || volume.spec.csi.is_some();
    let name = &*volume.meta().name;
    let failed = |reason: &'static str, message: String| {
        VolumeAction::Phase(VolumePhase::Failed, Some(Event(true, reason, message)))
    };
    match volume.spec.reclaim_policy.as_str() {
        "Delete" if !theirs && phase != VolumePhase::Failed => failed(
            "VolumeFailedDelete",
            format!("error getting deleter volume plugin for volume {name:?}: no volume plugin matched"),
        ),
        "Recycle" if phase != VolumePhase::Failed => {
            failed("VolumeFailedRecycle", "No recycler plugin found for the volume!".into())
        }
        _ => VolumeAction::None,
    }
}

/// Whether a bound claim begins to request more than its volume has.
pub(super) fn is_enlarged(old: &PersistentVolumeClaim, new: &PersistentVolumeClaim) -> bool {
    new.status.phase == VolumePhase::Bound && new.spec.requested > old.spec.requested.max(new.status.capacity)
}

/// The volume without its claim reference; if that was set by the volume's creator, only uid and version are removed.
fn without_claim(mut volume: Value) -> Value {
    let ours = annotation(&volume, BOUND_BY_CONTROLLER).is_some();
    if let Some(annotations) = volume.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.remove(BOUND_BY_CONTROLLER);
    }
    if let Some(spec) = volume.get_mut("spec").and_then(Value::as_object_mut) {
        if ours {
            spec.remove("claimRef");
        } else if let Some(claim) = spec.get_mut("claimRef").and_then(Value::as_object_mut) {
            claim.remove("uid");
            claim.remove("resourceVersion");
        }
    }
    volume
}

/// The `claimRef` of a volume for a claim.
pub(super) fn claim_reference(claim: &ObjectMeta) -> Value {
    json!({
        "kind": "PersistentVolumeClaim", "apiVersion": "v1", "namespace": claim.namespace, "name": claim.name,
        "uid": claim.uid, "resourceVersion": claim.resource_version,
    })
}

/// The volume with a reference to the claim.
pub(super) fn bound_volume(volume: &Value, claim: &Value) -> Value {
    let mut volume = volume.clone();
    if !is_reserved_for(&volume, claim) {
        annotate(&mut volume, BOUND_BY_CONTROLLER, "yes");
    }
    let claim = Header::from_tree(claim).metadata;
    if claim.uid != PersistentVolume::from_tree(&volume).claim().2 {
        volume["spec"]["claimRef"] = claim_reference(&claim);
    }
    volume
}

/// The claim with a reference to the volume.
pub(super) fn bound_claim(claim: &Value, volume: &str) -> Value {
    let mut claim = claim.clone();
    if PersistentVolumeClaim::from_tree(&claim).spec.volume_name != volume {
        claim["spec"]["volumeName"] = volume.into();
        annotate(&mut claim, BOUND_BY_CONTROLLER, "yes");
    }
    annotate(&mut claim, BIND_COMPLETED, "yes");
    claim
}

/// The claim without its volume, whose properties it no longer has.
pub(super) fn lost_claim(mut claim: Value) -> Value {
    if let Some(status) = claim.get_mut("status").and_then(Value::as_object_mut) {
        for field in ["accessModes", "capacity", "currentVolumeAttributesClassName"] {
            status.remove(field);
        }
    }
    claim["status"]["phase"] = "Lost".into();
    claim
}

/// The status of a bound claim. Later changes of the capacity are reported by the volume's driver.
pub(super) fn bound_status(claim: &Value, volume: &Value) -> Value {
    let mut status = claim["status"].clone();
    let first = PersistentVolumeClaim::from_tree(claim).status.phase != VolumePhase::Bound;
    status["phase"] = "Bound".into();
    status["accessModes"] = volume.pointer("/spec/accessModes").cloned().unwrap_or_default();
    if first || status.get("capacity").is_none_or(Value::is_null) {
        status["capacity"] = volume.pointer("/spec/capacity").cloned().unwrap_or_default();
        if let Some(size) = annotation(volume, FORMER_SIZE).filter(|size| Quantity::parse(size).is_ok()) {
            status["capacity"]["storage"] = size.into();
        }
    }
    let attributes = volume.pointer("/spec/volumeAttributesClassName").filter(|name| !name.is_null());
    if let Some(attributes) = attributes.filter(|_| first) {
        status["currentVolumeAttributesClassName"] = attributes.clone();
    }
    status
}
