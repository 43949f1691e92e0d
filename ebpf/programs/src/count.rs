//! Counters of pods' traffic and of dropped packets, and atomic addition for other counters.

use core::intrinsics::{AtomicOrdering, atomic_xadd};

use aya_ebpf::bindings::BPF_ANY;
use skep_abi::{DropCount, DropKey, DropReason};

use crate::maps::{COUNTERS, DROPS};

/// Counts a packet to the pod of an interface. Interfaces without an entry are not counted.
#[inline(always)]
pub(crate) fn received(ifindex: u32, bytes: u32) {
    if let Some(traffic) = COUNTERS.get_ptr_mut(ifindex) {
        // SAFETY: the map has one value per CPU, and tc programs run with bottom halves disabled.
        unsafe {
            (*traffic).rx_packets += 1;
            (*traffic).rx_bytes += u64::from(bytes);
        }
    }
}

/// Counts a packet from the pod of an interface.
#[inline(always)]
pub(crate) fn sent(ifindex: u32, bytes: u32) {
    if let Some(traffic) = COUNTERS.get_ptr_mut(ifindex) {
        // SAFETY: as above.
        unsafe {
            (*traffic).tx_packets += 1;
            (*traffic).tx_bytes += u64::from(bytes);
        }
    }
}

/// Counts a dropped packet, or a refused connection for interface 0.
#[inline(always)]
pub(crate) fn dropped(ifindex: u32, direction: u8, reason: DropReason, bytes: u32) {
    add_drop(DropKey { ifindex, reason: reason as u8, direction, pad: 0 }, bytes);
}

/// Counts a connection that a reporting policy would have dropped.
#[inline(always)]
pub(crate) fn reported(ifindex: u32, direction: u8) {
    add_drop(DropKey { ifindex, reason: DropKey::REPORTED, direction, pad: 0 }, 0);
}

#[inline(always)]
fn add_drop(key: DropKey, bytes: u32) {
    match DROPS.get_ptr_mut(key) {
        // SAFETY: as above; in a socket hook, a task that preempts on the same CPU may lose one count.
        Some(count) => unsafe {
            (*count).packets += 1;
            (*count).bytes += u64::from(bytes);
        },
        None => {
            let first = DropCount { packets: 1, bytes: u64::from(bytes) };
            let _ = DROPS.insert(key, first, u64::from(BPF_ANY));
        }
    }
}

/// Adds to a number that other CPUs change as well. (The target has no `AtomicU64`. Kernels before Linux 5.12 only
/// know the instruction for an addition whose result is not used and whose order does not matter.)
///
/// # Safety
/// The pointer must be that of a number in a map.
#[inline(always)]
pub(crate) unsafe fn add<T: Copy>(to: *mut T, value: T) {
    // SAFETY: the caller's promise.
    unsafe { atomic_xadd::<T, T, { AtomicOrdering::Relaxed }>(to, value) };
}
