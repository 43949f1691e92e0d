//! Lookup of TCP sockets in the network namespace of a pod.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::helpers::{bpf_sk_release, bpf_skc_lookup_tcp};
use aya_ebpf::programs::TcContext;
use skep_abi::Addr;

use crate::maps::ENDPOINTS;

/// The state of the pod's TCP socket that would receive the peer's packets; zero if there is none. Ports are in network byte order.
#[inline(always)]
pub(crate) fn state(ctx: &TcContext, (pod, pod_port): (&Addr, u16), (peer, peer_port): (&Addr, u16)) -> u32 {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let namespace = unsafe { ENDPOINTS.get(pod) }.map_or(0, |endpoint| endpoint.namespace);
    if namespace == 0 {
        return 0;
    }
    // `struct bpf_sock_tuple`: source, destination, and their ports.
    let ([a, b], [c, d]) = (peer_port.to_ne_bytes(), pod_port.to_ne_bytes());
    let ports = u32::from_ne_bytes([a, b, c, d]);
    let (from, to) = (peer.words, pod.words);
    let mut ends = [from[0], from[1], from[2], from[3], to[0], to[1], to[2], to[3], ports];
    let mut size = 36;
    if pod.is_v4() {
        (ends[0], ends[1], ends[2], size) = (from[3], to[3], ports, 12);
    }
    // SAFETY: the helper reads `size` bytes, and returns null or a socket, which stays valid until it is released.
    unsafe {
        let socket =
            bpf_skc_lookup_tcp(ctx.as_ptr(), ends.as_mut_ptr().cast(), size, u64::from(namespace - 1), 0);
        if socket.is_null() {
            return 0;
        }
        let state = (*socket).state;
        bpf_sk_release(socket.cast());
        state
    }
}
