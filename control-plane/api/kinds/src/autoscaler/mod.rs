//! HorizontalPodAutoscalers, served in two versions and stored as `autoscaling/v2`.

mod convert;
mod print;
mod validate;

use super::columns::{AGE, Field, Int, NAME, Whole, pair, string};
use convert::{to_v1, to_v2};
use serde_json::{Map, Value, json};
use skep_api::resource::Pure;
use skep_api::{Column, Stored, Strategy};
use skep_object::validation::{At, Errors};
use skep_object::{FieldError, GroupResource, GroupVersionKind};
use std::sync::Arc;

/// Default target for CPU utilization in percent.
const DEFAULT_CPU_PERCENT: i64 = 80;

/// The metric for CPU utilization.
fn cpu(share: Value) -> Value {
    json!({"type": "Resource", "resource": {
        "name": "cpu", "target": {"type": "Utilization", "averageUtilization": share},
    }})
}

/// `autoscaling/v1` is stored as `autoscaling/v2`.
pub(crate) fn stored() -> Stored {
    let pure = Pure { to_served: to_v1, to_stored: to_v2 };
    Stored::new(
        GroupResource::new("autoscaling", "horizontalpodautoscalers"),
        GroupVersionKind::new("autoscaling", "v2", "HorizontalPodAutoscaler"),
        Arc::new(pure),
    )
}

/// `autoscaling/v2`.
#[derive(Debug, Default)]
pub struct Autoscaler;

/// `autoscaling/v1`. Objects are validated as `autoscaling/v2`, so errors have the paths of that version.
#[derive(Debug, Default)]
pub struct AutoscalerV1;

fn fill(rules: &mut Map<String, Value>, name: &str, defaults: Value) {
    let given = rules.entry(name).or_insert_with(|| json!({}));
    if given.is_null() {
        *given = json!({});
    }
    if let (Some(given), Value::Object(defaults)) = (given.as_object_mut(), defaults) {
        for (key, value) in defaults {
            if given.get(&key).is_none_or(Value::is_null) {
                given.insert(key, value);
            }
        }
    }
}

impl Strategy for Autoscaler {
    fn default(&self, object: &mut Value) {
        let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
        if spec.get("metrics").and_then(Value::as_array).is_none_or(Vec::is_empty) {
            spec.insert("metrics".into(), json!([cpu(DEFAULT_CPU_PERCENT.into())]));
        }
        if let Some(behavior) = spec.get_mut("behavior").and_then(Value::as_object_mut) {
            let percent = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
            let pods = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
            let up =
                json!({"stabilizationWindowSeconds": 0, "selectPolicy": "Max", "policies": [pods, percent]});
            fill(behavior, "scaleUp", up);
            fill(behavior, "scaleDown", json!({"selectPolicy": "Max", "policies": [percent]}));
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        validate::spec(object, None)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        validate::spec(new, Some(old))
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(new);
        let status = root.get("status");
        errors.not_negative(&status.get("currentReplicas"));
        errors.not_negative(&status.get("desiredReplicas"));
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string(
        "Reference",
        "The object that is scaled.",
        Field("/spec/scaleTargetRef", |target| pair(target, "kind", "name", "/")),
    ),
    string("Targets", "Current and target values of the metrics.", Whole(targets_cell)),
    string("MinPods", "Minimum number of replicas.", Field("/spec/minReplicas", minimum_cell)),
    string("MaxPods", "Maximum number of replicas.", Int("/spec/maxReplicas")),
    string("Replicas", "Current number of replicas.", Int("/status/currentReplicas")),
    AGE,
];

fn targets_cell(object: &Value) -> Value {
    let root = At::root(object);
    print::metrics(&root.get("spec").get("metrics"), &root.get("status").get("currentMetrics")).into()
}

fn minimum_cell(replicas: &At<'_, '_>) -> Value {
    replicas.int().map_or_else(|| "<unset>".to_owned(), |n| n.to_string()).into()
}

impl Strategy for AutoscalerV1 {
    fn default(&self, object: &mut Value) {
        // `v1` has a field for the default metric of `v2`.
        if to_v2(object.clone()).pointer("/spec/metrics") == Some(&json!([cpu(DEFAULT_CPU_PERCENT.into())]))
            && let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut)
        {
            spec.insert("targetCPUUtilizationPercentage".into(), DEFAULT_CPU_PERCENT.into());
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        Autoscaler.validate_create(&to_v2(object.clone()))
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        Autoscaler.validate_update(&to_v2(new.clone()), &to_v2(old.clone()))
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        Autoscaler.validate_status_update(new, old)
    }

    /// Annotations hold a part of the spec.
    fn generation_changes(&self, new: &Value, old: &Value) -> bool {
        Autoscaler.generation_changes(&to_v2(new.clone()), &to_v2(old.clone()))
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        Autoscaler.cells(&to_v2(object.clone()), now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{complete, messages, now};

    fn autoscaler() -> Value {
        json!({
            "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": "web", "namespace": "d", "creationTimestamp": "2026-05-01T11:00:00Z"},
            "spec": {"scaleTargetRef": {"kind": "Deployment", "name": "web", "apiVersion": "apps/v1"}, "maxReplicas": 5},
        })
    }

    #[test]
    fn autoscalers_get_defaults() {
        let plain = complete(autoscaler());
        assert_eq!(plain["spec"]["minReplicas"], 1);
        assert_eq!(plain["spec"]["metrics"], json!([cpu(80.into())]));
        assert!(plain["spec"].get("behavior").is_none());
        let mut some = autoscaler();
        some["spec"]["behavior"] = json!({"scaleDown": {"stabilizationWindowSeconds": 60}});
        let behavior = complete(some)["spec"]["behavior"].clone();
        assert_eq!(behavior["scaleUp"]["policies"].as_array().unwrap().len(), 2);
        assert_eq!(
            behavior["scaleDown"],
            json!({"stabilizationWindowSeconds": 60, "selectPolicy": "Max",
                   "policies": [{"type": "Percent", "value": 100, "periodSeconds": 15}]})
        );
    }

    #[test]
    fn invalid_autoscalers_are_rejected() {
        let good = complete(autoscaler());
        assert_eq!(Autoscaler.validate_create(&good), []);
        for (pointer, value, wrong) in [
            (
                "/spec/maxReplicas",
                json!(0),
                "spec.maxReplicas: Required value: must be set and greater than 0; spec.maxReplicas: Invalid value: 0: must be greater than or equal to `minReplicas`",
            ),
            (
                "/spec/minReplicas",
                json!(0),
                "spec.metrics: Forbidden: must specify at least one Object or External metric to support scaling to zero replicas",
            ),
            (
                "/spec/minReplicas",
                json!(7),
                "spec.maxReplicas: Invalid value: 5: must be greater than or equal to `minReplicas`",
            ),
            (
                "/spec/scaleTargetRef/apiVersion",
                json!("v1"),
                "spec.scaleTargetRef.apiVersion: Invalid value: \"v1\": apiVersion must specify API group",
            ),
            (
                "/spec/scaleTargetRef/name",
                json!("a/b"),
                "spec.scaleTargetRef.name: Invalid value: \"a/b\": may not contain '/'",
            ),
            (
                "/spec/metrics/0/resource/target/averageUtilization",
                json!(0),
                "spec.metrics[0].resource.target.averageUtilization: Invalid value: 0: must be greater than 0",
            ),
            (
                "/spec/metrics/0/type",
                json!("Pods"),
                "spec.metrics[0].pods: Required value: must populate information for the given metric source",
            ),
        ] {
            let mut bad = good.clone();
            *bad.pointer_mut(pointer).unwrap() = value;
            assert_eq!(messages(&Autoscaler.validate_create(&bad)), wrong);
        }
        let mut bad = good.clone();
        bad["spec"]["behavior"] =
            json!({"scaleUp": {"selectPolicy": "x", "policies": [], "stabilizationWindowSeconds": 4000}});
        assert_eq!(
            messages(&Autoscaler.validate_create(&bad)),
            "spec.behavior.scaleUp.stabilizationWindowSeconds: Invalid value: 4000: must be less than or equal to 3600; \
             spec.behavior.scaleUp.selectPolicy: Unsupported value: \"x\": supported values: \"Disabled\", \"Max\", \"Min\"; \
             spec.behavior.scaleUp.policies: Required value: must specify at least one Policy"
        );
        // Values that were accepted before may stay.
        let mut old = good.clone();
        old["spec"]["scaleTargetRef"]["apiVersion"] = "".into();
        assert_eq!(Autoscaler.validate_update(&old, &old), []);
    }

    #[test]
    fn an_external_metric_allows_zero_replicas() {
        let mut scaler = complete(autoscaler());
        let external = json!({"metric": {"name": "queue"}, "target": {"type": "Value", "value": "5"}});
        scaler["spec"]["metrics"] = json!([{"type": "External", "external": external}]);
        scaler["spec"]["minReplicas"] = 0.into();
        assert_eq!(Autoscaler.validate_create(&scaler), []);
        assert_eq!(AutoscalerV1.validate_create(&to_v1(scaler.clone())), []);
        scaler["spec"]["minReplicas"] = (-1).into();
        let why = "spec.minReplicas: Invalid value: -1: must be greater than or equal to 0";
        assert_eq!(messages(&Autoscaler.validate_create(&scaler)), why);
    }

    #[test]
    fn the_generation_counts_changes_of_the_spec_in_both_versions() {
        let old = complete(autoscaler());
        let (mut slower, mut annotated) = (old.clone(), old.clone());
        slower["spec"]["behavior"] = json!({"scaleUp": {"stabilizationWindowSeconds": 60}});
        annotated["metadata"]["annotations"] = json!({"a": "b"});
        for (new, changes) in [(slower, true), (annotated, false)] {
            assert_eq!(Autoscaler.generation_changes(&new, &old), changes);
            assert_eq!(AutoscalerV1.generation_changes(&to_v1(new), &to_v1(old.clone())), changes);
        }
    }

    #[test]
    fn both_versions_have_the_same_table() {
        let mut scaler = complete(autoscaler());
        scaler["status"] = json!({"currentReplicas": 2, "currentMetrics": [
            {"type": "Resource", "resource": {"name": "cpu", "current": {"averageValue": "5m", "averageUtilization": 7}}}]});
        let cells = Autoscaler.cells(&scaler, now());
        assert_eq!(
            cells,
            [
                json!("web"),
                json!("Deployment/web"),
                json!("cpu: 7%/80%"),
                json!("1"),
                json!(5),
                json!(2),
                json!("60m")
            ]
        );
        assert_eq!(AutoscalerV1.cells(&to_v1(scaler), now()), cells);
    }
}
