//! Packets from the host's network stack to a pod, on the host's side of its veth pair: counts them, checks them by the
//! pod's network policies, and restores the Service's address in replies to connections with per-packet DNAT.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::DropReason;
use skep_abi::packet::{ETH_LEN, is_vlan};
use skep_abi::pod::{DIR_RX, endpoint_flags};
use skep_abi::policy::Opener;

use crate::family::Family;
use crate::ipv4::V4;
use crate::ipv6::V6;
use crate::maps::{ENDPOINTS, config};
use crate::packet::Packet;
use crate::skb::NEXT;
use crate::{count, dnat, drops, policy, record, skb, stack};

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
    if let Some(config) = config() {
        stack::track::<F>(ctx, config, packet);
    }
    let tracked = endpoint.is_some_and(|e| e.flags & endpoint_flags::TRACKED != 0);
    // A malformed packet is left to the pod.
    if tracked && skb::transport::<F>(ctx, packet) {
        dnat::from_backend::<F>(ctx, packet).unpack()?;
    }
    Ok(())
}
