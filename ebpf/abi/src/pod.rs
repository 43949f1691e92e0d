//! Pods on this node: their interfaces, traffic and dropped packets.

use crate::Addr;

/// Value of `ENDPOINTS`, whose key is a pod's address: the pod's interface on this node.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalEndpoint {
    /// Index of the host's side of the pod's veth pair.
    pub ifindex: u32,
    /// Bits of [`endpoint_flags`].
    pub flags: u32,
    /// MAC address of the pod's side, which frames to the pod get; all zero leaves theirs.
    pub mac: [u16; 3],
    /// The ID that the pod's network namespace has in the node's, plus one; zero if it is not known.
    pub namespace: u16,
}

/// Bits of [`LocalEndpoint::flags`].
pub mod endpoint_flags {
    /// The pod has, or had, connections with per-packet DNAT: packets to it, and its packets to other pods, are looked up in
    /// `CONNTRACK`. Set by the program that tracks the first one.
    pub const TRACKED: u32 = 1;
    /// The pod's interface has a qdisc with a rate limit: packets to it must pass the host's network stack, since
    /// `bpf_redirect_peer` skips qdiscs.
    pub const RATE_LIMITED: u32 = 2;
    /// The pod has an entry in `POD_POLICIES` with a rule set.
    pub const ISOLATED: u32 = 4;
}

/// Size of a pod's UID in [`PodRecord`].
pub const UID_LEN: usize = 64;
/// Size of a namespace in [`PodRecord`] (a DNS label: at most 63 bytes).
pub const NAMESPACE_LEN: usize = 64;
/// Size of a pod's name in [`PodRecord`] (a DNS subdomain: at most 253 bytes).
pub const NAME_LEN: usize = 256;

/// Value of `PODS`, whose key is the index of the host's side of a pod's veth pair: the pod that it belongs to, for the
/// next agent and for tools. Programs read only the addresses and [`PodRecord::netns_cookie`].
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodRecord {
    /// The pod's addresses; all zero for an absent one.
    pub addrs: [Addr; 2],
    /// When the interface was attached, in seconds since the epoch.
    pub attached_at: u64,
    /// Cookie of the pod's network namespace, which is in `NAMESPACES`; zero if it is not known.
    pub netns_cookie: u64,
    /// The UID, zero-terminated when shorter.
    pub uid: [u8; UID_LEN],
    /// The namespace, zero-terminated when shorter.
    pub namespace: [u8; NAMESPACE_LEN],
    /// The name, zero-terminated when shorter.
    pub name: [u8; NAME_LEN],
}

/// Value of `COUNTERS`, per CPU, whose key is the index of the host's side of a pod's veth pair.
///
/// Counts like the interface's own counters: socket buffers as packets, and bytes with the Ethernet header.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Packets to the pod.
    pub rx_packets: u64,
    /// Bytes to the pod.
    pub rx_bytes: u64,
    /// Packets from the pod.
    pub tx_packets: u64,
    /// Bytes from the pod.
    pub tx_bytes: u64,
}

impl Traffic {
    /// The sum of two readings.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            rx_packets: self.rx_packets.wrapping_add(other.rx_packets),
            rx_bytes: self.rx_bytes.wrapping_add(other.rx_bytes),
            tx_packets: self.tx_packets.wrapping_add(other.tx_packets),
            tx_bytes: self.tx_bytes.wrapping_add(other.tx_bytes),
        }
    }
}

/// Why a packet was dropped or a connection refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum DropReason {
    /// The Service has no ready endpoint, or no such port.
    NoBackend = 1,
    /// No free port for SNAT to this destination.
    NoPort = 2,
    /// A header is shorter than it says, or the packet could not be rewritten.
    Malformed = 3,
    /// The conntrack table is full; active connections are not evicted.
    TableFull = 4,
    /// The traffic policy is `Local`, and no backend runs on this node.
    NoLocalBackend = 5,
    /// The client is outside the Service's source ranges.
    SourceRange = 6,
    /// An active connection through another front end has the same addresses and ports.
    TupleInUse = 7,
    /// The first fragment of an SCTP packet whose port would change: its checksum covers all fragments.
    Fragmented = 8,
    /// No network policy of the pod allows the connection.
    Policy = 9,
    /// A pod sent it from an address that is not its own.
    SourceAddress = 10,
    /// It was sent to the UDP port of the tunnel by a pod, or by a machine that may not use the tunnel.
    TunnelSender = 11,
    /// Pod traffic is encrypted, but the packet arrived on an uplink from a pod's address, or was about to leave by one for such an address or
    /// for a node.
    Unencrypted = 12,
    /// It needs SNAT, but its protocol has no ports.
    NoPorts = 13,
    /// An EgressPolicy applies to it, but has no address that it could get.
    NoEgressAddress = 14,
    /// No node is known to hold its egress address.
    NoEgressHolder = 15,
}

impl DropReason {
    /// All reasons, ordered by number.
    pub const ALL: [Self; 15] = [
        Self::NoBackend,
        Self::NoPort,
        Self::Malformed,
        Self::TableFull,
        Self::NoLocalBackend,
        Self::SourceRange,
        Self::TupleInUse,
        Self::Fragmented,
        Self::Policy,
        Self::SourceAddress,
        Self::TunnelSender,
        Self::Unencrypted,
        Self::NoPorts,
        Self::NoEgressAddress,
        Self::NoEgressHolder,
    ];

    /// The reason with this number in a [`DropKey`].
    #[inline(always)]
    pub const fn from_number(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::NoBackend),
            2 => Some(Self::NoPort),
            3 => Some(Self::Malformed),
            4 => Some(Self::TableFull),
            5 => Some(Self::NoLocalBackend),
            6 => Some(Self::SourceRange),
            7 => Some(Self::TupleInUse),
            8 => Some(Self::Fragmented),
            9 => Some(Self::Policy),
            10 => Some(Self::SourceAddress),
            11 => Some(Self::TunnelSender),
            12 => Some(Self::Unencrypted),
            13 => Some(Self::NoPorts),
            14 => Some(Self::NoEgressAddress),
            15 => Some(Self::NoEgressHolder),
            _ => None,
        }
    }

    /// Its label in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoBackend => "no_backend",
            Self::NoPort => "no_masquerade_port",
            Self::Malformed => "malformed",
            Self::TableFull => "table_full",
            Self::NoLocalBackend => "no_local_backend",
            Self::SourceRange => "source_range",
            Self::TupleInUse => "tuple_in_use",
            Self::Fragmented => "fragmented",
            Self::Policy => "policy",
            Self::SourceAddress => "source_address",
            Self::TunnelSender => "tunnel_sender",
            Self::Unencrypted => "unencrypted",
            Self::NoPorts => "no_ports",
            Self::NoEgressAddress => "no_egress_address",
            Self::NoEgressHolder => "no_egress_holder",
        }
    }
}

/// Direction in [`DropKey`]: to the pod, or into the node.
pub const DIR_RX: u8 = 0;
/// Direction in [`DropKey`]: from the pod, or out of the node.
pub const DIR_TX: u8 = 1;

/// Key of `DROPS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DropKey {
    /// Interface the program ran on; zero for a socket hook.
    pub ifindex: u32,
    /// A [`DropReason`], or [`DropKey::REPORTED`].
    pub reason: u8,
    /// [`DIR_RX`] or [`DIR_TX`].
    pub direction: u8,
    /// Always zero.
    pub pad: u16,
}

impl DropKey {
    /// Counts the connections that reporting policies would have dropped, instead of packets.
    pub const REPORTED: u8 = u8::MAX;
}

/// Value of `DROPS`, per CPU.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DropCount {
    /// Packets, or connections refused.
    pub packets: u64,
    /// Bytes of those packets.
    pub bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_reasons_keep_their_numbers() {
        for reason in DropReason::ALL {
            assert_eq!(DropReason::from_number(reason as u8), Some(reason));
        }
        assert_eq!(DropReason::from_number(0), None);
    }
}
