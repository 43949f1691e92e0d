//! NAT of fragments: only the first fragment of a packet has ports, so its translation is stored for the later ones.
//! [`crate::reorder`] lets the first one pass before them.

use aya_ebpf::bindings::BPF_ANY;
use skep_abi::fragment::is_recent;
use skep_abi::{Addr, CtEntry, CtKey, CtKind};

use crate::maps::FRAGMENTS;
use crate::packet::{End, Packet};
use crate::skb;

/// Stores the new address, [`Packet::new_addr`], of one side of a packet's later fragments; zero leaves it alone.
/// (Source and destination may be translated by different programs.)
#[inline(never)]
pub(crate) fn remember(packet: &Packet, end: End, now: u32) {
    let entry = CtEntry { addr: packet.new_addr, last_seen: now, created: now, ..CtEntry::default() };
    let _ = FRAGMENTS.insert(key(packet, kind(end)), entry, u64::from(BPF_ANY));
}

/// Stores that later fragments, if any, keep their source.
#[inline(always)]
pub(crate) fn keep_source(packet: &mut Packet) {
    if packet.has_more_fragments() {
        packet.new_addr = Addr { words: [0; 4] };
        remember(packet, End::Source, skb::now());
    }
}

/// Sets [`Packet::new_addr`] to what [`remember`] stored; returns 1 if there is such an entry, else 0.
#[inline(never)]
pub(crate) fn find(packet: &mut Packet, end: End) -> u32 {
    // SAFETY: an element that is reused now belonged to an expired datagram.
    let Some(entry) = (unsafe { FRAGMENTS.get(key(packet, kind(end))) }) else { return 0 };
    packet.new_addr = entry.addr;
    1
}

/// Stores a fact about a datagram for its other fragments.
#[inline(never)]
pub(crate) fn note(packet: &Packet, fact: CtKind) {
    let entry = CtEntry { created: skb::now(), ..CtEntry::default() };
    let _ = FRAGMENTS.insert(key(packet, fact), entry, u64::from(BPF_ANY));
}

/// Returns 1 if [`note`] stored this fact, else 0.
#[inline(never)]
pub(crate) fn is_noted(packet: &Packet, fact: CtKind) -> u32 {
    // SAFETY: as in `find`.
    let entry = unsafe { FRAGMENTS.get(key(packet, fact)) };
    u32::from(entry.is_some_and(|entry| is_recent(entry.created, skb::now())))
}

#[inline(always)]
fn kind(end: End) -> CtKind {
    if end == End::Source { CtKind::FragmentSource } else { CtKind::Fragment }
}

#[inline(always)]
fn key(packet: &Packet, kind: CtKind) -> CtKey {
    let (first, second) = (packet.fragment as u16, (packet.fragment >> 16) as u16);
    CtKey::new(kind, packet.tuple.src, packet.tuple.dst, first, second, packet.fragment_proto)
}
