//! The attempts of a worker that wait for an endpoint.
//!
//! One timer serves all of them, and wakes only those whose endpoint is excluded. A short timer for each attempt would cost requests a
//! system call, because it wakes the runtime's driver, and long polls ten wakeups a second.

use crate::endpoints::{Endpoint, Endpoints};
use crate::exclusion::FRESH;
use std::cell::RefCell;
use std::sync::Arc;
use std::task::Waker;
use tokio::sync::Notify;

/// The rounds, at intervals of [`FRESH`], that pass before the endpoint of an attempt is asked about.
const QUIET_ROUNDS: u8 = 2;

struct Attempt {
    endpoint: Arc<Endpoint>,
    waker: Waker,
    quiet_rounds: u8,
    /// Whether a round has found the endpoint excluded since the attempt was last polled.
    is_alarmed: bool,
}

#[derive(Default)]
struct Places {
    /// Empty only while no rounds run.
    all: Vec<Option<Attempt>>,
    free: Vec<usize>,
}

#[derive(Default)]
pub(crate) struct Waiting {
    places: RefCell<Places>,
    first: Notify,
}

impl Waiting {
    pub(crate) fn enter(&self, endpoint: &Arc<Endpoint>, waker: &Waker) -> WaitingSlot<'_> {
        let Places { all, free } = &mut *self.places.borrow_mut();
        if all.is_empty() {
            self.first.notify_one();
        }
        let index = free.pop().unwrap_or_else(|| {
            all.push(None);
            all.len() - 1
        });
        let (endpoint, waker) = (endpoint.clone(), waker.clone());
        all[index] = Some(Attempt { endpoint, waker, quiet_rounds: QUIET_ROUNDS, is_alarmed: false });
        WaitingSlot { waiting: self, index }
    }

    /// Runs rounds while there are attempts, and never returns.
    pub(crate) async fn watch(&self, endpoints: &Endpoints) {
        loop {
            self.first.notified().await;
            while !self.places.borrow().all.is_empty() {
                tokio::time::sleep(FRESH).await;
                self.round(endpoints);
            }
        }
    }

    fn round(&self, endpoints: &Endpoints) {
        let Places { all, free } = &mut *self.places.borrow_mut();
        if free.len() == all.len() {
            all.clear();
            free.clear();
        }
        let is_excluded = endpoints.exclusion(FRESH);
        for attempt in all.iter_mut().flatten() {
            if attempt.quiet_rounds > 0 {
                attempt.quiet_rounds -= 1;
            } else if is_excluded(&attempt.endpoint) {
                attempt.is_alarmed = true;
                attempt.waker.wake_by_ref();
            }
        }
    }
}

/// Keeps an attempt among those that wait.
pub(crate) struct WaitingSlot<'a> {
    waiting: &'a Waiting,
    index: usize,
}

impl WaitingSlot<'_> {
    /// Whether the endpoint was found excluded since the last call. The next such finding wakes the `waker`.
    pub(crate) fn take_alarm(&self, waker: &Waker) -> bool {
        self.waiting.places.borrow_mut().all[self.index].as_mut().is_some_and(|attempt| {
            attempt.waker.clone_from(waker);
            std::mem::take(&mut attempt.is_alarmed)
        })
    }
}

impl Drop for WaitingSlot<'_> {
    fn drop(&mut self) {
        let Places { all, free } = &mut *self.waiting.places.borrow_mut();
        all[self.index] = None;
        free.push(self.index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::Ordering::Relaxed;
    use std::sync::atomic::{AtomicBool, AtomicU32};

    #[tokio::test(start_paused = true)]
    async fn slow_attempts_share_their_queries_and_quick_ones_need_none() {
        let state = Arc::new((AtomicU32::new(0), AtomicBool::new(false)));
        let (queries, is_excluded) = (&state.0, &state.1);
        let shared = state.clone();
        let endpoints = Endpoints::new(Arc::new(move |_| {
            shared.0.fetch_add(1, Relaxed);
            shared.1.load(Relaxed)
        }));
        let (waiting, endpoint) = (Waiting::default(), Endpoint::new(([10, 0, 0, 1], 80).into()));
        let pass = async |rounds: u32| {
            let _ = tokio::time::timeout(FRESH * rounds + FRESH / 2, waiting.watch(&endpoints)).await;
            waiting.first.notify_one();
        };
        let places: Vec<WaitingSlot<'_>> =
            (0..1000).map(|_| waiting.enter(&endpoint, Waker::noop())).collect();
        let alarms = || places.iter().filter(|place| place.take_alarm(Waker::noop())).count();
        pass(2).await;
        assert_eq!(queries.load(Relaxed), 0);
        pass(10).await;
        assert_eq!((queries.load(Relaxed), alarms()), (10, 0));
        is_excluded.store(true, Relaxed);
        pass(1).await;
        assert_eq!((queries.load(Relaxed), alarms(), alarms()), (11, 1000, 0));
        drop(places);
        pass(1).await;
        assert!(waiting.places.borrow().all.is_empty(), "an idle worker runs no rounds");
    }
}
