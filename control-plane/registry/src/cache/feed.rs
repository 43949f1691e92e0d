//! The task that watches the store and updates the caches.

use super::live::Live;
use super::resource::Loaded;
use super::{Cache, Caches, REGISTRY};
use skep_base::Backoff;
use skep_object::GroupResource;
use skep_store::{Event, StoreError, WatchEnd, WatchItem, Watcher, prefix_end};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Maximum backoff between two attempts to load the caches.
const MAX_PAUSE: Duration = Duration::from_secs(10);

impl Caches {
    /// Loads all objects at one revision and starts a watch from there.
    pub(super) fn load(&self) -> Result<Watcher, StoreError> {
        let _feeding = self.feeding.lock();
        let live = self.live();
        let read = self.store.range(REGISTRY.as_bytes(), &prefix_end(REGISTRY.as_bytes()), 0, None)?;
        let watcher = self.store.watch(b"/", read.revision)?;
        *self.progress.lock() = Some(watcher.progress_handle());
        let mut loaded: HashMap<&GroupResource, Loaded> = HashMap::new();
        let mut unknown = 0_usize;
        for kv in &read.kvs {
            match live.locate(&kv.key) {
                Some((resource, _, local)) => {
                    loaded.entry(resource).or_default().push((
                        local.into(),
                        kv.value.clone(),
                        kv.mod_revision,
                    ));
                }
                None => unknown += 1,
            }
        }
        if unknown > 0 {
            tracing::debug!(unknown, "skipped stored objects of resources that are not served");
        }
        for (resource, cache) in &live.caches {
            cache.reset(loaded.remove(resource).unwrap_or_default(), read.revision);
        }
        self.reached.send_replace(read.revision);
        Ok(watcher)
    }

    fn apply(&self, revision: u64, events: &[Event]) {
        let _feeding = self.feeding.lock();
        let live = self.live();
        for event in events {
            if let Some((_, cache, local)) = live.locate(&event.key) {
                cache.apply(local, event);
            }
        }
        self.reached.send_replace(revision);
    }
}

impl Live {
    /// The resource of a key, its cache, and the rest of the key.
    fn locate<'a>(&self, key: &'a [u8]) -> Option<(&GroupResource, &Arc<Cache>, &'a str)> {
        let rest = std::str::from_utf8(key).ok()?.strip_prefix(REGISTRY)?;
        let (group, rest) = rest.split_once('/')?;
        let (plural, local) = rest.split_once('/')?;
        let group = if group == "core" { "" } else { group };
        let resource = GroupResource::new(group.to_owned(), plural.to_owned());
        self.caches.get_key_value(&resource).map(|(resource, cache)| (resource, cache, local))
    }
}

/// Applies store events until the store is closed or the caches are dropped.
pub(super) async fn follow(weak: Weak<Caches>, mut watcher: Watcher) {
    loop {
        let item = watcher.next().await;
        let Some(caches) = weak.upgrade() else { return };
        match item {
            Ok(WatchItem::Events { revision, events }) => caches.apply(revision, &events),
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
        match caches.upgrade()?.load() {
            Ok(watcher) => return Some(watcher),
            Err(why) => tracing::error!(
                error = %why,
                "cannot reload the watch cache, so lists and watches are outdated; retrying"
            ),
        }
        tokio::time::sleep(delays.failed()).await;
    }
}
