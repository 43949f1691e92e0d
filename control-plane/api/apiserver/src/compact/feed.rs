//! The changes of a kind in batches, each of which is encoded once for all watchers.
//!
//! One task publishes the revision up to which watchers should go. A watcher then sends the batch from its own revision to that one. The
//! task has encoded it, unless the watcher is new or slow: then the first such watcher does, from the history of the watch cache.

use super::reduced;
use bytes::{Bytes, BytesMut};
use skep_client::compact::{Kind, Line, write_change};
use skep_object::{Object, Status};
use skep_registry::cache::{Cache, Caches, Change};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout_at};

/// The pause after a batch for each watcher: a feed sends at most 1,000 frames a second, up to [`LONGEST_PAUSE`]. A frame costs about the
/// same with one change as with hundreds.
pub(super) const PAUSE_PER_WATCHER: Duration = Duration::from_millis(1);
/// As the shortest interval between two updates of kube-proxy's rules.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// Interval of empty batches, which keep the revisions of clients recent enough for another server.
const BOOKMARK: Duration = Duration::from_secs(50);
/// Maximum number of batches that are kept, and their size in bytes.
const KEPT: usize = 64;
const KEPT_BYTES: usize = 16 << 20;
/// Number of changes that are read from the cache at a time.
const READ: usize = 256;

/// The lines that lead from one revision to another.
#[derive(Clone)]
struct Batch {
    from: u64,
    to: u64,
    lines: Bytes,
}

impl Batch {
    fn new(from: u64, to: u64, mut changes: BytesMut) -> Self {
        Line::Reached(to).write(&mut changes);
        Batch { from, to, lines: changes.freeze() }
    }
}

/// The batches that were encoded last, the newest first.
#[derive(Default)]
struct Recent(VecDeque<Batch>);

impl Recent {
    fn add(&mut self, batch: Batch) {
        self.0.truncate(KEPT - 1);
        let mut size = 0;
        self.0.retain(|kept| {
            size += kept.lines.len();
            size <= KEPT_BYTES
        });
        self.0.push_front(batch);
    }
}

struct Source {
    kind: Kind,
    caches: Arc<Caches>,
    cache: Arc<Cache>,
    /// Locked while a watcher encodes a batch, so that others at its revision wait for the result.
    recent: Mutex<Recent>,
}

impl Source {
    /// One line for each object that has changed after `from` and up to `to`.
    fn encode(&self, from: u64, to: u64) -> Result<BytesMut, Status> {
        let too_old = || Status::expired(format!("too old resource version: {from} ({to})"));
        let mut watcher = self.cache.watch(from).ok_or_else(too_old)?;
        let mut changed: BTreeMap<String, (Option<Arc<Object>>, Arc<Change>)> = BTreeMap::new();
        loop {
            let mut changes = watcher.take(READ).map_err(|_| too_old())?;
            changes.retain(|change| change.revision <= to);
            if changes.is_empty() {
                break;
            }
            for change in changes {
                let first = || (change.previous.clone(), change.clone());
                changed.entry(change.object.meta().key()).or_insert_with(first).1 = change.clone();
            }
        }
        let mut out = BytesMut::new();
        for (old, last) in changed.into_values() {
            let new = (!last.deleted).then(|| reduced(self.kind, &last.object));
            let old = old.filter(|_| new.is_some()).map(|old| reduced(self.kind, &old));
            if new.is_none() || old != new || !self.kind.skips_equal_versions() {
                write_change(&last.object, old.as_deref(), new.as_deref(), &mut out);
            }
        }
        Ok(out)
    }

    /// A batch that begins at `from`; a new one ends at `to`.
    async fn batch(&self, from: u64, to: u64) -> Result<Batch, Status> {
        let mut recent = self.recent.lock().await;
        if let Some(batch) = recent.0.iter().find(|batch| batch.from == from) {
            return Ok(batch.clone());
        }
        let batch = Batch::new(from, to, self.encode(from, to)?);
        recent.add(batch.clone());
        Ok(batch)
    }

    /// Waits for a change after a revision, at most until `deadline`. Returns a revision up to which the cache is complete.
    async fn changed(&self, after: u64, deadline: Instant) -> u64 {
        if let Some(mut watcher) = self.cache.watch(after)
            && watcher.take(1).is_ok_and(|changes| changes.is_empty())
        {
            let _ = timeout_at(deadline, watcher.wait()).await;
        }
        // The change may be one of several in a transaction.
        let _ = self.caches.wait(self.cache.last_change()).await;
        self.caches.reached()
    }

    /// Publishes a revision after each change, and pauses after that. Runs forever.
    async fn publish(&self, published: &watch::Sender<u64>) {
        // Nothing that watchers see has changed from the published revision up to this one.
        let mut checked = *published.borrow();
        let mut bookmark = Instant::now() + BOOKMARK;
        loop {
            let to = self.changed(checked, bookmark).await;
            let changes = self.encode(checked, to);
            checked = to;
            if changes.as_ref().is_ok_and(BytesMut::is_empty) && Instant::now() < bookmark {
                sleep(PAUSE_PER_WATCHER).await;
                continue;
            }
            let from = *published.borrow();
            // After an error, each watcher finds out whether it can continue.
            if let Some(changes) = changes.ok().filter(|_| from < to) {
                self.recent.lock().await.add(Batch::new(from, to, changes));
            }
            published.send_replace(to);
            bookmark = Instant::now() + BOOKMARK;
            sleep(pause(published.receiver_count())).await;
        }
    }
}

/// The pause after a batch for this number of watchers.
pub(super) fn pause(watchers: usize) -> Duration {
    PAUSE_PER_WATCHER.saturating_mul(u32::try_from(watchers).unwrap_or(u32::MAX)).min(LONGEST_PAUSE)
}

/// The batches of a kind. Its task ends when it is dropped.
pub(super) struct Feed {
    source: Arc<Source>,
    published: watch::Receiver<u64>,
}

impl Feed {
    pub(super) fn start(kind: Kind, caches: Arc<Caches>, cache: Arc<Cache>) -> Arc<Self> {
        let (sender, published) = watch::channel(caches.reached());
        let source = Arc::new(Source { kind, caches, cache, recent: Mutex::default() });
        let feed = Arc::new(Feed { source: source.clone(), published });
        tokio::spawn(async move {
            tokio::select! {
                () = source.publish(&sender) => {}
                () = sender.closed() => {}
            }
        });
        feed
    }

    /// The batches after a revision.
    pub(super) fn subscribe(self: Arc<Self>, revision: u64) -> Subscription {
        Subscription { published: self.published.clone(), feed: self, revision }
    }
}

/// A position in a feed.
pub(super) struct Subscription {
    feed: Arc<Feed>,
    published: watch::Receiver<u64>,
    revision: u64,
}

impl Subscription {
    /// The revision at which the last batch has ended.
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// The next batch; 410 if its changes are no longer known. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Bytes, Status> {
        let from = self.revision;
        let to = self.published.wait_for(|to| *to > from).await.map(|to| *to).map_err(Status::internal)?;
        let batch = self.feed.source.batch(from, to).await?;
        self.revision = batch.to;
        Ok(batch.lines)
    }
}
