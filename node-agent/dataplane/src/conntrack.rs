//! Removes entries from the conntrack table: those that the [`ConntrackCleaner`] asks for, those of lost endpoints, and before the
//! programs are removed those of all ended connections.

use std::collections::HashSet;
use std::os::fd::AsFd as _;
use std::time::Duration;

use aya::maps::{HashMap, IterableMap as _, Map, MapData};
use skep_abi::{CtEntry, CtKey, CtKind, limits, proto};

use crate::batch::{self, Batch, Cursor};
use crate::conntrack_cleaner::{
    Cleaned, ConntrackCleaner, ConntrackCleanup, SAMPLE, Table, fill_level, look_interval,
};
use crate::error::Result;
use crate::expiry::{Removal, Verdict, other_direction, verdict};
use crate::maps::{Raw, map_error, optional, removed};
use crate::pins::{Pins, open_pin, syscall};
use crate::sock_diag::Ends;
use crate::stale_peers::AddrPort;
use crate::sys;

const MAP: &str = "CONNTRACK";

type Entries = HashMap<MapData, Raw<CtKey>, Raw<CtEntry>>;

/// The pinned table.
struct Pinned {
    entries: Entries,
    /// An earlier version may have pinned a smaller table than this one would.
    size: u64,
}

impl Pinned {
    /// Returns `None` without a pin.
    fn open(pins: &Pins) -> Result<Option<Self>> {
        let Some(fd) = open_pin(&pins.map(MAP))? else { return Ok(None) };
        let size =
            sys::map_def(fd.as_fd()).map_err(syscall("BPF_OBJ_GET_INFO_BY_FD", MAP))?.max_entries.into();
        let data = MapData::from_fd(fd).map_err(map_error(MAP))?;
        let entries = Map::HashMap(data).try_into().map_err(map_error(MAP))?;
        Ok(Some(Self { entries, size }))
    }

    fn read(&self, first: Option<Cursor>, count: usize) -> Result<Batch<CtKey, CtEntry>> {
        batch::next(self.entries.map().fd().as_fd(), first, count)
            .map_err(syscall("BPF_MAP_LOOKUP_BATCH", MAP))
    }
}

impl Table for Pinned {
    fn size(&self) -> u64 {
        self.size
    }

    fn now(&self) -> Result<Duration> {
        monotonic()
    }

    fn sample(&self, first: Option<Cursor>) -> Result<(usize, Option<Cursor>)> {
        self.read(first, SAMPLE).map(|(found, next)| (found.len(), next))
    }

    fn clean(&mut self, first: Option<Cursor>, now: u32, removal: Removal) -> Result<Cleaned> {
        let (found, next) = self.read(first, batch::SIZE)?;
        let mut removed = 0;
        for (key, entry) in &found {
            removed += remove_if_due(&mut self.entries, key, entry, now, removal)?.unwrap_or(0);
        }
        Ok(Cleaned { checked: found.len(), removed, next })
    }
}

/// Lets the cleaner check the next entries.
pub(crate) fn remove_expired(pins: &Pins, cleaner: &mut ConntrackCleaner) -> Result<ConntrackCleanup> {
    match Pinned::open(pins)? {
        Some(mut table) => cleaner.run(&mut table),
        None => Ok(ConntrackCleanup::default().with_delays(0, limits::CONNTRACK.into())),
    }
}

/// Removes the entries of all connections that have ended. Returns the number of open connections through Services.
pub(crate) fn remove_ended(pins: &Pins) -> Result<usize> {
    let Some(mut table) = Pinned::open(pins)? else { return Ok(0) };
    let (now, mut at, mut open) = (now()?, None, 0);
    loop {
        let (found, next) = table.read(at, batch::SIZE)?;
        for (key, entry) in &found {
            let is_kept = remove_if_due(&mut table.entries, key, entry, now, Removal::Ended)?.is_none();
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
/// as their clients see them.
pub(crate) fn remove_to(pins: &Pins, endpoints: &HashSet<AddrPort>) -> Result<HashSet<Ends>> {
    let mut clients = HashSet::new();
    if endpoints.is_empty() {
        return Ok(clients);
    }
    let Some(mut table) = Pinned::open(pins)? else { return Ok(clients) };
    let is_due = |key: &CtKey, entry: &CtEntry| {
        key.proto == proto::TCP && server(key, entry).is_some_and(|server| endpoints.contains(&server))
    };
    let mut keys = Vec::new();
    batch::for_each::<CtKey, CtEntry>(pins, MAP, |key, entry| {
        keys.extend(is_due(key, entry).then_some(*key))
    })?;
    for key in keys {
        // A repeated SYN may have got another backend since the entry was read.
        if optional(MAP, table.entries.get(&Raw(key), 0))?.is_some_and(|fresh| is_due(&key, &fresh.0))
            && removed(MAP, table.entries.remove(&Raw(key)))?
            && key.kind == CtKind::Service as u8
        {
            clients.insert(Ends {
                local: key.src,
                local_port: key.sport,
                remote: key.dst,
                remote_port: key.dport,
            });
        }
    }
    Ok(clients)
}

/// Delay before the next call; none if the table is nearly full, estimated from a small part of it.
pub(crate) fn look(pins: &Pins) -> Result<Option<Duration>> {
    let Some(table) = Pinned::open(pins)? else { return Ok(look_interval(0, limits::CONNTRACK.into())) };
    Ok(look_interval(fill_level(&table)?, table.size))
}

/// Removes an entry if it is due, together with that of the other direction if that is due, too. Returns the number of
/// removed entries; `None` if this one is kept.
fn remove_if_due(
    table: &mut Entries,
    key: &CtKey,
    entry: &CtEntry,
    now: u32,
    removal: Removal,
) -> Result<Option<usize>> {
    let find = |at: &CtKey| optional(MAP, table.get(&Raw(*at), 0)).map(|e| e.map(|e| e.0));
    let verdict = verdict(key, entry, now, removal, find)?;
    // The entry was read some time ago in a batch, and may belong to another connection now.
    if verdict == Verdict::Keep || find(key)?.is_some_and(|fresh| fresh != *entry) {
        return Ok(None);
    }
    let mut count = usize::from(removed(MAP, table.remove(&Raw(*key)))?);
    if verdict == Verdict::RemoveBoth
        && let Some(other) = other_direction(key, entry)
    {
        count += usize::from(removed(MAP, table.remove(&Raw(other)))?);
    }
    Ok(Some(count))
}

/// The time in seconds, by the clock that the eBPF programs use.
pub(crate) fn now() -> Result<u32> {
    Ok(monotonic()?.as_secs() as u32)
}

pub(crate) fn monotonic() -> Result<Duration> {
    sys::monotonic().map_err(syscall("clock_gettime", "the monotonic clock"))
}
