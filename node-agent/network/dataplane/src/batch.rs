//! Reads maps in batches (`BPF_MAP_LOOKUP_BATCH`, Linux 5.6).

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};

use skep_abi::Plain;

use crate::error::Result;
use crate::pins::{Pins, open_pin, syscall};
use crate::sys;

/// Entries per call.
pub(crate) const SIZE: usize = 4_096;

/// Where to continue reading a map: number of a bucket in a hash map, of an element in an array. Writes to the map do
/// not invalidate it.
pub(crate) type Cursor = u32;

/// Entries, and where to continue.
pub(crate) type Batch<K, V> = (Vec<(K, V)>, Option<Cursor>);

/// Calls a function for each entry of a pinned map; there are none without a pin.
pub(crate) fn for_each<K: Plain, V: Plain>(
    pins: &Pins,
    name: &'static str,
    mut f: impl FnMut(&K, &V),
) -> Result<()> {
    let Some(map) = open_pin(&pins.map(name))? else { return Ok(()) };
    let mut at = None;
    loop {
        let (entries, following) =
            next::<K, V>(map.as_fd(), at, SIZE).map_err(syscall("BPF_MAP_LOOKUP_BATCH", name))?;
        entries.iter().for_each(|(key, value)| f(key, value));
        if following.is_none() {
            return Ok(());
        }
        at = following;
    }
}

/// About `count` entries of a map from `at` on, and where to continue; `None` at the end.
pub(crate) fn next<K: Plain, V: Plain>(
    map: BorrowedFd<'_>,
    at: Option<Cursor>,
    count: usize,
) -> io::Result<Batch<K, V>> {
    let (keys, values, next) = raw(map, at, count, size_of::<K>(), size_of::<V>())?;
    let keys = keys.chunks_exact(size_of::<K>()).map(read::<K>);
    let values = values.chunks_exact(size_of::<V>()).map(read::<V>);
    Ok((keys.zip(values).collect(), next))
}

/// Like [`next`], but returns all keys and all values as bytes.
pub(crate) fn raw(
    map: BorrowedFd<'_>,
    at: Option<Cursor>,
    mut count: usize,
    key_size: usize,
    value_size: usize,
) -> io::Result<(Vec<u8>, Vec<u8>, Option<Cursor>)> {
    loop {
        let mut keys = vec![0; count * key_size];
        let mut values = vec![0; count * value_size];
        match sys::lookup_batch(map, at, &mut keys, &mut values, count as u32) {
            Ok((n, next)) => {
                keys.truncate(n as usize * key_size);
                values.truncate(n as usize * value_size);
                return Ok((keys, values, next));
            }
            // One bucket has more entries than fit.
            Err(e) if e.raw_os_error() == Some(libc::ENOSPC) && count < 1 << 20 => count *= 4,
            Err(e) => return Err(e),
        }
    }
}

/// Converts bytes to a value.
pub(crate) fn read<T: Plain>(bytes: &[u8]) -> T {
    assert_eq!(bytes.len(), size_of::<T>());
    // SAFETY: the length is that of the type, and every bit pattern is valid.
    #[allow(unsafe_code)]
    unsafe {
        bytes.as_ptr().cast::<T>().read_unaligned()
    }
}
