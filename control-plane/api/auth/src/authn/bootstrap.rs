//! Bootstrap tokens: `ID.SECRET`, stored as Secrets in `kube-system`, authenticate machines that join as nodes.

use base64::{Engine, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use skep_object::well_known::BOOTSTRAP_TOKEN;
use skep_registry::request::UserInfo;
use skep_views::Secret;
use std::collections::BTreeSet;

/// Namespace of the Secrets.
pub(super) const NAMESPACE: &str = "kube-system";
const GROUP: &str = "system:bootstrappers";

/// Splits a bootstrap token into id and secret; none for other tokens.
pub(super) fn split(token: &str) -> Option<(&str, &str)> {
    let plain = |text: &str| text.bytes().all(|b| b.is_ascii_digit() || b.is_ascii_lowercase());
    let (id, secret) = token.split_once('.')?;
    (id.len() == 6 && secret.len() == 16 && plain(id) && plain(secret)).then_some((id, secret))
}

/// The name of a token's Secret.
pub(super) fn name(id: &str) -> String {
    format!("bootstrap-token-{id}")
}

/// The user of a token according to its Secret; none if the token is invalid.
pub(super) fn user(object: &Secret, id: &str, secret: &str, now: Timestamp) -> Option<UserInfo> {
    let field = |key: &str| String::from_utf8(STANDARD.decode(object.data.get(key)?).ok()?).ok();
    let kept = field("token-secret").unwrap_or_default();
    let same = super::same_secret(kept.as_bytes(), secret.as_bytes());
    let expired = field("expiration").filter(|text| !text.is_empty()).is_some_and(|text| {
        // An unreadable time counts as expired.
        text.parse::<Timestamp>().map_or(true, |at| at <= now)
    });
    let valid = object.kind == BOOTSTRAP_TOKEN
        && object.metadata.deletion_timestamp.is_none()
        && same
        && field("token-id").as_deref() == Some(id)
        && !expired
        && field("usage-bootstrap-authentication").as_deref() == Some("true");
    if !valid {
        return None;
    }
    let extra = field("auth-extra-groups").unwrap_or_default();
    let mut groups = BTreeSet::from([GROUP]);
    for group in extra.split(',').filter(|_| !extra.is_empty()) {
        if !is_bootstrap_group(group) {
            return None;
        }
        groups.insert(group);
    }
    Some(UserInfo::new(format!("system:bootstrap:{id}"), &groups.into_iter().collect::<Vec<_>>()))
}

/// Whether a token may name this group.
fn is_bootstrap_group(group: &str) -> bool {
    let Some(rest) = group.strip_prefix("system:bootstrappers:") else { return false };
    let word = |b: u8| b.is_ascii_digit() || b.is_ascii_lowercase();
    !rest.is_empty()
        && rest.len() <= 256
        && rest.bytes().all(|b| word(b) || matches!(b, b':' | b'-'))
        && rest.bytes().last().is_some_and(word)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_views::FromTree as _;

    fn secret(changes: Value) -> Secret {
        let mut data = json!({"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"});
        data.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let data: serde_json::Map<String, Value> = data
            .as_object()
            .unwrap()
            .iter()
            .map(|(key, value)| (key.clone(), STANDARD.encode(value.as_str().unwrap()).into()))
            .collect();
        let metadata = json!({"name": "bootstrap-token-abcdef"});
        Secret::from_tree(&json!({"metadata": metadata, "type": BOOTSTRAP_TOKEN, "data": data}))
    }

    #[test]
    fn only_bootstrap_tokens_are_split() {
        assert_eq!(split("abcdef.0123456789abcdef"), Some(("abcdef", "0123456789abcdef")));
        for other in
            ["", "abcdef", "abcdef.0123", "ABCDEF.0123456789abcdef", "a.b.c", "abcdef.0123456789abcde-"]
        {
            assert_eq!(split(other), None, "{other}");
        }
    }

    #[test]
    fn token_is_checked_against_its_secret() {
        let now: Timestamp = "2026-05-01T12:00:00Z".parse().unwrap();
        let of = |changes: Value| user(&secret(changes), "abcdef", "0123456789abcdef", now);
        let groups = json!({"auth-extra-groups": "system:bootstrappers:b,system:bootstrappers:a"});
        let found = of(groups).unwrap();
        assert_eq!(found.name, "system:bootstrap:abcdef");
        assert_eq!(
            found.groups,
            [
                "system:bootstrappers",
                "system:bootstrappers:a",
                "system:bootstrappers:b",
                "system:authenticated"
            ]
        );
        assert!(of(json!({"expiration": "2026-05-01T12:00:01Z"})).is_some());
        for bad in [
            json!({"expiration": "2026-05-01T12:00:00Z"}),
            json!({"expiration": "soon"}),
            json!({"token-id": "other1"}),
            json!({"token-secret": "0123456789abcdee"}),
            json!({"usage-bootstrap-authentication": "false"}),
            json!({"auth-extra-groups": "system:masters"}),
            json!({"auth-extra-groups": "system:bootstrappers:"}),
        ] {
            assert_eq!(of(bad.clone()), None, "{bad}");
        }
        let mut opaque = secret(json!({}));
        opaque.kind = "Opaque".into();
        assert_eq!(user(&opaque, "abcdef", "0123456789abcdef", now), None);
    }
}
