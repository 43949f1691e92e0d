//! Admission of the group `certificates.k8s.io`. Sets the requesting user and the times of conditions in CertificateSigningRequests,
//! implements CertificateApproval, CertificateSigning, CertificateSubjectRestriction and ClusterTrustBundleAttest, and guards the
//! status of PodCertificateRequests. It also counts whether signers grant the lifetimes that are requested.

use super::escalation::differs_only_for_gc;
use super::{access, forbidden, is};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_auth::authz::Rbac;
use skep_kinds::certificates::REQUESTER_FIELDS;
use skep_metrics::{Exposition, Numbers};
use skep_object::certificates::{Request, lifetime_of_chain, signers};
use skep_object::time::rfc3339;
use skep_object::validation::same;
use skep_object::{FieldError, Object, Status};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::certificates::SigningRequest;
use skep_views::{FromTree as _, Text, View as _, views};
use std::collections::HashMap;

const GROUP: &str = "certificates.k8s.io";
/// Group that the `kube-apiserver-client` signer does not issue certificates for.
const MASTERS: &str = "system:masters";
/// The start of a new pod certificate must be closer than this to the server's time, in seconds.
const CLOCK_SKEW: i64 = 5 * 60;

views! {
    /// An object of any kind that names a signer.
    struct Signed: View {
        signer: Text = "spec" / "signerName",
        /// Only for PodCertificateRequests.
        not_before: Text = "status" / "notBefore",
    }

    struct Dated: View {
        conditions: Box<[DatedCondition]> = "status" / "conditions",
    }

    struct DatedCondition {
        kind: Text = "type",
        status: Text = "status",
        updated: Text = "lastUpdateTime",
        since: Text = "lastTransitionTime",
    }
}

fn applies_to(request: &WriteRequest<'_>) -> bool {
    request.resource.gvk.group == GROUP && request.resource.plural == "certificatesigningrequests"
}

/// Counts the certificates for which a lifetime was requested, with upstream's names and labels.
pub(crate) struct Lifetimes {
    requested: Numbers<1>,
    honored: Numbers<1>,
}

impl Default for Lifetimes {
    fn default() -> Self {
        Lifetimes {
            requested: Numbers::counter(
                "apiserver_certificates_registry_csr_requested_duration_total",
                ["signerName"],
                "Issued certificates for which a lifetime was requested.",
            ),
            honored: Numbers::counter(
                "apiserver_certificates_registry_csr_honored_duration_total",
                ["signerName"],
                "Issued certificates that have the requested lifetime.",
            ),
        }
    }
}

impl Lifetimes {
    /// Counts a write if it has added the certificate to a request.
    pub(crate) fn count(&self, request: &WriteRequest<'_>, new: &Object, old: Option<&Object>) {
        if !applies_to(request)
            || old.is_none_or(|old| !SigningRequest::decode(old).status.certificate.is_empty())
        {
            return;
        }
        let SigningRequest { spec, status, .. } = SigningRequest::decode(new);
        let Some(wanted) = spec.expiration_seconds.filter(|_| !status.certificate.is_empty()) else { return };
        // Requests can name any signer, and must not add series without a bound.
        let known = [signers::CLIENT, signers::KUBELET_CLIENT, signers::KUBELET_SERVING, signers::LEGACY];
        let signer = known.into_iter().find(|name| spec.signer_name == *name).unwrap_or("other");
        self.requested.add([signer], 1);
        // Signers date a certificate back, and may round its lifetime.
        let is_near = |granted: i64| (granted - wanted).abs() < CLOCK_SKEW + wanted / 20;
        if lifetime_of_chain(&status.certificate).is_some_and(is_near) {
            self.honored.add([signer], 1);
        }
    }

    pub(crate) fn expose(&self, out: &mut Exposition) {
        self.honored.expose(out);
        self.requested.expose(out);
    }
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
            set_condition_times(new, &Dated::decode(old), &rfc3339(now))
        }
        _ => {}
    }
}

/// Sets the update and transition times of conditions.
fn set_condition_times(new: &mut Value, old: &Dated, now: &str) {
    let dated = old.conditions.iter().rev().filter(|was| !was.since.is_empty());
    let times: HashMap<_, _> = dated.map(|was| ([&*was.kind, &*was.status], &*was.since)).collect();
    let conditions = new.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten() {
        let given = DatedCondition::from_tree(condition);
        let Some(condition) = condition.as_object_mut() else { continue };
        if given.updated.is_empty() {
            condition.insert("lastUpdateTime".into(), now.into());
        }
        if given.since.is_empty() {
            let since = times.get(&[&*given.kind, &*given.status]).copied().unwrap_or(now);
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
            check_permission(request, rbac, "approve", &Signed::decode(old).signer)
        }
        (Operation::Update, "status", Some(old)) => {
            let old = old.value();
            let unchanged = |pointer: &str| same(new.pointer(pointer), old.pointer(pointer));
            if unchanged("/status/certificate") && unchanged("/status/conditions") {
                return Ok(());
            }
            check_permission(request, rbac, "sign", &Signed::from_tree(&old).signer)
        }
        _ => Ok(()),
    }
}

fn check_subject(request: &WriteRequest<'_>, new: &Value) -> Result<(), Status> {
    let spec = SigningRequest::from_tree(new).spec;
    if spec.signer_name != signers::CLIENT {
        return Ok(());
    }
    let requested = Request::from_base64(&spec.request)
        .map_err(|why| forbidden(request, format!("failed to parse CSR: {why}")))?;
    if requested.organizations.iter().any(|group| group == MASTERS) {
        let why = format!("use of {} signer with {MASTERS} group is not allowed", signers::CLIENT);
        return Err(forbidden(request, why));
    }
    Ok(())
}

/// Rejects a ClusterTrustBundle of a signer for which the user may not attest.
pub(crate) fn check_bundle(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    rbac: &Rbac,
) -> Result<(), Status> {
    if !is(request, GROUP, "clustertrustbundles") {
        return Ok(());
    }
    let signer = &*Signed::from_tree(new).signer;
    if signer.is_empty()
        || old.is_some_and(|old| differs_only_for_gc(new, &old.value()))
        || is_permitted(request, rbac, "attest", signer)
    {
        return Ok(());
    }
    Err(forbidden(request, format!("user not permitted to attest for signerName {signer:?}")))
}

/// Rejects a change of a PodCertificateRequest's status by a user who may not sign, and a certificate that does not start now.
pub(crate) fn check_pod_status(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    rbac: &Rbac,
    now: Timestamp,
) -> Result<(), Status> {
    let Some(old) = old.filter(|_| is(request, GROUP, "podcertificaterequests/status")) else {
        return Ok(());
    };
    let old = old.value();
    if !skep_kinds::certificates::is_status_changed(new, &old) {
        return Ok(());
    }
    let (signer, start) = (&*Signed::from_tree(&old).signer, &*Signed::from_tree(new).not_before);
    let is_far = |start: Timestamp| (start.as_second() - now.as_second()).abs() >= CLOCK_SKEW;
    let error = if start.parse().is_ok_and(is_far) {
        let why = "must be set to within 5 minutes of kube-apiserver's current time";
        FieldError::invalid("status.notBefore", start.into(), why)
    } else if !is_permitted(request, rbac, "sign", signer) {
        let why = format!("User {:?} is not permitted to \"sign\" for signer {signer:?}", request.user.name);
        FieldError::forbidden("spec.signerName", why)
    } else {
        return Ok(());
    };
    Err(Status::invalid(&request.resource.gvk, request.name, &[error]))
}

fn check_permission(request: &WriteRequest<'_>, rbac: &Rbac, verb: &str, signer: &str) -> Result<(), Status> {
    if is_permitted(request, rbac, verb, signer) {
        return Ok(());
    }
    Err(forbidden(request, format!("user not permitted to {verb} requests with signerName {signer:?}")))
}

/// Whether the user may approve, sign or attest for a signer, or for all signers of its domain.
fn is_permitted(request: &WriteRequest<'_>, rbac: &Rbac, verb: &str, signer: &str) -> bool {
    let holds =
        |name: &str| rbac.decide(request.user, &access(verb, [GROUP, "signers", ""], ["", name])).is_ok();
    let domain = signer.split('/').next().unwrap_or_default();
    holds(signer) || holds(&format!("{domain}/*"))
}
