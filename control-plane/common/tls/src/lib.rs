//! Verifies the certificates of other people's programs by the rules of Go, against which they were tested.
//!
//! rustls with ring refuses some that Go accepts: signatures with the curve P-521 or of ECDSA with SHA-512 ([`signature`]), and certificates
//! of version 1 or with the flag of a CA, which `openssl` makes unless it is told otherwise ([`Authorities`]). As Go's, a [`client`] also
//! exchanges keys with P-521, and one that verifies nothing ([`unverified()`]) also offers AES-CBC.

mod authorities;
mod cbc;
mod chain;
mod key_exchange;
mod pair;
mod revocations;
pub mod signature;
#[cfg(test)]
mod tests;
pub mod unverified;

pub use authorities::{AnyClientCertificate, Authorities};
pub use pair::Pair;
pub use revocations::Revocations;
pub use unverified::{AnyServer, unverified};

use base64::{Engine, engine::general_purpose::STANDARD};
use rustls::client::WantsClientCert;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, ConfigBuilder, SupportedCipherSuite, Tls12CipherSuite};
use std::sync::Arc;

/// Why CA certificates are unusable.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Invalid PEM.
    #[error("invalid PEM: {0}")]
    Pem(#[from] rustls_pki_types::pem::Error),
    /// Not a certificate.
    #[error(transparent)]
    Certificate(#[from] rustls::Error),
    /// There are none.
    #[error(transparent)]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

/// One block of PEM with a label, such as `PRIVATE KEY`.
pub fn pem_block(label: &str, der: &[u8]) -> String {
    let encoded = STANDARD.encode(der);
    let lines: Vec<_> = encoded.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// The cryptography of ring, with the further algorithms of [`signature`].
pub fn provider() -> Arc<CryptoProvider> {
    let signature_verification_algorithms = *signature::ALGORITHMS;
    Arc::new(CryptoProvider { signature_verification_algorithms, ..rustls::crypto::ring::default_provider() })
}

/// Begins the configuration of a client that lets `verifier` judge servers.
///
/// # Errors
/// If the provider supports no protocol version, which is impossible with the built-in one.
pub fn client(
    verifier: impl ServerCertVerifier + 'static,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, rustls::Error> {
    client_with(verifier, &[])
}

/// The same with further suites, which the client likes least.
fn client_with(
    verifier: impl ServerCertVerifier + 'static,
    suites: &'static [Tls12CipherSuite],
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, rustls::Error> {
    let mut provider = Arc::unwrap_or_clone(provider());
    provider.kx_groups.push(&key_exchange::P521);
    provider.cipher_suites.extend(suites.iter().map(SupportedCipherSuite::Tls12));
    let builder =
        ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions()?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
}
