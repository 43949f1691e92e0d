//! ComponentStatuses: the health of control plane components. They are not stored.

use super::columns::{Field, NAME, string};
use serde_json::{Value, json};
use skep_api::{Column, Strategy};
use skep_object::validation::At;

/// `v1.ComponentStatus`.
#[derive(Debug, Default)]
pub struct ComponentStatus;

impl Strategy for ComponentStatus {
    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string("Status", "Status of the component conditions", Field("conditions", status_cell)),
    string("Message", "Message of the component conditions", Field("conditions", |c| detail(c, "message"))),
    string("Error", "Error of the component conditions", Field("conditions", |c| detail(c, "error"))),
];

/// A field of the condition `Healthy`, if there is such a condition.
fn health<'v>(conditions: &At<'v, '_>, field: &str) -> Option<&'v str> {
    conditions.items().find(|c| c.get("type").text() == "Healthy").map(|c| c.get(field).text())
}

fn status_cell(conditions: &At<'_, '_>) -> Value {
    match health(conditions, "status") {
        None => "Unknown".into(),
        Some("True") => "Healthy".into(),
        Some(_) => "Unhealthy".into(),
    }
}

fn detail(conditions: &At<'_, '_>, field: &str) -> Value {
    health(conditions, field).unwrap_or_default().into()
}

/// The ComponentStatus of a component, which is unhealthy if there is an error.
pub fn component(name: &str, error: Option<&str>) -> Value {
    let mut condition = json!({"type": "Healthy", "status": "True", "message": "ok"});
    if let Some(why) = error {
        condition = json!({"type": "Healthy", "status": "False", "error": why});
    }
    json!({
        "apiVersion": "v1", "kind": "ComponentStatus", "metadata": {"name": name}, "conditions": [condition],
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::now;

    #[test]
    fn component_statuses_have_table_cells() {
        let cells = |object: &Value| ComponentStatus.cells(object, now());
        assert_eq!(cells(&component("etcd-0", None)), ["etcd-0", "Healthy", "ok", ""].map(Value::from));
        let unhealthy = component("scheduler", Some("it does not run"));
        assert_eq!(cells(&unhealthy), ["scheduler", "Unhealthy", "", "it does not run"].map(Value::from));
        assert_eq!(cells(&json!({"metadata": {"name": "a"}}))[1], "Unknown");
    }
}
