//! The default among classes, such as StorageClasses: annotations mark it.

use crate::object::Object;
use serde_json::Value;
use std::cmp::Reverse;
use std::sync::Arc;

/// The newest class that is marked as default by one of the annotations; ties are broken by name.
pub fn newest_marked(all: &[Arc<Object>], marks: &[&str]) -> Option<String> {
    let marked = |class: &Value| {
        let annotations = class.pointer("/metadata/annotations");
        let is =
            |mark: &&str| annotations.and_then(|all| all.get(mark)).and_then(Value::as_str) == Some("true");
        marks.iter().any(is)
    };
    let key = |class: Value| {
        let field =
            |pointer: &str| class.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
        (Reverse(field("/metadata/creationTimestamp")), field("/metadata/name"))
    };
    all.iter().map(|class| class.value()).filter(marked).map(key).min().map(|(_, name)| name)
}
