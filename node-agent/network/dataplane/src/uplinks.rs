//! Uplinks, the interfaces to networks outside the cluster: their map entries and programs.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_abi::packet::ETH_LEN;

use crate::attach::{self, Attached};
use crate::config::{Config, Uplink, Uplinks, XdpMode};
use crate::error::{Error, Result};
use crate::maps::Maps;
use crate::pins::{AttachPoint, HOOKS, Hook, Pins, file};
use crate::report::OpenReport;
use crate::{net, sys};

impl From<&Uplink> for skep_abi::Uplink {
    fn from(uplink: &Uplink) -> Self {
        Self {
            addr6: uplink.v6.map(Into::into).unwrap_or_default(),
            addr: uplink.v4.map_or(0, |ip| u32::from_ne_bytes(ip.octets())),
            l2_len: if uplink.ethernet { ETH_LEN } else { 0 },
        }
    }
}

/// Converts an entry of `UPLINKS`.
fn uplink((ifindex, entry): (u32, skep_abi::Uplink)) -> Uplink {
    let v6 = match entry.addr6.into() {
        IpAddr::V6(ip) if ip != Ipv6Addr::UNSPECIFIED => Some(ip),
        _ => None,
    };
    let v4 = (entry.addr != 0).then(|| Ipv4Addr::from(entry.addr.to_ne_bytes()));
    Uplink { ifindex, ethernet: entry.l2_len == ETH_LEN, v4, v6 }
}

/// The uplinks in the map.
pub(crate) fn known(maps: &Maps) -> Result<Vec<Uplink>> {
    Ok(maps.uplinks()?.into_iter().map(uplink).collect())
}

/// Updates map and programs to `desired`. Continues if the kernel refuses an interface, and returns the first error at
/// the end.
pub(crate) fn sync(
    pins: &Pins,
    config: &Config,
    maps: &mut Maps,
    desired: &Uplinks,
    report: &mut OpenReport,
) -> Result<()> {
    let mut first = number_links(pins);
    for uplink in &desired.all {
        // The entry goes first: with a program but no entry, replies to pods would reach the host, which resets them.
        let result = maps.set_uplink(uplink.ifindex, uplink.into());
        let result = result.and_then(|()| attach(pins, config, uplink.ifindex, report));
        // The interface may have been removed in the meantime.
        if result.is_err() && net::interface_name(uplink.ifindex).is_some() {
            first = first.and(result);
        }
    }
    for ifindex in attached(pins, maps)? {
        if !desired.all.iter().any(|uplink| uplink.ifindex == ifindex) {
            first = first.and(detach(pins, ifindex).and_then(|()| maps.remove_uplink(ifindex)));
        }
    }
    for hook in HOOKS.iter().filter(|hook| hook.point == AttachPoint::Xdp) {
        first = first.and(attach_xdp(pins, config, hook, desired.main, report));
    }
    first
}

/// Adds the interface's index to the names of the links that version 0.4 has pinned for the main uplink. That version finds them under
/// both names.
fn number_links(pins: &Pins) -> Result<()> {
    for hook in HOOKS {
        let AttachPoint::Uplink(direction) = hook.point else { continue };
        let unnumbered = pins.node_link(hook);
        if let Some(ifindex) = attach::ifindex(&unnumbered)? {
            let numbered = pins.uplink_link(ifindex, direction);
            fs::rename(&unnumbered, &numbered).map_err(file("cannot rename to", &numbered))?;
        }
    }
    Ok(())
}

fn attach(pins: &Pins, config: &Config, ifindex: u32, report: &mut OpenReport) -> Result<()> {
    for hook in HOOKS {
        let AttachPoint::Uplink(direction) = hook.point else { continue };
        let link = pins.uplink_link(ifindex, direction);
        report.count(attach::interface(pins, hook, &link, ifindex, direction, config.tc)?);
    }
    Ok(())
}

/// All interfaces with programs, according to the map and the pins of links.
fn attached(pins: &Pins, maps: &Maps) -> Result<BTreeSet<u32>> {
    let mut found: BTreeSet<u32> = maps.uplinks()?.into_iter().map(|(ifindex, _)| ifindex).collect();
    for entry in fs::read_dir(pins.links()).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let number: Option<u32> =
            name.strip_prefix("uplink_").and_then(|rest| rest.split('_').next()?.parse().ok());
        found.extend(number);
    }
    Ok(found)
}

/// Detaches the programs from an interface, which may be gone.
fn detach(pins: &Pins, ifindex: u32) -> Result<()> {
    for hook in HOOKS {
        let AttachPoint::Uplink(direction) = hook.point else { continue };
        attach::remove_link(&pins.uplink_link(ifindex, direction))?;
        attach::remove_filter(ifindex, hook, direction);
    }
    Ok(())
}

/// Removes the clsact filters of all uplinks; links are removed with their pins.
pub(crate) fn remove_filters(maps: &Maps) {
    for (ifindex, _) in maps.uplinks().unwrap_or_default() {
        for hook in HOOKS {
            if let AttachPoint::Uplink(direction) = hook.point {
                attach::remove_filter(ifindex, hook, direction);
            }
        }
    }
}

/// Attaches XDP to the main uplink if it is configured and supported, or detaches it. Without a known main uplink it
/// stays attached.
fn attach_xdp(
    pins: &Pins,
    config: &Config,
    hook: &Hook,
    main: Option<u32>,
    report: &mut OpenReport,
) -> Result<()> {
    if config.xdp != XdpMode::Off {
        let Some(ifindex) = main else { return Ok(()) };
        match create_xdp_link(pins, hook, config.xdp, ifindex) {
            Ok(attached) => {
                report.count(attached);
                return Ok(());
            }
            Err(why) => report.xdp_unavailable = Some(why),
        }
    }
    attach::remove_link(&pins.node_link(hook)).map(drop)
}

/// Creates the XDP link of an uplink; the error says why that is not possible.
fn create_xdp_link(pins: &Pins, hook: &Hook, mode: XdpMode, uplink: u32) -> Result<Attached, String> {
    let name = net::interface_name(uplink).unwrap_or_default();
    if mode == XdpMode::Auto && sys::driver_name(&name).is_ok_and(|driver| driver == "veth") {
        return Err(format!("{name} is a veth interface, whose peer may drop packets from XDP"));
    }
    attach::driver(pins, hook, uplink).map_err(|error: Error| match error.errno() {
        Some(libc::EBUSY | libc::EEXIST) => format!("{name} has another XDP program"),
        Some(libc::EOPNOTSUPP) => format!("the driver of {name} does not support XDP"),
        _ => error.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_entries_round_trip() {
        let both = Uplink {
            ifindex: 3,
            ethernet: true,
            v4: "192.0.2.1".parse().ok(),
            v6: "2001:db8::1".parse().ok(),
        };
        for desired in
            [both.clone(), Uplink { ethernet: false, v6: None, ..both.clone() }, Uplink { v4: None, ..both }]
        {
            assert_eq!(uplink((3, (&desired).into())), desired);
        }
    }
}
