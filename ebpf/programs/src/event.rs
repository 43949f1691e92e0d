//! Single events: records in the ring buffer `EVENTS`.

use aya_ebpf::helpers::bpf_ktime_get_ns;
use skep_abi::quota::Quotas;
use skep_abi::{Addr, Event, config::flags};

use crate::count::add;
use crate::maps::{EVENTS, OMITTED, QUOTAS, config};

/// Whether somebody watches.
#[inline(always)]
fn is_watched() -> bool {
    config().is_some_and(|config| config.flags & flags::WATCHED != 0)
}

/// The time for [`Event::at`].
#[inline(always)]
pub(crate) fn now() -> u64 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_ktime_get_ns() }
}

/// Whether an event is to be written: always if somebody watches, and otherwise within the quotas. Other failures are counted.
#[inline(always)]
pub(crate) fn admits(is_failure: bool, at: u64, client: &Addr, server: &Addr, port: u16) -> bool {
    // SAFETY: the pointer is that of an element, and any of the values that CPUs write at the same time will do.
    let admit = |quotas: *mut Quotas| unsafe { (*quotas).admit(at, client, server, port) };
    if is_watched() || QUOTAS.get_ptr_mut(u32::from(!is_failure)).is_some_and(admit) {
        return true;
    }
    if is_failure {
        omit();
    }
    false
}

/// Counts something that the agent will not hear of.
#[inline(always)]
pub(crate) fn omit() {
    if let Some(omitted) = OMITTED.get_ptr_mut(0) {
        // SAFETY: the pointer is that of an element.
        unsafe { add(omitted, 1) };
    }
}

/// Writes an event, which `fill` gets all zero; if the buffer has no room, only counts it.
#[inline(always)]
pub(crate) fn write(fill: impl FnOnce(&mut Event)) {
    let Some(mut entry) = EVENTS.reserve::<Event>(0) else {
        return omit();
    };
    let words = entry.as_mut_ptr().cast::<u64>();
    for at in 0..size_of::<Event>() / size_of::<u64>() {
        // One by one: many zeros would be written by a call to `memset`, which uses stack.
        // SAFETY: the event consists of these words.
        unsafe { words.add(at).write_volatile(0) };
    }
    // SAFETY: all zero is a valid event.
    fill(unsafe { entry.assume_init_mut() });
    entry.submit(0);
}
