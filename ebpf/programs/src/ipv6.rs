//! IPv6: see [`Family`].

use aya_ebpf::bindings::{BPF_F_PSEUDO_HDR, BPF_F_RECOMPUTE_CSUM};
use aya_ebpf::helpers::{bpf_csum_diff, bpf_csum_update, bpf_skb_load_bytes};
use aya_ebpf::programs::{TcContext, XdpContext};
use skep_abi::dsr::DsrOption6;
use skep_abi::ipv6::{
    ETH_P_IPV6_BE, ExtensionStart, HEADER_LEN, ICMP6_ECHO_REPLY, ICMP6_PARAMETER, ICMP6_UNREACHABLE, IP6_DST,
    IP6_HOPS, IP6_LEN, IP6_SRC, MAX_EXTENSIONS, PayloadStart, Step, is_unicast_host,
};
use skep_abi::packet::Tuple;
use skep_abi::reject::ANSWER_TTL;
use skep_abi::reject6::{
    Answer, LONG_UNREACHABLE_LEN, REFUSED, REFUSED_LEN, REFUSED_MIN_LEN, RESET_LEN, UNREACHABLE_LEN, reset,
    unreachable,
};
use skep_abi::{Addr, Config, Uplink, proto};

use crate::family::Family;
use crate::frame::{Frame, store};
use crate::maps::ANSWER;
use crate::packet::{End, Packet, Slot};
use crate::pod_ranges;
use crate::skb::{self, adjust_room, resize};

/// IPv6.
pub(crate) enum V6 {}

impl Family for V6 {
    const ETHERTYPE: u32 = ETH_P_IPV6_BE;
    const HEADER_LEN: u32 = HEADER_LEN;
    const ICMP: u8 = proto::ICMPV6;
    const DSR_OPTION_LEN: u32 = DsrOption6::LEN;
    const ECHO_REPLY: u8 = ICMP6_ECHO_REPLY;

    #[inline(always)]
    fn node(config: &Config) -> Addr {
        config.node_addr6
    }

    #[inline(always)]
    fn snat_addr(uplink: &Uplink) -> Addr {
        uplink.addr6
    }

    #[inline(always)]
    fn has_snat_addr(uplink: &Uplink) -> bool {
        !uplink.addr6.is_zero()
    }

    #[inline(always)]
    fn tunnel(config: &Config) -> Addr {
        config.tunnel_addr6
    }

    #[inline(always)]
    fn has_tunnel(config: &Config) -> bool {
        !config.tunnel_addr6.is_zero()
    }

    #[inline(always)]
    fn is_pod(config: &Config, addr: &Addr) -> bool {
        config.cluster_cidr6.contains(addr) || pod_ranges::is_added(config, addr)
    }

    #[inline(always)]
    fn is_service(config: &Config, addr: &Addr) -> bool {
        config.service_cidr6.contains(addr)
    }

    #[inline(always)]
    fn is_unicast_host(addr: &Addr) -> bool {
        is_unicast_host(addr)
    }

    #[inline(always)]
    fn is_error(kind: u8) -> bool {
        matches!(kind, ICMP6_UNREACHABLE..=ICMP6_PARAMETER)
    }

    /// IPv4-mapped addresses are invalid in a packet, and the maps would take them for IPv4 addresses.
    #[inline(always)]
    fn read_addresses(ctx: &impl Frame, packet: &mut Packet) -> bool {
        let Ok(first) = ctx.load::<[u8; 8]>(packet.l3 as usize) else { return false };
        if first[0] >> 4 != 6
            || !ctx.load_into(packet.l3 + IP6_SRC, &mut packet.tuple.src)
            || !ctx.load_into(packet.l3 + IP6_DST, &mut packet.tuple.dst)
        {
            return false;
        }
        packet.tuple.proto = first[6];
        packet.l4 = packet.l3 + HEADER_LEN;
        packet.end = packet.l4 + ctx.length(u16::from_ne_bytes([first[4], first[5]]));
        !packet.tuple.src.is_v4() && !packet.tuple.dst.is_v4()
    }

    #[inline(always)]
    fn has_extensions(packet: &Packet) -> bool {
        Step::of(packet.tuple.proto) != Step::Protocol
    }

    #[inline(always)]
    fn may_be_fragmented(_: &TcContext, _: u32) -> bool {
        false
    }

    #[inline(always)]
    fn read_headers(ctx: &impl Frame, packet: &mut Packet) -> bool {
        !Self::has_extensions(packet) || walk(ctx, packet) != 0
    }

    #[inline(always)]
    fn write_address(ctx: &TcContext, l3: u32, end: End, _: &Addr, new: &Addr) -> Result<(), i64> {
        let offset = l3 + if end == End::Source { IP6_SRC } else { IP6_DST };
        ctx.store(offset as usize, new, 0)
    }

    /// The changes of address and checksum cancel out, so the sum that the device computed over the packet stays right.
    /// The helper subtracts the change from it (as it must for IPv4, whose header has a checksum of its own), so it is
    /// added again.
    #[inline(always)]
    fn update_checksum(
        ctx: &TcContext,
        check: usize,
        _: u8,
        old: &Addr,
        new: &Addr,
        flags: u64,
    ) -> Result<(), i64> {
        let difference = difference(old, new);
        ctx.l4_csum_replace(check, 0, u64::from(difference), flags | u64::from(BPF_F_PSEUDO_HDR))?;
        update_sum(ctx, difference);
        Ok(())
    }

    #[inline(always)]
    fn write_address_without_checksum(
        ctx: &TcContext,
        l3: u32,
        end: End,
        old: &Addr,
        new: &Addr,
    ) -> Result<(), i64> {
        update_sum(ctx, difference(old, new));
        Self::write_address(ctx, l3, end, old, new)
    }

    #[inline(always)]
    fn write_quoted_address(
        ctx: &TcContext,
        check: usize,
        l3: u32,
        end: End,
        old: &Addr,
        new: &Addr,
    ) -> Result<(), i64> {
        ctx.l4_csum_replace(check, 0, u64::from(difference(old, new)), 0)?;
        Self::write_address(ctx, l3, end, old, new)
    }

    #[inline(always)]
    fn payload_len(ctx: &impl Frame, l3: u32) -> Option<u16> {
        ctx.load::<u16>((l3 + IP6_LEN) as usize).ok().map(u16::from_be)
    }

    #[inline(always)]
    fn forward(ctx: &XdpContext, l3: u32, ends: &Tuple) -> Option<()> {
        let hops = ctx.load::<u8>((l3 + IP6_HOPS) as usize).ok().filter(|hops| *hops > 1)?;
        store(ctx, l3 + IP6_HOPS, hops - 1)?;
        store(ctx, l3 + IP6_SRC, ends.src)?;
        store(ctx, l3 + IP6_DST, ends.dst)
    }

    #[inline(always)]
    fn decrement_ttl(ctx: &TcContext, l3: u32) -> Option<()> {
        let at = (l3 + IP6_HOPS) as usize;
        let hops = ctx.load::<u8>(at).ok().filter(|hops| *hops > 1)?;
        ctx.store(at, &(hops - 1), u64::from(BPF_F_RECOMPUTE_CSUM)).ok()
    }

    #[inline(always)]
    fn reset_ttl(ctx: &TcContext, l3: u32) -> Option<()> {
        ctx.store((l3 + IP6_HOPS) as usize, &ANSWER_TTL, u64::from(BPF_F_RECOMPUTE_CSUM)).ok()
    }

    /// Fails if the packet has hop-by-hop options, which must be the first extension header.
    #[inline(always)]
    fn push_dsr_option(ctx: &TcContext, l3: u32, addr: &Addr, port: u16) -> Option<()> {
        let start = ctx.load::<PayloadStart>((l3 + IP6_LEN) as usize).ok().filter(|start| start.next != 0)?;
        let header = DsrOption6::new(start.next, *addr, port);
        adjust_room(ctx, DsrOption6::LEN as i32)?;
        ctx.store((l3 + HEADER_LEN) as usize, &header, 0).ok()?;
        ctx.store((l3 + IP6_LEN) as usize, &start.longer(DsrOption6::LEN as u16, DsrOption6::HEADER), 0).ok()
    }

    #[inline(always)]
    fn read_dsr_option(ctx: &TcContext, packet: &mut Packet) -> bool {
        if packet.l4 < packet.l3 + HEADER_LEN + DsrOption6::LEN {
            return false;
        }
        let Ok(start) = ctx.load::<PayloadStart>((packet.l3 + IP6_LEN) as usize) else { return false };
        let Ok(header) = ctx.load::<DsrOption6>((packet.l3 + HEADER_LEN) as usize) else { return false };
        packet.new_addr = header.addr;
        packet.new_port = header.port;
        start.next == DsrOption6::HEADER && header.is_valid()
    }

    #[inline(always)]
    fn strip_dsr_option(ctx: &TcContext, l3: u32) -> Option<()> {
        let start = ctx.load::<PayloadStart>((l3 + IP6_LEN) as usize).ok()?;
        let next = ctx.load::<u8>((l3 + HEADER_LEN) as usize).ok()?;
        adjust_room(ctx, -(DsrOption6::LEN as i32))?;
        let shorter = start.longer((DsrOption6::LEN as u16).wrapping_neg(), next);
        ctx.store((l3 + IP6_LEN) as usize, &shorter, u64::from(BPF_F_RECOMPUTE_CSUM)).ok()
    }

    #[inline(always)]
    fn write_refusal(ctx: &TcContext, l3: u32) -> Option<()> {
        // SAFETY: the map has one value per CPU, tc programs run with bottom halves disabled, and this is called
        // once per run.
        let words = unsafe { &mut *ANSWER.get_ptr_mut(0)? };
        let len = if ctx.len() >= l3 + REFUSED_LEN as u32 { REFUSED_LEN } else { REFUSED_MIN_LEN };
        load(ctx, l3, &raw mut words[REFUSED], len)?;
        match words[REFUSED + 1].to_ne_bytes()[2] {
            proto::TCP if len == REFUSED_LEN => {
                if !reset(words) {
                    return None;
                }
                answer::<{ RESET_LEN / 4 }>(ctx, l3, words)
            }
            proto::UDP | proto::ICMPV6 => {
                unreachable(words, UNREACHABLE_LEN);
                answer::<{ UNREACHABLE_LEN / 4 }>(ctx, l3, words)
            }
            proto::SCTP if len == REFUSED_LEN => {
                unreachable(words, LONG_UNREACHABLE_LEN);
                answer::<{ LONG_UNREACHABLE_LEN / 4 }>(ctx, l3, words)
            }
            _ => None, // extension headers would have to be quoted
        }
    }
}

/// Replaces the packet by the first `N` words of the answer.
#[inline(always)]
fn answer<const N: usize>(ctx: &TcContext, l3: u32, words: &Answer) -> Option<()> {
    resize(ctx, l3 + 4 * N as u32)?;
    ctx.store(l3 as usize, words.first_chunk::<N>()?, 0).ok()
}

/// Copies bytes of the packet.
#[inline(always)]
fn load(ctx: &TcContext, offset: u32, to: *mut u32, len: usize) -> Option<()> {
    // SAFETY: callers provide `len` bytes at `to`.
    let done = unsafe { bpf_skb_load_bytes(ctx.skb.skb.cast(), offset, to.cast(), len as u32) };
    (done == 0).then_some(())
}

/// Skips the extension headers of a packet that has one; returns 0 if there are too many, or the packet ends before they do.
#[inline(never)]
fn walk(ctx: &impl Frame, packet: &mut Packet) -> u32 {
    skb::lend(packet);
    for _ in 0..MAX_EXTENSIONS {
        let Ok(start) = ctx.load::<[u32; 2]>(packet.l4 as usize) else { return 0 };
        match skip_extension(packet.slot, start[0], start[1]) {
            ANOTHER => {}
            result => return result,
        }
    }
    0
}

/// Result of [`skip_extension`], besides those of [`walk`]: another extension header follows.
const ANOTHER: u32 = 2;

/// Skips the extension header that begins with these words.
#[unsafe(no_mangle)]
#[inline(never)]
fn skip_extension(slot: Slot, first: u32, id: u32) -> u32 {
    let Some(packet) = skb::in_slot(slot) else { return 0 };
    if !packet.has(size_of::<ExtensionStart>() as u32) {
        return 0;
    }
    let [next, len, part @ ..] = first.to_ne_bytes();
    let start = ExtensionStart { next, len, part: u16::from_ne_bytes(part), id };
    match Step::of(packet.tuple.proto) {
        Step::Fragment => {
            packet.l4 += 8;
            packet.set_fragment(start.id, start.next, start.has_more_fragments(), start.fragment_offset());
            packet.tuple.proto = start.next;
            if start.is_later_fragment() {
                return 1; // a later fragment has no layer 4 header
            }
        }
        Step::Routing if start.has_segments_left() => return 1, // like a protocol without ports
        _ => {
            packet.l4 += start.bytes();
            packet.tuple.proto = start.next;
        }
    }
    if V6::has_extensions(packet) { ANOTHER } else { 1 }
}

/// The change of a sum of 16-bit words when an address is replaced.
#[inline(always)]
fn difference(old: &Addr, new: &Addr) -> u32 {
    let (old, new) = (&raw const old.words, &raw const new.words);
    // SAFETY: the helper reads 16 bytes of each address.
    unsafe { bpf_csum_diff(old.cast_mut().cast(), 16, new.cast_mut().cast(), 16, 0) as u32 }
}

/// Adds to the sum that the device computed over the packet, if there is one.
#[inline(always)]
fn update_sum(ctx: &TcContext, difference: u32) {
    // SAFETY: the context is valid for the program's run.
    let _ = unsafe { bpf_csum_update(ctx.skb.skb, difference) };
}
