//! SNAT to the egress addresses of pods ([`skep_abi::egress`]).
//!
//! The address is chosen where a packet leaves its pod. On the holder, the packet is then forwarded like any other, so the host's rules
//! apply, and a mark tells `to_net` the address. Replies are marked in the same way for the path back.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::helpers::bpf_ktime_get_ns;
use aya_ebpf::maps::lpm_trie::Key;
use aya_ebpf::programs::TcContext;
use skep_abi::egress::target;
use skep_abi::pod::DIR_TX;
use skep_abi::{Config, CtKind, DropReason, EgressAddress, EgressKey};

use crate::family::Family;
use crate::maps::{
    CONNTRACK, EGRESS_ADDRESSES, EGRESS_MARKS, EGRESS_RULES, ENDPOINTS, POOL_ADDRESSES, uplink,
};
use crate::marks::{self, Mark};
use crate::packet::{End, Packed, Packet, source_flags};
use crate::route::Route;
use crate::skb::{self, DROP, NEXT};
use crate::{balance, drops, egress_link, fragment, icmp_error, rewrite, snat};

/// The entry of an address.
#[inline(always)]
pub(crate) fn address(id: u32) -> Option<&'static mut EgressAddress> {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period. Of two CPUs that record a claim, either is right.
    EGRESS_ADDRESSES.get_ptr_mut(id).map(|entry| unsafe { &mut *entry })
}

/// Whether this node holds an address.
#[inline(always)]
pub(crate) fn is_held(entry: &EgressAddress) -> bool {
    if entry.is_on_link != 0 {
        // SAFETY: as above.
        return unsafe { POOL_ADDRESSES.get(&entry.address) }.is_some_and(|address| address.is_held());
    }
    // SAFETY: the helper has no precondition.
    entry.is_leased(unsafe { bpf_ktime_get_ns() })
}

/// Applies the rules to a packet from a pod to an address that is not a pod's. Returns the verdict if the packet goes to another node,
/// or 0 if it is to be forwarded as usual.
#[inline(never)]
pub(crate) fn from_pod<F: Family>(ctx: &TcContext, packet: &mut Packet) -> Packed {
    let id = rule(packet, skb::ifindex(ctx));
    if id == target::NONE || !F::is_unicast_host(&packet.tuple.dst) || balance::is_any_node(&packet.tuple.dst)
    {
        return Packed::ok(0);
    }
    if !skb::transport::<F>(ctx, packet) {
        return Packed::err(DropReason::Malformed);
    }
    if is_reply::<F>(ctx, packet) {
        Mark::Reply.set(ctx);
        return Packed::ok(0);
    }
    if id == target::REFUSED {
        return Packed::err(DropReason::NoEgressAddress);
    }
    let Some(entry) = address(id) else { return Packed::err(DropReason::NoEgressHolder) };
    if is_held(entry) {
        return mark(ctx, packet, entry);
    }
    egress_link::clamp_mss::<F>(ctx, packet);
    match egress_link::send(ctx, id, entry.holder) {
        DROP => Packed::err(DropReason::NoEgressHolder),
        verdict => Packed::ok(verdict as u32),
    }
}

#[inline(never)]
fn rule(packet: &Packet, ifindex: u32) -> u32 {
    let key = Key::new(EgressKey::FULL, EgressKey { ifindex, to: packet.tuple.dst });
    EGRESS_RULES.get(&key).copied().unwrap_or(target::NONE)
}

/// Whether a packet of a pod belongs to a connection that a client outside the cluster has opened.
#[inline(always)]
fn is_reply<F: Family>(ctx: &TcContext, packet: &mut Packet) -> bool {
    if packet.is_later_fragment() {
        return fragment::is_noted(packet, CtKind::ReplyFragment) != 0;
    }
    let is_reply = if !packet.has_ports() {
        icmp_error::quoted::<F>(ctx, packet).is_some_and(|quoted| {
            packet.key = quoted.tuple.reply_key(CtKind::ServiceReply);
            has_client(packet) != 0
        })
    } else if packet.tuple.is_echo() {
        // Pings are not tracked.
        packet.tuple.icmp_type == F::ECHO_REPLY && balance::is_stranger(&packet.tuple.dst) == 0
    } else {
        packet.key = packet.tuple.key(CtKind::ServiceReply);
        has_client(packet) != 0
    };
    if is_reply && packet.has_more_fragments() {
        fragment::note(packet, CtKind::ReplyFragment);
    }
    is_reply
}

/// Returns 1 if replies to a client have the addresses and ports of [`Packet::key`], else 0.
#[inline(never)]
fn has_client(packet: &mut Packet) -> u32 {
    let mut has = |kind: CtKind| {
        packet.key.kind = kind as u8;
        CONNTRACK.get_ptr(&packet.key).is_some()
    };
    // Most packets are of a connection that has SNAT already.
    u32::from(!has(CtKind::Snat) && (has(CtKind::ServiceReply) || has(CtKind::Direct) || has(CtKind::Stack)))
}

/// Marks a packet for SNAT to an address of this node. Fails if it would leave by an interface that has no program for that.
#[inline(never)]
pub(crate) fn mark(ctx: &TcContext, packet: &mut Packet, entry: &EgressAddress) -> Packed {
    if packet.opens() {
        packet.key = packet.tuple.key(CtKind::Snat);
        if CONNTRACK.get_ptr(&packet.key).is_none() && misses_uplinks(ctx, packet) != 0 {
            return Packed::err(DropReason::NoEgressAddress);
        }
    }
    marks::set_index(ctx, entry.mark);
    Packed::ok(0)
}

#[inline(never)]
fn misses_uplinks(ctx: &TcContext, packet: &Packet) -> u32 {
    let (mut route, tuple) = (Route::from(skb::ifindex(ctx)), &packet.tuple);
    let found = route.lookup(ctx.as_ptr(), tuple, &tuple.dst, tuple.dport);
    u32::from(matches!(found, 0 | Route::NO_NEIGHBOR) && uplink(route.ifindex).is_none())
}

/// The verdict for a packet with the mark of an address at the egress of an uplink. It passes only with that address as its source.
#[inline(always)]
pub(crate) fn to_net<F: Family>(ctx: &TcContext, config: &Config, l3: u32, mark: u32) -> i32 {
    let Some(packet) = skb::network::<F>(ctx, l3) else {
        return drops::unread(ctx, skb::ifindex(ctx), DIR_TX, DropReason::Malformed);
    };
    match translate::<F>(ctx, config, packet, mark) {
        Ok(()) => NEXT,
        Err(reason) => drops::packet(ctx, skb::ifindex(ctx), DIR_TX, reason),
    }
}

#[inline(always)]
fn translate<F: Family>(
    ctx: &TcContext,
    config: &Config,
    packet: &mut Packet,
    mark: u32,
) -> Result<(), DropReason> {
    // SAFETY: as in `address`.
    let address = unsafe { EGRESS_MARKS.get(mark) }.ok_or(DropReason::NoEgressHolder)?;
    if !skb::transport::<F>(ctx, packet) {
        return Err(DropReason::Malformed);
    }
    (packet.new_addr, packet.source_flags) = (*address, source_flags::EGRESS);
    if packet.is_later_fragment() {
        return rewrite::address::<F>(ctx, packet, End::Source).map_err(rewrite::reason);
    }
    snat::snat::<F>(ctx, config, packet, packet.new_addr)?;
    if packet.tuple.src.is(address) { Ok(()) } else { Err(DropReason::NoPorts) }
}

/// Marks a translated packet from an uplink if it answers a pod of another node.
#[inline(never)]
pub(crate) fn mark_reply<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) {
    let is_reply = if packet.is_later_fragment() {
        fragment::is_noted(packet, CtKind::ReplyFragment) != 0
    } else {
        packet.source_flags & source_flags::UNSNATTED != 0
    };
    if !is_reply || !F::is_pod(config, &packet.tuple.dst) || ENDPOINTS.get_ptr(&packet.tuple.dst).is_some() {
        return;
    }
    if packet.has_more_fragments() {
        fragment::note(packet, CtKind::ReplyFragment);
    }
    egress_link::clamp_mss::<F>(ctx, packet);
    Mark::ForRemotePod.set(ctx);
}
