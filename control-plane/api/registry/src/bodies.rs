//! Schemas of request bodies: that of the resource, or of the subresource if its body has another kind.

use crate::registry::schema_of;
use serde_json::Value;
use skep_api::schema::{self, FieldValidation};
use skep_api::{Resource, Schema};
use skep_object::{GroupVersionKind, Status};

/// The schema name of a built-in kind.
fn schema_name(gvk: &GroupVersionKind) -> String {
    let package = match gvk.group.split('.').next() {
        None | Some("") => "core",
        Some(word) => word,
    };
    format!("io.k8s.api.{package}.{}.{}", gvk.version, gvk.kind)
}

/// The kind of a subresource's body, if it is not that of the object.
pub fn subresource_kind<'a>(row: &'a Resource, subresource: &str) -> Option<&'a GroupVersionKind> {
    let subresource = row.subresource(subresource)?;
    (subresource.kind != row.gvk).then_some(&subresource.kind)
}

/// Changes the version of an eviction from `policy/v1beta1`, which has the same fields and is not served otherwise: client-go's
/// `Evict` sends it.
pub fn update_version(gvk: &GroupVersionKind, body: &mut Value) {
    let is_old = body.get("apiVersion").and_then(Value::as_str) == Some("policy/v1beta1");
    if is_old && gvk.group == "policy" && gvk.kind == "Eviction" {
        body["apiVersion"] = gvk.api_version().into();
    }
}

/// The schema of a resource's or subresource's body.
pub fn schema<'a>(row: &'a Resource, subresource: &str) -> Result<Schema<'a>, Status> {
    match subresource_kind(row, subresource) {
        None => row.schema(),
        Some(gvk) => schema_of(&schema_name(gvk)),
    }
}

/// Validates a body against its schema and prunes it. Returns warnings.
pub fn check(
    row: &Resource,
    subresource: &str,
    body: &mut Value,
    duplicates: &[String],
    validation: FieldValidation,
) -> Result<Vec<String>, Status> {
    match subresource_kind(row, subresource) {
        None => row.check(body, duplicates, validation),
        Some(gvk) => schema::check(schema_of(&schema_name(gvk))?, gvk, body, duplicates, validation),
    }
}

/// Sets defaults: those of the schema, and those of the object's kind that depend on other fields.
pub fn apply_defaults(row: &Resource, subresource: &str, body: &mut Value) -> Result<(), Status> {
    match subresource_kind(row, subresource) {
        None => {
            row.apply_defaults(body)?;
            row.strategy.default(body);
        }
        Some(gvk) => schema::apply_defaults(schema_of(&schema_name(gvk))?, body),
    }
    Ok(())
}
