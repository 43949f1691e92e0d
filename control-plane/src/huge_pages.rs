//! Transparent huge pages. They save a large heap many TLB misses, but make all of 2 MiB resident for each page that a small one uses.

use nix::sys::prctl::set_thp_disable;
use skep_metrics::ProcessUsage;
use std::time::Duration;

/// Resident memory from which the server uses them.
const THRESHOLD: u64 = 256 << 20;
/// Interval between checks of that.
const INTERVAL: Duration = Duration::from_secs(10);

/// Has to be called before the heap grows. If the kernel refuses, the server only needs more memory.
pub(crate) fn disable() {
    let _ = set_thp_disable(true);
}

/// Reverts [`disable`] when the server has grown.
pub(crate) async fn enable_when_large() {
    while ProcessUsage::now().resident < THRESHOLD {
        tokio::time::sleep(INTERVAL).await;
    }
    let _ = set_thp_disable(false);
}
