//! Metadata, and references to objects.

use crate::decode::{Field, Key, Mode};
use crate::{Text, TextMap};
use jiff::Timestamp;
use serde::de::{IgnoredAny, MapAccess};
use serde_json::{Value, json};
use skep_object::well_known::LAST_APPLIED;

views! {
    /// The metadata that [`skep_object::Meta`] lacks.
    pub struct Metadata {
        creation_timestamp: Option<Timestamp> = "creationTimestamp",
        deletion_grace_period_seconds: Option<i64> = "deletionGracePeriodSeconds",
        annotations: Annotations = "annotations",
    }

    /// The metadata of a tree, which has no [`skep_object::Meta`]. It has all annotations, so it is not for views that are kept.
    pub struct ObjectMeta {
        name: Text = "name",
        namespace: Text = "namespace",
        uid: Text = "uid",
        /// Empty after [`View::decode`](crate::View::decode) and `Object::read`, since the body of an object has none. Decode
        /// `Object::value` instead, or use `Object::revision`.
        resource_version: Text = "resourceVersion",
        generation: Option<i64> = "generation",
        creation_timestamp: Option<Timestamp> = "creationTimestamp",
        deletion_timestamp: Option<Timestamp> = "deletionTimestamp",
        labels: TextMap = "labels",
        annotations: TextMap = "annotations",
        owner_references: Box<[Reference]> = "ownerReferences",
        finalizers: Box<[Text]> = "finalizers",
    }

    /// What objects of all kinds have.
    pub struct Header: View {
        api_version: Text = "apiVersion",
        kind: Text = "kind",
        metadata: ObjectMeta = "metadata",
    }

    /// A reference to an object, such as an owner.
    pub struct Reference {
        api_version: Text = "apiVersion",
        kind: Text = "kind",
        namespace: Text = "namespace",
        name: Text = "name",
        uid: Text = "uid",
        /// Only for owners.
        controller: bool = "controller",
        /// Only for owners.
        blocks_deletion: bool = "blockOwnerDeletion",
        /// Only for the users of a ResourceClaim.
        api_group: Text = "apiGroup",
        /// Only for the users of a ResourceClaim.
        resource: Text = "resource",
    }

    /// Who has written which fields of an object.
    pub struct FieldManagers: View {
        all: Box<[FieldManager]> = "metadata" / "managedFields",
    }

    /// An entry of `managedFields`.
    pub struct FieldManager {
        name: Text = "manager",
        time: Option<Timestamp> = "time",
        fields: Value = "fieldsV1",
    }
}

impl FieldManagers {
    /// The managers of the field at a path of keys, such as `["f:spec", "f:replicas"]`.
    pub fn of_field(&self, path: &[&str]) -> impl Iterator<Item = &FieldManager> {
        self.all.iter().filter(move |one| path.iter().fold(&one.fields, |at, key| &at[key]).is_object())
    }
}

impl ObjectMeta {
    /// The owner that controls the object.
    pub fn controller(&self) -> Option<&Reference> {
        self.owner_references.iter().find(|owner| owner.controller)
    }
}

impl Metadata {
    /// An annotation, whose key must be one of those that [`Annotations`] keeps.
    pub fn annotation(&self, key: &str) -> Option<&str> {
        debug_assert!(is_kept(key), "views do not keep the annotation {key}");
        self.annotations.0.get(key)
    }

    /// An object with only the annotations, for functions that read annotations from a JSON tree.
    pub fn annotated_tree(&self) -> Value {
        json!({"metadata": {"annotations": self.annotations.0}})
    }
}

/// The annotations in the domains `kubernetes.io` and `skep.dev`, without the last applied configuration. No controller decides by the
/// others, which may take 256 KiB.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Annotations(TextMap);

fn is_kept(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    key != LAST_APPLIED && (domain.ends_with("kubernetes.io") || domain.ends_with("skep.dev"))
}

impl Field for Annotations {
    fn from_map<'de, A: MapAccess<'de>>(mut map: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        let mut entries: Vec<(Text, Text)> = Vec::new();
        while let Some(Key(key)) = map.next_key()? {
            if is_kept(&key) {
                entries.extend(map.next_value_seed(mode.at(&[]))?.map(|value| ((&*key).into(), value)));
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(Some(Annotations(entries.into())))
    }
}
