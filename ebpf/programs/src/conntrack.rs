//! Changes of `CONNTRACK` and of the state of its entries. Every entry is counted for its owner.

use aya_ebpf::bindings::{BPF_ANY, BPF_NOEXIST};
use skep_abi::conntrack::{Sender, state, tcp_flags};
use skep_abi::{Account, CtEntry, CtKey, Owner, Shared, proto, sequence};

use crate::maps::CONNTRACK;
use crate::packet::Packet;
use crate::shares;

/// `-EEXIST`: an element has the key.
pub(crate) const EEXIST: i32 = -17;

/// An owner's part of the table.
#[inline(always)]
pub(crate) const fn account(owner: Owner) -> Account {
    Account::of(Shared::Connections, owner)
}

/// Whether an owner may have another connection.
#[inline(always)]
pub(crate) fn admits(owner: Owner) -> bool {
    shares::admits(account(owner))
}

/// Adds an entry, unless one has this key.
#[inline(always)]
pub(crate) fn add(key: &CtKey, entry: &CtEntry) -> Result<(), i32> {
    CONNTRACK.insert(key, entry, u64::from(BPF_NOEXIST))?;
    shares::added(account(entry.owner));
    Ok(())
}

/// Adds or replaces an entry. Returns 0 if the table is full.
#[inline(never)]
pub(crate) fn put(key: &CtKey, entry: &CtEntry) -> u32 {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let former = unsafe { CONNTRACK.get(key) }.map_or(u32::MAX, |former| former.owner.0.into());
    if CONNTRACK.insert(key, entry, u64::from(BPF_ANY)).is_err() {
        return 0;
    }
    if former != u32::from(entry.owner.0) {
        shares::added(account(entry.owner));
        if former != u32::MAX {
            shares::deleted(account(Owner(former as u16)));
        }
    }
    1
}

/// Removes an entry, if it exists.
#[inline(never)]
pub(crate) fn remove(key: &CtKey) {
    // SAFETY: as above.
    if let Some(owner) = unsafe { CONNTRACK.get(key) }.map(|entry| entry.owner)
        && CONNTRACK.remove(key).is_ok()
    {
        shares::deleted(account(owner));
    }
}

/// The entry with this key, unless its connection has ended or expired.
#[inline(always)]
pub(crate) fn open(key: &CtKey, now: u32) -> Option<&'static CtEntry> {
    // SAFETY: as above.
    unsafe { CONNTRACK.get(key) }.filter(|entry| !entry.has_ended() && !entry.expired(key.proto, now))
}

/// The state of a connection after a packet. `position` is where TCP keeps that of the sender.
#[inline(always)]
pub(crate) fn next_state(packet: &Packet, old: u16, position: *mut u32, sender: Sender) -> u16 {
    match sender {
        Sender::Client => follow::<true>(packet, old, position) as u16,
        Sender::Server => follow::<false>(packet, old, position) as u16,
    }
}

#[inline(never)]
fn follow<const IS_CLIENT: bool>(packet: &Packet, old: u16, position: *mut u32) -> u32 {
    let sender = if IS_CLIENT { Sender::Client } else { Sender::Server };
    if packet.tuple.proto != proto::TCP {
        return CtEntry::next_state(old, packet.tuple.proto, packet.tcp_flags, sender).into();
    }
    // SAFETY: it is a field of an element. If two CPUs write it, either value is close enough.
    sequence::follow(old, unsafe { &mut *position }, packet.span, packet.tcp_flags, sender).into()
}

/// Records a packet in an entry with the state of a connection. `position` is as for [`next_state`].
///
/// # Safety
/// The pointers must be those of elements. Both directions may write times and bits, and either value is right.
#[inline(always)]
pub(crate) unsafe fn record(
    entry: *mut CtEntry,
    position: *mut u32,
    packet: &Packet,
    sender: Sender,
    now: u32,
) {
    // SAFETY: the caller's promise.
    unsafe {
        let old = (*entry).state;
        (*entry).change(old, next_state(packet, old, position, sender), now);
    }
}

/// Records a packet of a connection that has only this entry, whose key is that of the server's packets.
///
/// # Safety
/// As for [`record`].
#[inline(always)]
pub(crate) unsafe fn record_single(entry: *mut CtEntry, packet: &Packet, sender: Sender, now: u32) {
    // SAFETY: the caller's promise.
    unsafe {
        let position =
            if sender == Sender::Client { &raw mut (*entry).backend } else { &raw mut (*entry).created };
        let was_picked_up = (*entry).state & state::PICKED_UP;
        record(entry, position, packet, sender, now);
        if packet.tcp_flags & tcp_flags::SYN != 0 && (*entry).state & state::OPENING != 0 {
            // The ports may be used again, and the other way round.
            let picked_up = match (sender, packet.opens()) {
                (Sender::Client, true) => 0,
                (Sender::Server, false) => was_picked_up,
                _ => state::PICKED_UP,
            };
            (*entry).state = (*entry).state & !state::PICKED_UP | picked_up;
        }
    }
}
