//! IP addresses and networks (CIDR).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_base::cidr::IpNet;

fn mapped(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.to_ipv4_mapped().is_some())
}

/// Parses an IP address. Zones and IPv4-mapped IPv6 addresses are rejected.
pub(crate) fn parse_ip(text: &str) -> Result<IpAddr, String> {
    if text.contains('%') && text.split('%').next().is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
    {
        return Err(format!("IP address {text:?} with zone value is not allowed"));
    }
    let Ok(address) = text.parse::<IpAddr>() else {
        return Err(format!(
            "IP Address {text:?} parse error during conversion from string: ParseAddr({text:?}): unable to parse IP"
        ));
    };
    if mapped(address) {
        return Err(format!("IPv4-mapped IPv6 address {text:?} is not allowed"));
    }
    Ok(address)
}

/// Parses a CIDR as strictly as Go does, with the same messages.
pub(crate) fn parse_cidr(text: &str) -> Result<IpNet, String> {
    let fail = |why: &str| {
        Err(format!(
            "network address parse error during conversion from string: netip.ParsePrefix({text:?}): {why}"
        ))
    };
    let Some((address, bits)) = text.rsplit_once('/') else { return fail("no '/'") };
    let Ok(address) = address.parse::<IpAddr>() else { return fail("unable to parse IP") };
    let digits = !bits.is_empty() && bits.bytes().all(|byte| byte.is_ascii_digit());
    if !digits || bits.len() > 1 && bits.starts_with('0') {
        return fail(&format!("bad bits after slash: {bits:?}"));
    }
    let Some(cidr) = bits.parse().ok().and_then(|bits| IpNet::new(address, bits).ok()) else {
        return fail("prefix length out of range");
    };
    if mapped(address) {
        return Err(format!("IPv4-mapped IPv6 address {text:?} is not allowed"));
    }
    Ok(cidr)
}

/// Whether it is a link-local multicast address.
pub(crate) fn link_local_multicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.octets()[..3] == [224, 0, 0],
        IpAddr::V6(address) => address.segments()[0] & 0xff0f == 0xff02,
    }
}

/// Whether it is a link-local unicast address.
pub(crate) fn link_local_unicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.segments()[0] & 0xffc0 == 0xfe80,
    }
}

/// Whether it is a global unicast address, including private ones.
pub(crate) fn global_unicast(address: IpAddr) -> bool {
    let broadcast = address == IpAddr::V4(Ipv4Addr::BROADCAST);
    !(broadcast
        || address.is_unspecified()
        || address.is_loopback()
        || address.is_multicast()
        || link_local_unicast(address))
}
