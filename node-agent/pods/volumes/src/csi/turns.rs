//! One operation at a time for each volume, with growing delays after failures, also if several pods need the volume.

use parking_lot::Mutex;
use skep_base::Backoff;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// First and longest delay after a failure.
const DELAY: Duration = Duration::from_millis(500);
const DELAY_MAX: Duration = Duration::from_secs(60);

/// What is done with a volume. Each has delays of its own, so that a volume that cannot be mounted is unmounted at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// It is made available to a pod.
    SetUp,
    /// It is taken from a pod.
    TearDown,
}

/// Why an operation failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    /// The reason.
    pub(super) why: String,
    /// Whether this is the error of an earlier attempt, and the next one has to wait.
    pub(super) is_repeated: bool,
}

#[derive(Debug)]
struct Delay {
    length: Duration,
    end: Instant,
    why: String,
}

/// The delays of a volume. Whoever has locked them may use the volume.
#[derive(Debug, Default)]
struct Turn {
    set_up: Option<Delay>,
    tear_down: Option<Delay>,
}

impl Turn {
    /// Whether a failure is so recent that it is still remembered.
    fn matters(&self, now: Instant) -> bool {
        [&self.set_up, &self.tear_down].into_iter().flatten().any(|delay| now < delay.end + DELAY_MAX)
    }
}

/// The turn of a volume, for everybody who needs the volume.
type SharedTurn = Arc<tokio::sync::Mutex<Turn>>;

/// The turns of all volumes by name; clones share them.
#[derive(Clone, Default)]
pub(crate) struct Turns(Arc<Mutex<HashMap<String, SharedTurn>>>);

impl Turns {
    /// Waits for the volume and does the work, or returns the last error if it is too early for another attempt.
    pub(super) async fn run<T>(
        &self,
        volume: &str,
        step: Step,
        work: impl Future<Output = Result<T, String>>,
    ) -> Result<T, Failure> {
        let turn = {
            let (mut all, now) = (self.0.lock(), Instant::now());
            all.retain(|_, turn| {
                Arc::strong_count(turn) > 1 || turn.try_lock().is_ok_and(|turn| turn.matters(now))
            });
            all.entry(volume.to_owned()).or_default().clone()
        };
        let mut turn = turn.lock().await;
        let delay = match step {
            Step::SetUp => &mut turn.set_up,
            Step::TearDown => &mut turn.tear_down,
        };
        if let Some(delay) = delay.as_ref().filter(|delay| Instant::now() < delay.end) {
            return Err(Failure { why: delay.why.clone(), is_repeated: true });
        }
        match work.await {
            Ok(done) => {
                *delay = None;
                Ok(done)
            }
            Err(why) => {
                let length = Backoff::new(DELAY, DELAY_MAX).after(delay.as_ref().map(|delay| delay.length));
                *delay = Some(Delay { length, end: Instant::now() + length, why: why.clone() });
                Err(Failure { why, is_repeated: false })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn fail(turns: &Turns, step: Step, why: &str) -> bool {
        let failure = turns.run("v", step, async { Err::<(), _>(why.to_owned()) }).await.unwrap_err();
        if !failure.is_repeated {
            assert_eq!(failure.why, why);
        }
        failure.is_repeated
    }

    #[tokio::test]
    async fn attempts_are_delayed_after_failures() {
        let turns = Turns::default();
        assert!(!fail(&turns, Step::SetUp, "a").await);
        assert!(fail(&turns, Step::SetUp, "b").await);
        assert!(!fail(&turns, Step::TearDown, "c").await, "unmounting need not wait");
        tokio::time::sleep(DELAY).await;
        assert_eq!(turns.run("v", Step::SetUp, async { Ok(1) }).await, Ok(1));
        assert!(!fail(&turns, Step::SetUp, "d").await);
        assert_eq!(turns.run("other", Step::SetUp, async { Ok(2) }).await, Ok(2));
    }
}
