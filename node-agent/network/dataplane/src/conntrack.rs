//! Removes entries from the conntrack table: those that are due, those of lost endpoints, and before the programs are removed those of
//! all ended connections.

use std::collections::{BTreeMap, HashSet};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::time::Duration;

use skep_abi::{CtEntry, CtKey, CtKind, Owner, Shared, proto};

use crate::batch;
use crate::error::Result;
use crate::expiry::{Removal, Verdict, other_direction, verdict};
use crate::pins::{Pins, open_pin, syscall};
use crate::raw_map::{get, remove, remove_unchanged};
use crate::sock_diag::Ends;
use crate::stale_peers::AddrPort;
use crate::sys;

const MAP: &str = Shared::Connections.map();

/// Removes the entries of all connections that have ended. Returns the number of open connections through Services.
pub(crate) fn remove_ended(pins: &Pins) -> Result<usize> {
    let Some(table) = open_pin(&pins.map(MAP))? else { return Ok(0) };
    let (now, mut at, mut open) = (now()?, None, 0);
    loop {
        let (found, next) = batch::next::<CtKey, CtEntry>(table.as_fd(), at, batch::SIZE)
            .map_err(syscall("BPF_MAP_LOOKUP_BATCH", MAP))?;
        for (key, entry) in &found {
            let is_kept = remove_if_due(table.as_fd(), key, entry, now, Removal::Ended)?.is_none();
            open += usize::from(is_kept && key.kind == CtKind::Service as u8);
        }
        if next.is_none() {
            return Ok(open);
        }
        at = next;
    }
}

/// The server of a connection with NAT, as the packets reach it.
fn server(key: &CtKey, entry: &CtEntry) -> Option<AddrPort> {
    match key.kind {
        k if k == CtKind::Service as u8 => Some((entry.addr, entry.port)),
        k if k == CtKind::Snat as u8 => Some((key.dst, key.dport)),
        k if k == CtKind::ServiceReply as u8 || k == CtKind::SnatReply as u8 => Some((key.src, key.sport)),
        _ => None,
    }
}

/// Removes the entries of all TCP connections to these endpoints, so that another backend or the node resets them. Returns those with DNAT,
/// as their clients see them, and counts the entries in `removed`.
pub(crate) fn remove_to(
    pins: &Pins,
    endpoints: &HashSet<AddrPort>,
    removed: &mut BTreeMap<Owner, u32>,
) -> Result<HashSet<Ends>> {
    let mut clients = HashSet::new();
    if endpoints.is_empty() {
        return Ok(clients);
    }
    let Some(table) = open_pin(&pins.map(MAP))? else { return Ok(clients) };
    let is_due = |key: &CtKey, entry: &CtEntry| {
        key.proto == proto::TCP && server(key, entry).is_some_and(|server| endpoints.contains(&server))
    };
    let mut keys = Vec::new();
    batch::for_each::<CtKey, CtEntry>(pins, MAP, |key, entry| {
        keys.extend(is_due(key, entry).then_some(*key))
    })?;
    for key in keys {
        // A repeated SYN may have got another backend since the entry was read.
        let Some(fresh) = get::<_, CtEntry>(table.as_fd(), MAP, &key)?.filter(|it| is_due(&key, it)) else {
            continue;
        };
        if remove(table.as_fd(), MAP, &key)? {
            *removed.entry(fresh.owner).or_default() += 1;
            let ends =
                Ends { local: key.src, local_port: key.sport, remote: key.dst, remote_port: key.dport };
            clients.extend((key.kind == CtKind::Service as u8).then_some(ends));
        }
    }
    Ok(clients)
}

/// Removes an entry if it is due, together with that of the other direction if that is due, too. Returns the number of
/// removed entries; `None` if this one is kept.
pub(crate) fn remove_if_due(
    table: BorrowedFd<'_>,
    key: &CtKey,
    entry: &CtEntry,
    now: u32,
    removal: Removal,
) -> Result<Option<u32>> {
    let verdict = verdict(key, entry, now, removal, |at| get(table, MAP, at))?;
    if verdict == Verdict::Keep {
        return Ok(None);
    }
    if !remove_unchanged(table, MAP, key, entry)? {
        // It belongs to another connection now, or was removed with that of the other direction.
        return Ok(get::<_, CtEntry>(table, MAP, key)?.is_none().then_some(0));
    }
    let other = other_direction(key, entry).filter(|_| verdict == Verdict::RemoveBoth);
    Ok(Some(1 + other.map_or(Ok(false), |other| remove(table, MAP, &other)).map(u32::from)?))
}

/// The time in seconds, by the clock that the eBPF programs use.
pub(crate) fn now() -> Result<u32> {
    Ok(monotonic()?.as_secs() as u32)
}

pub(crate) fn monotonic() -> Result<Duration> {
    sys::monotonic().map_err(syscall("clock_gettime", "the monotonic clock"))
}
