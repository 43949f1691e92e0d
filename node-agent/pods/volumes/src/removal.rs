//! Removes directories, but never the content of a file system that is mounted in them: it may be a persistent volume.

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2, renameat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};
use std::cell::Cell;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Error, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

/// Number of nested directories that are open at once. Containers can nest more than a process can open.
const MAX_DEPTH: usize = 64;

/// Removes a directory with its content, if it exists. Links are removed, not followed. Fails at mount points, also at those of
/// bind mounts from the same file system; the kernel checks that when a directory is opened.
pub(crate) fn remove_tree(dir: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else {
        return Err(Error::new(ErrorKind::InvalidInput, "a root directory cannot be removed"));
    };
    match remove(parent, name) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::new(error.kind(), format!("cannot remove {}: {error}", dir.display()))),
        Ok(()) => Ok(()),
    }
}

fn remove(parent: &Path, name: &OsStr) -> io::Result<()> {
    let parent = open(parent, OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
    let tree = Tree { top: open_directory(&parent, name)?, moved: Cell::new(0) };
    loop {
        let before = tree.moved.get();
        tree.clear(&tree.top, 0)?;
        match unlinkat(&parent, name, UnlinkatFlags::RemoveDir) {
            Err(Errno::ENOTEMPTY) if tree.moved.get() > before => {}
            removed => return removed.map_err(|error| explain(name, error)),
        }
    }
}

struct Tree {
    top: OwnedFd,
    /// Number of directories that were moved to the top.
    moved: Cell<u64>,
}

impl Tree {
    /// Removes the content of a directory, except of directories that it moves to the top because they are nested too deeply.
    fn clear(&self, dir: &OwnedFd, depth: usize) -> io::Result<()> {
        for entry in fs::read_dir(format!("/proc/self/fd/{}", dir.as_raw_fd()))? {
            let name = entry?.file_name();
            match unlinkat(dir, name.as_os_str(), UnlinkatFlags::NoRemoveDir) {
                Ok(()) | Err(Errno::ENOENT) => {}
                Err(Errno::EISDIR) if depth == MAX_DEPTH => self.move_to_top(dir, &name)?,
                Err(Errno::EISDIR) => {
                    self.clear(&open_directory(dir, &name)?, depth + 1)?;
                    unlinkat(dir, name.as_os_str(), UnlinkatFlags::RemoveDir)
                        .map_err(|error| explain(&name, error))?;
                }
                Err(error) => return Err(explain(&name, error)),
            }
        }
        Ok(())
    }

    fn move_to_top(&self, dir: &OwnedFd, name: &OsStr) -> io::Result<()> {
        loop {
            self.moved.set(self.moved.get() + 1);
            let free = format!(".removed-{}", self.moved.get());
            match renameat(dir, name, &self.top, free.as_str()) {
                Err(Errno::ENOTEMPTY | Errno::EEXIST | Errno::ENOTDIR) => {}
                moved => return moved.map_err(|error| explain(name, error)),
            }
        }
    }
}

/// Opens a directory unless something is mounted there.
pub(super) fn open_directory(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_XDEV);
    openat2(parent, name, how).map_err(|error| explain(name, error))
}

fn explain(name: &OsStr, error: Errno) -> Error {
    match error {
        Errno::EXDEV | Errno::EBUSY => Error::new(
            ErrorKind::ResourceBusy,
            format!("something is still mounted at {:?}; unmount it", name.to_string_lossy()),
        ),
        error => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::mount::{MsFlags, mount};
    use skep_testing::mounts::isolated;
    use std::os::unix::fs::symlink;

    #[test]
    fn files_behind_links_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (kept, tree) = (dir.path().join("kept"), dir.path().join("tree"));
        fs::create_dir(&kept).unwrap();
        fs::write(kept.join("file"), "kept").unwrap();
        fs::create_dir_all(tree.join("a/b")).unwrap();
        symlink(&kept, tree.join("a/link")).unwrap();
        symlink(&kept, dir.path().join("top")).unwrap();
        remove_tree(&tree).unwrap();
        remove_tree(&tree).unwrap();
        assert!(remove_tree(&dir.path().join("top")).is_err(), "a link is not a directory");
        assert!(!tree.exists() && kept.join("file").exists());
    }

    #[test]
    fn deeply_nested_directories_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let tree = dir.path().join("tree");
        let deep: std::path::PathBuf = std::iter::repeat_n("d", 3 * MAX_DEPTH).collect();
        fs::create_dir_all(tree.join(&deep)).unwrap();
        fs::write(tree.join(&deep).join("file"), "").unwrap();
        fs::write(tree.join(".removed-1"), "a file with the name of a moved directory").unwrap();
        remove_tree(&tree).unwrap();
        assert!(!tree.exists());
    }

    #[test]
    fn content_of_bind_mounts_is_kept() {
        isolated(|dir| {
            let (data, tree) = (dir.join("data"), dir.join("tree"));
            fs::create_dir(&data).unwrap();
            fs::write(data.join("file"), "kept").unwrap();
            for point in [tree.join("a/volume"), tree.clone()] {
                fs::create_dir_all(&point).unwrap();
                mount(Some(&data), &point, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
                let error = remove_tree(&tree).unwrap_err().to_string();
                assert!(error.contains("still mounted"), "{error}");
                assert_eq!(fs::read_to_string(data.join("file")).unwrap(), "kept");
            }
        });
    }
}
