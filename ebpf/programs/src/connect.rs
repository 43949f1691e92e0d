//! `connect(2)`: replaces a Service's address by that of a backend (DNAT in the socket), so that no packet carries the
//! ClusterIP.

use aya_ebpf::bindings::BPF_ANY;
use aya_ebpf::macros::cgroup_sock_addr;
use aya_ebpf::programs::SockAddrContext;
use skep_abi::remote::QUERY_PORT;
use skep_abi::{Frontend, SocketKey, StickyBackend, TcpPeer, proto};

use crate::maps::{TCP_PEERS, UDP_REVERSE, UDP_STICKY};
use crate::sock::{self, ALLOW, Family, Verdict};
use crate::{edge, record, remote};

/// TCP and UDP over IPv4.
#[cgroup_sock_addr(connect4)]
fn skep_connect4(ctx: SockAddrContext) -> i32 {
    connect(&ctx, Family::V4)
}

/// TCP and UDP over IPv6, and IPv4 through dual-stack sockets (`::ffff:10.96.0.1`).
#[cgroup_sock_addr(connect6)]
fn skep_connect6(ctx: SockAddrContext) -> i32 {
    connect(&ctx, Family::V6)
}

#[inline(always)]
fn connect(ctx: &SockAddrContext, family: Family) -> i32 {
    let Some(protocol) = sock::protocol(ctx) else { return ALLOW };
    let (addr, port) = sock::read(ctx, family);
    record!(ctx, "connect: protocol {} port {}", protocol, u16::from_be(port));
    if protocol == proto::UDP && port == QUERY_PORT && remote::is_excluded(&addr) != 0 {
        return sock::fail(sock::EHOSTUNREACH);
    }
    let chosen = match sock::choose(ctx, addr, port, protocol, true) {
        Verdict::LeaveAlone => {
            if protocol == proto::UDP {
                sock::forget_frontend(&SocketKey::new(sock::cookie(ctx), addr, port));
            }
            return ALLOW;
        }
        Verdict::Refuse => {
            record!(ctx, "connect: no backend");
            return sock::refuse(ctx, &addr, port, protocol);
        }
        Verdict::To(chosen) => chosen,
    };
    let backend = &chosen.backend;
    let cookie = sock::cookie(ctx);
    let frontend = Frontend::new(addr, port, backend.service);
    let peer = SocketKey::new(cookie, backend.addr, backend.port);
    if protocol == proto::UDP {
        let sticky = StickyBackend { backend: chosen.id, service: backend.service };
        let _ = UDP_STICKY.insert(&SocketKey::new(cookie, addr, port), &sticky, u64::from(BPF_ANY));
        let _ = UDP_REVERSE.insert(&peer, &frontend, u64::from(BPF_ANY));
        edge::udp(sock::netns(ctx), &peer, backend.service);
    } else if let Some(element) = TCP_PEERS.get_ptr_mut(TcpPeer::index(cookie)) {
        // SAFETY: no other live socket has this index, except one created after as many others as the array has
        // entries.
        unsafe { element.write(TcpPeer { peer, frontend }) };
    }
    sock::write(ctx, family, &backend.addr, backend.port);
    record!(ctx, "connect: service {} to backend {}", backend.service, chosen.id);
    ALLOW
}
