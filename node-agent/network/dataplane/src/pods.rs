//! The interfaces of pods: attaches and detaches programs, and reads their records and counters.

use std::net::IpAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use skep_abi::config::flags;
use skep_abi::pod::{DIR_RX, NAME_LEN, NAMESPACE_LEN, UID_LEN};
use skep_abi::{Addr, DropReason, LocalEndpoint, PodRecord};

use crate::config::Config;
use crate::error::{Error, Result};
use crate::local_endpoints::{addresses, namespace};
use crate::maps::{Maps, ScopeMaps};
use crate::pins::Pins;
use crate::report::{AttachedPod, Counters, Drops, PodAttachment, PodTraffic};
use crate::{net, pod_hooks, policies};

/// See [`crate::Dataplane::attach_pod`].
pub(crate) fn attach(pins: &Pins, config: &Config, maps: &mut Maps, pod: &PodAttachment) -> Result<bool> {
    if net::interface_name(pod.ifindex).is_none() {
        return Err(Error::Interface {
            name: pod.ifindex.to_string(),
            reason: "no interface has this index in this network namespace".to_owned(),
        });
    }
    let desired = record(pod)?;
    let known = maps.pod(pod.ifindex)?;
    let same_pod = known.is_some_and(|r| r.uid == desired.uid);
    if let (Some(old), false) = (known, same_pod) {
        // The index belonged to another pod, whose interface was removed without a call of `detach`.
        forget(pins, maps, pod.ifindex, &old)?;
    }
    maps.start_counting(pod.ifindex)?;
    let known_pod = known.filter(|_| same_pod);
    let desired = PodRecord {
        attached_at: known_pod.map_or_else(now, |r| r.attached_at),
        netns_cookie: known_pod.map_or(0, |r| r.netns_cookie),
        ..desired
    };
    if known != Some(desired) {
        maps.set_pod(pod.ifindex, desired)?;
    }
    let done = policies::begin(pins, maps, pod.ifindex, !same_pod).and_then(|flags| {
        let existed = pod_hooks::attach(pins, config, pod.ifindex, true)?;
        let namespace = namespace(pod.ifindex)?;
        // Last, since packets are redirected to the interface as soon as these entries exist.
        for addr in addresses(&desired) {
            if maps.endpoint(addr)?.is_none_or(|e| e.ifindex != pod.ifindex) {
                let endpoint =
                    LocalEndpoint { ifindex: pod.ifindex, flags, namespace, ..LocalEndpoint::default() };
                maps.set_endpoint(addr, endpoint)?;
            }
        }
        Ok(existed)
    });
    match done {
        Ok(existed) => Ok(existed && same_pod),
        Err(error) => {
            if let Err(second) = forget(pins, maps, pod.ifindex, &desired) {
                tracing::warn!(error = %second, ifindex = pod.ifindex, "cannot undo a failed attachment");
            }
            Err(error)
        }
    }
}

/// See [`crate::Dataplane::detach_pod`].
pub(crate) fn detach(pins: &Pins, maps: &mut Maps, ifindex: u32) -> Result<bool> {
    match maps.pod(ifindex)? {
        Some(record) => forget(pins, maps, ifindex, &record).map(|()| true),
        None => {
            let had_hooks = pod_hooks::detach(pins, ifindex)?;
            Ok(maps.stop_counting(ifindex)? || had_hooks)
        }
    }
}

/// See [`crate::Dataplane::detach_gone`].
pub(crate) fn forget_gone(pins: &Pins, maps: &mut Maps) -> Result<()> {
    let mut nameless = maps.pods()?;
    nameless.retain(|(ifindex, _)| net::interface_name(*ifindex).is_none());
    if nameless.is_empty() {
        return Ok(());
    }
    // With too many open files, no interface has a name, but then this fails.
    let present = net::interfaces()?;
    for (ifindex, record) in nameless.iter().filter(|(ifindex, _)| !present.contains(ifindex)) {
        forget(pins, maps, *ifindex, record)?;
    }
    Ok(())
}

/// Undoes an attachment. Removes the record last, so that the next agent can complete this if it is interrupted.
fn forget(pins: &Pins, maps: &mut Maps, ifindex: u32, record: &PodRecord) -> Result<()> {
    for addr in addresses(record) {
        // The address may belong to another pod now.
        if maps.endpoint(addr)?.is_some_and(|e| e.ifindex == ifindex) {
            maps.remove_endpoint(addr)?;
        }
    }
    pod_hooks::detach(pins, ifindex)?;
    maps.stop_counting(ifindex)?;
    remove_namespace(pins, maps, ifindex, record.netns_cookie)?;
    policies::forget(pins, ifindex)?;
    maps.remove_pod(ifindex)?;
    Ok(())
}

/// See [`crate::Dataplane::list_attached`].
pub(crate) fn list(pins: &Pins, maps: &Maps) -> Result<Vec<AttachedPod>> {
    let by_links = maps.config()?.flags & flags::CLSACT == 0;
    let mut out = Vec::new();
    for (ifindex, record) in maps.pods()? {
        let attached = pod_hooks::are_attached(pins, ifindex, by_links)?;
        out.push(AttachedPod { pod: attachment(ifindex, &record), attached });
    }
    Ok(out)
}

/// The interfaces of a pod, with their records.
pub(crate) fn records_of(maps: &Maps, namespace: &str, name: &str) -> Result<Vec<(u32, PodRecord)>> {
    let is_of_pod = |record: &PodRecord| text(&record.namespace) == namespace && text(&record.name) == name;
    Ok(maps.pods()?.into_iter().filter(|(_, record)| is_of_pod(record)).collect())
}

/// See [`crate::Dataplane::counters`].
pub(crate) fn counters(maps: &Maps) -> Result<Counters> {
    let mut counters = Counters::default();
    for (ifindex, record) in maps.pods()? {
        let traffic = maps.traffic(ifindex)?.unwrap_or_default();
        counters.pods.push(PodTraffic {
            pod: attachment(ifindex, &record),
            traffic,
            drops: Vec::new(),
            reported: [0; 2],
        });
    }
    for (key, count) in maps.drops()? {
        let (inbound, mut pod) =
            (key.direction == DIR_RX, counters.pods.iter_mut().find(|p| p.pod.ifindex == key.ifindex));
        match pod.as_mut() {
            _ if key.reason != skep_abi::DropKey::REPORTED => {}
            Some(pod) => pod.reported[usize::from(!inbound)] = count.packets,
            None => counters.node_reported += count.packets,
        }
        let Some(reason) = DropReason::from_number(key.reason) else { continue };
        let drops = Drops { reason, inbound, packets: count.packets, bytes: count.bytes };
        match pod {
            Some(pod) => pod.drops.push(drops),
            None => counters.node_drops.push((key.ifindex, drops)),
        }
    }
    Ok(counters)
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs())
}

fn record(pod: &PodAttachment) -> Result<PodRecord> {
    let mut addrs = [Addr::default(); 2];
    if pod.addresses.len() > addrs.len() {
        return Err(Error::Invalid(format!("pod {} has more than two addresses", pod.uid)));
    }
    for (to, from) in addrs.iter_mut().zip(&pod.addresses) {
        *to = (*from).into();
    }
    Ok(PodRecord {
        addrs,
        attached_at: 0,
        netns_cookie: 0,
        uid: bytes::<UID_LEN>("UID", &pod.uid)?,
        namespace: bytes::<NAMESPACE_LEN>("namespace", &pod.namespace)?,
        name: bytes::<NAME_LEN>("name", &pod.name)?,
    })
}

fn bytes<const N: usize>(what: &str, text: &str) -> Result<[u8; N]> {
    let mut out = [0; N];
    let room = out.get_mut(..text.len());
    match room {
        Some(room) if !text.bytes().any(|b| b == 0) => room.copy_from_slice(text.as_bytes()),
        _ => return Err(Error::Invalid(format!("the pod's {what} {text:?} does not fit into {N} bytes"))),
    }
    Ok(out)
}

pub(crate) fn text(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|b| *b == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}

fn attachment(ifindex: u32, record: &PodRecord) -> PodAttachment {
    PodAttachment {
        ifindex,
        addresses: addresses(record).map(IpAddr::from).collect(),
        uid: text(&record.uid),
        namespace: text(&record.namespace),
        name: text(&record.name),
    }
}

/// Removes a namespace from the socket scope, or assigns it to another attached interface in the same namespace. The cookie 0 means no
/// namespace.
pub(crate) fn remove_namespace(pins: &Pins, maps: &Maps, ifindex: u32, cookie: u64) -> Result<()> {
    if cookie == 0 {
        return Ok(());
    }
    let pods = maps.pods()?;
    let other = pods.iter().find(|(other, record)| *other != ifindex && record.netns_cookie == cookie);
    let mut scope_maps = ScopeMaps::open(pins)?;
    match other {
        Some((other, _)) => scope_maps.set_namespace(cookie, *other),
        None => scope_maps.remove_namespace(cookie),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod() -> PodAttachment {
        PodAttachment {
            ifindex: 7,
            addresses: vec![IpAddr::from([10, 244, 0, 5]), "fd00::5".parse().unwrap()],
            uid: "9b2f6f0e-7c0c-4a58-8a1c-0c3a6f6a1d11".into(),
            namespace: "default".into(),
            name: "web-0".into(),
        }
    }

    #[test]
    fn records_round_trip() {
        assert_eq!(attachment(7, &record(&pod()).unwrap()), pod());
        let longest = PodAttachment { name: "n".repeat(253), namespace: "s".repeat(63), ..pod() };
        assert_eq!(attachment(7, &record(&longest).unwrap()), longest);
    }

    #[test]
    fn oversized_values_are_refused() {
        assert!(record(&PodAttachment { uid: "u".repeat(65), ..pod() }).is_err());
        assert!(record(&PodAttachment { name: "a\0b".into(), ..pod() }).is_err());
        let three = vec![IpAddr::from([10, 0, 0, 1]); 3];
        assert!(record(&PodAttachment { addresses: three, ..pod() }).is_err());
    }
}
