//! TLS without certificate verification, for probes and for proxying to pods.

use std::sync::Arc;

use rustls::DigitallySignedStruct;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

/// Accepts any certificate, even one that is not valid X.509 version 3. Signatures are not checked either: they prove nothing about a
/// server whose certificate is not trusted.
#[derive(Debug)]
pub struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        crate::signature::ALGORITHMS.supported_schemes()
    }
}

/// A client configuration that does not verify the server's identity, for HTTP/1.1. No other one offers AES-CBC.
///
/// # Errors
/// If the provider supports no protocol version, which is impossible with the built-in one.
pub fn unverified() -> Result<Arc<rustls::ClientConfig>, rustls::Error> {
    Ok(Arc::new(crate::client_with(AnyServer, &crate::cbc::SUITES)?.with_no_client_auth()))
}
