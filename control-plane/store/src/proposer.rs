//! Batches commands into log entries: one task puts many commands into one entry, and answers their authors.

use std::sync::Arc;

use futures::{StreamExt, stream::FuturesUnordered};
use openraft::{
    ServerState,
    error::{ClientWriteError, Fatal},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

use crate::{
    command::{Batch, Reply},
    error::StoreError,
    proposal::{Proposal, fatal},
    raft::{Raft, ServerMetrics},
    replica::Replica,
    types::Leadership,
    wal::Log,
};

/// Maximum number of commands in an entry.
const MAX_COMMANDS: usize = 1024;
/// No command is added to an entry of at least this size, in bytes.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum number of entries in flight. Commands are batched meanwhile.
const IN_FLIGHT: usize = 2;
/// Maximum number of queued commands; further writers wait.
pub(crate) const QUEUE_CAPACITY: usize = 4096;

/// The proposals for one entry: the first one, and what is queued, up to the limits.
struct Proposals<'a> {
    queue: &'a mut mpsc::Receiver<Proposal>,
    next: Option<Proposal>,
    count: usize,
    size: usize,
}

impl Proposals<'_> {
    /// Whether the entry takes no further command.
    fn is_full(&self) -> bool {
        self.count >= MAX_COMMANDS || self.size >= BATCH_BYTES
    }
}

impl Iterator for Proposals<'_> {
    type Item = Proposal;

    fn next(&mut self) -> Option<Proposal> {
        let proposal = self.next.take()?;
        self.count += 1;
        self.size += proposal.command.size();
        if !self.is_full() {
            self.next = self.queue.try_recv().ok();
        }
        Some(proposal)
    }
}

/// The next command, once another entry may be in flight; none after the last.
async fn next_proposal(
    permits: &Arc<Semaphore>,
    queue: &mut mpsc::Receiver<Proposal>,
) -> Option<(OwnedSemaphorePermit, Proposal)> {
    // Wait for a permit before taking commands, so that they are batched meanwhile.
    let permit = permits.clone().acquire_owned().await.ok()?;
    Some((permit, queue.recv().await?))
}

/// Waits for raft's response. Returns `None` if this store loses the leadership, because raft may then never respond.
async fn while_leading<T>(
    mut server: watch::Receiver<ServerMetrics>,
    response: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        response = response => Some(response),
        Ok(_) = server.wait_for(|now| now.state != ServerState::Leader) => None,
    }
}

/// Proposes commands to raft, or passes them to the leader of a cluster of several stores.
pub(crate) struct Proposer {
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) leadership: Arc<watch::Sender<Leadership>>,
    pub(crate) replica: Option<Arc<Replica>>,
}

impl Proposer {
    /// Runs until the queue is closed and empty.
    pub(crate) async fn run(self, mut queue: mpsc::Receiver<Proposal>) {
        // Limits the entries that the replica has in flight.
        let permits = Arc::new(Semaphore::new(IN_FLIGHT));
        // The entries of this store alone, each until its commands are answered.
        let mut entries = FuturesUnordered::new();
        let mut is_full = false;
        loop {
            // Raft answers an entry only after it has synced the next one, if that is there by then. So two small entries would take twice
            // as long as a single one with the commands of both.
            let is_free = entries.is_empty() || (is_full && entries.len() < IN_FLIGHT);
            let next = tokio::select! {
                biased;
                Some(()) = entries.next() => continue,
                next = next_proposal(&permits, &mut queue), if is_free => next,
            };
            let Some((permit, first)) = next else { break };
            let mut proposals = Proposals { queue: &mut queue, next: Some(first), count: 0, size: 0 };
            if let Some(replica) = self.replica.as_ref().filter(|replica| !replica.is_alone()) {
                let replica = replica.clone();
                let commands: Vec<Proposal> = proposals.by_ref().collect();
                // A small entry is the only one in flight: each costs messages to all members, whatever its size.
                let others = if proposals.is_full() { 0 } else { IN_FLIGHT as u32 - 1 };
                let others = permits.clone().try_acquire_many_owned(others);
                tokio::spawn(async move {
                    tokio::select! {
                        () = replica.write(commands) => {}
                        () = replica.stopped() => {}
                    }
                    drop((permit, others));
                });
                continue;
            }
            let mut commands = Vec::new();
            let mut replies = Vec::new();
            for Proposal { command, term, reply, .. } in &mut proposals {
                // This store is the only one, so its term does not end before the command is applied.
                if term.is_some() && term != self.leadership.borrow().term {
                    let _ = reply.send(Ok(Reply::TermOver));
                    continue;
                }
                commands.push(command);
                replies.push(reply);
            }
            is_full = proposals.is_full();
            if commands.is_empty() {
                continue;
            }
            let response = match self.raft.client_write_ff(Batch(commands.into())).await {
                Ok(response) => response,
                Err(error) => {
                    reply_error(replies, &fatal(&self.log, &error));
                    continue;
                }
            };
            let (log, server) = (self.log.clone(), self.raft.server_metrics());
            entries.push(async move {
                match while_leading(server, response).await {
                    Some(Ok(Ok(response))) => {
                        for (reply, result) in replies.into_iter().zip(response.data) {
                            // An error means that the writer was cancelled.
                            let _ = reply.send(Ok(result));
                        }
                    }
                    Some(Ok(Err(ClientWriteError::ForwardToLeader(forward)))) => {
                        reply_error(replies, &StoreError::NotLeader { leader: forward.leader_id });
                    }
                    Some(Ok(Err(error @ ClientWriteError::ChangeMembershipError(_)))) => {
                        reply_error(replies, &StoreError::Failed(error.to_string()));
                    }
                    // Raft stopped before it replied.
                    Some(Err(_)) => reply_error(replies, &fatal(&log, &Fatal::Stopped)),
                    None => reply_error(replies, &StoreError::NotLeader { leader: None }),
                }
            });
        }
        // Wait for the replies to entries in flight.
        while entries.next().await.is_some() {}
        let _ = permits.acquire_many(IN_FLIGHT as u32).await;
    }
}

fn reply_error(replies: Vec<oneshot::Sender<Result<Reply, StoreError>>>, error: &StoreError) {
    for reply in replies {
        let _ = reply.send(Err(error.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nobody_waits_for_raft_after_the_loss_of_the_lead() {
        let metrics = |state| ServerMetrics { state, ..ServerMetrics::default() };
        let server = watch::Sender::new(metrics(ServerState::Leader));
        assert_eq!(while_leading(server.subscribe(), async { 7 }).await, Some(7));
        let mut response = Box::pin(while_leading(server.subscribe(), std::future::pending::<u32>()));
        assert!(futures::poll!(&mut response).is_pending());
        server.send_replace(metrics(ServerState::Follower));
        assert_eq!(response.await, None);
    }
}
