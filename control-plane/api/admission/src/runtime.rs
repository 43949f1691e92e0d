//! RuntimeClass: sets a pod's overhead, node selector and tolerations from its RuntimeClass.

use super::{at, forbidden, is, list_mut, text};
use serde_json::{Value, json};
use skep_object::validation::resources::quantity;
use skep_object::{Object, Status};
use skep_registry::hooks::{Operation, WriteRequest};

/// API group of runtime classes.
pub(crate) const GROUP: &str = "node.k8s.io";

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
    let class = class.value();
    let Some(spec) = pod.get_mut("spec").filter(|spec| spec.is_object()) else { return Ok(()) };
    if let Some(overhead) = class.get("overhead").filter(|overhead| !overhead.is_null()) {
        let fixed = overhead.get("podFixed").cloned().unwrap_or_default();
        let given = &spec["overhead"];
        if given.as_object().is_some_and(|map| !map.is_empty()) && !same_amounts(given, &fixed) {
            let why = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";
            return Err(forbidden(request, why));
        }
        spec["overhead"] = fixed;
    }
    for (key, expected) in
        class.pointer("/scheduling/nodeSelector").and_then(Value::as_object).into_iter().flatten()
    {
        if !spec["nodeSelector"].is_object() {
            spec["nodeSelector"] = json!({});
        }
        let given = &spec["nodeSelector"][key];
        if !given.is_null() && given != expected {
            let (expected, given) =
                (expected.as_str().unwrap_or_default(), given.as_str().unwrap_or_default());
            let why = format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {expected}; pod.spec.nodeSelector[{key}] = {given}"
            );
            return Err(forbidden(request, why));
        }
        spec["nodeSelector"][key] = expected.clone();
    }
    let more = super::list(&class, "/scheduling/tolerations");
    if !more.is_empty()
        && let Some(tolerations) = list_mut(spec, "tolerations")
    {
        tolerations.extend(more.iter().cloned());
        *tolerations = merged(tolerations);
    }
    Ok(())
}

/// Rejects an overhead that differs from the class.
pub(crate) fn check(request: &WriteRequest<'_>, pod: &Value, class: Option<&Object>) -> Result<(), Status> {
    let given = pod.pointer("/spec/overhead").unwrap_or(&Value::Null);
    let class = class.map(Object::value);
    let overhead =
        class.as_ref().and_then(|class| class.get("overhead")).filter(|overhead| !overhead.is_null());
    let why = match overhead {
        Some(overhead) if !same_amounts(given, overhead.get("podFixed").unwrap_or(&Value::Null)) => {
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
    let mut kept: Vec<Value> = Vec::new();
    for (i, one) in all.iter().enumerate() {
        let earlier = kept.iter().any(|other| covers(other, one));
        let later = all[i + 1..].iter().any(|other| other != one && covers(other, one));
        if !earlier && !later {
            kept.push(one.clone());
        }
    }
    kept
}

/// Whether `wide` tolerates everything that `one` does.
fn covers(wide: &Value, one: &Value) -> bool {
    if wide == one {
        return true;
    }
    let (operator, effect) = (text(wide, "/operator"), text(wide, "/effect"));
    if text(wide, "/key") != text(one, "/key") && !(text(wide, "/key").is_empty() && operator == "Exists") {
        return false;
    }
    if !effect.is_empty() && effect != text(one, "/effect") {
        return false;
    }
    let seconds = |toleration: &Value| toleration.get("tolerationSeconds").and_then(Value::as_i64);
    if effect == "NoExecute"
        && let Some(most) = seconds(wide)
        && seconds(one).is_none_or(|given| given > most)
    {
        return false;
    }
    match operator {
        "Equal" | "" => text(one, "/operator") == "Equal" && text(wide, "/value") == text(one, "/value"),
        other => other == "Exists",
    }
}
