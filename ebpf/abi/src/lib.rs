//! What the eBPF programs and the node agent share: keys, values and constants of all maps, and packet arithmetic. Pure: no clock or I/O.
//!
//! This crate is `no_std` and has no dependencies, so that the same code runs in the kernel and in tests on the host.
//!
//! Rules for types in maps:
//! - they are `#[repr(C)]` without implicit padding (padding is a named field that is always zero);
//! - addresses and ports are in **network byte order**, as in packets and socket addresses; numbers are in machine
//!   order;
//! - their layout, and the sizes of most maps, have the version [`LAYOUT`]. Changing one of them raises it, and pins of
//!   another layout are in another directory: the agent converts those of older layouts (its `layouts.rs` says how),
//!   but refuses newer ones, so that users cannot downgrade. So prefer what an older agent can share: new maps, and
//!   fields that keep their meaning.
#![cfg_attr(not(test), no_std)]

pub mod addr;
pub mod capture;
pub mod checksum;
pub mod cidr;
pub mod config;
pub mod conntrack;
pub mod dsr;
pub mod edge;
pub mod egress;
pub mod followed;
pub mod fragment;
pub mod http;
pub mod ipv6;
pub mod limits;
pub mod neighbor;
pub mod packet;
pub mod pod;
pub mod policy;
pub mod pool;
pub mod quota;
pub mod reject;
pub mod reject6;
pub mod remote;
pub mod sctp;
pub mod segment;
pub mod sequence;
pub mod service;
pub mod share;
pub mod snat;
pub mod socket;
pub mod stream;
pub mod turn;

pub use addr::{Addr, Ipv4Net, Ipv6Net};
pub use config::{Config, Meta, Tunnel, Uplink};
pub use conntrack::{CtEntry, CtKey, CtKind};
pub use edge::{Edge, EdgeKey, Event, EventKind};
pub use egress::{EgressAddress, EgressKey, EgressLink};
pub use fragment::HeldFragment;
pub use pod::{DropCount, DropKey, DropReason, LocalEndpoint, PodRecord, Traffic};
pub use policy::{Flow, FlowKey, KeptFlow, PodPolicies, PolicyState, VerdictKey};
pub use pool::{PoolAddress, Sighting};
pub use remote::Remote;
pub use service::{Affinity, AffinityKey, Backend, NodeAddr, Range, Service, ServiceKey, SlotKey};
pub use share::{Account, Allowance, Owner, Shared, Usage};
pub use socket::{Frontend, SocketKey, SocketPeer};
pub use stream::Stream;

/// Version of the types and sizes of maps; part of the path of all pins.
pub const LAYOUT: u32 = 4;

/// IP protocol numbers (IANA "Assigned Internet Protocol Numbers") that the programs use.
pub mod proto {
    /// Internet Control Message Protocol for IPv4.
    pub const ICMP: u8 = 1;
    /// Transmission Control Protocol.
    pub const TCP: u8 = 6;
    /// User Datagram Protocol.
    pub const UDP: u8 = 17;
    /// Internet Control Message Protocol for IPv6 (RFC 4443).
    pub const ICMPV6: u8 = 58;
    /// Stream Control Transmission Protocol.
    pub const SCTP: u8 = 132;

    /// The protocol in a field of the Kubernetes API; absent means TCP.
    pub fn from_api(name: Option<&str>) -> Option<u8> {
        match name {
            None | Some("TCP") => Some(TCP),
            Some("UDP") => Some(UDP),
            Some("SCTP") => Some(SCTP),
            Some(_) => None,
        }
    }

    /// Whether its connections begin and end with a handshake.
    #[inline(always)]
    pub const fn has_handshake(protocol: u8) -> bool {
        protocol == TCP || protocol == SCTP
    }

    /// Whether it is the ICMP of either IP version, whose echo has an identifier in place of ports.
    #[inline(always)]
    pub const fn is_icmp(protocol: u8) -> bool {
        protocol == ICMP || protocol == ICMPV6
    }
}

/// Types whose bytes may be copied from and to a map: `#[repr(C)]`, without padding, every bit pattern valid.
///
/// # Safety
/// The type must have no padding and no invalid bit pattern.
#[allow(unsafe_code)]
pub unsafe trait Plain: Copy + 'static {}

/// The bytes of a value.
pub fn bytes_of<T: Plain>(value: &T) -> &[u8] {
    // SAFETY: the type has no padding, so all its bytes are initialized.
    #[allow(unsafe_code)]
    unsafe {
        core::slice::from_raw_parts(core::ptr::from_ref(value).cast(), size_of::<T>())
    }
}

macro_rules! plain {
    ($($t:ty = $size:literal),+ $(,)?) => {$(
        // SAFETY: #[repr(C)] integers and arrays of integers; the size check below shows that there is
        // no padding, since it is the sum of the fields.
        #[allow(unsafe_code)]
        unsafe impl Plain for $t {}
        const _: () = assert!(size_of::<$t>() == $size);
    )+};
}

plain! {
    u32 = 4,
    u64 = 8,
    Addr = 16,
    Ipv4Net = 8,
    Ipv6Net = 32,
    ServiceKey = 20,
    Service = 32,
    SlotKey = 12,
    Backend = 28,
    AffinityKey = 20,
    Affinity = 12,
    NodeAddr = 8,
    Range = 20,
    SocketKey = 16,
    Frontend = 24,
    SocketPeer = 48,
    Account = 4,
    Usage = 16,
    Allowance = 8,
    CtKey = 40,
    CtEntry = 40,
    LocalEndpoint = 16,
    PodRecord = 432,
    Traffic = 32,
    DropKey = 8,
    DropCount = 16,
    Config = 144,
    Meta = 48,
    Uplink = 24,
    Tunnel = 8,
    PodPolicies = 24,
    VerdictKey = 24,
    PolicyState = 8,
    FlowKey = 40,
    Flow = 16,
    KeptFlow = 20,
    EdgeKey = 40,
    Edge = 72,
    Event = 88,
    capture::Capture = 16,
    capture::DroppedPacket = 2072,
    Stream = 16,
    segment::Ends = 36,
    followed::Followed = 80,
    segment::Hint = 16,
    segment::Segment = 64,
    turn::TurnKey = 36,
    turn::TurnSums = 792,
    HeldFragment = 9272,
    PoolAddress = 16,
    Sighting = 28,
    EgressKey = 20,
    EgressLink = 12,
    EgressAddress = 64,
    egress::Header = 14,
    egress::Message = 16,
    Remote = 40,
    remote::Substitutes = 64,
    pool::Mark = 16,
    neighbor::Arp = 28,
    neighbor::Discovery = 64,
}
