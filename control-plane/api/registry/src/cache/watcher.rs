//! A position in the recent changes of a resource.

use super::change::Change;
use super::resource::{Cache, State};
use super::triggers::Trigger;
use std::sync::Arc;
use tokio::sync::watch;

/// The watcher fell behind, or the cache was reloaded: some changes are no longer available.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("changes have been dropped before the watcher read them")]
pub struct Lagged;

/// Reads the changes of a resource in revision order, without gap or duplicate.
pub struct Watcher {
    cache: Arc<Cache>,
    next: u64,
    after: u64,
    generation: u64,
    mark: u64,
    wake: watch::Receiver<()>,
    /// Its place in a group; none if it reads all changes.
    member: Option<Member>,
}

/// A watcher that is counted in the group of its trigger until it is dropped.
struct Member {
    cache: Arc<Cache>,
    trigger: Trigger,
}

impl Drop for Member {
    fn drop(&mut self) {
        self.cache.state.write().groups.leave(&self.trigger);
    }
}

impl Watcher {
    pub(super) fn new(cache: &Arc<Cache>, state: &State, next: u64, after: u64) -> Self {
        let wake = cache.wake.subscribe();
        Watcher {
            cache: cache.clone(),
            next,
            after,
            generation: state.generation,
            mark: 0,
            wake,
            member: None,
        }
    }

    /// Limits the watcher to the changes that concern a trigger: others neither wake it nor make it fall behind.
    pub(crate) fn limited_to(mut self, trigger: Option<Trigger>) -> Self {
        let Some(trigger) = trigger else { return self };
        let mut state = self.cache.state.write();
        // Otherwise it has fallen behind already, as its next call of `take` says.
        if state.generation == self.generation && self.next >= state.first {
            let State { groups, ring, first, objects, .. } = &mut *state;
            self.wake = groups.join(&trigger, self.next, (*first, &*ring), objects);
            self.member = Some(Member { cache: self.cache.clone(), trigger });
        }
        drop(state);
        self
    }

    /// The next changes, at most `most`; empty if there are none yet.
    pub fn take(&mut self, most: usize) -> Result<Vec<Arc<Change>>, Lagged> {
        self.wake.mark_unchanged();
        let state = self.cache.state.read();
        if state.generation != self.generation {
            return Err(Lagged);
        }
        self.mark = state.mark;
        let mut taken = Vec::new();
        if let Some(Member { trigger, .. }) = &self.member {
            for number in state.groups.since(trigger, self.next, state.first).ok_or(Lagged)? {
                if taken.len() == most {
                    return Ok(taken);
                }
                self.next = number + 1;
                let change = state.ring.get((number - state.first) as usize);
                taken.extend(change.filter(|change| change.revision > self.after).cloned());
            }
            self.next = state.first + state.ring.len() as u64;
            return Ok(taken);
        }
        if self.next < state.first {
            return Err(Lagged);
        }
        let skip = (self.next - state.first) as usize;
        for change in state.ring.iter().skip(skip) {
            if taken.len() == most {
                break;
            }
            self.next += 1;
            if change.revision > self.after {
                taken.push(change.clone());
            }
        }
        Ok(taken)
    }

    /// A client that has not been told of this revision needs a bookmark, because the changes after its own will be dropped soon. It is
    /// updated by [`Watcher::take`], and a new one wakes the watcher.
    pub(crate) fn mark(&self) -> u64 {
        self.mark
    }

    /// Waits until there may be further changes. Cancel safe.
    pub async fn wait(&mut self) -> Result<(), Lagged> {
        self.wake.changed().await.map_err(|_| Lagged)
    }
}
