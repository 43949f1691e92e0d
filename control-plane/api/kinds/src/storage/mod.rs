//! StorageClasses, CSI drivers, and their data about nodes, capacity and attachments.

use super::columns::{
    AGE, Field, IsTrue, Len, NAME, Text, TextOr, Whole, boolean, integer, joined, name_column, name_of_class,
    of_each, quantity_or, string, text_or,
};
use crate::warnings::{old_keys, old_label};
use serde_json::Value;
use skep_api::{Column, Strategy};
use skep_object::names::dns1123_subdomain;
use skep_object::validation::resources::quantity;
use skep_object::validation::{At, Errors, same, selector, text};
use skep_object::volume::DEFAULT_STORAGE_CLASS;
use skep_object::{FieldError, Quantity};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of a class' parameters, and their maximum total size in bytes.
const PARAMETERS_MAX: (usize, usize) = (512, 256 << 10);
/// Maximum length of attachment metadata, an error message, a driver's name, and its node ID, in bytes.
const METADATA_MAX: usize = 256 << 10;
const ERROR_MAX: usize = 1024;
const DRIVER_NAME_MAX: usize = 63;
const NODE_ID_MAX: usize = 256;

/// StorageClasses.
#[derive(Debug, Default)]
pub struct StorageClass;

fn provisioner(errors: &mut Errors, at: &At<'_, '_>) {
    // Upstream validates and reports it in lower case.
    let name = at.text().to_lowercase();
    if name.is_empty() {
        return errors.required(at, "");
    }
    for why in text::qualified_name(&name) {
        errors.push(FieldError::invalid(at.path(), name.as_str().into(), why));
    }
}

fn parameters(errors: &mut Errors, at: &At<'_, '_>) {
    if at.len() > PARAMETERS_MAX.0 {
        return errors.push(FieldError::too_long(at.path(), PARAMETERS_MAX.0));
    }
    let mut size = 0;
    for (key, value) in at.entries() {
        if key.is_empty() {
            errors.push(FieldError::invalid(at.path(), "".into(), "field can not be empty."));
        }
        size += key.len() + value.text().len();
    }
    if size > PARAMETERS_MAX.1 {
        errors.push(FieldError::too_long(at.path(), PARAMETERS_MAX.1));
    }
}

fn driver_name(errors: &mut Errors, at: &At<'_, '_>) {
    if at.text().len() > DRIVER_NAME_MAX {
        errors.push(FieldError::too_long(at.path(), DRIVER_NAME_MAX));
    }
    errors.required_text(at, |name| dns1123_subdomain(&name.to_lowercase(), false));
}

fn immutable_fields(new: &Value, old: &Value, fields: &[&str]) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let (new, old) = (At::root(new), At::root(old));
    for field in fields {
        errors.immutable(&new.get(field), &old.get(field));
    }
    errors.done()
}

impl Strategy for StorageClass {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        provisioner(&mut errors, &root.get("provisioner"));
        parameters(&mut errors, &root.get("parameters"));
        let policy = root.get("reclaimPolicy");
        if !policy.is_empty() {
            errors.optional_one_of(&policy, &["Delete", "Retain"]);
        }
        errors.one_of(&root.get("volumeBindingMode"), &["Immediate", "WaitForFirstConsumer"]);
        let topologies = root.get("allowedTopologies");
        // A term without expressions counts as a duplicate, as in upstream's comparison.
        let mut terms: BTreeSet<BTreeMap<&str, BTreeSet<&str>>> = BTreeSet::from([BTreeMap::new()]);
        for term in topologies.items() {
            let expressions = term.get("matchLabelExpressions");
            let found = topology(&mut errors, &expressions);
            if !terms.insert(found) {
                errors.push(FieldError::duplicate(expressions.path(), "".into()));
            }
        }
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        immutable_fields(new, old, &["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"])
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let root = At::root(new);
        let mut warnings = Vec::new();
        for term in root.get("allowedTopologies").items() {
            for expression in term.get("matchLabelExpressions").items() {
                let key = expression.get("key");
                warnings.extend(old_label(key.text()).map(|why| format!("{}: {why}", key.path())));
            }
        }
        warnings
    }

    fn columns(&self) -> &[Column] {
        CLASS_COLUMNS
    }
}

const CLASS_COLUMNS: &[Column] = &[
    name_column(Whole(|class| name_of_class(class, DEFAULT_STORAGE_CLASS))),
    string("Provisioner", "The provisioner of volumes.", Text("provisioner")),
    string("ReclaimPolicy", "What happens to a released volume.", TextOr("reclaimPolicy", "Delete")),
    string(
        "VolumeBindingMode",
        "When a volume is provisioned and bound.",
        TextOr("volumeBindingMode", "Immediate"),
    ),
    string("AllowVolumeExpansion", "Whether volumes can be expanded.", IsTrue("allowVolumeExpansion")),
    AGE,
];

/// The required node labels, by key.
fn topology<'v>(errors: &mut Errors, expressions: &At<'v, '_>) -> BTreeMap<&'v str, BTreeSet<&'v str>> {
    let mut found = BTreeMap::new();
    for expression in expressions.items() {
        let (key, values) = (expression.get("key"), expression.get("values"));
        if values.is_empty() {
            errors.required(&values, "");
        }
        let mut set = BTreeSet::new();
        for value in values.items() {
            if !set.insert(value.text()) {
                errors.duplicate(&value);
            }
        }
        errors.text(&key, text::qualified_name(key.text()));
        if found.insert(key.text(), set).is_some() {
            errors.duplicate(&key);
        }
    }
    found
}

/// VolumeAttributesClasses.
#[derive(Debug, Default)]
pub struct VolumeAttributesClass;

impl Strategy for VolumeAttributesClass {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        provisioner(&mut errors, &root.get("driverName"));
        let given = root.get("parameters");
        parameters(&mut errors, &given);
        if given.is_empty() {
            errors.required(&given, "must contain at least one key/value pair");
        }
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        for field in ["driverName", "parameters"] {
            if !same(new.get(field), old.get(field)) {
                errors.forbidden(&At::root(new).get(field), format!("updates to {field} are forbidden."));
            }
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        ATTRIBUTES_COLUMNS
    }
}

const ATTRIBUTES_COLUMNS: &[Column] =
    &[NAME, string("DriverName", "The driver of the class.", Text("driverName")), AGE];

/// CSIDrivers.
#[derive(Debug, Default)]
pub struct CsiDriver;

impl Strategy for CsiDriver {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let policies = ["File", "None", "ReadWriteOnceWithFSType"];
        errors.optional_one_of(&spec.get("fsGroupPolicy"), &policies);
        let requests = spec.get("tokenRequests");
        let mut audiences = BTreeSet::new();
        for request in requests.items() {
            let (audience, seconds) = (request.get("audience"), request.get("expirationSeconds"));
            if !audiences.insert(audience.text()) {
                errors.push(FieldError::duplicate(audience.path(), audience.text().into()));
                continue;
            }
            if seconds.int().is_some_and(|s| s < 600) {
                errors.invalid(&seconds, "may not specify a duration less than 10 minutes");
            }
            if seconds.int().is_some_and(|s| s > 1 << 32) {
                errors.invalid(&seconds, "may not specify a duration larger than 2^32 seconds");
            }
        }
        let modes = spec.get("volumeLifecycleModes");
        for mode in modes.texts().filter(|mode| !matches!(*mode, "Persistent" | "Ephemeral")) {
            errors.push(FieldError::not_supported(modes.path(), mode.into(), &["Persistent", "Ephemeral"]));
        }
        let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
        if period.int().is_some_and(|seconds| seconds < 10) {
            errors.invalid(&period, "must be greater than or equal to 10 seconds");
        }
        let secrets = spec.get("serviceAccountTokenInSecrets");
        if secrets.present() && requests.is_empty() {
            let why = "serviceAccountTokenInSecrets is set but no tokenRequests are specified";
            errors.invalid(&secrets, why);
        }
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (new, old) = (At::root(new), At::root(old));
        let (new, old) = (new.get("spec"), old.get("spec"));
        // Upstream reports one field under another name.
        for (field, shown) in
            [("attachRequired", "attachedRequired"), ("volumeLifecycleModes", "volumeLifecycleModes")]
        {
            let (is, was) = (new.get(field), old.get(field));
            errors.immutable(&new.get(shown).with_value(is.value()), &was);
        }
        errors.done()
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        let (tokens, secrets) = ("/spec/tokenRequests", "/spec/serviceAccountTokenInSecrets");
        let requests_tokens =
            new.pointer(tokens).and_then(Value::as_array).is_some_and(|list| !list.is_empty());
        let before = old.and_then(|old| old.pointer(tokens));
        let changed = old.is_none() || !skep_object::validation::same(new.pointer(tokens), before);
        if !requests_tokens || !changed || new.pointer(secrets).is_some_and(|value| !value.is_null()) {
            return Vec::new();
        }
        let why = "is unset; if supported by this CSI driver, set to true to prevent possible logging of tokens in volume \
                   attributes";
        vec![format!("spec.serviceAccountTokenInSecrets {why}")]
    }

    fn columns(&self) -> &[Column] {
        DRIVER_COLUMNS
    }
}

const DRIVER_COLUMNS: &[Column] = &[
    NAME,
    boolean(
        "AttachRequired",
        "Whether volumes must be attached before mounting.",
        Field("/spec/attachRequired", |attach| (!attach.present() || attach.is_true()).into()),
    ),
    boolean(
        "PodInfoOnMount",
        "Whether the driver receives information about the pod on mount.",
        IsTrue("/spec/podInfoOnMount"),
    ),
    boolean(
        "StorageCapacity",
        "Whether the driver reports storage capacity.",
        IsTrue("/spec/storageCapacity"),
    ),
    string(
        "TokenRequests",
        "Audiences of the tokens that the driver requests.",
        Field("/spec/tokenRequests", audiences_cell),
    ),
    boolean(
        "RequiresRepublish",
        "Whether volumes are published again periodically.",
        IsTrue("/spec/requiresRepublish"),
    ),
    string(
        "Modes",
        "Volume lifecycle modes of the driver.",
        Field("/spec/volumeLifecycleModes", |modes| text_or(&joined(modes), "<none>")),
    ),
    AGE,
];

fn audiences_cell(requests: &At<'_, '_>) -> Value {
    if requests.present() { of_each(requests, "audience") } else { "<unset>".into() }
}

/// CSINodes.
#[derive(Debug, Default)]
pub struct CsiNode;

impl Strategy for CsiNode {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let mut names = BTreeSet::new();
        for driver in spec.get("drivers").items() {
            let (name, id) = (driver.get("name"), driver.get("nodeID"));
            driver_name(&mut errors, &name);
            if id.text().is_empty() {
                errors.required(&id, "");
            } else if id.text().len() > NODE_ID_MAX {
                errors.invalid(&id, format!("must be {NODE_ID_MAX} characters or less"));
            }
            errors.not_negative(&driver.get("allocatable").get("count"));
            if !names.insert(name.text()) {
                errors.duplicate(&name);
            }
            let mut keys = BTreeSet::new();
            for key in driver.get("topologyKeys").texts() {
                if key.is_empty() {
                    errors.required(&driver, "");
                }
                if !keys.insert(key) {
                    errors.push(FieldError::duplicate(driver.path(), key.into()));
                }
                for message in text::qualified_name(key) {
                    errors.push(FieldError::invalid(driver.path(), key.into(), message));
                }
            }
        }
        errors.done()
    }

    /// A driver may change only the maximum number of volumes.
    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (new, old) = (At::root(new), At::root(old));
        let (new, old) = (new.get("spec"), old.get("spec"));
        let (new, old) = (new.get("drivers"), old.get("drivers"));
        let by_name = new.by("name");
        for was in old.items() {
            if let Some(is) = by_name.get(was.get("name").text()) {
                let fields = ["nodeID", "topologyKeys"];
                if !fields.iter().all(|field| same(is.get(field).value(), was.get(field).value())) {
                    let why = skep_object::validation::IMMUTABLE;
                    errors.add(|| FieldError::invalid(new.path(), is.shown(), why));
                }
            }
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        NODE_COLUMNS
    }
}

const NODE_COLUMNS: &[Column] =
    &[NAME, integer("Drivers", "Number of drivers on the node.", Len("/spec/drivers")), AGE];

/// CSIStorageCapacities.
#[derive(Debug, Default)]
pub struct CsiStorageCapacity;

impl Strategy for CsiStorageCapacity {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let (class, capacity) = (root.get("storageClassName"), root.get("capacity"));
        selector::validate(&mut errors, &root.get("nodeTopology"));
        errors.text(&class, dns1123_subdomain(class.text(), false));
        if quantity(capacity.value()).is_some_and(|amount| amount < Quantity::ZERO) {
            errors.invalid(&capacity, "must be greater than or equal to 0");
        }
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        immutable_fields(new, old, &["nodeTopology", "storageClassName"])
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let root = At::root(new);
        let topology = root.get("nodeTopology");
        let (mut warnings, labels) = (old_keys(&topology), topology.get("matchLabels"));
        for (label, _) in labels.entries() {
            warnings.extend(old_label(label).map(|why| format!("{}: {why}", labels.path().child(label))));
        }
        warnings
    }

    fn columns(&self) -> &[Column] {
        CAPACITY_COLUMNS
    }
}

const CAPACITY_COLUMNS: &[Column] = &[
    NAME,
    string("StorageClassName", "The StorageClass.", Text("storageClassName")),
    string("Capacity", "The available capacity.", Field("capacity", |at| quantity_or(at, "<unset>"))),
];

/// VolumeAttachments.
#[derive(Debug, Default)]
pub struct VolumeAttachment;

impl Strategy for VolumeAttachment {
    fn prepare_status_update(&self, new: &mut Value, old: &Value) {
        crate::keep_all_but_status(new, old);
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        driver_name(&mut errors, &spec.get("attacher"));
        let source = spec.get("source");
        let (volume, inline) = (source.get("persistentVolumeName"), source.get("inlineVolumeSpec"));
        let one = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
        match (volume.present(), inline.present()) {
            (false, false) => errors.required(&source, one),
            (true, true) => errors.forbidden(&source, one),
            (true, false) if volume.text().is_empty() => {
                errors.required(&volume, "must specify non empty persistentVolumeName");
            }
            _ => {}
        }
        if volume.present() {
            errors.text(&volume, dns1123_subdomain(volume.text(), false));
        }
        let node = spec.get("nodeName");
        errors.text(&node, dns1123_subdomain(node.text(), false));
        attachment(&mut errors, &root);
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        immutable_fields(new, old, &["spec"])
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        attachment(&mut errors, &At::root(new));
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        ATTACHMENT_COLUMNS
    }
}

const ATTACHMENT_COLUMNS: &[Column] = &[
    NAME,
    string("Attacher", "The driver that attaches the volume.", Text("/spec/attacher")),
    string("PV", "The volume.", Text("/spec/source/persistentVolumeName")),
    string("Node", "The node.", Text("/spec/nodeName")),
    boolean("Attached", "Whether it is attached.", IsTrue("/status/attached")),
    AGE,
];

/// Validates the driver's results for an attachment.
fn attachment(errors: &mut Errors, root: &At<'_, '_>) {
    let status = root.get("status");
    let metadata = status.get("attachmentMetadata");
    let size: usize = metadata.entries().map(|(key, value)| key.len() + value.text().len()).sum();
    if size > METADATA_MAX {
        errors.push(FieldError::too_long(metadata.path(), METADATA_MAX));
    }
    for field in ["attachError", "detachError"] {
        let error = status.get(field);
        let message = error.get("message");
        if message.text().len() > ERROR_MAX {
            errors.push(FieldError::too_long(message.path(), ERROR_MAX));
        }
        errors.in_range(&error.get("errorCode"), 0, i64::from(i32::MAX));
    }
}

#[cfg(test)]
mod tests;
