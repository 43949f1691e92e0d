//! Starts a store: raft, and the tasks beside it.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use openraft::{BasicNode, ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::{
    Inner, Store, close,
    recovery::{self, Recovery},
};
use crate::{
    blocking,
    checkpointer::Checkpointer,
    config::Config,
    datadir::{DataDir, RestoreDir},
    error::StoreError,
    identity::FOUNDER,
    machine::{self, Applier},
    peer::{Network, Peers},
    proposer::{self, Proposer},
    raft::{self, Raft},
    replica::{Follower, Parts, Replica},
    shared::Shared,
    types::{Leadership, MemberId},
    wal,
};

/// Timeout for this member to become leader. It is the only voter, so only a very slow disk takes seconds.
const LEADER_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which compacted history is freed.
const FREEING: Duration = Duration::from_secs(30);

impl Store {
    /// Whether a directory has a log or a checkpoint, or is being restored.
    pub fn has_data(dir: &Path) -> bool {
        let has_log = wal::count_segments(&dir.join("log")).is_ok_and(|count| count > 0);
        has_log || dir.join("checkpoint/current").exists() || RestoreDir::is_interrupted(dir)
    }

    pub(super) async fn start(dir: Option<DataDir>, config: Config) -> Result<Store, StoreError> {
        let settings = config.clone();
        let recovered = blocking::spawn(move || recovery::recover(dir, &settings))
            .await
            .unwrap_or_else(|panic| Err(StoreError::Failed(format!("recovery: {panic}"))))?;
        let Recovery { dir, identity, shared, checkpoints, snapshots, log } = recovered;
        if config.reserve_bytes > 0 {
            log.keep_reserve(config.reserve_bytes);
        }
        let exported = snapshots.clone();
        let id = identity.map_or(FOUNDER, |identity| identity.id);
        let needs_election = dir.is_shared();
        // A leader that goes on after its start is what makes them show.
        #[cfg(test)]
        let needs_election =
            needs_election && !planted!(ReadBeforeRecovery) && !planted!(ReadBeforeFirstCommit);
        if needs_election {
            log.forget_leadership(id);
        }
        let peers = config.replication.as_ref().zip(identity).map(|(replication, identity)| {
            Peers::new(replication, &config.timing, &dir.path, identity, &shared)
        });
        let checkpoints = Arc::new(Mutex::new(checkpoints));
        let pending_snapshot = machine::PendingSnapshot::default();
        let applier = Applier {
            shared: shared.clone(),
            log: log.clone(),
            checkpoints: checkpoints.clone(),
            pending_snapshot: pending_snapshot.clone(),
            snapshots: snapshots.clone(),
            history_limit: config.history_bytes,
        };
        let network = Network { peers: peers.clone(), log: log.clone() };
        let (raft, leads) = match start_raft(&config, id, network, applier).await {
            Ok(started) => started,
            Err(error) => {
                // All writes must end before the directory is unlocked.
                let _ = blocking::spawn(move || close(&checkpoints, &log)).await;
                return Err(error);
            }
        };

        let (proposals, queued) = mpsc::channel(proposer::QUEUE_CAPACITY);
        let queue = Arc::new(Mutex::new(Some(proposals)));
        let (stop, stopped) = watch::channel(false);
        let dir = Arc::new(Mutex::new(Some(dir)));
        let leadership = Arc::new(watch::Sender::new(Leadership::default()));
        let outage = Arc::new(watch::Sender::new(false));
        let replica = peers.map(|peers| {
            Replica::new(Parts {
                peers,
                raft: raft.clone(),
                shared: shared.clone(),
                log: log.clone(),
                queue: queue.clone(),
                dir: dir.clone(),
                leadership: leadership.clone(),
                outage: outage.clone(),
                history_limit: config.history_bytes,
                stop: stopped.clone(),
            })
        });
        let checkpointer = Checkpointer {
            shared: shared.clone(),
            log: log.clone(),
            raft: raft.clone(),
            checkpoints: checkpoints.clone(),
            pending_snapshot,
            snapshots,
            bytes: config.checkpoint_bytes,
            interval: config.checkpoint_interval,
            delay: config.lasting_history,
            replica: replica.clone(),
        };
        let proposer = Proposer {
            raft: raft.clone(),
            log: log.clone(),
            leadership: leadership.clone(),
            replica: replica.clone(),
        };
        let tasks = vec![
            tokio::spawn(proposer.run(queued)),
            tokio::spawn(checkpointer.run(stopped.clone())),
            tokio::spawn(free_history(shared.clone(), stopped.clone())),
        ];
        let inner = Inner {
            id,
            shared,
            log,
            checkpoints,
            snapshots: exported,
            raft,
            replica: replica.clone(),
            leadership,
            outage,
            queue,
            stop,
            tasks: Mutex::new(tasks),
            dir,
        };
        let store = Store { inner: Arc::new(inner) };
        if leads {
            if let Err(error) = store.confirm_leadership().await {
                // Dropping the store would unlock the directory only after this function has returned.
                store.shutdown().await;
                return Err(error);
            }
            let leader = store.inner.raft.server_metrics().borrow().vote.leader_id;
            let term = Some(raft::term(&leader));
            store.inner.leadership.send_replace(Leadership { leader: Some(id), term });
        }
        if let Some(replica) = replica {
            let mut tasks = store.inner.tasks.lock();
            tasks.push(tokio::spawn(replica.clone().announce()));
            tasks.push(tokio::spawn(Follower::new(replica).run(stopped)));
        }
        Ok(store)
    }
}

/// Frees compacted history until `stop` is true. Each write frees only a part, so an idle store would keep it for hours.
async fn free_history(shared: Arc<Shared>, mut stop: watch::Receiver<bool>) {
    while tokio::time::timeout(FREEING, stop.wait_for(|stop| *stop)).await.is_err() {
        while shared.state.write().machine.free_dropped() {
            tokio::task::yield_now().await;
        }
    }
}

/// Starts raft. Returns it with whether this member leads, which it does if there is no other.
async fn start_raft(
    config: &Config,
    id: MemberId,
    network: Network,
    applier: Applier,
) -> Result<(Raft, bool), StoreError> {
    let log = applier.log.clone();
    let to_error = |what: String| match log.failure().or_else(|| log.full()) {
        Some(failure) => StoreError::Failed(failure.to_string()),
        None => StoreError::Failed(what),
    };
    let raft_config = raft_config(config).map_err(&to_error)?;
    let raft = Raft::new(id, Arc::new(raft_config), network, log.clone(), applier)
        .await
        .map_err(|e| to_error(e.to_string()))?;
    let address = config.replication.as_ref().map(|replication| replication.address.as_str());
    match lead_if_alone(&raft, id, address, &to_error).await {
        Ok(leads) => Ok((raft, leads)),
        Err(error) => {
            let _ = raft.shutdown().await;
            Err(error)
        }
    }
}

fn raft_config(config: &Config) -> Result<openraft::Config, String> {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let timing = &config.timing;
    let base = openraft::Config {
        cluster_name: "skep".into(),
        // A single voter needs neither heartbeats nor elections. A member of a cluster switches heartbeats on, and decides itself when
        // it wants to lead.
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: 500,
        election_timeout_min: 1500,
        election_timeout_max: 3000,
        // The checkpointer decides when to write checkpoints.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: 0,
        ..openraft::Config::default()
    };
    let config = match &config.replication {
        None => base,
        Some(_) => openraft::Config {
            heartbeat_interval: ms(timing.heartbeat),
            // Votes may take this long, with a sync of the disk. It must be less than the next one, the lease that raft itself grants.
            election_timeout_min: ms(timing.election.1).saturating_sub(1),
            election_timeout_max: ms(timing.election.1),
            // The checkpointer also decides how much of the log is purged.
            max_in_snapshot_log_to_keep: u64::MAX,
            ..base
        },
    };
    config.validate().map_err(|e| e.to_string())
}

/// Makes this member the leader if there is no other; returns whether it leads. A new member of a cluster waits instead. `address` is
/// missing without replication.
async fn lead_if_alone(
    raft: &Raft,
    id: MemberId,
    address: Option<&str>,
    to_error: impl Fn(String) -> StoreError,
) -> Result<bool, StoreError> {
    let members = raft.with_raft_state(|state| state.membership_state.effective().membership().clone());
    let members = members.await.map_err(|e| to_error(e.to_string()))?;
    let has_others = members.nodes().any(|(other, _)| *other != id);
    let waits = id != FOUNDER && members.nodes().next().is_none();
    if has_others || waits {
        return match address {
            Some(_) => Ok(false),
            None => Err(StoreError::Invalid(
                "the directory is that of a member of several: open it as one".into(),
            )),
        };
    }
    let lead = async {
        // On an existing directory, initialize would fail and log an error.
        if !raft.is_initialized().await.map_err(|e| e.to_string())? {
            let members = BTreeMap::from([(id, BasicNode::new(address.unwrap_or_default()))]);
            raft.initialize(members).await.map_err(|e| e.to_string())?;
        }
        // The last leader may have been a member that was removed.
        if raft.current_leader().await != Some(id) {
            raft.trigger().elect().await.map_err(|e| e.to_string())?;
        }
        raft.wait(Some(LEADER_TIMEOUT))
            .state(ServerState::Leader, "the only voter becomes leader")
            .await
            .map(drop)
            .map_err(|e| e.to_string())
    };
    lead.await.map(|()| true).map_err(to_error)
}
