//! The thread that keeps the namespaces of a pod, in place of a pause container.
//!
//! containerd lets each container join `/proc/ID/ns/net`, `ipc` and `uts` of the sandbox, and these files exist for threads, too. The
//! thread is in the machine's PID namespace, so no container of the pod can see it. It ends with the shim.

use crate::error::{Context as _, Result};
use crate::spec::Shared;
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::{self, File};
use std::sync::mpsc;
use tokio::sync::oneshot;

/// The thread ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Holder {
    pub(crate) thread: u32,
    _end: mpsc::SyncSender<()>,
}

impl Holder {
    pub(crate) async fn start(shared: Shared) -> Result<Self> {
        let ((ready, outcome), (_end, ended)) = (oneshot::channel(), mpsc::sync_channel(0));
        let hold = move || {
            let _ = ready.send(enter(shared).map(|()| nix::unistd::gettid().as_raw().cast_unsigned()));
            let _ = ended.recv();
        };
        let thread = std::thread::Builder::new().name("pod-namespaces".into());
        thread.stack_size(64 << 10).spawn(hold).cannot("start a thread")?;
        Ok(Holder { thread: outcome.await.cannot("create the pod's namespaces")??, _end })
    }
}

/// Moves the calling thread into the namespaces.
fn enter(shared: Shared) -> Result {
    if let Some(path) = &shared.network {
        let namespace = File::open(path).cannot(format_args!("open {}", path.display()))?;
        setns(namespace, CloneFlags::CLONE_NEWNET).cannot("join the pod's network namespace")?;
    }
    if shared.has_ipc {
        unshare(CloneFlags::CLONE_NEWIPC).cannot("create an IPC namespace")?;
    }
    if let Some(name) = &shared.hostname {
        unshare(CloneFlags::CLONE_NEWUTS).cannot("create a UTS namespace")?;
        if !name.is_empty() {
            nix::unistd::sethostname(name).cannot(format_args!("set the hostname {name}"))?;
        }
    }
    for (name, value) in &shared.sysctls {
        let file = format!("/proc/sys/{name}");
        fs::write(&file, value).cannot(format_args!("write {value:?} to {file}"))?;
    }
    Ok(())
}
