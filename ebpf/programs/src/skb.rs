//! Parses packets into the plain structs of `skep-abi`.

use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_NET;
use aya_ebpf::helpers::{bpf_redirect, bpf_skb_adjust_room, bpf_skb_change_tail, bpf_skb_get_tunnel_key};
use aya_ebpf::programs::TcContext;
use skep_abi::neighbor::MacAddr;
use skep_abi::packet::{ETH_LEN, L4Start};
use skep_abi::sequence::Span;
use skep_abi::{Addr, Uplink, proto, sctp};

use crate::family::Family;
use crate::frame::{Frame, load_header};
use crate::maps::{self, SCRATCH};
use crate::packet::{Packet, Slot, parsed};

/// tc verdict: continue with the next program, or the network stack.
pub(crate) const NEXT: i32 = aya_ebpf::bindings::TC_ACT_UNSPEC;
/// tc verdict: drop.
pub(crate) const DROP: i32 = aya_ebpf::bindings::TC_ACT_SHOT;

/// Length of the packet.
#[inline(always)]
pub(crate) fn len(ctx: &TcContext) -> u32 {
    ctx.len()
}

/// The interface that the program runs on.
#[inline(always)]
pub(crate) fn ifindex(ctx: &TcContext) -> u32 {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*ctx.skb.skb).ifindex }
}

/// The interface on which the node received the packet; zero for one that the node itself sends.
#[inline(always)]
pub(crate) fn ingress_ifindex(ctx: &TcContext) -> u32 {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*ctx.skb.skb).ingress_ifindex }
}

/// Whether the frame was sent to the interface's own MAC address (`PACKET_HOST`).
#[inline(always)]
pub(crate) fn is_for_host(ctx: &TcContext) -> bool {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*ctx.skb.skb).pkt_type == 0 }
}

/// The uplink that the program runs on. `None` for a packet of a VLAN on top of that interface, which appears here
/// without its tag: the VLAN's interface has its own programs. (VLAN 0 means untagged.)
#[inline(always)]
pub(crate) fn uplink(ctx: &TcContext) -> Option<&'static Uplink> {
    // SAFETY: the context is valid for the program's run.
    let tag = unsafe { (*ctx.skb.skb).vlan_tci };
    if tag & 0x0fff != 0 { None } else { maps::uplink(ifindex(ctx)) }
}

/// The source of the outer IP header of a packet that has come by VXLAN over IPv4; 0.0.0.0 for all others.
#[inline(always)]
pub(crate) fn tunnel_sender(ctx: &TcContext) -> Addr {
    // The first fields of `struct bpf_tunnel_key`: the network identifier, and the IPv4 source in machine order.
    let mut key = [0_u32; 2];
    // SAFETY: the helper writes as many bytes as it is given; it accepts this size for IPv4, and writes zeros if it fails.
    unsafe { bpf_skb_get_tunnel_key(ctx.skb.skb, key.as_mut_ptr().cast(), 8, 0) };
    Addr::v4(key[1].to_be())
}

/// Changes the length of the packet.
#[inline(always)]
pub(crate) fn resize(ctx: &TcContext, len: u32) -> Option<()> {
    // SAFETY: the context is valid for the program's run; no pointer into the packet is held.
    (unsafe { bpf_skb_change_tail(ctx.skb.skb, len, 0) } == 0).then_some(())
}

/// Inserts bytes after an IP header without options, or removes them if negative.
#[inline(always)]
pub(crate) fn adjust_room(ctx: &TcContext, bytes: i32) -> Option<()> {
    // SAFETY: the context is valid for the program's run; no pointer into the packet is held.
    (unsafe { bpf_skb_adjust_room(ctx.skb.skb, bytes, BPF_ADJ_ROOM_NET, 0) } == 0).then_some(())
}

/// Sends the frame out of the program's interface, with these MAC addresses as destination and source.
#[inline(always)]
pub(crate) fn send(ctx: &TcContext, macs: &[MacAddr; 2]) -> Option<i32> {
    ctx.store(0, macs, 0).ok()?;
    Some(send_unchanged(ctx))
}

/// Sends the packet out of the program's interface.
#[inline(always)]
pub(crate) fn send_unchanged(ctx: &TcContext) -> i32 {
    // SAFETY: the helper takes an index and checks it.
    unsafe { bpf_redirect(ifindex(ctx), 0) as i32 }
}

/// Returns the frame to its sender, from this MAC address.
#[inline(always)]
pub(crate) fn send_back(ctx: &TcContext, from: MacAddr) -> Option<i32> {
    let [_, sender] = ctx.load::<[MacAddr; 2]>(0).ok()?;
    send(ctx, &[sender, from])
}

/// Monotonic clock in seconds.
#[inline(always)]
pub(crate) fn now() -> u32 {
    // SAFETY: the helper has no precondition.
    (unsafe { aya_ebpf::helpers::bpf_ktime_get_ns() } / 1_000_000_000) as u32
}

/// Reads addresses and protocol of the packet whose IP header is at `l3`; `None` for another IP version, and for
/// packets that are always left alone.
#[inline(always)]
pub(crate) fn network<F: Family>(ctx: &impl Frame, l3: u32) -> Option<&'static mut Packet> {
    if ctx.ethertype() != F::ETHERTYPE {
        return None;
    }
    read::<F>(ctx, l3, Slot::Packet)
}

/// The packet that [`network`] has read in this run.
#[inline(always)]
pub(crate) fn current() -> Option<&'static Packet> {
    SCRATCH.get(Slot::Packet as u32)
}

/// Precedes the call of a global function that uses the packet of this run. The compiler would otherwise assume that only the caller's
/// reference leads to it.
#[inline(always)]
pub(crate) fn lend(packet: *const Packet) {
    // SAFETY: the instruction changes nothing. (Without one, the kernel would refuse the line numbers.)
    unsafe { core::arch::asm!("{0} = {0}", in(reg) packet, options(nostack)) };
}

/// The packet that the caller has given to [`lend`], for a global function that changes it.
#[inline(always)]
pub(crate) fn lent() -> Option<&'static mut Packet> {
    in_slot(Slot::Packet)
}

#[inline(always)]
pub(crate) fn in_slot(slot: Slot) -> Option<&'static mut Packet> {
    // SAFETY: the map has one value per CPU, tc programs run with bottom halves disabled, and each slot is read into once per run. A
    // caller that lends its packet does not use it during the call.
    SCRATCH.get_ptr_mut(slot as u32).map(|packet| unsafe { &mut *packet })
}

#[inline(always)]
fn read<F: Family>(ctx: &impl Frame, l3: u32, slot: Slot) -> Option<&'static mut Packet> {
    let packet = in_slot(slot)?;
    packet.slot = slot;
    packet.reset(l3);
    F::read_addresses(ctx, packet).then_some(packet)
}

/// Bytes at an offset from [`Packet::l4`]; `None` if the packet or its buffer ends before they do.
#[inline(always)]
fn load_at_l4<F: Family, T: Copy>(ctx: &impl Frame, packet: &Packet, offset: u32) -> Option<T> {
    if !packet.has(offset + size_of::<T>() as u32) {
        return None;
    }
    load_header(ctx, packet.l4 + offset, ETH_LEN + F::HEADER_LEN + offset)
}

/// Parses up to the layer 4 header; false for a malformed packet, also for a first fragment without that whole header.
#[inline(always)]
pub(crate) fn transport<F: Family>(ctx: &impl Frame, packet: &mut Packet) -> bool {
    if packet.parsed == parsed::ADDRESSES {
        packet.parsed = if read_transport::<F>(ctx, packet) { parsed::ALL } else { parsed::MALFORMED };
        // The fields are read again from the map, where the verifier does not track them, so that its paths through the parser join here.
        lend(packet);
    }
    packet.parsed == parsed::ALL
}

#[inline(always)]
fn read_transport<F: Family>(ctx: &impl Frame, packet: &mut Packet) -> bool {
    if !F::read_headers(ctx, packet) || !packet.has(0) || !read_ports::<F>(ctx, packet) {
        return false;
    }
    if packet.has_ports() && packet.tuple.proto == proto::TCP {
        // The last eight bytes of a TCP header without options: a shorter one has no room for a checksum.
        let Some(rest) = load_at_l4::<F, [u8; 8]>(ctx, packet, 12) else { return false };
        packet.tcp_flags = rest[1];
        packet.span.len = (packet.end - packet.l4).saturating_sub(u32::from(rest[0] >> 4) * 4);
    }
    if packet.has_ports() && packet.tuple.proto == proto::SCTP {
        // The chunk's whole header: of a first fragment, receivers keep only multiples of eight bytes.
        let Some([kind, ..]) = load_at_l4::<F, [u8; 4]>(ctx, packet, sctp::CHUNK) else { return false };
        packet.tcp_flags = sctp::as_tcp_flags(kind);
    }
    true
}

#[inline(always)]
fn read_ports<F: Family>(ctx: &impl Frame, packet: &mut Packet) -> bool {
    let protocol = packet.tuple.proto;
    if packet.is_later_fragment()
        || !matches!(protocol, proto::TCP | proto::UDP | proto::SCTP) && protocol != F::ICMP
    {
        return true;
    }
    let Some(l4) = load_at_l4::<F, L4Start>(ctx, packet, 0) else { return false };
    packet.has_ports = u8::from(packet.tuple.read_ports(&l4));
    packet.span = Span { start: l4.sequence_number(), len: 0 };
    true
}

/// Parses the packet that an ICMP error quotes; `None` for one without ports.
#[inline(always)]
pub(crate) fn quoted<F: Family>(ctx: &TcContext, error: &Packet) -> Option<&'static mut Packet> {
    let packet = read::<F>(ctx, error.l4 + 8, Slot::Quoted)?;
    // The quotation ends with the error, whatever length its header says.
    packet.end = error.end;
    (F::read_headers(ctx, packet) && read_ports::<F>(ctx, packet) && packet.has_ports()).then_some(packet)
}
