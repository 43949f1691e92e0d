//! `recvfrom(2)` and `recvmsg(2)` on UDP sockets: a reply shows the Service's address, not the backend's. If
//! the socket has reached a backend at several addresses, that is the one it used last.

use aya_ebpf::macros::cgroup_sock_addr;
use aya_ebpf::programs::SockAddrContext;

use crate::sock::{self, ALLOW, Family};
use crate::{remote, socket_peers};

/// UDP over IPv4.
#[cgroup_sock_addr(recvmsg4)]
fn skep_recvmsg4(ctx: SockAddrContext) -> i32 {
    recvmsg(&ctx, Family::V4)
}

/// UDP over IPv6, and IPv4 through dual-stack sockets.
#[cgroup_sock_addr(recvmsg6)]
fn skep_recvmsg6(ctx: SockAddrContext) -> i32 {
    recvmsg(&ctx, Family::V6)
}

#[inline(always)]
fn recvmsg(ctx: &SockAddrContext, family: Family) -> i32 {
    let (addr, port) = sock::read(ctx, family);
    if let Some(frontend) = socket_peers::front_end(sock::cookie(ctx), &addr, port) {
        sock::write(ctx, family, &frontend.addr, frontend.port);
        remote::heard(&addr);
    }
    ALLOW
}
