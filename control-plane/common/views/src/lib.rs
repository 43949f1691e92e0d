//! One way to read objects: typed, partial views of the common kinds, and the [`collections`] of all built-in kinds that are used.
//!
//! A [`View`] has the fields that controllers and the scheduler decide by, without those in [`Meta`]. A version of an object is decoded
//! once, and the result is shared within the process. Views are only read: a write is a patch, or an edit of [`Object::value`], so that
//! unknown fields survive. Pure: no clock or I/O.
//!
//! Decoding cannot fail. A field that is missing, `null` or of another type has its default value, and no other field is affected.
//!
//! Each view lives as long as its version, so every field costs memory for every object. Large fields that are rarely needed get a view
//! of their own, such as [`PodTolerations`].

#[macro_use]
mod decode;

pub mod collections;
mod condition;
pub mod devices;
mod metadata;
pub mod node;
pub mod pod;
pub mod service;
pub mod storage;
#[cfg(test)]
mod tests;
mod text;
pub mod workload;

pub use condition::{Condition, ConditionStatus};
pub use decode::Present;
pub use devices::DeviceTaintRule;
pub use metadata::{Annotations, Metadata};
pub use node::{Lease, Node, NodeObject};
pub use pod::{Availability, Pod, PodObject, PodPhase, PodTolerations};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
pub use service::{EndpointSlice, Service, ServiceObject};
use skep_object::{Meta, Object};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
pub use storage::{
    ClaimObject, CsiDriver, PersistentVolume, PersistentVolumeClaim, StorageClass, VolumeAttachment,
    VolumeObject, VolumePhase,
};
pub use text::{Text, TextMap};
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
