//! `sendto(2)` and `sendmsg(2)` on UDP sockets with a destination: replaces the Service's address by a backend's. A
//! socket keeps its backend as long as the Service has it and does not exclude it, so that all datagrams of an exchange reach the same one.

use aya_ebpf::macros::cgroup_sock_addr;
use aya_ebpf::programs::SockAddrContext;
use skep_abi::proto;

use crate::record;
use crate::sock::{self, Call, Family};

/// UDP over IPv4, also from dual-stack sockets.
#[cgroup_sock_addr(sendmsg4)]
fn skep_sendmsg4(ctx: SockAddrContext) -> i32 {
    sendmsg(&ctx, Family::V4)
}

/// UDP over IPv6.
#[cgroup_sock_addr(sendmsg6)]
fn skep_sendmsg6(ctx: SockAddrContext) -> i32 {
    sendmsg(&ctx, Family::V6)
}

#[inline(always)]
fn sendmsg(ctx: &SockAddrContext, family: Family) -> i32 {
    let (addr, port) = sock::read(ctx, family);
    record!(ctx, "sendmsg: port {}", u16::from_be(port));
    // A connected dual-stack socket passes this hook with its peer, the backend.
    sock::translate(
        ctx,
        family,
        &Call { addr, port, protocol: proto::UDP, is_to_peer: sock::is_connected(ctx) },
    )
}
