//! Limits how many sandboxes and containers start at once. More starts than the processors can serve end no sooner, and containerd
//! keeps a thread for each one that has waited.

use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

/// Some of these wait for the disk.
const FOR_EACH_PROCESSOR: usize = 4;
/// A start that takes longer, or hangs, no longer delays others.
const LONGEST: Duration = Duration::from_secs(1);

/// The queue of starts; clones share it.
#[derive(Clone, Debug)]
pub(super) struct Turns(Arc<Semaphore>);

/// The next start may begin when this is dropped.
#[derive(Debug)]
pub struct Turn {
    _end: oneshot::Sender<()>,
}

impl Default for Turns {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
        Turns(Arc::new(Semaphore::new(processors * FOR_EACH_PROCESSOR)))
    }
}

impl Turns {
    pub(super) async fn take(&self) -> Turn {
        let (permit, (_end, ended)) = (self.0.clone().acquire_owned().await, oneshot::channel());
        tokio::spawn(async move {
            let _ = tokio::time::timeout(LONGEST, ended).await;
            drop(permit);
        });
        Turn { _end }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn a_start_waits_for_the_end_of_another_one_but_not_for_one_that_hangs() {
        let (turns, begun) = (Turns(Arc::new(Semaphore::new(1))), Instant::now());
        drop(turns.take().await);
        let _hanging = turns.take().await;
        assert_eq!(begun.elapsed(), Duration::ZERO);
        turns.take().await;
        assert_eq!(begun.elapsed(), LONGEST);
    }
}
