//! Users by their client certificates.

use super::metrics::digest_label;
use crate::request::UserInfo;
use crate::tls::TlsError;
use jiff::Timestamp;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::{CertificateDer, UnixTime, pem::PemObject};
use std::sync::Arc;

/// Identity from the client certificate of a connection.
#[derive(Clone, Debug, Default)]
pub enum CertificateIdentity {
    /// The client sent no certificate.
    #[default]
    Absent,
    /// This user, until the certificate expires or its CA is replaced.
    User {
        /// The user.
        user: UserInfo,
        /// When the certificate expires.
        expires: Timestamp,
        /// The CA that has issued it.
        issuer: CertificateDer<'static>,
    },
    /// A front proxy, which names users in headers until the certificate expires.
    FrontProxy {
        /// When the certificate expires.
        expires: Timestamp,
        /// Its identity in requests that name no user.
        own: Box<CertificateIdentity>,
    },
    /// The certificate is invalid or names no user.
    Invalid,
}

/// The CAs of client certificates, the newest first.
#[derive(Default)]
pub(super) struct ClientAuthorities(Vec<(CertificateDer<'static>, Arc<dyn ClientCertVerifier>)>);

impl ClientAuthorities {
    pub(super) fn new(ca_pem: &str) -> Result<Self, TlsError> {
        let one = |der: Result<CertificateDer<'static>, _>| {
            let der = der?;
            let verifier = skep_tls::Authorities::from_der(der.clone())?.of_clients()?;
            Ok::<_, TlsError>((der, verifier))
        };
        CertificateDer::pem_slice_iter(ca_pem.as_bytes()).map(one).collect::<Result<_, _>>().map(Self)
    }

    /// The newest CA to which a certificate leads. By a cross-certificate it may lead to an older one, too.
    pub(super) fn issuer(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
    ) -> Option<CertificateDer<'static>> {
        let found = self.0.iter().find(|(_, verifier)| {
            let result = verifier.verify_client_cert(own, chain, UnixTime::now());
            result.inspect_err(|error| tracing::debug!(%error, "client certificate rejected")).is_ok()
        });
        found.map(|(der, _)| der.clone())
    }

    pub(super) fn contains(&self, issuer: &CertificateDer<'_>) -> bool {
        self.0.iter().any(|(der, _)| der == issuer)
    }
}

/// The user that a certificate names; none without a common name.
pub fn certificate_user(der: &CertificateDer<'_>) -> Option<UserInfo> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let subject = certificate.subject();
    // With several common names the last counts, as in the approval of certificate signing requests.
    let name = subject.iter_common_name().last()?.as_str().ok().filter(|n| !n.is_empty())?;
    let groups: Vec<&str> = subject.iter_organization().filter_map(|o| o.as_str().ok()).collect();
    let mut user = UserInfo::new(name, &groups);
    let id = digest_label(der).replace("sha256:", "X509SHA256=");
    user.extra.insert("authentication.kubernetes.io/credential-id".to_owned(), vec![id]);
    Some(user)
}

/// When a certificate expires.
pub(super) fn expiry(der: &CertificateDer<'_>) -> Option<Timestamp> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    Some(Timestamp::from_second(certificate.validity().not_after.timestamp()).unwrap_or(Timestamp::MAX))
}
