//! Locks for one cluster, and for what clusters on this machine share: records, mounts, sysctls, routes, and the directories that contain
//! those of each cluster. The lock of a cluster is taken first.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};

use crate::file;

/// The folder that is locked in a cluster's directory. [`file::update`] locks the directory itself.
pub(super) const FOLDER: &str = "logs";
/// Always exists, so that the lock leaves no file.
const PLACE: &str = "/run";

/// Waits until no other cluster changes the machine. The lock is released when the result is dropped.
///
/// # Errors
/// When the kernel refuses the lock.
pub fn machine() -> Result<File> {
    file::lock(Path::new(PLACE))
}

/// Waits until no other command starts or removes the cluster in `dir`, which need not exist yet.
pub fn cluster(dir: &Path) -> Result<File> {
    let place = dir.join(FOLDER);
    if File::open(&place).is_ok_and(|folder| folder.try_lock().is_err()) {
        eprintln!("waiting for another command that starts or removes the cluster in {}", dir.display());
    }
    loop {
        fs::create_dir_all(&place).with_context(|| format!("{}", place.display()))?;
        let lock = file::lock(&place)?;
        let inode = lock.metadata()?.ino();
        // The other command may have removed the folder.
        if fs::metadata(&place).is_ok_and(|now| now.ino() == inode) {
            return Ok(lock);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_cluster_at_a_time_has_the_lock() {
        let lock = machine().unwrap();
        assert!(File::open(PLACE).unwrap().try_lock().is_err());
        drop(lock);
        drop(machine().unwrap());
    }

    #[test]
    fn locked_directory_can_get_a_cluster() {
        let dir = std::env::temp_dir().join(format!("skep-xtask-lock-{}", std::process::id()));
        let _lock = cluster(&dir).unwrap();
        assert!(File::open(dir.join(FOLDER)).unwrap().try_lock().is_err());
        crate::cluster::new::ensure_empty(&dir).unwrap();
        crate::cluster::Config::new(&dir).unwrap().save().unwrap();
        fs::remove_dir_all(dir).unwrap();
    }
}
