//! ClusterTrustBundles (KEP-3257): sets of root certificates. Admission checks who may write the bundles of a signer.

use super::{pem, signer};
use crate::columns::{NAME, TextOr, string};
use serde_json::Value;
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::names::{dns1123_subdomain, path_segment};
use skep_object::validation::{At, Errors};
use std::collections::BTreeMap;

/// ClusterTrustBundles.
#[derive(Debug, Default)]
pub struct ClusterTrustBundle;

/// Maximum size of a bundle in bytes.
const BUNDLE_MAX: usize = 1 << 20;

/// Validates the name of a bundle. It starts with the name of the signer, so that nobody else can take it.
pub(crate) fn bundle_name(signer: &str, name: &str, prefix: bool) -> Vec<String> {
    if signer.is_empty() {
        return match name.contains(':') {
            true => vec!["ClusterTrustBundle without signer name must not have \":\" in its name".into()],
            false => dns1123_subdomain(name, prefix),
        };
    }
    let start = signer.replace('/', ":") + ":";
    match name.strip_prefix(&start) {
        Some(rest) => dns1123_subdomain(rest, prefix),
        None => vec![format!("ClusterTrustBundle for signerName {signer} must be named with prefix {start}")],
    }
}

/// Why a block is no trust anchor.
fn fault(block: &pem::Block<'_>) -> Option<String> {
    if !block.is_certificate() {
        return Some(format!("has bad block type: {}", block.label));
    }
    match block.parse() {
        _ if block.has_headers => Some("has PEM block headers".into()),
        None => Some("does not parse as X.509".into()),
        Some(certificate) => (!certificate.is_ca()).then(|| "does not have the CA bit set".into()),
    }
}

fn anchors(errors: &mut Errors, at: &At<'_, '_>) {
    if at.text().len() > BUNDLE_MAX {
        return errors.push(FieldError::too_long(at.path(), BUNDLE_MAX));
    }
    let mut say = |why: String| errors.add(|| FieldError::invalid(at.path(), "<value omitted>".into(), why));
    let blocks = pem::blocks(at.text());
    if blocks.is_empty() {
        say("at least one trust anchor must be provided".into());
    }
    let mut places: BTreeMap<&[u8], Vec<String>> = BTreeMap::new();
    for (i, block) in blocks.iter().enumerate() {
        match fault(block) {
            Some(why) => say(format!("entry {i} {why}")),
            None => places.entry(&block.der).or_default().push(i.to_string()),
        }
    }
    for indices in places.values().filter(|indices| indices.len() > 1) {
        say(format!("duplicate trust anchor (indices [{}])", indices.join(" ")));
    }
}

impl Strategy for ClusterTrustBundle {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let (metadata, spec) = (root.get("metadata"), root.get("spec"));
        let of = spec.get("signerName");
        for (field, prefix) in [("generateName", true), ("name", false)] {
            errors.optional_text(&metadata.get(field), |name| bundle_name(of.text(), name, prefix));
        }
        if !of.text().is_empty() {
            signer(&mut errors, &of);
        }
        anchors(&mut errors, &spec.get("trustBundle"));
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (new, old) = (At::root(new), At::root(old));
        errors.immutable(&new.get("spec").get("signerName"), &old.get("spec").get("signerName"));
        errors.done()
    }

    /// The full rule needs the signer: see `bundle_name`.
    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        path_segment(name, prefix)
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string("SignerName", "The signer whose roots the bundle has.", TextOr("/spec/signerName", "<none>")),
];
