//! Reads the node's interfaces and addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::{Interface, if_nameindex, if_nametoindex};
use skep_abi::{Addr, NodeAddr, Tunnel};

use crate::error::{Error, Result};
use crate::model::Network;
use crate::sys;

/// The addresses of this node that other machines can reach: those of its interfaces, except loopback and link-local
/// ones, such as the gateway address of pods. See [`crate::Config::node_port_networks`].
pub(crate) fn node_addresses(node_port_networks: &[Network]) -> Result<BTreeMap<Addr, NodeAddr>> {
    let failed = |reason: String| Error::Interface { name: "all".to_owned(), reason };
    let mut found = BTreeMap::new();
    for entry in getifaddrs().map_err(|e| failed(e.to_string()))? {
        let Some(address) = entry.address else { continue };
        let v4 = address.as_sockaddr_in().map(|a| IpAddr::from(a.ip()));
        let v6 = address.as_sockaddr_in6().map(|a| IpAddr::from(a.ip()));
        let Some(ip) = v4.or(v6).filter(|ip| is_reachable(*ip)) else { continue };
        let ifindex = if_nametoindex(entry.interface_name.as_str()).unwrap_or(0);
        let of_family = node_port_networks.iter().filter(|network| network.addr.is_ipv4() == ip.is_ipv4());
        let is_hidden = of_family.map(|network| network.contains(ip)).max() == Some(false);
        found.insert(Addr::from(ip), NodeAddr { ifindex, hides_node_ports: is_hidden.into() });
    }
    Ok(found)
}

/// Index of the VXLAN interface to nodes on other networks: the one with the node's tunnel address. 0 without one.
pub(crate) fn tunnel_ifindex(config: &skep_abi::Config) -> u32 {
    let addresses = node_addresses(&[]).unwrap_or_default();
    addresses.get(&Addr::v4(config.tunnel_addr)).map_or(0, |address| address.ifindex)
}

/// The entry of `TUNNEL` for the VXLAN interface with this index; all zero without one.
pub(crate) fn tunnel(ifindex: u32) -> Tunnel {
    Tunnel { ifindex, mtu: mtu(ifindex).unwrap_or(0) }
}

/// The MTU of an interface, if it exists.
pub(crate) fn mtu(ifindex: u32) -> Option<u32> {
    sys::mtu(&interface_name(ifindex)?).ok()
}

fn is_reachable(ip: IpAddr) -> bool {
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !ip.is_loopback() && !ip.is_unspecified() && !ip.is_multicast() && !link_local
}

/// The name of an interface of this network namespace.
pub(crate) fn interface_name(ifindex: u32) -> Option<String> {
    let name = nix::net::if_::if_indextoname(ifindex).ok()?.into_string().ok()?;
    // Older kernels return an empty name for index 0, which is no interface.
    (!name.is_empty()).then_some(name)
}

/// The indexes of all interfaces of this network namespace.
pub(crate) fn interfaces() -> Result<BTreeSet<u32>> {
    let failed = |e: Errno| Error::Interface { name: "all".to_owned(), reason: e.to_string() };
    Ok(if_nameindex().map_err(failed)?.iter().map(Interface::index).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_contain_the_loopback_interface() {
        let found = interfaces().unwrap();
        assert!(found.contains(&1) && !found.contains(&0), "{found:?}");
    }

    #[test]
    fn loopback_and_link_local_addresses_are_excluded() {
        for ip in ["192.0.2.10", "10.0.0.1", "fd00::1"] {
            assert!(is_reachable(ip.parse().unwrap()), "{ip}");
        }
        for ip in ["127.0.0.1", "169.254.1.1", "fe80::1", "::1", "0.0.0.0", "ff02::1:ff00:1"] {
            assert!(!is_reachable(ip.parse().unwrap()), "{ip}");
        }
    }
}
