//! Fixed addresses for the connections of pods to the outside.
//!
//! One node, the holder of such an address, applies SNAT to it. The other nodes send it the packets of their pods by VXLAN, on an
//! interface of its own, and get the replies the same way. A packet for which no holder is known is dropped.
//!
//! Nodes find the holder by [`Message`]s on the same path. Agents send them, and the programs answer and record them, so a holder keeps
//! its address while its agent is down, and a node without an agent follows a new holder.

use crate::Addr;
use crate::neighbor::MacAddr;

/// The VXLAN network identifier.
pub const VNI: u32 = 84;
/// Bytes that VXLAN over IPv4 adds to a packet.
pub const OVERHEAD: u32 = 50;
/// The MAC address of the interface on all nodes.
pub const MAC: [u8; 6] = [0x02, 0x53, 0x45, 0, 0, 0];
/// The EtherType of a [`Message`], in network byte order: one of those for local experiments (IEEE 802).
pub const ETH_P_MESSAGE_BE: u32 = 0x88b5_u16.to_be() as u32;
/// The lowest value of [`EgressAddress::mark`]. There are [`crate::limits::EGRESS_ADDRESSES`] of them.
pub const FIRST_MARK: u32 = 0x5400;
/// The nanoseconds of silence after which any claim replaces that of the known holder.
pub const SILENCE: u64 = 250_000_000;
/// What an answered question adds to a rank. The bits below tell nodes apart.
pub const RANK_STEP: u64 = 1 << 24;

/// The UDP port, which follows that of the tunnel. Both are in machine order.
#[inline(always)]
pub const fn port(tunnel_port: u16) -> u16 {
    if tunnel_port == u16::MAX { tunnel_port - 1 } else { tunnel_port + 1 }
}

/// Values of `EGRESS_RULES`. All others are the [`id`] of an address.
pub mod target {
    /// No policy applies.
    pub const NONE: u32 = 0;
    /// A policy applies, but has no address for the pod.
    pub const REFUSED: u32 = 1;
}

/// The key of an address in `EGRESS_ADDRESSES`, which is the same on all nodes and is sent with each packet.
pub fn id(address: &Addr) -> u32 {
    let bytes = address.words.into_iter().flat_map(u32::to_ne_bytes);
    // FNV-1a.
    let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    hash.max(target::REFUSED + 1)
}

/// The data of a key of `EGRESS_RULES`, a longest-prefix table.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EgressKey {
    /// Index of the host's side of the pod's veth pair.
    pub ifindex: u32,
    /// The destination.
    pub to: Addr,
}

impl EgressKey {
    /// The length of the prefix for all destinations of a pod.
    pub const POD: u32 = 32;
    /// That for one destination.
    pub const FULL: u32 = Self::POD + Addr::BITS;
}

/// The only value of `EGRESS_LINK` (key 0): the VXLAN interface. All zero without one.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EgressLink {
    /// Its index.
    pub ifindex: u32,
    /// Its MTU. Longer packets are sent in fragments.
    pub mtu: u32,
    /// The IPv4 address at which this node receives, network byte order.
    pub endpoint: u32,
}

/// Value of `EGRESS_ADDRESSES`. Times are nanoseconds of `CLOCK_MONOTONIC`. The agent replaces an entry that programs change, too; what
/// is lost by that is repeated with the next question.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EgressAddress {
    /// The address.
    pub address: Addr,
    /// Until when this node holds it, unless a better holder is known.
    pub held_until: u64,
    /// The rank of this node as a holder. It grows with each answered question, so after a partition the one that was alone yields.
    pub own_rank: u64,
    /// The rank in the last accepted claim of another node.
    pub rank: u64,
    /// When that arrived.
    pub heard_at: u64,
    /// The [`EgressLink::endpoint`] of that node; zero if there was none.
    pub holder: u32,
    /// How many holders the address has had, as far as this node knows. Routers prefer the route of the latest.
    pub term: u32,
    /// What packets for it carry on their way through this node: the key in `EGRESS_MARKS`.
    pub mark: u32,
    /// 1 if the holder is the node that answers ARP or Neighbor Discovery for it ([`crate::pool`]).
    pub is_on_link: u32,
}

impl EgressAddress {
    /// Whether this node holds an address that is not on a link.
    #[inline(always)]
    pub const fn is_leased(&self, now: u64) -> bool {
        now < self.held_until && self.own_rank >= self.rank
    }

    /// Records the claim of another node.
    #[inline(always)]
    pub const fn hear(&mut self, claim: &Message, now: u64) {
        if claim.term > self.term {
            self.term = claim.term;
        }
        if claim.sender == self.holder || claim.rank > self.rank || now > self.heard_at + SILENCE {
            (self.holder, self.rank, self.heard_at) = (claim.sender, claim.rank, now);
        }
    }

    /// The claim of this node.
    #[inline(always)]
    pub const fn claim(&self, sender: u32) -> Message {
        Message { rank: self.own_rank, term: self.term, sender }
    }
}

/// The Ethernet header of all frames. The source address has the [`id`].
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    to: MacAddr,
    from: MacAddr,
    ethertype: u16,
}

impl Header {
    /// The header for an address. The EtherType is in network byte order.
    #[inline(always)]
    pub const fn new(id: u32, ethertype: u32) -> Self {
        let from = [u16::from_ne_bytes([0x06, 0x53]), ((id >> 16) as u16).to_be(), (id as u16).to_be()];
        Self { to: crate::neighbor::mac(MAC), from, ethertype: ethertype as u16 }
    }

    /// The [`id`] in it.
    #[inline(always)]
    pub const fn id(&self) -> u32 {
        (u16::from_be(self.from[1]) as u32) << 16 | u16::from_be(self.from[2]) as u32
    }
}

/// A claim that the sender holds an address, or with the rank zero a question for the holder. Numbers are little-endian, as all supported
/// machines are.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// The sender's [`EgressAddress::own_rank`].
    pub rank: u64,
    /// Its [`EgressAddress::term`].
    pub term: u32,
    /// Its [`EgressLink::endpoint`].
    pub sender: u32,
}
