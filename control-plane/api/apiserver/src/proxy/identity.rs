//! The headers that tell an aggregated server who the user of a request is. It trusts them because of this server's client
//! certificate.

use http::header::{HeaderMap, HeaderName, HeaderValue};
use skep_object::Status;
use skep_registry::request::UserInfo;

/// Header of the user name.
pub(crate) const USER: &str = "X-Remote-User";
/// Header of the user's unique id.
pub(crate) const UID: &str = "X-Remote-Uid";
/// Header of a group; there is one for each.
pub(crate) const GROUP: &str = "X-Remote-Group";
/// Prefix of the headers with the user's extra fields.
pub(crate) const EXTRA: &str = "X-Remote-Extra-";

fn has_prefix(name: &HeaderName, prefix: &str) -> bool {
    name.as_str().get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

/// Escapes the bytes of a key that a header name must not contain, and `%`.
fn escaped(key: &str) -> String {
    let mut out = String::with_capacity(key.len());
    for byte in key.bytes() {
        if byte.is_ascii_alphanumeric() || b"!#$&'*+-.^_`|~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

/// Removes the headers of the user, which a client may have sent itself.
pub(crate) fn remove(headers: &mut HeaderMap) {
    let sent: Vec<HeaderName> = headers
        .keys()
        .filter(|name| {
            [USER, UID, GROUP].iter().any(|own| name.as_str().eq_ignore_ascii_case(own))
                || has_prefix(name, EXTRA)
        })
        .cloned()
        .collect();
    for name in sent {
        headers.remove(name);
    }
}

/// Replaces the headers of the user.
///
/// # Errors
/// 400 if a part of the user's identity cannot be sent in a header.
pub(crate) fn set(headers: &mut HeaderMap, user: &UserInfo) -> Result<(), Status> {
    remove(headers);
    let mut add = |name: &str, value: &str| {
        let refused = || {
            Status::bad_request(format!(
                "the user cannot be passed to the aggregated API server: {name} {value:?} contains characters that HTTP headers \
                 do not allow"
            ))
        };
        let header = HeaderName::from_bytes(name.as_bytes()).map_err(|_| refused())?;
        headers.append(header, HeaderValue::from_bytes(value.as_bytes()).map_err(|_| refused())?);
        Ok::<(), Status>(())
    };
    add(USER, &user.name)?;
    if !user.uid.is_empty() {
        add(UID, &user.uid)?;
    }
    for group in &user.groups {
        add(GROUP, group)?;
    }
    for (key, values) in &user.extra {
        for value in values {
            add(&format!("{EXTRA}{}", escaped(key)), value)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_sent_by_the_client_is_replaced() {
        let mut headers = HeaderMap::new();
        for name in ["x-remote-user", "x-remote-uid", "x-remote-group", "x-remote-extra-scopes", "accept"] {
            headers.append(HeaderName::from_static(name), HeaderValue::from_static("forged"));
        }
        let user = UserInfo {
            extra: [("example.com/Scopes%".to_owned(), vec!["a".to_owned(), "b".to_owned()])].into(),
            ..UserInfo::new("jürgen", &["dev"])
        };
        set(&mut headers, &user).unwrap();
        let mut got: Vec<String> = headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", String::from_utf8_lossy(value.as_bytes())))
            .collect();
        got.sort();
        assert_eq!(
            got,
            [
                "accept: forged",
                "x-remote-extra-example.com%2fscopes%25: a",
                "x-remote-extra-example.com%2fscopes%25: b",
                "x-remote-group: dev",
                "x-remote-group: system:authenticated",
                "x-remote-user: jürgen",
            ]
        );
    }

    #[test]
    fn control_characters_are_an_error() {
        let user = UserInfo::new("a\nX-Remote-Group: system:masters", &[]);
        assert_eq!(set(&mut HeaderMap::new(), &user).unwrap_err().code, 400);
    }
}
