//! Copies and replaces files. A running process that has one open keeps the old inode.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result};
use skep_base::file::{Durability, replace, unfinished};

use crate::architecture::Architecture;
use crate::run::{captured, command};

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

/// Gives all files the modes that they have on a machine, whatever the umask was.
pub(crate) fn set_modes(folder: &Path) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let (path, meta) = {
            let entry = entry?;
            (entry.path(), entry.metadata()?)
        };
        let is_program = meta.is_dir() || meta.permissions().mode() & 0o100 != 0;
        fs::set_permissions(&path, fs::Permissions::from_mode(if is_program { 0o755 } else { 0o644 }))?;
        if meta.is_dir() {
            set_modes(&path)?;
        }
    }
    Ok(())
}

/// Copies a program without its symbols.
pub(crate) fn strip(from: &Path, to: &Path) -> Result<()> {
    let mut strip = command(Architecture::of_file(from).tool("strip"));
    captured(strip.arg("--strip-all").arg("-o").arg(to).arg(from)).map(drop)
}
