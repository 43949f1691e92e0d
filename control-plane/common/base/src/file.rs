//! Atomic replacement of files.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, PoisonError};

/// What a replaced file contains after a loss of power. After a kill of the process it is always the old or the new content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Anything, since nothing is synced. For files whose readers can do without them.
    Unsynced,
    /// The old or the new content: the file is synced.
    OldOrNew,
    /// The new content: the file and its directory are synced.
    New,
}

/// Replaces a file atomically, or creates it. It gets `mode`, whatever the umask is. Threads that replace the same path take turns.
pub fn replace(path: &Path, content: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    let _turn = Turn::wait(path);
    prepare(path, content, mode, durability)?;
    commit(path, durability)
}

/// The exclusive use of a path's [`unfinished`] file in this process. Other paths do not wait, since their disks may be faster.
struct Turn<'a>(&'a Path);

static IN_USE: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());
static RELEASED: Condvar = Condvar::new();

impl<'a> Turn<'a> {
    fn wait(path: &'a Path) -> Self {
        let in_use = IN_USE.lock().unwrap_or_else(PoisonError::into_inner);
        let in_use = RELEASED.wait_while(in_use, |paths| paths.iter().any(|used| used == path));
        in_use.unwrap_or_else(PoisonError::into_inner).push(path.to_owned());
        Self(path)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        IN_USE.lock().unwrap_or_else(PoisonError::into_inner).retain(|used| used != self.0);
        RELEASED.notify_all();
    }
}

/// The first half of [`replace`]: writes the [`unfinished`] file.
pub fn prepare(path: &Path, content: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    let mut file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(unfinished(path))?;
    // A file that a crash has left may have another mode.
    file.set_permissions(Permissions::from_mode(mode))?;
    file.write_all(content)?;
    if durability == Durability::Unsynced { Ok(()) } else { file.sync_all() }
}

/// The second half of [`replace`]: renames the [`unfinished`] file.
pub fn commit(path: &Path, durability: Durability) -> io::Result<()> {
    fs::rename(unfinished(path), path)?;
    if durability == Durability::New { sync_parent(path) } else { Ok(()) }
}

/// Where the new content is written first: the name with `.new` appended. A crash can leave this file behind.
pub fn unfinished(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

/// Makes the creation, renaming or removal of a file durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_directory(path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")))
}

/// Makes the names in a directory durable.
pub fn sync_directory(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leftover_of_a_crash_gives_a_file_neither_content_nor_mode() {
        for durability in [Durability::Unsynced, Durability::OldOrNew, Durability::New] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("key.json");
            prepare(&path, b"longer leftover", 0o666, durability).unwrap();
            assert!(!path.exists() && dir.path().join("key.json.new").exists());
            replace(&path, b"secret", 0o600, durability).unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"secret");
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn concurrent_replacements_all_succeed_and_show_only_whole_files() {
        let dir = tempfile::tempdir().unwrap();
        let (path, together) = (&dir.path().join("file"), &std::sync::Barrier::new(16));
        let content = |byte: u8| vec![byte; 4096 * usize::from(byte)];
        std::thread::scope(|threads| {
            for byte in 1..=16 {
                threads.spawn(move || {
                    together.wait();
                    replace(path, &content(byte), 0o600, Durability::OldOrNew).unwrap();
                    let read = fs::read(path).unwrap();
                    assert!(read == content(read[0]));
                });
            }
        });
    }

    #[test]
    fn a_failed_replacement_keeps_the_old_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace(&path, b"old", 0o644, Durability::New).unwrap();
        fs::create_dir(unfinished(&path)).unwrap();
        assert!(replace(&path, b"new", 0o644, Durability::New).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old");
    }
}
