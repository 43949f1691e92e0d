//! The tasks of the shim's pod, and when the shim ends.

use crate::bundle::Bundle;
use crate::container::{self, Container, SIGKILL};
use crate::error::{Context as _, Error, NO_CHECKPOINTS, Result, warn};
use crate::events::Events;
use crate::holder::Holder;
use crate::process::{FINISHED, Process};
use crate::reaper::{Child, Exit};
use crate::runtime::Runtime;
use crate::stdio::{Paths, Streams};
use crate::sys;
use containerd_shim_protos::api::CreateTaskRequest;
use containerd_shim_protos::protobuf::Message as _;
use containerd_shim_protos::shim::oci::Options;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, SetOnce};
use tokio::time::timeout;

/// How long after containerd's last connection or removal the shim looks for what containerd has forgotten.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(20);
/// The signals that end a pause container.
const ENDING: [u32; 3] = [2, SIGKILL, 15];

/// What stands for the pause container.
#[derive(Debug)]
pub(crate) struct Sandbox {
    bundle: Bundle,
    holder: Mutex<Option<Holder>>,
    pub(crate) process: Arc<Process>,
}

#[derive(Debug, Clone)]
pub(crate) enum Task {
    Sandbox(Arc<Sandbox>),
    Container(Arc<Container>),
}

impl Task {
    pub(crate) fn bundle(&self) -> &Bundle {
        match self {
            Task::Sandbox(sandbox) => &sandbox.bundle,
            Task::Container(container) => &container.runtime.bundle,
        }
    }

    pub(crate) fn first(&self) -> &Arc<Process> {
        match self {
            Task::Sandbox(sandbox) => &sandbox.process,
            Task::Container(container) => &container.first,
        }
    }

    pub(crate) fn container(&self) -> Result<&Arc<Container>> {
        match self {
            Task::Sandbox(_) => Err(Error::Unsupported("this sandbox has no pause container")),
            Task::Container(container) => Ok(container),
        }
    }

    /// The first process for an empty id.
    pub(crate) fn process(&self, exec: &str) -> Result<Arc<Process>> {
        if exec.is_empty() { Ok(self.first().clone()) } else { self.container()?.process(exec) }
    }
}

#[derive(Debug)]
pub(crate) struct Pod {
    /// containerd's namespace.
    namespace: String,
    /// The path of the shim's socket.
    pub(crate) socket: String,
    pub(crate) events: Events,
    /// By id. A task is set when its creation ends; to `None` if that has failed.
    tasks: Mutex<BTreeMap<String, Arc<SetOnce<Option<Task>>>>>,
    /// The thread of the sandbox, also after that has ended.
    holder: SetOnce<u32>,
    /// Notified when containerd connects, or removes a task.
    pub(crate) contact: Notify,
    /// Notified when containerd asks the shim to end.
    pub(crate) shutdown: Notify,
}

impl Pod {
    pub(crate) fn new(namespace: String, socket: String, events: Events) -> Self {
        let (contact, shutdown) = Default::default();
        Pod { namespace, socket, events, tasks: Mutex::default(), holder: SetOnce::new(), contact, shutdown }
    }

    /// Waits while the task is being created: containerd asks for its removal as soon as its own client has gone.
    pub(crate) async fn task(&self, id: &str) -> Result<Task> {
        const UNKNOWN: Error = Error::NotFound("container not created");
        let task = self.tasks.lock().get(id).cloned().ok_or(UNKNOWN)?;
        task.wait().await.clone().ok_or(UNKNOWN)
    }

    pub(crate) async fn create(&self, request: &CreateTaskRequest) -> Result<Task> {
        let slot = Arc::new(SetOnce::new());
        {
            let mut tasks = self.tasks.lock();
            if tasks.contains_key(&request.id) {
                return Err(Error::Exists(format!("the container {}", request.id)));
            }
            tasks.insert(request.id.clone(), slot.clone());
        }
        let task = self.new_task(request).await.inspect_err(|_| self.forget(&request.id));
        let _ = slot.set(task.as_ref().ok().cloned());
        task
    }

    async fn new_task(&self, request: &CreateTaskRequest) -> Result<Task> {
        let bundle = Bundle(request.bundle.clone().into());
        let spec = bundle.spec()?;
        if let Some(shared) = spec.shared() {
            let holder = Holder::start(shared).await?;
            let _ = self.holder.set(holder.thread);
            let child = Child { pid: holder.thread, exit: Arc::default() };
            let process = Arc::new(Process::created(Paths::default(), child, Streams::default()));
            return Ok(Task::Sandbox(Arc::new(Sandbox {
                bundle,
                holder: Mutex::new(Some(holder)),
                process,
            })));
        }
        if self.holder.get().is_some_and(|thread| spec.joins_machine_through(*thread)) {
            return Err(Error::Unsupported(
                "this sandbox has no pause container, whose processes or users a container could share",
            ));
        }
        if !request.checkpoint.is_empty() {
            return Err(NO_CHECKPOINTS);
        }
        let options =
            Options::parse_from_bytes(&request.options.value).cannot("read the runtime's options")?;
        let runtime = Runtime { options, namespace: self.namespace.clone(), id: request.id.clone(), bundle };
        let paths = Paths {
            input: request.stdin.clone(),
            output: request.stdout.clone(),
            errors: request.stderr.clone(),
            is_terminal: request.terminal,
        };
        let (mounts, events) = (request.rootfs.clone(), self.events.clone());
        Container::create(runtime, &spec, mounts, paths, &self.socket, events).await.map(Task::Container)
    }

    /// Treats a signal as a pause container does.
    pub(crate) fn signal_sandbox(&self, id: &str, sandbox: &Sandbox, signal: u32) -> Result {
        if sandbox.process.exit.initialized() {
            return Err(FINISHED);
        }
        if ENDING.contains(&signal) {
            sandbox.holder.lock().take();
            let exit = Exit::now(if signal == SIGKILL { Exit::KILLED } else { 0 });
            container::report_exit(&self.events, id, id, &sandbox.process, exit);
        }
        Ok(())
    }

    /// Kills and removes a task.
    pub(crate) async fn delete(&self, id: &str, task: &Task) -> Result {
        match task {
            Task::Sandbox(sandbox) => _ = self.signal_sandbox(id, sandbox, SIGKILL),
            Task::Container(container) => container.delete().await?,
        }
        self.forget(id);
        Ok(())
    }

    fn forget(&self, id: &str) {
        self.tasks.lock().remove(id);
        self.contact.notify_one();
    }

    /// Returns when the shim has no task, and has been told to end or has been forgotten. A containerd that is killed while it starts
    /// or removes a task never comes back to it. An idle shim has no timer.
    pub(crate) async fn await_end(&self) {
        let shutdown = async {
            loop {
                self.shutdown.notified().await;
                if self.tasks.lock().is_empty() {
                    return;
                }
            }
        };
        let forgotten = async {
            loop {
                while timeout(FORGOTTEN_AFTER, self.contact.notified()).await.is_ok() {}
                self.delete_forgotten().await;
                if self.tasks.lock().is_empty() {
                    return;
                }
                sys::trim_heap();
                self.contact.notified().await;
            }
        };
        tokio::select! {
            () = shutdown => {}
            () = forgotten => {}
        }
    }

    async fn delete_forgotten(&self) {
        let tasks = self.tasks.lock().clone();
        for (id, task) in tasks.iter().filter_map(|(id, task)| Some((id, task.get()?.as_ref()?))) {
            if !task.bundle().is_claimed() {
                self.delete(id, task).await.unwrap_or_else(warn);
            }
        }
    }
}
