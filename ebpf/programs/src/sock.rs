//! Shared by the socket hooks: reads and replaces the address of a call, and selects backends.

use aya_ebpf::EbpfContext;
use aya_ebpf::bindings::{BPF_TCP_ESTABLISHED, bpf_sock_addr};
use aya_ebpf::helpers::{
    bpf_get_current_ancestor_cgroup_id, bpf_get_netns_cookie, bpf_get_socket_cookie, bpf_set_retval,
};
use aya_ebpf::programs::SockAddrContext;
use skep_abi::config::flags;
use skep_abi::packet::is_loopback;
use skep_abi::service::Origin;
use skep_abi::socket::frontend_flags;
use skep_abi::{Addr, AffinityKey, Frontend, SocketPeer, proto};

use crate::balance::{self, Selection};
use crate::selected::SelectedBackend;
use crate::{drops, edge, maps, own_flows, record, remote, socket_peers};

/// Hook result: the call continues.
pub(crate) const ALLOW: i32 = 1;
/// Hook result: the call fails.
pub(crate) const DENY: i32 = 0;

/// Address family of a hook; each program handles one.
#[derive(Clone, Copy)]
pub(crate) enum Family {
    V4,
    V6,
}

/// Protocol number of MPTCP sockets (`IPPROTO_MPTCP`), whose subflows are TCP.
const MPTCP: u32 = 262;

/// The address in the call. Volatile, so that the compiler keeps the access widths that the verifier accepts for this
/// context.
#[inline(always)]
pub(crate) fn read(ctx: &SockAddrContext, family: Family) -> (Addr, u16) {
    let sa: *mut bpf_sock_addr = ctx.sock_addr;
    // SAFETY: the context is valid for the program's run, and these fields are readable in every hook here.
    unsafe {
        let port = (&raw const (*sa).user_port).read_volatile() as u16;
        let addr = match family {
            Family::V4 => Addr::v4((&raw const (*sa).user_ip4).read_volatile()),
            Family::V6 => {
                let word = |i: usize| (&raw const (*sa).user_ip6[i]).read_volatile();
                Addr { words: [word(0), word(1), word(2), word(3)] }
            }
        };
        (addr, port)
    }
}

/// Replaces the address in the call. For an IPv4 hook `addr` must be v4-mapped; nothing is written otherwise.
#[inline(always)]
pub(crate) fn write(ctx: &SockAddrContext, family: Family, addr: &Addr, port: u16) {
    let sa: *mut bpf_sock_addr = ctx.sock_addr;
    // SAFETY: as in `read`, and the fields are writable.
    unsafe {
        match family {
            Family::V4 => {
                let Some(word) = addr.as_v4() else { return };
                (&raw mut (*sa).user_ip4).write_volatile(word);
            }
            Family::V6 => {
                (&raw mut (*sa).user_ip6[0]).write_volatile(addr.words[0]);
                (&raw mut (*sa).user_ip6[1]).write_volatile(addr.words[1]);
                (&raw mut (*sa).user_ip6[2]).write_volatile(addr.words[2]);
                (&raw mut (*sa).user_ip6[3]).write_volatile(addr.words[3]);
            }
        }
        (&raw mut (*sa).user_port).write_volatile(u32::from(port));
    }
}

/// The socket's protocol, if Services can have it.
#[inline(always)]
pub(crate) fn protocol(ctx: &SockAddrContext) -> Option<u8> {
    // SAFETY: as in `read`.
    let number = unsafe { (&raw const (*ctx.sock_addr).protocol).read_volatile() };
    match number {
        MPTCP => Some(proto::TCP),
        n if n == proto::TCP as u32 => Some(proto::TCP),
        n if n == proto::UDP as u32 => Some(proto::UDP),
        _ => None,
    }
}

/// The socket's cookie.
#[inline(always)]
pub(crate) fn cookie(ctx: &SockAddrContext) -> u64 {
    // SAFETY: the helper takes the context.
    unsafe { bpf_get_socket_cookie(ctx.as_ptr()) }
}

/// The cookie of the socket's network namespace.
#[inline(always)]
pub(crate) fn netns(ctx: &SockAddrContext) -> u64 {
    // SAFETY: the helper takes the context.
    unsafe { bpf_get_netns_cookie(ctx.as_ptr()) }
}

/// Whether a UDP socket is connected.
#[inline(always)]
pub(crate) fn is_connected(ctx: &SockAddrContext) -> bool {
    // SAFETY: as in `read`; the context always has a socket.
    unsafe { (*(*ctx.sock_addr).__bindgen_anon_1.sk).state == BPF_TCP_ESTABLISHED }
}

/// The socket's own port, in network byte order; zero if it has none yet.
#[inline(always)]
fn own_port(ctx: &SockAddrContext) -> u16 {
    // SAFETY: as above.
    (unsafe { (*(*ctx.sock_addr).__bindgen_anon_1.sk).src_port } as u16).to_be()
}

/// Whether the socket is in the node's network namespace.
#[inline(always)]
fn is_of_node(ctx: &SockAddrContext) -> bool {
    maps::config().is_some_and(|config| config.netns_cookie != 0 && netns(ctx) == config.netns_cookie)
}

/// The client of a socket call.
struct Client<'a> {
    ctx: &'a SockAddrContext,
    /// Whether it is in the node's network namespace.
    of_node: bool,
    /// Whether it connects to an IPv4 address.
    v4: bool,
    /// Whether the socket of a pod keeps the Service's address, so that its packets get DNAT.
    is_left_to_tc: bool,
}

impl balance::Client for Client<'_> {
    #[inline(always)]
    fn origin(&self) -> Origin {
        Origin::Cluster
    }

    #[inline(always)]
    fn key(&self) -> Addr {
        AffinityKey::netns(netns(self.ctx))
    }

    /// `None` for pods: the call does not contain their address, so their packets are checked instead.
    #[inline(always)]
    fn addr(&self) -> Option<Addr> {
        match (maps::config(), self.of_node) {
            (Some(config), true) if self.v4 => Some(Addr::v4(config.node_addr)),
            (Some(config), true) => Some(config.node_addr6),
            _ => None,
        }
    }

    #[inline(always)]
    fn is_node(&self, addr: &Addr) -> bool {
        if let Some(word) = addr.as_v4()
            && is_loopback(word)
        {
            return self.of_node;
        }
        balance::is_node_addr(addr)
    }

    /// The node's own addresses mean the node for all clients, so that containers outside the cluster reach NodePorts.
    #[inline(always)]
    fn has_service_at(&self, addr: &Addr) -> bool {
        if self.of_node {
            return true;
        }
        let netns = netns(self.ctx);
        !is_translated_by_packet(netns, self.is_left_to_tc) && (is_pod(netns) || self.is_node(addr))
    }
}

/// Whether packets from a network namespace get DNAT at tc instead.
#[inline(never)]
fn is_translated_by_packet(netns: u64, for_all_pods: bool) -> bool {
    if for_all_pods { maps::NAMESPACES.get_ptr(netns) } else { maps::PACKET_CLIENTS.get_ptr(netns) }.is_some()
}

/// Number of levels of the cgroup hierarchy in which `PODS_CGROUP` is searched. On a host it has level 1 or 2, in a
/// container that is a node itself up to 10.
const CGROUP_LEVELS: i32 = 12;

/// Whether the calling process, in a network namespace other than the node's, belongs to a pod of this node. Others,
/// such as those of another cluster on this machine, may have servers of their own at the same addresses. True as long
/// as the agent has not listed the pods.
#[inline(never)]
fn is_pod(netns: u64) -> bool {
    let Some(config) = maps::config() else { return true };
    if config.flags & flags::ONLY_PODS == 0 {
        return true;
    }
    // SAFETY: the value is not read.
    if unsafe { maps::NAMESPACES.get(netns) }.is_some() {
        return true;
    }
    match maps::PODS_CGROUP.get(0) {
        Some(&cgroup) if cgroup != 0 => in_cgroup(cgroup),
        _ => false,
    }
}

/// Whether the calling process is in this cgroup or below it. Tries all levels, since an agent in a container does not
/// see how deep its part of the hierarchy is.
#[inline(always)]
fn in_cgroup(id: u64) -> bool {
    for level in 1..CGROUP_LEVELS {
        // SAFETY: the helper has no precondition.
        let ancestor = unsafe { bpf_get_current_ancestor_cgroup_id(level) };
        if ancestor == id {
            return true;
        }
        // The process's own cgroup is above this level.
        if ancestor == 0 {
            return false;
        }
    }
    false
}

/// In network byte order.
const DNS_PORT: u16 = 53u16.to_be();

/// The destination of a call.
pub(crate) struct Call {
    pub(crate) addr: Addr,
    pub(crate) port: u16,
    pub(crate) protocol: u8,
    /// Whether the socket is connected, so that the destination may be one that a hook has selected.
    pub(crate) is_to_peer: bool,
}

/// Results of [`select`].
mod selected {
    pub(super) const NOTHING: u32 = 0;
    pub(super) const REFUSAL: u32 = 1;
    pub(super) const BACKEND: u32 = 2;
}

/// Replaces a Service's address in a call by a backend's. A UDP socket keeps its backend as long as the Service has it and does not exclude
/// it, whichever call it uses. Where the Service would drop packets, the call continues, and they are dropped at tc.
#[inline(always)]
pub(crate) fn translate(ctx: &SockAddrContext, family: Family, call: &Call) -> i32 {
    let (is_udp, mut chosen) = (call.protocol == proto::UDP, SelectedBackend::default());
    if !is_udp || find_kept(ctx, call, &mut chosen) == 0 {
        let found = select(ctx, call, &mut chosen);
        if found != selected::NOTHING && is_udp && is_local_answer(ctx, call) != 0 {
            return ALLOW;
        }
        match found {
            selected::BACKEND => {}
            selected::REFUSAL => return refuse(ctx, &call.addr, call.port, call.protocol),
            _ => {
                if is_udp && !call.is_to_peer {
                    note_datagram(ctx, call, &call.addr, call.port);
                }
                return ALLOW;
            }
        }
        if !remote::admits(&chosen.backend) {
            select_other(ctx, call, &mut chosen);
        }
        record!(ctx, "service {} to backend {}", chosen.backend.service, chosen.id);
        keep(ctx, call, &chosen);
    }
    let backend = &chosen.backend;
    if is_udp {
        note_datagram(ctx, call, &backend.addr, backend.port);
    }
    write(ctx, family, &backend.addr, backend.port);
    ALLOW
}

/// Prepares for the answers to a UDP call that goes to this address.
#[inline(never)]
fn note_datagram(ctx: &SockAddrContext, call: &Call, to: &Addr, port: u16) {
    socket_peers::note_use(cookie(ctx), to, port, &call.addr, call.port);
    if is_of_node(ctx) {
        own_flows::track_local(own_port(ctx), to, port);
    }
}

/// Returns 1 if a server on the node answers a socket of the node whose port is that of a front end, else 0.
#[inline(never)]
fn is_local_answer(ctx: &SockAddrContext, call: &Call) -> u32 {
    if !is_of_node(ctx) {
        return 0;
    }
    // SAFETY: as in `is_connected`.
    let bound = unsafe { (*(*ctx.sock_addr).__bindgen_anon_1.sk).src_ip4 };
    let from = if bound != 0 && call.addr.is_v4() { Addr::v4(bound) } else { call.addr };
    own_flows::is_local_answer(ctx.as_ptr(), &from, own_port(ctx), &call.addr, call.port)
}

/// Sets the backend that a UDP socket has used for this destination. Returns 0 if it needs another one.
#[inline(never)]
fn find_kept(ctx: &SockAddrContext, call: &Call, chosen: &mut SelectedBackend) -> u32 {
    let Some(peer) = socket_peers::at_front_end(cookie(ctx), &call.addr, call.port) else { return 0 };
    let Some(kept) = balance::backend(peer.backend, peer.frontend.service) else { return 0 };
    *chosen = kept;
    u32::from(remote::admits(&chosen.backend))
}

/// Stores the backend of a socket, and counts it for UDP.
#[inline(never)]
fn keep(ctx: &SockAddrContext, call: &Call, chosen: &SelectedBackend) {
    let (backend, is_udp) = (&chosen.backend, call.protocol == proto::UDP);
    let flags = if is_udp { frontend_flags::UDP } else { 0 };
    let frontend = Frontend { addr: call.addr, port: call.port, flags, service: backend.service };
    let owner = socket_peers::owner(netns(ctx));
    let peer = SocketPeer { addr: backend.addr, port: backend.port, owner, backend: chosen.id, frontend };
    socket_peers::store(cookie(ctx), &peer);
    if is_udp {
        edge::udp(netns(ctx), backend);
    }
}

/// [`balance::select_backend`] with a stack frame of its own. Loopback addresses in a pod are the pod's own.
#[inline(never)]
fn select(ctx: &SockAddrContext, call: &Call, chosen: &mut SelectedBackend) -> u32 {
    let loopback = call.addr.as_v4().is_some_and(is_loopback);
    let of_node = is_of_node(ctx);
    if loopback && !of_node {
        return selected::NOTHING;
    }
    // Only tc can give a connection another source port, and a UDP socket another backend. The kernel selects the port of an unbound TCP
    // socket for the backend. Resolvers use a new socket for each query, and would fill the table.
    let is_left_to_tc = if call.protocol == proto::UDP {
        call.port != DNS_PORT || maps::config().is_some_and(|config| config.flags & flags::UDP_BY_PACKET != 0)
    } else {
        own_port(ctx) != 0
    };
    let client = Client { ctx, of_node, v4: call.addr.is_v4(), is_left_to_tc };
    match balance::select_backend(&call.addr, call.port, call.protocol, &client) {
        Selection::Backend(found) => {
            *chosen = found;
            selected::BACKEND
        }
        Selection::NoBackend => selected::REFUSAL,
        Selection::NotAService | Selection::NoLocalBackend | Selection::SourceNotAllowed => selected::NOTHING,
    }
}

/// [`balance::replace_excluded`] likewise.
#[inline(never)]
fn select_other(ctx: &SockAddrContext, call: &Call, chosen: &mut SelectedBackend) {
    // The other fields only decide whether an address is a Service's.
    let client = Client { ctx, of_node: false, v4: false, is_left_to_tc: false };
    balance::replace_excluded(&call.addr, call.port, call.protocol, &client, chosen);
}

/// `ECONNREFUSED` (the same on every Linux architecture except Alpha, MIPS, PA-RISC and SPARC).
const ECONNREFUSED: i32 = 111;
/// `EHOSTUNREACH`, likewise.
pub(crate) const EHOSTUNREACH: i32 = 113;

/// Refuses the call to this address like a closed port.
#[inline(always)]
fn refuse(ctx: &SockAddrContext, addr: &Addr, port: u16, protocol: u8) -> i32 {
    let netns = netns(ctx);
    drops::call(netns, addr, port, protocol);
    edge::refused(netns, addr, port, protocol);
    fail(ECONNREFUSED)
}

/// Fails the call with this error; without `bpf_set_retval` the caller gets `EPERM`.
#[inline(always)]
pub(crate) fn fail(error: i32) -> i32 {
    if maps::has_set_retval() {
        // SAFETY: the helper has no precondition.
        let _ = unsafe { bpf_set_retval(-error) };
    }
    DENY
}
