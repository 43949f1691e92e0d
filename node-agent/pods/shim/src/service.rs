//! containerd's task API.

use crate::container::report_exit;
use crate::error::{Context as _, Error, NO_CHECKPOINTS, Result};
use crate::pod::{Pod, Task};
use crate::process::Process;
use crate::reaper::Exit;
use crate::stdio::Paths;
use containerd_shim_protos::api::*;
use containerd_shim_protos::events::task as event;
use containerd_shim_protos::shim_async::{self, create_task};
use containerd_shim_protos::topics;
use containerd_shim_protos::ttrpc::asynchronous::{Server, TtrpcContext as Call, transport::Listener};
use containerd_shim_protos::ttrpc::{self, Result as Answer};
use futures::StreamExt as _;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// All versions of containerd know this version of the service. The library's version 3 has the same messages.
const NAME: &str = "containerd.task.v2.Task";
/// A restarted containerd 1 asks for the end of a container before it has recorded that container. It would drop an early answer, and
/// report the container as running forever.
const RECOVERY: Duration = Duration::from_secs(5);

/// Serves until the shim should end.
pub(crate) async fn serve(listener: UnixListener, pod: Arc<Pod>) -> Result {
    let accepted = Listener::try_from(listener).cannot("listen")?;
    let contacted = pod.clone();
    let accepted = Listener::new(accepted.inspect(move |_| contacted.contact.notify_one()));
    let services = create_task(Arc::new(Service(pod.clone()))).into_values();
    let mut server = Server::new().add_listener(accepted);
    server = server.register_service(services.map(|service| (NAME.to_owned(), service)).collect());
    server.start().await.cannot("serve")?;
    pod.await_end().await;
    // Lets the last answers and events leave.
    sleep(Duration::from_millis(20)).await;
    Ok(())
}

struct Service(Arc<Pod>);

impl Service {
    /// Completes a change also if containerd cancels the call or ends.
    async fn change<T, F>(&self, work: impl FnOnce(Arc<Pod>) -> F) -> Answer<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        tokio::spawn(work(self.0.clone())).await.cannot("answer").flatten().map_err(ttrpc::Error::from)
    }

    async fn process(&self, id: &str, exec: &str) -> Result<Arc<Process>> {
        self.0.task(id).await?.process(exec)
    }

    async fn set_paused(&self, id: String, is_paused: bool) -> Answer<Empty> {
        self.change(async move |pod| {
            pod.task(&id).await?.container()?.set_paused(is_paused).await?;
            let container_id = id;
            if is_paused {
                pod.events.send(
                    topics::TASK_PAUSED_EVENT_TOPIC,
                    &event::TaskPaused { container_id, ..Default::default() },
                );
            } else {
                pod.events.send(
                    topics::TASK_RESUMED_EVENT_TOPIC,
                    &event::TaskResumed { container_id, ..Default::default() },
                );
            }
            Ok(Empty::new())
        })
        .await
    }
}

async fn create(pod: Arc<Pod>, request: CreateTaskRequest) -> Result<CreateTaskResponse> {
    let pid = pod.create(&request).await?.first().pid();
    let CreateTaskRequest { id: container_id, bundle, rootfs, stdin, stdout, stderr, terminal, .. } = request;
    let io = Some(event::TaskIO { stdin, stdout, stderr, terminal, ..Default::default() }).into();
    let event = event::TaskCreate { container_id, bundle, rootfs, io, pid, ..Default::default() };
    pod.events.send(topics::TASK_CREATE_EVENT_TOPIC, &event);
    Ok(CreateTaskResponse { pid, ..Default::default() })
}

async fn start(pod: Arc<Pod>, container_id: String) -> Result<StartResponse> {
    let task = pod.task(&container_id).await?;
    match &task {
        Task::Sandbox(sandbox) => sandbox.process.is_started.store(true, Ordering::Relaxed),
        Task::Container(container) => container.start().await?,
    }
    let pid = task.first().pid();
    pod.events
        .send(topics::TASK_START_EVENT_TOPIC, &event::TaskStart { container_id, pid, ..Default::default() });
    Ok(StartResponse { pid, ..Default::default() })
}

async fn start_exec(pod: Arc<Pod>, container_id: String, exec_id: String) -> Result<StartResponse> {
    let (process, child) =
        pod.task(&container_id).await?.container()?.start_exec(&exec_id, &pod.socket).await?;
    let pid = child.pid;
    let event = event::TaskExecStarted { container_id, exec_id, pid, ..Default::default() };
    pod.events.send(topics::TASK_EXEC_STARTED_EVENT_TOPIC, &event);
    tokio::spawn(async move {
        let exit = child.exit.wait().await.clone();
        report_exit(&pod.events, &event.container_id, &event.exec_id, &process, exit);
    });
    Ok(StartResponse { pid, ..Default::default() })
}

async fn delete(pod: Arc<Pod>, request: DeleteRequest) -> Result<DeleteResponse> {
    let task = pod.task(&request.id).await?;
    if !request.exec_id.is_empty() {
        return Ok(deleted(&*task.container()?.delete_exec(&request.exec_id).await?));
    }
    if task.first().status() == Status::RUNNING {
        return Err(Error::WrongState("cannot delete a running container"));
    }
    pod.delete(&request.id, &task).await?;
    let response = deleted(task.first());
    let DeleteResponse { pid, exit_status, exited_at, .. } = response.clone();
    let event =
        event::TaskDelete { container_id: request.id, pid, exit_status, exited_at, ..Default::default() };
    pod.events.send(topics::TASK_DELETE_EVENT_TOPIC, &event);
    Ok(response)
}

fn deleted(process: &Process) -> DeleteResponse {
    let Exit { status, time } = process.exit.get().cloned().unwrap_or_else(|| Exit::now(Exit::KILLED));
    DeleteResponse {
        pid: process.pid(),
        exit_status: status,
        exited_at: Some(time).into(),
        ..Default::default()
    }
}

async fn kill(pod: Arc<Pod>, request: KillRequest) -> Result<Empty> {
    match pod.task(&request.id).await? {
        task if !request.exec_id.is_empty() => {
            task.process(&request.exec_id)?.settled().await.signal(request.signal)
        }
        Task::Sandbox(sandbox) => pod.signal_sandbox(&request.id, &sandbox, request.signal),
        Task::Container(container) => container.kill(request.signal, request.all).await,
    }
    .map(|()| Empty::new())
}

#[async_trait::async_trait]
impl shim_async::Task for Service {
    async fn create(&self, _: &Call, request: CreateTaskRequest) -> Answer<CreateTaskResponse> {
        self.change(|pod| create(pod, request)).await
    }

    async fn start(&self, _: &Call, StartRequest { id, exec_id, .. }: StartRequest) -> Answer<StartResponse> {
        if exec_id.is_empty() {
            self.change(|pod| start(pod, id)).await
        } else {
            self.change(|pod| start_exec(pod, id, exec_id)).await
        }
    }

    async fn delete(&self, _: &Call, request: DeleteRequest) -> Answer<DeleteResponse> {
        self.change(|pod| delete(pod, request)).await
    }

    async fn kill(&self, _: &Call, request: KillRequest) -> Answer<Empty> {
        self.change(|pod| kill(pod, request)).await
    }

    async fn exec(&self, _: &Call, request: ExecProcessRequest) -> Answer<Empty> {
        let ExecProcessRequest { id, exec_id, stdin, stdout, stderr, terminal, spec, .. } = request;
        let paths = Paths { input: stdin, output: stdout, errors: stderr, is_terminal: terminal };
        self.0.task(&id).await?.container()?.add_exec(&exec_id, paths, spec.unwrap_or_default().value)?;
        let event = event::TaskExecAdded { container_id: id, exec_id, ..Default::default() };
        self.0.events.send(topics::TASK_EXEC_ADDED_EVENT_TOPIC, &event);
        Ok(Empty::new())
    }

    async fn state(&self, _: &Call, StateRequest { id, exec_id, .. }: StateRequest) -> Answer<StateResponse> {
        let task = self.0.task(&id).await?;
        let process = task.process(&exec_id)?;
        // A restarted containerd would kill a container that is only created, although it is about to run.
        let status = match process.settled().await.status() {
            Status::RUNNING if task.container().is_ok_and(|container| container.is_paused()) => {
                Status::PAUSED
            }
            status => status,
        };
        let (paths, exit) = (process.paths.clone(), process.exit.get());
        Ok(StateResponse {
            id: if exec_id.is_empty() { id } else { exec_id },
            bundle: task.bundle().0.display().to_string(),
            pid: process.pid(),
            status: status.into(),
            stdin: paths.input,
            stdout: paths.output,
            stderr: paths.errors,
            terminal: paths.is_terminal,
            exit_status: exit.map_or(0, |exit| exit.status),
            exited_at: exit.map(|exit| exit.time.clone()).into(),
            ..Default::default()
        })
    }

    async fn wait(&self, _: &Call, request: WaitRequest) -> Answer<WaitResponse> {
        let task = self.0.task(&request.id).await?;
        let process = task.process(&request.exec_id)?;
        // containerd asks before it starts a container, and again after a restart.
        let is_recovering =
            request.exec_id.is_empty() && task.container().is_ok() && process.status() != Status::CREATED;
        let recovered = Instant::now() + RECOVERY;
        let Exit { status, time } = process.wait().await;
        if is_recovering {
            sleep_until(recovered).await;
        }
        Ok(WaitResponse { exit_status: status, exited_at: Some(time).into(), ..Default::default() })
    }

    async fn pids(&self, _: &Call, request: PidsRequest) -> Answer<PidsResponse> {
        let task = self.0.task(&request.id).await?;
        let mut pids = task.container().map(|container| container.processes()).unwrap_or_default();
        // After a restart, containerd 2 discards a task without processes, with its exit status.
        if pids.is_empty() {
            pids.push(task.first().pid());
        }
        let processes = pids.into_iter().map(|pid| ProcessInfo { pid, ..Default::default() }).collect();
        Ok(PidsResponse { processes, ..Default::default() })
    }

    async fn stats(&self, _: &Call, request: StatsRequest) -> Answer<StatsResponse> {
        let Task::Container(container) = self.0.task(&request.id).await? else {
            return Err(Error::NotFound("a sandbox without a pause container has no cgroup").into());
        };
        Ok(StatsResponse { stats: Some(container.metrics()?).into(), ..Default::default() })
    }

    async fn update(&self, _: &Call, request: UpdateTaskRequest) -> Answer<Empty> {
        self.change(async move |pod| {
            pod.task(&request.id).await?.container()?.update(&request.resources.value).await?;
            Ok(Empty::new())
        })
        .await
    }

    async fn pause(&self, _: &Call, request: PauseRequest) -> Answer<Empty> {
        self.set_paused(request.id, true).await
    }

    async fn resume(&self, _: &Call, request: ResumeRequest) -> Answer<Empty> {
        self.set_paused(request.id, false).await
    }

    async fn checkpoint(&self, _: &Call, _: CheckpointTaskRequest) -> Answer<Empty> {
        Err(NO_CHECKPOINTS.into())
    }

    async fn resize_pty(&self, _: &Call, request: ResizePtyRequest) -> Answer<Empty> {
        if let Some(streams) = self.process(&request.id, &request.exec_id).await?.settled().await.streams() {
            streams.resize(request.width, request.height)?;
        }
        Ok(Empty::new())
    }

    async fn close_io(&self, _: &Call, request: CloseIORequest) -> Answer<Empty> {
        if let Some(streams) = self.process(&request.id, &request.exec_id).await?.settled().await.streams() {
            streams.close_input();
        }
        Ok(Empty::new())
    }

    /// Fails for an unknown task. A restarted containerd then removes the bundle, which would prevent another attempt.
    async fn connect(&self, _: &Call, request: ConnectRequest) -> Answer<ConnectResponse> {
        let task_pid = self.0.task(&request.id).await?.first().pid();
        Ok(ConnectResponse { shim_pid: std::process::id(), task_pid, ..Default::default() })
    }

    async fn shutdown(&self, _: &Call, _: ShutdownRequest) -> Answer<Empty> {
        self.0.shutdown.notify_one();
        Ok(Empty::new())
    }
}
