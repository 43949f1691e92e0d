//! Client of the container runtime interface (CRI), and conversion of its results.

mod cni_cache;
pub mod containerd_task;
mod create;
mod lost_exits;
mod lost_namespaces;
mod operations;
mod stats;
mod stop_signal;
pub mod turns;

use futures::future::{BoxFuture, join_all};
use k8s_cri::v1 as cri;
use k8s_cri::v1::image_service_client::ImageServiceClient;
use k8s_cri::v1::runtime_service_client::RuntimeServiceClient;
use operations::Operations;
use parking_lot::Mutex;
use skep_pods_lifecycle::pod::cgroups::Driver;
use skep_pods_lifecycle::pod::observed::{Container, ObservedPod, Sandbox, State, pod_ips};
use skep_pods_lifecycle::pod::resources::CgroupSettings;
use skep_pods_lifecycle::pod::restart_all;
use skep_pods_lifecycle::pod::runtime_features::RuntimeFeatures;
use skep_pods_lifecycle::pod::runtime_kind::RuntimeKind;
use skep_pods_lifecycle::pod::spec::{IMAGE_ANNOTATION, MESSAGE_POLICY, NAME_LABEL};
use skep_pods_plugins::grpc::Client;
use skep_views::{FromTree, Text, views};
use std::collections::{HashMap, HashSet};
use std::io::SeekFrom;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tonic::Code;
use tonic::transport::Channel;
use turns::{Turn, Turns};

views! {
    /// The verbose status of a container.
    struct ContainerDetails {
        environment: Option<Box<[Text]>> = "runtimeSpec" / "process" / "env",
    }

    /// The configuration of the runtime.
    struct Configuration {
        sandbox_image: Option<String> = "sandboxImage",
        default_handler: Option<String> = "containerd" / "defaultRuntimeName",
        state: Option<String> = "stateDir",
        has_private_namespaces: bool = "netnsMountsUnderStateDir",
    }
}

/// Error of a CRI call.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{call}: {message}")]
pub struct CriError {
    /// Name of the call.
    pub call: &'static str,
    /// Message of the runtime or of the connection.
    pub message: String,
    /// The gRPC code, which tells a missing object (`NotFound`) or call (`Unimplemented`) from a runtime that is down (`Unavailable`).
    pub code: Code,
}

impl CriError {
    /// A response without the expected content.
    fn empty(call: &'static str) -> Self {
        CriError { call, message: "empty response".into(), code: Code::Internal }
    }
}

fn failed(call: &'static str) -> impl Fn(tonic::Status) -> CriError {
    move |s| CriError {
        call,
        message: format!("rpc error: code = {:?} desc = {}", s.code(), s.message()),
        code: s.code(),
    }
}

/// Result of a CRI call.
pub type Result<T> = std::result::Result<T, CriError>;

/// Connection to the runtime; clones share it. Reconnects automatically.
#[derive(Clone, Debug)]
pub struct Runtime {
    rt: RuntimeServiceClient<Channel>,
    im: ImageServiceClient<Channel>,
    /// For messages that are written by hand, such as those of containerd's own services on the same socket.
    containerd: Client,
    socket: Arc<Path>,
    /// Which runtime it is, once it has answered.
    kind: Arc<OnceLock<RuntimeKind>>,
    /// Id of the runtime's process; 0 before the first connection.
    process: Arc<AtomicI32>,
    /// Ids of containers that have got the stop signals of their pods, and still run.
    signalled: Arc<Mutex<HashSet<String>>>,
    /// Uids of pods whose statistics did not come in time.
    silent: Arc<Mutex<HashSet<String>>>,
    operations: Arc<Operations>,
    turns: Turns,
}

/// Sandboxes and containers of one pod.
pub type PodListing = (Vec<cri::PodSandbox>, Vec<cri::Container>);

/// Maximum size of a response in bytes.
const RESPONSE_MAX: usize = 16 << 20;

macro_rules! call {
    ($this:ident.$client:ident, $method:ident, $name:literal, $timeout:expr, $request:expr) => {{
        let mut request = tonic::Request::new($request);
        if let Some(t) = $timeout {
            request.set_timeout(t);
        }
        let began = Instant::now();
        let done = $this.$client.clone().$method(request).await;
        $this.operations.count(stringify!($method), began.elapsed(), done.is_err());
        done.map(tonic::Response::into_inner).map_err(failed($name))
    }};
}

/// Timeout of most calls.
const SHORT: Option<Duration> = Some(Duration::from_secs(120));
/// Timeout of calls that change a sandbox, or create or start a container.
const SANDBOX: Option<Duration> = Some(Duration::from_secs(240));

impl Runtime {
    /// Client for `endpoint` (`unix:///path`), which connects when needed.
    pub fn new(endpoint: &str) -> Result<Self> {
        let path = PathBuf::from(endpoint.strip_prefix("unix://").unwrap_or(endpoint));
        let bad = |e: tonic::transport::Error| CriError {
            call: "connect",
            message: e.to_string(),
            code: Code::InvalidArgument,
        };
        let process = Arc::default();
        let channel = skep_pods_plugins::grpc::channel(path.clone(), Arc::clone(&process)).map_err(bad)?;
        Ok(Self {
            rt: RuntimeServiceClient::new(channel.clone()).max_decoding_message_size(RESPONSE_MAX),
            containerd: channel.clone().into(),
            socket: path.into(),
            kind: Arc::default(),
            process,
            signalled: Arc::default(),
            silent: Arc::default(),
            operations: Arc::default(),
            turns: Turns::default(),
            im: ImageServiceClient::new(channel).max_decoding_message_size(RESPONSE_MAX),
        })
    }

    /// Id of the runtime's process, as of the last connection.
    pub fn process(&self) -> Option<i32> {
        Some(self.process.load(Ordering::Relaxed)).filter(|id| *id > 0)
    }

    /// Numbers, errors and durations of the calls, in the Prometheus text format.
    pub fn metrics(&self) -> String {
        self.operations.metrics()
    }

    /// Name and version of the runtime.
    pub async fn version(&self) -> Result<cri::VersionResponse> {
        call!(self.rt, version, "Version", SHORT, cri::VersionRequest { version: "v1".into() })
    }

    /// Asks which runtime it is, unless that is known. The agent does so before it handles the first pod.
    pub fn identify(&self) -> BoxFuture<'_, Result<RuntimeKind>> {
        Box::pin(async move {
            if self.kind.get().is_none() {
                let _ = self.kind.set(RuntimeKind::named(&self.version().await?.runtime_name));
            }
            Ok(self.kind())
        })
    }

    /// The result of [`Self::identify`].
    pub fn kind(&self) -> RuntimeKind {
        self.kind.get().copied().unwrap_or_default()
    }

    /// Runtime conditions (`RuntimeReady`, `NetworkReady`).
    pub async fn status(&self) -> Result<cri::StatusResponse> {
        call!(self.rt, status, "Status", SHORT, cri::StatusRequest { verbose: false })
    }

    /// As [`Self::status`], with the runtime's settings.
    pub async fn verbose_status(&self) -> Result<cri::StatusResponse> {
        call!(self.rt, status, "Status", SHORT, cri::StatusRequest { verbose: true })
    }

    /// What the runtime can do for pods.
    pub async fn features(&self) -> Result<RuntimeFeatures> {
        self.status().await.map(|status| RuntimeFeatures::of_status(&status))
    }

    /// Lists all sandboxes and containers by pod uid.
    pub fn list(&self) -> BoxFuture<'_, Result<HashMap<String, PodListing>>> {
        Box::pin(self.list_all())
    }

    async fn list_all(&self) -> Result<HashMap<String, PodListing>> {
        let (sandboxes, containers) = self.list_by(None, None).await?;
        let mut out: HashMap<String, PodListing> = HashMap::new();
        for s in sandboxes {
            if let Some(uid) = s.labels.get("io.kubernetes.pod.uid") {
                out.entry(uid.clone()).or_default().0.push(s);
            }
        }
        for c in containers {
            if let Some(uid) = c.labels.get("io.kubernetes.pod.uid") {
                out.entry(uid.clone()).or_default().1.push(c);
            }
        }
        Ok(out)
    }

    /// Lists the sandboxes and containers of one pod.
    pub async fn list_pod(&self, uid: &str) -> Result<PodListing> {
        let labels = labels_of(uid);
        let sandboxes = cri::PodSandboxFilter { label_selector: labels.clone(), ..Default::default() };
        let containers = cri::ContainerFilter { label_selector: labels, ..Default::default() };
        self.list_by(Some(sandboxes), Some(containers)).await
    }

    /// Lists sandboxes and containers at the same time.
    async fn list_by(
        &self,
        sandboxes: Option<cri::PodSandboxFilter>,
        containers: Option<cri::ContainerFilter>,
    ) -> Result<PodListing> {
        let sandboxes = async {
            let r = cri::ListPodSandboxRequest { filter: sandboxes };
            call!(self.rt, list_pod_sandbox, "ListPodSandbox", SHORT, r)
        };
        let containers = async {
            let r = cri::ListContainersRequest { filter: containers };
            call!(self.rt, list_containers, "ListContainers", SHORT, r)
        };
        let (sandboxes, containers) = tokio::try_join!(sandboxes, containers)?;
        Ok((sandboxes.items, containers.containers))
    }

    /// Converts a listing to the input of the state machine; reads details only where they may have changed
    /// since `before`.
    pub async fn observe(
        &self,
        listed: &PodListing,
        before: &ObservedPod,
        message: &MessageFiles,
    ) -> Result<ObservedPod> {
        let mut out = ObservedPod::default();
        for s in &listed.0 {
            let ready = s.state == i32::from(cri::PodSandboxState::SandboxReady);
            // One that has ended loses its addresses later.
            if let Some(b) =
                before.sandboxes.iter().find(|b| b.id == s.id && b.ready && ready && !b.ips.is_empty())
            {
                out.sandboxes.push(b.clone());
                continue;
            }
            let ips = match self.sandbox_status(&s.id).await {
                Ok(st) => st
                    .network
                    .map(|n| {
                        let additional = n.additional_ips.into_iter().map(|p| p.ip);
                        pod_ips(&std::iter::once(n.ip).chain(additional).collect::<Vec<String>>())
                    })
                    .unwrap_or_default(),
                Err(e) if e.code == Code::NotFound => continue,
                Err(e) => return Err(e),
            };
            out.sandboxes.push(Sandbox {
                id: s.id.clone(),
                attempt: s.metadata.as_ref().map_or(0, |m| m.attempt),
                ready,
                created_at: s.created_at,
                ips,
            });
        }
        for c in &listed.1 {
            let state = state(c.state);
            if let Some(b) = before.containers.iter().find(|b| b.id == c.id && b.state == state) {
                out.containers.push(b.clone());
                continue;
            }
            match self.container_status(&c.id).await {
                Ok(st) => {
                    let mut container = convert(c, self.recover_exit(st).await?, self.kind());
                    if container.state == State::Exited {
                        message.fill(&mut container, c).await;
                    }
                    out.containers.push(container);
                }
                Err(e) if e.code == Code::NotFound => {}
                Err(e) => return Err(e),
            }
        }
        out.sort();
        Ok(out)
    }

    /// Status of a sandbox.
    pub async fn sandbox_status(&self, id: &str) -> Result<cri::PodSandboxStatus> {
        let r = cri::PodSandboxStatusRequest { pod_sandbox_id: id.into(), verbose: false };
        let out: cri::PodSandboxStatusResponse =
            call!(self.rt, pod_sandbox_status, "PodSandboxStatus", SHORT, r)?;
        out.status.ok_or(CriError::empty("PodSandboxStatus"))
    }

    /// Status of a container.
    pub async fn container_status(&self, id: &str) -> Result<cri::ContainerStatus> {
        let r = cri::ContainerStatusRequest { container_id: id.into(), verbose: false };
        let out: cri::ContainerStatusResponse =
            call!(self.rt, container_status, "ContainerStatus", SHORT, r)?;
        out.status.ok_or(CriError::empty("ContainerStatus"))
    }

    /// The environment with which a container was created, if the runtime reports it.
    pub async fn environment(&self, id: &str) -> Option<Vec<(String, String)>> {
        let r = cri::ContainerStatusRequest { container_id: id.into(), verbose: true };
        let out: cri::ContainerStatusResponse = call!(self.rt, container_status, "ContainerStatus", SHORT, r)
            .inspect_err(|error| tracing::debug!(id, %error, "cannot read the environment of a container"))
            .ok()?;
        let info: serde_json::Value = serde_json::from_str(out.info.get("info")?).ok()?;
        let variable =
            |text: &Text| text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
        ContainerDetails::from_tree(&info).environment?.iter().map(variable).collect()
    }

    /// Waits until a further sandbox or container may start.
    pub async fn turn(&self) -> Turn {
        self.turns.take().await
    }

    /// Creates and starts a sandbox; returns its id.
    pub async fn run_sandbox(&self, mut config: cri::PodSandboxConfig, handler: &str) -> Result<String> {
        if self.kind() == RuntimeKind::CriO {
            // It would write netfilter rules for host ports, which the eBPF programs serve.
            config.port_mappings.clear();
        }
        let r = cri::RunPodSandboxRequest { config: Some(config), runtime_handler: handler.into() };
        Ok(call!(self.rt, run_pod_sandbox, "RunPodSandbox", SANDBOX, r)?.pod_sandbox_id)
    }

    /// Stops a sandbox and removes its network.
    pub async fn stop_sandbox(&self, id: &str) -> Result<()> {
        let stop = || async {
            let r = cri::StopPodSandboxRequest { pod_sandbox_id: id.into() };
            ignore_missing(call!(self.rt, stop_pod_sandbox, "StopPodSandbox", SANDBOX, r).map(|_| ()))
        };
        match stop().await {
            Err(error) if error.code == Code::Unknown && cni_cache::remove_damaged(id) => stop().await,
            done => done,
        }
    }

    /// Removes a sandbox and its containers.
    pub async fn remove_sandbox(&self, id: &str) -> Result<()> {
        let remove = || async {
            let r = cri::RemovePodSandboxRequest { pod_sandbox_id: id.into() };
            call!(self.rt, remove_pod_sandbox, "RemovePodSandbox", SANDBOX, r).map(|_| ())
        };
        self.remove_with_task(id, remove).await
    }

    /// Stops and removes all that a pod has in the runtime. Its containers are killed after the grace period in seconds.
    pub fn remove_pod<'a>(
        &'a self,
        (sandboxes, containers): &'a PodListing,
        grace: i64,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // Stopping the sandbox kills those that are left.
            join_all(containers.iter().map(|c| self.stop_container(&c.id, grace))).await;
            for sandbox in sandboxes {
                self.stop_sandbox(&sandbox.id).await?;
            }
            for container in containers {
                self.remove_container(&container.id).await?;
            }
            for sandbox in sandboxes {
                self.remove_sandbox(&sandbox.id).await?;
            }
            Ok(())
        })
    }

    /// Starts a container.
    pub async fn start_container(&self, id: &str) -> Result<()> {
        let r = cri::StartContainerRequest { container_id: id.into() };
        call!(self.rt, start_container, "StartContainer", SANDBOX, r).map(|_| ())
    }

    /// Stops a container; it is killed after the grace period in seconds.
    pub async fn stop_container(&self, id: &str, grace: i64) -> Result<()> {
        let r = cri::StopContainerRequest { container_id: id.into(), timeout: grace };
        let limit = Duration::from_secs(u64::try_from(grace).unwrap_or(0).saturating_add(120));
        ignore_missing(call!(self.rt, stop_container, "StopContainer", Some(limit), r).map(|_| ()))
    }

    /// Changes the resources of a container.
    pub async fn update_container(&self, id: &str, linux: cri::LinuxContainerResources) -> Result<()> {
        let r = cri::UpdateContainerResourcesRequest {
            container_id: id.into(),
            linux: Some(linux),
            ..Default::default()
        };
        call!(self.rt, update_container_resources, "UpdateContainerResources", SHORT, r).map(|_| ())
    }

    /// Writes the state of a running container to a new archive. With 0 seconds, the usual time limit applies.
    pub async fn checkpoint(&self, id: &str, archive: &Path, seconds: u32) -> Result<()> {
        let r = cri::CheckpointContainerRequest {
            container_id: id.into(),
            location: archive.display().to_string(),
            timeout: seconds.into(),
        };
        let limit = if seconds == 0 { SHORT } else { Some(Duration::from_secs(seconds.into())) };
        call!(self.rt, checkpoint_container, "CheckpointContainer", limit, r).map(|_| ())
    }

    /// Removes a container.
    pub async fn remove_container(&self, id: &str) -> Result<()> {
        let remove = || async {
            let r = cri::RemoveContainerRequest { container_id: id.into() };
            call!(self.rt, remove_container, "RemoveContainer", SHORT, r).map(|_| ())
        };
        self.remove_with_task(id, remove).await
    }

    /// Runs a command in a container; returns its exit code and output. Without a timeout, it may take as long as the container runs.
    pub async fn exec_sync(&self, id: &str, cmd: Vec<String>, timeout: Duration) -> Result<(i32, Vec<u8>)> {
        let secs = i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX);
        let r = cri::ExecSyncRequest { container_id: id.into(), cmd, timeout: secs };
        // After the timeout, the runtime still waits for the output of processes that the command has left behind.
        let limit = SHORT.filter(|_| !timeout.is_zero()).map(|more| timeout + more);
        let out: cri::ExecSyncResponse = call!(self.rt, exec_sync, "ExecSync", limit, r)?;
        let mut text = out.stdout;
        text.extend(out.stderr);
        Ok((out.exit_code, text))
    }

    /// Streaming URL for running a command.
    pub async fn exec_url(&self, r: cri::ExecRequest) -> Result<String> {
        Ok(call!(self.rt, exec, "Exec", SHORT, r)?.url)
    }

    /// Streaming URL for attaching to a container.
    pub async fn attach_url(&self, r: cri::AttachRequest) -> Result<String> {
        Ok(call!(self.rt, attach, "Attach", SHORT, r)?.url)
    }

    /// Streaming URL for port forwarding. `ports` is for WebSocket clients; SPDY clients name the port of each
    /// stream.
    pub async fn port_forward_url(&self, sandbox: &str, ports: Vec<i32>) -> Result<String> {
        let r = cri::PortForwardRequest { pod_sandbox_id: sandbox.into(), port: ports };
        Ok(call!(self.rt, port_forward, "PortForward", SHORT, r)?.url)
    }

    /// Makes the runtime reopen a container's log file after rotation.
    pub async fn reopen_log(&self, id: &str) -> Result<()> {
        let r = cri::ReopenContainerLogRequest { container_id: id.into() };
        call!(self.rt, reopen_container_log, "ReopenContainerLog", SHORT, r).map(|_| ())
    }

    /// Statistics of all containers.
    async fn stats_of_all(&self) -> Result<Vec<cri::ContainerStats>> {
        let r = cri::ListContainerStatsRequest { filter: None };
        Ok(call!(self.rt, list_container_stats, "ListContainerStats", SHORT, r)?.stats)
    }

    /// Statistics of the containers of one pod. The runtime has to ask for those of each container.
    pub async fn stats_of_pod(&self, uid: &str) -> Result<Vec<cri::ContainerStats>> {
        let filter = cri::ContainerStatsFilter { label_selector: labels_of(uid), ..Default::default() };
        let r = cri::ListContainerStatsRequest { filter: Some(filter) };
        Ok(call!(self.rt, list_container_stats, "ListContainerStats", SHORT, r)?.stats)
    }

    /// Stream of container events, if the runtime supports it (containerd since 1.7).
    pub async fn events(&self) -> Result<tonic::Streaming<cri::ContainerEventResponse>> {
        call!(self.rt, get_container_events, "GetContainerEvents", None::<Duration>, cri::GetEventsRequest {})
    }

    /// The image with that name, if present.
    pub async fn image(&self, image: &str) -> Result<Option<cri::Image>> {
        let r = cri::ImageStatusRequest {
            image: Some(cri::ImageSpec { image: image.into(), ..Default::default() }),
            verbose: false,
        };
        Ok(call!(self.im, image_status, "ImageStatus", SHORT, r)?.image)
    }

    /// All images on the node.
    pub async fn images(&self) -> Result<Vec<cri::Image>> {
        Ok(call!(self.im, list_images, "ListImages", SHORT, cri::ListImagesRequest { filter: None })?.images)
    }

    /// What images and writable layers use of their file system.
    pub async fn image_usage(&self) -> Result<cri::FilesystemUsage> {
        let r: cri::ImageFsInfoResponse =
            call!(self.im, image_fs_info, "ImageFsInfo", SHORT, cri::ImageFsInfoRequest {})?;
        r.image_filesystems.into_iter().next().ok_or(CriError::empty("ImageFsInfo"))
    }

    /// Mount point of the image file system.
    pub async fn image_dir(&self) -> Result<PathBuf> {
        let id = self.image_usage().await?.fs_id;
        id.map(|id| PathBuf::from(id.mountpoint)).ok_or(CriError::empty("ImageFsInfo"))
    }

    /// Removes an image.
    pub async fn remove_image(&self, id: &str) -> Result<()> {
        let image = Some(cri::ImageSpec { image: id.into(), ..Default::default() });
        let r = cri::RemoveImageRequest { image };
        ignore_missing(call!(self.im, remove_image, "RemoveImage", SHORT, r).map(|_| ()))
    }

    /// Configuration of the runtime, if it reports one.
    pub async fn configuration(&self) -> Result<Option<serde_json::Value>> {
        let r = cri::StatusRequest { verbose: true };
        let s: cri::StatusResponse = call!(self.rt, status, "Status", SHORT, r)?;
        Ok(s.info.get("config").and_then(|text| serde_json::from_str(text).ok()))
    }

    /// The runtime handler of pods without a RuntimeClass, if the runtime reports it.
    pub async fn default_handler(&self) -> Result<Option<String>> {
        Ok(self.configuration().await?.and_then(|all| Configuration::from_tree(&all).default_handler))
    }

    /// Name of the sandbox (pause) image, if the runtime reports it.
    pub async fn sandbox_image(&self) -> Option<String> {
        Configuration::from_tree(&self.configuration().await.ok()??).sandbox_image
    }

    /// Cgroup driver of the runtime, if it reports one: by the call `RuntimeConfig` (containerd since 2.0) or
    /// in its configuration.
    pub fn cgroup_driver(&self) -> BoxFuture<'_, Result<Option<Driver>>> {
        Box::pin(self.find_cgroup_driver())
    }

    async fn find_cgroup_driver(&self) -> Result<Option<Driver>> {
        let answer: Result<cri::RuntimeConfigResponse> =
            call!(self.rt, runtime_config, "RuntimeConfig", SHORT, cri::RuntimeConfigRequest {});
        match answer {
            Ok(r) => {
                if let Some(linux) = r.linux {
                    let systemd = linux.cgroup_driver == i32::from(cri::CgroupDriver::Systemd);
                    return Ok(Some(if systemd { Driver::Systemd } else { Driver::Cgroupfs }));
                }
            }
            Err(e) if e.code == Code::Unimplemented => {}
            Err(e) => return Err(e),
        }
        Ok(self.configuration().await?.as_ref().and_then(Driver::of_containerd))
    }

    /// Pulls an image.
    pub async fn pull(
        &self,
        image: &str,
        auth: Option<cri::AuthConfig>,
        sandbox: Option<cri::PodSandboxConfig>,
    ) -> Result<String> {
        let r = cri::PullImageRequest {
            image: Some(cri::ImageSpec { image: image.into(), ..Default::default() }),
            auth,
            sandbox_config: sandbox,
        };
        Ok(call!(self.im, pull_image, "PullImage", None::<Duration>, r)?.image_ref)
    }
}

/// The labels by which the containers of a pod are found.
fn labels_of(uid: &str) -> HashMap<String, String> {
    HashMap::from([("io.kubernetes.pod.uid".to_owned(), uid.to_owned())])
}

fn ignore_missing(r: Result<()>) -> Result<()> {
    match r {
        Err(e) if e.code == Code::NotFound => Ok(()),
        other => other,
    }
}

fn state(s: i32) -> State {
    match cri::ContainerState::try_from(s) {
        Ok(cri::ContainerState::ContainerCreated) => State::Created,
        Ok(cri::ContainerState::ContainerRunning) => State::Running,
        Ok(cri::ContainerState::ContainerExited) => State::Exited,
        _ => State::Unknown,
    }
}

fn convert(c: &cri::Container, st: cri::ContainerStatus, runtime: RuntimeKind) -> Container {
    Container {
        id: c.id.clone(),
        runtime,
        name: c.labels.get(NAME_LABEL).cloned().unwrap_or_default(),
        attempt: c.metadata.as_ref().map_or(0, |m| m.attempt),
        sandbox_id: c.pod_sandbox_id.clone(),
        state: state(st.state),
        created_at: st.created_at,
        started_at: st.started_at,
        finished_at: st.finished_at,
        exit_code: st.exit_code,
        reason: st.reason,
        message: st.message,
        image: st.image.map(|i| i.image).unwrap_or_default(),
        image_ref: st.image_ref,
        spec_image: c.annotations.get(IMAGE_ANNOTATION).cloned(),
        pod_restarts: c.annotations.get(restart_all::ANNOTATION).and_then(|n| n.parse().ok()).unwrap_or(0),
        read_only_trees: {
            let all = st.mounts.into_iter().filter(|mount| mount.recursive_read_only);
            all.map(|mount| mount.container_path).collect()
        },
        user: st.user.and_then(|u| u.linux).map(|u| (u.uid, u.gid, u.supplemental_groups)),
        resources: st.resources.and_then(|r| r.linux).map(|l| CgroupSettings {
            shares: l.cpu_shares,
            quota: l.cpu_quota,
            period: l.cpu_period,
            memory: l.memory_limit_in_bytes,
        }),
    }
}

/// Paths of termination messages and logs of a pod's containers.
#[derive(Debug, Clone, Default)]
pub struct MessageFiles {
    /// `<pod dir>/containers`.
    pub containers: PathBuf,
    /// The pod's log directory.
    pub logs: PathBuf,
}

/// Maximum length of a termination message; a fallback to the log has half of it and at most 80 lines.
const MESSAGE_MAX: u64 = 4096;

impl MessageFiles {
    /// Reads the termination message of an exited container.
    async fn fill(&self, container: &mut Container, c: &cri::Container) {
        let file = self.containers.join(&container.name).join(container.attempt.to_string());
        let mut text = read_end(&file, MESSAGE_MAX).await;
        let fallback = c.annotations.get(MESSAGE_POLICY).is_some_and(|p| p == "FallbackToLogsOnError");
        // The log of a container that never ran has at most crun's copy of the error, which must stay as the call has returned it.
        if text.is_empty() && fallback && container.exit_code != 0 && container.started_at > 0 {
            let log = self.logs.join(&container.name).join(format!("{}.log", container.attempt));
            text = crate::logs::tail_text(&log, 80, 2048).await;
        }
        container.message = skep_pods_lifecycle::pod::termination_message::join(&container.message, &text);
    }
}

/// The last `limit` bytes of a file, where programs write why they end; nothing if it cannot be read.
async fn read_end(path: &Path, limit: u64) -> String {
    let read = async {
        let mut file = File::open(path).await?;
        let start = file.metadata().await?.len().saturating_sub(limit);
        file.seek(SeekFrom::Start(start)).await?;
        let mut bytes = Vec::new();
        file.take(limit).read_to_end(&mut bytes).await?;
        Ok::<_, std::io::Error>(bytes)
    };
    String::from_utf8_lossy(&read.await.unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_pods_plugins::grpc::rpc::Call;
    use skep_pods_plugins::grpc::{HttpRequest, listen, serve, unary};

    /// `ListContainerStatsRequest`. Only a type of this crate can implement `Call`.
    #[derive(Clone, PartialEq, prost::Message)]
    struct StatsRequest {
        #[prost(message, optional, tag = "1")]
        filter: Option<cri::ContainerStatsFilter>,
    }

    impl Call for StatsRequest {
        const PATH: &'static str = "/runtime.v1.RuntimeService/ListContainerStats";
        type Answer = cri::ListContainerStatsResponse;
    }

    #[tokio::test]
    async fn statistics_of_a_pod_are_not_those_of_all_containers() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("containerd.sock");
        // Knows a container for each label in the filter.
        let answer = |request: StatsRequest| {
            let labels = request.filter.unwrap_or_default().label_selector;
            let stats = labels.into_iter().map(|label| cri::ContainerStats {
                attributes: Some(cri::ContainerAttributes { labels: [label].into(), ..Default::default() }),
                ..Default::default()
            });
            Ok(cri::ListContainerStatsResponse { stats: stats.collect() })
        };
        tokio::spawn(serve(listen(&socket).unwrap(), move |request: HttpRequest| unary(request, answer)));
        let runtime = Runtime::new(&format!("unix://{}", socket.display())).unwrap();
        let stats = runtime.stats_of_pod("u").await.unwrap().into_iter();
        let labels: Vec<_> = stats.filter_map(|one| Some(one.attributes?.labels)).collect();
        assert_eq!(labels, [labels_of("u")]);
    }

    #[tokio::test]
    async fn only_a_container_that_has_run_gets_its_log_as_its_message() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("c")).unwrap();
        std::fs::write(dir.path().join("c/0.log"), "2026-01-01T00:00:00Z stderr F last\n").unwrap();
        let files = MessageFiles { containers: PathBuf::new(), logs: dir.path().to_path_buf() };
        let annotations = [(MESSAGE_POLICY.to_owned(), "FallbackToLogsOnError".to_owned())].into();
        let listed = cri::Container { annotations, ..cri::Container::default() };
        for (started_at, expected) in [(1, "last\n"), (0, "")] {
            let mut ended = Container { name: "c".into(), exit_code: 1, started_at, ..Container::default() };
            files.fill(&mut ended, &listed).await;
            assert_eq!(ended.message, expected);
        }
    }

    #[tokio::test]
    async fn long_termination_messages_lose_their_beginning() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("c").join("0");
        std::fs::create_dir(dir.path().join("c")).unwrap();
        let files = MessageFiles { containers: dir.path().to_path_buf(), logs: PathBuf::new() };
        let mut container =
            Container { name: "c".into(), message: "by the runtime".into(), ..Container::default() };
        files.fill(&mut container, &cri::Container::default()).await;
        assert_eq!(container.message, "by the runtime");
        std::fs::write(file, format!("begin{}end", "-".repeat(4092))).unwrap();
        files.fill(&mut container, &cri::Container::default()).await;
        assert_eq!(container.message, format!("by the runtime: n{}end", "-".repeat(4092)));
    }
}
