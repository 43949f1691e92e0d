//! TCP connections of the node's sockets: counts them in `EDGES` when they are established, fail and end. Packets do not
//! pass here.
//!
//! Each connection is counted once in the cluster: by the client's socket, or by the server's if the client is outside.
//! The program asks the kernel for the end of these connections only, with flags that the kernel keeps for each socket. A server's
//! socket whose connection the client counts adds only the segments that it sends again.

use aya_ebpf::bindings::{
    BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB, BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB, BPF_SOCK_OPS_RETRANS_CB,
    BPF_SOCK_OPS_RETRANS_CB_FLAG, BPF_SOCK_OPS_RTO_CB_FLAG, BPF_SOCK_OPS_STATE_CB,
    BPF_SOCK_OPS_STATE_CB_FLAG, BPF_SOCK_OPS_TCP_CONNECT_CB, bpf_sock_ops,
};
use aya_ebpf::helpers::{bpf_get_netns_cookie, bpf_get_socket_cookie, bpf_sock_ops_cb_flags_set};
use aya_ebpf::macros::sock_ops;
use aya_ebpf::programs::SockOpsContext;
use skep_abi::socket::frontend_flags;
use skep_abi::stream::{micros, payload, tcp_state};
use skep_abi::{
    Addr, Config, CtEntry, CtKey, CtKind, EdgeKey, Event, EventKind, Frontend, Owner, SocketPeer, Stream,
    config::flags, ipv6, packet, proto, snat,
};

use crate::maps::{
    CONNTRACK, ENDPOINTS, NAMESPACES, NODE_ADDRS, NODES, PODS_CGROUP, STREAMS, config, has_netns_cookie,
};
use crate::{edge, event, pod_ranges, remote, shares, socket_peers};

/// Result of the program: the kernel continues with its own defaults.
const CONTINUE: u32 = 1;

/// Flags of a socket that has opened a connection which is counted. The second one asks for a callback when a segment is sent
/// again. It is also a mark, because other programs may ask for the states of any socket.
const CLIENT: u32 = BPF_SOCK_OPS_STATE_CB_FLAG | BPF_SOCK_OPS_RETRANS_CB_FLAG;
/// Flags of one that has accepted such a connection. Its mark asks for a callback at each retransmission timeout.
const SERVER: u32 = BPF_SOCK_OPS_STATE_CB_FLAG | BPF_SOCK_OPS_RTO_CB_FLAG;
/// Flags of one that has accepted a connection which the client counts.
const RESPONDER: u32 = BPF_SOCK_OPS_RETRANS_CB_FLAG | BPF_SOCK_OPS_RTO_CB_FLAG;

/// A field of the context. Volatile, so that the compiler keeps the access widths that the verifier accepts.
macro_rules! field {
    ($ops:expr, $($field:tt)+) => {
        // SAFETY: the context is valid for the program's run.
        unsafe { (&raw const (*$ops).$($field)+).read_volatile() }
    };
}

/// All TCP sockets. (Each callback has a function of its own: the compiler would merge branches that read different fields
/// of the context, which the verifier refuses.)
#[sock_ops]
fn skep_stream(ctx: SockOpsContext) -> u32 {
    let ops = ctx.ops;
    match field!(ops, op) {
        BPF_SOCK_OPS_TCP_CONNECT_CB => connecting(ops),
        BPF_SOCK_OPS_ACTIVE_ESTABLISHED_CB => connected(ops),
        BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB => accepted(ops),
        BPF_SOCK_OPS_STATE_CB => state_changed(ops),
        BPF_SOCK_OPS_RETRANS_CB => retransmitting(ops),
        _ => {}
    }
    CONTINUE
}

/// The two ends of a connection. Ports are in network byte order.
struct Ends {
    local: Addr,
    local_port: u16,
    remote: Addr,
    remote_port: u16,
}

impl Ends {
    /// Reads them. For IPv4, too, the kernel has the addresses in the fields for IPv6, in their v4-mapped form.
    #[inline(always)]
    fn read(ops: *const bpf_sock_ops) -> Self {
        let local = [
            field!(ops, local_ip6[0]),
            field!(ops, local_ip6[1]),
            field!(ops, local_ip6[2]),
            field!(ops, local_ip6[3]),
        ];
        let remote = [
            field!(ops, remote_ip6[0]),
            field!(ops, remote_ip6[1]),
            field!(ops, remote_ip6[2]),
            field!(ops, remote_ip6[3]),
        ];
        Self {
            local: Addr { words: local },
            // In the machine's byte order, while the other one is the upper half of a word in network byte order.
            local_port: (field!(ops, local_port) as u16).to_be(),
            remote: Addr { words: remote },
            remote_port: (field!(ops, remote_port) >> 16) as u16,
        }
    }

    /// The edge of a connection that the local socket has opened.
    #[inline(always)]
    fn outbound(&self, service: u32) -> EdgeKey {
        let (client, server, port) = (self.local, self.remote, self.remote_port);
        EdgeKey { client, server, service, port, proto: proto::TCP, pad: 0 }
    }

    /// The edge of a connection that the local socket has accepted.
    #[inline(always)]
    fn inbound(&self) -> EdgeKey {
        let (client, server, port) = (self.remote, self.local, self.local_port);
        let key = CtKey::new(CtKind::ServiceReply, server, client, port, self.remote_port, proto::TCP);
        // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
        let service = unsafe { CONNTRACK.get(&key) }.map_or(0, |entry| entry.service);
        EdgeKey { client, server, service, port, proto: proto::TCP, pad: 0 }
    }
}

/// The local socket is about to connect.
#[inline(never)]
fn connecting(ops: *mut bpf_sock_ops) {
    let ends = Ends::read(ops);
    let flags = field!(ops, bpf_sock_ops_cb_flags);
    let Some(config) = config() else { return };
    if is_loopback(&ends.remote) {
        return;
    }
    // SAFETY: the helper takes the context.
    let cookie = unsafe { bpf_get_socket_cookie(ops.cast()) };
    let service = service_of(cookie, &ends);
    // A socket whose address `connect` has replaced is in scope.
    if service == 0 && (is_internal(config, &ends) || !is_in_scope(ops, config)) {
        return;
    }
    if service == 0 {
        remote::send_unless_excluded(&ends.remote);
    }
    remember(Stream { cookie, service, began: micros(event::now()) });
    // SAFETY: the helper takes the context.
    unsafe { bpf_sock_ops_cb_flags_set(ops, (flags | CLIENT) as i32) };
}

/// The server has accepted the connection that the local socket opens.
#[inline(never)]
fn connected(ops: *mut bpf_sock_ops) {
    let ends = Ends::read(ops);
    let (flags, rtt) = (field!(ops, bpf_sock_ops_cb_flags), field!(ops, srtt_us) >> 3);
    let retransmitted = field!(ops, total_retrans);
    if flags & CLIENT != CLIENT {
        return;
    }
    remote::heard(&ends.remote);
    // SAFETY: the helper takes the context.
    let Some(element) = find(unsafe { bpf_get_socket_cookie(ops.cast()) }) else { return };
    // SAFETY: the element belongs to this socket, whose callbacks do not run at the same time.
    let stream = unsafe { *element };
    if stream.service == 0 {
        // SAFETY: as above. The end of the connection does not need it.
        unsafe { (*element).cookie = 0 };
    }
    let at = event::now();
    let mut opened = report(EventKind::Opened, at, ends.outbound(stream.service), ends.local_port);
    opened.connect_micros = stream.age(micros(at));
    opened.rtt_micros = rtt;
    opened.retransmitted = retransmitted;
    if stream.service == 0 {
        find_backend(&mut opened, stream.cookie);
    }
    edge::record(&opened);
}

/// The local socket sends a segment again.
#[inline(never)]
fn retransmitting(ops: *mut bpf_sock_ops) {
    let ends = Ends::read(ops);
    let (flags, segments) = (field!(ops, bpf_sock_ops_cb_flags), field!(ops, __bindgen_anon_1.args[1]));
    if flags & RESPONDER != RESPONDER {
        remote::missed(&ends.remote);
    } else if is_responder(ops) {
        edge::retransmitted(&ends.inbound(), segments);
    }
}

/// Whether a socket with the flags of [`RESPONDER`] is one. It may be a [`SERVER`] with a flag of another program.
#[inline(never)]
fn is_responder(ops: *mut bpf_sock_ops) -> bool {
    let ends = Ends::read(ops);
    config().is_some_and(|config| !is_from_outside(config, &ends))
}

/// The local socket has accepted a connection.
#[inline(never)]
fn accepted(ops: *mut bpf_sock_ops) {
    let ends = Ends::read(ops);
    let (flags, rtt) = (field!(ops, bpf_sock_ops_cb_flags), field!(ops, srtt_us) >> 3);
    let retransmitted = field!(ops, total_retrans);
    let Some(config) = config() else { return };
    if is_loopback(&ends.remote) || is_link_local(&ends.remote) || !is_in_scope(ops, config) {
        return;
    }
    if !is_from_outside(config, &ends) {
        if !ends.local.is(&ends.remote) {
            // SAFETY: the helper takes the context.
            unsafe { bpf_sock_ops_cb_flags_set(ops, (flags | RESPONDER) as i32) };
        }
        return;
    }
    let key = ends.inbound();
    // A pod of another node that uses a node port of this one is counted there.
    // SAFETY: the value is not read.
    if key.service != 0 && unsafe { NODES.get(&key.client) }.is_some() {
        return;
    }
    // SAFETY: the helper takes the context.
    unsafe { bpf_sock_ops_cb_flags_set(ops, (flags | SERVER) as i32) };
    let opened = report(EventKind::Opened, event::now(), key, ends.remote_port);
    edge::record(&Event { connect_micros: rtt, rtt_micros: rtt, retransmitted, ..opened });
}

/// The state of a socket with flags of this program changes.
#[inline(never)]
fn state_changed(ops: *mut bpf_sock_ops) {
    let (state, next) = (field!(ops, __bindgen_anon_1.args[0]), field!(ops, __bindgen_anon_1.args[1]));
    let flags = field!(ops, bpf_sock_ops_cb_flags);
    if next != tcp_state::CLOSE || flags & RESPONDER == RESPONDER && is_responder(ops) {
        return;
    }
    if flags & SERVER == SERVER {
        server_closed(ops, state);
    } else if flags & CLIENT == CLIENT {
        client_closed(ops, state);
    }
}

/// A connection has ended that the local socket opened, or tried to open.
#[inline(never)]
fn client_closed(ops: *mut bpf_sock_ops, state: u32) {
    let ends = Ends::read(ops);
    let (rtt, retransmitted) = (field!(ops, srtt_us) >> 3, field!(ops, total_retrans));
    let (acknowledged, received) = (field!(ops, bytes_acked), field!(ops, bytes_received));
    let answers = field!(ops, segs_in);
    // SAFETY: the helper takes the context.
    let cookie = unsafe { bpf_get_socket_cookie(ops.cast()) };
    let element = find(cookie);
    // No hook runs when the kernel closes a socket of its own, such as a subflow of MPTCP.
    socket_peers::forget(cookie);
    // The socket may have its flags from an earlier connection.
    if is_loopback(&ends.remote) || state == tcp_state::SYN_SENT && element.is_none() {
        return;
    }
    let at = event::now();
    let (mut service, mut age) = (0, 0);
    if let Some(element) = element {
        // SAFETY: as in `connected`.
        let stream = unsafe { *element };
        (service, age) = (stream.service, stream.age(micros(at)));
        // SAFETY: as above.
        unsafe { (*element).cookie = 0 };
    }
    let mut ended = report(EventKind::Closed, at, ends.outbound(service), ends.local_port);
    if service == 0 {
        find_backend(&mut ended, 0);
    }
    ended.rtt_micros = rtt;
    ended.retransmitted = retransmitted;
    if state == tcp_state::SYN_SENT {
        ended.kind = EventKind::Failed as u8;
        ended.connect_micros = age;
        ended.answers = answers;
    } else {
        (ended.sent, ended.received) = payload(acknowledged, received, state, true);
        ended.reason = reason_of_end(state);
    }
    edge::record(&ended);
}

/// A connection has ended that the local socket accepted.
#[inline(never)]
fn server_closed(ops: *mut bpf_sock_ops, state: u32) {
    let ends = Ends::read(ops);
    let (rtt, retransmitted) = (field!(ops, srtt_us) >> 3, field!(ops, total_retrans));
    let (acknowledged, received) = (field!(ops, bytes_acked), field!(ops, bytes_received));
    // The server sends what the client receives.
    let (received, sent) = payload(acknowledged, received, state, false);
    let ended = report(EventKind::Closed, event::now(), ends.inbound(), ends.remote_port);
    edge::record(&Event {
        reason: reason_of_end(state),
        sent,
        received,
        rtt_micros: rtt,
        retransmitted,
        ..ended
    });
}

/// [`Event::reason`] of an established connection that has ended in this state.
#[inline(always)]
fn reason_of_end(state: u32) -> u8 {
    if state == tcp_state::ESTABLISHED { Event::RESET } else { 0 }
}

/// Sets the server and the Service of a connection whose packets get DNAT: its socket is connected to the Service's
/// address. With the cookie of that socket, also stores both for the agent, which aborts sockets of removed endpoints.
#[inline(never)]
fn find_backend(connection: &mut Event, cookie: u64) {
    let Some(config) = config() else { return };
    let edge = &mut connection.edge;
    // Packets to pods have no other destination.
    if pod_ranges::contain(config, &edge.server) {
        return;
    }
    let port = connection.client_port;
    let key = CtKey::new(CtKind::Service, edge.client, edge.server, port, edge.port, proto::TCP);
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let Some(entry) = (unsafe { CONNTRACK.get(&key) }) else { return };
    if cookie != 0 {
        keep_backend(cookie, edge, entry);
    }
    edge.server = entry.addr;
    edge.port = entry.port;
    edge.service = entry.service;
}

#[inline(never)]
fn keep_backend(cookie: u64, edge: &EdgeKey, entry: &CtEntry) {
    let flags = frontend_flags::BY_PACKET;
    let frontend = Frontend { addr: edge.server, port: edge.port, flags, service: entry.service };
    let owner = shares::pod_or(&edge.client, Owner::NODE);
    socket_peers::store(
        cookie,
        &SocketPeer { addr: entry.addr, port: entry.port, owner, backend: entry.backend, frontend },
    );
}

/// What happened to a connection, without figures.
#[inline(always)]
fn report(kind: EventKind, at: u64, edge: EdgeKey, client_port: u16) -> Event {
    Event {
        at,
        edge,
        client_port,
        kind: kind as u8,
        reason: 0,
        ifindex: 0,
        sent: 0,
        received: 0,
        connect_micros: 0,
        rtt_micros: 0,
        retransmitted: 0,
        answers: 0,
    }
}

/// Whether the socket is the node's or a pod's, as for the translation of Services ([`flags::ONLY_PODS`]). True where the
/// program cannot tell: before Linux 5.15, and beside another CNI plugin, whose pods are known by their processes.
#[inline(always)]
fn is_in_scope(ops: *mut bpf_sock_ops, config: &Config) -> bool {
    if config.flags & flags::ONLY_PODS == 0 || !has_netns_cookie() {
        return true;
    }
    // SAFETY: the helper takes the context.
    let netns = unsafe { bpf_get_netns_cookie(ops.cast()) };
    // SAFETY: the value is not read.
    let is_pod = || unsafe { NAMESPACES.get(netns) }.is_some();
    netns == config.netns_cookie || PODS_CGROUP.get(0).is_some_and(|cgroup| *cgroup != 0) || is_pod()
}

/// Whether a connection without a Service stays within a pod or the node, or leads from the node to its own pod, as probes
/// do.
#[inline(always)]
fn is_internal(config: &Config, ends: &Ends) -> bool {
    // SAFETY: the value is not read.
    let is_own_pod = || unsafe { ENDPOINTS.get(&ends.remote) }.is_some();
    ends.local.is(&ends.remote) || !pod_ranges::contain(config, &ends.local) && is_own_pod()
}

/// Whether the remote end is a client outside the cluster. All others count their connections themselves. Clients that
/// reach a pod through another node have that node's address, and a port for SNAT.
#[inline(always)]
fn is_from_outside(config: &Config, ends: &Ends) -> bool {
    let client = &ends.remote;
    let has_snat_port =
        snat::has_port(config, u16::from_be(ends.remote_port)) && pod_ranges::contain(config, &ends.local);
    let is_from_pod = pod_ranges::contain(config, client);
    // Most clients are pods, which need no lookup.
    if is_from_pod && !has_snat_port {
        return false;
    }
    // SAFETY: the values are not read.
    unsafe {
        NODE_ADDRS.get(client).is_none()
            && if NODES.get(client).is_some() { has_snat_port } else { !is_from_pod }
    }
}

#[inline(always)]
fn is_loopback(addr: &Addr) -> bool {
    match addr.as_v4() {
        Some(word) => packet::is_loopback(word),
        None => addr.words[0] | addr.words[1] | addr.words[2] == 0 && addr.words[3] == 1_u32.to_be(),
    }
}

/// Whether it is the address of the node for its own pods, or of a pod for its node.
#[inline(always)]
fn is_link_local(addr: &Addr) -> bool {
    match addr.as_v4() {
        Some(word) => u32::from_be(word) >> 16 == 0xa9fe, // 169.254.0.0/16
        None => ipv6::is_link_local(addr),
    }
}

/// [`skep_abi::Service::id`] of the Service whose address `connect` has replaced by that of the remote end; zero if it was
/// none.
#[inline(always)]
fn service_of(cookie: u64, ends: &Ends) -> u32 {
    socket_peers::front_end(cookie, &ends.remote, ends.remote_port).map_or(0, |frontend| frontend.service)
}

/// Stores a connection in a free element of `STREAMS`, or in place of another one.
#[inline(always)]
fn remember(stream: Stream) {
    let last = Stream::ATTEMPTS - 1;
    for attempt in 0..=last {
        let Some(element) = STREAMS.get_ptr_mut(Stream::index(stream.cookie, attempt)) else { return };
        // SAFETY: the pointer is that of an element. Of two sockets that find it free at the same time, one loses it; their
        // cookies would have to be far apart.
        unsafe {
            let user = (*element).cookie;
            let is_free = user == 0 || user == stream.cookie;
            if is_free || attempt == last {
                if !is_free {
                    event::omit();
                }
                return element.write(stream);
            }
        }
    }
}

/// The element of a socket's connection.
#[inline(always)]
fn find(cookie: u64) -> Option<*mut Stream> {
    for attempt in 0..Stream::ATTEMPTS {
        let element = STREAMS.get_ptr_mut(Stream::index(cookie, attempt))?;
        // SAFETY: the pointer is that of an element.
        if unsafe { (*element).cookie } == cookie {
            return Some(element);
        }
    }
    None
}
