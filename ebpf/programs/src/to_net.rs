//! Packets that leave by an uplink: replies from a Service get its address back; connections of pods to destinations
//! outside the cluster, and external connections to backends on other nodes, get SNAT to the node's address, so that
//! replies return here.

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::conntrack::Sender;
use skep_abi::packet::Tuple;
use skep_abi::pod::DIR_TX;
use skep_abi::{Config, CtKind, DropReason, ServiceKey, Uplink};

use crate::family::Family;
use crate::ipv4::V4;
use crate::ipv6::V6;
use crate::maps::{CONNTRACK, SERVICES, config};
use crate::marks::{self, Mark};
use crate::packet::{End, Packet, source_flags};
use crate::skb::{self, DROP, NEXT};
use crate::{
    balance, conntrack, direct_return, dnat, drops, egress, egress_link, encrypted, encryption, forward,
    fragment, node_policy, own_flows, pool, record, rewrite, shared_port, snat, stack, tunnel,
};

/// Egress of an uplink.
#[classifier]
fn skep_to_net(ctx: TcContext) -> i32 {
    record!(&ctx, "to_net: interface {} {} bytes", skb::ifindex(&ctx), skb::len(&ctx));
    let Some(config) = config() else { return NEXT };
    if tunnel::is_bypassed(&ctx, config, DIR_TX) {
        return DROP;
    }
    let is_encapsulated = tunnel::is_encapsulated(&ctx);
    let mark = if egress_link::is_on(config) { marks::index(&ctx) } else { 0 };
    Mark::remove(&ctx);
    if is_encapsulated || stack::is_between_pods(&ctx) || forward::is_left_to_kernel(&ctx, config) {
        return NEXT;
    }
    let Some(uplink) = skb::uplink(&ctx) else { return NEXT };
    if mark == Mark::ForRemotePod as u32 {
        return egress_link::send_reply(&ctx, uplink.l2_len);
    }
    let verdict = match ctx.skb.protocol() {
        V4::ETHERTYPE => to_net::<V4>(&ctx, config, uplink, mark),
        V6::ETHERTYPE => to_net::<V6>(&ctx, config, uplink, mark),
        _ => NEXT,
    };
    if verdict == NEXT && pool::may_announce(config, uplink) { pool::to_neighbor(&ctx) } else { verdict }
}

#[inline(always)]
fn to_net<F: Family>(ctx: &TcContext, config: &Config, uplink: &Uplink, mark: u32) -> i32 {
    let l3 = uplink.l2_len;
    if l3 > 14 {
        return NEXT;
    }
    if marks::is_of_address(mark) {
        return egress::to_net::<F>(ctx, config, l3, mark);
    }
    if node_policy::are_on(config) {
        node_policy::to_net::<F>(ctx, config, l3);
    }
    if !F::has_snat_addr(uplink) {
        return NEXT;
    }
    let Some(packet) = skb::network::<F>(ctx, l3) else { return NEXT };
    packet.source_flags = u8::from(mark == Mark::Reply as u32) * source_flags::REPLY;
    let from_pod = F::is_pod(config, &packet.tuple.src);
    if from_pod && F::is_pod(config, &packet.tuple.dst) || !F::is_unicast_host(&packet.tuple.dst) {
        return NEXT;
    }
    let verdict = if skb::transport::<F>(ctx, packet) {
        nat::<F>(ctx, config, uplink, packet, from_pod)
    } else if from_pod {
        Err(DropReason::Malformed)
    } else {
        Ok(())
    };
    match verdict {
        Ok(()) if encrypted::is_on(config) => encryption::send::<F>(ctx, config, packet),
        Ok(()) => NEXT,
        Err(reason) => drops::packet(ctx, skb::ifindex(ctx), DIR_TX, reason),
    }
}

#[inline(always)]
fn nat<F: Family>(
    ctx: &TcContext,
    config: &Config,
    uplink: &Uplink,
    packet: &mut Packet,
    from_pod: bool,
) -> Result<(), DropReason> {
    if dnat::from_backend::<F>(ctx, packet).unpack()? != 0 {
        return Ok(());
    }
    if packet.is_later_fragment() {
        if !from_pod || snat::is_exempt(packet) != 0 {
            return Ok(());
        }
        // Nothing is stored for the first fragment: it may arrive later or take another route. SNAT applies without it.
        set_source::<F>(config, uplink, packet)?;
        return rewrite::address::<F>(ctx, packet, End::Source).map_err(|_| DropReason::Malformed);
    }
    if !packet.has_ports() {
        if from_pod && packet.tuple.proto != F::ICMP && balance::is_stranger(&packet.tuple.dst) != 0 {
            return Err(DropReason::NoPorts);
        }
        fragment::keep_source(packet);
    } else if from_pod {
        let is_reply =
            if packet.tuple.is_echo() { packet.tuple.icmp_type == F::ECHO_REPLY } else { is_direct(packet) };
        if is_reply || snat::is_exempt(packet) != 0 {
            fragment::keep_source(packet);
            return Ok(());
        }
    } else if F::is_service(config, &packet.tuple.dst) {
        return refuse_service(&packet.tuple);
    } else if packet.tuple.src.is(&F::snat_addr(uplink)) {
        if packet.tuple.is_echo() && packet.tuple.icmp_type == F::ECHO_REPLY {
            return Ok(());
        }
        if own_flows::needs_snat(config, packet) == 0 {
            own_flows::track(packet);
            return Ok(());
        }
    } else {
        if packet.opens() && shared_port::replaces_ended(packet) != 0 {
            return Ok(());
        }
        let Some(reply) = dnat::reply_entry_of(&packet.tuple) else {
            // The node may have further addresses.
            own_flows::track(packet);
            return Ok(());
        };
        packet.new_addr = F::snat_addr(uplink);
        if direct_return::forward_without_snat::<F>(ctx, config, packet, reply) != 0 {
            return Ok(());
        }
    }
    set_source::<F>(config, uplink, packet)?;
    snat::snat::<F>(ctx, config, packet, packet.new_addr)
}

/// Sets [`Packet::new_addr`] to the address for SNAT.
#[inline(always)]
fn set_source<F: Family>(config: &Config, uplink: &Uplink, packet: &mut Packet) -> Result<(), DropReason> {
    if packet.source_flags & source_flags::REPLY != 0 && packet.tuple.proto != F::ICMP {
        // The connection that it seemed to answer has expired.
        return Err(DropReason::NoEgressAddress);
    } else if !encrypted::covers(config, &packet.tuple.dst) {
        packet.new_addr = F::snat_addr(uplink);
    } else if encryption::set_source::<F>(config, packet) == 0 {
        return Err(DropReason::Unencrypted);
    }
    Ok(())
}

/// A packet to a Service's address without DNAT must not leave: no network has a route for it.
#[inline(always)]
fn refuse_service(tuple: &Tuple) -> Result<(), DropReason> {
    let key = ServiceKey::new(tuple.dst, tuple.dport, tuple.proto);
    // SAFETY: the value is not read.
    match unsafe { SERVICES.get(key) } {
        Some(_) => Err(DropReason::NoLocalBackend),
        None => Ok(()),
    }
}

/// Whether an external client opened the connection to the pod's own address.
#[inline(always)]
fn is_direct(packet: &Packet) -> bool {
    let Some(entry) = CONNTRACK.get_ptr_mut(packet.tuple.key(CtKind::Direct)) else { return false };
    // SAFETY: the pointer is that of an element.
    unsafe { conntrack::record_single(entry, packet, Sender::Server, skb::now()) };
    true
}
