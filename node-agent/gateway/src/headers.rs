//! Pure: the headers that belong to one connection, and those by which a backend learns about the client.

use crate::refusal::Refusal;
use http::header::{CONNECTION, COOKIE, HOST, TE, UPGRADE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version};
use std::borrow::Cow;

pub(crate) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(crate) const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub(crate) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The number of those, with `X-Request-ID`.
pub(crate) const ADDED: usize = 6;

/// How many gateway pods a request has passed. The connection to the backend writes it, so that no filter can remove it.
pub(crate) const HOPS: &str = "x-skep-hops";
/// A request that has passed more is in a loop.
const MAX_HOPS: u8 = 8;

/// The value of [`HOPS`] for the backend.
///
/// # Errors
/// If the request is in a loop.
pub(crate) fn hops(headers: &HeaderMap) -> Result<u8, Refusal> {
    let values = headers.get_all(HOPS).into_iter();
    match values.filter_map(|value| value.to_str().ok()?.parse::<u8>().ok()).max().unwrap_or(0) {
        MAX_HOPS.. => Err(Refusal::new(StatusCode::LOOP_DETECTED, "the route leads back to the gateway")),
        hops => Ok(hops + 1),
    }
}

/// The elements of a header whose values are lists.
pub(crate) fn elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    headers.get_all(name).into_iter().flat_map(|value| list(value.as_bytes()))
}

/// The value of a header. Repeated ones mean the same as one with commas.
pub(crate) fn joined<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<Cow<'a, [u8]>> {
    let mut values = headers.get_all(name).into_iter().map(HeaderValue::as_bytes);
    let first = Cow::Borrowed(values.next()?);
    Some(values.fold(first, |mut all, value| {
        all.to_mut().extend(b",".iter().chain(value));
        all
    }))
}

/// Whether such a header has an element, in any case.
pub(crate) fn has(headers: &HeaderMap, name: HeaderName, element: &str) -> bool {
    elements(headers, name).any(|one| one.eq_ignore_ascii_case(element.as_bytes()))
}

/// Whether the protocol of an upgrade is other than HTTP itself, in which the client's further requests would bypass the routes.
pub(crate) fn is_tunnel(protocol: &[u8]) -> bool {
    let name = protocol.split(|byte| *byte == b'/').next().unwrap_or_default();
    ["", "h2", "h2c", "http", "tls"].iter().all(|other| !name.eq_ignore_ascii_case(other.as_bytes()))
        && name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-._+".contains(byte))
}

/// The elements of a list with commas.
pub(crate) fn list(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// Whether a header applies to one connection only.
pub(crate) fn is_hop_by_hop(name: &str) -> bool {
    matches!(name, "connection" | "keep-alive" | "proxy-connection" | "te" | "transfer-encoding" | "upgrade")
}

/// Whether two names are the same for a backend that makes variables of them, as CGI does.
pub(crate) fn is_alias(one: &str, other: &str) -> bool {
    let letter = |byte: u8| if byte.is_ascii_alphanumeric() { byte.to_ascii_lowercase() } else { b'-' };
    one.len() == other.len() && one.bytes().map(letter).eq(other.bytes().map(letter))
}

/// Whether a client's header must not reach a backend: it is for the connection, or a backend would take it for the gateway's word.
fn is_withheld(name: &str) -> bool {
    const FORWARDED: &str = "x-forwarded-";
    // The length is written by the connection to the backend. `Proxy` becomes the variable HTTP_PROXY.
    const OTHERS: [&str; 11] = [
        "content-length",
        "expect",
        "forwarded",
        "http2-settings",
        "proxy",
        "transfer-encoding",
        "x-original-url",
        "x-real-ip",
        "x-rewrite-url",
        "x-scheme",
        HOPS,
    ];
    is_hop_by_hop(name)
        || name.get(..FORWARDED.len()).is_some_and(|start| is_alias(start, FORWARDED))
        || OTHERS.iter().any(|other| is_alias(other, name))
}

/// Removes the headers whose names meet a condition.
pub(crate) fn remove(headers: &mut HeaderMap, meets: impl Fn(&str) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| meets(name.as_str())).cloned().collect();
    names.iter().for_each(|name| _ = headers.remove(name));
}

/// Removes the headers that `Connection` declares to be for this connection only.
pub(crate) fn remove_named_by_connection(headers: &mut HeaderMap) {
    let is_usual =
        |name: &[u8]| name.eq_ignore_ascii_case(b"keep-alive") || name.eq_ignore_ascii_case(b"close");
    let named = elements(headers, CONNECTION).filter(|name| !is_usual(name));
    let named: Vec<HeaderName> = named.filter_map(|name| HeaderName::from_bytes(name).ok()).collect();
    named.iter().filter(|name| **name != HOST).for_each(|name| _ = headers.remove(name));
}

/// Removes what a backend must not get from a client. `Upgrade` remains in a request without a body, and `TE` only for trailers.
///
/// # Errors
/// If the request is for a tunnel to another host.
pub(crate) fn clean(head: &mut Parts, has_body: bool) -> Result<(), Refusal> {
    let headers = &mut head.headers;
    if head.method == Method::CONNECT {
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "CONNECT is not supported"));
    }
    if head.version == Version::HTTP_2 {
        join_cookies(headers);
    }
    if !headers.keys().any(|name| is_withheld(name.as_str())) {
        return Ok(());
    }
    let wants_trailers = has(headers, TE, "trailers");
    let tunnels: Vec<&[u8]> = elements(headers, UPGRADE).filter(|protocol| is_tunnel(protocol)).collect();
    let may_upgrade = head.version == Version::HTTP_11 && !has_body && !tunnels.is_empty();
    let upgrade = may_upgrade.then(|| HeaderValue::from_bytes(&tunnels.join(&b", "[..])).ok()).flatten();
    remove_named_by_connection(headers);
    remove(headers, is_withheld);
    if wants_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    headers.extend(upgrade.map(|protocols| (UPGRADE, protocols)));
    Ok(())
}

/// HTTP/2 splits `Cookie`, of which HTTP/1.1 allows only one.
fn join_cookies(headers: &mut HeaderMap) {
    if headers.get_all(COOKIE).iter().nth(1).is_some() {
        let all: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
        if let Ok(joined) = HeaderValue::from_bytes(&all.join(&b"; "[..])) {
            headers.insert(COOKIE, joined);
        }
    }
}

/// The value of a cookie.
pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    let mut pairs =
        headers.get_all(COOKIE).into_iter().flat_map(|all| all.as_bytes().split(|byte| *byte == b';'));
    pairs.find_map(|pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

/// Whether a header of a request is written by the connection to the backend alone.
pub(crate) fn is_framing(name: &HeaderName) -> bool {
    name == HOST || name == http::header::CONTENT_LENGTH || is_hop_by_hop(name.as_str())
}

/// Sets a header of a request, or removes it if the value is empty. A client could otherwise send `X_User` beside the route's `X-User`.
pub(crate) fn replace(headers: &mut HeaderMap, name: &HeaderName, value: HeaderValue) {
    remove(headers, |other| is_alias(name.as_str(), other));
    if !value.is_empty() {
        headers.insert(name, value);
    }
}

/// Whether servers expect a body with a method.
pub(crate) fn expects_body(method: &Method) -> bool {
    matches!(*method, Method::POST | Method::PUT | Method::PATCH)
}
