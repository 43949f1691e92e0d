//! Addresses that no interface has and that move between nodes: those of load balancers, and that of the API servers.
//!
//! One node, the holder, answers ARP or Neighbor Discovery for such an address. The other nodes ask it regularly, and take over when it
//! does not answer. Nodes add a [`Mark`] to these messages, which other hosts ignore. If two holders hear each other, the programs decide
//! which one stays, so that this needs no agent.

use crate::Addr;
use crate::neighbor::{MacAddr, MacOption, Meaning, mac_number};

/// What a host is for an address.
pub mod role {
    /// A node that does not answer for it.
    pub const NONE: u8 = 0;
    /// A holder that answers until another node takes over.
    pub const LEAVING: u8 = 1;
    /// The holder.
    pub const HOLDER: u8 = 2;
    /// A host whose messages have no mark.
    pub const STRANGER: u8 = 3;
}

/// Value of `POOL_ADDRESSES`, whose key is the address. On every uplink it answers pings and refuses ports without a front end.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolAddress {
    /// The interface to the address's network; zero if the node takes no part in ARP or Neighbor Discovery for it.
    pub ifindex: u32,
    /// How many questions of other nodes its holders have answered. After a partition, the holder with more of them stays: the other one
    /// was alone.
    pub asked: u32,
    /// The interface's MAC address.
    pub mac: MacAddr,
    /// One of [`role`].
    pub role: u8,
    /// Whether the node wants to hold the address, for the next agent. Not read by programs.
    pub interest: u8,
}

/// A record in `SIGHTINGS`: another host has said that it has an address.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sighting {
    /// The address.
    pub address: Addr,
    /// The host's [`PoolAddress::asked`].
    pub asked: u32,
    /// Its MAC address.
    pub mac: MacAddr,
    /// One of [`role`].
    pub role: u8,
    /// Zero.
    pub reserved: u8,
}

/// What to do about a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reaction {
    /// Answer it, with this role in the mark, unless that is [`role::NONE`].
    pub answer: u8,
    /// Tell the agent.
    pub report: bool,
}

impl PoolAddress {
    /// Whether the node answers for the address.
    #[inline(always)]
    pub const fn is_held(&self) -> bool {
        self.role != role::NONE
    }

    /// Handles a message about the address. A holder that hears a better one stops, but answers its question once more, so that the better
    /// one learns of the conflict and announces itself.
    #[inline(always)]
    pub fn hear(&mut self, meaning: Meaning, from: &Sighting) -> Reaction {
        let (own, other) = (mac_number(&self.mac), mac_number(&from.mac));
        let is_question = matches!(meaning, Meaning::Question);
        let answer = if is_question { self.role } else { role::NONE };
        // The node's own frames come here, too.
        if own == other {
            return Reaction {
                answer: if from.role == role::STRANGER { answer } else { role::NONE },
                report: false,
            };
        }
        let is_holder = from.role == role::LEAVING || from.role == role::HOLDER;
        if is_holder && (from.role, from.asked, other) > (self.role, self.asked, own) {
            self.role = role::NONE;
        }
        if answer != role::NONE && from.role == role::NONE {
            self.asked = self.asked.wrapping_add(1);
        }
        Reaction { answer, report: !is_question || is_holder && answer != role::NONE }
    }
}

/// What nodes append to their messages: an experimental option of Neighbor Discovery (RFC 4727), which is padding for ARP.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark([u16; 8]);

impl Mark {
    /// Type and length of the option, and a name with a version.
    const START: [u16; 4] = [0xfd02_u16.to_be(), 0x736b_u16.to_be(), 0x6570_u16.to_be(), 1_u16.to_be()];

    /// The mark of a node with this [`role`] and [`PoolAddress::asked`].
    #[inline(always)]
    pub const fn new(role: u8, asked: u32) -> Self {
        let [a, b, c, d] = Self::START;
        Self([a, b, c, d, ((asked >> 16) as u16).to_be(), (asked as u16).to_be(), (role as u16).to_be(), 0])
    }

    /// Role and [`PoolAddress::asked`] of the sender; other bytes than a mark are a stranger's.
    #[inline(always)]
    pub const fn read(&self) -> (u8, u32) {
        let ([a, b, c, d, high, low, role, _], start) = (self.0, Self::START);
        let role = u16::from_be(role);
        if (a ^ start[0]) | (b ^ start[1]) | (c ^ start[2]) | (d ^ start[3]) != 0
            || role > role::HOLDER as u16
        {
            return (role::STRANGER, 0);
        }
        (role as u8, (u16::from_be(high) as u32) << 16 | u16::from_be(low) as u32)
    }

    /// The options of a message of Neighbor Discovery.
    #[inline(always)]
    pub const fn after(&self, mac: MacOption) -> [u16; 12] {
        let ([a, b, c, d], [e, f, g, h, i, j, k, l]) = (mac, self.0);
        [a, b, c, d, e, f, g, h, i, j, k, l]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::neighbor::mac;

    fn holders() -> impl Iterator<Item = PoolAddress> + Clone {
        let roles = [role::LEAVING, role::HOLDER].into_iter();
        let ranks = roles.flat_map(|role| [0, 1, 0x1_0000, u32::MAX].map(|asked| (role, asked)));
        let macs = [[2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 1, 0], [4, 0, 0, 0, 0, 0]].map(mac);
        ranks.flat_map(move |(role, asked)| {
            macs.map(|mac| PoolAddress { role, asked, mac, ..PoolAddress::default() })
        })
    }

    fn seen(sender: &PoolAddress) -> Sighting {
        let (role, asked) = Mark::new(sender.role, sender.asked).read();
        Sighting { role, asked, mac: sender.mac, ..Sighting::default() }
    }

    #[test]
    fn exactly_one_of_two_holders_stays() {
        for (a, b) in holders().flat_map(|a| holders().map(move |b| (a, b))) {
            for meaning in [Meaning::Question, Meaning::Statement] {
                let after =
                    |mut one: PoolAddress, other| (one.hear(meaning, &seen(other)).report, one.is_held());
                let ((reports, a_stays), (_, b_stays)) = (after(a, &b), after(b, &a));
                // A network may return a node's own frames.
                assert_eq!((reports, a_stays != b_stays), (a.mac != b.mac, a.mac != b.mac), "{a:?} {b:?}");
                assert!(a_stays || (a.role, a.asked) <= (b.role, b.asked), "{a:?} {b:?}");
            }
        }
    }

    #[test]
    fn strangers_get_answers_but_never_the_address() {
        let (role, asked) = Mark([0xffff; 8]).read();
        let stranger = Sighting { role, asked, mac: [0xffff; 3], ..Sighting::default() };
        for before in holders() {
            let mut holder = before;
            assert_eq!(
                holder.hear(Meaning::Question, &stranger),
                Reaction { answer: before.role, report: false }
            );
            assert_eq!(
                holder.hear(Meaning::Statement, &stranger),
                Reaction { answer: role::NONE, report: true }
            );
            assert_eq!(holder, before);
        }
    }
}
