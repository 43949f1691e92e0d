//! Waiting for a condition. The time limits end a test that hangs; they assert nothing about speed.

use std::time::{Duration, Instant};

/// How long a test waits, which has to suffice on a busy machine.
pub const LIMIT: Duration = Duration::from_secs(120);
/// The time between two attempts.
const PAUSE: Duration = Duration::from_millis(20);

/// Repeats `attempt` until it returns a value. Follows tokio's clock, also a paused one.
///
/// # Panics
/// After [`LIMIT`], with `what` in the message.
pub async fn value<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let attempts = async {
        loop {
            match attempt().await {
                Some(value) => return value,
                None => tokio::time::sleep(PAUSE).await,
            }
        }
    };
    tokio::time::timeout(LIMIT, attempts)
        .await
        .unwrap_or_else(|_| panic!("timed out after {LIMIT:?}: {what}"))
}

/// Waits until `holds` returns true.
///
/// # Panics
/// As [`value`].
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    value(what, async || holds().await.then_some(())).await;
}

/// Blocks until `holds` returns true; returns false at the time limit.
#[must_use]
pub fn within(limit: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + limit;
    while !holds() {
        if Instant::now() >= end {
            return false;
        }
        std::thread::sleep(PAUSE);
    }
    true
}

/// Blocks until `holds` returns true.
///
/// # Panics
/// As [`value`].
#[track_caller]
pub fn blocking(what: &str, holds: impl FnMut() -> bool) {
    assert!(within(LIMIT, holds), "timed out after {LIMIT:?}: {what}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "timed out after 120s: the pod is ready")]
    async fn a_condition_that_never_holds_is_named() {
        until("the pod is ready", async || false).await;
    }

    #[test]
    fn a_condition_is_tried_at_least_once() {
        assert!(within(Duration::ZERO, || true) && !within(Duration::ZERO, || false));
    }
}
