//! Service account tokens (JWS compact serialization): signing, verification and checks of the claims.

use super::key::Key;
pub use super::key::KeyError;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jiff::Timestamp;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Issuer and audience of the cluster's tokens, unless [`Names`] has others.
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
    /// Not signed with the algorithm of any key.
    #[error("unsupported signature algorithm {0:?}")]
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

/// The issuers and audiences that an administrator has chosen. [`ISSUER`] is always accepted as both, so that earlier tokens stay valid.
#[derive(Clone, Debug, Default)]
pub struct Names {
    /// The first one is that of new tokens.
    pub issuers: Vec<String>,
    /// Those of tokens for the API server; by default the issuer.
    pub audiences: Vec<String>,
    /// Where others find the public keys; by default at the server.
    pub jwks_uri: Option<String>,
}

impl Names {
    /// The issuer of new tokens.
    pub fn issuer(&self) -> &str {
        self.issuers.first().map_or(ISSUER, String::as_str)
    }

    /// The audiences of a token whose request names none.
    pub fn default_audiences(&self) -> Vec<String> {
        if self.audiences.is_empty() { vec![self.issuer().to_owned()] } else { self.audiences.clone() }
    }

    /// The audiences of which a token for the API server needs one.
    pub fn api_audiences(&self) -> Vec<String> {
        let chosen = if self.audiences.is_empty() { &self.issuers } else { &self.audiences };
        chosen.iter().filter(|name| *name != ISSUER).cloned().chain([ISSUER.to_owned()]).collect()
    }
}

/// The keys of service account tokens, and the names in them.
pub struct Keys {
    /// Those of an administrator. One that can sign takes precedence.
    given: Vec<Key>,
    /// Those of the cluster: the first one signs, and during a rotation a second one is accepted.
    cluster: RwLock<Vec<Key>>,
    /// Issuers and audiences.
    pub names: Names,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.given.iter().chain(&*self.cluster.read()).map(|key| &key.id)).finish()
    }
}

impl Keys {
    /// Reads the cluster's key, in PKCS#8.
    pub fn from_pkcs8(der: &[u8]) -> Result<Self, KeyError> {
        Ok(Keys {
            given: Vec::new(),
            cluster: RwLock::new(vec![Key::private(der)?]),
            names: Names::default(),
        })
    }

    /// Replaces the cluster's keys by these, in PKCS#8.
    pub fn replace(&self, keys: &[Vec<u8>]) -> Result<(), KeyError> {
        let keys = keys.iter().map(|der| Key::private(der)).collect::<Result<_, _>>()?;
        *self.cluster.write() = keys;
        Ok(())
    }

    /// Signs with the first private key in a text from now on.
    pub fn sign_with(&mut self, pem: &str) -> Result<(), KeyError> {
        let key = Key::all_in(pem)?.into_iter().find(|key| key.private.is_some());
        let key = key.ok_or_else(|| KeyError("it is not a private key".to_owned()))?;
        self.given.retain(|other| other.id != key.id);
        self.given.insert(0, key);
        Ok(())
    }

    /// Also accepts the tokens of all keys and certificates in a text.
    pub fn accept(&mut self, pem: &str) -> Result<(), KeyError> {
        for key in Key::all_in(pem)? {
            if self.given.iter().all(|other| other.id != key.id) {
                self.given.push(Key { private: None, ..key });
            }
        }
        Ok(())
    }

    /// Whether an administrator has given keys, which a rotation does not replace.
    pub fn has_given(&self) -> bool {
        !self.given.is_empty()
    }

    /// Signs claims.
    pub fn sign(&self, claims: &impl Serialize) -> Result<String, KeyError> {
        let cluster = self.cluster.read();
        let key = self.given.iter().chain(&*cluster).find(|key| key.private.is_some());
        let key = key.ok_or_else(|| KeyError("there is none".to_owned()))?;
        let header = json!({"alg": key.algorithm(), "kid": key.id}).to_string();
        let payload = serde_json::to_vec(claims).map_err(|e| KeyError(e.to_string()))?;
        let token = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(payload));
        Ok(format!("{token}.{}", URL_SAFE_NO_PAD.encode(key.sign(token.as_bytes())?)))
    }

    /// The algorithms of all keys, sorted.
    pub fn algorithms(&self) -> BTreeSet<&'static str> {
        self.given.iter().chain(&*self.cluster.read()).map(Key::algorithm).collect()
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
        if !self.algorithms().contains(&*header.alg) {
            return Err(TokenError::Algorithm(header.alg));
        }
        let signature = bytes(signature)?;
        let has_signed = |key: &Key| key.public.verifies(&header.alg, signed.as_bytes(), &signature);
        if !self.given.iter().chain(&*self.cluster.read()).any(has_signed) {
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
            name if name == ISSUER || self.names.issuers.contains(&issued.iss) => {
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
        json!({"keys": self.given.iter().chain(&*self.cluster.read()).map(Key::jwk).collect::<Vec<_>>()})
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
