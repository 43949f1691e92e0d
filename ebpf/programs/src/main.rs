//! The eBPF programs of the Skep dataplane: one file per hook, and modules for what they share. Types of maps and all
//! packet arithmetic are in `skep-abi`.
//!
//! NAT happens in `connect`, `sendmsg` and `recvmsg` (DNAT in the socket), `dnat` (DNAT per packet) and `snat`; load
//! balancing in `balance`.
//!
//! Programs read only stable contexts (`__sk_buff`, `bpf_sock_addr`, `bpf_sock_ops`, `xdp_md`), so that one object runs
//! on every kernel from 5.10.
//!
//! The verifier walks a function again for each call and each state of its callers, and keeps these states in kernel memory. It walks
//! a global function, one with `no_mangle`, only once. On Linux 5.10, and without the kernel's BTF, such a function can take and return
//! only numbers, so it gets the packet through [`skb::lend`].
#![no_std]
#![no_main]
// The target has no atomic types; see `count::add`.
#![feature(core_intrinsics)]
// For `skb::lend`.
#![feature(asm_experimental_arch)]
#![allow(internal_features)]
// Keys are passed by reference: a copy of an address uses stack.
#![allow(clippy::needless_borrows_for_generic_args)]

mod affinity;
mod balance;
mod calls;
mod capture;
mod connect;
mod conntrack;
mod count;
mod datagrams;
mod direct_return;
mod dnat;
mod dnat_entries;
mod drops;
mod edge;
mod egress;
mod egress_link;
mod encrypted;
mod encryption;
mod event;
mod family;
mod flows;
mod forward;
mod fragment;
mod frame;
mod from_egress;
mod from_net;
mod from_pod;
mod from_wire;
mod gateway;
mod getpeername;
mod icmp_error;
mod ipv4;
mod ipv6;
mod local_socket;
mod maps;
mod marks;
mod mss;
mod node_policy;
mod own_flows;
mod packet;
mod pod_ranges;
mod policy;
mod pool;
mod ports;
mod recvmsg;
mod reject;
mod remote;
mod reorder;
mod rewrite;
mod route;
mod route_cache;
mod sctp;
mod segments;
mod selected;
mod sendmsg;
mod shared_port;
mod shares;
mod skb;
mod snat;
mod sock;
mod socket_lookup;
mod socket_peers;
mod stack;
mod stream;
mod tcp_packet;
mod to_net;
mod to_pod;
mod tunnel;
mod turns;
mod untracked;

/// Writes a log record in objects built with the feature `log`; expands to nothing otherwise.
#[cfg(feature = "log")]
macro_rules! record {
    ($ctx:expr, $($arg:tt)*) => { aya_log_ebpf::debug!($ctx, $($arg)*) };
}
/// Writes a log record in objects built with the feature `log`; expands to nothing otherwise.
#[cfg(not(feature = "log"))]
macro_rules! record {
    ($ctx:expr, $($arg:tt)*) => {{
        let _ = $ctx;
    }};
}
pub(crate) use record;

#[cfg(not(test))]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}

/// Some kernel helpers are for GPL-compatible programs only.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 4] = *b"GPL\0";
