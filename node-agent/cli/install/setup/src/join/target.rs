//! The cluster that a machine joins, and the way to it.

use super::discovery;
use crate::bootstrap_token::Token;
use anyhow::Result;
use skep_client::{Config, Credentials};
use skep_configuration::Paths;
use skep_local_node::api::Api;
use skep_streams::pin::Pin;
use std::net::IpAddr;
use std::time::Duration;

/// The cluster, and the token that allows to join it.
#[derive(Debug, clap::Args)]
pub struct Target {
    /// Address of a server; the default port is 6443
    #[arg(value_name = "ADDRESS[:PORT]", value_parser = parse_address)]
    pub address: String,
    /// Bootstrap token, as printed by `skep token create`
    #[arg(long, value_name = "ID.SECRET")]
    pub token: Token,
    /// Hash of the cluster's CA (repeatable)
    #[arg(long = "discovery-token-ca-cert-hash", value_name = "sha256:HASH", required = true)]
    pub pins: Vec<Pin>,
    /// Make this machine a server of the cluster, too; needs a token from `skep token create --server`
    #[arg(long, visible_alias = "control-plane")]
    pub server: bool,
}

/// The address as `host:port`.
pub fn parse_address(text: &str) -> Result<String, String> {
    let plain = text.trim();
    let plain = plain.strip_prefix("https://").unwrap_or(plain).trim_end_matches('/');
    let bad = || format!("{text:?} is not an address such as 192.0.2.1 or 192.0.2.1:6443");
    if let Ok(IpAddr::V6(ip)) = plain.trim_matches(['[', ']']).parse() {
        return Ok(format!("[{ip}]:6443"));
    }
    let (host, port) = match plain.rsplit_once(':') {
        Some((host, port)) => (host, port.parse::<u16>().map_err(|_| bad())?),
        None => (plain, 6443),
    };
    // The root of DNS, which names in certificates do not have.
    let host = host.strip_suffix('.').unwrap_or(host);
    let host_is_good = !host.is_empty() && !host.contains(['/', ' ', '@', '?', '#']);
    if host_is_good && port > 0 { Ok(format!("{host}:{port}")) } else { Err(bad()) }
}

/// A server of the cluster, as this machine reaches it.
pub(super) struct Contact {
    pub(super) url: String,
    /// This machine's address on the connection.
    pub(super) own: IpAddr,
    /// The cluster's CA certificates, PEM.
    pub(super) ca: Vec<u8>,
}

impl Contact {
    pub(super) fn find(paths: &Paths, target: &Target) -> Result<Self> {
        let own = skep_local_node::servers::reach(&target.address)?;
        // A server's container creates its token at the end of its start.
        let timeout = Duration::from_secs(if paths.is_container() { 60 } else { 10 });
        let found = discovery::discover(&target.address, &target.token, &target.pins, timeout)?;
        // The address that the cluster advertises may be unreachable from here. Containers keep only their names over a restart.
        let (url, own) = match skep_local_node::servers::reach(found.server.trim_start_matches("https://")) {
            Ok(own) if !paths.is_container() => (found.server, own),
            _ => (format!("https://{}", target.address), own),
        };
        Ok(Contact { url, own, ca: found.ca })
    }

    pub(super) fn client(&self, credentials: Credentials) -> Result<Api> {
        Api::new(&Config::new(self.url.as_str(), self.ca.as_slice(), credentials))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_get_the_default_port_and_invalid_ones_are_rejected() {
        let good = [
            ("192.0.2.1", "192.0.2.1:6443"),
            ("https://server.example:443/", "server.example:443"),
            (" server.example. ", "server.example:6443"),
            ("2001:db8::1", "[2001:db8::1]:6443"),
            ("[2001:db8::1]:7443", "[2001:db8::1]:7443"),
        ];
        for (text, expected) in good {
            assert_eq!(parse_address(text).unwrap(), expected);
        }
        for bad in ["", ":6443", "a:b", "a:0", "http://a", "a/b"] {
            assert!(parse_address(bad).unwrap_err().contains("is not an address such as"), "{bad}");
        }
    }
}
