//! NamespaceLifecycle: rejects creates in missing or terminating namespaces, and the deletion of system namespaces.

use super::forbidden;
use serde::Deserialize;
use skep_object::{GroupResource, Object, Status, StatusCause};
use skep_registry::hooks::{Operation, WriteRequest};
use std::borrow::Cow;

/// Namespaces that cannot be deleted.
const UNDELETABLE: [&str; 3] = ["default", "kube-system", "kube-public"];

/// Whether the namespace of a write must be checked. An object that has outlived its namespace can still be updated and deleted.
pub(crate) fn applies_to(request: &WriteRequest<'_>) -> bool {
    let row = request.resource;
    row.namespaced()
        && request.operation == Operation::Create
        && !(row.gvk.group == "authorization.k8s.io" && row.plural == "localsubjectaccessreviews")
}

/// The part of a namespace that every write reads.
#[derive(Deserialize)]
struct Namespace<'a> {
    #[serde(borrow)]
    status: Phase<'a>,
}

#[derive(Deserialize)]
struct Phase<'a> {
    #[serde(borrow)]
    phase: Cow<'a, str>,
}

fn is_terminating(namespace: &Object) -> bool {
    namespace.read::<Namespace<'_>>().is_ok_and(|namespace| namespace.status.phase == "Terminating")
}

pub(crate) fn admit(request: &WriteRequest<'_>, namespace: Option<&Object>) -> Result<(), Status> {
    let Some(found) = namespace else {
        return Err(Status::not_found(&GroupResource::new("", "namespaces"), request.namespace));
    };
    let terminating = found.meta().deleting() || is_terminating(found);
    if !terminating {
        return Ok(());
    }
    let name = request.namespace;
    let mut status = forbidden(
        request,
        format!("unable to create new content in namespace {name} because it is being terminated"),
    );
    if let Some(details) = &mut status.details {
        details.causes.push(StatusCause {
            reason: "NamespaceTerminating".into(),
            message: format!("namespace {name} is being terminated"),
            field: "metadata.namespace".into(),
        });
    }
    Err(status)
}

pub(crate) fn validate_delete(request: &WriteRequest<'_>) -> Result<(), Status> {
    let deleted = request.operation == Operation::Delete && super::is(request, "", "namespaces");
    if deleted && UNDELETABLE.contains(&request.name) {
        return Err(forbidden(request, "this namespace may not be deleted"));
    }
    Ok(())
}
