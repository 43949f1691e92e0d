//! What the entries of each table are to the cleaner.

use std::os::fd::BorrowedFd;

use skep_abi::conntrack::{Activity, state};
use skep_abi::{
    Affinity, AffinityKey, CtEntry, CtKey, FlowKey, KeptFlow, Owner, Plain, Shared, SocketKey, SocketPeer,
    proto,
};

use super::ledger::EntryFacts;
use crate::conntrack;
use crate::error::Result;
use crate::expiry::{Removal, has_state, is_due};
use crate::raw_map::remove_unchanged;

/// A value of a table.
pub(super) trait Entry: Plain {
    type Key: Plain;

    fn seen(&self, key: &Self::Key, now: u32) -> EntryFacts;

    /// Removes it if it is due, and returns the number of removed entries.
    fn remove_if_due(&self, map: BorrowedFd<'_>, key: &Self::Key, now: u32, removal: Removal) -> Result<u32>;
}

/// Whether a connection has had no real exchange. A single datagram with its answer is one: a DNS server has no others.
fn is_tentative(activity: &Activity) -> bool {
    let is_answered = !proto::has_handshake(activity.protocol) && activity.state & state::REPLIED != 0;
    !activity.is_assured() && !is_answered
}

impl Entry for CtEntry {
    type Key = CtKey;

    fn seen(&self, key: &CtKey, now: u32) -> EntryFacts {
        let activity = self.activity(key.proto);
        let is_tentative = has_state(key) && is_tentative(&activity);
        EntryFacts { owner: self.owner, idle: activity.idle(now), is_tentative }
    }

    fn remove_if_due(&self, map: BorrowedFd<'_>, key: &CtKey, now: u32, removal: Removal) -> Result<u32> {
        conntrack::remove_if_due(map, key, self, now, removal).map(Option::unwrap_or_default)
    }
}

impl Entry for KeptFlow {
    type Key = FlowKey;

    fn seen(&self, key: &FlowKey, now: u32) -> EntryFacts {
        let activity = self.flow.activity(key.proto);
        EntryFacts { owner: self.owner, idle: activity.idle(now), is_tentative: is_tentative(&activity) }
    }

    fn remove_if_due(&self, map: BorrowedFd<'_>, key: &FlowKey, now: u32, removal: Removal) -> Result<u32> {
        let is_due = is_due(&self.flow.activity(key.proto), now, removal);
        Ok((is_due && remove_unchanged(map, Shared::Flows.map(), key, self)?).into())
    }
}

impl Entry for Affinity {
    type Key = AffinityKey;

    fn seen(&self, key: &AffinityKey, now: u32) -> EntryFacts {
        EntryFacts {
            owner: Owner::service(key.service),
            idle: now.saturating_sub(self.last_seen),
            is_tentative: false,
        }
    }

    fn remove_if_due(
        &self,
        map: BorrowedFd<'_>,
        key: &AffinityKey,
        now: u32,
        removal: Removal,
    ) -> Result<u32> {
        let is_idle = matches!(removal, Removal::Idle(limit) if self.seen(key, now).idle >= limit);
        let is_due = is_idle || !self.holds(self.seconds, now);
        Ok((is_due && remove_unchanged(map, Shared::Affinities.map(), key, self)?).into())
    }
}

impl Entry for SocketPeer {
    type Key = SocketKey;

    fn seen(&self, _: &SocketKey, _: u32) -> EntryFacts {
        EntryFacts { owner: self.owner, idle: 0, is_tentative: false }
    }

    /// The programs remove it with its socket, unless the kernel closes one of its own that has never connected.
    fn remove_if_due(&self, map: BorrowedFd<'_>, key: &SocketKey, _: u32, removal: Removal) -> Result<u32> {
        let is_due = matches!(removal, Removal::Abandoned(_));
        Ok((is_due && remove_unchanged(map, Shared::Sockets.map(), key, self)?).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answered_datagram_is_a_real_exchange_but_half_a_handshake_is_none() {
        let of = |(protocol, state)| is_tentative(&Activity { protocol, state, created: 7, last_seen: 7 });
        let answered = state::OPENING | state::REPLIED;
        assert_eq!([(proto::UDP, state::OPENING), (proto::TCP, answered)].map(of), [true; 2]);
        assert_eq!([(proto::UDP, answered), (proto::TCP, state::REPLIED)].map(of), [false; 2]);
    }
}
