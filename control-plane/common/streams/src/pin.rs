//! Hashes that pin the CA of a cluster: `sha256:` of its SubjectPublicKeyInfo, as in kubeadm.

use rustls::server::ParsedCertificate;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use std::fmt;
use std::str::FromStr;

const PREFIX: &str = "sha256:";

/// Why the pins of certificates cannot be computed.
#[derive(Debug, thiserror::Error)]
pub enum PinError {
    /// Invalid PEM.
    #[error("the CA certificate is damaged: {0}")]
    Pem(#[from] rustls_pki_types::pem::Error),
    /// Not a certificate.
    #[error("the CA certificate is damaged: {0}")]
    Certificate(#[from] rustls::Error),
}

/// The hash of a public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pin([u8; 32]);

impl fmt::Display for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(PREFIX)?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Pin {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let hex = text.strip_prefix(PREFIX).unwrap_or(text);
        let bytes: Option<Vec<u8>> = (hex.is_ascii() && hex.len() == 64).then(|| {
            (0..32).filter_map(|at| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).ok()).collect()
        });
        let hash = bytes.and_then(|bytes| bytes.try_into().ok()).map(Pin);
        hash.ok_or_else(|| format!("{text:?} is not a hash: write `{PREFIX}` and 64 hexadecimal digits"))
    }
}

/// The pins of all certificates in a PEM text.
///
/// # Errors
/// If one of them is damaged.
pub fn of_pem(pem: &[u8]) -> Result<Vec<Pin>, PinError> {
    CertificateDer::pem_slice_iter(pem).map(|der| of_der(&der?)).collect()
}

/// The pin of a certificate.
///
/// # Errors
/// If it is damaged.
pub fn of_der(der: &CertificateDer<'_>) -> Result<Pin, PinError> {
    let key = ParsedCertificate::try_from(der)?.subject_public_key_info();
    let hash = ring::digest::digest(&ring::digest::SHA256, key.as_ref());
    let mut bytes = [0; 32];
    bytes.copy_from_slice(hash.as_ref());
    Ok(Pin(bytes))
}
