//! Cancellation of container starts.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::{RwLock, RwLockReadGuard};

/// How long the end of the agent waits for the runtime.
const LONGEST_WAIT: Duration = Duration::from_secs(10);

/// Locked for reading by each call that the end of the process would interrupt.
static CALLS: RwLock<()> = RwLock::const_new(());

/// Delays an orderly end of the agent until the guard is dropped. Never returns once that end has begun.
pub(crate) async fn delay_exit() -> RwLockReadGuard<'static, ()> {
    CALLS.read().await
}

/// Lets the runtime complete the sandboxes and containers that it is starting, and lets no further start begin.
pub async fn before_exit() {
    std::mem::forget(tokio::time::timeout(LONGEST_WAIT, CALLS.write()).await);
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Phase {
    #[default]
    Cancellable,
    Creating,
    Cancelled,
}

/// Allows cancelling the start of a container except while the runtime creates and starts it: an interrupted
/// call would leave a container that failed without running.
#[derive(Debug, Default)]
pub struct StartGuard(Mutex<Phase>);

impl StartGuard {
    /// Marks that the runtime is about to create the container. Returns false if the start was cancelled.
    pub fn start_creating(&self) -> bool {
        let mut phase = self.0.lock();
        if *phase == Phase::Cancellable {
            *phase = Phase::Creating;
        }
        *phase == Phase::Creating
    }

    /// Marks that the container runs; the rest of the start may be cancelled.
    pub fn finish_creating(&self) {
        *self.0.lock() = Phase::Cancellable;
    }

    /// Cancels the start, unless the runtime is creating the container. Returns whether it is cancelled.
    pub fn cancel(&self) -> bool {
        let mut phase = self.0.lock();
        if *phase == Phase::Cancellable {
            *phase = Phase::Cancelled;
        }
        *phase == Phase::Cancelled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cannot_cancel_while_the_runtime_starts_the_container() {
        let guard = StartGuard::default();
        assert!(guard.start_creating());
        assert!(!guard.cancel(), "the container is being created");
        guard.finish_creating();
        assert!(guard.cancel(), "only its hook is running");

        let guard = StartGuard::default();
        assert!(guard.cancel(), "its image is being pulled");
        assert!(!guard.start_creating(), "cancelled before the container is created");
    }
}
