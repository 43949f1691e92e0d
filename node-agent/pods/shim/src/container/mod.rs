//! A container that the OCI runtime runs, with the processes that were added to it.

mod cgroup;
mod like_runc;
mod rootfs;

use crate::error::{Context as _, Error, Result, warn};
use crate::events::Events;
use crate::process::Process;
use crate::reaper::{Child, Exit};
use crate::runtime::Runtime;
use crate::spec::Spec;
use crate::stdio::{Paths, Streams};
use cgroup::Cgroup;
use containerd_shim_protos::api::{Mount, Status};
use containerd_shim_protos::events::task::{TaskExit, TaskOOM};
use containerd_shim_protos::protobuf::well_known_types::any::Any;
use containerd_shim_protos::topics;
use like_runc::Inherited;
use parking_lot::Mutex;
use skep_shim_names::EXIT_FILE;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

pub(crate) const SIGKILL: u32 = 9;
/// How long the report of an end waits for what should precede it.
const PATIENCE: Duration = Duration::from_secs(2);

/// A process that was added to a container.
#[derive(Debug)]
struct Exec {
    process: Arc<Process>,
    /// Its specification in JSON, until it is started.
    spec: Option<Vec<u8>>,
}

#[derive(Debug)]
pub(crate) struct Container {
    pub(crate) runtime: Runtime,
    pub(crate) first: Arc<Process>,
    execs: Mutex<BTreeMap<String, Exec>>,
    cgroup: Option<Cgroup>,
    inherited: Inherited,
    is_paused: AtomicBool,
    was_killed: AtomicBool,
    /// Locked while the runtime changes the container.
    changing: tokio::sync::Mutex<()>,
    events: Events,
}

impl Container {
    /// Leaves nothing behind if it fails. `socket` is the path of the shim's socket.
    pub(crate) async fn create(
        runtime: Runtime,
        spec: &Spec,
        mounts: Vec<Mount>,
        paths: Paths,
        socket: &str,
        events: Events,
    ) -> Result<Arc<Self>> {
        runtime.bundle.save_options(&runtime.options)?;
        let oom_kills = cgroup::oom_kills_of_machine();
        let bundle = runtime.bundle.clone();
        let prepare = move || {
            mounts.iter().try_for_each(|mount| rootfs::mount(mount, &bundle.rootfs()))?;
            like_runc::adjust(&bundle)
        };
        let create = async {
            let inherited = apart(prepare).await?;
            Ok((
                inherited,
                Streams::connect(&paths, socket, true, async |ends| runtime.create(ends).await).await?,
            ))
        };
        let (inherited, (child, streams)) = match create.await {
            Ok(created) => created,
            Err(error) => {
                remove(&runtime).await.unwrap_or_else(warn);
                return Err(error);
            }
        };
        let container = Arc::new(Container {
            runtime,
            first: Arc::new(Process::created(paths, child.clone(), streams)),
            execs: Mutex::default(),
            cgroup: Cgroup::of(child.pid),
            inherited,
            is_paused: AtomicBool::new(false),
            was_killed: AtomicBool::new(false),
            changing: tokio::sync::Mutex::default(),
            events,
        });
        tokio::spawn(container.clone().follow(child, spec.has_own_processes(), oom_kills));
        Ok(container)
    }

    /// Waits for the end of the first process, and reports it after all others.
    async fn follow(self: Arc<Self>, child: Child, has_own_processes: bool, oom_kills_before: Option<u64>) {
        let exit = child.exit.wait().await.clone();
        let has_lacked_memory = match self.cgroup.as_ref().and_then(Cgroup::oom_kills) {
            Some(kills) => kills > 0,
            // systemd removes a cgroup as soon as it is empty.
            None => {
                exit.status == Exit::KILLED
                    && !self.was_killed.load(Relaxed)
                    && cgroup::oom_kills_of_machine() > oom_kills_before
            }
        };
        self.record_exit(exit.status, has_lacked_memory).unwrap_or_else(warn);
        if has_lacked_memory {
            let event = TaskOOM { container_id: self.runtime.id.clone(), ..Default::default() };
            let _ = timeout(PATIENCE, self.events.send(topics::TASK_OOM_EVENT_TOPIC, &event)).await;
        }
        if !has_own_processes && let Err(error) = self.runtime.kill_all(SIGKILL).await {
            warn(error);
        }
        let execs = Vec::from_iter(self.execs.lock().values().map(|exec| exec.process.clone()));
        let ends = execs.iter().filter(|exec| exec.status() == Status::RUNNING).map(|exec| exec.exit.wait());
        let _ = timeout(PATIENCE, futures::future::join_all(ends)).await;
        self.first.await_delivery().await;
        report_exit(&self.events, &self.runtime.id, &self.runtime.id, self.first.settled().await, exit);
    }

    /// Writes the [`EXIT_FILE`], with the reason that containerd would give. The folder is above the container's pipes.
    fn record_exit(&self, status: u32, has_lacked_memory: bool) -> Result {
        let mut folders = Path::new(&self.first.paths.output).ancestors();
        let Some(folder) = folders.find(|folder| folder.ends_with(&self.runtime.id)) else { return Ok(()) };
        let reason = match status {
            _ if has_lacked_memory => "OOMKilled",
            0 => "Completed",
            _ => "Error",
        };
        std::fs::write(folder.join(EXIT_FILE), format!("{status} {reason}")).cannot("record the exit code")
    }

    /// The first process for an empty id.
    pub(crate) fn process(&self, exec: &str) -> Result<Arc<Process>> {
        if exec.is_empty() {
            return Ok(self.first.clone());
        }
        self.execs.lock().get(exec).map(|exec| exec.process.clone()).ok_or(NO_PROCESS)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.load(Relaxed)
    }

    pub(crate) async fn start(&self) -> Result {
        let _turn = (self.changing.lock().await, self.first.starting.lock().await);
        if self.first.status() != Status::CREATED {
            return Err(Error::WrongState("cannot start a container that has been started or has stopped"));
        }
        self.runtime.start().await?;
        self.first.is_started.store(true, Relaxed);
        Ok(())
    }

    pub(crate) fn add_exec(&self, id: &str, paths: Paths, spec: Vec<u8>) -> Result {
        self.first.living_pid().map_err(|_| Error::WrongState("cannot exec in a stopped state"))?;
        let mut execs = self.execs.lock();
        if id.is_empty() || execs.contains_key(id) {
            return Err(Error::Exists(format!("the process {id}")));
        }
        let process = Arc::new(Process::new(paths));
        execs.insert(id.to_owned(), Exec { process, spec: Some(spec) });
        Ok(())
    }

    /// Returns the process and its child, whose end the caller reports.
    pub(crate) async fn start_exec(&self, id: &str, socket: &str) -> Result<(Arc<Process>, Child)> {
        let process = self.process(id)?;
        let _starting = process.starting.lock().await;
        let spec = self.execs.lock().get_mut(id).and_then(|exec| exec.spec.take());
        let spec = spec.ok_or(Error::WrongState("cannot start a process twice"))?;
        let start = async {
            let mut spec: serde_json::Map<_, _> = serde_json::from_slice(&spec).cannot("read the process")?;
            spec.insert("terminal".into(), process.paths.is_terminal.into());
            let mut spec = spec.into();
            self.inherited.apply(&mut spec);
            let spec = spec.to_string();
            Streams::connect(&process.paths, socket, false, async |ends| {
                self.runtime.exec(spec.as_bytes(), self.inherited.oom_score, ends).await
            })
            .await
        };
        // containerd already waits for its end.
        let (child, streams) =
            start.await.inspect_err(|_| _ = process.exit.set(Exit::now(Exit::NOT_STARTED)))?;
        let _ = process.live.set((child.clone(), streams));
        process.is_started.store(true, Relaxed);
        Ok((process.clone(), child))
    }

    pub(crate) async fn delete_exec(&self, id: &str) -> Result<Arc<Process>> {
        let process = self.process(id)?;
        if process.settled().await.status() == Status::RUNNING {
            return Err(Error::WrongState("cannot delete a running process"));
        }
        self.execs.lock().remove(id);
        let _ = process.exit.set(Exit::now(0));
        if let Some(streams) = process.streams() {
            streams.drain().await;
        }
        Ok(process)
    }

    /// Sends a signal to the first process, or to all.
    pub(crate) async fn kill(&self, signal: u32, is_for_all: bool) -> Result {
        self.first.living_pid()?;
        self.was_killed.fetch_or(signal == SIGKILL, Relaxed);
        // The end of the first process ends the others.
        if is_for_all && signal != SIGKILL {
            return self
                .runtime
                .kill_all(signal)
                .await
                .or_else(|error| self.first.living_pid().and(Err(error)));
        }
        self.first.signal(signal)?;
        // With cgroup v1, a frozen process does not even end.
        if signal == SIGKILL && self.is_paused() {
            let _ = self.set_paused(false).await;
        }
        Ok(())
    }

    pub(crate) async fn set_paused(&self, is_paused: bool) -> Result {
        let _turn = self.changing.lock().await;
        self.runtime.set_paused(is_paused).await?;
        self.is_paused.store(is_paused, Relaxed);
        Ok(())
    }

    pub(crate) async fn update(&self, resources: &[u8]) -> Result {
        let _turn = self.changing.lock().await;
        self.first.living_pid()?;
        self.runtime.update(like_runc::limits(resources)?.as_bytes()).await
    }

    pub(crate) fn processes(&self) -> Vec<u32> {
        self.cgroup.as_ref().map(Cgroup::processes).unwrap_or_default()
    }

    pub(crate) fn metrics(&self) -> Result<Any> {
        self.cgroup.as_ref().ok_or(Error::NotFound("cgroup does not exist"))?.metrics()
    }

    /// Kills what still runs, and removes the container.
    pub(crate) async fn delete(&self) -> Result {
        let _turn = self.changing.lock().await;
        self.was_killed.store(true, Relaxed);
        // The runtime would look for the end of a process only ten times a second.
        if self.first.signal(SIGKILL).is_ok() {
            let _ = timeout(PATIENCE, self.first.exit.wait()).await;
        }
        remove(&self.runtime).await?;
        if let Some(streams) = self.first.streams() {
            streams.drain().await;
        }
        Ok(())
    }
}

const NO_PROCESS: Error = Error::NotFound("process does not exist");

/// Does work on a thread that ends with it. The work waits for disks, while the pod's other containers need the shim.
async fn apart<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let (done, outcome) = oneshot::channel();
    let thread = std::thread::Builder::new().stack_size(256 << 10);
    thread.spawn(move || _ = done.send(work())).cannot("start a thread")?;
    outcome.await.cannot("prepare or remove a container")?
}

/// Removes a container from the runtime, and its root file system.
pub(crate) async fn remove(runtime: &Runtime) -> Result {
    let deleted = runtime.delete().await;
    rootfs::unmount(runtime.bundle.rootfs()).await.and(deleted)?;
    runtime.bundle.remove_options();
    Ok(())
}

/// Tells containerd that a process has ended. The first process has the id of its container.
pub(crate) fn report_exit(events: &Events, container: &str, id: &str, process: &Process, exit: Exit) {
    let event = TaskExit {
        container_id: container.to_owned(),
        id: id.to_owned(),
        pid: process.pid(),
        exit_status: exit.status,
        exited_at: Some(exit.time.clone()).into(),
        ..Default::default()
    };
    if process.exit.set(exit).is_ok() {
        events.send(topics::TASK_EXIT_EVENT_TOPIC, &event);
    }
}
