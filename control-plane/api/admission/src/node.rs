//! TaintNodesByCondition: new nodes are tainted until the node controller has found them ready.

use super::{list_mut, text};
use serde_json::{Value, json};
use skep_object::well_known::NOT_READY;
use skep_registry::hooks::{Operation, WriteRequest};

/// Adds the `not-ready` taint to a new node.
pub(crate) fn taint(request: &WriteRequest<'_>, node: &mut Value) {
    if request.operation != Operation::Create || !super::is(request, "", "nodes") {
        return;
    }
    let Some(object) = node.as_object_mut() else { return };
    let spec = object.entry("spec").or_insert_with(|| json!({}));
    let Some(taints) = list_mut(spec, "taints") else { return };
    if !taints.iter().any(|t| text(t, "/key") == NOT_READY && text(t, "/effect") == "NoSchedule") {
        taints.push(json!({"key": NOT_READY, "effect": "NoSchedule"}));
    }
}
