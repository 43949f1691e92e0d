//! `connect(2)`: replaces a Service's address by that of a backend (DNAT in the socket), so that no packet carries the
//! ClusterIP.

use aya_ebpf::macros::cgroup_sock_addr;
use aya_ebpf::programs::SockAddrContext;
use skep_abi::proto;
use skep_abi::remote::QUERY_PORT;

use crate::sock::{self, ALLOW, Call, Family};
use crate::{record, remote};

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
    sock::translate(ctx, family, &Call { addr, port, protocol, is_to_peer: false })
}
