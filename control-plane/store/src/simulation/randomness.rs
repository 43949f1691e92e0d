//! Repeatable random numbers for libraries.
//!
//! tokio polls the branches of `select!` and wakes tasks in a random order, and the standard library's hash maps have a random one. All of
//! them take their seeds from the C library's `getrandom`, which the standard library permits to replace.

use std::cell::Cell;

use skep_testing::Random;

thread_local! {
    /// This thread's generator; `None` if its numbers are real.
    static STATE: Cell<Option<Random>> = const { Cell::new(None) };
}

/// Gives this thread the numbers of a seed. It must not have used any before.
pub(super) fn seed(seed: u64) {
    STATE.set(Some(Random::new(seed)));
}

/// Takes the place of the C library's function in this test program.
///
/// # Safety
/// `length` bytes at `buffer` must be writable.
// SAFETY: the name and the signature are those of the C library.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(
    buffer: *mut libc::c_void,
    length: libc::size_t,
    flags: libc::c_uint,
) -> libc::ssize_t {
    let Some(mut rng) = STATE.take() else {
        // SAFETY: these are the caller's arguments, for the system call that the replaced function makes.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as libc::ssize_t };
    };
    for at in 0..length {
        let byte = rng.number() as u8;
        // SAFETY: the caller's buffer has `length` bytes.
        unsafe { buffer.cast::<u8>().add(at).write(byte) };
    }
    STATE.set(Some(rng));
    length as libc::ssize_t
}
