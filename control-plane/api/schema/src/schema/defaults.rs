//! Defaulting: sets the static default values of fields.

use super::set::{Field, Node, Schema};
use super::{Availability, scalar};
use serde_json::{Map, Value};
use skep_object::budget::{OBJECT_VALUES, Room, values};

/// Sets the defaults in all existing structures, and the values that Go always writes: structures that are not pointers, and zero
/// scalars without `omitempty`. Idempotent; expects objects that passed [`check`](super::check()).
///
/// It stops when the defaults alone exceed [`MAX_VALUES`](skep_object::budget::MAX_VALUES), since such an object cannot be stored.
pub fn apply_defaults(schema: Schema<'_>, value: &mut Value) {
    match schema.set().normalizer() {
        Some(normalizer) => normalizer.apply_defaults(value),
        None => fill(schema, value, &mut Room::new()),
    }
}

/// Applies the defaults of one field.
pub fn apply_defaults_of(schema: Schema<'_>, value: &mut Value, name: &str) {
    if schema.set().normalizer().is_none()
        && let Some((found, inner)) = schema.field(name)
        && found.availability != Availability::Off
        && let Some(map) = value.as_object_mut()
    {
        let room = &mut Room::new();
        set_default(found, map, room);
        map.get_mut(name).into_iter().for_each(|value| fill(inner, value, room));
    }
}

/// Replaces an empty list by null if Go writes the field even when it is absent, since the stored form
/// does not distinguish the two.
pub fn forget_empty_lists(schema: Schema<'_>, value: &mut Value) {
    if schema.set().normalizer().is_none() && has_empty_list(value) {
        nullify_empty_lists(schema, value);
    }
}

fn has_empty_list(value: &Value) -> bool {
    match value {
        Value::Array(list) => list.is_empty() || list.iter().any(has_empty_list),
        Value::Object(map) => map.values().any(has_empty_list),
        _ => false,
    }
}

fn nullify_empty_lists(schema: Schema<'_>, value: &mut Value) {
    match value {
        Value::Object(map) => {
            for (name, value) in map.iter_mut() {
                let Some((field, inner)) = schema.field(name) else { continue };
                if field.default.as_deref() == Some("null") && value.as_array().is_some_and(Vec::is_empty) {
                    *value = Value::Null;
                } else {
                    nullify_empty_lists(inner, value);
                }
            }
        }
        Value::Array(list) => {
            if let Some(element) = schema.element() {
                list.iter_mut().for_each(|value| nullify_empty_lists(element, value));
            }
        }
        _ => {}
    }
}

fn fill(schema: Schema<'_>, value: &mut Value, room: &mut Room) {
    match (schema.node(), value) {
        (Node::Struct(_), Value::Object(map)) => structure(schema, map, room),
        (Node::List(..), Value::Array(list)) => {
            if let Some(element) = schema.element().filter(|e| has_parts(*e)) {
                list.iter_mut().for_each(|value| fill(element, value, room));
            }
        }
        (Node::Map(..), Value::Object(map)) => {
            if let Some(element) = schema.element().filter(|e| has_parts(*e)) {
                map.values_mut().for_each(|value| fill(element, value, room));
            }
        }
        _ => {}
    }
}

fn has_parts(schema: Schema<'_>) -> bool {
    matches!(schema.node(), Node::Struct(_) | Node::List(..) | Node::Map(..))
}

fn structure(schema: Schema<'_>, map: &mut Map<String, Value>, room: &mut Room) {
    let Some(this) = schema.structure().filter(|_| !room.is_exceeded()) else { return };
    for field in this.fields.iter() {
        set_default(field, map, room);
    }
    for (name, value) in map.iter_mut().filter(|(_, value)| value.is_object() || value.is_array()) {
        if let Some((_, inner)) = schema.field(name) {
            fill(inner, value, room);
        }
    }
}

fn set_default(field: &Field, map: &mut Map<String, Value>, room: &mut Room) {
    // The defaults were generated at build time or validated with the schema; an invalid one is ignored.
    if let Some(default) = field.default.as_deref().or(field.zero.as_deref())
        && default_applies(field, map.get(field.name.as_ref()))
        && let Ok(default) = serde_json::from_str(default)
    {
        let _ = room.take(values(&default) + if map.is_empty() { OBJECT_VALUES } else { 0 });
        map.insert(field.name.to_string(), default);
    }
}

/// Whether the default applies to the current value.
fn default_applies(field: &Field, value: Option<&Value>) -> bool {
    match value {
        None | Some(Value::Null) => true,
        // Zero equals absent if the field is not a pointer.
        Some(value) => {
            field.default.is_some() && (field.value || field.zero.is_some()) && scalar::is_zero(value)
        }
    }
}
