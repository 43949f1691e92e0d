//! Approval, signing and expiry of requests; pure functions.

use super::parse_request;
use crate::expiry::Lifetime;
use base64::{Engine, engine::general_purpose::STANDARD};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use skep_object::certificates::{Request, expiry_of_chain, signers};
use skep_object::json::{list, texts};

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

fn conditions(tree: &Value) -> &[Value] {
    list(tree, "/status/conditions")
}

fn has(tree: &Value, kind: &str) -> bool {
    conditions(tree).iter().any(|c| c["type"] == kind && c["status"] == "True")
}

fn issued(tree: &Value) -> Option<&str> {
    tree.pointer("/status/certificate").and_then(Value::as_str).filter(|text| !text.is_empty())
}

/// The parsed request, if it is neither approved nor denied.
pub(super) fn pending(tree: &Value) -> Option<Request> {
    let open = issued(tree).is_none() && !has(tree, "Approved") && !has(tree, "Denied");
    if open { parse_request(tree) } else { None }
}

/// The parsed request, if it is approved but neither issued nor failed.
pub(super) fn approved(tree: &Value) -> Option<Request> {
    let ready =
        has(tree, "Approved") && !has(tree, "Denied") && !has(tree, "Failed") && issued(tree).is_none();
    if ready { parse_request(tree) } else { None }
}

/// The permissions that allow a request, the narrower first; none unless it is for a kubelet client certificate.
pub(super) fn reviews(tree: &Value, csr: &Request) -> Vec<Review> {
    let for_node = tree["spec"]["signerName"] == signers::KUBELET_CLIENT
        && signers::kubelet_client(csr, &texts(tree, "/spec/usages")).is_ok();
    match (for_node, tree["spec"]["username"] == csr.common_name.as_str()) {
        (false, _) => Vec::new(),
        (true, true) => vec![SELF_NODE_CLIENT, NODE_CLIENT],
        (true, false) => vec![NODE_CLIENT],
    }
}

/// Adds a condition with status `True`.
pub(super) fn add_condition(tree: &mut Value, kind: &str, reason: &str, message: &str) {
    let mut all = conditions(tree).to_vec();
    all.push(json!({"type": kind, "status": "True", "reason": reason, "message": message}));
    tree["status"]["conditions"] = all.into();
}

/// Sets the issued certificate.
pub(super) fn put_certificate(tree: &mut Value, pem: &str) {
    tree["status"]["certificate"] = STANDARD.encode(pem).into();
}

/// For how long a request is kept: at most until its certificate expires.
pub(super) fn lifetime(tree: &Value) -> Lifetime {
    let since = |kind: &str| Some(&conditions(tree).iter().find(|c| c["type"] == kind)?["lastUpdateTime"]);
    let certificate = issued(tree).and_then(|text| STANDARD.decode(text).ok());
    let (begin, length) = match since("Denied").or_else(|| since("Failed")) {
        Some(refused) => (refused, FINISHED_TTL),
        None if conditions(tree).is_empty() => (&tree["metadata"]["creationTimestamp"], PENDING_TTL),
        None => (since("Approved")?, if certificate.is_some() { FINISHED_TTL } else { PENDING_TTL }),
    };
    let begin: Timestamp = begin.as_str()?.parse().ok()?;
    let valid = certificate.as_deref().and_then(expiry_of_chain).map(|end| end - begin.as_second());
    // A certificate that has ended before its approval shows that a clock was wrong.
    let valid = valid.filter(|seconds| *seconds > 0).map_or(length, SignedDuration::from_secs);
    Some((begin, length.min(valid).unsigned_abs()))
}

/// When a request that was not approved is checked again: after a quarter of its age, so that old requests cost little.
pub(super) fn recheck_after(tree: &Value, now: Timestamp) -> std::time::Duration {
    let seconds = age(&tree["metadata"]["creationTimestamp"], now).unwrap_or_default().as_secs();
    std::time::Duration::from_secs((seconds / 4).clamp(2, 600).unsigned_abs())
}

/// The time since a timestamp of an object.
fn age(at: &Value, now: Timestamp) -> Option<SignedDuration> {
    Some(now.duration_since(at.as_str()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-05-02T12:00:00Z".parse().unwrap()
    }

    fn is_expired(tree: &Value, now: Timestamp) -> bool {
        lifetime(tree).is_some_and(|(begin, length)| begin + length < now)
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
            reviews(&object(signers::KUBELET_CLIENT, node), &csr(node)),
            [SELF_NODE_CLIENT, NODE_CLIENT]
        );
        assert_eq!(
            reviews(&object(signers::KUBELET_CLIENT, "system:bootstrap:x"), &csr(node)),
            [NODE_CLIENT]
        );
        assert_eq!(reviews(&object(signers::CLIENT, node), &csr(node)), []);
        assert_eq!(reviews(&object(signers::KUBELET_CLIENT, "ann"), &csr("ann")), []);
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
        assert_eq!(conditions(&tree).len(), 2);
        assert!(has(&tree, "Approved") && has(&tree, "Failed"));
        assert_eq!(approved(&tree), None);
    }

    #[test]
    fn refused_requests_are_checked_less_often_with_age() {
        let tree = serde_json::json!({"metadata": {"creationTimestamp": "1970-01-02T00:00:00Z"}});
        let after = |age: i64| recheck_after(&tree, Timestamp::from_second(86_400 + age).unwrap()).as_secs();
        assert_eq!([-3600, 0, 60, 86_400].map(after), [2, 2, 15, 600]);
    }
}
