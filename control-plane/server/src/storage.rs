//! The storage quota of this server, and its metrics and warnings.

use crate::data_dir::INITIAL_SIZE;
use skep_apiserver::background::SERVER_USER;
use skep_base::file::{self, Durability};
use skep_metrics::{Exposition, Kind};
use skep_registry::cache::Caches;
use skep_registry::registry::{Call, StorageProblem, StorageQuota, used_storage};
use skep_store::DiskSpace;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Interval between warnings in the log.
const PERIOD: Duration = Duration::from_secs(60);

/// The quota of a server that has its data.
pub(crate) fn quota(flags: &crate::flags::Serve, caches: Arc<Caches>) -> Arc<StorageQuota> {
    let initial = initial_size(&flags.data_dir, used_storage(caches.store()));
    Arc::new(StorageQuota { caches, bytes: flags.capacity.storage_quota(initial), is_vital })
}

/// Heartbeats and leader elections must go on, and the server must be able to start.
fn is_vital(call: &Call<'_>) -> bool {
    (call.row.gvk.group == "coordination.k8s.io" && call.row.plural == "leases")
        || call.user.name == SERVER_USER
}

/// The recorded size; otherwise the present one, which is then recorded. If each start measured it, each would raise the quota.
fn initial_size(data_dir: &Path, present: u64) -> u64 {
    let path = data_dir.join(INITIAL_SIZE);
    let recorded = std::fs::read_to_string(&path).ok().and_then(|text| text.strip_suffix('\n')?.parse().ok());
    recorded.unwrap_or_else(|| {
        if let Err(error) = file::replace(&path, format!("{present}\n").as_bytes(), 0o600, Durability::OldOrNew) {
            tracing::warn!(path = %path.display(), %error, "cannot record the size of the objects; the next start tries again");
        }
        present
    })
}

/// Appends the metrics.
pub(crate) fn expose(quota: &StorageQuota, out: &mut Exposition) {
    let store = quota.caches.store();
    let is_full = !matches!(store.disk_space(), DiskSpace::Enough);
    for (name, help, value) in [
        (
            "skep_server_storage_used_bytes",
            "Size of all objects, as the storage quota counts it.",
            used_storage(store),
        ),
        ("skep_server_storage_quota_bytes", "Size from which writes that add data are refused.", quota.bytes),
        ("skep_server_disk_full", "Whether writes are refused because the disk is full.", is_full.into()),
    ] {
        out.family(name, Kind::Gauge, help).sample(&[], value);
    }
}

/// Logs a warning every minute while the storage has a problem.
pub(crate) async fn report_problems(quota: Arc<StorageQuota>) {
    loop {
        if let Some(StorageProblem::Warning(text) | StorageProblem::Refusal(text)) = quota.problem() {
            tracing::warn!("{text}");
        }
        tokio::time::sleep(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::damage::Damage;

    #[test]
    fn the_initial_size_is_kept_and_measured_again_after_damage() {
        for damage in Damage::ALL {
            let dir = tempfile::tempdir().unwrap();
            assert_eq!([12_345, 99_999].map(|present| initial_size(dir.path(), present)), [12_345; 2]);
            damage.apply(&dir.path().join(INITIAL_SIZE)).unwrap();
            assert_eq!([7, 8].map(|present| initial_size(dir.path(), present)), [7; 2], "{damage:?}");
        }
    }
}
