//! Trusted certificates, and the verifiers of servers and clients that use them.

use crate::chain::{self, Purpose};
use crate::pair::unmarked;
use crate::signature::{self, ALGORITHMS};
use crate::{Error, provider};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::path::PathBuf;
use std::sync::Arc;

/// Variable that names another file with the system's CA certificates.
const BUNDLE: &str = "SSL_CERT_FILE";
/// Files with the system's CA certificates in several distributions; the first existing one is used.
const BUNDLES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Accepts the certificates of a bundle, and those that they have issued.
#[derive(Debug)]
pub struct Authorities {
    bundle: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
}

impl Authorities {
    /// The certificates in a PEM text. Damaged ones are skipped.
    ///
    /// # Errors
    /// If all are damaged.
    pub fn from_pem(pem: &[u8]) -> Result<Self, Error> {
        Self::new(CertificateDer::pem_slice_iter(unmarked(pem)).map(|der| Ok(der?)))
    }

    /// One certificate.
    ///
    /// # Errors
    /// If it is damaged.
    pub fn from_der(der: CertificateDer<'static>) -> Result<Self, Error> {
        Self::new([Ok(der)])
    }

    /// The CAs that this machine trusts.
    ///
    /// # Errors
    /// If all are damaged.
    pub fn system() -> Result<Self, Error> {
        Self::from_pem(&Self::system_bundle())
    }

    /// The file with the CAs that this machine trusts; empty if there is none.
    pub fn system_bundle() -> Vec<u8> {
        let files = std::env::var_os(BUNDLE).map(PathBuf::from).into_iter().chain(BUNDLES.map(PathBuf::from));
        files.map(std::fs::read).find_map(Result::ok).unwrap_or_default()
    }

    fn new(all: impl IntoIterator<Item = Result<CertificateDer<'static>, Error>>) -> Result<Self, Error> {
        let (mut bundle, mut roots, mut damaged) = (Vec::new(), RootCertStore::empty(), None);
        for der in all {
            match der.and_then(|der| Ok(roots.add(der.clone()).map(|()| der)?)) {
                Ok(der) => bundle.push(der),
                Err(error) => damaged = Some(error),
            }
        }
        damaged.filter(|_| bundle.is_empty()).map_or(Ok(Authorities { bundle, roots: Arc::new(roots) }), Err)
    }

    /// A verifier of clients, which need not show a certificate.
    ///
    /// # Errors
    /// If there is no certificate to trust.
    pub fn of_clients(self) -> Result<Arc<dyn ClientCertVerifier>, Error> {
        let usual = WebPkiClientVerifier::builder_with_provider(self.roots.clone(), provider()).build()?;
        Ok(Arc::new(Clients { authorities: self, usual }))
    }

    /// Verifies a certificate that rustls would refuse although Go may not; returns false if it is one for rustls.
    fn verify_unusual(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<bool, CertificateError> {
        let parsed = signature::parse(own)?;
        if self.bundle.iter().any(|trusted| **trusted == **own) {
            chain::check(&parsed, purpose, now)?;
        } else if chain::is_unusual(&parsed) {
            chain::verify(&parsed, intermediates, &self.bundle, purpose, now)?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }
}

/// The methods that verifiers of servers and of clients have in common.
macro_rules! handshake {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            signature::of_tls12(message, certificate, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            signature::of_tls13(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            ALGORITHMS.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Authorities {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // One of version 1 fails here. It cannot name a host.
        let parsed = ParsedCertificate::try_from(own)?;
        if !self.verify_unusual(own, intermediates, Purpose::Server, now)? {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                ALGORITHMS.all,
            )?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    handshake!();
}

#[derive(Debug)]
struct Clients {
    authorities: Authorities,
    usual: Arc<dyn ClientCertVerifier>,
}

impl ClientCertVerifier for Clients {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.usual.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        match self.authorities.verify_unusual(own, intermediates, Purpose::Client, now)? {
            true => Ok(ClientCertVerified::assertion()),
            false => self.usual.verify_client_cert(own, intermediates, now),
        }
    }

    handshake!();
}

/// Accepts any certificate whose key the client has, so the server must verify it after the handshake. The names of the verifier's CA
/// tell clients which certificate to send.
#[derive(Debug)]
pub struct AnyClientCertificate(pub Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for AnyClientCertificate {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    handshake!();
}
