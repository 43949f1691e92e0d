//! Connections of isolated pods without an entry in `POLICY_FLOWS`: those that are older than the pod's policies, and those
//! whose entry was evicted. The client's next packet restores the entry. That of the server is allowed by the client's rules,
//! so something other than the packet itself must show that the connection exists.

use aya_ebpf::bindings::{BPF_TCP_LISTEN, BPF_TCP_SYN_SENT};
use aya_ebpf::programs::TcContext;
use skep_abi::packet::Tuple;
use skep_abi::policy::{Opener, pod_flags};
use skep_abi::{Addr, CtKind, FlowKey, proto};

use crate::maps::{CONNTRACK, PACKET_CLIENTS, POD_POLICIES, config, netns_cookie};
use crate::packet::Packet;
use crate::{balance, pod_ranges, pod_socket};

/// Whether a packet from or to the pod of an interface belongs to a connection that its receiver has opened.
#[inline(never)]
pub(crate) fn is_reply(ctx: &TcContext, packet: &Packet, ifindex: u32, sender: Opener) -> u32 {
    let tuple = &packet.tuple;
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let policies = unsafe { POD_POLICIES.get(ifindex) };
    // A router has no sockets for the connections that it forwards.
    let is_router = policies.is_some_and(|policies| policies.flags & pod_flags::ANY_SOURCE != 0);
    if is_router || has_nat_entry(tuple) != 0 {
        return 1;
    }
    if sender == Opener::Pod {
        // A pod can make up a socket, and SNAT would then connect it with the outside. Real clients there have entries.
        if !is_in_cluster(&tuple.dst) {
            return 0;
        }
        // The proxy of a service mesh accepts connections at a port of its own.
        // SAFETY: the value is not read.
        if unsafe { PACKET_CLIENTS.get(netns_cookie(ifindex)) }.is_some() {
            return 1;
        }
    }
    match socket_state(ctx, tuple, sender) {
        0 | BPF_TCP_LISTEN => 0,
        BPF_TCP_SYN_SENT => u32::from(sender == Opener::Peer),
        _ => 1,
    }
}

/// Whether the conntrack table has seen the receiver as the client: of a Service, of a pod from outside, or with SNAT.
#[inline(never)]
fn has_nat_entry(tuple: &Tuple) -> u32 {
    let mut key = tuple.key(CtKind::ServiceReply);
    if CONNTRACK.get_ptr(&key).is_some() {
        return 1;
    }
    key.kind = CtKind::Direct as u8;
    if CONNTRACK.get_ptr(&key).is_some() {
        return 1;
    }
    key = tuple.reply_key(CtKind::Snat);
    u32::from(CONNTRACK.get_ptr(&key).is_some())
}

/// Whether an address is that of a pod or a node.
#[inline(always)]
fn is_in_cluster(addr: &Addr) -> bool {
    let Some(config) = config() else { return false };
    pod_ranges::contain(config, addr) || balance::is_any_node(addr)
}

/// The state of the TCP socket in the pod that would receive the other side's packets; zero if there is none.
#[inline(never)]
fn socket_state(ctx: &TcContext, tuple: &Tuple, sender: Opener) -> u32 {
    if tuple.proto != proto::TCP {
        return 0;
    }
    let key = FlowKey::new(tuple, sender);
    pod_socket::state(ctx, (&key.pod, key.pod_port), (&key.peer, key.peer_port))
}
