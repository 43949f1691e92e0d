//! The rule for a `generateName` that an update changes. It has no effect then, and kinds differ in how strictly they check it.

use serde_json::Value;
use skep_api::Resource;
use skep_object::FieldError;
use skep_object::names::path_segment;
use skep_object::validation::{At, Errors};

/// Resources for which it only has to fit into a path; for others it follows the rule of their names.
const LENIENT: &[&str] = &[
    "certificatesigningrequests",
    "cronjobs",
    "csidrivers",
    "customresourcedefinitions",
    "daemonsets",
    "deployments",
    "events",
    "horizontalpodautoscalers",
    "leases",
    "poddisruptionbudgets",
    "podtemplates",
    "priorityclasses",
    "replicasets",
    "resourcequotas",
    "resourceslices",
    "servicecidrs",
    "services",
    "statefulsets",
];

/// Validates `generateName` in an update of a resource or subresource.
pub fn changed_prefix(row: &Resource, subresource: &str, new: &Value, old: &Value) -> Vec<FieldError> {
    let (root, mut errors) = (At::root(new), Errors::new());
    let metadata = root.get("metadata");
    let prefix = metadata.get("generateName");
    if prefix.value() == old.get("metadata").and_then(|metadata| metadata.get("generateName")) {
        return errors.done();
    }
    let is_strict = match (&*row.plural, subresource) {
        (_, "status") if row.custom.is_some() => {
            return errors.done();
        }
        (plural, "") => row.custom.is_none() && !LENIENT.contains(&plural),
        ("pods", "resize" | "ephemeralcontainers") | ("volumeattachments", "status") => true,
        _ => false,
    };
    errors.optional_text(&prefix, |text| {
        if is_strict { row.strategy.validate_name(text, true) } else { path_segment(text, true) }
    });
    errors.done()
}
