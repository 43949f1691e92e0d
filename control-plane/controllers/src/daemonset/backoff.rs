//! Backoff for daemon pods that fail on a node. Pure: no clock or I/O.

use jiff::Timestamp;
use std::collections::HashMap;
use std::time::Duration;

const FIRST: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_secs(15 * 60);

/// A DaemonSet in one generation on one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct BackoffKey {
    pub(super) uid: String,
    pub(super) generation: i64,
    pub(super) node: String,
}

/// Current backoff by key, with the time of the last failure.
#[derive(Debug, Default)]
pub(super) struct Backoff(HashMap<BackoffKey, (Duration, Timestamp)>);

fn since(then: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(now.duration_since(then)).unwrap_or_default()
}

impl Backoff {
    /// The remaining backoff, if any.
    pub(super) fn remaining(&self, key: &BackoffKey, now: Timestamp) -> Option<Duration> {
        let (wait, at) = self.0.get(key)?;
        wait.checked_sub(since(*at, now)).filter(|left| !left.is_zero())
    }

    /// Records a failure and forgets keys without a recent one.
    pub(super) fn failed(&mut self, key: BackoffKey, now: Timestamp) {
        self.0.retain(|_, (_, at)| since(*at, now) <= LONGEST * 2);
        let known = self.0.get(&key).map(|(wait, _)| *wait);
        let wait = skep_base::Backoff::new(FIRST, LONGEST).after(known);
        self.0.insert(key, (wait, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_and_expires() {
        let key = BackoffKey { uid: "u".into(), generation: 1, node: "n".into() };
        let at = |second: i64| Timestamp::from_second(1_700_000_000 + second).unwrap();
        let mut backoff = Backoff::default();
        assert_eq!(backoff.remaining(&key, at(0)), None);
        backoff.failed(key.clone(), at(0));
        assert_eq!(backoff.remaining(&key, at(0)), Some(FIRST));
        assert_eq!(backoff.remaining(&key, at(1)), None);
        backoff.failed(key.clone(), at(1));
        assert_eq!(backoff.remaining(&key, at(2)), Some(Duration::from_secs(1)));
        for n in 0..20 {
            backoff.failed(key.clone(), at(n));
        }
        assert_eq!(backoff.remaining(&key, at(19)), Some(LONGEST));
        backoff.failed(key.clone(), at(19 + 2 * 15 * 60 + 1));
        assert_eq!(backoff.remaining(&key, at(19 + 2 * 15 * 60 + 1)), Some(FIRST));
    }
}
