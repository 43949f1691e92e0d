//! Periodic compaction of the store's history, as kube-apiserver does with etcd.

use skep_store::Store;
use std::time::Duration;

/// Compaction interval, which is also the minimum time that a paginated list stays valid (`--etcd-compaction-interval`).
const INTERVAL: Duration = Duration::from_secs(300);

/// At each interval, compacts the history up to the revision of the previous one. Runs until the future is dropped.
pub(crate) async fn run(store: Store) {
    let mut before = store.revision();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let now = store.revision();
        if let Err(why) = store.compact(before).await {
            tracing::debug!(error = %why, "cannot compact the history of the store; retrying at the next interval");
        }
        before = now;
    }
}
