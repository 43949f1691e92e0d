//! Removes directories, but never the content of file systems that are mounted in them.

use super::{Leftovers, mounts};
use skep_configuration::Paths;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Removes a file, a link or a directory with its content. Mount points stay and are reported.
pub(super) fn remove(paths: &Paths, path: &Path, leftovers: &mut Leftovers) {
    // Mount points are found by their paths, and a directory above may be a link to another disk.
    let path = &mounts::in_real_directory(path);
    let meta = match fs::symlink_metadata(path) {
        Ok(meta) => meta,
        Err(error) if error.kind() == ErrorKind::NotFound => return,
        Err(error) => return leftovers.add(format!("{} ({error})", path.display())),
    };
    let tree = Tree { mounts: mounts::points(paths), device: meta.dev() };
    // The user may have mounted a disk here: then only its content is removed.
    let is_mount = tree.mounts.iter().any(|at| at == path);
    tree.remove(path, !is_mount, leftovers);
}

struct Tree {
    mounts: Vec<PathBuf>,
    device: u64,
}

impl Tree {
    fn remove(&self, path: &Path, include_root: bool, leftovers: &mut Leftovers) {
        let meta = match fs::symlink_metadata(path) {
            Ok(meta) => meta,
            Err(error) if error.kind() == ErrorKind::NotFound => return,
            Err(error) => return leftovers.add(format!("{} ({error})", path.display())),
        };
        // In overlayfs, files have the device of their layer.
        let is_other_device = meta.is_dir() && meta.dev() != self.device;
        if include_root && (is_other_device || self.mounts.iter().any(|at| at == path)) {
            return leftovers.add(format!("{}, where something is still mounted", path.display()));
        }
        let before = leftovers.0.len();
        let removed = if meta.is_dir() {
            match fs::read_dir(path) {
                Ok(entries) => {
                    entries.flatten().for_each(|entry| self.remove(&entry.path(), true, leftovers))
                }
                Err(error) => return leftovers.add(format!("{} ({error})", path.display())),
            }
            if !include_root || leftovers.0.len() > before {
                return;
            }
            fs::remove_dir(path)
        } else {
            fs::remove_file(path)
        };
        if let Err(error) = removed
            && error.kind() != ErrorKind::NotFound
        {
            leftovers.add(format!("{} ({error})", path.display()));
        }
    }
}
