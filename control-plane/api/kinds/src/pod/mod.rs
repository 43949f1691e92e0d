//! Pods (`pkg/registry/core/pod/strategy.go`, `pkg/apis/core/validation`).

pub mod annotations;
mod binding;
mod container;
mod defaults;
mod env;
mod keys;
mod overlaps;
mod print;
mod probe;
mod resize;
mod security;
mod spec;
mod standalone;
mod status;
mod update;
mod volume;
mod warnings;
mod windows;

pub(crate) use crate::placement::EFFECTS;
pub use binding::{bind, validate as validate_binding};
pub(crate) use container::PROTOCOLS;
pub(crate) use defaults::spec as default_spec;
pub(crate) use spec::validate as validate_spec;
pub(crate) use warnings::pod as warnings_of;

use serde_json::{Value, json};
use skep_api::{Column, Context, Strategy};
use skep_object::FieldError;
use skep_object::names::dns1123_label;
use skep_object::pod::{qos, refs};
use skep_object::validation::metadata::desired_state_changed;
use skep_object::validation::{At, Errors, same};
pub use standalone::admit_static;
use std::collections::BTreeMap;

/// The path of an error that is about the whole pod.
const WHOLE: &str = "[]";

/// Pods.
#[derive(Debug, Default)]
pub struct Pod;

/// Restores fields of `parent` that an update omits, as clients do that do not know them.
fn keep_omitted(new: &mut Value, old: &Value, parent: &str, fields: &[&str]) {
    let Some(map) = new.get_mut(parent).and_then(Value::as_object_mut) else { return };
    for &field in fields {
        if let Some(before) = old[parent].get(field).filter(|_| map.get(field).is_none_or(Value::is_null)) {
            map.insert(field.into(), before.clone());
        }
    }
}

impl Strategy for Pod {
    fn default(&self, object: &mut Value) {
        if let Some(spec) = object.get_mut("spec") {
            // Admission tells an empty overhead from none.
            let overhead = spec.get("overhead").cloned();
            defaults::spec(spec);
            defaults::pod(spec);
            if let Some(overhead) = overhead {
                spec["overhead"] = overhead;
            }
        }
        status::sync_addresses(object);
    }

    fn prepare_create(&self, object: &mut Value, context: &Context<'_>) {
        keys::join_selectors(object);
        annotations::copy_to_fields(object);
        defaults::pod_resources(object);
        let mut status = json!({"phase": "Pending", "qosClass": qos::class(object)});
        if object.pointer("/spec/schedulingGates").and_then(Value::as_array).is_some_and(|g| !g.is_empty()) {
            status["conditions"] = json!([{
                "type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
                "message": "Scheduling is blocked due to non-empty scheduling gates",
                "lastProbeTime": null, "lastTransitionTime": skep_object::time::rfc3339(context.now),
            }]);
        }
        if let Some(map) = object.as_object_mut() {
            map.insert("status".into(), status);
        }
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        super::keep(new, old, &["status"]);
        keep_omitted(new, old, "spec", &["resources"]);
        if let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut) {
            defaults::drop_empty_overhead(spec);
        }
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        // Updates are mostly by programs, so only new pods cause warnings.
        if old.is_some() {
            return Vec::new();
        }
        let root = At::root(new);
        let mut found = Vec::new();
        let wrong = dns1123_label(root.get("metadata").get("name").text(), false);
        if !wrong.is_empty() {
            let what = "this is used in the Pod's hostname, which can result in surprising behavior";
            found.push(format!("metadata.name: {what}; a DNS label is recommended: [{}]", wrong.join(" ")));
        }
        found.extend(warnings_of(&root));
        found
    }

    fn prepare_status_update(&self, new: &mut Value, old: &Value) {
        super::keep(new, old, &["spec"]);
        super::keep_in(new, old, "metadata", &["deletionTimestamp", "ownerReferences"]);
        keep_omitted(new, old, "status", &["resourceClaimStatuses", "extendedResourceClaimStatus"]);
        let class = old.pointer("/status/qosClass").cloned();
        let generations = observed_generations(old);
        let Some(status) = new.get_mut("status").and_then(Value::as_object_mut) else { return };
        if status.get("resourceClaimStatuses").and_then(Value::as_array).is_some_and(Vec::is_empty) {
            status.remove("resourceClaimStatuses");
        }
        let is_unset = status.get("qosClass").and_then(Value::as_str).unwrap_or_default().is_empty();
        if let Some(class) = class.filter(|_| is_unset) {
            status.insert("qosClass".into(), class);
        }
        let unset = |v: Option<&Value>| v.and_then(Value::as_i64).unwrap_or(0) == 0;
        let before = old.pointer("/status/observedGeneration");
        if let Some(before) = before.filter(|_| unset(status.get("observedGeneration"))) {
            status.insert("observedGeneration".into(), before.clone());
        }
        let conditions = status.get_mut("conditions").and_then(Value::as_array_mut);
        for condition in conditions.into_iter().flatten().filter_map(Value::as_object_mut) {
            let kind = condition.get("type").and_then(Value::as_str).unwrap_or_default();
            let before = generations.get(kind);
            if let Some(before) = before.filter(|_| unset(condition.get("observedGeneration"))) {
                condition.insert("observedGeneration".into(), (*before).into());
            }
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let name = root.get("metadata").get("name").text();
        let spec = root.get("spec");
        annotations::validate(&mut errors, &root.get("metadata").get("annotations"), &spec);
        spec::validate(&mut errors, &spec, Some(name));
        if refs::is_mirror(object) && !spec.get("resourceClaims").is_empty() {
            errors.push(FieldError::forbidden(WHOLE, "static pods do not support resource claims"));
        }
        if spec.get("serviceAccountName").text().is_empty() {
            for volume in spec.get("volumes").items() {
                for source in volume.get("projected").get("sources").items() {
                    let token = source.get("serviceAccountToken");
                    if token.present() {
                        errors.forbidden(&token, "must not be specified when serviceAccountName is not set");
                    }
                }
            }
        }
        for field in ["containers", "initContainers"] {
            for container in spec.get(field).items() {
                container::image_is_trimmed(&mut errors, &container);
            }
        }
        errors.done()
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let ephemeral = spec.get("ephemeralContainers");
        if !ephemeral.is_empty() {
            errors.forbidden(&ephemeral, "cannot be set on create");
        }
        let node = spec.get("nodeName");
        if !node.text().is_empty() && !spec.get("schedulingGates").is_empty() {
            errors.forbidden(&node, "cannot be set until all schedulingGates have been cleared");
        }
        annotations::agree_with_fields(&mut errors, &root.get("metadata").get("annotations"), &spec);
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        annotations::validate_update(&mut errors, new, old);
        update::main_resource(&mut errors, new, old);
        errors.done()
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(new);
        annotations::validate_update(&mut errors, new, old);
        annotations::validate(&mut errors, &root.get("metadata").get("annotations"), &root.get("spec"));
        status::validate(&mut errors, new, old);
        errors.done()
    }

    /// Binding a pod to a node does not change the generation.
    fn generation_changes(&self, new: &Value, old: &Value) -> bool {
        let node = "/spec/nodeName";
        same(new.pointer(node), old.pointer(node)) && desired_state_changed(new, old)
    }

    fn prepare_subresource_update(&self, subresource: &str, new: &mut Value, old: &Value) {
        // A binding writes the status and annotations itself.
        if subresource != "binding" {
            super::keep(new, old, &["status"]);
            super::keep_metadata(new, old);
        }
        match subresource {
            "ephemeralcontainers" => {
                let sent = new.get_mut("spec").map(Value::take).unwrap_or_default();
                super::keep(new, old, &["spec"]);
                if let Some(spec) = new.get_mut("spec") {
                    super::keep(spec, &sent, &["ephemeralContainers"]);
                }
            }
            "resize" => {
                if let Some(spec) = resize::spec(new, old) {
                    new["spec"] = spec;
                }
                keep_omitted(new, old, "spec", &["resources"]);
                defaults::pod_resources(new);
            }
            _ => {}
        }
    }

    fn validate_subresource_update(&self, subresource: &str, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        if subresource == "binding" {
            // Which fields may change was decided when the object was prepared.
            return errors.done();
        }
        if subresource == "ephemeralcontainers" && refs::is_mirror(old) {
            return vec![FieldError::forbidden(WHOLE, "static pods do not support ephemeral containers")];
        }
        errors.extend(self.validate(new));
        match subresource {
            "ephemeralcontainers" => only_added(&mut errors, new, old),
            "resize" => resize::validate(&mut errors, new, old),
            _ => {}
        }
        errors.done()
    }

    fn graceful_deletion(&self, object: &Value, requested: Option<i64>) -> Option<i64> {
        let root = At::root(object);
        let (spec, status) = (root.get("spec"), root.get("status"));
        let scheduled = !spec.get("nodeName").text().is_empty();
        let finished = matches!(status.get("phase").text(), "Failed" | "Succeeded");
        let own = spec.get("terminationGracePeriodSeconds").int().unwrap_or(0);
        match requested.unwrap_or(own) {
            _ if !scheduled || finished => Some(0),
            seconds if seconds < 0 => Some(1),
            seconds => Some(seconds),
        }
    }

    fn columns(&self) -> &[Column] {
        print::COLUMNS
    }

    fn completion(&self, object: &Value) -> Option<(&'static str, &'static str)> {
        print::completion(object)
    }
}

fn observed_generations(pod: &Value) -> BTreeMap<String, i64> {
    let conditions = pod.pointer("/status/conditions").and_then(Value::as_array);
    let pair = |condition: &Value| {
        let generation = condition.get("observedGeneration")?.as_i64()?;
        Some((condition.get("type")?.as_str()?.to_owned(), generation))
    };
    conditions.into_iter().flatten().rev().filter_map(pair).collect()
}

/// Ephemeral containers may be added but not changed or removed.
fn only_added(errors: &mut Errors, new: &Value, old: &Value) {
    let (root, old_root) = (At::root(new), At::root(old));
    let (spec, old_spec) = (root.get("spec"), old_root.get("spec"));
    let (list, before) = (spec.get("ephemeralContainers"), old_spec.get("ephemeralContainers"));
    let by_name = list.by("name");
    for old in before.items() {
        let name = old.get("name").text();
        match by_name.get(name) {
            None => errors
                .forbidden(&list, format!("existing ephemeral containers {name:?} may not be removed\n")),
            Some(new) if !same(new.value(), old.value()) => {
                errors
                    .forbidden(&list, format!("existing ephemeral containers {name:?} may not be changed\n"));
            }
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests;
