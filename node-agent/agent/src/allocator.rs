//! Settings of glibc's memory allocator.

use std::time::Duration;
use tokio::time::{Instant, interval_at};

/// When memory is returned for the first time: most nodes have read all objects by then, which takes much more than to keep them.
const AFTER_START: Duration = Duration::from_secs(5);
/// Interval after that.
const INTERVAL: Duration = Duration::from_secs(60);

/// Has to be called before other threads start.
#[allow(unsafe_code)]
pub(crate) fn configure() {
    #[cfg(target_env = "gnu")]
    for (setting, value) in [
        // As many arenas as there are threads that always run. By default there are up to eight for each processor, and each keeps memory
        // that was needed once: the agent has many short-lived threads for calls that block.
        (nix::libc::M_ARENA_MAX, 2),
        // By default both thresholds grow with the largest block that was freed, up to 64 MiB. So much then stays resident at the end of
        // the second arena, which `malloc_trim` does not return.
        (nix::libc::M_TRIM_THRESHOLD, 1 << 20),
        (nix::libc::M_MMAP_THRESHOLD, 1 << 20),
    ] {
        // SAFETY: the function takes two numbers, and no other thread allocates memory yet.
        unsafe { nix::libc::mallopt(setting, value) };
    }
}

/// Regularly returns memory that is free to the kernel. The allocator keeps it if something behind it is in use.
pub(crate) async fn return_memory() {
    let mut times = interval_at(Instant::now() + AFTER_START, INTERVAL);
    loop {
        times.tick().await;
        // An error means that the runtime ends.
        let _ = tokio::task::spawn_blocking(trim).await;
    }
}

#[allow(unsafe_code)]
fn trim() {
    #[cfg(target_env = "gnu")]
    {
        // SAFETY: the function can be called at any time, by any thread.
        unsafe { nix::libc::malloc_trim(0) };
    }
}

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests {
    use super::*;

    /// In pages.
    fn resident() -> usize {
        let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
        pages.split(' ').nth(1).unwrap().parse().unwrap()
    }

    #[test]
    fn memory_at_the_end_of_an_arena_is_returned() {
        configure();
        let use_and_free = || {
            drop(std::hint::black_box(vec![1_u8; 30 << 20]));
            let before = resident();
            let block = std::hint::black_box(vec![1_u8; 20 << 20]);
            let used = resident() - before;
            drop(block);
            trim();
            assert!(resident() < before + used / 2, "{} after {before} and {used} more pages", resident());
        };
        std::thread::spawn(use_and_free).join().unwrap();
    }

    #[test]
    fn memory_between_objects_is_returned() {
        let mut objects: Vec<Vec<u8>> = (0..50_000).map(|_| vec![1; 2000]).collect();
        // The allocator returns memory by itself only if nothing is in use behind it.
        let last = objects.pop();
        drop(objects);
        let before = resident();
        trim();
        assert!(resident() < before / 2, "{} of {before} pages", resident());
        drop(last);
    }
}
