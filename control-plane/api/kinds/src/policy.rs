//! PodDisruptionBudgets (`pkg/apis/policy`, `pkg/registry/policy`) and their decisions about evictions.

use super::columns::{AGE, Field, Int, NAME, integer, string};
use super::workload;
use serde_json::Value;
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::validation::{At, Errors, conditions, selector};

/// Valid values of `unhealthyPodEvictionPolicy`.
const POLICIES: &[&str] = &["AlwaysAllow", "IfHealthyBudget"];

/// PodDisruptionBudgets.
#[derive(Debug, Default)]
pub struct PodDisruptionBudget;

impl Strategy for PodDisruptionBudget {
    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        skep_object::names::path_segment(name, prefix)
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let (least, most) = (spec.get("minAvailable"), spec.get("maxUnavailable"));
        if least.present() && most.present() {
            errors.invalid(&spec, "minAvailable and maxUnavailable cannot be both set");
        }
        for amount in [&least, &most].into_iter().filter(|amount| amount.present()) {
            workload::number_or_percent(&mut errors, amount);
            if workload::exceeds_100_percent(amount) {
                errors.invalid(amount, "must not be greater than 100%");
            }
        }
        selector::validate(&mut errors, &spec.get("selector"));
        errors.optional_one_of(&spec.get("unhealthyPodEvictionPolicy"), POLICIES);
        errors.done()
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(new);
        let status = root.get("status");
        conditions(&mut errors, &status.get("conditions"));
        for field in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
            errors.not_negative(&status.get(field));
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string(
        "Min Available",
        "The minimum number of pods that must be available.",
        Field("/spec/minAvailable", amount_cell),
    ),
    string(
        "Max Unavailable",
        "The maximum number of pods that may be unavailable.",
        Field("/spec/maxUnavailable", amount_cell),
    ),
    integer(
        "Allowed Disruptions",
        "Calculated number of pods that may be disrupted at this time.",
        Int("/status/disruptionsAllowed"),
    ),
    AGE,
];

fn amount_cell(amount: &At<'_, '_>) -> Value {
    match amount.value() {
        None => "N/A".into(),
        Some(Value::String(text)) => text.as_str().into(),
        Some(other) => other.to_string().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{complete, messages, now};
    use serde_json::json;

    fn budget(spec: &Value) -> Value {
        complete(json!({
            "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "spec": spec,
            "metadata": {"name": "pdb", "creationTimestamp": "2026-05-01T11:58:00Z"},
        }))
    }

    #[test]
    fn invalid_disruption_budgets_are_rejected() {
        for (spec, wrong) in [
            (json!({"minAvailable": "50%", "selector": {}}), ""),
            (json!({"maxUnavailable": 0, "unhealthyPodEvictionPolicy": "AlwaysAllow"}), ""),
            (
                json!({"minAvailable": 1, "maxUnavailable": 1}),
                "spec: Invalid value: {\"maxUnavailable\":1,\"minAvailable\":1}: minAvailable and maxUnavailable cannot be both set",
            ),
            (
                json!({"minAvailable": -1}),
                "spec.minAvailable: Invalid value: -1: must be greater than or equal to 0",
            ),
            (
                json!({"maxUnavailable": "101%"}),
                "spec.maxUnavailable: Invalid value: \"101%\": must not be greater than 100%",
            ),
            (
                json!({"unhealthyPodEvictionPolicy": "Never"}),
                "spec.unhealthyPodEvictionPolicy: Unsupported value: \"Never\": supported values: \"AlwaysAllow\", \"IfHealthyBudget\"",
            ),
        ] {
            assert_eq!(messages(&PodDisruptionBudget.validate(&budget(&spec))), wrong, "{spec}");
        }
        let mut object = budget(&json!({"maxUnavailable": "10%"}));
        object["status"] =
            json!({"disruptionsAllowed": -1, "conditions": [{"type": "Ready", "status": "Maybe"}]});
        let text = messages(&PodDisruptionBudget.validate_status_update(&object, &object));
        assert!(text.contains("status.conditions[0].status") && text.contains("status.disruptionsAllowed"));
        object["status"] = json!({"disruptionsAllowed": 2});
        assert_eq!(
            PodDisruptionBudget.cells(&object, now()),
            [json!("pdb"), json!("N/A"), json!("10%"), json!(2), json!("2m")]
        );
    }
}
