//! CustomResourceDefinitions: defaulting, validation and mutability.
//!
//! Errors have upstream's paths: upstream's internal type has the fields that all versions share (schema, subresources, columns,
//! selectable fields) directly in the spec, as `spec.validation`.

mod cost;
mod old;
mod schema;
mod spec;
#[cfg(test)]
mod tests;
mod tidy;

use super::columns::{CREATED_AT, NAME, Text, Whole, string};
use serde_json::{Map, Value, json};
use skep_api::custom::Structural;
use skep_api::custom::rules::{Compiler, NoRules};
use skep_api::{Column, Context, Strategy, compiling};
use skep_object::FieldError;
use skep_object::validation::At;
use std::collections::BTreeSet;
use std::sync::Arc;

/// CustomResourceDefinitions. Validation rules are rejected if there is no compiler for them.
#[derive(Debug)]
pub struct CustomResourceDefinition {
    rules: Arc<dyn Compiler>,
}

impl CustomResourceDefinition {
    /// Creates the strategy with a compiler for validation rules.
    pub fn new(rules: Arc<dyn Compiler>) -> Self {
        CustomResourceDefinition { rules }
    }
}

impl Default for CustomResourceDefinition {
    fn default() -> Self {
        CustomResourceDefinition::new(Arc::new(NoRules))
    }
}

/// The finalizer that deletes the custom resources first.
const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

/// The storage version; empty if there is none.
fn storage_version(object: &Value) -> &str {
    let versions = object.pointer("/spec/versions").and_then(Value::as_array);
    let storage = versions.into_iter().flatten().find(|v| v.get("storage") == Some(&Value::Bool(true)));
    storage.and_then(|v| v.get("name")).and_then(Value::as_str).unwrap_or_default()
}

/// Adds the storage version to `status.storedVersions`.
fn record_storage_version(object: &mut Value) {
    let versions = object.pointer("/spec/versions").and_then(Value::as_array);
    // A version without name is added too: its error is reported for the version only.
    if !versions.into_iter().flatten().any(|v| v.get("storage") == Some(&Value::Bool(true))) {
        return;
    }
    let storage = storage_version(object).to_owned();
    let Some(map) = object.as_object_mut() else { return };
    let status = map.entry("status").or_insert_with(|| json!({}));
    let Some(status) = status.as_object_mut() else { return };
    let stored = status.entry("storedVersions").or_insert_with(|| json!([]));
    if stored.is_null() {
        *stored = json!([]);
    }
    if let Some(list) = stored.as_array_mut()
        && list.iter().all(|version| version.as_str() != Some(&storage))
    {
        list.push(storage.into());
    }
}

/// Formats in the definition's schemas that are not validated.
fn unknown_formats(object: &Value) -> Vec<String> {
    fn gather(schema: &Structural, found: &mut Vec<String>) {
        let format = &schema.limits.format;
        if !format.is_empty() && !skep_api::custom::is_known_format(schema.kind, format) {
            found.push(format.clone());
        }
        schema.parts().for_each(|part| gather(part, found));
    }
    let mut found = Vec::new();
    for tree in old::versions(object).filter_map(old::schema) {
        if let Ok(schema) = Structural::parse(tree) {
            gather(&schema, &mut found);
        }
    }
    let mut seen = BTreeSet::new();
    found.retain(|format| seen.insert(format.clone()));
    found
}

fn fill(map: &mut Map<String, Value>, key: &str, text: String) {
    let empty = map.get(key).and_then(Value::as_str).unwrap_or_default().is_empty();
    if empty && !text.is_empty() {
        map.insert(key.to_owned(), text.into());
    }
}

impl Strategy for CustomResourceDefinition {
    fn default(&self, object: &mut Value) {
        tidy::tidy(object);
        if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) {
            if let Some(names) = spec.get_mut("names").and_then(Value::as_object_mut) {
                let kind = names.get("kind").and_then(Value::as_str).unwrap_or_default().to_owned();
                let list = if kind.is_empty() { String::new() } else { format!("{kind}List") };
                fill(names, "singular", kind.to_lowercase());
                fill(names, "listKind", list);
            }
            if spec.get("conversion").is_none_or(Value::is_null) {
                spec.insert("conversion".into(), json!({"strategy": "None"}));
            }
            if let Some(conversion) = spec.get_mut("conversion").and_then(Value::as_object_mut) {
                let is_blank =
                    |webhook: &Value| webhook.as_object().is_some_and(|all| all.values().all(Value::is_null));
                conversion.retain(|field, value| field != "webhook" || !is_blank(value));
            }
            let service =
                spec.get_mut("conversion").and_then(|c| c.pointer_mut("/webhook/clientConfig/service"));
            if let Some(service) = service.and_then(Value::as_object_mut) {
                service.entry("port").or_insert_with(|| 443.into());
            }
        }
        let none =
            |status: &Value| status.get("storedVersions").and_then(Value::as_array).is_none_or(Vec::is_empty);
        if object.get("status").is_none_or(none) {
            record_storage_version(object);
        }
    }

    fn prepare_create(&self, object: &mut Value, _context: &Context<'_>) {
        if let Some(map) = object.as_object_mut() {
            let status = json!({"acceptedNames": {"kind": "", "plural": ""}, "conditions": null, "storedVersions": []});
            map.insert("status".into(), status);
        }
        record_storage_version(object);
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        super::keep(new, old, &["status"]);
        record_storage_version(new);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = spec::validate_name(object);
        errors.extend(spec::validate(object, None, self.rules.as_ref()));
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        spec::validate(new, Some(old), self.rules.as_ref())
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        spec::validate_status(&At::root(new))
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        let formats = |object| compiling::shared(|| unknown_formats(object));
        let before: BTreeSet<String> = old.map(formats).into_iter().flatten().collect();
        let new = formats(new).into_iter().filter(|format| !before.contains(format));
        new.map(|format| format!("unrecognized format {format:?}")).collect()
    }

    /// The first deletion request only marks the definition, so that [`prepare_delete`](Strategy::prepare_delete) can add the
    /// finalizer for its custom resources.
    fn delays_deletion(&self, object: &Value) -> bool {
        object.pointer("/metadata/deletionTimestamp").is_none()
    }

    fn prepare_delete(&self, object: &mut Value) {
        let at = object.pointer("/metadata/deletionTimestamp").cloned().unwrap_or_default();
        let Some(map) = object.as_object_mut() else { return };
        let status = map.entry("status").or_insert_with(|| json!({}));
        let Some(status) = status.as_object_mut() else { return };
        let conditions = status.entry("conditions").or_insert_with(|| json!([]));
        if !conditions.is_array() {
            *conditions = json!([]);
        }
        let Some(conditions) = conditions.as_array_mut() else { return };
        if conditions.iter().any(|c| c.get("type").and_then(Value::as_str) == Some("Terminating")) {
            return;
        }
        conditions.push(json!({
            "type": "Terminating", "status": "True", "reason": "InstanceDeletionPending", "lastTransitionTime": at,
            "message": "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon",
        }));
        let Some(metadata) = map.get_mut("metadata").and_then(Value::as_object_mut) else { return };
        let finalizers = metadata.entry("finalizers").or_insert_with(|| json!([]));
        if let Some(list) = finalizers.as_array_mut()
            && list.iter().all(|f| f != CLEANUP)
        {
            list.push(CLEANUP.into());
        }
    }

    fn generation_changes(&self, new: &Value, old: &Value) -> bool {
        new.get("spec") != old.get("spec")
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string("Scope", "Whether the objects are namespaced.", Text("/spec/scope")),
    string("Versions", "The served versions.", Whole(versions_cell)),
    CREATED_AT,
];

fn versions_cell(object: &Value) -> Value {
    let shown = |version: &Value| {
        let mark = if version["storage"] == true { "(storage)" } else { "" };
        format!("{}{mark}", version["name"].as_str().unwrap_or_default())
    };
    let versions = object["spec"]["versions"].as_array().into_iter().flatten();
    let mut served: Vec<String> = versions.filter(|version| version["served"] == true).map(shown).collect();
    served.sort();
    served.join(",").into()
}
