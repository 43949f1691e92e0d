//! Users by their client certificates.

use jiff::Timestamp;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::{CertificateDer, UnixTime, pem::PemObject};
use skep_pki::tls::TlsError;
use std::sync::Arc;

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

/// When a certificate expires.
pub(super) fn expiry(der: &CertificateDer<'_>) -> Option<Timestamp> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    Some(Timestamp::from_second(certificate.validity().not_after.timestamp()).unwrap_or(Timestamp::MAX))
}
