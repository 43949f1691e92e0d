//! Host routing: packets of pods go from one interface to the next without the kernel's IP forwarding and its netfilter hooks. The
//! agent selects one of three modes, or none:
//!
//! - [`flags::HOST_ROUTING`], where no rule of the host applies to such packets. The programs forward what the kernel would
//!   forward unchanged, and leave all other packets to it: fragments, IP options, and sources that it may refuse.
//! - [`flags::ROUTING_BETWEEN_PODS`]: the same, only for packets whose source and destination are pods.
//! - [`flags::BYPASS_FORWARD`], where the FORWARD hook would drop them, as with Docker, ufw and firewalld. The programs forward
//!   all packets but those of strangers to a pod's address, and replies to those that the kernel has handled ([`crate::stack`]).
//!
//! In all modes the kernel gets the packets that need an ICMP error: those with an expired TTL, and those that exceed the MTU.

use core::ptr::{from_mut, from_ref, null_mut};

use aya_ebpf::bindings::bpf_hdr_start_off::BPF_HDR_START_NET;
use aya_ebpf::helpers::{bpf_redirect_neigh, bpf_skb_change_head, bpf_skb_load_bytes_relative};
use aya_ebpf::programs::TcContext;
use skep_abi::packet::{ETH_LEN, Ipv4Header};
use skep_abi::pod::endpoint_flags;
use skep_abi::{Config, config::flags};

use crate::family::Family;
use crate::ipv4::V4;
use crate::maps::{ENDPOINTS, TUNNEL};
use crate::packet::Packet;
use crate::route::NextHop;
use crate::route_cache::{self, Entry};
use crate::skb::{self, NEXT};
use crate::{stack, to_pod};

/// Whether the programs of an uplink have nothing to do for a packet: it is an unfragmented IPv4 packet between pods, and the kernel
/// forwards it. The function needs neither a lookup nor the length of the link-layer header.
#[inline(always)]
pub(crate) fn is_left_to_kernel(ctx: &TcContext, config: &Config) -> bool {
    const WORK: u32 =
        flags::HOST_ROUTING | flags::ROUTING_BETWEEN_PODS | flags::BYPASS_FORWARD | flags::ENCRYPTED;
    config.flags & WORK == 0 && ctx.skb.protocol() == V4::ETHERTYPE && is_whole_between_pods(ctx, config) != 0
}

#[inline(never)]
fn is_whole_between_pods(ctx: &TcContext, config: &Config) -> u32 {
    let mut header = Ipv4Header::default();
    let (to, len) = (from_mut(&mut header).cast(), size_of::<Ipv4Header>() as u32);
    // SAFETY: the helper writes as many bytes as it is given.
    let is_read =
        unsafe { bpf_skb_load_bytes_relative(ctx.skb.skb.cast(), 0, to, len, BPF_HDR_START_NET) } == 0;
    let is_whole = !header.has_more_fragments() && !header.is_later_fragment();
    u32::from(
        is_read
            && is_whole
            && config.cluster_cidr.contains(header.src)
            && config.cluster_cidr.contains(header.dst),
    )
}

/// Redirects a packet to the interface of a pod on this node, through its qdisc and tc program, as the stack would.
#[inline(always)]
pub(crate) fn to_pod(ctx: &TcContext, config: &Config, packet: &Packet, ifindex: u32) -> i32 {
    if config.flags & flags::BYPASS_FORWARD == 0 { NEXT } else { to_pod_interface(ctx, packet, ifindex) }
}

/// Redirects a translated packet from outside or from another node: to a pod of this node, or by the host's routes if
/// its source or destination is a pod.
#[inline(always)]
pub(crate) fn from_outside<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> i32 {
    if !F::is_pod(config, &packet.tuple.dst) && !F::is_pod(config, &packet.tuple.src) {
        return NEXT;
    }
    let route = route::<F>(ctx, config, packet);
    if route.is_none() && needs_fragments::<F>(ctx, config, packet) == 0 {
        return NEXT;
    }
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let Some(endpoint) = (unsafe { ENDPOINTS.get(&packet.tuple.dst) }) else {
        let Some(route) = route else { return into_tunnel::<F>(ctx, packet) };
        return by_route::<F>(ctx, packet, route);
    };
    if F::decrement_ttl(ctx, packet.l3).is_none() {
        return NEXT;
    }
    let needs_interface = packet.l3 == 0
        || endpoint.flags & endpoint_flags::RATE_LIMITED != 0
        || route.is_some() && stack::is_tracked::<F>(config, packet) && packet.opens();
    if needs_interface {
        to_pod_interface(ctx, packet, endpoint.ifindex)
    } else {
        to_pod::directly::<F>(ctx, config, packet, endpoint)
    }
}

/// Redirects a packet from a pod of this node to a destination outside this node.
#[inline(always)]
pub(crate) fn from_pod<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> i32 {
    if !F::is_unicast_host(&packet.tuple.dst) {
        return NEXT;
    }
    let to_pod = F::is_pod(config, &packet.tuple.dst);
    if config.flags & flags::BYPASS_FORWARD != 0 && !to_pod {
        stack::find::<F>(ctx, packet);
    }
    let Some(route) = route::<F>(ctx, config, packet) else { return NEXT };
    let verdict = by_route::<F>(ctx, packet, route);
    if verdict != NEXT && to_pod && F::is_pod(config, &packet.tuple.src) {
        stack::mark_between_pods(ctx);
    }
    verdict
}

/// The route of a packet that the programs may forward.
#[inline(never)]
fn route<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> Option<&'static Entry> {
    let may_forward = if config.flags & flags::BYPASS_FORWARD != 0 {
        !stack::is_needed(packet)
    } else {
        // No fragment, because conntrack needs all of them or none.
        is_free_of_rules::<F>(config, packet)
            && skb::is_for_host(ctx)
            && F::is_unicast_host(&packet.tuple.src)
            && packet.l4 == packet.l3 + F::HEADER_LEN
            && !packet.is_fragment()
            && !F::has_extensions(packet)
    };
    if may_forward { route_cache::find::<F>(ctx, config, packet) } else { None }
}

#[inline(always)]
fn is_free_of_rules<F: Family>(config: &Config, packet: &Packet) -> bool {
    config.flags & flags::HOST_ROUTING != 0
        || config.flags & flags::ROUTING_BETWEEN_PODS != 0
            && F::is_pod(config, &packet.tuple.src)
            && F::is_pod(config, &packet.tuple.dst)
}

/// Returns 1 if a packet to a pod has no [`route`] only because the kernel would fragment it, after the FORWARD hook. It is passed on
/// whole: a redirect into a pod ignores the MTU, and the tunnel's own packets can be fragmented.
#[inline(never)]
fn needs_fragments<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> u32 {
    let is_bypassing = config.flags & flags::BYPASS_FORWARD != 0 && !stack::is_needed(packet);
    u32::from(
        is_bypassing
            && F::may_be_fragmented(ctx, packet.l3)
            && F::is_pod(config, &packet.tuple.dst)
            && skb::transport::<F>(ctx, packet),
    )
}

#[inline(never)]
fn into_tunnel<F: Family>(ctx: &TcContext, packet: &Packet) -> i32 {
    let ifindex = TUNNEL.get(0).map_or(0, |tunnel| tunnel.ifindex);
    if ifindex == 0 || F::decrement_ttl(ctx, packet.l3).is_none() {
        return NEXT;
    }
    to_interface(ctx, packet, ifindex, None)
}

/// Redirects a packet whose route leads to an uplink or into the tunnel.
#[inline(always)]
fn by_route<F: Family>(ctx: &TcContext, packet: &Packet, route: &Entry) -> i32 {
    if route.output == 0 || F::decrement_ttl(ctx, packet.l3).is_none() {
        return NEXT;
    }
    to_interface(ctx, packet, route.output, (route.hop.family != 0).then_some(&route.hop))
}

/// Sends a packet to the interface of its destination. The next hop is given because a lookup makes kernels before 6.18 leak the
/// metadata of each packet that has come through VXLAN.
#[inline(never)]
pub(crate) fn to_pod_interface(ctx: &TcContext, packet: &Packet, ifindex: u32) -> i32 {
    to_interface(ctx, packet, ifindex, Some(&NextHop::at(&packet.tuple.dst)))
}

/// Sends a packet out of an interface. Without a next hop, the kernel looks one up.
#[inline(always)]
fn to_interface(ctx: &TcContext, packet: &Packet, ifindex: u32, hop: Option<&NextHop>) -> i32 {
    // The kernel redirects only packets with an Ethernet header, which it replaces.
    // SAFETY: the context is valid for the program's run; no pointer into the packet is held.
    if packet.l3 == 0 && unsafe { bpf_skb_change_head(ctx.skb.skb, ETH_LEN, 0) } != 0 {
        return NEXT;
    }
    stack::mark_redirected(ctx);
    let Some(hop) = hop else { return redirect_by_lookup(ifindex) };
    // SAFETY: the helper takes an index and checks it, and only reads as many bytes as it is given.
    unsafe {
        bpf_redirect_neigh(ifindex, from_ref(hop).cast_mut().cast(), size_of::<NextHop>() as i32, 0) as i32
    }
}

/// Not inlined: the compiler would merge both calls of the helper, which the verifier of Linux 5.10 refuses.
#[inline(never)]
fn redirect_by_lookup(ifindex: u32) -> i32 {
    // SAFETY: the helper takes an index and checks it.
    unsafe { bpf_redirect_neigh(ifindex, null_mut(), 0, 0) as i32 }
}
