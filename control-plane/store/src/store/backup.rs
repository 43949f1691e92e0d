//! Copies of the state for backups, new stores from such copies, and clusters from the only member that is left.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read,
};

use openraft::{BasicNode, Membership};

use super::{
    BoxFuture, Store,
    recovery::{RESTORED_GENERATION, Recovery, recover},
};
use crate::{
    blocking,
    checkpoint::Checkpoints,
    config::Config,
    datadir::{DataDir, DataFormat, RestoreDir},
    error::StoreError,
    identity::{FOUNDER, Identity},
    image,
    machine::apply_entry,
    mvcc::Machine,
    requests::Requests,
    shared::{Shared, State},
    transport::ChunkStream,
    types::{KeyValue, LogId, MemberId, Revision, StoredMembership},
    wal::{self, Log},
};

/// Revisions that are skipped when an earlier state continues. Clients may have seen later revisions than it has, and must not mistake
/// new ones for them: as all of these count as compacted, clients read the state again. A thousand writes a second take 30 years to
/// reach this number.
pub(super) const SKIPPED_REVISIONS: Revision = 1_000_000_000_000;

impl Store {
    /// How often the data has passed through [`Store::restore`] or [`Store::recover`].
    pub fn restores(&self) -> u64 {
        self.revision() / SKIPPED_REVISIONS
    }

    /// The state, with every write that was acknowledged before the call, in the form that [`Store::restore`] reads. Values are encrypted
    /// as on disk. Writes go on meanwhile.
    pub fn snapshot(&self) -> BoxFuture<Result<ChunkStream, StoreError>> {
        let store = self.clone();
        Box::pin(async move {
            store.barrier().await?;
            let (snapshots, shared) = (store.inner.snapshots.clone(), store.inner.shared.clone());
            snapshots.export(shared).await
        })
    }

    /// These keys of a revision, with values encrypted as on disk, for [`crate::read_snapshot`]. [`Store::restore`] refuses them.
    pub fn excerpt(&self, kvs: Vec<KeyValue>, revision: Revision) -> ChunkStream {
        self.inner.snapshots.excerpt(kvs, revision)
    }

    /// As [`Store::snapshot`], of a store that is not open. The snapshot includes every write in the log, even writes that may not have
    /// reached a quorum.
    pub fn snapshot_offline(dir: DataDir, config: Config) -> BoxFuture<Result<ChunkStream, StoreError>> {
        Box::pin(run_blocking(move || {
            let Recovery { dir, shared, snapshots, .. } = read(dir, &config)?;
            Ok(snapshots.export_stopped(shared, dir))
        }))
    }

    /// Makes a new store, alone in a cluster of its own, from what [`Store::snapshot`] returned. Reads and watches of all earlier
    /// revisions fail with [`StoreError::Compacted`], also of those that the former store reached later. `config.dir` is not used, and
    /// `config.cipher` must be able to decrypt the values.
    ///
    /// If this is interrupted, no store opens the directory, and the restore can be repeated.
    pub fn restore(
        dir: RestoreDir,
        config: Config,
        snapshot: Box<dyn Read + Send>,
    ) -> BoxFuture<Result<(), StoreError>> {
        Box::pin(run_blocking(move || restore(dir, &config, snapshot)))
    }

    /// Makes a member of several, whose others are lost, the only member of a new cluster with its data. For earlier revisions,
    /// [`Store::restore`] applies. If the others come back, they do not take it for one of theirs. Returns the last revision before.
    ///
    /// If this is interrupted, it must be repeated.
    pub fn recover(dir: DataDir, config: Config) -> BoxFuture<Result<Revision, StoreError>> {
        Box::pin(run_blocking(move || go_on_alone(dir, &config)))
    }
}

/// Runs work that blocks on the disk.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    blocking::spawn(work).await.unwrap_or_else(|panic| Err(StoreError::Failed(format!("backup: {panic}"))))
}

/// Reads the state of a stopped store from its checkpoint and the whole log.
fn read(dir: DataDir, config: &Config) -> Result<Recovery, StoreError> {
    if dir.format() == DataFormat::New {
        return Err(StoreError::Invalid(format!("{} holds no data", dir.path.display())));
    }
    let recovery = recover(Some(dir), config)?;
    let replayed = replay(&recovery);
    recovery.log.close();
    replayed.map(|()| recovery)
}

/// Applies the entries of the log that the checkpoint does not have.
fn replay(recovery: &Recovery) -> Result<(), StoreError> {
    let mut state = recovery.shared.state.write();
    loop {
        let next = state.applied.map_or(0, |id| id.index + 1);
        let entries = recovery.log.read_from(next)?;
        if entries.is_empty() {
            return Ok(());
        }
        for entry in &entries {
            apply_entry(&mut state, entry);
        }
    }
}

/// The same data as the state of the only member of a cluster, after the entry `applied`.
fn state_alone(
    machine: &Machine,
    applied: LogId,
    (id, address): (MemberId, &str),
    history_limit: usize,
) -> Result<State, StoreError> {
    let kvs = machine.walk(None, machine.revision(), usize::MAX)?;
    let revision = machine.revision().saturating_add(SKIPPED_REVISIONS);
    let nodes = BTreeMap::from([(id, BasicNode::new(address))]);
    let members = Membership::new(vec![BTreeSet::from([id])], nodes);
    Ok(State {
        machine: Machine::restore(history_limit, revision, revision, kvs),
        // Of authors that do not exist any more.
        requests: Requests::default(),
        applied: Some(applied),
        membership: StoredMembership::new(Some(applied), members),
    })
}

fn restore(dir: RestoreDir, config: &Config, mut snapshot: Box<dyn Read + Send>) -> Result<(), StoreError> {
    let (cache, history) = (config.checkpoint_cache_bytes, config.history_bytes);
    let values = dir.prepare(config.cipher.as_ref())?;
    let received = image::read(&mut snapshot, &values, history)?;
    // As if the first entry of a new cluster had all the data. The log does not have it, so members that are added get the state.
    let state = state_alone(&received.machine, LogId::default(), (FOUNDER, ""), history)?;
    drop(received);
    // With a first segment, the loss of the log can be told from a store that has not run yet.
    Log::open_with(&dir.log(), config.segment_bytes, Some(0), 0, wal::NOTHING, &values)?.close();
    write_state(Checkpoints::new(&dir.checkpoint(), cache, &values, RESTORED_GENERATION), state)?;
    dir.complete(&values)
}

fn write_state(mut checkpoints: Checkpoints, state: State) -> Result<(), StoreError> {
    let written = checkpoints.replace_with_earlier(&Shared::new(state));
    checkpoints.close();
    written
}

fn go_on_alone(dir: DataDir, config: &Config) -> Result<Revision, StoreError> {
    let Recovery { dir, identity, shared, checkpoints, .. } = read(dir, config)?;
    let path = dir.path.display();
    let (identity, state) = {
        let state = shared.state.read();
        let members = state.membership.membership();
        let (Some(identity), Some(applied)) = (identity, state.applied) else {
            return Err(StoreError::Invalid(format!("{path} has no data of a cluster of several members")));
        };
        if identity.removed {
            return Err(StoreError::Invalid(format!(
                "{path} is that of a member that was removed, so the others may have later data"
            )));
        }
        if members.nodes().all(|(id, _)| *id == identity.id) {
            return Err(StoreError::Invalid(format!("{path} is that of the only member already")));
        }
        let address = members.get_node(&identity.id).map_or("", |node| node.addr.as_str());
        let state = state_alone(&state.machine, applied, (identity.id, address), config.history_bytes)?;
        (Identity { id: identity.id, ..Identity::founder() }, state)
    };
    // This comes first, so that the former members can never reach this member once it continues alone.
    identity.write(&dir.path)?;
    write_state(checkpoints, state)?;
    Ok(shared.state.read().machine.revision())
}
