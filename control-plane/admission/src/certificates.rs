//! Admission of CertificateSigningRequests: sets the requesting user and the times of conditions, and implements
//! CertificateApproval, CertificateSigning and CertificateSubjectRestriction.

use super::{forbidden, list, text};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_auth::authz::Rbac;
use skep_auth::authz::rbac::Access;
use skep_kinds::certificates::REQUESTER_FIELDS;
use skep_object::certificates::{Request, signers};
use skep_object::time::rfc3339;
use skep_object::validation::same;
use skep_object::{Object, Status};
use skep_registry::hooks::{Operation, WriteRequest};
use std::collections::HashMap;

const GROUP: &str = "certificates.k8s.io";
/// Group that the `kube-apiserver-client` signer does not issue certificates for.
const MASTERS: &str = "system:masters";

fn applies_to(request: &WriteRequest<'_>) -> bool {
    request.resource.gvk.group == GROUP && request.resource.plural == "certificatesigningrequests"
}

/// Sets the fields that the client does not control.
pub(crate) fn admit(request: &WriteRequest<'_>, new: &mut Value, old: Option<&Object>, now: Timestamp) {
    if !applies_to(request) {
        return;
    }
    match (request.operation, request.subresource, old) {
        (Operation::Create, "", _) => {
            let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut) else { return };
            spec.retain(|key, _| !REQUESTER_FIELDS.contains(&key.as_str()));
            let user = request.user;
            spec.insert("username".into(), user.name.as_str().into());
            if !user.uid.is_empty() {
                spec.insert("uid".into(), user.uid.as_str().into());
            }
            if !user.groups.is_empty() {
                spec.insert("groups".into(), json!(user.groups));
            }
            if !user.extra.is_empty() {
                spec.insert("extra".into(), json!(user.extra));
            }
        }
        (Operation::Update, "approval" | "status", Some(old)) => {
            set_condition_times(new, &old.value(), &rfc3339(now))
        }
        _ => {}
    }
}

/// Sets the update and transition times of conditions.
fn set_condition_times(new: &mut Value, old: &Value, now: &str) {
    let dated = list(old, "/status/conditions")
        .iter()
        .rev()
        .filter(|was| !text(was, "/lastTransitionTime").is_empty());
    let times: HashMap<_, _> = dated
        .map(|was| ([text(was, "/type"), text(was, "/status")], text(was, "/lastTransitionTime")))
        .collect();
    let conditions = new.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten().filter_map(Value::as_object_mut) {
        let empty = |value: Option<&Value>| value.and_then(Value::as_str).unwrap_or_default().is_empty();
        if empty(condition.get("lastUpdateTime")) {
            condition.insert("lastUpdateTime".into(), now.into());
        }
        if empty(condition.get("lastTransitionTime")) {
            let key = ["type", "status"]
                .map(|field| condition.get(field).and_then(Value::as_str).unwrap_or_default());
            let since = times.get(&key).map_or(now, |since| since).to_owned();
            condition.insert("lastTransitionTime".into(), since.into());
        }
    }
}

/// Rejects requests, approvals and signatures that the user is not permitted to make.
pub(crate) fn check(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    rbac: &Rbac,
) -> Result<(), Status> {
    if !applies_to(request) {
        return Ok(());
    }
    match (request.operation, request.subresource, old) {
        (Operation::Create, "", _) => check_subject(request, new),
        (Operation::Update, "approval", Some(old)) => {
            check_permission(request, rbac, "approve", text(&old.value(), "/spec/signerName"))
        }
        (Operation::Update, "status", Some(old)) => {
            let old = old.value();
            let unchanged = |pointer: &str| same(new.pointer(pointer), old.pointer(pointer));
            if unchanged("/status/certificate") && unchanged("/status/conditions") {
                return Ok(());
            }
            check_permission(request, rbac, "sign", text(&old, "/spec/signerName"))
        }
        _ => Ok(()),
    }
}

fn check_subject(request: &WriteRequest<'_>, new: &Value) -> Result<(), Status> {
    if text(new, "/spec/signerName") != signers::CLIENT {
        return Ok(());
    }
    let requested = Request::from_base64(text(new, "/spec/request"))
        .map_err(|why| forbidden(request, format!("failed to parse CSR: {why}")))?;
    if requested.organizations.iter().any(|group| group == MASTERS) {
        let why = format!("use of {} signer with {MASTERS} group is not allowed", signers::CLIENT);
        return Err(forbidden(request, why));
    }
    Ok(())
}

/// Checks the permission to approve or sign for a signer, or for all signers of its domain.
fn check_permission(request: &WriteRequest<'_>, rbac: &Rbac, verb: &str, signer: &str) -> Result<(), Status> {
    let holds = |name: &str| {
        let attributes = Access::Resource {
            verb,
            group: GROUP,
            resource: "signers",
            subresource: "",
            namespace: "",
            name,
            fields: "",
        };
        rbac.decide(request.user, &attributes).is_ok()
    };
    let domain = signer.split('/').next().unwrap_or_default();
    if holds(signer) || holds(&format!("{domain}/*")) {
        return Ok(());
    }
    Err(forbidden(request, format!("user not permitted to {verb} requests with signerName {signer:?}")))
}
