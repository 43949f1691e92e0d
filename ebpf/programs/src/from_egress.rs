//! Frames from other nodes about egress addresses ([`skep_abi::egress`]): packets of their pods, replies for the pods of this node, and
//! messages about holders.

use aya_ebpf::helpers::bpf_ktime_get_ns;
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::egress::{ETH_P_MESSAGE_BE, Header, Message, RANK_STEP};
use skep_abi::packet::ETH_LEN;
use skep_abi::pod::DIR_RX;
use skep_abi::{Config, DropReason};

use crate::family::Family;
use crate::ipv4::V4;
use crate::ipv6::V6;
use crate::maps::{EGRESS_LINK, ENDPOINTS, config};
use crate::packet::Packet;
use crate::skb::{self, DROP};
use crate::{balance, drops, egress, egress_link, encrypted, forward, record};

/// Ingress of the interface for egress addresses.
#[classifier]
fn skep_from_egress(ctx: TcContext) -> i32 {
    record!(&ctx, "from_egress: {} bytes", skb::len(&ctx));
    let (Some(config), Ok(header)) = (config(), ctx.load::<Header>(0)) else { return DROP };
    if !is_from_node(&ctx, config) {
        return drops::unread(&ctx, skb::ifindex(&ctx), DIR_RX, DropReason::TunnelSender);
    }
    match ctx.skb.protocol() {
        V4::ETHERTYPE => receive::<V4>(&ctx, config, header.id()),
        V6::ETHERTYPE => receive::<V6>(&ctx, config, header.id()),
        ETH_P_MESSAGE_BE => hear(&ctx, header.id()).unwrap_or(DROP),
        _ => DROP,
    }
}

/// With encryption, nodes send from their addresses in the tunnel, which no uplink accepts.
#[inline(always)]
fn is_from_node(ctx: &TcContext, config: &Config) -> bool {
    let sender = skb::tunnel_sender(ctx);
    balance::is_any_node(&sender) && V4::is_pod(config, &sender) == encrypted::is_on(config)
}

#[inline(always)]
fn receive<F: Family>(ctx: &TcContext, config: &Config, id: u32) -> i32 {
    let Some(packet) = skb::network::<F>(ctx, ETH_LEN) else { return DROP };
    if F::is_pod(config, &packet.tuple.dst) {
        // The packets to which this one replies have not passed the network stack either.
        // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
        let endpoint = unsafe { ENDPOINTS.get(&packet.tuple.dst) };
        return endpoint.map_or(DROP, |endpoint| forward::to_pod_interface(ctx, packet, endpoint.ifindex));
    }
    match admit::<F>(ctx, config, packet, id) {
        Ok(()) => forward::from_pod::<F>(ctx, config, packet),
        Err(reason) => drops::packet(ctx, skb::ifindex(ctx), DIR_RX, reason),
    }
}

/// Marks the packet of another node's pod for SNAT.
#[inline(always)]
fn admit<F: Family>(
    ctx: &TcContext,
    config: &Config,
    packet: &mut Packet,
    id: u32,
) -> Result<(), DropReason> {
    if !F::is_pod(config, &packet.tuple.src) || !skb::transport::<F>(ctx, packet) {
        return Err(DropReason::Malformed);
    }
    // The pod would get past the policies of this node.
    if balance::is_node_addr(&packet.tuple.dst) || !F::is_unicast_host(&packet.tuple.dst) {
        return Err(DropReason::NoEgressAddress);
    }
    let entry =
        egress::address(id).filter(|entry| egress::is_held(entry)).ok_or(DropReason::NoEgressHolder)?;
    egress::mark(ctx, packet, entry).unpack().map(drop)
}

/// Records a claim, or turns a question into the claim of this node and sends that back.
#[inline(always)]
fn hear(ctx: &TcContext, id: u32) -> Option<i32> {
    let (entry, message) = (egress::address(id)?, ctx.load::<Message>(ETH_LEN as usize).ok()?);
    if message.rank != 0 {
        // SAFETY: the helper has no precondition.
        entry.hear(&message, unsafe { bpf_ktime_get_ns() });
        return None;
    }
    if !egress::is_held(entry) {
        return None;
    }
    entry.own_rank += RANK_STEP;
    ctx.store(ETH_LEN as usize, &entry.claim(EGRESS_LINK.get(0)?.endpoint), 0).ok()?;
    Some(egress_link::send(ctx, id, message.sender))
}
