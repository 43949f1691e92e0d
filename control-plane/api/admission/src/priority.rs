//! Priority: sets a pod's priority from its PriorityClass, and protects the system's classes.

use super::{forbidden, is, text};
use serde_json::Value;
use skep_kinds::small::SYSTEM_PRIORITIES;
use skep_object::{Object, Status};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::{FromTree as _, Text, View as _, views};
use std::sync::Arc;

/// API group of priority classes.
pub(crate) const GROUP: &str = "scheduling.k8s.io";

pub(crate) fn applies_to(request: &WriteRequest<'_>) -> bool {
    request.operation == Operation::Create && is(request, "", "pods")
}

/// Whether the write updates a pod.
pub(crate) fn is_update(request: &WriteRequest<'_>) -> bool {
    request.operation == Operation::Update && is(request, "", "pods")
}

/// Rejects the deletion of a system class, which pods of the system need. As upstream, it can be deleted with the collection.
pub(crate) fn validate_delete(request: &WriteRequest<'_>) -> Result<(), Status> {
    let deleted =
        request.operation == Operation::Delete && !request.unnamed && is(request, GROUP, "priorityclasses");
    if deleted && SYSTEM_PRIORITIES.iter().any(|(name, _)| *name == request.name) {
        return Err(forbidden(request, "this is a system priority class and cannot be deleted"));
    }
    Ok(())
}

/// Rejects a second default class. `all` lists the classes.
pub(crate) fn check_default(
    request: &WriteRequest<'_>,
    new: &Value,
    all: impl FnOnce() -> Vec<Arc<Object>>,
) -> Result<(), Status> {
    if !is(request, GROUP, "priorityclasses") || !Class::from_tree(new).global_default {
        return Ok(());
    }
    match default_class(&all()) {
        Some(class) if request.operation == Operation::Create || *class.meta().name != *request.name => {
            let name = &class.meta().name;
            let why =
                format!("PriorityClass {name} is already marked as default. Only one default can exist");
            Err(forbidden(request, why))
        }
        _ => Ok(()),
    }
}

/// Keeps the values that were set at creation if an update omits them, since the author of the pod never specified them.
pub(crate) fn keep_priority(pod: &mut Value, old: &Value) {
    let Some(spec) = pod.get_mut("spec").and_then(Value::as_object_mut) else { return };
    for field in ["priority", "preemptionPolicy"] {
        let was = old.get("spec").and_then(|spec| spec.get(field)).filter(|was| !was.is_null());
        if let Some(was) = was
            && spec.get(field).is_none_or(Value::is_null)
        {
            spec.insert(field.into(), was.clone());
        }
    }
}

/// The name of a pod's PriorityClass.
pub(crate) fn class_name(pod: &Value) -> Option<String> {
    Some(text(pod, "/spec/priorityClassName")).filter(|n| !n.is_empty()).map(str::to_owned)
}

/// The default class; if there are several, the one with the lowest value.
pub(crate) fn default_class(all: &[Arc<Object>]) -> Option<Arc<Object>> {
    // Most classes lack the field, and need not be parsed.
    all.iter()
        .filter(|class| class.contains("\"globalDefault\""))
        .map(|class| (class, Class::decode(class)))
        .filter(|(_, read)| read.global_default)
        .min_by_key(|(_, read)| read.value)
        .map(|(class, _)| class.clone())
}

views! {
    /// The part of a PriorityClass that is read for every pod.
    struct Class: View {
        global_default: bool = "globalDefault",
        value: i64 = "value",
        preemption_policy: Text = "preemptionPolicy",
    }
}

/// Sets priority and preemption policy from `class`, which is the pod's or the default one.
pub(crate) fn admit(
    request: &WriteRequest<'_>,
    pod: &mut Value,
    class: Option<&Object>,
) -> Result<(), Status> {
    let named = class_name(pod);
    if let (Some(name), None) = (&named, class) {
        return Err(forbidden(request, format!("no PriorityClass with name {name} was found")));
    }
    let Some(spec) = pod.get_mut("spec").filter(|s| s.is_object()) else { return Ok(()) };
    let Class { value: priority, preemption_policy, .. } = class.map(Class::decode).unwrap_or_default();
    let policy = if preemption_policy.is_empty() { "PreemptLowerPriority" } else { &preemption_policy };
    if let Some(given) = spec.get("priority").and_then(Value::as_i64).filter(|given| *given != priority) {
        let why = format!(
            "the integer value of priority ({given}) must not be provided in pod spec; priority admission controller computed \
             {priority} from the given PriorityClass name"
        );
        return Err(forbidden(request, why));
    }
    if let Some(given) = spec.get("preemptionPolicy").and_then(Value::as_str).filter(|given| *given != policy)
    {
        let why = format!(
            "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; priority admission controller \
             computed {policy} from the given PriorityClass name"
        );
        return Err(forbidden(request, why));
    }
    if let (None, Some(class)) = (&named, class) {
        spec["priorityClassName"] = (*class.meta().name).into();
    }
    spec["priority"] = priority.into();
    spec["preemptionPolicy"] = policy.into();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn update_keeps_priority_and_preemption_policy() {
        let old = json!({"spec": {"priority": 7, "preemptionPolicy": "Never"}});
        for (spec, kept) in [
            (json!({}), old["spec"].clone()),
            (json!({"priority": null}), old["spec"].clone()),
            (json!({"priority": 8}), json!({"priority": 8, "preemptionPolicy": "Never"})),
        ] {
            let mut new = json!({"spec": spec});
            keep_priority(&mut new, &old);
            assert_eq!(new["spec"], kept);
        }
    }
}
