//! Kinds and fields that the schemas have, but that a cluster does not serve, or not yet.

use super::set::{Node, Schema};
use serde_json::Value;

/// When a kind or field is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    /// By all releases.
    Always,
    /// Once all servers implement this minor version of Kubernetes (`facts/since.txt`).
    Since(u8),
    /// Never: its feature gate is off in Kubernetes (`facts/off.txt`).
    Off,
}

impl Availability {
    /// Whether it is served by a cluster whose oldest server implements this minor version of Kubernetes.
    pub fn includes(self, minor: u8) -> bool {
        match self {
            Availability::Always => true,
            Availability::Since(first) => minor >= first,
            Availability::Off => false,
        }
    }
}

/// Removes the fields that are not served at `minor`, except those that `old`, the stored object, has in the same place.
pub fn drop_unavailable(schema: Schema<'_>, new: &mut Value, old: Option<&Value>, minor: u8) {
    // Lists and maps of scalars, which can be long, have no fields.
    let element = schema.element().filter(|element| element.structure().is_some());
    match (schema.node(), new, element) {
        (Node::Struct(_), Value::Object(map), _) => map.retain(|name, value| {
            let Some((field, inner)) = schema.field(name) else { return true };
            let before = || old.and_then(|old| old.get(name));
            if !field.availability.includes(minor) {
                return before().is_some();
            }
            if value.is_object() || value.is_array() {
                drop_unavailable(inner, value, before(), minor);
            }
            true
        }),
        (_, Value::Array(list), Some(element)) => {
            for (at, item) in list.iter_mut().enumerate() {
                drop_unavailable(element, item, old.and_then(|old| old.get(at)), minor);
            }
        }
        (_, Value::Object(map), Some(element)) => {
            for (key, value) in map {
                drop_unavailable(element, value, old.and_then(|old| old.get(key)), minor);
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

    fn written(kind: &str, mut new: Value, old: Option<&Value>, minor: u8) -> Value {
        let schema = Schemas::builtin().get(&format!("io.k8s.api.{kind}")).unwrap();
        drop_unavailable(schema, &mut new, old, minor);
        new
    }

    #[test]
    fn every_field_that_is_off_is_dropped_unless_it_is_stored() {
        let mut tried = 0;
        for of in Schemas::builtin().types() {
            for field in of.fields.iter().filter(|field| field.availability == Availability::Off) {
                let kind = of.name.strip_prefix("io.k8s.api.").unwrap();
                let with = json!({field.name.clone(): 1});
                assert_eq!(written(kind, with.clone(), None, u8::MAX), json!({}), "{kind}");
                assert_eq!(written(kind, with.clone(), Some(&json!({})), u8::MAX), json!({}), "{kind}");
                assert_eq!(written(kind, with.clone(), Some(&with), u8::MAX), with, "{kind}");
                tried += 1;
            }
        }
        assert!(tried > 30, "{tried}");
    }

    #[test]
    fn fields_are_dropped_within_lists_and_maps() {
        let pod = |first: Value, second: Value| json!({"spec": {"volumes": [{"emptyDir": first}, {"emptyDir": second}]}});
        let (with, without) = (json!({"medium": "Memory", "mode": 448}), json!({"medium": "Memory"}));
        let old = pod(with.clone(), without);
        assert_eq!(written("core.v1.Pod", pod(with.clone(), with), Some(&old), u8::MAX), old);
        let device = |attribute: Value| json!({"attributes": {"a": attribute}});
        let listed = device(json!({"int": 1, "ints": [1]}));
        assert_eq!(written("resource.v1.Device", listed, None, u8::MAX), device(json!({"int": 1})));
    }

    #[test]
    fn a_new_field_waits_for_the_oldest_server() {
        let (kind, condition) =
            ("autoscaling.v2.HorizontalPodAutoscalerCondition", json!({"observedGeneration": 2}));
        assert_eq!(written(kind, condition.clone(), None, 36), json!({}));
        assert_eq!(written(kind, condition.clone(), None, 37), condition);
    }
}
