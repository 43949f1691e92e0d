//! Writes checkpoints periodically, when the log has grown and after many deletions, and truncates the log afterwards.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    blocking, checkpoint::Checkpoints, error::StoreError, machine::PendingSnapshot, raft::Raft,
    replica::Replica, shared::Shared, snapshot::Snapshots, wal::Log,
};

/// At most this many times [`Checkpointer::bytes`] of the log stay for other members.
const MAX_KEPT: u64 = 16;
/// Time limit for the report of a checkpoint to raft.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// On shutdown, a checkpoint is written if the log has grown by this fraction of [`Checkpointer::bytes`].
const FINAL_CHECKPOINT_FRACTION: u64 = 8;
/// Interval at which the deleted keys are counted.
const DELETIONS_CHECK: Duration = Duration::from_secs(120);

/// The task that writes checkpoints.
pub(crate) struct Checkpointer {
    pub(crate) shared: Arc<Shared>,
    pub(crate) log: Log,
    pub(crate) raft: Raft,
    pub(crate) checkpoints: Arc<Mutex<Checkpoints>>,
    pub(crate) pending_snapshot: PendingSnapshot,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) bytes: u64,
    pub(crate) interval: Duration,
    /// Time between choosing the state for a checkpoint and writing it.
    pub(crate) delay: Duration,
    /// Present if other members may need the log.
    pub(crate) replica: Option<Arc<Replica>>,
}

impl Checkpointer {
    /// Runs until `stop` is true; then writes a final checkpoint if the next start would replay a long log otherwise,
    /// unless the history is to survive.
    pub(crate) async fn run(self, mut stop: watch::Receiver<bool>) {
        let mut written = 0;
        loop {
            let idle = tokio::select! {
                // Drops the returned guard at once: a future that holds it is not `Send`.
                () = async { drop(stop.wait_for(|stop| *stop).await) } => break,
                () = self.log.runs_short() => {
                    self.make_room().await;
                    continue;
                }
                () = self.log.wait_for_written_bytes(written + self.bytes) => false,
                () = tokio::time::sleep(self.interval) => true,
                () = self.many_deleted() => true,
            };
            // Commands that change no key take space, too.
            if idle && !self.shared.state.read().machine.is_dirty() {
                continue;
            }
            written = self.log.written_bytes();
            if !self.delay.is_zero() {
                tokio::select! {
                    () = async { drop(stop.wait_for(|stop| *stop).await) } => break,
                    () = self.choose_and_wait() => {}
                }
            }
            // An open database keeps thousands of pages in memory, whatever the size of its cache. That only pays if it is soon needed again.
            match self.checkpoint(idle || !self.delay.is_zero()).await {
                Ok(()) => self.keep_earlier().await,
                // The log still has all entries, so no data is lost, but the disk fills up.
                Err(error) => {
                    tracing::error!(%error, "cannot write a checkpoint; the log is not truncated until one succeeds: check free disk space")
                }
            }
        }
        if self.delay.is_zero()
            && self.log.failure().is_none()
            && self.log.written_bytes() - written >= self.bytes / FINAL_CHECKPOINT_FRACTION
            && let Err(error) = self.checkpoint(true).await
        {
            tracing::warn!(%error, "cannot write the final checkpoint; the next start replays the log");
        }
    }

    /// Waits until a checkpoint is worth the memory of the deleted keys, which an idle store would keep for hours.
    async fn many_deleted(&self) {
        loop {
            tokio::time::sleep(DELETIONS_CHECK).await;
            if self.shared.state.read().machine.holds_many_deleted() {
                return;
            }
        }
    }

    /// Chooses the state for the next checkpoint, and waits until the log has enough history after it.
    async fn choose_and_wait(&self) {
        let (shared, checkpoints) = (self.shared.clone(), self.checkpoints.clone());
        // After a panic, the checkpoint has the later state.
        let _ = blocking::spawn(move || checkpoints.lock().choose(&shared)).await;
        let bytes = {
            let machine = &self.shared.state.read().machine;
            machine.live_bytes().max(self.bytes).min(machine.history_limit() as u64 / 2)
        };
        tokio::select! {
            () = self.log.runs_short() => self.make_room().await,
            () = self.log.wait_for_written_bytes(self.log.written_bytes() + bytes) => {}
            () = tokio::time::sleep(self.delay) => {}
        }
    }

    async fn checkpoint(&self, closes_database: bool) -> Result<(), StoreError> {
        #[cfg(test)]
        if planted!(LogPurgedBeforeCheckpoint) {
            let applied = self.shared.state.read().applied;
            if let Some(id) = applied {
                self.log.checkpointed(id.index);
                self.log.keep_from(crate::wal::NOTHING);
                self.log.remove_segments(id.index);
            }
        }
        let (shared, checkpoints) = (self.shared.clone(), self.checkpoints.clone());
        let write = move || {
            let mut checkpoints = checkpoints.lock();
            let result = checkpoints.write(&shared);
            if closes_database {
                checkpoints.close_database();
            }
            result.map(|()| checkpoints.current().cloned())
        };
        let current = blocking::spawn(write)
            .await
            .unwrap_or_else(|panic| Err(StoreError::Failed(format!("checkpoint: {panic}"))))?;
        if let Some(current) = current
            && let Some(id) = current.applied
        {
            self.log.checkpointed(id.index);
            *self.pending_snapshot.lock() = Some(current);
            // Raft purges its log up to the snapshot, if this store is alone. An error means that it is shutting down.
            let _ = self.raft.trigger().snapshot().await;
            if let Some(replica) = &self.replica {
                self.purge(id.index, replica.is_alone()).await;
            }
        }
        Ok(())
    }

    /// The last entry that other members do not need. As much of the log stays as there is data, because a snapshot takes less time than a
    /// longer log, and what follows a snapshot that is being sent.
    fn dispensable(&self, index: u64) -> Option<u64> {
        let data = self.shared.state.read().machine.live_bytes();
        let limit = self.bytes.saturating_mul(MAX_KEPT);
        let upto = self.log.beyond_bytes(index, data.clamp(self.bytes / 2, limit))?;
        let Some(sent) = self.snapshots.oldest() else { return Some(upto) };
        Some(upto.min(sent).max(self.log.beyond_bytes(index, limit).unwrap_or_default()))
    }

    /// Purges the log up to the checkpoint, except for what other members may need.
    async fn purge(&self, index: u64, alone: bool) {
        let upto = if alone { Some(index) } else { self.dispensable(index) };
        let Some(upto) = upto else { return };
        let mut metrics = self.raft.metrics();
        // Raft purges nothing beyond the snapshot that it knows.
        let reported = metrics
            .wait_for(|now| now.running_state.is_err() || now.snapshot.is_some_and(|id| id.index >= index));
        let _ = tokio::time::timeout(REPORT_TIMEOUT, reported).await;
        let _ = self.raft.trigger().purge_log(upto).await;
    }
}

impl Checkpointer {
    /// Frees disk space for writes: removes the earlier state and the log that only this state needs.
    async fn make_room(&self) {
        let checkpoints = self.checkpoints.clone();
        match blocking::spawn(move || checkpoints.lock().remove_earlier()).await {
            Ok(Ok(true)) => {
                self.log.keep_from(crate::wal::NOTHING);
                self.log.wake_writer();
            }
            Ok(Err(error)) => tracing::warn!(%error, "cannot free the space of the earlier state for writes"),
            _ => {}
        }
    }

    /// Replaces the earlier state when the log since then has become longer than the data.
    async fn keep_earlier(&self) {
        let data = self.shared.state.read().machine.live_bytes();
        if self.log.kept_bytes().is_some_and(|kept| kept <= data.max(self.bytes)) {
            return;
        }
        let (shared, checkpoints) = (self.shared.clone(), self.checkpoints.clone());
        let write = move || {
            let checkpoints = checkpoints.lock();
            (checkpoints.keep_earlier(&shared), checkpoints.first_needed())
        };
        let written = match blocking::spawn(write).await {
            Ok((written, needed)) => {
                self.log.keep_from(needed);
                written
            }
            Err(panic) => Err(StoreError::Failed(format!("earlier state: {panic}"))),
        };
        if let Err(error) = written {
            tracing::warn!(%error, "cannot replace the earlier state, which is there in case the checkpoint is damaged: check free disk space");
        }
    }
}
