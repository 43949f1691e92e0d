//! An index over the objects of several resources, updated from the watch cache on each access, and optionally by a task.

use super::{Caches, Lagged, Watcher};
use futures::FutureExt;
use futures::future::select_all;
use parking_lot::{MappedRwLockReadGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use skep_object::{GroupResource, Object};
use std::sync::Arc;
use tokio::task::JoinSet;

/// An index that is maintained incrementally.
pub trait Index: Default + Send + Sync + 'static {
    /// Distinguishes the indexed resources.
    type Kind: Copy + Send + Sync + 'static;

    /// Group, plural name and kind of the indexed resources. A resource that is not served is indexed once it is.
    const RESOURCES: &'static [(&'static str, &'static str, Self::Kind)];

    /// Adds or updates an object.
    fn put(&mut self, kind: Self::Kind, object: &Object);

    /// Whether two successive versions of an object certainly have the same entries in the index, so that the later one is skipped.
    fn is_unchanged(_kind: Self::Kind, _old: &Object, _new: &Object) -> bool {
        false
    }

    /// Removes an object; `object` is its last version.
    fn remove(&mut self, kind: Self::Kind, object: &Object);
}

/// An index with its position in the watch cache.
pub struct CachedIndex<I: Index> {
    caches: Arc<Caches>,
    state: RwLock<State<I>>,
}

struct State<I: Index> {
    index: I,
    sources: Vec<Source<I::Kind>>,
    /// The resources that were not served when the index was built, as during an upgrade.
    absent: Vec<GroupResource>,
}

struct Source<K> {
    kind: K,
    resource: GroupResource,
    watcher: Watcher,
    /// Revision of the last indexed change.
    seen: u64,
}

impl<I: Index> CachedIndex<I> {
    /// Indexes the cached objects.
    pub fn new(caches: Arc<Caches>) -> Self {
        let state = RwLock::new(State::load(&caches));
        CachedIndex { caches, state }
    }

    /// The index, up to date with the watch cache.
    pub fn current(&self) -> MappedRwLockReadGuard<'_, I> {
        RwLockReadGuard::map(self.fresh(), |state| &state.index)
    }

    /// Updates the index after each change, so that requests find little to do, and calls `then` with it. Ends when the result is dropped.
    pub fn follow(self: &Arc<Self>, then: impl Fn(&I) + Send + 'static) -> JoinSet<()> {
        let mut changes: Vec<_> = {
            let state = self.state.read();
            let caches = state.sources.iter().filter_map(|source| self.caches.cache(&source.resource));
            caches.map(|cache| cache.wake.subscribe()).collect()
        };
        let mut tasks = JoinSet::new();
        if changes.is_empty() {
            return tasks;
        }
        let index = Arc::downgrade(self);
        tasks.spawn(async move {
            while let Some(index) = index.upgrade() {
                then(&index.current());
                drop(index);
                let next = changes.iter_mut().map(|changes| changes.changed().boxed());
                if select_all(next).await.0.is_err() {
                    return;
                }
            }
        });
        tasks
    }

    fn fresh(&self) -> RwLockReadGuard<'_, State<I>> {
        let state = self.state.read();
        let is_current = state.sources.iter().all(|s| self.caches.changed(&s.resource) == s.seen);
        if is_current && !state.lacks_source(&self.caches) {
            return state;
        }
        drop(state);
        let mut state = self.state.write();
        if state.lacks_source(&self.caches) || state.catch_up(&self.caches).is_err() {
            *state = State::load(&self.caches);
        }
        RwLockWriteGuard::downgrade(state)
    }
}

impl<I: Index> State<I> {
    fn load(caches: &Caches) -> Self {
        let mut state = State { index: I::default(), sources: Vec::new(), absent: Vec::new() };
        for &(group, plural, kind) in I::RESOURCES {
            let resource = GroupResource::new(group, plural);
            let Some(cache) = caches.cache(&resource) else {
                state.absent.push(resource);
                continue;
            };
            let seen = cache.last_change();
            let (view, watcher) = cache.view_and_watch(0, "");
            view.items.iter().for_each(|object| state.index.put(kind, object));
            state.sources.push(Source { kind, resource, watcher, seen });
        }
        state
    }

    fn lacks_source(&self, caches: &Caches) -> bool {
        self.absent.iter().any(|resource| caches.cache(resource).is_some())
    }

    fn catch_up(&mut self, caches: &Caches) -> Result<(), Lagged> {
        const BATCH: usize = 256;
        for source in &mut self.sources {
            let seen = caches.changed(&source.resource);
            loop {
                let changes = source.watcher.take(BATCH)?;
                for change in &changes {
                    let is_unchanged = |old| I::is_unchanged(source.kind, old, &change.object);
                    if change.deleted {
                        self.index.remove(source.kind, &change.object);
                    } else if !change.previous.as_deref().is_some_and(is_unchanged) {
                        self.index.put(source.kind, &change.object);
                    }
                }
                if changes.len() < BATCH {
                    break;
                }
            }
            source.seen = seen;
        }
        Ok(())
    }
}
