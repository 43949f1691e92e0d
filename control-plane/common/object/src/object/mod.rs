//! An immutable version of an object, shared by store, watch cache and in-process clients.

mod fields;

use crate::meta::Meta;
use bytes::{BufMut, Bytes, BytesMut};
use memchr::memmem;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::any::Any;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// Why JSON is not a valid object.
#[derive(Debug, thiserror::Error)]
pub enum ObjectError {
    /// Invalid JSON, or a wrong type within `metadata`.
    #[error("not a Kubernetes object: {0}")]
    Json(#[from] serde_json::Error),
    /// JSON of another structure than `{"apiVersion":…,"kind":…,"metadata":{…}}`.
    #[error("not a Kubernetes object: {0}")]
    Shape(&'static str),
}

/// One version of an object: canonical JSON, decoded [`Meta`], and its revision.
///
/// The JSON has `apiVersion`, `kind` and `metadata` first, other fields sorted, and **no** `metadata.resourceVersion`. The store
/// assigns that, so it is inserted when the object is written ([`Object::write_json`]), without encoding the object again.
#[derive(Clone, Debug)]
pub struct Object {
    meta: Meta,
    body: Bytes,
    /// Offset after `"metadata":{`, where the resource version is inserted.
    splice: usize,
    revision: u64,
    fields: fields::Texts,
    views: Views,
}

/// The result of converting an object to a served version.
#[derive(Clone, Debug)]
pub enum View {
    /// Unchanged: the object is served as it is stored.
    Same,
    /// Another object.
    Other(Arc<Object>),
}

/// Maximum number of cached conversions per object, the latest ones.
const VIEWS_MAX: usize = 4;

/// What was derived from one version of an object.
#[derive(Default)]
struct Derived {
    conversions: Vec<(u64, View)>,
    /// At most one value of each type.
    decoded: Vec<Arc<dyn Any + Send + Sync>>,
}

/// Cached conversions and decoded values, which live as long as the object. A clone starts without any.
#[derive(Default)]
struct Views(OnceLock<Box<Mutex<Derived>>>);

impl Views {
    fn lock(&self) -> MutexGuard<'_, Derived> {
        self.0.get_or_init(Box::default).lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clone for Views {
    fn clone(&self) -> Self {
        Views::default()
    }
}

impl fmt::Debug for Views {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.get().is_some() { "kept" } else { "none" })
    }
}

const METADATA: &[u8] = b"\"metadata\":{";

/// Initial size of the buffer for writing an object, in bytes.
const INITIAL_CAPACITY: usize = 4096;

impl Object {
    /// The canonical JSON of `value` that is stored, without `metadata.resourceVersion`.
    pub fn canonical(mut value: Value) -> Result<Bytes, ObjectError> {
        let top = value.as_object_mut().ok_or(ObjectError::Shape("the body is not a JSON object"))?;
        let mut metadata = match top.remove("metadata") {
            Some(Value::Object(map)) => map,
            None | Some(Value::Null) => serde_json::Map::new(),
            Some(_) => return Err(ObjectError::Shape("metadata is not a JSON object")),
        };
        metadata.remove("resourceVersion");
        let mut out = Vec::with_capacity(INITIAL_CAPACITY);
        for key in ["apiVersion", "kind"] {
            let text = top.remove(key).unwrap_or_else(|| "".into());
            if !text.is_string() {
                return Err(ObjectError::Shape("apiVersion and kind must be strings"));
            }
            out.push(if key == "kind" { b',' } else { b'{' });
            serde_json::to_writer(&mut out, key)?;
            out.push(b':');
            serde_json::to_writer(&mut out, &text)?;
        }
        out.extend_from_slice(b",\"metadata\":");
        serde_json::to_writer(&mut out, &metadata)?;
        for (key, field) in top.iter() {
            out.push(b',');
            serde_json::to_writer(&mut out, key)?;
            out.push(b':');
            serde_json::to_writer(&mut out, field)?;
        }
        out.push(b'}');
        // Stored objects are kept for long, so they get a buffer of their size. Shrinking this one may free nothing: allocators such as
        // mimalloc leave a block as it is until less than half of it is used.
        Ok(Bytes::copy_from_slice(&out))
    }

    /// Decodes canonical JSON and shares the buffer. `selectable` are the resource's field paths for field selectors; their values
    /// are kept decoded in the same order.
    pub fn from_stored(body: Bytes, revision: u64, selectable: &[&str]) -> Result<Self, ObjectError> {
        let splice = memmem::find(&body, METADATA)
            .map(|at| at + METADATA.len())
            .ok_or(ObjectError::Shape("metadata is missing"))?;
        let (meta, fields) = fields::read(&body, selectable)?;
        Ok(Object { meta, body, splice, revision, fields, views: Views::default() })
    }

    /// Encodes a tree as an object at `revision`; 0 for responses that are not stored.
    pub fn from_value(value: Value, revision: u64, selectable: &[&str]) -> Result<Self, ObjectError> {
        Object::from_stored(Object::canonical(value)?, revision, selectable)
    }

    /// Reads an object of another server; its resource version becomes the revision.
    pub fn from_wire(value: Value) -> Result<Self, ObjectError> {
        let revision = value
            .pointer("/metadata/resourceVersion")
            .and_then(Value::as_str)
            .and_then(|text| text.parse().ok())
            .unwrap_or(0);
        Object::from_value(value, revision, &[])
    }

    /// The decoded metadata.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// The revision of this version; 0 for responses that are not stored.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The canonical JSON as stored, without a resource version.
    pub fn body(&self) -> &Bytes {
        &self.body
    }

    /// The value of the selectable field at this position in the resource's row; empty if there is none.
    pub fn field(&self, index: usize) -> &str {
        self.fields.get(index)
    }

    /// Whether selectable fields were decoded.
    pub fn has_fields(&self) -> bool {
        !self.fields.is_empty()
    }

    /// The canonical JSON before and after the position of the resource version. The first part ends with `"metadata":{`.
    pub fn parts(&self) -> (&[u8], &[u8]) {
        self.body.split_at(self.splice)
    }

    /// Appends the object as clients see it, with `revision` as its resource version: a deleted object has that of its deletion.
    /// 0 writes none.
    pub fn write_json_at(&self, revision: u64, out: &mut BytesMut) {
        let (head, tail) = self.parts();
        out.reserve(self.body.len() + 44);
        out.put_slice(head);
        if revision > 0 {
            out.put_slice(b"\"resourceVersion\":\"");
            out.put_slice(revision.to_string().as_bytes());
            out.put_slice(if tail.first() == Some(&b'}') { b"\"" } else { b"\"," });
        }
        out.put_slice(tail);
    }

    /// Appends the object as clients see it.
    pub fn write_json(&self, out: &mut BytesMut) {
        self.write_json_at(self.revision, out);
    }

    /// The object as clients see it.
    pub fn to_json(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.write_json(&mut out);
        out.freeze()
    }

    /// The tree, with its resource version, to be changed and written back.
    pub fn value(&self) -> Value {
        // This JSON was parsed when the object was created, so this cannot fail.
        let mut tree: Value = serde_json::from_slice(&self.body).unwrap_or(Value::Null);
        if self.revision > 0
            && let Some(metadata) = tree.get_mut("metadata").and_then(Value::as_object_mut)
        {
            metadata.insert("resourceVersion".into(), self.revision.to_string().into());
        }
        tree
    }

    /// The object decoded to a type, with its resource version.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, ObjectError> {
        Ok(serde_json::from_slice(&self.to_json())?)
    }

    /// Decodes part of the object without its resource version, borrowing from its JSON.
    pub fn read<'a, T: Deserialize<'a>>(&'a self) -> Result<T, ObjectError> {
        Ok(serde_json::from_slice(&self.body)?)
    }

    /// The value of type `T` that `derive` makes of this version. It is made once, and shared by all holders of the object.
    pub fn derived<T: Any + Send + Sync>(&self, derive: impl FnOnce(&Object) -> T) -> Arc<T> {
        let find =
            |derived: &Derived| derived.decoded.iter().find(|one| one.is::<T>())?.clone().downcast().ok();
        if let Some(known) = find(&self.views.lock()) {
            return known;
        }
        // Without the lock, since `derive` may ask for another type. Of two threads that race, the first result is kept.
        let new = Arc::new(derive(self));
        let mut derived = self.views.lock();
        find(&derived).unwrap_or_else(|| {
            derived.decoded.push(new.clone());
            new
        })
    }

    /// Frees what [`Object::derived`] has kept, for a version that is replaced but stays in the history of watches.
    pub fn forget_derived(&self) {
        if self.views.0.get().is_some() {
            self.views.lock().decoded = Vec::new();
        }
    }

    /// Whether the JSON contains a text, such as a field name in quotes, which never has escapes. This takes much less time than
    /// [`Object::read`], so it can rule out most objects first.
    pub fn contains(&self, text: &str) -> bool {
        memmem::find(&self.body, text.as_bytes()).is_some()
    }

    /// The cached result of the conversion with this id.
    pub fn cached_conversion(&self, conversion: u64) -> Option<View> {
        self.views.0.get()?;
        self.views.lock().conversions.iter().find(|(id, _)| *id == conversion).map(|(_, view)| view.clone())
    }

    /// Caches the result of a conversion.
    pub fn cache_conversion(&self, conversion: u64, view: View) {
        let kept = &mut self.views.lock().conversions;
        kept.retain(|(id, _)| *id != conversion);
        if kept.len() == VIEWS_MAX {
            kept.remove(0);
        }
        kept.push((conversion, view));
    }

    /// The same version at another revision, for deletion events.
    pub fn at_revision(&self, revision: u64) -> Self {
        Object { revision, ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod() -> Value {
        json!({
            "kind": "Pod", "apiVersion": "v1", "status": {"phase": "Running"},
            "metadata": {"name": "a", "namespace": "d", "uid": "u", "resourceVersion": "7", "labels": {"x": "y"}},
            "spec": {"nodeName": "n1"},
        })
    }

    #[test]
    fn stored_bytes_carry_no_resource_version() {
        let body = Object::canonical(pod()).unwrap();
        let text = std::str::from_utf8(&body).unwrap();
        assert!(text.starts_with(r#"{"apiVersion":"v1","kind":"Pod","metadata":{"#));
        assert!(!text.contains("resourceVersion"));
    }

    #[test]
    fn written_objects_contain_the_resource_version() {
        let object = Object::from_value(pod(), 42, &["spec.nodeName", "status.phase"]).unwrap();
        assert_eq!(object.meta().key(), "d/a");
        assert_eq!([0, 1, 2, 3].map(|index| object.field(index)), ["n1", "Running", "", ""]);
        let shown: Value = serde_json::from_slice(&object.to_json()).unwrap();
        assert_eq!(shown["metadata"]["resourceVersion"], "42");
        assert_eq!(shown, object.value());
        let mut out = BytesMut::new();
        object.write_json_at(43, &mut out);
        let shown: Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(shown["metadata"]["resourceVersion"], "43");
    }

    #[test]
    fn single_fields_are_decoded_from_the_stored_bytes() {
        #[derive(Deserialize)]
        struct Part<'a> {
            #[serde(borrow)]
            spec: std::collections::BTreeMap<&'a str, &'a str>,
        }
        let object = Object::from_value(pod(), 42, &[]).unwrap();
        assert_eq!(object.read::<Part<'_>>().unwrap().spec["nodeName"], "n1");
        assert!(object.read::<Vec<u8>>().is_err());
    }

    #[test]
    fn a_value_is_derived_once_for_each_type() {
        let object = Object::from_value(pod(), 42, &[]).unwrap();
        let first = object.derived(|object| *object.derived(Object::revision) as u8);
        assert!(Arc::ptr_eq(&first, &object.derived(|_| -> u8 { unreachable!() })));
        assert_eq!(*object.derived(|_| 0_u64), 42);
        assert_eq!(*object.at_revision(43).derived(Object::revision), 43);
        object.forget_derived();
        assert_eq!(*object.derived(|_| 1_u8), 1);
    }

    #[test]
    fn field_names_are_found_without_parsing() {
        let object = Object::from_value(pod(), 42, &[]).unwrap();
        assert!(object.contains("\"nodeName\""));
        assert!(!object.contains("\"node\"") && !object.contains("\"resourceVersion\""));
    }

    #[test]
    fn objects_without_metadata_are_written_as_valid_json() {
        let object = Object::from_value(json!({"apiVersion": "v1", "kind": "X"}), 3, &[]).unwrap();
        let shown: Value = serde_json::from_slice(&object.to_json()).unwrap();
        assert_eq!(shown["metadata"], json!({"resourceVersion": "3"}));
    }

    #[test]
    fn invalid_objects_are_rejected() {
        assert!(Object::canonical(json!([])).is_err());
        assert!(Object::canonical(json!({"metadata": 3})).is_err());
        assert!(Object::from_value(json!({"metadata": {"labels": 3}}), 0, &[]).is_err());
    }
}
