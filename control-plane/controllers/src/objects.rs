//! Functions on objects of any kind, and the metadata of the workloads that controllers decode in full. Pure: no clock or I/O.

use jiff::Timestamp;
use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{IgnoredAny, MapAccess};
use serde_json::{Value, json};
use skep_client::Reference;
use skep_object::conditions::{self, Condition};
use skep_object::disruption::DISRUPTION_TARGET;
use skep_object::meta::OwnerReference;
use skep_object::{Meta, Object};
use skep_views::decode::{Field, Mode};
use std::collections::BTreeMap;
use std::ops::Deref;

/// The metadata of a workload, with all annotations, since some controllers copy them.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ObjectMeta {
    #[serde(flatten)]
    pub(crate) meta: Meta,
    pub(crate) creation_timestamp: Option<Timestamp>,
    pub(crate) annotations: Option<BTreeMap<String, String>>,
    /// Named here only so that it is skipped: `flatten` decodes all other fields, and this is often the largest one.
    #[serde(rename = "managedFields")]
    _managed_fields: IgnoredAny,
}

impl ObjectMeta {
    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.as_ref()?.get(key).map(String::as_str)
    }
}

// `IgnoredAny` equals itself, but does not say so.
impl Eq for ObjectMeta {}

impl Deref for ObjectMeta {
    type Target = Meta;

    fn deref(&self) -> &Meta {
        &self.meta
    }
}

impl Field for ObjectMeta {
    fn from_map<'de, A: MapAccess<'de>>(map: A, _: Mode) -> Result<Option<Self>, A::Error> {
        Self::deserialize(MapAccessDeserializer::new(map)).map(Some)
    }
}

/// Sets an annotation of an object.
pub(crate) fn annotate(tree: &mut Value, key: &str, value: impl Into<Value>) {
    tree["metadata"]["annotations"][key] = value.into();
}

/// Sets a label of an object or template.
pub(crate) fn set_label(tree: &mut Value, key: &str, value: impl Into<Value>) {
    tree["metadata"]["labels"][key] = value.into();
}

/// The owner reference to an object's controller.
pub(crate) fn controller_reference(api_version: &str, kind: &str, name: &str, uid: &str) -> Value {
    json!({
        "apiVersion": api_version, "kind": kind, "name": name, "uid": uid,
        "controller": true, "blockOwnerDeletion": true,
    })
}

/// Whether the object's controller has this uid.
pub(crate) fn controlled_by(meta: &Meta, uid: &str) -> bool {
    meta.controller().is_some_and(|o: &OwnerReference| &*o.uid == uid)
}

/// The object that an event is about.
pub(crate) fn reference(api_version: &str, kind: &str, object: &Object) -> Reference {
    Reference::to(api_version, kind, object)
}

/// An instant in the format of `metav1.Time`, with a resolution of seconds.
pub(crate) fn time(at: Timestamp) -> Value {
    skep_object::time::rfc3339(at).into()
}

/// The condition `DisruptionTarget` for a patch of a pod's status: true with a reason and a message, or false without them.
pub(crate) fn disruption_target(pod: &Meta, cause: Option<(&str, &str)>, now: Timestamp) -> Value {
    let (reason, message) = cause.unzip();
    let status = if cause.is_some() { "True" } else { "False" };
    let mut condition = json!({
        "type": DISRUPTION_TARGET, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": time(now),
    });
    if pod.generation > 0 {
        condition["observedGeneration"] = pod.generation.into();
    }
    condition
}

/// Sets a condition with the generation of the object that it is about. Objects that were stored without a generation have 0.
pub(crate) fn set_condition(object: &mut Value, new: &Condition, generation: i64, now: Timestamp) {
    conditions::set(object, new, now);
    let found = conditions::all(object).into_iter().flatten().find(|one| one["type"] == new.kind);
    if let Some(condition) = found.filter(|_| generation > 0) {
        condition["observedGeneration"] = generation.into();
    }
}

/// Bytes as lower-case hexadecimal digits.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn managed_fields_are_not_decoded() {
        // This number is valid JSON, but is too large to be decoded.
        let text = r#"{"name": "a", "managedFields": [1e999], "labels": {"b": "c"}}"#;
        let ObjectMeta { meta, .. } = serde_json::from_str(text).unwrap();
        assert_eq!((&*meta.name, &*meta.labels["b"]), ("a", "c"));
    }
}
