//! Exponential backoff like the kubelet's: the delay doubles with each event (such as a container's exit) and
//! is reset after a long time without one. Source: client-go `flowcontrol.Backoff`, kubelet
//! `MaxContainerBackOff` and `backOffPeriod`.

use jiff::{SignedDuration, Timestamp};

/// First delay.
pub const INITIAL: SignedDuration = SignedDuration::from_secs(10);
/// Longest delay, if the node has no other setting.
pub const MAX: SignedDuration = SignedDuration::from_secs(300);

/// Parses the longest delay of a node.
pub fn longest(text: &str) -> Result<SignedDuration, String> {
    let parsed = text.parse::<SignedDuration>().ok();
    let allowed = parsed.filter(|delay| (SignedDuration::from_secs(1)..=MAX).contains(delay));
    allowed.ok_or_else(|| format!("{text:?} is no delay from 1s to 5m, such as 30s"))
}

/// Backoff state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    delay: SignedDuration,
    updated: Timestamp,
}

impl Backoff {
    /// When the next attempt after a failure at `event` may start; `None` if it may start at `now`.
    pub fn waiting_until(this: Option<&Self>, event: Timestamp, now: Timestamp) -> Option<Timestamp> {
        let b = this?;
        if expired(event, b.updated) {
            return None;
        }
        let until = event.checked_add(b.delay).unwrap_or(Timestamp::MAX);
        (now < until).then_some(until)
    }

    /// State after another event at `event`, recorded at `now`, with delays up to `longest`.
    pub fn next(this: Option<&Self>, event: Timestamp, now: Timestamp, longest: SignedDuration) -> Self {
        let delay = match this {
            Some(b) if !expired(event, b.updated) => b.delay.checked_mul(2).unwrap_or(longest),
            _ => INITIAL,
        };
        Self { delay: delay.min(longest), updated: now }
    }

    /// Current delay.
    pub fn delay(&self) -> SignedDuration {
        self.delay
    }
}

/// The state is reset ten minutes after the last event.
fn expired(event: Timestamp, updated: Timestamp) -> bool {
    event.duration_since(updated) > SignedDuration::from_secs(2 * 300)
}

impl Backoff {
    /// End of the delay that started when the entry was recorded.
    pub fn until(&self) -> Option<Timestamp> {
        self.updated.checked_add(self.delay).ok()
    }
}
