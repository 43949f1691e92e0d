//! Controller for the `Dangling` condition of FlowSchemas: whether their priority level is missing.

use super::GROUP;
use crate::status_updates::{self, StatusUpdate};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_client::{Client, Collection, Informer, Patch, WriteOptions};
use skep_object::conditions::{Condition, find};
use skep_views::{FromTree as _, Text, views};
use std::sync::Arc;

/// Field manager of the condition.
const MANAGER: &str = "api-priority-and-fairness-config-consumer-v1";
const DANGLING: &str = "Dangling";

views! {
    struct FlowSchema {
        name: Text = "metadata" / "name",
        level: Text = "spec" / "priorityLevelConfiguration" / "name",
    }
}

/// The apply configuration for a FlowSchema; none if its condition is up to date. `exists` looks up a priority level.
fn dangling_condition(schema: &Value, exists: impl Fn(&str) -> bool, now: Timestamp) -> Option<Value> {
    let FlowSchema { name, level } = FlowSchema::from_tree(schema);
    let names = format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?}");
    let (status, reason, message) = match exists(&level) {
        true => ("False", "Found", format!("{names} and it exists")),
        false => ("True", "NotFound", format!("{names} but there is no such object")),
    };
    let changed = skep_object::conditions::changed(
        schema,
        &Condition { kind: DANGLING, status, reason, message },
        now,
    )?;
    Some(json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "FlowSchema",
        "metadata": {"name": name},
        "status": {"conditions": [find(&changed, DANGLING)]},
    }))
}

/// Runs the controller.
pub(crate) async fn run(client: Arc<dyn Client>) {
    let levels = Informer::all(client.clone(), Collection::of(GROUP, "v1", "prioritylevelconfigurations"));
    let exists = |name: &str| levels.get("", name).is_some();
    let options =
        WriteOptions { field_manager: Some(MANAGER.into()), force: true, ..WriteOptions::default() };
    status_updates::run(client, Collection::of(GROUP, "v1", "flowschemas"), &[&levels], &options, |schema| {
        match dangling_condition(&schema.value(), exists, Timestamp::now()) {
            Some(applied) => StatusUpdate::Patch(Patch::Apply(applied)),
            None => StatusUpdate::None,
        }
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).unwrap()
    }

    #[test]
    fn flow_schema_is_dangling_while_its_level_is_missing() {
        let mut schema =
            json!({"metadata": {"name": "s"}, "spec": {"priorityLevelConfiguration": {"name": "p"}}});
        let found = dangling_condition(&schema, |name| name == "p", at(0)).unwrap();
        assert_eq!(
            found["status"]["conditions"][0],
            json!({
                "type": "Dangling", "status": "False", "reason": "Found", "lastTransitionTime": at(0).to_string(),
                "message": "This FlowSchema references the PriorityLevelConfiguration object named \"p\" and it exists",
            })
        );
        schema["status"] = found["status"].clone();
        assert_eq!(dangling_condition(&schema, |_| true, at(5)), None, "nothing to write");
        let lost = dangling_condition(&schema, |_| false, at(9)).unwrap()["status"]["conditions"][0].clone();
        assert_eq!((&lost["status"], &lost["reason"]), (&json!("True"), &json!("NotFound")));
        assert_eq!(lost["lastTransitionTime"], at(9).to_string());
        assert_eq!(
            lost["message"],
            "This FlowSchema references the PriorityLevelConfiguration object named \"p\" but there is no such object"
        );
    }
}
