//! One key of service account tokens: of RSA for RS256, or of P-256 for ES256.

use super::oidc::signature::PublicKey;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use rustls::SignatureScheme::{ECDSA_NISTP256_SHA256, RSA_PKCS1_SHA256};
use rustls::sign::SigningKey;
use rustls_pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use std::sync::Arc;
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::PublicKey as Parsed;
use x509_parser::signature_value::EcdsaSigValue;
use x509_parser::x509::SubjectPublicKeyInfo;

/// Size of a number of P-256, in bytes.
const P256: usize = 32;

/// The key cannot be used.
#[derive(Debug, thiserror::Error)]
#[error(
    "the key of service account tokens is invalid ({0}): use RSA with 2048 to 4096 bits, or P-256, in PEM without a password"
)]
pub struct KeyError(pub(super) String);

fn invalid(why: impl ToString) -> KeyError {
    KeyError(why.to_string())
}

pub(super) struct Key {
    /// None if it only verifies.
    pub(super) private: Option<Arc<dyn SigningKey>>,
    pub(super) public: PublicKey,
    /// As upstream's: the digest of the public key as SubjectPublicKeyInfo.
    pub(super) id: String,
}

impl Key {
    /// A key in PKCS#8, PKCS#1 or SEC1.
    pub(super) fn private(der: &[u8]) -> Result<Self, KeyError> {
        let der = PrivateKeyDer::try_from(der).map_err(invalid)?.clone_key();
        let private = skep_tls::provider().key_provider.load_private_key(der).map_err(invalid)?;
        let public = Key::public(&private.public_key().ok_or_else(|| invalid("it has no public key"))?)?;
        Ok(Key { private: Some(private), ..public })
    }

    fn public(info: &[u8]) -> Result<Self, KeyError> {
        let number = |bytes: &[u8]| bytes.iter().copied().skip_while(|byte| *byte == 0).collect();
        let (_, parsed) = SubjectPublicKeyInfo::from_der(info).map_err(invalid)?;
        let public = match parsed.parsed().map_err(invalid)? {
            Parsed::RSA(key) if key.modulus.len() >= 2048 / 8 => {
                PublicKey::Rsa { modulus: number(key.modulus), exponent: number(key.exponent) }
            }
            Parsed::EC(point) if point.data().len() == 1 + 2 * P256 => PublicKey::P256(point.data().to_vec()),
            _ => return Err(invalid("it has another type or size")),
        };
        let id = URL_SAFE_NO_PAD.encode(ring::digest::digest(&ring::digest::SHA256, info));
        Ok(Key { private: None, public, id })
    }

    /// The private keys, public keys and keys of certificates in a text; at least one.
    pub(super) fn all_in(pem: &str) -> Result<Vec<Self>, KeyError> {
        let mut keys = Vec::new();
        for block in Pem::iter_from_buffer(pem.as_bytes()) {
            let block = block.map_err(invalid)?;
            keys.push(match &*block.label {
                "EC PARAMETERS" => continue,
                "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => Key::private(&block.contents)?,
                "PUBLIC KEY" => Key::public(&block.contents)?,
                "CERTIFICATE" => Key::public(block.parse_x509().map_err(invalid)?.public_key().raw)?,
                other => return Err(invalid(format!("it is of the kind {other}"))),
            });
        }
        if keys.is_empty() { Err(invalid("there is none")) } else { Ok(keys) }
    }

    pub(super) fn algorithm(&self) -> &'static str {
        if matches!(self.public, PublicKey::Rsa { .. }) { "RS256" } else { "ES256" }
    }

    /// The signature as JWS has it.
    pub(super) fn sign(&self, message: &[u8]) -> Result<Vec<u8>, KeyError> {
        let signer = self
            .private
            .as_ref()
            .and_then(|key| key.choose_scheme(&[RSA_PKCS1_SHA256, ECDSA_NISTP256_SHA256]));
        let signer = signer.ok_or_else(|| invalid("it cannot sign"))?;
        let signature = signer.sign(message).map_err(invalid)?;
        if signer.scheme() == RSA_PKCS1_SHA256 {
            return Ok(signature);
        }
        let (_, EcdsaSigValue { r, s }) = EcdsaSigValue::from_der(&signature).map_err(invalid)?;
        let padded = |number: &[u8]| [&[0; P256], number].concat().split_off(number.len());
        Ok([padded(r.as_ref()), padded(s.as_ref())].concat())
    }

    pub(super) fn jwk(&self) -> Value {
        let text = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let mut jwk = match &self.public {
            PublicKey::Rsa { modulus, exponent } => {
                json!({"kty": "RSA", "n": text(modulus), "e": text(exponent)})
            }
            PublicKey::P256(point) | PublicKey::P384(point) | PublicKey::P521(point) => {
                let (x, y) = point[1..].split_at(P256);
                json!({"kty": "EC", "crv": "P-256", "x": text(x), "y": text(y)})
            }
        };
        (jwk["use"], jwk["kid"], jwk["alg"]) =
            ("sig".into(), self.id.as_str().into(), self.algorithm().into());
        jwk
    }
}
