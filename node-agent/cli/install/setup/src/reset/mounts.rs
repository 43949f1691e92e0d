//! Unmounts volumes of pods, root file systems of containers, and network namespaces.

use super::Leftovers;
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use skep_configuration::Paths;
use std::path::{Path, PathBuf};

/// All mount points, in the order in which they were mounted.
pub(super) fn points(paths: &Paths) -> Vec<PathBuf> {
    let text = std::fs::read_to_string(paths.at("/proc/self/mountinfo")).unwrap_or_default();
    text.lines().filter_map(|line| line.split(' ').nth(4)).map(|at| PathBuf::from(unescaped(at))).collect()
}

/// Replaces the octal escapes of spaces, tabs, newlines and backslashes.
fn unescaped(text: &str) -> String {
    text.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}

/// A path without symbolic links, as it is among the mount points. That of a missing file stays as it is.
pub(super) fn real(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// The same for the directory of a file, which may be a link itself.
pub(super) fn in_real_directory(path: &Path) -> PathBuf {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => real(parent).join(name),
        _ => path.to_owned(),
    }
}

/// Unmounts everything below some directories, in reverse order. What is mounted at or below `kept` stays.
pub(super) fn unmount_below(paths: &Paths, dirs: &[PathBuf], kept: &[PathBuf], leftovers: &mut Leftovers) {
    let [dirs, kept] = [dirs, kept].map(|all| all.iter().map(|dir| real(dir)).collect::<Vec<_>>());
    let below = |at: &Path| {
        dirs.iter().any(|dir| at.starts_with(dir) && at != dir) && !kept.iter().any(|dir| at.starts_with(dir))
    };
    points(paths).iter().rev().filter(|at| below(at)).for_each(|at| unmount(at, leftovers));
}

/// Unmounts what is mounted at a path, if anything is. Lazily, because an unreachable file server would block it.
pub(super) fn unmount(at: &Path, leftovers: &mut Leftovers) {
    match umount2(at, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
        // Below a shared mount, each one is there twice, and both go together.
        Ok(()) | Err(Errno::EINVAL) => {}
        Err(error) => leftovers.add(format!("the mount {} ({error})", at.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_with_spaces_are_found() {
        let dir = std::env::temp_dir().join(format!("skep-mounts-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("proc/self")).unwrap();
        let text = "36 35 98:0 / /mnt/a\\040b rw shared:1 - ext3 /dev/root rw\n37 36 0:26 /x /mnt/a\\040b/c rw - tmpfs t rw\n";
        std::fs::write(dir.join("proc/self/mountinfo"), text).unwrap();
        assert_eq!(points(&Paths::below(&dir)), ["/mnt/a b", "/mnt/a b/c"].map(PathBuf::from));
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_mount_that_has_gone_with_another_one_is_not_reported() {
        let dir = real(&std::env::temp_dir()).join(format!("skep-unmount-{}", std::process::id()));
        let at = dir.join("kubelet/pods");
        std::fs::create_dir_all(&at).unwrap();
        std::fs::create_dir_all(dir.join("proc/self")).unwrap();
        let line = format!("36 35 98:0 / {} rw - tmpfs tmpfs rw\n", at.display());
        std::fs::write(dir.join("proc/self/mountinfo"), line).unwrap();
        let mut leftovers = Leftovers::default();
        unmount_below(&Paths::below(&dir), &[dir.join("kubelet")], &[], &mut leftovers);
        let may_unmount = umount2(&at, MntFlags::MNT_DETACH) == Err(Errno::EINVAL);
        std::fs::remove_dir_all(dir).unwrap();
        assert_eq!(leftovers.0.is_empty(), may_unmount, "{leftovers:?}");
    }
}
