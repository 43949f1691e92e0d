//! Directories of volumes.

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_pods_lifecycle::pod::huge_pages::Medium;
use std::ffi::OsString;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Creates the directory with the files of all pods in the agent's data directory. Only root can enter it, whatever permissions an
/// existing one has: by default, the files of Secrets and tokens are readable by everybody who reaches them.
pub fn create_pods_directory(data_dir: &Path) -> io::Result<()> {
    const MODE: u32 = 0o750;
    let dir = data_dir.join("pods");
    std::fs::DirBuilder::new().recursive(true).mode(MODE).create(&dir)?;
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(MODE))
}

/// Whether a directory has a file system of its own. Does not read all mounts of the node as [`is_mount_point`] does, but would wait for
/// a file server.
fn has_own_file_system(dir: &Path) -> io::Result<bool> {
    let device = |path: &Path| std::fs::metadata(path).map(|meta| meta.dev());
    Ok(device(dir)? != device(dir.parent().unwrap_or(dir))?)
}

/// Mounts a tmpfs, if there is none. What is in it must not get to a disk, so it stays out of swap space.
pub(super) fn tmpfs(dir: &Path, size: Option<i64>) -> std::io::Result<()> {
    let size = size.filter(|s| *s > 0).map(|s| format!("size={s}")).unwrap_or_default();
    // Before Linux 6.4, the swap limit of the container that writes a file applies.
    mount_in_memory(dir, &format!("noswap,{size}"), || ("tmpfs", &size))
}

/// As [`tmpfs`], for files that only the agent writes. Before Linux 6.4, its swap limit would protect them only until it restarts, so a
/// machine with swap space gets a ramfs. That is never swapped out, but has neither a size nor labels of SELinux.
pub(super) fn for_secrets(dir: &Path) -> io::Result<()> {
    let needs_ramfs =
        || skep_pods_host::machine::swap_space() > 0 && !skep_pods_host::machine::enforces_selinux();
    mount_in_memory(dir, "noswap", || (if needs_ramfs() { "ramfs" } else { "tmpfs" }, ""))
}

/// Mounts a tmpfs with options, or else, if the kernel lacks one of them, another type with its options.
fn mount_in_memory<'a>(
    dir: &Path,
    options: &str,
    other: impl FnOnce() -> (&'a str, &'a str),
) -> io::Result<()> {
    if has_own_file_system(dir)? {
        return Ok(());
    }
    let mount_as =
        |(kind, options): (&str, &str)| mount(Some(kind), dir, Some(kind), MsFlags::empty(), Some(options));
    match mount_as(("tmpfs", options)) {
        Err(Errno::EINVAL) => mount_as(other())?,
        mounted => mounted?,
    }
    Ok(())
}

/// Sets mode and group of a volume; members of the group may write.
pub(super) fn set_ownership(dir: &Path, group: Option<u32>, mode: u32) -> std::io::Result<()> {
    if group.is_some() {
        std::os::unix::fs::chown(dir, None, group)?;
    }
    let mode = if group.is_some() { mode | 0o2770 } else { mode };
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(mode))
}

/// Mounts a file system for huge pages of so many bytes.
fn huge_pages(dir: &Path, bytes: i64) -> io::Result<()> {
    let options = format!("pagesize={bytes}");
    let mounted = mount(Some("nodev"), dir, Some("hugetlbfs"), MsFlags::empty(), Some(options.as_str()));
    mounted.map_err(|error| {
        let error = io::Error::from(error);
        let why =
            format!("cannot mount huge pages of {bytes} bytes, check that the kernel has them: {error}");
        io::Error::new(error.kind(), why)
    })
}

/// Creates an `emptyDir`. After an interruption, the next call completes it.
pub(super) fn empty_dir(
    dir: &Path,
    medium: Medium,
    limit: Option<i64>,
    group: Option<u32>,
) -> std::io::Result<()> {
    let unfinished = unfinished(dir);
    if medium == Medium::Disk {
        return if dir.exists() { Ok(()) } else { create_with_ownership(dir, &unfinished, group) };
    }
    // A mount cannot be renamed, so a file says that it lacks its group and permissions. Without that file they stay: containers may
    // have changed them.
    let is_mounted = is_mount_point(dir);
    if is_mounted && !unfinished.exists() {
        return Ok(());
    }
    std::fs::create_dir_all(dir)?;
    std::fs::write(&unfinished, "")?;
    match medium {
        _ if is_mounted => {}
        Medium::HugePages(bytes) => huge_pages(dir, bytes)?,
        _ => tmpfs(dir, limit)?,
    }
    // As in every tmpfs, users can only delete their own files.
    let mode = if medium == Medium::Memory { 0o1777 } else { 0o777 };
    set_ownership(dir, group, mode)?;
    std::fs::remove_file(unfinished)
}

/// The path beside a volume that exists until the volume is complete.
fn unfinished(dir: &Path) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(dir.file_name().unwrap_or_default());
    dir.with_file_name(name)
}

/// Creates a directory that every user can write to. It gets its name last: after an interruption, one with that name has its group and
/// permissions.
fn create_with_ownership(dir: &Path, unfinished: &Path, group: Option<u32>) -> io::Result<()> {
    std::fs::create_dir_all(unfinished)?;
    set_ownership(unfinished, group, 0o777)?;
    std::fs::rename(unfinished, dir)
}

/// Verifies the type of a `hostPath`, and creates it if its type says so.
pub(super) fn host_path(path: &Path, kind: &str) -> Result<(), String> {
    use std::os::unix::fs::FileTypeExt;
    let meta = std::fs::metadata(path);
    let wrong = |what: &str| Err(format!("hostPath type check failed: {} is not a {what}", path.display()));
    let is = |f: fn(&std::fs::FileType) -> bool| meta.as_ref().is_ok_and(|m| f(&m.file_type()));
    match kind {
        "" => Ok(()),
        "DirectoryOrCreate" if meta.is_err() => {
            std::fs::create_dir_all(path).map_err(|e| e.to_string())?;
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).map_err(|e| e.to_string())
        }
        "FileOrCreate" if meta.is_err() => std::fs::File::create(path).map(|_| ()).map_err(|e| e.to_string()),
        "Directory" | "DirectoryOrCreate" if !is(std::fs::FileType::is_dir) => wrong("directory"),
        "File" | "FileOrCreate" if !is(std::fs::FileType::is_file) => wrong("file"),
        "Socket" if !is(FileTypeExt::is_socket) => wrong("socket file"),
        "CharDevice" if !is(FileTypeExt::is_char_device) => wrong("character device"),
        "BlockDevice" if !is(FileTypeExt::is_block_device) => wrong("block device"),
        _ => Ok(()),
    }
}

/// Mount points at or below a directory, outer ones first.
pub fn mounts_below(dir: &Path) -> Vec<PathBuf> {
    let dir = resolve_parent(dir);
    all_mounts().lines().filter_map(mount_point).filter(|p| p.starts_with(&dir)).collect()
}

/// All mounts, one in a line.
pub(super) fn all_mounts() -> String {
    // Like the paths of all system calls, it is about the namespace of this thread.
    std::fs::read_to_string("/proc/thread-self/mountinfo").unwrap_or_default()
}

/// The mount point in a line of [`all_mounts`].
pub(super) fn mount_point(line: &str) -> Option<PathBuf> {
    line.split_whitespace().nth(4).map(|path| unescape(path).into())
}

/// Whether the files of a mounted file system have SELinux labels that can be changed.
pub(super) fn has_labels(path: &Path) -> bool {
    is_labelled(&all_mounts(), &resolve_parent(path))
}

fn is_labelled(mounts: &str, path: &Path) -> bool {
    // A later mount covers an earlier one.
    let found = mounts.lines().rfind(|line| mount_point(line).is_some_and(|point| point == path));
    found.is_some_and(|line| line.split([' ', ',']).any(|option| option == "seclabel"))
}

/// Whether something is mounted at this path.
pub(super) fn is_mount_point(path: &Path) -> bool {
    mounts_below(path).contains(&resolve_parent(path))
}

/// The path without links in its parent, as the kernel lists mounts. The last part is not touched: reading it may wait for an
/// unreachable file server.
fn resolve_parent(path: &Path) -> PathBuf {
    let parent = path.parent().and_then(|parent| parent.canonicalize().ok());
    parent.zip(path.file_name()).map_or_else(|| path.to_owned(), |(parent, name)| parent.join(name))
}

/// Unmounts everything at or below a directory, the innermost first. Does not wait for file servers or open files.
pub(super) fn unmount_below(dir: &Path) -> io::Result<()> {
    for point in mounts_below(dir).into_iter().rev() {
        match umount2(&point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            // It was unmounted together with another one.
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
            Err(error) => {
                let error = io::Error::from(error);
                let why = format!("cannot unmount {}: {error}", point.display());
                return Err(io::Error::new(error.kind(), why));
            }
        }
    }
    match mounts_below(dir).first() {
        Some(point) => {
            let why = format!("something is still mounted at {}; unmount it", point.display());
            Err(io::Error::new(io::ErrorKind::ResourceBusy, why))
        }
        None => Ok(()),
    }
}

fn unescape(s: &str) -> String {
    s.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::mounts::isolated;

    fn mode(path: &Path) -> u32 {
        std::fs::metadata(path).unwrap().permissions().mode() & 0o7777
    }

    #[test]
    fn other_users_cannot_enter_the_directory_of_pods() {
        let dir = tempfile::tempdir().unwrap();
        let pods = dir.path().join("pods");
        std::fs::create_dir(&pods).unwrap();
        std::fs::set_permissions(&pods, std::fs::Permissions::from_mode(0o755)).unwrap();
        create_pods_directory(dir.path()).unwrap();
        assert_eq!(mode(&pods), 0o750);
    }

    #[test]
    fn the_last_mount_says_whether_files_have_labels() {
        let mounts = "30 1 8:1 / /data rw,relatime shared:1 - ext4 /dev/sda1 rw,seclabel\n\
                      31 1 0:9 / /share rw - ext4 /dev/sdb rw,seclabel\n\
                      32 1 0:9 / /share rw - nfs4 server:/seclabel rw\n";
        let labelled = ["/data", "/share", "/"].map(|path| is_labelled(mounts, Path::new(path)));
        assert_eq!(labelled, [true, false, false]);
    }

    #[test]
    fn an_interrupted_empty_dir_is_completed() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("empty-dir/scratch");
        // The directory does not have its permissions yet.
        std::fs::create_dir_all(dir.path().join("empty-dir/.scratch")).unwrap();
        empty_dir(&volume, Medium::Disk, None, None).unwrap();
        assert_eq!(mode(&volume), 0o777);
        std::fs::write(volume.join("file"), "kept").unwrap();
        std::fs::set_permissions(&volume, std::fs::Permissions::from_mode(0o700)).unwrap();
        empty_dir(&volume, Medium::Disk, None, None).unwrap();
        assert_eq!((mode(&volume), volume.join("file").exists()), (0o700, true), "containers may change it");
        assert_eq!(std::fs::read_dir(dir.path().join("empty-dir")).unwrap().count(), 1);
    }

    #[test]
    fn a_volume_in_memory_is_mounted_once() {
        isolated(|dir| {
            let volume = dir.join("token");
            std::fs::create_dir(&volume).unwrap();
            for _ in 0..2 {
                tmpfs(&volume, None).unwrap();
                assert_eq!(mounts_below(&volume).len(), 1);
            }
        });
    }

    #[test]
    fn volumes_in_memory_stay_out_of_swap_space() {
        isolated(|dir| {
            let [other, volume] = ["other", "token"].map(|name| dir.join(name));
            std::fs::create_dir(&other).unwrap();
            std::fs::create_dir(&volume).unwrap();
            let supported =
                mount(Some("tmpfs"), &other, Some("tmpfs"), MsFlags::empty(), Some("noswap")).is_ok();
            tmpfs(&volume, Some(1 << 20)).unwrap();
            let (mounts, point) = (all_mounts(), Some(resolve_parent(&volume)));
            let line = mounts.lines().find(|line| mount_point(line) == point).unwrap();
            let has = |option: &str| line.split([' ', ',']).any(|word| word == option);
            assert_eq!((has("noswap"), has("size=1024k")), (supported, true), "{line}");
        });
    }

    #[test]
    fn a_ramfs_serves_as_a_volume_if_the_kernel_lacks_an_option() {
        isolated(|dir| {
            let volume = dir.join("token");
            std::fs::create_dir(&volume).unwrap();
            for _ in 0..2 {
                mount_in_memory(&volume, "unknown", || ("ramfs", "")).unwrap();
            }
            set_ownership(&volume, Some(2000), 0o1777).unwrap();
            assert_eq!((mounts_below(&volume).len(), mode(&volume)), (1, 0o3777));
            let (mounts, point) = (all_mounts(), Some(resolve_parent(&volume)));
            assert!(mounts.lines().any(|line| mount_point(line) == point && line.contains(" ramfs ")));
        });
    }

    #[test]
    fn an_interrupted_empty_dir_in_memory_gets_its_group() {
        isolated(|dir| {
            let volume = dir.join("scratch");
            let ownership = || (std::fs::metadata(&volume).unwrap().gid(), mode(&volume));
            std::fs::create_dir(&volume).unwrap();
            std::fs::write(dir.join(".scratch"), "").unwrap();
            tmpfs(&volume, None).unwrap();
            empty_dir(&volume, Medium::Memory, None, Some(2000)).unwrap();
            assert_eq!(ownership(), (2000, 0o3777));
            assert_eq!(mounts_below(&volume).len(), 1, "it is mounted once");
            std::os::unix::fs::chown(&volume, None, Some(3000)).unwrap();
            empty_dir(&volume, Medium::Memory, None, Some(2000)).unwrap();
            assert_eq!(ownership().0, 3000, "containers may change it");
        });
    }

    #[test]
    fn an_empty_dir_in_memory_is_full_at_its_limit() {
        isolated(|dir| {
            let volume = dir.join("scratch");
            empty_dir(&volume, Medium::Memory, Some(1 << 20), None).unwrap();
            let error = std::fs::write(volume.join("file"), vec![1u8; 2 << 20]).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        });
    }

    #[test]
    fn a_host_path_is_what_its_type_says() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for kind in ["", "Directory", "File"] {
            let _ = host_path(&at("new"), kind);
            assert!(!at("new").exists(), "{kind:?} creates nothing");
        }
        host_path(&at("new/directory"), "DirectoryOrCreate").unwrap();
        assert_eq!(mode(&at("new/directory")), 0o755);
        host_path(&at("new/file"), "FileOrCreate").unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(at("new/socket")).unwrap();
        let kinds =
            ["Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket", "CharDevice", "BlockDevice"];
        for (name, right) in [
            ("new/directory", "Directory DirectoryOrCreate"),
            ("new/file", "File FileOrCreate"),
            ("new/socket", "Socket"),
            ("/dev/null", "CharDevice"),
        ] {
            assert_eq!(host_path(&at(name), ""), Ok(()), "{name}");
            let accepted = kinds.into_iter().filter(|kind| host_path(&at(name), kind).is_ok());
            assert_eq!(accepted.collect::<Vec<_>>().join(" "), right, "{name}");
        }
        assert!(host_path(Path::new("/dev/null"), "Socket").unwrap_err().ends_with("is not a socket file"));
    }
}
