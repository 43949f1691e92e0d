//! Atomic replacement of files.

use anyhow::{Context, Result};
use skep_base::file::{self, Durability};
use std::fs::{self, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

/// Replaces a file atomically: readers see the old content or the new one, even after a crash. Creates its directory if necessary.
///
/// # Errors
/// I/O errors.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let replaced = file::replace(path, content, mode, Durability::New);
    replaced.with_context(|| format!("cannot write {}", path.display()))
}

/// Replaces a file atomically by a symbolic link to `target`. Creates its directory if necessary.
///
/// # Errors
/// I/O errors.
pub fn link(path: &Path, target: &Path) -> Result<()> {
    let new = path.with_added_extension("new");
    let make = || -> std::io::Result<()> {
        fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
        // A crash may have left this file.
        let _ = fs::remove_file(&new);
        std::os::unix::fs::symlink(target, &new)?;
        fs::rename(&new, path)
    };
    make().with_context(|| format!("cannot link {} to {}", path.display(), target.display()))
}

/// Creates a directory with mode 0700, or changes an existing one to it.
///
/// # Errors
/// I/O errors.
pub fn private_dir(dir: &Path) -> Result<()> {
    let create = || -> std::io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o700))
    };
    create().with_context(|| format!("cannot create {}", dir.display()))
}
