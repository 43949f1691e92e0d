//! The conditions in the status of objects.

use serde_json::Value;

/// Whether the condition `Ready` of an object, such as a Node or a Pod, is true.
pub fn is_ready(object: &Value) -> bool {
    let conditions = object.pointer("/status/conditions").and_then(Value::as_array);
    conditions.into_iter().flatten().any(|c| c["type"] == "Ready" && c["status"] == "True")
}
