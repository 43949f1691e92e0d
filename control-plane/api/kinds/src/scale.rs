//! The `scale` subresource of kinds with `spec.replicas`.

use super::columns::{AGE, Int, NAME, integer};
use serde_json::{Value, json};
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::validation::{At, Errors, selector};

/// The columns of Scales, also of custom resources.
#[derive(Debug, Default)]
pub struct Scale;

impl Strategy for Scale {
    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    integer("Desired", "Number of desired replicas.", Int("/spec/replicas")),
    integer("Available", "Number of current replicas.", Int("/status/replicas")),
    AGE,
];

/// The `Scale` of an object: desired and current replicas, and the selector as text.
pub fn read(object: &Value) -> Value {
    let root = At::root(object);
    let (metadata, spec, status) = (root.get("metadata"), root.get("spec"), root.get("status"));
    let mut kept = serde_json::Map::new();
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = metadata.get(field).value() {
            kept.insert(field.into(), value.clone());
        }
    }
    let mut out = json!({
        "kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": kept,
        "spec": {"replicas": spec.get("replicas").int().unwrap_or(0)},
        "status": {"replicas": status.get("replicas").int().unwrap_or(0)},
    });
    // A ReplicationController has plain labels as its selector.
    let selector_field = spec.get("selector");
    let labels = selector_field.entries().any(|(_, value)| !value.text().is_empty());
    let as_structure = labels.then(|| json!({"matchLabels": selector_field.json()}));
    let text = selector::format(as_structure.as_ref().or(selector_field.value()));
    if !text.starts_with('<') {
        out["status"]["selector"] = text.into();
    }
    out
}

/// Validates a `Scale` from a client.
pub fn validate(scale: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let root = At::root(scale);
    errors.not_negative(&root.get("spec").get("replicas"));
    errors.done()
}

/// Sets the replicas that `scale` requests. A resource version in `scale` is copied to the object, so that an outdated one causes a
/// conflict.
pub fn write(object: &Value, scale: &Value) -> Value {
    let mut out = object.clone();
    let replicas = scale.pointer("/spec/replicas").and_then(Value::as_i64).unwrap_or(0);
    out["spec"]["replicas"] = replicas.into();
    let version = scale.pointer("/metadata/resourceVersion").and_then(Value::as_str).unwrap_or_default();
    if !version.is_empty() {
        out["metadata"]["resourceVersion"] = version.into();
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scale_reads_and_updates_its_object() {
        let object = json!({
            "kind": "Deployment", "metadata": {"name": "web", "namespace": "d", "resourceVersion": "5", "labels": {}},
            "spec": {"replicas": 3, "selector": {"matchLabels": {"app": "web"}}}, "status": {"replicas": 2},
        });
        let mut scale = read(&object);
        assert_eq!(
            scale,
            json!({
                "kind": "Scale", "apiVersion": "autoscaling/v1",
                "metadata": {"name": "web", "namespace": "d", "resourceVersion": "5"},
                "spec": {"replicas": 3}, "status": {"replicas": 2, "selector": "app=web"},
            })
        );
        scale["spec"]["replicas"] = 7.into();
        scale["metadata"]["resourceVersion"] = "4".into();
        let written = write(&object, &scale);
        assert_eq!(written["spec"]["replicas"], 7);
        assert_eq!(written["metadata"]["resourceVersion"], "4");
        assert_eq!(written["kind"], "Deployment");
        let controller = json!({"spec": {"selector": {"b": "c", "app": "web"}}});
        assert_eq!(read(&controller)["status"]["selector"], "app=web,b=c");
        assert_eq!(validate(&scale), []);
        scale["spec"]["replicas"] = (-1).into();
        assert_eq!(validate(&scale)[0].path.as_str(), "spec.replicas");
    }
}
