//! Applies the patch of a mutating webhook, and completes objects that webhooks and policies change. Pure: no clock or I/O.

use serde_json::{Map, Value};
use skep_api::patch::{self, PatchError, PatchType};
use skep_api::schema::FieldValidation;
use skep_api::{Resource, apply};
use skep_object::Status;
use skep_registry::bodies;

/// Why a patch cannot be applied.
#[derive(Debug, PartialEq)]
pub(crate) enum PatchFailure {
    /// It is no JSON patch, which counts as a failed call.
    Malformed(String),
    /// It does not fit the object.
    Unfit(Status),
}

/// Applies a patch to an object in the version of `row`, and completes it as [`complete`] does.
pub(crate) fn apply_patch(
    row: &Resource,
    subresource: &str,
    object: &Value,
    patch: &[u8],
    warnings: &mut Vec<String>,
) -> Result<Option<Value>, PatchFailure> {
    let malformed = |why: &dyn std::fmt::Display| PatchFailure::Malformed(why.to_string());
    let patch: Value = serde_json::from_slice(patch).map_err(|why| malformed(&why))?;
    let schema = row.schema().map_err(PatchFailure::Unfit)?;
    let new = patch::apply(PatchType::Json, schema, object, &patch).map_err(|why| match why {
        PatchError::Malformed(why) => malformed(&why),
        other => PatchFailure::Unfit(Status::internal(other)),
    })?;
    complete(row, subresource, object, new, FieldValidation::Ignore, warnings).map_err(PatchFailure::Unfit)
}

/// Whether the object of a request is the options of a connection. They have no schema: the handler of the connection checks them.
pub(crate) fn is_connection(row: &Resource, subresource: &str) -> bool {
    bodies::subresource_kind(row, subresource).is_some_and(|gvk| gvk.kind.ends_with("Options"))
}

/// Validates a changed object against its schema and sets defaults again. None if nothing changed. An invalid change of
/// `managedFields` is undone, with a warning.
///
/// Custom resources keep unknown fields, which count as changes. They are removed after admission.
pub(crate) fn complete(
    row: &Resource,
    subresource: &str,
    object: &Value,
    mut new: Value,
    validation: FieldValidation,
    warnings: &mut Vec<String>,
) -> Result<Option<Value>, Status> {
    if is_connection(row, subresource) {
        return Ok((new != *object).then_some(new));
    }
    let normalize = |object: &mut Value, validation| {
        let checked = bodies::check(row, subresource, object, &[], validation);
        checked.map_err(|why| Status::internal(why.message))
    };
    let mut before = object.clone();
    if bodies::schema(row, subresource)?.set().normalizer().is_none() {
        normalize(&mut new, validation)?;
        // The object may contain empty values, which are no difference.
        normalize(&mut before, FieldValidation::Ignore)?;
    }
    if new == before {
        return Ok(None);
    }
    if let Err(why) = apply::check_managed(&new) {
        apply::take_managed(&mut new);
        apply::put_managed(&mut new, apply::take_managed(&mut before), None);
        warnings.push(format!(
            ".metadata.managedFields was in an invalid state after admission; this could be caused by an outdated mutating \
             admission controller; please fix your requests: {why}"
        ));
    }
    bodies::apply_defaults(row, subresource, &mut new)?;
    Ok(Some(new))
}

/// Fields of `metadata` that the server sets on a new object after mutating admission.
const SERVER_SET_FIELDS: [&str; 7] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// Removes from a new object the metadata that mutating webhooks do not see, and returns it.
pub(crate) fn hide_metadata(object: &mut Value, generated_name: bool) -> Map<String, Value> {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return Map::new() };
    let name = generated_name.then_some("name");
    let keys = SERVER_SET_FIELDS.into_iter().chain(name);
    keys.filter_map(|key| metadata.remove_entry(key)).collect()
}

/// Adds the hidden metadata again; a webhook may only have set a name of its own.
pub(crate) fn restore_metadata(object: &mut Value, hidden: Map<String, Value>) {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    for key in SERVER_SET_FIELDS {
        metadata.remove(key);
    }
    for (key, value) in hidden {
        metadata.entry(key).or_insert(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn patched(
        object: &Value,
        patch: Value,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Value>, PatchFailure> {
        let table = skep_kinds::table();
        let row = table.get("", "v1", "configmaps").unwrap();
        apply_patch(row, "", object, patch.to_string().as_bytes(), warnings)
    }

    fn config_map() -> Value {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "labels": {}}, "data": {"a": "1"}})
    }

    #[test]
    fn patch_without_effect_does_not_cause_reinvocation() {
        for patch in [
            json!([]),
            json!([{"op": "replace", "path": "/data/a", "value": "1"}]),
            json!([{"op": "remove", "path": "/metadata/labels"}]),
            json!([{"op": "add", "path": "/unknown", "value": 1}]),
        ] {
            assert_eq!(patched(&config_map(), patch.clone(), &mut Vec::new()), Ok(None), "{patch}");
        }
    }

    #[test]
    fn patches_that_do_not_apply_are_internal_errors() {
        for (patch, wanted) in [
            (json!([{"op": "remove", "path": "/data/b"}]), "error in remove for path: '/data/b': "),
            (
                json!([{"op": "add", "path": "/data/b", "value": 1}]),
                "ConfigMap in version \"v1\" cannot be handled",
            ),
        ] {
            let failed = patched(&config_map(), patch, &mut Vec::new()).unwrap_err();
            let PatchFailure::Unfit(status) = failed else { panic!("{failed:?}") };
            assert_eq!(status.code, 500);
            assert!(status.message.starts_with(&format!("Internal error occurred: {wanted}")), "{status}");
        }
        let failed = patched(&config_map(), json!({}), &mut Vec::new()).unwrap_err();
        assert!(matches!(failed, PatchFailure::Malformed(_)), "{failed:?}");
    }

    #[test]
    fn invalid_field_ownership_is_restored_with_a_warning() {
        let mut object = config_map();
        let managed = json!([{"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
            "fieldsV1": {"f:data": {}}}]);
        object["metadata"]["managedFields"] = managed.clone();
        let patch =
            json!([{"op": "replace", "path": "/metadata/managedFields/0/operation", "value": "Steal"}]);
        let mut warnings = Vec::new();
        let new = patched(&object, patch, &mut warnings).unwrap().unwrap();
        assert_eq!(new["metadata"]["managedFields"], managed);
        assert!(warnings[0].starts_with(".metadata.managedFields was in an invalid state"), "{warnings:?}");
    }

    #[test]
    fn webhooks_can_name_a_new_object_but_not_change_its_uid() {
        let mut object =
            json!({"metadata": {"name": "a-x", "generateName": "a-", "uid": "u", "generation": 1}});
        let hidden = hide_metadata(&mut object, true);
        assert_eq!(object, json!({"metadata": {"generateName": "a-"}}));
        for (set, name) in [(json!({"uid": "mine"}), "a-x"), (json!({"name": "own"}), "own")] {
            let mut new = json!({"metadata": set});
            restore_metadata(&mut new, hidden.clone());
            assert_eq!(new, json!({"metadata": {"name": name, "uid": "u", "generation": 1}}));
        }
    }
}
