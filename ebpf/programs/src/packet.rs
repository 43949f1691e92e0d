//! The parsed headers of a packet, and how functions return results about it.

use skep_abi::conntrack::tcp_flags;
use skep_abi::packet::Tuple;
use skep_abi::sequence::Span;
use skep_abi::snat::Ports;
use skep_abi::{Addr, CtEntry, CtKey, DropReason, EdgeKey, FlowKey, KeptFlow, proto};

use crate::selected::SelectedBackend;
use crate::socket_lookup::Query;

/// The side of a packet that is rewritten.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    Source,
    Destination,
}

/// Index of a packet in `SCRATCH`.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(crate) enum Slot {
    /// The packet itself.
    Packet = 0,
    /// The packet that an ICMP error quotes.
    Quoted = 1,
}

/// Bits of [`Packet::fragment_flags`].
mod fragment_flags {
    /// More fragments follow.
    pub(super) const MORE: u8 = 1;
    /// Not the first fragment: there is no layer 4 header.
    pub(super) const LATER: u8 = 2;
}

/// Bits of [`Packet::source_flags`].
pub(crate) mod source_flags {
    /// Network policies apply to the pod that sent the packet.
    pub(crate) const ISOLATED: u8 = 1;
    /// The source address is valid only between the pod and the node.
    pub(crate) const ON_LINK: u8 = 2;
    /// The packet gets an egress address.
    pub(crate) const EGRESS: u8 = 4;
    /// It has [`crate::marks::Mark::Reply`].
    pub(crate) const REPLY: u8 = 8;
    /// It answers a connection with SNAT, and has its first destination back.
    pub(crate) const UNSNATTED: u8 = 16;
}

/// How far a packet was parsed, see [`crate::skb::transport`].
pub(crate) mod parsed {
    pub(crate) const ADDRESSES: u8 = 0;
    pub(crate) const ALL: u8 = 1;
    pub(crate) const MALFORMED: u8 = 2;
}

/// The parsed headers of a packet. In a per-CPU map, since the stack has no room for addresses of 16 bytes in every
/// frame.
#[repr(C)]
pub(crate) struct Packet {
    /// Addresses, ports and protocol, as they are in the packet now. Ports are zero if it has none, see
    /// [`Packet::has_ports`].
    pub(crate) tuple: Tuple,
    /// The new address of the side that NAT changes.
    pub(crate) new_addr: Addr,
    /// The new port of that side, network byte order.
    pub(crate) new_port: u16,
    /// The new port of the other side; zero if it does not change.
    pub(crate) other_port: u16,
    /// Offset of the IP header.
    pub(crate) l3: u32,
    /// Offset of the layer 4 header.
    pub(crate) l4: u32,
    /// Offset of the end of the packet according to its IP header: the frame may be longer.
    pub(crate) end: u32,
    /// The identification that all fragments of a packet share.
    pub(crate) fragment: u32,
    /// Of a fragment: where its part of the datagram begins in the frame.
    pub(crate) fragment_start: u32,
    /// Of a fragment: the number of bytes of the datagram before that part.
    pub(crate) fragment_offset: u16,
    /// The protocol that all fragments share.
    pub(crate) fragment_proto: u8,
    fragment_flags: u8,
    pub(crate) has_ports: u8,
    /// TCP flags, or their equivalent for an SCTP packet ([`skep_abi::sctp::as_tcp_flags`]); zero for other protocols.
    pub(crate) tcp_flags: u8,
    /// How far it was parsed: one of [`parsed`].
    pub(crate) parsed: u8,
    /// Whether its connection uses direct server return; set by [`crate::dnat::find_backend`].
    pub(crate) direct_return: u8,
    /// Bits of [`source_flags`].
    pub(crate) source_flags: u8,
    /// Whether it is the first one that is translated for a Service; set by [`crate::dnat::find_backend`].
    pub(crate) is_first: u8,
    /// 1 if its connection passes the host's network stack while others bypass it, see [`crate::stack`].
    pub(crate) by_stack: u8,
    /// 1 if network policies have found that its receiver opened the connection.
    pub(crate) is_reply: u8,
    pub(crate) slot: Slot,
    /// Of a TCP segment: its sequence number and length.
    pub(crate) span: Span,
    /// Room for a key of `CONNTRACK`. This and the following fields are valid only until the function that sets them returns.
    pub(crate) key: CtKey,
    /// Room for a new entry.
    pub(crate) entry: CtEntry,
    /// The ports from which [`crate::ports::allocate`] selects.
    pub(crate) ports: Ports,
    /// How many of those that it has tried belong to the same owner.
    pub(crate) own_ports: u32,
    /// 1 if the port that it tries has an entry, which the new one replaces.
    pub(crate) replaces: u32,
    /// The lookup of a socket that has that port.
    pub(crate) socket: Query,
    /// The backend for [`crate::dnat::track`].
    pub(crate) chosen: SelectedBackend,
    /// The connection that [`crate::policy::check`] looks at.
    pub(crate) flow_key: FlowKey,
    /// Its flow.
    pub(crate) flow: KeptFlow,
    /// Room for a key of `DATAGRAMS`.
    pub(crate) edge: EdgeKey,
}

impl Packet {
    /// Resets it for the IP header at this offset.
    #[inline(always)]
    pub(crate) fn reset(&mut self, l3: u32) {
        self.l3 = l3;
        self.l4 = 0;
        self.fragment = 0;
        self.fragment_proto = 0;
        self.fragment_flags = 0;
        self.has_ports = 0;
        self.tcp_flags = 0;
        self.parsed = parsed::ADDRESSES;
        self.source_flags = 0;
        self.is_first = 0;
        self.by_stack = 0;
        self.is_reply = 0;
        self.tuple.sport = 0;
        self.tuple.dport = 0;
        self.tuple.icmp_type = 0;
        self.tuple.pad = 0;
    }

    /// Whether the packet has this many bytes from [`Packet::l4`] on. What follows its end is not part of it: the receiver
    /// discards that, and continues a first fragment with the next one.
    #[inline(always)]
    pub(crate) fn has(&self, bytes: u32) -> bool {
        self.l4 + bytes <= self.end
    }

    /// Whether it has ports; false for later fragments, and for protocols without ports.
    #[inline(always)]
    pub(crate) fn has_ports(&self) -> bool {
        self.has_ports != 0
    }

    /// Whether this is a fragment other than the first.
    #[inline(always)]
    pub(crate) fn is_later_fragment(&self) -> bool {
        self.fragment_flags & fragment_flags::LATER != 0
    }

    /// Whether fragments follow.
    #[inline(always)]
    pub(crate) fn has_more_fragments(&self) -> bool {
        self.fragment_flags & fragment_flags::MORE != 0
    }

    /// Whether it is a fragment.
    #[inline(always)]
    pub(crate) fn is_fragment(&self) -> bool {
        self.fragment_flags != 0
    }

    /// Whether it may be the first packet of a connection: always, for protocols without a handshake.
    #[inline(always)]
    pub(crate) fn opens(&self) -> bool {
        let flags = self.tcp_flags & (tcp_flags::SYN | tcp_flags::ACK);
        !proto::has_handshake(self.tuple.proto) || flags == tcp_flags::SYN
    }

    /// Marks it as a fragment whose data begins at [`Packet::l4`].
    #[inline(always)]
    pub(crate) fn set_fragment(&mut self, id: u32, protocol: u8, more: bool, offset: u16) {
        let later = offset != 0;
        self.fragment = id;
        self.fragment_start = self.l4;
        self.fragment_offset = offset;
        self.fragment_proto = protocol;
        self.fragment_flags =
            (u8::from(more) * fragment_flags::MORE) | (u8::from(later) * fragment_flags::LATER);
    }
}

/// A `Result<u32, DropReason>` in one register, for functions that are not inlined. (The compiler leaves parts of a
/// `Result` uninitialized, which the verifier refuses.) Addresses do not fit: they are returned in
/// [`Packet::new_addr`].
#[derive(Clone, Copy)]
pub(crate) struct Packed(pub(crate) u64);

impl Packed {
    /// Success.
    #[inline(always)]
    pub(crate) const fn ok(value: u32) -> Self {
        Self(value as u64)
    }

    /// Failure.
    #[inline(always)]
    pub(crate) const fn err(reason: DropReason) -> Self {
        Self((reason as u64) << 32)
    }

    /// Whether it is a failure.
    #[inline(always)]
    pub(crate) const fn failed(self) -> bool {
        self.0 >> 32 != 0
    }

    /// The value; zero for a failure.
    #[inline(always)]
    pub(crate) const fn value(self) -> u32 {
        self.0 as u32
    }

    #[inline(always)]
    pub(crate) fn unpack(self) -> Result<u32, DropReason> {
        match DropReason::from_number((self.0 >> 32) as u8) {
            None => Ok(self.0 as u32),
            Some(reason) => Err(reason),
        }
    }
}
