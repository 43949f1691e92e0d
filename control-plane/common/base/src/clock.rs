//! Jumps of the wall clock. Timers use the monotonic clock, so what is due at a time of day has to look for them.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

/// Interval at which waiting code should look for a jump.
pub const JUMP_CHECK: Duration = Duration::from_secs(10);
/// See [`is_settled`].
pub const SETTLING: Duration = Duration::from_secs(3600);
/// Smaller differences between the clocks are no jump.
const TOLERANCE: Duration = Duration::from_secs(2);

/// Readings of both clocks at one instant.
#[derive(Clone, Copy, Debug)]
pub struct Clocks {
    /// The monotonic clock.
    pub instant: Instant,
    /// The wall clock.
    pub time: SystemTime,
}

impl Clocks {
    /// The present readings.
    pub fn now() -> Clocks {
        Clocks { instant: Instant::now(), time: SystemTime::now() }
    }

    /// Whether the wall clock was set since these readings, in either direction. A suspend of the machine counts as well.
    pub fn has_jumped(&self) -> bool {
        let expected = self.time + self.instant.elapsed();
        expected.elapsed().unwrap_or_else(|behind| behind.duration()) > TOLERANCE
    }
}

/// Whether the wall clock has not jumped for an hour, counted from the first call. Until then it may be wrong, as after a boot without a
/// network, so nothing should be deleted for an age that only this clock has seen.
pub fn is_settled() -> bool {
    static SINCE: Mutex<Option<Clocks>> = Mutex::new(None);
    steady_for(&mut SINCE.lock().unwrap_or_else(PoisonError::into_inner)) >= SETTLING
}

/// For how long the wall clock has not jumped since some readings, which a jump replaces.
fn steady_for(since: &mut Option<Clocks>) -> Duration {
    since.take_if(|since| since.has_jumped());
    since.get_or_insert_with(Clocks::now).instant.elapsed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_is_noticed_in_both_directions() {
        let (clocks, hour) = (Clocks::now(), Duration::from_secs(3600));
        let times = [clocks.time - hour, clocks.time, clocks.time + hour];
        assert_eq!(times.map(|time| Clocks { time, ..clocks }.has_jumped()), [true, false, true]);
    }

    #[test]
    fn the_time_for_which_the_clock_is_steady_begins_again_at_a_jump() {
        let (now, minute) = (Clocks::now(), Duration::from_secs(60));
        let earlier = Clocks { instant: now.instant - minute, time: now.time - minute };
        assert!(steady_for(&mut Some(earlier)) >= minute);
        let mut jumped = Some(Clocks { time: earlier.time - SETTLING, ..earlier });
        steady_for(&mut jumped);
        assert!(jumped.is_some_and(|since| since.instant >= now.instant));
        assert!(!is_settled());
    }
}
