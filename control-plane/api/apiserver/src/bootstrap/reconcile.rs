//! Reconciles existing objects with their defaults; the functions return none if nothing must change.

use serde_json::{Value, json};
use skep_auth::authz::defaults::AUTOUPDATE;
use skep_views::service::ServiceCidr;
use skep_views::{FromTree as _, Header};

fn is_auto_updated(have: &Value) -> bool {
    Header::from_tree(have).metadata.annotations.get(AUTOUPDATE) != Some("false")
}

/// Adds the second CIDR when a cluster becomes dual-stack.
pub(super) fn second_range(mut have: Value, desired: &Value) -> Option<Value> {
    let (old, new) = (ServiceCidr::from_tree(&have).cidrs, ServiceCidr::from_tree(desired).cidrs);
    let becomes_dual_stack = old.len() == 1 && new.len() == 2 && old.first() == new.first();
    becomes_dual_stack.then(|| {
        have["spec"]["cidrs"] = json!(new);
        have
    })
}

/// Whether an object differs in an immutable field: a binding in its role, or an EndpointSlice in its IP family.
pub(super) fn needs_recreation(have: &Option<Value>, desired: &Value) -> bool {
    let Some(have) = have.as_ref().filter(|h| is_auto_updated(h)) else { return false };
    let differs = |field: &&str| desired.get(field).is_some_and(|value| have.get(field) != Some(value));
    ["roleRef", "addressType"].iter().any(differs)
}

/// A binding with the subjects, labels and annotations of another.
pub(super) fn like(mut binding: Value, other: &Value) -> Value {
    for pointer in ["/subjects", "/metadata/labels", "/metadata/annotations"] {
        put(&mut binding, pointer, other.pointer(pointer).cloned().unwrap_or_default());
    }
    binding
}

/// Adds missing labels, rules and subjects to a role or binding. Additional ones stay. Objects whose `autoupdate` annotation is
/// `false` are not changed.
pub(super) fn rbac(mut have: Value, desired: &Value) -> Option<Value> {
    if !is_auto_updated(&have) {
        return None;
    }
    let mut changed = false;
    for map in ["labels", "annotations"] {
        for (key, value) in desired["metadata"][map].as_object().into_iter().flatten() {
            if have["metadata"][map].get(key) != Some(value) {
                have["metadata"][map][key] = value.clone();
                changed = true;
            }
        }
    }
    // The rules of an aggregated role are computed from other roles.
    let lists = if desired.get("aggregationRule").is_some() {
        &["/aggregationRule/clusterRoleSelectors"][..]
    } else {
        &["/rules", "/subjects"]
    };
    for pointer in lists {
        let Some(items) = desired.pointer(pointer).and_then(Value::as_array).filter(|l| !l.is_empty()) else {
            continue;
        };
        if have.pointer(pointer).and_then(Value::as_array).is_none() {
            put(&mut have, pointer, Value::Array(Vec::new()));
        }
        let Some(list) = have.pointer_mut(pointer).and_then(Value::as_array_mut) else { continue };
        for item in items {
            if !list.iter().any(|h| covers(h, item)) {
                list.push(item.clone());
                changed = true;
            }
        }
    }
    changed.then_some(have)
}

/// Removes the rules of a role from the fields that the API server manages.
pub(super) fn release_rules(mut have: Value) -> Option<Value> {
    let entries = have.pointer_mut("/metadata/managedFields")?.as_array_mut()?;
    let own = entries.iter_mut().find(|entry| entry["manager"] == "kube-apiserver")?;
    own.get_mut("fieldsV1")?.as_object_mut()?.remove("f:rules")?;
    Some(have)
}

fn put(tree: &mut Value, pointer: &str, value: Value) {
    let mut at = tree;
    for key in pointer.split('/').skip(1) {
        at = &mut at[key];
    }
    *at = value;
}

/// Whether `have` includes everything in `desired`: equal scalars, and lists that contain all items.
fn covers(have: &Value, desired: &Value) -> bool {
    match (have, desired) {
        (Value::Object(have), Value::Object(desired)) => {
            desired.iter().all(|(key, value)| have.get(key).is_some_and(|h| covers(h, value)))
                // Resource names restrict a rule instead of extending it.
                && (desired.contains_key("resourceNames") || have.get("resourceNames").is_none_or(|n| n.as_array().is_none_or(Vec::is_empty)))
        }
        (Value::Array(have), Value::Array(desired)) => desired.iter().all(|w| have.contains(w)),
        _ => have == desired,
    }
}

/// Sets every field of `desired`; other fields stay. Lists of another length are replaced. A Service keeps its ClusterIP, which pods know.
pub(super) fn fields(mut have: Value, desired: &Value) -> Option<Value> {
    let mut desired = desired.clone();
    if let Some(spec) = desired.get_mut("spec").and_then(Value::as_object_mut) {
        spec.remove("clusterIP");
    }
    overlay(&mut have, &desired).then_some(have)
}

fn overlay(have: &mut Value, desired: &Value) -> bool {
    match (&mut *have, desired) {
        (Value::Object(have), Value::Object(desired)) => {
            desired.iter().fold(false, |changed, (key, value)| {
                overlay(have.entry(key.clone()).or_insert(Value::Null), value) | changed
            })
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            old.iter_mut().zip(new).fold(false, |changed, (old, new)| overlay(old, new) | changed)
        }
        (old, new) if *old == *new => false,
        (old, new) => {
            *old = new.clone();
            true
        }
    }
}
