//! TCP payload of the pods whose calls are counted. The maps exist only while a node has such pods.

use crate::Addr;

/// Maximum payload of a record. A longer segment becomes several records.
pub const MAX_PAYLOAD: usize = 16 << 10;

/// A TCP connection, seen from a pod. The fields have the order of the kernel's `bpf_sock_tuple` for a packet to the pod.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Ends {
    /// Address of the other side.
    pub peer: Addr,
    /// Address of the pod.
    pub pod: Addr,
    /// Port of the other side, network byte order.
    pub peer_port: u16,
    /// Port of the pod, network byte order.
    pub pod_port: u16,
}

/// A value of `OBSERVED`: what the programs know of a connection. Each flag has its own byte, because several CPUs write them.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Observed {
    /// Sequence number of the client's first byte, or 0 if the connection is older than the programs.
    pub origin: u32,
    /// 1 if the pod has opened the connection.
    pub is_client: u8,
    /// 1 if nothing more is reported. The agent sets it, too.
    pub is_ignored: u8,
    /// 1 after the first record.
    pub is_reported: u8,
    /// Always zero.
    pub pad: u8,
}

/// Bits of [`Segment::flags`].
pub mod flags {
    /// The pod has sent the segment.
    pub const SENT: u32 = 1;
    /// No further record of the connection follows.
    pub const LAST: u32 = 2;
    /// The pod is the client, and the segment begins a TLS handshake. Nothing else of such connections is reported.
    pub const CLIENT_HELLO: u32 = 4;
}

/// The beginning of a record in the ring buffer `SEGMENTS`. The payload follows, and after it bytes without a meaning.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Segment {
    /// When the packet passed the pod's socket, in nanoseconds of `CLOCK_MONOTONIC`.
    pub at: u64,
    /// The connection.
    pub ends: Ends,
    /// As [`Observed::origin`]. It tells connections with the same ports apart.
    pub origin: u32,
    /// TCP sequence number of the first byte.
    pub seq: u32,
    /// TCP sequence number of the first byte that the sender of the packet has not received.
    pub ack: u32,
    /// Bytes of payload.
    pub length: u32,
    /// Bits of [`flags`].
    pub flags: u32,
}

/// Whether a connection with these first bytes begins with a TLS handshake.
#[inline(always)]
pub const fn is_tls(start: [u8; 4]) -> bool {
    start[0] == 0x16 && start[1] == 3
}

/// Whether a connection with these first bytes has HTTP/1, or another protocol that begins with a word and has no decoder.
#[inline(always)]
pub const fn is_other_text(start: [u8; 4]) -> bool {
    let word = u32::from_ne_bytes(start);
    crate::http::may_be_request(start)
        && word != u32::from_ne_bytes(*b"PRI ")
        && word != u32::from_ne_bytes(*b"PING")
}
