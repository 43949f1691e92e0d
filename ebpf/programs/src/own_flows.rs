//! Connections of the node's own sockets. They need no entry, unless NAT would take their answers: for those of a pod with SNAT, or for
//! new datagrams to a front end at the same port.

use skep_abi::conntrack::Sender;
use skep_abi::{Config, CtEntry, CtKind, Owner, proto};

use crate::maps::CONNTRACK;
use crate::packet::Packet;
use crate::{balance, conntrack, ports, skb};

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
    if !is_from_front_end(packet) {
        return;
    }
    let now = skb::now();
    packet.key = packet.tuple.reply_key(CtKind::Own);
    match CONNTRACK.get_ptr_mut(&packet.key) {
        // SAFETY: the pointer is that of an element.
        Some(entry) => unsafe { (*entry).touch(now) },
        None if conntrack::admits(Owner::NODE) => {
            packet.entry = CtEntry::opening(Owner::NODE, now);
            let _ = conntrack::add(&packet.key, &packet.entry);
        }
        None => {}
    }
}

/// Returns 1 if a datagram for a front end answers a flow that [`track`] has seen, else 0.
#[inline(never)]
pub(crate) fn is_answer(packet: &mut Packet, now: u32) -> u32 {
    packet.key = packet.tuple.key(CtKind::Own);
    let Some(entry) = CONNTRACK.get_ptr_mut(&packet.key) else { return 0 };
    // SAFETY: the pointer is that of an element.
    unsafe {
        if (*entry).expired(proto::UDP, now) {
            return 0;
        }
        (*entry).set(CtEntry::next_state((*entry).state, proto::UDP, 0, Sender::Server), now);
    }
    1
}
