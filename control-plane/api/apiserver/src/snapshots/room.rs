//! How much of a disk snapshots may take.

use super::{SnapshotError, failed};
use std::fs;
use std::path::Path;

/// Free space that no snapshot takes: a twentieth of the disk, and at most this many bytes.
const MOST_RESERVED: u64 = 1 << 30;

/// The sizes of a file system, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Disk {
    pub(super) total: u64,
    pub(super) free: u64,
}

impl Disk {
    /// The file system of a directory.
    pub(super) fn of(dir: &Path) -> Result<Disk, SnapshotError> {
        let disk = nix::sys::statvfs::statvfs(dir).map_err(|error| failed("read", dir)(error.into()))?;
        let [total, free] = [disk.blocks(), disk.blocks_available()]
            .map(|blocks| blocks.saturating_mul(disk.fragment_size()));
        // Some network file systems report no sizes.
        Ok(if total == 0 { Disk { total: u64::MAX, free: u64::MAX } } else { Disk { total, free } })
    }

    /// The bytes that are missing for a file of this size.
    pub(super) fn missing(self, size: u64) -> u64 {
        size.saturating_add((self.total / 20).min(MOST_RESERVED)).saturating_sub(self.free)
    }

    /// Fails unless `dir`, which is on this disk, has room for a file of this size.
    pub(super) fn check(self, dir: &Path, size: u64) -> Result<(), SnapshotError> {
        match self.missing(size) {
            0 => Ok(()),
            missing => Err(SnapshotError::NoRoom { path: dir.to_owned(), missing }),
        }
    }
}

/// The sizes of files; 0 for one that is gone.
pub(super) fn sizes(dir: &Path, names: &[String]) -> Vec<u64> {
    names.iter().map(|name| fs::metadata(dir.join(name)).map_or(0, |file| file.len())).collect()
}

/// How many of the first files of these sizes have to go to free `bytes`; none if all are not enough.
pub(super) fn enough(sizes: &[u64], bytes: u64) -> Option<usize> {
    let sums = sizes.iter().scan(0, |sum, size| {
        *sum += size;
        Some(*sum)
    });
    [0].into_iter().chain(sums).position(|sum| sum >= bytes)
}

/// How many of the first files have to go, so that the others and `kept` further bytes fit into `budget`; all if that is impossible.
pub(super) fn above(sizes: &[u64], kept: u64, budget: u64) -> usize {
    enough(sizes, (sizes.iter().sum::<u64>() + kept).saturating_sub(budget)).unwrap_or(sizes.len())
}

pub(super) fn remove(dir: &Path, names: &[String]) -> Result<(), SnapshotError> {
    names.iter().try_for_each(|name| {
        let path = dir.join(name);
        fs::remove_file(&path).map_err(failed("remove", &path))
    })
}
