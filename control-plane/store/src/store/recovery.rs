//! Opens a data directory and reads the state from checkpoint and log.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{
    blocking,
    checkpoint::{Checkpoints, Current, earlier},
    cipher::cipher_error,
    codec::Values,
    config::Config,
    datadir::{DataDir, DataFormat},
    error::StoreError,
    identity::{FOUNDER, Identity},
    image::Received,
    shared::{Shared, State},
    snapshot::Snapshots,
    wal::{self, Log},
};

/// Generation of the database that a restore writes. Releases up to 0.3.0 wrote the generation before it, and no log.
pub(super) const RESTORED_GENERATION: u64 = 2;

/// An open data directory.
pub(super) struct Recovery {
    pub(super) dir: DataDir,
    /// None for a store that never took part in a cluster.
    pub(super) identity: Option<Identity>,
    pub(super) shared: Arc<Shared>,
    pub(super) checkpoints: Checkpoints,
    pub(super) snapshots: Arc<Snapshots>,
    pub(super) log: Log,
}

/// Recovers the state from `dir`, or from the directory in `config`, which is then locked.
pub(super) fn recover(dir: Option<DataDir>, config: &Config) -> Result<Recovery, StoreError> {
    let mut dir = match dir {
        Some(dir) => dir,
        None => DataDir::lock(&config.dir)?,
    };
    let identity = identity(&dir, config)?;
    let values = dir.prepare(config.cipher.as_ref(), identity.is_some_and(|own| own.id != FOUNDER))?;
    let sub = |name: &str| -> PathBuf { Path::new(&dir.path).join(name) };
    let snapshots = Snapshots::open(sub("snapshot"), values.clone())?;
    let checkpoint_dir = sub("checkpoint");
    let needed = earlier::first_needed(&checkpoint_dir);
    let files = Files { checkpoints: checkpoint_dir, log: sub("log"), needed, values, config };
    let opened = match files.open() {
        // The database writes a file when it is opened, for which the disk may lack space.
        Err(StoreError::Io { .. }) if wal::release_reserve(&files.log) => files.open(),
        opened => opened,
    };
    let Basis { log, checkpoints, state } = match opened {
        // A damaged disk also causes I/O errors.
        Err(error @ (StoreError::Corrupt { .. } | StoreError::Io { .. })) => {
            // A loss of power damages nothing, so the simulation must not need the earlier state.
            #[cfg(test)]
            if crate::simulation::is_running() {
                return Err(error);
            }
            let earlier = files.open_earlier().map_err(|_| match files.values.refusal() {
                Some(reason) => cipher_error(&dir.path, reason),
                None => error.clone(),
            })?;
            tracing::warn!(%error, "the store continues from an earlier checkpoint and the log since then, so nothing is lost: check the disk");
            earlier
        }
        opened => opened?,
    };
    // No entry of the log skips revisions, so a new member must get the state instead of replaying the log from its start.
    if state.machine.revision() >= super::backup::SKIPPED_REVISIONS {
        log.hide_start();
    }
    Ok(Recovery { dir, identity, shared: Shared::new(state), checkpoints, snapshots, log })
}

/// The files with the state.
struct Files<'a> {
    checkpoints: PathBuf,
    log: PathBuf,
    /// The first entry that the earlier state needs.
    needed: u64,
    values: Values,
    config: &'a Config,
}

/// A state and the log that continues it.
struct Basis {
    log: Log,
    checkpoints: Checkpoints,
    state: State,
}

impl Files<'_> {
    fn open(&self) -> Result<Basis, StoreError> {
        let Files { checkpoints: dir, config, values, .. } = self;
        let current = Current::read(dir)?;
        let has_others = current.as_ref().is_some_and(|current| current.membership.nodes().count() > 1);
        let checkpointed = current.and_then(|current| current.applied).map(|id| id.index);
        // Read in parallel, as both take about the same time.
        let (checkpoint, log) = blocking::both(
            || Checkpoints::open(dir, config.checkpoint_cache_bytes, config.history_bytes, values),
            || self.open_log(checkpointed, if has_others { config.checkpoint_bytes } else { 0 }),
        );
        let checkpoint = checkpoint.unwrap_or_else(|_| {
            let what = "its database cannot be read".into();
            Err(StoreError::Corrupt { path: dir.clone(), offset: 0, what })
        });
        let log = log?;
        match checkpoint {
            Ok((checkpoints, state)) => self.connect(log, checkpoints, state),
            Err(error) => {
                log.close();
                Err(error)
            }
        }
    }

    /// Opens the earlier state, and the log since then.
    fn open_earlier(&self) -> Result<Basis, StoreError> {
        let Files { checkpoints: dir, config, values, .. } = self;
        let Received { machine, requests, applied, membership } =
            earlier::read(dir, values, config.history_bytes)?;
        let generation = Checkpoints::free_generation(dir)?;
        let checkpoints = Checkpoints::new(dir, config.checkpoint_cache_bytes, values, generation);
        // What the checkpoint had must be in the log.
        let reached = Current::read(dir).ok().flatten().and_then(|current| current.applied);
        let log = self.open_log(applied.map(|id| id.index), 0)?;
        if log.last().max(applied) < reached {
            log.close();
            return Err(self.log_error("it ends before the checkpoint".to_owned()));
        }
        self.connect(log, checkpoints, State { machine, requests, applied, membership })
    }

    fn open_log(&self, checkpointed: Option<u64>, keep: u64) -> Result<Log, StoreError> {
        // There is none yet in a new store, or in one that a release up to 0.3.0 has restored.
        let generation = Checkpoints::free_generation(&self.checkpoints)?;
        let may_be_empty = matches!((checkpointed, generation), (None, 1) | (Some(0), RESTORED_GENERATION));
        if !may_be_empty && wal::count_segments(&self.log)? == 0 {
            return Err(self.log_error("it is empty, but there are checkpoints".to_owned()));
        }
        Log::open_with(&self.log, self.config.segment_bytes, checkpointed, keep, self.needed, &self.values)
    }

    /// Fails if the log has a gap after the state.
    fn connect(&self, log: Log, checkpoints: Checkpoints, state: State) -> Result<Basis, StoreError> {
        let (first, applied) = (log.first_index(), state.applied.map(|id| id.index));
        if first <= applied.map_or(0, |index| index + 1) {
            return Ok(Basis { log, checkpoints, state });
        }
        log.close();
        let checkpoint = applied.map_or_else(
            || "there is no checkpoint".to_owned(),
            |index| format!("the checkpoint ends with entry {index}"),
        );
        Err(self.log_error(format!("the log begins with entry {first}, but {checkpoint}")))
    }

    fn log_error(&self, what: String) -> StoreError {
        StoreError::Corrupt { path: self.log.clone(), offset: 0, what }
    }
}

/// Reads which member the directory is. A new member of a cluster gets its number before it contacts the others.
fn identity(dir: &DataDir, config: &Config) -> Result<Option<Identity>, StoreError> {
    let known = Identity::read(&dir.path)?;
    if known.is_none() && dir.is_shared() {
        return Err(Identity::missing(&dir.path));
    }
    let Some(replication) = config.replication.as_ref().filter(|_| known.is_none()) else { return Ok(known) };
    let joins = replication.join && dir.format() == DataFormat::New;
    let identity = if joins { Identity::joining() } else { Identity::founder() };
    #[cfg(test)]
    let identity = if joins && planted!(MemberIdReused) {
        let id = u64::from(crc32fast::hash(replication.address.as_bytes())) + 1000;
        Identity { id, ..identity }
    } else {
        identity
    };
    identity.write(&dir.path)?;
    Ok(Some(identity))
}
