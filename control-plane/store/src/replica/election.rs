//! Elections: when this member begins one, and how it votes.
//!
//! Raft alone lets every voter without a leader start an election, so that one which returns from behind a broken network deposes a
//! working leader by its higher term. Here a voter asks the others first, and a quorum of them must miss the leader, too.
//!
//! The leader counts as lost after a timeout, or as soon as its process is known to have exited: the kernel then closes its connections and
//! refuses new ones. A closed connection alone proves little, so the leader is probed first.

use std::collections::BTreeSet;

use futures::{StreamExt, stream::FuturesUnordered};
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Replica,
    leadership::Follower,
    times::{patience, turn},
};
use crate::{
    peer::{Answer, Message, is_quorum, quorum_contact},
    raft::{ServerMetrics, Vote},
    types::{LogId, MemberId},
};

impl Follower {
    /// Starts an election if this voter and a quorum miss the leader.
    pub(super) async fn elect(&mut self, server: &ServerMetrics) {
        let replica = &self.replica;
        let timing = &replica.peers.timing;
        let voters = server.membership_config.membership().get_joint_config();
        let is_voter = voters.iter().any(|voters| voters.contains(&server.id));
        {
            let (mut times, now) = (replica.times.lock(), Instant::now());
            let follows = times.follows(now, timing);
            if follows && server.current_leader.is_some() {
                times.quorum = now;
            }
            if follows || !is_voter {
                times.reached = now;
                return;
            }
        }
        let patience = patience(timing, server.id, self.attempts);
        let mut news = replica.raft.server_metrics();
        if *news.borrow_and_update() != *server {
            return;
        }
        // Asked even before this member wants to lead, to know whether there is a quorum.
        let is_granted = tokio::select! {
            biased;
            is_granted = replica.canvass(server) => is_granted,
            Ok(()) = news.changed() => return,
        };
        let contact = quorum_contact(voters, server.id, Instant::now(), &replica.peers.contacts.lock());
        {
            // Meanwhile, another member may have been faster.
            let mut times = replica.times.lock();
            times.reached = contact.map_or(times.reached, |at| times.reached.max(at));
            if !times.wants_to_lead(Instant::now(), timing, patience) {
                return;
            }
        }
        self.attempts += 1;
        if is_granted {
            tracing::info!("there is no leader; this member starts an election");
            replica.record_vote();
            // An error means that raft has stopped.
            let _ = replica.raft.trigger().elect().await;
        }
    }

    /// Probes the leader if there is a sign that it has exited.
    pub(super) async fn ask_leader(&self) {
        let replica = &self.replica;
        let timing = &replica.peers.timing;
        let asked = Instant::now();
        let Some(doubt) = replica.times.lock().take_doubt(asked, timing) else { return };
        let Some(leader) = replica.leader().filter(|leader| leader.id != replica.peers.id()) else { return };
        #[cfg(test)]
        if planted!(ClosedConnectionTakenForEnd) {
            replica.end_leader(leader.id, asked);
            return;
        }
        match replica.peers.is_running(leader.id, &leader.address, timing.heartbeat / 2).await {
            Some(true) => {}
            Some(false) => {
                tracing::info!(address = leader.address, "the leader has ended");
                replica.end_leader(leader.id, asked);
            }
            // So it is asked again.
            None => {
                replica.times.lock().doubt.get_or_insert(doubt);
            }
        }
    }
}

impl Replica {
    /// Records a sign that a member may have exited, such as a closed connection.
    pub(crate) fn doubt(&self, member: MemberId) {
        let is_leader = {
            let server = self.raft.server_metrics();
            let server = server.borrow();
            server.id != member && server.current_leader == Some(member)
        };
        if is_leader {
            self.times.lock().doubt = Some(Instant::now());
            self.wake.notify_one();
        }
    }

    /// Notes that the leader with this vote does not lead any more, as it says itself.
    pub(crate) fn note_resignation(&self, vote: Vote) {
        let own = self.raft.server_metrics().borrow().vote;
        if own.leader_id == vote.leader_id {
            self.end_leader(vote.leader_id.node_id, Instant::now());
            self.wake.notify_one();
        }
    }

    /// Records that the leader has exited, unless it has sent a message since the probe.
    fn end_leader(&self, leader: MemberId, asked: Instant) {
        let turn = {
            let server = self.raft.server_metrics();
            let server = server.borrow();
            turn(&self.peers.timing, server.membership_config.membership().voter_ids(), leader, server.id)
        };
        let mut times = self.times.lock();
        if times.leader <= asked {
            times.end(Instant::now(), Some(turn));
        }
    }

    /// Asks all voters whether they would vote for this member; returns whether a quorum would.
    async fn canvass(&self, server: &ServerMetrics) -> bool {
        let membership = server.membership_config.membership();
        let message = Message::Canvass(self.log.last());
        let limit = self.peers.timing.heartbeat;
        let mut answers = FuturesUnordered::new();
        for id in membership.voter_ids().filter(|id| *id != server.id) {
            let Some(address) = membership.get_node(&id).map(|member| member.addr.clone()) else { continue };
            let Ok(message) = self.peers.encode(id, &message) else { continue };
            let peers = self.peers.clone();
            answers.push(async move {
                let answer = timeout(limit, peers.send(id, &address, message, limit)).await;
                matches!(answer, Ok(Ok(Answer::Canvass(true)))).then_some(id)
            });
        }
        let mut granted = BTreeSet::from([server.id]);
        while !is_quorum(membership.get_joint_config(), &granted) {
            match answers.next().await {
                Some(answer) => granted.extend(answer),
                None => return false,
            }
        }
        true
    }

    /// Whether this member would vote for another one with this last entry: it misses the leader, and has no later entry.
    pub(crate) async fn would_vote(&self, last: Option<LogId>) -> bool {
        let timing = &self.peers.timing;
        let leader = self.raft.server_metrics().borrow().current_leader;
        if last < self.log.last() || leader == Some(self.peers.id()) {
            return false;
        }
        if let Some(leader) = leader {
            self.doubt(leader);
        }
        // Not all members notice at the same time that there is no leader.
        let deadline = Instant::now() + timing.heartbeat / 2;
        loop {
            let now = Instant::now();
            if self.times.lock().permits_election(now, timing) {
                return last >= self.log.last();
            }
            if now >= deadline {
                return false;
            }
            sleep(timing.heartbeat / 16).await;
        }
    }

    /// Answers the request of another member for a vote.
    pub(crate) async fn vote(&self, request: VoteRequest<u64>) -> Result<VoteResponse<u64>, String> {
        if request.last_log_id >= self.log.last() {
            // Recorded before, because the sender may have given up when the vote is on disk.
            self.record_vote();
            let has_ended = self.times.lock().ended;
            if has_ended {
                self.give_vote(request.vote).await?;
            }
        }
        self.raft.vote(request).await.map_err(|e| e.to_string())
    }

    /// Votes for another member where raft would not: it refuses for a while after the last message of a leader. But it accepts a later
    /// vote that comes with entries. Here there are none, after one that no member has, so nothing else happens.
    ///
    /// Raft takes this vote by the same rule as any other: it must be greater than the last one, and is on disk before this returns. It
    /// elects nobody, because a candidate counts only answers to its own requests, for which raft compares the logs.
    pub(super) async fn give_vote(&self, vote: Vote) -> Result<(), String> {
        let nowhere = LogId::new(vote.leader_id, u64::MAX);
        let request = AppendEntriesRequest {
            vote,
            prev_log_id: Some(nowhere),
            entries: Vec::new(),
            leader_commit: None,
        };
        self.raft.append_entries(request).await.map(drop).map_err(|e| e.to_string())
    }
}
