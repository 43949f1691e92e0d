//! LimitRanger: sets default requests and limits, and enforces the LimitRanges of the namespace.

use super::{at, forbidden, is, list, text};
use serde_json::{Map, Value, json};
use skep_object::pod::amounts::{Amounts, Part, amounts, spec_amounts};
use skep_object::{Object, Quantity, Status};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::{Text, View as _, views};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Annotation that lists the defaults that were set.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";

/// Whether LimitRanges concern a write: a new or resized pod, or any change of a claim.
pub(crate) fn applies_to(request: &WriteRequest<'_>) -> bool {
    let is_claim = || is(request, "", "persistentvolumeclaims");
    match request.operation {
        Operation::Create => is(request, "", "pods") || is_claim(),
        Operation::Update => is(request, "", "pods/resize") || is_claim(),
        Operation::Delete | Operation::Connect => false,
    }
}

/// Whether the object is being deleted, which makes its resources irrelevant.
pub(crate) fn is_deleting(old: Option<&Object>) -> bool {
    old.is_some_and(|old| old.meta().deleting())
}

views! {
    struct LimitRange: View {
        limits: Box<[Limit]> = "spec" / "limits",
    }

    struct Limit {
        kind: Text = "type",
        min: BTreeMap<Text, Quantity> = "min",
        max: BTreeMap<Text, Quantity> = "max",
        max_ratio: BTreeMap<Text, Quantity> = "maxLimitRequestRatio",
        /// The defaults stay trees, since they are written to pods.
        default_requests: Value = "defaultRequest",
        default_limits: Value = "default",
    }
}

/// Sets default requests and limits of containers. Claims have none.
pub(crate) fn fill(pod: &mut Value, ranges: &[Arc<Object>]) {
    for range in ranges {
        let (mut requests, mut limits) = (Map::new(), Map::new());
        for limit in LimitRange::decode(range).limits.iter().filter(|limit| limit.kind == "Container") {
            requests.extend(limit.default_requests.as_object().cloned().unwrap_or_default());
            limits.extend(limit.default_limits.as_object().cloned().unwrap_or_default());
        }
        let mut defaulted = Vec::new();
        for (key, what) in [("containers", "container"), ("initContainers", "init container")] {
            let containers = pod.pointer_mut("/spec").and_then(|spec| spec.get_mut(key));
            for container in containers.and_then(Value::as_array_mut).into_iter().flatten() {
                let name = text(container, "/name").to_owned();
                for (part, word, from) in [("requests", "request", &requests), ("limits", "limit", &limits)] {
                    let set = fill_part(container, part, from);
                    if !set.is_empty() {
                        defaulted.push(format!("{} {word} for {what} {name}", set.join(", ")));
                    }
                }
            }
        }
        if !defaulted.is_empty() && pod["metadata"].is_object() {
            if !pod["metadata"]["annotations"].is_object() {
                pod["metadata"]["annotations"] = json!({});
            }
            pod["metadata"]["annotations"][ANNOTATION] =
                format!("LimitRanger plugin set: {}", defaulted.join("; ")).into();
        }
    }
}

/// Sets missing amounts in `resources.<part>`. Returns their names, sorted.
fn fill_part(container: &mut Value, part: &str, from: &Map<String, Value>) -> Vec<String> {
    let mut set = Vec::new();
    let Some(container) = container.as_object_mut() else { return set };
    let present = container.get("resources").and_then(|r| r.get(part)).and_then(Value::as_object);
    let missing: Vec<(String, Value)> = from
        .iter()
        .filter(|(name, _)| present.is_none_or(|amounts| !amounts.contains_key(*name)))
        .map(|(name, amount)| (name.clone(), amount.clone()))
        .collect();
    if missing.is_empty() {
        return set;
    }
    let resources = container.entry("resources").or_insert_with(|| json!({}));
    if !resources.is_object() {
        *resources = json!({});
    }
    if !resources[part].is_object() {
        resources[part] = json!({});
    }
    for (name, amount) in missing {
        resources[part][&name] = amount;
        set.push(name);
    }
    set.sort();
    set
}

/// Rejects a pod or claim that violates a LimitRange.
pub(crate) fn check(
    request: &WriteRequest<'_>,
    object: &Value,
    ranges: &[Arc<Object>],
) -> Result<(), Status> {
    let violations_of = if request.resource.plural == "pods" { pod_violations } else { claim_violations };
    for range in ranges {
        let mut seen: Vec<String> = Vec::new();
        for message in LimitRange::decode(range).limits.iter().flat_map(|limit| violations_of(object, limit))
        {
            if !seen.contains(&message) {
                seen.push(message);
            }
            if seen.len() == skep_object::budget::MAX_MESSAGES {
                break;
            }
        }
        if !seen.is_empty() {
            let why = if seen.len() == 1 { seen.remove(0) } else { format!("[{}]", seen.join(", ")) };
            return Err(forbidden(request, why));
        }
    }
    Ok(())
}

/// How a pod or its containers violate a limit.
fn pod_violations(pod: &Value, limit: &Limit) -> Vec<String> {
    match &*limit.kind {
        "Container" => {
            let containers = list(pod, "/spec/containers").iter().chain(list(pod, "/spec/initContainers"));
            let of_container = |container: &Value| {
                let part = |part: &str| amounts(container.pointer(&format!("/resources/{part}")));
                violations("Container", limit, &part("requests"), &part("limits"))
            };
            containers.flat_map(of_container).collect()
        }
        "Pod" => {
            let (requested, most) = (spec_amounts(pod, Part::Requests), spec_amounts(pod, Part::Limits));
            violations("Pod", limit, &requested, &most)
        }
        _ => Vec::new(),
    }
}

/// How a claim violates a limit. Only what it requests counts.
fn claim_violations(claim: &Value, limit: &Limit) -> Vec<String> {
    const KIND: &str = "PersistentVolumeClaim";
    let mut wrong = Vec::new();
    if limit.kind != KIND {
        return wrong;
    }
    let requested = amounts(at(claim, "/spec/resources/requests"));
    for (bounds, word, excess) in
        [(&limit.min, "minimum", Ordering::Less), (&limit.max, "maximum", Ordering::Greater)]
    {
        for (name, &bound) in bounds {
            let says = format!("{word} {name} usage per {KIND} is {bound}");
            match requested.get(name.as_str()) {
                None => wrong.push(format!("{says}.  No request is specified")),
                Some(given) if given.cmp(&bound) == excess => {
                    wrong.push(format!("{says}, but request is {given}"));
                }
                Some(_) => {}
            }
        }
    }
    wrong
}

/// The violated bounds of a limit, with upstream's messages.
fn violations(kind: &str, limit: &Limit, requested: &Amounts, most: &Amounts) -> Vec<String> {
    let mut wrong = Vec::new();
    for (name, &bound) in &limit.min {
        let says = format!("minimum {name} usage per {kind} is {bound}");
        match (requested.get(name.as_str()), most.get(name.as_str())) {
            (None, _) => wrong.push(format!("{says}.  No request is specified")),
            (Some(given), _) if *given < bound => wrong.push(format!("{says}, but request is {given}")),
            (_, Some(given)) if *given < bound => wrong.push(format!("{says}, but limit is {given}")),
            _ => {}
        }
    }
    for (name, &bound) in &limit.max {
        let says = format!("maximum {name} usage per {kind} is {bound}");
        match (requested.get(name.as_str()), most.get(name.as_str())) {
            (_, None) => wrong.push(format!("{says}.  No limit is specified")),
            (_, Some(given)) if *given > bound => wrong.push(format!("{says}, but limit is {given}")),
            (Some(given), _) if *given > bound => wrong.push(format!("{says}, but request is {given}")),
            _ => {}
        }
    }
    for (name, &bound) in &limit.max_ratio {
        let says = format!("{name} max limit to request ratio per {kind} is {bound}");
        let some = |amount: Option<&Quantity>| amount.copied().filter(|a| !a.is_zero());
        match (some(requested.get(name.as_str())), some(most.get(name.as_str()))) {
            (None, _) => wrong.push(format!("{says}, but no request is specified or request is 0")),
            (_, None) => wrong.push(format!("{says}, but no limit is specified or limit is 0")),
            (Some(requested), Some(most)) => {
                let ratio = most.as_f64() / requested.as_f64();
                if ratio > bound.as_f64() {
                    wrong.push(format!("{says}, but provided ratio is {ratio:.6}"));
                }
            }
        }
    }
    wrong
}
