//! Copies the payload of the TCP connections that a pod has accepted to `SEGMENTS`, where the agent decodes it. Of the connections that
//! the pod opens, only the beginning of a TLS handshake is copied. The programs take the place of those in `http` on the pod's cgroup,
//! report HTTP/1 in the same way, and let every packet pass.
//!
//! The agent loads them when the first pod needs them, and then gives the maps their sizes.

use aya_ebpf::bindings::{BPF_ANY, BPF_RB_AVAIL_DATA, BPF_RB_FORCE_WAKEUP, BPF_RB_NO_WAKEUP};
use aya_ebpf::helpers::{bpf_sk_lookup_tcp, bpf_sk_release, bpf_skb_load_bytes};
use aya_ebpf::macros::{cgroup_skb, map};
use aya_ebpf::maps::{Array, LruHashMap, RingBuf};
use aya_ebpf::programs::SkBuffContext;
use skep_abi::conntrack::tcp_flags::{ACK, FIN, RST, SYN};
use skep_abi::limits;
use skep_abi::segment::{Ends, MAX_PAYLOAD, Observed, Segment as Head, flags, is_other_text, is_tls};

use crate::count::add;
use crate::event;
use crate::http::{self, PASS, Segment};

#[map]
static SEGMENTS: RingBuf = RingBuf::with_byte_size(4096, 0);

#[map]
static OBSERVED: LruHashMap<Ends, Observed> = LruHashMap::with_max_entries(1, 0);

/// Number of segments for which `SEGMENTS` had no room.
#[map]
static SEGMENTS_LOST: Array<u64> = Array::with_max_entries(1, 0);

/// Maximum number of records of one packet.
const MAX_RECORDS: u32 = 12;
/// Longer segments get only three quarters of the buffer, so that a download does not displace the calls of other connections.
const BULK: u32 = 4096;
/// The agent reads the buffer regularly, and is also woken up each time that this many more bytes wait. A power of two.
const WAKEUP: u64 = 256 << 10;

/// Packets to the sockets of a pod.
#[cgroup_skb(ingress)]
fn skep_calls_in(ctx: SkBuffContext) -> i32 {
    if let Some(segment) = Segment::read(&ctx) {
        http::request(&ctx, &segment);
        let Segment { src, dst, tcp, .. } = segment;
        let ends = Ends { peer: src, pod: dst, peer_port: tcp.sport, pod_port: tcp.dport };
        observe(&ctx, &segment, Head { ends, ..Head::default() });
    }
    PASS
}

/// Packets from the sockets of a pod.
#[cgroup_skb(egress)]
fn skep_calls_out(ctx: SkBuffContext) -> i32 {
    if let Some(segment) = Segment::read(&ctx) {
        http::response(&ctx, &segment);
        let Segment { src, dst, tcp, .. } = segment;
        let ends = Ends { peer: dst, pod: src, peer_port: tcp.dport, pod_port: tcp.sport };
        observe(&ctx, &segment, Head { ends, flags: flags::SENT, ..Head::default() });
    }
    PASS
}

/// Reports a segment, unless its connection is ignored. `head` has the connection and the direction.
#[inline(always)]
fn observe(ctx: &SkBuffContext, segment: &Segment, mut head: Head) {
    let (tcp, is_sent) = (&segment.tcp, head.flags & flags::SENT != 0);
    head.seq = u32::from_be(tcp.seq);
    if tcp.flags & SYN != 0 {
        if tcp.flags & ACK == 0 {
            let new = Observed {
                origin: head.seq.wrapping_add(1),
                is_client: is_sent.into(),
                ..Observed::default()
            };
            let _ = OBSERVED.insert(&head.ends, &new, u64::from(BPF_ANY));
        }
        return;
    }
    head.length = ctx.len().saturating_sub(segment.payload);
    // After the client's FIN, the server may still answer.
    let is_last = tcp.flags & RST != 0 || is_sent && tcp.flags & FIN != 0;
    if head.length == 0 && !is_last {
        return;
    }
    let Some(state) = OBSERVED.get_ptr_mut(&head.ends).or_else(|| adopt(ctx, &head)) else { return };
    // SAFETY: the pointer is that of an element, and CPUs write whole bytes of it.
    let state = unsafe { &mut *state };
    if state.is_ignored != 0 || head.length == 0 && state.is_reported == 0 {
        return;
    }
    let is_first = head.seq == state.origin;
    if state.is_client != 0 {
        state.is_ignored = 1;
        if !is_first || !is_tls(segment.start) {
            return;
        }
        head.flags |= flags::CLIENT_HELLO | flags::LAST;
    } else if is_first && is_other_text(segment.start) {
        state.is_ignored = 1;
        return;
    } else if is_first && is_tls(segment.start) {
        state.is_ignored = 1;
        (head.flags, head.length) = (head.flags | flags::LAST, head.length.min(64));
    } else if is_last {
        // The socket may reject a reset that it receives.
        state.is_ignored = is_sent.into();
        head.flags |= flags::LAST;
    }
    state.is_reported = 1;
    (head.at, head.origin, head.ack) = (event::now(), state.origin, u32::from_be(tcp.ack));
    if !copy(ctx, segment.payload, &mut head)
        && let Some(lost) = SEGMENTS_LOST.get_ptr_mut(0)
    {
        // SAFETY: the pointer is that of an element.
        unsafe { add(lost, 1) };
    }
}

/// Adds a connection whose beginning is not known. The pod is its server if it listens on its port.
#[inline(always)]
fn adopt(ctx: &SkBuffContext, head: &Head) -> Option<*mut Observed> {
    /// `BPF_F_CURRENT_NETNS`.
    const OWN_NAMESPACE: u64 = u64::MAX;
    let mut v6 = Ends { peer_port: 0, ..head.ends };
    let port = u32::from(u16::from_be(v6.pod_port)).to_be();
    let mut v4 = [v6.peer.words[3], v6.pod.words[3], port];
    // SAFETY: both tuples have the layout and the size that the helper expects, and a socket that it returns is released.
    let is_server = unsafe {
        let listener = if v6.pod.is_v4() {
            bpf_sk_lookup_tcp(ctx.skb.skb.cast(), (&raw mut v4).cast(), 12, OWN_NAMESPACE, 0)
        } else {
            bpf_sk_lookup_tcp(ctx.skb.skb.cast(), (&raw mut v6).cast(), 36, OWN_NAMESPACE, 0)
        };
        !listener.is_null() && bpf_sk_release(listener.cast()) == 0
    };
    let older = Observed { is_ignored: (!is_server).into(), ..Observed::default() };
    let _ = OBSERVED.insert(&head.ends, &older, u64::from(BPF_ANY));
    OBSERVED.get_ptr_mut(&head.ends)
}

/// Writes the payload at this offset as one or more records. Returns whether all had room.
#[inline(never)]
fn copy(ctx: &SkBuffContext, mut offset: u32, head: &mut Head) -> bool {
    const FULL: u32 = MAX_PAYLOAD as u32;
    let (mut left, all_flags) = (head.length, head.flags);
    if left > BULK && SEGMENTS.query(u64::from(BPF_RB_AVAIL_DATA)) > u64::from(limits::SEGMENTS / 4 * 3) {
        return false;
    }
    (head.length, head.flags) = (FULL, all_flags & !flags::LAST);
    for _ in 1..MAX_RECORDS {
        if left <= FULL {
            break;
        }
        if !record::<MAX_PAYLOAD>(ctx, offset, head) {
            return false;
        }
        (left, offset, head.seq) = (left - FULL, offset + FULL, head.seq.wrapping_add(FULL));
    }
    (head.length, head.flags) = (left, all_flags);
    // The size of a reservation must be a constant.
    match left {
        0..=64 => record::<64>(ctx, offset, head),
        65..=256 => record::<256>(ctx, offset, head),
        257..=1024 => record::<1024>(ctx, offset, head),
        1025..=4096 => record::<4096>(ctx, offset, head),
        4097..=FULL => record::<MAX_PAYLOAD>(ctx, offset, head),
        _ => false,
    }
}

#[repr(C)]
struct Record<const N: usize> {
    head: Head,
    payload: [u8; N],
}

/// Writes a record with room for `N` bytes, a power of two.
#[inline(never)]
fn record<const N: usize>(ctx: &SkBuffContext, offset: u32, head: &Head) -> bool {
    let waiting = SEGMENTS.query(u64::from(BPF_RB_AVAIL_DATA));
    let Some(mut entry) = SEGMENTS.reserve::<Record<N>>(0) else { return false };
    let out = entry.as_mut_ptr();
    // SAFETY: the entry has room for a record, and the context is valid for the program's run.
    let result = unsafe {
        (&raw mut (*out).head).write(*head);
        // The verifier of Linux 5.10 must see that the length is neither zero nor too large.
        let last = (&raw const (*out).head.length).read_volatile().wrapping_sub(1) & (N as u32 - 1);
        match head.length {
            0 => 0,
            _ => bpf_skb_load_bytes(ctx.skb.skb.cast(), offset, (&raw mut (*out).payload).cast(), last + 1),
        }
    };
    // A record has a header of eight bytes.
    let wakes = waiting % WAKEUP + size_of::<Record<N>>() as u64 + 8 >= WAKEUP;
    let wakeup = u64::from(if wakes { BPF_RB_FORCE_WAKEUP } else { BPF_RB_NO_WAKEUP });
    if result == 0 {
        entry.submit(wakeup);
    } else {
        entry.discard(wakeup);
    }
    result == 0
}
