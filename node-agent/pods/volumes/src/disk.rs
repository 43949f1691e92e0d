//! Local volumes that are block devices: an empty one gets a file system, which is mounted and grows with the device.
//! Source: `SafeFormatAndMount` in `k8s.io/mount-utils`.

use skep_pods_host::command::{Exit, run, run_with_input};
use std::ffi::OsStr;
use std::fs::{File, TryLockError};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// For programs that write or check a whole disk.
const LONG: Duration = Duration::from_secs(3600);
const SHORT: Duration = Duration::from_secs(60);

const DEFAULT: &str = "ext4";

/// The right to prepare a device: two pods may start with the same one. It is a locked file, which programs inherit: they go on when the
/// agent restarts, and the next agent must not format the disk a second time. A lock on the device itself would stop them, since
/// `mkfs.btrfs` takes one.
#[derive(Debug)]
struct Preparation(File);

impl Preparation {
    /// `locks` is the directory of these files.
    fn begin(device: &Path, locks: &Path) -> Result<Self, String> {
        let found = std::fs::metadata(device);
        let number = found.map_err(|error| format!("cannot use {}: {error}", device.display()))?.rdev();
        let broken = |error: std::io::Error| {
            format!("cannot lock {} with a file in {}: {error}", device.display(), locks.display())
        };
        std::fs::create_dir_all(locks).map_err(broken)?;
        let file = File::options().read(true).append(true).create(true).open(locks.join(number.to_string()));
        let file = file.map_err(broken)?;
        match file.try_lock() {
            Ok(()) => Ok(Self(file)),
            Err(TryLockError::WouldBlock) => {
                Err(format!("{} is already being prepared; trying again", device.display()))
            }
            Err(TryLockError::Error(error)) => Err(broken(error)),
        }
    }

    /// Runs a program that changes the device, which stays locked until the program has ended.
    fn run<A: AsRef<OsStr>>(
        &self,
        program: &str,
        arguments: impl IntoIterator<Item = A>,
        package: &str,
    ) -> Result<Exit, String> {
        let lock = self.0.try_clone().map_err(|error| format!("cannot run {program}: {error}"))?;
        run_with_input(lock.into(), program, arguments, package, LONG)
    }
}

/// What is on a disk.
#[derive(Debug, PartialEq, Eq)]
enum Content {
    Empty,
    FileSystem(String),
    Partitions(String),
}

/// Reads the answer of `blkid -o export`.
fn content(output: &str) -> Content {
    let value = |name: &str| output.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    match (value("TYPE"), value("PTTYPE")) {
        (Some(kind), _) => Content::FileSystem(kind.to_owned()),
        (None, Some(kind)) => Content::Partitions(kind.to_owned()),
        (None, None) => Content::Empty,
    }
}

fn probe(device: &Path) -> Result<Content, String> {
    // `blkid` gives the same answer for an empty disk and for one that cannot be read.
    let readable = File::open(device).and_then(|mut disk| disk.read_exact(&mut [0; 4096]));
    readable.map_err(|error| format!("cannot read {}: {error}", device.display()))?;
    let options = ["-p", "-s", "TYPE", "-s", "PTTYPE", "-o", "export"].map(OsStr::new);
    let arguments = options.into_iter().chain([device.as_os_str()]);
    let done = run("blkid", arguments, "util-linux", SHORT)?;
    match done.code {
        Some(0) => Ok(content(&done.output)),
        Some(2) => Ok(Content::Empty),
        _ => Err(format!("blkid cannot tell what {} contains: {}", device.display(), done.output)),
    }
}

/// The package with the programs for a type of file system.
fn package(fs_type: &str) -> &'static str {
    match fs_type {
        "xfs" => "xfsprogs",
        "btrfs" => "btrfs-progs",
        _ => "e2fsprogs",
    }
}

/// Prepares the file system of a disk; returns its type. An empty disk is formatted unless it is only read. Any other content
/// is never overwritten. `locks` is a directory for the locks of disks.
pub(super) fn prepare(
    device: &Path,
    wanted: Option<&str>,
    read_only: bool,
    locks: &Path,
) -> Result<String, String> {
    let preparation = Preparation::begin(device, locks)?;
    let path = device.display();
    let fs_type = match probe(device)? {
        Content::Partitions(kind) => {
            return Err(format!(
                "{path} has a partition table ({kind}): use one of its partitions, or erase it with wipefs"
            ));
        }
        Content::FileSystem(found) => {
            check(&preparation, device, &found)?;
            found
        }
        Content::Empty if read_only => {
            return Err(format!(
                "{path} has no file system, and is not formatted since the claim is read-only"
            ));
        }
        Content::Empty => {
            let fs_type = wanted.unwrap_or(DEFAULT);
            format(&preparation, device, fs_type)?;
            fs_type.to_owned()
        }
    };
    drop(preparation);
    match wanted {
        Some(wanted) if wanted != fs_type => Err(format!(
            "{path} contains {fs_type}, but the volume has the fsType {wanted}: set that to {fs_type}"
        )),
        _ => Ok(fs_type),
    }
}

fn format(preparation: &Preparation, device: &Path, fs_type: &str) -> Result<(), String> {
    if !fs_type.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(format!("{fs_type:?} is not a type of file system: use one such as ext4 or xfs"));
    }
    tracing::info!(device = %device.display(), fs_type, "creating a file system on an empty disk");
    let options: &[&str] = match fs_type {
        // No blocks are reserved for root, who does not use the volume.
        "ext3" | "ext4" => &["-F", "-m0"],
        "xfs" | "btrfs" => &["-f"],
        _ => &[],
    };
    let arguments = options.iter().map(OsStr::new).chain([device.as_os_str()]);
    let done = preparation.run(&format!("mkfs.{fs_type}"), arguments, package(fs_type))?;
    match done.code {
        Some(0) => Ok(()),
        _ => Err(format!("cannot create a file system on {}: {}", device.display(), done.output)),
    }
}

/// The program that enlarges a mounted file system, and its arguments; `None` if there is none for the type.
fn growth<'a>(
    fs_type: &str,
    device: &'a Path,
    mount_point: &'a Path,
) -> Option<(&'static str, Vec<&'a OsStr>)> {
    match fs_type {
        "ext2" | "ext3" | "ext4" => Some(("resize2fs", vec![device.as_os_str()])),
        "xfs" => Some(("xfs_growfs", vec![mount_point.as_os_str()])),
        "btrfs" => {
            let words = ["filesystem", "resize", "max"].map(OsStr::new);
            Some(("btrfs", words.into_iter().chain([mount_point.as_os_str()]).collect()))
        }
        _ => None,
    }
}

/// Enlarges the mounted file system of a disk to the size of the disk.
pub(super) fn grow(device: &Path, mount_point: &Path) -> Result<(), String> {
    let path = device.display();
    let Content::FileSystem(fs_type) = probe(device)? else {
        return Err(format!("{path} has no file system any more"));
    };
    let (program, arguments) = growth(&fs_type, device, mount_point)
        .ok_or_else(|| format!("the file system {fs_type} on {path} cannot be enlarged here"))?;
    let done = run(program, arguments, package(&fs_type), LONG)?;
    match done.code {
        Some(0) => Ok(()),
        _ => Err(format!("cannot enlarge the file system on {path}: {}", done.output)),
    }
}

/// Repairs ext file systems after a crash; others do that when they are mounted.
fn check(preparation: &Preparation, device: &Path, fs_type: &str) -> Result<(), String> {
    if !fs_type.starts_with("ext") {
        return Ok(());
    }
    // It refuses a file system that is mounted for another pod, which needs no check.
    let done = preparation.run("fsck", [OsStr::new("-a"), device.as_os_str()], "util-linux")?;
    match done.code {
        Some(4) => Err(format!(
            "the file system on {} has errors: repair it with `fsck {}`: {}",
            device.display(),
            device.display(),
            done.output
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_disks_without_any_signature_are_empty() {
        let text = "DEVNAME=/dev/sdb\nTYPE=ext4\n";
        assert_eq!(content(text), Content::FileSystem("ext4".into()));
        assert_eq!(content("DEVNAME=/dev/sdb\nPTTYPE=gpt\n"), Content::Partitions("gpt".into()));
        assert_eq!(content("DEVNAME=/dev/sdb\n"), Content::Empty);
    }

    #[test]
    fn a_disk_is_not_prepared_again_while_a_program_of_a_former_agent_works_on_it() {
        let dir = tempfile::tempdir().unwrap();
        let begin = || Preparation::begin(Path::new("/dev/null"), dir.path());
        let first = begin().unwrap();
        assert!(begin().unwrap_err().contains("already being prepared"), "another pod needs it");
        // The shell ends at once, but not its child.
        first.run("sh", ["-c", "exec 3<&0; sleep 1 &"], "dash").unwrap();
        drop(first);
        assert!(begin().is_err(), "the program goes on");
        skep_testing::wait::blocking("the disk is free", || begin().is_ok());
    }

    #[test]
    fn only_ext_file_systems_are_enlarged_by_their_device() {
        let arguments = |fs_type: &str| {
            let found = growth(fs_type, Path::new("/dev/sdb"), Path::new("/data"))?;
            Some((found.0, found.1.last()?.to_str()?))
        };
        assert_eq!(arguments("ext4"), Some(("resize2fs", "/dev/sdb")));
        assert_eq!((arguments("xfs"), arguments("vfat")), (Some(("xfs_growfs", "/data")), None));
        assert_eq!(arguments("btrfs"), Some(("btrfs", "/data")));
    }

    #[test]
    fn a_disk_that_cannot_be_read_is_not_formatted() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk");
        std::fs::write(&disk, "short").unwrap();
        assert!(probe(&disk).unwrap_err().starts_with("cannot read"));
    }
}
