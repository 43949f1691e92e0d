//! The proxy for servers outside the cluster.

use crate::Error;
use std::net::IpAddr;

/// A proxy of HTTP or SOCKS 5.
#[derive(Clone, Debug)]
pub struct Proxy(pub(crate) reqwest::Proxy);

impl Proxy {
    /// The proxy at a URL. It resolves the names of servers.
    ///
    /// # Errors
    /// If the URL is invalid.
    pub fn at(url: &str) -> Result<Self, Error> {
        let url = match url.split_once("://") {
            Some(("http", _)) => Some(url.to_owned()),
            Some(("socks5", rest)) => Some(format!("socks5h://{rest}")),
            _ => None,
        };
        let proxy = url.and_then(|url| reqwest::Proxy::all(url).ok()).map(Proxy);
        proxy.ok_or_else(|| Error::Proxy("its URL must begin with http:// or socks5://".to_owned()))
    }

    /// The proxy for a host, by the variables `HTTPS_PROXY` and `NO_PROXY`, or else by those in lower case.
    ///
    /// # Errors
    /// If its URL is invalid.
    pub fn of_environment(host: &str) -> Result<Option<Self>, Error> {
        let [url, exceptions] = [["HTTPS_PROXY", "https_proxy"], ["NO_PROXY", "no_proxy"]]
            .map(|names| names.into_iter().flat_map(std::env::var).find(|value| !value.is_empty()));
        url.filter(|_| !is_exempt(host, &exceptions.unwrap_or_default()))
            .map(|url| Self::at(&url))
            .transpose()
    }
}

/// Whether a list in the form of `NO_PROXY` has a host. The setting `no-proxy` differs from kubectl: `.example.org` also covers that name
/// itself, and loopback is not exempt.
fn is_exempt(host: &str, list: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    list.split(',').map(|item| item.trim().trim_start_matches("*.").trim_start_matches('.')).any(|item| {
        let is_within = host.strip_suffix(item).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
        item == "*"
            || is_within
            || skep_base::cidr::parse(item)
                .zip(address)
                .is_some_and(|(range, address)| range.contains(&address))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_from_the_proxy_are_names_domains_and_ranges() {
        let hosts = ["ca.lan", "a.ca.lan", "10.0.0.1", "[fd00::1]", "orca.lan", "example.com"];
        assert_eq!(
            hosts.map(|host| is_exempt(host, ".ca.lan, 10.0.0.0/8,fd00::/8,")),
            [true, true, true, true, false, false]
        );
    }
}
