//! Counts the entries of shared tables by owner, and decides whether an owner may add one ([`skep_abi::share`]).

use aya_ebpf::bindings::BPF_NOEXIST;
use skep_abi::share::{has_room, is_tight};
use skep_abi::{Account, Addr, Owner, Usage};

use crate::count::add;
use crate::maps::{ALLOWANCES, ENDPOINTS, USAGE};

/// A new account. (In memory that all CPUs share: the callers have no stack to spare.)
static UNUSED: Usage = Usage { added: 0, deleted: 0, refused: 0, without_port: 0 };

/// The pod of this node that has an address, or else `other`.
#[inline(always)]
pub(crate) fn pod_or(addr: &Addr, other: Owner) -> Owner {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    unsafe { ENDPOINTS.get(addr) }.map_or(other, |endpoint| Owner::pod(endpoint.ifindex))
}

#[inline(always)]
fn usage(account: &Account) -> Option<*mut Usage> {
    USAGE.get_ptr_mut(account).or_else(|| {
        // Another CPU may insert it first.
        let _ = USAGE.insert(account, &UNUSED, u64::from(BPF_NOEXIST));
        USAGE.get_ptr_mut(account)
    })
}

/// The number of entries of an account, and its limit.
#[inline(always)]
fn balance(account: &Account) -> (u32, u32) {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let (removed, limit) = unsafe { ALLOWANCES.get(account) }.map_or((0, 0), |it| (it.removed, it.limit));
    // SAFETY: as above.
    (unsafe { USAGE.get(account) }.map_or(0, |usage| usage.entries(removed)), limit)
}

/// Whether an owner may add entries. Otherwise counts the refusal.
#[inline(always)]
pub(crate) fn admits(account: Account) -> bool {
    share_admits(account.0) != 0
}

#[unsafe(no_mangle)]
#[inline(never)]
fn share_admits(account: u32) -> u32 {
    let account = Account(account);
    let (used, size) = balance(&account.whole());
    if size == 0 || !is_tight(size, used) {
        return 1;
    }
    let (own, limit) = balance(&account);
    if has_room(size, used, own, limit) {
        return 1;
    }
    refused(account);
    0
}

/// Counts an entry for which an owner had no room.
#[inline(always)]
pub(crate) fn refused(account: Account) {
    if let Some(usage) = usage(&account) {
        // SAFETY: the pointer is that of an element.
        unsafe { add(&raw mut (*usage).refused, 1) };
    }
}

/// Counts a new entry.
#[inline(always)]
pub(crate) fn added(account: Account) {
    share_count(account.0, 1);
}

/// Counts a removed entry.
#[inline(always)]
pub(crate) fn deleted(account: Account) {
    share_count(account.0, 0);
}

#[unsafe(no_mangle)]
#[inline(never)]
fn share_count(account: u32, is_added: u32) -> u32 {
    for account in [Account(account), Account(account).whole()] {
        if let Some(usage) = usage(&account) {
            // SAFETY: the pointer is that of an element.
            unsafe {
                add(if is_added != 0 { &raw mut (*usage).added } else { &raw mut (*usage).deleted }, 1)
            };
        }
    }
    0
}

/// Counts a connection for which no port was free.
#[inline(never)]
pub(crate) fn lacked_port(account: Account) {
    if let Some(usage) = usage(&account) {
        // SAFETY: the pointer is that of an element.
        unsafe { add(&raw mut (*usage).without_port, 1) };
    }
}
