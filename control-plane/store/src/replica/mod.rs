//! What a member of a cluster of several stores does beyond raft: it finds the leader, sends it writes and reads, and repeats them when
//! the leader changes.

mod election;
mod leadership;
mod members;
mod read;
mod service;
mod times;
mod write;

use std::{sync::Arc, time::Duration};

use openraft::ServerState;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore, mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

pub use self::service::PeerService;
pub(crate) use self::{leadership::Follower, members::is_voter};
use self::{read::Rounds, times::Times, write::Session};
use crate::{
    datadir::DataDir,
    error::StoreError,
    peer::{Contacts, Peers},
    proposal::Proposal,
    raft::Raft,
    shared::Shared,
    types::{Leadership, LogId, MemberId},
    wal::Log,
};

/// Pause before a request to the leader is repeated.
const RETRY: Duration = Duration::from_millis(50);
/// Appends that raft has at the same time. While the disk is full, it answers none, but their senders go on trying.
const APPENDS: usize = 8;

/// The proposer's queue; none after shutdown.
pub(crate) type Queue = Arc<Mutex<Option<mpsc::Sender<Proposal>>>>;

/// A member of a cluster.
pub(crate) struct Replica {
    pub(crate) peers: Arc<Peers>,
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) log: Log,
    pub(crate) queue: Queue,
    /// None after shutdown.
    pub(crate) dir: Arc<Mutex<Option<DataDir>>>,
    pub(crate) leadership: Arc<watch::Sender<Leadership>>,
    /// Whether writes fail because there has been no quorum for a while.
    pub(crate) outage: Arc<watch::Sender<bool>>,
    pub(crate) history_limit: usize,
    /// Free unless a snapshot is received or installed.
    pub(crate) installing: Arc<Semaphore>,
    pub(crate) appends: Arc<Semaphore>,
    stop: watch::Receiver<bool>,
    /// The last entry that this member had when it started.
    recovered: Option<LogId>,
    times: Mutex<Times>,
    /// Makes the [`Follower`] check the other members at once.
    wake: Notify,
    /// Asks the [`Follower`] to let another member lead; the reply says whether another member was told.
    resignation: Mutex<Option<oneshot::Sender<bool>>>,
    session: Session,
    /// Confirmations of this leader by a quorum.
    confirmations: Arc<Rounds>,
    /// Read requests to the leader.
    reads: Arc<Rounds>,
    /// Locked while the members are changed.
    changes: tokio::sync::Mutex<()>,
}

/// What a [`Replica`] is made of.
pub(crate) struct Parts {
    pub(crate) peers: Arc<Peers>,
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) log: Log,
    pub(crate) queue: Queue,
    pub(crate) dir: Arc<Mutex<Option<DataDir>>>,
    pub(crate) leadership: Arc<watch::Sender<Leadership>>,
    pub(crate) outage: Arc<watch::Sender<bool>>,
    pub(crate) history_limit: usize,
    pub(crate) stop: watch::Receiver<bool>,
}

/// The member that leads.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Leader {
    id: MemberId,
    address: String,
}

impl Replica {
    pub(crate) fn new(parts: Parts) -> Arc<Replica> {
        let Parts { peers, raft, shared, log, queue, dir, leadership, outage, history_limit, stop } = parts;
        let recovered = log.last();
        Arc::new(Replica {
            peers,
            raft,
            shared,
            log,
            queue,
            dir,
            leadership,
            outage,
            history_limit,
            installing: Arc::new(Semaphore::new(1)),
            appends: Arc::new(Semaphore::new(APPENDS)),
            stop,
            recovered,
            times: Mutex::new(Times::new(Instant::now())),
            wake: Notify::new(),
            resignation: Mutex::default(),
            session: Session::new(),
            confirmations: Rounds::new(),
            reads: Rounds::new(),
            changes: tokio::sync::Mutex::default(),
        })
    }

    /// Whether this member leads and there is no other.
    pub(crate) fn is_alone(&self) -> bool {
        let server = self.raft.server_metrics();
        let server = server.borrow();
        server.state == ServerState::Leader
            && server.membership_config.nodes().all(|(id, _)| *id == server.id)
    }

    /// Whether this member leads, as far as it knows.
    pub(crate) fn leads(&self) -> bool {
        self.raft.server_metrics().borrow().state == ServerState::Leader
    }

    fn leader(&self) -> Option<Leader> {
        let server = self.raft.server_metrics();
        let server = server.borrow();
        let id = server.current_leader?;
        let member = server.membership_config.membership().get_node(&id)?;
        Some(Leader { id, address: member.addr.clone() })
    }

    /// Waits until there is a leader. Otherwise returns the reason.
    async fn wait_for_leader(&self, deadline: Instant) -> Result<Leader, String> {
        let mut server = self.raft.server_metrics();
        loop {
            server.mark_unchanged();
            if let Some(leader) = self.leader() {
                return Ok(leader);
            }
            tokio::select! {
                changed = server.changed() => changed.map_err(|_| "the store is shut down")?,
                () = tokio::time::sleep_until(deadline) => return Err(self.describe_outage()),
            }
        }
    }

    /// The outcome of `call`, unless another member leads before.
    async fn unless_replaced<T>(
        &self,
        leader: &Leader,
        call: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let mut server = self.raft.server_metrics();
        tokio::select! {
            biased;
            outcome = call => {
                if outcome.is_err() {
                    self.doubt(leader.id);
                }
                outcome
            }
            _ = server.wait_for(|now| now.current_leader != Some(leader.id)) => {
                Err("the leader has changed".into())
            }
        }
    }

    /// Waits a moment before a request is repeated, but not longer than until there is another leader.
    async fn pause(&self) {
        let mut server = self.raft.server_metrics();
        server.mark_unchanged();
        tokio::select! {
            () = sleep(RETRY) => {}
            Ok(()) = server.changed() => {}
        }
    }

    /// If this member leads, lets another one do so. Returns when that one leads, or if none can.
    pub(crate) async fn hand_over(&self) {
        if !self.leads() || self.is_alone() || self.log.failure().is_some() {
            return;
        }
        let (done, known) = oneshot::channel();
        *self.resignation.lock() = Some(done);
        self.wake.notify_one();
        let mut server = self.raft.server_metrics();
        let replaced = async {
            if known.await.unwrap_or(false) {
                let own = self.peers.id();
                // An error means that raft has stopped.
                let _ = server.wait_for(|now| now.current_leader.is_some_and(|leader| leader != own)).await;
            }
        };
        // Otherwise the other members wait for the election timeout.
        let _ = timeout(self.peers.timing.heartbeat * 5, replaced).await;
    }

    /// Ends a moment after the store is told to stop, in which writes can still be completed.
    pub(crate) async fn stopped(&self) {
        let mut stop = self.stop.clone();
        // An error means that the store was dropped.
        let _ = stop.wait_for(|stop| *stop).await;
        tokio::time::sleep(self.peers.timing.heartbeat * 2).await;
    }

    /// The error for a request that failed for this reason.
    fn error(&self, reason: String) -> StoreError {
        match self.log.failure() {
            _ if self.shared.closed() => StoreError::Closed,
            Some(failure) => StoreError::Failed(failure.to_string()),
            None => StoreError::Failed(reason),
        }
    }

    /// Records a message from a leader.
    pub(crate) fn heard_leader(&self) {
        self.times.lock().hear(Instant::now());
    }

    /// Records that this member votes, for itself or another one.
    pub(crate) fn record_vote(&self) {
        self.times.lock().voted = Instant::now();
    }

    /// Records the start or the end of a snapshot's installation.
    pub(crate) fn set_installing(&self, installing: bool) {
        self.times.lock().installing = installing;
    }

    /// Why writes fail, if there has been no quorum for a while.
    pub(crate) fn outage(&self) -> Option<String> {
        let lacks_quorum = self.times.lock().lacks_quorum(&self.peers.timing);
        (lacks_quorum || self.peers.is_removed()).then(|| self.describe_outage())
    }

    /// Waits until writes fail because there has been no quorum for a while; returns the reason.
    async fn outage_begins(&self) -> String {
        let mut changes = self.outage.subscribe();
        loop {
            if let Some(reason) = self.outage() {
                return reason;
            }
            // Cannot fail, because `self` has the sender.
            let _ = changes.changed().await;
        }
    }

    /// Tells those who wait for it whether there is an outage.
    fn publish_outage(&self) {
        let is_out = self.outage().is_some();
        self.outage.send_if_modified(|known| std::mem::replace(known, is_out) != is_out);
    }

    fn describe_outage(&self) -> String {
        let server = self.raft.server_metrics();
        let server = server.borrow();
        let membership = server.membership_config.membership();
        let voters: Vec<MemberId> = membership.voter_ids().collect();
        if self.peers.is_removed() {
            return "this member was removed from its cluster".into();
        }
        if voters.is_empty() {
            return "this member was not added to a cluster yet".into();
        }
        // Then this member neither hears the others nor asks them.
        if let Some(full) = self.log.full() {
            return full.to_string();
        }
        let contacts = self.peers.contacts.lock();
        let silent: Vec<String> = voters
            .iter()
            .filter(|id| **id != server.id && self.is_silent(&contacts, **id))
            .filter_map(|id| membership.get_node(id))
            .map(|member| member.addr.clone())
            .collect();
        if silent.is_empty() {
            return "no quorum: the members have not agreed on a leader yet".into();
        }
        format!(
            "no quorum: {} of {} members do not answer: {}",
            silent.len(),
            voters.len(),
            silent.join(", ")
        )
    }

    /// Whether a member has not answered for a while.
    fn is_silent(&self, contacts: &Contacts, member: MemberId) -> bool {
        contacts.answered(member).is_none_or(|at| at.elapsed() > self.peers.timing.isolation)
    }

    /// On the leader: how long ago each other member last answered, in this term.
    pub(crate) fn contacts(&self) -> Vec<(MemberId, Option<Duration>)> {
        let Some(since) = self.times.lock().leading else { return Vec::new() };
        let server = self.raft.server_metrics();
        let server = server.borrow();
        let contacts = self.peers.contacts.lock();
        let others = server.membership_config.nodes().map(|(id, _)| *id).filter(|id| *id != server.id);
        others
            .map(|id| (id, contacts.answered(id).filter(|at| *at >= since).map(|at| at.elapsed())))
            .collect()
    }
}
