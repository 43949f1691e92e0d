//! CertificateSigningRequests: requests for certificates, their approval, and the certificates. The other kinds of the group have
//! files of their own.
//!
//! Admission sets the requesting user and the times of conditions; values from clients are ignored.

mod bundle;
pub(crate) mod pem;
mod pod_request;
#[cfg(test)]
mod pod_tests;
#[cfg(test)]
mod tests;

pub use bundle::ClusterTrustBundle;
pub(crate) use bundle::bundle_name;
pub(crate) use pod_request::{MIN_LIFETIME, max_lifetime, user_annotations};
pub use pod_request::{PodCertificateRequest, is_status_changed};

use super::columns::{AGE, Field, NAME, Text, TextOr, Whole, string};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use skep_api::table::human_duration;
use skep_api::{Column, Context, Strategy};
use skep_object::FieldError;
use skep_object::certificates::{Request, signers};
use skep_object::names::{dns1123_label, dns1123_subdomain, path_segment};
use skep_object::validation::{At, Errors, same};
use std::collections::BTreeSet;

/// CertificateSigningRequests.
#[derive(Debug, Default)]
pub struct CertificateSigningRequest;

/// Valid key usages, sorted.
const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

/// Fields of the spec that describe the requesting user; set by admission.
pub const REQUESTER_FIELDS: [&str; 4] = ["username", "uid", "groups", "extra"];
/// Conditions that can be set only through `approval`.
const DECIDED: [&str; 2] = ["Approved", "Denied"];
/// Conditions that can only be `True` and cannot be removed.
const FINAL: [&str; 3] = ["Approved", "Denied", "Failed"];
/// Minimum of `expirationSeconds`.
const LEAST_SECONDS: i64 = 600;
/// Maximum lengths of a signer's domain and of its path.
const DOMAIN_MAX: usize = 253;
const PATH_MAX: usize = DOMAIN_MAX + 63 + 1;

/// The part of the object that an update may change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Main,
    Approval,
    Status,
}

fn conditions<'a>(object: &'a Value, kind: &str) -> Vec<&'a Value> {
    let list = object.pointer("/status/conditions").and_then(Value::as_array);
    list.into_iter().flatten().filter(|condition| condition["type"] == kind).collect()
}

fn request(errors: &mut Errors, spec: &At<'_, '_>) {
    let at = spec.get("request");
    match Request::from_base64(at.text()) {
        Ok(request) if request.signed => {}
        Ok(_) => errors.invalid(&at, "x509: the signature is not that of the key"),
        Err(why) => errors.invalid(&at, why.to_string()),
    }
    let usages = spec.get("usages");
    if usages.is_empty() {
        errors.required(&usages, "");
    }
    let mut seen = BTreeSet::new();
    for usage in usages.items() {
        if !USAGES.contains(&usage.text()) {
            errors.not_supported(&usage, &USAGES);
        }
        if !seen.insert(usage.text()) {
            errors.duplicate(&usage);
        }
    }
    match spec.get("signerName") {
        at if at.text() == signers::LEGACY => {
            errors.invalid(&at, "the legacy signerName is not allowed via this API version");
        }
        at => signer(errors, &at),
    }
    let seconds = spec.get("expirationSeconds");
    if seconds.int().is_some_and(|seconds| seconds < LEAST_SECONDS) {
        errors.invalid(&seconds, "may not specify a duration less than 600 seconds (10 minutes)");
    }
}

/// `example.com/signer-name`.
pub(crate) fn signer(errors: &mut Errors, at: &At<'_, '_>) {
    let text = at.text();
    if text.is_empty() {
        return errors.required(at, "");
    }
    let segments: Vec<&str> = text.split('/').collect();
    let [domain, path] = segments[..] else {
        let why = "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        return errors.invalid(at, why);
    };
    let mut invalid =
        |value: &str, why: String| errors.push(FieldError::invalid(at.path(), value.into(), why));
    let label = |rule: fn(&str, bool) -> Vec<String>, text: &str| -> Option<String> {
        let wrong =
            text.split('.').find_map(|label| rule(label, false).into_iter().next().map(|why| (label, why)));
        wrong.map(|(label, why)| format!("validating label {label:?}: {why}"))
    };
    if let Some(why) = label(dns1123_label, domain) {
        invalid(domain, why);
    }
    if !domain.contains('.') {
        invalid(domain, "should be a domain with at least two segments separated by dots".into());
    }
    if let Some(why) = label(dns1123_subdomain, path) {
        invalid(path, why);
    }
    for (text, max) in [(domain, DOMAIN_MAX), (path, PATH_MAX)] {
        if text.len() > max {
            errors.push(FieldError::too_long(at.path(), max));
        }
    }
}

fn status(errors: &mut Errors, root: &At<'_, '_>) {
    let status = root.get("status");
    let list = status.get("conditions");
    let (mut seen, mut decided) = (BTreeSet::new(), BTreeSet::new());
    for condition in list.items() {
        let (kind, value) = (condition.get("type"), condition.get("status"));
        if kind.text().is_empty() {
            errors.required(&kind, "");
        }
        let known: &[&str] =
            if FINAL.contains(&kind.text()) { &["True"] } else { &["False", "True", "Unknown"] };
        errors.one_of(&value, known);
        if DECIDED.contains(&kind.text()) {
            decided.insert(kind.text());
            if decided.len() == DECIDED.len() {
                let why = "Approved and Denied conditions are mutually exclusive";
                errors.push(FieldError::invalid(list.path(), kind.text().into(), why));
            }
        }
        if !seen.insert(kind.text()) {
            errors.duplicate(&kind);
        }
    }
    let certificate = status.get("certificate");
    let pem = STANDARD.decode(certificate.text()).unwrap_or_default();
    if let Some(why) = skep_object::certificates::chain_fault(&pem) {
        errors.push(FieldError::invalid(certificate.path(), "<certificate data>".into(), why));
    }
}

fn update(new: &Value, old: &Value, part: Part) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let root = At::root(new);
    let status = root.get("status");
    let (list, certificate) = (status.get("conditions"), status.get("certificate"));
    for kind in FINAL {
        if conditions(new, kind).len() < conditions(old, kind).len() {
            errors.forbidden(&list, format!("updates may not remove a condition of type {kind:?}"));
        }
    }
    for kind in DECIDED.iter().filter(|_| part != Part::Approval) {
        let (now, before) = (conditions(new, kind), conditions(old, kind));
        if now.len() > before.len() {
            errors.forbidden(&list, format!("updates may not add a condition of type {kind:?}"));
        } else if now.len() == before.len() && now.iter().zip(&before).any(|(a, b)| !same(Some(a), Some(b))) {
            errors.forbidden(&list, format!("updates may not modify a condition of type {kind:?}"));
        }
    }
    let before = old.pointer("/status/certificate");
    if !same(certificate.value(), before) {
        let had = before.and_then(Value::as_str).is_some_and(|text| !text.is_empty());
        if part != Part::Status {
            errors.forbidden(&certificate, "updates may not set certificate content");
        } else if had {
            errors.forbidden(&certificate, "updates may not modify existing certificate content");
        }
    }
    errors.done()
}

/// Copies a field from `old` to `new`, or removes it.
fn keep(new: &mut Value, old: &Value, key: &str) {
    super::keep(new, old, &[key]);
}

impl Strategy for CertificateSigningRequest {
    fn prepare_create(&self, object: &mut Value, _context: &Context<'_>) {
        if let Some(map) = object.as_object_mut() {
            map.insert("status".into(), json!({}));
        }
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        keep(new, old, "spec");
        keep(new, old, "status");
    }

    /// Approval conditions stay: signers may not change them.
    fn prepare_status_update(&self, new: &mut Value, old: &Value) {
        keep(new, old, "spec");
        for kind in DECIDED {
            let before: Vec<Value> = conditions(old, kind).into_iter().cloned().collect();
            let list = new.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
            let now: Vec<&mut Value> =
                list.into_iter().flatten().filter(|condition| condition["type"] == kind).collect();
            if now.len() == before.len() {
                now.into_iter().zip(before).for_each(|(now, before)| *now = before);
            }
        }
    }

    /// `approval` changes only conditions.
    fn prepare_subresource_update(&self, _subresource: &str, new: &mut Value, old: &Value) {
        keep(new, old, "spec");
        let conditions = new.pointer("/status/conditions").cloned();
        keep(new, old, "status");
        if let Some(conditions) = conditions {
            if !new["status"].is_object() {
                new["status"] = json!({});
            }
            new["status"]["conditions"] = conditions;
        } else if let Some(status) = new.get_mut("status").and_then(Value::as_object_mut) {
            status.remove("conditions");
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        request(&mut errors, &root.get("spec"));
        status(&mut errors, &root);
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        update(new, old, Part::Main)
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate(new);
        errors.extend(update(new, old, Part::Status));
        errors
    }

    fn validate_subresource_update(&self, _subresource: &str, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate(new);
        errors.extend(update(new, old, Part::Approval));
        errors
    }

    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        path_segment(name, prefix)
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    AGE,
    string("SignerName", "The requested signer.", TextOr("/spec/signerName", "<none>")),
    string("Requestor", "The requesting user.", Text("/spec/username")),
    string(
        "RequestedDuration",
        "The requested validity period of the certificate.",
        Field("/spec/expirationSeconds", |seconds| {
            seconds.int().map_or("<none>".into(), human_duration).into()
        }),
    ),
    string("Condition", "The conditions of the request.", Whole(|request| condition(request).into())),
];

/// The state of a request in the table: `Approved,Issued`.
fn condition(object: &Value) -> String {
    let has = |kind: &str| !conditions(object, kind).is_empty();
    let mut words = vec![match (has("Denied"), has("Approved")) {
        (true, _) => "Denied",
        (_, true) => "Approved",
        _ => "Pending",
    }];
    if has("Failed") {
        words.push("Failed");
    }
    if !At::root(object).get("status").get("certificate").is_empty() {
        words.push("Issued");
    }
    words.join(",")
}
