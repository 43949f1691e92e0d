//! Forwarding past netfilter's FORWARD hook, where Docker, ufw and firewalld drop packets of pods. The agent enables it
//! on such hosts ([`flags::BYPASS_FORWARD`]); elsewhere packets pass through the network stack, because its rules may
//! be meant for them.
//!
//! The stack still handles packets that need an ICMP error: those with an expired TTL, and those that exceed the MTU.
//! So it does for replies to packets that it has handled ([`crate::stack`]).

use core::ptr::null_mut;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::helpers::{bpf_redirect_neigh, bpf_skb_change_head};
use aya_ebpf::programs::TcContext;
use skep_abi::packet::ETH_LEN;
use skep_abi::{Config, config::flags, proto};

use crate::family::Family;
use crate::maps::{ENDPOINTS, TUNNEL, uplink};
use crate::packet::Packet;
use crate::route::Route;
use crate::skb::{self, NEXT};
use crate::stack;

/// Redirects a packet to the interface of a pod on this node, through its qdisc and tc program, as the stack would.
#[inline(always)]
pub(crate) fn to_pod(ctx: &TcContext, config: &Config, packet: &Packet, ifindex: u32) -> i32 {
    if config.flags & flags::BYPASS_FORWARD == 0 { NEXT } else { to_interface(ctx, packet, ifindex) }
}

#[inline(always)]
fn to_interface(ctx: &TcContext, packet: &Packet, ifindex: u32) -> i32 {
    // The kernel redirects only packets with an Ethernet header, which it replaces.
    // SAFETY: the context is valid for the program's run; no pointer into the packet is held.
    if packet.l3 == 0 && unsafe { bpf_skb_change_head(ctx.skb.skb, ETH_LEN, 0) } != 0 {
        return NEXT;
    }
    stack::mark_redirected(ctx);
    // SAFETY: the helper takes an index and checks it; without parameters it looks up the next hop itself.
    unsafe { bpf_redirect_neigh(ifindex, null_mut(), 0, 0) as i32 }
}

/// Redirects a translated packet from outside or from another node: to a pod of this node, or by the host's routes if
/// its source or destination is a pod.
#[inline(always)]
pub(crate) fn from_outside<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> i32 {
    if config.flags & flags::BYPASS_FORWARD == 0 || stack::is_needed(packet) {
        return NEXT;
    }
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    if let Some(endpoint) = unsafe { ENDPOINTS.get(&packet.tuple.dst) } {
        return to_interface(ctx, packet, endpoint.ifindex);
    }
    let of_pods = F::is_pod(config, &packet.tuple.src) || F::is_pod(config, &packet.tuple.dst);
    if of_pods { by_route::<F>(ctx, config, packet) } else { NEXT }
}

/// Redirects a packet from a pod of this node to a destination outside this node.
#[inline(always)]
pub(crate) fn from_pod<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> i32 {
    if config.flags & flags::BYPASS_FORWARD == 0 || !F::is_unicast_host(&packet.tuple.dst) {
        return NEXT;
    }
    if !F::is_pod(config, &packet.tuple.dst) {
        stack::find::<F>(ctx, packet);
    }
    if stack::is_needed(packet) { NEXT } else { by_route::<F>(ctx, config, packet) }
}

/// Redirects a packet according to the host's routes, if they lead to an uplink or into the tunnel.
#[inline(never)]
fn by_route<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> i32 {
    if !skb::transport::<F>(ctx, packet) {
        return NEXT;
    }
    let tuple = &packet.tuple;
    let len = longest_packet(ctx, packet);
    let mut route = Route::from(skb::ifindex(ctx));
    route.len = len as u16;
    let out = match route.lookup(ctx.as_ptr(), tuple, &tuple.dst, tuple.dport) {
        // The kernel resolves an unknown neighbour.
        0 | Route::NO_NEIGHBOR if uplink(route.ifindex).is_some() => route.ifindex,
        // The lookup does not return the interface of these routes; for pods it can only be the tunnel.
        Route::ENCAPSULATED if F::is_pod(config, &tuple.dst) => match TUNNEL.get(0) {
            Some(tunnel) if len <= tunnel.mtu => tunnel.ifindex,
            _ => return NEXT,
        },
        _ => return NEXT,
    };
    if out == 0 || F::decrement_ttl(ctx, packet.l3).is_none() { NEXT } else { to_interface(ctx, packet, out) }
}

/// Length of the longest IP packet that is sent for this buffer: with segmentation offload it holds several.
#[inline(always)]
fn longest_packet(ctx: &TcContext, packet: &Packet) -> u32 {
    // SAFETY: the context is valid for the program's run.
    let piece = unsafe { (*ctx.skb.skb).gso_size };
    if piece == 0 {
        return packet.end - packet.l3;
    }
    let header = match packet.tuple.proto {
        proto::TCP => u32::from(ctx.load::<u8>((packet.l4 + 12) as usize).unwrap_or(0) >> 4) * 4,
        _ => 8,
    };
    packet.l4 - packet.l3 + header + piece
}
