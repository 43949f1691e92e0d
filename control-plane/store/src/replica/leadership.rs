//! Follows changes of the leader. `election` decides when this member starts an election.

use std::{collections::BTreeSet, sync::Arc};

use futures::{StreamExt, stream::FuturesUnordered};
use openraft::ServerState;
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, timeout},
};

use super::{Replica, times::lease};
use crate::{
    blocking,
    peer::{Answer, Message, quorum_contact},
    raft::{self, ServerMetrics, Vote},
    types::{Leadership, MemberId, StoredMembership},
};

/// The number of no member. A leader gives up its lead by a vote for nobody. The others hear of that vote. If it were for one that still
/// takes itself for the leader of an earlier term, raft would hold it for that member's own election, let it go on, and confirm its reads.
const NOBODY: MemberId = 0;

/// The task that follows raft.
pub(crate) struct Follower {
    pub(super) replica: Arc<Replica>,
    /// Elections that this member has tried.
    pub(super) attempts: u64,
    /// The members that do not answer, as was logged.
    silent: BTreeSet<MemberId>,
}

impl Follower {
    pub(crate) fn new(replica: Arc<Replica>) -> Follower {
        Follower { replica, attempts: 0, silent: BTreeSet::new() }
    }

    /// Runs until the store is told to stop, or raft has stopped.
    pub(crate) async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let mut server = self.replica.raft.server_metrics();
        let mut removed = self.replica.peers.subscribe_removed();
        loop {
            let now = server.borrow_and_update().clone();
            self.follow(&now).await;
            self.replica.publish_outage();
            let pause = self.replica.times.lock().pause(Instant::now(), &self.replica.peers.timing);
            let is_removed = tokio::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                changed = server.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    false
                }
                _ = removed.wait_for(|removed| *removed) => true,
                () = self.replica.wake.notified() => false,
                () = tokio::time::sleep(pause) => false,
            };
            if is_removed {
                self.leave().await;
                break;
            }
        }
        self.replica.leadership.send_replace(Leadership::default());
    }

    async fn follow(&mut self, server: &ServerMetrics) {
        let replica = self.replica.clone();
        let alone = replica.is_alone();
        replica.raft.runtime_config().tick(!alone);
        self.check_membership(server);
        let now = Instant::now();
        replica.times.lock().check(now, &replica.peers.timing);
        let resignation = replica.resignation.lock().take();
        if server.state != ServerState::Leader {
            drop(resignation);
            replica.times.lock().leading = None;
            publish(&replica, Leadership { leader: server.current_leader, term: None });
            self.ask_leader().await;
            self.elect(server).await;
            return;
        }
        let voters = server.membership_config.membership().get_joint_config();
        let quorum = quorum_contact(voters, server.id, now, &replica.peers.contacts.lock());
        let holds = quorum.is_some_and(|at| now.duration_since(at) <= lease(&replica.peers.timing));
        let lacking = {
            let mut times = replica.times.lock();
            let since = *times.leading.get_or_insert(now);
            if holds {
                times.hear(now);
                (times.quorum, times.reached) = (now, now);
            }
            now.duration_since(times.quorum.max(since))
        };
        if let Some(done) = resignation.filter(|_| holds) {
            self.resign(server, done).await;
            return;
        }
        self.report_silence(server);
        let term = raft::term(&server.vote.leader_id);
        if !holds {
            publish(&replica, Leadership { leader: server.current_leader, term: None });
            if lacking > replica.peers.timing.outage {
                tracing::warn!("no quorum answers this leader; it lets another member lead");
                self.step_down(server).await;
            }
        } else if replica.leadership.borrow().term != Some(term) {
            publish(&replica, Leadership { leader: server.current_leader, term: None });
            // Waits until the writes of earlier terms are applied.
            let limit = replica.peers.timing.heartbeat * 5;
            let confirmed = timeout(limit, replica.ensure_current()).await;
            let now = replica.raft.server_metrics().borrow().clone();
            let leads = now.state == ServerState::Leader && now.vote.leader_id == server.vote.leader_id;
            if leads && matches!(confirmed, Ok(Ok(()))) {
                publish(&replica, Leadership { leader: Some(server.id), term: Some(term) });
            }
        }
        if holds && server.membership_config.membership().get_joint_config().len() > 1 {
            replica.complete_change();
        }
    }

    /// Gives up the lead. The others may hear this leader, though it does not hear them, and would wait for it for ever.
    async fn step_down(&self, server: &ServerMetrics) {
        if server.membership_config.voter_ids().all(|id| id == server.id) {
            return;
        }
        // Raft has no request for this, but any member may vote in a new term. An error means that raft has stopped.
        let _ = self.replica.give_vote(Vote::new(server.vote.leader_id.term + 1, NOBODY)).await;
    }

    /// Lets another member lead at once. Tells `done` whether one knows that.
    async fn resign(&self, server: &ServerMetrics, done: oneshot::Sender<bool>) {
        tracing::info!("this member lets another one lead");
        self.step_down(server).await;
        let replica = &self.replica;
        replica.times.lock().end(Instant::now(), None);
        let (vote, membership) = (server.vote, server.membership_config.membership());
        let mut answers = FuturesUnordered::new();
        for id in membership.voter_ids().filter(|id| *id != server.id) {
            let Some(address) = membership.get_node(&id).map(|member| member.addr.clone()) else { continue };
            let peers = replica.peers.clone();
            answers.push(async move {
                let answer = peers.call(id, &address, &Message::Resign(vote), peers.timing.heartbeat).await;
                matches!(answer, Ok(Answer::Noted))
            });
        }
        let mut is_known = false;
        while let Some(noted) = answers.next().await {
            is_known |= noted;
        }
        // An error means that nobody waits for it any more.
        let _ = done.send(is_known);
    }

    /// Notices that this leader has removed itself. Others do not get the entry that removes them: if one does, it was added again since.
    fn check_membership(&self, server: &ServerMetrics) {
        let applied = self.replica.shared.membership();
        let lack_it = |members: &StoredMembership| {
            members.nodes().next().is_some() && members.membership().get_node(&server.id).is_none()
        };
        if server.current_leader == Some(server.id) && lack_it(&applied) && lack_it(&server.membership_config)
        {
            self.replica.peers.set_removed();
        }
    }

    /// Ends the part of this member in its cluster.
    async fn leave(&self) {
        tracing::warn!(
            "this member was removed from its cluster; to join again, it needs an empty data directory"
        );
        let peers = self.replica.peers.clone();
        let recorded = blocking::spawn(move || peers.record_removal()).await;
        if let Ok(Err(error)) = recorded {
            tracing::error!(%error, "cannot record that this member was removed");
        }
    }

    /// Logs which members stop answering this leader, and which return.
    fn report_silence(&mut self, server: &ServerMetrics) {
        let replica = &self.replica;
        let membership = server.membership_config.membership();
        let mut contacts = replica.peers.contacts.lock();
        contacts.retain(|id| membership.get_node(&id).is_some());
        let since = replica.times.lock().leading.unwrap_or_else(Instant::now);
        // A new leader waits for their first answer.
        let waits = since.elapsed() <= replica.peers.timing.outage;
        for (id, member) in membership.nodes().filter(|(id, _)| **id != server.id) {
            let address = member.addr.as_str();
            if !replica.is_silent(&contacts, *id) {
                if self.silent.remove(id) {
                    tracing::info!(address, "a member answers again");
                }
            } else if !waits && self.silent.insert(*id) {
                let reason = contacts.failure(*id).unwrap_or("no answer");
                tracing::warn!(address, reason, "a member does not answer");
            }
        }
    }
}

fn publish(replica: &Replica, leadership: Leadership) {
    replica.leadership.send_if_modified(|known| std::mem::replace(known, leadership) != leadership);
}
