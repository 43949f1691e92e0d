//! The configuration that the programs read from the map `CONFIG`.

use std::fs;

use skep_abi::config::flags;
use skep_abi::snat::{has_more_ports, port_range};
use skep_abi::{Addr, proto};

use crate::attach::has_tcx;
use crate::config::{Config, Forwarding, LbMode};
use crate::error::Result;
use crate::maps::Maps;
use crate::pins::Pins;
use crate::sock_diag::SockDiag;
use crate::{batch, sys};

/// The kernel's range of ephemeral ports in the reader's network namespace.
const PORT_RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
/// The kernel's default range, used if the file cannot be read.
const DEFAULT_RANGE: (u16, u16) = (32_768, 60_999);

/// The configuration of the programs on this node.
pub(crate) fn of(config: &Config) -> skep_abi::Config {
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

/// Two numbers separated by white space.
fn parse_range(text: &str) -> Option<(u16, u16)> {
    let mut words = text.split_whitespace().map(str::parse);
    match (words.next()?, words.next()?) {
        (Ok(low), Ok(high)) if low <= high => Some((low, high)),
        _ => None,
    }
}

/// Sets or clears one of [`flags`].
pub(crate) fn set_flag(maps: &mut Maps, flag: u32, is_set: bool) -> Result<()> {
    set_bits(maps, flag, if is_set { flag } else { 0 })
}

/// Sets or clears one of [`skep_abi::config::features`].
pub(crate) fn set_feature(maps: &mut Maps, feature: u32, is_set: bool) -> Result<()> {
    let found = maps.config()?;
    let features = found.features & !feature | if is_set { feature } else { 0 };
    if found.features == features { Ok(()) } else { maps.set_config(skep_abi::Config { features, ..found }) }
}

/// Replaces the bits of `mask` in [`flags`].
fn set_bits(maps: &mut Maps, mask: u32, bits: u32) -> Result<()> {
    let found = maps.config()?;
    let flags = found.flags & !mask | bits;
    if found.flags == flags { Ok(()) } else { maps.set_config(skep_abi::Config { flags, ..found }) }
}

/// The flags for [`Forwarding`].
pub(crate) const FORWARDING: u32 = flags::ROUTING_BETWEEN_PODS | flags::HOST_ROUTING | flags::BYPASS_FORWARD;

/// See [`crate::Dataplane::set_forwarding`].
pub(crate) fn set_forwarding(maps: &mut Maps, forwarding: Forwarding) -> Result<()> {
    let bits = match forwarding {
        Forwarding::Kernel => 0,
        Forwarding::BetweenPods => flags::ROUTING_BETWEEN_PODS,
        Forwarding::Ebpf => flags::HOST_ROUTING,
        Forwarding::Bypass => flags::BYPASS_FORWARD,
    };
    set_bits(maps, FORWARDING, bits)
}

/// See [`crate::Dataplane::forwarding`].
pub(crate) fn forwarding(maps: &Maps) -> Result<Forwarding> {
    Ok(match maps.config()?.flags & FORWARDING {
        0 => Forwarding::Kernel,
        flags::ROUTING_BETWEEN_PODS => Forwarding::BetweenPods,
        flags::HOST_ROUTING => Forwarding::Ebpf,
        _ => Forwarding::Bypass,
    })
}

/// Whether an earlier agent has attached the programs as clsact filters.
pub(crate) fn has_filters(pins: &Pins) -> bool {
    let mut found = false;
    let read = |_: &u32, config: &skep_abi::Config| found = config.flags & flags::CLSACT != 0;
    batch::for_each(pins, "CONFIG", read).is_ok() && found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_range_is_parsed() {
        assert_eq!(parse_range("32768\t60999\n"), Some((32_768, 60_999)));
        assert_eq!(parse_range("5\n"), None);
        assert_eq!(parse_range("9 3"), None);
    }
}
