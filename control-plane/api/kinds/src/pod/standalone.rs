//! Pods that exist without the API server: static pods.

use jiff::Timestamp;
use serde_json::Value;
use skep_api::schema::drop_unavailable;
use skep_api::{Context, FieldValidation, Resource};
use skep_object::FieldError;
use skep_object::validation::metadata;
use std::sync::{Arc, LazyLock};

/// The row of pods in the table of resources.
static PODS: LazyLock<Option<Arc<Resource>>> =
    LazyLock::new(|| crate::table().get("", "v1", "pods").cloned());

/// Sets the defaults of a new pod, calls `complete`, and validates the result. The error says what is invalid.
pub fn admit_static(
    tree: &mut Value,
    duplicates: &[String],
    now: Timestamp,
    complete: &dyn Fn(&mut Value) -> Result<(), String>,
) -> Result<(), String> {
    let row = PODS.as_ref().ok_or("the schema of pods is missing")?;
    row.check(tree, duplicates, FieldValidation::Warn).map_err(|status| status.message)?;
    row.apply_defaults(tree).map_err(|status| status.message)?;
    row.strategy.default(tree);
    drop_unavailable(row.schema().map_err(|status| status.message)?, tree, None, u8::MAX);
    let given = tree.get("spec").cloned().unwrap_or_default();
    row.strategy.prepare_create(tree, &Context { now, user: "" });
    // The API server merges `matchLabelKeys` into the selectors of the mirror pod, and refuses keys that are merged already.
    if let Some(spec) = tree.get_mut("spec") {
        crate::keep(spec, &given, &["affinity", "topologySpreadConstraints"]);
    }
    complete(tree)?;
    let mut errors =
        metadata::validate_create(tree, true, |name, prefix| row.strategy.validate_name(name, prefix));
    errors.extend(row.strategy.validate(tree));
    errors.extend(row.strategy.validate_create(tree));
    if !errors.is_empty() {
        return Err(errors.iter().map(FieldError::to_string).collect::<Vec<_>>().join("; "));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::now;
    use serde_json::json;

    #[test]
    fn the_selectors_of_a_static_pod_stay_as_they_are() {
        let selector = json!({"matchLabels": {"tier": "a"}});
        let spread = json!({
            "maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": selector, "matchLabelKeys": ["app"],
        });
        let mut pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "d", "labels": {"app": "web"}},
            "spec": {"containers": [{"name": "c", "image": "i"}], "topologySpreadConstraints": [spread]},
        });
        admit_static(&mut pod, &[], now(), &|_| Ok(())).unwrap();
        assert_eq!(pod["spec"]["topologySpreadConstraints"][0]["labelSelector"], selector);
    }
}
