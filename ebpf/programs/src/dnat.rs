//! DNAT per packet, for connections to Services that bypassed the socket hooks: from external clients, virtual
//! machines, sandboxed runtimes, raw sockets and pods in service meshes. Uses the same load balancing (`balance`) and
//! conntrack table.

use core::ffi::c_void;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::programs::TcContext;
use skep_abi::conntrack::{Sender, state, tcp_flags};
use skep_abi::packet::Tuple;
use skep_abi::pod::endpoint_flags;
use skep_abi::service::Origin;
use skep_abi::{Addr, AffinityKey, Backend, Config, CtEntry, CtKind, DropReason, Owner, proto};

use crate::balance::{self, Selection};
use crate::dnat_entries::{belongs_to, client_key, other_connection, reply_entry, reply_key};
use crate::family::Family;
use crate::maps::{CONNTRACK, ENDPOINTS, netns_cookie};
use crate::packet::{End, Packed, Packet};
use crate::selected::SelectedBackend;
use crate::{conntrack, fragment, icmp_error, own_flows, ports, remote, rewrite, shared_port, shares, skb};

/// Where a packet enters the node.
#[derive(Clone, Copy)]
pub(crate) enum Ingress {
    /// At the interface of the pod that sent it.
    Pod,
    /// At an uplink.
    Uplink(Origin),
}

/// The client that sent a packet.
struct Client<'a> {
    packet: &'a Packet,
    origin: Origin,
}

impl balance::Client for Client<'_> {
    #[inline(always)]
    fn origin(&self) -> Origin {
        self.origin
    }

    #[inline(always)]
    fn key(&self) -> Addr {
        let src = &self.packet.tuple.src;
        match if self.origin == Origin::Cluster { netns_of(src) } else { 0 } {
            0 => *src,
            cookie => AffinityKey::netns(cookie),
        }
    }

    #[inline(always)]
    fn addr(&self) -> Option<Addr> {
        Some(self.packet.tuple.src)
    }

    /// A packet that opens no connection may belong to one of the node itself, whose own port can be that of a Service.
    #[inline(always)]
    fn is_node(&self, addr: &Addr) -> bool {
        self.packet.opens() && balance::is_node_addr(addr)
    }

    #[inline(always)]
    fn has_service_at(&self, addr: &Addr) -> bool {
        self.packet.opens() || !balance::is_node_addr(addr)
    }
}

/// Cookie of the network namespace of the pod with an address; zero if it is not known.
#[inline(never)]
fn netns_of(addr: &Addr) -> u64 {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    unsafe { ENDPOINTS.get(addr) }.map_or(0, |endpoint| netns_cookie(endpoint.ifindex))
}

/// Replaces a Service's address by a backend's. Other packets are not changed.
///
/// The caller answers [`DropReason::NoBackend`] with a refusal.
#[inline(always)]
pub(crate) fn to_backend<F: Family>(
    ctx: &TcContext,
    config: &Config,
    packet: &mut Packet,
    ingress: Ingress,
) -> Packed {
    if !packet.has_ports() {
        return to_backend_without_ports::<F>(ctx, packet);
    }
    if packet.tuple.is_echo() {
        return Packed::ok(0);
    }
    let now = skb::now();
    let found = find_backend(ctx.as_ptr(), config, packet, ingress, now);
    if found.failed() || found.value() == 0 {
        return found;
    }
    if packet.has_more_fragments() {
        fragment::remember(packet, End::Destination, now);
    }
    rewrite::both::<F>(ctx, packet, End::Destination)
}

/// Finds the backend for a packet with ports: returns 1 if it is for a Service or needs another source port ([`shared_port`]), with
/// [`Packet::new_addr`] and its port set, and the connection tracked. `ctx` is that of tc or XDP.
#[inline(always)]
pub(crate) fn find_backend(
    ctx: *mut c_void,
    config: &Config,
    packet: &mut Packet,
    ingress: Ingress,
    now: u32,
) -> Packed {
    if existing(packet, now) != 0 {
        return Packed::ok(1);
    }
    let origin = if let Ingress::Uplink(origin) = ingress { origin } else { Origin::Cluster };
    skb::lend(packet);
    let choice = dnat_choose(origin);
    if choice != choice::NOT_A_SERVICE && own_flows::is_answer(ctx, packet, now) != 0 {
        return Packed::ok(0);
    }
    let shares_port = match choice {
        choice::BACKEND => {
            if !remote::admits(&packet.chosen.backend) {
                dnat_choose_other(origin);
            }
            shared_port::with_direct_connection(ctx, packet, matches!(ingress, Ingress::Pod).into())
        }
        choice::NOT_A_SERVICE if shared_port::with_service_connection(packet) != 0 => {
            choose_destination(packet);
            1
        }
        choice::NOT_A_SERVICE => return Packed::ok(0),
        reason => return Packed::err(refusal(reason)),
    };
    track(ctx, config, packet, shares_port)
}

/// Sets [`Packet::chosen`] to the packet's own destination, as a backend of no Service.
#[inline(always)]
pub(crate) fn choose_destination(packet: &mut Packet) {
    let backend = Backend { addr: packet.tuple.dst, port: packet.tuple.dport, ..Backend::default() };
    packet.chosen = SelectedBackend { id: 0, backend };
}

/// Results of [`dnat_choose`].
mod choice {
    pub(super) const NOT_A_SERVICE: u32 = 0;
    pub(super) const BACKEND: u32 = 1;
    pub(super) const NO_BACKEND: u32 = 2;
    pub(super) const NO_LOCAL_BACKEND: u32 = 3;
    pub(super) const OUT_OF_RANGE: u32 = 4;
}

#[inline(always)]
const fn refusal(result: u32) -> DropReason {
    match result {
        choice::NO_LOCAL_BACKEND => DropReason::NoLocalBackend,
        choice::OUT_OF_RANGE => DropReason::SourceRange,
        _ => DropReason::NoBackend,
    }
}

/// [`balance::select_backend`] for the lent packet. Sets [`Packet::chosen`].
#[unsafe(no_mangle)]
#[inline(never)]
fn dnat_choose(origin: Origin) -> u32 {
    let Some(packet) = skb::lent() else { return choice::NO_BACKEND };
    let (tuple, client) = (&packet.tuple, Client { packet, origin });
    match balance::select_backend(&tuple.dst, tuple.dport, tuple.proto, &client) {
        Selection::NotAService => choice::NOT_A_SERVICE,
        Selection::NoBackend => choice::NO_BACKEND,
        Selection::NoLocalBackend => choice::NO_LOCAL_BACKEND,
        Selection::SourceNotAllowed => choice::OUT_OF_RANGE,
        Selection::Backend(found) => {
            packet.chosen = found;
            choice::BACKEND
        }
    }
}

/// [`balance::replace_excluded`] for [`Packet::chosen`] of the lent packet.
#[unsafe(no_mangle)]
#[inline(never)]
fn dnat_choose_other(origin: Origin) -> u32 {
    let Some(packet) = skb::lent() else { return 0 };
    let (tuple, mut chosen) = (&packet.tuple, packet.chosen);
    balance::replace_excluded(&tuple.dst, tuple.dport, tuple.proto, &Client { packet, origin }, &mut chosen);
    packet.chosen = chosen;
    0
}

/// DNAT of packets without ports: later fragments, and ICMP errors about replies.
#[inline(always)]
pub(crate) fn to_backend_without_ports<F: Family>(ctx: &TcContext, packet: &mut Packet) -> Packed {
    if !packet.is_later_fragment() {
        return icmp_error::inbound::<F>(ctx, packet, CtKind::Service);
    }
    if fragment::find(packet, End::Destination) == 0 {
        return Packed::ok(0);
    }
    rewrite::packed(rewrite::address::<F>(ctx, packet, End::Destination))
}

/// Looks up the backend of an existing connection. An established connection keeps its backend when the Service loses
/// or excludes it; datagrams, and new connections that reuse the ports of an old one, do not.
///
/// Returns 1 and sets [`Packet::new_addr`] and its port, or 0 if the connection is not tracked.
#[inline(never)]
fn existing(packet: &mut Packet, now: u32) -> u32 {
    packet.key = packet.tuple.key(CtKind::Service);
    let Some(entry) = CONNTRACK.get_ptr_mut(&packet.key) else { return 0 };
    // SAFETY: elements are replaced as a whole; two CPUs may write times and bits, and either value is right.
    unsafe {
        if (*entry).expired(packet.tuple.proto, now) {
            return 0;
        }
        let is_direct = (*entry).service == 0 && (*entry).other_port != 0;
        let may_move = packet.opens() && !is_direct && !(*entry).ignores_syn();
        if may_move && !balance::is_kept((*entry).backend, (*entry).service) {
            return 0;
        }
        packet.new_addr = (*entry).addr;
        packet.new_port = (*entry).port;
        packet.other_port = (*entry).other_port;
        packet.key = reply_key(packet, (*entry).other_port_of(packet.tuple.sport));
        let old = (*entry).state;
        let (mut known, mut unknown) = (old, 0);
        packet.direct_return = 0;
        match CONNTRACK.get_ptr_mut(&packet.key) {
            Some(reply) if belongs_to(&*reply, packet.key.dport, &packet.tuple) => {
                (*reply).touch(now);
                if (*reply).state & state::DIRECT_RETURN != 0 {
                    packet.direct_return = 1;
                    // Replies do not pass this node. A client that continues has received one. When it closes, the
                    // connection must not wait for the server to close, and a SYN may be that of a new one.
                    let is_syn = packet.tcp_flags & tcp_flags::SYN != 0;
                    known = if is_syn {
                        known & !state::CLIENT_POSITION
                    } else {
                        known & !state::ASKED_AGAIN | state::REPLIED
                    };
                    unknown = state::CLIENT_FIN;
                }
            }
            // The entry belongs to another connection, which replaced this one after it had expired.
            Some(_) => return 0,
            None => {
                packet.entry = reply_entry(packet, (*entry).service, (*entry).owner, now);
                if conntrack::put(&packet.key, &packet.entry) == 0 {
                    return 0;
                }
            }
        }
        let next = conntrack::next_state(packet, known, &raw mut (*entry).created, Sender::Client);
        (*entry).change(old, next & !unknown, now);
    }
    1
}

/// Whether a packet is a SYN for an open connection to a Service. [`existing`] must see it only once.
#[inline(never)]
pub(crate) fn asks_again(packet: &mut Packet) -> u32 {
    if packet.tuple.proto != proto::TCP || !packet.opens() {
        return 0;
    }
    packet.key = packet.tuple.key(CtKind::Service);
    // SAFETY: as in `existing`.
    u32::from(unsafe { CONNTRACK.get(&packet.key) }.is_some_and(CtEntry::ignores_syn))
}

/// Returns 1 for a packet with ports whose connection to a Service has no entry, else 0.
#[inline(never)]
pub(crate) fn is_untracked(packet: &Packet) -> u32 {
    u32::from(packet.has_ports() && CONNTRACK.get_ptr(packet.tuple.key(CtKind::Service)).is_none())
}

/// Tracks a new connection to [`Packet::chosen`] in both directions, and sets its destination. Returns 1. With `shares_port`, the
/// connection gets another source port. Otherwise a backend with Service 0 was selected by another node (direct server return).
#[inline(never)]
pub(crate) fn track(ctx: *mut c_void, config: &Config, packet: &mut Packet, shares_port: u32) -> Packed {
    let is_shared = prepare(packet) | shares_port;
    if !conntrack::admits(packet.entry.owner) {
        return Packed::err(DropReason::TableFull);
    }
    if is_shared != 0 {
        // An SCTP checksum can be updated for one port only, and another node expects this port.
        if packet.tuple.proto == proto::SCTP || packet.chosen.backend.service == 0 && shares_port == 0 {
            return Packed::err(DropReason::TupleInUse);
        }
        packet.entry.other_port = packet.tuple.sport;
        match ports::allocate(ctx, config, packet).unpack() {
            Ok(port) => packet.other_port = port as u16,
            Err(DropReason::NoPort) => return Packed::err(DropReason::TupleInUse),
            Err(reason) => return Packed::err(reason),
        }
    } else if conntrack::put(&packet.key, &packet.entry) == 0 {
        return Packed::err(DropReason::TableFull);
    }
    add_forward_entry(packet)
}

/// Sets a packet's destination, and the key and entry for its replies. Returns 1 if another connection through a Service has that key.
#[inline(never)]
fn prepare(packet: &mut Packet) -> u32 {
    let backend = &packet.chosen.backend;
    packet.new_addr = backend.addr;
    packet.new_port = backend.port;
    packet.other_port = 0;
    packet.direct_return = 0;
    let server = match backend.service {
        0 => shares::pod_or(&backend.addr, Owner::NODE),
        service => Owner::service(service),
    };
    let (owner, now) = (shares::pod_or(&packet.tuple.src, server), skb::now());
    packet.key = reply_key(packet, packet.tuple.sport);
    packet.entry = reply_entry(packet, backend.service, owner, now);
    u32::from(other_connection(&packet.tuple, &packet.key, now).is_some())
}

/// Completes [`track`] after the reply entry was added. Returns 1.
#[inline(never)]
fn add_forward_entry(packet: &mut Packet) -> Packed {
    let entry = &mut packet.entry;
    (entry.addr, entry.port, entry.other_port) = (packet.new_addr, packet.new_port, packet.other_port);
    (entry.backend, entry.state) = (packet.chosen.id, state::OPENING);
    if conntrack::put(&packet.tuple.key(CtKind::Service), entry) == 0 {
        conntrack::remove(&packet.key);
        return Packed::err(DropReason::TableFull);
    }
    if let Some(endpoint) = ENDPOINTS.get_ptr_mut(&packet.tuple.src) {
        // SAFETY: this bit is only ever set.
        unsafe { (*endpoint).flags |= endpoint_flags::TRACKED };
    }
    packet.is_first = 1;
    Packed::ok(1)
}

/// Restores the Service's address in a reply from a backend. Returns 1 for such a reply, else 0.
#[inline(never)]
pub(crate) fn from_backend<F: Family>(ctx: &TcContext, packet: &mut Packet) -> Packed {
    if !packet.has_ports() {
        return from_backend_without_ports::<F>(ctx, packet);
    }
    let now = skb::now();
    if !is_reply(packet, now) {
        return Packed::ok(0);
    }
    if packet.has_more_fragments() {
        fragment::remember(packet, End::Source, now);
    }
    rewrite::both::<F>(ctx, packet, End::Source)
}

/// Whether this is a reply from a backend; sets the Service's address and port as the new source.
#[inline(always)]
pub(crate) fn is_reply(packet: &mut Packet, now: u32) -> bool {
    packet.key = packet.tuple.key(CtKind::ServiceReply);
    update(packet, Sender::Server, now)
}

/// Whether this is a packet to a backend with tracked replies; sets the same fields as [`is_reply`].
#[inline(always)]
pub(crate) fn has_tracked_replies(packet: &mut Packet, now: u32) -> bool {
    packet.key = packet.tuple.reply_key(CtKind::ServiceReply);
    update(packet, Sender::Client, now)
}

/// Looks up a connection by [`Packet::key`], that of its replies, and updates its state after a packet of this side.
#[inline(always)]
fn update(packet: &mut Packet, sender: Sender, now: u32) -> bool {
    let tuple = &packet.tuple;
    let Some(entry) = CONNTRACK.get_ptr_mut(&packet.key) else { return false };
    // SAFETY: as in `existing`.
    let client = unsafe {
        packet.new_addr = (*entry).addr;
        packet.new_port = (*entry).port;
        packet.other_port = (*entry).other_port;
        client_key(&packet.key, &*entry)
    };
    if let Some(forward) = CONNTRACK.get_ptr_mut(&client) {
        // SAFETY: as in `existing`.
        unsafe {
            if (*forward).expired(tuple.proto, now) {
                return false;
            }
            // A SYN or a datagram may have moved the connection away from this backend.
            if !(*forward).addr.is(&packet.key.src) || (*forward).port != packet.key.sport {
                return sender == Sender::Server;
            }
            if matches!(sender, Sender::Server) && (*forward).is_followed_by(packet.tcp_flags) {
                conntrack::remove(&client);
                conntrack::remove(&packet.key);
                return false;
            }
            let is_awaited = tuple.proto == proto::UDP || (*forward).state & state::REPLIED == 0;
            if matches!(sender, Sender::Server) && is_awaited {
                remote::heard(&tuple.src);
            }
            let own = if sender == Sender::Client { forward } else { entry };
            conntrack::record(forward, &raw mut (*own).created, packet, sender, now);
        }
    }
    // SAFETY: as in `existing`.
    unsafe { (*entry).touch(now) };
    true
}

/// Restores the Service's address in packets without ports: later fragments, and ICMP errors about a client's packets.
#[inline(always)]
pub(crate) fn from_backend_without_ports<F: Family>(ctx: &TcContext, packet: &mut Packet) -> Packed {
    if !packet.is_later_fragment() {
        return icmp_error::outbound::<F>(ctx, packet, CtKind::ServiceReply);
    }
    if fragment::find(packet, End::Source) == 0 {
        return Packed::ok(0);
    }
    if packet.new_addr.is_zero() {
        return Packed::ok(1);
    }
    rewrite::packed(rewrite::address::<F>(ctx, packet, End::Source))
}

/// The reply entry of a packet to a backend, if this node translated its destination.
#[inline(always)]
pub(crate) fn reply_entry_of(tuple: &Tuple) -> Option<*mut CtEntry> {
    CONNTRACK.get_ptr_mut(tuple.reply_key(CtKind::ServiceReply))
}
