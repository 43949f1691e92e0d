//! StatefulSets (`pkg/apis/apps/validation`, `pkg/registry/apps/statefulset`).

use super::{exceeds_100_percent, is_zero, number_or_percent, template};
use crate::columns::{AGE, CONTAINERS, IMAGES, NAME};
use crate::volume;
use serde_json::{Map, Value, json};
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::names::dns1123_label;
use skep_object::validation::{At, Errors, same, selector};
use std::borrow::Cow;
use std::collections::BTreeSet;

const ROLLING: &str = "RollingUpdate";
const ON_DELETE: &str = "OnDelete";
/// Mutable fields of the spec.
const CHANGEABLE: &[&str] = &[
    "replicas",
    "template",
    "updateStrategy",
    "minReadySeconds",
    "ordinals",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
];

/// StatefulSets.
#[derive(Debug, Default)]
pub struct StatefulSet;

impl Strategy for StatefulSet {
    fn default(&self, object: &mut Value) {
        super::default_template(object);
        let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
        default_strategy(spec);
        // As upstream, claim templates always get `apiVersion` and `kind`.
        let claims = spec.get_mut("volumeClaimTemplates").and_then(Value::as_array_mut);
        for claim in claims.into_iter().flatten().filter_map(Value::as_object_mut) {
            claim.insert("apiVersion".into(), "v1".into());
            claim.insert("kind".into(), "PersistentVolumeClaim".into());
            let status = claim.entry("status").or_insert_with(|| json!({}));
            if status.is_null() {
                *status = json!({});
            }
            if status.get("phase").is_some_and(|p| p != "") {
                continue;
            }
            if let Some(status) = status.as_object_mut() {
                status.insert("phase".into(), "Pending".into());
            }
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        validate_spec(&mut errors, &root.get("spec"));
        errors.done()
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        errors.optional_text(&spec.get("serviceName"), |name| dns1123_label(name, false));
        for claim in spec.get("volumeClaimTemplates").items() {
            volume::check_claim_spec(&mut errors, &claim.get("spec"));
        }
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let fixed = |object: &Value| {
            let mut spec = object.get("spec").and_then(Value::as_object).cloned().unwrap_or_default();
            spec.retain(|field, _| !CHANGEABLE.contains(&field.as_str()));
            Value::Object(spec)
        };
        let mut errors = Errors::new();
        if !same(Some(&fixed(new)), Some(&fixed(old))) {
            let why = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', \
                       'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and \
                       'minReadySeconds' are forbidden";
            errors.forbidden(&At::root(new).get("spec"), why);
        }
        errors.done()
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (root, old) = (At::root(new), At::root(old));
        let status = root.get("status");
        let parts = ["readyReplicas", "currentReplicas", "updatedReplicas", "availableReplicas"];
        for field in ["replicas", "observedGeneration", "collisionCount"].iter().chain(&parts) {
            errors.not_negative(&status.get(field));
        }
        let number = |field: &str| status.get(field).int().unwrap_or(0);
        for field in parts {
            if number(field) > number("replicas") {
                errors.invalid(&status.get(field), "cannot be greater than status.replicas");
            }
        }
        if number("availableReplicas") > number("readyReplicas") {
            let at = status.get("availableReplicas");
            errors.invalid(&at, "cannot be greater than status.readyReplicas");
        }
        super::collisions(&mut errors, &status, &old.get("status"));
        errors.done()
    }

    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        dns1123_label(name, prefix)
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        let mut warnings = super::template_warnings(new, old);
        let limit = new.pointer("/spec/revisionHistoryLimit").and_then(Value::as_i64);
        let why = "a negative value retains all historical revisions; a value >= 0 is recommended";
        let wrong = limit.is_some_and(|limit| limit < 0);
        warnings.extend(wrong.then(|| format!("spec.revisionHistoryLimit: {why}")));
        warnings
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[NAME, super::READY, AGE, CONTAINERS, IMAGES];

/// The default strategy is a rolling update of all pods.
fn default_strategy(spec: &mut Map<String, Value>) {
    let strategy = spec.entry("updateStrategy").or_insert_with(|| json!({}));
    if strategy.is_null() {
        *strategy = json!({});
    }
    if !strategy.is_object() {
        return;
    }
    if strategy["type"].as_str().unwrap_or_default().is_empty() {
        strategy["type"] = ROLLING.into();
        if strategy["rollingUpdate"].is_null() {
            strategy["rollingUpdate"] = json!({});
        }
    }
    if strategy["type"] == ROLLING
        && strategy["rollingUpdate"].is_object()
        && strategy["rollingUpdate"]["partition"].is_null()
    {
        strategy["rollingUpdate"]["partition"] = 0.into();
    }
    if let Some(strategy) = strategy.as_object_mut() {
        strategy.retain(|_, value| !value.is_null());
    }
}

fn validate_spec(errors: &mut Errors, spec: &At<'_, '_>) {
    let management = spec.get("podManagementPolicy");
    match management.text() {
        "OrderedReady" | "Parallel" => {}
        "" => errors.required(&management, ""),
        _ => errors.invalid(&management, "must be 'OrderedReady' or 'Parallel'"),
    }
    update_strategy(errors, &spec.get("updateStrategy"));
    let retention = spec.get("persistentVolumeClaimRetentionPolicy");
    if retention.present() {
        for field in ["whenDeleted", "whenScaled"] {
            let at = retention.get(field);
            if !["Retain", "Delete"].contains(&at.text()) {
                errors.not_supported(&at, &["Retain", "Delete"]);
            }
        }
    }
    for field in ["replicas", "minReadySeconds"] {
        errors.not_negative(&spec.get(field));
    }
    let ordinals = spec.get("ordinals");
    if ordinals.get("start").int().is_some_and(|n| n < 0) {
        let (at, why) = (ordinals.get("start"), "must be greater than or equal to 0");
        errors.invalid(&at, why);
    }
    let selector = spec.get("selector");
    let valid = selector::is_valid(&selector);
    if selector.present() {
        selector::validate(errors, &selector);
        if selector.get("matchLabels").is_empty() && selector.get("matchExpressions").is_empty() {
            errors.invalid(&selector, "empty selector is invalid for statefulset");
        }
    } else {
        errors.required(&selector, "");
    }
    let at = spec.get("template");
    if valid {
        let metadata = at.get("metadata");
        if selector::misses(&selector, &selector::labels_of(&metadata)) {
            errors.invalid(&metadata.get("labels"), "`selector` does not match template `labels`");
        }
        let created = at.value().map(|template| as_created(template, &spec.get("volumeClaimTemplates")));
        template(errors, &at.with_value(created.as_deref()));
    } else {
        errors.invalid(&selector, "");
    }
    let pod = at.get("spec");
    let restart = pod.get("restartPolicy");
    if restart.text() != "Always" {
        errors.not_supported(&restart, &["Always"]);
    }
    let deadline = pod.get("activeDeadlineSeconds");
    if deadline.present() {
        errors.forbidden(&deadline, "activeDeadlineSeconds in StatefulSet is not Supported");
    }
}

fn update_strategy(errors: &mut Errors, at: &At<'_, '_>) {
    let rolling = at.get("rollingUpdate");
    match at.get("type").text() {
        "" => errors.required(at, ""),
        ON_DELETE if rolling.present() => {
            errors.invalid(&rolling, format!("only allowed for updateStrategy '{ROLLING}'"));
        }
        ON_DELETE => {}
        ROLLING => {
            errors.not_negative(&rolling.get("partition"));
            let unavailable = rolling.get("maxUnavailable");
            if unavailable.present() {
                number_or_percent(errors, &unavailable);
                if is_zero(&unavailable) {
                    errors.invalid(&unavailable, "cannot be 0");
                }
                if exceeds_100_percent(&unavailable) {
                    errors.invalid(&unavailable, "must not be greater than 100%");
                }
            }
        }
        _ => errors.invalid(at, format!("must be '{ROLLING}' or '{ON_DELETE}'")),
    }
}

/// The template as the controller applies it to pods: it sets hostname and subdomain, and replaces volumes that are named like a
/// claim template.
fn as_created<'v>(template: &'v Value, claims: &At<'v, '_>) -> Cow<'v, Value> {
    let is_set = |field: &str| template.pointer(&format!("/spec/{field}")).is_some();
    if !is_set("hostname") && !is_set("subdomain") && claims.is_empty() {
        return Cow::Borrowed(template);
    }
    let mut out = template.clone();
    let Some(spec) = out.get_mut("spec").and_then(Value::as_object_mut) else { return Cow::Owned(out) };
    spec.remove("hostname");
    spec.remove("subdomain");
    let names: BTreeSet<&str> =
        claims.items().map(|claim| claim.get("metadata").get("name").text()).collect();
    let mut volumes: Vec<Value> = names
        .iter()
        .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}))
        .collect();
    let own = spec.get("volumes").and_then(Value::as_array).into_iter().flatten();
    volumes.extend(
        own.filter(|v| v.get("name").and_then(Value::as_str).is_none_or(|n| !names.contains(n))).cloned(),
    );
    if !volumes.is_empty() {
        spec.insert("volumes".into(), volumes.into());
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::super::tests::workload;
    use super::*;
    use crate::testing::{messages, now};

    fn set(spec: &Value) -> Value {
        workload("StatefulSet", spec.clone())
    }

    fn claim() -> Value {
        json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}}}})
    }

    #[test]
    fn statefulsets_get_defaults() {
        let object = set(&json!({"volumeClaimTemplates": [claim()]}));
        let spec = &object["spec"];
        assert_eq!(spec["podManagementPolicy"], "OrderedReady");
        assert_eq!(
            spec["updateStrategy"],
            json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0}})
        );
        assert_eq!(spec["replicas"], 1);
        assert_eq!(spec["revisionHistoryLimit"], 10);
        assert_eq!(
            spec["persistentVolumeClaimRetentionPolicy"],
            json!({"whenDeleted": "Retain", "whenScaled": "Retain"})
        );
        let claim = &spec["volumeClaimTemplates"][0];
        assert_eq!(claim["kind"], "PersistentVolumeClaim");
        assert_eq!(claim["spec"]["volumeMode"], "Filesystem");
        assert_eq!(claim["status"], json!({"phase": "Pending"}));
        assert_eq!(messages(&StatefulSet.validate(&object)), "");
        // An explicit rolling update without settings gets no partition.
        let bare = set(&json!({"updateStrategy": {"type": "RollingUpdate"}}));
        assert_eq!(bare["spec"]["updateStrategy"], json!({"type": "RollingUpdate"}));
    }

    #[test]
    fn invalid_statefulsets_are_rejected() {
        let mount = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"hostname": "Not_A_Label",
            "containers": [{"name": "c", "image": "web:1", "volumeMounts": [{"name": "data", "mountPath": "/d"}]}]}});
        for (spec, wrong) in [
            (json!({"template": mount.clone(), "volumeClaimTemplates": [claim()]}), ""),
            (
                json!({"template": mount}),
                "spec.template.spec.containers[0].volumeMounts[0].name: Not found: \"data\"",
            ),
            (
                json!({"podManagementPolicy": "Chaos"}),
                "spec.podManagementPolicy: Invalid value: \"Chaos\": must be 'OrderedReady' or 'Parallel'",
            ),
            (
                json!({"updateStrategy": {"type": "OnDelete", "rollingUpdate": {"partition": 1}}}),
                "spec.updateStrategy.rollingUpdate: Invalid value: {\"partition\":1}: only allowed for updateStrategy 'RollingUpdate'",
            ),
            (
                json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 0}}}),
                "spec.updateStrategy.rollingUpdate.maxUnavailable: Invalid value: 0: cannot be 0",
            ),
            (
                json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Burn"}}),
                "spec.persistentVolumeClaimRetentionPolicy.whenScaled: Unsupported value: \"Burn\": supported values: \"Retain\", \"Delete\"",
            ),
            (
                json!({"ordinals": {"start": -1}}),
                "spec.ordinals.start: Invalid value: -1: must be greater than or equal to 0",
            ),
            (
                json!({"selector": {}}),
                "spec.selector: Invalid value: {}: empty selector is invalid for statefulset",
            ),
        ] {
            assert_eq!(messages(&StatefulSet.validate(&set(&spec))), wrong, "{spec}");
        }
        let named = set(&json!({"serviceName": "a.b"}));
        assert!(
            messages(&StatefulSet.validate_create(&named)).starts_with("spec.serviceName: Invalid value")
        );
        let bare = set(&json!({"volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}]}));
        let text = messages(&StatefulSet.validate_create(&bare));
        assert!(text.starts_with("spec.volumeClaimTemplates[0].spec.accessModes: Required value"), "{text}");
        let endless = set(&json!({"revisionHistoryLimit": -1}));
        assert_eq!(StatefulSet.warnings(&endless, None).len(), 1);
        assert_eq!(StatefulSet.warnings(&named, None), [""; 0]);
    }

    #[test]
    fn immutable_statefulset_fields_cannot_change() {
        let old = set(&json!({"serviceName": "web"}));
        let mut new = set(&json!({"serviceName": "web", "replicas": 3, "minReadySeconds": 4}));
        new["spec"]["template"]["spec"]["containers"][0]["image"] = "web:2".into();
        assert_eq!(messages(&StatefulSet.validate_update(&new, &old)), "");
        new["spec"]["podManagementPolicy"] = "Parallel".into();
        assert!(
            messages(&StatefulSet.validate_update(&new, &old)).starts_with("spec: Forbidden: updates to")
        );
        new["status"] = json!({"replicas": 1, "currentReplicas": 2});
        let text = messages(&StatefulSet.validate_status_update(&new, &old));
        assert_eq!(text, "status.currentReplicas: Invalid value: 2: cannot be greater than status.replicas");
        assert_eq!(StatefulSet.cells(&new, now()), ["web", "0/3", "2m", "c,s", "web:2,side"]);
    }
}
