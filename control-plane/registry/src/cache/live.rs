//! The resource table and its caches, which change together at runtime.

use super::{Cache, Caches, prefix_of};
use skep_api::{Resource, ResourceTable};
use skep_object::GroupResource;
use skep_store::{StoreError, WatchItem, Watcher, prefix_end};
use std::collections::HashMap;
use std::sync::Arc;

/// Attempts to fill a new cache when the needed history is compacted meanwhile.
const ATTEMPTS: u32 = 5;

/// An immutable resource table with a cache for each stored resource.
pub(crate) struct Live {
    pub(super) table: ResourceTable,
    /// By [`Resource::stored_in`].
    pub(super) caches: HashMap<GroupResource, Arc<Cache>>,
}

/// The row that determines how each cache decodes its objects: preferably one that serves the stored version.
fn storage_rows(table: &ResourceTable) -> HashMap<GroupResource, &Arc<Resource>> {
    let mut storage_rows = HashMap::new();
    for row in table.rows().filter(|row| row.verbs.contains(&"list")) {
        let row_slot = storage_rows.entry(row.stored_in()).or_insert(row);
        if row.stored.is_none() {
            *row_slot = row;
        }
    }
    storage_rows
}

impl Live {
    /// A table with empty caches.
    pub(super) fn new(table: ResourceTable) -> Self {
        let caches = storage_rows(&table)
            .into_iter()
            .map(|(resource, row)| (resource, Arc::new(Cache::new(row))))
            .collect();
        Live { table, caches }
    }
}

impl Caches {
    /// The current table and caches.
    pub(super) fn live(&self) -> Arc<Live> {
        self.live.read().clone()
    }

    /// Replaces the resource table. When this returns, new resources are served with all their objects, and watches of removed or
    /// replaced rows end. Blocks while the objects of new resources are loaded.
    pub fn change_table(
        &self,
        change: impl FnOnce(&ResourceTable) -> ResourceTable,
    ) -> Result<(), StoreError> {
        let _changing = self.changing.lock();
        let old = self.live();
        let table = change(&old.table);
        let mut caches = HashMap::new();
        let mut joining = Vec::new();
        for (resource, row) in storage_rows(&table) {
            let cache = match old.caches.get(&resource) {
                Some(cache) => cache.clone(),
                None => {
                    let cache = Arc::new(Cache::new(row));
                    joining.push((prefix_of(&resource), cache.clone()));
                    cache
                }
            };
            caches.insert(resource, cache);
        }
        let leaving: Vec<(String, Arc<Cache>)> = old
            .caches
            .iter()
            .filter(|(resource, _)| !caches.contains_key(*resource))
            .map(|(resource, cache)| (prefix_of(resource), cache.clone()))
            .collect();
        let mut attempt = 0;
        while let Err(why) = self.join(&joining, &leaving, &mut || {
            *self.live.write() = Arc::new(Live { table: table.clone(), caches: caches.clone() });
        }) {
            attempt += 1;
            if attempt == ATTEMPTS || !matches!(why, StoreError::Compacted(_)) {
                return Err(why);
            }
        }
        self.table_changed.send_replace(());
        Ok(())
    }

    /// Fills new caches and publishes them once each contains everything that the feed has applied.
    ///
    /// The objects are loaded at one revision without blocking the feed. Later changes are applied while the feed is paused; the
    /// cache then ignores them when the feed delivers them again. Removed caches, which the feed no longer updates, are also
    /// brought up to date, so that their watches deliver every change before they end.
    fn join(
        &self,
        joining: &[(String, Arc<Cache>)],
        leaving: &[(String, Arc<Cache>)],
        publish: &mut dyn FnMut(),
    ) -> Result<(), StoreError> {
        let mut catching_up = Vec::new();
        for (prefix, cache) in joining {
            let read = self.store.range(prefix.as_bytes(), &prefix_end(prefix.as_bytes()), 0, None)?;
            let objects = read.kvs.iter().filter_map(|kv| {
                let local = std::str::from_utf8(&kv.key).ok()?.strip_prefix(prefix.as_str())?;
                Some((local.into(), kv.value.clone(), kv.mod_revision))
            });
            cache.reset(objects.collect(), read.revision);
            catching_up.push((prefix, cache, self.store.watch(prefix.as_bytes(), read.revision)?));
        }
        let _feeding = self.feeding.lock();
        for (prefix, cache, watcher) in &mut catching_up {
            catch_up(prefix, cache, watcher)?;
        }
        for (prefix, cache) in leaving {
            catch_up(prefix, cache, &mut self.store.watch(prefix.as_bytes(), self.reached())?)?;
        }
        publish();
        Ok(())
    }
}

/// Applies all pending events of a watcher to a cache.
fn catch_up(prefix: &str, cache: &Cache, watcher: &mut Watcher) -> Result<(), StoreError> {
    while let Some(item) = watcher.try_next().map_err(watch_error)? {
        let WatchItem::Events { events, .. } = item else { continue };
        for event in events.iter() {
            let local = std::str::from_utf8(&event.key).ok().and_then(|key| key.strip_prefix(prefix));
            if let Some(local) = local {
                cache.apply(local, event);
            }
        }
    }
    cache.caught_up();
    Ok(())
}

fn watch_error(end: skep_store::WatchEnd) -> StoreError {
    match end {
        skep_store::WatchEnd::Lagged(compacted) => StoreError::Compacted(compacted),
        skep_store::WatchEnd::Closed => StoreError::Closed,
    }
}
