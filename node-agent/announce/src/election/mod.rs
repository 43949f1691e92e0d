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
    /// Tells all hosts that the address is here.
    Announcement,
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
    },
    Holding {
        /// When the role last changed.
        since: Millis,
        /// Whether another holder has spoken, so that clients may have its MAC address.
        is_contested: bool,
    },
}

const WATCHING: Phase = Phase::Watching { unanswered: 0, is_offered: false };

impl Election {
    /// Begins with a new entry, or continues with that of an earlier agent.
    pub(crate) fn new(address: Addr, wish: Wish, entry: &PoolAddress, now: Millis) -> Self {
        let mix = |hash: u64, word: u32| {
            (hash.rotate_left(29) ^ u64::from(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        };
        let jitter =
            address.words.into_iter().fold(wish.link.map_or(0, |link| mac_number(&link.mac.0)), mix) >> 32;
        let phase =
            if entry.is_held() { Phase::Holding { since: now, is_contested: false } } else { WATCHING };
        Self { wish, jitter, phase, due: now, sent: 0, holder: None, stranger: None }
    }

    pub(crate) const fn due(&self) -> Millis {
        self.due
    }

    pub(crate) const fn is_holding(&self) -> bool {
        matches!(self.phase, Phase::Holding { .. })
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
            (_, Phase::Watching { unanswered, is_offered }) => {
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
    /// written. The node holds `held` addresses in all.
    pub(crate) fn step(&mut self, entry: &mut PoolAddress, now: Millis, held: usize) -> Option<Message> {
        let check = CHECK.max(held as u64 * BROADCAST);
        let silence = STRANGER_CHECKS * check.max(self.slowest());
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
            Phase::Watching { unanswered, is_offered } if *unanswered < patience && !*is_offered => {
                *unanswered += 1;
                self.due = on_tick(now + TICK);
                // The announcement of a new holder may have been lost.
                let to = self.holder.filter(|_| *unanswered <= 2);
                return Some(Message::Question(to.map(|holder| holder.mac)));
            }
            Phase::Watching { .. } => {
                entry.asked = self.holder.map_or(0, |holder| holder.asked.wrapping_add(HEAD_START))
            }
            Phase::Holding { .. } => {}
        }
        Some(self.hold(entry, now, check))
    }

    fn hold(&mut self, entry: &mut PoolAddress, now: Millis, check: Millis) -> Message {
        let role = if self.wish.interest == Interest::Willing { role::HOLDER } else { role::LEAVING };
        let (since, is_contested) = match self.phase {
            Phase::Holding { since, is_contested } if entry.role == role => (since, is_contested),
            _ => (now, false),
        };
        entry.role = role;
        self.phase = Phase::Holding { since, is_contested: false };
        let is_new = now < since + ANNOUNCING;
        self.due = match now - since {
            0 => on_tick(now + TICK),
            _ if is_new => on_tick(now + CHECK),
            _ => on_tick(now + check),
        };
        if is_new || is_contested { Message::Announcement } else { Message::Question(None) }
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
