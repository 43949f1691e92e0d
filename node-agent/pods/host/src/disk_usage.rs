//! How much of a disk files use.

use std::fs::{Metadata, ReadDir};
use std::ops::AddAssign;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Number of nested directories that are open at once.
const MAX_OPEN: usize = 64;

/// Usage of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskUsage {
    /// Bytes.
    pub bytes: u64,
    /// Inodes.
    pub inodes: u64,
}

impl AddAssign for DiskUsage {
    fn add_assign(&mut self, other: Self) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.inodes = self.inodes.saturating_add(other.inodes);
    }
}

/// The total of several parts.
pub fn sum(parts: impl IntoIterator<Item = DiskUsage>) -> DiskUsage {
    let mut out = DiskUsage::default();
    parts.into_iter().for_each(|part| out += part);
    out
}

/// The bytes of a file that count. XFS allocates up to the length of a growing file beyond its end, and takes that back when it needs it.
fn occupied(allocated: u64, length: u64, block: u64) -> u64 {
    let content = length.checked_next_multiple_of(block).unwrap_or(length);
    allocated.min(content).max(allocated.saturating_sub(content))
}

/// Usage of a directory tree, without what is on another `device`, such as volumes in memory. `mounts` are not
/// touched: a file server that does not answer would stop the measurement of all pods.
pub fn tree(root: &Path, device: Option<u64>, mounts: &[PathBuf]) -> DiskUsage {
    let (mut bytes, mut inodes) = (0f64, 0f64);
    // Returns whether it is a directory whose content counts, too.
    let mut add = |meta: &Metadata| {
        if device.is_some_and(|device| meta.dev() != device) {
            return false;
        }
        // A file with several names counts once: each name has its share. The links of a directory are its subdirectories.
        let share = if meta.is_dir() { 1.0 } else { 1.0 / meta.nlink().max(1) as f64 };
        bytes += occupied(meta.blocks().saturating_mul(512), meta.len(), meta.blksize()) as f64 * share;
        inodes += share;
        meta.is_dir()
    };
    // The root, and directories that are nested too deeply to be read at once.
    let mut later: Vec<PathBuf> = Vec::new();
    if !mounts.iter().any(|point| point == root)
        && std::fs::symlink_metadata(root).is_ok_and(|meta| add(&meta))
    {
        later.push(root.to_path_buf());
    }
    let mounts: Vec<&PathBuf> = mounts.iter().filter(|point| point.starts_with(root)).collect();
    while let Some(folder) = later.pop() {
        // Directories stay open while their content is read: a list of all subdirectories could need more memory than the agent has.
        let mut open: Vec<ReadDir> = std::fs::read_dir(folder).into_iter().collect();
        while let Some(folder) = open.last_mut() {
            match folder.next() {
                Some(Ok(entry)) if mounts.iter().any(|point| **point == entry.path()) => {}
                Some(Ok(entry)) if entry.metadata().is_ok_and(|meta| add(&meta)) => {
                    if open.len() < MAX_OPEN {
                        open.extend(std::fs::read_dir(entry.path()));
                    } else {
                        later.push(entry.path());
                    }
                }
                Some(_) => {}
                None => drop(open.pop()),
            }
        }
    }
    DiskUsage { bytes: bytes.round() as u64, inodes: inodes.round() as u64 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, kib: usize) {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, vec![1u8; kib << 10]).unwrap();
    }

    #[test]
    fn space_beyond_the_end_of_a_file_counts_only_if_it_is_more_than_the_file() {
        let counted = [0, 4096, 8192, 16_384, 1 << 20].map(|allocated| occupied(allocated, 5000, 4096));
        assert_eq!(counted, [0, 4096, 8192, 8192, (1 << 20) - 8192]);
    }

    #[test]
    fn links_are_not_followed_and_count_once() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        write(&dir.path().join("outside"), 1000);
        write(&root.join("a/b/file"), 100);
        std::fs::hard_link(root.join("a/b/file"), root.join("again")).unwrap();
        std::os::unix::fs::symlink(dir.path(), root.join("up")).unwrap();
        let device = Some(root.metadata().unwrap().dev());
        let usage = tree(&root, device, &[]);
        assert_eq!(usage.inodes, 5, "three directories, a file and a symbolic link");
        assert!((100 << 10..500 << 10).contains(&usage.bytes), "{usage:?}");
        assert_eq!(
            tree(&root, device.map(|own| own + 1), &[]),
            DiskUsage::default(),
            "it is another file system"
        );
        assert_eq!(tree(&root, device, &[root.join("a/b")]).inodes, 4, "a mount point is not read");
        assert_eq!(tree(&root, device, std::slice::from_ref(&root)), DiskUsage::default());
    }

    #[test]
    fn deeply_nested_directories_are_measured() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        let deep: PathBuf = std::iter::repeat_n("d", 3 * MAX_OPEN).collect();
        write(&root.join(deep).join("file"), 100);
        let usage = tree(&root, None, &[]);
        assert_eq!(usage.inodes, 3 * MAX_OPEN as u64 + 2, "the root and the file, too");
        assert!(usage.bytes >= 100 << 10, "{usage:?}");
    }
}
