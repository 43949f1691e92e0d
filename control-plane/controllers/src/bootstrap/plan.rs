//! Expiry and signatures of bootstrap tokens; pure functions.

use base64::{Engine, engine::general_purpose::STANDARD, engine::general_purpose::URL_SAFE_NO_PAD};
use jiff::Timestamp;
use serde_json::{Map, Value, json};
use skep_object::well_known::BOOTSTRAP_TOKEN;
use skep_views::Secret;
use std::collections::BTreeMap;
use std::time::Duration;

/// Prefix of the Secrets' names, followed by the token id.
const NAME_PREFIX: &str = "bootstrap-token-";
/// The signed key of the ConfigMap.
const SIGNED_KEY: &str = "kubeconfig";
/// Prefix of the signatures' keys, followed by the token id.
const SIGNATURE_PREFIX: &str = "jws-kubeconfig-";

fn field(secret: &Secret, key: &str) -> Option<String> {
    String::from_utf8(STANDARD.decode(secret.data.get(key)?).ok()?).ok()
}

/// Whether a Secret holds a bootstrap token.
pub(super) fn is_token(secret: &Secret) -> bool {
    secret.kind == BOOTSTRAP_TOKEN
}

/// Time until a token expires: zero if it has, `None` if it never does. A token with an invalid expiration counts as expired.
pub(super) fn expires_in(secret: &Secret, now: Timestamp) -> Option<Duration> {
    let text = field(secret, "expiration").filter(|text| !text.is_empty())?;
    let Ok(at) = text.parse::<Timestamp>() else { return Some(Duration::ZERO) };
    let left = at.duration_since(now);
    Some(if left.is_positive() { left.unsigned_abs() } else { Duration::ZERO })
}

/// Whether a token that was valid once has expired long before `now`. Then no server was running at that time, or the clock is ahead.
pub(super) fn has_expired_unseen(secret: &Secret, now: Timestamp) -> bool {
    let created = secret.metadata.creation_timestamp;
    let end = field(secret, "expiration").and_then(|text| text.parse::<Timestamp>().ok());
    created.zip(end).is_some_and(|(created, end)| created < end && now.duration_since(end).as_secs() > 60)
}

/// Id and secret of a valid token that is meant for signing.
fn signing_token(secret: &Secret, now: Timestamp) -> Option<(String, String)> {
    let (id, token_secret) = (field(secret, "token-id")?, field(secret, "token-secret")?);
    let valid = is_token(secret)
        && secret.metadata.name.strip_prefix(NAME_PREFIX) == Some(id.as_str())
        && id.len() == 6
        && !token_secret.is_empty()
        && expires_in(secret, now) != Some(Duration::ZERO)
        && field(secret, "usage-bootstrap-signing").as_deref() == Some("true");
    valid.then_some((id, token_secret))
}

/// A detached JSON web signature (RFC 7515, appendix F) of `content`.
fn signature(content: &str, id: &str, secret: &str) -> String {
    let header = URL_SAFE_NO_PAD.encode(json!({"alg": "HS256", "kid": id}).to_string());
    let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(content));
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, secret.as_bytes());
    let tag = ring::hmac::sign(&key, signed.as_bytes());
    format!("{header}..{}", URL_SAFE_NO_PAD.encode(tag.as_ref()))
}

/// The ConfigMap with one signature per signing token; `None` if it is unchanged.
pub(super) fn with_signatures(mut map: Value, secrets: &[Secret], now: Timestamp) -> Option<Value> {
    let content = map["data"][SIGNED_KEY].as_str()?.to_owned();
    let tokens: BTreeMap<String, String> =
        secrets.iter().filter_map(|secret| signing_token(secret, now)).collect();
    let data = map["data"].as_object_mut()?;
    let kept = data.iter().filter(|(key, _)| !key.starts_with(SIGNATURE_PREFIX));
    let mut signed: Map<String, Value> = kept.map(|(key, value)| (key.clone(), value.clone())).collect();
    for (id, secret) in tokens {
        signed.insert(format!("{SIGNATURE_PREFIX}{id}"), signature(&content, &id, &secret).into());
    }
    if *data == signed {
        return None;
    }
    *data = signed;
    Some(map)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::view;

    fn now() -> Timestamp {
        "2026-05-01T12:00:00Z".parse().unwrap()
    }

    fn secret(id: &str, more: Value) -> Secret {
        let mut data =
            json!({"token-id": id, "token-secret": "0123456789abcdef", "usage-bootstrap-signing": "true"});
        data.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        for value in data.as_object_mut().unwrap().values_mut() {
            *value = STANDARD.encode(value.as_str().unwrap()).into();
        }
        let metadata = json!({"name": format!("{NAME_PREFIX}{id}")});
        view(&json!({"metadata": metadata, "type": BOOTSTRAP_TOKEN, "data": data}))
    }

    #[test]
    fn tokens_expire_at_their_expiration() {
        let ends = |at: &str| expires_in(&secret("abcdef", json!({"expiration": at})), now());
        assert_eq!(ends("2026-05-01T12:00:10Z"), Some(Duration::from_secs(10)));
        assert_eq!(ends("2026-05-01T12:00:00Z"), Some(Duration::ZERO));
        assert_eq!(ends("tomorrow"), Some(Duration::ZERO));
        assert_eq!(ends(""), None);
        assert_eq!(expires_in(&secret("abcdef", json!({})), now()), None);
    }

    #[test]
    fn signatures_follow_rfc_7515() {
        let content = "Hello from the other side. I must have called a thousand times.";
        assert_eq!(
            signature(content, "joshua", "my voice is my passcode"),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6Impvc2h1YSJ9..VShe2taLd-YTrmWuRkcL_8QTNDHYxQIEBsAYYiIj1_8"
        );
    }

    #[test]
    fn cluster_info_is_signed_with_every_valid_signing_token() {
        let map = json!({"data": {"kubeconfig": "x", "other": "y", "jws-kubeconfig-gone00": "old"}});
        let tokens = [
            secret("abcdef", json!({})),
            secret("bbbbbb", json!({"usage-bootstrap-signing": "false"})),
            secret("cccccc", json!({"expiration": "2026-05-01T11:00:00Z"})),
        ];
        let signed_map = with_signatures(map, &tokens, now()).unwrap();
        let keys: Vec<&String> = signed_map["data"].as_object().unwrap().keys().collect();
        assert_eq!(keys, ["jws-kubeconfig-abcdef", "kubeconfig", "other"]);
        assert_eq!(with_signatures(signed_map.clone(), &tokens, now()), None);
        assert!(with_signatures(signed_map, &[], now()).is_some());
        assert_eq!(with_signatures(json!({"data": {}}), &tokens, now()), None);
    }

    #[test]
    fn an_expiry_that_no_server_has_seen_is_told_from_others() {
        use base64::{Engine, engine::general_purpose::STANDARD};
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        for (created, now, expected) in [(0, 1001, false), (0, 9000, true), (2000, 9000, false)] {
            let data = serde_json::json!({"expiration": STANDARD.encode(at(1000).to_string())});
            let secret =
                serde_json::json!({"metadata": {"creationTimestamp": at(created).to_string()}, "data": data});
            assert_eq!(has_expired_unseen(&view(&secret), at(now)), expected, "{created} {now}");
        }
    }
}
