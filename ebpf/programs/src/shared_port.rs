//! TCP connections of a pod with per-packet DNAT that reach one backend from one source port: one through a Service, and one directly.
//!
//! The pod's kernel sees two destinations, so it may use a port for both. The backend could not tell these connections apart. The later one
//! therefore gets another source port ([`Packet::other_port`]). A direct connection gets conntrack entries for that, with its own
//! destination as the backend.

use aya_ebpf::bindings::{BPF_TCP_LISTEN, BPF_TCP_TIME_WAIT};
use aya_ebpf::programs::TcContext;
use skep_abi::{Backend, CtKind, proto};

use crate::maps::CONNTRACK;
use crate::packet::Packet;
use crate::{dnat_entries, pod_socket, skb};

/// Whether the pod that sent a packet to a Service has a direct connection to this backend from the same port. Sockets in virtual machines and
/// sandboxes are not found.
#[inline(never)]
pub(crate) fn with_direct_connection(ctx: &TcContext, packet: &Packet, backend: &Backend) -> u32 {
    let tuple = &packet.tuple;
    if tuple.proto != proto::TCP {
        return 0;
    }
    let state = pod_socket::state(ctx, (&tuple.src, tuple.sport), (&backend.addr, backend.port));
    u32::from(!matches!(state, 0 | BPF_TCP_LISTEN | BPF_TCP_TIME_WAIT))
}

/// Whether a packet opens a direct connection to a backend, from the port of an open connection to it through a Service. One that has ended
/// is replaced when the backend answers.
#[inline(never)]
pub(crate) fn with_service_connection(packet: &Packet) -> u32 {
    let tuple = &packet.tuple;
    // A pod that reaches itself through a Service gets SNAT, which keeps that connection apart.
    if tuple.proto != proto::TCP || !packet.opens() || tuple.dst.is(&tuple.src) {
        return 0;
    }
    let other = dnat_entries::other_connection(tuple, &tuple.reply_key(CtKind::ServiceReply), skb::now());
    u32::from(other.is_some_and(|other| !other.has_ended()))
}

/// Whether a TCP packet to a pod's own address needs another source port.
#[inline(always)]
pub(crate) fn needs_other_port(packet: &Packet) -> bool {
    CONNTRACK.get_ptr(packet.tuple.key(CtKind::Service)).is_some() || with_service_connection(packet) != 0
}
