//! The resource table and its caches, which change together at runtime.

use super::feed::Past;
use super::{Cache, Caches};
use skep_api::{Resource, ResourceTable};
use skep_object::GroupResource;
use skep_store::StoreError;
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
    pub(super) fn new(table: ResourceTable, history_bytes: usize) -> Self {
        let caches = storage_rows(&table)
            .into_iter()
            .map(|(resource, row)| (resource, Arc::new(Cache::new(row, history_bytes))))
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
                    let cache = Arc::new(Cache::new(row, self.store.history_bytes()));
                    joining.push(cache.clone());
                    cache
                }
            };
            caches.insert(resource, cache);
        }
        let leaving: Vec<Arc<Cache>> = old
            .caches
            .iter()
            .filter(|(resource, _)| !caches.contains_key(*resource))
            .map(|(_, cache)| cache.clone())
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
    /// The objects are loaded without blocking the feed. Later changes are applied while the feed is paused; the
    /// cache then ignores them when the feed delivers them again. Removed caches, which the feed no longer updates, are also
    /// brought up to date, so that their watches deliver every change before they end.
    fn join(
        &self,
        joining: &[Arc<Cache>],
        leaving: &[Arc<Cache>],
        publish: &mut dyn FnMut(),
    ) -> Result<(), StoreError> {
        let fill = |cache: &Arc<Cache>| self.fill(cache, Past::Refilled);
        let filled: Vec<u64> = joining.iter().map(fill).collect::<Result<_, _>>()?;
        let _feeding = self.feeding.lock();
        for (cache, revision) in joining.iter().zip(filled) {
            self.catch_up(cache, revision)?;
        }
        for cache in leaving {
            self.catch_up(cache, self.reached())?;
        }
        publish();
        Ok(())
    }
}
