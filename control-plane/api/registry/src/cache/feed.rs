//! The task that watches the store and updates the caches.

use super::budget::Budget;
use super::live::Live;
use super::{Cache, Caches, REGISTRY};
use skep_base::Backoff;
use skep_object::GroupResource;
use skep_store::{Event, StoreError, WatchEnd, WatchItem, Watcher, prefix_end};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Maximum backoff between two attempts to load the caches.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// Interval at which old changes are dropped from the caches of resources that have become quiet.
const CLEANING: Duration = Duration::from_secs(30);

/// Whether a cache gets the changes from before it is loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Past {
    /// From the history of the store. Meanwhile the cache has older states, so it must not be in use.
    Refilled,
    Skipped,
}

impl Caches {
    /// Loads all objects, and starts a watch of the later changes.
    pub(super) fn load(&self, past: Past) -> Result<Watcher, StoreError> {
        let _feeding = self.feeding.lock();
        let revision = self.store.revision();
        let watcher = self.store.watch(b"/", revision)?;
        *self.progress.lock() = Some(watcher.progress_handle());
        for cache in self.live().caches.values() {
            self.fill(cache, past)?;
        }
        self.reached.send_replace(revision);
        Ok(watcher)
    }

    /// Loads the objects of one resource. Returns a revision up to which its cache is complete, at least the one at the call.
    pub(super) fn fill(&self, cache: &Cache, past: Past) -> Result<u64, StoreError> {
        let prefix = cache.prefix.as_bytes();
        let reset = |at: Option<u64>| {
            let read = self.store.range(prefix, &prefix_end(prefix), 0, at)?;
            cache.reset(&read.kvs, read.revision, self.store.unchanged_since(prefix, read.revision));
            Ok::<_, StoreError>(read.revision)
        };
        let (oldest, now) = (self.store.oldest_revision(), self.store.revision());
        // That fails if the oldest history is compacted meanwhile.
        let is_refilled = past == Past::Refilled
            && self.store.unchanged_since(prefix, now) > oldest
            && reset(Some(oldest)).and_then(|from| self.catch_up(cache, from)).is_ok();
        if is_refilled { Ok(now) } else { reset(None) }
    }

    /// Applies all changes after a revision to a cache, which then ignores them when the feed delivers them.
    pub(super) fn catch_up(&self, cache: &Cache, after: u64) -> Result<(), StoreError> {
        let mut watcher = self.store.watch(cache.prefix.as_bytes(), after)?;
        while let Some(item) = watcher.try_next().map_err(watch_error)? {
            let WatchItem::Events { events, .. } = item else { continue };
            for event in events.iter() {
                if let Some(local) = cache.local(&event.key) {
                    cache.apply(local, event);
                }
            }
        }
        cache.caught_up();
        Ok(())
    }

    fn apply(&self, revision: u64, events: &[Event]) {
        let _feeding = self.feeding.lock();
        let live = self.live();
        for event in events {
            if let Some((cache, local)) = live.locate(&event.key) {
                cache.apply(local, event);
            }
        }
        self.reached.send_replace(revision);
    }
}

impl Live {
    /// The cache of a key, and the rest of the key.
    fn locate<'a>(&self, key: &'a [u8]) -> Option<(&Arc<Cache>, &'a str)> {
        let rest = std::str::from_utf8(key).ok()?.strip_prefix(REGISTRY)?;
        let (group, rest) = rest.split_once('/')?;
        let (plural, local) = rest.split_once('/')?;
        let group = if group == "core" { "" } else { group };
        let resource = GroupResource::new(group.to_owned(), plural.to_owned());
        Some((self.caches.get(&resource)?, local))
    }
}

/// Applies store events until the store is closed or the caches are dropped.
pub(super) async fn follow(weak: Weak<Caches>, mut watcher: Watcher, history_bytes: usize) {
    let mut budget = Budget::new(history_bytes);
    let mut cleaning = tokio::time::interval(CLEANING);
    loop {
        let item = tokio::select! {
            item = watcher.next() => Some(item),
            _ = cleaning.tick() => None,
        };
        let Some(caches) = weak.upgrade() else { return };
        let Some(item) = item else {
            caches.live().caches.values().for_each(|cache| cache.drop_old_changes());
            continue;
        };
        match item {
            Ok(WatchItem::Events { revision, events }) => {
                caches.apply(revision, &events);
                if budget.add(&events) {
                    budget.enforce(caches.live().caches.values());
                }
            }
            Ok(WatchItem::Progress(revision)) => {
                caches.reached.send_replace(revision);
            }
            Err(WatchEnd::Lagged(why)) => {
                tracing::warn!(error = %why, "the watch cache fell behind the store; reloading it");
                drop(caches);
                match reload(&weak).await {
                    Some(reloaded) => watcher = reloaded,
                    None => return,
                }
            }
            Err(WatchEnd::Closed) => return,
        }
    }
}

/// Loads the caches again, with retries; `None` if they were dropped.
async fn reload(caches: &Weak<Caches>) -> Option<Watcher> {
    let mut delays = Backoff::new(Duration::from_millis(100), MAX_PAUSE).delays();
    loop {
        match caches.upgrade()?.load(Past::Skipped) {
            Ok(watcher) => return Some(watcher),
            Err(why) => tracing::error!(
                error = %why,
                "cannot reload the watch cache, so lists and watches are outdated; retrying"
            ),
        }
        tokio::time::sleep(delays.failed()).await;
    }
}

fn watch_error(end: WatchEnd) -> StoreError {
    match end {
        WatchEnd::Lagged(compacted) => StoreError::Compacted(compacted),
        WatchEnd::Closed => StoreError::Closed,
    }
}
