//! Makes the agent's data directory a shared mount. CSI drivers mount volumes there from inside their containers, which the runtime
//! refuses to start otherwise (`mountPropagation: Bidirectional`). With systemd, all mounts are shared from the start.

use super::directory::{all_mounts, mount_point};
use nix::mount::{MsFlags, mount};
use std::io;
use std::path::Path;

/// Lets mounts below a directory propagate to and from containers, as the kubelet does for its own.
///
/// # Errors
/// When the kernel refuses, and when that would hide volumes of running pods.
pub fn make_shared(dir: &Path) -> io::Result<()> {
    let dir = dir.canonicalize()?;
    let mounts = all_mounts();
    let lines = || mounts.lines().filter_map(|line| Some((mount_point(line)?, line)));
    // Of several at one path, the last covers the others.
    let around = lines().filter(|(point, _)| dir.starts_with(point));
    let (point, line) =
        around.max_by_key(|(point, _)| point.as_os_str().len()).ok_or(io::ErrorKind::NotFound)?;
    if is_shared(line) {
        return Ok(());
    }
    let none = None::<&str>;
    if point != dir {
        if lines().any(|(point, _)| point.starts_with(&dir)) {
            return Err(io::Error::other("volumes are mounted there: drain the node and restart the agent"));
        }
        mount(Some(&dir), &dir, none, MsFlags::MS_BIND, none)?;
    }
    Ok(mount(none, &dir, none, MsFlags::MS_SHARED | MsFlags::MS_REC, none)?)
}

/// Whether a line of `mountinfo` names a peer group among its optional fields.
fn is_shared(line: &str) -> bool {
    line.split(' ').skip(6).take_while(|field| *field != "-").any(|field| field.starts_with("shared:"))
}

#[cfg(test)]
mod tests {
    use super::super::directory::{is_mount_point, mounts_below, tmpfs};
    use super::*;
    use nix::sched::{CloneFlags, unshare};
    use skep_testing::mounts::isolated;
    use std::fs;
    use std::path::PathBuf;

    /// A data directory with a directory for a volume, on a mount with this propagation.
    fn data_dir(root: &Path, propagation: MsFlags) -> (PathBuf, PathBuf) {
        mount(None::<&str>, root, None::<&str>, propagation, None::<&str>).unwrap();
        let (dir, volume) = (root.join("data"), root.join("data/volume"));
        fs::create_dir_all(&volume).unwrap();
        (dir, volume)
    }

    #[test]
    fn mounts_of_a_driver_reach_the_agent() {
        isolated(|root| {
            let (dir, volume) = data_dir(root, MsFlags::MS_PRIVATE);
            for _ in 0..2 {
                make_shared(&dir).unwrap();
                assert_eq!(mounts_below(&dir), std::slice::from_ref(&dir));
            }
            let driver = || {
                unshare(CloneFlags::CLONE_NEWNS).unwrap();
                tmpfs(&volume, None).unwrap();
            };
            std::thread::scope(|scope| scope.spawn(driver).join().unwrap());
            assert!(is_mount_point(&volume));
        });
    }

    #[test]
    fn directory_on_a_shared_mount_gets_no_mount() {
        isolated(|root| {
            let (dir, _) = data_dir(root, MsFlags::MS_SHARED);
            make_shared(&dir).unwrap();
            assert!(mounts_below(&dir).is_empty());
        });
    }

    #[test]
    fn volumes_of_running_pods_are_not_hidden() {
        isolated(|root| {
            let (dir, volume) = data_dir(root, MsFlags::MS_PRIVATE);
            tmpfs(&volume, None).unwrap();
            fs::write(volume.join("token"), "").unwrap();
            assert!(make_shared(&dir).unwrap_err().to_string().contains("drain the node"));
            assert!(volume.join("token").exists());
        });
    }
}
