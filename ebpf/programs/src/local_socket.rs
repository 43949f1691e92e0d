//! Lookup of sockets in the network namespace of a pod or of the node. `ctx` is that of the program.

use core::ffi::c_void;
use core::ptr::from_ref;

use aya_ebpf::bindings::{BPF_TCP_LISTEN, BPF_TCP_TIME_WAIT};
use aya_ebpf::helpers::{bpf_sk_lookup_udp, bpf_sk_release, bpf_skc_lookup_tcp};
use skep_abi::{CtKey, proto};

use crate::maps::ENDPOINTS;

/// `BPF_F_CURRENT_NETNS`.
const OWN_NAMESPACE: u64 = u64::MAX;

/// The state of the pod's socket that would receive packets with these addresses and ports; zero if there is none.
#[inline(always)]
pub(crate) fn of_pod(ctx: *mut c_void, packets: &CtKey) -> u32 {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    match unsafe { ENDPOINTS.get(&packets.dst) }.map_or(0, |endpoint| endpoint.namespace) {
        0 => 0,
        namespace => state(ctx, packets, u64::from(namespace - 1)),
    }
}

/// The same for a socket of the node.
#[inline(always)]
pub(crate) fn of_node(ctx: *mut c_void, packets: &CtKey) -> u32 {
    state(ctx, packets, OWN_NAMESPACE)
}

/// Whether a TCP socket in this state has a connection.
#[inline(always)]
pub(crate) const fn is_connected(state: u32) -> bool {
    !matches!(state, 0 | BPF_TCP_LISTEN | BPF_TCP_TIME_WAIT)
}

#[inline(always)]
fn state(ctx: *mut c_void, packets: &CtKey, namespace: u64) -> u32 {
    match packets.proto {
        proto::TCP => look_up::<true>(ctx, packets, namespace),
        proto::UDP => look_up::<false>(ctx, packets, namespace),
        _ => 0,
    }
}

#[inline(never)]
fn look_up<const IS_TCP: bool>(ctx: *mut c_void, packets: &CtKey, namespace: u64) -> u32 {
    // `struct bpf_sock_tuple`: source, destination, and their ports. For IPv6, the key begins with that.
    let ([a, b], [c, d]) = (packets.sport.to_ne_bytes(), packets.dport.to_ne_bytes());
    let v4 = [packets.src.words[3], packets.dst.words[3], u32::from_ne_bytes([a, b, c, d])];
    let (ends, size) = if packets.dst.is_v4() { (v4.as_ptr(), 12) } else { (from_ref(packets).cast(), 36) };
    // SAFETY: the helpers read `size` bytes, and return null or a socket, which stays valid until it is released.
    unsafe {
        let ends = ends.cast_mut().cast();
        let socket = if IS_TCP {
            bpf_skc_lookup_tcp(ctx, ends, size, namespace, 0)
        } else {
            bpf_sk_lookup_udp(ctx, ends, size, namespace, 0)
        };
        if socket.is_null() {
            return 0;
        }
        let state = (*socket).state;
        bpf_sk_release(socket.cast());
        state
    }
}
