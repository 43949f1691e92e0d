//! DefaultIngressClass: an Ingress without a class gets the default one; if there are several, the newest.

use super::is;
use serde_json::Value;
use skep_kinds::networking::DEFAULT_INGRESS_CLASS;
use skep_object::Object;
use skep_object::classes::newest_marked;
use skep_object::well_known::INGRESS_CLASS;
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::FromTree as _;
use skep_views::ingress::Ingress;
use std::sync::Arc;

/// API group of Ingresses and their classes.
pub(crate) const GROUP: &str = "networking.k8s.io";

/// Whether the write creates an Ingress without a class.
pub(crate) fn needs_default(request: &WriteRequest<'_>, ingress: &Value) -> bool {
    let has_none = |Ingress { metadata, spec, .. }| {
        spec.class_name.is_none() && metadata.annotations.get(INGRESS_CLASS).is_none()
    };
    request.operation == Operation::Create
        && is(request, GROUP, "ingresses")
        && has_none(Ingress::from_tree(ingress))
}

/// Sets the default class.
pub(crate) fn admit(ingress: &mut Value, all: &[Arc<Object>]) {
    let newest = newest_marked(all, &[DEFAULT_INGRESS_CLASS]);
    if let (Some(name), Some(spec)) = (newest, ingress.get_mut("spec").and_then(Value::as_object_mut)) {
        spec.insert("ingressClassName".into(), name.into());
    }
}
