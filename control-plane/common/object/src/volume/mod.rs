//! Rules for PersistentVolumes and their claims.

pub mod matching;

use serde_json::Value;

/// The deprecated annotation for the storage class, which `storageClassName` replaces.
pub const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// The annotations of the default class of claims; the second is deprecated.
pub const DEFAULT_STORAGE_CLASS: &[&str] =
    &["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

/// Whether a class is set, even if it is empty.
pub fn names_class(object: &Value) -> bool {
    let annotated =
        object.pointer("/metadata/annotations").is_some_and(|all| all.get(CLASS_ANNOTATION).is_some());
    annotated || object.pointer("/spec/storageClassName").is_some_and(|name| !name.is_null())
}

/// The storage class of a claim or volume; empty if it has none.
pub fn class_of(object: &Value) -> &str {
    let annotations = object.pointer("/metadata/annotations");
    let annotation = annotations.and_then(|all| all.get(CLASS_ANNOTATION)).and_then(Value::as_str);
    let field = object.pointer("/spec/storageClassName").and_then(Value::as_str);
    annotation.or(field).unwrap_or_default()
}
