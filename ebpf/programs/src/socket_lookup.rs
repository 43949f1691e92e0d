//! The kernel's lookup of a socket by addresses and ports. `ctx` is that of the program.

use core::ffi::c_void;
use core::ptr::from_ref;

use aya_ebpf::bindings::bpf_sock;
use aya_ebpf::helpers::{bpf_sk_lookup_udp, bpf_sk_release, bpf_skc_lookup_tcp};
use skep_abi::{CtKey, proto};

/// The state of the socket in a network namespace that would receive packets with these addresses and ports; zero if there is none.
#[inline(always)]
pub(crate) fn state(ctx: *mut c_void, packets: &CtKey, namespace: u64) -> u32 {
    match packets.proto {
        proto::TCP => look_up::<true>(ctx, packets, namespace),
        proto::UDP => look_up::<false>(ctx, packets, namespace),
        _ => 0,
    }
}

/// Sizes of `struct bpf_sock_tuple`: source, destination, and their ports. For IPv6, a key begins with that.
const V4_SIZE: u32 = 12;
const V6_SIZE: u32 = 36;

#[inline(always)]
fn v4_ends(packets: &CtKey) -> [u32; 3] {
    let ([a, b], [c, d]) = (packets.sport.to_ne_bytes(), packets.dport.to_ne_bytes());
    [packets.src.words[3], packets.dst.words[3], u32::from_ne_bytes([a, b, c, d])]
}

#[inline(never)]
fn look_up<const IS_TCP: bool>(ctx: *mut c_void, packets: &CtKey, namespace: u64) -> u32 {
    let v4 = v4_ends(packets);
    let (ends, size) =
        if packets.dst.is_v4() { (v4.as_ptr(), V4_SIZE) } else { (from_ref(packets).cast(), V6_SIZE) };
    // SAFETY: both have that size. A socket stays valid until it is released.
    unsafe {
        let socket = acquire(ctx, IS_TCP, ends, size, namespace);
        if socket.is_null() {
            return 0;
        }
        let state = (*socket).state;
        bpf_sk_release(socket.cast());
        state
    }
}

/// Returns null, or a socket that the caller has to release.
///
/// # Safety
/// `ends` must have `size` bytes.
#[inline(always)]
unsafe fn acquire(
    ctx: *mut c_void,
    is_tcp: bool,
    ends: *const u32,
    size: u32,
    namespace: u64,
) -> *mut bpf_sock {
    let ends = ends.cast_mut().cast();
    // SAFETY: the helpers read `size` bytes.
    unsafe {
        if is_tcp {
            bpf_skc_lookup_tcp(ctx, ends, size, namespace, 0)
        } else {
            bpf_sk_lookup_udp(ctx, ends, size, namespace, 0)
        }
    }
}

/// A lookup that a global function prepares for its caller, which has the context.
#[repr(C)]
pub(crate) struct Query {
    namespace: u64,
    ends: CtKey,
    /// Bytes of `ends` beyond [`V4_SIZE`].
    more: u32,
}

impl Query {
    /// Prepares the lookup of the socket that would receive these packets. False if their protocol has none.
    #[inline(always)]
    pub(crate) fn prepare(&mut self, packets: &CtKey, namespace: u64) -> bool {
        (self.namespace, self.ends, self.more) = (namespace, *packets, V6_SIZE - V4_SIZE);
        if packets.dst.is_v4() {
            let [src, dst, ports] = v4_ends(packets);
            (self.ends.src.words, self.more) = ([src, dst, ports, 0], 0);
        }
        matches!(packets.proto, proto::TCP | proto::UDP)
    }

    /// Whether there is such a socket.
    #[inline(always)]
    pub(crate) fn finds(&self, ctx: *mut c_void) -> bool {
        // Masked, so that the verifier knows the bounds without a branch.
        let size = V4_SIZE + (self.more & (V6_SIZE - V4_SIZE));
        let (is_tcp, ends) = (self.ends.proto == proto::TCP, from_ref(&self.ends).cast());
        // SAFETY: a key is longer than `V6_SIZE`.
        let socket = unsafe { acquire(ctx, is_tcp, ends, size, self.namespace) };
        if socket.is_null() {
            return false;
        }
        // SAFETY: it was just acquired.
        unsafe { bpf_sk_release(socket.cast()) };
        true
    }
}
