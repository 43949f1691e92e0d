//! Removes entries from the conntrack table: expired ones, a bounded number per call, and before the programs are removed
//! those of all ended connections.

use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use aya::maps::{HashMap, Map, MapData};
use skep_abi::{CtEntry, CtKey, CtKind, limits};

use crate::error::Result;
use crate::expiry::{
    Removal, SAMPLE, Verdict, estimate, fullest, is_nearly_full, look_interval, other_direction, pause,
    verdict,
};
use crate::maps::{Raw, map_error, optional, removed};
use crate::pins::{Pins, open_pin, syscall};
use crate::{batch, sys};

const MAP: &str = "CONNTRACK";

type Table = HashMap<MapData, Raw<CtKey>, Raw<CtEntry>>;

/// Maximum number of entries checked by one [`ConntrackCleaner::run`].
const MAX_CHECKED: usize = 16_384;

/// Result of [`crate::Dataplane::remove_expired_connections`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConntrackCleanup {
    /// Entries checked.
    pub checked: usize,
    /// Entries removed.
    pub removed: usize,
    /// Delay before the next call, unless the table fills up earlier.
    pub pause: Duration,
    /// Delay before that is checked ([`crate::Dataplane::look_at_connections`]); none if it need not be.
    pub look: Option<Duration>,
}

/// Progress of the current pass through the table.
#[derive(Debug)]
pub(crate) struct ConntrackCleaner {
    /// Where to continue; `None` at the start of a pass.
    at: Option<batch::Cursor>,
    /// Entries removed so far in this pass.
    removed: u64,
    /// Whether the table was nearly full at the start of this pass.
    is_nearly_full: bool,
}

impl ConntrackCleaner {
    pub(crate) const fn new() -> Self {
        Self { at: None, removed: 0, is_nearly_full: false }
    }

    /// Checks the next entries, and removes those that have expired at `now`, or give way to others in a nearly full
    /// table.
    pub(crate) fn run(&mut self, pins: &Pins, now: u32) -> Result<ConntrackCleanup> {
        let mut cleanup = ConntrackCleanup::default();
        let Some((fd, mut table)) = open(pins)? else {
            let limit = u64::from(limits::CONNTRACK);
            return Ok(ConntrackCleanup {
                pause: pause(0, 0, limit),
                look: look_interval(0, limit),
                ..cleanup
            });
        };
        let limit = size(&fd)?;
        if !self.is_nearly_full && is_nearly_full(fill_level(&fd, limit)?, limit) {
            // Restart a running pass: it has kept entries that must now be removed.
            *self = Self { is_nearly_full: true, ..Self::new() };
        }
        let removal = if self.is_nearly_full { Removal::NearlyFull } else { Removal::Expired };
        while cleanup.checked < MAX_CHECKED {
            let (found, next) = batch::next::<CtKey, CtEntry>(fd.as_fd(), self.at, batch::SIZE)
                .map_err(syscall("BPF_MAP_LOOKUP_BATCH", MAP))?;
            cleanup.checked += found.len();
            for (key, entry) in &found {
                let removed = remove_if_due(&mut table, key, entry, now, removal)?.unwrap_or(0);
                cleanup.removed += removed;
                self.removed += removed as u64;
            }
            self.at = next;
            if next.is_none() {
                let entries = fill_level(&fd, limit)?;
                cleanup.pause = pause(entries, self.removed, limit);
                cleanup.look = look_interval(entries, limit);
                *self = Self::new();
                return Ok(cleanup);
            }
        }
        // In the middle of a pass: continue soon, but let other tasks run.
        cleanup.pause = Duration::from_millis(if self.is_nearly_full { 1 } else { 20 });
        Ok(cleanup)
    }
}

/// Removes the entries of all connections that have ended. Returns the number of open connections through Services.
pub(crate) fn remove_ended(pins: &Pins) -> Result<usize> {
    let Some((fd, mut table)) = open(pins)? else { return Ok(0) };
    let (now, mut at, mut open) = (now()?, None, 0);
    loop {
        let (found, next) = batch::next::<CtKey, CtEntry>(fd.as_fd(), at, batch::SIZE)
            .map_err(syscall("BPF_MAP_LOOKUP_BATCH", MAP))?;
        for (key, entry) in &found {
            let is_kept = remove_if_due(&mut table, key, entry, now, Removal::Ended)?.is_none();
            open += usize::from(is_kept && key.kind == CtKind::Service as u8);
        }
        if next.is_none() {
            return Ok(open);
        }
        at = next;
    }
}

/// The table, and its descriptor, by which it is read in batches; `None` without a pin.
fn open(pins: &Pins) -> Result<Option<(OwnedFd, Table)>> {
    let Some(fd) = open_pin(&pins.map(MAP))? else { return Ok(None) };
    let data = MapData::from_fd(fd.try_clone().map_err(syscall("dup", MAP))?).map_err(map_error(MAP))?;
    let table: Table = Map::HashMap(data).try_into().map_err(map_error(MAP))?;
    Ok(Some((fd, table)))
}

/// The number of entries for which the table has room. An earlier version may have pinned a smaller one than this one would.
fn size(table: &OwnedFd) -> Result<u64> {
    Ok(sys::map_def(table.as_fd()).map_err(syscall("BPF_OBJ_GET_INFO_BY_FD", MAP))?.max_entries.into())
}

/// Delay before the next call; none if the table is nearly full, estimated from a small part of it.
pub(crate) fn look(pins: &Pins) -> Result<Option<Duration>> {
    let Some(fd) = open_pin(&pins.map(MAP))? else { return Ok(look_interval(0, limits::CONNTRACK.into())) };
    let limit = size(&fd)?;
    Ok(look_interval(fill_level(&fd, limit)?, limit))
}

/// Estimates the number of entries from the fuller end of the table ([`fullest`]).
fn fill_level(table: &OwnedFd, limit: u64) -> Result<u64> {
    fullest(limit, |first| {
        let (found, next) = batch::next::<CtKey, CtEntry>(table.as_fd(), first, SAMPLE)
            .map_err(syscall("BPF_MAP_LOOKUP_BATCH", MAP))?;
        Ok(estimate(found.len(), first, next, limit))
    })
}

/// Removes an entry if it is due, together with that of the other direction if that is due, too. Returns the number of
/// removed entries; `None` if this one is kept.
fn remove_if_due(
    table: &mut Table,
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
    let time = sys::monotonic().map_err(syscall("clock_gettime", "the monotonic clock"))?;
    Ok(time.as_secs() as u32)
}
