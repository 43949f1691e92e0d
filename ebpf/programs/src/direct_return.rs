//! Direct server return (DSR), for external clients of backends on other nodes: the node that receives a packet
//! forwards it without SNAT, and the backend's node sends the replies straight to the client, with the Service's
//! address as their source. The first packet of a connection carries that address in an IP option ([`skep_abi::dsr`]).

use aya_ebpf::EbpfContext as _;
use aya_ebpf::programs::TcContext;
use skep_abi::config::flags;
use skep_abi::conntrack::state;
use skep_abi::{Config, CtEntry};

use crate::family::Family;
use crate::maps::ENDPOINTS;
use crate::packet::{Packed, Packet};
use crate::route::Route;
use crate::{balance, dnat, fragment, skb, snat};

/// On the node that received the packet: whether to forward it to its backend with the client's address, without SNAT
/// to [`Packet::new_addr`]. `reply` is the conntrack entry of the replies.
///
/// SNAT is still used when the client is the backend's node itself, which drops packets with its own source address;
/// for connections that began with SNAT, or whose source port was changed; for an address of this node that the
/// other one does not know; and when the first packet has no room for the option.
#[inline(never)]
pub(crate) fn forward_without_snat<F: Family>(
    ctx: &TcContext,
    config: &Config,
    packet: &mut Packet,
    reply: *mut CtEntry,
) -> u32 {
    // SAFETY: `reply` points to an element; two CPUs may write its bits, and either value is right.
    let reply = unsafe { &mut *reply };
    let begun = reply.state & state::DIRECT_RETURN != 0;
    if !begun {
        let enabled = config.flags & flags::DIRECT_RETURN != 0 && F::is_pod(config, &packet.tuple.dst);
        if !enabled
            || !packet.opens()
            || reply.other_port != 0
            || snat::existing_port(packet, skb::now()) != 0
            || balance::shared_front_end(&reply.addr, reply.port, packet.tuple.proto) == 0
        {
            return 0;
        }
    }
    if packet.opens() {
        let pushed = has_room::<F>(ctx, packet) != 0
            && F::push_dsr_option(ctx, packet.l3, &reply.addr, reply.port).is_some();
        if !pushed && !begun {
            return 0;
        }
    }
    reply.state |= state::DIRECT_RETURN;
    fragment::keep_source(packet);
    1
}

/// Whether the option fits the MTU of the route, and the next hop is not the packet's own source.
#[inline(never)]
fn has_room<F: Family>(ctx: &TcContext, packet: &Packet) -> u32 {
    let tuple = &packet.tuple;
    let mut route = Route::from(skb::ifindex(ctx));
    route.len = u16::try_from(packet.end - packet.l3 + F::DSR_OPTION_LEN).unwrap_or(u16::MAX);
    // The next hop is filled in even if its MAC address is unknown.
    let found = route.lookup(ctx.as_ptr(), tuple, &tuple.dst, tuple.dport);
    u32::from(found != Route::TOO_LONG && !route.has_next_hop(&tuple.src))
}

/// On the backend's node: if a packet carries the option, tracks the connection and removes the option. Returns 1 for
/// such a packet, 0 for any other.
#[inline(always)]
pub(crate) fn accept<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> Packed {
    if has_option::<F>(ctx, packet) == 0 {
        return Packed::ok(0);
    }
    let tracked = track(ctx, config, packet);
    if !tracked.failed() {
        strip_option::<F>(ctx, packet);
    }
    tracked
}

/// Whether a packet to a pod of this node carries the option, with an address of a Service that has this pod as a
/// backend. Anyone can send such an option, and gets replies from no other address than by connecting to the Service.
#[inline(never)]
fn has_option<F: Family>(ctx: &TcContext, packet: &mut Packet) -> u32 {
    // SAFETY: the value is not read.
    let is_here = unsafe { ENDPOINTS.get(&packet.tuple.dst) }.is_some();
    if !is_here || !F::read_dsr_option(ctx, packet) {
        return 0;
    }
    let service = balance::shared_front_end(&packet.new_addr, packet.new_port, packet.tuple.proto);
    u32::from(balance::is_local_backend(service, &packet.tuple.dst, packet.tuple.dport))
}

/// Tracks the connection as if this node had received it from the client and selected this pod. Returns 1.
#[inline(never)]
fn track(ctx: &TcContext, config: &Config, packet: &mut Packet) -> Packed {
    let now = skb::now();
    if is_tracked(packet, now) != 0 {
        return Packed::ok(1);
    }
    dnat::choose_destination(packet);
    (packet.tuple.dst, packet.tuple.dport) = (packet.new_addr, packet.new_port);
    let tracked = dnat::track(ctx.as_ptr(), config, packet, 0);
    // The packet itself has the pod's address, which is the new one of the tracked connection.
    (packet.tuple.dst, packet.tuple.dport) = (packet.new_addr, packet.new_port);
    tracked
}

/// Whether the connection is tracked already, with the same Service address.
#[inline(never)]
fn is_tracked(packet: &mut Packet, now: u32) -> u32 {
    let Some(reply) = dnat::reply_entry_of(&packet.tuple) else { return 0 };
    // SAFETY: elements are replaced as a whole; that of another connection would be written again.
    let same = unsafe { (*reply).addr.is(&packet.new_addr) && (*reply).port == packet.new_port };
    u32::from(same && was_forwarded(packet, now))
}

/// Whether a packet to a pod of this node belongs to a connection that another node forwarded here with DSR.
#[inline(always)]
pub(crate) fn was_forwarded(packet: &mut Packet, now: u32) -> bool {
    let Some(reply) = dnat::reply_entry_of(&packet.tuple) else { return false };
    // SAFETY: as above. Services that this node balances have a non-zero number.
    unsafe { (*reply).service == 0 && dnat::has_tracked_replies(packet, now) }
}

/// Removes the option. If the buffer cannot be changed, the option stays, and the pod ignores it.
#[inline(never)]
fn strip_option<F: Family>(ctx: &TcContext, packet: &Packet) -> u32 {
    u32::from(F::strip_dsr_option(ctx, packet.l3).is_some())
}
