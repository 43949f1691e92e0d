//! Approval, signing and expiry of requests; pure functions.

use super::usages;
use crate::expiry::Lifetime;
use base64::{Engine, engine::general_purpose::STANDARD};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use skep_object::certificates::{Request, expiry_of_chain, signers};
use skep_object::json::list;
use skep_views::certificates::SigningRequest;

/// A permission that the requester must have for the request to be approved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Review {
    /// The subresource of CertificateSigningRequests that stands for the permission.
    pub(super) subresource: &'static str,
    /// The message of the approval.
    pub(super) message: &'static str,
}

const SELF_NODE_CLIENT: Review = Review {
    subresource: "selfnodeclient",
    message: "Auto approving self kubelet client certificate after SubjectAccessReview.",
};
const NODE_CLIENT: Review = Review {
    subresource: "nodeclient",
    message: "Auto approving kubelet client certificate after SubjectAccessReview.",
};

/// Issued, failed and denied requests are deleted after an hour, others after a day.
const FINISHED_TTL: SignedDuration = SignedDuration::from_hours(1);
const PENDING_TTL: SignedDuration = SignedDuration::from_hours(24);

fn has(request: &SigningRequest, kind: &str) -> bool {
    request.status.conditions.iter().any(|condition| condition.affirms(kind))
}

/// The parsed PKCS #10 request, if it is neither issued nor denied.
fn open(request: &SigningRequest) -> Option<Request> {
    let is_open = request.status.certificate.is_empty() && !has(request, "Denied");
    if is_open { Request::from_base64(&request.spec.request).ok() } else { None }
}

/// The parsed request, if it is neither approved nor denied.
pub(super) fn pending(request: &SigningRequest) -> Option<Request> {
    if has(request, "Approved") { None } else { open(request) }
}

/// The parsed request, if it is approved but neither issued nor failed.
pub(super) fn approved(request: &SigningRequest) -> Option<Request> {
    if has(request, "Approved") && !has(request, "Failed") { open(request) } else { None }
}

/// The permissions that allow a request, the narrower first; none unless it is for a kubelet client certificate.
pub(super) fn reviews(request: &SigningRequest, csr: &Request) -> Vec<Review> {
    let for_node = request.spec.signer_name == signers::KUBELET_CLIENT
        && signers::kubelet_client(csr, &usages(request)).is_ok();
    match (for_node, request.spec.username == csr.common_name.as_str()) {
        (false, _) => Vec::new(),
        (true, true) => vec![SELF_NODE_CLIENT, NODE_CLIENT],
        (true, false) => vec![NODE_CLIENT],
    }
}

/// Adds a condition with status `True`.
pub(super) fn add_condition(tree: &mut Value, kind: &str, reason: &str, message: &str) {
    let mut all = list(tree, "/status/conditions").to_vec();
    all.push(json!({"type": kind, "status": "True", "reason": reason, "message": message}));
    tree["status"]["conditions"] = all.into();
}

/// Sets the issued certificate.
pub(super) fn put_certificate(tree: &mut Value, pem: &str) {
    tree["status"]["certificate"] = STANDARD.encode(pem).into();
}

/// For how long a request is kept: at most until its certificate expires.
pub(super) fn lifetime(SigningRequest { metadata, status, .. }: &SigningRequest) -> Lifetime {
    let since = |kind: &str| Some(status.conditions.iter().find(|c| c.kind == kind)?.last_update_time);
    let issued = status.certificate.non_empty();
    let certificate = issued.and_then(|text| STANDARD.decode(text).ok());
    let (begin, length) = match since("Denied").or_else(|| since("Failed")) {
        Some(refused) => (refused?, FINISHED_TTL),
        None if status.conditions.is_empty() => (metadata.creation_timestamp?, PENDING_TTL),
        None => (since("Approved")??, if certificate.is_some() { FINISHED_TTL } else { PENDING_TTL }),
    };
    let valid = certificate.as_deref().and_then(expiry_of_chain).map(|end| end - begin.as_second());
    // A certificate that has ended before its approval shows that a clock was wrong.
    let valid = valid.filter(|seconds| *seconds > 0).map_or(length, SignedDuration::from_secs);
    Some((begin, length.min(valid).unsigned_abs()))
}

/// When a request that was not approved is checked again: after a quarter of its age, so that old requests cost little.
pub(super) fn recheck_after(request: &SigningRequest, now: Timestamp) -> std::time::Duration {
    let seconds =
        request.metadata.creation_timestamp.map_or(0, |created| now.duration_since(created).as_secs());
    std::time::Duration::from_secs((seconds / 4).clamp(2, 600).unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::view;

    fn now() -> Timestamp {
        "2026-05-02T12:00:00Z".parse().unwrap()
    }

    fn is_expired(tree: &Value, now: Timestamp) -> bool {
        lifetime(&view(tree)).is_some_and(|(begin, length)| begin + length < now)
    }

    fn csr(common_name: &str) -> Request {
        Request {
            common_name: common_name.into(),
            organizations: vec!["system:nodes".into()],
            signed: true,
            ..Request::default()
        }
    }

    fn object(signer: &str, user: &str) -> Value {
        json!({"metadata": {"name": "c", "creationTimestamp": "2026-05-02T11:00:00Z"}, "spec": {
            "signerName": signer, "username": user, "usages": ["digital signature", "client auth"]}})
    }

    #[test]
    fn kubelet_client_requests_need_one_of_two_permissions() {
        let node = "system:node:n1";
        assert_eq!(
            reviews(&view(&object(signers::KUBELET_CLIENT, node)), &csr(node)),
            [SELF_NODE_CLIENT, NODE_CLIENT]
        );
        assert_eq!(
            reviews(&view(&object(signers::KUBELET_CLIENT, "system:bootstrap:x")), &csr(node)),
            [NODE_CLIENT]
        );
        assert_eq!(reviews(&view(&object(signers::CLIENT, node)), &csr(node)), []);
        assert_eq!(reviews(&view(&object(signers::KUBELET_CLIENT, "ann")), &csr("ann")), []);
    }

    #[test]
    fn old_requests_are_deleted() {
        let with = |kind: &str, at: &str, certificate: &str| {
            let mut tree = object(signers::CLIENT, "ann");
            tree["status"] = json!({"certificate": certificate,
                "conditions": [{"type": kind, "status": "True", "lastUpdateTime": at}]});
            is_expired(&tree, now())
        };
        assert!(!with("Denied", "2026-05-02T11:30:00Z", ""));
        assert!(with("Denied", "2026-05-02T10:59:00Z", ""));
        assert!(with("Failed", "2026-05-02T10:59:00Z", ""));
        assert!(with("Approved", "2026-05-02T10:59:00Z", "AAAA"));
        assert!(!with("Approved", "2026-05-02T10:59:00Z", ""));
        assert!(with("Approved", "2026-05-01T10:59:00Z", ""));
        let mut pending = object(signers::CLIENT, "ann");
        assert!(!is_expired(&pending, now()));
        pending["metadata"]["creationTimestamp"] = "2026-05-01T11:00:00Z".into();
        assert!(is_expired(&pending, now()));
    }

    #[test]
    fn conditions_are_appended() {
        let mut tree = object(signers::CLIENT, "ann");
        add_condition(&mut tree, "Approved", "r", "m");
        add_condition(&mut tree, "Failed", "r", "m");
        let request: SigningRequest = view(&tree);
        assert_eq!(request.status.conditions.len(), 2);
        assert!(has(&request, "Approved") && has(&request, "Failed"));
        assert_eq!(approved(&request), None);
    }

    #[test]
    fn refused_requests_are_checked_less_often_with_age() {
        let tree = serde_json::json!({"metadata": {"creationTimestamp": "1970-01-02T00:00:00Z"}});
        let after =
            |age: i64| recheck_after(&view(&tree), Timestamp::from_second(86_400 + age).unwrap()).as_secs();
        assert_eq!([-3600, 0, 60, 86_400].map(after), [2, 2, 15, 600]);
    }
}
