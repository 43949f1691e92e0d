//! Bearer tokens of browsers, which send them in a subprotocol of WebSocket.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderMap;
use skep_streams::upgrade::{is_websocket, offered};

/// Prefix of the subprotocol in which browsers send their token, since they cannot set headers.
pub const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// The bearer token among the subprotocols of a handshake; empty if it is malformed.
pub(crate) fn token(headers: &HeaderMap) -> Option<String> {
    if !is_websocket(headers) {
        return None;
    }
    let encoded = offered(headers).into_iter().find_map(|protocol| protocol.strip_prefix(TOKEN_PROTOCOL))?;
    let decoded = URL_SAFE_NO_PAD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    Some(decoded.unwrap_or_default())
}

/// The subprotocols that a client offers, without its token.
pub fn protocols(headers: &HeaderMap) -> Vec<&str> {
    let mut protocols = offered(headers);
    protocols.retain(|protocol| !protocol.starts_with(TOKEN_PROTOCOL));
    protocols
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_of_browsers_are_read_from_their_subprotocol() {
        let mut headers = HeaderMap::new();
        let mut set = |name: &'static str, value: &'static str| headers.insert(name, value.parse().unwrap());
        set("sec-websocket-protocol", "v5.channel.k8s.io, base64url.bearer.authorization.k8s.io.YS5iLWM");
        set("connection", "Upgrade");
        assert_eq!(token(&headers), None, "it is no WebSocket");
        headers.insert("upgrade", "websocket".parse().unwrap());
        assert_eq!(token(&headers).as_deref(), Some("a.b-c"));
        assert_eq!(protocols(&headers), ["v5.channel.k8s.io"]);
        let broken = "base64url.bearer.authorization.k8s.io.=".parse().unwrap();
        headers.insert("sec-websocket-protocol", broken);
        assert_eq!(token(&headers).as_deref(), Some(""), "it must not make the user anonymous");
    }
}
