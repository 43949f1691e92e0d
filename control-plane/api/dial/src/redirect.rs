//! Resolves the redirects of other servers, and normalizes paths so that Go servers do not redirect them.

use http::header::LOCATION;
use http::{HeaderMap, Uri};

/// The number of requests after which Go's client gives up.
pub const MAX_REDIRECTS: usize = 10;

/// Normalizes a path: removes `.`, `..`, empty segments and a trailing slash.
pub fn clean(path: &str) -> String {
    let mut out: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                out.pop();
            }
            part => out.push(part),
        }
    }
    format!("/{}", out.join("/"))
}

/// The URL in the `Location` header of the response to a request for `base`; none if there is no valid one.
pub fn location(base: &Uri, headers: &HeaderMap) -> Option<Uri> {
    let to = headers.get(LOCATION)?.to_str().ok()?;
    let to = to.split('#').next()?;
    let (scheme, server, path) = (base.scheme_str()?, base.authority()?, base.path_and_query()?.as_str());
    let has_scheme = to.split(['/', '?']).next().is_some_and(|first| first.ends_with(':'));
    let url = match to.as_bytes() {
        _ if has_scheme => to.to_owned(),
        [b'/', b'/', ..] => format!("{scheme}:{to}"),
        _ => format!("{scheme}://{server}{}", skep_base::url_path::resolve(path, to)),
    };
    url.parse().ok()
}

/// Whether two URLs are of the same HTTPS server.
pub fn is_same_server(one: &Uri, other: &Uri) -> bool {
    let server =
        |url: &Uri| (url.scheme().cloned(), url.host().map(str::to_lowercase), url.port_u16().unwrap_or(443));
    server(one) == server(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_relative_to_the_request() {
        let base: Uri = "https://h:443/a/b?q".parse().unwrap();
        for (to, leads_to, is_same) in [
            ("/c?u=https://x/", "https://h:443/c?u=https://x/", true),
            ("b/", "https://h:443/a/b/", true),
            ("./c", "https://h:443/a/c", true),
            ("../c#f", "https://h:443/c", true),
            ("?p", "https://h:443/a/b?p", true),
            ("https://H/c", "https://h/c", true),
            ("//other/c", "https://other/c", false),
            ("https://h:8443/c", "https://h:8443/c", false),
            ("http://h:443/c", "http://h:443/c", false),
            ("https://h@other/c", "https://h@other/c", false),
        ] {
            let found = location(&base, &HeaderMap::from_iter([(LOCATION, to.parse().unwrap())])).unwrap();
            assert_eq!((is_same_server(&base, &found), found), (is_same, leads_to.parse().unwrap()), "{to}");
        }
        assert_eq!(location(&base, &HeaderMap::new()), None);
    }
}
