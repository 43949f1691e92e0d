//! This machine's own addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

/// The source address of packets from this machine to another. Nothing is sent.
fn source_address(any: IpAddr, other: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((other, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// This machine's address on the default route; loopback if there is no such route.
#[must_use]
pub fn own_address() -> Ipv4Addr {
    // An address that is reserved for documentation, so that the default route leads to it.
    match source_address(Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(198, 51, 100, 1).into()) {
        Some(IpAddr::V4(address)) => address,
        _ => Ipv4Addr::LOCALHOST,
    }
}

/// The same for IPv6; `None` if there is no such route.
#[must_use]
pub fn own_ipv6_address() -> Option<Ipv6Addr> {
    let documentation = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
    match source_address(Ipv6Addr::UNSPECIFIED.into(), documentation.into()) {
        Some(IpAddr::V6(address)) if !address.is_loopback() && !address.is_unicast_link_local() => {
            Some(address)
        }
        _ => None,
    }
}
