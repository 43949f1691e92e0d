//! The backends of sockets, in `SOCKETS`, and the hook that removes them when a socket is closed.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::BPF_NOEXIST;
use aya_ebpf::helpers::{bpf_get_prandom_u32, bpf_get_socket_cookie};
use aya_ebpf::macros::cgroup_sock;
use aya_ebpf::programs::SockContext;
use skep_abi::socket::frontend_flags::{SUPERSEDED, UDP};
use skep_abi::{Account, Addr, Frontend, Owner, Shared, SocketKey, SocketPeer};

use crate::maps::{NAMESPACES, SOCKETS};
use crate::shares;

/// A process closes a socket.
#[cgroup_sock(sock_release)]
fn skep_release(ctx: SockContext) -> i32 {
    // SAFETY: the helper takes the context.
    forget(unsafe { bpf_get_socket_cookie(ctx.as_ptr()) });
    1
}

#[inline(always)]
fn get(key: &SocketKey) -> Option<&'static mut SocketPeer> {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period. Only calls on its own socket write to it.
    SOCKETS.get_ptr_mut(key).map(|peer| unsafe { &mut *peer })
}

/// The first peer of a socket for which `is_wanted` holds.
#[inline(always)]
fn find(cookie: u64, is_wanted: impl Fn(&mut SocketPeer) -> bool) -> Option<&'static mut SocketPeer> {
    for index in 0..SocketKey::PEERS {
        let peer = get(&SocketKey { cookie, index })?;
        if is_wanted(peer) {
            return Some(peer);
        }
    }
    None
}

/// The peer of a UDP socket for a front end.
#[inline(never)]
pub(crate) fn at_front_end(cookie: u64, addr: &Addr, port: u16) -> Option<&'static mut SocketPeer> {
    find(cookie, |peer| peer.frontend.port == port && peer.frontend.addr.is(addr))
}

/// The front end at which a socket has last reached a backend; `None` if it has used the backend's own address.
#[inline(never)]
pub(crate) fn front_end(cookie: u64, addr: &Addr, port: u16) -> Option<&'static Frontend> {
    find(cookie, |peer| peer.is_at(addr, port) && peer.frontend.flags & SUPERSEDED == 0)
        .map(|peer| &peer.frontend)
}

/// Notes that a UDP socket sends to `to` by the address `by`, so that answers from there show that address.
#[inline(never)]
pub(crate) fn note_use(cookie: u64, to: &Addr, to_port: u16, by: &Addr, by_port: u16) {
    find(cookie, |peer| {
        if peer.is_at(to, to_port) {
            let is_used = peer.frontend.port == by_port && peer.frontend.addr.is(by);
            peer.frontend.flags = if is_used { UDP } else { UDP | SUPERSEDED };
        }
        false
    });
}

/// The owner of the sockets in a network namespace.
#[inline(always)]
pub(crate) fn owner(netns: u64) -> Owner {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    unsafe { NAMESPACES.get(netns) }.map_or(Owner::NODE, |ifindex| Owner::pod(*ifindex))
}

/// Stores a peer of a socket, in place of an earlier one for the same front end. A TCP socket has only one.
#[inline(never)]
pub(crate) fn store(cookie: u64, new: &SocketPeer) {
    if let Some(peer) = find(cookie, |peer| replaces(new, peer)) {
        return replace(peer, new);
    }
    let account = Account::of(Shared::Sockets, new.owner);
    if new.frontend.flags & UDP == 0 || get(&SocketKey { cookie, index: SocketKey::PEERS - 1 }).is_none() {
        if !shares::admits(account) {
            return;
        }
        // Another thread may take the first free index at any time.
        let inserts =
            |index| SOCKETS.insert(&SocketKey { cookie, index }, new, u64::from(BPF_NOEXIST)).is_ok();
        if (0..SocketKey::PEERS).any(inserts) {
            return shares::added(account);
        }
    }
    // SAFETY: the helper has no precondition.
    let index = u64::from(unsafe { bpf_get_prandom_u32() }) % SocketKey::PEERS;
    if let Some(peer) = get(&SocketKey { cookie, index }) {
        shares::refused(account);
        replace(peer, new);
    }
}

#[inline(always)]
fn replaces(new: &SocketPeer, old: &SocketPeer) -> bool {
    new.frontend.flags & UDP == 0
        || old.frontend.port == new.frontend.port && old.frontend.addr.is(&new.frontend.addr)
}

#[inline(always)]
fn replace(old: &mut SocketPeer, new: &SocketPeer) {
    *old = SocketPeer { owner: old.owner, ..*new };
}

/// Removes the peers of a socket.
#[inline(never)]
pub(crate) fn forget(cookie: u64) {
    for index in 0..SocketKey::PEERS {
        let key = SocketKey { cookie, index };
        let Some(peer) = get(&key) else { return };
        let (owner, is_udp) = (peer.owner, peer.frontend.flags & UDP != 0);
        if SOCKETS.remove(&key).is_ok() {
            shares::deleted(Account::of(Shared::Sockets, owner));
        }
        if !is_udp {
            return;
        }
    }
}
