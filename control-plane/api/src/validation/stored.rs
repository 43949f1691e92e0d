//! Keeps stored objects updatable, although the rules and the stored form differ between versions of the server.

use crate::field::FieldError;
use crate::resource::Resource;
use crate::schema::inspect;
use serde_json::Value;

/// With more errors than this, none of a stored object's is excused: a list that was cut off could hide a new one.
const MAX_EXCUSED: usize = 32;

/// The errors of an update that the client has caused. `validate` gets the new and the old object.
///
/// Comparisons are exact, so they also find what the server itself has stored in another form than a client would send it: a missing
/// default, or an empty map. And an earlier version may have accepted what is now an error, even in an immutable field; nobody could
/// then remove the object's finalizers. A valid update pays for neither case.
pub fn update_errors(
    row: &Resource,
    new: &Value,
    old: &Value,
    validate: impl Fn(&Value, &Value) -> Vec<FieldError>,
) -> Vec<FieldError> {
    let mut errors = validate(new, old);
    // The schema of a custom resource says which errors may stay.
    if errors.is_empty() || row.custom.is_some() {
        return errors;
    }
    let (Some(new), Some(old)) = (as_sent(row, new), as_sent(row, old)) else { return errors };
    let mut remaining = validate(&new, &old);
    let stored = row.strategy.validate(&old);
    if stored.len() <= MAX_EXCUSED {
        for excused in &stored {
            if let Some(at) = remaining.iter().position(|error| error == excused) {
                remaining.remove(at);
            }
        }
    }
    if remaining.len() < errors.len() {
        errors = remaining;
    }
    errors
}

/// The object as it is validated when a client sends it back.
fn as_sent(row: &Resource, object: &Value) -> Option<Value> {
    let mut object = object.clone();
    inspect(row.schema().ok()?, &mut object).ok()?;
    row.apply_defaults(&mut object).ok()?;
    row.strategy.default(&mut object);
    Some(object)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::ResourceTable;
    use serde_json::json;

    /// The paths of the errors when a client changes a stored pod.
    fn refused(stored: &Value, change: impl FnOnce(&mut Value)) -> Vec<String> {
        let table = ResourceTable::builtin();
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
}
