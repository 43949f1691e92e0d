//! What a PodCertificateRequest contains, what its status means, and which files follow from it. Pure: no clock or I/O.

use super::key::Key;
use crate::pem;
use base64::{Engine, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection};
use serde_json::{Value, json};
use skep_pods_lifecycle::pod::sandbox::id;
use skep_views::{Condition, ObjectMeta, Text, views};
use std::collections::BTreeMap;
use std::time::Duration;

/// A certificate is kept at least this long, so that a signer with a wrong clock causes no flood of requests.
const SHORTEST_USE: Duration = Duration::from_secs(60);

views! {
    /// A PodCertificateRequest.
    pub(super) struct Request: View {
        created: Option<Timestamp> = "metadata" / "creationTimestamp",
        status: RequestStatus = "status",
    }

    pub(super) struct RequestStatus {
        conditions: Box<[Condition]> = "conditions",
        chain: Text = "certificateChain",
        begin_refresh_at: Option<Timestamp> = "beginRefreshAt",
        not_after: Option<Timestamp> = "notAfter",
    }
}

/// The contents of a source's files, by path.
pub(super) type Files = BTreeMap<String, String>;

/// A request for the key of a pod. `account` and `node` are the pod's ServiceAccount and Node.
pub(super) fn request(
    pod: &Pod,
    source: &PodCertificateProjection,
    account: &ObjectMeta,
    node: &ObjectMeta,
    key: &Key,
) -> Value {
    let pod = id(pod);
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": pod.name, "uid": pod.uid});
    let mut spec = json!({
        "signerName": source.signer_name,
        "podName": pod.name, "podUID": pod.uid,
        "serviceAccountName": account.name, "serviceAccountUID": account.uid,
        "nodeName": node.name, "nodeUID": node.uid,
        "stubPKCS10Request": STANDARD.encode(&key.request),
    });
    if let Some(seconds) = source.max_expiration_seconds {
        spec["maxExpirationSeconds"] = seconds.into();
    }
    if let Some(annotations) = &source.user_annotations {
        spec["unverifiedUserAnnotations"] = json!(annotations);
    }
    json!({"metadata": {"generateName": "req-", "ownerReferences": [owner]}, "spec": spec})
}

/// A certificate for the key. Its times count from the creation of the request, so the node's wall clock has no effect on them.
pub(super) struct Issued {
    /// The certificate and the intermediate ones, in PEM.
    pub(super) chain: String,
    pub(super) refresh_after: Duration,
    pub(super) expires_after: Duration,
}

/// Why a request yields no certificate.
pub(super) struct Refusal {
    /// The reason of the event.
    pub(super) reason: &'static str,
    /// The rest of a sentence that begins with the request's name.
    pub(super) what: String,
}

/// The signer's answer to a request; `None` while there is none.
pub(super) fn answer(request: &Request, key: &Key) -> Option<Result<Issued, Refusal>> {
    let condition = |kind: &str| request.status.conditions.iter().find(|one| one.kind == kind);
    for (reason, what) in [("Denied", "was denied"), ("Failed", "failed")] {
        if let Some(Condition { reason: cause, message, .. }) = condition(reason) {
            return Some(Err(Refusal {
                reason,
                what: format!("{what}, reason={cause:?}, message={message:?}"),
            }));
        }
    }
    condition("Issued")?;
    let unusable =
        |why| Refusal { reason: "Failed", what: format!("was issued, but {why}: correct the signer") };
    Some(issued(request, key).map_err(unusable))
}

fn issued(request: &Request, key: &Key) -> Result<Issued, &'static str> {
    const INVALID: &str = "its certificateChain is invalid";
    let status = &request.status;
    let chain = pem::decode(&status.chain).map_err(|_| INVALID)?;
    let (_, leaf) =
        x509_parser::parse_x509_certificate(chain.first().ok_or(INVALID)?).map_err(|_| INVALID)?;
    if *leaf.public_key().subject_public_key.data != *key.public {
        return Err("its certificate is for another key");
    }
    let after = |time: Option<Timestamp>| {
        Some(Duration::try_from(time?.duration_since(request.created?)).unwrap_or_default())
    };
    let (refresh_after, expires_after) = after(status.begin_refresh_at)
        .zip(after(status.not_after))
        .ok_or("it lacks beginRefreshAt or notAfter")?;
    if expires_after.is_zero() {
        return Err("its certificate has expired");
    }
    let refresh_after = refresh_after.min(expires_after).max(SHORTEST_USE);
    Ok(Issued { chain: pem::encode(&chain), refresh_after, expires_after })
}

/// The paths of a source's files, each with its contents for this key and chain.
pub(super) fn files(source: &PodCertificateProjection, key: &str, chain: &str) -> Files {
    let all = [
        (&source.credential_bundle_path, format!("{key}{chain}")),
        (&source.key_path, key.to_owned()),
        (&source.certificate_chain_path, chain.to_owned()),
    ];
    all.into_iter().filter_map(|(path, text)| Some((path.clone().filter(|p| !p.is_empty())?, text))).collect()
}

/// When the certificate in a source's files expires; `None` if they contain only the key.
pub(super) fn expiry(files: &Files) -> Option<Timestamp> {
    let leaf = files.values().find_map(|text| pem::decode(text).ok()?.into_iter().next())?;
    let (_, leaf) = x509_parser::parse_x509_certificate(&leaf).ok()?;
    Timestamp::from_second(leaf.validity().not_after.timestamp()).ok()
}
