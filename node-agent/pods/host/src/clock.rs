//! The clocks of a node. The wall clock may be set at any time, so it only gives the times that are reported; delays and ages are measured
//! with [`steady`].

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use std::sync::{Arc, LazyLock};
use std::time::Instant;
use tokio::sync::watch;

/// A smaller change of a clock is no jump. The API server's time arrives up to ten seconds late.
const JUMP: SignedDuration = SignedDuration::from_secs(30);

/// The monotonic clock, as a time that begins at the wall clock's time of the first call.
pub fn steady() -> Timestamp {
    static START: LazyLock<(Timestamp, Instant)> = LazyLock::new(|| (Timestamp::now(), Instant::now()));
    START.0.saturating_add(START.1.elapsed()).unwrap_or(Timestamp::MAX)
}

/// How far a clock is ahead of [`steady`].
#[derive(Debug, Default)]
struct Offset {
    /// As of its first reading or its last jump.
    base: Option<SignedDuration>,
    /// The last reading, and its steady time.
    last: Option<(Timestamp, Timestamp)>,
}

impl Offset {
    /// Adds a reading; returns whether the clock has jumped.
    fn has_jumped(&mut self, reading: Timestamp, now: Timestamp) -> bool {
        self.last = Some((reading, now));
        let offset = reading.duration_since(now);
        let has_jumped = (offset - *self.base.get_or_insert(offset)).abs() > JUMP;
        if has_jumped {
            self.base = Some(offset);
        }
        has_jumped
    }
}

/// Notices jumps of the machine's wall clock and of the API server's, by which tokens and certificates are valid. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Clocks {
    own: Arc<Mutex<Offset>>,
    server: Arc<Mutex<Offset>>,
    jumps: watch::Sender<u64>,
}

impl Clocks {
    /// Adds a reading of the machine's wall clock.
    pub fn note_own(&self, time: Timestamp) {
        self.note(&self.own, time, "this machine");
    }

    /// Adds the time at which the API server has just accepted a request.
    pub fn note_server(&self, time: Timestamp) {
        self.note(&self.server, time, "the API server");
    }

    fn note(&self, clock: &Mutex<Offset>, time: Timestamp, of: &str) {
        if clock.lock().has_jumped(time, steady()) {
            tracing::warn!(%time, "the clock of {of} has jumped; renewing the tokens of pods");
            self.jumps.send_modify(|count| *count += 1);
        }
    }

    /// The number of jumps so far.
    pub fn jumps(&self) -> watch::Receiver<u64> {
        self.jumps.subscribe()
    }

    /// The time of the API server, if it has accepted a request within `max_age`.
    pub fn of_server(&self, max_age: SignedDuration) -> Option<Timestamp> {
        let (reading, at) = self.server.lock().last?;
        let age = steady().duration_since(at);
        reading.checked_add(age).ok().filter(|_| age <= max_age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jumps_in_both_directions_are_noticed_once_and_late_readings_are_none() {
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        let mut clock = Offset::default();
        for (reading, now, expected) in [
            (9000, 0, false),
            (9000, 10, false),
            (9020, 20, false),
            (1830, 30, true),
            (1840, 40, false),
            (9050, 50, true),
            (9060, 60, false),
        ] {
            assert_eq!(clock.has_jumped(at(reading), at(now)), expected, "{reading} at {now}");
        }
    }
}
