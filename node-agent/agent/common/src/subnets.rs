//! CIDRs, and the addresses that a node has in its pod CIDRs. Pure: no clock or I/O.

use skep_base::cidr::{self, IpNet};
use skep_views::NodeDetails;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The CIDR with this prefix length that contains an address, without host bits; `None` if the prefix is too long.
pub fn subnet(ip: IpAddr, prefix: u8) -> Option<IpNet> {
    IpNet::new(ip, prefix).ok().map(|net| net.trunc())
}

/// Parses a CIDR and clears its host bits.
pub fn parse_subnet(text: &str) -> Option<IpNet> {
    cidr::parse(text).map(|net| net.trunc())
}

/// The valid ones of a node's `spec.podCIDRs`.
pub fn pod_cidrs(node: &NodeDetails) -> Vec<IpNet> {
    node.spec.pod_cidrs.iter().filter_map(|cidr| parse_subnet(cidr)).collect()
}

/// The tunnel's own address in a pod CIDR of the node: the second one.
pub fn tunnel_address(range: &IpNet) -> IpAddr {
    match range.addr() {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits().saturating_add(1)).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits().saturating_add(1)).into(),
    }
}
