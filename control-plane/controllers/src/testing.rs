//! Objects and an API server for tests of controllers.

use serde_json::{Value, json};
pub(crate) use skep_memory_api::Api;
use skep_object::Object;
use skep_views::{Decoded, FromTree, View};
use std::sync::Arc;

/// An object that is not stored.
pub(crate) fn object_of(tree: &Value) -> Arc<Object> {
    Arc::new(Object::from_wire(tree.clone()).unwrap())
}

/// An object that is not stored, with its view.
pub(crate) fn decoded<V: View>(tree: &Value) -> Decoded<V> {
    Decoded::new(object_of(tree))
}

/// The view of a tree, or of a part of one.
pub(crate) fn view<V: FromTree>(tree: &Value) -> V {
    V::from_tree(tree)
}

/// Sets a field of the [`skep_object::Meta`], and keeps the view with all assignments to it.
pub(crate) fn set_meta<V>(of: &mut Decoded<V>, field: &str, value: impl Into<Value>) {
    let mut metadata = of.object.value()["metadata"].take();
    metadata[field] = value.into();
    of.object = object_of(&json!({"metadata": metadata}));
}
