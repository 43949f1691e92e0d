//! Addresses and ranges; servers in a `resolv.conf`, and of stub domains.

use hickory_proto::rr::Name;
use skep_base::cidr::{self, IpNet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};

/// Name servers in a `resolv.conf`, without duplicates. The zone of a link-local address is a number or the name of an
/// interface, whose index `interface` returns.
pub fn servers(text: &str, interface: impl Fn(&str) -> Option<u32>) -> Vec<SocketAddr> {
    let mut out = Vec::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        if words.next() != Some("nameserver") {
            continue;
        }
        let server = words.next().and_then(|word| match word.split_once('%') {
            Some((address, zone)) => {
                let index = zone.parse().ok().or_else(|| interface(zone))?;
                Some(SocketAddr::V6(SocketAddrV6::new(address.parse().ok()?, 53, 0, index)))
            }
            None => parse(word),
        });
        if let Some(server) = server
            && !out.contains(&server)
        {
            out.push(server);
        }
    }
    out
}

/// Parses `IP`, with port 53, or `IP:PORT`.
pub fn parse(text: &str) -> Option<SocketAddr> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    if let Ok(ip) = bare.parse::<IpAddr>() {
        return Some(SocketAddr::new(ip, 53));
    }
    text.parse().ok()
}

/// Parses `ZONE=SERVER`: the zone of a stub domain, and one of its servers as in [`parse`].
pub fn stub_domain(text: &str) -> Option<(Name, SocketAddr)> {
    let (zone, server) = text.split_once('=')?;
    Some((name(zone)?, parse(server)?))
}

/// Parses a name in a setting.
pub(super) fn name(text: &str) -> Option<Name> {
    let text = text.strip_suffix('.').unwrap_or(text);
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if !text.split('.').all(|label| !label.is_empty() && label.bytes().all(is_part)) {
        return None;
    }
    let mut name = Name::from_ascii(text.to_ascii_lowercase()).ok()?;
    name.set_fqdn(true);
    Some(name)
}

/// Whether a server is this one: its address is in `listening`, where an unspecified address stands for all
/// addresses in `own`.
pub fn is_self(server: SocketAddr, listening: &[SocketAddr], own: &[IpAddr]) -> bool {
    let ip = server.ip().to_canonical();
    listening.iter().any(|at| {
        let here = at.ip() == ip
            || (at.ip().is_unspecified() && (ip.is_loopback() || ip.is_unspecified() || own.contains(&ip)));
        at.port() == server.port() && here
    })
}

/// Whether a CIDR contains an address, which may be IPv4-mapped.
pub fn within(range: IpNet, ip: IpAddr) -> bool {
    range.contains(&ip.to_canonical())
}

/// Parses a CIDR such as `10.244.0.0/16`, or a single address. An IPv4-mapped address counts as IPv4.
pub fn range(text: &str) -> Option<IpNet> {
    let range = cidr::parse(text).or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))?;
    let address = range.addr().to_canonical();
    Some(IpNet::new(address, range.prefix_len()).unwrap_or(address.into()))
}

/// Converts an IPv4-mapped address of a dual-stack socket to IPv4.
pub fn plain(peer: SocketAddr) -> SocketAddr {
    match peer.ip() {
        IpAddr::V6(ip) if ip != Ipv6Addr::LOCALHOST => {
            let ip = IpAddr::V6(ip).to_canonical();
            if ip.is_ipv4() { SocketAddr::new(ip, peer.port()) } else { peer }
        }
        _ => peer,
    }
}
