//! Exponential backoff.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::time::Duration;

/// A delay that doubles with each failure, up to a limit.
///
/// [`delay`](Self::delay) and [`after`](Self::after) are exact, for pure code and for delays that Kubernetes prescribes. Retries of
/// requests use [`delays`](Self::delays), whose jitter keeps the clients of one server from retrying at the same time.
///
/// ```
/// # use std::time::Duration;
/// const RETRY: skep_base::Backoff = skep_base::Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
/// assert_eq!([0, 1, 2, 3].map(|failures| RETRY.delay(failures).as_secs()), [1, 2, 4, 5]);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The first delay.
    pub first: Duration,
    /// The longest delay.
    pub longest: Duration,
}

impl Backoff {
    /// From `first` up to `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Backoff { first, longest }
    }

    /// The delay after a failure that follows this many earlier ones.
    pub fn delay(self, earlier_failures: u32) -> Duration {
        self.first.saturating_mul(2u32.saturating_pow(earlier_failures)).min(self.longest)
    }

    /// The delay that follows `previous`, or the first one.
    pub fn after(self, previous: Option<Duration>) -> Duration {
        previous.map_or(self.first, |delay| delay.saturating_mul(2)).min(self.longest)
    }

    /// The delays for a series of failures, with [`jitter`].
    pub const fn delays(self) -> Delays {
        Delays { backoff: self, failures: 0 }
    }
}

/// The state of a series of failures.
#[derive(Clone, Debug)]
pub struct Delays {
    backoff: Backoff,
    failures: u32,
}

impl Delays {
    /// Counts a failure, and returns the delay before the next attempt.
    pub fn failed(&mut self) -> Duration {
        let delay = jitter(self.upcoming());
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// The delay after another failure, without jitter.
    pub fn upcoming(&self) -> Duration {
        self.backoff.delay(self.failures)
    }

    /// Ends the series after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// A random delay from three quarters of `delay` to all of it, so that limits still hold.
pub fn jitter(delay: Duration) -> Duration {
    let thousandths = u32::try_from(RandomState::new().build_hasher().finish() % 251).unwrap_or(0);
    delay - delay / 1_000 * thousandths
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const RETRY: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(300));

    #[test]
    fn both_forms_double_up_to_the_limit() {
        let mut previous = None;
        for failures in 0..100 {
            previous = Some(RETRY.after(previous));
            assert_eq!(previous, Some(RETRY.delay(failures)), "{failures}");
        }
        assert_eq!([0, 3, u32::MAX].map(|failures| RETRY.delay(failures).as_millis()), [5, 40, 300_000]);
    }

    #[test]
    fn jitter_varies_within_a_quarter_below_the_delay() {
        let (mut delays, mut seen) = (RETRY.delays(), BTreeSet::new());
        for failures in 0..1_000 {
            let (delay, exact) = (delays.failed(), RETRY.delay(failures));
            assert!((exact * 3 / 4..=exact).contains(&delay), "{delay:?} for {exact:?}");
            seen.insert(delay);
        }
        assert!(seen.len() > 100, "{}", seen.len());
        delays.reset();
        assert_eq!(delays.upcoming(), RETRY.first);
    }
}
