//! Deployments and ReplicaSets, and what all kinds with a pod template share.

mod daemonset;
mod statefulset;

pub use daemonset::DaemonSet;
pub use statefulset::StatefulSet;

use super::columns::{AGE, CONTAINERS, Field, IMAGES, Int, NAME, SELECTOR, Whole, integer, string};
use super::pod;
use serde_json::Value;
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::names::dns1123_label;
use skep_object::validation::metadata::desired_state_changed;
use skep_object::validation::{At, Errors, annotations, labels, same, selector, text};

/// Applies the defaults of the pod template in `spec`.
pub(crate) fn default_template(object: &mut Value) {
    if let Some(spec) = object.pointer_mut("/spec/template/spec") {
        pod::default_spec(spec);
    }
}

/// Validates a pod template.
pub(crate) fn template(errors: &mut Errors, at: &At<'_, '_>) {
    // Upstream reports the template's metadata without `metadata`.
    let metadata = at.get("metadata");
    let (own_labels, own_annotations) = (metadata.get("labels"), metadata.get("annotations"));
    labels(errors, &at.get("labels").with_value(own_labels.value()));
    let (place, spec) = (at.get("annotations"), at.get("spec"));
    let own_annotations = place.with_value(own_annotations.value());
    annotations(errors, &own_annotations);
    pod::annotations::validate(errors, &own_annotations, &spec);
    pod::validate_spec(errors, &spec, None);
    pod::annotations::agree_with_fields(errors, &own_annotations, &spec);
    let ephemeral = spec.get("ephemeralContainers");
    if !ephemeral.is_empty() {
        errors.forbidden(&ephemeral, "ephemeral containers not allowed in pod template");
    }
}

/// Validates a template whose pods always restart, and the selector for them.
pub(crate) fn selected_template(errors: &mut Errors, spec: &At<'_, '_>) {
    let selector = spec.get("selector");
    let mut wrong = Errors::new();
    if selector.present() {
        selector::validate(&mut wrong, &selector);
        if selector.get("matchLabels").is_empty() && selector.get("matchExpressions").is_empty() {
            errors.invalid(&selector, "empty selector is invalid for deployment");
        }
    } else {
        errors.required(&selector, "");
    }
    let at = spec.get("template");
    let wrong = wrong.done();
    let compiled = if wrong.is_empty() { selector::compile(selector.value()) } else { None };
    wrong.into_iter().for_each(|error| errors.push(error));
    match compiled {
        None if selector.present() => errors.invalid(&selector, "invalid label selector"),
        // An absent selector selects nothing.
        None => {
            let metadata = at.get("metadata");
            errors.invalid(&metadata.get("labels"), "`selector` does not match template `labels`");
        }
        Some(compiled) => {
            let metadata = at.get("metadata");
            if !compiled.is_everything() && !compiled.matches(&selector::labels_of(&metadata)) {
                errors.invalid(&metadata.get("labels"), "`selector` does not match template `labels`");
            }
        }
    }
    template(errors, &at);
    let pod_spec = at.get("spec");
    let restart = pod_spec.get("restartPolicy");
    if restart.text() != "Always" {
        errors.not_supported(&restart, &["Always"]);
    }
    let deadline = pod_spec.get("activeDeadlineSeconds");
    if deadline.present() {
        errors.forbidden(&deadline, "activeDeadlineSeconds in ReplicaSet is not Supported");
    }
}

/// Validates a non-negative integer or percentage.
pub(crate) fn number_or_percent(errors: &mut Errors, at: &At<'_, '_>) {
    match at.value() {
        Some(Value::String(_)) => errors.text(at, text::percent(at.text())),
        _ => errors.not_negative(at),
    }
}

fn is_zero(at: &At<'_, '_>) -> bool {
    match at.value() {
        Some(Value::String(text)) => text.trim_end_matches('%').parse::<i64>().unwrap_or(0) == 0,
        _ => at.int().unwrap_or(0) == 0,
    }
}

/// Whether a percentage exceeds 100%.
pub(crate) fn exceeds_100_percent(at: &At<'_, '_>) -> bool {
    at.text().strip_suffix('%').and_then(|n| n.parse::<i64>().ok()).is_some_and(|n| n > 100)
}

/// Validates the counters of a status: none may be negative or exceed the total.
fn status_counts(errors: &mut Errors, status: &At<'_, '_>, counts: &[&str], parts: &[&str]) {
    for field in counts {
        errors.not_negative(&status.get(field));
    }
    let number = |field: &str| status.get(field).int().unwrap_or(0);
    for field in parts {
        if number(field) > number("replicas") {
            errors.invalid(&status.get(field), "cannot be greater than status.replicas");
        }
    }
    if number("availableReplicas") > number("readyReplicas") {
        errors.invalid(&status.get("availableReplicas"), "cannot be greater than readyReplicas");
    }
}

/// Warns about a name that is not a DNS label, since the names and hostnames of pods contain it.
pub(crate) fn name_warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    let name = new.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default();
    let wrong = dns1123_label(name, false);
    if old.is_some() || wrong.is_empty() {
        return Vec::new();
    }
    let what = "this is used in Pod names and hostnames, which can result in surprising behavior";
    vec![format!("metadata.name: {what}; a DNS label is recommended: [{}]", wrong.join(" "))]
}

/// Warnings about a pod template that is new or has changed.
pub(crate) fn template_warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    if keeps_generation(new, old) {
        return Vec::new();
    }
    let root = At::root(new);
    let spec = root.get("spec");
    pod::warnings_of(&spec.get("template"))
}

/// Whether a write is an update that leaves the generation as it is.
pub(crate) fn keeps_generation(new: &Value, old: Option<&Value>) -> bool {
    let generation = "/metadata/generation";
    old.is_some_and(|old| old.pointer(generation) == new.pointer(generation))
}

/// `collisionCount` must not decrease.
fn collisions(errors: &mut Errors, status: &At<'_, '_>, before: &At<'_, '_>) {
    let at = status.get("collisionCount");
    if before.get("collisionCount").int().is_some_and(|before| at.int().unwrap_or(-1) < before) {
        errors.push(FieldError::invalid(at.path(), at.int().unwrap_or(0).into(), "cannot be decremented"));
    }
}

/// The deprecated annotation with the revision to which a Deployment is rolled back.
const ROLLBACK: &str = "deprecated.deployment.rollback.to";

fn rollback(errors: &mut Errors, at: &At<'_, '_>) {
    match at.text().parse::<i64>() {
        Ok(revision) if revision < 0 => {
            // Upstream reports it as a field of the spec.
            let why = "must be greater than or equal to 0";
            errors.push(FieldError::invalid("spec.rollback.version", revision.into(), why));
        }
        Err(_) if !at.is_empty() => errors.invalid(at, "must be the number of a revision"),
        _ => {}
    }
}

/// Deployments.
#[derive(Debug, Default)]
pub struct Deployment;

impl Strategy for Deployment {
    fn default(&self, object: &mut Value) {
        default_template(object);
        let Some(strategy) = object.pointer_mut("/spec/strategy") else { return };
        if strategy["type"] == "RollingUpdate" {
            for field in ["maxUnavailable", "maxSurge"] {
                if strategy["rollingUpdate"][field].is_null() {
                    strategy["rollingUpdate"][field] = "25%".into();
                }
            }
        }
    }

    fn prepare_status_update(&self, new: &mut Value, old: &Value) {
        super::keep(new, old, &["spec"]);
        super::keep_in(new, old, "metadata", &["labels"]);
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let ready = spec.get("minReadySeconds");
        for field in ["replicas", "minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"] {
            errors.not_negative(&spec.get(field));
        }
        selected_template(&mut errors, &spec);
        deployment_strategy(&mut errors, &spec.get("strategy"));
        rollback(&mut errors, &root.get("metadata").get("annotations").key(ROLLBACK));
        let deadline = spec.get("progressDeadlineSeconds");
        if deadline.int().is_some_and(|seconds| seconds <= ready.int().unwrap_or(0)) {
            errors.invalid(&deadline, "must be greater than minReadySeconds");
        }
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        same_selector(new, old)
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (root, old) = (At::root(new), At::root(old));
        let status = root.get("status");
        status_counts(
            &mut errors,
            &status,
            &[
                "observedGeneration",
                "replicas",
                "updatedReplicas",
                "readyReplicas",
                "availableReplicas",
                "unavailableReplicas",
                "terminatingReplicas",
                "collisionCount",
            ],
            &["updatedReplicas", "readyReplicas", "availableReplicas"],
        );
        collisions(&mut errors, &status, &old.get("status"));
        errors.done()
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        [name_warnings(new, old), template_warnings(new, old)].concat()
    }

    /// A change of annotations increments the generation too, because they are copied to ReplicaSets.
    fn generation_changes(&self, new: &Value, old: &Value) -> bool {
        let annotations = "/metadata/annotations";
        desired_state_changed(new, old) || !same(new.pointer(annotations), old.pointer(annotations))
    }

    fn columns(&self) -> &[Column] {
        DEPLOYMENT_COLUMNS
    }
}

const DEPLOYMENT_COLUMNS: &[Column] = &[
    NAME,
    READY,
    string("Up-to-date", "Pods with the latest template.", Int("/status/updatedReplicas")),
    string("Available", "Pods that are available.", Int("/status/availableReplicas")),
    AGE,
    CONTAINERS,
    IMAGES,
    SELECTOR,
];

const READY: Column = string("Ready", "Number of the pod with ready state", Whole(ready_cell));

fn ready_cell(object: &Value) -> Value {
    let number = |part: &str, field: &str| At::root(object).get(part).get(field).int().unwrap_or(0);
    format!("{}/{}", number("status", "readyReplicas"), number("spec", "replicas")).into()
}

fn deployment_strategy(errors: &mut Errors, at: &At<'_, '_>) {
    let rolling = at.get("rollingUpdate");
    match at.get("type").text() {
        "Recreate" if rolling.present() => {
            errors.forbidden(&rolling, "may not be specified when strategy `type` is 'Recreate'");
        }
        "Recreate" => {}
        "RollingUpdate" if !rolling.present() => {
            errors.required(&rolling, "this should be defaulted and never be nil");
        }
        "RollingUpdate" => {
            let (unavailable, surge) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
            number_or_percent(errors, &unavailable);
            number_or_percent(errors, &surge);
            if is_zero(&unavailable) && is_zero(&surge) {
                errors.invalid(&unavailable, "may not be 0 when `maxSurge` is 0");
            }
            if exceeds_100_percent(&unavailable) {
                errors.invalid(&unavailable, "must not be greater than 100%");
            }
        }
        _ => errors.not_supported(at, &["Recreate", "RollingUpdate"]),
    }
}

fn same_selector(new: &Value, old: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let (new, old) = (At::root(new), At::root(old));
    errors.immutable(&new.get("spec").get("selector"), &old.get("spec").get("selector"));
    errors.done()
}

/// ReplicaSets.
#[derive(Debug, Default)]
pub struct ReplicaSet;

impl Strategy for ReplicaSet {
    fn default(&self, object: &mut Value) {
        default_template(object);
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        for field in ["replicas", "minReadySeconds"] {
            errors.not_negative(&spec.get(field));
        }
        selected_template(&mut errors, &spec);
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        same_selector(new, old)
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(new);
        status_counts(
            &mut errors,
            &root.get("status"),
            &[
                "replicas",
                "fullyLabeledReplicas",
                "readyReplicas",
                "availableReplicas",
                "observedGeneration",
                "terminatingReplicas",
            ],
            &["fullyLabeledReplicas", "readyReplicas", "availableReplicas"],
        );
        errors.done()
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        [name_warnings(new, old), template_warnings(new, old)].concat()
    }

    fn columns(&self) -> &[Column] {
        REPLICA_SET_COLUMNS
    }
}

const REPLICA_SET_COLUMNS: &[Column] = &replica_columns(SELECTOR);

/// The columns of ReplicaSets and ReplicationControllers, whose selectors have different forms.
pub(crate) const fn replica_columns(selector: Column) -> [Column; 8] {
    [
        NAME,
        integer("Desired", "Desired number of pods.", Int("/spec/replicas")),
        integer("Current", "Current number of pods.", Int("/status/replicas")),
        integer("Ready", "Ready pods.", Int("/status/readyReplicas")),
        AGE,
        CONTAINERS,
        IMAGES,
        selector,
    ]
}

/// ControllerRevisions: immutable snapshots of a controller's state.
#[derive(Debug, Default)]
pub struct ControllerRevision;

impl Strategy for ControllerRevision {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        errors.not_negative(&root.get("revision"));
        errors.done()
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let data = root.get("data");
        match data.value() {
            None => errors.required(&data, "data is mandatory"),
            Some(Value::Object(_)) => {}
            Some(_) => errors.required(&data, "data must be a valid JSON object"),
        }
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        // In this JSON without a schema, also `null` and empty lists count.
        if new.get("data") != old.get("data") {
            errors.invalid(&At::root(new).get("data"), skep_object::validation::IMMUTABLE);
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        REVISION_COLUMNS
    }
}

const REVISION_COLUMNS: &[Column] = &[
    NAME,
    string("Controller", "Controller of the object", Field("/metadata/ownerReferences", controller_cell)),
    string("Revision", "Revision number.", Int("revision")),
    AGE,
];

fn controller_cell(owners: &At<'_, '_>) -> Value {
    owners.items().find(|o| o.get("controller").is_true()).map_or("<none>".into(), |o| {
        let version = o.get("apiVersion").text();
        let group = version.split_once('/').map_or(String::new(), |(group, _)| format!(".{group}"));
        let kind = o.get("kind").text().to_lowercase();
        format!("{kind}{group}/{}", o.get("name").text()).into()
    })
}

#[cfg(test)]
mod tests;
