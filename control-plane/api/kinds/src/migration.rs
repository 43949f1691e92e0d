//! StorageVersionMigrations (KEP-4192): requests to write all objects of a resource again, in the current version and encryption.

use crate::columns::{NAME, Whole, string};
use serde_json::Value;
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::conditions::is_true;
use skep_object::json::{list, text};
use skep_object::names::{dns1035_label, dns1123_subdomain};
use skep_object::validation::{At, Errors, conditions};

/// StorageVersionMigrations.
#[derive(Debug, Default)]
pub struct StorageVersionMigration;

impl Strategy for StorageVersionMigration {
    fn prepare_status_update(&self, new: &mut Value, old: &Value) {
        crate::keep_all_but_status(new, old);
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let target = spec.get("resource");
        let resource = target.get("resource");
        if resource.text().is_empty() {
            errors.required(&resource, "resource is required to be set");
        }
        errors.optional_text(&resource, |name| dns1035_label(name, false));
        errors.optional_text(&target.get("group"), |name| dns1123_subdomain(name, false));
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        errors.immutable(&At::root(new).get("spec"), &At::root(old).get("spec"));
        errors.done()
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (root, old_root) = (At::root(new), At::root(old));
        let (status, old_status) = (root.get("status"), old_root.get("status"));
        let (version, list) = (status.get("resourceVersion"), status.get("conditions"));
        if version.text().starts_with('0') || !version.text().bytes().all(|b| b.is_ascii_digit()) {
            errors.invalid(&version, format!("resource version is not well formed: {}", version.text()));
        }
        conditions(&mut errors, &list);
        let before = old_status.get("resourceVersion");
        if !before.is_empty() {
            errors.immutable(&version, &before);
        }
        if is_true(new, "Succeeded") && is_true(new, "Failed") {
            errors.invalid(&list, "Both success and failed conditions cannot be true at the same time");
        }
        for (kind, shown) in [("Succeeded", "Success"), ("Failed", "Failed")] {
            if is_true(old, kind) && !is_true(new, kind) {
                errors.invalid(&list, format!("{shown} condition cannot be set to false once it is true"));
            }
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string("Resource", "The resource that is migrated.", Whole(resource_cell)),
    string("Status", "Running, Succeeded or Failed.", Whole(status_cell)),
];

fn resource_cell(object: &Value) -> Value {
    match (text(object, "/spec/resource/resource"), text(object, "/spec/resource/group")) {
        (resource, "") => resource.into(),
        (resource, group) => format!("{resource}.{group}").into(),
    }
}

fn status_cell(object: &Value) -> Value {
    let holding = list(object, "/status/conditions").iter().filter(|one| one["status"] == "True");
    let mut kinds = holding.map(|one| text(one, "type"));
    kinds.rfind(|kind| matches!(*kind, "Running" | "Succeeded" | "Failed")).unwrap_or("Unknown").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{messages, now};
    use serde_json::json;

    fn migration(version: &str, holding: &[&str]) -> Value {
        let condition = |kind| json!({"type": kind, "status": "True", "reason": "R", "lastTransitionTime": now().to_string()});
        json!({
            "metadata": {"name": "m"}, "spec": {"resource": {"group": "apps", "resource": "deployments"}},
            "status": {"resourceVersion": version, "conditions": holding.iter().map(condition).collect::<Value>()},
        })
    }

    #[test]
    fn the_resource_is_required_and_immutable() {
        let good = migration("", &["Running", "Succeeded"]);
        assert_eq!(StorageVersionMigration.validate(&good), []);
        assert_eq!(StorageVersionMigration.cells(&good, now()), ["m", "deployments.apps", "Succeeded"]);
        for (field, value, says) in [
            ("resource", "", "spec.resource.resource: Required value"),
            ("resource", "Pods", "spec.resource.resource: Invalid value"),
            ("group", "apps/v1", "spec.resource.group: Invalid value"),
        ] {
            let mut bad = good.clone();
            bad["spec"]["resource"][field] = value.into();
            assert!(messages(&StorageVersionMigration.validate(&bad)).starts_with(says), "{says}");
            assert!(messages(&StorageVersionMigration.validate_update(&bad, &good)).ends_with("immutable"));
        }
    }

    #[test]
    fn the_version_and_the_outcome_are_final() {
        for (new, old, says) in [
            (migration("7", &["Running"]), migration("", &[]), ""),
            (migration("7", &["Failed"]), migration("7", &["Running"]), ""),
            (migration("07", &[]), migration("", &[]), "is not well formed: 07"),
            (migration("x", &[]), migration("", &[]), "is not well formed: x"),
            (migration("8", &[]), migration("7", &[]), "field is immutable"),
            (migration("7", &["Succeeded", "Failed"]), migration("7", &[]), "at the same time"),
            (migration("7", &[]), migration("7", &["Succeeded"]), "once it is true"),
            (migration("7", &["Running"]), migration("7", &["Failed"]), "once it is true"),
        ] {
            let said = messages(&StorageVersionMigration.validate_status_update(&new, &old));
            assert!(said.ends_with(says) && said.is_empty() == says.is_empty(), "{says}: {said}");
        }
    }
}
