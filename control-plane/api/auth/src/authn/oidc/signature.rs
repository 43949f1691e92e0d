//! Signatures of ID tokens (JWS compact serialization) and the keys of issuers (JSON Web Key Sets). Pure: no clock or I/O.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_2048_8192_SHA384,
    RSA_PKCS1_2048_8192_SHA512, RSA_PSS_2048_8192_SHA256, RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512,
    RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde_json::{Map, Value};

/// The supported algorithms.
pub(crate) const ALGORITHMS: [&str; 9] =
    ["ES256", "ES384", "ES512", "PS256", "PS384", "PS512", "RS256", "RS384", "RS512"];

/// A token whose signature is not verified yet.
#[derive(Debug)]
pub(super) struct SignedToken<'a> {
    /// Header and payload, which are signed.
    signed: &'a str,
    signature: Vec<u8>,
    /// The algorithm.
    pub(super) algorithm: String,
    /// The id of the key; empty if it has none.
    key_id: String,
    /// The claims.
    pub(super) claims: Map<String, Value>,
}

impl<'a> SignedToken<'a> {
    /// Parses a token; none if it is not a JSON Web Token.
    pub(super) fn parse(token: &'a str) -> Option<Self> {
        let object = |text: &str| -> Option<Map<String, Value>> {
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()
        };
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, payload) = signed.split_once('.')?;
        let header = object(header)?;
        // Extensions that must be understood are not.
        if header.contains_key("crit") {
            return None;
        }
        let text = |key: &str| header.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        Some(SignedToken {
            signed,
            signature: URL_SAFE_NO_PAD.decode(signature).ok()?,
            algorithm: text("alg"),
            key_id: text("kid"),
            claims: object(payload)?,
        })
    }
}

/// A public key.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::authn) enum PublicKey {
    Rsa { modulus: Vec<u8>, exponent: Vec<u8> },
    P256(Vec<u8>),
    P384(Vec<u8>),
    P521(Vec<u8>),
}

impl PublicKey {
    /// Reads a JSON Web Key; none if it is malformed or of an unsupported type.
    fn read(key: &Value) -> Option<Self> {
        let bytes = |name: &str| URL_SAFE_NO_PAD.decode(key.get(name)?.as_str()?.trim_end_matches('=')).ok();
        // Big-endian numbers without leading zeros.
        let number = |name: &str| {
            let bytes = bytes(name)?;
            let start = bytes.iter().position(|byte| *byte != 0)?;
            Some(bytes[start..].to_vec())
        };
        let point = |size: usize| {
            let (x, y) = (bytes("x")?, bytes("y")?);
            (x.len() == size && y.len() == size).then(|| [&[4_u8][..], &x[..], &y[..]].concat())
        };
        let text = |name: &str| key.get(name).and_then(Value::as_str).unwrap_or_default();
        match (text("kty"), text("crv")) {
            ("RSA", _) => Some(PublicKey::Rsa { modulus: number("n")?, exponent: number("e")? }),
            ("EC", "P-256") => point(32).map(PublicKey::P256),
            ("EC", "P-384") => point(48).map(PublicKey::P384),
            ("EC", "P-521") => point(66).map(PublicKey::P521),
            _ => None,
        }
    }

    pub(in crate::authn) fn verifies(&self, algorithm: &str, signed: &[u8], signature: &[u8]) -> bool {
        match (self, algorithm) {
            (PublicKey::Rsa { modulus, exponent }, algorithm) => {
                let key = RsaPublicKeyComponents { n: modulus.as_slice(), e: exponent.as_slice() };
                rsa(algorithm).is_some_and(|parameters| key.verify(parameters, signed, signature).is_ok())
            }
            (PublicKey::P256(point), "ES256") => {
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point).verify(signed, signature).is_ok()
            }
            (PublicKey::P384(point), "ES384") => {
                UnparsedPublicKey::new(&ECDSA_P384_SHA384_FIXED, point).verify(signed, signature).is_ok()
            }
            (PublicKey::P521(point), "ES512") => skep_tls::signature::is_es512(point, signed, signature),
            _ => false,
        }
    }
}

fn rsa(algorithm: &str) -> Option<&'static RsaParameters> {
    Some(match algorithm {
        "RS256" => &RSA_PKCS1_2048_8192_SHA256,
        "RS384" => &RSA_PKCS1_2048_8192_SHA384,
        "RS512" => &RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &RSA_PSS_2048_8192_SHA256,
        "PS384" => &RSA_PSS_2048_8192_SHA384,
        "PS512" => &RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

/// The keys of an issuer, with their ids.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct KeySet(Vec<(String, PublicKey)>);

impl KeySet {
    /// Parses a JSON Web Key Set. Keys of unsupported types, and those for encryption, are left out.
    pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
        let set: Value =
            serde_json::from_slice(text).map_err(|why| format!("failed to decode keys: {why}"))?;
        let keys =
            set.get("keys").and_then(Value::as_array).ok_or("failed to decode keys: no field \"keys\"")?;
        let text =
            |key: &Value, name: &str| key.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
        let signing = keys.iter().filter(|key| text(key, "use") != "enc");
        Ok(KeySet(signing.filter_map(|key| Some((text(key, "kid"), PublicKey::read(key)?))).collect()))
    }

    /// Whether one of the keys has signed the token.
    pub(super) fn verifies(&self, token: &SignedToken<'_>) -> bool {
        let named = |id: &str| token.key_id.is_empty() || token.key_id == id;
        let verifies =
            |key: &PublicKey| key.verifies(&token.algorithm, token.signed.as_bytes(), &token.signature);
        self.0.iter().any(|(id, key)| named(id) && verifies(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ring::rand::SystemRandom;
    use ring::signature::{ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
    use serde_json::json;

    /// The RSA key of RFC 7520, section 3.3.
    const MODULUS: &str = "n4EPtAOCc9AlkeQHPzHStgAbgs7bTZLwUBZdR8_KuKPEHLd4rHVTeT-O-XV2jRojdNhxJWTDvNd7nqQ0VEiZQHz_AJmSCpMaJMRBSFKrKb2wqVwGU_NsYOYL-QtiWN2lbzcEe6XC0dApr5ydQLrHqkHHig3RBordaZ6Aj-oBHqFEHYpPe7Tpe-OfVfHd1E6cS6M1FZcD1NNLYD5lFHpPI9bTwJlsde3uhGqC0ZCuEHg8lhzwOHrtIQbS0FVbb9k3-tVTU4fg_3L_vniUFAKwuCLqKnS2BYwdq_mzSnbLY7h_qixoR7jig3__kRhuaxwUkRz5iaiQkqgc5gHdrNP5zw";
    /// The signed text of its examples, which is no JSON.
    const PAYLOAD: &str = "SXTigJlzIGEgZGFuZ2Vyb3VzIGJ1c2luZXNzLCBGcm9kbywgZ29pbmcgb3V0IHlvdXIgZG9vci4gWW91IHN0ZXAgb250byB0aGUgcm9hZCwgYW5kIGlmIHlvdSBkb24ndCBrZWVwIHlvdXIgZmVldCwgdGhlcmXigJlzIG5vIGtub3dpbmcgd2hlcmUgeW91IG1pZ2h0IGJlIHN3ZXB0IG9mZiB0by4";

    fn rsa_keys() -> KeySet {
        let key = json!({"kty": "RSA", "kid": "bilbo.baggins@hobbiton.example", "use": "sig", "n": MODULUS, "e": "AQAB"});
        KeySet::parse(json!({ "keys": [key] }).to_string().as_bytes()).unwrap()
    }

    #[test]
    fn rsa_signatures_of_rfc_7520_are_verified() {
        for (algorithm, header, signature) in [
            (
                "RS256",
                "eyJhbGciOiJSUzI1NiIsImtpZCI6ImJpbGJvLmJhZ2dpbnNAaG9iYml0b24uZXhhbXBsZSJ9",
                "MRjdkly7_-oTPTS3AXP41iQIGKa80A0ZmTuV5MEaHoxnW2e5CZ5NlKtainoFmKZopdHM1O2U4mwzJdQx996ivp83xuglII7PNDi84wnB-BDkoBwA78185hX-Es4JIwmDLJK3lfWRa-XtL0RnltuYv746iYTh_qHRD68BNt1uSNCrUCTJDt5aAE6x8wW1Kt9eRo4QPocSadnHXFxnt8Is9UzpERV0ePPQdLuW3IS_de3xyIrDaLGdjluPxUAhb6L2aXic1U12podGU0KLUQSE_oI-ZnmKJ3F4uOZDnd6QZWJushZ41Axf_fcIe8u9ipH84ogoree7vjbU5y18kDquDg",
            ),
            (
                "PS384",
                "eyJhbGciOiJQUzM4NCIsImtpZCI6ImJpbGJvLmJhZ2dpbnNAaG9iYml0b24uZXhhbXBsZSJ9",
                "cu22eBqkYDKgIlTpzDXGvaFfz6WGoz7fUDcfT0kkOy42miAh2qyBzk1xEsnk2IpN6-tPid6VrklHkqsGqDqHCdP6O8TTB5dDDItllVo6_1OLPpcbUrhiUSMxbbXUvdvWXzg-UD8biiReQFlfz28zGWVsdiNAUf8ZnyPEgVFn442ZdNqiVJRmBqrYRXe8P_ijQ7p8Vdz0TTrxUeT3lm8d9shnr2lfJT8ImUjvAA2Xez2Mlp8cBE5awDzT0qI0n6uiP1aCN_2_jLAeQTlqRHtfa64QQSUmFAAjVKPbByi7xho0uTOcbH510a6GYmJUAfmWjwZ6oD4ifKo8DYM-X72Eaw",
            ),
        ] {
            let signed = format!("{header}.{PAYLOAD}");
            let token = |signed| SignedToken {
                signed,
                signature: URL_SAFE_NO_PAD.decode(signature).unwrap(),
                algorithm: algorithm.to_owned(),
                key_id: "bilbo.baggins@hobbiton.example".to_owned(),
                claims: Map::new(),
            };
            assert!(rsa_keys().verifies(&token(&signed)), "{algorithm}");
            assert!(!rsa_keys().verifies(&token(&signed[1..])), "{algorithm}: another text");
            let other = SignedToken { algorithm: "RS512".to_owned(), ..token(&signed) };
            assert!(!rsa_keys().verifies(&other), "{algorithm}: another algorithm");
            let other = SignedToken { key_id: "frodo".to_owned(), ..token(&signed) };
            assert!(!rsa_keys().verifies(&other), "{algorithm}: another key");
        }
    }

    #[test]
    fn es384_signatures_are_verified() {
        let random = SystemRandom::new();
        let algorithm = &ECDSA_P384_SHA384_FIXED_SIGNING;
        let der = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, der.as_ref(), &random).unwrap();
        let point = pair.public_key().as_ref();
        let [x, y] = [&point[1..49], &point[49..]].map(|part| URL_SAFE_NO_PAD.encode(part));
        let keys = json!({"keys": [{"kty": "EC", "crv": "P-384", "x": x, "y": y}, {"kty": "OKP"}]});
        let keys = KeySet::parse(keys.to_string().as_bytes()).unwrap();
        assert_eq!(keys.0.len(), 1);
        let part = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let signed = format!("{}.{}", part(json!({"alg": "ES384"})), part(json!({"sub": "ann"})));
        let signature = URL_SAFE_NO_PAD.encode(pair.sign(&random, signed.as_bytes()).unwrap());
        let token = format!("{signed}.{signature}");
        let token = SignedToken::parse(&token).unwrap();
        assert_eq!(token.claims["sub"], "ann");
        assert!(keys.verifies(&token));
    }

    #[test]
    fn malformed_tokens_and_keys_are_rejected() {
        let part = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let critical = format!("{}.{}.", part(json!({"alg": "ES256", "crit": ["b64"]})), part(json!({})));
        for token in ["", "a", "a.b", "a.b.c", "..", "abcdef.0123456789abcdef", &critical] {
            assert!(SignedToken::parse(token).is_none(), "{token}");
        }
        assert!(KeySet::parse(b"{}").is_err());
        assert!(KeySet::parse(b"<html>").is_err());
        let odd = json!({"keys": [{"kty": "RSA", "n": "AA", "e": "AQAB"}, {"kty": "EC", "crv": "P-256", "x": "AA", "y": ""}, 1]});
        assert_eq!(KeySet::parse(odd.to_string().as_bytes()), Ok(KeySet::default()));
    }
}
