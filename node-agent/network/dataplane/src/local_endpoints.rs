//! Changes the [`LocalEndpoint`] entries of a pod's addresses.

use skep_abi::pod::endpoint_flags;
use skep_abi::{Addr, LocalEndpoint, PodRecord};

use crate::error::Result;
use crate::maps::Maps;
use crate::peer_namespace;
use crate::pins::syscall;

/// See [`crate::Dataplane::set_rate_limited`].
pub(crate) fn set_rate_limited(maps: &mut Maps, ifindex: u32, limited: bool) -> Result<()> {
    let Some(record) = maps.pod(ifindex)? else { return Ok(()) };
    set_flag(maps, ifindex, &record, endpoint_flags::RATE_LIMITED, limited).map(drop)
}

/// See [`crate::Dataplane::set_pod_mac`].
pub(crate) fn set_mac(maps: &mut Maps, ifindex: u32, mac: [u8; 6]) -> Result<()> {
    let Some(record) = maps.pod(ifindex)? else { return Ok(()) };
    let [a, b, c, d, e, f] = mac;
    let mac = [[a, b], [c, d], [e, f]].map(u16::from_ne_bytes);
    update(maps, ifindex, &record, |endpoint| LocalEndpoint { mac, ..endpoint }).map(drop)
}

/// [`LocalEndpoint::namespace`] for the pod of an interface.
pub(crate) fn namespace(ifindex: u32) -> Result<u16> {
    let id = peer_namespace::id(ifindex).map_err(syscall("RTM_GETLINK", format!("interface {ifindex}")))?;
    Ok(id.and_then(|id| u16::try_from(id + 1).ok()).unwrap_or(0))
}

/// Sets or clears one of [`endpoint_flags`] for the addresses of a pod; returns whether that changed any.
pub(crate) fn set_flag(
    maps: &mut Maps,
    ifindex: u32,
    record: &PodRecord,
    flag: u32,
    is_set: bool,
) -> Result<bool> {
    update(maps, ifindex, record, |endpoint| {
        let others = endpoint.flags & !flag;
        LocalEndpoint { flags: others | if is_set { flag } else { 0 }, ..endpoint }
    })
}

/// Changes the entries of a pod's addresses; returns whether that changed any.
fn update(
    maps: &mut Maps,
    ifindex: u32,
    record: &PodRecord,
    change: impl Fn(LocalEndpoint) -> LocalEndpoint,
) -> Result<bool> {
    let mut has_changed = false;
    for addr in addresses(record) {
        let Some(known) = maps.endpoint(addr)?.filter(|e| e.ifindex == ifindex) else { continue };
        let desired = change(known);
        if desired == known {
            continue;
        }
        maps.set_endpoint(addr, desired)?;
        // If the pod has sent packets, a program may have set this bit in the replaced entry in the meantime. Setting
        // it needlessly only costs lookups.
        let tracked = LocalEndpoint { flags: desired.flags | endpoint_flags::TRACKED, ..desired };
        if desired != tracked && maps.traffic(ifindex)?.is_some_and(|traffic| traffic.tx_packets != 0) {
            maps.set_endpoint(addr, tracked)?;
        }
        has_changed = true;
    }
    Ok(has_changed)
}

/// The addresses of a pod.
pub(crate) fn addresses(record: &PodRecord) -> impl Iterator<Item = Addr> {
    record.addrs.into_iter().filter(|a| *a != Addr::default())
}
