//! Answers that are used again for a limited time.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A digest of what was asked.
pub(crate) type Key = [u8; 32];

type Entries<T> = HashMap<Key, (Instant, T)>;

/// A cache of bounded size. When the younger half is full, the older half is dropped.
#[derive(Debug)]
pub(crate) struct RecentAnswers<T> {
    half: usize,
    /// The younger and the older half.
    halves: Mutex<(Entries<T>, Entries<T>)>,
}

impl<T: Clone> RecentAnswers<T> {
    /// An empty cache for at most `limit` answers.
    pub(crate) fn new(limit: usize) -> Self {
        RecentAnswers { half: limit / 2, halves: Mutex::new((HashMap::new(), HashMap::new())) }
    }

    /// The answer, unless it has expired.
    pub(crate) fn get(&self, key: &Key, now: Instant) -> Option<T> {
        let halves = self.halves.lock();
        let (until, answer) = halves.0.get(key).or_else(|| halves.1.get(key))?;
        (now < *until).then(|| answer.clone())
    }

    /// Keeps an answer for this time.
    pub(crate) fn put(&self, key: Key, answer: T, now: Instant, time: Duration) {
        let Some(until) = now.checked_add(time).filter(|until| *until > now) else { return };
        let mut halves = self.halves.lock();
        if halves.0.len() >= self.half {
            halves.1 = std::mem::take(&mut halves.0);
        }
        halves.0.insert(key, (until, answer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Key {
        crate::metrics::digest(&number.to_le_bytes())
    }

    #[test]
    fn answers_expire() {
        let (cache, now, second) = (RecentAnswers::new(10), Instant::now(), Duration::from_secs(1));
        cache.put(key(1), "a", now, second);
        cache.put(key(2), "b", now, Duration::ZERO);
        assert_eq!(cache.get(&key(1), now), Some("a"));
        assert_eq!(cache.get(&key(1), now + second), None);
        assert_eq!(cache.get(&key(2), now), None, "without a time nothing is kept");
    }

    #[test]
    fn cache_keeps_the_latest_answers_within_its_limit() {
        let (cache, now) = (RecentAnswers::new(100), Instant::now());
        for number in 0..1000 {
            cache.put(key(number), number, now, Duration::from_secs(60));
        }
        let kept = (0..1000).filter(|number| cache.get(&key(*number), now).is_some()).count();
        assert!((50..=100).contains(&kept), "{kept}");
        assert_eq!(cache.get(&key(999), now), Some(999));
    }
}
