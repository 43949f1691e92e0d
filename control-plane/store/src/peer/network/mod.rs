//! Sends raft's messages to the other members, as openraft's [`RaftNetwork`].

use std::{sync::Arc, time::Duration};

use openraft::{
    AnyError, BasicNode, OptionalSend, RaftNetwork, RaftNetworkFactory, Snapshot,
    error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption},
    raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse},
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use super::{Answer, MESSAGE, Message, Peers, SnapshotState, peers::transfer_time};
use crate::{
    image,
    raft::{TypeConfig, Vote},
    snapshot::{SnapshotData, SnapshotSource},
    types::{LogId, MemberId},
    wal::Log,
};

/// An append of at least this size may exceed raft's timeout.
const LARGE: usize = 64 << 10;
/// Pause before raft tries again to reach a member.
const RETRY: Duration = Duration::from_millis(50);

type CallError = RPCError<u64, BasicNode, RaftError<u64>>;

/// Creates connections to members.
pub(crate) struct Network {
    /// `None` for a store without replication.
    pub(crate) peers: Option<Arc<Peers>>,
    pub(crate) log: Log,
}

/// A connection to one member.
pub(crate) struct Connection {
    peers: Option<Arc<Peers>>,
    log: Log,
    id: MemberId,
    address: String,
    /// The last entry when the connection was made, until the member was asked whether it has that.
    unconfirmed: Option<LogId>,
    /// An entry that the member has, together with all earlier entries.
    confirmed: Option<LogId>,
    /// The last entry that the member has accepted on this connection.
    accepted: Option<LogId>,
    transfer: Option<Transfer>,
}

/// A large append that is under way.
struct Transfer {
    vote: Vote,
    /// The entry before its first one.
    previous: Option<LogId>,
    last: Option<LogId>,
    answer: oneshot::Receiver<Result<Answer, String>>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Connection {
        Connection {
            peers: self.peers.clone(),
            log: self.log.clone(),
            id: target,
            address: node.addr.clone(),
            unconfirmed: self.log.last(),
            confirmed: None,
            accepted: None,
            transfer: None,
        }
    }
}

fn unreachable(reason: String) -> Unreachable {
    Unreachable::from(AnyError::error(reason))
}

fn unexpected(answer: &Answer) -> String {
    match answer {
        Answer::Failed(reason) => reason.clone(),
        _ => "the answer does not fit the message".into(),
    }
}

fn append_response(answer: Answer) -> Result<AppendEntriesResponse<u64>, String> {
    match answer {
        Answer::Append(response) => Ok(response),
        other => Err(unexpected(&other)),
    }
}

/// Tells a member that it has a leader while something else takes long. Does not end by itself.
async fn send_heartbeats(peers: &Peers, id: MemberId, address: &str, vote: Vote) {
    let request = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let (message, interval) = (Message::Append(request), peers.timing.heartbeat);
    loop {
        // The outcome is recorded with the contacts.
        let _ = peers.call(id, address, &message, interval).await;
        sleep(interval).await;
    }
}

impl Connection {
    fn peers(&self) -> Result<&Arc<Peers>, String> {
        self.peers.as_ref().ok_or_else(|| "this store takes no part in a cluster".into())
    }

    async fn call(&self, message: &Message, timeout: Duration) -> Result<Answer, String> {
        self.peers()?.call(self.id, &self.address, message, timeout).await
    }

    /// Leaves out entries that the member has. A new leader does not know them, and raft searches the log for the last one in common: it
    /// sends up to 300 entries from one position after the other. Most members have all entries of earlier leaders, and one question shows
    /// that.
    ///
    /// Returns the answer of a member that has a later leader.
    async fn omit_known(
        &mut self,
        request: &mut AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) -> Result<Option<AppendEntriesResponse<u64>>, String> {
        let vote = request.vote;
        let is_search = request.entries.last().is_some_and(|last| last.log_id.leader_id != vote.leader_id);
        if is_search && let Some(entry) = self.unconfirmed {
            let prev_log_id = Some(entry);
            let question =
                AppendEntriesRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None };
            let answer = append_response(self.call(&Message::Append(question), timeout).await?)?;
            if matches!(answer, AppendEntriesResponse::HigherVote(_)) {
                return Ok(Some(answer));
            }
            self.unconfirmed = None;
            self.confirmed = answer.is_success().then_some(entry);
        }
        let known = self.confirmed;
        if request.prev_log_id < known {
            request.entries.retain(|entry| Some(entry.log_id) > known);
            request.prev_log_id = known;
        }
        Ok(None)
    }

    /// Sends entries. Raft gives up after one interval of its heartbeats and sends them again, so a large append over a slow network
    /// would never arrive: it goes on alone, and the next attempts wait for its answer.
    async fn append(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) -> Result<AppendEntriesResponse<u64>, String> {
        let vote = request.vote;
        // Raft does not end what a deposed leader is sending, and these entries were read from the log just now. If it has changed since
        // this member led, they are another leader's, and need not follow what the receiver has.
        if self.log.vote().is_none_or(|own| own.leader_id != vote.leader_id) {
            return Err("this member does not lead any more".into());
        }
        let next = request.prev_log_id.map_or(0, |entry| entry.index + 1);
        if request.entries.first().is_some_and(|entry| entry.log_id.index != next) {
            return Err("the log was purged meanwhile".into());
        }
        let last = request.entries.last().map(|entry| entry.log_id);
        if let Some(refusal) = self.omit_known(&mut request, timeout).await? {
            return Ok(refusal);
        }
        if request.entries.is_empty() {
            return Ok(AppendEntriesResponse::Success);
        }
        let previous = request.prev_log_id;
        let peers = self.peers()?.clone();
        let same = |transfer: &Transfer| transfer.vote == vote && transfer.previous == previous;
        let continued = self.transfer.as_ref().is_some_and(same);
        if !continued {
            let message = peers.encode(self.id, &Message::Append(request))?;
            if message.len() < LARGE {
                return append_response(peers.send(self.id, &self.address, message, timeout).await?);
            }
            let (sender, answer) = oneshot::channel();
            let limit = peers.timing.heartbeat * 5 + transfer_time(&message);
            let (peers, id, address) = (peers.clone(), self.id, self.address.clone());
            tokio::spawn(async move {
                // An error means that raft sends something else by now.
                let _ = sender.send(peers.send(id, &address, message, limit).await);
            });
            self.transfer = Some(Transfer { vote, previous, last, answer });
        }
        let Connection { id, address, transfer: current, .. } = self;
        let Some(transfer) = current else { return Err("the transfer has ended".into()) };
        let interrupted = || Err("the transfer was interrupted".to_owned());
        let answer = tokio::select! {
            biased;
            answer = &mut transfer.answer => answer.unwrap_or_else(|_| interrupted()),
            () = send_heartbeats(&peers, *id, address, vote), if continued => interrupted(),
        };
        let sent = transfer.last;
        *current = None;
        let response = append_response(answer?)?;
        // This attempt may have more entries than the one that was answered.
        Ok(match response {
            AppendEntriesResponse::Success if last > sent => AppendEntriesResponse::PartialSuccess(sent),
            response => response,
        })
    }

    /// Records the answer to an append of the entries after `previous` up to `last`, and notices if the member has lost entries.
    fn note(
        &mut self,
        (previous, last): (Option<LogId>, Option<LogId>),
        answer: &AppendEntriesResponse<u64>,
    ) {
        match answer {
            AppendEntriesResponse::Success => self.accepted = self.accepted.max(last.or(previous)),
            AppendEntriesResponse::Conflict if previous <= self.accepted.max(self.confirmed) => {
                tracing::warn!(
                    member = self.address,
                    "a member has lost entries that it had stored, and gets them again: do not roll back the disk of a server"
                );
                (self.accepted, self.confirmed) = (None, None);
            }
            _ => {}
        }
    }

    /// Sends a snapshot, and waits until it is installed. Returns the vote of the member.
    async fn send_snapshot(&self, vote: Vote, snapshot: Snapshot<TypeConfig>) -> Result<Vote, String> {
        // In use until it is installed, so that the log after it stays.
        let SnapshotData::Source(source) = *snapshot.snapshot else {
            return Err("the snapshot is not one to be sent".into());
        };
        let question = Message::Installed(source.applied.ok_or("the snapshot is empty")?);
        let timing = &self.peers()?.timing;
        // Asked first, so that nothing is written for a member that does not answer.
        let mut answer = self.call(&question, timing.answer).await?;
        let (mut answered, mut sent) = (Instant::now(), false);
        loop {
            match answer {
                Answer::Snapshot(SnapshotState::Installed, theirs) => return Ok(theirs),
                Answer::Snapshot(_, theirs) if theirs > vote => return Ok(theirs),
                Answer::Snapshot(SnapshotState::Missing, _) if !sent => {
                    answer = self.stream_snapshot(vote, &source).await?;
                    (answered, sent) = (Instant::now(), true);
                    continue;
                }
                Answer::Snapshot(SnapshotState::Missing, _) => {
                    return Err("the snapshot was not installed".into());
                }
                Answer::Snapshot(SnapshotState::Pending, _) => {}
                other => return Err(unexpected(&other)),
            }
            sleep(timing.heartbeat).await;
            answer = match self.call(&question, timing.answer).await {
                Ok(answer) => {
                    answered = Instant::now();
                    answer
                }
                Err(reason) if answered.elapsed() > timing.transfer => return Err(reason),
                Err(_) => Answer::Snapshot(SnapshotState::Pending, vote),
            };
        }
    }

    async fn stream_snapshot(&self, vote: Vote, source: &Arc<SnapshotSource>) -> Result<Answer, String> {
        let peers = self.peers()?;
        let message = peers.encode(self.id, &Message::Snapshot(vote))?;
        let first = image::chunk::<String>(MESSAGE, |out| {
            out.extend_from_slice(&message);
            Ok(())
        })?;
        let transfer = async {
            match source.stream(first).await {
                Ok(chunks) => peers.stream(self.id, &self.address, chunks, peers.timing.transfer).await,
                Err(error) => {
                    tracing::error!(%error, member = self.address, "cannot write a snapshot for another member: check free disk space");
                    // The log needs the space that the next attempt would take.
                    sleep(peers.timing.transfer).await;
                    Err(error.to_string())
                }
            }
        };
        tokio::select! {
            biased;
            answer = transfer => answer,
            () = send_heartbeats(peers, self.id, &self.address, vote) => Err("the transfer was interrupted".into()),
        }
    }
}

impl RaftNetwork<TypeConfig> for Connection {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, CallError> {
        let timeout = option.hard_ttl();
        let sent = (request.prev_log_id, request.entries.last().map(|entry| entry.log_id));
        let response = if request.entries.is_empty() {
            self.call(&Message::Append(request), timeout).await.and_then(append_response)
        } else {
            self.append(request, timeout).await
        };
        response.inspect(|answer| self.note(sent, answer)).map_err(|reason| unreachable(reason).into())
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, CallError> {
        let answer = self.call(&Message::Vote(request), option.hard_ttl()).await;
        match answer.map_err(unreachable)? {
            Answer::Vote(response) => Ok(response),
            other => Err(unreachable(unexpected(&other)).into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<TypeConfig, Fatal<u64>>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, snapshot) => match sent {
                Ok(theirs) => Ok(SnapshotResponse::new(theirs)),
                Err(reason) => Err(unreachable(reason).into()),
            },
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY))
    }
}

#[cfg(test)]
mod tests;
