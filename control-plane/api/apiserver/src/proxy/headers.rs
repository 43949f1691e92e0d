//! Filters headers of proxied requests and responses.

use crate::proxy::identity::remove as remove_identity;
use http::header::{
    AUTHORIZATION, CONNECTION, CONTENT_LENGTH, EXPECT, HOST, HeaderMap, HeaderName, HeaderValue,
    PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use skep_auth::authn::browser::TOKEN_PROTOCOL;
use skep_streams::upgrade::values;
use std::net::IpAddr;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// Removes hop-by-hop headers (RFC 9110, 7.6.1).
pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let named: Vec<HeaderName> = values(headers, &CONNECTION).filter_map(|name| name.parse().ok()).collect();
    let own = [HeaderName::from_static("proxy-connection"), HeaderName::from_static("keep-alive")];
    let known =
        [CONNECTION, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE, TRAILER, TRANSFER_ENCODING, UPGRADE];
    for name in named.into_iter().chain(own).chain(known) {
        headers.remove(name);
    }
}

/// The client's headers without its credentials, which are for this server only, and without those in which front proxies name
/// users: the target could take them for this server's statement.
fn without_credentials(headers: &HeaderMap) -> HeaderMap {
    let mut out = headers.clone();
    out.remove(AUTHORIZATION);
    remove_identity(&mut out);
    let impersonation: Vec<HeaderName> =
        out.keys().filter(|name| name.as_str().starts_with("impersonate-")).cloned().collect();
    for name in impersonation {
        out.remove(name);
    }
    let protocols: Vec<&str> = values(headers, &SEC_WEBSOCKET_PROTOCOL).collect();
    if protocols.iter().any(|protocol| protocol.starts_with(TOKEN_PROTOCOL)) {
        let others: Vec<&str> =
            protocols.into_iter().filter(|protocol| !protocol.starts_with(TOKEN_PROTOCOL)).collect();
        out.remove(SEC_WEBSOCKET_PROTOCOL);
        if let Ok(others) = HeaderValue::from_str(&others.join(", "))
            && !others.is_empty()
        {
            out.insert(SEC_WEBSOCKET_PROTOCOL, others);
        }
    }
    // Handled by this server.
    out.remove(EXPECT);
    out
}

fn add_forwarded_for(headers: &mut HeaderMap, client: Option<IpAddr>) {
    let Some(client) = client else { return };
    let before: Vec<&str> = values(headers, &FORWARDED_FOR).collect();
    let all = [before.as_slice(), &[client.to_string().as_str()]].concat().join(", ");
    if let Ok(value) = HeaderValue::from_str(&all) {
        headers.insert(FORWARDED_FOR, value);
    }
}

fn set_host(headers: &mut HeaderMap, host: &str) {
    if let Ok(host) = HeaderValue::from_str(host) {
        headers.insert(HOST, host);
    }
}

/// The headers of a forwarded request. `host` is the name that the client used; `uri` is the client's path, for applications that
/// generate links.
pub(super) fn request(headers: &HeaderMap, host: &str, client: Option<IpAddr>, uri: &str) -> HeaderMap {
    let mut out = without_credentials(headers);
    remove_hop_by_hop(&mut out);
    add_forwarded_for(&mut out, client);
    if let Ok(uri) = HeaderValue::from_str(uri) {
        out.insert(FORWARDED_URI, uri);
    }
    set_host(&mut out, host);
    out
}

/// The headers of a forwarded upgrade request.
pub(super) fn upgrade(headers: &HeaderMap, host: &str, client: Option<IpAddr>) -> HeaderMap {
    let mut out = without_credentials(headers);
    out.remove(CONTENT_LENGTH);
    out.remove(TRANSFER_ENCODING);
    add_forwarded_for(&mut out, client);
    set_host(&mut out, host);
    out
}

/// Removes hop-by-hop headers from a response, and CORS headers, which the target must not set for this server's origin.
pub(crate) fn response(headers: &mut HeaderMap) {
    remove_hop_by_hop(headers);
    for name in ["credentials", "headers", "methods", "origin"] {
        headers.remove(format!("access-control-allow-{name}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut out = HeaderMap::new();
        for (name, value) in pairs {
            out.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        out
    }

    #[test]
    fn credentials_and_hop_by_hop_headers_are_not_forwarded() {
        let from = headers(&[
            ("host", "server:6443"),
            ("authorization", "Bearer secret"),
            ("impersonate-user", "x"),
            ("x-remote-user", "root"),
            ("x-remote-uid", "0"),
            ("x-remote-group", "system:masters"),
            ("x-remote-extra-scopes", "all"),
            ("connection", "keep-alive, X-Hop"),
            ("x-hop", "1"),
            ("te", "trailers"),
            ("transfer-encoding", "chunked"),
            ("x-forwarded-for", "10.0.0.9"),
            ("accept", "text/html"),
        ]);
        let got = request(&from, "server:6443", Some("192.0.2.1".parse().unwrap()), "/api/x");
        let mut received: Vec<String> =
            got.iter().map(|(k, v)| format!("{k}: {}", v.to_str().unwrap())).collect();
        received.sort();
        assert_eq!(
            received,
            [
                "accept: text/html",
                "host: server:6443",
                "x-forwarded-for: 10.0.0.9, 192.0.2.1",
                "x-forwarded-uri: /api/x"
            ]
        );
    }

    #[test]
    fn upgrade_headers_are_forwarded() {
        let from = headers(&[
            ("connection", "Upgrade"),
            ("upgrade", "SPDY/3.1"),
            ("x-stream-protocol-version", "v4.channel.k8s.io"),
            ("content-length", "0"),
            ("authorization", "x"),
            ("x-remote-user", "root"),
            ("sec-websocket-protocol", "base64url.bearer.authorization.k8s.io.eA, v5.channel.k8s.io"),
        ]);
        let got = upgrade(&from, "h", None);
        assert_eq!(got.len(), 5);
        assert_eq!(got["sec-websocket-protocol"], "v5.channel.k8s.io");
        assert!(got.contains_key("upgrade") && got.contains_key("x-stream-protocol-version"));
    }

    #[test]
    fn cors_headers_are_removed_from_responses() {
        let mut got = headers(&[
            ("access-control-allow-origin", "*"),
            ("access-control-max-age", "3"),
            ("keep-alive", "5"),
            ("set-cookie", "a"),
            ("set-cookie", "b"),
        ]);
        response(&mut got);
        assert_eq!(
            got,
            headers(&[("access-control-max-age", "3"), ("set-cookie", "a"), ("set-cookie", "b")])
        );
    }
}
