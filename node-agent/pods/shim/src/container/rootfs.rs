//! Mounts and unmounts the root file system of a container.

use super::apart;
use crate::error::{Context as _, Result};
use containerd_shim_protos::api::Mount;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, umount2};
use nix::sched::{CloneFlags, unshare};
use std::path::{Path, PathBuf};

/// The kernel silently cuts options off after one page.
const OPTIONS_MAX: usize = 4095;

/// The arguments of one `mount` call.
#[derive(Debug, PartialEq, Eq)]
struct Arguments {
    flags: MsFlags,
    data: String,
    /// The folder to which the layers in `data` are relative.
    folder: Option<PathBuf>,
}

impl Arguments {
    fn of(options: &[String]) -> Self {
        let (mut flags, mut data) = (MsFlags::empty(), Vec::new());
        for option in options {
            match option.as_str() {
                "rw" | "defaults" => {}
                "ro" => flags |= MsFlags::MS_RDONLY,
                "bind" => flags |= MsFlags::MS_BIND,
                "rbind" => flags |= MsFlags::MS_BIND | MsFlags::MS_REC,
                "nodev" => flags |= MsFlags::MS_NODEV,
                "nosuid" => flags |= MsFlags::MS_NOSUID,
                "noexec" => flags |= MsFlags::MS_NOEXEC,
                "noatime" => flags |= MsFlags::MS_NOATIME,
                "relatime" => flags |= MsFlags::MS_RELATIME,
                _ => data.push(option.clone()),
            }
        }
        let is_long = data.join(",").len() > OPTIONS_MAX;
        let folder = data.iter_mut().filter(|_| is_long).find_map(shorten_layers);
        Arguments { flags, data: data.join(","), folder }
    }
}

/// Removes the folder that all layers of an overlay have in common, and returns it.
fn shorten_layers(option: &mut String) -> Option<PathBuf> {
    let layers: Vec<&Path> = option.strip_prefix("lowerdir=")?.split(':').map(Path::new).collect();
    let common = layers
        .first()?
        .ancestors()
        .skip(1)
        .find(|folder| layers.iter().all(|layer| layer.starts_with(folder)))?;
    let relative: Option<Vec<&str>> =
        layers.iter().map(|layer| layer.strip_prefix(common).ok()?.to_str()).collect();
    let common = common.to_owned();
    *option = format!("lowerdir={}", relative?.join(":"));
    Some(common)
}

/// May change the working directory of the calling thread.
pub(super) fn mount(mount: &Mount, root: &Path) -> Result {
    let Arguments { flags, data, folder } = Arguments::of(&mount.options);
    let target = root.join(mount.target.trim_start_matches('/'));
    let call = || {
        if data.len() > OPTIONS_MAX {
            return Err("the image has too many layers".to_owned());
        }
        if let Some(folder) = &folder {
            let enter = unshare(CloneFlags::CLONE_FS).and_then(|()| nix::unistd::chdir(folder));
            enter.map_err(|errno| format!("{}: {errno}", folder.display()))?;
        }
        let call = |flags| {
            nix::mount::mount(Some(&*mount.source), &target, Some(&*mount.type_), flags, Some(&*data))
        };
        // A new bind mount ignores the other flags.
        let is_restricted =
            flags.contains(MsFlags::MS_BIND) && !(MsFlags::MS_BIND | MsFlags::MS_REC).contains(flags);
        let restrict = |()| if is_restricted { call(flags | MsFlags::MS_REMOUNT) } else { Ok(()) };
        call(flags).and_then(restrict).map_err(|errno| errno.to_string())
    };
    call().cannot(format_args!("mount the root file system of the type {}", mount.type_))
}

/// Removes all mounts at `root`, with those below it. It is no error if there are none.
pub(super) async fn unmount(root: PathBuf) -> Result {
    apart(move || {
        loop {
            // Unlike a lazy unmount, a plain one returns when the layers are free for their removal.
            let plain = umount2(&root, MntFlags::UMOUNT_NOFOLLOW);
            let lazy = || umount2(&root, MntFlags::UMOUNT_NOFOLLOW | MntFlags::MNT_DETACH);
            match if plain == Err(Errno::EBUSY) { lazy() } else { plain } {
                Ok(()) => {}
                Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
                error => return error.cannot(format_args!("unmount {}", root.display())),
            }
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_no_options_of_the_file_system() {
        let found = Arguments::of(&["rbind", "rw", "index=off", "lowerdir=/a/1:/a/2"].map(String::from));
        let (flags, data) = (MsFlags::MS_BIND | MsFlags::MS_REC, "index=off,lowerdir=/a/1:/a/2".into());
        assert_eq!(found, Arguments { flags, data, folder: None });
    }

    #[test]
    fn the_layers_of_a_deep_image_fit_into_a_page() {
        let snapshots = "/var/lib/skep/containerd/io.containerd.snapshotter.v1.overlayfs/snapshots";
        let layers =
            |folder: &str| Vec::from_iter((1000..1127).map(|id| format!("{folder}{id}/fs"))).join(":");
        let options = ["upperdir=/u".to_owned(), format!("lowerdir={}", layers(&format!("{snapshots}/")))];
        let Arguments { data, folder, .. } = Arguments::of(&options);
        assert_eq!((data, folder), (format!("upperdir=/u,lowerdir={}", layers("")), Some(snapshots.into())));
    }
}
