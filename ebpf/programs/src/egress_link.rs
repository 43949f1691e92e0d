//! Sends packets through the VXLAN interface between the nodes of pods and the holders of their egress addresses ([`skep_abi::egress`]).

use aya_ebpf::helpers::{bpf_redirect, bpf_skb_change_head, bpf_skb_set_tunnel_key};
use aya_ebpf::maps::lpm_trie::Key;
use aya_ebpf::programs::TcContext;
use skep_abi::config::features;
use skep_abi::egress::{Header, VNI, port};
use skep_abi::packet::ETH_LEN;
use skep_abi::pod::DIR_TX;
use skep_abi::{Addr, Config, DropReason};

use crate::family::Family;
use crate::ipv4::V4;
use crate::ipv6::V6;
use crate::maps::{EGRESS_LINK, EGRESS_NODES};
use crate::marks::Mark;
use crate::packet::Packet;
use crate::skb::{self, DROP};
use crate::{drops, mss};

/// `struct bpf_tunnel_key`, with IPv4 addresses in machine order.
#[repr(C)]
struct TunnelKey {
    id: u32,
    remote: [u32; 4],
    tos: u8,
    ttl: u8,
    flags: u16,
    label: u32,
    /// Known to Linux 5.19 and later.
    local: [u32; 4],
}

/// Whether the cluster has egress addresses.
#[inline(always)]
pub(crate) fn is_on(config: &Config) -> bool {
    config.features & (features::EGRESS_RULES | features::EGRESS_ADDRESSES) != 0
}

/// Whether the interface has this UDP port, in network byte order.
#[inline(always)]
pub(crate) fn has_port(config: &Config, dport: u16) -> bool {
    is_on(config) && dport == port(config.tunnel_port()).to_be()
}

/// Lowers the MSS in a SYN to what fits the interface.
#[inline(always)]
pub(crate) fn clamp_mss<F: Family>(ctx: &TcContext, packet: &Packet) {
    mss::clamp::<F>(ctx, packet, || EGRESS_LINK.get(0).map_or(0, |link| link.mtu));
}

/// The verdict that sends a frame about an address to the node with this endpoint; [`DROP`] if that is not possible.
#[inline(never)]
pub(crate) fn send(ctx: &TcContext, id: u32, endpoint: u32) -> i32 {
    let Some(link) = EGRESS_LINK.get(0).filter(|link| link.ifindex != 0 && endpoint != 0) else {
        return DROP;
    };
    if ctx.store(0, &Header::new(id, ctx.skb.protocol()), 0).is_err() {
        return DROP;
    }
    let (remote, local) = ([u32::from_be(endpoint), 0, 0, 0], [u32::from_be(link.endpoint), 0, 0, 0]);
    let mut key = TunnelKey { id: VNI, remote, tos: 0, ttl: 64, flags: 0, label: 0, local };
    let key = (&raw mut key).cast();
    // SAFETY: the helper reads as many bytes as it is given. Older kernels refuse the longer key, and choose the source by the route.
    let is_set = unsafe {
        bpf_skb_set_tunnel_key(ctx.skb.skb, key, size_of::<TunnelKey>() as u32, 0) == 0
            || bpf_skb_set_tunnel_key(ctx.skb.skb, key, core::mem::offset_of!(TunnelKey, local) as u32, 0)
                == 0
    };
    if !is_set {
        return DROP;
    }
    Mark::Encapsulated.set(ctx);
    // SAFETY: the helper takes an index and checks it.
    unsafe { bpf_redirect(link.ifindex, 0) as i32 }
}

/// Takes a packet with [`Mark::ForRemotePod`] from the interface to which it was routed, and sends it to its pod's node. `l3` is the offset
/// of its IP header.
#[inline(never)]
pub(crate) fn send_reply(ctx: &TcContext, l3: u32) -> i32 {
    let Some(packet) = skb::network::<V4>(ctx, l3).or_else(|| skb::network::<V6>(ctx, l3)) else {
        return DROP;
    };
    let endpoint = EGRESS_NODES.get(Key::new(Addr::BITS, packet.tuple.dst)).copied().unwrap_or(0);
    // SAFETY: the context is valid for the program's run; no pointer into the packet is held.
    let has_header = l3 != 0 || unsafe { bpf_skb_change_head(ctx.skb.skb, ETH_LEN, 0) } == 0;
    match if has_header { send(ctx, 0, endpoint) } else { DROP } {
        DROP => drops::unread(ctx, skb::ifindex(ctx), DIR_TX, DropReason::NoEgressHolder),
        verdict => verdict,
    }
}
