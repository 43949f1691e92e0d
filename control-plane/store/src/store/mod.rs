//! The public handle of the store.

mod backup;
mod cluster;
mod recovery;
mod rewrite;
mod start;

use std::{collections::HashSet, sync::Arc};

use futures::FutureExt;
use openraft::{
    ServerState,
    error::{CheckIsLeaderError, Fatal, RaftError},
};
use parking_lot::Mutex;
use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
};

use crate::{
    blocking,
    checkpoint::Checkpoints,
    command::{Command, Reply, txn_size},
    config::Config,
    datadir::DataDir,
    error::{Compacted, DiskSpace, StoreError},
    mvcc::Fingerprint,
    proposal::{Proposal, fatal},
    raft::Raft,
    replica::{Queue, Replica},
    shared::Shared,
    snapshot::Snapshots,
    transport::BoxFuture,
    types::{
        Compare, KeyValue, Leadership, MAX_TXN_BYTES, MemberId, RangeResult, Revision, Term, Txn, TxnOutcome,
    },
    wal::Log,
    watch::Watcher,
};

/// An open store. Clones are handles to the same store.
///
/// # Example
///
/// Creates a key unless it exists, and receives the change from a watch:
///
/// ```no_run
/// use skep_store::{Compare, Config, Op, Store, StoreError, Txn, TxnOutcome};
///
/// # async fn example() -> Result<(), StoreError> {
/// let store = Store::open(Config::new("/var/lib/example")).await?;
/// let mut watcher = store.watch(b"/colors/", store.revision())?;
///
/// let create = Txn {
///     compare: vec![Compare::Absent("/colors/sky".into())],
///     ops: vec![Op::Put { key: "/colors/sky".into(), value: "blue".into() }],
/// };
/// match store.txn(create).await {
///     Ok(TxnOutcome::Committed { revision }) => println!("{revision}: {:?}", watcher.next().await),
///     Ok(TxnOutcome::Conflict { current, .. }) => println!("exists already: {current:?}"),
///     // The transaction may have been committed. Its condition makes a retry safe.
///     Err(error) if error.is_temporary() => println!("try again: {error}"),
///     Err(error) => return Err(error),
/// }
///
/// // After a barrier, reads see every acknowledged write, on any member.
/// store.barrier().await?;
/// println!("{:?}", store.get(b"/colors/sky"));
/// store.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    id: MemberId,
    shared: Arc<Shared>,
    log: Log,
    checkpoints: Arc<Mutex<Checkpoints>>,
    snapshots: Arc<Snapshots>,
    raft: Raft,
    /// None for a store without replication.
    replica: Option<Arc<Replica>>,
    leadership: Arc<watch::Sender<Leadership>>,
    outage: Arc<watch::Sender<bool>>,
    queue: Queue,
    stop: watch::Sender<bool>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    /// Locked until raft and the log have stopped.
    dir: Arc<Mutex<Option<DataDir>>>,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("revision", &self.revision()).finish_non_exhaustive()
    }
}

impl Drop for Inner {
    /// Stops the tasks if the last handle is dropped without [`Store::shutdown`].
    fn drop(&mut self) {
        drop(self.queue.lock().take());
        self.shared.close();
        self.stop.send_replace(true);
        self.log.stop_waiting();
        let (raft, log, dir) = (self.raft.clone(), self.log.clone(), self.dir.lock().take());
        let checkpoints = self.checkpoints.clone();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                let _ = raft.shutdown().await;
                let _ = blocking::spawn(move || close(&checkpoints, &log)).await;
                // Unlock the directory last.
                drop(dir);
            });
        }
    }
}

/// Finishes all writes to the directory.
fn close(checkpoints: &Mutex<Checkpoints>, log: &Log) {
    checkpoints.lock().close();
    log.close();
}

impl Store {
    /// Opens the store in `config.dir`, creating it if the directory is empty, and recovers it from checkpoint and log. Returns when
    /// every acknowledged write is applied and the store accepts writes; a member of a cluster of several stores returns as soon as
    /// its own state is recovered. After an error, the directory can be opened again at once.
    ///
    /// Must be called within a tokio runtime, which then runs the store's tasks.
    pub fn open(config: Config) -> BoxFuture<Result<Store, StoreError>> {
        Box::pin(Store::start(None, config))
    }

    /// As [`Store::open`], in a directory that was locked before; `config.dir` is not used.
    pub fn open_in(dir: DataDir, config: Config) -> BoxFuture<Result<Store, StoreError>> {
        Box::pin(Store::start(Some(dir), config))
    }

    async fn propose(&self, command: Command, term: Option<Term>) -> Result<Reply, StoreError> {
        if let Some(failure) = self.inner.log.failure() {
            return Err(StoreError::Failed(failure.to_string()));
        }
        if let Some(full) = self.inner.log.full() {
            return Err(StoreError::Failed(format!("{full}; free disk space, then writes continue")));
        }
        self.inner.log.check_encryption(&command)?;
        match &self.inner.replica {
            Some(replica) if !replica.is_alone() => replica.limit_write(self.enqueue(command, term)).await,
            _ => self.enqueue(command, term).await,
        }
    }

    async fn enqueue(&self, command: Command, term: Option<Term>) -> Result<Reply, StoreError> {
        let proposals = self.inner.queue.lock().clone().ok_or(StoreError::Closed)?;
        let (reply, response) = oneshot::channel();
        let proposal = Proposal { command, term, forwarded: false, reply };
        proposals.send(proposal).await.map_err(|_| StoreError::Closed)?;
        drop(proposals);
        response.await.unwrap_or(Err(StoreError::Closed))
    }

    /// Runs a transaction. Returns when it is durable on a quorum and applied here. Dropping the future does not undo it.
    ///
    /// The store keeps the value's buffer, so it should not be larger than the value.
    ///
    /// After an error other than [`StoreError::Invalid`] the transaction may or may not have been committed.
    pub async fn txn(&self, mut txn: Txn) -> Result<TxnOutcome, StoreError> {
        validate(&txn)?;
        // The condition on the term is passed beside the transaction, and checked against the term of the log entry.
        let leader = txn.compare.iter().position(|compare| matches!(compare, Compare::Leader(_)));
        let term = leader.and_then(|at| match txn.compare.remove(at) {
            Compare::Leader(term) => Some(term),
            _ => None,
        });
        match self.propose(Command::Txn(txn), term).await? {
            Reply::Txn(TxnOutcome::Conflict { index, current }) => {
                let before = leader.is_some_and(|at| at <= index);
                Ok(TxnOutcome::Conflict { index: index + usize::from(before), current })
            }
            Reply::Txn(outcome) => Ok(outcome),
            Reply::TermOver => Ok(TxnOutcome::Conflict { index: leader.unwrap_or_default(), current: None }),
            Reply::Compacted | Reply::Outdated => {
                Err(StoreError::Failed("a transaction got the reply to another command".into()))
            }
        }
    }

    /// Waits for an error after which the store accepts no writes until the process is restarted.
    pub async fn failed(&self) -> StoreError {
        tokio::select! {
            biased;
            error = self.inner.log.failed() => error,
            error = raft_failed(&self.inner.raft) => error,
        }
    }

    /// Whether the disk has space for the log.
    pub fn disk_space(&self) -> DiskSpace {
        let log = &self.inner.log;
        log.full()
            .map(DiskSpace::Exhausted)
            .or_else(|| log.shortage().map(DiskSpace::Short))
            .unwrap_or_default()
    }

    /// The number of live keys, and their size with their values in bytes.
    pub fn size(&self) -> (u64, u64) {
        let machine = &self.inner.shared.state.read().machine;
        (machine.fingerprint().live, machine.live_bytes())
    }

    /// Revision of the last applied transaction.
    pub fn revision(&self) -> Revision {
        self.inner.shared.revision()
    }

    /// The oldest revision that [`Store::get_at`] and [`Store::range`] can read, and after which [`Store::watch`] can begin.
    pub fn oldest_revision(&self) -> Revision {
        self.inner.shared.state.read().machine.oldest()
    }

    /// Makes reads linearizable, on every member: confirms with a quorum who leads, and waits until everything committed before the call
    /// is applied here. Returns the current revision; a read at it or later sees every write acknowledged before the call.
    pub async fn barrier(&self) -> Result<Revision, StoreError> {
        if self.inner.shared.closed() {
            return Err(StoreError::Closed);
        }
        let only_voter = {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow();
            let voters = metrics.membership_config.membership().get_joint_config();
            metrics.running_state.is_ok()
                && metrics.state == ServerState::Leader
                && !voters.is_empty()
                && voters.iter().all(|voters| voters.len() == 1 && voters.contains(&self.inner.id))
                && self.inner.leadership.borrow().term.is_some()
        };
        // The only voter has applied every write that was acknowledged, once it leads after a start.
        if !only_voter {
            // Boxed, because every future of the API server contains this one: the compiler would check raft's types for each of them.
            if let Some(replica) = &self.inner.replica {
                return replica.read().boxed().await;
            }
            self.confirm_leadership().boxed().await?;
        }
        Ok(self.revision())
    }

    /// Confirms leadership with a quorum.
    async fn confirm_leadership(&self) -> Result<(), StoreError> {
        match self.inner.raft.ensure_linearizable().await {
            Ok(_) => Ok(()),
            Err(RaftError::Fatal(error)) => Err(fatal(&self.inner.log, &error)),
            Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(forward))) => {
                Err(StoreError::NotLeader { leader: forward.leader_id })
            }
            Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
                Err(StoreError::NotLeader { leader: None })
            }
        }
    }

    /// Waits until this member has applied `revision`.
    pub async fn wait_revision(&self, revision: Revision) -> Result<(), StoreError> {
        self.inner.shared.wait_revision(revision).await
    }

    /// Subscribes to the store's revision.
    pub fn subscribe_revision(&self) -> watch::Receiver<Revision> {
        self.inner.shared.subscribe()
    }

    /// The latest version of a key.
    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.inner.shared.state.read().machine.get(key)
    }

    /// A key at revision `at`. A future revision reads the latest state.
    pub fn get_at(&self, key: &[u8], at: Revision) -> Result<Option<KeyValue>, Compacted> {
        self.inner.shared.state.read().machine.get_at(key, at)
    }

    /// Keys from `start` (inclusive) to `end` (exclusive; empty means to the last key), at most `limit` (0 means all), as of
    /// revision `at` or the latest. For a prefix, `end` is [`crate::prefix_end`] of it.
    pub fn range(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        at: Option<Revision>,
    ) -> Result<RangeResult, StoreError> {
        self.inner.shared.state.read().machine.range(start, end, limit, at)
    }

    /// As [`Store::range`], without counting the keys beyond the limit, so that the time depends on the limit only.
    pub fn page(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        at: Revision,
    ) -> Result<Vec<KeyValue>, StoreError> {
        self.inner.shared.state.read().machine.page(start, end, limit, at)
    }

    /// A revision after which no key with this prefix was put or deleted up to `at`; `at` itself if no earlier one is known. For prefixes
    /// like `/a/b/c/`, it is known beyond the history and across restarts.
    pub fn unchanged_since(&self, prefix: &[u8], at: Revision) -> Revision {
        self.inner.shared.state.read().machine.unchanged_since(prefix, at)
    }

    /// The store's [`Config::history_bytes`].
    pub fn history_bytes(&self) -> usize {
        self.inner.shared.state.read().machine.history_limit()
    }

    /// Watches keys that begin with `prefix` for changes after revision `after`: first from the history, then live, in revision order
    /// without gaps or duplicates. Fails with [`StoreError::Compacted`] if that history was compacted. A future revision is allowed:
    /// changes up to it are not delivered.
    pub fn watch(&self, prefix: &[u8], after: Revision) -> Result<Watcher, StoreError> {
        if self.inner.shared.closed() {
            return Err(StoreError::Closed);
        }
        let oldest = self.oldest_revision();
        if after < oldest {
            return Err(Compacted { requested: after, oldest }.into());
        }
        Ok(Watcher::new(self.inner.shared.clone(), prefix, after))
    }

    /// Compacts history before revision `before` on every member: afterwards reads need a revision of at least `before`, and watches
    /// must start at it or later. The latest state is not affected.
    pub async fn compact(&self, before: Revision) -> Result<(), StoreError> {
        self.propose(Command::Compact { before }, None).await.map(drop)
    }

    /// Digest of the whole state, equal on all members that have applied the same log.
    pub fn state_hash(&self) -> String {
        let state = self.inner.shared.state.read();
        let Fingerprint { revision, compacted, live, digest } = state.machine.fingerprint();
        let hash = format!("{revision}.{compacted}.{live}.{digest:016x}");
        if state.requests.is_empty() { hash } else { format!("{hash}.{:016x}", state.requests.digest()) }
    }

    /// Stops the store: writes fail with [`StoreError::Closed`] afterwards, watches end, and the directory can be opened again.
    /// It is not needed for safety: a killed process loses no acknowledged write.
    pub fn shutdown(self) -> BoxFuture<()> {
        Box::pin(self.stop())
    }

    async fn stop(self) {
        let inner = &self.inner;
        if let Some(replica) = &inner.replica {
            replica.hand_over().await;
        }
        drop(inner.queue.lock().take());
        inner.stop.send_replace(true);
        inner.log.stop_waiting();
        let tasks = std::mem::take(&mut *inner.tasks.lock());
        for task in tasks {
            // An error means that the task has panicked, so it has stopped too.
            let _ = task.await;
        }
        let _ = inner.raft.shutdown().await;
        let (checkpoints, log) = (inner.checkpoints.clone(), inner.log.clone());
        inner.shared.close();
        let _ = blocking::spawn(move || close(&checkpoints, &log)).await;
        drop(inner.dir.lock().take());
    }
}

fn validate(txn: &Txn) -> Result<(), StoreError> {
    let mut keys = HashSet::new();
    // Most transactions change only one key and need no check.
    for op in txn.ops.iter().filter(|_| txn.ops.len() > 1) {
        if !keys.insert(op.key()) {
            let key = op.key().escape_ascii();
            return Err(StoreError::Invalid(format!("key {key} is changed twice in one transaction")));
        }
    }
    if txn.compare.iter().filter(|compare| matches!(compare, Compare::Leader(_))).count() > 1 {
        return Err(StoreError::Invalid("a transaction can be bound to one term only".into()));
    }
    let size = txn_size(txn);
    if size > MAX_TXN_BYTES {
        let what = format!("the transaction has {size} bytes, more than the maximum of {MAX_TXN_BYTES}");
        return Err(StoreError::Invalid(what));
    }
    Ok(())
}

/// Waits until raft stops because of an error.
async fn raft_failed(raft: &Raft) -> StoreError {
    let mut server = raft.server_metrics();
    while server.changed().await.is_ok() {}
    let state = raft.metrics().borrow().running_state.clone();
    match state {
        Err(Fatal::Stopped) => std::future::pending().await,
        Err(error) => StoreError::Failed(error.to_string()),
        // Raft stopped without recording a reason.
        Ok(()) => StoreError::Failed("raft has ended unexpectedly".into()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{testing::TempDir, types::Op};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn writes_during_the_sync_of_an_entry_share_the_next_one() {
        let dir = TempDir::new("store-entries");
        let store = Store::open(Config::new(dir.path())).await.unwrap();
        let (before, _) = store.progress();
        let (disk, response) = std::sync::mpsc::channel::<()>();
        store.inner.raft.external_request(move |_| {
            // An error means that the disk responds again.
            let _ = response.recv();
        });
        let waiting = || {
            let queue = store.inner.queue.lock();
            queue.as_ref().map_or(0, |queue| queue.max_capacity() - queue.capacity())
        };
        let mut writes = Vec::new();
        for n in 0..20 {
            let op = Op::Put { key: n.to_string().into(), value: "x".into() };
            let mut write = Box::pin(store.txn(Txn { compare: vec![], ops: vec![op] }));
            assert!(futures::poll!(&mut write).is_pending());
            writes.push(write);
            if n == 0 {
                skep_testing::wait::until("the first write is taken", async || waiting() == 0).await;
            }
            if n == 1 {
                // Enough to take it, if it were not to wait.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        drop(disk);
        for write in writes {
            write.await.unwrap();
        }
        assert_eq!(store.progress().0, before.map(|index| index + 2));
        store.shutdown().await;
    }
}
