//! ComponentStatuses: the health of control plane components. They are not stored.

use serde_json::{Value, json};
use skep_api::table::{self, column};
use skep_api::{Column, Strategy};
use skep_object::validation::At;

/// `v1.ComponentStatus`.
#[derive(Debug, Default)]
pub struct ComponentStatus;

impl Strategy for ComponentStatus {
    fn columns(&self) -> Vec<Column> {
        vec![
            super::columns::name(),
            column("Status", "string", "Status of the component conditions"),
            column("Message", "string", "Message of the component conditions"),
            column("Error", "string", "Error of the component conditions"),
        ]
    }

    fn cells(&self, object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
        let root = At::root(object);
        let conditions = root.get("conditions");
        let healthy = conditions.items().find(|c| c.get("type").text() == "Healthy");
        let [status, message, error] = match healthy {
            None => ["Unknown", "", ""].map(str::to_owned),
            Some(condition) => {
                let good = condition.get("status").text() == "True";
                let text = |field: &'static str| condition.get(field).text().to_owned();
                [if good { "Healthy" } else { "Unhealthy" }.to_owned(), text("message"), text("error")]
            }
        };
        vec![table::name(object), status.into(), message.into(), error.into()]
    }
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
