//! Updates of objects that an earlier version has stored.

use serde_json::Value;
use serde_json::json;
use skep_api::resource::update::{as_sent, update_errors};

/// The paths of the errors when a client changes a stored pod.
fn refused(stored: &Value, change: impl FnOnce(&mut Value)) -> Vec<String> {
    let table = crate::table();
    let row = table.get("", "v1", "pods").unwrap();
    let mut new = stored.clone();
    change(&mut new);
    let new = as_sent(row, &new).unwrap();
    let validate = |new: &Value, old: &Value| {
        [row.strategy.validate(new), row.strategy.validate_update(new, old)].concat()
    };
    update_errors(row, &new, stored, validate).iter().map(|error| error.path.to_string()).collect()
}

fn pod(volume: Value) -> Value {
    let containers = json!([{"name": "c", "image": "i"}]);
    json!({"metadata": {"name": "p"}, "spec": {"containers": containers, "volumes": [volume]}})
}

#[test]
fn objects_that_are_stored_in_another_form_can_be_updated() {
    let mut stored = pod(json!({"name": "v", "secret": {"secretName": "s"}}));
    stored["spec"]["nodeSelector"] = json!({});
    stored["spec"]["hostPID"] = false.into();
    assert_eq!(refused(&stored, |pod| pod["metadata"]["labels"] = json!({"a": "b"})), [""; 0]);
    assert_eq!(refused(&stored, |pod| pod["spec"]["hostUsers"] = true.into()), ["spec"]);
}

#[test]
fn errors_of_the_stored_object_may_stay_but_no_other_is_excused() {
    let mut stored = pod(json!({"name": "v", "gitRepo": {"repository": "r", "directory": "../up"}}));
    let cost = "controller.kubernetes.io/pod-deletion-cost";
    stored["metadata"]["annotations"] = json!({cost: "high"});
    assert_eq!(refused(&stored, |pod| pod["metadata"]["finalizers"] = json!([])), [""; 0]);
    let other = refused(&stored, |pod| pod["metadata"]["annotations"][cost] = "low".into());
    assert_eq!(other, [format!("metadata.annotations[{cost}]")]);
}
