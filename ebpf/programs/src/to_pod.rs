//! Packets to a pod: counts them, checks them by the pod's network policies, and restores the Service's address in replies to
//! connections with per-packet DNAT. That happens on the host's side of the pod's veth pair, or in the program that redirects a
//! packet past it.

use aya_ebpf::helpers::bpf_redirect_peer;
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::neighbor::MacAddr;
use skep_abi::packet::{ETH_LEN, is_vlan};
use skep_abi::pod::{DIR_RX, endpoint_flags};
use skep_abi::policy::Opener;
use skep_abi::{Config, DropReason, LocalEndpoint, config::flags};

use crate::family::Family;
use crate::ipv4::V4;
use crate::ipv6::V6;
use crate::maps::{ENDPOINTS, config};
use crate::packet::{Packed, Packet};
use crate::skb::NEXT;
use crate::{count, datagrams, dnat, drops, frame, own_flows, policy, record, skb, stack};

/// Egress of the host's side of a pod's veth pair.
#[classifier]
fn skep_to_pod(ctx: TcContext) -> i32 {
    let ifindex = skb::ifindex(&ctx);
    record!(&ctx, "to_pod: interface {} {} bytes", ifindex, skb::len(&ctx));
    let checked = match ctx.skb.protocol() {
        V4::ETHERTYPE => skb::network::<V4>(&ctx, ETH_LEN).map(|packet| to_pod::<V4>(&ctx, ifindex, packet)),
        V6::ETHERTYPE => skb::network::<V6>(&ctx, ETH_LEN).map(|packet| to_pod::<V6>(&ctx, ifindex, packet)),
        ethertype if is_vlan(ethertype) => None,
        _ => Some(Ok(())),
    };
    match checked {
        Some(Err(reason)) => return drops::packet(&ctx, ifindex, DIR_RX, reason),
        // No rule can allow a packet whose addresses cannot be read.
        None if policy::is_isolated(None, ifindex) => {
            return drops::unread(&ctx, ifindex, DIR_RX, DropReason::Malformed);
        }
        _ => {}
    }
    count::received(ifindex, skb::len(&ctx));
    NEXT
}

#[inline(always)]
fn to_pod<F: Family>(ctx: &TcContext, ifindex: u32, packet: &mut Packet) -> Result<(), DropReason> {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let endpoint = unsafe { ENDPOINTS.get(&packet.tuple.dst) };
    if policy::is_isolated(endpoint, ifindex) {
        policy::check::<F>(ctx, packet, ifindex, Opener::Peer).unpack()?;
    }
    datagrams::count::<F>(ctx, packet, Opener::Peer);
    if skb::ingress_ifindex(ctx) == 0 && skb::transport::<F>(ctx, packet) && packet.has_ports() {
        own_flows::track(packet);
    }
    if let Some(config) = config() {
        stack::track::<F>(ctx, config, packet);
    }
    endpoint.map_or(Ok(()), |endpoint| from_backend::<F>(ctx, packet, endpoint).unpack().map(drop))
}

/// Does the same for a packet on another interface, and redirects it into the pod.
#[inline(always)]
pub(crate) fn directly<F: Family>(
    ctx: &TcContext,
    config: &Config,
    packet: &mut Packet,
    endpoint: &LocalEndpoint,
) -> i32 {
    let is_isolated = endpoint.flags & endpoint_flags::ISOLATED != 0 && config.flags & flags::POLICIES != 0;
    let allowed = if is_isolated {
        policy::check::<F>(ctx, packet, endpoint.ifindex, Opener::Peer)
    } else {
        Packed::ok(0)
    };
    let translated = if allowed.failed() {
        allowed
    } else {
        datagrams::count::<F>(ctx, packet, Opener::Peer);
        from_backend::<F>(ctx, packet, endpoint)
    };
    match translated.unpack() {
        Ok(_) => redirect(ctx, endpoint),
        Err(reason) => drops::packet(ctx, endpoint.ifindex, DIR_RX, reason),
    }
}

/// Restores the Service's address in a reply to a pod with per-packet DNAT. Returns 1 for such a reply, 0 for any other packet.
#[inline(always)]
pub(crate) fn from_backend<F: Family>(
    ctx: &TcContext,
    packet: &mut Packet,
    endpoint: &LocalEndpoint,
) -> Packed {
    // A malformed packet is left to the pod.
    if endpoint.flags & endpoint_flags::TRACKED == 0 || !skb::transport::<F>(ctx, packet) {
        return Packed::ok(0);
    }
    dnat::from_backend::<F>(ctx, packet)
}

/// Counts a packet and passes it to the pod's side of its veth pair. That skips the qdisc and the tc program of the host's side.
#[inline(never)]
pub(crate) fn redirect(ctx: &TcContext, endpoint: &LocalEndpoint) -> i32 {
    count::received(endpoint.ifindex, skb::len(ctx));
    record!(ctx, "interface {} to {}", skb::ifindex(ctx), endpoint.ifindex);
    // The pod itself would accept any frame, but a bridge or a virtual machine in it does not.
    let [a, b, c] = endpoint.mac;
    if a | b | c != 0
        && let Some(host) = frame::load_header::<MacAddr>(ctx, 0, 0)
    {
        let _ = ctx.store(0, &[endpoint.mac, host], 0);
    }
    // SAFETY: the helper takes an index and checks it.
    unsafe { bpf_redirect_peer(endpoint.ifindex, 0) as i32 }
}
