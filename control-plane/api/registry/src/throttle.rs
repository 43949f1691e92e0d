//! A token bucket.

use std::time::Duration;
use tokio::time::Instant;

/// Allows `rate` actions a second on average, and `burst` at once after a pause.
pub struct Throttle {
    rate: f64,
    burst: f64,
    tokens: f64,
    last: Instant,
}

impl Throttle {
    /// A full bucket of `burst` tokens that gains `rate` each second.
    pub fn new(rate: f64, burst: u32, now: Instant) -> Self {
        Throttle { rate, burst: burst.into(), tokens: burst.into(), last: now }
    }

    fn refill(&mut self, now: Instant) {
        let new = now.duration_since(self.last).as_secs_f64() * self.rate;
        (self.tokens, self.last) = ((self.tokens + new).min(self.burst), now);
    }

    /// Takes a token; returns how long to wait for it.
    pub fn delay(&mut self, now: Instant) -> Duration {
        self.refill(now);
        self.tokens -= 1.0;
        Duration::try_from_secs_f64(-self.tokens / self.rate).unwrap_or_default()
    }

    /// Takes a token if there is one.
    pub fn take(&mut self, now: Instant) -> bool {
        self.refill(now);
        let has_one = self.tokens >= 1.0;
        self.tokens -= f64::from(u8::from(has_one));
        has_one
    }

    /// Whether the bucket is as a new one.
    pub fn is_full(&mut self, now: Instant) -> bool {
        self.refill(now);
        self.tokens >= self.burst
    }
}
