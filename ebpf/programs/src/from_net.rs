//! Packets that arrive on an uplink: replies to connections with SNAT get their pod's address back, and connections to
//! a NodePort, external address or load balancer get DNAT to a backend. What else is for an address of a pool is answered here.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::conntrack::{Sender, state};
use skep_abi::pod::DIR_RX;
use skep_abi::service::Origin;
use skep_abi::{Config, CtEntry, CtKind, DropReason, Owner, Uplink, config::flags};

use crate::family::Family;
use crate::ipv4::V4;
use crate::ipv6::V6;
use crate::maps::{CONNTRACK, config};
use crate::marks::Mark;
use crate::packet::{Packed, Packet, source_flags};
use crate::reject::reject;
use crate::skb::{self, DROP, NEXT};
use crate::{
    conntrack, direct_return, dnat, drops, egress, egress_link, encryption, forward, node_policy, pool,
    record, reorder, shared_port, shares, snat, stack, tunnel,
};

/// Ingress of an uplink.
#[classifier]
#[inline(always)] // A frame of its own would exceed the stack.
fn skep_from_net(ctx: TcContext) -> i32 {
    record!(&ctx, "from_net: interface {} {} bytes", skb::ifindex(&ctx), skb::len(&ctx));
    let Some(config) = config().filter(|config| !forward::is_left_to_kernel(&ctx, config)) else {
        return NEXT;
    };
    let Some(uplink) = skb::uplink(&ctx) else { return NEXT };
    if tunnel::is_bypassed(&ctx, config, DIR_RX) {
        return DROP;
    }
    encryption::accept(&ctx, config);
    if ctx.skb.protocol() != V4::ETHERTYPE && pool::may_announce(config, uplink) {
        let verdict = pool::from_neighbor(&ctx);
        if verdict != NEXT {
            return verdict;
        }
    }
    if node_policy::are_on(config) && node_policy::from_net(&ctx, config, uplink) == DROP {
        return DROP;
    }
    match ctx.skb.protocol() {
        V4::ETHERTYPE => from_net::<V4>(&ctx, config, uplink),
        V6::ETHERTYPE => from_net::<V6>(&ctx, config, uplink),
        _ => NEXT,
    }
}

#[inline(always)]
fn from_net<F: Family>(ctx: &TcContext, config: &Config, uplink: &Uplink) -> i32 {
    let l3 = uplink.l2_len;
    if !F::has_snat_addr(uplink) || l3 > 14 || Mark::ReceivedAgain.is_on(ctx) {
        return NEXT;
    }
    let Some(packet) = skb::network::<F>(ctx, l3) else { return NEXT };
    if reorder::holds::<F>(ctx, packet, reorder::UPLINKS) {
        return DROP;
    }
    let to_pod = F::is_pod(config, &packet.tuple.dst);
    let between_pods = to_pod && F::is_pod(config, &packet.tuple.src);
    // A malformed packet is left to the network stack.
    if !F::is_unicast_host(&packet.tuple.dst) || !between_pods && !skb::transport::<F>(ctx, packet) {
        return NEXT;
    }
    let translated = if between_pods { Ok(()) } else { translate::<F>(ctx, config, uplink, packet, to_pod) };
    if translated.is_ok()
        && config.flags & flags::POOL_ADDRESSES != 0
        && !F::is_pod(config, &packet.tuple.dst)
    {
        let verdict = pool::unclaimed::<F>(ctx, packet);
        if verdict != NEXT {
            return verdict;
        }
    }
    if translated.is_ok() && egress_link::is_on(config) {
        egress::mark_reply::<F>(ctx, config, packet);
    }
    match translated {
        Ok(()) => match forward::from_outside::<F>(ctx, config, packet) {
            NEXT if packet.by_stack != 0 && l3 != 0 => stack::receive_again(ctx),
            verdict => verdict,
        },
        Err(reason) => {
            let verdict = drops::packet(ctx, skb::ifindex(ctx), DIR_RX, reason);
            if reason == DropReason::NoBackend { reject::<F>(ctx, l3) } else { verdict }
        }
    }
}

#[inline(always)]
fn translate<F: Family>(
    ctx: &TcContext,
    config: &Config,
    uplink: &Uplink,
    packet: &mut Packet,
    to_pod: bool,
) -> Result<(), DropReason> {
    if Mark::Translated.is_on(ctx) || to_pod && !to_pod_address::<F>(ctx, config, packet)? {
        return Ok(());
    }
    nat::<F>(ctx, config, uplink, packet)
}

/// A packet to a pod's own address. Returns whether it needs another source port.
#[inline(always)]
fn to_pod_address<F: Family>(
    ctx: &TcContext,
    config: &Config,
    packet: &mut Packet,
) -> Result<bool, DropReason> {
    let checks_source = config.flags & flags::BYPASS_FORWARD != 0;
    if !packet.has_ports() {
        // Routers send ICMP errors about connections that conntrack has not seen.
        if checks_source && packet.tuple.proto != F::ICMP && !packet.is_later_fragment() {
            stack::require_for_stranger(packet);
        }
        return Ok(shared_port::needs_other_port(packet) != 0);
    }
    let has_options = packet.l4 > packet.l3 + F::HEADER_LEN;
    if has_options && direct_return::accept::<F>(ctx, config, packet).unpack()? != 0 {
        return Ok(false);
    }
    let shares_port = shared_port::needs_other_port(packet) != 0;
    if (shares_port || track_direct(packet).unpack()? == 0) && checks_source {
        stack::require_for_stranger(packet);
    }
    Ok(shares_port)
}

/// Tracks a connection that an external client opens to a pod's own address: its replies must leave without SNAT. Not
/// for addresses without a pod, and not for connections that another node forwarded here; for these it returns 1, else 0.
#[inline(never)]
fn track_direct(packet: &mut Packet) -> Packed {
    if packet.tuple.is_echo() {
        return Packed::ok(0); // its type shows a reply
    }
    let now = skb::now();
    packet.key = packet.tuple.reply_key(CtKind::Direct);
    if let Some(entry) = CONNTRACK.get_ptr_mut(&packet.key) {
        // SAFETY: the pointer is that of an element.
        unsafe { conntrack::record_single(entry, packet, Sender::Client, now) };
        return Packed::ok(0);
    }
    let owner = shares::pod_or(&packet.tuple.dst, Owner::NODE);
    if owner == Owner::NODE {
        return Packed::ok(0);
    }
    if direct_return::was_forwarded(packet, now) {
        return Packed::ok(1);
    }
    packet.key = packet.tuple.reply_key(CtKind::Direct);
    packet.entry = CtEntry::opening(owner, now);
    packet.entry.state |= if packet.opens() { 0 } else { state::PICKED_UP };
    let is_tracked = conntrack::admits(owner) && conntrack::put(&packet.key, &packet.entry) != 0;
    if is_tracked { Packed::ok(0) } else { Packed::err(DropReason::TableFull) }
}

#[inline(always)]
fn nat<F: Family>(
    ctx: &TcContext,
    config: &Config,
    uplink: &Uplink,
    packet: &mut Packet,
) -> Result<(), DropReason> {
    if snat::unsnat_reply::<F>(ctx, config, packet).unpack()? != 0 {
        packet.source_flags = source_flags::UNSNATTED;
        return Ok(());
    }
    if config.flags & flags::PER_PACKET_SERVICES == 0 || tunnel::is_receiver::<F>(config, uplink, packet) {
        return Ok(());
    }
    // Pods of another CNI plugin keep the connections that kube-proxy translated before these programs were attached.
    if !packet.opens() && F::is_service(config, &packet.tuple.dst) && dnat::is_untracked(packet) != 0 {
        return Ok(());
    }
    let from_pod = F::is_pod(config, &packet.tuple.src);
    let origin = if from_pod { Origin::Cluster } else { Origin::External };
    if dnat::to_backend::<F>(ctx, config, packet, dnat::Ingress::Uplink(origin)).unpack()? != 0 {
        Mark::Translated.set(ctx);
    }
    Ok(())
}
