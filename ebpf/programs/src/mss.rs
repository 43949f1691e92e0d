//! The maximum segment size of TCP, for paths that carry shorter packets than both ends know.

use aya_ebpf::programs::TcContext;
use skep_abi::conntrack::tcp_flags;
use skep_abi::proto;

use crate::family::Family;
use crate::packet::Packet;
use crate::rewrite;

/// Lowers the MSS in a SYN to what fits an MTU.
#[inline(always)]
pub(crate) fn clamp<F: Family>(ctx: &TcContext, packet: &Packet, mtu: impl FnOnce() -> u32) {
    if packet.tcp_flags & tcp_flags::SYN != 0 {
        lower(ctx, packet, mtu().saturating_sub(F::HEADER_LEN));
    }
}

/// `room` is what fits after the IP header. Only the first option is read: all common systems put the MSS there. Returns 1 if the packet was changed, else 0.
#[inline(never)]
fn lower(ctx: &TcContext, packet: &Packet, room: u32) -> u32 {
    const HEADER: u32 = 20;
    const OPTION: u16 = u16::from_ne_bytes([2, 4]);
    if packet.tuple.proto != proto::TCP || !packet.has(HEADER + 4) {
        return 0;
    }
    // From the data offset to the end of the first option.
    let Ok([offset, _, _, _, OPTION, mss]) = ctx.load::<[u16; 6]>(packet.l4 as usize + 12) else { return 0 };
    let Some(most) = room.checked_sub(HEADER) else { return 0 };
    let has_options = u32::from(u16::from_be(offset) >> 12) * 4 > HEADER;
    if !has_options || u32::from(u16::from_be(mss)) <= most {
        return 0;
    }
    let (check, at) = (packet.l4 as usize + 16, packet.l4 + HEADER + 2);
    u32::from(rewrite::port(ctx, check, at, mss, (most as u16).to_be(), 0).is_ok())
}
