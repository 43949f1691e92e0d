//! In-place resize, by the subresource `resize` (`ValidatePodResize`, `dropNonResizeUpdates`).

use super::WHOLE;
use crate::keep;
use serde_json::Value;
use skep_object::pod::{qos, refs};
use skep_object::validation::resources::quantity;
use skep_object::validation::{At, Errors, same};
use skep_object::{FieldError, Quantity};

/// Lists of the containers that can be resized.
const CONTAINERS: [&str; 2] = ["containers", "initContainers"];

/// The spec of `old` with the resources of `new`, and its resize policies; `None` if containers were added, removed or renamed.
pub(super) fn spec(new: &Value, old: &Value) -> Option<Value> {
    let mut spec = old.get("spec")?.clone();
    keep(&mut spec, new.get("spec")?, &["resources"]);
    for field in CONTAINERS {
        let list = |pod: &Value| pod.pointer(&format!("/spec/{field}")).and_then(Value::as_array).cloned();
        let (sent, before) = (list(new).unwrap_or_default(), list(old).unwrap_or_default());
        if !sent.iter().map(|c| c.get("name")).eq(before.iter().map(|c| c.get("name"))) {
            return None;
        }
        let containers = spec.get_mut(field).and_then(Value::as_array_mut);
        for (container, sent) in containers.into_iter().flatten().zip(&sent) {
            keep(container, sent, &["resources", "resizePolicy"]);
        }
    }
    Some(spec)
}

/// Validates a resize: the amounts of CPU and memory may change, but neither the QoS class nor anything else.
pub(super) fn validate(errors: &mut Errors, new: &Value, old: &Value) {
    let (root, old_root) = (At::root(new), At::root(old));
    let (spec, old_spec) = (root.get("spec"), old_root.get("spec"));
    if refs::is_mirror(old) {
        return errors.push(FieldError::forbidden(
            WHOLE,
            "static pods cannot be resized: change their manifest on the node",
        ));
    }
    if old_spec.get("os").get("name").text() == "windows" {
        return errors.push(FieldError::forbidden(WHOLE, "windows pods cannot be resized"));
    }
    if qos::class(new) != qos::class(old) {
        let shown = old.pointer("/status/qosClass").cloned().unwrap_or(Value::Null);
        let why = "Pod QOS Class may not change as a result of resizing";
        errors.push(FieldError::invalid(spec.path(), shown, why));
    }
    whole(errors, &spec.get("resources"), &old_spec.get("resources"));
    if are_same_containers(errors, &spec, &old_spec) {
        for field in CONTAINERS {
            containers(errors, &spec.get(field), &old_spec.get(field));
        }
    }
}

/// Validates the resize of a pod's own resources.
fn whole(errors: &mut Errors, new: &At<'_, '_>, old: &At<'_, '_>) {
    for part in ["requests", "limits"] {
        let (now, before) = (new.get(part), old.get(part));
        if is_any_removed(&now, &before) {
            errors.forbidden(&now, format!("pod-level resource {part} cannot be removed"));
        }
        if others(&now) != others(&before) {
            errors.forbidden(&now, "only cpu and memory resources are mutable at pod-level");
        }
    }
}

/// Validates that containers were neither added nor removed, and keep their names and order.
fn are_same_containers(errors: &mut Errors, new: &At<'_, '_>, old: &At<'_, '_>) -> bool {
    let before = errors.len();
    for field in CONTAINERS {
        let (news, olds) = (new.get(field), old.get(field));
        if news.len() != olds.len() {
            errors.forbidden(&news, format!("{field} may not be added or removed on resize"));
            continue;
        }
        for (new, old) in news.items().zip(olds.items()) {
            let name = new.get("name");
            if name.text() != old.get("name").text() {
                errors.forbidden(&name, format!("{field} may not be renamed or reordered on resize"));
            }
        }
    }
    errors.len() == before
}

fn containers(errors: &mut Errors, news: &At<'_, '_>, olds: &At<'_, '_>) {
    for (new, old) in news.items().zip(olds.items()) {
        let (resources, former) = (new.get("resources"), old.get("resources"));
        let mut changes_others = !same(new.get("resizePolicy").value(), old.get("resizePolicy").value())
            || !same(resources.get("claims").value(), former.get("claims").value());
        for part in ["requests", "limits"] {
            let (now, before) = (resources.get(part), former.get(part));
            if is_any_removed(&now, &before) {
                errors.forbidden(&now, format!("resource {part} cannot be removed"));
            }
            changes_others |= others(&now) != others(&before);
        }
        if changes_others {
            errors.forbidden(&resources, "only cpu and memory resources are mutable");
        }
    }
}

fn is_any_removed(new: &At<'_, '_>, old: &At<'_, '_>) -> bool {
    old.entries().any(|(name, _)| !new.get(name).present())
}

/// The amounts of all resources but CPU and memory.
fn others<'v>(list: &At<'v, '_>) -> Vec<(&'v str, Option<Quantity>)> {
    let others = list.entries().filter(|(name, _)| !matches!(*name, "cpu" | "memory"));
    others.map(|(name, amount)| (name, quantity(amount.value()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(containers: Value) -> Value {
        json!({"spec": {"containers": containers}})
    }

    fn errors(new: &Value, old: &Value) -> String {
        let mut new = new.clone();
        if let Some(spec) = spec(&new, old) {
            new["spec"] = spec;
        }
        let mut errors = Errors::new();
        validate(&mut errors, &new, old);
        errors.done().iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn only_amounts_of_cpu_and_memory_can_change() {
        let of = |resources: Value| pod(json!([{"name": "c", "resources": resources}]));
        let requests = |requests: Value| of(json!({"requests": requests}));
        let old = requests(json!({"cpu": "1", "memory": "1Gi", "ephemeral-storage": "1Gi"}));
        let larger = json!({"cpu": "2", "memory": "2Gi", "ephemeral-storage": "1024Mi"});
        assert_eq!(errors(&requests(larger), &old), "");
        let disk = requests(json!({"cpu": "1", "memory": "1Gi", "ephemeral-storage": "2Gi"}));
        assert!(errors(&disk, &old).contains("only cpu and memory resources are mutable"));
        let less = requests(json!({"cpu": "1", "ephemeral-storage": "1Gi"}));
        let removed = "spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed";
        assert_eq!(errors(&less, &old), removed);
        let full = json!({"cpu": "1", "memory": "1Gi"});
        let guaranteed = of(json!({"requests": full, "limits": full}));
        let unlimited = errors(&requests(full), &guaranteed);
        assert!(unlimited.contains("resource limits cannot be removed"), "{unlimited}");
        assert!(unlimited.contains("Pod QOS Class may not change"), "{unlimited}");
    }

    #[test]
    fn containers_keep_their_names_and_order() {
        let old = pod(json!([{"name": "a"}, {"name": "b"}]));
        let turned = pod(json!([{"name": "b"}, {"name": "a"}]));
        let why = "Forbidden: containers may not be renamed or reordered on resize";
        let both = format!("spec.containers[0].name: {why}, spec.containers[1].name: {why}");
        assert_eq!(errors(&turned, &old), both);
        let fewer = errors(&pod(json!([{"name": "a"}])), &old);
        assert_eq!(fewer, "spec.containers: Forbidden: containers may not be added or removed on resize");
    }

    #[test]
    fn static_and_windows_pods_cannot_be_resized() {
        let mut old = pod(json!([{"name": "a"}]));
        assert_eq!(errors(&old, &old), "");
        old["spec"]["os"] = json!({"name": "windows"});
        assert!(errors(&old, &old).contains("windows pods cannot be resized"));
        old["metadata"] = json!({"annotations": {"kubernetes.io/config.mirror": "x"}});
        assert!(errors(&old, &old).contains("static pods cannot be resized"));
    }
}
