//! Decides when a table is cleaned, and of which entries. Pure: the [`Table`] does all I/O.
//!
//! A pass checks the whole table, in several calls. Between passes, only the number of entries is read.

use std::time::Duration;

use skep_abi::share::is_tight;

use crate::batch::Cursor;
use crate::error::Result;
use crate::expiry::Removal;

/// Maximum number of entries checked by one [`Cleaner::run`].
const MAX_CHECKED: usize = 16_384;
/// The longest delay before the fill level is read.
const LONGEST_LOOK: Duration = Duration::from_millis(500);
/// How long a table counts as busy after a pass has removed many entries to make room.
const BUSY: Duration = Duration::from_secs(10);

/// Seconds between passes through a nearly full table while they find nothing to remove.
const FRUITLESS: u64 = 3;

/// A table that traffic fills. Its buckets are numbered; `None` stands for its start and for its end.
pub(crate) trait Table {
    /// The number of entries, and that for which the table has room.
    fn fill_level(&self) -> Result<(u32, u32)>;

    /// The time by the clock of the eBPF programs.
    fn now(&self) -> Result<Duration>;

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
    const fn with_delays(self, entries: u32, limit: u32) -> Self {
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
pub(crate) struct Cleaner {
    pass: Option<Pass>,
    /// Until this time, the table is cleaned every second, whatever its fill level. That leaves room for new connections if a pass is late.
    busy_until: Duration,
    /// When the next call is due.
    due: Duration,
    /// Whether that call waits until then, even if the table is nearly full.
    waits: bool,
    /// Passes in a row that could make no room.
    fruitless: u64,
}

impl Cleaner {
    /// Delay before the next call, unless the table fills up earlier.
    pub(crate) const fn pause(&self, now: Duration) -> Duration {
        self.due.saturating_sub(now)
    }

    /// Delay before the fill level is read again; none if the table has filled up.
    pub(crate) const fn look(&self, entries: u32, limit: u32) -> Option<Duration> {
        if self.waits { Some(LONGEST_LOOK) } else { look_interval(entries, limit) }
    }

    /// Whether the next call is due.
    pub(crate) const fn is_due(&self, now: Duration, entries: u32, limit: u32) -> bool {
        self.pause(now).is_zero() || self.look(entries, limit).is_none()
    }

    /// Checks the next entries, and removes those that have expired, or give way to others in a nearly full table.
    pub(crate) fn run(&mut self, table: &mut impl Table) -> Result<ConntrackCleanup> {
        let cleanup = self.clean(table)?;
        (self.due, self.waits) = (table.now()? + cleanup.pause, cleanup.look.is_none());
        Ok(cleanup)
    }

    fn clean(&mut self, table: &mut impl Table) -> Result<ConntrackCleanup> {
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
        let (entries, limit) = table.fill_level()?;
        Ok(match self.pass {
            Some(pass) if pass.removal == Removal::NearlyFull => pass,
            _ if now < self.busy_until || is_tight(limit, entries) => new(Removal::NearlyFull),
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
        let ((entries, limit), now) = (table.fill_level()?, table.now()?);
        let made_room = pass.removal == Removal::NearlyFull;
        if made_room && pass.removed >= u64::from(limit / 8) {
            self.busy_until = now + BUSY;
        }
        self.fruitless = if made_room && pass.removed == 0 { self.fruitless + 1 } else { 0 };
        if now >= self.busy_until && !is_tight(limit, entries) {
            return Ok(cleanup.with_delays(entries, limit));
        }
        // The times of entries are whole seconds, so no more entries are due before the next one.
        let next = Duration::from_secs(
            pass.began + if self.fruitless > FRUITLESS { FRUITLESS } else { made_room.into() },
        );
        Ok(ConntrackCleanup { pause: next.saturating_sub(now), ..cleanup })
    }
}

/// Delay before the fill level of the table is read again; none if it is nearly full. Many clients of a busy node port can add 80,000
/// entries a second.
const fn look_interval(entries: u32, limit: u32) -> Option<Duration> {
    match entries {
        n if is_tight(limit, n) => None,
        n if n < limit / 2 => Some(LONGEST_LOOK),
        _ => Some(Duration::from_millis(100)),
    }
}

#[cfg(test)]
mod tests;
