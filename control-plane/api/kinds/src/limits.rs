//! LimitRanges: limits and defaults for the resources of containers, pods and claims in a namespace.

use super::columns::NAME_AND_CREATION;
use serde_json::{Map, Value};
use skep_api::{Column, Context, Strategy};
use skep_object::validation::resources::{container_resource_name, may_overcommit, quantity, resource_name};
use skep_object::validation::{At, Errors, text};
use skep_object::{FieldError, Quantity};
use std::collections::BTreeSet;

/// LimitRanges.
#[derive(Debug, Default)]
pub struct LimitRange;

/// Standard types of limits; others need a domain prefix.
const TYPES: &[&str] = &["Container", "PersistentVolumeClaim", "Pod"];
/// Fields of a limit that map resource names to quantities.
const MAPS: &[&str] = &["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];

/// Copies missing entries from the map `from` to `into`.
fn fill(limit: &mut Map<String, Value>, into: &str, from: &str) {
    let Some(source) = limit.get(from).and_then(Value::as_object).cloned() else { return };
    let target = limit.entry(into).or_insert(Value::Null);
    if target.is_null() {
        *target = Value::Object(Map::new());
    }
    if let Some(target) = target.as_object_mut() {
        for (name, amount) in source {
            target.entry(name).or_insert(amount);
        }
    }
}

impl Strategy for LimitRange {
    /// The default limit is the maximum, and the default request is the default limit or the minimum.
    fn default(&self, object: &mut Value) {
        let limits = object.pointer_mut("/spec/limits").and_then(Value::as_array_mut);
        for limit in limits.into_iter().flatten().filter_map(Value::as_object_mut) {
            if limit.get("type").and_then(Value::as_str) == Some("Container") {
                fill(limit, "default", "max");
                fill(limit, "defaultRequest", "default");
                fill(limit, "defaultRequest", "min");
            }
        }
    }

    /// A LimitRange needs no name.
    fn prepare_create(&self, object: &mut Value, _context: &Context<'_>) {
        let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return };
        if let (None, Some(uid)) = (metadata.get("name"), metadata.get("uid").cloned()) {
            metadata.insert("name".into(), uid);
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let limits = spec.get("limits");
        let mut types = BTreeSet::new();
        for limit in limits.items() {
            let kind = limit.get("type");
            let wrong = text::qualified_name(kind.text());
            if wrong.is_empty() && !kind.text().contains('/') && !TYPES.contains(&kind.text()) {
                errors.invalid(&kind, "must be a standard limit type or fully qualified");
            }
            errors.text(&kind, wrong);
            if !types.insert(kind.text()) {
                errors.duplicate(&kind);
            }
            check_limit(&mut errors, &limit, kind.text());
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        NAME_AND_CREATION
    }
}

fn check_limit(errors: &mut Errors, limit: &At<'_, '_>, kind: &str) {
    let name_rule = if matches!(kind, "Pod" | "Container") { container_resource_name } else { resource_name };
    let mut names = BTreeSet::new();
    for &field in MAPS {
        let map = limit.get(field);
        if kind == "Pod" && field.starts_with("default") {
            if !map.is_empty() {
                errors.forbidden(&map, "may not be specified when `type` is 'Pod'");
            }
            continue;
        }
        for (name, amount) in map.entries() {
            name_rule(errors, &amount, name);
            names.insert(name);
        }
    }
    let (max, min) = (limit.get("max"), limit.get("min"));
    if kind == "PersistentVolumeClaim" && !max.key("storage").present() && !min.key("storage").present() {
        let why = "either minimum or maximum storage value is required, but neither was provided";
        errors.required(&limit.get("limits"), why);
    }
    for name in names {
        compare(errors, limit, name, kind == "Pod");
    }
}

/// Validates the relations between the five values of one resource.
fn compare(errors: &mut Errors, limit: &At<'_, '_>, name: &str, of_pod: bool) {
    let (min, max, ratio) = (limit.get("min"), limit.get("max"), limit.get("maxLimitRequestRatio"));
    let (default, request) = (limit.get("default"), limit.get("defaultRequest"));
    let (min, max, ratio) = (min.key(name), max.key(name), ratio.key(name));
    let (default, request) = (default.key(name), request.key(name));
    let amount = |at: &At<'_, '_>| quantity(at.value());
    let default_amount = |at: &At<'_, '_>| amount(at).filter(|_| !of_pod);
    let (least, most, factor) = (amount(&min), amount(&max), amount(&ratio));
    let (default_limit, default_request) = (default_amount(&default), default_amount(&request));
    let mut ordered =
        |low: Option<Quantity>, high: Option<Quantity>, at: &At<'_, '_>, is_low: bool, words: [&str; 2]| {
            if let (Some(low), Some(high)) = (low, high)
                && low > high
            {
                let value = if is_low { low } else { high };
                let why = format!("{} {low} is greater than {} {high}", words[0], words[1]);
                errors.push(FieldError::invalid(at.path(), value.to_string().into(), why));
            }
        };
    ordered(least, most, &min, true, ["min value", "max value"]);
    ordered(least, default_request, &request, false, ["min value", "default request value"]);
    ordered(default_request, most, &request, true, ["default request value", "max value"]);
    ordered(default_request, default_limit, &request, true, ["default request value", "default limit value"]);
    ordered(least, default_limit, &default, true, ["min value", "default value"]);
    ordered(default_limit, most, &default, false, ["default value", "max value"]);
    if let Some(factor) = factor {
        if factor < Quantity::from_milli(1000) {
            errors.invalid(&ratio, format!("ratio {factor} is less than 1"));
        }
        if let (Some(least), Some(most)) = (least, most) {
            let range = most.as_f64() / least.as_f64();
            if factor.as_f64() > range {
                errors.invalid(&ratio, format!("ratio {factor} is greater than max/min = {range:.6}"));
            }
        }
    }
    if let (Some(default_limit), Some(default_request)) = (default_limit, default_request)
        && default_limit != default_request
        && !may_overcommit(name)
    {
        errors.invalid(
            &request,
            format!(
                "default value {default_limit} must equal to defaultRequest value {default_request} in {name}"
            ),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{complete, messages};
    use serde_json::json;

    fn range(limit: Value) -> Value {
        complete(
            json!({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "l"}, "spec": {"limits": [limit]}}),
        )
    }

    #[test]
    fn default_limits_follow_from_the_maximum() {
        let range =
            range(json!({"type": "Container", "max": {"cpu": "2"}, "min": {"cpu": "1", "memory": "1Mi"}}));
        let limit = &range["spec"]["limits"][0];
        assert_eq!(limit["default"], json!({"cpu": "2"}));
        assert_eq!(limit["defaultRequest"], json!({"cpu": "2", "memory": "1Mi"}));
        let pods = super::tests::range(json!({"type": "Pod", "max": {"cpu": "2"}}));
        assert!(pods["spec"]["limits"][0].get("default").is_none());
    }

    #[test]
    fn invalid_limit_ranges_are_rejected() {
        for (limit, wrong) in [
            (json!({"type": "Pod", "max": {"cpu": "2"}}), ""),
            (json!({"type": "example.com/thing", "max": {"pods": "2"}}), ""),
            (
                json!({"type": "Thing"}),
                "spec.limits[0].type: Invalid value: \"Thing\": must be a standard limit type or fully qualified",
            ),
            (
                json!({"type": "Pod", "default": {"cpu": "2"}}),
                "spec.limits[0].default: Forbidden: may not be specified when `type` is 'Pod'",
            ),
            (
                json!({"type": "Pod", "max": {"pods": "2"}}),
                "spec.limits[0].max[pods]: Invalid value: \"pods\": must be a standard resource for containers",
            ),
            (
                json!({"type": "PersistentVolumeClaim"}),
                "spec.limits[0].limits: Required value: either minimum or maximum storage value is required, but neither was provided",
            ),
            (
                json!({"type": "Pod", "min": {"cpu": "3"}, "max": {"cpu": "2"}}),
                "spec.limits[0].min[cpu]: Invalid value: \"3\": min value 3 is greater than max value 2",
            ),
            (
                json!({"type": "Container", "default": {"cpu": "3"}, "max": {"cpu": "2"}, "defaultRequest": {"cpu": "1"}}),
                "spec.limits[0].default[cpu]: Invalid value: \"2\": default value 3 is greater than max value 2",
            ),
            (
                json!({"type": "Container", "default": {"cpu": "1"}, "defaultRequest": {"cpu": "2"}}),
                "spec.limits[0].defaultRequest[cpu]: Invalid value: \"2\": default request value 2 is greater than default limit value 1",
            ),
            (
                json!({"type": "Pod", "maxLimitRequestRatio": {"cpu": "500m"}}),
                "spec.limits[0].maxLimitRequestRatio[cpu]: Invalid value: \"500m\": ratio 500m is less than 1",
            ),
            (
                json!({"type": "Pod", "maxLimitRequestRatio": {"cpu": "5"}, "min": {"cpu": "1"}, "max": {"cpu": "2"}}),
                "spec.limits[0].maxLimitRequestRatio[cpu]: Invalid value: \"5\": ratio 5 is greater than max/min = 2.000000",
            ),
            (
                json!({"type": "Container", "default": {"example.com/gpu": "2"}, "defaultRequest": {"example.com/gpu": "1"}}),
                "spec.limits[0].defaultRequest[example.com/gpu]: Invalid value: \"1\": default value 2 must equal to \
                 defaultRequest value 1 in example.com/gpu",
            ),
        ] {
            assert_eq!(messages(&LimitRange.validate(&range(limit.clone()))), wrong, "{limit}");
        }
        let twice = json!({"spec": {"limits": [{"type": "Pod"}, {"type": "Pod"}]}});
        assert_eq!(messages(&LimitRange.validate(&twice)), "spec.limits[1].type: Duplicate value: \"Pod\"");
    }
}
