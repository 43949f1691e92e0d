//! PodResizeValidator: rejects resizes for which a pod's node is too small, since they would never take effect.
//! NodeDeclaredFeatureValidator: the same if its agent does not support them.

use super::{at, forbidden, is, text};
use serde_json::Value;
use skep_object::declared_features::needed_to_resize;
use skep_object::pod::amounts::{Part, add, amounts, spec_amounts};
use skep_object::{Object, Quantity, Status, StatusCause};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::{NodeDetails, View as _};

/// The node of the pod that a write resizes; none if the write is no resize, or the pod has no node yet.
pub(crate) fn node<'a>(request: &WriteRequest<'_>, new: &'a Value, old: Option<&Object>) -> Option<&'a str> {
    let is_resize = request.operation == Operation::Update && is(request, "", "pods/resize");
    let generation = at(new, "/metadata/generation").and_then(Value::as_i64);
    let has_changed = old.is_none_or(|old| generation != Some(old.meta().generation));
    Some(text(new, "/spec/nodeName")).filter(|node| is_resize && has_changed && !node.is_empty())
}

/// Rejects a resize that needs features which the node does not declare. Whether the node exists is checked later.
pub(crate) fn check_features(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    node: Option<&Object>,
) -> Result<(), Status> {
    let (Some(old), Some(node)) = (old, node) else { return Ok(()) };
    let (name, old) = (&*node.meta().name, old.value());
    let declared = NodeDetails::decode(node).status.declared_features;
    let mut missing = needed_to_resize(&new["spec"], &old["spec"]);
    missing.retain(|feature| !declared.iter().any(|one| one == *feature));
    if missing.is_empty() {
        return Ok(());
    }
    let features = missing.join(", ");
    let why = format!("pod update requires features {features} which are not available on node {name:?}");
    Err(forbidden(request, why))
}

/// Rejects requests that exceed what the node has for all pods together.
pub(crate) fn check(request: &WriteRequest<'_>, pod: &Value, node: Option<&Object>) -> Result<(), Status> {
    let Some(node) = node else {
        return Err(forbidden(request, format!("node {:?} not found", text(pod, "/spec/nodeName"))));
    };
    let allocatable = amounts(Some(&NodeDetails::decode(node).status.allocatable));
    let mut requests = spec_amounts(pod, Part::Requests);
    add(&mut requests, &amounts(at(pod, "/spec/overhead")));
    let excess = |resource: &str, unit: fn(&Quantity) -> i64| {
        let has = allocatable.get(resource).copied().unwrap_or(Quantity::ZERO);
        let requested = requests.get(resource).filter(|requested| **requested > has)?;
        Some(format!("{resource}, requested: {}, allocatable: {}", unit(requested), unit(&has)))
    };
    let found = [excess("cpu", Quantity::milli_value), excess("memory", Quantity::value)];
    let found: Vec<String> = found.into_iter().flatten().collect();
    if found.is_empty() {
        return Ok(());
    }
    let why = format!("node didn't have enough allocatable resources: {}", found.join("; "));
    let mut status = forbidden(request, why);
    if let Some(details) = &mut status.details {
        let (message, field) = (String::new(), String::new());
        details.causes.push(StatusCause { reason: "NodeCapacity".into(), message, field });
    }
    Err(status)
}
