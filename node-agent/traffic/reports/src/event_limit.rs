//! The limit of live events, which keeps a busy node from working for its observers.

use std::time::Duration;

/// Events that may pass in one second.
const PER_SECOND: u32 = 1000;

/// Lets 1,000 events pass in each second, and counts the others. It has no clock: callers pass the time since any start.
#[derive(Clone, Debug, Default)]
pub struct EventLimit {
    second: u64,
    /// Events that passed in that second.
    passed: u32,
    omitted: u64,
    /// The second in which the omitted events were last reported.
    reported: u64,
}

impl EventLimit {
    /// Whether an event at the time `now` passes. Otherwise it is counted.
    pub fn admits(&mut self, now: Duration) -> bool {
        if self.second != now.as_secs() {
            self.second = now.as_secs();
            self.passed = 0;
        }
        if self.passed == PER_SECOND {
            self.omitted += 1;
            return false;
        }
        self.passed += 1;
        true
    }

    /// Counts events that were lost elsewhere.
    pub fn omit(&mut self, events: u64) {
        self.omitted = self.omitted.saturating_add(events);
    }

    /// The number of omitted events, at most once a second; 0 at other times, and if there were none.
    pub fn take_omitted(&mut self, now: Duration) -> u64 {
        if self.reported == now.as_secs() {
            return 0;
        }
        self.reported = now.as_secs();
        std::mem::take(&mut self.omitted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_beyond_the_limit_are_counted_and_reported_once() {
        let mut limit = EventLimit::default();
        let at = |millis| Duration::from_millis(millis);
        let passed =
            |limit: &mut EventLimit, events: u32, now| (0..events).filter(|_| limit.admits(now)).count();
        assert_eq!(passed(&mut limit, 1500, at(5000)), 1000);
        assert_eq!(passed(&mut limit, 10, at(5999)), 0, "still the same second");
        assert_eq!(passed(&mut limit, 10, at(6000)), 10);
        limit.omit(5);
        assert_eq!(limit.take_omitted(at(6001)), 515);
        limit.omit(7);
        assert_eq!(limit.take_omitted(at(6999)), 0, "at most one report a second");
        assert_eq!([limit.take_omitted(at(7000)), limit.take_omitted(at(8000))], [7, 0]);
    }
}
