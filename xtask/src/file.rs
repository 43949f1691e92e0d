//! Replaces files that a running process may have open: the process keeps the old inode.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result};
use skep_base::file::{Durability, replace, unfinished};

/// Replaces a file atomically, unless it has this content already: `up` restarts the processes whose program was replaced.
pub(crate) fn update(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    if fs::read(path).is_ok_and(|old| old == content) {
        return Ok(());
    }
    replace(path, content, mode, Durability::Unsynced)
        .inspect_err(|_| drop(fs::remove_file(unfinished(path))))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Copies the content and the mode of `from` to `to`, with [`update`].
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    let cannot_read = || format!("cannot read {}", from.display());
    let mode = fs::metadata(from).with_context(cannot_read)?.permissions().mode();
    update(to, &fs::read(from).with_context(cannot_read)?, mode)
}
