//! Pure: the host of a request, in the one form by which the request is routed, and the length and escapes of its target.

use crate::refusal::Refusal;
use http::header::HOST;
use http::request::Parts;
use http::{HeaderValue, StatusCode, Version};
use std::borrow::Cow;
use std::io::Write as _;

/// Maximum length of path and query in bytes.
const MAX_TARGET: usize = 16 << 10;
/// Maximum length of a DNS name.
const MAX_HOST: usize = 253;

pub(crate) const TOO_LONG: Refusal =
    Refusal::new(StatusCode::URI_TOO_LONG, "path and query are longer than 16 KiB");
const INVALID_HOST: Refusal = Refusal::bad_request("the host is missing or invalid");

/// The host and optional port of a request, as the client wrote them. Health checks in HTTP/1.0 may have none, and get `_`.
///
/// # Errors
/// If the request has none, or several that differ.
pub(crate) fn authority(head: &Parts) -> Result<HeaderValue, Refusal> {
    let mut headers = head.headers.get_all(HOST).into_iter();
    match (head.uri.authority().map(|authority| authority.as_str()), headers.next()) {
        _ if headers.next().is_some() => Err(Refusal::bad_request("the request has several Host headers")),
        (Some(target), Some(header)) if !target.as_bytes().eq_ignore_ascii_case(header.as_bytes()) => {
            Err(Refusal::bad_request("the Host header differs from the host of the request target"))
        }
        (_, Some(header)) => Ok(header.clone()),
        (None, None) if head.version == Version::HTTP_10 => Ok(HeaderValue::from_static("_")),
        (target, None) => target.and_then(|target| target.parse().ok()).ok_or(INVALID_HOST),
    }
}

/// The host of an authority, in lower case and without a final dot.
///
/// # Errors
/// If the authority is more than a DNS name or IP address with a port.
pub fn host(authority: &str) -> Result<Cow<'_, str>, Refusal> {
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port),
        _ => (authority, ""),
    };
    let host = host.strip_suffix('.').unwrap_or(host);
    let is_name = |name: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        name.len() <= MAX_HOST
            && name.split('.').all(|label| !label.is_empty() && label.bytes().all(is_allowed))
    };
    let is_valid = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => is_name(host),
    };
    if !is_valid || port.len() > 5 || !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(INVALID_HOST);
    }
    let has_upper_case = host.bytes().any(|byte| byte.is_ascii_uppercase());
    Ok(if has_upper_case { host.to_ascii_lowercase().into() } else { host.into() })
}

/// Refuses a request target that is too long.
pub(crate) fn check_length(target: &[u8]) -> Result<(), Refusal> {
    if target.len() > MAX_TARGET { Err(TOO_LONG) } else { Ok(()) }
}

/// A target with escapes for the printable bytes that [`http::Uri`] refuses.
pub(crate) fn escaped(target: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(target.len() + 8);
    for byte in target {
        match byte {
            b'"' | b'<' | b'>' | b'`' | 0x80.. => _ = write!(text, "%{byte:02X}"),
            _ => text.push(*byte),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_names_or_addresses_with_a_port() {
        for (authority, name) in
            [("A.example.:80", "a.example"), ("a:", "a"), ("[::1]", "[::1]"), ("[FD00::1]:443", "[fd00::1]")]
        {
            assert_eq!(host(authority).as_deref(), Ok(name));
        }
        for authority in
            ["", ".", "a..b", "u@a", "a:80@b", "a:b", "a:1:2", "a b", "a/b", "a,b", "[a]", "::1", "*.a"]
        {
            assert_eq!(host(authority), Err(INVALID_HOST), "{authority}");
        }
    }
}
