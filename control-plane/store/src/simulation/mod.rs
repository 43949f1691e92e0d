//! A simulation of clusters in which machines, networks and disks fail, to find out whether the store keeps its promises.
//!
//! All members run in one thread, in virtual time: tokio's clock goes on when nobody has anything to do. What happens depends on a seed
//! only, so that a failure can be repeated:
//!
//! ```text
//! SKEP_SEED=17 cargo xtask check store simulation_of_failing -- --no-capture
//! ```
//!
//! Threads are left only where they do not matter: those of the checkpoints' database, and the one that prepares the log's next segment.
//!
//! The members are real: raft, the log, checkpoints and snapshots with their files. Simulated are the network (`network`), how long a disk
//! takes and what is on it after a loss of power (`disk`, `machines`, `wal::inline`), and the threads for blocking work, whose work is
//! done in the one thread (`blocking`). Not covered are therefore races between threads, and losses of power in the middle of a checkpoint,
//! which the test `crash_images` has.
//!
//! Clients (`clients`) and watches (`observers`) use the cluster while things go wrong (`faults`). From what they did and saw, `history`
//! and `linear` judge whether writes and reads are linearizable, for each key and for revisions across keys; whether watches are ordered,
//! unique and complete; and whether all members have the same state after each log entry. Once nothing fails any more, each member must
//! serve clients again.
//!
//! To prove that this finds bugs, tests plant some (`bugs`), each of which must be found within a few seeds.

mod bugs;
mod clients;
mod disk;
mod faults;
mod history;
mod linear;
mod machines;
mod network;
mod observers;
mod plan;
mod randomness;
mod run;
mod tests;
mod world;

use std::{cell::RefCell, collections::VecDeque, path::Path, sync::Arc};

use tokio::{sync::mpsc, task::JoinHandle};

pub(crate) use self::bugs::{Bug, install_older};
use self::{disk::Disk, world::World};
use crate::wal::inline::InlineWriter;

thread_local! {
    /// The run of this thread.
    static WORLD: RefCell<Option<Arc<World>>> = const { RefCell::new(None) };
}

fn world() -> Option<Arc<World>> {
    WORLD.with_borrow(Clone::clone)
}

/// Whether this thread runs a simulation.
pub(crate) fn is_running() -> bool {
    WORLD.with_borrow(Option::is_some)
}

/// Whether the simulation of this thread has this bug.
pub(crate) fn is_planted(bug: Bug) -> bool {
    WORLD.with_borrow(|world| world.as_ref().is_some_and(|world| world.bug() == Some(bug)))
}

/// Tells the simulation of the log in `dir`, and returns its disk.
pub(crate) fn add_log(dir: &Path, log: &Arc<InlineWriter>) -> Arc<Disk> {
    world().map(|world| world.add_log(dir, log)).unwrap_or_default()
}

/// Runs blocking work in a task, as [`crate::blocking::spawn`] does in a thread.
pub(crate) fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let world = world();
    tokio::spawn(async move {
        if let Some(world) = &world {
            world.begin_work().await;
        }
        let result = work();
        if let Some(world) = &world {
            world.end_work().await;
        }
        result
    })
}

/// As [`crate::blocking::produce`].
pub(crate) fn produce<T: Send + 'static>(
    queue: mpsc::Sender<T>,
    work: impl FnOnce(&mut dyn FnMut(T) -> bool) + Send + 'static,
) {
    tokio::spawn(async move {
        let mut items = Vec::new();
        work(&mut |item| {
            items.push(item);
            true
        });
        for item in items {
            if queue.send(item).await.is_err() {
                return;
            }
        }
    });
}

/// As [`crate::blocking::consume`].
pub(crate) fn consume<T: Send + 'static, R: Send + 'static>(
    mut queue: mpsc::Receiver<T>,
    work: impl FnOnce(&mut dyn FnMut() -> Option<T>) -> R + Send + 'static,
) -> JoinHandle<R> {
    tokio::spawn(async move {
        let mut items = VecDeque::new();
        while let Some(item) = queue.recv().await {
            items.push_back(item);
        }
        work(&mut || items.pop_front())
    })
}
