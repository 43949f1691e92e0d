//! The machines' disks: how long the log's writes take, and what is on them after a loss of power.

use std::{
    fs::{self, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use parking_lot::Mutex;
use skep_testing::Random;
use tokio::time::{Instant, sleep, sleep_until};

use super::world::Ranges;
use crate::wal::inline::UnsyncedWrite;

/// A disk writes this many bytes completely or not at all.
const SECTOR: u64 = 512;
/// Where memory can be used like a disk.
const MEMORY: &str = "/dev/shm";
/// Some containers have very little of it.
const MIN_MEMORY_KIB: u64 = 1 << 20;

/// A machine's disk.
#[derive(Default)]
pub(crate) struct Disk {
    state: Mutex<Speed>,
}

struct Speed {
    rng: Random,
    /// Milliseconds that a write takes.
    write: (u64, u64),
    /// No write ends before.
    stalled: Option<Instant>,
}

impl Default for Speed {
    fn default() -> Speed {
        Speed { rng: Random::new(1), write: (0, 1), stalled: None }
    }
}

impl Disk {
    pub(super) fn new(rng: Random, write: (u64, u64)) -> Disk {
        Disk { state: Mutex::new(Speed { rng, write, stalled: None }) }
    }

    /// Sets the milliseconds that a write takes, and ends a stall.
    pub(super) fn set_speed(&self, write: (u64, u64)) {
        let mut speed = self.state.lock();
        speed.write = write;
        speed.stalled = None;
    }

    /// Lets no write end for a while.
    pub(super) fn stall(&self, duration: Duration) {
        self.state.lock().stalled = Some(Instant::now() + duration);
    }

    /// Takes the time of a write that is synced.
    pub(crate) async fn write(&self) {
        let (time, stalled) = {
            let speed = &mut *self.state.lock();
            (speed.rng.millis(speed.write), speed.stalled)
        };
        if let Some(until) = stalled {
            sleep_until(until).await;
        }
        sleep(time).await;
    }
}

/// Copies a directory as it is at this instant.
pub(super) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for item in fs::read_dir(from)? {
        let item = item?;
        let target = to.join(item.file_name());
        let copied = if item.file_type()?.is_dir() {
            copy(&item.path(), &target)
        } else {
            fs::copy(item.path(), target).map(drop)
        };
        match copied {
            // The database's threads may have removed it meanwhile.
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Takes some sectors of an interrupted write back, in the copy `log` of its directory.
pub(super) fn tear(log: &Path, interrupted: &UnsyncedWrite, rng: &mut Random) -> io::Result<()> {
    let Some(name) = interrupted.segment.file_name() else { return Ok(()) };
    let file = OpenOptions::new().write(true).open(log.join(name))?;
    let mut at = interrupted.range.start;
    while at < interrupted.range.end {
        let end = (at + 1).next_multiple_of(SECTOR).min(interrupted.range.end);
        if rng.percent(50) {
            file.write_all_at(&vec![0; (end - at) as usize], at)?;
        }
        at = end;
    }
    Ok(())
}

/// A directory for the disks of a run: in memory if there is enough, because syncing takes most of the time otherwise.
pub(super) fn root() -> PathBuf {
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    let parent = if has_memory(&mounts) { PathBuf::from(MEMORY) } else { std::env::temp_dir() };
    parent.join(format!("skep-simulation-{}", std::process::id()))
}

/// Whether memory is mounted, and no limit below [`MIN_MEMORY_KIB`] is set for it.
fn has_memory(mounts: &str) -> bool {
    let options = |line: &str| -> Option<String> {
        let mut words = line.split(' ').skip(1);
        (words.next() == Some(MEMORY)).then(|| words.nth(1).unwrap_or_default().to_owned())
    };
    let kib = |options: &str| -> Option<u64> {
        options.split(',').find_map(|option| option.strip_prefix("size=")?.strip_suffix('k')?.parse().ok())
    };
    let mounted = mounts.lines().filter_map(options).next_back();
    mounted.is_some_and(|options| kib(&options).is_none_or(|size| size >= MIN_MEMORY_KIB))
}

#[test]
fn memory_is_used_only_if_there_is_enough() {
    assert!(!has_memory("tmpfs /run tmpfs rw,size=9000000k 0 0\n"));
    assert!(!has_memory("shm /dev/shm tmpfs rw,nosuid,size=65536k 0 0\n"));
    assert!(has_memory("tmpfs /dev/shm tmpfs rw,relatime,size=24683768k 0 0\n"));
    assert!(has_memory("tmpfs /dev/shm tmpfs rw,nosuid,nodev 0 0\n"));
}
