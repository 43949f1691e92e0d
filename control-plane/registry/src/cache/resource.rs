//! The cache of one resource: its objects and recent changes.

use super::triggers::{Groups, Objects, Property, Trigger, Wake};
use super::watcher::Watcher;
use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::RwLock;
use skep_api::Resource;
use skep_api::protobuf::{self, Message, ProtobufError};
use skep_object::Object;
use skep_store::{Event, EventKind};
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Maximum number of changes that are kept.
const RING_CHANGES: usize = 16_384;
/// Maximum size of the kept changes, in bytes.
const RING_BYTES: usize = 16 << 20;
/// How long changes are kept: a client whose watch was interrupted for longer has to list the objects again. Without this limit, the
/// memory would grow for days, since each resource that changes now and then would reach the others.
const RING_AGE: Duration = Duration::from_secs(600);
/// Number of changes that are kept regardless of their size and age.
const RING_LEAST: usize = 64;
/// Maximum number of changes that are dropped at once, since readers wait for that.
const DROPPED_AT_ONCE: usize = 256;
/// For how many changes a replaced version keeps its decoded views. Informers in this process need them while they compare it with its
/// successor; for the rest of the history they would only take memory.
pub(super) const DECODED_CHANGES: usize = 256;

/// Stored keys, values and revisions of a resource.
pub(super) type Loaded = Vec<(Box<str>, Bytes, u64)>;

/// One change of one object.
#[derive(Debug)]
pub struct Change {
    /// Revision of the change.
    pub revision: u64,
    /// The new version; for a deletion the last version, at the revision of the deletion.
    pub object: Arc<Object>,
    /// The previous version; none for a new object.
    pub previous: Option<Arc<Object>>,
    /// Whether the object was deleted.
    pub deleted: bool,
    /// When the cache got it.
    at: Instant,
    frame: OnceLock<Bytes>,
    protobuf: OnceLock<Result<Bytes, ProtobufError>>,
}

impl Change {
    /// The event type for a watch without selectors: `ADDED`, `MODIFIED` or `DELETED`.
    pub fn event_type(&self) -> &'static str {
        match (self.deleted, &self.previous) {
            (true, _) => "DELETED",
            (false, None) => "ADDED",
            (false, Some(_)) => "MODIFIED",
        }
    }

    /// The change as a line of a JSON watch, encoded once for all watchers.
    pub fn frame(&self) -> &Bytes {
        self.frame.get_or_init(|| {
            let mut out = BytesMut::with_capacity(self.object.body().len() + 96);
            frame_into(self.event_type(), &self.object, &mut out);
            out.freeze()
        })
    }

    /// The change as a frame of a protobuf watch, encoded once for all watchers; an error if the kind has no protobuf form.
    pub fn protobuf_frame(&self) -> Result<Bytes, ProtobufError> {
        let frame = self.protobuf.get_or_init(|| {
            let mut out = BytesMut::new();
            protobuf_frame_into(self.event_type(), &self.object, &mut out)?;
            Ok(out.freeze())
        });
        frame.clone()
    }
}

/// Appends a frame of a protobuf watch.
pub fn protobuf_frame_into(
    event_type: &str,
    object: &Object,
    out: &mut BytesMut,
) -> Result<(), ProtobufError> {
    let message = Message::of(object)?;
    let kind = protobuf::kind_of(object);
    protobuf::object_frame(event_type, (&kind.0, &kind.1), &message, object.revision(), out);
    Ok(())
}

/// Appends a line of a JSON watch.
pub fn frame_into(event_type: &str, object: &Object, out: &mut BytesMut) {
    out.put_slice(b"{\"type\":\"");
    out.put_slice(event_type.as_bytes());
    out.put_slice(b"\",\"object\":");
    object.write_json(out);
    out.put_slice(b"}\n");
}

/// Objects at one revision.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The objects, sorted by namespace and name.
    pub items: Vec<Arc<Object>>,
    /// The revision.
    pub revision: u64,
    /// Number of further objects in the range.
    pub remaining: usize,
}

pub(super) struct State {
    pub(super) objects: Objects,
    /// Size of all objects, in bytes.
    size: usize,
    pub(super) ring: VecDeque<Arc<Change>>,
    bytes: usize,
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
    prefix: String,
    fields: Vec<skep_object::group::Str>,
    pub(super) state: RwLock<State>,
    pub(super) wake: watch::Sender<()>,
}

impl Cache {
    pub(super) fn new(row: &Resource) -> Self {
        let state = State {
            objects: Objects::new(),
            size: 0,
            ring: VecDeque::new(),
            bytes: 0,
            first: 0,
            floor: 0,
            last: 0,
            covered: 0,
            generation: 0,
            groups: Groups::default(),
        };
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

    pub(super) fn reset(&self, loaded: Loaded, revision: u64) {
        let objects: Objects = loaded
            .into_iter()
            .filter_map(|(key, value, at)| self.decode(&key, value, at).map(|object| (key, object)))
            .collect();
        let mut state = self.state.write();
        let first = state.first + state.ring.len() as u64;
        let mut groups = std::mem::take(&mut state.groups);
        let wakes = groups.reset(first);
        *state = State {
            size: objects.values().map(|object| object.body().len()).sum(),
            objects,
            ring: VecDeque::new(),
            bytes: 0,
            first,
            floor: revision,
            last: revision,
            covered: revision,
            generation: state.generation + 1,
            groups,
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
        let wakes = state.push(Change {
            revision: event.revision,
            object,
            previous,
            deleted,
            at: Instant::now(),
            frame: OnceLock::new(),
            protobuf: OnceLock::new(),
        });
        drop(state);
        self.wake_watchers(wakes);
    }

    /// An object by its local key.
    pub fn get(&self, local: &str) -> Option<Arc<Object>> {
        self.state.read().objects.get(local).cloned()
    }

    /// An object by its key in the store, if the cache has the version of this revision.
    pub(super) fn find(&self, key: &[u8], revision: u64) -> Option<Arc<Object>> {
        let local = std::str::from_utf8(key).ok()?.strip_prefix(&self.prefix)?;
        self.get(local).filter(|object| object.revision() == revision)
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
        self.bytes += change.object.body().len();
        let now = change.at;
        let wakes = self.groups.add(self.first + self.ring.len() as u64, self.first, &change);
        self.ring.push_back(Arc::new(change));
        let passed = self.ring.len().checked_sub(DECODED_CHANGES + 1).and_then(|at| self.ring.get(at));
        if let Some(change) = passed {
            let replaced = change.previous.iter().chain(change.deleted.then_some(&change.object));
            replaced.for_each(|object| object.forget_derived());
        }
        for _ in 0..DROPPED_AT_ONCE {
            let Some(oldest) = self.ring.front().filter(|_| self.ring.len() > RING_LEAST) else { break };
            let is_outdated = now.duration_since(oldest.at) > RING_AGE;
            if !is_outdated && self.ring.len() <= RING_CHANGES && self.bytes <= RING_BYTES {
                break;
            }
            self.bytes -= oldest.object.body().len();
            self.floor = oldest.revision;
            self.first += 1;
            self.ring.pop_front();
        }
        wakes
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
        Some(View { items, revision: reached.max(self.last), remaining: 0 })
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
            view.remaining = range.count();
        }
        view
    }
}
