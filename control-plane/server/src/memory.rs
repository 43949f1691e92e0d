//! Keeps the resident memory of the server close to what it uses.

use nix::sys::prctl::set_thp_disable;
use std::time::Duration;
use tokio::runtime::Handle;

/// Interval at which threads return their free pages.
const RELEASE: Duration = Duration::from_secs(30);

/// Has to be called before the heap grows. With transparent huge pages, the kernel fills the gaps of the heap, and the allocator never
/// returns these pages, because it knows them as returned. If the kernel refuses, the server only needs more memory.
pub(crate) fn disable_huge_pages() {
    let _ = set_thp_disable(true);
}

/// Makes the workers of the current runtime return their free pages, until the runtime ends. By itself, the allocator does that only
/// while the thread that owns them allocates, so an idle server would keep them.
pub(crate) async fn release_free_pages() {
    loop {
        tokio::time::sleep(RELEASE).await;
        for _ in 0..Handle::current().metrics().num_workers() {
            tokio::spawn(async {
                collect();
                // A task cannot choose its worker. While this one blocks, other workers take the remaining tasks.
                std::thread::sleep(Duration::from_millis(1));
            });
        }
    }
}

/// Frees the empty pages of this thread, and returns all free pages to the system.
#[allow(unsafe_code)]
fn collect() {
    // SAFETY: the function takes no pointer, and any thread may call it at any time.
    unsafe { libmimalloc_sys::mi_collect(true) }
}
