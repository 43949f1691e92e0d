//! The write-ahead log: raft's entries and votes in segment files. Each write is synced before it is acknowledged.

mod end;
mod files;
mod format;
mod index;
#[cfg(test)]
pub(crate) mod inline;
mod storage;
#[cfg(test)]
mod tests;
mod writer;

use std::{
    ops::{Bound, RangeBounds},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    thread::JoinHandle,
    time::Instant,
};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use self::{
    files::Tail,
    format::{HEADER, Header},
    index::{Index, RecordLocation, Segment},
    writer::{Append, Done, Job, Writer},
};
use crate::{
    cipher::cipher_error,
    codec::{ValueCodec, Values},
    command::Command,
    error::StoreError,
    raft::{Entry, Vote},
    types::{LogId, MemberId, Op},
};

/// The index of the first entry that an earlier state needs, if there is no such state.
pub(crate) const NOTHING: u64 = u64::MAX;

/// Size of the entries that are read together, in bytes.
const READ_BYTES: usize = 1 << 20;

/// State shared by the writer thread, the readers and the raft task.
pub(crate) struct Shared {
    index: Mutex<Index>,
    /// The error that stopped the writer.
    failed: watch::Sender<Option<StoreError>>,
    /// Why the writer waits for free disk space, if it does.
    full: Mutex<Option<StoreError>>,
    /// Why the next segment or the reserve cannot be preallocated, while the disk has no space for them.
    shortage: Mutex<Option<StoreError>>,
    /// Notified each time that the writer finds no disk space.
    short: Notify,
    /// Set when the log is closed: the writer then does not wait for disk space.
    closing: AtomicBool,
    /// Bytes written since the checkpoint with which the log was opened.
    written_bytes: AtomicU64,
    /// Notified when `written_bytes` reaches `wake_at`.
    grown: Notify,
    wake_at: AtomicU64,
    /// The index after the last entry in a durable checkpoint.
    checkpointed: AtomicU64,
    /// Index of the first entry that an earlier state needs, all ones if there is none.
    needed: AtomicU64,
}

impl Shared {
    fn set_failed(&self, error: StoreError) {
        self.failed.send_replace(Some(error));
    }

    /// Records whether the last preallocation has lacked disk space.
    fn set_shortage(&self, error: Option<StoreError>) {
        let before = std::mem::replace(&mut *self.shortage.lock(), error.clone());
        match (before, &error) {
            (None, Some(error)) => tracing::warn!(%error, "the disk is full: free disk space"),
            (Some(_), None) => tracing::info!("there is disk space again"),
            _ => {}
        }
        if error.is_some() {
            self.short.notify_one();
        }
    }

    /// Index of the last entry that is purged and in a durable checkpoint.
    fn removable(&self) -> Option<u64> {
        let durable = self.checkpointed.load(Ordering::Acquire).checked_sub(1)?;
        Some(self.index.lock().purged?.index.min(durable))
    }

    /// Records that a frame is on disk.
    fn written(&self, locations: &[(u64, RecordLocation)], segment: u64, last: Option<LogId>, bytes: u64) {
        let mut index = self.index.lock();
        for (at, location) in locations {
            if let Some(slot) = index.slot_mut(*at) {
                slot.location = Some(*location);
            }
        }
        if let Some(segment) = index.segments.get_mut(&segment) {
            segment.last = segment.last.max(last.map(|id| id.index));
        }
        drop(index);
        let written = self.written_bytes.fetch_add(bytes, Ordering::SeqCst) + bytes;
        if written >= self.wake_at.load(Ordering::SeqCst) {
            self.grown.notify_one();
        }
    }
}

/// Number of segments in the directory of a log.
pub(crate) fn count_segments(dir: &Path) -> Result<usize, StoreError> {
    files::sequences(dir).map(|sequences| sequences.len())
}

/// Removes the reserve from the directory of a log that is not open; returns whether there was one.
pub(crate) fn release_reserve(dir: &Path) -> bool {
    files::reserve(dir, 0).release()
}

/// Handle to the log; clones share it.
#[derive(Clone)]
pub(crate) struct Log {
    shared: Arc<Shared>,
    jobs: mpsc::Sender<Job>,
    thread: Arc<Mutex<Option<JoinHandle<()>>>>,
    dir: Arc<PathBuf>,
    values: Values,
    /// In place of the thread, in the simulation.
    #[cfg(test)]
    inline: Arc<inline::InlineWriter>,
}

impl Log {
    /// As [`Log::open_with`], for a store that is alone.
    #[cfg(test)]
    pub(crate) fn open(
        dir: &Path,
        segment_bytes: u64,
        checkpointed: Option<u64>,
        values: &Values,
    ) -> Result<Log, StoreError> {
        Log::open_with(dir, segment_bytes, checkpointed, 0, NOTHING, values)
    }

    /// Opens or creates the log in `dir`, recovers its entries, and starts the writer thread. Entries up to `checkpointed` are in a
    /// durable checkpoint and may be missing, but at least `keep` bytes of them are kept for other members. Those from `needed` on stay on
    /// disk in any case. Blocks on the disk.
    pub(crate) fn open_with(
        dir: &Path,
        segment_bytes: u64,
        checkpointed: Option<u64>,
        keep: u64,
        needed: u64,
        values: &Values,
    ) -> Result<Log, StoreError> {
        let segment_bytes = segment_bytes.max(64 << 10).next_multiple_of(8);
        let codec = values.codec();
        let (mut index, tail) = files::recover(dir, checkpointed, keep, needed, values)?;
        let tail = match tail {
            Some(tail) => tail,
            None => {
                let header = Header { codec, sequence: 1, first_frame: 1, prev: None, zeroed: true };
                files::make_spare(dir, segment_bytes).map_err(|e| files::spare_error(dir, &e))?;
                let (file, capacity) = files::activate_spare(dir, &header)?;
                let file = Arc::new(file);
                index.segments.insert(1, Segment { file: Arc::downgrade(&file), codec, last: None });
                Tail { header, file, capacity, offset: HEADER as u64, frame: header.first_frame }
            }
        };
        let (vote, last) = (index.vote, index.last());
        let replayed = index.slots.iter().filter(|slot| Some(slot.id.index) > checkpointed);
        let replayed = replayed.map(|slot| slot.size() as u64).sum();
        let shared = Arc::new(Shared {
            index: Mutex::new(index),
            failed: watch::Sender::new(None),
            full: Mutex::new(None),
            shortage: Mutex::new(None),
            short: Notify::new(),
            closing: AtomicBool::new(false),
            written_bytes: AtomicU64::new(replayed),
            grown: Notify::new(),
            wake_at: AtomicU64::new(u64::MAX),
            checkpointed: AtomicU64::new(checkpointed.map_or(0, |index| index + 1)),
            needed: AtomicU64::new(needed),
        });
        let (jobs, queue) = mpsc::channel();
        let writer = Writer {
            dir: dir.to_path_buf(),
            segment_bytes,
            codec,
            shared: shared.clone(),
            tail,
            vote,
            last,
            failed: None,
            preallocation: None,
            preallocated_at: Instant::now(),
            reserve_bytes: 0,
            unrecorded_bytes: 0,
        };
        let log = Log {
            shared,
            jobs,
            thread: Arc::default(),
            dir: Arc::new(dir.to_path_buf()),
            values: values.clone(),
            #[cfg(test)]
            inline: Arc::default(),
        };
        #[cfg(test)]
        if crate::simulation::is_running() {
            log.inline.start(dir, writer, queue);
            return Ok(log);
        }
        let thread = std::thread::Builder::new()
            .name("store-log".into())
            .spawn(move || writer.run(&queue))
            .map_err(|e| crate::files::io_error("start the writer of", dir, &e))?;
        *log.thread.lock() = Some(thread);
        Ok(log)
    }

    /// Index of the first entry.
    pub(crate) fn first_index(&self) -> u64 {
        self.shared.index.lock().first()
    }

    /// Treats entry 0 as purged until the log is opened again. A checkpoint must have that entry.
    pub(crate) fn hide_start(&self) {
        let mut index = self.shared.index.lock();
        if let Some(start) = index.slots.front().map(|slot| slot.id).filter(|id| id.index == 0) {
            index.purge(start);
        }
    }

    /// Id of the last entry.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.shared.index.lock().last()
    }

    /// The vote that is on disk.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.shared.index.lock().vote
    }

    /// Keeps raft from going on as the leader that this member was before its start. If its disk was rolled back, it would write other
    /// entries under the numbers of those that it has lost. The others do not elect a member whose log is shorter than theirs.
    pub(crate) fn forget_leadership(&self, member: MemberId) {
        let mut index = self.shared.index.lock();
        if let Some(vote) = index.vote.as_mut().filter(|vote| vote.leader_id.node_id == member) {
            vote.committed = false;
        }
    }

    /// The last entry that can be purged so that at least `bytes` of the entries up to `upto` remain.
    pub(crate) fn beyond_bytes(&self, upto: u64, bytes: u64) -> Option<u64> {
        self.shared.index.lock().beyond_bytes(upto, bytes)
    }

    /// The error that stopped the writer, if any.
    pub(crate) fn failure(&self) -> Option<StoreError> {
        self.shared.failed.borrow().clone()
    }

    /// Waits for an error that stops the writer.
    pub(crate) async fn failed(&self) -> StoreError {
        let mut failure = self.shared.failed.subscribe();
        loop {
            let error = failure.borrow_and_update().clone();
            if let Some(error) = error {
                return error;
            }
            if failure.changed().await.is_err() {
                return StoreError::Closed;
            }
        }
    }

    /// Why writes wait: the disk is full. They continue once there is space.
    pub(crate) fn full(&self) -> Option<StoreError> {
        self.shared.full.lock().clone()
    }

    /// Why the disk lacks space for the next segment or the reserve. Writes go on until the log is [`Log::full`].
    pub(crate) fn shortage(&self) -> Option<StoreError> {
        self.shared.shortage.lock().clone()
    }

    /// Keeps a file of this size from now on, which becomes a segment when the disk has no space for one.
    pub(crate) fn keep_reserve(&self, bytes: u64) {
        let _ = self.send(Job::Reserve { bytes });
    }

    /// Waits until the disk lacks space for the log. Only one caller may wait.
    pub(crate) async fn runs_short(&self) {
        self.shared.short.notified().await;
    }

    /// Fails writes that wait for disk space, so that the log can be closed.
    pub(crate) fn stop_waiting(&self) {
        self.shared.closing.store(true, Ordering::SeqCst);
        self.wake_writer();
    }

    /// Ends the writer's pause before it looks for disk space again.
    pub(crate) fn wake_writer(&self) {
        if let Some(thread) = &*self.thread.lock() {
            thread.thread().unpark();
        }
    }

    /// Bytes written since the checkpoint with which the log was opened.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.shared.written_bytes.load(Ordering::SeqCst)
    }

    /// Waits until [`Log::written_bytes`] has reached this number. Only one caller may wait.
    pub(crate) async fn wait_for_written_bytes(&self, bytes: u64) {
        self.shared.wake_at.store(bytes, Ordering::SeqCst);
        while self.written_bytes() < bytes {
            self.shared.grown.notified().await;
        }
    }

    /// Frees the in-memory copies of entries up to `index`, which are applied.
    pub(crate) fn applied(&self, index: u64) {
        self.shared.index.lock().applied(index);
    }

    /// Records that entries up to `index` are in a durable checkpoint: only those may be removed from disk.
    pub(crate) fn checkpointed(&self, index: u64) {
        self.shared.checkpointed.fetch_max(index + 1, Ordering::AcqRel);
    }

    fn is_checkpointed(&self, index: u64) -> bool {
        self.shared.checkpointed.load(Ordering::Acquire) > index
    }

    /// Keeps all entries from `needed` on, and removes others that stayed only for this reason.
    pub(crate) fn keep_from(&self, needed: u64) {
        self.shared.needed.store(needed, Ordering::Release);
        if let Some(last_index) = self.shared.removable() {
            let _ = self.send(Job::Remove { last_index });
        }
    }

    /// Size of the segments that an earlier state needs, in bytes; none if there is no such state.
    pub(crate) fn kept_bytes(&self) -> Option<u64> {
        let needed = self.shared.needed.load(Ordering::Acquire);
        if needed == NOTHING {
            return None;
        }
        let index = self.shared.index.lock();
        let kept = index.segments.iter().filter(|(_, segment)| segment.last >= Some(needed));
        let kept: Vec<PathBuf> = kept.map(|(sequence, _)| files::path(&self.dir, *sequence)).collect();
        drop(index);
        Some(kept.iter().filter_map(|path| path.metadata().ok()).map(|metadata| metadata.len()).sum())
    }

    /// Finishes all writes and stops the writer thread. Blocks.
    pub(crate) fn close(&self) {
        self.stop_waiting();
        let _ = self.send(Job::Stop);
        #[cfg(test)]
        self.inline.finish();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread {
            // A writer that panicked has not acknowledged any write that was not synced.
            let _ = thread.join();
        }
    }

    /// Passes a job to the writer. Returns the job if the writer has exited.
    fn send(&self, job: Job) -> Option<Job> {
        let refused = self.jobs.send(job).err().map(|mpsc::SendError(job)| job);
        #[cfg(test)]
        self.inline.wake();
        refused
    }

    /// Fails if a value of this command cannot be encrypted. When the log is written it is too late: raft stops.
    pub(crate) fn check_encryption(&self, command: &Command) -> Result<(), StoreError> {
        let ops = match command {
            Command::Txn(txn) => &txn.ops,
            Command::Request(request) => &request.txn.ops,
            Command::Compact { .. } => return Ok(()),
        };
        for op in ops {
            if let Op::Put { key, value } = op {
                self.values.check(key, value).map_err(|e| cipher_error(&self.dir, &e))?;
            }
        }
        Ok(())
    }

    fn submit(&self, append: Append) {
        if let Some(Job::Append(append)) = self.send(Job::Append(append)) {
            (append.done)(Err(self.failure().unwrap_or(StoreError::Closed)));
        }
    }

    /// Writes records other than entries, and waits.
    async fn write(&self, vote: Option<Vote>, fill: impl FnOnce(&mut Vec<u8>)) -> Result<(), StoreError> {
        let mut records = Vec::new();
        fill(&mut records);
        self.write_records(records, vote, false).await
    }

    /// Begins a new segment, and waits.
    pub(crate) async fn begin_segment(&self) -> Result<(), StoreError> {
        self.write_records(Vec::new(), None, true).await
    }

    async fn write_records(
        &self,
        records: Vec<u8>,
        vote: Option<Vote>,
        new_segment: bool,
    ) -> Result<(), StoreError> {
        let (tx, rx) = oneshot::channel();
        let last = self.shared.index.lock().last();
        let done: Done = Box::new(move |result| drop(tx.send(result)));
        self.submit(Append { records, entries: Vec::new(), vote, last, new_segment, done });
        rx.await.unwrap_or(Err(StoreError::Closed))
    }

    /// Removes the segments before the last one whose entries are all up to `index`, which must be in a durable checkpoint. The log
    /// must not be read afterwards.
    pub(crate) fn remove_segments(&self, index: u64) {
        let _ = self.send(Job::Remove { last_index: index });
    }

    /// Entries from `index` on, a part of them if they are many; none at the end.
    pub(crate) fn read_from(&self, index: u64) -> Result<Vec<Entry>, StoreError> {
        self.read(index.., READ_BYTES)
    }

    /// Reads entries, but no more than `bytes` of them if there are several.
    fn read(&self, range: impl RangeBounds<u64>, bytes: usize) -> Result<Vec<Entry>, StoreError> {
        enum Source {
            Memory(Entry),
            File(Arc<std::fs::File>, ValueCodec, RecordLocation),
        }
        let mut sources = Vec::new();
        {
            // Segments are opened under the lock, since they may be removed as soon as their entries are purged.
            let index = &mut *self.shared.index.lock();
            let first = index.first();
            let start = match range.start_bound() {
                Bound::Included(n) => *n,
                Bound::Excluded(n) => n.saturating_add(1),
                Bound::Unbounded => 0,
            }
            .max(first);
            let end = match range.end_bound() {
                Bound::Included(n) => n.saturating_add(1),
                Bound::Excluded(n) => *n,
                Bound::Unbounded => u64::MAX,
            }
            .min(index.next());
            let mut size = 0;
            for at in start..end {
                let Some(slot) = index.slots.get((at - first) as usize) else { break };
                size += slot.size();
                if size > bytes && !sources.is_empty() {
                    break;
                }
                let source = match (&slot.entry, slot.location) {
                    (Some(entry), _) => Source::Memory((**entry).clone()),
                    (None, Some(location)) => match index.segments.get_mut(&location.segment) {
                        Some(segment) => {
                            let file = files::open(&self.dir, location.segment, segment)?;
                            Source::File(file, segment.codec, location)
                        }
                        None => break,
                    },
                    (None, None) => break,
                };
                sources.push(source);
            }
        }
        let read = |source| match source {
            Source::Memory(entry) => Ok(entry),
            Source::File(file, codec, location) => {
                files::read_entry(&self.dir, &file, location, &self.values.of_file(codec))
            }
        };
        sources.into_iter().map(read).collect()
    }
}
