//! RuntimeClass: sets a pod's overhead, node selector and tolerations from its RuntimeClass.

use super::{at, forbidden, is, list_mut};
use serde_json::{Value, json};
use skep_object::taint::Toleration;
use skep_object::validation::resources::quantity;
use skep_object::{Object, Status};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::{FromTree as _, TextMap, View as _, views};

/// API group of runtime classes.
pub(crate) const GROUP: &str = "node.k8s.io";

views! {
    /// What is written to pods stays a tree.
    struct RuntimeClass: View {
        overhead: Option<Overhead> = "overhead",
        scheduling: Scheduling = "scheduling",
    }

    struct Overhead {
        fixed: Value = "podFixed",
    }

    struct Scheduling {
        node_selector: TextMap = "nodeSelector",
        tolerations: Box<[Value]> = "tolerations",
    }
}

pub(crate) fn applies_to(request: &WriteRequest<'_>) -> bool {
    request.operation == Operation::Create && is(request, "", "pods")
}

/// The name of a pod's RuntimeClass.
pub(crate) fn class_name(pod: &Value) -> Option<&str> {
    at(pod, "/spec/runtimeClassName").and_then(Value::as_str)
}

/// Whether two resource lists are equal.
fn same_amounts(a: &Value, b: &Value) -> bool {
    let (Some(a), Some(b)) = (a.as_object(), b.as_object()) else { return a.is_null() == b.is_null() };
    a.len() == b.len() && a.iter().all(|(name, amount)| quantity(Some(amount)) == quantity(b.get(name)))
}

/// Sets overhead, node selector and tolerations from the pod's class.
pub(crate) fn admit(
    request: &WriteRequest<'_>,
    pod: &mut Value,
    class: Option<&Object>,
) -> Result<(), Status> {
    let Some(class) = class else {
        return match class_name(pod) {
            Some(name) => Err(forbidden(request, format!("pod rejected: RuntimeClass {name:?} not found"))),
            None => Ok(()),
        };
    };
    let RuntimeClass { overhead, scheduling } = RuntimeClass::decode(class);
    let Some(spec) = pod.get_mut("spec").filter(|spec| spec.is_object()) else { return Ok(()) };
    if let Some(Overhead { fixed }) = overhead {
        let given = &spec["overhead"];
        if given.as_object().is_some_and(|map| !map.is_empty()) && !same_amounts(given, &fixed) {
            let why = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";
            return Err(forbidden(request, why));
        }
        spec["overhead"] = fixed;
    }
    for (key, expected) in scheduling.node_selector.iter() {
        if !spec["nodeSelector"].is_object() {
            spec["nodeSelector"] = json!({});
        }
        let given = &spec["nodeSelector"][key];
        if !given.is_null() && given != expected {
            let given = given.as_str().unwrap_or_default();
            let why = format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {expected}; pod.spec.nodeSelector[{key}] = {given}"
            );
            return Err(forbidden(request, why));
        }
        spec["nodeSelector"][key] = expected.into();
    }
    if !scheduling.tolerations.is_empty()
        && let Some(tolerations) = list_mut(spec, "tolerations")
    {
        tolerations.extend(scheduling.tolerations);
        *tolerations = merged(tolerations);
    }
    Ok(())
}

/// Rejects an overhead that differs from the class.
pub(crate) fn check(request: &WriteRequest<'_>, pod: &Value, class: Option<&Object>) -> Result<(), Status> {
    let given = pod.pointer("/spec/overhead").unwrap_or(&Value::Null);
    let why = match class.and_then(|class| RuntimeClass::decode(class).overhead) {
        Some(overhead) if !same_amounts(given, &overhead.fixed) => {
            "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead"
        }
        None if !given.is_null() => {
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"
        }
        _ => return Ok(()),
    };
    Err(forbidden(request, why))
}

/// Maximum number of tolerations among which covered ones are removed.
const MERGED_MAX: usize = 256;

/// Removes tolerations that are covered by another one.
fn merged(all: &[Value]) -> Vec<Value> {
    // Each is compared with all others. More of them are left as they are, and tolerate the same.
    if all.len() > MERGED_MAX {
        return all.to_vec();
    }
    let decoded: Vec<Toleration> = all.iter().map(Toleration::from_tree).collect();
    let mut kept: Vec<usize> = Vec::new();
    for (i, one) in decoded.iter().enumerate() {
        let earlier = kept.iter().any(|other| covers(&decoded[*other], one));
        let later = decoded[i + 1..].iter().any(|other| other != one && covers(other, one));
        if !earlier && !later {
            kept.push(i);
        }
    }
    kept.into_iter().map(|i| all[i].clone()).collect()
}

/// Whether `wide` tolerates everything that `one` does.
fn covers(wide: &Toleration, one: &Toleration) -> bool {
    if wide == one {
        return true;
    }
    if wide.key != one.key && !(wide.key.is_empty() && wide.operator == "Exists") {
        return false;
    }
    if !wide.effect.is_empty() && wide.effect != one.effect {
        return false;
    }
    if wide.effect == "NoExecute"
        && let Some(most) = wide.toleration_seconds
        && one.toleration_seconds.is_none_or(|given| given > most)
    {
        return false;
    }
    match &*wide.operator {
        "Equal" | "" => one.operator == "Equal" && wide.value == one.value,
        other => other == "Exists",
    }
}
