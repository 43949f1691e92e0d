//! Copies the dropped packets of a pod while its packets are captured ([`skep_abi::capture`]).

use aya_ebpf::bindings::BPF_RB_AVAIL_DATA;
use aya_ebpf::helpers::bpf_skb_load_bytes;
use aya_ebpf::programs::TcContext;
use skep_abi::capture::{DroppedPacket, MAX_BYTES};
use skep_abi::{DropReason, limits};

use crate::count::add;
use crate::maps::{CAPTURES, EVENTS};
use crate::{event, skb};

/// Copies the packet that this run has parsed, if the interface has a capture. Half of the buffer stays free for other events.
#[inline(never)]
pub(crate) fn dropped(ctx: &TcContext, ifindex: u32, direction: u8, reason: DropReason) {
    let Some(capture) = CAPTURES.get_ptr_mut(ifindex) else { return };
    let Some(packet) = skb::current() else { return };
    let at = event::now();
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    if at >= unsafe { (*capture).until } {
        return;
    }
    let has_room = EVENTS.query(BPF_RB_AVAIL_DATA.into()) < u64::from(limits::EVENTS / 2);
    let Some(mut entry) = (if has_room { EVENTS.reserve::<DroppedPacket>(0) } else { None }) else {
        // SAFETY: as above.
        return unsafe { add(&raw mut (*capture).missed, 1) };
    };
    let (out, len) = (entry.as_mut_ptr(), skb::len(ctx).wrapping_sub(packet.l3));
    // SAFETY: the record has these fields, and room for the bytes that the helper writes.
    let result = unsafe {
        ((*out).at, (*out).ifindex, (*out).len) = (at, ifindex, len.min(MAX_BYTES as u32));
        ((*out).reason, (*out).direction) = (reason as u32, direction.into());
        // Read again and masked, so that the verifier knows the bounds.
        let last = (&raw const (*out).len).read_volatile().wrapping_sub(1) & (MAX_BYTES as u32 - 1);
        (*out).len = len;
        bpf_skb_load_bytes(ctx.skb.skb.cast(), packet.l3, (&raw mut (*out).bytes).cast(), last + 1)
    };
    if result == 0 { entry.submit(0) } else { entry.discard(0) }
}
