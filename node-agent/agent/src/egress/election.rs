//! What one node does about one egress address, at each tick. Pure: time is an argument, in nanoseconds.
//!
//! Every node asks the holder regularly, and asks the others when it gets no answer. A new holder tells all nodes at once. For an address
//! on a link, [`skep_announce`] chooses the holder. For the others, a candidate takes over when its questions remain unanswered.

use skep_abi::EgressAddress;
use skep_abi::egress::RANK_STEP;
use std::time::Duration;

/// The interval between steps.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// How many other nodes are asked or told in a tick, at most.
const BATCH: usize = 256;
/// How many are told each second, or asked each second once a search has become [`HOPELESS`].
const FEW: usize = 16;
/// Ticks without an answer after which a search slows down, and a problem is reported.
const HOPELESS: u32 = 50;
/// Ticks without an answer after which a candidate takes over: the fewest, and the fewest for a last resort.
const PATIENCE: (u32, u32) = (4, 10);
/// What a new holder adds to the rank of the former one, so that it stays if that was only stalled.
const HEAD_START: u64 = 10 * RANK_STEP;
/// In how many ticks a new holder tells all nodes, in case a message is lost.
const ANNOUNCEMENTS: u32 = 3;

/// The part that this node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The address is on a link, where this node holds it or not.
    OnLink { is_held: bool },
    /// It can hold the address, and for this long without an agent.
    Candidate { lease: Duration, is_last_resort: bool },
    /// It does not know yet whether it can, and keeps what an earlier agent has left.
    Undecided,
    /// It cannot.
    Watcher,
}

/// The messages of a tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Messages {
    /// Questions for the known holder, and for this many further nodes in turn.
    Questions(usize),
    /// Claims for this many nodes in turn.
    Claims(usize),
    None,
}

/// The state of a node for an address, besides its entry.
#[derive(Debug, Default)]
pub(super) struct Election {
    /// Differs by node and address.
    jitter: u64,
    /// Whether it held the address at the last tick; none before the first.
    was_held: Option<bool>,
    /// [`EgressAddress::heard_at`] at the last tick.
    heard_at: u64,
    /// Ticks since the first question without an answer.
    unanswered: u32,
    announcements: u32,
    ticks: usize,
}

impl Election {
    pub(super) fn new(jitter: u64) -> Self {
        Self { jitter, ..Self::default() }
    }

    pub(super) fn is_held(&self) -> bool {
        self.was_held == Some(true)
    }

    /// Whether no holder has answered for seconds.
    pub(super) fn is_lost(&self) -> bool {
        self.unanswered >= HOPELESS
    }

    /// Updates the entry, and returns what to send once that is written. `nodes` is the number of other nodes.
    pub(super) fn step(&mut self, entry: &mut EgressAddress, role: Role, now: u64, nodes: usize) -> Messages {
        let has_heard = std::mem::replace(&mut self.heard_at, entry.heard_at) != entry.heard_at;
        self.unanswered = if has_heard { 0 } else { self.unanswered };
        self.ticks += 1;
        entry.is_on_link = matches!(role, Role::OnLink { .. }).into();
        let (is_held, is_new) = match role {
            Role::OnLink { is_held } => {
                (is_held, is_held && (self.was_held == Some(false) || entry.own_rank <= entry.rank))
            }
            Role::Candidate { is_last_resort, .. }
                if self.unanswered >= self.patience(is_last_resort, nodes) =>
            {
                (true, true)
            }
            Role::Candidate { .. } | Role::Undecided => (entry.is_leased(now), false),
            Role::Watcher => (false, false),
        };
        if is_new {
            let former = entry.rank.max(entry.own_rank) / RANK_STEP * RANK_STEP;
            (entry.own_rank, entry.term) =
                (former + HEAD_START + self.jitter % RANK_STEP, entry.term.saturating_add(1));
            self.announcements = ANNOUNCEMENTS;
        }
        match role {
            Role::Candidate { lease, .. } if is_held => {
                let until = now.saturating_add(lease.as_nanos().try_into().unwrap_or(u64::MAX));
                // Each write may lose a change by the programs.
                if until.abs_diff(entry.held_until) > 2 * TICK.as_nanos() as u64 {
                    entry.held_until = until;
                }
            }
            Role::Undecided if is_held => {}
            _ => entry.held_until = 0,
        }
        self.was_held = Some(is_held);
        if is_held { self.claims(has_heard, nodes) } else { self.questions(nodes) }
    }

    /// A holder that has heard another one corrects what the nodes know.
    fn claims(&mut self, is_contested: bool, nodes: usize) -> Messages {
        self.unanswered = 0;
        if self.announcements > 0 || is_contested {
            self.announcements = self.announcements.saturating_sub(1);
            return Messages::Claims(nodes);
        }
        // So two holders find each other after a partition.
        if self.ticks.is_multiple_of(10) { Messages::Claims(FEW.min(nodes)) } else { Messages::None }
    }

    fn questions(&mut self, nodes: usize) -> Messages {
        // A holder gets about a thousand questions a second, at most.
        if self.unanswered == 0 && !self.ticks.is_multiple_of(1 + nodes / 100) {
            return Messages::None;
        }
        self.unanswered = self.unanswered.saturating_add(1);
        match self.unanswered {
            0..=2 if self.heard_at != 0 => Messages::Questions(0),
            0..HOPELESS => Messages::Questions(BATCH.min(nodes)),
            _ if self.ticks.is_multiple_of(10) => Messages::Questions(FEW.min(nodes)),
            _ => Messages::None,
        }
    }

    /// A node that has never heard a holder first asks all nodes twice.
    fn patience(&self, is_last_resort: bool, nodes: usize) -> u32 {
        let search = if self.heard_at == 0 { 2 * (nodes / BATCH) } else { 0 };
        let fewest = if is_last_resort { PATIENCE.1 } else { PATIENCE.0 };
        fewest + (self.jitter >> 32) as u32 % 3 + search as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_abi::egress::Message;
    use skep_testing::Random;

    const CANDIDATE: Role = Role::Candidate { lease: Duration::from_secs(120), is_last_resort: false };

    struct Node {
        election: Election,
        entry: EgressAddress,
        role: Role,
        has_link: bool,
        has_agent: bool,
    }

    /// Nodes whose endpoints are their positions plus one.
    struct Cluster {
        nodes: Vec<Node>,
        now: u64,
    }

    impl Cluster {
        fn new(seed: u64) -> Self {
            let mut random = Random::new(seed);
            let count = 2 + random.below(8);
            let node = |index| Node {
                election: Election::new(random.below(u64::MAX)),
                entry: EgressAddress::default(),
                role: if index < 2 || random.below(2) == 0 { CANDIDATE } else { Role::Watcher },
                has_link: true,
                has_agent: true,
            };
            Self { nodes: (0..count).map(node).collect(), now: 1_000_000_000 }
        }

        /// The messages of a tick cross each other, and the programs answer them.
        fn run(&mut self, ticks: u32) {
            for _ in 0..ticks {
                self.now += TICK.as_nanos() as u64;
                let (now, count, mut sent) = (self.now, self.nodes.len(), Vec::new());
                for (from, node) in self.nodes.iter_mut().enumerate().filter(|(_, node)| node.has_agent) {
                    let (message, to) = match node.election.step(&mut node.entry, node.role, now, count - 1) {
                        Messages::Questions(0) => {
                            (Message::default(), node.entry.holder as usize - 1..node.entry.holder as usize)
                        }
                        Messages::Questions(_) => (Message::default(), 0..count),
                        Messages::Claims(_) => (node.entry.claim(from as u32 + 1), 0..count),
                        Messages::None => continue,
                    };
                    sent.extend(to.filter(|to| *to != from).map(|to| (from, to, message)));
                }
                sent.retain(|(from, to, _)| self.nodes[*from].has_link && self.nodes[*to].has_link);
                for (from, to, message) in sent {
                    let receiver = &mut self.nodes[to].entry;
                    if message.rank != 0 {
                        receiver.hear(&message, now);
                    } else if receiver.is_leased(now) {
                        receiver.own_rank += RANK_STEP;
                        let claim = receiver.claim(to as u32 + 1);
                        self.nodes[from].entry.hear(&claim, now);
                    }
                }
            }
        }

        /// The only holder among the nodes with a link, which all of them know.
        #[track_caller]
        fn holder(&self) -> usize {
            let linked = || self.nodes.iter().enumerate().filter(|(_, node)| node.has_link);
            let known = linked().map(|(at, node)| {
                if node.entry.is_leased(self.now) { at } else { (node.entry.holder as usize).wrapping_sub(1) }
            });
            let known = Vec::from_iter(known);
            assert!(known.iter().all(|one| *one == known[0]) && self.nodes[known[0]].has_link, "{known:?}");
            assert!(self.nodes[known[0]].entry.is_leased(self.now));
            known[0]
        }
    }

    #[test]
    fn a_lost_holder_is_replaced_within_a_second_and_does_not_come_back() {
        for seed in 0..200 {
            let mut cluster = Cluster::new(seed);
            cluster.run(20);
            let first = cluster.holder();
            let term = cluster.nodes[first].entry.term;
            // Nodes without an agent follow, too.
            cluster.nodes.iter_mut().skip(2).for_each(|node| node.has_agent = false);
            cluster.nodes[first].has_link = false;
            cluster.run(10);
            let second = cluster.holder();
            assert!(second != first && cluster.nodes[second].entry.term > term, "seed {seed}");
            cluster.nodes[first].has_link = true;
            cluster.run(20);
            assert_eq!(cluster.holder(), second, "seed {seed}");
        }
    }

    #[test]
    fn a_holder_stays_without_its_agent_until_its_routes_expire() {
        for seed in 0..50 {
            let mut cluster = Cluster::new(seed);
            cluster.run(20);
            let holder = cluster.holder();
            cluster.nodes[holder].has_agent = false;
            cluster.run(1000);
            let node = &mut cluster.nodes[holder];
            (node.election, node.role, node.has_agent) =
                (Election::new(node.election.jitter), Role::Undecided, true);
            cluster.run(100);
            assert_eq!(cluster.holder(), holder, "seed {seed}");
            cluster.run(120);
            assert_ne!(cluster.holder(), holder, "seed {seed}");
        }
    }

    #[test]
    fn a_node_that_was_cut_off_yields_to_the_holder_of_the_others() {
        for mut cluster in (0..200).map(Cluster::new).filter(|cluster| cluster.nodes.len() > 2) {
            cluster.run(20);
            let holder = cluster.holder();
            let other = usize::from(holder == 0);
            cluster.nodes[other].has_link = false;
            cluster.run(30);
            cluster.nodes[other].has_link = true;
            cluster.run(20);
            assert_eq!(cluster.holder(), holder);
        }
    }
}
