//! Fragments of UDP datagrams that arrive before the first one, which alone has the ports that NAT needs.

use crate::service::client_hash;
use crate::{Addr, limits};

/// Length of the longest IP packet that is held: that of a jumbo frame.
pub const LONGEST: usize = 9_216;

/// Seconds for which fragments with the same identification belong to one datagram, as in Linux (`ipfrag_time`).
const LIFETIME: u32 = 30;

/// Whether something that was noted about a datagram at `then` still applies at `now` (seconds).
#[inline(always)]
pub const fn is_recent(then: u32, now: u32) -> bool {
    now.wrapping_sub(then) as i32 <= LIFETIME as i32
}

/// A position in a datagram.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// Source address.
    pub src: Addr,
    /// Destination address.
    pub dst: Addr,
    /// The identification, as in the packets.
    pub id: u32,
    /// Index of the interface on which the fragments arrive, so that no pod can add to the datagrams of another; zero for all uplinks.
    pub zone: u32,
    /// Bytes of the datagram before it.
    pub offset: u32,
}

impl Position {
    /// The key in `HELD_FRAGMENTS` of the fragment that begins here. There are as many keys as entries, so the map is never full:
    /// a new fragment replaces an old one. Fragments of one datagram have different keys, unless the distance between them is a
    /// multiple of 4,024 bytes, which follows from no common MTU.
    #[inline(always)]
    pub const fn slot(&self) -> u32 {
        let (src, dst) = (&self.src.words, &self.dst.words);
        let datagram = client_hash(&Addr { words: [src[2] ^ src[3], dst[2] ^ dst[3], self.id, self.zone] });
        (datagram / 2 + self.offset / 8) % limits::HELD_FRAGMENTS
    }

    /// The same as `==`, without a call of `memcmp`.
    #[inline(always)]
    pub const fn is(&self, other: &Self) -> bool {
        let numbers = (self.id ^ other.id) | (self.zone ^ other.zone) | (self.offset ^ other.offset);
        numbers == 0 && self.src.is(&other.src) && self.dst.is(&other.dst)
    }
}

/// Value of `HELD_FRAGMENTS`, whose key is [`Position::slot`].
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct HeldFragment {
    /// Where it begins.
    pub position: Position,
    /// When it arrived, in seconds of `CLOCK_MONOTONIC`.
    pub arrived: u32,
    /// 1 if the fragment before it has passed, and a copy of that one is on its way to become this one.
    pub is_released: u32,
    /// Length of the IP packet.
    pub len: u32,
    /// The IP packet.
    pub bytes: [u8; LONGEST],
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn fragments_of_a_datagram_have_different_slots_within_the_map() {
        for mtu in [576, 1280, 1420, 1450, 1500, 4096, 8192, 8950, 9000, 9001, 9216] {
            for headers in [20, 48] {
                let offsets = (0..65_535).step_by((mtu - headers) / 8 * 8);
                let slots =
                    offsets.clone().map(|offset| Position { id: 7, offset, ..Position::default() }.slot());
                let slots: BTreeSet<u32> = slots.filter(|slot| *slot < limits::HELD_FRAGMENTS).collect();
                assert_eq!(slots.len(), offsets.count(), "MTU {mtu}");
            }
        }
    }

    #[test]
    fn identifications_are_used_again_after_their_lifetime() {
        assert!(is_recent(100, 130) && !is_recent(100, 131));
        assert!(is_recent(100, 99), "the clock of another processor may be a second behind");
    }
}
