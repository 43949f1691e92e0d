//! Reads parts of JSON trees, for objects that are edited and written back, or are passed to rules of [`skep_object`] that take trees.
//! A misspelt pointer is no compile error, so prefer a view.

use serde_json::Value;

/// The string at a JSON pointer; empty if there is none.
pub fn text<'a>(tree: &'a Value, pointer: &str) -> &'a str {
    tree.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The list at a JSON pointer; empty if there is none.
pub fn list<'a>(tree: &'a Value, pointer: &str) -> &'a [Value] {
    tree.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// The strings of the list at a JSON pointer.
pub fn texts<'a>(tree: &'a Value, pointer: &str) -> Vec<&'a str> {
    list(tree, pointer).iter().filter_map(Value::as_str).collect()
}

/// An annotation of an object.
pub fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object.pointer("/metadata/annotations")?.get(key)?.as_str()
}
