//! The state machine: keys with their versions, and the history of changes. It is deterministic, without clock or I/O: the same
//! commands in the same order give the same state on every member. Pure: no clock or I/O.

mod directories;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;

pub(crate) use self::directories::LastChanges;
use crate::{
    command::{Command, Reply},
    error::{Compacted, StoreError},
    types::{Compare, Event, EventKind, KeyValue, Op, RangeResult, Revision, Txn, TxnOutcome},
};

/// One version of a key; a deletion has no value.
#[derive(Clone, Debug)]
struct Version {
    create: Revision,
    modified: Revision,
    value: Option<Bytes>,
    /// [`checksum`] of the version, 0 of a deletion.
    sum: u64,
}

impl Version {
    fn key_value(&self, key: &Bytes) -> Option<KeyValue> {
        self.value.as_ref().map(|value| KeyValue {
            key: key.clone(),
            value: value.clone(),
            create_revision: self.create,
            mod_revision: self.modified,
        })
    }
}

#[derive(Clone, Debug)]
struct Versions {
    current: Version,
    /// Older versions, oldest first, back to the oldest readable revision.
    past: VecDeque<Version>,
}

impl Versions {
    fn at(&self, revision: Revision) -> Option<&Version> {
        if self.current.modified <= revision {
            return Some(&self.current);
        }
        let later = self.past.partition_point(|version| version.modified <= revision);
        self.past.get(later.checked_sub(1)?)
    }
}

/// Checksum of one live key; [`Machine::digest`] is the sum of all. It detects corruption, not manipulation.
pub(crate) fn checksum(key: &[u8], value: &[u8], create: Revision, modified: Revision) -> u64 {
    let mut head = crc32fast::Hasher::new();
    head.update(&create.to_le_bytes());
    head.update(&modified.to_le_bytes());
    head.update(key);
    // Sums of raw CRCs would cancel in pairs.
    mix((u64::from(head.finalize()) << 32) | u64::from(crc32fast::hash(value)))
}

/// Changes about half of the bits for each bit that differs: splitmix64's finalizer.
pub(crate) fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// Bytes of a live key and its value; 0 when it is deleted.
fn size_of(key: &Bytes, value: Option<&Bytes>) -> u64 {
    value.map_or(0, |value| (key.len() + value.len()) as u64)
}

/// Estimated memory of an event in the history, without the live value. A deleted key also keeps its entries in the maps of keys, and its
/// list of versions.
fn event_cost(event: &Event) -> usize {
    let fixed = if event.kind == EventKind::Delete { 1024 } else { 256 };
    fixed + event.key.len() + event.prev.as_ref().map_or(0, |prev| prev.value.len())
}

/// The keys changed since the last checkpoint, each with the revision of the version that the checkpoint holds, if it has the key.
pub(crate) type Dirty = HashMap<Bytes, Option<Revision>>;

/// Revisions that must stay readable, with the number of their readers.
pub(crate) type Pins = BTreeMap<Revision, usize>;

/// Equal on all members that have applied the same log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    pub(crate) live: u64,
    pub(crate) digest: u64,
}

/// Revisions whose history is freed at once. The state is locked meanwhile, and a compaction can concern millions.
const FREED_AT_ONCE: usize = 1024;

/// By how many keys the changed ones have to outnumber the live ones for [`Machine::holds_many_deleted`].
const MANY_DELETED: u64 = 1000;

/// The state machine.
#[derive(Debug)]
pub(crate) struct Machine {
    keys: BTreeMap<Bytes, Versions>,
    revision: Revision,
    /// The replicated compaction revision; `oldest` may be later on a member that started from a checkpoint.
    compacted: Revision,
    oldest: Revision,
    live: u64,
    live_bytes: u64,
    digest: u64,
    /// The changes of revisions `freed + 1 ..= revision`, one element per revision.
    history: VecDeque<Arc<[Event]>>,
    /// History up to this revision is not in memory any more. It follows `oldest`.
    freed: Revision,
    history_cost: usize,
    history_limit: usize,
    pins: Pins,
    dirty: Dirty,
    last_changes: LastChanges,
    /// The revision of the checkpoint from which the state was restored, and the last changes up to it.
    restored: Option<(Revision, LastChanges)>,
}

impl Machine {
    pub(crate) fn new(history_limit: usize) -> Machine {
        Machine {
            keys: BTreeMap::new(),
            revision: 0,
            compacted: 0,
            oldest: 0,
            live: 0,
            live_bytes: 0,
            digest: 0,
            history: VecDeque::new(),
            freed: 0,
            history_cost: 0,
            history_limit,
            pins: BTreeMap::new(),
            dirty: Dirty::new(),
            last_changes: LastChanges::unknown(0),
            restored: None,
        }
    }

    /// Restores a state from its live keys, without history.
    pub(crate) fn restore(
        history_limit: usize,
        revision: Revision,
        compacted: Revision,
        kvs: impl IntoIterator<Item = KeyValue>,
    ) -> Machine {
        let start = Machine { last_changes: LastChanges::unknown(revision), ..Machine::new(history_limit) };
        let mut machine = Machine { revision, compacted, oldest: revision, freed: revision, ..start };
        for kv in kvs {
            let sum = checksum(&kv.key, &kv.value, kv.create_revision, kv.mod_revision);
            let current =
                Version { create: kv.create_revision, modified: kv.mod_revision, value: Some(kv.value), sum };
            machine.digest = machine.digest.wrapping_add(sum);
            machine.live += 1;
            machine.live_bytes += size_of(&kv.key, current.value.as_ref());
            machine.keys.insert(kv.key, Versions { current, past: VecDeque::new() });
        }
        machine
    }

    /// Adds to a restored state what its checkpoint knows about the changes before.
    pub(crate) fn with_last_changes(self, last_changes: LastChanges) -> Machine {
        Machine { restored: Some((self.revision, last_changes.clone())), last_changes, ..self }
    }

    pub(crate) fn last_changes(&self) -> &LastChanges {
        &self.last_changes
    }

    /// The earliest revision after which, as far as is known, no key with this prefix has changed up to `at`.
    pub(crate) fn unchanged_since(&self, prefix: &[u8], at: Revision) -> Revision {
        let restored = self.restored.iter().filter(|(revision, _)| *revision >= at);
        let known = restored.map(|(_, changes)| changes).chain([&self.last_changes]);
        known.filter_map(|changes| changes.of(prefix)).fold(at, Revision::min)
    }

    pub(crate) fn history_limit(&self) -> usize {
        self.history_limit
    }

    pub(crate) fn revision(&self) -> Revision {
        self.revision
    }

    pub(crate) fn oldest(&self) -> Revision {
        self.oldest
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        let Machine { revision, compacted, live, digest, .. } = *self;
        Fingerprint { revision, compacted, live, digest }
    }

    /// Bytes of all live keys and their values.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Applies one command, whether or not it was applied before.
    pub(crate) fn apply(&mut self, command: &Command) -> Reply {
        match command {
            Command::Txn(txn) => Reply::Txn(self.txn(txn)),
            Command::Compact { before } => {
                self.compacted = self.compacted.max((*before).min(self.revision));
                #[cfg(test)]
                if planted!(CompactionDependsOnMember) {
                    self.compacted = self.compacted.max(self.oldest);
                }
                self.drop_history(self.compacted);
                self.free_history();
                Reply::Compacted
            }
            Command::Request(request) => Reply::Txn(self.txn(&request.txn)),
        }
    }

    pub(crate) fn txn(&mut self, txn: &Txn) -> TxnOutcome {
        for (index, compare) in txn.compare.iter().enumerate() {
            let current = self.get(compare.key());
            let holds = match compare {
                Compare::Absent(_) => current.is_none(),
                Compare::Exists(_) => current.is_some(),
                Compare::ModRevision(_, revision) => {
                    current.as_ref().is_some_and(|kv| kv.mod_revision == *revision)
                }
                // The store takes it out before.
                Compare::Leader(_) => false,
            };
            if !holds {
                return TxnOutcome::Conflict { index, current };
            }
        }
        let revision = self.revision + 1;
        let events: Vec<Event> = txn.ops.iter().filter_map(|op| self.change(op, revision)).collect();
        if !events.is_empty() {
            self.revision = revision;
            self.history_cost += events.iter().map(event_cost).sum::<usize>();
            self.history.push_back(events.into());
            self.free_history();
        }
        TxnOutcome::Committed { revision: self.revision }
    }

    fn change(&mut self, op: &Op, revision: Revision) -> Option<Event> {
        let found =
            self.keys.get_key_value(op.key()).map(|(key, versions)| (key.clone(), versions.current.clone()));
        let prev = found.as_ref().and_then(|(key, version)| version.key_value(key));
        // Keep the existing buffer of the key, so that the command's can be freed.
        let key = found.as_ref().map_or_else(|| op.key().clone(), |(key, _)| key.clone());
        let (kind, version, value) = match op {
            Op::Put { value, .. } => {
                let create = prev.as_ref().map_or(revision, |prev| prev.create_revision);
                let sum = checksum(&key, value, create, revision);
                let version = Version { create, modified: revision, value: Some(value.clone()), sum };
                (EventKind::Put, version, value.clone())
            }
            Op::Delete { .. } => {
                let value = prev.as_ref()?.value.clone();
                (EventKind::Delete, Version { create: 0, modified: revision, value: None, sum: 0 }, value)
            }
        };
        self.last_changes.record(&key, revision);
        self.dirty.entry(key.clone()).or_insert(prev.as_ref().map(|prev| prev.mod_revision));
        self.digest = self.digest.wrapping_add(version.sum);
        self.live += u64::from(version.value.is_some());
        self.live_bytes += size_of(&key, version.value.as_ref());
        if let Some((_, old)) = found {
            self.digest = self.digest.wrapping_sub(old.sum);
            self.live -= u64::from(old.value.is_some());
            self.live_bytes -= size_of(&key, old.value.as_ref());
        }
        match self.keys.get_mut(&key) {
            Some(versions) => {
                let old = std::mem::replace(&mut versions.current, version);
                versions.past.push_back(old);
            }
            None => {
                self.keys.insert(key.clone(), Versions { current: version, past: VecDeque::new() });
            }
        }
        Some(Event { key, value, kind, revision, prev })
    }

    /// Drops history before revision `before`, except pinned revisions. Returns whether anything was dropped.
    fn drop_history(&mut self, before: Revision) -> bool {
        let pinned = self.pins.first_key_value().map_or(Revision::MAX, |(revision, _)| *revision);
        let target = before.min(pinned).min(self.revision);
        let dropped = target > self.oldest;
        self.oldest = self.oldest.max(target);
        dropped
    }

    /// Frees a part of the history that was dropped. When there is none, drops the oldest as long as all takes too much memory.
    fn free_history(&mut self) {
        for _ in 0..FREED_AT_ONCE {
            if self.freed == self.oldest {
                let is_too_large = self.history_cost > self.history_limit;
                if !is_too_large || !self.drop_history(self.oldest + 1) {
                    return;
                }
            }
            let Some(events) = self.history.pop_front() else { return };
            self.freed += 1;
            for event in events.iter() {
                self.history_cost -= event_cost(event);
                self.drop_versions(event);
            }
        }
    }

    /// Frees a part of the history that was dropped, as each write does. Returns whether more is left.
    pub(crate) fn free_dropped(&mut self) -> bool {
        self.free_history();
        if self.history.len() < self.history.capacity() / 4 {
            self.history.shrink_to(2 * self.history.len());
        }
        self.freed < self.oldest
    }

    /// Drops the versions that `event` replaced.
    fn drop_versions(&mut self, event: &Event) {
        let Some(versions) = self.keys.get_mut(&event.key) else { return };
        let gone = |version: &Version| {
            version.modified < event.revision
                || (version.modified == event.revision && version.value.is_none())
        };
        while versions.past.front().is_some_and(gone) {
            versions.past.pop_front();
        }
        if versions.past.is_empty() {
            versions.past = VecDeque::new();
        }
        if versions.current.value.is_none() && gone(&versions.current) {
            self.keys.remove(&event.key);
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<KeyValue> {
        let (key, versions) = self.keys.get_key_value(key)?;
        versions.current.key_value(key)
    }

    pub(crate) fn get_at(&self, key: &[u8], at: Revision) -> Result<Option<KeyValue>, Compacted> {
        self.check_readable(at)?;
        let Some((key, versions)) = self.keys.get_key_value(key) else { return Ok(None) };
        Ok(versions.at(at).and_then(|version| version.key_value(key)))
    }

    fn check_readable(&self, at: Revision) -> Result<(), Compacted> {
        if at < self.oldest { Err(Compacted { requested: at, oldest: self.oldest }) } else { Ok(()) }
    }

    /// Live keys in `[start, end)` at `at`; an empty `end` means to the last key.
    fn iter_at<'a>(
        &'a self,
        start: Bound<&'a [u8]>,
        end: &'a [u8],
        at: Revision,
    ) -> impl Iterator<Item = (&'a Bytes, &'a Version)> {
        let upper = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
        // BTreeMap panics if the end of a range is before its start.
        let empty = match (start, upper) {
            (Bound::Included(s), Bound::Excluded(e)) | (Bound::Excluded(s), Bound::Excluded(e)) => s >= e,
            _ => false,
        };
        let range = (!empty).then(|| self.keys.range::<[u8], _>((start, upper)));
        range.into_iter().flatten().filter_map(move |(key, versions)| {
            versions.at(at).filter(|v| v.value.is_some()).map(|v| (key, v))
        })
    }

    pub(crate) fn range(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        at: Option<Revision>,
    ) -> Result<RangeResult, StoreError> {
        let revision = at.unwrap_or(self.revision);
        let kvs = self.page(start, end, limit, revision)?;
        let is_cut = limit > 0 && kvs.len() == limit;
        let count =
            if is_cut { self.iter_at(Bound::Included(start), end, revision).count() } else { kvs.len() };
        Ok(RangeResult { more: count > kvs.len(), kvs, count, revision })
    }

    /// The first `limit` keys of a range (0: all); the others are not visited.
    pub(crate) fn page(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        at: Revision,
    ) -> Result<Vec<KeyValue>, StoreError> {
        self.check_readable(at)?;
        if at > self.revision {
            return Err(StoreError::FutureRevision { requested: at, current: self.revision });
        }
        let found =
            self.iter_at(Bound::Included(start), end, at).filter_map(|(key, version)| version.key_value(key));
        Ok(found.take(if limit == 0 { usize::MAX } else { limit }).collect())
    }

    /// Live keys at `at` after `after`, up to about `bytes` in size, for reading the whole state in steps.
    pub(crate) fn walk(
        &self,
        after: Option<&[u8]>,
        at: Revision,
        bytes: usize,
    ) -> Result<Vec<KeyValue>, Compacted> {
        self.check_readable(at)?;
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut size = 0;
        let mut kvs = Vec::new();
        for (key, version) in self.iter_at(start, &[], at) {
            kvs.extend(version.key_value(key));
            size += 64 + key.len() + version.value.as_ref().map_or(0, Bytes::len);
            if size >= bytes {
                break;
            }
        }
        Ok(kvs)
    }

    /// The changes under `prefix` of the first revision after `after` that has any, searching at most `max_revisions` revisions.
    pub(crate) fn next_events(
        &self,
        prefix: &[u8],
        after: Revision,
        max_revisions: usize,
    ) -> Result<Step, Compacted> {
        self.check_readable(after)?;
        let skip = usize::try_from(after - self.freed).unwrap_or(usize::MAX);
        let next = after.saturating_add(1);
        for (events, revision) in self.history.iter().skip(skip).take(max_revisions).zip(next..) {
            #[cfg(test)]
            if planted!(DeletionMissedAfterCompaction)
                && revision == self.compacted + 1
                && events.iter().all(|event| event.kind == EventKind::Delete)
            {
                continue;
            }
            let matching = events.iter().filter(|event| event.key.starts_with(prefix)).count();
            if matching == events.len() {
                return Ok(Step::Events(revision, events.clone()));
            }
            if matching > 0 {
                let events = events.iter().filter(|event| event.key.starts_with(prefix));
                return Ok(Step::Events(revision, events.cloned().collect()));
            }
        }
        let reached = self.revision.min(after.saturating_add(max_revisions as u64)).max(after);
        Ok(if reached >= self.revision { Step::UpToDate(reached) } else { Step::Nothing(reached) })
    }

    /// Ends with the last change of a live key, as if later deletions had never been.
    #[cfg(test)]
    pub(crate) fn forget_last_deletions(&mut self) {
        let last = self.keys.values().map(|versions| versions.current.modified).max();
        self.revision = last.unwrap_or_default();
        (self.oldest, self.freed) = (self.revision, self.revision);
    }

    /// The changes of one revision, if it is in the history.
    pub(crate) fn events_of(&self, revision: Revision) -> Option<&Arc<[Event]>> {
        let index = revision.checked_sub(self.freed + 1).filter(|_| revision > self.oldest)?;
        self.history.get(usize::try_from(index).ok()?)
    }

    /// Keeps the current revision readable until [`Machine::unpin`].
    pub(crate) fn pin(&mut self) -> Revision {
        *self.pins.entry(self.revision).or_default() += 1;
        self.revision
    }

    /// Releases one [`Machine::pin`] and resumes compaction that it blocked.
    pub(crate) fn unpin(&mut self, revision: Revision) {
        if let Some(readers) = self.pins.get_mut(&revision) {
            *readers -= 1;
            if *readers == 0 {
                self.pins.remove(&revision);
            }
        }
        self.drop_history(self.compacted);
        self.free_history();
    }

    /// Takes the pins of a state that is replaced: their readers fail and unpin later.
    pub(crate) fn take_pins(&mut self) -> Pins {
        std::mem::take(&mut self.pins)
    }

    /// Takes over the pins of the state that this one replaces.
    pub(crate) fn set_pins(&mut self, pins: Pins) {
        self.pins = pins;
    }

    /// Takes the keys that a checkpoint of the current revision must write.
    pub(crate) fn take_dirty(&mut self) -> Dirty {
        std::mem::take(&mut self.dirty)
    }

    /// Returns the keys that a failed checkpoint did not write. Their revisions on disk from before it are still valid.
    pub(crate) fn return_dirty(&mut self, dirty: Dirty) {
        self.dirty.extend(dirty);
    }

    pub(crate) fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Whether the next checkpoint would free more keys than it has to store.
    pub(crate) fn holds_many_deleted(&self) -> bool {
        self.dirty.len() as u64 > self.live + MANY_DELETED
    }
}

/// Result of [`Machine::next_events`].
#[derive(Debug)]
pub(crate) enum Step {
    /// The changes of this revision.
    Events(Revision, Arc<[Event]>),
    /// No changes up to this revision; later ones were not searched.
    Nothing(Revision),
    /// No changes up to this, the current revision.
    UpToDate(Revision),
}

#[cfg(test)]
mod tests;
