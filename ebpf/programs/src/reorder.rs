//! Lets the first fragment of a UDP datagram enter the node before the others, so that NAT knows their ports. For a pod with
//! network policies, which judge the first fragment, this holds for all protocols.
//!
//! A fragment that arrives earlier is copied to `HELD_FRAGMENTS` and dropped. Programs cannot make packets, only clone them: a
//! fragment whose successor is held sends a clone of itself to the ingress of its interface. There the clone gets the bytes of the
//! successor, passes all checks as that, and releases the next one.

use core::hint::black_box;

use aya_ebpf::bindings::{BPF_ANY, BPF_F_INGRESS, BPF_F_RECOMPUTE_CSUM};
use aya_ebpf::helpers::{bpf_clone_redirect, bpf_skb_load_bytes, bpf_skb_store_bytes};
use aya_ebpf::programs::TcContext;
use skep_abi::fragment::{LONGEST, Position, is_recent};
use skep_abi::{CtKind, HeldFragment, proto};

use crate::family::Family;
use crate::maps::{HELD_FRAGMENTS, NEW_FRAGMENT};
use crate::packet::Packet;
use crate::{fragment, policy, skb};

/// [`Position::zone`] of all uplinks.
pub(crate) const UPLINKS: u32 = 0;

/// Results of [`restore`].
mod restored {
    /// The packet is no clone.
    pub(super) const NO: u32 = 0;
    /// It is the held fragment now.
    pub(super) const YES: u32 = 1;
    /// It is neither of the two now.
    pub(super) const DAMAGED: u32 = 2;
}

/// Whether the caller must drop a packet that has just arrived, since it is held. Otherwise it may have become another one.
#[inline(always)]
pub(crate) fn holds<F: Family>(ctx: &TcContext, packet: &mut Packet, zone: u32) -> bool {
    (packet.is_fragment() || F::has_extensions(packet)) && admit::<F>(ctx, packet, zone) != 0
}

/// Whether a packet was a clone, and is the held fragment now.
#[inline(always)]
pub(crate) fn restores<F: Family>(ctx: &TcContext, l3: u32, zone: u32) -> bool {
    skb::network::<F>(ctx, l3)
        .is_some_and(|packet| parse::<F>(ctx, packet) != 0 && restore(ctx, packet, zone) == restored::YES)
}

/// [`holds`] for a packet that may be a fragment.
#[inline(never)]
fn admit<F: Family>(ctx: &TcContext, packet: &mut Packet, zone: u32) -> u32 {
    if parse::<F>(ctx, packet) == 0 {
        return 0;
    }
    match restore(ctx, packet, zone) {
        restored::NO => {}
        restored::YES if parse::<F>(ctx, packet) != 0 => {}
        _ => return 1,
    }
    if !packet.is_later_fragment() {
        fragment::note(packet, CtKind::FirstFragment);
    } else if fragment::is_noted(packet, CtKind::FirstFragment) == 0 && hold(ctx, packet, zone) != 0 {
        return 1;
    }
    release(ctx, packet, zone);
    0
}

/// Reads all headers anew. Returns 1 for a fragment of a UDP datagram to which NAT may apply, or one from an isolated pod.
#[inline(never)]
fn parse<F: Family>(ctx: &TcContext, packet: &mut Packet) -> u32 {
    packet.reset(packet.l3);
    let is_parsed = F::read_addresses(ctx, packet) && skb::transport::<F>(ctx, packet);
    let needs_order = packet.is_fragment()
        && (packet.fragment_proto == proto::UDP || policy::is_isolated(None, skb::ifindex(ctx)));
    u32::from(is_parsed && needs_order && F::is_unicast_host(&packet.tuple.dst))
}

/// The position at which a fragment begins.
#[inline(always)]
fn start(packet: &Packet, zone: u32) -> Position {
    let (src, dst) = (packet.tuple.src, packet.tuple.dst);
    Position { src, dst, id: packet.fragment, zone, offset: packet.fragment_offset.into() }
}

/// The position at which a fragment ends.
#[inline(always)]
fn end(packet: &Packet, zone: u32) -> Position {
    let start = start(packet, zone);
    Position { offset: start.offset + (packet.end - packet.fragment_start), ..start }
}

/// The held fragment that begins at a position.
#[inline(always)]
fn held_at(position: &Position) -> Option<&'static mut HeldFragment> {
    // SAFETY: the memory of an element stays valid while the program runs. If it is used for another fragment, its position changes.
    let held = unsafe { &mut *HELD_FRAGMENTS.get_ptr_mut(position.slot())? };
    (held.position.is(position) && is_recent(held.arrived, skb::now())).then_some(held)
}

/// The length of a packet that fits into [`HeldFragment::bytes`], in a form of which the verifier knows the range.
#[inline(always)]
fn bounded(len: u32) -> Option<u32> {
    let last = black_box(u64::from(len).wrapping_sub(1));
    (last < LONGEST as u64).then(|| last as u32 + 1)
}

/// Stores a fragment. Returns 0 if it has to continue instead.
#[inline(never)]
fn hold(ctx: &TcContext, packet: &Packet, zone: u32) -> u32 {
    let Some(new) = NEW_FRAGMENT.get_ptr_mut(0) else { return 0 };
    // SAFETY: the map has one value per CPU, and tc programs run with bottom halves disabled.
    let new = unsafe { &mut *new };
    let Some(len) = bounded(packet.end - packet.l3) else { return 0 };
    // SAFETY: the helper writes `len` bytes, for which there is room.
    if unsafe { bpf_skb_load_bytes(ctx.skb.skb.cast(), packet.l3, new.bytes.as_mut_ptr().cast(), len) } != 0 {
        return 0;
    }
    (new.position, new.arrived, new.is_released, new.len) = (start(packet, zone), skb::now(), 0, len);
    let slot = new.position.slot();
    if HELD_FRAGMENTS.insert(&slot, &*new, u64::from(BPF_ANY)).is_err() {
        return 0;
    }
    // The first fragment may have passed on another CPU in the meantime.
    u32::from(fragment::is_noted(packet, CtKind::FirstFragment) == 0 || HELD_FRAGMENTS.remove(&slot).is_err())
}

/// Sends a clone for the successor of a fragment, if that is held.
#[inline(never)]
fn release(ctx: &TcContext, packet: &Packet, zone: u32) {
    if packet.has_more_fragments()
        && let Some(next) = held_at(&end(packet, zone))
    {
        next.is_released = 1;
        // SAFETY: the context is valid for the program's run; no pointer into the packet is held.
        unsafe { bpf_clone_redirect(ctx.skb.skb, skb::ifindex(ctx), BPF_F_INGRESS.into()) };
    }
}

/// Replaces a clone by the fragment that it was sent for. Returns one of [`restored`].
#[inline(never)]
fn restore(ctx: &TcContext, packet: &Packet, zone: u32) -> u32 {
    let position = end(packet, zone);
    let Some(next) = held_at(&position).filter(|next| next.is_released != 0) else { return restored::NO };
    if skb::resize(ctx, packet.l3 + next.len).is_none() {
        return restored::DAMAGED;
    }
    let Some(len) = bounded(next.len) else { return restored::DAMAGED };
    let (bytes, flags) = (next.bytes.as_ptr().cast(), BPF_F_RECOMPUTE_CSUM.into());
    // SAFETY: the helper reads `len` bytes, which the element has.
    let is_written = unsafe { bpf_skb_store_bytes(ctx.skb.skb, packet.l3, bytes, len, flags) } == 0;
    // Another CPU may have used the element for another fragment while it was read.
    let is_same = black_box(&next.position).is(&position);
    let is_removed = HELD_FRAGMENTS.remove(position.slot()).is_ok();
    if is_written && is_same && is_removed { restored::YES } else { restored::DAMAGED }
}
