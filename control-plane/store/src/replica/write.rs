//! Writes in a cluster: each is repeated until the leader has answered it, and applied once.

use std::{collections::BTreeSet, sync::Arc};

use openraft::{
    ServerState,
    error::{ClientWriteError, Fatal},
};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use super::{Leader, RETRY, Replica};
use crate::{
    command::{Batch, Command, Reply, Request, RequestId},
    error::StoreError,
    identity,
    peer::Answer,
    proposal::{Proposal, fatal},
    types::MemberId,
};

/// Numbers the requests of one run of this member.
pub(super) struct Session {
    id: u64,
    numbers: Mutex<Numbers>,
}

#[derive(Default)]
struct Numbers {
    next: u64,
    /// The first numbers of the batches that have no answer yet.
    outstanding: BTreeSet<u64>,
}

/// A batch without an answer; its requests are settled when this is dropped.
struct BatchGuard<'a> {
    session: &'a Session,
    first: u64,
}

impl Drop for BatchGuard<'_> {
    fn drop(&mut self) {
        self.session.numbers.lock().outstanding.remove(&self.first);
    }
}

/// Commands that wait for their replies.
struct Writes {
    commands: Arc<[Command]>,
    authors: Vec<Author>,
}

/// Who waits for a reply.
struct Author {
    reply: oneshot::Sender<Result<Reply, StoreError>>,
    /// The command came from another member, which repeats it if necessary.
    forwarded: bool,
}

/// How an attempt ended.
enum Attempt {
    Answered(Vec<Reply>),
    Failed(StoreError),
    /// Nobody knows whether the commands are in the log: they are sent again.
    Unknown(String),
}

impl Session {
    pub(super) fn new() -> Session {
        Session { id: identity::random(), numbers: Mutex::default() }
    }

    /// Gives each transaction of this member a number.
    fn number(&self, proposals: Vec<Proposal>) -> (Writes, BatchGuard<'_>) {
        let mut numbers = self.numbers.lock();
        let first = numbers.next;
        // At least one, so that each batch has a number of its own.
        numbers.next += 1 + proposals.len() as u64;
        numbers.outstanding.insert(first);
        let settled = numbers.outstanding.first().copied().unwrap_or(first);
        drop(numbers);
        let mut authors = Vec::with_capacity(proposals.len());
        let number = |(proposal, sequence): (Proposal, u64)| {
            let Proposal { command, term, forwarded, reply } = proposal;
            authors.push(Author { reply, forwarded });
            match command {
                Command::Txn(txn) => {
                    let id = RequestId { session: self.id, sequence };
                    Command::Request(Box::new(Request { id, settled, term, txn }))
                }
                numbered => numbered,
            }
        };
        let commands = proposals.into_iter().zip(first..).map(number).collect();
        (Writes { commands, authors }, BatchGuard { session: self, first })
    }
}

impl Writes {
    fn answer(self, replies: Vec<Reply>) {
        for (author, reply) in self.authors.into_iter().zip(replies) {
            // An error means that the author was cancelled.
            let _ = author.reply.send(Ok(reply));
        }
    }

    fn fail(self, error: &StoreError) {
        for author in self.authors {
            let _ = author.reply.send(Err(error.clone()));
        }
    }

    /// The commands whose callers still wait. With `own`, forwarded commands are left to the members that sent them.
    fn retain(self, own: bool, leader: Option<MemberId>) -> Writes {
        let stays = |author: &Author| !(author.reply.is_closed() || (own && author.forwarded));
        if self.authors.iter().all(stays) {
            return self;
        }
        let (mut commands, mut authors) = (Vec::new(), Vec::new());
        for (author, command) in self.authors.into_iter().zip(self.commands.iter()) {
            if stays(&author) {
                commands.push(command.clone());
                authors.push(author);
            } else {
                let _ = author.reply.send(Err(StoreError::NotLeader { leader }));
            }
        }
        Writes { commands: commands.into(), authors }
    }
}

impl Replica {
    /// Waits for the reply to a write, but not for ever.
    pub(crate) async fn limit_write(
        &self,
        reply: impl Future<Output = Result<Reply, StoreError>>,
    ) -> Result<Reply, StoreError> {
        if let Some(reason) = self.outage() {
            return Err(self.error(reason));
        }
        let reason = tokio::select! {
            biased;
            reply = reply => return reply,
            reason = self.outage_begins() => reason,
            () = sleep(self.peers.timing.write) => {
                self.outage().unwrap_or_else(|| "the leader has not answered in time".into())
            }
        };
        Err(self.error(format!("{reason}; the write may have taken place")))
    }

    /// Writes commands, and answers their authors.
    pub(crate) async fn write(&self, proposals: Vec<Proposal>) {
        let deadline = Instant::now() + self.peers.timing.write;
        let (mut writes, _outstanding) = self.session.number(proposals);
        if let Some(reason) = self.outage() {
            return writes.fail(&self.error(reason));
        }
        let mut repeated = false;
        loop {
            let leader = self.wait_for_leader(deadline).await;
            let leads = leader.as_ref().is_ok_and(|leader| leader.id == self.peers.id());
            let id = leader.as_ref().ok().map(|leader| leader.id);
            // Another member repeats its own commands. Those who have given up know that the write may or may not take place.
            writes = writes.retain(repeated || !leads, id);
            if writes.authors.is_empty() {
                return;
            }
            let attempt = match leader {
                Ok(_) if leads => self.append(&writes.commands, deadline).await,
                Ok(leader) => self.forward(&leader, &writes.commands, deadline).await,
                Err(reason) => Attempt::Unknown(reason),
            };
            let reason = match attempt {
                Attempt::Answered(replies) => return writes.answer(replies),
                Attempt::Failed(error) => return writes.fail(&error),
                Attempt::Unknown(reason) => reason,
            };
            if Instant::now() + RETRY >= deadline {
                let reason = self.outage().unwrap_or(reason);
                return writes.fail(&self.error(format!("{reason}; the write may have taken place")));
            }
            repeated = true;
            self.pause().await;
        }
    }

    /// Puts commands into the log of this leader.
    async fn append(&self, commands: &Arc<[Command]>, deadline: Instant) -> Attempt {
        let mut server = self.raft.server_metrics();
        let leader = server.borrow().vote.leader_id;
        let response = match self.raft.client_write_ff(Batch(commands.clone())).await {
            Ok(response) => response,
            Err(error) => return Attempt::Failed(fatal(&self.log, &error)),
        };
        // Raft does not answer a leader that was deposed, until it knows what became of the entry, and then not always.
        let deposed = server.wait_for(|now| now.state != ServerState::Leader || now.vote.leader_id != leader);
        tokio::select! {
            biased;
            response = response => match response {
                Ok(Ok(response)) => Attempt::Answered(response.data),
                Ok(Err(ClientWriteError::ForwardToLeader(_))) => Attempt::Unknown("the leader has changed".into()),
                Ok(Err(error)) => Attempt::Failed(StoreError::Failed(error.to_string())),
                Err(_) => Attempt::Failed(fatal(&self.log, &Fatal::Stopped)),
            },
            _ = deposed => Attempt::Unknown("the leader has changed".into()),
            () = sleep_until(deadline) => Attempt::Unknown("no quorum has confirmed the write".into()),
        }
    }

    /// Sends commands to the leader.
    async fn forward(&self, leader: &Leader, commands: &[Command], deadline: Instant) -> Attempt {
        let call = self.peers.write(leader.id, &leader.address, commands, self.peers.timing.answer);
        match self.unless_replaced(leader, call).await {
            Ok(Answer::Write(replies, revision)) if replies.len() == commands.len() => {
                // So that the authors read their own writes here. Later than the deadline they read an earlier state.
                let _ = timeout_at(deadline, self.shared.wait_revision(revision)).await;
                Attempt::Answered(replies)
            }
            Ok(Answer::Failed(reason)) => Attempt::Failed(StoreError::Failed(reason)),
            Ok(_) => Attempt::Unknown("the leader has changed".into()),
            Err(reason) => Attempt::Unknown(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Txn;

    fn proposals(count: usize) -> Vec<Proposal> {
        let proposal = |_| {
            let (reply, _) = oneshot::channel();
            Proposal { command: Command::Txn(Txn::default()), term: None, forwarded: false, reply }
        };
        (0..count).map(proposal).collect()
    }

    /// The number of each request, and what it says is settled.
    fn numbers(writes: &Writes) -> Vec<(u64, u64)> {
        let numbers = |command: &Command| match command {
            Command::Request(request) => (request.id.sequence, request.settled),
            other => panic!("{other:?}"),
        };
        writes.commands.iter().map(numbers).collect()
    }

    #[test]
    fn a_request_is_settled_once_it_and_all_before_it_have_an_answer() {
        let session = Session::new();
        let (first, answered) = session.number(proposals(2));
        let (second, late) = session.number(proposals(1));
        assert_eq!((numbers(&first), numbers(&second)), (vec![(0, 0), (1, 0)], vec![(3, 0)]));
        drop(answered);
        assert_eq!(numbers(&session.number(proposals(1)).0), [(5, 3)]);
        drop(late);
        assert_eq!(numbers(&session.number(proposals(1)).0), [(7, 7)]);
    }
}
