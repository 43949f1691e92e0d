//! CIDRs are [`ipnet`]'s types. This module has what that crate lacks.

pub use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Parses `ADDRESS/LENGTH`; the address may have host bits. Unlike the parser of `ipnet`, it refuses IPv4 addresses with leading zeros,
/// which some programs read as octal.
pub fn parse(text: &str) -> Option<IpNet> {
    let (address, length) = text.split_once('/')?;
    IpNet::new(address.parse().ok()?, length.parse().ok()?).ok()
}

/// Like [`parse`], but refuses host bits.
pub fn parse_exact(text: &str) -> Option<IpNet> {
    parse(text).filter(|net| *net == net.trunc())
}

/// Whether two CIDRs have an address in common.
pub fn overlap(a: &IpNet, b: &IpNet) -> bool {
    a.contains(b) || b.contains(a)
}

/// An address as a number.
pub fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// The address at an offset from the first one of a CIDR. Larger offsets wrap around within it.
pub fn nth(net: &IpNet, offset: u128) -> IpAddr {
    let number = number(net.network()) | offset & number(net.hostmask());
    match net {
        IpNet::V4(_) => Ipv4Addr::from_bits(number as u32).into(),
        IpNet::V6(_) => Ipv6Addr::from_bits(number).into(),
    }
}

/// The offset of an address from the first one of a CIDR; `None` outside of it.
pub fn offset(net: &IpNet, address: IpAddr) -> Option<u128> {
    net.contains(&address).then(|| number(address) & number(net.hostmask()))
}

/// The offset of the last address of a CIDR.
pub fn last_offset(net: &IpNet) -> u128 {
    number(net.hostmask())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_cidrs_are_refused() {
        for text in ["", "10.0.0.0", "10.0.0.0/", "10.0.0.0/33", "010.0.0.0/8", "::/129", "10.0.0.0/8/8"] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert!(parse("10.0.0.1/8").is_some() && parse_exact("10.0.0.1/8").is_none());
    }

    #[test]
    fn offsets_and_addresses_correspond_for_every_length() {
        let nets = (0..=32)
            .map(|bits| format!("10.1.2.3/{bits}"))
            .chain((0..=128).map(|bits| format!("fd00::7/{bits}")));
        for net in nets.map(|text| parse(&text).unwrap()) {
            let last = last_offset(&net);
            assert_eq!((nth(&net, 0), nth(&net, last)), (net.network(), net.broadcast()), "{net}");
            assert_eq!(offset(&net, nth(&net, last / 2)), Some(last / 2), "{net}");
            assert_eq!(nth(&net, last.wrapping_add(1)), net.network(), "{net}");
        }
    }

    #[test]
    fn cidrs_overlap_only_within_a_family() {
        let [wide, narrow, other, six] =
            ["10.0.0.0/8", "10.1.0.0/16", "11.0.0.0/8", "::/0"].map(|text| parse(text).unwrap());
        assert!(overlap(&wide, &narrow) && overlap(&narrow, &wide));
        assert!(!overlap(&wide, &other) && !overlap(&six, &wide));
        assert_eq!(offset(&six, wide.addr()), None);
    }
}
