//! `subPath` mounts.
//!
//! A container that shares the volume can replace directories by symbolic links at any moment. The path is
//! therefore opened once, without following links, and the open file is bind-mounted to a path that only the
//! node can change. The runtime mounts that path.

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open as open_file, openat, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, fchmod, fstat, mkdirat};
use std::fs;
use std::io::{self, Error, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

/// Directory of a pod with its `subPath` mounts.
const DIRECTORY: &str = "volume-subpaths";

/// Mounts `sub` of a volume for the container's volume mount number `index`; returns the path for the runtime.
pub(super) fn prepare(
    pod_dir: &Path,
    volume: (&str, &Path),
    container: &str,
    index: usize,
    sub: &str,
) -> io::Result<PathBuf> {
    let opened = open(volume.1, sub)?;
    let target = pod_dir.join(DIRECTORY).join(volume.0).join(container).join(index.to_string());
    // An existing mount belongs to an earlier start of the container.
    release(&target)?;
    fs::create_dir_all(target.parent().unwrap_or(pod_dir))?;
    // File types are numbers, not flags: that of a socket includes the bit of a directory.
    let kind = SFlag::from_bits_truncate(fstat(&opened)?.st_mode) & SFlag::S_IFMT;
    if kind == SFlag::S_IFDIR {
        fs::create_dir(&target)?;
    } else {
        fs::File::create_new(&target)?;
    }
    let source = format!("/proc/self/fd/{}", opened.as_raw_fd());
    mount(Some(source.as_str()), &target, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?;
    Ok(target)
}

/// Opens a path below a volume. Missing directories are created with the volume's mode, so that they are
/// writable for the same users. Links are allowed as long as they stay in the volume.
fn open(volume: &Path, sub: &str) -> io::Result<OwnedFd> {
    let outside =
        || Error::new(ErrorKind::InvalidInput, format!("subPath {sub:?} leads outside of the volume"));
    let mut path = volume.to_owned();
    for component in Path::new(sub).components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::CurDir => {}
            _ => return Err(outside()),
        }
    }
    let root = volume.canonicalize()?;
    let directory = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let top = open_file(&root, directory | OFlag::O_PATH, Mode::empty())?;

    let mut missing = Vec::new();
    while !path.exists() {
        missing.push(path.file_name().ok_or_else(outside)?.to_owned());
        path.pop();
    }
    let real = path.canonicalize()?;
    let inside = real.strip_prefix(&root).map_err(|_| outside())?;
    let inside = if inside.as_os_str().is_empty() { Path::new(".") } else { inside };
    // `inside` contains no links. A link that is found now was created in the meantime, and is refused.
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    let mut opened = openat2(&top, inside, how)?;
    let mode = Mode::from_bits_truncate(fstat(&top)?.st_mode);
    for name in missing.iter().rev() {
        let made = match mkdirat(&opened, name.as_os_str(), Mode::S_IRWXU) {
            Err(Errno::EEXIST) => false,
            other => other.map(|()| true)?,
        };
        opened = openat(&opened, name.as_os_str(), directory | OFlag::O_RDONLY, Mode::empty())?;
        if made {
            fchmod(&opened, mode)?;
        }
    }
    Ok(opened)
}

/// What is at a target.
#[derive(Debug, PartialEq, Eq)]
enum Target {
    Missing,
    Unmounted,
    Mounted,
}

impl Target {
    /// Reads the result of changing the propagation of the mount at a target.
    fn read(changed: nix::Result<()>) -> io::Result<Self> {
        match changed {
            // A directory that was deleted on a file server can only be unmounted. Nothing is mounted below it any more.
            Ok(()) | Err(Errno::ESTALE) => Ok(Self::Mounted),
            Err(Errno::ENOENT) => Ok(Self::Missing),
            Err(Errno::EINVAL) => Ok(Self::Unmounted),
            Err(error) => Err(error.into()),
        }
    }
}

/// Unmounts everything at a target and removes it; the mounted files are not touched.
fn release(target: &Path) -> io::Result<()> {
    loop {
        // Make the mount private first: unmounting would otherwise propagate to the host if the volume is
        // shared.
        let private = MsFlags::MS_PRIVATE | MsFlags::MS_REC;
        match Target::read(mount(None::<&str>, target, None::<&str>, private, None::<&str>))? {
            Target::Mounted => umount2(target, MntFlags::MNT_DETACH)?,
            Target::Missing => return Ok(()),
            Target::Unmounted => break,
        }
    }
    // Both calls fail if the target is in use or not empty.
    if target.is_dir() { fs::remove_dir(target) } else { fs::remove_file(target) }
}

/// Releases all `subPath` mounts of a pod. Does not delete recursively, which would delete files in a mount
/// that was missed.
pub(super) fn release_all(pod_dir: &Path) -> io::Result<()> {
    let directory = pod_dir.join(DIRECTORY);
    for volume in entries(&directory)? {
        for container in entries(&volume)? {
            for target in entries(&container)? {
                release(&target)?;
            }
            fs::remove_dir(&container)?;
        }
        fs::remove_dir(&volume)?;
    }
    match fs::remove_dir(&directory) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Ok(list) => list.map(|entry| entry.map(|entry| entry.path())).collect(),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::mounts::isolated;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    fn read(opened: &OwnedFd, name: &str) -> Option<String> {
        fs::read_to_string(format!("/proc/self/fd/{}/{name}", opened.as_raw_fd())).ok()
    }

    #[test]
    fn follows_links_only_inside_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let (volume, outside) = (dir.path().join("volume"), dir.path().join("outside"));
        fs::create_dir_all(volume.join("v1")).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(volume.join("v1/file"), "inside").unwrap();
        fs::write(outside.join("file"), "secret").unwrap();
        symlink("v1", volume.join("relative")).unwrap();
        symlink(volume.join("v1"), volume.join("absolute")).unwrap();
        symlink("../outside", volume.join("away")).unwrap();
        symlink(&outside, volume.join("far")).unwrap();
        for sub in ["v1", "./v1/", "relative", "absolute"] {
            assert_eq!(read(&open(&volume, sub).unwrap(), "file").as_deref(), Some("inside"), "{sub}");
        }
        for sub in ["away", "far", "far/new", "..", "v1/../../outside", "/", "/etc"] {
            let error = open(&volume, sub).unwrap_err().to_string();
            assert_eq!(error, format!("subPath {sub:?} leads outside of the volume"));
        }
        assert!(!outside.join("new").exists());
    }

    #[test]
    fn created_directories_have_the_mode_of_the_volume() {
        let volume = tempfile::tempdir().unwrap();
        // Like an emptyDir of a pod with an fsGroup.
        fs::set_permissions(volume.path(), fs::Permissions::from_mode(0o2777)).unwrap();
        open(volume.path(), "a/b").unwrap();
        fs::create_dir(volume.path().join("own")).unwrap();
        fs::set_permissions(volume.path().join("own"), fs::Permissions::from_mode(0o700)).unwrap();
        open(volume.path(), "own/c").unwrap();
        for (path, mode) in [("a", 0o2777), ("a/b", 0o2777), ("own", 0o700), ("own/c", 0o2777)] {
            let found = fs::metadata(volume.path().join(path)).unwrap();
            assert_eq!(found.mode() & 0o7777, mode, "{path}");
        }
    }

    #[test]
    fn replacing_a_directory_by_a_link_has_no_effect() {
        isolated(|dir| {
            let (volume, pod) = (dir.join("volume"), dir.join("pod"));
            fs::create_dir_all(volume.join("data")).unwrap();
            fs::write(volume.join("data/file"), "own").unwrap();
            fs::create_dir(dir.join("host")).unwrap();
            let target = prepare(&pod, ("v", &volume), "c", 0, "data").unwrap();
            fs::rename(volume.join("data"), volume.join("aside")).unwrap();
            symlink(dir.join("host"), volume.join("data")).unwrap();
            assert_eq!(fs::read_to_string(target.join("file")).unwrap(), "own");
        });
    }

    #[test]
    fn sockets_can_be_mounted() {
        isolated(|dir| {
            let (volume, pod) = (dir.join("volume"), dir.join("pod"));
            fs::create_dir(&volume).unwrap();
            let _server = std::os::unix::net::UnixListener::bind(volume.join("socket")).unwrap();
            let target = prepare(&pod, ("v", &volume), "c", 0, "socket").unwrap();
            std::os::unix::net::UnixStream::connect(target).unwrap();
            release_all(&pod).unwrap();
        });
    }

    #[test]
    fn a_directory_that_is_gone_from_its_file_server_is_unmounted() {
        assert_eq!(Target::read(Err(Errno::ESTALE)).unwrap(), Target::Mounted);
        assert!(Target::read(Err(Errno::EPERM)).is_err());
    }

    #[test]
    fn releasing_deletes_no_files() {
        isolated(|dir| {
            let (volume, pod) = (dir.join("volume"), dir.join("pod"));
            let disk = volume.join("data/disk");
            fs::create_dir_all(&disk).unwrap();
            mount(Some("tmpfs"), &disk, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
            fs::write(disk.join("file"), "kept").unwrap();
            fs::write(volume.join("single"), "1").unwrap();
            let target = prepare(&pod, ("v", &volume), "c", 0, "data").unwrap();
            assert!(target.join("disk/file").exists(), "mounts inside the volume are included");
            // The container is started again with a file at the same place.
            let target = prepare(&pod, ("v", &volume), "c", 0, "single").unwrap();
            assert_eq!(fs::read_to_string(target).unwrap(), "1");
            prepare(&pod, ("v", &volume), "c", 1, "data").unwrap();
            release_all(&pod).unwrap();
            release_all(&pod).unwrap();
            assert_eq!(fs::read_dir(&pod).unwrap().count(), 0);
            assert_eq!(fs::read_to_string(disk.join("file")).unwrap(), "kept");
            assert_eq!(fs::read_to_string(volume.join("single")).unwrap(), "1");
        });
    }
}
