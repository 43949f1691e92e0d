//! The applied state, shared by readers, watchers and the raft task.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering, fence},
};

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};

use crate::{
    error::StoreError,
    mvcc::Machine,
    requests::Requests,
    types::{LogId, Revision, StoredMembership},
};

/// The state machine and the last entry applied to it.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) machine: Machine,
    /// Empty unless the cluster has several stores.
    pub(crate) requests: Requests,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
}

/// Wakes a watcher.
#[derive(Debug)]
pub(crate) struct WatcherSignal {
    pub(crate) prefix: Vec<u8>,
    pub(crate) notify: Notify,
    /// Signaled since the watcher last read.
    pub(crate) signaled: AtomicBool,
    /// A progress report was requested.
    pub(crate) progress: AtomicBool,
}

impl WatcherSignal {
    pub(crate) fn wake(&self) {
        if !self.signaled.swap(true, Ordering::AcqRel) {
            self.notify.notify_one();
        }
    }
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) state: RwLock<State>,
    /// Revision of the last applied transaction.
    revision: watch::Sender<Revision>,
    /// The last membership that was applied.
    membership: watch::Sender<Arc<StoredMembership>>,
    /// May include signals of dropped watchers.
    watchers: Mutex<Vec<Arc<WatcherSignal>>>,
    closed: AtomicBool,
}

impl Shared {
    pub(crate) fn new(state: State) -> Arc<Shared> {
        let revision = watch::Sender::new(state.machine.revision());
        let membership = watch::Sender::new(Arc::new(state.membership.clone()));
        Arc::new(Shared {
            state: RwLock::new(state),
            revision,
            membership,
            watchers: Mutex::new(Vec::new()),
            closed: AtomicBool::new(false),
        })
    }

    pub(crate) fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// Waits until `revision` is applied.
    pub(crate) async fn wait_revision(&self, revision: Revision) -> Result<(), StoreError> {
        let reached = |now: &Revision| *now >= revision || self.closed();
        match self.subscribe().wait_for(reached).await {
            Ok(now) if *now >= revision => Ok(()),
            _ => Err(StoreError::Closed),
        }
    }

    /// The last membership that was applied.
    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        self.membership.borrow().clone()
    }

    pub(crate) fn subscribe_membership(&self) -> watch::Receiver<Arc<StoredMembership>> {
        self.membership.subscribe()
    }

    /// Publishes the membership after it was changed in the state.
    pub(crate) fn publish_membership(&self) {
        let membership = self.state.read().membership.clone();
        self.membership.send_replace(Arc::new(membership));
    }

    pub(crate) fn closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Ends all watches and calls that wait for a revision.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.wake_all();
        self.revision.send_modify(|_| {});
    }

    pub(crate) fn add_watcher(&self, prefix: &[u8]) -> Arc<WatcherSignal> {
        let signal = Arc::new(WatcherSignal {
            prefix: prefix.to_vec(),
            notify: Notify::new(),
            signaled: AtomicBool::new(false),
            progress: AtomicBool::new(false),
        });
        let mut watchers = self.watchers.lock();
        if watchers.len() == watchers.capacity() {
            watchers.retain(|signal| Arc::strong_count(signal) > 1);
            // As many can be added before the next search.
            let live = watchers.len();
            watchers.reserve(live + 1);
        }
        watchers.push(signal.clone());
        signal
    }

    pub(crate) fn wake_all(&self) {
        self.watchers.lock().iter().for_each(|signal| signal.wake());
    }

    /// Publishes the revision without notifying watchers.
    pub(crate) fn publish_revision(&self) {
        let revision = self.state.read().machine.revision();
        self.revision.send_replace(revision);
    }

    /// Notifies the watchers of keys changed after revision `from`, and publishes the new revision.
    pub(crate) fn notify_watchers(&self, from: Revision) {
        // Pairs with the fence in the watcher: either it reads the new state, or it is seen as not signaled here.
        fence(Ordering::SeqCst);
        let mut watchers = self.watchers.lock();
        watchers.retain(|signal| Arc::strong_count(signal) > 1);
        let state = self.state.read();
        let revision = state.machine.revision();
        for signal in watchers.iter().filter(|signal| !signal.signaled.load(Ordering::Acquire)) {
            let affected = (from + 1..=revision).any(|revision| {
                // Compacted history wakes all watchers: some may have to end.
                state
                    .machine
                    .events_of(revision)
                    .is_none_or(|events| events.iter().any(|event| event.key.starts_with(&signal.prefix)))
            });
            if affected {
                signal.wake();
            }
        }
        drop((state, watchers));
        self.revision.send_if_modified(|known| std::mem::replace(known, revision) != revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchers_that_were_dropped_are_forgotten() {
        let shared = Shared::new(State {
            machine: Machine::new(1 << 20),
            requests: Requests::default(),
            applied: None,
            membership: StoredMembership::default(),
        });
        let live: Vec<_> = (0..100).map(|_| shared.add_watcher(b"live")).collect();
        for _ in 0..10_000 {
            shared.add_watcher(b"dropped");
        }
        assert!(shared.watchers.lock().len() <= 400);
        shared.wake_all();
        assert!(live.iter().all(|signal| signal.signaled.load(Ordering::Acquire)));
    }
}
