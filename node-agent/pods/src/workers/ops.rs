//! Executes the [`Action`](skep_pods_lifecycle::pod::plan::Action)s of the pod state machine.

use crate::cgroup::Cgroups;
use crate::workers::context::Context;
use crate::workers::sandboxes;
use crate::workers::start_guard::{StartGuard, delay_exit};
use crate::workers::static_pods::await_mirror;
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod, PodSpec};
use skep_pods_host::clock::steady;
use skep_pods_lifecycle::pod::admit::{Rejection, is_static};
use skep_pods_lifecycle::pod::allocation::Size;
use skep_pods_lifecycle::pod::ignored::Needs;
use skep_pods_lifecycle::pod::observed::{ObservedPod, Outcome, StartError};
use skep_pods_lifecycle::pod::resize::{self, Step};
use skep_pods_lifecycle::pod::resources::{pod_kernel, with_pod_limits};
use skep_pods_lifecycle::pod::sandbox::{self, PodId, id};
use skep_pods_lifecycle::pod::{dns, env, huge_pages, image_volume, rules, spec, swap, volume_mount};
use skep_pods_runtime::prober::{self, Handler};
use skep_pods_volumes::TearDownError;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

/// Result of an operation.
#[derive(Debug, Clone)]
pub enum OpResult {
    /// Success.
    Succeeded,
    /// The sandbox was not created.
    SandboxFailed,
    /// The pod cannot run on this node.
    Rejected(Rejection),
    /// A container was not started.
    StartFailed(StartError),
    /// The resize failed, with this message.
    ResizeFailed(String),
    /// Failed; to be retried.
    Retry,
}

const RETRY: SignedDuration = SignedDuration::from_secs(10);

fn start_failed(reason: &str, message: impl Into<String>) -> OpResult {
    let retry_at = steady() + RETRY;
    OpResult::StartFailed(StartError { reason: reason.into(), message: message.into(), retry_at })
}

/// Runs a cgroup operation on a thread that may block.
async fn blocking<T: Send + 'static>(
    cx: &Context,
    work: impl FnOnce(&Cgroups) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let cgroups = cx.cgroups.clone();
    tokio::task::spawn_blocking(move || work(&cgroups)).await.map_err(io::Error::other)?
}

/// Creates the pod's cgroup. Returns when the pod's admission is on disk, too.
async fn make_cgroup(cx: &Context, pod: &Pod, spec: &PodSpec) -> io::Result<()> {
    let (own, settings) = (sandbox::cgroup(pod, &cx.node), pod_kernel(spec));
    let (allocations, uid) = (cx.allocations.clone(), id(pod).uid.to_owned());
    let limits = cx.node.settings.throttled(settings, cx.assignments.has_cpus(&uid));
    let max_pids = cx.node.settings.max_pids;
    let huge_pages = huge_pages::pod_limits(spec, &cx.node.huge_pages);
    blocking(cx, move |cgroups| {
        let began = std::time::Instant::now();
        cgroups.ensure(&own, Some(&limits))?;
        skep_pods_host::timings::CGROUPS.observe(["create"], began.elapsed());
        cgroups.limit_huge_pages(&own, &huge_pages)?;
        if let Some(max) = max_pids {
            cgroups.limit_pids(&own, max)?;
        }
        allocations.change(&uid, |r| r.actuated.cgroup = Some(settings));
        allocations.sync(&uid);
        Ok(())
    })
    .await
}

/// Stops sandboxes, and removes their networks. Returns whether that has succeeded.
pub async fn stop_sandboxes(cx: &Context, pod: &Pod, ids: &[String]) -> bool {
    for id in ids {
        if let Err(e) = cx.rt.stop_sandbox(id).await {
            cx.api.warning(pod, None, "FailedKillPod", format!("error killing pod: {}", e.message));
            return false;
        }
    }
    true
}

/// Creates volumes, cgroup and sandbox, after the `abandoned` sandboxes have lost their networks.
pub async fn make_sandbox(
    cx: Context,
    pod: Arc<Pod>,
    attempt: u32,
    changed: bool,
    abandoned: Vec<String>,
) -> OpResult {
    let PodId { namespace: ns, name, uid } = id(&pod);
    if changed {
        cx.api.normal(&pod, None, "SandboxChanged", "Pod sandbox changed, it will be killed and re-created.");
    }
    if !stop_sandboxes(&cx, &pod, &abandoned).await {
        return OpResult::SandboxFailed;
    }
    let Some(spec) = pod.spec.as_ref() else { return OpResult::SandboxFailed };
    if let Err(why) = cx.device_claims.prepare(&pod).await {
        let m = format!("Failed to prepare dynamic resources: {why}");
        cx.api.warning(&pod, None, "FailedPrepareDynamicResources", m);
        return OpResult::SandboxFailed;
    }
    cx.host_files.read(&cx.node);
    let dirs = [cx.node.pod_logs(ns, name, uid), cx.node.pod_dir(uid)];
    for d in &dirs {
        if let Err(e) = std::fs::create_dir_all(d) {
            cx.api.warning(&pod, None, "Failed", format!("error making pod data directories: {e}"));
            return OpResult::SandboxFailed;
        }
    }
    // The volumes wait for the API server, the cgroup for the disk.
    let (cgroup, volumes) = tokio::join!(make_cgroup(&cx, &pod, spec), cx.volumes.set_up(&pod, None, &[]));
    if let Err(e) = cgroup {
        let m = format!("unable to ensure pod container exists: {e}");
        cx.api.warning(&pod, None, "FailedCreatePodContainer", m);
        return OpResult::SandboxFailed;
    }
    if let Err(e) = volumes {
        cx.api.warning(&pod, None, "FailedMount", e.to_string());
        return cx.volumes.attach_limit(&pod).await.map_or(OpResult::SandboxFailed, OpResult::Rejected);
    }
    if rules::host_network(spec) {
        let _ = cx.volumes.write_hosts(&pod, &cx.node.ips);
    } else if is_static(&pod) {
        await_mirror(&cx.api, &pod).await;
    }
    for (reason, message) in dns::resolver(&pod, &cx.node).1 {
        cx.api.warning(&pod, None, reason, message);
    }
    let started = match sandboxes::prepare(&cx, &pod).await {
        Ok((handler, users)) => {
            let config = sandbox::config(&pod, attempt, &cx.node, users);
            match cx.images.provide_sandbox_image(&config).await {
                Ok(()) => {
                    let _call = (cx.rt.turn().await, delay_exit().await);
                    cx.rt.run_sandbox(config, &handler).await.map_err(|e| e.message)
                }
                Err(why) => Err(why),
            }
        }
        Err(why) => Err(why),
    };
    match started {
        Ok(_) => OpResult::Succeeded,
        Err(why) => {
            let m = format!("Failed to create pod sandbox: {why}");
            cx.api.warning(&pod, None, "FailedCreatePodSandBox", m);
            OpResult::SandboxFailed
        }
    }
}

/// Parameters of [`start`].
pub struct Start {
    /// The pod.
    pub pod: Arc<Pod>,
    /// Name of the container.
    pub name: String,
    /// Attempt number, which is the restart count.
    pub attempt: u32,
    /// How often the pod was restarted as a whole.
    pub pod_restarts: u32,
    /// Id and attempt number of the sandbox.
    pub sandbox: (String, u32),
    /// Pod IPs.
    pub ips: Vec<String>,
    /// Ids of containers by name, as targets of ephemeral containers.
    pub ids: BTreeMap<String, String>,
    /// Controls when the start may be cancelled.
    pub guard: Arc<StartGuard>,
}

/// The environment of a container. If neither the API server nor the cache has its ConfigMaps and Secrets, it is that of the container
/// before, which the runtime still knows: so the agent need not store Secrets.
async fn variables(cx: &Context, s: &Start, c: &Container) -> Result<Vec<(String, String)>, String> {
    match (cx.sources(&s.pod, c, &s.ips).await, s.ids.get(&c.name)) {
        (Ok(sources), _) => env::build(&s.pod, c, &sources).map_err(|e| e.to_string()),
        (Err(e), Some(before)) if e.is_outage => cx.rt.environment(before).await.ok_or(e.message),
        (Err(e), _) => Err(e.message),
    }
}

/// Pulls, creates and starts a container, and runs its post-start hook.
pub async fn start(cx: Context, s: Start) -> OpResult {
    let pod = &s.pod;
    let Some((pod_spec, c)) = pod.spec.as_ref().and_then(|p| spec::find(p, &s.name).map(|c| (p, c))) else {
        return OpResult::Succeeded;
    };
    let fail = |reason: &str, event: &'static str, message: String| {
        let message = skep_pods_lifecycle::pod::termination_message::without_code(&message);
        cx.api.warning(pod, Some(&c.name), event, format!("Error: {message}"));
        start_failed(reason, message)
    };
    let users = match sandboxes::users(&cx, pod, &s.sandbox.0).await {
        Ok(users) => users,
        Err(e) => return fail("CreateContainerConfigError", "Failed", e),
    };
    cx.host_files.read(&cx.node);
    let sandbox_config = sandbox::config(pod, s.sandbox.1, &cx.node, users);
    let image = match cx.images.ensure(pod, &c, sandbox_config.clone()).await {
        Ok(image) => image,
        Err(error) => return OpResult::StartFailed(error),
    };
    let volumes = match image_volumes(&cx, &s, pod_spec, &c, &sandbox_config).await {
        Ok(v) => v,
        Err(done) => return done,
    };
    let is_debugger = pod_spec.ephemeral_containers.iter().flatten().any(|e| e.name == c.name);
    // It may be the first container that uses a volume.
    if is_debugger && let Err(e) = cx.volumes.set_up(pod, Some(&c), &s.ips).await {
        return fail("CreateContainerConfigError", "Failed", e.to_string());
    }
    let vars = match variables(&cx, &s, &c).await {
        Ok(v) => v,
        Err(e) => return fail("CreateContainerConfigError", "Failed", e),
    };
    let assigned = match cx.assignments.prepare(pod, &c.name).await {
        Ok(assigned) => assigned,
        Err(e) => return fail("CreateContainerConfigError", "Failed", e),
    };
    let claimed = match cx.device_claims.cdi_devices(pod, &c).await {
        Ok(devices) => devices,
        Err(e) => return fail("CreateContainerConfigError", "Failed", e),
    };
    let uid = id(pod).uid;
    let hosts = if rules::host_network(pod_spec) { &cx.node.ips } else { &s.ips };
    if let Err(e) = cx.volumes.write_hosts(pod, hosts) {
        return fail("CreateContainerConfigError", "Failed", e.to_string());
    }
    let recursive = if volume_mount::any_recursive(&c) {
        match sandboxes::has_recursive_read_only(&cx, &s.sandbox.0).await {
            Ok(recursive) => recursive,
            Err(e) => return fail("CreateContainerConfigError", "Failed", e),
        }
    } else {
        false
    };
    let table: BTreeMap<String, String> = vars.iter().cloned().collect();
    let (all, owner, container) = (cx.volumes.clone(), s.pod.clone(), c.clone());
    // Blocks while the file server of a volume with a subPath does not answer.
    let prepared =
        tokio::task::spawn_blocking(move || all.mounts(&owner, &container, &table, &volumes, recursive));
    let mounts = match prepared.await {
        Ok(Ok(m)) => m,
        Ok(Err(e)) => return fail("CreateContainerConfigError", "Failed", e.to_string()),
        Err(e) => return fail("CreateContainerConfigError", "Failed", e.to_string()),
    };
    let devices = match cx.volumes.devices(pod, &c) {
        Ok(d) => d,
        Err(e) => return fail("CreateContainerConfigError", "Failed", e.to_string()),
    };
    let file = cx.node.termination_file(uid, &c.name, s.attempt);
    if let Err(e) = message_file(&file) {
        return fail("CreateContainerConfigError", "Failed", e.to_string());
    }
    let target = pod_spec
        .ephemeral_containers
        .iter()
        .flatten()
        .find(|e| e.name == c.name)
        .and_then(|e| e.target_container_name.as_ref())
        .and_then(|t| s.ids.get(t).cloned());
    let image_id = image.id.clone();
    let parts = spec::Parts {
        attempt: s.attempt,
        pod_restarts: s.pod_restarts,
        image: image.id,
        user: image.user,
        env: assigned.env().chain(vars).collect(),
        mounts,
        devices,
        volume_groups: cx.volumes.groups(uid),
        target,
        users,
        has_own_cpus: cx.assignments.has_own_cpus(uid, &c.name),
    };
    let mut config = match spec::config(pod, &c, parts, &cx.node) {
        Ok(x) => x,
        Err(e) => return fail("CreateContainerConfigError", "Failed", e.to_string()),
    };
    assigned.apply(&mut config);
    config.cdi_devices.extend(claimed.into_iter().map(|name| k8s_cri::v1::CdiDevice { name }));
    if let Err(e) = check_needs(&cx, Needs::of(&config, skep_pods_host::machine::enforces_selinux)).await {
        return fail("CreateContainerConfigError", "Failed", e);
    }
    let log_dir = std::path::Path::new(&sandbox_config.log_directory).join(&c.name);
    let _ = std::fs::create_dir_all(log_dir);
    let calls = (cx.rt.turn().await, delay_exit().await);
    if !s.guard.start_creating() {
        return OpResult::Succeeded;
    }
    let container_id = match cx.rt.create_container(&s.sandbox.0, config, sandbox_config).await {
        Ok(x) => x,
        Err(e) => return fail("CreateContainerError", "Failed", e.message),
    };
    cx.images.persist(image_id);
    // Record the resources before the container runs, so that they are known when it is observed.
    let size = Size::of(Some(&with_pod_limits(pod_spec, &c)));
    cx.allocations.change(uid, |r| {
        r.actuated.containers.insert(c.name.clone(), size);
    });
    cx.api.normal(pod, Some(&c.name), "Created", "Container created");
    if let Err(e) = cx.rt.start_container(&container_id).await {
        return fail("RunContainerError", "Failed", e.message);
    }
    s.guard.finish_creating();
    skep_pods_runtime::logs::links::create(&cx.node, pod, &c.name, s.attempt, &container_id);
    drop(calls);
    cx.api.normal(pod, Some(&c.name), "Started", "Container started");
    if let Some(h) = c.lifecycle.as_ref().and_then(|l| l.post_start.as_ref()) {
        let ip = s.ips.first().cloned().unwrap_or_default();
        // A post-start hook has no timeout in the API.
        let a = hook(&cx, pod, &c.name, &container_id, &ip, h, Duration::from_secs(24 * 3600)).await;
        if let Some(a) = a.filter(|a| a.outcome == Outcome::Failure) {
            cx.api.warning(pod, Some(&c.name), "FailedPostStartHook", "PostStartHook failed");
            let failed = Stop {
                pod: pod.clone(),
                id: container_id,
                name: c.name,
                grace: rules::grace_seconds(pod),
                message: "FailedPostStartHook".into(),
                only_signal: false,
                ip,
            };
            stop(cx, failed).await;
            return start_failed("PostStartHookError", format!("PostStartHook failed: {}", a.text));
        }
    }
    OpResult::Succeeded
}

/// Fails if the runtime would start a container without something that it needs.
async fn check_needs(cx: &Context, needs: Needs) -> Result<(), String> {
    if needs == Needs::default() {
        return Ok(());
    }
    let runtime = cx.rt.version().await.map_err(|e| e.message)?;
    needs.check(&runtime, &cx.rt.verbose_status().await.map_err(|e| e.message)?)
}

/// Makes the images of a container's image volumes available.
async fn image_volumes(
    cx: &Context,
    s: &Start,
    spec: &PodSpec,
    c: &Container,
    sandbox: &k8s_cri::v1::PodSandboxConfig,
) -> Result<image_volume::Images, OpResult> {
    let mut out = image_volume::Images::new();
    let pulls = image_volume::image_pulls(spec, c);
    if pulls.is_empty() {
        return Ok(out);
    }
    let runtime = cx.rt.version().await.map_err(|e| start_failed("CreateContainerConfigError", e.message))?;
    let (name, version) = (&runtime.runtime_name, &runtime.runtime_version);
    let has_sub_path = image_volume::has_sub_path(spec, c);
    if let Some((major, minor)) = image_volume::needed_version(name, version, has_sub_path) {
        let what = if has_sub_path { "image volumes with subPath" } else { "image volumes" };
        let m =
            format!("{name} {version} does not support {what}; upgrade {name} to {major}.{minor} or later");
        cx.api.warning(&s.pod, Some(&c.name), "Failed", format!("Error: {m}"));
        return Err(start_failed("CreateContainerConfigError", m));
    }
    for (name, pull) in pulls {
        let image = cx.images.ensure(&s.pod, &pull, sandbox.clone()).await.map_err(OpResult::StartFailed)?;
        let image = k8s_cri::v1::ImageSpec {
            image: image.id,
            user_specified_image: pull.image.unwrap_or_default(),
            ..k8s_cri::v1::ImageSpec::default()
        };
        out.insert(name, image);
    }
    Ok(out)
}

fn message_file(file: &std::path::Path) -> io::Result<()> {
    if let Some(dir) = file.parent() {
        std::fs::create_dir_all(dir)?;
    }
    std::fs::File::create(file)?;
    std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o666))
}

async fn hook(
    cx: &Context,
    pod: &Pod,
    name: &str,
    container_id: &str,
    ip: &str,
    h: &LifecycleHandler,
    limit: Duration,
) -> Option<prober::HandlerResult> {
    let c = pod.spec.as_ref().and_then(|s| spec::find(s, name))?;
    let what = if let Some(e) = &h.exec {
        Handler::Exec(e.command.as_deref().unwrap_or_default())
    } else if let Some(a) = &h.http_get {
        Handler::Http(a)
    } else if let Some(s) = &h.sleep {
        Handler::Sleep(s.seconds)
    } else {
        let t = h.tcp_socket.as_ref()?;
        Handler::Tcp(&t.port, t.host.as_deref())
    };
    let result = prober::run(&cx.rt, &c, container_id, ip, what, limit).await;
    if result.outcome == Outcome::Success && !result.text.is_empty() {
        cx.api.warning(pod, None, "LifecycleHTTPFallback", &result.text);
    }
    Some(result)
}

/// Waits until no node sends new connections to a deleted pod, but not longer than `limit`.
pub async fn await_endpoint_removal(cx: Context, pod: Arc<Pod>, limit: SignedDuration) -> OpResult {
    let PodId { namespace, uid, .. } = id(&pod);
    let removed = (cx.endpoint_removal)(namespace, uid);
    let limit = Duration::try_from(limit).unwrap_or(Duration::ZERO);
    if tokio::time::timeout(limit, removed).await.is_err() {
        tracing::info!(
            pod = %rules::describe(&pod),
            "stopping a pod although some nodes may still send it new connections"
        );
    }
    OpResult::Succeeded
}

/// Minimum time between SIGTERM and SIGKILL in seconds.
const MIN_GRACE: i64 = 2;

/// Stops a container by the signal in its spec, or else by that of its image.
async fn end_container(
    cx: &Context,
    pod: &Pod,
    name: &str,
    id: &str,
    grace: i64,
) -> skep_pods_runtime::cri::Result<()> {
    let grace = grace.max(MIN_GRACE);
    let c = pod.spec.as_ref().and_then(|spec| spec::find(spec, name));
    match c.as_ref().and_then(spec::stop_signal) {
        Some(signal) => cx.rt.stop_container_by(id, signal, grace).await,
        None => cx.rt.stop_container(id, grace).await,
    }
}

/// Parameters of [`stop`] and [`pre_stop`].
#[derive(Clone)]
pub struct Stop {
    /// The pod.
    pub pod: Arc<Pod>,
    /// Id of the container.
    pub id: String,
    /// Name of the container.
    pub name: String,
    /// Grace period in seconds.
    pub grace: i64,
    /// Message of the `Killing` event.
    pub message: String,
    /// Whether its stop was announced before, and its pre-stop hook has run or still runs.
    pub only_signal: bool,
    /// Pod IP.
    pub ip: String,
}

/// Announces the stop of a container and runs its pre-stop hook, for the grace period at most. As with the kubelet, a command that takes
/// longer goes on until the container has ended.
pub async fn pre_stop(cx: Context, s: Stop) -> OpResult {
    cx.api.normal(&s.pod, Some(&s.name), "Killing", &s.message);
    let c = s.pod.spec.as_ref().and_then(|p| spec::find(p, &s.name));
    let Some(h) = c.and_then(|c| c.lifecycle?.pre_stop).filter(|_| s.grace > 0) else {
        return OpResult::Succeeded;
    };
    let limit = Duration::from_secs(u64::try_from(s.grace).unwrap_or(0));
    let running = tokio::spawn(async move {
        let result = hook(&cx, &s.pod, &s.name, &s.id, &s.ip, &h, limit).await;
        if result.is_some_and(|r| r.outcome == Outcome::Failure) {
            cx.api.warning(&s.pod, Some(&s.name), "FailedPreStopHook", "PreStopHook failed");
        }
    });
    let _ = tokio::time::timeout(limit, running).await;
    OpResult::Succeeded
}

/// Runs the pre-stop hook, unless that was done before, and stops a container.
pub async fn stop(cx: Context, s: Stop) -> OpResult {
    let mut left = s.grace;
    if !s.only_signal {
        let began = std::time::Instant::now();
        pre_stop(cx.clone(), s.clone()).await;
        left -= i64::try_from(began.elapsed().as_secs()).unwrap_or(left);
    }
    match end_container(&cx, &s.pod, &s.name, &s.id, left).await {
        Ok(()) => OpResult::Succeeded,
        Err(e) => {
            tracing::warn!(container = %s.id, error = %e, "cannot stop container");
            OpResult::Retry
        }
    }
}

/// Memory usage of a pod's containers in bytes by name.
async fn memory_used(cx: &Context, uid: &str, changes: &[resize::Change]) -> BTreeMap<String, i64> {
    let stats = cx.rt.stats_of_pod(uid).await.unwrap_or_default();
    let of = |c: &resize::Change| {
        let own = |s: &&k8s_cri::v1::ContainerStats| s.attributes.as_ref().is_some_and(|a| a.id == c.id);
        let used = stats.iter().find(own)?.memory.as_ref()?.usage_bytes.as_ref()?.value;
        Some((c.name.clone(), i64::try_from(used).unwrap_or(i64::MAX)))
    };
    changes.iter().filter_map(of).collect()
}

/// Applies the allocated resources to running containers and the pod's cgroup.
pub async fn resize(cx: Context, pod: Arc<Pod>, observed: Arc<ObservedPod>) -> OpResult {
    let Some(spec) = pod.spec.as_ref() else { return OpResult::Succeeded };
    let uid = id(&pod).uid;
    let cgroup = sandbox::cgroup(&pod, &cx.node);
    let want = cx.node.settings.throttled(pod_kernel(spec), cx.assignments.has_cpus(uid));
    let now = cx.cgroups.now(&cgroup);
    let changes = resize::changes(spec, &observed, &cx.allocations.actuated(uid));
    let each = memory_used(&cx, uid, &changes).await;
    if let Some(why) = resize::too_small(&want, &now, &changes, cx.cgroups.memory_used(&cgroup), &each) {
        return OpResult::ResizeFailed(why);
    }
    for step in resize::steps(&want, &now, &changes) {
        match step {
            Step::PodMemory(_) | Step::PodQuota(_) | Step::PodShares(_) => {
                let path = cgroup.clone();
                if let Err(e) = blocking(&cx, move |cgroups| cgroups.resize(&path, &step)).await {
                    return OpResult::ResizeFailed(format!("cannot update the pod's cgroup: {e}"));
                }
            }
            Step::Container { id, name, size } => {
                // The OOM score of a running process is not changed.
                let has_own_cpus = cx.assignments.has_own_cpus(uid, &name);
                let settings = cx.node.settings.throttled(size.kernel(), has_own_cpus);
                let mut linux = sandbox::linux_resources(&settings, 0);
                linux.unified.extend(spec::find(spec, &name).and_then(|c| swap::limit(&pod, &c, &cx.node)));
                if let Err(e) = cx.rt.update_container(&id, linux).await {
                    return OpResult::ResizeFailed(e.message);
                }
                cx.allocations.change(uid, |r| {
                    r.actuated.containers.insert(name, size);
                });
            }
        }
    }
    cx.allocations.change(uid, |r| r.actuated.cgroup = Some(pod_kernel(spec)));
    OpResult::Succeeded
}

/// Releases the devices of a terminated pod, and removes its volumes, users and cgroup, and the networks of its `abandoned` sandboxes.
/// Logs and exited containers are kept.
pub async fn finish(cx: Context, pod: Arc<Pod>, abandoned: Vec<String>) -> OpResult {
    if !stop_sandboxes(&cx, &pod, &abandoned).await {
        return OpResult::Retry;
    }
    let uid = id(&pod).uid;
    if let Err(why) = cx.device_claims.unprepare(uid).await {
        let m = format!("error killing pod: cannot release its dynamic resources: {why}");
        cx.api.warning(&pod, None, "FailedKillPod", m);
        return OpResult::Retry;
    }
    if let Err(error) = cx.volumes.tear_down(uid).await {
        match &error {
            // This was reported after an earlier attempt.
            TearDownError::Driver { is_repeated: true, .. } => return OpResult::Retry,
            TearDownError::Io(error) if error.kind() != io::ErrorKind::Other => {}
            _ => cx.api.warning(&pod, None, "FailedUnMount", error.to_string()),
        }
        tracing::warn!(%uid, %error, "cannot remove volumes");
        return OpResult::Retry;
    }
    let cgroup = sandbox::cgroup(&pod, &cx.node);
    let uid = uid.to_owned();
    let done = tokio::task::spawn_blocking(move || {
        if let Err(error) = cx.user_namespaces.release(&uid) {
            tracing::warn!(%uid, %error, "cannot release the users of a pod");
            return OpResult::Retry;
        }
        let began = std::time::Instant::now();
        if let Err(error) = cx.cgroups.remove(&cgroup) {
            // The runtime loses the process of a container whose start was cancelled.
            match cx.cgroups.kill(&cgroup) {
                0 => tracing::debug!(%uid, %error, "cannot remove cgroup yet"),
                count => tracing::warn!(%uid, count, "killed the remaining processes of a stopped pod"),
            }
            return OpResult::Retry;
        }
        skep_pods_host::timings::CGROUPS.observe(["destroy"], began.elapsed());
        OpResult::Succeeded
    });
    done.await.unwrap_or(OpResult::Retry)
}

/// Removes exited containers with their logs, and sandboxes.
pub async fn collect(
    cx: Context,
    pod: Arc<Pod>,
    containers: Vec<(String, String, u32)>,
    sandboxes: Vec<String>,
) -> OpResult {
    let PodId { namespace: ns, name, uid } = id(&pod);
    let logs = cx.node.pod_logs(ns, name, uid);
    for (cid, cname, attempt) in containers {
        if let Err(e) = cx.rt.remove_container(&cid).await {
            tracing::debug!(container = %cid, error = %e, "cannot remove container");
            return OpResult::Retry;
        }
        skep_pods_runtime::logs::links::remove(&cx.node, &pod, &cname, &cid);
        let (dir, message) = (logs.join(&cname), cx.node.termination_file(uid, &cname, attempt));
        // To delete large logs takes seconds.
        let work = move || {
            remove_logs(&dir, attempt);
            let _ = std::fs::remove_file(message);
        };
        let _ = tokio::task::spawn_blocking(work).await;
    }
    for s in sandboxes {
        let r = match cx.rt.stop_sandbox(&s).await {
            Ok(()) => cx.rt.remove_sandbox(&s).await,
            Err(e) => Err(e),
        };
        if let Err(e) = r {
            tracing::debug!(sandbox = %s, error = %e, "cannot remove sandbox");
            return OpResult::Retry;
        }
    }
    OpResult::Succeeded
}

fn remove_logs(dir: &std::path::Path, attempt: u32) {
    let prefix = format!("{attempt}.log");
    for e in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if e.file_name().to_string_lossy().starts_with(&prefix) {
            let _ = std::fs::remove_file(e.path());
        }
    }
}
