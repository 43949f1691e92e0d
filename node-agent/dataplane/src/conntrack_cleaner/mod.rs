//! Decides when the conntrack table is cleaned, and of which entries. Pure: the [`Table`] does all I/O.
//!
//! A pass checks the whole table, in several calls. Between passes, only samples are read to estimate the fill level.

use std::time::Duration;

use crate::batch::Cursor;
use crate::error::Result;
use crate::expiry::Removal;

/// Number of entries from which the fill level is estimated, within a few percent.
pub(crate) const SAMPLE: usize = 1_024;
/// Maximum number of entries checked by one [`ConntrackCleaner::run`].
const MAX_CHECKED: usize = 16_384;
/// How long a table counts as busy after a pass has removed many entries to make room.
const BUSY: Duration = Duration::from_secs(10);

/// The conntrack table. Its buckets are numbered; `None` stands for its start and for its end.
pub(crate) trait Table {
    /// The number of entries for which the table has room.
    fn size(&self) -> u64;

    /// The time by the clock of the eBPF programs.
    fn now(&self) -> Result<Duration>;

    /// Reads about [`SAMPLE`] entries from this bucket on. Returns their number and the next bucket.
    fn sample(&self, first: Option<Cursor>) -> Result<(usize, Option<Cursor>)>;

    /// Checks some entries from this bucket on, and removes those that are due at `now` (seconds).
    fn clean(&mut self, first: Option<Cursor>, now: u32, removal: Removal) -> Result<Cleaned>;
}

/// Result of [`Table::clean`].
pub(crate) struct Cleaned {
    pub(crate) checked: usize,
    pub(crate) removed: usize,
    /// The first bucket that was not checked.
    pub(crate) next: Option<Cursor>,
}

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

impl ConntrackCleanup {
    /// The delays after a pass that leaves a table with `entries` of `limit` entries. Little expires within ten seconds, so shorter
    /// pauses only help if space is needed.
    pub(crate) const fn with_delays(self, entries: u64, limit: u64) -> Self {
        let pause = Duration::from_secs(if entries < limit / 2 { 10 } else { 3 });
        Self { pause, look: look_interval(entries, limit), ..self }
    }
}

/// A running pass through the table.
#[derive(Clone, Copy, Debug)]
struct Pass {
    removal: Removal,
    /// The second in which the pass began.
    began: u64,
    /// Where to continue.
    at: Option<Cursor>,
    /// Entries removed so far.
    removed: u64,
}

/// The state between two calls.
#[derive(Debug, Default)]
pub(crate) struct ConntrackCleaner {
    pass: Option<Pass>,
    /// Until this time, the table is cleaned every second, whatever its fill level. That leaves room for new connections if a pass is late.
    busy_until: Duration,
}

impl ConntrackCleaner {
    /// Checks the next entries, and removes those that have expired, or give way to others in a nearly full table.
    pub(crate) fn run(&mut self, table: &mut impl Table) -> Result<ConntrackCleanup> {
        let now = table.now()?;
        let mut pass = self.current_pass(table, now)?;
        let mut cleanup = ConntrackCleanup::default();
        while cleanup.checked < MAX_CHECKED {
            let Cleaned { checked, removed, next } =
                table.clean(pass.at, now.as_secs() as u32, pass.removal)?;
            (cleanup.checked, cleanup.removed) = (cleanup.checked + checked, cleanup.removed + removed);
            (pass.at, pass.removed) = (next, pass.removed + removed as u64);
            self.pass = next.map(|_| pass);
            if next.is_none() {
                return self.finish(table, &pass, cleanup);
            }
        }
        // In the middle of a pass: continue soon, but let other tasks run.
        let pause = Duration::from_millis(if pass.removal == Removal::NearlyFull { 1 } else { 20 });
        Ok(ConntrackCleanup { pause, ..cleanup })
    }

    /// The running pass, or a new one. A pass is restarted when the table becomes nearly full: it has kept entries that must now be removed.
    fn current_pass(&self, table: &impl Table, now: Duration) -> Result<Pass> {
        let new = |removal| Pass { removal, began: now.as_secs(), at: None, removed: 0 };
        Ok(match self.pass {
            Some(pass) if pass.removal == Removal::NearlyFull => pass,
            _ if now < self.busy_until || is_nearly_full(fill_level(table)?, table.size()) => {
                new(Removal::NearlyFull)
            }
            running => running.unwrap_or(new(Removal::Expired)),
        })
    }

    /// Schedules the next pass.
    fn finish(
        &mut self,
        table: &impl Table,
        pass: &Pass,
        cleanup: ConntrackCleanup,
    ) -> Result<ConntrackCleanup> {
        let (limit, now) = (table.size(), table.now()?);
        let made_room = pass.removal == Removal::NearlyFull;
        if made_room && pass.removed >= limit / 8 {
            self.busy_until = now + BUSY;
        }
        if now >= self.busy_until {
            let entries = fill_level(table)?;
            if !is_nearly_full(entries, limit) {
                return Ok(cleanup.with_delays(entries, limit));
            }
        }
        // The times of entries are whole seconds, so no more entries are due before the next one.
        let next = Duration::from_secs(pass.began + u64::from(made_room));
        Ok(ConntrackCleanup { pause: next.saturating_sub(now), ..cleanup })
    }
}

/// Whether a table with `entries` of `limit` entries needs a pass at once. A busy node port fills the last quarter in less than a second.
const fn is_nearly_full(entries: u64, limit: u64) -> bool {
    entries >= limit / 4 * 3
}

/// Delay before the fill level of the table is read again; none if it is nearly full. Many clients of a busy node port can add 80,000
/// entries a second.
pub(crate) const fn look_interval(entries: u64, limit: u64) -> Option<Duration> {
    match entries {
        n if is_nearly_full(n, limit) => None,
        n if n < limit / 2 => Some(Duration::from_millis(500)),
        _ => Some(Duration::from_millis(100)),
    }
}

/// The number of entries: the higher of two [estimates](estimate), from the first and from the last buckets of the table.
///
/// A pass cleans the first buckets first, so they have the most new entries when it ends. An estimate from the last buckets alone would
/// start the next pass too late, especially on a slow CPU.
pub(crate) fn fill_level(table: &impl Table) -> Result<u64> {
    let limit = table.size();
    let sample = |first| table.sample(first).map(|(found, next)| estimate(found, first, next, limit));
    let last = sample(u32::try_from(limit.next_power_of_two().saturating_sub(2 * SAMPLE as u64)).ok())?;
    // In a nearly empty table, the kernel would search all buckets for the entries of a sample that begins with the first one.
    Ok(if last < limit / 8 { last } else { last.max(sample(None)?) })
}

/// The approximate number of entries in a hash table for `limit` entries, of which the buckets from `first` up to `next`
/// have `found`. The kernel spreads entries evenly, and has as many buckets as the next power of two.
fn estimate(found: usize, first: Option<Cursor>, next: Option<Cursor>, limit: u64) -> u64 {
    let buckets = limit.next_power_of_two();
    let read = next.map_or(buckets, u64::from).saturating_sub(first.map_or(0, u64::from));
    (found as u64 * buckets).checked_div(read).unwrap_or(found as u64)
}

#[cfg(test)]
mod tests;
