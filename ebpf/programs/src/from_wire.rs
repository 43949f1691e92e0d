//! XDP: load balancing in the uplink's driver, before the kernel allocates a socket buffer. Forwards packets to
//! backends on other nodes, and their replies, out of the same interface. All other packets pass to `from_net`, the
//! network stack and `to_net`, which do the same with the same functions and maps, so each packet of a connection may
//! take either path. Nothing is dropped or counted here, since no packet is to or from a pod of this node.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::xdp_action::{XDP_PASS, XDP_TX};
use aya_ebpf::macros::{map, xdp};
use aya_ebpf::maps::PerCpuArray;
use aya_ebpf::programs::XdpContext;
use skep_abi::checksum::{is_offloaded, translated};
use skep_abi::neighbor::MacAddr;
use skep_abi::packet::{ETH_LEN, Tuple};
use skep_abi::service::Origin;
use skep_abi::{Addr, Config, Uplink, config::flags, proto};

use crate::family::Family;
use crate::frame::{Frame, store};
use crate::ipv4::V4;
use crate::ipv6::V6;
use crate::maps::{ENDPOINTS, config, uplink};
use crate::packet::{End, Packet};
use crate::route::Route;
use crate::{dnat, encrypted, node_policy, ports, rewrite, skb, snat};

/// Data about a frame besides its [`Packet`]. Both are in maps: the verifier does not track values in maps, so it
/// checks a function that reads them once, and not for every state of its callers.
#[repr(C)]
struct FrameContext {
    route: Route,
    /// Addresses and ports of the packet as it arrived.
    received: Tuple,
    /// The node's address on the uplink.
    node: Addr,
    /// Length of the packet.
    len: u16,
    /// Whether the client is external, and may open connections to a Service; false for pods.
    is_external: u8,
    /// Whether it is a reply from a backend.
    is_reply: u8,
}

/// The [`FrameContext`] of each CPU; not pinned, and only valid during a run.
#[map]
static TURN: PerCpuArray<FrameContext> = PerCpuArray::with_max_entries(1, 0);

/// XDP program of the main uplink.
#[xdp]
fn skep_from_wire(ctx: XdpContext) -> u32 {
    if forward(&ctx).is_some() { XDP_TX } else { XDP_PASS }
}

/// Translates a frame that can be forwarded; `None` for all others, which are unchanged.
#[inline(always)]
fn forward(ctx: &XdpContext) -> Option<()> {
    let (config, uplink) = (config()?, uplink(ctx.ingress_ifindex() as u32)?);
    // SAFETY: the map has one value per CPU, and XDP programs run with bottom halves disabled.
    let frame = unsafe { &mut *TURN.get_ptr_mut(0)? };
    let packet = match ctx.ethertype() {
        V4::ETHERTYPE => read::<V4>(ctx, config, uplink, frame)?,
        V6::ETHERTYPE => read::<V6>(ctx, config, uplink, frame)?,
        _ => return None,
    };
    if set_destination(ctx, config, frame, packet) == 0
        || find_route(ctx, frame, packet) == 0
        || set_source(ctx, config, frame, packet) == 0
    {
        return None;
    }
    if packet.tuple.src.is_v4() { write::<V4>(ctx, frame, packet) } else { write::<V6>(ctx, frame, packet) }
}

/// Reads a frame with an unfragmented TCP or UDP packet without options or extension headers that is not for a pod.
#[inline(always)]
fn read<F: Family>(
    ctx: &XdpContext,
    config: &Config,
    uplink: &Uplink,
    frame: &mut FrameContext,
) -> Option<&'static mut Packet> {
    let on = uplink.l2_len == ETH_LEN && config.flags & flags::PER_PACKET_SERVICES != 0;
    if !on || !F::has_snat_addr(uplink) {
        return None;
    }
    let packet = skb::network::<F>(ctx, ETH_LEN)?;
    let is_plain = packet.l4 == ETH_LEN + F::HEADER_LEN
        && !packet.is_fragment()
        && matches!(packet.tuple.proto, proto::TCP | proto::UDP);
    if !is_plain || !skb::transport::<F>(ctx, packet) {
        return None;
    }
    let tuple = &packet.tuple;
    if F::is_pod(config, &tuple.dst) || !F::is_unicast_host(&tuple.dst) {
        return None;
    }
    let check = ctx.load::<u16>((ETH_LEN + F::HEADER_LEN + tuple.check_offset()) as usize).ok()?;
    let len = F::payload_len(ctx, ETH_LEN)?;
    if is_offloaded(check, tuple, len) {
        return None;
    }
    frame.received = *tuple;
    frame.node = F::snat_addr(uplink);
    frame.len = len.checked_add(F::HEADER_LEN as u16)?;
    frame.is_external = u8::from(!F::is_pod(config, &tuple.src) && !tuple.src.is(&frame.node));
    Some(packet)
}

/// Finds the new destination: the client of a backend's reply, or a backend. Returns 0 for a pod of this node, and for
/// all packets that are not forwarded here; `from_net` refuses and counts those that must be refused.
#[inline(never)]
fn set_destination(ctx: &XdpContext, config: &Config, frame: &mut FrameContext, packet: &mut Packet) -> u32 {
    let now = skb::now();
    packet.other_port = 0; // SNAT changes one side
    let is_reply = ports::is_snat_port(config, packet.tuple.proto, packet.tuple.dport)
        && snat::find_source(packet, now) != 0;
    frame.is_reply = u8::from(is_reply);
    if frame.is_reply == 0 {
        let needs_check = node_policy::are_on(config) && node_policy::is_open(packet) == 0;
        if frame.is_external == 0 || needs_check || dnat::asks_again(packet) != 0 {
            return 0;
        }
        let found =
            dnat::find_backend(ctx.as_ptr(), config, packet, dnat::Ingress::Uplink(Origin::External), now);
        // `to_net` decides whether a new connection uses direct server return.
        let may_skip_snat = packet.direct_return != 0 || config.flags & flags::DIRECT_RETURN != 0;
        if found.failed() || found.value() == 0 || may_skip_snat && packet.opens() {
            return 0;
        }
    }
    // SAFETY: the value is not read.
    u32::from(
        unsafe { ENDPOINTS.get(&packet.new_addr) }.is_none() && !encrypted::covers(config, &packet.new_addr),
    )
}

/// Finds the route to [`Packet::new_addr`]. Returns 1 if it leads out of the same uplink and the network stack has
/// nothing to do, such as resolve a neighbour or report that the packet exceeds the MTU.
#[inline(never)]
fn find_route(ctx: &XdpContext, frame: &mut FrameContext, packet: &Packet) -> u32 {
    let uplink = ctx.ingress_ifindex() as u32;
    let route = &mut frame.route;
    route.len = frame.len;
    route.ifindex = uplink;
    let found = route.lookup(ctx.as_ptr(), &packet.tuple, &packet.new_addr, packet.new_port);
    // Drivers in promiscuous mode also pass frames for other machines, which must not be sent twice.
    let Ok(to) = ctx.load::<MacAddr>(0) else { return 0 };
    let to_us = (to[0] ^ route.src_mac[0]) | (to[1] ^ route.src_mac[1]) | (to[2] ^ route.src_mac[2]) == 0;
    u32::from(found == 0 && route.ifindex == uplink && to_us)
}

/// Sets the packet's source: the Service's address for a reply, else the node's with a port for SNAT. Returns 0 if
/// there is none.
#[inline(never)]
fn set_source(ctx: &XdpContext, config: &Config, frame: &FrameContext, packet: &mut Packet) -> u32 {
    let now = skb::now();
    rewrite::replace_both(packet, End::Destination);
    if frame.is_reply == 0 {
        if packet.direct_return != 0 {
            return 1; // direct server return: no SNAT
        }
        packet.new_addr = frame.node;
        packet.other_port = 0;
        let Ok(port) = snat::port(ctx.as_ptr(), config, packet, now) else { return 0 };
        packet.new_port = port;
    } else if is_service_reply(packet, now) == 0 {
        return 0;
    }
    rewrite::replace_both(packet, End::Source);
    1
}

/// [`dnat::is_reply`] in a function of its own, so that its stack is not below that of the port allocation.
#[inline(never)]
fn is_service_reply(packet: &mut Packet, now: u32) -> u32 {
    u32::from(dnat::is_reply(packet, now))
}

/// Writes the new headers.
#[inline(always)]
fn write<F: Family>(ctx: &XdpContext, frame: &FrameContext, packet: &Packet) -> Option<()> {
    let tuple = &packet.tuple;
    let l4 = ETH_LEN + F::HEADER_LEN;
    let check_at = l4 + tuple.check_offset();
    let check = ctx.load::<u16>(check_at as usize).ok()?;
    F::forward(ctx, ETH_LEN, tuple)?;
    // All bytes have been read, so none of these writes fails.
    store(ctx, check_at, translated(check, &frame.received, tuple))?;
    store(ctx, l4, [tuple.sport, tuple.dport])?;
    store(ctx, 0, [frame.route.dst_mac, frame.route.src_mac])
}
