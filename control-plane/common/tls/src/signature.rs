//! Algorithms of signatures: those of ring, and the combinations of curve and hash that it lacks.

use p521::ecdsa::signature::hazmat::PrehashVerifier;
use ring::digest::{self, SHA256, SHA384, SHA512};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::{CertificateError, DigitallySignedStruct, SignatureScheme};
use rustls_pki_types::alg_id::{self, ECDSA_P256, ECDSA_P384, ECDSA_P521};
use rustls_pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer,
};
use std::sync::LazyLock;
use webpki::RawPublicKeyEntity;
use x509_parser::certificate::X509Certificate;

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// ECDSA by curve, identifier of the signature, and hash.
#[derive(Debug)]
struct Ecdsa(AlgorithmIdentifier, AlgorithmIdentifier, &'static digest::Algorithm);

/// The first one is what TLS 1.3 means by ECDSA with SHA-512.
static WITH_SHA512: [Algorithm; 3] = [
    &Ecdsa(ECDSA_P521, alg_id::ECDSA_SHA512, &SHA512),
    &Ecdsa(ECDSA_P384, alg_id::ECDSA_SHA512, &SHA512),
    &Ecdsa(ECDSA_P256, alg_id::ECDSA_SHA512, &SHA512),
];
static WITH_SHORTER_HASHES: [Algorithm; 2] =
    [&Ecdsa(ECDSA_P521, alg_id::ECDSA_SHA384, &SHA384), &Ecdsa(ECDSA_P521, alg_id::ECDSA_SHA256, &SHA256)];

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        // Zeros before a short hash keep its value, and give it a length that all curves take.
        let hash = digest::digest(self.2, message);
        let hash = [&[0; 64][hash.as_ref().len()..], hash.as_ref()].concat();
        macro_rules! verify {
            ($curve:ident) => {
                $curve::ecdsa::VerifyingKey::from_sec1_bytes(key).and_then(|key| {
                    key.verify_prehash(&hash, &$curve::ecdsa::Signature::from_der(signature)?)
                })
            };
        }
        let verified = match self.0 {
            curve if curve == ECDSA_P256 => verify!(p256),
            curve if curve == ECDSA_P384 => verify!(p384),
            _ => verify!(p521),
        };
        verified.map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.1
    }
}

pub(crate) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let of_ring = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    WebPkiSupportedAlgorithms {
        all: [of_ring.all, &WITH_SHA512, &WITH_SHORTER_HASHES].concat().leak(),
        mapping: [of_ring.mapping, &[(SignatureScheme::ECDSA_NISTP521_SHA512, &WITH_SHA512[..])]]
            .concat()
            .leak(),
    }
});

/// Whether a point of P-521 verifies the signature of a JSON Web Token (ES512).
pub fn is_es512(point: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let hash = digest::digest(&SHA512, message);
    let key = p521::ecdsa::VerifyingKey::from_sec1_bytes(point);
    key.and_then(|key| key.verify_prehash(hash.as_ref(), &p521::ecdsa::Signature::from_slice(signature)?))
        .is_ok()
}

/// Whether a key, given as SubjectPublicKeyInfo, has signed a certificate's or a request's `message` with any supported algorithm.
pub fn is_signed(key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    is_signed_with(ALGORITHMS.all, key, message, signature)
}

fn is_signed_with(algorithms: &[Algorithm], key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    RawPublicKeyEntity::try_from(&SubjectPublicKeyInfoDer::from(key)).is_ok_and(|key| {
        algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
    })
}

/// Verifies the signature of a TLS 1.2 handshake by the key of a certificate of any version.
pub(crate) fn of_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let key = parse(certificate)?.tbs_certificate.subject_pki.raw;
    // In this version, a scheme of ECDSA names only the hash.
    let named = ALGORITHMS
        .mapping
        .iter()
        .find(|(scheme, _)| *scheme == signed.scheme)
        .and_then(|(_, named)| named.first());
    let mut algorithms = ALGORITHMS.all.to_vec();
    algorithms.retain(|one| named.is_some_and(|named| named.signature_alg_id() == one.signature_alg_id()));
    match is_signed_with(&algorithms, key, message, signed.signature()) {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

/// The same for TLS 1.3.
pub(crate) fn of_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let key = parse(certificate)?.tbs_certificate.subject_pki.raw;
    verify_tls13_signature_with_raw_key(message, &key.into(), signed, &ALGORITHMS)
}

pub(crate) fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding),
    }
}
