//! Port allocation for NAT.

use core::ffi::c_void;

use aya_ebpf::helpers::bpf_get_prandom_u32;
use skep_abi::snat::{
    ATTEMPTS, Ports, SCARCE, SPARE_ATTEMPTS, has_port, is_contested, is_hog, is_privileged,
};
use skep_abi::{Config, CtKey, CtKind, DropReason, proto};

use crate::conntrack::{self, EEXIST};
use crate::maps::{CONNTRACK, config};
use crate::packet::{Packed, Packet};
use crate::{balance, encrypted, local_socket, shares, skb};

/// Whether SNAT may use a port (network byte order).
#[inline(always)]
pub(crate) fn is_snat_port(config: &Config, protocol: u8, port: u16) -> bool {
    is_privileged(protocol, u16::from_be(port)) || has_port(config, u16::from_be(port))
}

/// Inserts the reply entry [`Packet::entry`] with a port that no other connection to the same destination uses, of the same kind as the
/// destination port of [`Packet::key`]. Returns the port, and sets it in that key. `ctx` is that of tc or XDP.
#[inline(never)]
pub(crate) fn allocate(ctx: *mut c_void, config: &Config, packet: &mut Packet) -> Packed {
    let Some(mut ports) = Ports::of(config, packet.key.proto, u16::from_be(packet.key.dport)) else {
        return Packed::err(DropReason::NoPort);
    };
    // A direct connection has the client's own port, and no entry. So may one of the node to a pod that reaches itself.
    if packet.key.kind != CtKind::SnatReply as u8 || packet.key.src.is(&packet.entry.addr) {
        ports = ports.without_own();
    }
    (packet.ports, packet.own_ports) = (ports, 0);
    if packet.key.kind == CtKind::SnatReply as u8 && encrypted::covers(config, &packet.key.src) {
        packet.ports = Ports::encrypted();
    }
    // SAFETY: the helper has no precondition.
    let random = unsafe { bpf_get_prandom_u32() };
    skb::lend(packet);
    for attempt in 0..ATTEMPTS + SPARE_ATTEMPTS {
        let found = port_candidate(random, attempt);
        if found == IN_USE || found == FREE_WITHOUT_SOCKET && packet.socket.finds(ctx) {
            continue;
        }
        let result = port_take();
        if result != 0 {
            return Packed(result);
        }
    }
    shares::lacked_port(conntrack::account(packet.entry.owner));
    Packed::err(DropReason::NoPort)
}

/// Results of [`port_candidate`].
const IN_USE: u32 = 0;
const FREE: u32 = 1;
/// It is free unless [`Packet::socket`] finds a socket.
const FREE_WITHOUT_SOCKET: u32 = 2;

/// Sets the port of an attempt in [`Packet::key`], and finds what the maps say about it.
#[unsafe(no_mangle)]
#[inline(never)]
fn port_candidate(random: u32, attempt: u32) -> u32 {
    let (Some(config), Some(packet)) = (config(), skb::lent()) else { return IN_USE };
    if attempt >= ATTEMPTS && is_hog(packet.own_ports) {
        return IN_USE;
    }
    let (port, key, reply) = (packet.ports.candidate(random, attempt), &mut packet.key, &packet.entry);
    key.dport = port.to_be();
    if proto::is_icmp(key.proto) {
        key.sport = key.dport;
    }
    let is_snat = key.kind == CtKind::SnatReply as u8;
    // SAFETY: a concurrent write can only renew the time of the element, which then is alive.
    let other = unsafe { CONNTRACK.get(&*key) };
    packet.replaces = 0;
    if let Some(other) = other {
        let may_displace = attempt >= SCARCE && (other.owner == reply.owner || packet.own_ports == 0);
        // For Services, the forward entry says whether a connection is alive.
        let is_free = is_snat
            && (other.releases_port(reply.last_seen)
                || may_displace && other.yields_port(key.proto, reply.last_seen));
        if !is_free {
            packet.own_ports += u32::from(attempt < ATTEMPTS && other.owner == reply.owner);
            return IN_USE;
        }
        packet.replaces = 1;
    }
    let namespace = if is_snat {
        // A port that the client has chosen may be that of a socket or a front end of the node.
        if proto::is_icmp(key.proto) || port != u16::from_be(reply.port) && !is_contested(config, port) {
            return FREE;
        }
        if balance::service_at(&key.dst, key.dport, key.proto) != 0 {
            return IN_USE;
        }
        local_socket::OWN_NAMESPACE
    } else {
        if key.dport == reply.other_port || is_direct(key) {
            return IN_USE;
        }
        let Some(namespace) = local_socket::namespace_of(&key.dst) else { return FREE };
        namespace
    };
    if packet.socket.prepare(key, namespace) { FREE_WITHOUT_SOCKET } else { FREE }
}

/// Whether the client has a tracked direct connection whose answers have these addresses and ports.
#[inline(always)]
fn is_direct(key: &mut CtKey) -> bool {
    let kind = core::mem::replace(&mut key.kind, CtKind::Direct as u8);
    let has_entry = CONNTRACK.get_ptr(&*key).is_some();
    key.kind = kind;
    has_entry
}

/// Inserts the entry for the last candidate. Returns the [`Packed`] port, or 0 if another CPU has taken it first.
#[unsafe(no_mangle)]
#[inline(never)]
fn port_take() -> u64 {
    let Some(Packet { key, entry: reply, replaces, .. }) = skb::current() else { return 0 };
    let inserted = match replaces {
        0 => conntrack::add(key, reply),
        _ if conntrack::put(key, reply) != 0 => Ok(()),
        _ => Err(0),
    };
    match inserted {
        Ok(()) => Packed::ok(u32::from(key.dport)).0,
        Err(EEXIST) => 0,
        Err(_) => Packed::err(DropReason::TableFull).0,
    }
}
