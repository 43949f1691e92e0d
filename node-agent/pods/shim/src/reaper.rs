//! Collects the exit statuses of the shim's children: of OCI runtimes, and of the processes that these leave to it.

use crate::error::{Context as _, Result};
use crate::sys;
use containerd_shim_protos::protobuf::well_known_types::timestamp::Timestamp;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::SetOnce;

/// How a process has ended.
#[derive(Debug, Clone)]
pub(crate) struct Exit {
    /// As in a shell, it is 128 more than the number of a fatal signal.
    pub(crate) status: u32,
    pub(crate) time: Timestamp,
}

impl Exit {
    /// The status after SIGKILL.
    pub(crate) const KILLED: u32 = 128 + 9;
    /// The status of a process that the runtime could not start.
    pub(crate) const NOT_STARTED: u32 = 128;

    pub(crate) fn now(status: u32) -> Self {
        Exit { status, time: Timestamp::now() }
    }
}

/// A child. Its id is not given to another process before `exit` is set.
#[derive(Debug, Clone)]
pub(crate) struct Child {
    pub(crate) pid: u32,
    pub(crate) exit: Arc<SetOnce<Exit>>,
}

struct Children {
    watched: BTreeMap<u32, Arc<SetOnce<Exit>>>,
    /// Those that have ended while an [`Expectation`] existed. Containers in another's PID namespace leave any number of orphans.
    unknown: BTreeMap<u32, Exit>,
    expectations: usize,
}

static CHILDREN: Mutex<Children> =
    Mutex::new(Children { watched: BTreeMap::new(), unknown: BTreeMap::new(), expectations: 0 });

/// Starts the task that collects all children. It must run on the thread that starts them.
pub(crate) fn start() -> Result {
    let mut signals = signal(SignalKind::child()).cannot("handle SIGCHLD")?;
    tokio::spawn(async move {
        while signals.recv().await.is_some() {
            while let Some((pid, status)) = sys::reap() {
                let status = status.code().or(status.signal().map(|signal| 128 + signal));
                ended(pid, Exit::now(status.map_or(Exit::KILLED, i32::cast_unsigned)));
            }
        }
    });
    Ok(())
}

fn ended(pid: u32, exit: Exit) {
    let mut children = CHILDREN.lock();
    if let Some(watched) = children.watched.remove(&pid) {
        let _ = watched.set(exit);
    } else if children.expectations > 0 {
        children.unknown.insert(pid, exit);
    }
}

/// Watches a child that was started without an `await` since.
pub(crate) fn watch(pid: u32) -> Child {
    let exit = Arc::<SetOnce<Exit>>::default();
    CHILDREN.lock().watched.insert(pid, exit.clone());
    Child { pid, exit }
}

/// Exists while an OCI runtime starts a process, which may end before the runtime has told its id.
pub(crate) struct Expectation(());

impl Expectation {
    pub(crate) fn new() -> Self {
        CHILDREN.lock().expectations += 1;
        Expectation(())
    }

    pub(crate) fn fulfil(self, pid: u32) -> Child {
        let exit = CHILDREN.lock().unknown.remove(&pid);
        match exit {
            Some(exit) => Child { pid, exit: Arc::new(SetOnce::from(exit)) },
            None => watch(pid),
        }
    }
}

impl Drop for Expectation {
    fn drop(&mut self) {
        let mut children = CHILDREN.lock();
        children.expectations -= 1;
        if children.expectations == 0 {
            children.unknown.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_kept_whether_the_id_is_known_before_or_after_the_end() {
        let status = |child: &Child| child.exit.get().map(|exit| exit.status);
        ended(1, Exit::now(9));
        let (early, late, reused) = (Expectation::new(), Expectation::new(), Expectation::new());
        ended(2, Exit::now(5));
        let late = late.fulfil(3);
        assert_eq!((status(&early.fulfil(2)), status(&late)), (Some(5), None));
        assert_eq!(status(&reused.fulfil(1)), None, "that was an earlier process");
        ended(3, Exit::now(6));
        assert_eq!(status(&late), Some(6));
    }
}
