//! TLS configurations for clients, node agents and webhooks.

mod configurations;
mod suites;

pub use configurations::Configurations;
pub use suites::CipherSuites;

use crate::Identity;
use parking_lot::RwLock;
use rustls::SignatureScheme;
use rustls::client::{ResolvesClientCert, Resumption, verify_server_name};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use skep_tls::{AnyClientCertificate, Authorities, provider};
use std::sync::Arc;

/// Why a TLS configuration is invalid.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// Invalid PEM.
    #[error("invalid PEM: {0}")]
    Pem(#[from] rustls_pki_types::pem::Error),
    /// Rejected by rustls.
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    /// Unusable CA certificates.
    #[error(transparent)]
    Authorities(#[from] skep_tls::Error),
    /// The server stopped meanwhile.
    #[error("building a TLS configuration was interrupted: {0}")]
    Interrupted(tokio::task::JoinError),
}

/// A certificate and key that can be replaced at runtime. New connections use the current one; existing connections continue.
#[derive(Debug)]
pub struct CurrentCertificate(RwLock<Arc<CertifiedKey>>);

impl CurrentCertificate {
    /// Starts with this certificate.
    ///
    /// # Errors
    /// If certificate or key are invalid or do not match.
    pub fn new(identity: &Identity) -> Result<Arc<Self>, TlsError> {
        Ok(Arc::new(CurrentCertificate(RwLock::new(certified_key(identity)?))))
    }

    /// The certificate for new connections.
    pub fn current(&self) -> Arc<CertifiedKey> {
        self.0.read().clone()
    }

    /// Replaces the certificate. Returns whether it differs.
    ///
    /// # Errors
    /// As [`CurrentCertificate::new`]; the old certificate then stays in use.
    pub fn replace(&self, identity: &Identity) -> Result<bool, TlsError> {
        let new = certified_key(identity)?;
        let mut current = self.0.write();
        let differs = current.cert != new.cert;
        *current = new;
        Ok(differs)
    }
}

fn certified_key(identity: &Identity) -> Result<Arc<CertifiedKey>, TlsError> {
    let chain = CertificateDer::pem_slice_iter(identity.cert_pem.as_bytes()).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes())?;
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &provider())?))
}

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

/// One certificate for the clients that ask for one of its names, and another one for all others.
#[derive(Debug)]
pub struct ByName {
    /// The former.
    pub named: Arc<CurrentCertificate>,
    /// The latter.
    pub default: Arc<CurrentCertificate>,
}

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let named = self.named.current();
        let is_asked_for = || {
            let certificate = ParsedCertificate::try_from(named.cert.first()?).ok()?;
            verify_server_name(&certificate, &hello.server_name()?.try_into().ok()?).ok()
        };
        Some(if is_asked_for().is_some() { named } else { self.default.current() })
    }
}

impl ResolvesClientCert for CurrentCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Verifies that a client certificate was issued by this CA for clients, and has not expired.
pub fn client_verifier(ca_pem: &str) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    Ok(Authorities::from_pem(ca_pem.as_bytes())?.of_clients()?)
}

/// Server configuration: HTTP/2 and HTTP/1.1, optional client certificates. The handshake accepts invalid ones too, so that their
/// requests get 401: authentication verifies them.
pub fn server(
    certificate: Arc<dyn ResolvesServerCert>,
    ca_pem: &str,
) -> Result<Arc<rustls::ServerConfig>, TlsError> {
    server_with(certificate, ca_pem, &CipherSuites::default())
}

/// As [`server`], with these cipher suites.
pub fn server_with(
    certificate: Arc<dyn ResolvesServerCert>,
    ca_pem: &str,
    suites: &CipherSuites,
) -> Result<Arc<rustls::ServerConfig>, TlsError> {
    let verifier = Arc::new(AnyClientCertificate(client_verifier(ca_pem)?));
    let mut config = rustls::ServerConfig::builder_with_provider(suites.provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Client configuration for node agents: HTTP/1.1 only, since connections are upgraded.
pub fn agent_client(
    certificate: Arc<CurrentCertificate>,
    ca_pem: &str,
) -> Result<Arc<rustls::ClientConfig>, TlsError> {
    let mut config =
        skep_tls::client(Authorities::from_pem(ca_pem.as_bytes())?)?.with_client_cert_resolver(certificate);
    // A resumed session would keep using the old certificate.
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Client configuration for webhooks: HTTP/1.1, verified with these CA certificates, or with the system's CA bundle if there are
/// none.
pub fn verifying_client(authorities: &[u8]) -> Result<Arc<rustls::ClientConfig>, TlsError> {
    let authorities =
        if authorities.is_empty() { Authorities::system() } else { Authorities::from_pem(authorities) };
    let mut config = skep_tls::client(authorities?)?.with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}
