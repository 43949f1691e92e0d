//! RuntimeClasses: the handler, overhead and node selector of a container runtime.

use super::columns::{AGE, NAME, Text, string};
use serde_json::{Value, json};
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::names::dns1123_label;
use skep_object::validation::resources::{Level, requirements};
use skep_object::validation::{At, Errors, labels};

/// RuntimeClasses.
#[derive(Debug, Default)]
pub struct RuntimeClass;

impl Strategy for RuntimeClass {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        errors.required_text(&root.get("handler"), |handler| dns1123_label(handler, false));
        let (overhead, scheduling) = (root.get("overhead"), root.get("scheduling"));
        if let Some(fixed) = overhead.get("podFixed").value() {
            let limits = json!({"limits": fixed});
            requirements(&mut errors, &overhead.with_value(Some(&limits)), Level::Container);
        }
        labels(&mut errors, &scheduling.get("nodeSelector"));
        let tolerations = scheduling.get("tolerations");
        crate::placement::tolerations(&mut errors, &tolerations);
        let key = |at: &At<'_, '_>| {
            ["key", "operator", "value", "effect"].map(|field| at.get(field).text().to_owned())
        };
        let mut seen = std::collections::BTreeSet::new();
        for toleration in tolerations.items() {
            if !seen.insert(key(&toleration)) {
                errors.duplicate(&toleration);
            }
        }
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (new, old) = (At::root(new), At::root(old));
        errors.immutable(&new.get("handler"), &old.get("handler"));
        errors.done()
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let selector = new.pointer("/scheduling/nodeSelector").and_then(Value::as_object);
        let old = selector.into_iter().flatten().filter_map(|(label, _)| crate::warnings::old_label(label));
        old.map(|why| format!("scheduling.nodeSelector: {why}")).collect()
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[NAME, string("Handler", "The runtime handler on nodes.", Text("handler")), AGE];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{messages, now};

    #[test]
    fn invalid_runtime_classes_are_rejected() {
        let same = json!({"key": "a", "operator": "Exists"});
        for (class, wrong) in [
            (json!({"handler": "runsc", "overhead": {"podFixed": {"cpu": "250m"}}}), ""),
            (
                json!({"handler": "runsc", "scheduling": {"nodeSelector": {"a": "b"}, "tolerations": [same]}}),
                "",
            ),
            (json!({}), "handler: Required value"),
            (
                json!({"handler": "runsc", "overhead": {"podFixed": {"pods": "1"}}}),
                "overhead.limits[pods]: Invalid value: \"pods\": must be a standard resource for containers",
            ),
            (
                json!({"handler": "runsc", "scheduling": {"tolerations": [same, same]}}),
                "scheduling.tolerations[1]: Duplicate value: {\"key\":\"a\",\"operator\":\"Exists\"}",
            ),
        ] {
            assert_eq!(messages(&RuntimeClass.validate(&class)), wrong, "{class}");
        }
        let (old, new) = (json!({"handler": "a"}), json!({"handler": "b"}));
        assert_eq!(
            messages(&RuntimeClass.validate_update(&new, &old)),
            "handler: Invalid value: \"b\": field is immutable"
        );
        let class =
            json!({"metadata": {"name": "c", "creationTimestamp": "2026-05-01T11:59:00Z"}, "handler": "h"});
        assert_eq!(RuntimeClass.cells(&class, now()), ["c", "h", "60s"]);
    }
}
