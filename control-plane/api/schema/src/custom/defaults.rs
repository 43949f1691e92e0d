//! Defaulting and removal of invalid nulls.

use super::structural::{Additional, Structural};
use serde_json::{Map, Value};
use skep_object::budget::{OBJECT_VALUES, Room, values};

/// Sets the schema's defaults for absent fields and for nulls that are not allowed. Idempotent. It stops when the defaults alone exceed
/// [`MAX_VALUES`](skep_object::budget::MAX_VALUES), since such an object cannot be stored.
pub fn apply_defaults(schema: &Structural, value: &mut Value) {
    fill(schema, value, &mut Room::new());
}

fn fill(schema: &Structural, value: &mut Value, room: &mut Room) {
    match value {
        Value::Object(map) => {
            for (name, field) in &schema.properties {
                if let Some(default) = &field.default
                    && map.get(name).is_none_or(|value| value.is_null() && !field.nullable)
                    && !room.is_exceeded()
                {
                    let _ = room.take(values(default) + if map.is_empty() { OBJECT_VALUES } else { 0 });
                    map.insert(name.clone(), default.clone());
                }
            }
            for (name, value) in map.iter_mut() {
                match (schema.properties.get(name), &schema.additional) {
                    (Some(field), _) => fill(field, value, room),
                    (None, Some(Additional::Schema(field))) => element(field, value, room),
                    _ => {}
                }
            }
        }
        Value::Array(list) => {
            if let Some(items) = schema.items.as_deref() {
                list.iter_mut().for_each(|value| element(items, value, room));
            }
        }
        _ => {}
    }
}

/// A list item or map value.
fn element(schema: &Structural, value: &mut Value, room: &mut Room) {
    if value.is_null()
        && !schema.nullable
        && let Some(default) = &schema.default
        && !room.is_exceeded()
    {
        let _ = room.take(values(default));
        *value = default.clone();
    }
    fill(schema, value, room);
}

/// Removes nulls that are not allowed and have no default.
pub fn drop_nulls(schema: Option<&Structural>, value: &mut Value) {
    match value {
        Value::Object(map) => map.retain(|name, value| {
            let field = schema.and_then(|s| s.field(name));
            if value.is_null() && field.is_some_and(|s| !s.nullable && s.default.is_none()) {
                return false;
            }
            drop_nulls(field, value);
            true
        }),
        Value::Array(list) => {
            let items = schema.and_then(|s| s.items.as_deref());
            list.iter_mut().for_each(|value| drop_nulls(items, value));
        }
        _ => {}
    }
}

/// See [`Normalizer::applied_nulls`](crate::schema::Normalizer::applied_nulls).
pub(super) fn applied_nulls(schema: &Structural, value: &Value) -> Option<Value> {
    let mut found = Map::new();
    for (name, value) in value.as_object().into_iter().flatten() {
        let Some(field) = schema.field(name) else { continue };
        let is_dropped = value.is_null() && !field.nullable && field.default.is_none();
        let has_type = field.kind != super::structural::Kind::Any || field.int_or_string;
        if is_dropped && (has_type || schema.limits.required.contains(name)) {
            found.insert(name.clone(), Value::Null);
        }
        found.extend(applied_nulls(field, value).map(|below| (name.clone(), below)));
    }
    if let (Some(items), Some(list)) = (&schema.items, value.as_array()) {
        for (index, item) in list.iter().enumerate() {
            found.extend(applied_nulls(items, item).map(|below| (index.to_string(), below)));
        }
    }
    (!found.is_empty()).then_some(Value::Object(found))
}
