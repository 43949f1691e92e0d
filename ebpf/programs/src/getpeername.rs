//! `getpeername(2)`, and `accept(2)` with an address: a connected socket sees the Service's address, not the backend's.

use aya_ebpf::macros::cgroup_sock_addr;
use aya_ebpf::programs::SockAddrContext;

use crate::sock::{self, ALLOW, Family};
use crate::socket_peers;

/// IPv4.
#[cgroup_sock_addr(getpeername4)]
fn skep_getpeer4(ctx: SockAddrContext) -> i32 {
    getpeername(&ctx, Family::V4)
}

/// IPv6, and IPv4 through dual-stack sockets.
#[cgroup_sock_addr(getpeername6)]
fn skep_getpeer6(ctx: SockAddrContext) -> i32 {
    getpeername(&ctx, Family::V6)
}

#[inline(always)]
fn getpeername(ctx: &SockAddrContext, family: Family) -> i32 {
    let (addr, port) = sock::read(ctx, family);
    if let Some(frontend) = socket_peers::front_end(sock::cookie(ctx), &addr, port) {
        sock::write(ctx, family, &frontend.addr, frontend.port);
    }
    ALLOW
}
