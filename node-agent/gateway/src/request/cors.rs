//! Cross-origin resource sharing.

use super::filters::{Call, Later};
use crate::refusal::Refusal;
use http::header::*;
use http::{Method, StatusCode};
use skep_routes::table::Cors;

/// Notes the headers for the response.
///
/// # Errors
/// With the answer to a preflight request.
pub(super) fn apply(call: &mut Call<'_>, policy: &Cors) -> Result<(), Refusal> {
    let (request, changes) = (&*call.headers, &mut call.changes);
    changes.of_response.push(Later::RemoveCors);
    changes.append(VARY, HeaderValue::from_static("Origin"));
    let Some(origin) = request.get(ORIGIN) else { return Ok(()) };
    let is_preflight = call.method == Method::OPTIONS && request.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    let text = origin.to_str().unwrap_or_default().to_ascii_lowercase();
    if policy.origins.iter().any(|allowed| allows(allowed, &text)) {
        let mut add = |name, value: Option<&HeaderValue>| {
            value.into_iter().for_each(|value| changes.append(HeaderName::clone(&name), value.clone()))
        };
        add(ACCESS_CONTROL_ALLOW_ORIGIN, Some(origin));
        add(
            ACCESS_CONTROL_ALLOW_CREDENTIALS,
            policy.credentials.then_some(&HeaderValue::from_static("true")),
        );
        add(ACCESS_CONTROL_EXPOSE_HEADERS, policy.exposed.as_ref());
        if is_preflight {
            for (name, allowed, asked) in [
                (ACCESS_CONTROL_ALLOW_METHODS, &policy.methods, ACCESS_CONTROL_REQUEST_METHOD),
                (ACCESS_CONTROL_ALLOW_HEADERS, &policy.headers, ACCESS_CONTROL_REQUEST_HEADERS),
            ] {
                add(
                    name,
                    allowed
                        .as_ref()
                        .and_then(|allowed| if allowed == "*" { request.get(asked) } else { Some(allowed) }),
                );
            }
            add(ACCESS_CONTROL_MAX_AGE, Some(&policy.max_age.into()));
        }
    }
    if is_preflight { Err(Refusal::new(StatusCode::NO_CONTENT, "preflight")) } else { Ok(()) }
}

fn allows(allowed: &str, origin: &str) -> bool {
    let Some((start, end)) = allowed.split_once('*') else { return allowed == origin };
    let is_host = |text: &str| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
    };
    allowed == "*" || origin.strip_prefix(start).and_then(|rest| rest.strip_suffix(end)).is_some_and(is_host)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_wildcard_stands_for_labels_only() {
        let allows = |origin| super::allows("https://*.example.com", origin);
        assert!(allows("https://a.example.com") && allows("https://a.b.example.com"));
        for origin in [
            "https://example.com",
            "https://aexample.com",
            "http://a.example.com",
            "https://a.example.com:1",
            "https://evil/.example.com",
            "https://a.example.com.evil",
        ] {
            assert!(!allows(origin), "{origin}");
        }
    }
}
