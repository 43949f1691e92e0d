//! PodCertificateRequests (KEP-4317): a node asks a signer for the certificate of a pod. Admission checks who may ask and who may
//! answer, and compares the start of a certificate with the clock.

use super::{pem, signer};
use crate::columns::{Field, NAME, Text, Whole, label_text, string};
use serde_json::Value;
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::certificates::Request;
use skep_object::conditions::is_true;
use skep_object::names::dns1123_subdomain;
use skep_object::validation::{ANNOTATIONS_MAX, At, Errors, conditions, same, text};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

/// PodCertificateRequests.
#[derive(Debug, Default)]
pub struct PodCertificateRequest;

/// Minimum lifetime of a certificate in seconds.
pub(crate) const MIN_LIFETIME: i64 = 60 * 60;
const DAY: i64 = 24 * 60 * 60;
/// Minimum distance of `beginRefreshAt` from both ends of the lifetime, in seconds.
const REFRESH_MARGIN: i64 = 10 * 60;
/// Maximum sizes in bytes.
const UID_MAX: usize = 128;
const REQUEST_MAX: usize = 10 << 10;
const CHAIN_MAX: usize = 100 << 10;
/// The types of conditions, each of which ends a request.
const OUTCOMES: [&str; 3] = ["Issued", "Denied", "Failed"];
/// The fields of the status that describe the certificate.
const CERTIFICATE_FIELDS: [&str; 4] = ["certificateChain", "notBefore", "notAfter", "beginRefreshAt"];
/// Object identifiers of Ed25519, and of the curves P-256, P-384 and P-521.
const ED25519: &str = "1.3.101.112";
const CURVES: [&str; 3] = ["1.2.840.10045.3.1.7", "1.3.132.0.34", "1.3.132.0.35"];

/// Maximum lifetime of a signer's certificates in seconds.
pub(crate) fn max_lifetime(signer: &str) -> i64 {
    let domain = signer.split('/').next().unwrap_or_default();
    if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") { DAY } else { 91 * DAY }
}

/// Validates the annotations that a pod passes to its signer: each key has a domain.
pub(crate) fn user_annotations(errors: &mut Errors, at: &At<'_, '_>) {
    let mut size = 0;
    for (key, value) in at.entries() {
        size += key.len() + value.text().len();
        let key = key.to_lowercase();
        let mut wrong = text::qualified_name(&key);
        if wrong.is_empty() && !key.contains('/') {
            wrong.push("must be a domain-prefixed key (such as \"acme.io/foo\")".into());
        }
        for why in wrong {
            errors.add(|| FieldError::invalid(at.path(), key.as_str().into(), why));
        }
    }
    if size > ANNOTATIONS_MAX {
        errors.push(FieldError::too_long(at.path(), ANNOTATIONS_MAX));
    }
}

/// Whether an update changes the status of a request.
pub fn is_status_changed(new: &Value, old: &Value) -> bool {
    let is_changed = |field: &&str| !same(new["status"].get(field), old["status"].get(field));
    CERTIFICATE_FIELDS.iter().chain(&["conditions"]).any(is_changed)
}

/// Parses and validates `stubPKCS10Request`.
fn stub(at: &At<'_, '_>) -> Result<Request, FieldError> {
    let der = skep_object::go::base64(at.text()).unwrap_or_default();
    match der.len() {
        0 => return Err(FieldError::required(at.path(), "")),
        size if size > REQUEST_MAX => return Err(FieldError::too_long(at.path(), REQUEST_MAX)),
        _ => {}
    }
    let invalid = |why: &str| FieldError::invalid_unshown(at.path(), why);
    let malformed = || invalid("must be a valid PKCS#10 CSR");
    let request = Request::from_der(&der).map_err(|_| malformed())?;
    let (_, key) = SubjectPublicKeyInfo::from_der(&request.public_key).map_err(|_| malformed())?;
    match key.parsed() {
        _ if key.algorithm.algorithm.to_id_string() == ED25519 => {}
        Ok(PublicKey::EC(_)) => {
            let curve = key.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
            if !curve.is_some_and(|curve| CURVES.contains(&&*curve.to_id_string())) {
                return Err(invalid("elliptic public keys must use curve P256, P384, or P521"));
            }
        }
        Ok(PublicKey::RSA(key)) => {
            let bits = 8 * key.modulus.iter().skip_while(|byte| **byte == 0).count();
            if !matches!(bits, 3072 | 4096) {
                let why = "RSA keys must have modulus size 3072 or 4096";
                return Err(FieldError::invalid(at.path(), format!("{bits}-bit modulus").into(), why));
            }
        }
        _ => return Err(invalid("unknown public key type; supported types are Ed25519, ECDSA, and RSA")),
    }
    if request.signed { Ok(request) } else { Err(invalid("invalid signature")) }
}

/// Validates that there is at most one condition, and that it is a true outcome.
fn outcome(errors: &mut Errors, list: &At<'_, '_>) {
    let mut known = 0;
    for (i, condition) in list.items().enumerate() {
        // Upstream has a dot before the index.
        let path = |field: &str| list.path().child(&format!("[{i}]")).child(field);
        let (kind, status) = (condition.get("type").text(), condition.get("status").text());
        if !OUTCOMES.contains(&kind) {
            errors.add(|| FieldError::not_supported(path("type"), kind.into(), &OUTCOMES));
            continue;
        }
        known += 1;
        if known > 1 {
            let why = "There may be at most one condition with type \"Issued\", \"Denied\", or \"Failed\"";
            errors.add(|| FieldError::invalid(path("type"), kind.into(), why));
        }
        if status != "True" {
            errors.add(|| FieldError::not_supported(path("status"), status.into(), &["True"]));
        }
    }
    conditions(errors, list);
}

/// Validates the alternative names of an issued certificate.
fn alternative_names(errors: &mut Errors, chain: &At<'_, '_>, leaf: &X509Certificate<'_>) {
    let Ok(extension) = leaf.subject_alternative_name() else {
        return errors.invalid(chain, "leaf certificate does not parse as valid X.509");
    };
    let is_address = |text: &str| {
        let is_part = |part: &str| !part.is_empty() && !part.contains([' ', '@']);
        text.split_once('@').is_some_and(|(local, domain)| is_part(local) && is_part(domain))
    };
    for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
        let (shown, why) = match *name {
            GeneralName::DNSName("") => ("", "leaf certificate should not contain empty DNSName"),
            GeneralName::DNSName(name) if name.contains("..") => {
                (name, "leaf certificate's DNSName should not contain '..'")
            }
            GeneralName::DNSName(name) if name.starts_with('.') || name.ends_with('.') => {
                (name, "leaf certificate's DNSName should not start or end with '.'")
            }
            GeneralName::RFC822Name(address) if !is_address(address) => {
                (address, "leaf certificate should not contain invalid EmailAddress")
            }
            _ => continue,
        };
        errors.add(|| FieldError::invalid(chain.path(), shown.into(), why));
    }
}

/// Validates the times of a status against its certificate, and the lifetime against the requested maximum.
fn times(errors: &mut Errors, status: &At<'_, '_>, leaf: &X509Certificate<'_>, max: i64) {
    let [chain, not_before, not_after, refresh] = CERTIFICATE_FIELDS.map(|field| status.get(field));
    let second = |at: &At<'_, '_>| at.text().parse().ok().map(jiff::Timestamp::as_second);
    let (start, end) = (leaf.validity().not_before.timestamp(), leaf.validity().not_after.timestamp());
    for (at, field, expected) in [(&not_before, "NotBefore", start), (&not_after, "NotAfter", end)] {
        match second(at) {
            None => errors.required(at, "must be present and consistent with the issued certificate"),
            Some(given) if given == expected => {}
            Some(_) => {
                errors
                    .invalid(at, format!("must be set to the {field} time encoded in the leaf certificate"));
            }
        }
    }
    let mut lifetime =
        |why: String| errors.push(FieldError::invalid(chain.path(), (end - start).into(), why));
    if end - start < MIN_LIFETIME {
        return lifetime("leaf certificate lifetime must be >= 1 hour".into());
    }
    if end - start > max {
        return lifetime(format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({max})"));
    }
    match second(&refresh) {
        None => {
            errors.required(&refresh, "must be present and in the range [notbefore+10min, notafter-10min]")
        }
        Some(at) if at < start + REFRESH_MARGIN => {
            errors.invalid(&refresh, "must be at least 10 minutes after status.notBefore");
        }
        Some(at) if at > end - REFRESH_MARGIN => {
            errors.invalid(&refresh, "must be at least 10 minutes before status.notAfter");
        }
        Some(_) => {}
    }
}

/// Validates the status of a request that is being issued.
fn issued(errors: &mut Errors, status: &At<'_, '_>, spec: &At<'_, '_>) {
    let chain = status.get("certificateChain");
    if chain.text().len() > CHAIN_MAX {
        return errors.push(FieldError::too_long(chain.path(), CHAIN_MAX));
    }
    let blocks = pem::blocks(chain.text());
    let Some((leaf, intermediates)) = blocks.split_first() else {
        return errors.invalid(&chain, "issued certificate chain must contain at least one certificate");
    };
    if !blocks.iter().all(pem::Block::is_certificate) {
        return errors
            .invalid(&chain, "issued certificate chain must consist entirely of CERTIFICATE PEM blocks");
    }
    let Some(leaf) = leaf.parse() else {
        return errors.invalid(&chain, "leaf certificate does not parse as valid X.509");
    };
    alternative_names(errors, &chain, &leaf);
    match stub(&spec.get("stubPKCS10Request")) {
        Ok(request) if request.public_key == leaf.public_key().raw => {}
        Ok(_) => {
            return errors.invalid(&chain, "leaf certificate was not issued to the requested public key");
        }
        Err(error) => return errors.push(error),
    }
    times(errors, status, &leaf, spec.get("maxExpirationSeconds").int().unwrap_or(DAY));
    if intermediates.iter().any(|block| block.parse().is_none()) {
        errors.invalid(&chain, "intermediate certificate does not parse as valid X.509");
    }
}

/// The outcome of a request, if it has one.
fn state(request: &Value) -> Option<&'static str> {
    OUTCOMES.into_iter().find(|kind| is_true(request, kind))
}

impl Strategy for PodCertificateRequest {
    fn prepare_status_update(&self, new: &mut Value, old: &Value) {
        crate::keep_all_but_status(new, old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let of = spec.get("signerName");
        signer(&mut errors, &of);
        user_annotations(&mut errors, &spec.get("unverifiedUserAnnotations"));
        for fields in
            [["podName", "podUID"], ["serviceAccountName", "serviceAccountUID"], ["nodeName", "nodeUID"]]
        {
            let [name, uid] = fields.map(|field| spec.get(field));
            errors.text(&name, dns1123_subdomain(name.text(), false));
            if uid.text().is_empty() {
                errors.text(&uid, vec!["must not be empty".into()]);
            } else if uid.text().len() > UID_MAX {
                errors.push(FieldError::too_long(uid.path(), UID_MAX));
            }
        }
        let (seconds, max) = (spec.get("maxExpirationSeconds"), max_lifetime(of.text()));
        match seconds.int() {
            None => errors.required(&seconds, "must be set"),
            Some(given) if (MIN_LIFETIME..=max).contains(&given) => {}
            Some(_) => errors.invalid(&seconds, format!("must be in the range [{MIN_LIFETIME}, {max}]")),
        }
        errors.extend(stub(&spec.get("stubPKCS10Request")).err());
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        errors.immutable(&At::root(new).get("spec"), &At::root(old).get("spec"));
        errors.done()
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(new);
        let status = root.get("status");
        outcome(&mut errors, &status.get("conditions"));
        if !errors.is_empty() || !is_status_changed(new, old) {
            return errors.done();
        }
        let why = match (state(old), state(new)) {
            (Some(_), _) => "immutable after PodCertificateRequest is issued, denied, or failed",
            (None, None) => {
                "status is immutable unless transitioning to \"Issued\", \"Denied\", or \"Failed\""
            }
            (None, Some("Issued")) => {
                issued(&mut errors, &status, &root.get("spec"));
                return errors.done();
            }
            _ if CERTIFICATE_FIELDS.iter().all(|field| status.get(field).is_empty()) => return Vec::new(),
            _ => {
                "non-condition status fields must be empty when denying or failing the PodCertificateRequest"
            }
        };
        vec![FieldError::invalid_unshown(status.path(), why)]
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string("PodName", "The pod that gets the certificate.", Text("/spec/podName")),
    string("ServiceAccountName", "The service account of the pod.", Text("/spec/serviceAccountName")),
    string("NodeName", "The node of the pod.", Text("/spec/nodeName")),
    string("SignerName", "The requested signer.", Text("/spec/signerName")),
    string("State", "Pending, Issued, Denied or Failed.", Whole(|o| state(o).unwrap_or("Pending").into())),
    string(
        "UnverifiedUserAnnotations",
        "What the pod's author passes to the signer.",
        Field("/spec/unverifiedUserAnnotations", label_text),
    )
    .wide(),
];
