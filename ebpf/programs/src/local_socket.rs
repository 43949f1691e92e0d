//! Lookup of sockets in the network namespace of a pod or of the node. `ctx` is that of the program.

use core::ffi::c_void;

use aya_ebpf::bindings::{BPF_TCP_LISTEN, BPF_TCP_TIME_WAIT};
use skep_abi::{Addr, CtKey};

use crate::maps::ENDPOINTS;
use crate::socket_lookup::state;

/// `BPF_F_CURRENT_NETNS`.
pub(crate) const OWN_NAMESPACE: u64 = u64::MAX;

/// The state of the pod's socket that would receive packets with these addresses and ports; zero if there is none.
#[inline(always)]
pub(crate) fn of_pod(ctx: *mut c_void, packets: &CtKey) -> u32 {
    namespace_of(&packets.dst).map_or(0, |namespace| state(ctx, packets, namespace))
}

/// The network namespace of the pod with an address.
#[inline(always)]
pub(crate) fn namespace_of(addr: &Addr) -> Option<u64> {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    unsafe { ENDPOINTS.get(addr) }?.namespace.checked_sub(1).map(u64::from)
}

/// As [`of_pod`], for a socket of the node.
#[inline(always)]
pub(crate) fn of_node(ctx: *mut c_void, packets: &CtKey) -> u32 {
    state(ctx, packets, OWN_NAMESPACE)
}

/// Whether a TCP socket in this state has a connection.
#[inline(always)]
pub(crate) const fn is_connected(state: u32) -> bool {
    !matches!(state, 0 | BPF_TCP_LISTEN | BPF_TCP_TIME_WAIT)
}
