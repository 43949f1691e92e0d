//! The part of an object's metadata that is kept decoded.

use serde::Deserialize;
use std::collections::BTreeMap;

/// The metadata that selectors, keys, watches and the garbage collector need; the rest is only in the object's JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Meta {
    /// Namespace, empty for cluster-scoped objects.
    #[serde(deserialize_with = "nullable")]
    pub namespace: Box<str>,
    /// Name, unique in its namespace and resource.
    #[serde(deserialize_with = "nullable")]
    pub name: Box<str>,
    /// Unique identifier; a new object with the same name has another one.
    #[serde(deserialize_with = "nullable")]
    pub uid: Box<str>,
    /// Labels, for selectors.
    #[serde(deserialize_with = "nullable")]
    pub labels: BTreeMap<Box<str>, Box<str>>,
    /// When deletion was requested (RFC 3339).
    pub deletion_timestamp: Option<Box<str>>,
    /// Incremented with each change of the desired state; 0 for kinds without generations.
    #[serde(deserialize_with = "nullable")]
    pub generation: i64,
    /// The owners of this object.
    #[serde(deserialize_with = "nullable")]
    pub owner_references: Vec<OwnerReference>,
    /// Finalizers that must be removed before the object is deleted.
    #[serde(deserialize_with = "nullable")]
    pub finalizers: Vec<Box<str>>,
}

/// `metav1.OwnerReference`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OwnerReference {
    /// `group/version`, or `v1`.
    pub api_version: Box<str>,
    /// Kind of the owner.
    pub kind: Box<str>,
    /// Name of the owner, in the same namespace or cluster-scoped.
    pub name: Box<str>,
    /// Uid of the owner; a new object with the same name is another owner.
    pub uid: Box<str>,
    /// Whether this owner is the object's controller.
    pub controller: Option<bool>,
    /// Whether foreground deletion of the owner waits for this object.
    pub block_owner_deletion: Option<bool>,
}

impl Meta {
    /// Whether deletion was requested.
    pub fn deleting(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    /// The owner that is the object's controller.
    pub fn controller(&self) -> Option<&OwnerReference> {
        self.owner_references.iter().find(|o| o.controller == Some(true))
    }

    /// `namespace/name`, or the name if it is cluster-scoped.
    pub fn key(&self) -> String {
        if self.namespace.is_empty() {
            self.name.to_string()
        } else {
            format!("{}/{}", self.namespace, self.name)
        }
    }
}

/// Decodes `null` as the default value, as Kubernetes does.
fn nullable<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}
