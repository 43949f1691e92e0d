//! Addresses and networks as the Kubernetes API writes them.

use core::net::{IpAddr, Ipv6Addr};

/// Parses a network such as `192.0.2.0/24`, with optional surrounding white space, to its first address and the length of its prefix. As in
/// the API, numbers may begin with zeros, which do not make them octal, and an IPv4 network may have the form `::ffff:192.0.2.0/120`.
#[must_use]
pub fn network(text: &str) -> Option<(IpAddr, u8)> {
    let (addr, prefix) = text.trim().split_once('/')?;
    let (addr, prefix) = (address(addr)?, number(prefix)?);
    let (bits, before) = match addr {
        IpAddr::V4(ip) => (ip.to_ipv6_mapped().to_bits(), 96),
        IpAddr::V6(ip) => (ip.to_bits(), 0),
    };
    let length = prefix.checked_add(before).filter(|length| *length <= 128)?;
    let mask = u128::MAX.checked_shl(128 - u32::from(length)).unwrap_or(0);
    let first = Ipv6Addr::from_bits(bits & mask);
    Some(match first.to_ipv4_mapped().filter(|_| length >= 96) {
        Some(ip) => (ip.into(), length - 96),
        None => (first.into(), length),
    })
}

/// Parses an address, as [`network`] does.
#[must_use]
pub fn address(text: &str) -> Option<IpAddr> {
    let with_zeros = || {
        let mut parts = text.split('.').map(number);
        let octets = [parts.next()??, parts.next()??, parts.next()??, parts.next()??];
        parts.next().is_none().then(|| octets.into())
    };
    text.parse().ok().or_else(with_zeros)
}

/// A decimal number without a sign.
fn number(text: &str) -> Option<u8> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}
