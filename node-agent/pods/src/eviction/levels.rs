//! Reads how much memory, disk and process ids the machine has left.

use crate::cgroup::{Cgroups, usage};
use crate::eviction::core::{Levels, Signal};
use crate::workers::context::Context;
use skep_pods_host::machine::{Level, pids};
use skep_pods_lifecycle::pod::resources::Qos;
use skep_pods_lifecycle::pod::sandbox::qos_cgroup;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The container runtime's file system.
#[derive(Debug, Clone)]
pub(super) struct ImageDisk {
    pub(super) path: PathBuf,
    /// Whether it is another one than that of volumes and logs.
    pub(super) is_separate: bool,
}

impl ImageDisk {
    /// Asks the runtime for it; `None` while the runtime does not respond.
    pub(super) async fn find(cx: &Context) -> Option<Self> {
        let path = cx.rt.image_dir().await.ok()?;
        let device = |path: &Path| std::fs::metadata(path).map(|meta| meta.dev()).ok();
        let is_separate = device(&path)? != device(&cx.node.data_dir)?;
        Some(Self { path, is_separate })
    }
}

/// Free bytes and inodes. Some file systems have no fixed number of inodes and report 0.
fn disk(path: &Path, signals: [Signal; 2]) -> impl Iterator<Item = (Signal, Level)> {
    let levels = nix::sys::statvfs::statvfs(path).map_or([Level::default(); 2], |s| {
        let bytes = |blocks: u64| blocks.saturating_mul(s.fragment_size());
        [
            Level { available: bytes(s.blocks_available()), capacity: bytes(s.blocks()) },
            Level { available: s.files_available(), capacity: s.files() },
        ]
    });
    signals.into_iter().zip(levels).filter(|(_, level)| level.capacity > 0)
}

/// Memory of the machine, also if the node's pods have a cgroup of their own.
fn memory() -> Option<Level> {
    let (capacity, working_set) = usage::machine_memory()?;
    Some(Level { available: capacity.saturating_sub(working_set), capacity })
}

/// Memory that the processes in a cgroup may still use; `None` without a limit.
fn limited_memory(cgroups: &Cgroups, path: &str) -> Option<Level> {
    let capacity = cgroups.now(path).memory.and_then(|bytes| u64::try_from(bytes).ok())?;
    let used = usage::read(cgroups, path).working_set;
    Some(Level { available: capacity.saturating_sub(used), capacity })
}

/// The present levels. Space that was promised to volumes is not available.
pub(super) fn read(cx: &Context, images: Option<&ImageDisk>) -> Levels {
    let mut out = Levels::new();
    out.extend(memory().map(|level| (Signal::Memory, level)));
    let of_pods = limited_memory(&cx.cgroups, &qos_cgroup(&cx.node, Qos::Guaranteed));
    out.extend(of_pods.map(|level| (Signal::PodMemory, level)));
    out.extend(disk(&cx.node.data_dir, [Signal::NodeDisk, Signal::NodeInodes]));
    out.extend(images.into_iter().flat_map(|one| disk(&one.path, [Signal::ImageDisk, Signal::ImageInodes])));
    let shares_disk = images.is_some_and(|images| !images.is_separate);
    for signal in [Signal::NodeDisk].into_iter().chain(shares_disk.then_some(Signal::ImageDisk)) {
        let withhold = |level: &mut Level| {
            level.available = level.available.saturating_sub(cx.volumes.local().withheld())
        };
        out.entry(signal).and_modify(withhold);
    }
    out.extend(pids().map(|level| (Signal::Pids, level)));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_and_process_ids_are_limited() {
        assert!(pids().is_some_and(|level| level.available < level.capacity));
        assert!(memory().is_some_and(|level| 0 < level.available && level.available < level.capacity));
    }

    #[test]
    fn cgroups_have_the_memory_up_to_their_limit() {
        let root = tempfile::tempdir().unwrap();
        let cgroups = Cgroups::parse(&format!("cgroup2 {} cgroup2 rw 0 0\n", root.path().display()));
        let pods = root.path().join("kubepods");
        std::fs::create_dir(&pods).unwrap();
        for (file, text) in
            [("memory.current", "300\n"), ("memory.stat", "inactive_file 100\n"), ("memory.max", "max\n")]
        {
            std::fs::write(pods.join(file), text).unwrap();
        }
        assert_eq!(limited_memory(&cgroups, "/kubepods"), None);
        std::fs::write(pods.join("memory.max"), "1000\n").unwrap();
        assert_eq!(limited_memory(&cgroups, "/kubepods"), Some(Level { available: 800, capacity: 1000 }));
    }

    #[test]
    fn missing_file_system_has_no_level() {
        let signals = [Signal::NodeDisk, Signal::NodeInodes];
        assert!(disk(Path::new("/"), signals).any(|(signal, _)| signal == Signal::NodeDisk));
        assert_eq!(disk(Path::new("/there/is/nothing"), signals).count(), 0);
    }
}
