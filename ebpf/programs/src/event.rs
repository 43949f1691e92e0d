//! Single events, for somebody who watches: records in the ring buffer `EVENTS`.

use aya_ebpf::helpers::bpf_ktime_get_ns;
use skep_abi::{Event, config::flags};

use crate::count::add;
use crate::maps::{EVENTS, OMITTED, config};

/// Whether somebody watches.
#[inline(always)]
pub(crate) fn is_watched() -> bool {
    config().is_some_and(|config| config.flags & flags::WATCHED != 0)
}

/// The time for [`Event::at`].
#[inline(always)]
pub(crate) fn now() -> u64 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_ktime_get_ns() }
}

/// Writes an event, which `fill` gets all zero; if the buffer has no room, only counts it.
#[inline(always)]
pub(crate) fn write(fill: impl FnOnce(&mut Event)) {
    let Some(mut entry) = EVENTS.reserve::<Event>(0) else {
        if let Some(omitted) = OMITTED.get_ptr_mut(0) {
            // SAFETY: the pointer is that of an element.
            unsafe { add(omitted, 1) };
        }
        return;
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
