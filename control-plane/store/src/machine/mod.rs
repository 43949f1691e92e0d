//! The state machine's interface to raft: applies entries, notifies watchers, and creates and installs snapshots.

use std::sync::Arc;

use openraft::{
    AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, StorageError,
    storage::RaftStateMachine,
};
use parking_lot::Mutex;

use crate::{
    blocking,
    checkpoint::{Checkpoints, Current},
    command::{Command, Reply, Request},
    image::Received,
    raft::{self, Entry, SnapshotMeta, StorageIoError, TypeConfig},
    requests::{Decision, Status},
    shared::{Shared, State},
    snapshot::{SnapshotData, Snapshots},
    types::{LogId, StoredMembership, TxnOutcome},
    wal::{self, Log},
};

/// Applies committed entries.
#[derive(Clone)]
pub(crate) struct Applier {
    pub(crate) shared: Arc<Shared>,
    pub(crate) log: Log,
    pub(crate) checkpoints: Arc<Mutex<Checkpoints>>,
    pub(crate) pending_snapshot: PendingSnapshot,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) history_limit: usize,
}

/// A new checkpoint that raft does not know of yet.
pub(crate) type PendingSnapshot = Arc<Mutex<Option<Current>>>;

/// Describes the snapshot of a state to raft.
pub(crate) fn meta(applied: Option<LogId>, membership: StoredMembership) -> SnapshotMeta {
    let snapshot_id = applied.map_or_else(|| "empty".into(), |id| format!("{}-{}", id.leader_id, id.index));
    SnapshotMeta { last_log_id: applied, last_membership: membership, snapshot_id }
}

/// Applies one entry; returns the reply to each of its commands.
pub(crate) fn apply_entry(state: &mut State, entry: &Entry) -> Vec<Reply> {
    state.applied = Some(entry.log_id);
    match &entry.payload {
        EntryPayload::Blank => Vec::new(),
        EntryPayload::Membership(membership) => {
            state.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
            Vec::new()
        }
        EntryPayload::Normal(batch) => {
            let apply = |command: &Command| match command {
                Command::Request(request) => apply_request(state, &entry.log_id, request),
                command => state.machine.apply(command),
            };
            batch.0.iter().map(apply).collect()
        }
    }
}

/// Applies a request unless it was applied before.
fn apply_request(state: &mut State, id: &LogId, request: &Request) -> Reply {
    match state.requests.look_up(id.index, request) {
        Status::New => {}
        Status::Settled => return Reply::Outdated,
        Status::Decided(Decision::Committed(revision)) => {
            return Reply::Txn(TxnOutcome::Committed { revision });
        }
        Status::Decided(Decision::Conflict(index)) => {
            let index = usize::try_from(index).unwrap_or(usize::MAX);
            let current = request.txn.compare.get(index).and_then(|compare| state.machine.get(compare.key()));
            return Reply::Txn(TxnOutcome::Conflict { index, current });
        }
    }
    // Not remembered: entries of later terms follow, so a repetition gets the same reply.
    let is_over = request.term.is_some_and(|term| term != raft::term(&id.leader_id));
    #[cfg(test)]
    let is_over = is_over && !planted!(OldTermAccepted);
    if is_over {
        return Reply::TermOver;
    }
    let outcome = state.machine.txn(&request.txn);
    let decision = match &outcome {
        TxnOutcome::Committed { revision } => Decision::Committed(*revision),
        TxnOutcome::Conflict { index, .. } => Decision::Conflict(*index as u64),
    };
    state.requests.remember(request.id, decision);
    #[cfg(test)]
    if planted!(ConflictAnsweredAsSuccess) {
        return Reply::Txn(TxnOutcome::Committed { revision: state.machine.revision() });
    }
    Reply::Txn(outcome)
}

impl RaftStateMachine<TypeConfig> for Applier {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError<u64>> {
        let state = self.shared.state.read();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Vec<Reply>>, StorageError<u64>>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut replies = Vec::new();
        for entry in entries {
            // The lock is released after each entry, so that readers are not blocked for long.
            let (from, reply) = {
                let mut state = self.shared.state.write();
                let from = state.machine.revision();
                (from, apply_entry(&mut state, &entry))
            };
            if matches!(entry.payload, EntryPayload::Membership(_)) {
                self.shared.publish_membership();
            }
            self.shared.notify_watchers(from);
            self.log.applied(entry.log_id.index);
            replies.push(reply);
        }
        Ok(replies)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { applier: self.clone(), pending_snapshot: self.pending_snapshot.lock().take() }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotData>, StorageError<u64>> {
        // Called only by openraft's chunked transport, which is not used: an `Assembler` receives snapshots.
        Ok(Box::new(SnapshotData::OnDisk))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotData>,
    ) -> Result<(), StorageError<u64>> {
        let failed = |error: AnyError| StorageIoError::write_snapshot(Some(meta.signature()), error);
        let received = match *snapshot {
            SnapshotData::Received(received) => received,
            // From another member in this process.
            SnapshotData::Source(source) => {
                Box::new(source.copy(self.history_limit).map_err(|e| failed(AnyError::new(&e)))?)
            }
            SnapshotData::OnDisk => return Err(failed(AnyError::error("the snapshot holds no state")).into()),
        };
        if received.applied != meta.last_log_id {
            return Err(failed(AnyError::error("the snapshot is not the one announced")).into());
        }
        self.snapshots.report(meta.last_log_id);
        let (shared, checkpoints) = (self.shared.clone(), self.checkpoints.clone());
        let install = move || {
            // Locked before the state is replaced, so that no checkpoint mixes the old one with the new one.
            let mut checkpoints = checkpoints.lock();
            let Received { machine, requests, applied, membership } = *received;
            #[cfg(test)]
            let requests = if planted!(RequestsMissingInSnapshot) {
                crate::requests::Requests::default()
            } else {
                requests
            };
            #[cfg(test)]
            let membership =
                if planted!(MembershipMissingInSnapshot) { StoredMembership::default() } else { membership };
            let old = {
                let mut state = shared.state.write();
                let pins = state.machine.take_pins();
                let old = std::mem::replace(&mut *state, State { machine, requests, applied, membership });
                state.machine.set_pins(pins);
                old
            };
            shared.wake_all();
            shared.publish_revision();
            shared.publish_membership();
            // Takes long for a large state.
            drop(old);
            checkpoints.replace(&shared)
        };
        match blocking::spawn(install).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(failed(AnyError::new(&error)).into()),
            Err(error) => return Err(failed(AnyError::new(&error)).into()),
        }
        if let Some(id) = &meta.last_log_id {
            self.log.checkpointed(id.index);
        }
        self.log.keep_from(wal::NOTHING);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError<u64>> {
        let Some(source) = self.snapshots.current(&self.shared) else { return Ok(None) };
        let meta = meta(source.applied, source.membership.clone());
        Ok(Some(Snapshot { meta, snapshot: Box::new(SnapshotData::Source(source)) }))
    }
}

/// Reports a checkpoint on disk to raft as its snapshot. The checkpointer writes checkpoints, so that a failed one does not stop raft;
/// one is written here only if raft requests a snapshot by itself.
pub(crate) struct Builder {
    applier: Applier,
    pending_snapshot: Option<Current>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError<u64>> {
        let failed = |error: AnyError| StorageIoError::write_snapshot(None, error);
        let current = match self.pending_snapshot.take() {
            Some(current) => current,
            None => {
                let Applier { shared, checkpoints, .. } = self.applier.clone();
                let write = move || {
                    let mut checkpoints = checkpoints.lock();
                    checkpoints.write(&shared).map(|()| checkpoints.current().cloned())
                };
                let written = blocking::spawn(write).await;
                let current = written.map_err(|e| failed(AnyError::new(&e)))?;
                let current = current.map_err(|e| failed(AnyError::new(&e)))?;
                current.ok_or_else(|| failed(AnyError::error("the checkpoint was not written")))?
            }
        };
        self.applier.snapshots.report(current.applied);
        let meta = meta(current.applied, current.membership);
        Ok(Snapshot { meta, snapshot: Box::new(SnapshotData::OnDisk) })
    }
}

#[cfg(test)]
mod tests;
