//! Packets on the VXLAN interface to nodes on other networks. Pods keep their addresses; all other sources, such as
//! clients of a NodePort, get SNAT to the node's tunnel address, so that replies return through the tunnel.
//!
//! Whoever can send to the tunnel's UDP port chooses the source addresses inside, so pods must not. Their packets are dropped
//! where they arrive with a pod's address, and at the pod's interface if SNAT would make them look like a node's.
//!
//! With [`flags::ENCRYPTED`] the tunnel is a WireGuard interface to all nodes. It has no Ethernet header, and checks the senders itself.
//! It also carries the connections of pods to nodes ([`crate::encryption`]).

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::packet::{ETH_LEN, is_vlan};
use skep_abi::pod::{DIR_RX, DIR_TX};
use skep_abi::{Config, DropReason, Uplink, config::flags, proto};

use crate::family::Family;
use crate::ipv4::V4;
use crate::ipv6::V6;
use crate::maps::{TUNNEL, config};
use crate::marks::Mark;
use crate::packet::Packet;
use crate::skb::{self, DROP, NEXT};
use crate::{
    balance, dnat, drops, egress_link, encrypted, encryption, forward, mss, record, reorder, snat, stack,
};

/// Egress of the tunnel.
#[classifier]
fn skep_to_tunnel(ctx: TcContext) -> i32 {
    record!(&ctx, "to_tunnel: {} bytes", skb::len(&ctx));
    if Mark::ForRemotePod.is_on(&ctx) {
        return egress_link::send_reply(&ctx, config().map_or(ETH_LEN, l2_len));
    }
    Mark::Encapsulated.set(&ctx);
    if stack::is_between_pods(&ctx) {
        return NEXT;
    }
    let Some(config) = config() else { return NEXT };
    let result = match ctx.skb.protocol() {
        V4::ETHERTYPE => to_tunnel::<V4>(&ctx, config),
        V6::ETHERTYPE => to_tunnel::<V6>(&ctx, config),
        _ => Ok(()),
    };
    verdict(&ctx, DIR_TX, result.map(|()| NEXT))
}

/// Ingress of the tunnel.
#[classifier]
fn skep_from_tunnel(ctx: TcContext) -> i32 {
    record!(&ctx, "from_tunnel: {} bytes", skb::len(&ctx));
    let Some(config) = config() else { return NEXT };
    let checks_senders = config.tunnel_port() != 0 && !encrypted::is_on(config);
    if checks_senders && !has_valid_sender(&ctx, config) && !is_held_fragment(&ctx) {
        return drops::unread(&ctx, skb::ifindex(&ctx), DIR_RX, DropReason::TunnelSender);
    }
    let result = match ctx.skb.protocol() {
        V4::ETHERTYPE => from_tunnel::<V4>(&ctx, config),
        V6::ETHERTYPE => from_tunnel::<V6>(&ctx, config),
        _ => Ok(NEXT),
    };
    verdict(&ctx, DIR_RX, result)
}

/// Bytes before the IP header in the tunnel.
#[inline(always)]
fn l2_len(config: &Config) -> u32 {
    if encrypted::is_on(config) { 0 } else { ETH_LEN }
}

/// Whether a packet on an uplink belongs into the encrypted tunnel. It is counted as dropped.
#[inline(always)]
pub(crate) fn is_bypassed(ctx: &TcContext, config: &Config, direction: u8) -> bool {
    encrypted::is_on(config) && drop_bypassing(ctx, config, direction) == DROP
}

#[inline(never)]
fn drop_bypassing(ctx: &TcContext, config: &Config, direction: u8) -> i32 {
    let Some(uplink) = skb::uplink(ctx).filter(|uplink| uplink.l2_len <= ETH_LEN) else { return NEXT };
    let bypasses = match ctx.skb.protocol() {
        V4::ETHERTYPE => has_remote_pod::<V4>(ctx, config, uplink, direction),
        V6::ETHERTYPE => has_remote_pod::<V6>(ctx, config, uplink, direction),
        // A tag inside of one for VLAN 0. The kernel may remove it after this program has run.
        ethertype => direction == DIR_RX && is_vlan(ethertype),
    };
    if bypasses { drops::unread(ctx, skb::ifindex(ctx), direction, DropReason::Unencrypted) } else { NEXT }
}

/// Whether the end of a packet beyond the uplink is a pod. Never if the uplink's own address is in a pod CIDR: the machine must stay
/// reachable.
#[inline(always)]
fn has_remote_pod<F: Family>(ctx: &TcContext, config: &Config, uplink: &Uplink, direction: u8) -> bool {
    let Some(packet) = skb::network::<F>(ctx, uplink.l2_len) else { return false };
    let remote = if direction == DIR_RX { &packet.tuple.src } else { &packet.tuple.dst };
    F::is_pod(config, remote) && !F::is_pod(config, &F::snat_addr(uplink))
}

/// Whether a packet at the egress of an uplink comes from the tunnel, and so needs no NAT.
#[inline(always)]
pub(crate) fn is_encapsulated(ctx: &TcContext) -> bool {
    // A pod with `CAP_NET_ADMIN` can set the mark. Encapsulation clears the interface on which a packet has arrived.
    Mark::Encapsulated.is_on(ctx) && skb::ingress_ifindex(ctx) == 0
}

/// Whether a packet on an uplink is for the tunnel of this node. It gets no DNAT, even if a Service claims that port.
#[inline(always)]
pub(crate) fn is_receiver<F: Family>(config: &Config, uplink: &Uplink, packet: &Packet) -> bool {
    let tuple = &packet.tuple;
    F::ETHERTYPE == V4::ETHERTYPE
        && tuple.proto == proto::UDP
        && packet.has_ports()
        && (tuple.dport == config.tunnel_port().to_be() && !packet.is_fragment() && F::has_tunnel(config)
            || egress_link::has_port(config, tuple.dport))
        && tuple.dst.is(&F::snat_addr(uplink))
}

/// Whether the source of the outer IP header may use the tunnel. Nodes send over IPv4 only.
#[inline(always)]
fn has_valid_sender(ctx: &TcContext, config: &Config) -> bool {
    let sender = skb::tunnel_sender(ctx);
    if V4::is_pod(config, &sender) || !V4::is_unicast_host(&sender) {
        return false;
    }
    config.flags & flags::TUNNEL_FOR_NODES == 0 || balance::is_any_node(&sender)
}

/// Whether the packet has become a fragment whose sender was checked when it was held. The clone for it has no outer header.
#[inline(always)]
fn is_held_fragment(ctx: &TcContext) -> bool {
    let zone = skb::ifindex(ctx);
    reorder::restores::<V4>(ctx, ETH_LEN, zone) || reorder::restores::<V6>(ctx, ETH_LEN, zone)
}

/// Whether a packet of a pod could reach the tunnel of a node from another address than the pod's.
#[inline(always)]
pub(crate) fn is_entered_by<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> bool {
    F::ETHERTYPE == V4::ETHERTYPE
        && packet.tuple.proto == proto::UDP
        && is_for_tunnel(ctx, config, packet) != 0
}

#[inline(never)]
fn is_for_tunnel(ctx: &TcContext, config: &Config, packet: &mut Packet) -> u32 {
    let port = config.tunnel_port();
    if port == 0 || V4::is_pod(config, &packet.tuple.dst) || !skb::transport::<V4>(ctx, packet) {
        return 0;
    }
    // A node may have addresses that its Node object does not list.
    let is_strict = config.flags & flags::TUNNEL_FOR_NODES != 0;
    let has_port = packet.tuple.dport == port.to_be() || egress_link::has_port(config, packet.tuple.dport);
    u32::from(has_port && (is_strict || balance::is_any_node(&packet.tuple.dst)))
}

#[inline(always)]
fn verdict(ctx: &TcContext, direction: u8, result: Result<i32, DropReason>) -> i32 {
    match result {
        Ok(verdict) => verdict,
        Err(reason) => drops::packet(ctx, skb::ifindex(ctx), direction, reason),
    }
}

/// A packet to another node.
#[inline(always)]
fn to_tunnel<F: Family>(ctx: &TcContext, config: &Config) -> Result<(), DropReason> {
    let Some(packet) = skb::network::<F>(ctx, l2_len(config)) else { return Ok(()) };
    let from_pod = F::is_pod(config, &packet.tuple.src);
    if from_pod || !F::has_tunnel(config) || !skb::transport::<F>(ctx, packet) {
        return Ok(());
    }
    if encrypted::is_on(config) && !F::is_pod(config, &packet.tuple.dst) {
        clamp_mss::<F>(ctx, packet);
        return Ok(());
    }
    if !packet.has_ports() && dnat::from_backend_without_ports::<F>(ctx, packet).unpack()? != 0 {
        return Ok(());
    }
    clamp_mss::<F>(ctx, packet);
    snat::snat::<F>(ctx, config, packet, F::tunnel(config))
}

/// Lowers the MSS in a SYN to what fits into the tunnel: clients outside the cluster often get no ICMP errors.
#[inline(always)]
fn clamp_mss<F: Family>(ctx: &TcContext, packet: &Packet) {
    mss::clamp::<F>(ctx, packet, || TUNNEL.get(0).map_or(0, |tunnel| tunnel.mtu));
}

/// A packet from another node.
#[inline(always)]
fn from_tunnel<F: Family>(ctx: &TcContext, config: &Config) -> Result<i32, DropReason> {
    let Some(packet) = skb::network::<F>(ctx, l2_len(config)) else { return Ok(NEXT) };
    if encrypted::is_on(config) && !F::is_pod(config, &packet.tuple.src) {
        return Ok(encryption::receive(ctx, packet));
    }
    if reorder::holds::<F>(ctx, packet, skb::ifindex(ctx)) {
        return Ok(DROP);
    }
    if packet.tuple.dst.is(&F::tunnel(config))
        && skb::transport::<F>(ctx, packet)
        && snat::unsnat_reply::<F>(ctx, config, packet).unpack()? == 0
        && !packet.has_ports()
    {
        dnat::to_backend_without_ports::<F>(ctx, packet).unpack()?;
    }
    clamp_mss::<F>(ctx, packet);
    Ok(forward::from_outside::<F>(ctx, config, packet))
}
