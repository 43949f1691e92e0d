//! Annotations of pods and templates that have a meaning: security profiles, the mark of mirror pods, the cost of a deletion.

use super::security;
use super::spec::for_each_container;
use crate::placement;
use serde_json::{Value, json};
use skep_object::FieldError;
use skep_object::pod::refs::MIRROR;
use skep_object::validation::{At, Errors, same, text};
use skep_object::well_known::DELETION_COST;
use std::collections::BTreeSet;

/// Annotation with the AppArmor profile of a container, before its name.
pub(crate) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
/// Annotation with the seccomp profile of a pod.
pub(crate) const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// Annotation with the seccomp profile of a container, before its name.
pub(crate) const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";

const LOCALHOST: &str = "localhost/";
/// The name of the runtime's default profile that only seccomp knows.
const DOCKER_DEFAULT: &str = "docker/default";

/// Validates the annotations of a pod or template with this spec.
pub(crate) fn validate(errors: &mut Errors, annotations: &At<'_, '_>, spec: &At<'_, '_>) {
    let mut containers = BTreeSet::new();
    if annotations.entries().any(|(key, _)| key.starts_with(APP_ARMOR)) {
        for_each_container(spec, |container| {
            containers.insert(container.get("name").text().to_owned());
        });
    }
    for (key, at) in annotations.entries() {
        let value = at.text();
        if let Some(name) = key.strip_prefix(APP_ARMOR) {
            if !containers.contains(name) {
                errors.push(FieldError::invalid(at.path(), name.into(), "container not found"));
            }
            if !value.is_empty() && profile(value).is_none() {
                errors.invalid(&at, format!("invalid AppArmor profile name: {value:?}"));
            }
        } else if key == SECCOMP_POD || key.starts_with(SECCOMP_CONTAINER) {
            seccomp(errors, &annotations.get(key));
        } else if key == MIRROR && spec.get("nodeName").text().is_empty() {
            errors.invalid(&at, "must set spec.nodeName if mirror pod annotation is set");
        } else if key == DELETION_COST && !is_cost(value) {
            errors.invalid(&at, "must be a 32bit integer");
        } else if key == TOLERATIONS && !value.is_empty() {
            tolerations(errors, annotations, value);
        }
    }
}

fn seccomp(errors: &mut Errors, at: &At<'_, '_>) {
    if let Some(path) = at.text().strip_prefix(LOCALHOST) {
        errors.text(&at.with_value(Some(&path.into())), text::descending_path(path));
    } else if at.text() != DOCKER_DEFAULT && profile(at.text()).is_none() {
        errors.invalid(at, "must be a valid seccomp profile");
    }
}

/// Whether it is a 32-bit integer without a plus sign or leading zeros.
fn is_cost(text: &str) -> bool {
    text.parse::<i32>().is_ok() && (text == "0" || !text.starts_with(['+', '0']))
}

/// Reads the JSON of an annotation as a field of a built-in type. Returns an object with only that field.
pub(crate) fn as_field(json: &str, type_name: &str, field: &str) -> Result<Value, String> {
    let value = serde_json::from_str::<Value>(json).map_err(|why| why.to_string())?;
    let mut object = json!({field: value});
    if let Some(schema) = skep_api::Schemas::builtin().get(type_name) {
        skep_api::schema::inspect(schema, &mut object)?;
    }
    Ok(object)
}

/// Validates tolerations that are given as JSON.
fn tolerations(errors: &mut Errors, annotations: &At<'_, '_>, json: &str) {
    match as_field(json, "io.k8s.api.core.v1.PodSpec", "tolerations") {
        Ok(spec) => {
            placement::tolerations(errors, &annotations.get(TOLERATIONS).with_value(spec.get("tolerations")))
        }
        Err(why) => errors.push(FieldError::invalid(annotations.path(), TOLERATIONS.into(), why)),
    }
}

/// The field that says the same as the annotation of a profile.
pub(super) fn profile(annotation: &str) -> Option<Value> {
    match annotation {
        "unconfined" => Some(json!({"type": "Unconfined"})),
        "runtime/default" => Some(json!({"type": "RuntimeDefault"})),
        _ => Some(json!({"type": "Localhost", "localhostProfile": annotation.strip_prefix(LOCALHOST)?})),
    }
}

/// Validates that annotations and fields of a new pod or of a template name the same profiles.
pub(crate) fn agree_with_fields(errors: &mut Errors, annotations: &At<'_, '_>, spec: &At<'_, '_>) {
    if annotations.is_empty() {
        return;
    }
    let of_pod = spec.get("securityContext");
    agree(errors, "seccomp", &annotations.get(SECCOMP_POD), &of_pod.get("seccompProfile"));
    let is_windows = spec.get("os").get("name").text() == "windows";
    for_each_container(spec, |container| {
        let (name, context) = (container.get("name").text(), container.get("securityContext"));
        let (seccomp, app_armor) = (format!("{SECCOMP_CONTAINER}{name}"), format!("{APP_ARMOR}{name}"));
        agree(errors, "seccomp", &annotations.get(&seccomp), &context.get("seccompProfile"));
        if !is_windows {
            let own = context.get("appArmorProfile");
            let field = own.with_value(own.value().or(of_pod.get("appArmorProfile").value()));
            agree(errors, "apparmor", &annotations.get(&app_armor), &field);
        }
    });
}

fn agree(errors: &mut Errors, word: &str, annotation: &At<'_, '_>, field: &At<'_, '_>) {
    let (kind, local) = (field.get("type"), field.get("localhostProfile"));
    if !annotation.present() || !security::PROFILE_TYPES.contains(&kind.text()) {
        return;
    }
    let is_old_name = word == "seccomp" && annotation.text() == DOCKER_DEFAULT;
    let annotated =
        profile(if is_old_name { "runtime/default" } else { annotation.text() }).unwrap_or_default();
    if annotated.get("type") != kind.value() {
        errors.forbidden(&kind, format!("{word} type in annotation and field must match"));
    } else if kind.text() == "Localhost" && annotated.get("localhostProfile") != local.value() {
        errors.forbidden(&local, format!("{word} profile in annotation and field must match"));
    }
}

/// Rejects changes of the annotations that only count when a pod is admitted.
pub(super) fn validate_update(errors: &mut Errors, new: &Value, old: &Value) {
    let (new, old) = (At::root(new), At::root(old));
    let (new, old) = (new.get("metadata"), old.get("metadata"));
    let (new, old) = (new.get("annotations"), old.get("annotations"));
    let changed = old.entries().filter(|(key, was)| new.get(key).value() != was.value());
    let added = new.entries().filter(|(key, _)| !old.get(key).present());
    for (key, verb) in
        changed.map(|(key, _)| (key, "remove or update")).chain(added.map(|(key, _)| (key, "add")))
    {
        if key.starts_with(APP_ARMOR) {
            errors.forbidden(&new.key(key), format!("may not {verb} AppArmor annotations"));
        } else if key == MIRROR {
            errors.forbidden(&new.key(key), format!("may not {verb} mirror pod annotation"));
        }
    }
}

/// Gives the containers of a new pod the AppArmor profiles of their annotations, unless they have one or the pod has the same.
pub(super) fn copy_to_fields(pod: &mut Value) {
    let annotations = pod.pointer("/metadata/annotations").and_then(Value::as_object).into_iter().flatten();
    let profiles: serde_json::Map<String, Value> = annotations
        .filter_map(|(key, value)| Some((key.strip_prefix(APP_ARMOR)?.to_owned(), profile(value.as_str()?)?)))
        .collect();
    if profiles.is_empty() || pod.pointer("/spec/os/name").is_some_and(|name| name == "windows") {
        return;
    }
    let of_pod = pod.pointer("/spec/securityContext/appArmorProfile").cloned();
    for list in ["/spec/initContainers", "/spec/containers", "/spec/ephemeralContainers"] {
        for container in pod.pointer_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let Some(profile) = container.get("name").and_then(|name| profiles.get(name.as_str()?)) else {
                continue;
            };
            let mut faults = Errors::new();
            security::app_armor(&mut faults, &At::root(profile));
            let has_own = container.pointer("/securityContext/appArmorProfile").is_some_and(Value::is_object);
            if faults.is_empty() && !has_own && !same(Some(profile), of_pod.as_ref()) {
                container["securityContext"]["appArmorProfile"] = profile.clone();
            }
        }
    }
}
