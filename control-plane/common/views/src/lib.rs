//! One way to read objects: typed, partial views of the common kinds, and the [`collections`] of all built-in kinds that are used.
//!
//! A [`View`] has the fields that Skep's programs decide by, without those in [`Meta`]. Views are only read: a write is a patch, or an
//! edit of [`Object::value`], so that unknown fields survive. Pure: no clock or I/O.
//!
//! A field that is missing or `null` has its default value. With the methods of [`View`], so has a field of another type, and no other
//! field is affected. Through serde, as with [`Object::read`], such a field is an error, for readers that then ignore the whole object.
//!
//! With [`View::of`], a version of an object is decoded once, and the result is shared within the process. The view then lives as long
//! as its version, so every field costs memory for every object. Large fields that are rarely needed get a view of their own, such as
//! [`PodTolerations`], and readers that keep nothing use a detailed view, such as [`PodDetails`]. The programs of a node have little
//! memory, and keep no views.
//!
//! A kind that several crates read has its view here. A crate that alone reads a kind, or a file or answer in JSON, declares that view
//! beside its reader with [`views!`].

#[macro_use]
mod macros;

pub mod accounts;
pub mod certificates;
pub mod collections;
mod condition;
pub mod data;
pub mod decode;
pub mod devices;
pub mod discovery;
pub mod endpoints;
mod event;
pub mod extensions;
pub mod ingress;
mod metadata;
pub mod node;
pub mod node_details;
pub mod pod;
pub mod pod_details;
pub mod raw;
pub mod service;
pub mod storage;
#[cfg(test)]
mod tests;
mod text;
pub mod volume_details;
pub mod webhooks;
pub mod workload;

pub use condition::{Condition, ConditionDetails, ConditionStatus};
pub use data::{ConfigMap, Secret};
pub use decode::Present;
pub use devices::DeviceTaintRule;
pub use endpoints::{EndpointSlice, SliceObject};
pub use event::Event;
pub use metadata::{Annotations, FieldManagers, Header, Metadata, ObjectMeta, Reference};
pub use node::{Lease, Node, NodeObject};
pub use node_details::NodeDetails;
pub use pod::{Availability, Pod, PodObject, PodPhase, PodTolerations};
pub use pod_details::PodDetails;
pub use raw::WithTree;
use serde::de::{DeserializeOwned, DeserializeSeed as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
pub use service::{Service, ServiceDetails, ServiceObject};
use skep_object::{Meta, Object, ObjectError};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
pub use storage::{
    ClaimObject, CsiDriver, PersistentVolume, PersistentVolumeClaim, StorageClass, VolumeAttachment,
    VolumeObject, VolumePhase,
};
pub use text::{Text, TextMap};
pub use volume_details::VolumeDetails;
pub use workload::{Job, JobObject, PodDisruptionBudget, Workload};

/// Some fields of a kind, decoded.
///
/// ```
/// use skep_object::Object;
/// use skep_views::{Pod, PodPhase, View};
///
/// let tree = serde_json::json!({"spec": {"nodeName": "a"}, "status": {"phase": "Running"}});
/// let object = Object::from_value(tree, 1, &[])?;
/// let pod = Pod::of(&object);
/// assert!(pod.spec.node_name == "a" && pod.status.phase == PodPhase::Running && !pod.is_ready());
/// assert!(std::sync::Arc::ptr_eq(&pod, &Pod::of(&object)));
/// # Ok::<(), skep_object::ObjectError>(())
/// ```
pub trait View: Sized + Send + Sync + 'static {
    /// Decodes a version without keeping the result, for a version that is read only once.
    fn decode(object: &Object) -> Self;

    /// The view of a version. The first call decodes the view, and all later ones share it.
    fn of(object: &Object) -> Arc<Self> {
        object.derived(Self::decode)
    }
}

/// Decoding of JSON trees, for whole objects and for their parts.
pub trait FromTree {
    /// Decodes a tree. What does not fit counts as missing.
    fn from_tree(tree: &Value) -> Self;
}

impl<T: decode::Field + Default> FromTree for T {
    fn from_tree(tree: &Value) -> Self {
        decode::Mode::Lenient.decode(tree).unwrap_or_default()
    }
}

/// Decodes the items of a list that the API server has answered with.
pub fn items<T: decode::Field>(list: &Value) -> Box<[T]> {
    decode::Mode::Lenient.at(&["items"]).deserialize(list).ok().flatten().unwrap_or_default()
}

/// A version of an object together with its view, for code that needs the view's fields and the [`Meta`]. Clones share both.
///
/// Tests of plans deserialize one from JSON and assign to its fields. An assignment changes a private copy of the view.
#[derive(Clone, Debug)]
pub struct Decoded<V> {
    /// The version.
    pub object: Arc<Object>,
    view: Arc<V>,
}

impl<V: View> Decoded<V> {
    /// Pairs a version with its shared view.
    pub fn new(object: Arc<Object>) -> Self {
        Decoded { view: V::of(&object), object }
    }

    /// Pairs each version with its shared view.
    pub fn all(objects: impl IntoIterator<Item = Arc<Object>>) -> Vec<Self> {
        objects.into_iter().map(Self::new).collect()
    }

    /// Pairs a version with a view from [`Object::read`], which the version does not keep.
    ///
    /// # Errors
    /// A field has an invalid type.
    pub fn read(object: &Arc<Object>) -> Result<Self, ObjectError>
    where
        V: DeserializeOwned,
    {
        Ok(Decoded { view: Arc::new(object.read()?), object: object.clone() })
    }

    /// The metadata of the version.
    pub fn meta(&self) -> &Meta {
        self.object.meta()
    }
}

impl<V> Deref for Decoded<V> {
    type Target = V;

    fn deref(&self) -> &V {
        &self.view
    }
}

impl<V: Clone> DerefMut for Decoded<V> {
    fn deref_mut(&mut self) -> &mut V {
        Arc::make_mut(&mut self.view)
    }
}

impl<'de, V: View> Deserialize<'de> for Decoded<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let object =
            Object::from_wire(Value::deserialize(deserializer)?).map_err(serde::de::Error::custom)?;
        Ok(Decoded::new(Arc::new(object)))
    }
}
