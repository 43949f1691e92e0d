//! Answers the messages of other members.

use std::{
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures::StreamExt;
use openraft::{Snapshot, raft::AppendEntriesRequest};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc, oneshot},
    time::timeout,
};

use crate::{
    blocking,
    command::Command,
    error::StoreError,
    image::{self, Assembler, Received, Splitter},
    machine,
    peer::{Answer, Envelope, MESSAGE, Message, SnapshotState},
    proposal::Proposal,
    raft::{TypeConfig, Vote},
    replica::Replica,
    snapshot::SnapshotData,
    transport::ChunkStream,
    types::{LogId, StoredMembership},
};

/// Pieces of a snapshot that wait to be decoded.
const PIECES: usize = 4;

/// Answers the messages of other members. Clones answer for the same store, and do not keep it open.
#[derive(Clone)]
pub struct PeerService {
    replica: Weak<Replica>,
    /// The member that has sent the last message; 0 if there was none.
    sender: Arc<AtomicU64>,
}

impl fmt::Debug for PeerService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerService").finish_non_exhaustive()
    }
}

/// Whether the sender was removed: this member has applied a later membership, without the sender.
fn is_removed(membership: &StoredMembership, envelope: &Envelope) -> bool {
    let entry = membership.log_id().map_or(0, |entry| entry.index + 1);
    envelope.membership > 0
        && entry > envelope.membership
        && membership.membership().get_node(&envelope.sender).is_none()
}

impl PeerService {
    /// The service of a store, which refuses all messages if the store takes no part in a cluster.
    pub(crate) fn new(replica: Option<&Arc<Replica>>) -> PeerService {
        PeerService { replica: replica.map_or_else(Weak::new, Arc::downgrade), sender: Arc::default() }
    }

    /// The same service for one connection, whose end [`PeerService::disconnected`] reports.
    #[must_use]
    pub fn connection(&self) -> PeerService {
        PeerService { replica: self.replica.clone(), sender: Arc::default() }
    }

    /// Reports that the connection was closed. If it came from the leader, this member probes the leader.
    pub fn disconnected(&self) {
        if let Ok(replica) = self.replica() {
            replica.doubt(self.sender.load(Ordering::Relaxed));
        }
    }

    fn replica(&self) -> Result<Arc<Replica>, String> {
        let replica = self.replica.upgrade().filter(|replica| !replica.shared.closed());
        replica.ok_or_else(|| "the store is shut down, or takes no part in a cluster".into())
    }

    /// Answers one message.
    ///
    /// # Errors
    /// If the message is invalid or addressed to another member.
    pub async fn answer(&self, message: Bytes) -> Result<Bytes, String> {
        let replica = self.replica()?;
        let (envelope, message) = Message::decode(&message).map_err(|e| e.to_string())?;
        let answer = match admit(&replica, &envelope).await? {
            Some(refusal) => refusal,
            None => {
                self.sender.store(envelope.sender, Ordering::Relaxed);
                answer(&replica, message).await?
            }
        };
        answer.encode().map_err(|e| e.to_string())
    }

    /// Answers a long message.
    ///
    /// # Errors
    /// As [`PeerService::answer`], or if the message is not complete.
    pub async fn receive(&self, chunks: ChunkStream) -> Result<Bytes, String> {
        let answer = receive(&self.replica()?, chunks).await?;
        answer.encode().map_err(|e| e.to_string())
    }
}

/// Refuses messages that are not for this member, and tells a removed sender so.
async fn admit(replica: &Arc<Replica>, envelope: &Envelope) -> Result<Option<Answer>, String> {
    let own = replica.peers.identity();
    if envelope.receiver != own.id {
        return Err(format!(
            "this is member {:016x}, not {:016x}: its data directory was replaced; remove the old member",
            own.id, envelope.receiver
        ));
    }
    if own.removed {
        return Err(
            "this member was removed from its cluster; it can join again with an empty data directory".into(),
        );
    }
    match own.cluster {
        Some(cluster) if cluster == envelope.cluster => {}
        #[cfg(test)]
        Some(_) if planted!(OtherClusterAccepted) => {}
        Some(_) => return Err("this member belongs to another cluster".into()),
        None => {
            let (peers, cluster) = (replica.peers.clone(), envelope.cluster);
            let adopted = blocking::spawn(move || peers.adopt(cluster)).await;
            adopted.unwrap_or(Err(StoreError::Closed)).map_err(|e| e.to_string())?;
        }
    }
    Ok(is_removed(&replica.shared.membership(), envelope).then_some(Answer::Removed))
}

async fn answer(replica: &Arc<Replica>, message: Message) -> Result<Answer, String> {
    Ok(match message {
        Message::Append(request) => append(replica, request).await?,
        Message::Vote(request) => Answer::Vote(replica.vote(request).await?),
        Message::Canvass(last) => Answer::Canvass(replica.would_vote(last).await),
        Message::Resign(vote) => {
            replica.note_resignation(vote);
            Answer::Noted
        }
        Message::Snapshot(_) => return Err("a snapshot comes in parts".into()),
        Message::Installed(last) => snapshot_state(replica, last).await?,
        Message::Write(_) | Message::Read | Message::Change(_) if !replica.leads() => not_leader(replica),
        Message::Write(commands) => write(replica, commands).await,
        Message::Read => match replica.confirm().await {
            Ok(revision) => Answer::Read(revision),
            Err(reason) => replica.outage().map_or(not_leader(replica), |_| Answer::Failed(reason)),
        },
        Message::Change(change) => match replica.change_here(change).await {
            Ok(()) => Answer::Changed,
            Err(StoreError::NotLeader { .. } | StoreError::Closed) => not_leader(replica),
            Err(StoreError::Invalid(reason)) => Answer::Invalid(reason),
            Err(StoreError::Failed(reason)) => Answer::Failed(reason),
            Err(error) => Answer::Failed(error.to_string()),
        },
    })
}

/// Passes entries to raft, which answers when they are on disk.
async fn append(replica: &Arc<Replica>, request: AppendEntriesRequest<TypeConfig>) -> Result<Answer, String> {
    // Raft would accept it, and the sender would count the answer as that of a follower.
    if !request.vote.is_committed() {
        return Err("the sender was not elected".into());
    }
    if Some(request.vote) >= replica.log.vote() {
        replica.heard_leader();
    }
    // If the sender gives up, raft still has the entries, and would collect all that is sent while the disk is full. So a task of its own
    // keeps the permit.
    let permit = replica.appends.clone().acquire_owned().await.map_err(|e| e.to_string())?;
    let raft = replica.raft.clone();
    let task = tokio::spawn(async move {
        let response = raft.append_entries(request).await;
        drop(permit);
        response
    });
    let response = task.await.map_err(|e| e.to_string())?;
    response.map(Answer::Append).map_err(|e| e.to_string())
}

fn not_leader(replica: &Replica) -> Answer {
    let leader = replica.raft.server_metrics().borrow().current_leader;
    Answer::NotLeader(leader.filter(|leader| *leader != replica.peers.id()))
}

/// Puts the commands of another member into the queue of this leader.
async fn write(replica: &Arc<Replica>, commands: Vec<Command>) -> Answer {
    if let Some(reason) = replica.outage() {
        return Answer::Failed(reason);
    }
    // The sender has checked this with its own keys.
    if let Some(error) = commands.iter().find_map(|command| replica.log.check_encryption(command).err()) {
        return Answer::Failed(error.to_string());
    }
    let Some(queue) = replica.queue.lock().clone() else { return not_leader(replica) };
    let mut outcomes = Vec::with_capacity(commands.len());
    for command in commands {
        let (reply, outcome) = oneshot::channel();
        if queue.send(Proposal { command, term: None, forwarded: true, reply }).await.is_err() {
            return not_leader(replica);
        }
        outcomes.push(outcome);
    }
    // The queue must close with the store.
    drop(queue);
    #[cfg(test)]
    if planted!(ForwardedWriteAnsweredEarly) {
        let revision = replica.shared.revision() + 1;
        let reply = crate::command::Reply::Txn(crate::types::TxnOutcome::Committed { revision });
        return Answer::Write(vec![reply; outcomes.len()], 0);
    }
    let mut replies = Vec::with_capacity(outcomes.len());
    for outcome in outcomes {
        match outcome.await {
            Ok(Ok(reply)) => replies.push(reply),
            // The sender repeats all of them; those that were applied are not applied again.
            _ => return not_leader(replica),
        }
    }
    Answer::Write(replies, replica.shared.revision())
}

async fn snapshot_state(replica: &Arc<Replica>, last: LogId) -> Result<Answer, String> {
    let vote = replica.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|e| e.to_string())?;
    // The state is replaced before it is on disk, so this is asked first.
    let state = if replica.installing.available_permits() == 0 {
        SnapshotState::Pending
    } else if replica.shared.state.read().applied >= Some(last) {
        SnapshotState::Installed
    } else {
        SnapshotState::Missing
    };
    Ok(Answer::Snapshot(state, vote))
}

/// Receives a snapshot, and begins to install it.
async fn receive(replica: &Arc<Replica>, mut chunks: ChunkStream) -> Result<Answer, String> {
    let Ok(permit) = replica.installing.clone().try_acquire_owned() else {
        return Err("another snapshot is being received".into());
    };
    let limit = replica.peers.timing.transfer;
    let mut splitter = Splitter::default();
    let first = loop {
        if let Some(chunk) = splitter.next().map_err(|e| e.to_string())? {
            break chunk;
        }
        splitter.push(&next_piece(&mut chunks, limit).await?.ok_or("the message is incomplete")?);
    };
    let (envelope, vote) = match image::open(&first).map_err(|e| e.to_string())? {
        (MESSAGE, message) => match Message::decode(message).map_err(|e| e.to_string())? {
            (envelope, Message::Snapshot(vote)) => (envelope, vote),
            _ => return Err("only snapshots come in parts".into()),
        },
        _ => return Err("the message before the snapshot is missing".into()),
    };
    if let Some(refusal) = admit(replica, &envelope).await? {
        return Ok(refusal);
    }
    let own = replica.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|e| e.to_string())?;
    if own > vote {
        return Ok(Answer::Snapshot(SnapshotState::Missing, own));
    }
    // Decoding a large state takes seconds of CPU time.
    let (pieces, queue) = mpsc::channel::<Bytes>(PIECES);
    let history_limit = replica.history_limit;
    let assembly = blocking::consume(queue, move |next| assemble(splitter, next, history_limit));
    while let Some(piece) = next_piece(&mut chunks, limit).await? {
        replica.heard_leader();
        if pieces.send(piece).await.is_err() {
            // The assembler has finished or failed.
            break;
        }
    }
    drop(pieces);
    let received = assembly.await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
    tokio::spawn(install(replica.clone(), vote, received, permit));
    Ok(Answer::Snapshot(SnapshotState::Pending, vote))
}

async fn next_piece(chunks: &mut ChunkStream, limit: std::time::Duration) -> Result<Option<Bytes>, String> {
    match timeout(limit, chunks.next()).await {
        Ok(piece) => piece.transpose(),
        Err(_) => Err("the snapshot is interrupted".into()),
    }
}

fn assemble(
    mut splitter: Splitter,
    next: &mut dyn FnMut() -> Option<Bytes>,
    history_limit: usize,
) -> Result<Box<Received>, StoreError> {
    let mut assembler = Assembler::new(history_limit);
    loop {
        while let Some(chunk) = splitter.next().map_err(|e| StoreError::Invalid(format!("snapshot: {e}")))? {
            if let Some(received) = assembler.push(&chunk)? {
                return Ok(Box::new(received));
            }
        }
        match next() {
            Some(piece) => splitter.push(&piece),
            None => return Err(StoreError::Invalid("snapshot: it is incomplete".into())),
        }
    }
}

async fn install(replica: Arc<Replica>, vote: Vote, received: Box<Received>, permit: OwnedSemaphorePermit) {
    #[cfg(test)]
    if planted!(SnapshotOverNewerState) && received.applied <= replica.shared.state.read().applied {
        crate::simulation::install_older(&replica.shared, *received);
        return;
    }
    replica.set_installing(true);
    let meta = machine::meta(received.applied, received.membership.clone());
    let snapshot = Snapshot { meta, snapshot: Box::new(SnapshotData::Received(received)) };
    if let Err(error) = replica.raft.install_full_snapshot(vote, snapshot).await {
        tracing::error!(%error, "cannot install the snapshot of the leader");
    }
    replica.set_installing(false);
    drop(permit);
}
