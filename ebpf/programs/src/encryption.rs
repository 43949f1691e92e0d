//! With encryption, the connections of pods to the addresses of other nodes also take the WireGuard interface. Routes cannot
//! select them, because the nodes need these addresses to learn each other's keys.
//!
//! Such a connection gets SNAT to the node's address and one of [`ENCRYPTED_PORTS`]. By that port, both nodes recognize its packets at
//! the egress of the uplink, without any state, and redirect them into the tunnel. The receiver passes them to the ingress of its uplink,
//! so that Services, host ports and the host's firewall treat them like plain packets.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::BPF_F_INGRESS;
use aya_ebpf::helpers::{bpf_redirect, bpf_skb_change_head, bpf_skb_change_type};
use aya_ebpf::programs::TcContext;
use skep_abi::packet::{ETH_LEN, Tuple};
use skep_abi::pod::DIR_TX;
use skep_abi::snat::ENCRYPTED_PORTS;
use skep_abi::{Config, CtKind, DropReason, proto};

use crate::encrypted::{is_node, is_on};
use crate::family::Family;
use crate::maps::{TUNNEL, uplink};
use crate::marks::Mark;
use crate::packet::Packet;
use crate::route::Route;
use crate::skb::{self, DROP, NEXT};
use crate::{drops, fragment, icmp_error};

/// Sets [`Packet::new_addr`] to the node's address, for SNAT to an address that encryption covers. Returns 0 if the other node would
/// not encrypt its replies to that address.
#[inline(never)]
pub(crate) fn set_source<F: Family>(config: &Config, packet: &mut Packet) -> u32 {
    packet.new_addr = F::node(config);
    is_node(&packet.new_addr)
}

/// Redirects a translated packet from the egress of an uplink into the tunnel, if it belongs to such a connection.
#[inline(never)]
pub(crate) fn send<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> i32 {
    if is_node(&packet.tuple.dst) == 0 {
        return NEXT;
    }
    // Protocols without ports keep the pod's address.
    let is_from_pod = F::is_pod(config, &packet.tuple.src);
    if !is_from_pod && (is_node(&packet.tuple.src) == 0 || is_plain::<F>(ctx, config, packet)) {
        return NEXT;
    }
    match TUNNEL.get(0).map_or(0, |tunnel| tunnel.ifindex) {
        0 => drops::packet(ctx, skb::ifindex(ctx), DIR_TX, DropReason::Unencrypted),
        // SAFETY: the helper takes an index and checks it.
        tunnel => unsafe { bpf_redirect(tunnel, 0) as i32 },
    }
}

/// Whether a packet between two nodes is of their own connections. A later fragment is encrypted unless its first one was not.
#[inline(always)]
fn is_plain<F: Family>(ctx: &TcContext, config: &Config, packet: &Packet) -> bool {
    if packet.is_later_fragment() {
        return fragment::is_noted(packet, CtKind::PlainFragment) != 0;
    }
    let is_of_pod = if packet.has_ports() {
        has_port_of_pod(config, &packet.tuple)
    } else {
        icmp_error::quoted::<F>(ctx, packet).is_some_and(|quoted| has_port_of_pod(config, &quoted.tuple))
    };
    if !is_of_pod && packet.has_more_fragments() {
        fragment::note(packet, CtKind::PlainFragment);
    }
    !is_of_pod
}

#[inline(always)]
fn has_port_of_pod(config: &Config, tuple: &Tuple) -> bool {
    let (sport, dport) = (u16::from_be(tuple.sport), u16::from_be(tuple.dport));
    let is_of_tunnel = tuple.proto == proto::UDP && dport == config.tunnel_port();
    !is_of_tunnel && (ENCRYPTED_PORTS.contains(sport) || ENCRYPTED_PORTS.contains(dport))
}

/// Redirects a packet with a node's address from the tunnel to the ingress of the uplink that leads to its sender.
#[inline(never)]
pub(crate) fn receive(ctx: &TcContext, packet: &Packet) -> i32 {
    let mut route = Route::from(skb::ifindex(ctx));
    if !matches!(route.lookup_source(ctx.as_ptr(), &packet.tuple), 0 | Route::NO_NEIGHBOR) {
        return NEXT;
    }
    let Some(uplink) = uplink(route.ifindex) else { return NEXT };
    if uplink.l2_len != 0 {
        let ethertype = ctx.skb.protocol() as u16;
        // SAFETY: the context is valid for the program's run; no pointer into the packet is held.
        let has_room = unsafe { bpf_skb_change_head(ctx.skb.skb, ETH_LEN, 0) } == 0;
        if !has_room || ctx.store(ETH_LEN as usize - 2, &ethertype, 0).is_err() {
            return DROP;
        }
    }
    Mark::Decrypted.set(ctx);
    // SAFETY: the helper takes an index and checks it.
    unsafe { bpf_redirect(route.ifindex, u64::from(BPF_F_INGRESS)) as i32 }
}

/// Lets the kernel accept a packet from [`receive`], whose frame has no MAC addresses.
#[inline(always)]
pub(crate) fn accept(ctx: &TcContext, config: &Config) {
    if is_on(config) && (Mark::Decrypted.is_on(ctx) || Mark::ReceivedAgain.is_on(ctx)) {
        // SAFETY: the context is valid for the program's run. Zero is `PACKET_HOST`.
        unsafe { bpf_skb_change_type(ctx.skb.skb, 0) };
    }
}
