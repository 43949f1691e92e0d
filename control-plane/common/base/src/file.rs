//! Atomic replacement of files.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The beginning and the end of the name of the temporary file of [`replace`].
const TEMPORARY: (&str, &str) = (".skep-", ".new");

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

/// Replaces a file atomically, or creates it. It gets `mode`, whatever the umask is. A kill can leave a file that [`is_leftover`].
pub fn replace(path: &Path, content: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    let open = |new: &Path| OpenOptions::new().write(true).create_new(true).mode(mode).open(new);
    let mut new =
        tempfile::Builder::new().prefix(TEMPORARY.0).suffix(TEMPORARY.1).make_in(parent(path), open)?;
    fill(new.as_file_mut(), content, mode, durability)?;
    // A program cannot be started while it is open for writing.
    new.into_temp_path().persist(path)?;
    if durability == Durability::New { sync_parent(path) } else { Ok(()) }
}

/// Whether a name is that of a temporary file of [`replace`].
pub fn is_leftover(name: &str) -> bool {
    name.starts_with(TEMPORARY.0) && name.ends_with(TEMPORARY.1)
}

/// Removes the temporary files from a directory in which nothing is being replaced.
pub fn remove_leftovers(dir: &Path) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| is_leftover(&entry.file_name().to_string_lossy())) {
        let _ = fs::remove_file(entry.path());
    }
}

fn fill(file: &mut File, content: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(mode))?;
    file.write_all(content)?;
    if durability == Durability::Unsynced { Ok(()) } else { file.sync_all() }
}

/// Writes the [`unfinished`] file. With [`commit`], it replaces a file whose only writer must find that file again after a crash.
pub fn prepare(path: &Path, content: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    let mut file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(unfinished(path))?;
    fill(&mut file, content, mode, durability)
}

/// Renames the [`unfinished`] file.
pub fn commit(path: &Path, durability: Durability) -> io::Result<()> {
    fs::rename(unfinished(path), path)?;
    if durability == Durability::New { sync_parent(path) } else { Ok(()) }
}

/// Where [`prepare`] writes: the name with `.new` appended. A crash can leave this file behind.
pub fn unfinished(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Makes the creation, renaming or removal of a file durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_directory(parent(path))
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
            prepare(&path, b"secret", 0o600, durability).unwrap();
            commit(&path, durability).unwrap();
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
    fn a_replaced_file_has_its_mode_whatever_the_umask_is() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        for mode in [0o666, 0o600] {
            replace(&path, b"", mode, Durability::Unsynced).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, mode);
        }
    }

    #[test]
    fn a_failed_replacement_keeps_the_old_content() {
        let dir = tempfile::tempdir().unwrap();
        // No file can take the place of a directory.
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();
        fs::write(path.join("file"), "old").unwrap();
        assert!(replace(&path, b"new", 0o644, Durability::New).is_err());
        assert_eq!(fs::read(path.join("file")).unwrap(), b"old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "the temporary file is removed");
    }

    #[test]
    fn only_leftovers_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let names = [".skep-a1B2c3.new", "config.new", ".skep-notes"];
        names.iter().for_each(|name| fs::write(dir.path().join(name), "").unwrap());
        remove_leftovers(dir.path());
        assert_eq!(names.map(|name| dir.path().join(name).exists()), [false, true, true]);
    }
}
