//! Validation rules of several kinds, with upstream's paths, reasons and messages.

mod at;
mod condition;
pub mod metadata;
pub mod resources;
pub mod selector;
pub mod text;

pub use at::{At, Errors, IMMUTABLE};
pub use condition::conditions;

use serde_json::Value;

/// Whether two parts of objects are equal. Only `null` and an empty list count as absent.
///
/// Both must be in the stored form, which the check against the schema gives them. It has dropped the empty maps and the zeros
/// that mean nothing, so `0`, `false`, `""` and `{}` are values that somebody has set.
pub fn same(a: Option<&Value>, b: Option<&Value>) -> bool {
    let is_set = |value: &&Value| !value.is_null() && !value.as_array().is_some_and(Vec::is_empty);
    match (a.filter(is_set), b.filter(is_set)) {
        (Some(Value::Object(a)), Some(Value::Object(b))) => {
            a.iter().all(|(key, value)| same(Some(value), b.get(key)))
                && b.iter().all(|(key, value)| a.contains_key(key) || !is_set(&value))
        }
        (Some(Value::Array(a)), Some(Value::Array(b))) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same(Some(a), Some(b)))
        }
        (a, b) => a == b,
    }
}

/// A port between 1 and 65535, if it is set.
pub fn port_number(errors: &mut Errors, at: &At<'_, '_>) {
    errors.in_range(at, 1, 65535);
}

/// A port number or name.
pub fn port_number_or_name(errors: &mut Errors, at: &At<'_, '_>) {
    match at.value() {
        Some(Value::String(_)) => errors.text(at, text::port_name(at.text())),
        Some(_) => port_number(errors, at),
        None => errors.push(crate::field::FieldError::invalid(
            at.path(),
            0.into(),
            "must be between 1 and 65535, inclusive",
        )),
    }
}

/// A user or group id.
pub fn user_id(errors: &mut Errors, at: &At<'_, '_>) {
    errors.in_range(at, 0, i64::from(i32::MAX));
}

/// Labels of an object or of a template.
pub fn labels(errors: &mut Errors, at: &At<'_, '_>) {
    for (key, value) in at.entries() {
        for message in text::qualified_name(key) {
            errors.push(crate::field::FieldError::invalid(at.path(), key.into(), message));
        }
        for message in text::label_value(value.text()) {
            errors.push(crate::field::FieldError::invalid(at.path(), value.text().into(), message));
        }
    }
}

/// Maximum total size of an object's annotations, keys and values, in bytes.
pub const ANNOTATIONS_MAX: usize = 256 << 10;

/// Annotations of an object or template. Keys are not case-sensitive.
pub fn annotations(errors: &mut Errors, at: &At<'_, '_>) {
    let mut size = 0;
    for (key, value) in at.entries() {
        size += key.len() + value.text().len();
        for message in text::qualified_name(&key.to_lowercase()) {
            errors.push(crate::field::FieldError::invalid(at.path(), key.into(), message));
        }
    }
    if size > ANNOTATIONS_MAX {
        errors.push(crate::field::FieldError::too_long(at.path(), ANNOTATIONS_MAX));
    }
}

/// An IP address.
pub fn ip(errors: &mut Errors, at: &At<'_, '_>) {
    errors.text(at, text::ip(at.text()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_null_and_empty_lists_equal_absent_values() {
        let old = json!({"a": [{"b": 1}]});
        let set = [json!(0), json!(false), json!(""), json!({}), json!({"d": null}), json!([0])];
        for value in set.iter().chain(&[json!(null), json!([])]) {
            let new = json!({"a": [{"b": 1, "c": value}]});
            assert_eq!(same(Some(&new), Some(&old)), !set.contains(value), "{new}");
            assert_eq!(same(Some(&old), Some(&new)), !set.contains(value), "{new}");
        }
        assert!(!same(Some(&json!([1, 2])), Some(&json!([2, 1]))));
    }
}
