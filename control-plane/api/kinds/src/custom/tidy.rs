//! Normalizes the parts of schemas that the API's types leave open: `items` is a schema or a list of schemas,
//! `additionalProperties` a schema or a boolean.

use serde_json::Value;
use skep_api::schema::empty::is_empty;
use skep_api::schema::{Schema, Schemas, inspect};

const PROPS: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";

/// Normalizes all schemas of a definition as they are stored: removes unknown and empty fields.
pub(super) fn tidy(object: &mut Value) {
    let Some(props) = Schemas::builtin().get(PROPS) else { return };
    let versions = object.pointer_mut("/spec/versions").and_then(Value::as_array_mut);
    for version in versions.into_iter().flatten() {
        let has_status = version.pointer("/subresources/status").is_some_and(Value::is_object);
        if let Some(schema) = version.pointer_mut("/schema/openAPIV3Schema") {
            // Decoding has kept some empty lists and maps, which are only an error beside a status.
            if let Some(root) = schema.as_object_mut().filter(|_| !has_status) {
                let is_collection =
                    |key: &str| props.field(key).is_some_and(|(_, inner)| inner.element().is_some());
                root.retain(|key, value| !is_empty(value) || !is_collection(key) || key == "dependencies");
            }
            tidy_children(props, schema);
        }
    }
}

/// Normalizes the children of a typed schema.
fn tidy_children(props: Schema<'_>, schema: &mut Value) {
    let Some(map) = schema.as_object_mut() else { return };
    for (key, value) in map.iter_mut() {
        match (key.as_str(), &mut *value) {
            ("items" | "additionalProperties" | "additionalItems", Value::Object(_)) => {
                tidy_untyped(props, value);
            }
            ("items", Value::Array(list)) => list.iter_mut().for_each(|inner| tidy_untyped(props, inner)),
            ("dependencies", Value::Object(inner)) => {
                inner.values_mut().filter(|v| v.is_object()).for_each(|inner| tidy_untyped(props, inner));
            }
            // Protobuf has only floating point numbers for these; `10.0` and `10` must not differ.
            ("maximum" | "minimum" | "multipleOf", Value::Number(number)) => {
                if let Some(whole) = number.as_f64().filter(|n| n.fract() == 0.0 && n.abs() < 1e15) {
                    *number = (whole as i64).into();
                }
            }
            ("not", _) => tidy_children(props, value),
            ("allOf" | "anyOf" | "oneOf", Value::Array(list)) => {
                list.iter_mut().for_each(|inner| tidy_children(props, inner));
            }
            ("properties" | "patternProperties" | "definitions", Value::Object(inner)) => {
                inner.values_mut().for_each(|inner| tidy_children(props, inner));
            }
            _ => {}
        }
    }
}

/// Normalizes an untyped schema. Values of a wrong type are left to validation.
fn tidy_untyped(props: Schema<'_>, schema: &mut Value) {
    let mut tried = schema.clone();
    if inspect(props, &mut tried).is_ok() {
        *schema = tried;
    }
    tidy_children(props, schema);
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn item_schemas_are_normalized() {
        let mut object = json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": {
            "type": "object", "properties": {"a": {"type": "array", "items": {
                "type": "object", "odd": 1, "nullable": false, "default": {"odd": 1, "no": false},
                "additionalProperties": {"type": "array", "odd": 1, "minItems": 0, "items": {"type": "string", "title": ""}},
            }}},
            "allOf": [{"items": {"maxLength": 1, "odd": 1}}],
        }}}]}});
        tidy(&mut object);
        assert_eq!(
            object,
            json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": {
                "type": "object", "properties": {"a": {"type": "array", "items": {
                    "type": "object", "default": {"odd": 1, "no": false},
                    "additionalProperties": {"type": "array", "minItems": 0, "items": {"type": "string"}},
                }}},
                "allOf": [{"items": {"maxLength": 1}}],
            }}}]}})
        );
    }
}
