//! Whether traffic to other machines is answered, and whether they are excluded; see [`skep_abi::remote`].
//!
//! The functions are not inlined, so that the key takes no stack of the callers.

use aya_ebpf::maps::lpm_trie::Key;
use skep_abi::service::backend_flags;
use skep_abi::{Addr, Backend, Remote};

use crate::event::now;
use crate::maps::{DOUBTS, REMOTES};

#[inline(always)]
fn find(addr: &Addr) -> Option<&'static mut Remote> {
    let key = Key::new(Addr::BITS, *addr);
    // SAFETY: the helper takes the map and a key of its size. An element is freed only after a grace period, and any of the times that
    // CPUs write to it will do.
    unsafe {
        let map = core::ptr::from_ref(&REMOTES).cast_mut().cast();
        aya_ebpf::helpers::bpf_map_lookup_elem(map, core::ptr::from_ref(&key).cast())
            .cast::<Remote>()
            .as_mut()
    }
}

#[inline(always)]
fn doubt(remote: &Remote) {
    // If the buffer is full, further traffic raises the doubt again.
    let _ = DOUBTS.output::<u32>(&remote.probe, 0);
}

/// Returns 1 if an address is excluded. Otherwise notes that traffic is sent to it.
#[inline(never)]
pub(crate) fn send_unless_excluded(addr: &Addr) -> u32 {
    let Some(remote) = find(addr) else { return 0 };
    let now = now();
    if remote.is_excluded(now) {
        return 1;
    }
    if remote.sent(now) {
        doubt(remote);
    }
    0
}

/// Whether a backend may get a new connection or a datagram, which is then noted.
#[inline(always)]
pub(crate) fn admits(backend: &Backend) -> bool {
    backend.flags & (backend_flags::LOCAL | backend_flags::NEVER_EXCLUDED) != 0
        || send_unless_excluded(&backend.addr) == 0
}

/// Returns 1 if an address is excluded.
#[inline(never)]
pub(crate) fn is_excluded(addr: &Addr) -> u32 {
    u32::from(find(addr).is_some_and(|remote| remote.is_excluded(now())))
}

/// Notes that a segment to an address is sent again.
#[inline(never)]
pub(crate) fn missed(addr: &Addr) {
    if let Some(remote) = find(addr)
        && remote.missed(now())
    {
        doubt(remote);
    }
}

/// Notes an answer from an address.
#[inline(never)]
pub(crate) fn heard(addr: &Addr) {
    if let Some(remote) = find(addr) {
        remote.heard(now());
    }
}
