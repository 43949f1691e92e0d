//! Reads the node's addresses and the configuration for the programs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;

use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::{Interface, if_nameindex, if_nametoindex};
use skep_abi::config::flags;
use skep_abi::snat::{has_more_ports, port_range};
use skep_abi::{Addr, NodeAddr, Tunnel, proto};

use crate::attach::has_tcx;
use crate::config::{Config, LbMode};
use crate::error::{Error, Result};
use crate::sock_diag::SockDiag;
use crate::sys;

/// The kernel's range of ephemeral ports in the reader's network namespace.
const PORT_RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
/// The kernel's default range, used if the file cannot be read.
const DEFAULT_RANGE: (u16, u16) = (32_768, 60_999);

/// The configuration of the programs on this node.
pub(crate) fn kernel_config(config: &Config) -> skep_abi::Config {
    let clsact = if has_tcx(config.tc) { 0 } else { flags::CLSACT };
    let direct_return = if config.lb == LbMode::Dsr { flags::DIRECT_RETURN } else { 0 };
    let mut out = skep_abi::Config {
        cluster_cidr: config.cluster_cidr.into(),
        service_cidr: config.service_cidr.into(),
        cluster_cidr6: config.cluster_cidr6.map(Into::into).unwrap_or_default(),
        service_cidr6: config.service_cidr6.map(Into::into).unwrap_or_default(),
        flags: flags::REDIRECT_PEER | flags::PER_PACKET_SERVICES | clsact | direct_return,
        // Not available before Linux 5.14; then NodePorts are not served on loopback addresses.
        netns_cookie: sys::netns_cookie().unwrap_or(0),
        ..skep_abi::Config::default()
    };
    let uplink = config.uplinks.all.first();
    if let Some(ip) = config.node_addr.or_else(|| uplink?.v4) {
        out.node_addr = u32::from_ne_bytes(ip.octets());
    }
    out.node_addr6 = config.node_addr6.or_else(|| uplink?.v6).map(Addr::from).unwrap_or_default();
    let text = fs::read_to_string(PORT_RANGE).unwrap_or_default();
    let (low, high) = parse_range(&text).unwrap_or(DEFAULT_RANGE);
    (out.snat_port_min, out.snat_port_max) = port_range(low, high);
    out.flags |= if has_more_ports(low) { flags::MORE_SNAT_PORTS } else { 0 };
    let can_abort = SockDiag::open().and_then(|diag| diag.can_abort(proto::UDP)).unwrap_or(false);
    out.flags |= if can_abort { 0 } else { flags::UDP_BY_PACKET };
    out
}

/// The addresses of this node that other machines can reach: those of its interfaces, except loopback and link-local
/// ones, such as the gateway address of pods.
pub(crate) fn node_addresses() -> Result<BTreeMap<Addr, NodeAddr>> {
    let failed = |reason: String| Error::Interface { name: "all".to_owned(), reason };
    let mut found = BTreeMap::new();
    for entry in getifaddrs().map_err(|e| failed(e.to_string()))? {
        let Some(address) = entry.address else { continue };
        let v4 = address.as_sockaddr_in().map(|a| IpAddr::from(a.ip()));
        let v6 = address.as_sockaddr_in6().map(|a| IpAddr::from(a.ip()));
        let Some(ip) = v4.or(v6).filter(|ip| is_reachable(*ip)) else { continue };
        let ifindex = if_nametoindex(entry.interface_name.as_str()).unwrap_or(0);
        found.insert(Addr::from(ip), NodeAddr { ifindex, reserved: 0 });
    }
    Ok(found)
}

/// Index of the VXLAN interface to nodes on other networks: the one with the node's tunnel address. 0 without one.
pub(crate) fn tunnel_ifindex(config: &skep_abi::Config) -> u32 {
    let addresses = node_addresses().unwrap_or_default();
    addresses.get(&Addr::v4(config.tunnel_addr)).map_or(0, |address| address.ifindex)
}

/// The entry of `TUNNEL` for the VXLAN interface with this index; all zero without one.
pub(crate) fn tunnel(ifindex: u32) -> Tunnel {
    let mtu = interface_name(ifindex).and_then(|name| sys::mtu(&name).ok()).unwrap_or(0);
    Tunnel { ifindex, mtu }
}

fn is_reachable(ip: IpAddr) -> bool {
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !ip.is_loopback() && !ip.is_unspecified() && !link_local
}

/// Two numbers separated by white space.
fn parse_range(text: &str) -> Option<(u16, u16)> {
    let mut words = text.split_whitespace().map(str::parse);
    match (words.next()?, words.next()?) {
        (Ok(low), Ok(high)) if low <= high => Some((low, high)),
        _ => None,
    }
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
        for ip in ["127.0.0.1", "169.254.1.1", "fe80::1", "::1", "0.0.0.0"] {
            assert!(!is_reachable(ip.parse().unwrap()), "{ip}");
        }
    }

    #[test]
    fn port_range_is_parsed() {
        assert_eq!(parse_range("32768\t60999\n"), Some((32_768, 60_999)));
        assert_eq!(parse_range("5\n"), None);
        assert_eq!(parse_range("9 3"), None);
    }
}
