//! Bootstrap tokens and their signatures.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;
use skep_views::{FromTree as _, Text};
use std::fmt;
use std::str::FromStr;

skep_views::views! {
    /// The header of a signature.
    struct SignatureHeader {
        algorithm: Text = "alg",
        key_id: Text = "kid",
    }
}

/// `ID.SECRET`.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The public part.
    pub id: String,
    secret: String,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({})", self.id)
    }
}

impl FromStr for Token {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let plain = |part: &str, length| {
            part.len() == length && part.bytes().all(|b| b.is_ascii_digit() || b.is_ascii_lowercase())
        };
        match text.trim().split_once('.') {
            Some((id, secret)) if plain(id, 6) && plain(secret, 16) => {
                Ok(Token { id: id.to_owned(), secret: secret.to_owned() })
            }
            _ => Err("a token has 6 lowercase letters or digits, a dot, and 16 more of them; \
                      `skep token create --print-join-command` on a server prints the whole command"
                .to_owned()),
        }
    }
}

impl Token {
    /// The token as text, for the Authorization header.
    pub fn bearer(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }

    /// ID and secret.
    pub fn parts(&self) -> (&str, &str) {
        (&self.id, &self.secret)
    }

    /// Verifies a detached signature (RFC 7515, appendix F) of a text.
    pub fn signed(&self, content: &str, signature: &str) -> bool {
        let Some((header, tag)) = signature.split_once("..") else { return false };
        let decoded = |text: &str| URL_SAFE_NO_PAD.decode(text).ok();
        let header_fields = decoded(header).and_then(|json| serde_json::from_slice::<Value>(&json).ok());
        let fields = SignatureHeader::from_tree(&header_fields.unwrap_or_default());
        if fields.algorithm != "HS256" || fields.key_id != self.id.as_str() {
            return false;
        }
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, self.secret.as_bytes());
        let text = format!("{header}.{}", URL_SAFE_NO_PAD.encode(content));
        decoded(tag).is_some_and(|tag| ring::hmac::verify(&key, text.as_bytes(), &tag).is_ok())
    }
}
