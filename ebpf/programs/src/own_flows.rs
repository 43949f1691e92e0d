//! Connections of the node's own sockets. They need no entry, unless NAT would take their answers: for those of a pod with SNAT, or for
//! new datagrams to a front end at the same port.

use core::ffi::c_void;

use aya_ebpf::bindings::BPF_TCP_ESTABLISHED;
use skep_abi::conntrack::Sender;
use skep_abi::packet::is_loopback;
use skep_abi::{Addr, Config, CtEntry, CtKey, CtKind, Owner, proto};

use crate::maps::CONNTRACK;
use crate::packet::Packet;
use crate::{balance, conntrack, local_socket, ports, skb};

/// Returns 1 if a packet from the uplink's address needs another source port, since another connection has its answers. Else 0.
#[inline(never)]
pub(crate) fn needs_snat(config: &Config, packet: &mut Packet) -> u32 {
    let tuple = &packet.tuple;
    let is_snat_port = ports::is_snat_port(config, tuple.proto, tuple.sport);
    if !is_snat_port && !is_from_front_end(packet) {
        return 0;
    }
    packet.key = tuple.key(CtKind::Snat);
    if CONNTRACK.get_ptr(&packet.key).is_some() {
        return 1;
    }
    if !packet.opens() {
        return 0;
    }
    let now = skb::now();
    packet.key = tuple.reply_key(CtKind::SnatReply);
    // Also an ended connection would take the answers.
    if is_snat_port && CONNTRACK.get_ptr(&packet.key).is_some() {
        return 1;
    }
    packet.key.kind = CtKind::Service as u8;
    u32::from(tuple.proto == proto::UDP && conntrack::open(&packet.key, now).is_some())
}

/// Whether a datagram has the address and port of a front end on the node.
#[inline(always)]
fn is_from_front_end(packet: &Packet) -> bool {
    let tuple = &packet.tuple;
    tuple.proto == proto::UDP
        && balance::service_at(&tuple.src, tuple.sport, tuple.proto) != 0
        && balance::is_node_addr(&tuple.src)
}

/// Tracks the flow of a datagram that the node sends, if a front end would take its answers.
#[inline(never)]
pub(crate) fn track(packet: &mut Packet) {
    if is_from_front_end(packet) {
        packet.key = packet.tuple.reply_key(CtKind::Own);
        renew(&packet.key);
    }
}

/// Adds or renews the entry for the answers to a datagram.
#[inline(never)]
pub(crate) fn renew(key: &CtKey) {
    let now = skb::now();
    match CONNTRACK.get_ptr_mut(key) {
        // SAFETY: the pointer is that of an element.
        Some(entry) => unsafe { (*entry).touch(now) },
        None if conntrack::admits(Owner::NODE) => {
            let _ = conntrack::add(key, &CtEntry::opening(Owner::NODE, now));
        }
        None => {}
    }
}

/// Returns 1 if a packet for a front end belongs to a flow that [`track`] has seen, or to a TCP connection of the node. Else 0.
#[inline(never)]
pub(crate) fn is_answer(ctx: *mut c_void, packet: &mut Packet, now: u32) -> u32 {
    packet.key = packet.tuple.key(CtKind::Own);
    u32::from(match packet.tuple.proto {
        proto::UDP => takes_answer(&packet.key, now),
        proto::TCP => {
            balance::is_node_addr(&packet.key.dst)
                && local_socket::is_connected(local_socket::of_node(ctx, &packet.key))
        }
        _ => false,
    })
}

/// The key for the answers between two sockets of the node. The hooks do not know the source address of a call.
#[inline(always)]
const fn local_key(from: u16, to: u16) -> CtKey {
    CtKey::new(CtKind::Own, Addr { words: [0; 4] }, Addr { words: [0; 4] }, from, to, proto::UDP)
}

/// [`track`] for a datagram from a port of the node to a server on the node, which passes no tc program.
#[inline(never)]
pub(crate) fn track_local(from: u16, to: &Addr, to_port: u16) {
    if from != 0 && is_local(to) && balance::service_at(to, from, proto::UDP) != 0 {
        renew(&local_key(to_port, from));
    }
}

/// Returns 1 if a datagram from this address and port of the node to a front end answers a socket of the node, else 0. `ctx` is that
/// of the hook.
#[inline(never)]
pub(crate) fn is_local_answer(ctx: *mut c_void, from: &Addr, from_port: u16, to: &Addr, to_port: u16) -> u32 {
    if from_port == 0 || !is_local(to) {
        return 0;
    }
    let mut key = local_key(from_port, to_port);
    if takes_answer(&key, skb::now()) {
        return 1;
    }
    // A socket gets its port only after the hook for `connect`.
    (key.src, key.dst) = (*from, *to);
    u32::from(local_socket::of_node(ctx, &key) == BPF_TCP_ESTABLISHED)
}

#[inline(always)]
fn is_local(addr: &Addr) -> bool {
    addr.as_v4().is_some_and(is_loopback) || balance::is_node_addr(addr)
}

/// Whether an answer has such an entry, which it renews.
#[inline(always)]
pub(crate) fn takes_answer(key: &CtKey, now: u32) -> bool {
    let Some(entry) = CONNTRACK.get_ptr_mut(key) else { return false };
    // SAFETY: the pointer is that of an element.
    unsafe {
        if (*entry).expired(proto::UDP, now) {
            return false;
        }
        let old = (*entry).state;
        (*entry).change(old, CtEntry::next_state(old, proto::UDP, 0, Sender::Server), now);
    }
    true
}
