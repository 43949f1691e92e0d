//! The state of one process that containerd knows: the first one of a container, or one that was added by `exec`.

use crate::error::{Error, Result};
use crate::reaper::{Child, Exit};
use crate::stdio::{Paths, Streams};
use crate::sys;
use containerd_shim_protos::api::Status;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::SetOnce;
use tokio::time::timeout;

/// containerd's clients go on after this error.
pub(crate) const FINISHED: Error = Error::NotFound("process already finished");
/// For at least so long, a containerd that waits for the end of a process can read the rest of its output.
const DELIVERY: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Process {
    pub(crate) paths: Paths,
    /// Set once the runtime has created the process.
    pub(crate) live: OnceLock<(Child, Streams)>,
    pub(crate) is_started: AtomicBool,
    /// Locked while the runtime starts the process. Requests that concern it wait for that.
    pub(crate) starting: tokio::sync::Mutex<()>,
    /// The end as containerd learns it, after all that must come first.
    pub(crate) exit: SetOnce<Exit>,
    /// Each call of containerd that waits for the end has a clone.
    waiters: Arc<()>,
}

impl Process {
    /// One that the runtime has not created yet.
    pub(crate) fn new(paths: Paths) -> Self {
        Process { paths, ..Process::default() }
    }

    pub(crate) fn created(paths: Paths, child: Child, streams: Streams) -> Self {
        Process { paths, live: (child, streams).into(), ..Process::default() }
    }

    /// Waits for the end on behalf of containerd.
    pub(crate) async fn wait(&self) -> Exit {
        let _waiter = self.waiters.clone();
        self.exit.wait().await.clone()
    }

    /// Waits until containerd has read all output: version 1.6 closes the pipes as soon as it learns of the end. Time in which
    /// containerd does not run does not count.
    pub(crate) async fn await_delivery(&self) {
        let Some(streams) = self.streams() else { return };
        loop {
            let is_awaited = || Arc::strong_count(&self.waiters) > 1;
            let was_awaited = is_awaited();
            if timeout(DELIVERY, streams.delivered()).await.is_ok() || (was_awaited && is_awaited()) {
                return;
            }
        }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.live.get().map_or(0, |(child, _)| child.pid)
    }

    pub(crate) fn streams(&self) -> Option<&Streams> {
        self.live.get().map(|(_, streams)| streams)
    }

    /// Waits until the process is not being started.
    pub(crate) async fn settled(&self) -> &Self {
        drop(self.starting.lock().await);
        self
    }

    pub(crate) fn status(&self) -> Status {
        match (self.exit.initialized(), self.is_started.load(Ordering::Relaxed)) {
            (true, _) => Status::STOPPED,
            (false, true) => Status::RUNNING,
            (false, false) => Status::CREATED,
        }
    }

    /// The id of the process, unless another one may have it by now.
    pub(crate) fn living_pid(&self) -> Result<u32> {
        match self.live.get() {
            None if !self.exit.initialized() => Err(Error::WrongState("process not created")),
            Some((child, _)) if !child.exit.initialized() => Ok(child.pid),
            _ => Err(FINISHED),
        }
    }

    pub(crate) fn signal(&self, signal: u32) -> Result {
        sys::kill(self.living_pid()?, signal).map_err(|errno| match errno {
            nix::Error::ESRCH => FINISHED,
            _ => Error::Failed(format!("send signal {signal}: {errno}")),
        })
    }
}
