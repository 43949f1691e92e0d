//! Connections of a client that reach one backend from one source port: one through a Service, and one directly.
//!
//! The client's kernel sees two destinations, so it may use a port for both. The backend could not tell these connections apart. The later one
//! therefore gets another source port ([`Packet::other_port`]). A direct connection gets conntrack entries for that, with its own
//! destination as the backend. Direct UDP of a pod has no entry that a later flow could find, so it is always the one that changes.

use core::ffi::c_void;

use skep_abi::{CtKey, CtKind, proto};

use crate::maps::CONNTRACK;
use crate::packet::Packet;
use crate::{balance, conntrack, dnat_entries, local_socket, skb};

/// Whether the client that sent a packet to a Service has a direct connection to [`Packet::chosen`] from the same port. Sockets in virtual
/// machines and sandboxes are not found.
#[inline(never)]
pub(crate) fn with_direct_connection(ctx: *mut c_void, packet: &mut Packet, is_pod: u32) -> u32 {
    let (tuple, backend) = (&packet.tuple, &packet.chosen.backend);
    packet.key = CtKey::new(CtKind::Direct, backend.addr, tuple.src, backend.port, tuple.sport, tuple.proto);
    let is_tcp = tuple.proto == proto::TCP;
    if is_pod != 0 {
        return u32::from(is_tcp && local_socket::is_connected(local_socket::of_pod(ctx, &packet.key)));
    }
    if tuple.proto != proto::SCTP && conntrack::open(&packet.key, skb::now()).is_some() {
        return 1;
    }
    if !is_tcp || !balance::is_node_addr(&backend.addr) {
        return 0;
    }
    packet.key = CtKey::new(CtKind::Direct, tuple.src, backend.addr, tuple.sport, backend.port, tuple.proto);
    u32::from(local_socket::is_connected(local_socket::of_node(ctx, &packet.key)))
}

/// Whether a packet opens a direct connection to a backend, from the port of an open connection to it through a Service. One that has ended
/// is removed.
#[inline(never)]
pub(crate) fn with_service_connection(packet: &mut Packet) -> u32 {
    let tuple = &packet.tuple;
    // A pod that reaches itself through a Service gets SNAT, which keeps that connection apart.
    if !matches!(tuple.proto, proto::TCP | proto::UDP) || !packet.opens() || tuple.dst.is(&tuple.src) {
        return 0;
    }
    packet.key = tuple.reply_key(CtKind::ServiceReply);
    let other = dnat_entries::other_connection(tuple, &packet.key, skb::now());
    let Some(other) = other else { return 0 };
    if other.is_over() {
        // Not only at the SYN-ACK: a server in TIME_WAIT answers with an ACK, which the client has to reset.
        replaces_ended(packet);
        return 0;
    }
    // With direct server return, the packets of that connection arrive with the backend's address, too.
    u32::from(other.service != 0 || other.other_port != 0)
}

/// Whether the client opens a connection to the backend's own address, from the port of one through a Service that has ended.
/// Removes the latter, since replies belong to the new one.
#[inline(never)]
pub(crate) fn replaces_ended(packet: &mut Packet) -> u32 {
    packet.key = packet.tuple.reply_key(CtKind::ServiceReply);
    let key = &packet.key;
    let Some(reply) = CONNTRACK.get_ptr_mut(key) else { return 0 };
    // SAFETY: elements are replaced as a whole.
    let client = unsafe { dnat_entries::client_key(key, &*reply) };
    let Some(forward) = CONNTRACK.get_ptr_mut(&client) else { return 0 };
    // SAFETY: as above.
    if !unsafe { (*forward).is_followed_by(packet.tcp_flags) } {
        return 0;
    }
    conntrack::remove(&client);
    conntrack::remove(key);
    1
}

/// Returns 1 if a packet to a pod's own address needs another source port, or may be an ICMP error about such a connection. Else 0.
#[inline(never)]
pub(crate) fn needs_other_port(packet: &mut Packet) -> u32 {
    if !packet.has_ports() {
        return u32::from(proto::is_icmp(packet.tuple.proto) && !packet.is_later_fragment());
    }
    packet.key = packet.tuple.key(CtKind::Service);
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let is_moved =
        unsafe { CONNTRACK.get(&packet.key) }.is_some_and(|it| !it.expired(packet.key.proto, skb::now()));
    u32::from(is_moved || with_service_connection(packet) != 0)
}
