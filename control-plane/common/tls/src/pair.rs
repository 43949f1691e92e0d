//! A server's certificate with its key, from files as people save them.

use crate::provider;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::sync::Arc;

/// A chain of certificates, and the key of the first.
#[derive(Clone, Debug)]
pub struct Pair(pub Arc<CertifiedKey>);

/// A text without its byte order mark.
pub(crate) fn unmarked(pem: &[u8]) -> &[u8] {
    pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(pem)
}

impl Pair {
    /// Reads the values of `tls.crt` and `tls.key` in a Secret. The chain may be in any order.
    ///
    /// # Errors
    /// With a phrase about the Secret.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, &'static str> {
        let chain = CertificateDer::pem_slice_iter(unmarked(chain)).collect::<Result<Vec<_>, _>>().ok();
        let mut chain =
            chain.filter(|chain| !chain.is_empty()).ok_or("needs a PEM certificate in tls.crt")?;
        let key = PrivateKeyDer::from_pem_slice(unmarked(key))
            .map_err(|_| "needs a PEM key without a password in tls.key")?;
        let key = provider().key_provider.load_private_key(key);
        let key =
            key.map_err(|_| "needs a key of RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519 in tls.key")?;
        // Unlike that of rustls, this parser reads certificates of version 1, which clients may accept.
        let has_key = |der: &CertificateDer<'_>| {
            let parsed = x509_parser::parse_x509_certificate(der);
            parsed.is_ok_and(|(_, parsed)| {
                key.public_key().is_some_and(|public| *public == *parsed.public_key().raw)
            })
        };
        let own = chain
            .iter()
            .position(has_key)
            .ok_or("has a key in tls.key that belongs to no certificate in tls.crt")?;
        chain[..=own].reverse();
        Ok(Pair(Arc::new(CertifiedKey::new(chain, key))))
    }

    /// Whether the certificate names a host.
    pub fn is_for(&self, host: &str) -> bool {
        let fits = || {
            let parsed = ParsedCertificate::try_from(self.0.cert.first()?).ok()?;
            rustls::client::verify_server_name(&parsed, &host.try_into().ok()?).ok()
        };
        fits().is_some()
    }
}
