//! The user that a client certificate names.

use rustls_pki_types::CertificateDer;
use skep_object::well_known;
use skep_registry::request::UserInfo;

/// The user that a certificate names; none without a common name.
pub fn certificate_user(der: &CertificateDer<'_>) -> Option<UserInfo> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let subject = certificate.subject();
    // With several common names the last counts, as in the approval of certificate signing requests.
    let name = subject.iter_common_name().last()?.as_str().ok().filter(|n| !n.is_empty())?;
    let groups: Vec<&str> = subject.iter_organization().filter_map(|o| o.as_str().ok()).collect();
    let mut user = UserInfo::new(name, &groups);
    let digest = ring::digest::digest(&ring::digest::SHA256, der);
    let id = digest.as_ref().iter().fold("X509SHA256=".to_owned(), |id, byte| id + &format!("{byte:02x}"));
    user.extra.insert(well_known::CREDENTIAL_ID.to_owned(), vec![id]);
    Some(user)
}
