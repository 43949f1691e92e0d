//! The state of one process that containerd knows: the first one of a container, or one that was added by `exec`.

use crate::error::{Error, Result};
use crate::reaper::{Child, Exit};
use crate::stdio::{Paths, Streams};
use crate::sys;
use containerd_shim_protos::api::Status;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::SetOnce;

/// containerd's clients go on after this error.
pub(crate) const FINISHED: Error = Error::NotFound("process already finished");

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
}

impl Process {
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
