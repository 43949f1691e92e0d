//! DefaultStorageClass, StorageObjectInUseProtection and PersistentVolumeClaimResize.

use super::{forbidden, is, list_mut};
use serde_json::Value;
use skep_object::classes::newest_marked;
use skep_object::volume::{DEFAULT_STORAGE_CLASS, class_of, names_class};
use skep_object::{Object, Quantity, Status, well_known};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::{FromTree as _, PersistentVolumeClaim, StorageClass, View as _, VolumePhase};
use std::sync::Arc;

/// API group of storage classes.
pub(crate) const GROUP: &str = "storage.k8s.io";

/// Whether the write creates a claim without a class; the empty class counts as one.
pub(crate) fn needs_default_class(request: &WriteRequest<'_>, claim: &Value) -> bool {
    request.operation == Operation::Create && is(request, "", "persistentvolumeclaims") && !names_class(claim)
}

/// Sets the default StorageClass.
pub(crate) fn default_class(claim: &mut Value, all: &[Arc<Object>]) {
    let class = newest_marked(all, DEFAULT_STORAGE_CLASS);
    if let (Some(name), Some(spec)) = (class, claim.get_mut("spec").and_then(Value::as_object_mut)) {
        spec.insert("storageClassName".into(), name.into());
    }
}

/// Adds the protection finalizer to new volumes, claims and volume attributes classes.
pub(crate) fn protect(request: &WriteRequest<'_>, object: &mut Value) {
    const FINALIZERS: [(&str, &str, &str); 3] = [
        ("", "persistentvolumes", well_known::PV_PROTECTION),
        ("", "persistentvolumeclaims", well_known::PVC_PROTECTION),
        (GROUP, "volumeattributesclasses", well_known::VAC_PROTECTION),
    ];
    let row = FINALIZERS.iter().find(|(group, resource, _)| is(request, group, resource));
    let Some((_, _, finalizer)) = row.filter(|_| request.operation == Operation::Create) else { return };
    let Some(metadata) = object.get_mut("metadata") else { return };
    if let Some(list) = list_mut(metadata, "finalizers").filter(|list| !list.iter().any(|f| f == finalizer)) {
        list.push((*finalizer).into());
    }
}

fn size(claim: &Value) -> Quantity {
    PersistentVolumeClaim::from_tree(claim).spec.requested.unwrap_or(Quantity::ZERO)
}

/// The class of a claim whose requested size grows; empty if it has none or the class changed.
pub(crate) fn expansion_class<'a>(
    request: &WriteRequest<'_>,
    new: &'a Value,
    old: Option<&Object>,
) -> Option<&'a str> {
    let old = old.filter(|_| is(request, "", "persistentvolumeclaims"))?.value();
    let class = class_of(new);
    (size(new) > size(&old)).then_some(if class == class_of(&old) { class } else { "" })
}

/// Rejects the expansion of claims that are not bound or whose class does not allow it.
pub(crate) fn check_expansion(
    request: &WriteRequest<'_>,
    old: Option<&Object>,
    class: Option<&Object>,
) -> Result<(), Status> {
    let bound = old.is_some_and(|old| PersistentVolumeClaim::decode(old).status.phase == VolumePhase::Bound);
    let allowed = class.is_some_and(|class| StorageClass::decode(class).allows_growth == Some(true));
    let why = match (bound, allowed) {
        (false, _) => "Only bound persistent volume claims can be expanded",
        (true, false) => {
            "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize"
        }
        (true, true) => return Ok(()),
    };
    Err(forbidden(request, why))
}
