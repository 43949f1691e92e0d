//! Connections that pass the host's network stack while others bypass it ([`crate::forward`]). Netfilter may have translated them, as
//! for ports that Docker publishes, and can restore the addresses of replies only if these take the same path.

use aya_ebpf::bindings::BPF_F_INGRESS;
use aya_ebpf::helpers::bpf_redirect;
use aya_ebpf::programs::TcContext;
use skep_abi::config::flags;
use skep_abi::conntrack::Sender;
use skep_abi::{Config, CtEntry, CtKind, Owner};

use crate::family::Family;
use crate::maps::CONNTRACK;
use crate::marks::Mark;
use crate::packet::Packet;
use crate::{balance, conntrack, fragment, icmp_error, shares, skb};

/// The first word of the control buffer of a redirected packet. The network stack clears that buffer.
const REDIRECTED: u32 = 0x736b_6570;
/// The same for one from a pod to a pod.
const BETWEEN_PODS: u32 = REDIRECTED + 1;

/// Lets a translated packet arrive at its uplink again. On a bridge with `br_netfilter`, PREROUTING runs before the tc programs, and
/// only once: conntrack has missed the connection, because it saw the address of SNAT. The redirect clears that state.
#[inline(always)]
pub(crate) fn receive_again(ctx: &TcContext) -> i32 {
    Mark::ReceivedAgain.set(ctx);
    // SAFETY: the helper takes an index and checks it.
    unsafe { bpf_redirect(skb::ifindex(ctx), u64::from(BPF_F_INGRESS)) as i32 }
}

/// Marks a packet that is redirected past the stack.
#[inline(always)]
pub(crate) fn mark_redirected(ctx: &TcContext) {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*ctx.skb.skb).cb[0] = REDIRECTED };
}

/// Marks a redirected packet as one from a pod to a pod of another node.
#[inline(always)]
pub(crate) fn mark_between_pods(ctx: &TcContext) {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*ctx.skb.skb).cb[0] = BETWEEN_PODS };
}

/// Whether a packet at the egress of an interface has that mark. It needs no NAT, so its headers need not be read again.
#[inline(always)]
pub(crate) fn is_between_pods(ctx: &TcContext) -> bool {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*ctx.skb.skb).cb[0] == BETWEEN_PODS }
}

/// Whether a packet at the egress of an interface has passed the stack, although others bypass it.
#[inline(always)]
pub(crate) fn was_passed(ctx: &TcContext, config: &Config) -> bool {
    // SAFETY: the context is valid for the program's run.
    config.flags & flags::BYPASS_FORWARD != 0 && unsafe { (*ctx.skb.skb).cb[0] } != REDIRECTED
}

/// Whether [`track`] has to see a packet to a pod if it opens a connection.
#[inline(always)]
pub(crate) fn is_tracked<F: Family>(config: &Config, packet: &Packet) -> bool {
    let src = &packet.tuple.src;
    config.flags & flags::BYPASS_FORWARD != 0 && !F::is_pod(config, src) && F::is_unicast_host(src)
}

/// Stores the path of a packet to a pod for its replies.
#[inline(always)]
pub(crate) fn track<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) {
    if is_tracked::<F>(config, packet) && skb::transport::<F>(ctx, packet) && packet.has_ports() {
        packet.by_stack = u8::from(was_passed(ctx, config));
        if packet.by_stack != 0 || packet.opens() {
            update(packet);
        }
    }
}

#[inline(never)]
fn update(packet: &mut Packet) {
    packet.key = packet.tuple.reply_key(CtKind::Stack);
    let (tuple, key) = (&packet.tuple, &packet.key);
    match CONNTRACK.get_ptr_mut(key) {
        Some(entry) if packet.by_stack != 0 => renew(entry, packet, Sender::Client),
        // Another connection uses the same ports.
        Some(_) => conntrack::remove(key),
        // Packets to the node's own addresses are never redirected.
        None if packet.by_stack != 0 && packet.opens() && !balance::is_node_addr(&tuple.src) => {
            packet.entry = CtEntry::opening(shares::pod_or(&tuple.dst, Owner::NODE), skb::now());
            if conntrack::admits(packet.entry.owner) {
                let _ = conntrack::add(key, &packet.entry);
            }
        }
        None => {}
    }
}

#[inline(always)]
fn renew(entry: *mut CtEntry, packet: &Packet, sender: Sender) {
    // SAFETY: the pointer is that of an element.
    unsafe { conntrack::record_single(entry, packet, sender, skb::now()) };
}

/// Sets [`Packet::by_stack`] for a packet of a pod, if it is a reply to one that [`track`] has stored, or an ICMP error about it.
#[inline(never)]
pub(crate) fn find<F: Family>(ctx: &TcContext, packet: &mut Packet) {
    if !skb::transport::<F>(ctx, packet) {
        return;
    }
    if !packet.has_ports() {
        if let Some(quoted) = icmp_error::quoted::<F>(ctx, packet) {
            packet.by_stack = u8::from(CONNTRACK.get_ptr(quoted.tuple.reply_key(CtKind::Stack)).is_some());
        }
    } else if let Some(entry) = CONNTRACK.get_ptr_mut(packet.tuple.key(CtKind::Stack)) {
        renew(entry, packet, Sender::Server);
        packet.by_stack = 1;
    }
}

/// Leaves a packet for a pod's own address to the host's firewall, unless it comes from a node, or from a network that pods reach without
/// SNAT.
#[inline(always)]
pub(crate) fn require_for_stranger(packet: &mut Packet) {
    if balance::is_stranger(&packet.tuple.src) != 0 {
        packet.by_stack = 1;
    }
}

/// Whether a packet must be left to the stack. Later fragments follow the first one.
#[inline(always)]
pub(crate) fn is_needed(packet: &Packet) -> bool {
    if packet.is_later_fragment() {
        return fragment::is_noted(packet, CtKind::Stack) != 0;
    }
    if packet.by_stack != 0 && packet.has_more_fragments() {
        fragment::note(packet, CtKind::Stack);
    }
    packet.by_stack != 0
}
