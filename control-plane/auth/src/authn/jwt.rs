//! Service account tokens (JWS compact serialization, ES256): signing, verification and checks of the claims.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jiff::Timestamp;
use parking_lot::RwLock;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, UnparsedPublicKey,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Issuer of the cluster's tokens, and their default audience.
pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
/// Issuer of tokens in Secrets, which do not expire.
pub const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";
/// Allowed clock skew, in seconds.
pub const LEEWAY: i64 = 60;

/// Why a token is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// Not of three base64url parts with JSON in the first two.
    #[error("token is malformed")]
    Malformed,
    /// Not signed with ES256.
    #[error("unsupported signature algorithm {0:?}: expected ES256")]
    Algorithm(String),
    /// The signature is not that of the cluster's key.
    #[error("invalid signature")]
    Signature,
    /// From another issuer.
    #[error("token issuer {0:?} is invalid")]
    Issuer(String),
    /// For another audience.
    #[error("token audiences [{}] is invalid for the target audiences [{}]", quoted(.0), quoted(.1))]
    Audience(Vec<String>, Vec<String>),
    /// Expired.
    #[error("service account token has expired")]
    Expired,
    /// Not valid yet.
    #[error("service account token is not valid yet")]
    NotValidYet,
    /// Subject and claims name different accounts.
    #[error("token subject {0:?} does not match its claims")]
    Subject(String),
}

fn quoted(texts: &[String]) -> String {
    texts.iter().map(|text| format!("{text:?}")).collect::<Vec<_>>().join(" ")
}

/// Name and uid of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ref {
    /// Name.
    pub name: String,
    /// UID; empty if the object did not exist when the token was issued.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

/// The private claims under `kubernetes.io`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bound {
    /// Namespace of account, pod and secret.
    pub namespace: String,
    /// The node the pod is on, or the node the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Ref>,
    /// The pod the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Ref>,
    /// The secret the token is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Ref>,
    /// The account.
    pub serviceaccount: Ref,
    /// When the client should have requested a new token (Unix time).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

/// The claims of a token. Times are Unix times in seconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// Audiences.
    pub aud: Vec<String>,
    /// Expiration time.
    pub exp: i64,
    /// Issue time.
    pub iat: i64,
    /// Issuer.
    pub iss: String,
    /// Unique id.
    pub jti: String,
    /// The objects that it is bound to.
    #[serde(rename = "kubernetes.io")]
    pub bound: Bound,
    /// Start of validity.
    pub nbf: i64,
    /// `system:serviceaccount:NS:NAME`.
    pub sub: String,
}

impl Claims {
    /// The user name of the account.
    pub fn user(&self) -> String {
        format!("system:serviceaccount:{}:{}", self.bound.namespace, self.bound.serviceaccount.name)
    }
}

/// The claims of a token in a Secret (of type `kubernetes.io/service-account-token`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegacyClaims {
    /// Issuer.
    pub iss: String,
    /// Namespace of account and Secret.
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    pub namespace: String,
    /// Name of the Secret.
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    pub secret: String,
    /// Name of the account.
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    pub account: String,
    /// Uid of the account.
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    pub uid: String,
    /// `system:serviceaccount:NS:NAME`.
    pub sub: String,
}

impl LegacyClaims {
    /// The user name of the account.
    pub fn user(&self) -> String {
        format!("system:serviceaccount:{}:{}", self.namespace, self.account)
    }
}

/// A token that this cluster signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Token {
    /// Issued by a TokenRequest: expires, and may be bound to an object.
    Bound(Box<Claims>),
    /// Stored in a Secret.
    Legacy(LegacyClaims),
}

/// The keys of service account tokens: the first one signs, and during a rotation a second one is accepted.
pub struct Keys(RwLock<Vec<Key>>);

struct Key {
    pair: EcdsaKeyPair,
    id: String,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.read().iter().map(|key| &key.id)).finish()
    }
}

/// The key cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("the service account key is not a valid ECDSA P-256 key: {0}")]
pub struct KeyError(String);

/// DER of a P-256 SubjectPublicKeyInfo up to the point (RFC 5480).
const SPKI_PREFIX: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86,
    0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

impl Key {
    fn from_pkcs8(der: &[u8]) -> Result<Self, KeyError> {
        let random = SystemRandom::new();
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der, &random)
            .map_err(|e| KeyError(e.to_string()))?;
        // Upstream's key id: the digest of the public key as SubjectPublicKeyInfo.
        let spki = [&SPKI_PREFIX, pair.public_key().as_ref()].concat();
        let id = URL_SAFE_NO_PAD.encode(ring::digest::digest(&ring::digest::SHA256, &spki));
        Ok(Key { pair, id })
    }

    fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        let public = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, self.pair.public_key().as_ref());
        public.verify(message, signature).is_ok()
    }

    fn jwk(&self) -> Value {
        let point = self.pair.public_key().as_ref();
        let coordinate = |range: std::ops::Range<usize>| point.get(range).map(|b| URL_SAFE_NO_PAD.encode(b));
        json!({
            "use": "sig", "kty": "EC", "kid": self.id, "crv": "P-256", "alg": "ES256",
            "x": coordinate(1..33), "y": coordinate(33..65),
        })
    }
}

impl Keys {
    /// Reads a PKCS#8 key.
    pub fn from_pkcs8(der: &[u8]) -> Result<Self, KeyError> {
        Ok(Keys(RwLock::new(vec![Key::from_pkcs8(der)?])))
    }

    /// Replaces the keys by these, in PKCS#8.
    pub fn replace(&self, keys: &[Vec<u8>]) -> Result<(), KeyError> {
        let keys = keys.iter().map(|der| Key::from_pkcs8(der)).collect::<Result<_, _>>()?;
        *self.0.write() = keys;
        Ok(())
    }

    /// Signs claims.
    pub fn sign(&self, claims: &impl Serialize) -> Result<String, KeyError> {
        let keys = self.0.read();
        let key = keys.first().ok_or_else(|| KeyError("there is none".to_owned()))?;
        let header = json!({"alg": "ES256", "kid": key.id}).to_string();
        let payload = serde_json::to_vec(claims).map_err(|e| KeyError(e.to_string()))?;
        let mut token = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(payload));
        let signature =
            key.pair.sign(&SystemRandom::new(), token.as_bytes()).map_err(|e| KeyError(e.to_string()))?;
        token.push('.');
        URL_SAFE_NO_PAD.encode_string(signature.as_ref(), &mut token);
        Ok(token)
    }

    /// Verifies a token's signature and returns its claims. The caller checks time, audience and bound objects.
    pub fn read(&self, token: &str) -> Result<Token, TokenError> {
        #[derive(Deserialize)]
        struct Header {
            alg: String,
        }
        let (signed, signature) = token.rsplit_once('.').ok_or(TokenError::Malformed)?;
        let (header, payload) = signed.split_once('.').ok_or(TokenError::Malformed)?;
        let bytes = |text: &str| URL_SAFE_NO_PAD.decode(text).map_err(|_| TokenError::Malformed);
        let header: Header = serde_json::from_slice(&bytes(header)?).map_err(|_| TokenError::Malformed)?;
        if header.alg != "ES256" {
            return Err(TokenError::Algorithm(header.alg));
        }
        let signature = bytes(signature)?;
        if !self.0.read().iter().any(|key| key.has_signed(signed.as_bytes(), &signature)) {
            return Err(TokenError::Signature);
        }
        #[derive(Deserialize)]
        struct Issued {
            #[serde(default)]
            iss: String,
        }
        let payload = bytes(payload)?;
        let issued: Issued = serde_json::from_slice(&payload).map_err(|_| TokenError::Malformed)?;
        match issued.iss.as_str() {
            ISSUER => {
                let claims: Claims = serde_json::from_slice(&payload).map_err(|_| TokenError::Malformed)?;
                let right = claims.sub == claims.user();
                if right { Ok(Token::Bound(Box::new(claims))) } else { Err(TokenError::Subject(claims.sub)) }
            }
            LEGACY_ISSUER => {
                let claims: LegacyClaims =
                    serde_json::from_slice(&payload).map_err(|_| TokenError::Malformed)?;
                let right = claims.sub == claims.user();
                if right { Ok(Token::Legacy(claims)) } else { Err(TokenError::Subject(claims.sub)) }
            }
            _ => Err(TokenError::Issuer(issued.iss)),
        }
    }

    /// The public keys as a JSON Web Key Set (`/openid/v1/jwks`).
    pub fn jwks(&self) -> Value {
        json!({"keys": self.0.read().iter().map(Key::jwk).collect::<Vec<_>>()})
    }
}

/// Checks a token's validity period and audience. Returns the audiences that both sides name.
pub fn check_claims(
    claims: &Claims,
    audiences: &[String],
    now: Timestamp,
) -> Result<Vec<String>, TokenError> {
    let now = now.as_second();
    if now - LEEWAY > claims.exp {
        return Err(TokenError::Expired);
    }
    if now + LEEWAY < claims.nbf {
        return Err(TokenError::NotValidYet);
    }
    common_audiences(&claims.aud, audiences)
}

/// The audiences that both the token and the request name; at least one is required.
pub fn common_audiences(token: &[String], requested: &[String]) -> Result<Vec<String>, TokenError> {
    let both: Vec<String> = token.iter().filter(|a| requested.contains(a)).cloned().collect();
    if both.is_empty() {
        return Err(TokenError::Audience(token.to_vec(), requested.to_vec()));
    }
    Ok(both)
}
