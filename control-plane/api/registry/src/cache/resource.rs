//! The cache of one resource: its objects and recent changes.

use super::change::Change;
use super::parallel::map_in_parallel;
use super::triggers::{Groups, Objects, Property, Trigger, Wake};
use super::watcher::Watcher;
use bytes::Bytes;
use parking_lot::RwLock;
use skep_api::Resource;
use skep_object::Object;
use skep_store::{Event, EventKind, KeyValue};
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long the changes of a busy resource are kept, if they fit into half of the store's history. Bookmarks come more often.
pub const RECENT: Duration = Duration::from_secs(75);
/// Older changes are kept while all take less than this many bytes.
const RING_BYTES: usize = 16 << 20;
/// How long changes are kept at most: a client whose watch was interrupted for longer has to list the objects again. Without this limit, the
/// memory would grow for days, since each resource that changes now and then would reach the other limit.
const RING_AGE: Duration = Duration::from_secs(300);
/// Number of changes that are kept regardless of their age and of the limits above, within the [budget](super::budget) of all resources.
const RING_LEAST: usize = 64;
/// A ring that has had room for more changes keeps none beyond [`RING_AGE`]. The last changes of a burst are spread over the heap, and each
/// would keep several of the allocator's pages.
const RING_BURST: usize = 4 * RING_LEAST;
/// Maximum number of changes that are dropped at once, since readers wait for that.
const DROPPED_AT_ONCE: usize = 256;
/// For how many changes a change keeps its frames, and a replaced version its decoded views. Informers in this process need them while they
/// compare it with its successor; for the rest of the history they would only take memory.
pub(super) const DECODED_CHANGES: usize = 1024;
/// In a quiet resource, it keeps them at least this long.
const DECODED_AGE: Duration = Duration::from_secs(10);
/// Watches get this many bookmarks while changes fill the ring once, so that they can continue even if that takes only seconds.
const MARKS_PER_RING: usize = 3;

/// Objects at one revision.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The objects, sorted by namespace and name.
    pub items: Vec<Arc<Object>>,
    /// The revision.
    pub revision: u64,
    /// Whether the range has further objects.
    pub more: bool,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) objects: Objects,
    /// Size of all objects, in bytes.
    size: usize,
    pub(super) ring: VecDeque<Arc<Change>>,
    /// Memory of the changes in the ring, and its limit.
    bytes: usize,
    max_bytes: usize,
    /// Clients that have not been told of this revision need a bookmark.
    pub(super) mark: u64,
    /// Memory of the changes since then.
    unmarked_bytes: usize,
    /// Sequence number of the first change of the ring.
    pub(super) first: u64,
    /// All changes after this revision are in the ring.
    pub(super) floor: u64,
    /// Revision of the last change, or at which the cache was loaded.
    last: u64,
    /// Changes up to this revision have been applied already and are ignored when the feed delivers them.
    covered: u64,
    /// Incremented when the cache is reloaded.
    pub(super) generation: u64,
    /// The watchers with a trigger.
    pub(super) groups: Groups,
}

/// The cache of one resource.
pub struct Cache {
    /// The prefix of its keys in the store.
    pub(super) prefix: String,
    fields: Vec<skep_object::group::Str>,
    pub(super) state: RwLock<State>,
    pub(super) wake: watch::Sender<()>,
}

impl Cache {
    /// An empty cache over a store whose history takes up to this many bytes. Changes share their buffers with that history.
    pub(super) fn new(row: &Resource, history_bytes: usize) -> Self {
        let state = State { max_bytes: RING_BYTES.max(history_bytes / 2), ..State::default() };
        Cache {
            prefix: super::prefix_of(&row.stored_in()),
            // If the served version differs from the stored one, the fields are read from the served version.
            fields: if row.stored.is_none() { row.selectable_fields.clone() } else { Vec::new() },
            state: RwLock::new(state),
            wake: watch::channel(()).0,
        }
    }

    fn decode(&self, local: &str, value: Bytes, revision: u64) -> Option<Arc<Object>> {
        let fields: Vec<&str> = self.fields.iter().map(AsRef::as_ref).collect();
        match Object::from_stored(value, revision, &fields) {
            Ok(object) => Some(Arc::new(object)),
            Err(why) => {
                tracing::error!(key = %format!("{}{local}", self.prefix), revision, error = %why, "cannot decode a stored object; it is not served");
                None
            }
        }
    }

    /// The local key of a key in the store.
    pub(super) fn local<'a>(&self, key: &'a [u8]) -> Option<&'a str> {
        std::str::from_utf8(key).ok()?.strip_prefix(&self.prefix)
    }

    /// Replaces all objects by those at `revision`, which have not changed since `floor`.
    pub(super) fn reset(&self, stored: &[KeyValue], revision: u64, floor: u64) {
        let decoded = map_in_parallel(stored, |kv| {
            let local = self.local(&kv.key)?;
            Some((Box::<str>::from(local), self.decode(local, kv.value.clone(), kv.mod_revision)?))
        });
        let objects: Objects = decoded.into_iter().flatten().collect();
        let mut state = self.state.write();
        let first = state.first + state.ring.len() as u64;
        let mut groups = std::mem::take(&mut state.groups);
        let wakes = groups.reset(first);
        *state = State {
            size: objects.values().map(|object| object.body().len()).sum(),
            objects,
            max_bytes: state.max_bytes,
            first,
            floor,
            last: revision,
            covered: revision,
            generation: state.generation + 1,
            groups,
            ..State::default()
        };
        drop(state);
        self.wake_watchers(wakes);
    }

    /// Wakes the watchers of all changes, and those of these groups.
    fn wake_watchers(&self, groups: Vec<Wake>) {
        self.wake.send_replace(());
        for wake in groups {
            wake.send_replace(());
        }
    }

    /// Ignores changes that have been applied so far if the feed delivers them again.
    pub(super) fn caught_up(&self) {
        let mut state = self.state.write();
        state.covered = state.last;
    }

    pub(super) fn apply(&self, local: &str, event: &Event) {
        if event.revision <= self.state.read().covered {
            return;
        }
        let decoded = match event.kind {
            EventKind::Put => self.decode(local, event.value.clone(), event.revision),
            EventKind::Delete => None,
        };
        let mut state = self.state.write();
        let (object, previous, deleted) = match decoded {
            Some(object) => {
                let previous = state.objects.insert(local.into(), object.clone());
                state.size += object.body().len();
                state.size -= previous.as_ref().map_or(0, |previous| previous.body().len());
                (object, previous, false)
            }
            // Deleted, or replaced by an undecodable version, which counts as deleted.
            None => match state.objects.remove(local) {
                Some(last) => {
                    state.size -= last.body().len();
                    (Arc::new(last.at_revision(event.revision)), Some(last), true)
                }
                None => return,
            },
        };
        state.last = event.revision;
        let wakes = state.push(Change::new(object, previous, deleted));
        drop(state);
        self.wake_watchers(wakes);
    }

    /// Drops the changes that have become too old since the last one.
    pub(super) fn drop_old_changes(&self) {
        let now = Instant::now();
        while self.state.write().drop_old(now) {}
        let state = self.state.read();
        let decoded = state.ring.iter().rev().take(DECODED_CHANGES);
        decoded
            .skip_while(|change| now.duration_since(change.at) < DECODED_AGE)
            .for_each(|change| change.shrink());
    }

    /// Memory of the recent changes, in bytes.
    pub(super) fn history_bytes(&self) -> usize {
        self.state.read().bytes
    }

    /// Drops the oldest changes until the others take at most this many bytes. The latest one stays.
    pub(super) fn limit_history(&self, bytes: usize) {
        loop {
            let mut state = self.state.write();
            let mut dropped = 0;
            while dropped < DROPPED_AT_ONCE && state.bytes > bytes && state.ring.len() > 1 {
                state.drop_oldest();
                dropped += 1;
            }
            if dropped == DROPPED_AT_ONCE {
                continue;
            }
            // Clients could not continue from their last bookmark.
            if dropped > 0 && state.mark < state.floor {
                (state.mark, state.unmarked_bytes) = (state.last, 0);
                let wakes = state.groups.wakes();
                drop(state);
                self.wake_watchers(wakes);
            }
            return;
        }
    }

    /// An object by its local key.
    pub fn get(&self, local: &str) -> Option<Arc<Object>> {
        self.state.read().objects.get(local).cloned()
    }

    /// An object by its key in the store, if the cache has the version of this revision.
    pub(super) fn find(&self, key: &[u8], revision: u64) -> Option<Arc<Object>> {
        self.get(self.local(key)?).filter(|object| object.revision() == revision)
    }

    /// The number of objects, and their size in bytes.
    pub fn size(&self) -> (u64, u64) {
        let state = self.state.read();
        (state.objects.len() as u64, state.size as u64)
    }

    /// Revision of the last applied change.
    pub fn last_change(&self) -> u64 {
        self.state.read().last
    }

    /// Objects of a namespace (empty: of all) with local keys from `start` on, at most `limit` (0: all). `reached` is a previous
    /// result of [`super::Caches::reached`].
    pub fn view(&self, reached: u64, namespace: &str, start: &str, limit: usize) -> View {
        let state = self.state.read();
        state.view(reached, namespace, start, limit)
    }

    /// As [`Cache::view`], but only if the cache's state is that of `revision`.
    pub fn view_at(
        &self,
        revision: u64,
        reached: u64,
        namespace: &str,
        start: &str,
        limit: usize,
    ) -> Option<View> {
        let state = self.state.read();
        if state.last > revision || state.floor > revision || reached < revision {
            return None;
        }
        Some(View { revision, ..state.view(reached, namespace, start, limit) })
    }

    /// As [`Cache::view`], for the objects that a trigger selects; none if all objects would have to be read for that.
    pub(crate) fn select(
        &self,
        reached: u64,
        namespace: &str,
        start: &str,
        trigger: &Trigger,
    ) -> Option<View> {
        self.state.read().select(reached, namespace, start, trigger)
    }

    /// The current objects, and a watcher for all later changes.
    pub fn view_and_watch(self: &Arc<Self>, reached: u64, namespace: &str) -> (View, Watcher) {
        self.select_and_watch(reached, namespace, None)
    }

    /// As [`Cache::view_and_watch`]. Objects that a trigger does not select may be left out.
    pub(crate) fn select_and_watch(
        self: &Arc<Self>,
        reached: u64,
        namespace: &str,
        trigger: Option<&Trigger>,
    ) -> (View, Watcher) {
        let state = self.state.read();
        let selected = trigger.and_then(|trigger| state.select(reached, namespace, "", trigger));
        let view = selected.unwrap_or_else(|| state.view(reached, namespace, "", 0));
        let watcher = Watcher::new(self, &state, state.first + state.ring.len() as u64, 0);
        (view, watcher)
    }

    /// A watcher for all changes after `revision`; none if some of them have been dropped.
    pub fn watch(self: &Arc<Self>, revision: u64) -> Option<Watcher> {
        let state = self.state.read();
        if revision < state.floor {
            return None;
        }
        let skip = state.ring.partition_point(|change| change.revision <= revision);
        Some(Watcher::new(self, &state, state.first + skip as u64, revision))
    }
}

impl State {
    /// Adds a change; returns what wakes the groups that it concerns.
    fn push(&mut self, change: Change) -> Vec<Wake> {
        self.bytes += change.cost();
        self.unmarked_bytes += change.cost();
        let now = change.at;
        let mut wakes = self.groups.add(self.first + self.ring.len() as u64, self.first, &change);
        if self.unmarked_bytes > self.max_bytes / MARKS_PER_RING {
            (self.mark, self.unmarked_bytes) = (change.revision, 0);
            wakes = self.groups.wakes();
        }
        self.ring.push_back(Arc::new(change));
        if let Some(passed) = self.ring.iter().nth_back(DECODED_CHANGES) {
            passed.shrink();
        }
        self.drop_old(now);
        wakes
    }

    /// Drops some of the changes that are beyond a limit. Returns whether there may be more.
    fn drop_old(&mut self, now: Instant) -> bool {
        for _ in 0..DROPPED_AT_ONCE {
            let Some(oldest) = self.ring.front() else {
                self.ring.shrink_to_fit();
                return false;
            };
            let max_bytes = match now.duration_since(oldest.at) {
                age if age > RING_AGE && self.ring.capacity() > RING_BURST => 0,
                _ if self.ring.len() <= RING_LEAST => return false,
                age if age <= RECENT => self.max_bytes,
                age if age <= RING_AGE => RING_BYTES,
                _ => 0,
            };
            if self.bytes <= max_bytes {
                return false;
            }
            self.drop_oldest();
        }
        true
    }

    fn drop_oldest(&mut self) {
        let Some(oldest) = self.ring.pop_front() else { return };
        self.bytes -= oldest.cost();
        self.floor = oldest.revision;
        self.first += 1;
    }

    fn select(&self, reached: u64, namespace: &str, start: &str, trigger: &Trigger) -> Option<View> {
        let mut items: Vec<Arc<Object>> = match trigger.property {
            Property::Name => {
                let found = self.objects.get(&*super::local_key(namespace, &trigger.value));
                // Without a namespace, several objects may have the name.
                if namespace.is_empty() && found.is_none() {
                    return None;
                }
                found.into_iter().cloned().collect()
            }
            Property::Key | Property::Namespace => return None,
            Property::Field(_) => {
                let is_within = |key: &&str| {
                    let rest = key.strip_prefix(namespace);
                    namespace.is_empty() || rest.is_some_and(|rest| rest.starts_with('/'))
                };
                let keys = self.groups.keys(trigger)?.filter(is_within);
                keys.filter_map(|key| self.objects.get(key).cloned()).collect()
            }
        };
        items.retain(|object| start.is_empty() || object.meta().key().as_str() >= start);
        Some(View { items, revision: reached.max(self.last), more: false })
    }

    fn view(&self, reached: u64, namespace: &str, start: &str, limit: usize) -> View {
        let (low, high) = if namespace.is_empty() {
            (start.to_owned(), Bound::Unbounded)
        } else {
            // `0` follows `/`, so this is the end of all keys that start with `NAMESPACE/`.
            let low = format!("{namespace}/");
            (
                if start > low.as_str() { start.to_owned() } else { low },
                Bound::Excluded(format!("{namespace}0")),
            )
        };
        let mut view = View { revision: reached.max(self.last), ..View::default() };
        if matches!(&high, Bound::Excluded(high) if low >= *high) {
            return view;
        }
        let high = match &high {
            Bound::Excluded(high) => Bound::Excluded(high.as_str()),
            _ => Bound::Unbounded,
        };
        let mut range = self.objects.range::<str, _>((Bound::Included(low.as_str()), high));
        if limit == 0 {
            view.items = range.map(|(_, object)| object.clone()).collect();
        } else {
            view.items = range.by_ref().take(limit).map(|(_, object)| object.clone()).collect();
            view.more = range.next().is_some();
        }
        view
    }
}
