//! Disk space for the end of pods. On a full disk, the container runtime cannot record that a container has exited, so that no pod would
//! end and free its space.

use super::levels::ImageDisk;
use crate::workers::Pods;
use jiff::SignedDuration;
use skep_base::reserve::Reserve;
use skep_pods_host::clock::steady;
use std::path::Path;
use std::time::Duration;

/// Interval between checks.
const PERIOD: Duration = Duration::from_secs(2);
/// Number of files. What fills the disk may take the space of the first ones before it is killed.
const PARTS: u64 = 4;
/// Size of each, unless that is more than 2 % of the disk.
const PART_BYTES: u64 = 4 << 20;
/// With fewer free bytes or inodes, a disk counts as full.
const FULL: (u64, u64) = (1 << 20, 8);
/// Time after a pod's grace period in which its processes are killed.
const KILL_TIME: SignedDuration = SignedDuration::from_secs(2);

/// Keeps a reserve on the disk of the data directory, and on that of the images if it is another one.
pub(super) async fn keep(pods: Pods) {
    let cx = pods.context();
    let of_images = async {
        loop {
            match ImageDisk::find(cx).await {
                Some(disk) if disk.is_separate => return keep_in(&disk.path, &pods).await,
                Some(_) => return,
                None => tokio::time::sleep(PERIOD).await,
            }
        }
    };
    tokio::join!(keep_in(&cx.node.data_dir, &pods), of_images);
}

async fn keep_in(dir: &Path, pods: &Pods) {
    loop {
        let (dir, killed_by) = (dir.to_owned(), steady() - KILL_TIME);
        let is_overdue = pods.list().iter().any(|pod| pod.kill_at.is_some_and(|at| at <= killed_by));
        let _ = tokio::task::spawn_blocking(move || adjust(&dir, is_overdue)).await;
        tokio::time::sleep(PERIOD).await;
    }
}

/// Releases one part if the disk is full: the first one at once, the others while a pod that was killed has not ended. Fills all when there
/// is room again.
fn adjust(dir: &Path, is_overdue: bool) {
    let Ok(disk) = nix::sys::statvfs::statvfs(dir) else { return };
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    let (free, size) = (bytes(disk.blocks_available()), PART_BYTES.min(bytes(disk.blocks()) / 50));
    let parts = (0..PARTS).map(|number| Reserve::new(dir.join(format!("skep-reserve-{number}")), size));
    // Some file systems have no fixed number of inodes and report 0.
    if free < FULL.0 || disk.files() > 0 && disk.files_available() < FULL.1 {
        if parts.take(if is_overdue { usize::MAX } else { 1 }).any(|part| part.release()) {
            tracing::warn!(directory = %dir.display(), "the disk is full; releasing reserved space so that pods can end");
        }
    } else if free > FULL.0 + 2 * PARTS * size
        && let Some(error) = parts.filter_map(|part| part.fill().err()).next()
    {
        tracing::debug!(directory = %dir.display(), %error, "cannot reserve disk space");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::mount::{MsFlags, mount};
    use skep_testing::mounts::isolated;
    use std::fs::{self, OpenOptions};
    use std::io::Write;

    #[test]
    fn a_full_disk_has_room_for_the_end_of_a_pod_that_goes_on_writing_until_it_is_killed() {
        isolated(|dir| {
            mount(None::<&str>, dir, None::<&str>, MsFlags::MS_REMOUNT, Some("size=60m")).unwrap();
            let fill = || {
                let mut file = OpenOptions::new().create(true).append(true).open(dir.join("big")).unwrap();
                assert!((0..61).any(|_| file.write_all(&vec![0; 1 << 20]).is_err()));
            };
            let can_write = || {
                fs::write(dir.join("status"), "exited")
                    .and_then(|()| fs::remove_file(dir.join("status")))
                    .is_ok()
            };
            let parts =
                || (0..PARTS).filter(|number| dir.join(format!("skep-reserve-{number}")).exists()).count();
            adjust(dir, false);
            fill();
            assert_eq!((can_write(), parts()), (false, 4));
            adjust(dir, false);
            assert_eq!((can_write(), parts()), (true, 3));
            fill();
            adjust(dir, false);
            assert_eq!((can_write(), parts()), (false, 3), "the rest is kept until the pod is killed");
            for _ in 0..2 {
                adjust(dir, true);
                assert_eq!((can_write(), parts()), (true, 2));
            }
            fs::remove_file(dir.join("big")).unwrap();
            adjust(dir, false);
            assert_eq!(parts(), 4);
        });
    }
}
