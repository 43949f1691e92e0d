//! What a run of the simulation has in common: random numbers, disks, a record of all events, and the first thing that went wrong.

use std::{
    collections::{BTreeMap, VecDeque},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use skep_testing::Random;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{Bug, disk::Disk};
use crate::wal::inline::InlineWriter;

/// Events that are printed after a failure.
const TRACE: usize = 200;

/// Random values in ranges that include both ends.
pub(super) trait Ranges {
    /// A number in a range.
    fn between(&mut self, range: (u64, u64)) -> u64;

    /// A duration in a range of milliseconds.
    fn millis(&mut self, range: (u64, u64)) -> Duration {
        Duration::from_millis(self.between(range))
    }
}

impl Ranges for Random {
    fn between(&mut self, (from, to): (u64, u64)) -> u64 {
        from + self.below(to - from + 1)
    }
}

/// One run of the simulation.
pub(crate) struct World {
    seed: u64,
    bug: Option<Bug>,
    /// Prints events at once.
    is_verbose: bool,
    start: Instant,
    violation: watch::Sender<Option<String>>,
    /// Pieces of blocking work that have not been done yet.
    work: watch::Sender<usize>,
    state: Mutex<State>,
}

struct State {
    /// Decides how long blocking work takes.
    rng: Random,
    trace: VecDeque<String>,
    digest: crc32fast::Hasher,
    /// By the directory of the log.
    disks: BTreeMap<PathBuf, Arc<Disk>>,
    logs: BTreeMap<PathBuf, Arc<InlineWriter>>,
}

impl World {
    /// Must be called within the runtime, so that it has virtual time.
    pub(super) fn new(seed: u64, bug: Option<Bug>, is_verbose: bool) -> Arc<World> {
        Arc::new(World {
            seed,
            bug,
            is_verbose,
            start: Instant::now(),
            violation: watch::Sender::new(None),
            work: watch::Sender::new(0),
            state: Mutex::new(State {
                rng: Random::named(seed, "blocking work"),
                trace: VecDeque::new(),
                digest: crc32fast::Hasher::new(),
                disks: BTreeMap::new(),
                logs: BTreeMap::new(),
            }),
        })
    }

    pub(super) fn bug(&self) -> Option<Bug> {
        self.bug
    }

    /// Random numbers of their own for one part of the simulation, so that it does not depend on the others.
    pub(super) fn rng(&self, part: &str) -> Random {
        Random::named(self.seed, part)
    }

    /// Records an event.
    pub(super) fn note(&self, event: &str) {
        let line = format!("{:>7} ms  {event}", self.start.elapsed().as_millis());
        if self.is_verbose {
            eprintln!("{line}");
        }
        let Some(mut state) = self.state.try_lock_for(Duration::from_secs(5)) else { return };
        state.digest.update(line.as_bytes());
        if state.trace.len() == TRACE {
            state.trace.pop_front();
        }
        state.trace.push_back(line);
    }

    /// Records something that must not happen. The first one ends the run.
    pub(super) fn violation(&self, what: String) {
        self.note(&format!("VIOLATION: {what}"));
        self.violation.send_if_modified(|known| {
            let is_first = known.is_none();
            if is_first {
                *known = Some(what);
            }
            is_first
        });
    }

    /// Waits for the first violation.
    pub(super) async fn violated(&self) {
        let mut violation = self.violation.subscribe();
        let _ = violation.wait_for(|violation| violation.is_some()).await;
    }

    /// The first violation.
    pub(super) fn verdict(&self) -> Option<String> {
        self.violation.borrow().clone()
    }

    /// The last events, and a digest of all. None if another thread is stuck with them.
    pub(super) fn trace(&self) -> Option<(Vec<String>, u32)> {
        let state = self.state.try_lock_for(Duration::from_secs(5))?;
        Some((state.trace.iter().cloned().collect(), state.digest.clone().finalize()))
    }

    pub(super) fn add_disk(&self, log: PathBuf, disk: Arc<Disk>) {
        self.state.lock().disks.insert(log, disk);
    }

    /// Remembers the writer of a log, and returns its disk.
    pub(super) fn add_log(&self, dir: &Path, log: &Arc<InlineWriter>) -> Arc<Disk> {
        let mut state = self.state.lock();
        state.logs.insert(dir.to_path_buf(), log.clone());
        state.disks.get(dir).cloned().unwrap_or_default()
    }

    /// Forgets a log and its disk.
    pub(super) fn remove_log(&self, dir: &Path) -> Option<Arc<InlineWriter>> {
        let mut state = self.state.lock();
        state.disks.remove(dir);
        state.logs.remove(dir)
    }

    /// Takes the time of blocking work, before it is done.
    pub(super) async fn begin_work(&self) {
        let pause = self.state.lock().rng.millis((0, 30));
        self.work.send_modify(|count| *count += 1);
        sleep(pause).await;
        self.work.send_modify(|count| *count -= 1);
    }

    /// Takes a moment in which the work is done, but nobody has heard of it.
    pub(super) async fn end_work(&self) {
        let pause = self.state.lock().rng.millis((0, 5));
        sleep(pause).await;
    }

    /// Waits for a moment in which a machine has blocking work to do, such as a checkpoint, but not for ever.
    pub(super) async fn wait_for_work(&self) {
        let mut work = self.work.subscribe();
        let _ = tokio::time::timeout(Duration::from_secs(2), work.wait_for(|count| *count > 0)).await;
    }
}
