//! Port allocation for NAT.

use core::ffi::c_void;

use aya_ebpf::helpers::bpf_get_prandom_u32;
use skep_abi::snat::{
    ATTEMPTS, Ports, SCARCE, SPARE_ATTEMPTS, has_port, is_contested, is_hog, is_privileged,
};
use skep_abi::{Config, CtKind, DropReason, proto};

use crate::conntrack::{self, EEXIST};
use crate::maps::CONNTRACK;
use crate::packet::{Packed, Packet};
use crate::{balance, encrypted, local_socket, shares};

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
    // The verifier does not track values in maps, so it checks each attempt once.
    (packet.ports, packet.own_ports) = (ports, 0);
    if packet.key.kind == CtKind::SnatReply as u8 && encrypted::covers(config, &packet.key.src) {
        packet.ports = Ports::encrypted();
    }
    // SAFETY: the helper has no precondition.
    let random = unsafe { bpf_get_prandom_u32() };
    for attempt in 0..ATTEMPTS + SPARE_ATTEMPTS {
        let result = try_port(ctx, config, packet, random, attempt);
        if result.failed() || result.value() != 0 {
            return result;
        }
    }
    shares::lacked_port(conntrack::account(packet.entry.owner));
    Packed::err(DropReason::NoPort)
}

/// One attempt of [`allocate`]; returns 0 if its port is in use.
#[inline(never)]
fn try_port(ctx: *mut c_void, config: &Config, packet: &mut Packet, random: u32, attempt: u32) -> Packed {
    if attempt >= ATTEMPTS && is_hog(packet.own_ports) {
        return Packed::ok(0);
    }
    let (port, key, reply) = (packet.ports.candidate(random, attempt), &mut packet.key, &packet.entry);
    key.dport = port.to_be();
    if proto::is_icmp(key.proto) {
        key.sport = key.dport;
    }
    let is_snat = key.kind == CtKind::SnatReply as u8;
    // SAFETY: a concurrent write can only renew the time of the element, which then is alive.
    let other = unsafe { CONNTRACK.get(&*key) };
    if let Some(other) = other {
        let may_displace = attempt >= SCARCE && (other.owner == reply.owner || packet.own_ports == 0);
        // For Services, the forward entry says whether a connection is alive.
        let is_free = is_snat
            && (other.releases_port(reply.last_seen)
                || may_displace && other.yields_port(key.proto, reply.last_seen));
        if !is_free {
            packet.own_ports += u32::from(attempt < ATTEMPTS && other.owner == reply.owner);
            return Packed::ok(0);
        }
    }
    let is_taken = if is_snat {
        // A port that the client has chosen may be that of a socket on the node.
        !proto::is_icmp(key.proto)
            && (port == u16::from_be(reply.port) || is_contested(config, port))
            && is_of_node(ctx, packet) != 0
    } else {
        key.dport == reply.other_port || is_direct(ctx, packet) != 0
    };
    if is_taken {
        return Packed::ok(0);
    }
    let (key, reply) = (&packet.key, &packet.entry);
    let inserted = match other {
        None => conntrack::add(key, reply),
        Some(_) if conntrack::put(key, reply) != 0 => Ok(()),
        Some(_) => Err(0),
    };
    match inserted {
        Ok(()) => Packed::ok(u32::from(key.dport)),
        // Another CPU inserted it first.
        Err(EEXIST) => Packed::ok(0),
        Err(_) => Packed::err(DropReason::TableFull),
    }
}

/// Returns 1 if a socket or a front end of the node gets the packets with [`Packet::key`], else 0.
#[inline(never)]
fn is_of_node(ctx: *mut c_void, packet: &Packet) -> u32 {
    let key = &packet.key;
    u32::from(
        balance::service_at(&key.dst, key.dport, key.proto) != 0 || local_socket::of_node(ctx, key) != 0,
    )
}

/// Returns 1 if the client has a direct connection whose answers have [`Packet::key`], else 0.
#[inline(never)]
fn is_direct(ctx: *mut c_void, packet: &mut Packet) -> u32 {
    let kind = core::mem::replace(&mut packet.key.kind, CtKind::Direct as u8);
    let has_entry = CONNTRACK.get_ptr(&packet.key).is_some();
    packet.key.kind = kind;
    u32::from(has_entry || local_socket::of_pod(ctx, &packet.key) != 0)
}
