//! Checks of the certificates of backends and clients, on top of those of `skep-tls`.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use skep_routes::table::AlternativeName;
use skep_tls::Authorities;
use std::sync::Arc;
use x509_parser::extensions::GeneralName;

/// The methods that check the signature of a handshake, by those of another verifier.
macro_rules! signatures_by {
    ($this:ident => $other:expr) => {
        signatures_by!($this => $other, verify_tls12_signature);
        signatures_by!($this => $other, verify_tls13_signature);

        fn supported_verify_schemes(&$this) -> Vec<SignatureScheme> {
            $other.supported_verify_schemes()
        }
    };
    ($this:ident => $other:expr, $method:ident) => {
        fn $method(
            &$this,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            $other.$method(message, certificate, signed)
        }
    };
}

/// Accepts a certificate of some CAs that has one of the alternative names, or the name of SNI if there are none.
#[derive(Debug)]
pub(super) struct Backend(pub(super) Authorities, pub(super) Vec<AlternativeName>);

impl ServerCertVerifier for Backend {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        use CertificateError::{NotValidForName, NotValidForNameContext};
        let outcome = self.0.verify_server_cert(own, intermediates, name, ocsp_response, now);
        // The name is checked last, so with this error the chain is valid.
        let is_issued = matches!(
            outcome,
            Ok(_) | Err(Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }))
        );
        if self.1.is_empty() || !is_issued {
            return outcome;
        }
        let has_one = self.1.iter().any(|name| has_name(own, name) == Some(true));
        has_one.then(ServerCertVerified::assertion).ok_or(NotValidForName.into())
    }

    signatures_by!(self => self.0);
}

fn has_name(certificate: &CertificateDer<'_>, name: &AlternativeName) -> Option<bool> {
    let wanted = match name {
        AlternativeName::Uri(uri) => GeneralName::URI(uri),
        AlternativeName::Dns(name) if name.starts_with('*') => GeneralName::DNSName(name),
        AlternativeName::Dns(name) => {
            let parsed = ParsedCertificate::try_from(certificate).ok()?;
            return Some(
                rustls::client::verify_server_name(&parsed, &name.as_str().try_into().ok()?).is_ok(),
            );
        }
    };
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(parsed.subject_alternative_name().ok()??.value.general_names.contains(&wanted))
}

/// Asks clients for a certificate, and accepts any or none. It has the names of the CAs whose certificates are wanted.
#[derive(Debug)]
pub(super) struct AnyClient(pub(super) Vec<DistinguishedName>);

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.0
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    signatures_by!(self => skep_tls::AnyServer);
}

/// The same verifier, for clients that must show a certificate.
pub(super) fn mandatory(verifier: Arc<dyn ClientCertVerifier>) -> Arc<dyn ClientCertVerifier> {
    Arc::new(Mandatory(verifier))
}

#[derive(Debug)]
struct Mandatory(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for Mandatory {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.0.verify_client_cert(own, intermediates, now)
    }

    signatures_by!(self => self.0);
}
