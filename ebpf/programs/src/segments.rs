//! Copies the payload of the TCP connections that a pod has accepted to `SEGMENTS`, where the agent decodes it.
//!
//! Of HTTP/1, only the first bytes of each message are copied. Of HTTP/2, a server's large DATA frames are left out. The agent names
//! in `HINTS` what else it does not need. Of the connections that the pod opens, only the beginning of a TLS handshake is copied.

use aya_ebpf::bindings::{BPF_RB_AVAIL_DATA, BPF_RB_FORCE_WAKEUP, BPF_RB_NO_WAKEUP};
use aya_ebpf::helpers::bpf_skb_load_bytes;
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, LruHashMap, RingBuf};
use aya_ebpf::programs::SkBuffContext;
use skep_abi::conntrack::tcp_flags::RST;
use skep_abi::followed::{Followed, Frames};
use skep_abi::http::{REQUEST_HEAD, RESPONSE_HEAD, is_common_request, is_frame, is_response, may_be_request};
use skep_abi::limits;
use skep_abi::segment::{Ends, Hint, MAX_PAYLOAD, Segment, flags, is_tls, part};

use crate::count::add;
use crate::maps::HTTP_OMITTED;
use crate::tcp_packet::Packet;

/// Payload for the agent. The observed pods can fill it; what has no room is counted and shown.
#[map]
static SEGMENTS: RingBuf = RingBuf::with_byte_size(4096, 0);

/// A cache that the agent writes. After a miss, more is copied than it needs.
#[map]
static HINTS: LruHashMap<Ends, Hint> = LruHashMap::with_max_entries(1, 0);

/// Number of segments of other protocols than HTTP/1 for which `SEGMENTS` had no room.
#[map]
static SEGMENTS_LOST: Array<u64> = Array::with_max_entries(1, 0);

/// Maximum number of records of one packet.
const MAX_RECORDS: u32 = 12;
/// Longer segments get only three quarters of the buffer, so that a download does not displace the calls of other connections.
const BULK: u32 = 4096;
/// The agent reads the buffer regularly, and is also woken up each time that this many more bytes wait. A power of two.
const WAKEUP: u64 = 256 << 10;
/// A client's TLS handshake begins within this many bytes: databases agree on it first. So much of it is copied at a server.
const PRELUDE: u32 = 64;
/// The agent hears of a skipped body whenever the bits of its sequence numbers from this one on change. It could not tell a step of
/// 2 GiB from a step back.
const PROGRESS: u32 = 28;

/// Takes over what the agent wants of a connection. Returns the number of bytes from the packet's first one that it does not need.
#[inline(never)]
pub(crate) fn apply_hint(packet: &Packet, state: &mut Followed) -> u32 {
    if state.part == part::NOTHING {
        return 0;
    }
    let Some(hint) = HINTS.get_ptr_mut(&packet.head.ends) else { return 0 };
    // SAFETY: the pointer is that of an element. The agent replaces elements whole.
    let hint = unsafe { &mut *hint };
    if hint.origin != state.origin {
        return 0;
    }
    state.part = hint.part as u8;
    let [client, server] = &mut hint.skip_until;
    let until = if packet.is_sent() { server } else { client };
    let unneeded = until.wrapping_sub(packet.head.seq);
    if *until == 0 || unneeded.cast_signed() <= 0 {
        // Otherwise it would apply again when the numbers have wrapped around.
        *until = 0;
        return 0;
    }
    unneeded
}

/// Reports what the agent needs of a packet.
#[inline(always)]
pub(crate) fn report(
    ctx: &SkBuffContext,
    packet: &mut Packet,
    state: &mut Followed,
    mut unneeded: u32,
    has_all_protocols: bool,
) {
    let Segment { seq, ack, length, origin, flags: direction, .. } = packet.head;
    let (is_sent, is_client) = (packet.is_sent(), state.is_client != 0);
    let is_early =
        origin != 0 && (if is_sent == is_client { seq } else { ack }).wrapping_sub(origin) <= PRELUDE;
    let is_hello = is_early && is_sent == is_client && is_tls(packet.start);
    if has_all_protocols && is_hello {
        state.part = part::NOTHING;
        packet.head.flags |= if is_client { flags::LAST | flags::CLIENT_HELLO } else { flags::LAST };
        packet.head.length = if is_client { length } else { length.min(PRELUDE) };
        return copy(ctx, packet.offset, &mut packet.head, state);
    }
    if is_client {
        if !is_early {
            state.part = part::NOTHING;
        }
        return;
    }
    let of_head = if length == 0 { 0 } else { follow_heads(packet, state) };
    if !has_all_protocols && state.is_http1 == 0 || length == 0 && state.is_reported == 0 {
        return;
    }
    if state.is_reported == 0 && is_sent && origin != 0 && ack == origin {
        // The server speaks first. The client has waited for that since it has connected.
        let at = core::mem::replace(&mut packet.head.at, state.opened_at);
        mark(ctx, &mut packet.head, (ack, seq), 0, state);
        packet.head.at = at;
    }
    state.is_reported = 1;
    let (skipped, copied, kind) = if state.part == part::HEADS {
        (0, of_head.min(length), flags::HEADS)
    } else {
        if is_sent && state.has_frames != 0 && length != 0 {
            unneeded = unneeded.max(follow_frames(ctx, packet, state));
        }
        (unneeded.min(length), length.saturating_sub(unneeded), 0)
    };
    let end = seq.wrapping_add(length);
    if copied != 0 {
        let head = &mut packet.head;
        (head.seq, head.ack, head.length, head.flags) =
            (seq.wrapping_add(skipped), ack, copied, direction | kind);
        copy(ctx, packet.offset + skipped, head, state);
    }
    let (numbers, flags) = if packet.end == 0 {
        if copied != 0 || (seq ^ end) >> PROGRESS == 0 {
            return;
        }
        (if is_sent { (end, ack) } else { (ack, end) }, flags::SENT | kind)
    } else if is_sent {
        state.part = part::NOTHING;
        ((end, ack), flags::SENT | flags::LAST)
    } else {
        // After the client's FIN, the server may still answer. The socket may reject a reset that it receives.
        ((end, ack), if packet.end & RST != 0 { flags::LAST } else { flags::FIN | kind })
    };
    mark(ctx, &mut packet.head, numbers, flags, state);
}

/// Recognizes HTTP, and returns how many bytes from the packet's first one may belong to the head of an HTTP/1 message. A message begins
/// where the sender changes, and with a segment that looks like one.
#[inline(never)]
fn follow_heads(packet: &Packet, state: &mut Followed) -> u32 {
    let (Segment { seq, ack, origin, .. }, start, is_sent) = (packet.head, packet.start, packet.is_sent());
    let begins = if is_sent { is_response(start) } else { may_be_request(start) };
    if state.part == part::UNDECIDED {
        let is_first = origin != 0 && origin == if is_sent { ack } else { seq };
        if !is_sent && begins && (is_first || is_common_request(start)) {
            state.part = part::HEADS;
        } else if is_first && packet.head.length >= 4 {
            state.part = part::ALL;
        }
    }
    if state.part == part::HEADS {
        state.is_http1 = 1;
    }
    if is_sent && state.sender != 2 && state.has_frames == 0 && is_frame(start) {
        (state.frames, state.has_frames) = (Frames { sent: seq, body: seq, next: seq, tail: 0 }, 1);
    }
    let [client, server] = &mut state.heads_until;
    let (until, size, sender) = if is_sent { (server, RESPONSE_HEAD, 2) } else { (client, REQUEST_HEAD, 1) };
    if begins || state.sender != sender {
        (*until, state.sender) = (seq.wrapping_add(size), sender);
    }
    // A segment from before the last beginning has come late, and may have a head, too.
    let left = until.wrapping_sub(seq);
    if left <= 2 * size { left } else { 0 }
}

/// Follows the frames in a packet of an HTTP/2 server (RFC 9113, 4.1), and reports what precedes its large DATA frames. Returns the
/// number of bytes from the packet's first one that are dealt with. If it loses its place, all is copied until an answer begins with a frame.
#[inline(never)]
fn follow_frames(ctx: &SkBuffContext, packet: &Packet, state: &mut Followed) -> u32 {
    const MAX_FRAMES: u32 = 32;
    const HEADER: u32 = 9;
    const LARGE: u32 = 2048;
    let mut head = Segment { flags: flags::SENT, ..packet.head };
    let (seq, length) = (packet.head.seq, packet.head.length.cast_signed());
    let place = |number: u32| number.wrapping_sub(seq).cast_signed();
    let word =
        |at: i32| ctx.load::<u32>(packet.offset.wrapping_add_signed(at) as usize).map_or(0, u32::from_be);
    // What the server repeats was reported the first time.
    let mut done = place(state.frames.sent);
    if done >= length {
        return packet.head.length;
    }
    if done < 0 || place(state.frames.next) < 0 && (done > 0 || length < 4) {
        state.has_frames = 0;
        return 0;
    }
    state.frames.sent = seq.wrapping_add(packet.head.length);
    for _ in 0..MAX_FRAMES {
        let (body, next) = (place(state.frames.body), place(state.frames.next));
        if body < next && body < length && done < next && body - done <= 1024 {
            if body > done {
                (head.seq, head.length) = (seq.wrapping_add_signed(done), (body - done).cast_unsigned());
                short_record(ctx, packet.offset.wrapping_add_signed(done), &head, state);
            }
            done = next;
        }
        if next > length - 4 {
            if next < length {
                state.frames.tail = word(length - 4);
            }
            return done.cast_unsigned();
        }
        // The length and the type.
        let header = if next < 0 {
            ((u64::from(state.frames.tail) << 32 | u64::from(word(0))) >> ((-next & 3) * 8)) as u32
        } else {
            word(next)
        };
        let body = state.frames.next.wrapping_add(HEADER);
        state.frames.next = body.wrapping_add(header >> 8);
        state.frames.body = if header as u8 == 0 && header >> 8 >= LARGE { body } else { state.frames.next };
    }
    state.has_frames = 0;
    done.cast_unsigned()
}

/// Writes a record of at most 1 KiB, or counts it as lost.
#[inline(always)]
fn short_record(ctx: &SkBuffContext, offset: u32, head: &Segment, state: &Followed) {
    if !(if head.length <= 64 { record::<64>(ctx, offset, head) } else { record::<1024>(ctx, offset, head) })
    {
        count_lost(state);
    }
}

/// Writes a record without payload, with these sequence and acknowledgment numbers.
#[inline(always)]
fn mark(ctx: &SkBuffContext, head: &mut Segment, (seq, ack): (u32, u32), flags: u32, state: &Followed) {
    (head.seq, head.ack, head.length, head.flags) = (seq, ack, 0, flags);
    short_record(ctx, 0, head, state);
}

#[inline(never)]
fn count_lost(state: &Followed) {
    let lost = if state.is_http1 != 0 { HTTP_OMITTED.get_ptr_mut(0) } else { SEGMENTS_LOST.get_ptr_mut(0) };
    if let Some(lost) = lost {
        // SAFETY: the pointer is that of an element.
        unsafe { add(lost, 1) };
    }
}

/// Writes the payload at this offset as one or more records, or counts it as lost.
#[inline(always)]
fn copy(ctx: &SkBuffContext, offset: u32, head: &mut Segment, state: &Followed) {
    if !records(ctx, offset, head) {
        count_lost(state);
    }
}

/// Writes the payload at this offset. Returns whether all had room.
#[inline(never)]
fn records(ctx: &SkBuffContext, mut offset: u32, head: &mut Segment) -> bool {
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
        4097..=8192 => record::<8192>(ctx, offset, head),
        8193..=FULL => record::<MAX_PAYLOAD>(ctx, offset, head),
        _ => false,
    }
}

#[repr(C)]
struct Record<const N: usize> {
    head: Segment,
    payload: [u8; N],
}

/// Writes a record with room for `N` bytes, a power of two.
#[inline(never)]
fn record<const N: usize>(ctx: &SkBuffContext, offset: u32, head: &Segment) -> bool {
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
