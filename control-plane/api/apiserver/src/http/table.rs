//! `metav1.Table` and `metav1.PartialObjectMetadata`: alternative representations of objects and lists.

use bytes::{BufMut, BytesMut};
use serde_json::{Value, json};
use skep_api::{Column, Strategy};
use skep_object::Object;
use std::sync::Arc;

/// How much of its object a table row contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum IncludeObject {
    /// Nothing.
    None,
    /// Its metadata.
    #[default]
    Metadata,
    /// All of it.
    Object,
}

impl IncludeObject {
    /// Parses the parameter; empty means the default.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        match text {
            "None" => Some(Self::None),
            "" | "Metadata" => Some(Self::Metadata),
            "Object" => Some(Self::Object),
            _ => None,
        }
    }
}

/// Parameters of a table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Columns {
    /// How much of its object a row contains.
    pub(crate) include: IncludeObject,
    /// Whether to include column definitions; in a watch only the first event has them.
    pub(crate) headers: bool,
    /// Version of the meta group.
    pub(crate) api_version: &'static str,
}

/// The PartialObjectMetadata of an object.
pub(crate) fn partial(api_version: &str, object: &Object) -> Value {
    partial_of(api_version, &object.value())
}

fn partial_of(api_version: &str, value: &Value) -> Value {
    json!({
        "kind": "PartialObjectMetadata", "apiVersion": api_version,
        "metadata": value.get("metadata").cloned().unwrap_or_else(|| json!({})),
    })
}

/// Appends [`partial`] as JSON, copied from the object's bytes.
pub(crate) fn write_partial(api_version: &str, object: &Object, out: &mut BytesMut) {
    let (_, tail) = object.parts();
    let metadata = tail.get(..members(tail)).unwrap_or_default();
    out.reserve(metadata.len() + 128);
    out.put_slice(b"{\"kind\":\"PartialObjectMetadata\",\"apiVersion\":\"");
    out.put_slice(api_version.as_bytes());
    out.put_slice(b"\",\"metadata\":{");
    if object.revision() > 0 {
        out.put_slice(format!("\"resourceVersion\":\"{}\"", object.revision()).as_bytes());
        if !metadata.is_empty() {
            out.put_u8(b',');
        }
    }
    out.put_slice(metadata);
    out.put_slice(b"}}");
}

/// Length of the members of a JSON object, up to its closing brace.
fn members(text: &[u8]) -> usize {
    let (mut depth, mut quoted, mut escaped) = (0_usize, false, false);
    for (at, byte) in text.iter().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if quoted => escaped = true,
            b'"' => quoted = !quoted,
            _ if quoted => {}
            b'{' | b'[' => depth += 1,
            b'}' | b']' if depth == 0 => return at,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
    }
    text.len()
}

/// The column definitions of a table; null if they are not shown.
pub(crate) fn definitions(strategy: &dyn Strategy, show: Columns) -> Value {
    let definition = |column: &Column| {
        json!({
            "name": column.name, "type": column.kind, "format": column.format,
            "description": column.description, "priority": column.priority,
        })
    };
    if show.headers { strategy.columns().iter().map(definition).collect() } else { Value::Null }
}

/// The row of an object.
pub(crate) fn row(strategy: &dyn Strategy, object: &Object, show: Columns, now: jiff::Timestamp) -> Value {
    let value = object.value();
    let mut row = json!({"cells": strategy.cells(&value, now)});
    if let Some((reason, message)) = strategy.completion(&value) {
        row["conditions"] =
            json!([{"type": "Completed", "status": "True", "reason": reason, "message": message}]);
    }
    row["object"] = match show.include {
        IncludeObject::None => Value::Null,
        IncludeObject::Metadata => partial_of(show.api_version, &value),
        IncludeObject::Object => value,
    };
    row
}

/// A table of objects, with the columns of `strategy`; `metadata` is that of the list.
pub(crate) fn table(
    strategy: &dyn Strategy,
    objects: &[Arc<Object>],
    metadata: Value,
    show: Columns,
    now: jiff::Timestamp,
) -> Value {
    let rows: Vec<Value> = objects.iter().map(|object| row(strategy, object, show, now)).collect();
    json!({
        "kind": "Table", "apiVersion": show.api_version, "metadata": metadata,
        "columnDefinitions": definitions(strategy, show), "rows": rows,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_rows_contain_the_requested_part_of_objects() {
        let resources = skep_kinds::table();
        let row = resources.get("", "v1", "secrets").unwrap();
        let value = json!({"apiVersion": "v1", "kind": "Secret", "type": "x", "metadata": {"name": "a"}});
        let object = Arc::new(Object::from_value(value, 4, &[]).unwrap());
        let of = |include, headers| {
            let show = Columns { include, headers, api_version: "meta.k8s.io/v1" };
            let objects = std::slice::from_ref(&object);
            table(&*row.strategy, objects, json!({}), show, jiff::Timestamp::UNIX_EPOCH)
        };
        let whole = of(IncludeObject::Object, true);
        assert_eq!(whole["rows"][0]["object"]["type"], "x");
        assert_eq!(whole["columnDefinitions"][0]["name"], "Name");
        assert_eq!(whole["rows"][0]["cells"].as_array().unwrap().len(), row.strategy.columns().len());
        let slim = of(IncludeObject::Metadata, false);
        assert_eq!(slim["rows"][0]["object"]["kind"], "PartialObjectMetadata");
        assert_eq!(slim["rows"][0]["object"]["metadata"]["resourceVersion"], "4");
        assert!(slim["columnDefinitions"].is_null());
        assert!(of(IncludeObject::None, true)["rows"][0]["object"].is_null());
    }

    #[test]
    fn rows_of_finished_pods_are_marked() {
        let resources = skep_kinds::table();
        let row = resources.get("", "v1", "pods").unwrap();
        let conditions = |phase: &str| {
            let value = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "status": {"phase": phase}});
            let object = Arc::new(Object::from_value(value, 4, &[]).unwrap());
            let show =
                Columns { include: IncludeObject::None, headers: false, api_version: "meta.k8s.io/v1" };
            let now = jiff::Timestamp::UNIX_EPOCH;
            table(&*row.strategy, &[object], json!({}), show, now)["rows"][0]["conditions"].clone()
        };
        assert_eq!(conditions("Running"), Value::Null);
        let failed = conditions("Failed");
        assert_eq!((&failed[0]["type"], &failed[0]["reason"]), (&json!("Completed"), &json!("Failed")));
        assert_eq!(conditions("Succeeded")[0]["status"], "True");
    }

    #[test]
    fn partial_metadata_is_copied_from_the_stored_bytes() {
        for metadata in [
            json!({}),
            json!({"name": "a", "annotations": {"x": "}\"{\\", "y": "[\\\""}, "finalizers": ["}"]}),
        ] {
            let value =
                json!({"apiVersion": "v1", "kind": "Secret", "data": {"a": "}"}, "metadata": metadata});
            for revision in [0, 7] {
                let object = Object::from_value(value.clone(), revision, &[]).unwrap();
                let mut out = BytesMut::new();
                write_partial("meta.k8s.io/v1", &object, &mut out);
                let cut: Value = serde_json::from_slice(&out).unwrap();
                assert_eq!(cut, partial("meta.k8s.io/v1", &object));
            }
        }
    }
}
