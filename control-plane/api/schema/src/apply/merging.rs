//! Merges a configuration into an object without field ownership, as mutating admission policies do.

use super::applying::untyped_reason;
use super::set::{Element, format_path};
use super::typed;
use crate::schema::{ListType, Node, Schema};
use serde_json::Value;
use skep_object::budget::note;

/// Merges `config` into `live` by the rules of server-side apply. Nothing is removed, and nobody owns the changed fields.
///
/// # Errors
/// In upstream's words: the configuration does not match the schema, or sets a list or map that is one value. Such a value would be
/// replaced, with all items that the configuration does not contain.
pub fn merge(schema: Schema<'_>, live: &Value, config: &Value) -> Result<Value, String> {
    if let Some(why) = untyped_reason(schema, config) {
        return Err(format!("failed to convert patch object to typed object: {why}"));
    }
    let mut found = Vec::new();
    collect_atomic(Some(schema), config, &mut Vec::new(), &mut found);
    if found.is_empty() {
        return Ok(typed::merge(schema, live, config));
    }
    let found = found.join(", ");
    Err(format!("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {found}"))
}

/// Collects the paths of lists, maps and structures that are one value. Values of maps are not searched.
fn collect_atomic(
    schema: Option<Schema<'_>>,
    value: &Value,
    path: &mut Vec<Element>,
    found: &mut Vec<String>,
) {
    let Some(schema) = schema else { return };
    let is_atomic = match (schema.node(), value) {
        (Node::Any | Node::AnyObject, Value::Object(_) | Value::Array(_)) => true,
        (Node::Map(_, atomic), Value::Object(_)) => *atomic,
        (Node::Struct(_), Value::Object(_)) => schema.atomic(),
        (Node::List(_, list), Value::Array(_)) => *list == ListType::Atomic,
        (Node::Deduced, Value::Array(_)) => true,
        _ => false,
    };
    if is_atomic {
        note(found, || format_path(path.iter()));
    }
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let Some((_, field)) = schema.field(name) else { continue };
                path.push(Element::Field(name.as_str().into()));
                collect_atomic(Some(field), value, path, found);
                path.pop();
            }
        }
        Value::Array(items) => {
            for (index, value) in items.iter().enumerate() {
                path.push(Element::Index(index as u64));
                collect_atomic(schema.element(), value, path, found);
                path.pop();
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::Schemas;
    use serde_json::json;

    fn merged(live: Value, config: Value) -> Result<Value, String> {
        merge(Schemas::builtin().get("io.k8s.api.apps.v1.Deployment").unwrap(), &live, &config)
    }

    #[test]
    fn list_items_are_merged_by_their_keys() {
        let containers = |all: Value| json!({"spec": {"template": {"spec": {"containers": all}}}});
        let live = containers(json!([{"name": "a", "image": "1"}, {"name": "b", "image": "1"}]));
        let config = containers(json!([{"name": "b", "image": "2"}, {"name": "c", "image": "3"}]));
        let wanted = containers(json!([
            {"name": "a", "image": "1"}, {"name": "b", "image": "2"}, {"name": "c", "image": "3"},
        ]));
        assert_eq!(merged(live, config), Ok(wanted));
    }

    #[test]
    fn atomic_values_and_unknown_fields_are_refused() {
        let selector = json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}});
        assert_eq!(
            merged(json!({}), selector).unwrap_err(),
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: .spec.selector"
        );
        let args = json!({"spec": {"template": {"spec": {"containers": [{"name": "a", "args": ["x"]}]}}}});
        let why = merged(json!({}), args).unwrap_err();
        assert!(why.ends_with("structs: .spec.template.spec.containers[0].args"), "{why}");
        assert_eq!(
            merged(json!({}), json!({"spec": {"bogus": 1}})).unwrap_err(),
            "failed to convert patch object to typed object: .spec.bogus: field not declared in schema"
        );
    }
}
