//! Hard limits of volumes, where the file system keeps quotas already: projects on ext4 and XFS, and qgroups on btrfs.
//!
//! Skep never turns quotas on. ext4 and XFS need a new mount for that. On btrfs, qgroups slow down the removal of snapshots and the
//! balance of the whole file system, and simple quotas set a flag that keeps older kernels from mounting it.

use nix::libc;
use skep_pods_host::disk_usage::DiskUsage;
use std::fs::{self, File};
use std::io::{self, Error, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Skep's projects have IDs from here on, far above those of administrators and of the kubelet.
const FIRST_PROJECT: u32 = 1 << 30;

/// The IDs that a volume's project can have. They follow from its name, since the owner of a directory can change its project.
fn projects(volume: &str) -> impl Iterator<Item = u32> {
    let first = crc32fast::hash(volume.as_bytes());
    (0..16).map(move |attempt| FIRST_PROJECT + first.wrapping_add(attempt) % FIRST_PROJECT)
}

fn open(dir: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_DIRECTORY).open(dir)
}

/// The enforced project of a volume's directory, if it has its own.
fn project(dir: &File, volume: &str) -> Option<u32> {
    let id = kernel::project_of(dir).ok()?;
    (projects(volume).any(|own| own == id) && kernel::enforces_projects(dir)).then_some(id)
}

/// Whether a file is on btrfs with quotas.
fn has_qgroups(file: &File) -> bool {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    kernel::btrfs_id(file).is_ok_and(|id| {
        let uuid = [&id[..4], &id[4..6], &id[6..8], &id[8..10], &id[10..]].map(hex).join("-");
        Path::new(&format!("/sys/fs/btrfs/{uuid}/qgroups")).is_dir()
    })
}

/// Creates a directory for a volume, with a quota of its own if the file system enforces quotas.
pub(super) fn create(dir: &Path, volume: &str) -> io::Result<()> {
    let (parent, name) = dir.parent().zip(dir.file_name()).ok_or(ErrorKind::InvalidInput)?;
    let parent = File::open(parent)?;
    if has_qgroups(&parent) {
        return kernel::create_subvolume(&parent, name.as_bytes());
    }
    fs::create_dir(dir)?;
    // A project of the parent is the administrator's limit for all volumes, and allows no other one below it.
    if !kernel::enforces_projects(&parent) || kernel::passes_project_on(&parent)? {
        return Ok(());
    }
    for id in projects(volume) {
        if kernel::project(&parent, id)?.dqb_curinodes == 0 {
            kernel::limit_project(&parent, id, 0)?;
            return kernel::set_project(&File::open(dir)?, id);
        }
    }
    Err(Error::other("all project IDs for this volume are in use: delete its claim, and create it again"))
}

/// Sets or lifts the limit of a volume, if its directory has a quota. A loss of power may undo that.
pub(super) fn limit(dir: &Path, volume: &str, bytes: Option<u64>) -> io::Result<()> {
    let dir = open(dir)?;
    match project(&dir, volume) {
        Some(id) => kernel::limit_project(&dir, id, bytes.unwrap_or(0)),
        None if has_qgroups(&dir) && kernel::is_subvolume(&dir)? => {
            kernel::limit_subvolume(&dir, bytes.unwrap_or(u64::MAX))
        }
        None => Ok(()),
    }
}

/// Removes the directory of a volume, and the limit of its project with it.
pub(super) fn remove(dir: &Path, volume: &str) -> io::Result<()> {
    // If that fails, the removal says why.
    let _ = limit(dir, volume, None);
    crate::remove_tree(dir)
}

/// What the project of a volume has counted. A qgroup is of no use here: it counts no files, and is up to 30 s behind.
pub(super) fn used(dir: &Path, volume: &str) -> Option<DiskUsage> {
    let dir = open(dir).ok()?;
    let found = kernel::project(&dir, project(&dir, volume)?).ok()?;
    Some(DiskUsage { bytes: found.dqb_curspace, inodes: found.dqb_curinodes })
}

/// The system calls, with the structures of `linux/fs.h`, `linux/btrfs.h` and `linux/dqblk_xfs.h`.
#[allow(unsafe_code)]
mod kernel {
    use super::*;
    use nix::errno::Errno;
    use nix::sys::statfs::{BTRFS_SUPER_MAGIC, fstatfs};
    use std::os::unix::fs::MetadataExt;

    const GET_ATTRIBUTES: libc::Ioctl = libc::_IOR::<Attributes>(b'X' as u32, 31);
    const SET_ATTRIBUTES: libc::Ioctl = libc::_IOW::<Attributes>(b'X' as u32, 32);
    const PROJECT_INHERIT: u32 = 0x200;
    const GET_STATE: libc::c_int = 0x5805;
    const PROJECT_QUOTA: libc::c_int = 2;
    const PROJECTS_ENFORCED: u16 = 1 << 5;

    const BTRFS: u32 = 0x94;
    const SUBVOLUME_CREATE: libc::Ioctl = libc::_IOW::<[u8; 4096]>(BTRFS, 14);
    const FS_INFO: libc::Ioctl = libc::_IOR::<[u8; 1024]>(BTRFS, 31);
    const QGROUP_LIMIT: libc::Ioctl = libc::_IOR::<[u64; 6]>(BTRFS, 43);
    const LIMIT_REFERENCED: u64 = 1;
    /// The inode at the top of each subvolume.
    const SUBVOLUME_INODE: u64 = 256;

    /// `struct fsxattr`, with the flags at 0 and the project at 3.
    type Attributes = [u32; 7];

    /// Makes a request whose argument has no pointers, and returns the argument as the kernel has left it.
    fn ioctl<T: Copy, const N: usize>(
        file: &File,
        request: libc::Ioctl,
        mut argument: [T; N],
    ) -> io::Result<[T; N]> {
        // SAFETY: each request above is passed with the array of integers whose size it encodes, and the kernel uses only that many bytes.
        Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), request, argument.as_mut_ptr()) })?;
        Ok(argument)
    }

    /// Sends a command about a project. Kernels before 5.14 lack the system call, and so have no hard limits.
    fn quotactl<T>(file: &File, command: libc::c_int, id: u32, argument: &mut T) -> Result<(), Errno> {
        let (command, argument) = (libc::QCMD(command, PROJECT_QUOTA), std::ptr::from_mut(argument));
        // SAFETY: the callers pass `dqblk` with the commands that take it, and more than the 80 bytes of `fs_quota_stat` with the other.
        Errno::result(unsafe {
            libc::syscall(libc::SYS_quotactl_fd, file.as_raw_fd(), command, id, argument)
        })
        .map(drop)
    }

    fn limits(blocks: u64) -> libc::dqblk {
        libc::dqblk {
            dqb_bhardlimit: blocks,
            dqb_bsoftlimit: 0,
            dqb_curspace: 0,
            dqb_ihardlimit: 0,
            dqb_isoftlimit: 0,
            dqb_curinodes: 0,
            dqb_btime: 0,
            dqb_itime: 0,
            dqb_valid: libc::QIF_BLIMITS,
        }
    }

    pub(super) fn enforces_projects(file: &File) -> bool {
        let mut state = [0_u16; 128];
        quotactl(file, GET_STATE, 0, &mut state).is_ok() && state[1] & PROJECTS_ENFORCED != 0
    }

    pub(super) fn project(file: &File, id: u32) -> io::Result<libc::dqblk> {
        let mut found = limits(0);
        match quotactl(file, libc::Q_GETQUOTA, id, &mut found) {
            // XFS has no entry for an unused ID.
            Ok(()) | Err(Errno::ENOENT) => Ok(found),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn limit_project(file: &File, id: u32, bytes: u64) -> io::Result<()> {
        Ok(quotactl(file, libc::Q_SETQUOTA, id, &mut limits(bytes.div_ceil(1024)))?)
    }

    fn attributes(dir: &File) -> io::Result<Attributes> {
        ioctl(dir, GET_ATTRIBUTES, Attributes::default())
    }

    pub(super) fn passes_project_on(dir: &File) -> io::Result<bool> {
        Ok(attributes(dir)?[0] & PROJECT_INHERIT != 0)
    }

    pub(super) fn project_of(dir: &File) -> io::Result<u32> {
        Ok(attributes(dir)?[3])
    }

    pub(super) fn set_project(dir: &File, id: u32) -> io::Result<()> {
        let mut attributes = attributes(dir)?;
        (attributes[0], attributes[3]) = (attributes[0] | PROJECT_INHERIT, id);
        ioctl(dir, SET_ATTRIBUTES, attributes).map(drop)
    }

    pub(super) fn btrfs_id(file: &File) -> io::Result<[u8; 16]> {
        if fstatfs(file)?.filesystem_type() != BTRFS_SUPER_MAGIC {
            return Err(ErrorKind::Unsupported.into());
        }
        let info = ioctl(file, FS_INFO, [0_u8; 1024])?;
        Ok(std::array::from_fn(|index| info[16 + index]))
    }

    pub(super) fn create_subvolume(parent: &File, name: &[u8]) -> io::Result<()> {
        let argument: [u8; 4096] = std::array::from_fn(|index| {
            index.checked_sub(8).and_then(|index| name.get(index)).copied().unwrap_or(0)
        });
        ioctl(parent, SUBVOLUME_CREATE, argument).map(drop)
    }

    pub(super) fn is_subvolume(dir: &File) -> io::Result<bool> {
        Ok(dir.metadata()?.ino() == SUBVOLUME_INODE)
    }

    pub(super) fn limit_subvolume(dir: &File, bytes: u64) -> io::Result<()> {
        // The qgroup 0 is that of the directory's subvolume.
        ioctl(dir, QGROUP_LIMIT, [0, LIMIT_REFERENCED, bytes, 0, 0, 0]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::mounts::isolated;
    use std::io::Write;
    use std::process::Command;

    /// Appends 8 MiB that cannot be compressed.
    fn write(dir: &Path) -> io::Result<()> {
        let mut file = File::options().create(true).append(true).open(dir.join("file"))?;
        io::copy(&mut io::Read::take(File::open("/dev/urandom")?, 8 << 20), &mut file)?;
        file.flush().and_then(|()| file.sync_all())
    }

    /// `cargo xtask test volumes` has the project quotas, which many kernels lack.
    #[test]
    fn btrfs_limits_volumes_only_if_its_quotas_are_on() {
        isolated(|dir| {
            let run = |script: &str| {
                Command::new("sh").args(["-ec", script]).current_dir(dir).status().unwrap().success()
            };
            let is_mounted =
                run("truncate -s 256M disk; mkfs.btrfs -q disk >log; mkdir top; mount -o loop disk top");
            if skep_testing::skip::unless(is_mounted, "btrfs and loop devices") {
                return;
            }
            let [old, new] = ["top/pvc-1", "top/pvc-2"].map(|name| dir.join(name));
            create(&old, "pvc-1").unwrap();
            assert!(!has_qgroups(&open(&old).unwrap()));
            assert!(run("btrfs quota enable top"));
            create(&new, "pvc-2").unwrap();
            limit(&old, "pvc-1", Some(1 << 20)).unwrap();
            limit(&new, "pvc-2", Some(12 << 20)).unwrap();
            write(&new).unwrap();
            assert_eq!(write(&new).unwrap_err().kind(), ErrorKind::QuotaExceeded);
            write(&old).unwrap();
            limit(&new, "pvc-2", Some(32 << 20)).unwrap();
            write(&new).unwrap();
            remove(&new, "pvc-2").unwrap();
            assert!(!new.exists());
        });
    }
}
