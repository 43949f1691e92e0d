//! Makes the sources of volumes available at paths: directories, disks and NFS exports.

use super::directory::{host_path, is_mount_point};
use super::{disk, ownership};
use crate::core::persistent::{ClaimedVolume, Export, PersistentVolume, Source};
use k8s_openapi::api::core::v1::Pod;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_pods_host::command::run;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time limit of `mount`. The next attempt follows soon.
const MOUNT_LIMIT: Duration = Duration::from_secs(60);

/// The group that gets a volume.
#[derive(Debug, Clone, Copy)]
pub(super) struct Group {
    /// `fsGroup`.
    pub(super) id: u32,
    /// `fsGroupChangePolicy` is `OnRootMismatch`.
    pub(super) only_on_mismatch: bool,
}

/// Where containers find a PersistentVolume: at its mount point, or in place.
pub(super) fn path(volume: &PersistentVolume, volumes: &Path) -> (PathBuf, bool) {
    match &volume.source {
        Source::HostPath { path, .. } => (path.clone(), false),
        Source::Local { path, .. } if volume.is_block => (path.clone(), false),
        _ => (volume.mount_point(volumes), true),
    }
}

/// Makes a PersistentVolume available at the claim's path, unless it is there already. Blocks, possibly for minutes. `locks` is a
/// directory for the locks of disks.
pub(super) fn attach(
    volume: &PersistentVolume,
    claimed: &ClaimedVolume,
    group: Option<Group>,
    locks: &Path,
) -> Result<(), String> {
    let is_there = claimed.is_mounted && is_mount_point(&claimed.path);
    match &volume.source {
        Source::HostPath { path, kind } => return host_path(path, kind),
        Source::Nfs(export) if !is_there => return nfs(export, &claimed.path, &volume.mount_options),
        Source::Nfs(_) => return Ok(()),
        Source::Csi(source) => return Err(format!("only the CSI driver {} can mount it", source.driver)),
        Source::Local { path, fs_type } => {
            let found = fs::metadata(path).map_err(|error| {
                format!(
                    "cannot use the local volume at {}: {error}; mount its disk, or finish its move if `kubectl skep volume list` shows one",
                    path.display()
                )
            })?;
            let is_disk = found.file_type().is_block_device();
            if volume.is_block {
                return if is_disk {
                    Ok(())
                } else {
                    Err(format!("{} is not a block device", path.display()))
                };
            }
            let options = &volume.mount_options;
            match (is_disk, is_there) {
                (true, true) => {}
                (true, false) => {
                    let fs_type = disk::prepare(path, fs_type.as_deref(), claimed.read_only, locks)?;
                    mount_program(&fs_type, path.as_os_str(), &claimed.path, options)?;
                }
                (false, _) if found.is_dir() => bind(path, &claimed.path, options)?,
                (false, _) => {
                    return Err(format!("{} is neither a directory nor a block device", path.display()));
                }
            }
        }
    }
    match group.filter(|_| !claimed.read_only) {
        Some(group) => ownership::set_group(&claimed.path, group.id, group.only_on_mismatch)
            .map_err(|error| format!("cannot give the volume to fsGroup {}: {error}", group.id)),
        None => Ok(()),
    }
}

/// Mounts an NFS export.
pub(super) fn nfs(export: &Export, target: &Path, options: &[String]) -> Result<(), String> {
    let mut options = options.to_vec();
    if export.read_only {
        options.push("ro".into());
    }
    let helper = ["/sbin/mount.nfs", "/usr/sbin/mount.nfs"];
    if !helper.iter().any(|path| Path::new(path).exists()) {
        let packages = "nfs-common (Debian, Ubuntu) or nfs-utils (Fedora, RHEL)";
        return Err(format!("mount.nfs is not installed on this node: install the package {packages}"));
    }
    mount_program("nfs", OsStr::new(&export.device), target, &options)
}

/// Mounts with the program `mount`, which knows the options of all file systems.
fn mount_program(fs_type: &str, source: &OsStr, target: &Path, options: &[String]) -> Result<(), String> {
    fs::create_dir_all(target).map_err(|error| format!("cannot create {}: {error}", target.display()))?;
    let options = options.join(",");
    let mut arguments = vec![OsStr::new("-t"), OsStr::new(fs_type)];
    if !options.is_empty() {
        arguments.extend([OsStr::new("-o"), OsStr::new(&options)]);
    }
    // The server's name comes from users, and must not become an option.
    arguments.extend([OsStr::new("--"), source, target.as_os_str()]);
    let done = run("mount", arguments, "util-linux", MOUNT_LIMIT)?;
    match done.code {
        Some(0) => Ok(()),
        _ => Err(format!("cannot mount {}: {}", source.to_string_lossy(), done.output)),
    }
}

/// Mounts a directory at another path. A mount that is there comes from an attempt that was interrupted before it was adapted.
fn bind(source: &Path, target: &Path, options: &[String]) -> Result<(), String> {
    let fail = |error: std::io::Error| format!("cannot mount {}: {error}", source.display());
    if !is_mount_point(target) {
        fs::create_dir_all(target).map_err(fail)?;
        let none = None::<&str>;
        mount(Some(source), target, none, MsFlags::MS_BIND, none).map_err(|error| fail(error.into()))?;
    }
    let adapted = separate(target).map_err(fail).and_then(|()| remount(target, options));
    if adapted.is_err() {
        // The next attempt must not find a mount without its options.
        let _ = umount2(target, MntFlags::MNT_DETACH);
    }
    adapted
}

/// Makes the mount follow that of the host, but not the other way round. Otherwise, releasing it would also unmount what the host
/// has mounted below the volume.
fn separate(target: &Path) -> std::io::Result<()> {
    let none = None::<&str>;
    for propagation in [MsFlags::MS_SLAVE, MsFlags::MS_SHARED] {
        mount(none, target, none, propagation, none)?;
    }
    Ok(())
}

/// Applies the `mountOptions` to a bind mount.
fn remount(target: &Path, options: &[String]) -> Result<(), String> {
    if options.is_empty() {
        return Ok(());
    }
    let options = format!("remount,bind,{}", options.join(","));
    let arguments = [OsStr::new("-o"), OsStr::new(&options), target.as_os_str()];
    let done = run("mount", arguments, "util-linux", MOUNT_LIMIT)?;
    match done.code {
        Some(0) => Ok(()),
        _ => Err(format!("cannot apply the mountOptions of the volume: {}", done.output)),
    }
}

/// Whether the path that was set up can still be used; a restart of the machine ends all mounts.
pub(super) fn is_in_place(claimed: &ClaimedVolume) -> bool {
    if claimed.is_mounted {
        super::directory::is_mount_point(&claimed.path)
    } else if claimed.csi.is_some() {
        // Where the driver had mounted a device, an empty file may be left.
        std::fs::metadata(&claimed.path).is_ok_and(|found| found.file_type().is_block_device())
    } else {
        claimed.path.exists()
    }
}

/// The group that the pod's volumes get.
pub(super) fn group(pod: &Pod) -> Option<Group> {
    let context = pod.spec.as_ref()?.security_context.as_ref()?;
    Some(Group {
        id: u32::try_from(context.fs_group?).ok()?,
        only_on_mismatch: context.fs_group_change_policy.as_deref() == Some("OnRootMismatch"),
    })
}

#[cfg(test)]
mod tests {
    use super::super::directory::{mounts_below, unmount_below};
    use super::super::removal::remove_tree;
    use super::*;
    use skep_testing::mounts::isolated;

    fn volume(path: &Path) -> PersistentVolume {
        let source = Source::Local { path: path.to_owned(), fs_type: None };
        PersistentVolume {
            name: "pv".into(),
            source,
            mount_options: Vec::new(),
            is_block: false,
            is_exclusive: false,
            has_variable_size: true,
            group: None,
        }
    }

    fn claimed(volume: &PersistentVolume, volumes: &Path) -> ClaimedVolume {
        let (path, is_mounted) = path(volume, volumes);
        ClaimedVolume {
            claim: "c".into(),
            volume: volume.name.clone(),
            path,
            is_mounted,
            ..ClaimedVolume::default()
        }
    }

    #[test]
    fn data_and_mounts_of_the_host_survive_the_pod() {
        isolated(|dir| {
            let (data, pod) = (dir.join("data"), dir.join("pod"));
            fs::create_dir_all(data.join("disk")).unwrap();
            fs::write(data.join("file"), "kept").unwrap();
            let volume = volume(&data);
            let claimed = claimed(&volume, &pod.join("volumes"));
            // The second time is a restart of the agent.
            attach(&volume, &claimed, None, dir).unwrap();
            attach(&volume, &claimed, None, dir).unwrap();
            assert_eq!(mounts_below(&pod), [claimed.path.as_path()]);
            assert_eq!(fs::read_to_string(claimed.path.join("file")).unwrap(), "kept");
            let (disk, none) = (data.join("disk"), None::<&str>);
            mount(Some("tmpfs"), &disk, Some("tmpfs"), MsFlags::empty(), none).unwrap();
            fs::write(disk.join("file"), "kept").unwrap();
            assert!(claimed.path.join("disk/file").exists(), "the pod sees what the host mounts");

            assert!(remove_tree(&pod.join("volumes")).is_err(), "it is still mounted");
            unmount_below(&pod).unwrap();
            remove_tree(&pod.join("volumes")).unwrap();
            assert_eq!(fs::read_to_string(data.join("file")).unwrap(), "kept");
            assert_eq!(fs::read_to_string(disk.join("file")).unwrap(), "kept");
        });
    }

    #[test]
    fn an_interrupted_attempt_is_completed() {
        isolated(|dir| {
            let (data, pod) = (dir.join("data"), dir.join("pod"));
            let disk = data.join("disk");
            fs::create_dir_all(&disk).unwrap();
            let volume = volume(&data);
            let claimed = claimed(&volume, &pod.join("volumes"));
            fs::create_dir_all(&claimed.path).unwrap();
            let none = None::<&str>;
            mount(Some(&data), &claimed.path, none, MsFlags::MS_BIND, none).unwrap();
            attach(&volume, &claimed, None, dir).unwrap();
            assert_eq!(mounts_below(&pod), [claimed.path.as_path()]);
            mount(Some("tmpfs"), &disk, Some("tmpfs"), MsFlags::empty(), none).unwrap();
            unmount_below(&pod).unwrap();
            assert!(is_mount_point(&disk), "the end of the pod unmounts a disk of the host");
        });
    }

    #[test]
    fn a_missing_host_path_is_created_if_its_type_says_so() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let source = Source::HostPath { path: path.clone(), kind: "DirectoryOrCreate".into() };
        let volume = PersistentVolume { source, ..volume(&path) };
        let claimed = claimed(&volume, dir.path());
        attach(&volume, &claimed, None, dir.path()).unwrap();
        assert!(claimed.path == path && path.is_dir(), "{claimed:?}");
    }

    #[test]
    fn a_missing_directory_is_named() {
        let volume = volume(Path::new("/no/such/directory"));
        let error = attach(&volume, &claimed(&volume, Path::new("/v")), None, Path::new("/v")).unwrap_err();
        assert!(error.contains("/no/such/directory"), "{error}");
    }
}
