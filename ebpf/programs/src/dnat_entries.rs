//! The two conntrack entries of a connection with DNAT: how each leads to the other.

use skep_abi::packet::Tuple;
use skep_abi::{CtEntry, CtKey, CtKind, Owner};

use crate::maps::CONNTRACK;
use crate::packet::Packet;

/// The forward entry of an active connection of the same client to the same backend through another front end: replies to both would have
/// this `key`.
#[inline(always)]
pub(crate) fn other_connection(tuple: &Tuple, key: &CtKey, now: u32) -> Option<&'static CtEntry> {
    // SAFETY: an element that is written now can only be taken for that of another connection, whose own entry is
    // checked below.
    let reply = unsafe { CONNTRACK.get(key) }.filter(|reply| !belongs_to(reply, key.dport, tuple))?;
    // SAFETY: as above.
    unsafe { CONNTRACK.get(client_key(key, reply)) }.filter(|forward| {
        forward.addr.is(&key.src)
            && forward.port == key.sport
            && forward.other_port_of(reply.other_port_of(key.dport)) == key.dport
            && !forward.expired(key.proto, now)
    })
}

/// Whether the reply entry, for replies to `port` of the client, belongs to the connection of `tuple`.
#[inline(always)]
pub(crate) fn belongs_to(reply: &CtEntry, port: u16, tuple: &Tuple) -> bool {
    reply.addr.is(&tuple.dst) && reply.port == tuple.dport && reply.other_port_of(port) == tuple.sport
}

/// The key of the client's packets, from key and value of the reply entry.
#[inline(always)]
pub(crate) fn client_key(key: &CtKey, reply: &CtEntry) -> CtKey {
    let sport = reply.other_port_of(key.dport);
    CtKey::new(CtKind::Service, key.dst, reply.addr, sport, reply.port, key.proto)
}

/// The key of replies from the new destination, to this port of the client.
#[inline(always)]
pub(crate) fn reply_key(packet: &Packet, port: u16) -> CtKey {
    let tuple = &packet.tuple;
    CtKey::new(CtKind::ServiceReply, packet.new_addr, tuple.src, packet.new_port, port, tuple.proto)
}

/// The conntrack entry for replies to a packet.
#[inline(always)]
pub(crate) fn reply_entry(packet: &Packet, service: u32, owner: Owner, now: u32) -> CtEntry {
    let tuple = &packet.tuple;
    CtEntry {
        addr: tuple.dst,
        port: tuple.dport,
        state: 0,
        last_seen: now,
        backend: 0,
        service,
        created: now,
        other_port: if packet.other_port == 0 { 0 } else { tuple.sport },
        owner,
    }
}
