//! PersistentVolumeClaims.

use super::{access_modes, class_names, modes_text, or_unset, phase};
use crate::columns::{AGE, Field, NAME, Text, Whole, string};
use crate::warnings::fraction;
use serde_json::{Map, Value, json};
use skep_api::{Column, Context, Strategy};
use skep_object::names::{dns1123_label, dns1123_subdomain};
use skep_object::validation::resources::quantity;
use skep_object::validation::{At, Errors, same, selector, text};
use skep_object::volume::{CLASS_ANNOTATION, class_of};
use skep_object::{FieldError, Quantity};

/// PersistentVolumeClaims.
#[derive(Debug, Default)]
pub struct PersistentVolumeClaim;

/// The deprecated and the current field for a claim's data source.
const SOURCES: [&str; 2] = ["dataSource", "dataSourceRef"];
/// States of a claim's expansion.
const RESIZE: &[&str] = &[
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];
const STORAGE: &str = "/resources/requests/storage";

/// Validates the spec of a new claim, or of a claim template in a pod.
pub(crate) fn check_spec(errors: &mut Errors, spec: &At<'_, '_>) {
    check_stored(errors, spec);
    source_groups(errors, spec);
}

/// Validates the API groups of the data sources. Existing claims may have invalid ones, since older versions accepted them.
fn source_groups(errors: &mut Errors, spec: &At<'_, '_>) {
    for field in SOURCES {
        let source = spec.get(field);
        errors.optional_text(&source.get("apiGroup"), |group| dns1123_subdomain(group, false));
    }
}

/// Validates the spec of an existing claim.
fn check_stored(errors: &mut Errors, spec: &At<'_, '_>) {
    access_modes(errors, &spec.get("accessModes"), "at least 1 access mode is required");
    selector::validate(errors, &spec.get("selector"));
    let resources = spec.get("resources");
    // Upstream reports the resource below `resources`.
    let place = resources.key("storage");
    let size = place.with_value(resources.get("requests").get("storage").value());
    match quantity(size.value()) {
        None if !size.present() => errors.required(&size, ""),
        Some(amount) if amount.sign() <= 0 => errors.invalid(&size, "must be greater than zero"),
        _ => {}
    }
    class_names(errors, spec);
    let (from, from_ref) = (spec.get("dataSource"), spec.get("dataSourceRef"));
    for at in [&from, &from_ref] {
        if at.present() {
            data_source(errors, at);
        }
    }
    if from.present() && from_ref.present() {
        let other_namespace = !from_ref.get("namespace").is_empty();
        let fields = ["apiGroup", "kind", "name"];
        let equal = fields.iter().all(|field| same(from.get(field).value(), from_ref.get(field).value()));
        let why = match (other_namespace, equal) {
            (true, _) => "may not be specified when dataSourceRef.namespace is specified",
            (false, false) => "must match dataSourceRef",
            (false, true) => return,
        };
        // Upstream reports the path of the field as the value, which is an empty object.
        errors.push(FieldError::invalid(spec.path(), json!({}), why));
    }
}

fn data_source(errors: &mut Errors, at: &At<'_, '_>) {
    let (group, kind) = (at.get("apiGroup"), at.get("kind"));
    for part in [&at.get("name"), &kind] {
        if part.text().is_empty() {
            errors.required(part, "");
        }
    }
    if group.text().is_empty() && kind.text() != "PersistentVolumeClaim" {
        let why = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        errors.push(FieldError::invalid(at.path(), kind.text().into(), why));
    }
    errors.optional_text(&at.get("namespace"), |name| dns1123_label(name, false));
}

/// Removes unsupported sources from the deprecated field, then synchronizes both fields.
fn data_sources(spec: &mut Map<String, Value>, had_source: bool) {
    let given = |spec: &Map<String, Value>, field: &str| spec.get(field).filter(|v| v.is_object()).cloned();
    if let (false, Some(from), None) = (had_source, given(spec, "dataSource"), given(spec, "dataSourceRef")) {
        let text = |field: &str| from.get(field).and_then(Value::as_str).unwrap_or_default();
        let known = [("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")];
        if !known.contains(&(text("apiGroup"), text("kind"))) {
            spec.remove("dataSource");
        }
    }
    match (given(spec, "dataSource"), given(spec, "dataSourceRef")) {
        (Some(from), None) => {
            spec.insert("dataSourceRef".into(), from);
        }
        (None, Some(mut from))
            if from.get("namespace").is_none_or(|n| n.as_str().is_none_or(str::is_empty)) =>
        {
            if let Some(from) = from.as_object_mut() {
                from.remove("namespace");
            }
            spec.insert("dataSource".into(), from);
        }
        _ => {}
    }
}

fn quantity_at(tree: &Value, pointer: &str) -> Quantity {
    quantity(tree.pointer(pointer)).unwrap_or(Quantity::ZERO)
}

fn set_or_remove(tree: &mut Value, pointer: &str, value: Option<&Value>) {
    let Some((parent, key)) = pointer.rsplit_once('/') else { return };
    let Some(map) = tree.pointer_mut(parent).and_then(Value::as_object_mut) else { return };
    match value {
        Some(value) => map.insert(key.to_owned(), value.clone()),
        None => map.remove(key),
    };
}

fn annotation(object: &Value) -> Option<&str> {
    object.pointer("/metadata/annotations")?.get(CLASS_ANNOTATION)?.as_str()
}

impl Strategy for PersistentVolumeClaim {
    fn prepare_create(&self, object: &mut Value, _context: &Context<'_>) {
        object["status"] = json!({"phase": "Pending"});
        if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) {
            data_sources(spec, false);
        }
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        crate::keep(new, old, &["status"]);
        let had_source =
            SOURCES.iter().any(|field| old.pointer(&format!("/spec/{field}")).is_some_and(Value::is_object));
        if let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut) {
            data_sources(spec, had_source);
        }
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let root = At::root(new);
        let (metadata, spec) = (root.get("metadata"), root.get("spec"));
        let (annotations, resources) = (metadata.get("annotations"), spec.get("resources"));
        let class = annotations.key(CLASS_ANNOTATION);
        let mut warnings = Vec::new();
        if class.present() {
            let why = "deprecated since v1.8; use \"storageClassName\" attribute instead";
            warnings.push(format!("{}: {why}", class.path()));
        }
        for field in ["requests", "limits"] {
            warnings.extend(fraction(&resources.get(field).key("storage")));
        }
        warnings
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        check_stored(&mut errors, &At::root(object).get("spec"));
        errors.done()
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        source_groups(&mut errors, &At::root(object).get("spec"));
        errors.done()
    }

    /// The spec is immutable, because quotas and limits depend on it. Exceptions: volume name and class can be set once, and a
    /// bound claim can be expanded and change its attributes class.
    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let spec = |tree: &Value| tree.get("spec").cloned().unwrap_or_default();
        let (mut is, mut was) = (spec(new), spec(old));
        let unset = |value: Option<&Value>| value.is_none_or(|v| v.is_null() || v.as_str() == Some(""));
        if unset(was.get("volumeName")) {
            set_or_remove(&mut was, "/volumeName", is.get("volumeName"));
        }
        let (class, before) = (is.get("storageClassName").cloned(), was.get("storageClassName").cloned());
        let (old_annotation, new_annotation) = (annotation(old), annotation(new));
        let named = class.as_ref().and_then(Value::as_str);
        let sets_class = before.as_ref().is_none_or(Value::is_null) && named.is_some();
        if sets_class
            && old_annotation.is_some()
            && named == old_annotation
            && (new_annotation.is_none() || new_annotation == old_annotation)
        {
            set_or_remove(&mut is, "/storageClassName", before.as_ref());
        } else {
            if new_annotation.unwrap_or_default() != old_annotation.unwrap_or_default() {
                let path = skep_object::Path::new("metadata").child("annotations").child(CLASS_ANNOTATION);
                let value = new_annotation.unwrap_or_default();
                errors.push(FieldError::invalid(path, value.into(), skep_object::validation::IMMUTABLE));
            }
            if sets_class && old_annotation.is_none_or(|old_annotation| named == Some(old_annotation)) {
                set_or_remove(&mut is, "/storageClassName", before.as_ref());
            }
        }
        let (size, size_before) = (quantity_at(&is, STORAGE), quantity_at(&was, STORAGE));
        let bound = new.pointer("/status/phase").and_then(Value::as_str) == Some("Bound");
        if bound || size == size_before {
            set_or_remove(&mut is, STORAGE, was.pointer(STORAGE));
        }
        if bound {
            set_or_remove(&mut is, "/volumeAttributesClassName", was.get("volumeAttributesClassName"));
        }
        let (root, root_before) = (At::root(new), At::root(old));
        let (at, at_before) = (root.get("spec"), root_before.get("spec"));
        if SOURCES.iter().all(|field| !at_before.get(field).get("apiGroup").present()) {
            source_groups(&mut errors, &at);
        }
        if !same(Some(&is), Some(&was)) {
            let why = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
            errors.forbidden(&at, why);
        }
        if size < size_before && size <= quantity_at(new, "/status/capacity/storage") {
            let path = "spec.resources.requests.storage";
            errors.push(FieldError::forbidden(path, "field can not be less than status.capacity"));
        }
        if !same(at.get("volumeMode").value(), at_before.get("volumeMode").value()) {
            let mode = at.get("volumeMode").json();
            errors.push(FieldError::invalid("volumeMode", mode, skep_object::validation::IMMUTABLE));
        }
        let attributes = at.get("volumeAttributesClassName");
        let is_changed = attributes.value() != at_before.get("volumeAttributesClassName").value();
        let current = old.pointer("/status/currentVolumeAttributesClassName");
        if is_changed && attributes.text().is_empty() && !unset(current) {
            let what = if attributes.present() { "empty string" } else { "nil" };
            let why = format!(
                "update to {what} is forbidden when status.currentVolumeAttributesClassName is not nil"
            );
            errors.forbidden(&attributes, why);
        }
        errors.done()
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(new);
        let status = root.get("status");
        for field in ["capacity", "allocatedResources"] {
            for (name, amount) in status.get(field).entries() {
                if field == "allocatedResources" {
                    resource_key(&mut errors, &status.get(field), name);
                }
                if quantity(amount.value()).is_some_and(|amount| amount.sign() < 0) {
                    errors.invalid(&amount, "must be a valid resource quantity");
                }
            }
        }
        let states = status.get("allocatedResourceStatuses");
        for (name, state) in states.entries() {
            resource_key(&mut errors, &states, name);
            if !RESIZE.contains(&state.text()) {
                errors.push(FieldError::not_supported(states.path(), name.into(), RESIZE));
            }
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string("Status", "Phase of the claim.", Whole(phase)),
    string("Volume", "The volume that the claim is bound to.", Text("/spec/volumeName")),
    string("Capacity", "Capacity of the volume.", Whole(capacity_cell)),
    string("Access Modes", "Access modes of the volume.", Whole(modes_cell)),
    string("StorageClass", "StorageClass of the pvc", Whole(|claim| class_of(claim).into())),
    string(
        "VolumeAttributesClass",
        "VolumeAttributesClass of the pvc",
        Field("/spec/volumeAttributesClassName", or_unset),
    ),
    AGE,
    string("VolumeMode", "Filesystem or block device.", Field("/spec/volumeMode", or_unset)).wide(),
];

fn capacity_cell(claim: &Value) -> Value {
    match At::root(claim).get("spec").get("volumeName").text() {
        "" => "".into(),
        _ => quantity_at(claim, "/status/capacity/storage").to_string().into(),
    }
}

fn modes_cell(claim: &Value) -> Value {
    let root = At::root(claim);
    match root.get("spec").get("volumeName").text() {
        "" => "".into(),
        _ => modes_text(&root.get("status").get("accessModes")),
    }
}

/// Validates a resource of a claim: `storage`, or a qualified name.
fn resource_key(errors: &mut Errors, at: &At<'_, '_>, name: &str) {
    let wrong = text::qualified_name(name);
    let native = !name.contains('/') || name.contains("kubernetes.io/");
    if wrong.is_empty() && native && name != "storage" {
        errors.push(FieldError::not_supported(at.path(), name.into(), &["storage"]));
    }
    for message in wrong {
        errors.push(FieldError::invalid(at.path(), name.into(), message));
    }
}
