//! The proxy that kubectl takes from the environment. Source: Go's package `golang.org/x/net/http/httpproxy`.

use super::proxy::Proxy;
use http::Uri;
use std::net::IpAddr;

/// The values of `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`. The default has no proxy.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ProxyVariables {
    https: String,
    http: String,
    exceptions: String,
}

impl ProxyVariables {
    /// Reads the variables with `lookup`. A name in lower case counts if the one in upper case is unset or empty.
    pub fn read(lookup: impl Fn(&str) -> Option<String>) -> Self {
        let [https, http, exceptions] = ["HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY"].map(|name| {
            let upper = lookup(name).filter(|value| !value.is_empty());
            upper.or_else(|| lookup(&name.to_lowercase())).unwrap_or_default()
        });
        Self { https, http, exceptions }
    }

    /// The proxy for the URL of a server. The error is the name of a variable that applies, but has an unsupported value.
    pub(super) fn proxy(&self, server: &str) -> Result<Option<Proxy>, &'static str> {
        let Ok(server) = server.to_lowercase().parse::<Uri>() else { return Ok(None) };
        let (variable, url, port) = match server.scheme_str() {
            Some("http") => ("HTTP_PROXY", &self.http, 80),
            _ => ("HTTPS_PROXY", &self.https, 443),
        };
        let (host, port) = (server.host().unwrap_or_default(), server.port_u16().unwrap_or(port));
        let is_local = host == "localhost" || address(host).is_some_and(|address| address.is_loopback());
        let is_exempt =
            self.exceptions.to_lowercase().split(',').any(|entry| covers(entry.trim(), host, port));
        if url.is_empty() || is_local || is_exempt {
            return Ok(None);
        }
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url.as_str()));
        let scheme = if scheme == "socks5h" { "socks5" } else { scheme };
        Proxy::parse(&format!("{scheme}://{rest}")).map(Some).map_err(|_| variable)
    }
}

fn address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse::<IpAddr>().ok().map(|address| address.to_canonical())
}

/// Whether an entry of `NO_PROXY` applies to a server. Names are not resolved.
fn covers(entry: &str, host: &str, port: u16) -> bool {
    let name = match entry.rsplit_once(':').filter(|(name, _)| name.ends_with(']') || !name.contains(':')) {
        Some((name, only)) if only.is_empty() || only == port.to_string() => name,
        Some(_) => return false,
        None if entry == "*" => return true,
        None => entry,
    };
    if let Some(own) = address(host) {
        return address(name) == Some(own)
            || skep_base::cidr::parse(entry).is_some_and(|range| range.contains(&own));
    }
    // With a leading dot, an entry covers only subdomains.
    let domain = name.strip_prefix("*.").or(name.strip_prefix('.')).unwrap_or(name);
    !name.is_empty() && (host == name || host.ends_with(&format!(".{domain}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy(variables: &[(&str, &str)], server: &str) -> Result<Option<Proxy>, &'static str> {
        let lookup = |name: &str| variables.iter().find(|one| one.0 == name).map(|one| one.1.to_owned());
        ProxyVariables::read(lookup).proxy(server)
    }

    #[test]
    fn loopback_and_the_entries_of_no_proxy_are_reached_directly() {
        for (list, direct, proxied) in [
            (
                "",
                "localhost:6443 127.0.0.2 [::1]:6443 [::ffff:127.0.0.1]",
                "a.lan a.lan. a.localhost 10.0.0.1",
            ),
            ("x, *", "a.lan 10.0.0.1", ""),
            ("x, A.lan ,", "a.lan b.a.LAN:1", "ba.lan lan"),
            (".a.lan,*.b.lan", "c.a.lan c.b.lan", "a.lan b.lan"),
            (
                "a.lan:443,10.0.0.1:1,[fd00::1]:1",
                "a.lan 10.0.0.1:1 [fd00::1]:1",
                "a.lan:1 10.0.0.1 [fd00::1]",
            ),
            ("10.0.0.9/24,fd00::/64", "10.0.0.1:1 [fd00::1]", "10.0.1.1 [fd01::1] a.lan"),
            ("10.0.0.1,fd00:0::1,0.2,:443", "10.0.0.1:1 [fd00::1]:2", "10.0.0.2 a.lan"),
        ] {
            for (hosts, has_proxy) in [(direct, false), (proxied, true)] {
                for host in hosts.split_whitespace() {
                    let found =
                        proxy(&[("HTTPS_PROXY", "p:1"), ("no_proxy", list)], &format!("https://{host}"));
                    assert_eq!(found.unwrap().is_some(), has_proxy, "{host} with {list:?}");
                }
            }
        }
    }

    #[test]
    fn the_scheme_of_the_server_selects_the_variable() {
        let at = |url: &str| Proxy::parse(url).ok();
        let with = |upper: &str, server: &str| {
            proxy(&[("HTTPS_PROXY", upper), ("https_proxy", "lower:1"), ("HTTP_PROXY", "plain:1")], server)
        };
        assert_eq!(with("socks5h://upper", "https://a"), Ok(at("socks5://upper")));
        assert_eq!(with("", "https://a"), Ok(at("http://lower:1")));
        assert_eq!(with("upper", "http://a"), Ok(at("http://plain:1")));
        assert_eq!(with("https://upper", "https://a"), Err("HTTPS_PROXY"));
        assert_eq!(with("https://upper", "https://localhost"), Ok(None));
        assert_eq!(proxy(&[("HTTP_PROXY", "plain:1")], "https://a"), Ok(None));
    }
}
