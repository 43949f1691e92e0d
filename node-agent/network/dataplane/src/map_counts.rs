//! Remembers numbers of map entries. The kernel does not keep them, so that counting reads the whole map. Has no clock:
//! callers pass the time. Pure: no clock or I/O.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Counting may take this part of the time: a thousandth.
const SHARE: u32 = 1_000;
/// A count is used for at least this long.
const SHORTEST: Duration = Duration::from_secs(60);
/// A count is used for at most this long.
const LONGEST: Duration = Duration::from_secs(600);

/// The last count of each map, by the map's ID.
#[derive(Debug, Default)]
pub(crate) struct MapCounts(HashMap<u32, Count>);

#[derive(Clone, Copy, Debug)]
struct Count {
    entries: u64,
    valid_until: Instant,
}

impl MapCounts {
    /// The number of entries, if it was counted recently enough.
    pub(crate) fn recent(&self, map: u32, now: Instant) -> Option<u64> {
        self.0.get(&map).filter(|count| now < count.valid_until).map(|count| count.entries)
    }

    /// Adds the result of counting from `began` until `ended`.
    pub(crate) fn add(&mut self, map: u32, entries: u64, began: Instant, ended: Instant) {
        let lifetime = ended.saturating_duration_since(began).saturating_mul(SHARE).clamp(SHORTEST, LONGEST);
        self.0.insert(map, Count { entries, valid_until: ended + lifetime });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_that_take_long_are_counted_less_often() {
        let (mut counts, began) = (MapCounts::default(), Instant::now());
        let after = |millis| began + Duration::from_millis(millis);
        assert_eq!(counts.recent(1, began), None);
        for (map, millis, lifetime) in [(1, 1, 60_000), (2, 200, 200_000), (3, 5_000, 600_000)] {
            counts.add(map, 7, began, after(millis));
            assert_eq!(counts.recent(map, after(millis + lifetime - 1)), Some(7), "{millis} ms");
            assert_eq!(counts.recent(map, after(millis + lifetime)), None, "{millis} ms");
        }
    }
}
