//! NAT of ICMP errors (fragmentation needed, unreachable) about translated packets: the error and the headers that it
//! quotes are translated back, so that each side sees the packet it sent.

use aya_ebpf::programs::TcContext;
use skep_abi::conntrack::state;
use skep_abi::{CtKind, DropReason};

use crate::family::Family;
use crate::maps::CONNTRACK;
use crate::packet::{End, Packed, Packet};
use crate::{rewrite, skb};

/// The packet that an ICMP error quotes; `None` for other packets.
#[inline(always)]
pub(crate) fn quoted<F: Family>(ctx: &TcContext, packet: &Packet) -> Option<&'static mut Packet> {
    if packet.tuple.proto != F::ICMP || packet.is_later_fragment() {
        return None;
    }
    let kind = ctx.load::<u8>(packet.l4 as usize).ok()?;
    if !F::is_error(kind) {
        return None;
    }
    skb::quoted::<F>(ctx, packet)
}

/// Copies the translation from the conntrack entry for replies to the quoted packet; false if there is none of this
/// kind.
#[inline(always)]
fn lookup(packet: &mut Packet, quoted: &Packet, kind: CtKind) -> bool {
    // SAFETY: an element that is written now may misdirect one error.
    let Some(entry) = (unsafe { CONNTRACK.get(quoted.tuple.reply_key(kind)) }) else { return false };
    packet.new_addr = entry.addr;
    packet.new_port = entry.port;
    packet.other_port = entry.other_port;
    packet.by_stack = u8::from(entry.state & state::BY_STACK != 0);
    true
}

/// An error about a packet that this node translated and sent: restores the quoted source, which is also the
/// destination of the error. Returns 1, or 0 if there is no such connection of this kind ([`CtKind::SnatReply`] or
/// [`CtKind::Service`], the key of the other side's packets).
#[inline(never)]
pub(crate) fn inbound<F: Family>(ctx: &TcContext, packet: &mut Packet, kind: CtKind) -> Packed {
    let Some(quoted) = quoted::<F>(ctx, packet) else { return Packed::ok(0) };
    if !packet.tuple.dst.is(&quoted.tuple.src) || !lookup(packet, quoted, kind) {
        return Packed::ok(0);
    }
    if rewrite::quote::<F>(ctx, packet, quoted, End::Source).is_err() {
        return Packed::err(DropReason::Malformed);
    }
    rewrite::packed(rewrite::error::<F>(ctx, packet, End::Destination))
}

/// An error about a packet that this node translated and received: restores the quoted destination, and the source of
/// the error if that is the same address. Returns 1, or 0 if there is no such connection of this kind
/// ([`CtKind::ServiceReply`] or [`CtKind::Snat`]).
#[inline(never)]
pub(crate) fn outbound<F: Family>(ctx: &TcContext, packet: &mut Packet, kind: CtKind) -> Packed {
    let Some(quoted) = quoted::<F>(ctx, packet) else { return Packed::ok(0) };
    if !lookup(packet, quoted, kind) {
        return Packed::ok(0);
    }
    if rewrite::quote::<F>(ctx, packet, quoted, End::Destination).is_err() {
        return Packed::err(DropReason::Malformed);
    }
    if !packet.tuple.src.is(&quoted.tuple.dst) {
        return Packed::ok(1);
    }
    rewrite::packed(rewrite::error::<F>(ctx, packet, End::Source))
}
