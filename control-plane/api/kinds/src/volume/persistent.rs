//! PersistentVolumes.

use super::{access_modes, class_names, modes_text, or_unset, phase};
use crate::columns::{AGE, Field, NAME, Text, Whole, pair, quantity_or, string};
use serde_json::{Value, json};
use skep_api::{Column, Context, Strategy};
use skep_object::FieldError;
use skep_object::json::annotation;
use skep_object::time::rfc3339;
use skep_object::validation::resources::quantity;
use skep_object::validation::{At, Errors, same};
use skep_object::volume::class_of;
use skep_object::{local_moves, local_volumes, well_known};

/// PersistentVolumes.
#[derive(Debug, Default)]
pub struct PersistentVolume;

/// The field of a status with the time since which a volume has its phase.
const SINCE: &str = "lastPhaseTransitionTime";

/// Whether an update is a step in the move of one of Skep's local volumes, which changes its node and its path.
fn is_moved(new: &Value, old: &Value) -> bool {
    annotation(old, well_known::PROVISIONED_BY) == Some(local_volumes::PROVISIONER)
        && [new, old].iter().all(|volume| volume["spec"]["local"].is_object())
        && local_moves::is_under_way(new)
}

/// The volume sources in upstream's order, with the required fields of each.
const SOURCES: &[(&str, &[&str])] = &[
    ("hostPath", &["path"]),
    ("gcePersistentDisk", &["pdName"]),
    ("awsElasticBlockStore", &["volumeID"]),
    ("glusterfs", &["endpoints", "path"]),
    ("flocker", &[]),
    ("nfs", &["server", "path"]),
    ("rbd", &["monitors", "image"]),
    ("quobyte", &["volume"]),
    ("cephfs", &["monitors"]),
    ("iscsi", &["targetPortal", "iqn"]),
    ("cinder", &["volumeID"]),
    ("fc", &[]),
    ("flexVolume", &["driver"]),
    ("azureFile", &["secretName", "shareName"]),
    ("vsphereVolume", &["volumePath"]),
    ("photonPersistentDisk", &["pdID"]),
    ("portworxVolume", &["volumeID"]),
    ("azureDisk", &["diskName", "diskURI"]),
    ("scaleIO", &["gateway", "system", "volumeName"]),
    ("local", &["path"]),
    ("storageos", &["volumeName"]),
    ("csi", &["driver", "volumeHandle"]),
];
/// Deprecated annotations: since when, and the field that replaces each.
const OLD_ANNOTATIONS: &[(&str, &str, &str)] = &[
    (skep_object::volume::CLASS_ANNOTATION, "v1.8", "storageClassName"),
    ("volume.beta.kubernetes.io/mount-options", "v1.31", "mountOptions"),
];
/// Volume sources that no longer work: field, name in warnings, version of the deprecation, and version of the removal.
const REMOVED_SOURCES: &[(&str, &str, &str, &str)] = &[
    ("cephfs", "cephfs", "v1.28", "v1.31"),
    ("photonPersistentDisk", "photonPersistentDisk", "v1.11", "v1.16"),
    ("scaleIO", "scaleIO", "v1.16", "v1.22"),
    ("storageos", "storageOS", "v1.22", "v1.25"),
    ("glusterfs", "glusterfs", "v1.25", "v1.26"),
    ("rbd", "rbd", "v1.28", "v1.31"),
];

/// Beta labels of nodes, and the stable ones that may replace them in a volume's node affinity.
const STABLE_LABELS: [(&str, &str); 5] = [
    (well_known::BETA_ZONE, well_known::ZONE),
    (well_known::BETA_REGION, well_known::REGION),
    (well_known::BETA_OS, well_known::OS),
    (well_known::BETA_ARCH, well_known::ARCH),
    (well_known::BETA_INSTANCE_TYPE, well_known::INSTANCE_TYPE),
];

/// Whether a node affinity is the old one, except for beta labels that stable ones have replaced.
fn keeps_affinity(new: Option<&Value>, old: &Value) -> bool {
    let mut expected = old.clone();
    let terms = expected.pointer_mut("/required/nodeSelectorTerms").and_then(Value::as_array_mut);
    for (i, term) in terms.into_iter().flatten().enumerate() {
        let expressions = term.get_mut("matchExpressions").and_then(Value::as_array_mut);
        for (j, expression) in expressions.into_iter().flatten().enumerate() {
            let pointer = format!("/required/nodeSelectorTerms/{i}/matchExpressions/{j}/key");
            let is = new.and_then(|new| new.pointer(&pointer)).and_then(Value::as_str).unwrap_or_default();
            if STABLE_LABELS.iter().any(|&(beta, stable)| expression["key"] == beta && is == stable) {
                expression["key"] = is.into();
            }
        }
    }
    same(new, Some(&expected))
}

/// The [`SOURCES`] that a volume has.
fn source(spec: &Value) -> Vec<(&'static str, &Value)> {
    let found =
        |(kind, _): &(&'static str, _)| spec.get(*kind).filter(|v| !v.is_null()).map(|value| (*kind, value));
    SOURCES.iter().filter_map(found).collect()
}

fn check_source(errors: &mut Errors, spec: &At<'_, '_>, name: &str) {
    let mut found = false;
    for (kind, needed) in SOURCES {
        let at = spec.get(kind);
        if !at.present() {
            continue;
        }
        // Upstream accepts `flexVolume` together with another source.
        if std::mem::replace(&mut found, true) && *kind != "flexVolume" {
            // Upstream writes this field with a capital letter here.
            let shown = if *kind == "cephfs" { spec.get("cephFS") } else { at };
            errors.forbidden(&shown, "may not specify more than 1 volume type");
            continue;
        }
        for field in *needed {
            let part = at.get(field);
            if part.is_empty() {
                errors.required(&part, "");
            }
        }
        super::source_details(errors, &at, kind, Some(name));
    }
    if !found {
        errors.required(spec, "must specify a volume type");
    }
}

fn check_capacity(errors: &mut Errors, at: &At<'_, '_>) {
    if at.is_empty() {
        errors.required(at, "");
    }
    if at.len() != 1 || !at.key("storage").present() {
        errors.push(FieldError::not_supported(at.path(), at.json(), &["storage"]));
    }
    for (_, amount) in at.entries() {
        if quantity(amount.value()).is_some_and(|amount| amount.sign() <= 0) {
            errors.invalid(&amount, "must be greater than zero");
        }
    }
}

/// Whether a path is `/` after normalization.
fn is_root(path: &str) -> bool {
    path.starts_with('/') && path.split('/').all(|part| part.is_empty() || part == ".")
}

impl Strategy for PersistentVolume {
    fn prepare_create(&self, object: &mut Value, context: &Context<'_>) {
        object["status"] = json!({"phase": "Pending", SINCE: rfc3339(context.now)});
    }

    fn date_status(&self, new: &mut Value, old: &Value, now: jiff::Timestamp) {
        let Some(status) = new.get_mut("status").and_then(Value::as_object_mut) else { return };
        let former = |field: &str| old.get("status")?.get(field);
        let given = status.get(SINCE).filter(|time| !time.is_null());
        let since = match same(status.get("phase"), former("phase")) {
            true if given.is_none() => former(SINCE).cloned(),
            // The client does not know the field, or has sent back what it has read.
            false if given.is_none() || given == former(SINCE) => Some(rfc3339(now).into()),
            _ => None,
        };
        if let Some(since) = since {
            status.insert(SINCE.to_owned(), since);
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        access_modes(&mut errors, &spec.get("accessModes"), "");
        check_capacity(&mut errors, &spec.get("capacity"));
        let policy = spec.get("persistentVolumeReclaimPolicy");
        errors.optional_one_of(&policy, &["Delete", "Recycle", "Retain"]);
        let affinity = spec.get("nodeAffinity");
        let required = affinity.get("required");
        if required.present() {
            crate::placement::node_selector(&mut errors, &required);
        } else if affinity.present() {
            errors.required(&required, "must specify required node constraints");
        }
        check_source(&mut errors, &spec, root.get("metadata").get("name").text());
        if spec.get("local").present() && !affinity.present() {
            errors.required(&affinity, "Local volume requires node affinity");
        }
        if is_root(spec.get("hostPath").get("path").text()) && policy.text() == "Recycle" {
            errors.forbidden(&policy, "may not be 'recycle' for a hostPath mount of '/'");
        }
        class_names(&mut errors, &spec);
        let attributes = spec.get("volumeAttributesClassName");
        if attributes.present() {
            if attributes.text().is_empty() {
                errors.required(&attributes, "an empty string is disallowed");
            }
            let csi = spec.get("csi");
            if !csi.present() {
                errors.required(&csi, "has to be specified when using volumeAttributesClassName");
            }
        }
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let spec = |tree: &Value| tree.get("spec").cloned().unwrap_or_default();
        let (mut is, was) = (spec(new), spec(old));
        // The secret for expansion can be added later.
        let later = "controllerExpandSecretRef";
        if let Some(csi) = is.get_mut("csi").and_then(Value::as_object_mut)
            && was.pointer(&format!("/csi/{later}")).is_none()
        {
            csi.remove(later);
        }
        let is_moved = is_moved(new, old);
        if is_moved {
            is["local"]["path"] = was["local"]["path"].clone();
        }
        let (is, was) = (source(&is), source(&was));
        let unchanged = is.len() == was.len()
            && is.iter().zip(&was).all(|(is, was)| is.0 == was.0 && same(Some(is.1), Some(was.1)));
        if !unchanged {
            let why = "spec.persistentvolumesource is immutable after creation";
            errors.push(FieldError::forbidden("spec.persistentvolumesource", why));
        }
        let (new, old) = (At::root(new), At::root(old));
        let (new, old) = (new.get("spec"), old.get("spec"));
        let (mode, affinity) = (new.get("volumeMode"), new.get("nodeAffinity"));
        if !same(mode.value(), old.get("volumeMode").value()) {
            errors.push(FieldError::invalid("volumeMode", mode.json(), skep_object::validation::IMMUTABLE));
        }
        let is_changed = |was| !keeps_affinity(affinity.value(), was);
        if !is_moved && old.get("nodeAffinity").value().is_some_and(is_changed) {
            let why = "field is immutable, except for updating from beta label to GA";
            errors.push(FieldError::invalid("nodeAffinity", affinity.json(), why));
        }
        let attributes = new.get("volumeAttributesClassName");
        if old.get("volumeAttributesClassName").present() && !attributes.present() {
            errors.forbidden(&attributes, "update from non-nil value to nil is forbidden");
        }
        errors.done()
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let root = At::root(new);
        let (metadata, spec) = (root.get("metadata"), root.get("spec"));
        let annotations = metadata.get("annotations");
        let old = OLD_ANNOTATIONS.iter().filter_map(|(name, since, field)| {
            let at = annotations.key(name);
            at.present()
                .then(|| format!("{}: deprecated since {since}; use {field:?} attribute instead", at.path()))
        });
        let mut warnings: Vec<String> = old.collect();
        let policy = spec.get("persistentVolumeReclaimPolicy");
        if policy.text() == "Recycle" {
            let why = "The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic \
                       provisioning.";
            warnings.push(format!("{}: {why}", policy.path()));
        }
        for term in spec.get("nodeAffinity").get("required").get("nodeSelectorTerms").items() {
            warnings.extend(crate::warnings::old_keys(&term));
        }
        let gone = REMOVED_SOURCES.iter().filter(|(field, ..)| spec.get(field).present());
        warnings.extend(gone.map(|(_, shown, since, gone)| {
            format!("spec.{shown}: deprecated in {since}, non-functional in {gone}+")
        }));
        warnings
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string("Capacity", "Capacity of the volume.", Field("/spec/capacity/storage", |at| quantity_or(at, "0"))),
    string("Access Modes", "Access modes of the volume.", Field("/spec/accessModes", modes_text)),
    string(
        "Reclaim Policy",
        "What happens to the volume when it is released.",
        Text("/spec/persistentVolumeReclaimPolicy"),
    ),
    string("Status", "Phase of the volume.", Whole(phase)),
    string(
        "Claim",
        "The claim that the volume is bound to.",
        Field("/spec/claimRef", |claim| pair(claim, "namespace", "name", "")),
    ),
    string("StorageClass", "StorageClass of the pv", Whole(|volume| class_of(volume).into())),
    string(
        "VolumeAttributesClass",
        "VolumeAttributesClass of the pv",
        Field("/spec/volumeAttributesClassName", or_unset),
    ),
    string("Reason", "The reason of a failure.", Text("/status/reason")),
    AGE,
    string("VolumeMode", "Filesystem or block device.", Field("/spec/volumeMode", or_unset)).wide(),
];
