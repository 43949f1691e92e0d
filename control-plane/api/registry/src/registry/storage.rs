//! Which writes are refused when the objects exceed the storage quota, or the disk is full.
//!
//! Each server decides by its own quota and disk, before it proposes a write. Deletions never get here.

use super::Call;
use crate::cache::Caches;
use skep_object::{Object, Reason, Status};
use skep_store::{DiskSpace, Store};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What each object counts beside its bytes, because the memory for small objects is mostly that of indexes.
const OBJECT_BYTES: u64 = 1024;
/// The largest growth of a small change, in bytes.
const SMALL_GROWTH: u64 = 4 << 10;
/// On a full disk, larger objects cannot be updated, unless the write is vital.
const SMALL_OBJECT: u64 = 16 << 10;
/// Number of the resources that a message names.
const NAMED: usize = 3;

/// A write that stores an object.
#[derive(Clone, Copy, Debug)]
struct Put {
    bytes: u64,
    /// Size of the version that it replaces.
    before: Option<u64>,
    /// Whether running workloads or a deletion depend on it.
    is_vital: bool,
}

impl Put {
    fn growth(self) -> u64 {
        self.before.map_or(self.bytes + OBJECT_BYTES, |before| self.bytes.saturating_sub(before))
    }

    /// A further quarter of the quota is for vital writes and small changes, such as the one that stops a faulty controller.
    fn fits_quota(self, used: u64, quota: u64) -> bool {
        let (is_small, has_headroom) = (self.growth() <= SMALL_GROWTH, used < quota + quota / 4);
        let is_excepted = match (self.before.is_some(), self.is_vital) {
            (true, true) => is_small || has_headroom,
            (true, false) | (false, true) => is_small && has_headroom,
            (false, false) => false,
        };
        self.growth() == 0 || used + self.growth() <= quota || is_excepted
    }

    fn fits_full_disk(self) -> bool {
        self.is_vital || (self.before.is_some() && self.bytes <= SMALL_OBJECT)
    }
}

/// Why the storage needs attention, with the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StorageProblem {
    /// Writes will be refused soon.
    Warning(String),
    /// Writes are refused.
    Refusal(String),
}

/// The limit for the size of all objects.
pub struct StorageQuota {
    /// The objects.
    pub caches: Arc<Caches>,
    /// The limit, in bytes.
    pub bytes: u64,
    /// Whether a write is vital, besides those of subresources and of objects that are being deleted.
    pub is_vital: fn(&Call<'_>) -> bool,
}

/// What counts for the quota, in bytes.
pub fn used_storage(store: &Store) -> u64 {
    counted(store.size())
}

fn counted((objects, bytes): (u64, u64)) -> u64 {
    bytes + objects * OBJECT_BYTES
}

fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

impl StorageQuota {
    /// Refuses to store `bytes` in place of `old` if there is no space. Near the quota, it adds a warning.
    pub(super) fn admit(
        &self,
        call: &Call<'_>,
        bytes: usize,
        old: Option<&Object>,
        warnings: &mut Vec<String>,
    ) -> Result<(), Status> {
        let is_vital = !call.subresource.is_empty()
            || old.is_some_and(|old| old.meta().deleting())
            || (self.is_vital)(call);
        let put = Put { bytes: bytes as u64, before: old.map(|old| old.body().len() as u64), is_vital };
        if !put.fits_full_disk()
            && let Some(why) = self.full_disk()
        {
            // As for other faults of one server: another one may have space.
            return Err(Status::unavailable(why));
        }
        let used = used_storage(self.caches.store());
        if !put.fits_quota(used, self.bytes) {
            return Err(Status { code: 507, ..Status::new(Reason::Unknown, self.exceeded(used)) });
        }
        if old.is_none() && self.is_near(used) {
            warnings.push(
                "the storage quota of the cluster is nearly used up: see `skep status` on a server".into(),
            );
        }
        Ok(())
    }

    /// What an administrator should know.
    pub fn problem(&self) -> Option<StorageProblem> {
        let used = used_storage(self.caches.store());
        let near = || format!("the storage quota is nearly used up: {}", self.usage(used));
        let refusal = self.full_disk().or_else(|| (used >= self.bytes).then(|| self.exceeded(used)));
        refusal
            .map(StorageProblem::Refusal)
            .or_else(|| self.is_near(used).then(near).map(StorageProblem::Warning))
    }

    fn is_near(&self, used: u64) -> bool {
        used >= self.bytes / 5 * 4
    }

    fn full_disk(&self) -> Option<String> {
        let (refused, error) = match self.caches.store().disk_space() {
            DiskSpace::Enough => return None,
            DiskSpace::Short(error) => ("new objects and changes of large ones", error),
            DiskSpace::Exhausted(error) => ("all writes", error),
        };
        Some(format!(
            "the server's disk is full, so {refused} are refused: {error}; free disk space, then writes continue"
        ))
    }

    fn exceeded(&self, used: u64) -> String {
        format!("the storage quota is used up, so writes that add data are refused: {}", self.usage(used))
    }

    /// The size of the objects, the largest resources, and the remedy.
    fn usage(&self, used: u64) -> String {
        let table = self.caches.table();
        let size = |resource| Some((self.caches.cache(&resource)?.size(), resource));
        let sizes = table.rows().filter_map(|row| size(row.stored_in())).filter(|(size, _)| size.0 > 0);
        let sizes: BTreeMap<_, _> =
            sizes.map(|(size, resource)| ((counted(size), resource.to_string()), size.0)).collect();
        let describe =
            |((bytes, name), count): (&(u64, String), &u64)| format!("{name} ({count}, {})", mib(*bytes));
        format!(
            "objects take {} of {}, most of all {}; delete objects, or raise the setting storage-quota-mib",
            mib(used),
            mib(self.bytes),
            sizes.iter().rev().take(NAMED).map(describe).collect::<Vec<_>>().join(", ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beyond_the_quota_only_vital_and_small_changes_add_data() {
        const QUOTA: u64 = 1 << 20;
        // Below the quota, just beyond it, and far beyond it.
        for (bytes, before, is_vital, expected) in [
            (100, None, false, [true, false, false]),
            (100, None, true, [true, true, false]),
            (9000, None, true, [true, false, false]),
            (9000, Some(9000), false, [true, true, true]),
            (9100, Some(9000), false, [true, true, false]),
            (9000, Some(100), false, [true, false, false]),
            (9100, Some(9000), true, [true, true, true]),
            (9000, Some(100), true, [true, true, false]),
            (QUOTA, None, false, [false, false, false]),
        ] {
            let put = Put { bytes, before, is_vital };
            assert_eq!(
                [QUOTA / 2, QUOTA, 2 * QUOTA].map(|used| put.fits_quota(used, QUOTA)),
                expected,
                "{put:?}"
            );
        }
    }
}
