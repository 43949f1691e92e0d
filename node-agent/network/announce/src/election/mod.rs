//! What one node does about one address. Pure: time is an argument, in milliseconds.

#[cfg(test)]
mod tests;

use skep_abi::neighbor::{MacAddr, mac_number};
use skep_abi::pool::role;
use skep_abi::{Addr, PoolAddress, Sighting};

use crate::{Interest, Mac, Status, Wish};

/// A point in time, or a duration.
pub(crate) type Millis = u64;

/// The time of what never happens.
pub(crate) const NEVER: Millis = Millis::MAX;
/// Shortest interval between the questions of a node, and how long it waits for an answer.
const TICK: Millis = 100;
/// Interval between the questions of all nodes together, if they are many.
const TURN: Millis = 20;
/// Longest interval between the questions of a node.
const SLOWEST: Millis = 30_000;
/// The first question is at most this late. Nodes learn of an address at the same time, and must not all broadcast at once.
const SPREAD: Millis = 5_000;
/// Number of unanswered questions after which a node takes over: the fewest, and that for [`Interest::LastResort`].
const PATIENCE: (u64, u64) = (4, 8);
/// Interval at which a holder asks whether another host answers too, if it has few addresses.
const CHECK: Millis = 800;
/// Shortest interval between such broadcasts of a node, for all its addresses.
const BROADCAST: Millis = 50;
/// Shortest interval between those that are [`Message::Question`]. With dynamic ARP inspection, switches disable a port that sends more
/// than 15 frames of ARP in a second.
const ARP: Millis = 200;
/// How long a new holder repeats its announcement, in case a frame is lost.
const ANNOUNCING: Millis = 5_000;
/// How long a holder without interest waits for a successor.
const HANDOVER: Millis = 3_000;
/// What a new holder adds to [`PoolAddress::asked`], so that it stays if the former one was only stalled and answers its backlog.
const HEAD_START: u32 = 50;
/// Number of checks without an answer after which a stranger is gone.
const STRANGER_CHECKS: u64 = 5;

/// A message to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// Asks this host, or all hosts, for the address. It changes no neighbour cache.
    Question(Option<MacAddr>),
    /// The same for nodes only, always by Neighbor Discovery.
    Probe(Option<MacAddr>),
    /// Tells all hosts that the address is here.
    Announcement,
}

/// What the elections of one node share.
#[derive(Debug, Default)]
pub(crate) struct Node {
    /// The number of addresses that it holds.
    pub(crate) held: usize,
    /// The end of the pause after its last question as a holder. Some may follow each other at once.
    pause: Millis,
}

/// The state of a node for an address, besides its [`PoolAddress`].
#[derive(Debug)]
pub(crate) struct Election {
    wish: Wish,
    /// Differs by node and address, so that nodes seldom act at once, and addresses spread over them.
    jitter: u64,
    phase: Phase,
    /// When [`Election::step`] has work.
    due: Millis,
    /// When it last sent a message.
    sent: Millis,
    /// When it may ask strangers again, as the holder.
    next_question: Millis,
    /// The last word of another holder.
    holder: Option<Sighting>,
    /// A host that is no node and has answered, and when.
    stranger: Option<(MacAddr, Millis)>,
}

#[derive(Debug)]
enum Phase {
    Watching {
        /// Questions since the last answer.
        unanswered: u64,
        /// Whether the holder is leaving, and this node is to take over.
        is_offered: bool,
        doubt: Doubt,
    },
    Holding {
        /// When the role last changed.
        since: Millis,
        /// Whether another holder has spoken, so that clients may have its MAC address.
        is_contested: bool,
        /// None once it is certain that the former holder was lost.
        doubt: Option<Doubt>,
    },
}

/// Whether a holder is silent, or this node is cut off: by spanning tree, the failover of a bond, or Wi-Fi.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Doubt {
    /// No frame of any host has arrived.
    Deaf,
    /// One has, and the holder is yet to be asked again.
    Reached,
    /// The holder was asked after that.
    Asked,
}

const WATCHING: Phase = Phase::Watching { unanswered: 0, is_offered: false, doubt: Doubt::Deaf };

impl Election {
    /// Begins with a new entry, or continues with that of an earlier agent.
    pub(crate) fn new(address: Addr, wish: Wish, entry: &PoolAddress, now: Millis) -> Self {
        let mix = |hash: u64, word: u32| {
            (hash.rotate_left(29) ^ u64::from(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        };
        let jitter =
            address.words.into_iter().fold(wish.link.map_or(0, |link| mac_number(&link.mac.0)), mix) >> 32;
        let phase = if entry.is_held() {
            Phase::Holding { since: now, is_contested: false, doubt: None }
        } else {
            WATCHING
        };
        Self { wish, jitter, phase, due: now, sent: 0, next_question: 0, holder: None, stranger: None }
    }

    pub(crate) const fn due(&self) -> Millis {
        self.due
    }

    pub(crate) const fn is_holding(&self) -> bool {
        matches!(self.phase, Phase::Holding { .. })
    }

    /// The interface, if any frame that arrives there from now on is to be [reported](Election::reach).
    pub(crate) fn listens_on(&self) -> Option<u32> {
        let is_in_doubt = match self.phase {
            Phase::Watching { unanswered, doubt, .. } => {
                unanswered >= 2 && doubt == Doubt::Deaf && self.holder.is_some()
            }
            Phase::Holding { doubt, .. } => doubt == Some(Doubt::Deaf),
        };
        self.wish.link.map(|link| link.ifindex).filter(|_| is_in_doubt)
    }

    /// Handles a frame of any other host.
    pub(crate) fn reach(&mut self, now: Millis) {
        match (self.listens_on(), &mut self.phase) {
            (None, _) => {}
            (_, Phase::Watching { doubt, .. }) => *doubt = Doubt::Reached,
            (_, Phase::Holding { doubt, .. }) => (*doubt, self.due) = (Some(Doubt::Reached), now),
        }
    }

    pub(crate) fn status(&self) -> Status {
        let holder = self.holder.filter(|_| !self.is_holding()).map(|holder| Mac(holder.mac));
        Status { is_held: self.is_holding(), holder, stranger: self.stranger.map(|(mac, _)| Mac(mac)) }
    }

    pub(crate) fn set_wish(&mut self, wish: Wish, now: Millis) {
        let former = std::mem::replace(&mut self.wish, wish);
        if (former.interest, former.link) != (wish.interest, wish.link) {
            self.due = now;
        } else if wish.nodes < former.nodes && self.due != NEVER && !self.is_holding() {
            self.due = self.due.min(now + self.slowest());
        }
    }

    /// Handles the word of another host. Returns whether two nodes hold the address, as after a partition.
    pub(crate) fn hear(&mut self, seen: &Sighting, now: Millis) -> bool {
        let slowest = self.slowest();
        match (seen.role, &mut self.phase) {
            (role::NONE, _) => return false,
            (role::STRANGER, phase) => {
                self.stranger = Some((seen.mac, now));
                // An address that no node has held belongs to that host.
                if let (None, Phase::Watching { .. }) = (self.holder, &phase) {
                    (*phase, self.due) = (WATCHING, on_tick(now + slowest.max(CHECK)));
                }
                return false;
            }
            (_, Phase::Holding { is_contested, .. }) => {
                *is_contested = true;
                self.due = self.due.min(now.max(self.sent + TURN));
            }
            (_, Phase::Watching { unanswered, is_offered, doubt }) => {
                *doubt = Doubt::Deaf;
                if std::mem::take(unanswered) > 0 {
                    // The holder has answered about one question of each other node since the last one of this node.
                    let before = self.holder.filter(|holder| holder.mac == seen.mac);
                    let nodes = before.map(|before| u64::from(seen.asked.wrapping_sub(before.asked)));
                    let interval = nodes.map_or(TICK, |nodes| nodes * TURN).clamp(TICK, slowest);
                    self.due = on_tick(self.sent + interval);
                }
                // Of many nodes, only those whose turn it is take over.
                let has_turn = self.due <= now + 2 * TICK || self.sent + TICK >= now;
                let was_offered = std::mem::replace(is_offered, false);
                if seen.role == role::LEAVING && self.wish.interest == Interest::Willing && has_turn {
                    *is_offered = true;
                    self.due = self.due.min(now + self.jitter % TURN);
                } else if was_offered {
                    self.due = on_tick(now + TICK + self.jitter % slowest);
                }
            }
        }
        self.holder = Some(*seen);
        self.is_holding() && seen.role == role::HOLDER && self.wish.interest == Interest::Willing
    }

    /// Lets a holder look for another one soon.
    pub(crate) fn hurry(&mut self) {
        if self.is_holding() {
            self.due = self.due.min(self.sent + CHECK);
        }
    }

    /// Does the work that is due: updates the entry, which the programs may have changed, and returns what to send after that has been
    /// written.
    pub(crate) fn step(&mut self, entry: &mut PoolAddress, now: Millis, node: &mut Node) -> Option<Message> {
        let held = node.held as u64;
        let (check, for_strangers) =
            (CHECK.max(held * BROADCAST), held * CHECK.max(held * BROADCAST) / (CHECK / ARP));
        let silence = STRANGER_CHECKS * check.max(for_strangers).max(self.slowest());
        self.stranger.take_if(|(_, seen)| now > *seen + silence);
        let link = self.wish.link.map(|link| (link.ifindex, link.mac.0));
        let has_waited = matches!(self.phase, Phase::Holding { since, .. } if now >= since + HANDOVER);
        let gives_up = self.wish.interest == Interest::None && entry.role == role::LEAVING && has_waited;
        let is_new_link = link != Some((entry.ifindex, entry.mac));
        if self.is_holding() && (!entry.is_held() || gives_up) || is_new_link {
            (entry.role, self.phase) = (role::NONE, WATCHING);
        }
        entry.interest = self.wish.interest as u8;
        let Some(link) = link.filter(|_| self.is_holding() || self.wish.interest != Interest::None) else {
            *entry = PoolAddress { interest: entry.interest, ..PoolAddress::default() };
            (self.phase, self.due, self.holder, self.stranger) = (WATCHING, NEVER, None, None);
            return None;
        };
        (entry.ifindex, entry.mac) = link;
        if is_new_link && self.slowest() > TICK {
            self.due = now + self.jitter % self.slowest().min(SPREAD);
            return None;
        }
        self.sent = now;
        let patience = self.patience();
        match &mut self.phase {
            Phase::Watching { unanswered, is_offered: false, doubt } if *unanswered < patience => {
                *unanswered += 1;
                self.due = on_tick(now + TICK);
                if *doubt == Doubt::Reached {
                    *doubt = Doubt::Asked;
                }
                // The announcement of a new holder may have been lost, and a network may drop IPv6.
                let to = self.holder.filter(|_| *unanswered <= 2).map(|holder| holder.mac);
                // A switch that suppresses ARP floods only the probe.
                return Some(if *unanswered == 3 || *unanswered == 1 && self.holder.is_some() {
                    Message::Probe(to)
                } else {
                    Message::Question(to)
                });
            }
            Phase::Watching { is_offered, doubt, .. } => {
                // A node in doubt takes over as well, but yields to a holder that turns out to be there.
                let doubt = Some(*doubt)
                    .filter(|doubt| *doubt != Doubt::Asked && !*is_offered && self.holder.is_some());
                let asked = |holder: Sighting| {
                    if doubt.is_some() {
                        holder.asked.saturating_sub(1)
                    } else {
                        holder.asked.wrapping_add(HEAD_START)
                    }
                };
                (entry.asked, entry.role) = (self.holder.map_or(0, asked), self.role());
                (self.phase, self.due) =
                    (Phase::Holding { since: now, is_contested: false, doubt }, on_tick(now + TICK));
                return Some(Message::Announcement);
            }
            Phase::Holding { .. } => {}
        }
        Some(self.hold(entry, now, check).unwrap_or_else(|| {
            // At least every other check is a probe, which also reaches a holder behind a switch that suppresses ARP.
            if for_strangers <= check {
                self.due = on_tick(now + check / 2);
            }
            if now < self.next_question || node.pause >= now + CHECK {
                return Message::Probe(None);
            }
            (self.next_question, node.pause) =
                (now + for_strangers.max(check - TICK), node.pause.max(now) + ARP);
            Message::Question(None)
        }))
    }

    fn role(&self) -> u8 {
        if self.wish.interest == Interest::Willing { role::HOLDER } else { role::LEAVING }
    }

    /// The message of a holder, unless that is the regular check.
    fn hold(&mut self, entry: &mut PoolAddress, now: Millis, check: Millis) -> Option<Message> {
        let role = self.role();
        let Phase::Holding { since, is_contested, doubt } = &mut self.phase else { return None };
        let is_contested = std::mem::take(is_contested);
        if std::mem::replace(&mut entry.role, role) != role {
            *since = now;
        }
        match doubt {
            Some(Doubt::Reached) => {
                (*doubt, self.due) = (Some(Doubt::Asked), on_tick(now + TICK));
                return Some(if is_contested { Message::Announcement } else { Message::Question(None) });
            }
            Some(Doubt::Asked) => (*doubt, entry.asked) = (None, entry.asked.wrapping_add(1 + HEAD_START)),
            _ => {}
        }
        let is_new = now < *since + ANNOUNCING;
        self.due = match now - *since {
            0 => on_tick(now + TICK),
            _ if is_new => on_tick(now + CHECK),
            _ => on_tick(now + check),
        };
        // When a gap ends, an announcement would lead the clients away from the holder.
        (is_contested || now == *since || is_new && doubt.is_none()).then_some(Message::Announcement)
    }

    fn patience(&self) -> u64 {
        if self.wish.interest == Interest::Willing { PATIENCE.0 + self.jitter % 3 } else { PATIENCE.1 }
    }

    /// The interval between questions if all nodes that may want the address take turns.
    fn slowest(&self) -> Millis {
        (self.wish.nodes as u64).saturating_mul(TURN).clamp(TICK, SLOWEST)
    }
}

/// The nearest multiple of [`TICK`], so that one wakeup serves all addresses.
const fn on_tick(time: Millis) -> Millis {
    (time + TICK / 2) / TICK * TICK
}
