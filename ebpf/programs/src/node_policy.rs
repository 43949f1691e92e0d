//! Policies for the node itself: who may open connections to its own ports and to its front ends, from outside the cluster. The rule sets
//! are like those of a pod ([`skep_abi::policy::node`]).
//!
//! Only the first packet of a connection is checked, so open connections continue. For TCP and SCTP that needs no state. Datagrams
//! of the node are tracked if the rules would drop their answers.
//!
//! Other nodes may connect to the addresses in the Node object and its pod CIDRs, and so their pods can, with SNAT. The node of a pod checks these connections
//! by the pod's own rules for egress. It does not know the further addresses of a node, so there a node's rules apply to everybody.

use aya_ebpf::programs::TcContext;
use skep_abi::config::features;
use skep_abi::ipv6::ICMP6_ECHO;
use skep_abi::packet::{ETH_LEN, ICMP_ECHO, is_vlan};
use skep_abi::pod::DIR_RX;
use skep_abi::policy::{Opener, is_exempt, node, rule_set};
use skep_abi::service::flags;
use skep_abi::{Addr, Config, CtKind, DropReason, FlowKey, Uplink, proto};

use crate::family::Family;
use crate::ipv4::V4;
use crate::ipv6::V6;
use crate::maps::{CONNTRACK, POD_POLICIES};
use crate::marks::Mark;
use crate::packet::Packet;
use crate::skb::{self, NEXT};
use crate::{balance, conntrack, drops, gateway, own_flows, pod_ranges, policy};

/// The IP protocol by which switches learn of multicast groups.
const IGMP: u8 = 2;
/// The result of [`place`] for a packet that no rule is asked about.
const UNCHECKED: u32 = 0;

#[inline(always)]
pub(crate) fn are_on(config: &Config) -> bool {
    config.features & features::NODE_POLICIES != 0
}

/// Whether all nodes know an address: a Node object lists it, or it is in a pod CIDR, where nodes have addresses, too.
#[inline(always)]
fn is_of_cluster(config: &Config, addr: &Addr) -> bool {
    balance::is_listed_node(addr) || pod_ranges::contain(config, addr)
}

/// The verdict for a packet on an uplink, before any translation.
#[inline(never)]
pub(crate) fn from_net(ctx: &TcContext, config: &Config, uplink: &Uplink) -> i32 {
    // It was checked when it first arrived.
    if uplink.l2_len > ETH_LEN || Mark::Translated.is_on(ctx) || Mark::ReceivedAgain.is_on(ctx) {
        return NEXT;
    }
    match ctx.skb.protocol() {
        V4::ETHERTYPE => received::<V4>(ctx, config, uplink.l2_len),
        V6::ETHERTYPE => received::<V6>(ctx, config, uplink.l2_len),
        // A tag inside of one for VLAN 0. The kernel may remove it after this program has run.
        ethertype if is_vlan(ethertype) => unreadable(ctx),
        _ => NEXT,
    }
}

#[inline(always)]
fn received<F: Family>(ctx: &TcContext, config: &Config, l3: u32) -> i32 {
    let Some(packet) = skb::network::<F>(ctx, l3) else { return unreadable(ctx) };
    if F::is_pod(config, &packet.tuple.dst) && !balance::is_node_addr(&packet.tuple.dst) {
        return NEXT;
    }
    if !skb::transport::<F>(ctx, packet) {
        return unreadable(ctx);
    }
    check(ctx, config, packet, 0)
}

/// The verdict for a packet of a pod of this node, which is checked here if it is for an address that other nodes do not know.
#[inline(never)]
pub(crate) fn from_pod<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> i32 {
    let dst = &packet.tuple.dst;
    let is_unlisted = balance::is_node_addr(dst) && !is_of_cluster(config, dst);
    if !is_unlisted && F::is_unicast_host(dst) && dst.as_v4() != Some(gateway::GATEWAY) {
        return NEXT;
    }
    if skb::transport::<F>(ctx, packet) { check(ctx, config, packet, 1) } else { unreadable(ctx) }
}

/// No rule can allow a packet whose headers cannot be read.
#[inline(never)]
fn unreadable(ctx: &TcContext) -> i32 {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let is_enforced =
        unsafe { POD_POLICIES.get(node::HOST) }.is_some_and(|rules| rules.ingress != rule_set::OPEN);
    if is_enforced { drops::unread(ctx, node::HOST, DIR_RX, DropReason::Malformed) } else { NEXT }
}

#[inline(never)]
fn check(ctx: &TcContext, config: &Config, packet: &mut Packet, is_from_pod: u32) -> i32 {
    let place = place(config, packet, is_from_pod);
    if place == UNCHECKED {
        return NEXT;
    }
    packet.flow_key = FlowKey::new(&packet.tuple, Opener::Peer);
    if is_from_pod != 0 {
        // A network of clients that happens to contain the pod CIDR does not stand for pods.
        let peer = &mut packet.flow_key.peer;
        *peer = if peer.is_v4() { Addr::v4(0) } else { Addr { words: [0; 4] } };
    }
    if policy::passes(packet, place, Opener::Peer, 0) {
        NEXT
    } else {
        drops::packet(ctx, place, DIR_RX, DropReason::Policy)
    }
}

/// The key of the rules that decide about a packet, or [`UNCHECKED`].
#[inline(never)]
fn place(config: &Config, packet: &mut Packet, is_from_pod: u32) -> u32 {
    let tuple = &packet.tuple;
    let is_control = if packet.has_ports() {
        tuple.is_echo() && !matches!(tuple.icmp_type, ICMP_ECHO | ICMP6_ECHO)
    } else {
        packet.is_later_fragment() || is_exempt(tuple) || tuple.proto == IGMP
    };
    if is_control {
        return UNCHECKED;
    }
    // Such a packet gets no DNAT at an address of the node, and the kernel accepts it only for an open connection.
    let is_own = balance::is_node_addr(&tuple.dst);
    if is_own && !packet.opens() {
        return UNCHECKED;
    }
    if is_from_pod == 0 && (!is_own || is_of_cluster(config, &tuple.dst)) && is_of_cluster(config, &tuple.src)
        || is_open(packet) != 0
    {
        return UNCHECKED;
    }
    let tuple = &packet.tuple;
    match balance::served_front_end(&tuple.dst, tuple.dport, tuple.proto) {
        Some(front_end) if front_end.flags & flags::API != 0 => UNCHECKED,
        Some(_) => node::SERVICES,
        None if !packet.opens() => UNCHECKED,
        // The tunnel checks its senders itself.
        None if tuple.proto == proto::UDP && tuple.dport == config.tunnel_port().to_be() => UNCHECKED,
        None => node::HOST,
    }
}

/// Returns 1 for a further packet of a connection with NAT, and for an answer to a datagram of the node. Else 0.
#[inline(never)]
pub(crate) fn is_open(packet: &mut Packet) -> u32 {
    if proto::has_handshake(packet.tuple.proto) && packet.opens() || packet.tuple.is_echo() {
        return 0;
    }
    let now = skb::now();
    packet.key = packet.tuple.key(CtKind::Service);
    if conntrack::open(&packet.key, now).is_some()
        || !packet.opens() && CONNTRACK.get_ptr(&packet.key).is_some()
    {
        return 1;
    }
    packet.key.kind = CtKind::SnatReply as u8;
    if CONNTRACK.get_ptr(&packet.key).is_some() {
        return 1;
    }
    packet.key.kind = CtKind::Own as u8;
    u32::from(own_flows::takes_answer(&packet.key, now))
}

/// Tracks a datagram that the node sends out of an uplink, or forwards for others than pods, unless its answers pass anyway. So clients
/// that the rules accept cannot fill the node's share of the table.
#[inline(never)]
pub(crate) fn to_net<F: Family>(ctx: &TcContext, config: &Config, l3: u32) {
    let Some(packet) = skb::network::<F>(ctx, l3) else { return };
    let is_of_pod = F::is_pod(config, &packet.tuple.src) || F::is_pod(config, &packet.tuple.dst);
    if !is_of_pod && packet.tuple.proto != proto::TCP && skb::transport::<F>(ctx, packet) {
        track(packet);
    }
}

#[inline(never)]
fn track(packet: &mut Packet) {
    let tuple = &packet.tuple;
    let is_trusted = || balance::is_listed_node(&tuple.dst) && balance::is_listed_node(&tuple.src);
    if proto::has_handshake(tuple.proto)
        || proto::is_icmp(tuple.proto)
        || packet.is_later_fragment()
        || is_trusted()
    {
        return;
    }
    packet.key = tuple.key(CtKind::ServiceReply);
    if CONNTRACK.get_ptr(&packet.key).is_some() {
        return;
    }
    (packet.key, packet.flow_key) = (tuple.reply_key(CtKind::Own), FlowKey::new(tuple, Opener::Pod));
    if CONNTRACK.get_ptr(&packet.key).is_some() || !policy::accepts_silently(packet, node::HOST) {
        own_flows::renew(&packet.key);
    }
}
