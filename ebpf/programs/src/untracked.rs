//! Who has opened a connection of an isolated pod that has no flow: one that is older than the pod's policies, or whose flow was only
//! in the cache. Senders choose ports and flags, so something other than the packet must show it.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::{BPF_TCP_LISTEN, BPF_TCP_NEW_SYN_RECV, BPF_TCP_SYN_RECV, BPF_TCP_SYN_SENT};
use aya_ebpf::programs::TcContext;
use skep_abi::conntrack::state;
use skep_abi::policy::Opener;
use skep_abi::{Addr, CtKey, CtKind, proto};

use crate::maps::{CONNTRACK, PACKET_CLIENTS, config, netns_cookie};
use crate::packet::Packet;
use crate::{balance, local_socket, pod_ranges};

/// Result of the functions that are not inlined: nothing shows the side.
const UNKNOWN: u32 = 2;
const PEER: u32 = Opener::Peer as u32;
const POD: u32 = Opener::Pod as u32;

/// The side that has opened the connection [`Packet::flow_key`] of the pod of an interface.
#[inline(always)]
pub(crate) fn opener(ctx: &TcContext, packet: &mut Packet, ifindex: u32, sender: Opener) -> Option<Opener> {
    let found = match by_nat(packet) {
        UNKNOWN if packet.tuple.proto == proto::TCP => match by_socket(ctx, packet, ifindex) {
            // A pod can make up a socket, and SNAT would then connect it with the outside. Real clients there have entries.
            PEER if sender == Opener::Pod && is_in_cluster(&packet.flow_key.peer) == 0 => UNKNOWN,
            found => found,
        },
        found => found,
    };
    match found {
        PEER => Some(Opener::Peer),
        POD => Some(Opener::Pod),
        _ => None,
    }
}

/// The side that the conntrack table has seen as the client: of a Service, of the pod from outside, or with SNAT.
#[inline(never)]
fn by_nat(packet: &mut Packet) -> u32 {
    let (flow, key) = (&packet.flow_key, &mut packet.key);
    *key = CtKey::new(CtKind::ServiceReply, flow.pod, flow.peer, flow.pod_port, flow.peer_port, flow.proto);
    if CONNTRACK.get_ptr(&*key).is_some() {
        return PEER;
    }
    key.kind = CtKind::Snat as u8;
    if CONNTRACK.get_ptr(&*key).is_some() {
        return POD;
    }
    key.kind = CtKind::Direct as u8;
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    if unsafe { CONNTRACK.get(&*key) }.is_some_and(|entry| entry.state & state::PICKED_UP == 0) {
        return PEER;
    }
    *key = CtKey::new(CtKind::ServiceReply, flow.peer, flow.pod, flow.peer_port, flow.pod_port, flow.proto);
    if CONNTRACK.get_ptr(&*key).is_some() { POD } else { UNKNOWN }
}

/// The side that the pod's sockets show: it has accepted the connections at the ports on which it listens.
#[inline(never)]
fn by_socket(ctx: &TcContext, packet: &mut Packet, ifindex: u32) -> u32 {
    let (flow, key) = (&packet.flow_key, &mut packet.key);
    *key = CtKey::new(CtKind::Direct, flow.peer, flow.pod, flow.peer_port, flow.pod_port, flow.proto);
    match local_socket::of_pod(ctx.as_ptr(), key) {
        // The proxy of a service mesh accepts the server's connections at a port of its own.
        BPF_TCP_LISTEN if PACKET_CLIENTS.get_ptr(netns_cookie(ifindex)).is_some() => PEER,
        0 | BPF_TCP_LISTEN => UNKNOWN,
        BPF_TCP_SYN_SENT => POD,
        BPF_TCP_SYN_RECV | BPF_TCP_NEW_SYN_RECV => PEER,
        _ => {
            // No connection has this port, so the lookup finds a listener or nothing.
            key.sport = 0;
            if local_socket::of_pod(ctx.as_ptr(), key) == BPF_TCP_LISTEN { PEER } else { POD }
        }
    }
}

/// Returns 1 for the address of a pod or a node, else 0.
#[inline(never)]
fn is_in_cluster(addr: &Addr) -> u32 {
    u32::from(config().is_some_and(|config| pod_ranges::contain(config, addr)) || balance::is_any_node(addr))
}
