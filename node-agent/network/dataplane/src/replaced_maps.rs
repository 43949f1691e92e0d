//! Converts the entries of the maps of version 0.4.0 that other maps have replaced.
//!
//! That version kept the peers of sockets beyond their end. So converted peers get a mark, and those of closed sockets are removed later.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::os::fd::AsFd as _;

use skep_abi::socket::frontend_flags::{CONVERTED, UDP};
use skep_abi::{
    Addr, Affinity, AffinityKey, Backend, Frontend, Owner, Plain, PodRecord, Shared, SocketKey, SocketPeer,
    proto,
};

use crate::batch::{self, read};
use crate::error::Result;
use crate::pins::{Pins, open_pin, syscall};
use crate::raw_map::{RawMap, remove_unchanged};
use crate::shares::Accounts;
use crate::sock_diag::SockDiag;
use crate::socket_sweep::Places;
use crate::{namespaces, raw_map};

/// The longest session affinity that the API accepts, in seconds.
const LONGEST_AFFINITY: u32 = 86_400;

/// A socket's cookie, and an address with its port.
type OldKey = (u64, Addr, u16);

fn old_key(bytes: &[u8]) -> OldKey {
    (read(&bytes[..8]), read(&bytes[8..24]), u16::from_ne_bytes([bytes[24], bytes[25]]))
}

fn old_entries(pins: &Pins, name: &'static str) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    open_pin(&pins.map(name))?.map_or(Ok(Vec::new()), |map| RawMap::new(name, map)?.entries())
}

/// Adds the entries that a table lacks, as far as they fit. The cleaner counts them in its first pass.
fn add<K: Plain, V: Plain>(pins: &Pins, table: Shared, entries: &[(K, V)]) -> Result<()> {
    let Some(map) = open_pin(&pins.map(table.map()))? else { return Ok(()) };
    entries.iter().try_for_each(|(key, value)| raw_map::add(map.as_fd(), table.map(), key, value))
}

/// Converts what the old maps have now, if they are pinned. Call it before and after the programs are replaced.
pub(crate) fn convert(pins: &Pins) -> Result<()> {
    // Packets of pods had their address as the key.
    let mut pods = HashMap::new();
    batch::for_each::<u32, PodRecord>(pins, "PODS", |_, pod| {
        let client = AffinityKey::netns(pod.netns_cookie);
        pods.extend(pod.addrs.into_iter().filter(|_| pod.netns_cookie != 0).map(|addr| (addr, client)));
    })?;
    let affinity = |(key, value): &(Vec<u8>, Vec<u8>)| {
        let (backend, last_seen) = (read(&value[..4]), read(&value[4..]));
        let AffinityKey { client, service } = read(key);
        let client = pods.get(&client).copied().unwrap_or(client);
        (AffinityKey { client, service }, Affinity { backend, last_seen, seconds: LONGEST_AFFINITY })
    };
    add(pins, Shared::Affinities, &old_entries(pins, "AFFINITY")?.iter().map(affinity).collect::<Vec<_>>())?;
    let peers = old_peers(pins)?;
    if peers.is_empty() {
        return Ok(());
    }
    let mut known: HashMap<u64, Vec<(Addr, u16)>> = HashMap::new();
    batch::for_each::<SocketKey, SocketPeer>(pins, Shared::Sockets.map(), |key, peer| {
        known.entry(key.cookie).or_default().push((peer.frontend.addr, peer.frontend.port));
    })?;
    let mut new = Vec::new();
    for (cookie, peer) in peers {
        let (front_ends, front_end) =
            (known.entry(cookie).or_default(), (peer.frontend.addr, peer.frontend.port));
        let key = SocketKey { cookie, index: front_ends.len() as u64 };
        let room = if peer.frontend.flags & UDP == 0 { 1 } else { SocketKey::PEERS };
        if key.index < room && !front_ends.contains(&front_end) {
            front_ends.push(front_end);
            new.push((key, peer));
        }
    }
    add(pins, Shared::Sockets, &new)
}

/// The old peers with the cookies of their sockets. Of those for one front end, the one in use comes first.
fn old_peers(pins: &Pins) -> Result<Vec<(u64, SocketPeer)>> {
    let peer = |(cookie, addr, port): OldKey, frontend: Frontend, flags: u16| {
        let frontend = Frontend { flags: frontend.flags | flags | CONVERTED, ..frontend };
        (cookie, SocketPeer { addr, port, owner: Owner::NODE, backend: 0, frontend })
    };
    let udp = old_entries(pins, "UDP_REVERSE")?;
    let mut peers: Vec<_> = udp.iter().map(|(key, value)| peer(old_key(key), read(value), UDP)).collect();
    if !peers.is_empty() {
        let sticky = old_entries(pins, "UDP_STICKY")?;
        let sticky: HashMap<OldKey, u32> =
            sticky.iter().map(|(key, it)| (old_key(key), read(&it[..4]))).collect();
        let mut backends = HashMap::new();
        batch::for_each::<u32, Backend>(pins, "BACKENDS", |id, backend| backends.extend([(*id, *backend)]))?;
        for (cookie, peer) in &mut peers {
            let id = sticky.get(&(*cookie, peer.frontend.addr, peer.frontend.port));
            let is_used = |id: &&u32| backends.get(id).is_some_and(|it| peer.is_at(&it.addr, it.port));
            peer.backend = id.filter(is_used).copied().unwrap_or(0);
        }
        peers.sort_by_key(|(_, peer)| peer.backend == 0);
    }
    let tcp = old_entries(pins, "TCP_PEERS")?;
    let tcp = tcp.iter().map(|(_, value)| peer(old_key(value), read(&value[32..]), 0));
    peers.extend(tcp.filter(|(cookie, _)| *cookie != 0));
    Ok(peers)
}

/// Removes the converted peers whose sockets are closed.
pub(crate) fn remove_closed(Places { pins, cgroup, pods }: Places<'_>) -> Result<()> {
    let (name, mut converted) = (Shared::Sockets.map(), Vec::new());
    batch::for_each::<SocketKey, SocketPeer>(pins, name, |key, peer| {
        converted.extend((peer.frontend.flags & CONVERTED != 0).then_some((*key, *peer)));
    })?;
    let Some(map) = open_pin(&pins.map(name))?.filter(|_| !converted.is_empty()) else { return Ok(()) };
    let mut open = HashSet::new();
    namespaces::in_all(namespaces::of_node(cgroup, pods.values(), 0)?.namespaces, cgroup, |_| {
        let diag = SockDiag::open().map_err(syscall("socket", "sock_diag"))?;
        for protocol in [proto::TCP, proto::UDP] {
            open.extend(diag.cookies(protocol).map_err(syscall("SOCK_DIAG_BY_FAMILY", "a list of sockets"))?);
        }
        Ok(())
    })?;
    let mut removed = 0;
    for (key, peer) in converted.iter().filter(|(key, _)| !open.contains(&key.cookie)) {
        removed += u32::from(remove_unchanged(map.as_fd(), name, key, peer)?);
    }
    Accounts::open(pins)?.count_removed(Shared::Sockets, &BTreeMap::from([(Owner::NODE, removed)]))
}
