//! The directory of a rehearsal. It has the keys of the cluster, so it must not stay.

use anyhow::{Context, Result, anyhow, ensure};
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

const PREFIX: &str = "skep-rehearsal-";
/// The data directory within. It is created after the lock is taken.
const DATA: &str = "temporary-server";
/// Bytes for the log, and for a running server that uses the same disk.
const SPARE: u64 = 128 << 20;

/// A directory that is removed on drop.
pub(super) struct Scratch {
    dir: TempDir,
    _lock: File,
}

/// The directory for temporary files. `/tmp` often takes memory.
pub(super) fn parent() -> PathBuf {
    let named = std::env::var_os("TMPDIR").map(PathBuf::from).filter(|dir| !dir.as_os_str().is_empty());
    named.unwrap_or_else(|| if Path::new("/var/tmp").is_dir() { "/var/tmp" } else { "/tmp" }.into())
}

impl Scratch {
    /// Creates a directory with room for a snapshot of `size` bytes, and removes those of killed rehearsals.
    pub(super) fn create(parent: &Path, size: u64) -> Result<Scratch> {
        let dir = tempfile::Builder::new()
            .prefix(PREFIX)
            .permissions(PermissionsExt::from_mode(0o700))
            .tempdir_in(parent);
        let dir = dir.with_context(|| format!("cannot write in {}: set TMPDIR", parent.display()))?;
        let lock = File::open(dir.path())?;
        lock.lock()?;
        fs::create_dir(dir.path().join(DATA))?;
        let user = lock.metadata()?.uid();
        for item in fs::read_dir(parent)?.flatten() {
            let is_own = item.file_name().to_string_lossy().starts_with(PREFIX)
                && item.metadata().is_ok_and(|found| found.is_dir() && found.uid() == user)
                && item.path().join(DATA).is_dir();
            if is_own && File::open(item.path()).is_ok_and(|other| other.try_lock().is_ok()) {
                // Another rehearsal may be removing it, too.
                let _ = fs::remove_dir_all(item.path());
            }
        }
        let scratch = Scratch { dir, _lock: lock };
        scratch.check_room(size).map(|()| scratch)
    }

    /// Fails if the disk has no room to restore a snapshot of `size` bytes.
    pub(super) fn check_room(&self, size: u64) -> Result<()> {
        let parent = self.dir.path().parent().unwrap_or(self.dir.path());
        let disk = nix::sys::statvfs::statvfs(parent)?;
        let needed = size.saturating_mul(4).saturating_add(SPARE);
        ensure!(
            disk.blocks_available().saturating_mul(disk.fragment_size()) >= needed,
            "a rehearsal needs {} MiB in {}: free disk space, or set TMPDIR",
            needed >> 20,
            parent.display()
        );
        Ok(())
    }

    /// The path for a snapshot that exists only for this rehearsal.
    pub(super) fn snapshot(&self) -> PathBuf {
        self.dir.path().join("copy")
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        self.dir.path().join(DATA)
    }

    /// As a drop, but a failure is reported.
    pub(super) fn remove(self) -> Result<()> {
        self.dir
            .close()
            .map_err(|error| anyhow!("{error}: remove this directory, which has the cluster's keys"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_of_killed_rehearsals_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let running = Scratch::create(parent.path(), 0).unwrap();
        let dirs = [format!("{PREFIX}killed/{DATA}"), format!("{PREFIX}notes/a"), format!("other/{DATA}")];
        let dirs = dirs.map(|dir| parent.path().join(dir));
        dirs.iter().for_each(|dir| fs::create_dir_all(dir).unwrap());
        let refusal = Scratch::create(parent.path(), u64::MAX).err().unwrap();
        assert!(refusal.to_string().contains("free disk space"), "{refusal}");
        assert!(dirs.map(|dir| dir.exists()) == [false, true, true] && running.data_dir().exists());
        running.remove().unwrap();
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 2);
    }
}
