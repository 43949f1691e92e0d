//! How full the volumes of claims are.

use super::Volumes;
use super::local::Filling;
use futures::future::join_all;
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Space in a claim's volume. Of a block device, only the size is known; the other numbers are 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeUsage {
    /// Name of the pod's volume.
    pub name: String,
    /// Name of the claim.
    pub claim: String,
    /// Size in bytes.
    pub capacity: u64,
    /// Bytes that containers can still write.
    pub available: u64,
    /// Used bytes.
    pub used: u64,
    /// Number of inodes.
    pub inodes: u64,
    /// Number of free inodes.
    pub inodes_free: u64,
}

/// Time limit for one file system. An unreachable file server does not answer.
const LIMIT: Duration = Duration::from_secs(1);
/// Maximum number of threads that wait for one file system. Once it has not answered in time, there is no further one before it does.
const MAX_WAITING: usize = 4;

/// Number of threads that wait for each file system.
#[derive(Clone, Default)]
pub(super) struct Measurements(Arc<Mutex<HashMap<PathBuf, usize>>>);

impl Measurements {
    /// Returns `None` for a file system that does not answer in time.
    async fn read(&self, path: PathBuf) -> Option<VolumeUsage> {
        self.read_by(path, measure).await
    }

    async fn read_by(
        &self,
        path: PathBuf,
        measure: impl FnOnce(&Path) -> Option<VolumeUsage> + Send + 'static,
    ) -> Option<VolumeUsage> {
        {
            let mut waiting = self.0.lock();
            let count = waiting.entry(path.clone()).or_default();
            if *count == MAX_WAITING {
                return None;
            }
            *count += 1;
        }
        let (waiting, measured) = (self.0.clone(), path.clone());
        let work = tokio::task::spawn_blocking(move || {
            let found = measure(&measured);
            // The other threads get their answer, too.
            waiting.lock().remove(&measured);
            found
        });
        if let Ok(found) = tokio::time::timeout(LIMIT, work).await {
            return found.ok()?;
        }
        if let Some(count) = self.0.lock().get_mut(&path) {
            *count = MAX_WAITING;
        }
        None
    }
}

/// The size of a block device.
fn measure_device(path: &Path) -> Option<VolumeUsage> {
    let capacity = File::open(path).and_then(|mut device| device.seek(SeekFrom::End(0))).ok()?;
    Some(VolumeUsage { capacity, ..VolumeUsage::default() })
}

fn measure(path: &Path) -> Option<VolumeUsage> {
    if fs::metadata(path).ok()?.file_type().is_block_device() {
        return measure_device(path);
    }
    let found = statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
    Some(VolumeUsage {
        capacity: bytes(found.blocks()),
        available: bytes(found.blocks_available()),
        used: bytes(found.blocks().saturating_sub(found.blocks_free())),
        inodes: found.files(),
        inodes_free: found.files_free(),
        ..VolumeUsage::default()
    })
}

/// The usage of a volume that is a directory on a disk.
fn part(disk: &VolumeUsage, Filling { terms, used, .. }: &Filling) -> VolumeUsage {
    VolumeUsage {
        capacity: terms.size,
        available: terms.size.saturating_sub(used.bytes).min(disk.available),
        used: used.bytes,
        inodes: disk.inodes_free.saturating_add(used.inodes),
        ..disk.clone()
    }
}

impl Volumes {
    /// Usage of the volumes of a pod's claims.
    pub async fn usage(&self, uid: &str) -> Vec<VolumeUsage> {
        let claimed = self.claims.of_pod(uid).into_iter();
        let present = claimed.filter(|(_, claimed)| claimed.is_ready && !claimed.claim.is_empty());
        let measured = present.map(|(name, claimed)| async move {
            let usage = match &claimed.csi {
                Some(record) => self.csi_usage(&claimed, record).await?,
                None => {
                    let of_disk = self.measurements.read(claimed.path.clone()).await?;
                    match self.local.filling(&claimed.volume) {
                        Some(filling) => part(&of_disk, &filling),
                        None if self.local.has(&claimed.volume) => return None,
                        None => of_disk,
                    }
                }
            };
            Some(VolumeUsage { name, claim: claimed.claim, ..usage })
        });
        join_all(measured).await.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn a_device_has_only_a_size() {
        let mut device = tempfile::NamedTempFile::new().unwrap();
        device.write_all(b"12345").unwrap();
        let expected = VolumeUsage { capacity: 5, ..VolumeUsage::default() };
        assert_eq!(measure_device(device.path()), Some(expected));
    }

    #[test]
    fn file_systems_that_do_not_answer_get_no_more_threads() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let measurements = Measurements::default();
        let usage = runtime.block_on(measurements.read("/".into())).unwrap();
        assert!(usage.capacity >= usage.used && usage.capacity > 0, "{usage:?}");
        assert!(measurements.0.lock().is_empty());
        measurements.0.lock().insert("/".into(), MAX_WAITING);
        assert_eq!(runtime.block_on(measurements.read("/".into())), None);
    }

    #[test]
    fn one_thread_waits_for_a_file_system_that_is_known_to_be_silent() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let (measurements, usage) = (Measurements::default(), VolumeUsage::default());
        let (answer, silence) = std::sync::mpsc::channel::<VolumeUsage>();
        let silent = move |_: &Path| silence.recv().ok();
        assert_eq!(runtime.block_on(measurements.read_by("/".into(), silent)), None);
        assert_eq!(runtime.block_on(measurements.read("/".into())), None, "it would have answered");
        answer.send(usage).unwrap();
        skep_testing::wait::blocking("the measurement has ended", || measurements.0.lock().is_empty());
        assert!(runtime.block_on(measurements.read("/".into())).is_some());
    }
}
