//! Copies and replaces files. A running process that has one open keeps the old inode.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result};
use skep_base::file::{Durability, commit, prepare, unfinished};

use crate::architecture::Architecture;
use crate::run::{captured, command};

/// Waits for the lock of a directory, which is released when the result is dropped or the process ends.
pub fn lock(dir: &Path) -> Result<fs::File> {
    let locked = fs::File::open(dir).and_then(|file| file.lock().map(|()| file));
    locked.with_context(|| format!("cannot lock {}", dir.display()))
}

/// Replaces a file atomically, unless it has this content already: `up` restarts the processes whose program was replaced.
pub fn update(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    // Concurrent writers would share the unfinished file, and replace a program that one of them has started.
    let _lock = lock(&path.with_file_name("."))?;
    if fs::read(path).is_ok_and(|old| old == content) {
        return Ok(());
    }
    prepare(path, content, mode, Durability::Unsynced)
        .and_then(|()| commit(path, Durability::Unsynced))
        .inspect_err(|_| drop(fs::remove_file(unfinished(path))))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Copies the content and the mode of `from` to `to`, with [`update`].
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    let cannot_read = || format!("cannot read {}", from.display());
    let mode = fs::metadata(from).with_context(cannot_read)?.permissions().mode();
    update(to, &fs::read(from).with_context(cannot_read)?, mode)
}

/// Gives all files the modes that they have on a machine, whatever the umask was.
pub fn set_modes(folder: &Path) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let (path, meta) = {
            let entry = entry?;
            (entry.path(), entry.metadata()?)
        };
        if meta.is_symlink() {
            continue;
        }
        let is_program = meta.is_dir() || meta.permissions().mode() & 0o100 != 0;
        fs::set_permissions(&path, fs::Permissions::from_mode(if is_program { 0o755 } else { 0o644 }))?;
        if meta.is_dir() {
            set_modes(&path)?;
        }
    }
    Ok(())
}

/// Copies a program without its symbols.
pub fn strip(from: &Path, to: &Path) -> Result<()> {
    let mut strip = command(Architecture::of_file(from).tool("strip"));
    captured(strip.arg("--strip-all").arg("-o").arg(to).arg(from)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_updates_all_succeed_and_leave_a_whole_file() {
        let dir = std::env::temp_dir().join(format!("skep-xtask-update-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let path = dir.join("program");
        let contents: Vec<Vec<u8>> = (0..16).map(|byte| vec![byte; 1 << 20]).collect();
        crate::proc::in_parallel(&contents, |content| update(&path, content, 0o755)).unwrap();
        assert!(contents.contains(&fs::read(&path).unwrap()));
        fs::remove_dir_all(dir).unwrap();
    }
}
