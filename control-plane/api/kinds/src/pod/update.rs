//! Which fields of an existing pod are mutable.

use crate::placement;
use serde_json::{Value, json};
use skep_object::validation::resources::quantity;
use skep_object::validation::{At, Errors, same};
use std::collections::BTreeSet;

const MAY_CHANGE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,\
    `spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be \
    set to 1 if it was previously negative)";

/// Validates an update of the main resource.
pub(super) fn main_resource(errors: &mut Errors, new: &Value, old: &Value) {
    let (new_root, old_root) = (At::root(new), At::root(old));
    let (new, old) = (new_root.get("spec"), old_root.get("spec"));
    for field in ["containers", "initContainers"] {
        let list = new.get(field);
        if list.len() != old.get(field).len() {
            return errors.forbidden(&list, "pod updates may not add or remove containers");
        }
    }
    if !deadline(errors, &new.get("activeDeadlineSeconds"), &old.get("activeDeadlineSeconds")) {
        return;
    }
    tolerations(errors, &new.get("tolerations"), &old.get("tolerations"));
    let old_gates = old.get("schedulingGates");
    let known_gates = old_gates.by("name");
    for gate in new.get("schedulingGates").items() {
        let name = gate.get("name");
        if !known_gates.contains_key(name.text()) {
            let why = format!("only deletion is allowed, but found new scheduling gate '{}'", name.text());
            errors.forbidden(&name, why);
        }
    }
    let (Some(new_spec), Some(old_spec)) = (new.value(), old.value()) else { return };
    let mut rest = new_spec.clone();
    reset_mutable_fields(&mut rest, old_spec);
    if !old_gates.is_empty() {
        check_gated(errors, &new, &old, &mut rest, old_spec);
    }
    if !same_spec(&rest, old_spec) {
        let fields = different(&rest, old_spec);
        let why = format!("pod updates may not change fields other than {MAY_CHANGE}\n{fields}");
        errors.forbidden(&new, why);
    }
}

/// Resets all mutable fields to their old values.
fn reset_mutable_fields(spec: &mut Value, old: &Value) {
    for field in ["containers", "initContainers"] {
        let olds = old.get(field).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        let news = spec.get_mut(field).and_then(Value::as_array_mut);
        for (new, old) in news.into_iter().flatten().zip(olds) {
            reset_field(new, old, "image");
        }
    }
    for field in ["activeDeadlineSeconds", "schedulingGates", "tolerations"] {
        reset_field(spec, old, field);
    }
    let grace = |spec: &Value| spec.get("terminationGracePeriodSeconds").and_then(Value::as_i64);
    if grace(old).is_some_and(|g| g < 0) && grace(spec) == Some(1) {
        reset_field(spec, old, "terminationGracePeriodSeconds");
    }
}

fn reset_field(new: &mut Value, old: &Value, field: &str) {
    if let Some(map) = new.as_object_mut() {
        match old.get(field) {
            Some(value) => map.insert(field.into(), value.clone()),
            None => map.remove(field),
        };
    }
}

/// Compares specs with normalized quantities: `1` equals `1000m`.
fn same_spec(a: &Value, b: &Value) -> bool {
    same(Some(&with_normalized_quantities(a)), Some(&with_normalized_quantities(b)))
}

/// Normalizes the quantities of requests and limits.
fn with_normalized_quantities(value: &Value) -> Value {
    match value {
        Value::Object(map) => map
            .iter()
            .map(|(key, value)| match (key.as_str(), value) {
                ("requests" | "limits" | "overhead", Value::Object(amounts)) => {
                    let amounts = amounts.iter().map(|(name, amount)| {
                        let text = quantity(Some(amount)).map(|q| q.as_f64().to_string());
                        (name.clone(), text.map_or_else(|| amount.clone(), Value::from))
                    });
                    (key.clone(), Value::Object(amounts.collect()))
                }
                _ => (key.clone(), with_normalized_quantities(value)),
            })
            .collect(),
        Value::Array(list) => list.iter().map(with_normalized_quantities).collect(),
        other => other.clone(),
    }
}

/// The top-level fields that differ, one per line.
fn different(new: &Value, old: &Value) -> String {
    let empty = serde_json::Map::new();
    let (new, old) = (new.as_object().unwrap_or(&empty), old.as_object().unwrap_or(&empty));
    let mut out = String::new();
    for key in new.keys().chain(old.keys().filter(|key| !new.contains_key(*key))) {
        let (is, was) = (new.get(key), old.get(key));
        if !same(is, was) {
            let show = |v: Option<&Value>| v.map_or_else(|| "null".to_owned(), Value::to_string);
            out.push_str(&format!("-{key}: {}\n+{key}: {}\n", show(was), show(is)));
        }
    }
    out
}

/// Validates that `activeDeadlineSeconds` is only set or reduced. Returns `false` if the validation ends here, as upstream's does.
fn deadline(errors: &mut Errors, new: &At<'_, '_>, old: &At<'_, '_>) -> bool {
    match (new.int(), old.int()) {
        (Some(new_value), _) if !(0..=i64::from(i32::MAX)).contains(&new_value) => {
            errors.in_range(new, 0, i64::from(i32::MAX));
            return false;
        }
        (Some(new_value), Some(old_value)) if old_value < new_value => {
            errors.invalid(new, "must be less than or equal to previous value");
            return false;
        }
        (None, Some(_)) => errors.invalid(new, "must not update from a positive integer to nil value"),
        _ => {}
    }
    true
}

fn tolerations(errors: &mut Errors, new: &At<'_, '_>, old: &At<'_, '_>) {
    let without_time = |at: &At<'_, '_>| {
        let mut value = at.json();
        if let Some(map) = value.as_object_mut() {
            map.retain(|field, value| field != "tolerationSeconds" && *value != "");
        }
        value.to_string()
    };
    let news: BTreeSet<String> = new.items().map(|t| without_time(&t)).collect();
    for toleration in old.items() {
        if !news.contains(&without_time(&toleration)) {
            let why = "existing toleration can not be modified except its tolerationSeconds";
            return errors.forbidden(new, why);
        }
    }
    placement::tolerations(errors, new);
}

/// Validates that the node selector and node affinity of a pod with scheduling gates only become stricter (KEP-3838).
fn check_gated(errors: &mut Errors, new: &At<'_, '_>, old: &At<'_, '_>, rest: &mut Value, old_spec: &Value) {
    let (selector, before) = (new.get("nodeSelector"), old.get("nodeSelector"));
    if before.entries().any(|(key, value)| selector.key(key).value() != value.value()) {
        let why = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        errors.invalid(&selector, why);
    }
    reset_field(rest, old_spec, "nodeSelector");
    let terms = "requiredDuringSchedulingIgnoredDuringExecution";
    let (new_affinity, old_affinity) = (new.get("affinity"), old.get("affinity"));
    let (new_node, old_node) = (new_affinity.get("nodeAffinity"), old_affinity.get("nodeAffinity"));
    let (new_required, old_required) = (new_node.get(terms), old_node.get(terms));
    let (news, olds) = (new_required.get("nodeSelectorTerms"), old_required.get("nodeSelectorTerms"));
    if !olds.is_empty() && olds.len() != news.len() {
        errors.invalid(&news, "no additions/deletions to non-empty NodeSelectorTerms list are allowed");
    } else if !olds.is_empty() {
        for (new, old) in news.items().zip(olds.items()) {
            if !only_added(&new, &old) {
                errors.invalid(&new, "only additions are allowed (no mutations or deletions)");
            }
        }
    }
    if same(new_node.value(), old_node.value()) {
        return;
    }
    let mut affinity = new_affinity.value().cloned().unwrap_or_else(|| json!({}));
    reset_field(&mut affinity, &old_affinity.json(), "nodeAffinity");
    let was_only_added =
        !old_affinity.present() && affinity.as_object().is_some_and(serde_json::Map::is_empty);
    rest["affinity"] = if was_only_added { Value::Null } else { affinity };
}

fn only_added(new: &At<'_, '_>, old: &At<'_, '_>) -> bool {
    let fields = ["matchExpressions", "matchFields"];
    if fields.iter().all(|f| old.get(f).is_empty()) {
        return fields.iter().all(|f| new.get(f).is_empty());
    }
    fields.iter().all(|field| {
        let (new, old) = (new.get(field), old.get(field));
        new.len() >= old.len() && new.items().zip(old.items()).all(|(n, o)| same(n.value(), o.value()))
    })
}
