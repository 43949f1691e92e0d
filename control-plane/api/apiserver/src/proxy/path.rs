//! Splits the path of a proxied request into the proxy's own path and the target's.

use skep_dial::redirect::clean;
use skep_registry::request::decode;

/// The path of a proxied request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Route {
    /// The path up to and including `proxy`, encoded.
    pub(super) prefix: String,
    /// The rest, decoded, without `.`, `..` and empty segments; starts with a slash or is empty. A trailing slash is kept.
    pub(super) inner: String,
}

impl Route {
    /// Splits after this many segments: 7 for a namespaced object, 5 for a cluster-scoped one.
    pub(super) fn cut(path: &str, segments: usize) -> Route {
        // The segments are those that were authorized.
        let path = decode(path);
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        let at = segments.min(parts.len());
        let (lead, rest) = parts.split_at(at);
        let prefix = encode(&format!("/{}", lead.join("/")));
        let mut inner = if rest.is_empty() { String::new() } else { clean(&rest.join("/")) };
        if path.ends_with('/') && !inner.ends_with('/') {
            inner.push('/');
        }
        Route { prefix, inner }
    }

    /// The encoded path of a request to the same proxy for another path of the target.
    pub(super) fn leading_to(&self, path: &str) -> String {
        // A client that asks for no path is redirected to `/`, and must not be redirected again.
        let slash = if path.is_empty() && self.inner.is_empty() { "" } else { "/" };
        format!("{}{slash}{}", self.prefix, encode(path.trim_start_matches('/')))
    }

    /// The encoded path for the target.
    pub(super) fn line(&self) -> String {
        if self.inner.is_empty() { "/".to_owned() } else { encode(&self.inner) }
    }
}

/// Percent-encodes a path by the rules of Go's `net/url`.
pub(super) fn encode(path: &str) -> String {
    let mut out = String::with_capacity(path.len());
    for byte in path.bytes() {
        let plain = byte.is_ascii_alphanumeric() || b"-_.~$&+,/:;=@".contains(&byte);
        if plain {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_path_stays_below_the_proxy() {
        const PROXY: &str = "/api/v1/nodes/n/proxy";
        for (sent, path, inner) in [
            ("/a", "/b c?", "/b c?"),
            ("/a", "b/", "/b/"),
            ("/a", "/../../x", "/x"),
            ("/", "", "/"),
            ("", "", ""),
        ] {
            let changed = Route::cut(&format!("{PROXY}{sent}"), 5).leading_to(path);
            let route = Route::cut(&changed, 5);
            assert_eq!((route.prefix.as_str(), route.inner.as_str()), (PROXY, inner), "{path}");
        }
    }

    #[test]
    fn proxy_path_is_split_and_normalized() {
        for (path, segments, prefix, inner, line) in [
            ("/api/v1/nodes/n/proxy", 5, "/api/v1/nodes/n/proxy", "", "/"),
            ("/api/v1/nodes/n/proxy/", 5, "/api/v1/nodes/n/proxy", "/", "/"),
            ("/api/v1/nodes/n:10250/proxy/logs/", 5, "/api/v1/nodes/n:10250/proxy", "/logs/", "/logs/"),
            ("/api/v1/namespaces/d/pods/p/proxy/a/b", 7, "/api/v1/namespaces/d/pods/p/proxy", "/a/b", "/a/b"),
            ("/api/v1/nodes/n/proxy/a//b/../c/.", 5, "/api/v1/nodes/n/proxy", "/a/c", "/a/c"),
            ("/api/v1/nodes/n%2Fproxy/a/b", 5, "/api/v1/nodes/n/proxy", "/a/b", "/a/b"),
            ("/api/v1/nodes/n/proxy/../../x", 5, "/api/v1/nodes/n/proxy", "/x", "/x"),
            ("/api/v1/nodes/n/proxy/%2e%2e/a%20b%3F", 5, "/api/v1/nodes/n/proxy", "/a b?", "/a%20b%3F"),
            ("/api/v1/nodes/n/proxy/a:b@c,d!", 5, "/api/v1/nodes/n/proxy", "/a:b@c,d!", "/a:b@c,d%21"),
        ] {
            let route = Route::cut(path, segments);
            assert_eq!((route.prefix.as_str(), route.inner.as_str()), (prefix, inner), "{path}");
            assert_eq!(route.line(), line, "{path}");
        }
    }
}
