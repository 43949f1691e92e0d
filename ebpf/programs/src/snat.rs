//! SNAT, or masquerading: connections that leave the cluster, or go to a backend on another node, get the node's address and a port of
//! their own.

use core::ffi::c_void;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::programs::TcContext;
use skep_abi::conntrack::{Sender, state};
use skep_abi::packet::Tuple;
use skep_abi::snat::ENCRYPTED_PORTS;
use skep_abi::{Addr, Config, CtEntry, CtKey, CtKind, DropReason, Owner};

use crate::family::Family;
use crate::maps::CONNTRACK;
use crate::packet::{End, Packed, Packet, source_flags};
use crate::{balance, conntrack, encrypted, fragment, icmp_error, ports, rewrite, shares, skb, stack};

/// Returns 1 if a pod's packet keeps its source because of its destination, else 0. Connections that have SNAT keep it, and so do
/// those to nodes, whose replies to a pod may take the tunnel.
#[inline(never)]
pub(crate) fn is_exempt(packet: &Packet) -> u32 {
    if !balance::is_routed(&packet.tuple.dst) || balance::is_any_node(&packet.tuple.dst) {
        return 0;
    }
    u32::from(CONNTRACK.get_ptr_mut(packet.tuple.key(CtKind::Snat)).is_none())
}

/// The conntrack key of replies to `tuple` after SNAT to `node`:`port`.
#[inline(always)]
fn reply_key(tuple: &Tuple, node: Addr, port: u16) -> CtKey {
    // An echo reply has the identifier in place of both ports.
    let sport = if tuple.is_echo() { port } else { tuple.dport };
    CtKey::new(CtKind::SnatReply, tuple.dst, node, sport, port, tuple.proto)
}

/// The source port (network byte order) for SNAT to [`Packet::new_addr`]: that of the connection, or a new one. `ctx` is that of tc or XDP.
#[inline(always)]
pub(crate) fn port(
    ctx: *mut c_void,
    config: &Config,
    packet: &mut Packet,
    now: u32,
) -> Result<u16, DropReason> {
    let port = existing_port(packet, now) as u16;
    // A connection from before the encryption must not continue in plain text.
    let is_plain = || !ENCRYPTED_PORTS.contains(u16::from_be(port));
    if port == 0 || encrypted::covers(config, &packet.tuple.dst) && is_plain() {
        return Ok(allocate_port(ctx, config, packet, now).unpack()? as u16);
    }
    Ok(port)
}

/// The port of a connection with SNAT; 0 for a new connection.
#[inline(never)]
pub(crate) fn existing_port(packet: &mut Packet, now: u32) -> u32 {
    let tuple = &packet.tuple;
    packet.key = tuple.key(CtKind::Snat);
    let Some(entry) = CONNTRACK.get_ptr_mut(&packet.key) else { return 0 };
    // SAFETY: elements are replaced as a whole; a reused one fails the comparison with its reply entry below.
    let (same, port) = unsafe { ((*entry).addr.is(&packet.new_addr), (*entry).port) };
    if !same {
        return 0;
    }
    packet.key = reply_key(tuple, packet.new_addr, port);
    match CONNTRACK.get_ptr_mut(&packet.key) {
        // SAFETY: as above; both directions may write times and bits, and either value is right.
        Some(reply) if unsafe { (*reply).addr.is(&tuple.src) && (*reply).port == tuple.sport } => unsafe {
            (*entry).touch(now);
            let old = (*reply).state;
            let next = conntrack::next_state(packet, old, &raw mut (*entry).created, Sender::Client);
            (*reply).change(old, next & !state::BY_STACK | path(packet), now);
            u32::from(port)
        },
        Some(_) => 0,
        None => {
            // The reply entry is gone: the connection keeps its port.
            // SAFETY: as above.
            packet.entry = reply_entry(packet, unsafe { (*entry).owner }, now);
            if conntrack::add(&packet.key, &packet.entry).is_ok() { u32::from(port) } else { 0 }
        }
    }
}

/// The bit of [`state`] for the path of a client's packet.
#[inline(always)]
fn path(packet: &Packet) -> u16 {
    u16::from(packet.by_stack) * state::BY_STACK
}

#[inline(always)]
fn reply_entry(packet: &Packet, owner: Owner, now: u32) -> CtEntry {
    let (addr, port, state) = (packet.tuple.src, packet.tuple.sport, state::OPENING | path(packet));
    CtEntry { addr, port, state, ..CtEntry::opening(owner, now) }
}

/// Allocates a port for a new connection.
#[inline(never)]
fn allocate_port(ctx: *mut c_void, config: &Config, packet: &mut Packet, now: u32) -> Packed {
    prepare(packet, now);
    if !conntrack::admits(packet.entry.owner) {
        return Packed::err(DropReason::TableFull);
    }
    let port = ports::allocate(ctx, config, packet);
    if port.failed() || add_forward_entry(packet) != 0 { port } else { Packed::err(DropReason::TableFull) }
}

/// Sets the key and the entry for replies. An external client's connection has the owner of its DNAT.
#[inline(never)]
fn prepare(packet: &mut Packet, now: u32) {
    let tuple = &packet.tuple;
    let mut owner = shares::pod_or(&tuple.src, Owner::NODE);
    if owner == Owner::NODE && packet.source_flags & source_flags::EGRESS != 0 {
        owner = Owner::remote_pod(&tuple.src);
    } else if owner == Owner::NODE {
        packet.key = tuple.reply_key(CtKind::ServiceReply);
        // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
        owner = unsafe { CONNTRACK.get(&packet.key) }.map_or(owner, |reply| reply.owner);
    }
    packet.key = reply_key(tuple, packet.new_addr, tuple.sport);
    packet.entry = reply_entry(packet, owner, now);
}

/// Completes [`allocate_port`] after the reply entry was added. Returns 0 if the table is full.
#[inline(never)]
fn add_forward_entry(packet: &mut Packet) -> u32 {
    (packet.entry.addr, packet.entry.port, packet.entry.state) = (packet.new_addr, packet.key.dport, 0);
    let is_added = conntrack::put(&packet.tuple.key(CtKind::Snat), &packet.entry);
    if is_added == 0 {
        conntrack::remove(&packet.key);
    }
    is_added
}

/// Restores the pod's address in a reply to a connection with SNAT, or in an ICMP error about it. Returns 1 for such a
/// packet, else 0. (Later fragments: see [`fragment::find`].)
#[inline(always)]
pub(crate) fn unsnat_reply<F: Family>(ctx: &TcContext, config: &Config, packet: &mut Packet) -> Packed {
    if !packet.has_ports() {
        return icmp_error::inbound::<F>(ctx, packet, CtKind::SnatReply);
    }
    let is_ping = packet.tuple.is_echo() && packet.tuple.icmp_type != F::ECHO_REPLY;
    if is_ping || !ports::is_snat_port(config, packet.tuple.proto, packet.tuple.dport) {
        return Packed::ok(0);
    }
    let now = skb::now();
    if find_source(packet, now) == 0 {
        return Packed::ok(0);
    }
    if packet.has_more_fragments() {
        fragment::remember(packet, End::Destination, now);
    }
    rewrite::packed(rewrite::end::<F>(ctx, packet, End::Destination))
}

/// Sets the original source of a reply as its new destination. Returns 1 for such a reply, else 0.
#[inline(never)]
pub(crate) fn find_source(packet: &mut Packet, now: u32) -> u32 {
    packet.key = packet.tuple.key(CtKind::SnatReply);
    let Some(entry) = CONNTRACK.get_ptr_mut(&packet.key) else { return 0 };
    // SAFETY: as in `existing_port`.
    unsafe {
        conntrack::record(entry, &raw mut (*entry).created, packet, Sender::Server, now);
        packet.new_addr = (*entry).addr;
        packet.new_port = (*entry).port;
        packet.by_stack = u8::from((*entry).state & state::BY_STACK != 0);
    }
    1
}

/// Replaces the source by the node's address and a port for this connection; an ICMP error about a packet to that
/// address is translated back. Packets without ports keep their source.
#[inline(always)]
pub(crate) fn snat<F: Family>(
    ctx: &TcContext,
    config: &Config,
    packet: &mut Packet,
    node: Addr,
) -> Result<(), DropReason> {
    if !packet.has_ports() {
        return icmp_error::outbound::<F>(ctx, packet, CtKind::Snat).unpack().map(drop);
    }
    let now = skb::now();
    packet.new_addr = node;
    packet.by_stack = u8::from(stack::was_passed(ctx, config));
    packet.new_port = port(ctx.as_ptr(), config, packet, now)?;
    if packet.has_more_fragments() {
        fragment::remember(packet, End::Source, now);
    }
    rewrite::end::<F>(ctx, packet, End::Source).map_err(rewrite::reason)
}
