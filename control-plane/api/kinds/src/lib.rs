//! The built-in kinds: their table rows, and one file for each kind or small family with its
//! [`Strategy`]. Types, required fields and simple defaults are in the schema. Pure: no clock or I/O.

pub mod addresses;
pub mod admission;
pub mod apiservice;
pub mod autoscaler;
pub mod batch;
pub mod certificates;
mod columns;
pub mod component;
pub mod custom;
pub mod data;
pub mod device;
pub mod endpoints;
pub mod event;
pub mod flow;
pub mod limits;
pub mod metrics;
pub mod migration;
pub mod namespace;
pub mod networking;
pub mod node;
pub mod node_policy;
pub mod peer;
mod placement;
pub mod pod;
pub mod podsecurity;
pub mod policy;
pub mod pools;
mod prefix;
pub mod quota;
pub mod rbac;
mod reset;
pub mod review;
mod rows;
pub mod runtime;
pub mod scale;
pub mod service;
pub mod small;
#[cfg(test)]
mod stable_tests;
pub mod storage;
pub mod template;
#[cfg(test)]
mod tests;
pub mod volume;
mod warnings;
pub mod workload;

pub use prefix::changed_prefix;
pub use reset::reset_fields;
pub use rows::builtin;

use serde_json::{Map, Value};
use skep_api::ResourceTable;
use skep_api::{Context, Strategy};
use skep_object::validation::same;

/// The table of the built-in kinds.
pub fn table() -> ResourceTable {
    ResourceTable::new(builtin())
}

/// A kind that needs no rules beyond its schema.
#[derive(Debug, Default)]
pub struct Plain;

impl Strategy for Plain {
    fn prepare_create(&self, _object: &mut Value, _context: &Context<'_>) {}

    fn prepare_update(&self, _new: &mut Value, _old: &Value) {}
}

/// Copies fields from `old` to `new`; removes those that `old` lacks.
fn keep(new: &mut Value, old: &Value, fields: &[&str]) {
    let empty = Map::new();
    if let Some(map) = new.as_object_mut() {
        keep_keys(map, old.as_object().unwrap_or(&empty), fields);
    }
}

/// Like [`keep`], for fields of the map `parent`, which is created if necessary.
fn keep_in(new: &mut Value, old: &Value, parent: &str, fields: &[&str]) {
    let empty = Map::new();
    let before = old.get(parent).and_then(Value::as_object).unwrap_or(&empty);
    let Some(map) = new.as_object_mut() else { return };
    if !map.get(parent).is_some_and(Value::is_object) {
        if before.is_empty() {
            return;
        }
        map.insert(parent.into(), Value::Object(Map::new()));
    }
    if let Some(inner) = map.get_mut(parent).and_then(Value::as_object_mut) {
        keep_keys(inner, before, fields);
    }
}

/// Restores what a status update must not change, for kinds that also keep their labels and annotations
/// (`ResetObjectMetaForStatus`).
fn keep_all_but_status(new: &mut Value, old: &Value) {
    keep(new, old, &["spec"]);
    keep_metadata(new, old);
}

/// Restores the metadata that an update of a status or another subresource must not change.
fn keep_metadata(new: &mut Value, old: &Value) {
    let kept = ["annotations", "deletionTimestamp", "finalizers", "generation", "labels", "ownerReferences"];
    keep_in(new, old, "metadata", &kept);
}

fn keep_keys(new: &mut Map<String, Value>, old: &Map<String, Value>, fields: &[&str]) {
    for field in fields {
        skep_api::resource::set_field(new, field, old.get(*field));
    }
}

/// Whether a field is equal in both maps.
fn same_key(a: &Map<String, Value>, b: &Map<String, Value>, field: &str) -> bool {
    same(a.get(field), b.get(field))
}

#[cfg(test)]
mod testing {
    use skep_object::FieldError;

    use skep_api::Context;
    /// The time at which tests print tables.
    pub(crate) fn now() -> jiff::Timestamp {
        "2026-05-01T12:00:00Z".parse().unwrap()
    }

    pub(crate) fn context() -> Context<'static> {
        Context { now: now(), user: "ann" }
    }

    /// Applies the defaults of the schema and the kind, as the registry does.
    pub(crate) fn complete(mut object: serde_json::Value) -> serde_json::Value {
        let text = |key: &str| object[key].as_str().unwrap().to_owned();
        let version = skep_object::GroupVersion::parse(&text("apiVersion"));
        let gvk = skep_object::GroupVersionKind {
            group: version.group,
            version: version.version,
            kind: text("kind").into(),
        };
        let table = crate::table();
        let row = table.by_kind(&gvk).unwrap();
        row.apply_defaults(&mut object).unwrap();
        row.strategy.default(&mut object);
        object
    }

    /// Formats errors as one line.
    pub(crate) fn messages(errors: &[FieldError]) -> String {
        errors.iter().map(FieldError::to_string).collect::<Vec<_>>().join("; ")
    }
}
