//! The `fsGroup` of a pod: all files of a volume get this group, whose members may read and write them.
//! Source: `pkg/volume/volume_linux.go`.

use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::{Mode, fstat};
use std::fs::{self, Permissions, ReadDir};
use std::io::{self, Error};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

/// How deeply directories may be nested; each level needs an open file.
const MAX_DEPTH: usize = 500;

const FILE_BITS: u32 = 0o660;
const DIRECTORY_BITS: u32 = 0o2770;
const TYPE: u32 = 0o170_000;
const DIRECTORY: u32 = 0o040_000;
const LINK: u32 = 0o120_000;

/// Gives a volume to a group; with `only_on_mismatch`, only if its root directory is not the group's. Reads every file's
/// metadata, which takes minutes in volumes with millions of files. Files that cannot be changed stay as they are: file servers may refuse
/// that to root, and the pod may not need it.
pub(super) fn set_group(volume: &Path, group: u32, only_on_mismatch: bool) -> io::Result<()> {
    let root = open(volume, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    if only_on_mismatch && missing_bits(&root, group)?.is_none() {
        return Ok(());
    }
    let mut levels = vec![Level::open(root)?];
    let mut refused = None;
    // A directory follows its content, and the root comes last: it then shows whether everything is done.
    while let Some(level) = levels.last_mut() {
        let Some(entry) = level.entries.next() else {
            if let Some(done) = levels.pop() {
                refused = refused.or(change(&done.directory, group).err());
            }
            continue;
        };
        let name = entry?.file_name();
        // Containers may change the volume meanwhile: everything is done with the open file, never with a path.
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let file = match openat(&level.directory, name.as_os_str(), flags, Mode::empty()) {
            Err(nix::errno::Errno::ENOENT) => continue,
            opened => opened?,
        };
        if fstat(&file)?.st_mode & TYPE != DIRECTORY {
            refused = refused.or(change(&file, group).err());
        } else if levels.len() < MAX_DEPTH {
            levels.push(Level::open(file)?);
        } else {
            let why = format!("the volume has more than {MAX_DEPTH} nested directories; remove fsGroup");
            return Err(Error::other(why));
        }
    }
    if let Some(error) = refused {
        tracing::warn!(volume = %volume.display(), group, %error, "cannot give all files of a volume to the fsGroup of its pod");
    }
    Ok(())
}

/// A directory whose content is being changed.
struct Level {
    directory: OwnedFd,
    entries: ReadDir,
}

impl Level {
    fn open(directory: OwnedFd) -> io::Result<Self> {
        Ok(Self { entries: fs::read_dir(path(&directory))?, directory })
    }
}

/// A path that leads to an open file, also if that is a link.
fn path(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// The permissions that a file needs, if its group or its permissions differ. Links have none.
fn missing_bits(file: &OwnedFd, group: u32) -> io::Result<Option<u32>> {
    let stat = fstat(file)?;
    let bits = match stat.st_mode & TYPE {
        DIRECTORY => DIRECTORY_BITS,
        LINK => 0,
        _ => FILE_BITS,
    };
    let is_done = stat.st_gid == group && stat.st_mode & bits == bits;
    Ok((!is_done).then_some((stat.st_mode & 0o7777) | bits))
}

fn change(file: &OwnedFd, group: u32) -> io::Result<()> {
    let Some(mode) = missing_bits(file, group)? else { return Ok(()) };
    chown(path(file), None, Some(group))?;
    if fstat(file)?.st_mode & TYPE != LINK {
        fs::set_permissions(path(file), Permissions::from_mode(mode))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::mount::{MsFlags, mount};
    use skep_testing::mounts::isolated;
    use std::os::unix::fs::{MetadataExt, symlink};

    fn mode(path: &Path) -> u32 {
        fs::symlink_metadata(path).unwrap().mode() & 0o7777
    }

    #[test]
    fn the_group_can_write_everything_but_not_behind_links() {
        let dir = tempfile::tempdir().unwrap();
        // The group of this process, so that the test needs no root.
        let group = fs::metadata(dir.path()).unwrap().gid();
        let (volume, outside) = (dir.path().join("volume"), dir.path().join("outside"));
        fs::create_dir_all(volume.join("a/b")).unwrap();
        fs::write(volume.join("a/b/file"), "").unwrap();
        fs::write(&outside, "").unwrap();
        symlink(&outside, volume.join("link")).unwrap();
        for (path, mode) in
            [(volume.join("a/b/file"), 0o700), (outside.clone(), 0o600), (volume.join("a"), 0o755)]
        {
            fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        }
        set_group(&volume, group, true).unwrap();
        for (path, expected) in [("a/b/file", 0o760), ("a/b", 0o2775), ("a", 0o2775), ("", 0o2775)] {
            assert_eq!(mode(&volume.join(path)), expected, "{path:?}");
        }
        assert_eq!(mode(&outside), 0o600);
    }

    #[test]
    fn a_volume_whose_files_cannot_be_changed_can_be_used() {
        isolated(|dir| {
            let (volume, target, none) = (dir.join("volume"), dir.join("target"), None::<&str>);
            fs::create_dir_all(volume.join("a")).unwrap();
            fs::create_dir(&target).unwrap();
            mount(Some(&volume), &target, none, MsFlags::MS_BIND, none).unwrap();
            let read_only = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
            mount(none, &target, none, read_only, none).unwrap();
            set_group(&target, 2000, false).unwrap();
            assert_ne!(fs::metadata(target.join("a")).unwrap().gid(), 2000);
        });
    }

    #[test]
    fn a_volume_of_the_group_is_left_alone_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let group = fs::metadata(dir.path()).unwrap().gid();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o2770)).unwrap();
        set_group(dir.path(), group, true).unwrap();
        assert_eq!(mode(&file), 0o600);
        set_group(dir.path(), group, false).unwrap();
        assert_eq!(mode(&file), 0o660);
    }
}
