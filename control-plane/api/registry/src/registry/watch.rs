//! Watches: optionally the current state, then every change that matches the selection, and bookmarks.

use super::Registry;
use super::conversion::all_to_served;
use crate::cache::{Caches, Change, Trigger, Watcher};
use crate::selection::Selection;
use skep_api::Resource;
use skep_object::{Object, Status};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of changes per batch.
const BATCH: usize = 256;
/// Interval of bookmarks.
const BOOKMARK: Duration = Duration::from_secs(50);
/// Time between the last bookmark and the end of a watch, which clients continue from there.
const LAST_BOOKMARK: Duration = Duration::from_secs(2);

/// Where a watch starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchStart {
    /// The current state, including every write acknowledged before the request.
    Latest,
    /// The cached state, which may be stale.
    Cached,
    /// The state at this revision or a later one.
    NotOlderThan(u64),
    /// Only changes after the request.
    Now,
    /// Changes after this revision.
    After(u64),
}

/// Options of a watch.
#[derive(Clone, Debug)]
pub struct WatchQuery {
    /// Namespace, or empty for all.
    pub namespace: String,
    /// The objects to watch.
    pub selection: Selection,
    /// Where the watch starts.
    pub begin: WatchStart,
    /// Whether a bookmark ends the initial events.
    pub mark_initial_end: bool,
    /// Whether to send bookmarks.
    pub bookmarks: bool,
    /// Duration of the watch.
    pub timeout: Duration,
}

/// An event of a watch. It includes the cached change if that is encoded identically for all watchers.
#[derive(Clone, Debug)]
pub enum WatchEvent {
    /// The object exists, or matches the selection now.
    Added(Arc<Object>, Option<Arc<Change>>),
    /// The object changed.
    Modified(Arc<Object>, Option<Arc<Change>>),
    /// The object was deleted, or no longer matches the selection.
    Deleted(Arc<Object>, Option<Arc<Change>>),
    /// All changes up to the revision have been sent.
    Bookmark {
        /// The revision.
        revision: u64,
        /// Whether this ends the initial events.
        initial_end: bool,
    },
}

/// A change with both versions of the object converted to the version of the row.
struct ServedChange {
    change: Arc<Change>,
    object: Arc<Object>,
    previous: Option<Arc<Object>>,
}

/// Converts the changes of a namespace (or all) to the version of the row.
async fn served_changes(
    row: &Resource,
    namespace: &str,
    changes: Vec<Arc<Change>>,
) -> Result<Vec<ServedChange>, Status> {
    let mut served: Vec<ServedChange> = changes
        .into_iter()
        .filter(|change| namespace.is_empty() || *change.object.meta().namespace == *namespace)
        .map(|change| ServedChange {
            object: change.object.clone(),
            previous: change.previous.clone(),
            change,
        })
        .collect();
    if row.stored.is_none() {
        return Ok(served);
    }
    let stored = served.iter().flat_map(|s| [Some(&s.object), s.previous.as_ref()]).flatten().cloned();
    let mut to_served = all_to_served(row, stored.collect()).await?.into_iter();
    for one in &mut served {
        for place in [Some(&mut one.object), one.previous.as_mut()].into_iter().flatten() {
            if let Some(object) = to_served.next() {
                *place = object;
            }
        }
    }
    Ok(served)
}

impl WatchEvent {
    fn revision(&self) -> u64 {
        match self {
            WatchEvent::Added(object, _)
            | WatchEvent::Modified(object, _)
            | WatchEvent::Deleted(object, _) => object.revision(),
            WatchEvent::Bookmark { revision, .. } => *revision,
        }
    }
}

/// The event of a change for a selection; none if it does not match, or changes nothing that the row shows.
fn event_for(row: &Resource, change: ServedChange, selection: &Selection) -> Option<WatchEvent> {
    let ServedChange { change, object, previous } = change;
    let before = previous.as_ref().filter(|object| selection.matches(object));
    // The shared encoding can only be used if the event is the same for all watchers.
    let as_stored = Arc::ptr_eq(&object, &change.object);
    let shared = |same: bool| (same && as_stored).then(|| change.clone());
    if change.deleted {
        return before.map(|_| WatchEvent::Deleted(object, shared(true)));
    }
    match (before, selection.matches(&object)) {
        (None, true) => Some(WatchEvent::Added(object, shared(change.previous.is_none()))),
        (Some(last), true) if row.is_projection() && last.body() == object.body() => None,
        (Some(_), true) => Some(WatchEvent::Modified(object, shared(true))),
        // No longer selected: the last matching version, at the revision of the change.
        (Some(last), false) => Some(WatchEvent::Deleted(Arc::new(last.at_revision(change.revision)), None)),
        (None, false) => None,
    }
}

/// When to send the next bookmark of a watch that ends at `deadline`.
fn next_bookmark(now: Instant, deadline: Instant) -> Instant {
    let last = deadline.checked_sub(LAST_BOOKMARK).filter(|last| *last > now);
    last.map_or(now + BOOKMARK, |last| last.min(now + BOOKMARK))
}

/// A running watch.
pub struct Watch {
    caches: Arc<Caches>,
    row: Arc<Resource>,
    table: tokio::sync::watch::Receiver<()>,
    watcher: Option<Watcher>,
    /// Why the watch cannot start.
    refused: Option<Status>,
    query: WatchQuery,
    initial: std::vec::IntoIter<Arc<Object>>,
    initial_end: Option<u64>,
    deadline: Instant,
    next_bookmark: Instant,
    /// The revision up to which changes have been read.
    revision: u64,
    /// The revision from which the client would continue.
    told: u64,
    /// Whether all changes that have been read were also returned.
    is_waiting: bool,
}

impl Registry {
    /// Starts a watch. A start revision that is too old or too new is reported by the first event, as upstream does: clients would repeat
    /// the same request for a while if it were the response.
    pub async fn watch(&self, row: &Arc<Resource>, query: WatchQuery) -> Result<Watch, Status> {
        let cache = self.stored(row)?;
        let mut refused = None;
        match query.begin {
            WatchStart::Latest | WatchStart::Now => {
                self.caches.fresh().await?;
            }
            WatchStart::NotOlderThan(revision) => refused = self.caches.wait(revision).await.err(),
            WatchStart::Cached | WatchStart::After(_) => {}
        }
        let now = Instant::now();
        let mut watch = Watch {
            caches: self.caches.clone(),
            row: row.clone(),
            table: self.caches.table_changes(),
            watcher: None,
            refused,
            initial: Vec::new().into_iter(),
            initial_end: None,
            deadline: now + query.timeout,
            next_bookmark: next_bookmark(now, now + query.timeout),
            revision: 0,
            told: 0,
            is_waiting: false,
            query,
        };
        let trigger = watch.query.selection.trigger(row);
        match watch.query.begin {
            WatchStart::After(revision) => {
                watch.watcher = cache.watch(revision);
                watch.revision = revision;
            }
            _ => {
                let (reached, namespace) = (self.caches.reached(), &watch.query.namespace);
                let (view, watcher) = cache.select_and_watch(reached, namespace, trigger.as_ref());
                watch.revision = view.revision;
                if watch.query.begin != WatchStart::Now {
                    watch.initial_end = Some(view.revision);
                    watch.initial = view.items.into_iter();
                }
                watch.watcher = Some(watcher);
            }
        }
        watch.told = watch.revision;
        let trigger = Trigger::within(trigger, &watch.query.namespace);
        watch.watcher = watch.watcher.map(|watcher| watcher.limited_to(trigger));
        Ok(watch)
    }
}

impl Watch {
    /// The next events, at least one; none after the timeout, or if the resource is no longer served in the same way.
    pub async fn next(&mut self) -> Option<Result<Vec<WatchEvent>, Status>> {
        if let Some(status) = self.refused.take() {
            return Some(Err(status));
        }
        while !self.initial.as_slice().is_empty() {
            let batch: Vec<_> = self.initial.by_ref().take(BATCH).collect();
            let initial: Vec<WatchEvent> = match all_to_served(&self.row, batch).await {
                Ok(to_served) => to_served
                    .into_iter()
                    .filter(|object| self.query.selection.matches(object))
                    .map(|object| WatchEvent::Added(object, None))
                    .collect(),
                Err(status) => return Some(Err(status)),
            };
            if !initial.is_empty() {
                return Some(Ok(initial));
            }
        }
        if let Some(revision) = self.initial_end.take() {
            self.revision = revision;
            if self.query.mark_initial_end {
                return Some(Ok(vec![WatchEvent::Bookmark { revision, initial_end: true }]));
            }
        }
        loop {
            self.is_waiting = false;
            // Read before the changes, so that all changes up to this revision are included.
            let reached = self.caches.reached();
            let Some(watcher) = &mut self.watcher else { return Some(Err(self.too_old())) };
            let Ok(changes) = watcher.take(BATCH) else {
                self.watcher = None;
                return Some(Err(self.too_old()));
            };
            if let Some(last) = changes.last() {
                self.revision = last.revision;
                let served = match served_changes(&self.row, &self.query.namespace, changes).await {
                    Ok(served) => served,
                    Err(status) => return Some(Err(status)),
                };
                let (row, selection) = (&self.row, &self.query.selection);
                let events: Vec<WatchEvent> =
                    served.into_iter().filter_map(|one| event_for(row, one, selection)).collect();
                if let Some(last) = events.last() {
                    self.told = last.revision();
                    return Some(Ok(events));
                }
                continue;
            }
            self.revision = self.revision.max(reached);
            // All changes have been sent; the watch ends if the resource is gone.
            self.table.mark_unchanged();
            if !self.caches.is_served(&self.row) {
                return None;
            }
            let now = Instant::now();
            if now >= self.deadline {
                return None;
            }
            if self.query.bookmarks && (now >= self.next_bookmark || self.told < watcher.mark()) {
                self.told = self.revision.max(watcher.mark());
                self.next_bookmark = next_bookmark(now, self.deadline);
                return Some(Ok(vec![WatchEvent::Bookmark { revision: self.revision, initial_end: false }]));
            }
            let until =
                if self.query.bookmarks { self.next_bookmark.min(self.deadline) } else { self.deadline };
            self.is_waiting = true;
            tokio::select! {
                waited = watcher.wait() => if waited.is_err() { return None },
                changed = self.table.changed() => if changed.is_err() { return None },
                // Changes that do not concern the watch have not woken it, but its bookmark has their revision.
                () = tokio::time::sleep_until(until) => {}
            }
        }
    }

    /// Ends the watch, also after a cancelled [`Watch::next`]. Returns a bookmark if the client wants them and has all events.
    pub fn last_bookmark(&mut self) -> Option<WatchEvent> {
        let reached = self.caches.reached();
        let mut watcher = self.watcher.take().filter(|_| self.is_waiting && self.query.bookmarks)?;
        let revision = self.revision.max(reached);
        watcher.take(1).ok()?.is_empty().then_some(WatchEvent::Bookmark { revision, initial_end: false })
    }

    fn too_old(&self) -> Status {
        Status::expired(format!("too old resource version: {} ({})", self.revision, self.caches.reached()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_sends_a_bookmark_shortly_before_it_ends() {
        let start = Instant::now();
        let (mut now, deadline) = (start, start + Duration::from_secs(120));
        let mut sent = Vec::new();
        while next_bookmark(now, deadline) < deadline {
            now = next_bookmark(now, deadline);
            sent.push(now.duration_since(start).as_secs());
        }
        assert_eq!(sent, [50, 100, 118]);
    }
}
