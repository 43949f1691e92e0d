//! DaemonSets (`pkg/apis/apps/validation`, `pkg/registry/apps/daemonset`).

use super::{exceeds_100_percent, is_zero, number_or_percent, template};
use crate::columns::{AGE, CONTAINERS, Field, IMAGES, Int, NAME, SELECTOR, integer, label_text, string};
use serde_json::{Value, json};
use skep_api::{Column, Context, Strategy};
use skep_object::FieldError;
use skep_object::validation::{At, Errors, same, selector};

const ROLLING: &str = "RollingUpdate";
const ON_DELETE: &str = "OnDelete";
/// The annotation with the generation of the pod template, which each change of the template increments; formerly a field.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";
/// The counters of the status.
const COUNTS: &[&str] = &[
    "currentNumberScheduled",
    "numberMisscheduled",
    "desiredNumberScheduled",
    "numberReady",
    "observedGeneration",
    "updatedNumberScheduled",
    "numberAvailable",
    "numberUnavailable",
    "collisionCount",
];

/// DaemonSets.
#[derive(Debug, Default)]
pub struct DaemonSet;

fn annotation(object: &Value) -> Option<&str> {
    object.pointer("/metadata/annotations")?.get(TEMPLATE_GENERATION)?.as_str()
}

fn template_generation(object: &Value) -> i64 {
    annotation(object).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// The error for a template generation that is not a number.
fn malformed_generation(object: &Value) -> Option<FieldError> {
    let text = annotation(object).filter(|text| text.parse::<i64>().is_err())?;
    let path = skep_object::Path::new("metadata.annotations").key(TEMPLATE_GENERATION);
    Some(FieldError::invalid(path, text.into(), "must be an integer"))
}

/// Sets the annotation, unless validation has to reject it.
fn set_template_generation(object: &mut Value, generation: i64) {
    if malformed_generation(object).is_some() {
        return;
    }
    let Some(metadata) = object.get_mut("metadata").filter(|m| m.is_object()) else { return };
    if !metadata["annotations"].is_object() {
        metadata["annotations"] = json!({});
    }
    metadata["annotations"][TEMPLATE_GENERATION] = generation.to_string().into();
}

fn template_changed(new: &Value, old: &Value) -> bool {
    !same(new.pointer("/spec/template"), old.pointer("/spec/template"))
}

impl Strategy for DaemonSet {
    fn default(&self, object: &mut Value) {
        super::default_template(object);
        let generation = template_generation(object);
        set_template_generation(object, generation);
        let Some(strategy) = object.pointer_mut("/spec/updateStrategy") else { return };
        if strategy["type"] != ROLLING {
            return;
        }
        if strategy["rollingUpdate"].is_null() {
            strategy["rollingUpdate"] = json!({});
        }
        for (field, amount) in [("maxUnavailable", 1), ("maxSurge", 0)] {
            if strategy["rollingUpdate"].is_object() && strategy["rollingUpdate"][field].is_null() {
                strategy["rollingUpdate"][field] = amount.into();
            }
        }
    }

    fn prepare_create(&self, object: &mut Value, _context: &Context<'_>) {
        if let Some(map) = object.as_object_mut() {
            map.remove("status");
        }
        let generation = template_generation(object).max(1);
        set_template_generation(object, generation);
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        crate::keep(new, old, &["status"]);
        let generation = template_generation(old) + i64::from(template_changed(new, old));
        set_template_generation(new, generation);
    }

    fn prepare_status_update(&self, new: &mut Value, old: &Value) {
        crate::keep(new, old, &["spec"]);
        set_template_generation(new, template_generation(old));
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        errors.extend(malformed_generation(object));
        validate_spec(&mut errors, &root.get("spec"));
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        super::same_selector(new, old)
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        errors.extend(malformed_generation(new));
        let (root, old) = (At::root(new), At::root(old));
        let status = root.get("status");
        for field in COUNTS {
            errors.not_negative(&status.get(field));
        }
        super::collisions(&mut errors, &status, &old.get("status"));
        errors.done()
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        super::template_warnings(new, old)
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    integer("Desired", "Nodes that should run the pod.", Int("/status/desiredNumberScheduled")),
    integer("Current", "Nodes that run the pod as they should.", Int("/status/currentNumberScheduled")),
    integer("Ready", "Nodes with a ready pod.", Int("/status/numberReady")),
    integer("Up-to-date", "Nodes whose pod has the latest template.", Int("/status/updatedNumberScheduled")),
    integer("Available", "Nodes with an available pod.", Int("/status/numberAvailable")),
    string(
        "Node Selector",
        "Node selector of the pods.",
        Field("/spec/template/spec/nodeSelector", label_text),
    ),
    AGE,
    CONTAINERS,
    IMAGES,
    SELECTOR,
];

fn validate_spec(errors: &mut Errors, spec: &At<'_, '_>) {
    let selector = spec.get("selector");
    selector::validate(errors, &selector);
    let at = spec.get("template");
    let metadata = at.get("metadata");
    let labels = selector::labels_of(&metadata);
    if selector::misses(&selector, &labels) {
        errors.invalid(&metadata.get("labels"), "`selector` does not match template `labels`");
    }
    if selector.present()
        && selector.get("matchLabels").is_empty()
        && selector.get("matchExpressions").is_empty()
    {
        errors.invalid(&selector, "empty selector is invalid for daemonset");
    }
    template(errors, &at);
    let pod = at.get("spec");
    let restart = pod.get("restartPolicy");
    if restart.text() != "Always" {
        errors.not_supported(&restart, &["Always"]);
    }
    let deadline = pod.get("activeDeadlineSeconds");
    if deadline.present() {
        errors.forbidden(&deadline, "activeDeadlineSeconds in DaemonSet is not Supported");
    }
    errors.not_negative(&spec.get("minReadySeconds"));
    update_strategy(errors, &spec.get("updateStrategy"));
    errors.not_negative(&spec.get("revisionHistoryLimit"));
}

fn update_strategy(errors: &mut Errors, at: &At<'_, '_>) {
    let rolling = at.get("rollingUpdate");
    match at.get("type").text() {
        ON_DELETE => {}
        ROLLING if !rolling.present() => errors.required(&rolling, ""),
        ROLLING => {
            let (unavailable, surge) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
            for field in [&unavailable, &surge] {
                number_or_percent(errors, field);
            }
            for field in [&unavailable, &surge] {
                if exceeds_100_percent(field) {
                    errors.invalid(field, "must not be greater than 100%");
                }
            }
            match (is_zero(&unavailable), is_zero(&surge)) {
                (false, false) => errors.invalid(&surge, "may not be set when maxUnavailable is non-zero"),
                (true, true) => errors.required(&unavailable, "cannot be 0 when maxSurge is 0"),
                _ => {}
            }
        }
        _ => errors.not_supported(at, &[ROLLING, ON_DELETE]),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::workload;
    use super::*;
    use crate::testing::{context, messages, now};

    fn daemons(spec: &Value) -> Value {
        workload("DaemonSet", spec.clone())
    }

    #[test]
    fn daemonsets_get_defaults_and_count_template_generations() {
        let mut object = daemons(&json!({}));
        assert_eq!(
            object["spec"]["updateStrategy"],
            json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1, "maxSurge": 0}})
        );
        assert_eq!(object["spec"]["revisionHistoryLimit"], 10);
        assert_eq!(messages(&DaemonSet.validate(&object)), "");
        let on_delete = daemons(&json!({"updateStrategy": {"type": "OnDelete"}}));
        assert!(on_delete["spec"]["updateStrategy"].get("rollingUpdate").is_none());
        DaemonSet.prepare_create(&mut object, &context());
        let count = |object: &Value| object["metadata"]["annotations"][TEMPLATE_GENERATION].clone();
        assert_eq!(count(&object), "1");
        let mut scaled = object.clone();
        scaled["spec"]["minReadySeconds"] = 5.into();
        scaled["metadata"]["annotations"] = Value::Null;
        DaemonSet.prepare_update(&mut scaled, &object);
        assert_eq!(count(&scaled), "1");
        let mut rolled = object.clone();
        rolled["spec"]["template"]["spec"]["containers"][0]["image"] = "web:2".into();
        rolled["metadata"]["annotations"][TEMPLATE_GENERATION] = "7".into();
        DaemonSet.prepare_update(&mut rolled, &object);
        assert_eq!(count(&rolled), "2");
        let mut restricted = object.clone();
        restricted["spec"]["template"]["spec"]["containers"][0]["securityContext"] =
            json!({"allowPrivilegeEscalation": false});
        DaemonSet.prepare_update(&mut restricted, &object);
        assert_eq!(count(&restricted), "2");
    }

    #[test]
    fn invalid_daemonsets_are_rejected() {
        let rolling = |of: Value| json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": of}});
        for (spec, wrong) in [
            (
                json!({"selector": {"matchLabels": {"app": "api"}}}),
                "spec.template.metadata.labels: Invalid value: {\"app\":\"web\"}: `selector` does not match template `labels`",
            ),
            (
                json!({"selector": {}}),
                "spec.selector: Invalid value: {}: empty selector is invalid for daemonset",
            ),
            (
                rolling(json!({"maxUnavailable": 1, "maxSurge": 1})),
                "spec.updateStrategy.rollingUpdate.maxSurge: Invalid value: 1: may not be set when maxUnavailable is non-zero",
            ),
            (
                rolling(json!({"maxUnavailable": 0})),
                "spec.updateStrategy.rollingUpdate.maxUnavailable: Required value: cannot be 0 when maxSurge is 0",
            ),
            (
                rolling(json!({"maxUnavailable": "101%"})),
                "spec.updateStrategy.rollingUpdate.maxUnavailable: Invalid value: \"101%\": must not be greater than 100%",
            ),
            (
                json!({"updateStrategy": {"type": "Now"}}),
                "spec.updateStrategy: Unsupported value: {\"type\":\"Now\"}: supported values: \"RollingUpdate\", \"OnDelete\"",
            ),
            (
                json!({"revisionHistoryLimit": -1}),
                "spec.revisionHistoryLimit: Invalid value: -1: must be greater than or equal to 0",
            ),
        ] {
            assert_eq!(messages(&DaemonSet.validate(&daemons(&spec))), wrong, "{spec}");
        }
        let (old, mut new) = (daemons(&json!({})), daemons(&json!({})));
        new["spec"]["selector"]["matchLabels"]["more"] = "x".into();
        assert!(messages(&DaemonSet.validate_update(&new, &old)).ends_with("field is immutable"));
        new["status"] = json!({"numberReady": -1});
        assert!(messages(&DaemonSet.validate_status_update(&new, &old)).starts_with("status.numberReady"));
    }

    #[test]
    fn daemonsets_have_upstreams_table_cells() {
        let mut object = daemons(&json!({}));
        object["status"] = json!({"desiredNumberScheduled": 2, "numberReady": 1});
        object["spec"]["template"]["spec"]["nodeSelector"] = json!({"disk": "ssd"});
        let cells = DaemonSet.cells(&object, now());
        let texts: Vec<String> =
            cells.iter().map(|c| c.as_str().map_or_else(|| c.to_string(), str::to_owned)).collect();
        assert_eq!(texts.join(" "), "web 2 0 1 0 0 disk=ssd 2m c,s web:1,side app=web");
    }
}
