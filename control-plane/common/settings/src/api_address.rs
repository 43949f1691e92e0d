//! The setting `api-address`: one address for all servers, which the node of one ready server holds.
//!
//! Only the server has the setting. It passes an [`Offer`] to the agent of its machine, which needs no API for that.

use serde::{Deserialize, Serialize};
use skep_base::cidr;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

/// Name of the setting, and its key in the ConfigMap `skep-config`.
pub const KEY: &str = "api-address";
/// The context of the administrator's kubeconfig that names the server itself. It exists where the current one names the API address.
pub const DIRECT_CONTEXT: &str = "direct";
/// The Unix socket in the server's data directory on which it sends offers, as lines of JSON. It exists while the server has the setting.
pub const SOCKET: &str = "api-address.sock";
/// Longest time between two offers.
pub const OFFER_INTERVAL: Duration = Duration::from_millis(500);

/// What a server tells the agent of its machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The API addresses.
    pub addresses: Vec<IpAddr>,
    /// Where the server listens. The API addresses have the same port.
    pub listener: SocketAddr,
    /// Whether the server has a quorum and the cluster's data, and does not stop.
    pub is_ready: bool,
}

/// Checks the addresses of a server that listens on `bind`, in a cluster with these ranges of pods and Services.
///
/// # Errors
/// With the cause and the remedy.
pub fn check(addresses: &[IpAddr], bind: IpAddr, ranges: &[&str]) -> Result<(), String> {
    for (index, address) in addresses.iter().enumerate() {
        let contains = |range: &&&str| cidr::parse(range.trim()).is_some_and(|net| net.contains(address));
        let why = if !is_of_host(*address) {
            "is not an address that a machine can have: choose a free one on the servers' network".to_owned()
        } else if addresses[..index].iter().any(|other| other.is_ipv4() == address.is_ipv4()) {
            "is the second one of its IP family: keep one for IPv4 and one for IPv6".to_owned()
        } else if let Some(range) = ranges.iter().find(contains) {
            format!(
                "is in the range {} of pods or Services: choose a free one on the servers' network",
                range.trim()
            )
        } else if address.is_ipv4() != bind.is_ipv4() && bind != Ipv6Addr::UNSPECIFIED {
            format!("is of another IP family than bind-address {bind}: set bind-address to \"::\"")
        } else if bind.is_loopback() {
            format!("cannot lead to a server that listens on {bind}: remove the setting bind-address")
        } else {
            continue;
        };
        return Err(format!("{KEY} {address} {why}"));
    }
    Ok(())
}

fn is_of_host(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(address) => address.is_broadcast() || address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.to_ipv4_mapped().is_some(),
    };
    !(is_special || address.is_unspecified() || address.is_loopback() || address.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_api_addresses_are_refused_with_the_cause() {
        let check = |addresses: &str, bind: &str| {
            let addresses: Vec<IpAddr> = addresses.split(',').map(|text| text.parse().unwrap()).collect();
            check(&addresses, bind.parse().unwrap(), &["10.244.0.0/16", " fd00:10:96::/112"])
        };
        for (addresses, bind) in
            [("192.0.2.9", "0.0.0.0"), ("192.0.2.9", "192.0.2.1"), ("2001:db8::9,192.0.2.9", "::")]
        {
            assert_eq!(check(addresses, bind), Ok(()));
        }
        for (addresses, bind, cause) in [
            ("0.0.0.0", "0.0.0.0", "not an address that a machine can have"),
            ("224.0.0.1", "0.0.0.0", "not an address that a machine can have"),
            ("fe80::1", "::", "not an address that a machine can have"),
            ("192.0.2.9,192.0.2.8", "0.0.0.0", "192.0.2.8 is the second one"),
            ("10.244.3.1", "0.0.0.0", "in the range 10.244.0.0/16"),
            ("192.0.2.9,fd00:10:96::7", "::", "in the range fd00:10:96::/112"),
            ("2001:db8::9", "0.0.0.0", "set bind-address to \"::\""),
            ("192.0.2.9", "127.0.0.1", "listens on 127.0.0.1"),
        ] {
            let why = check(addresses, bind).unwrap_err();
            assert!(why.contains(cause), "{why}");
        }
    }
}
