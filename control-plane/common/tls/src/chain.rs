//! Verifies the certificates that rustls refuses for their form: those of version 1, and those with the flag of a CA.

use crate::signature::{is_signed, parse};
use rustls::CertificateError;
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::x509::X509Version;

/// Maximum number of intermediate CAs.
const MAX_INTERMEDIATES: usize = 4;

/// Whose certificate it is.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    Server,
    Client,
}

/// Whether rustls accepts a certificate of this form from no peer.
pub(crate) fn is_unusual(certificate: &X509Certificate<'_>) -> bool {
    certificate.version() != X509Version::V3 || certificate.is_ca()
}

/// Checks what each certificate of a chain needs: it is valid now, allows the purpose, and has no restriction that would be ignored.
pub(crate) fn check(
    certificate: &X509Certificate<'_>,
    purpose: Purpose,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if seconds < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if seconds > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    let usage = certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    let is_allowed = usage.is_none_or(|usage| match purpose {
        Purpose::Server => usage.value.any || usage.value.server_auth,
        Purpose::Client => usage.value.any || usage.value.client_auth,
    });
    if !is_allowed {
        return Err(CertificateError::InvalidPurpose);
    }
    let is_ignored = certificate.extensions().iter().any(|extension| match extension.parsed_extension() {
        ParsedExtension::BasicConstraints(_)
        | ParsedExtension::KeyUsage(_)
        | ParsedExtension::ExtendedKeyUsage(_)
        | ParsedExtension::SubjectAlternativeName(_) => false,
        ParsedExtension::NameConstraints(_) | ParsedExtension::ParseError { .. } => true,
        _ => extension.critical,
    });
    if is_ignored { Err(CertificateError::UnhandledCriticalExtension) } else { Ok(()) }
}

/// Whether a certificate may sign others, above this number of intermediate CAs.
fn may_sign(issuer: &X509Certificate<'_>, below: usize) -> bool {
    let has_room = |length: u32| length as usize >= below;
    let is_ca = issuer.basic_constraints().is_ok_and(|found| {
        found.is_some_and(|found| found.value.ca && found.value.path_len_constraint.is_none_or(has_room))
    });
    is_ca && issuer.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
}

fn has_signed(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    is_signed(
        issuer.public_key().raw,
        certificate.tbs_certificate.as_ref(),
        &certificate.signature_value.data,
    )
}

/// Verifies that a certificate leads to one of the roots. Of several intermediate CAs with the same name only the first is tried, so that
/// a stranger's chain costs a few signatures at most.
pub(crate) fn verify(
    own: &X509Certificate<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    purpose: Purpose,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let [intermediates, roots] =
        [intermediates, roots].map(|all| all.iter().filter_map(|der| parse(der).ok()).collect::<Vec<_>>());
    let mut last = own;
    for below in 0..=MAX_INTERMEDIATES {
        check(last, purpose, now)?;
        let is_named = |issuer: &&X509Certificate<'_>| issuer.subject().as_raw() == last.issuer().as_raw();
        // A root of version 1 has no extensions to say that it is one.
        let is_root =
            |root: &&X509Certificate<'_>| root.version() == X509Version::V1 || may_sign(root, below);
        let mut signers = roots.iter().filter(is_named).filter(is_root).filter(|root| has_signed(root, last));
        if let Some(first) = signers.next() {
            // A renewed root may follow its expired predecessor.
            return signers
                .fold(check(first, purpose, now), |found, root| found.or(check(root, purpose, now)));
        }
        let issuer = intermediates
            .iter()
            .find(is_named)
            .filter(|issuer| may_sign(issuer, below) && has_signed(issuer, last));
        last = issuer.ok_or(CertificateError::UnknownIssuer)?;
    }
    Err(CertificateError::UnknownIssuer)
}
