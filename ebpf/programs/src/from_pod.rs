//! Packets from a pod, on the host's side of its veth pair: counts them, applies DNAT to those for a Service that
//! bypassed the socket hooks, and redirects them past the host's network stack: into a pod of the same node, or by
//! [`crate::forward`]. Network policies apply to the addresses after DNAT.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::config::{features, flags};
use skep_abi::neighbor::ETH_P_ARP_BE;
use skep_abi::packet::{ETH_LEN, is_vlan};
use skep_abi::pod::{DIR_TX, endpoint_flags};
use skep_abi::policy::Opener;
use skep_abi::{Config, DropReason, proto};

use crate::family::Family;
use crate::ipv4::V4;
use crate::ipv6::V6;
use crate::maps::{ENDPOINTS, config};
use crate::marks::Mark;
use crate::packet::{Packed, Packet, source_flags};
use crate::reject::reject;
use crate::skb::{DROP, NEXT};
use crate::{
    balance, count, datagrams, dnat, drops, edge, egress, egress_link, forward, gateway, node_policy, policy,
    record, reorder, shared_port, skb, snat, to_pod, tunnel,
};

/// Ingress of the host's side of a pod's veth pair.
#[classifier]
fn skep_from_pod(ctx: TcContext) -> i32 {
    let ifindex = skb::ifindex(&ctx);
    count::sent(ifindex, skb::len(&ctx));
    record!(&ctx, "from_pod: interface {} {} bytes", ifindex, skb::len(&ctx));
    let Some(config) = config() else { return NEXT };
    if egress_link::is_on(config) {
        // A pod with `CAP_NET_ADMIN` can set the mark of an egress address.
        Mark::remove(&ctx);
    }
    match ctx.skb.protocol() {
        V4::ETHERTYPE => from_pod::<V4>(&ctx, config, ifindex),
        V6::ETHERTYPE => from_pod::<V6>(&ctx, config, ifindex),
        ETH_P_ARP_BE => gateway::arp(&ctx),
        // Of two tags for VLAN 0, the kernel removes one before this program runs, and the other afterwards.
        ethertype if is_vlan(ethertype) => unreadable(&ctx, config, ifindex),
        _ => NEXT,
    }
}

/// A packet whose addresses this program cannot read: dropped if the cluster has network policies, which it would
/// evade.
#[inline(always)]
fn unreadable(ctx: &TcContext, config: &Config, ifindex: u32) -> i32 {
    let has_policies = config.flags & flags::POLICIES != 0;
    if has_policies { drops::unread(ctx, ifindex, DIR_TX, DropReason::Malformed) } else { NEXT }
}

#[inline(always)]
fn from_pod<F: Family>(ctx: &TcContext, config: &Config, ifindex: u32) -> i32 {
    let Some(packet) = skb::network::<F>(ctx, ETH_LEN) else { return unreadable(ctx, config, ifindex) };
    if F::ICMP == proto::ICMPV6 && packet.tuple.proto == F::ICMP {
        let verdict = gateway::discovery(ctx);
        if verdict != NEXT {
            return verdict;
        }
    }
    if reorder::holds::<F>(ctx, packet, ifindex) {
        return DROP;
    }
    match deliver::<F>(ctx, config, ifindex, packet) {
        Ok(verdict) => verdict,
        Err(reason) => {
            let verdict = drops::packet(ctx, ifindex, DIR_TX, reason);
            let is_refused = matches!(reason, DropReason::NoBackend | DropReason::NoEgressAddress);
            if is_refused { reject::<F>(ctx, ETH_LEN) } else { verdict }
        }
    }
}

#[inline(always)]
fn deliver<F: Family>(
    ctx: &TcContext,
    config: &Config,
    ifindex: u32,
    packet: &mut Packet,
) -> Result<i32, DropReason> {
    if config.flags & flags::POLICIES != 0 {
        policy::check_source(packet, ifindex).unpack()?;
    }
    let per_packet = config.flags & flags::PER_PACKET_SERVICES != 0;
    let may_need_dnat = per_packet
        && if F::is_pod(config, &packet.tuple.dst) {
            needs_other_port::<F>(ctx, packet) != 0
        } else {
            F::is_unicast_host(&packet.tuple.dst)
        };
    let has_dnat = may_need_dnat && to_backend::<F>(ctx, config, packet).unpack()? != 0;
    if tunnel::is_entered_by::<F>(ctx, config, packet) {
        return Err(DropReason::TunnelSender);
    }
    if node_policy::are_on(config) && node_policy::from_pod::<F>(ctx, config, packet) == DROP {
        return Ok(DROP);
    }
    let dst = &packet.tuple.dst;
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let endpoint = if F::is_pod(config, dst) { unsafe { ENDPOINTS.get(dst) } } else { None };
    if packet.source_flags != 0 {
        // A pod may always reach itself.
        let is_self = endpoint.is_some_and(|endpoint| endpoint.ifindex == ifindex);
        if packet.source_flags & source_flags::ISOLATED != 0 && !is_self {
            policy::check::<F>(ctx, packet, ifindex, Opener::Pod).unpack()?;
        }
        if packet.source_flags & source_flags::ON_LINK != 0 {
            return Ok(NEXT);
        }
    }
    datagrams::count::<F>(ctx, packet, Opener::Pod);
    let Some(endpoint) = endpoint else {
        if config.features & features::EGRESS_RULES != 0 && !F::is_pod(config, &packet.tuple.dst) {
            let verdict = egress::from_pod::<F>(ctx, packet).unpack()?;
            if verdict != 0 {
                return Ok(verdict as i32);
            }
        }
        return Ok(forward::from_pod::<F>(ctx, config, packet));
    };
    if has_dnat && packet.tuple.dst.is(&packet.tuple.src) {
        if to_pod::from_backend::<F>(ctx, packet, endpoint).unpack()? == 0 {
            hairpin::<F>(ctx, config, packet).unpack()?;
        }
        return Ok(to_pod::redirect(ctx, endpoint));
    }
    if endpoint.ifindex == ifindex {
        return Ok(NEXT);
    }
    if config.flags & flags::REDIRECT_PEER == 0 || endpoint.flags & endpoint_flags::RATE_LIMITED != 0 {
        return Ok(forward::to_pod(ctx, config, packet, endpoint.ifindex));
    }
    Ok(to_pod::directly::<F>(ctx, config, packet, endpoint))
}

/// Whether a packet to another pod needs another source port. Only that of a pod with per-packet DNAT can.
#[inline(never)]
fn needs_other_port<F: Family>(ctx: &TcContext, packet: &mut Packet) -> u32 {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let sender = unsafe { ENDPOINTS.get(&packet.tuple.src) };
    let is_tracked = sender.is_some_and(|sender| sender.flags & endpoint_flags::TRACKED != 0);
    u32::from(is_tracked && skb::transport::<F>(ctx, packet) && shared_port::needs_other_port(packet) != 0)
}

/// SNAT of a packet that a pod sends to itself through a Service: it would drop one from its own address.
#[inline(never)]
fn hairpin<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> Packed {
    match snat::snat::<F>(ctx, config, packet, F::node(config)) {
        Ok(()) => Packed::ok(0),
        Err(reason) => Packed::err(reason),
    }
}

/// DNAT of a packet to a Service's address, or a change of the source port of a direct connection ([`shared_port`]). Returns 1 if the
/// packet was changed. Pings and other ports of a ClusterIP are refused: no network has a route for it. A ClusterIP that no Service has may
/// be new, and then a repeated packet succeeds.
#[inline(never)]
fn to_backend<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> Packed {
    if !skb::transport::<F>(ctx, packet) {
        return Packed::err(DropReason::Malformed);
    }
    // Hairpin: a pod that reaches itself through a Service sees the node's address as the source. Undo that SNAT if
    // this packet is the pod's reply.
    let unsnatted = snat::unsnat_reply::<F>(ctx, config, packet);
    if unsnatted.failed() || unsnatted.value() != 0 {
        return unsnatted;
    }
    let found = dnat::to_backend::<F>(ctx, config, packet, dnat::Ingress::Pod);
    if packet.is_first != 0 && packet.tuple.proto == proto::UDP {
        edge::udp_packet(packet);
    }
    let dst = &packet.tuple.dst;
    let is_left = !found.failed() && found.value() == 0 && packet.has_ports();
    if is_left && F::is_service(config, dst) && balance::has_address(dst) != 0 {
        return Packed::err(DropReason::NoBackend);
    }
    found
}
