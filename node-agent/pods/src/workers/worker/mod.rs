//! Worker of one pod: observes the runtime, runs the state machine and starts its actions. Long operations run
//! as tasks, so that the worker always handles messages.

mod probes;
mod reading;
mod refresh;
#[cfg(test)]
mod tests;

use crate::workers::context::Context;
use crate::workers::limiter::Limiter;
use crate::workers::ops::{self, OpResult};
use crate::workers::start_guard::StartGuard;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use probes::ProbeTask;
use skep_client::Severity;
use skep_pods_host::clock::steady;
use skep_pods_lifecycle::pod::admit::{Rejection, is_static};
use skep_pods_lifecycle::pod::manifest::adopt_api_pod;
use skep_pods_lifecycle::pod::observed::{
    FailureCause, NodeFailure, ObservedPod, Op, Outcome, State, WorkerState,
};
use skep_pods_lifecycle::pod::plan::{Action, Plan, View, plan};
use skep_pods_lifecycle::pod::probe::Kind;
use skep_pods_lifecycle::pod::sandbox::{PodId, id};
use skep_pods_lifecycle::pod::{endpoint_removal, resize, restart_all, rules};
use skep_pods_runtime::cri::PodListing;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinHandle};

/// Message to a worker.
#[derive(Debug)]
pub enum Message {
    /// Latest object of the pod.
    Pod(Arc<Pod>),
    /// The node has decided on a resize.
    ResizeDecided(Arc<Pod>, Result<(), Rejection>),
    /// The pod no longer requests a resize.
    ResizeWithdrawn,
    /// The node terminates the pod.
    Terminate(Termination),
    /// The node needs the disk space of the terminated pod's containers and logs.
    Discard,
    /// The pod object was deleted.
    Deleted,
    /// The runtime's state of the pod has changed: a listing, and when it was requested.
    Listed(PodListing, Instant),
    /// The runtime did not answer a while ago.
    ReadAgain,
    /// The health of its devices may have changed.
    DevicesChanged,
    /// A clock has jumped, so that the tokens in its volumes may be invalid.
    ClockJumped,
    /// An operation has completed.
    Done(Op, OpResult),
    /// A probe has reached a threshold: container id, kind and result.
    Probed(String, Kind, Outcome),
    /// A status update has completed.
    Written(Result<Option<Arc<Pod>>, String>),
}

/// Termination of a pod by its node.
#[derive(Debug, Clone)]
pub struct Termination {
    /// Reason in the pod status.
    pub reason: String,
    /// Message in the pod status.
    pub message: String,
    /// Message of the `DisruptionTarget` condition; without it, the pod gets none.
    pub disruption: Option<String>,
    /// Grace period in seconds; default: the pod's own.
    pub grace: Option<i64>,
    /// Whether its containers and logs are removed once the API server has its final status.
    pub discard: bool,
}

/// State of a pod for other parts of the agent.
#[derive(Debug, Clone, Default)]
pub struct PodSnapshot {
    /// The pod with its latest status.
    pub pod: Arc<Pod>,
    /// State in the container runtime.
    pub observed: Arc<ObservedPod>,
    /// Whether the pod ends or has ended, for whatever reason.
    pub is_terminating: bool,
    /// The steady time at which its containers are killed, while it waits for them to stop.
    pub kill_at: Option<Timestamp>,
}

fn running_ids(pod: &ObservedPod) -> impl Iterator<Item = &String> {
    pod.containers.iter().filter(|c| c.state == State::Running).map(|c| &c.id)
}

/// Worker of one pod.
pub struct Worker {
    cx: Context,
    tx: mpsc::UnboundedSender<Message>,
    rx: mpsc::UnboundedReceiver<Message>,
    /// The pod object as in the API.
    raw: Arc<Pod>,
    /// The pod with its allocated resources.
    pod: Arc<Pod>,
    observed: Arc<ObservedPod>,
    /// Whether the runtime's state has been read. What had exited before was counted by an earlier agent process.
    has_observed: bool,
    state: WorkerState,
    probes: BTreeMap<String, ProbeTask>,
    running: BTreeMap<Op, AbortHandle>,
    /// Guards of the containers that are being started.
    starts: BTreeMap<String, Arc<StartGuard>>,
    writing: bool,
    write_again_at: Option<Timestamp>,
    write_failures: u32,
    /// Whether nothing of the pod exists in the runtime yet.
    is_new: bool,
    /// When a new pod arrived, until it runs.
    arrived_at: Option<Instant>,
    /// When the runtime last answered this worker.
    read_at: Instant,
    /// Sends [`Message::ReadAgain`].
    next_read: Option<JoinHandle<()>>,
    /// Whether the status stays in the agent: that of a static pod, or of one that the API server has not listed yet.
    keeps_status: bool,
    /// Last status change that was sent to the API. It is not repeated if the server has only dropped a part of it.
    sent: Option<serde_json::Value>,
    refresh_at: Timestamp,
    refreshed_at: Timestamp,
    /// Locked during a refresh.
    refreshing: Arc<tokio::sync::Mutex<()>>,
    /// When this worker last started a container.
    started_at: Option<Timestamp>,
    finish_again_at: Option<Timestamp>,
    limiter: Limiter,
    snapshot: Arc<parking_lot::RwLock<PodSnapshot>>,
}

/// The pod with this status; usually the same object, so that it is in memory once.
fn with_status(pod: &Arc<Pod>, status: &PodStatus) -> Arc<Pod> {
    if pod.status.as_ref() == Some(status) {
        return pod.clone();
    }
    let (metadata, spec) = (pod.metadata.clone(), pod.spec.clone());
    Arc::new(Pod { metadata, spec, status: Some(status.clone()) })
}

impl Worker {
    /// A worker for `pod`.
    pub fn new(
        cx: Context,
        pod: Arc<Pod>,
        tx: mpsc::UnboundedSender<Message>,
        rx: mpsc::UnboundedReceiver<Message>,
        snapshot: Arc<parking_lot::RwLock<PodSnapshot>>,
    ) -> Self {
        let refresh_at = steady();
        let state =
            WorkerState { resize_conditions: resize::ResizeConditions::read(&pod), ..WorkerState::default() };
        let mut out = Self {
            cx,
            tx,
            rx,
            raw: pod.clone(),
            pod,
            observed: Arc::new(ObservedPod::default()),
            has_observed: false,
            state,
            probes: BTreeMap::new(),
            running: BTreeMap::new(),
            starts: BTreeMap::new(),
            writing: false,
            write_again_at: None,
            write_failures: 0,
            is_new: false,
            arrived_at: None,
            read_at: Instant::now(),
            next_read: None,
            keeps_status: false,
            sent: None,
            refresh_at,
            refreshed_at: Timestamp::UNIX_EPOCH,
            refreshing: Arc::default(),
            started_at: None,
            finish_again_at: None,
            limiter: Limiter::default(),
            snapshot,
        };
        out.apply_allocation();
        out
    }

    /// Marks the pod as rejected: only its status is reported.
    pub fn reject(&mut self, r: &Rejection) {
        self.cx.api.warning(&self.pod, None, r.reason.clone(), &r.message);
        self.state.failure = Some(NodeFailure {
            reason: r.reason.clone(),
            message: format!("Pod was rejected: {}", r.message),
            cause: FailureCause::Rejected,
        });
        self.state.finished = true;
    }

    /// Starts without asking the runtime, which has nothing of the pod. If that is wrong, the runtime refuses a second sandbox, and is asked
    /// then.
    pub fn expect_nothing(&mut self) {
        self.is_new = true;
        self.arrived_at = Some(Instant::now());
    }

    /// Keeps the status in the agent until the API server's version of the pod arrives. Static pods have none: their status is copied to
    /// their mirror pod.
    pub fn keep_status(&mut self) {
        self.keeps_status = true;
        self.state.is_unreported = !is_static(&self.raw);
    }

    /// Applies the allocated resources to the pod.
    fn apply_allocation(&mut self) {
        let allocated = self.cx.allocations.get(id(&self.raw).uid).map(|r| r.allocated);
        self.pod = allocated.map_or_else(|| self.raw.clone(), |g| g.overlay(&self.raw));
    }

    fn count_start(&self, has_failed: bool) {
        if let Some(spec) = &self.pod.spec {
            self.cx.counters.count_start(spec, has_failed);
        }
    }

    fn record_event(&self, event: Option<resize::EventText>) {
        if let Some((severity, reason, message)) = event {
            self.cx.api.event(&self.pod, None, severity, reason, message);
        }
    }

    /// Runs until nothing is left of the pod.
    pub async fn run(mut self) {
        if !self.is_new {
            self.await_runtime().await;
        }
        // Running containers were started by an earlier agent process: they keep their readiness until probed.
        self.state.adopted = self
            .observed
            .containers
            .iter()
            .filter(|c| c.state == State::Running)
            .map(|c| c.id.clone())
            .collect();
        loop {
            let wake = self.step().await;
            let Some(wake) = wake else { return };
            let pause = Duration::try_from(wake.duration_since(steady())).unwrap_or(Duration::ZERO);
            tokio::select! {
                m = self.rx.recv() => match m {
                    Some(m) => self.handle_message(m).await,
                    None => return,
                },
                () = tokio::time::sleep(pause) => {}
            }
            while let Ok(m) = self.rx.try_recv() {
                self.handle_message(m).await;
            }
        }
    }

    async fn handle_message(&mut self, m: Message) {
        match m {
            Message::Pod(p) => {
                self.state.is_unreported = false;
                // Somebody may have undone that change: also an earlier write of this agent that a server has completed late.
                self.sent.take_if(|_| p.status != self.raw.status);
                if std::mem::take(&mut self.keeps_status) {
                    // Whatever its version is: the cluster may have been restored from an older snapshot.
                    self.raw = p;
                    self.apply_allocation();
                } else {
                    self.update_pod(p);
                }
            }
            Message::ResizeDecided(pod, verdict) => {
                let now = Timestamp::now();
                let event = match verdict {
                    Ok(()) => {
                        self.state.resize_retry_at = None;
                        Some(self.state.resize_conditions.start(&pod, now))
                    }
                    Err(r) => self.state.resize_conditions.defer(&pod, &r.reason, &r.message, now),
                };
                self.apply_allocation();
                self.record_event(event);
            }
            Message::ResizeWithdrawn => self.state.resize_conditions.pending = None,
            Message::Terminate(e) => {
                self.state.failure.get_or_insert(NodeFailure {
                    reason: e.reason,
                    message: e.message,
                    cause: FailureCause::Evicted { disruption: e.disruption, grace: e.grace },
                });
                self.state.discard |= e.discard;
            }
            Message::Discard => self.state.discard = true,
            Message::Deleted => self.state.orphaned = true,
            // The next step reads it.
            Message::DevicesChanged => {}
            Message::ClockJumped => self.refresh_at = steady(),
            // It may lack a container that was created meanwhile, which would be created again.
            Message::Listed(_, requested) if requested < self.read_at => self.read_runtime().await,
            Message::Listed(l, _) => self.observe(&l, false).await,
            Message::ReadAgain => {
                self.next_read = None;
                self.read_runtime().await;
            }
            Message::Probed(container, kind, outcome) => {
                let r = self.state.probes.entry(container).or_default();
                match kind {
                    Kind::Readiness => r.readiness = Some(outcome),
                    Kind::Liveness => r.liveness = Some(outcome),
                    Kind::Startup => r.startup = Some(outcome),
                }
            }
            Message::Done(op, done) => self.done(op, done).await,
            Message::Written(r) => {
                self.writing = false;
                match r {
                    Ok(p) => {
                        self.write_failures = 0;
                        // A newer generation comes through the watch, after the node has decided on its
                        // resources.
                        if let Some(p) = p.filter(|p| p.metadata.generation == self.raw.metadata.generation) {
                            self.update_pod(p);
                        }
                    }
                    Err(message) => {
                        tracing::debug!(pod = %rules::describe(&self.pod), %message, "cannot update pod status");
                        self.sent = None;
                        self.write_again_at =
                            Some(steady() + SignedDuration::from_millis(250 << self.write_failures.min(6)));
                        self.write_failures = self.write_failures.saturating_add(1);
                    }
                }
            }
        }
    }

    fn update_pod(&mut self, p: Arc<Pod>) {
        let rev = |p: &Pod| p.metadata.resource_version.as_deref().and_then(|v| v.parse::<u64>().ok());
        if rev(&p) >= rev(&self.raw) {
            let metadata = |p: &Pod| (p.metadata.labels.clone(), p.metadata.annotations.clone());
            if metadata(&p) != metadata(&self.raw) {
                // Refresh volumes soon, but at most once per second: people change an annotation to have a
                // ConfigMap or Secret reloaded immediately.
                self.cx.api.mark_outdated(&p);
                let soon = self.refreshed_at + SignedDuration::from_secs(1);
                self.refresh_at = self.refresh_at.min(soon.max(steady()));
            }
            self.raw = p;
            self.apply_allocation();
        }
    }

    async fn done(&mut self, op: Op, done: OpResult) {
        if self.running.remove(&op).is_none() {
            return;
        }
        self.state.in_flight.remove(&op);
        if let Op::Start(name) = &op {
            self.starts.remove(name);
        }
        if op == Op::EndpointRemoval {
            // The runtime's state is still the same.
            self.state.endpoints_removed = true;
            return;
        }
        if matches!(done, OpResult::SandboxFailed | OpResult::StartFailed(_)) {
            self.count_start(true);
        }
        let now = steady();
        match (&op, done) {
            (Op::Sandbox, OpResult::Succeeded) => {
                self.state.sandbox_failures = 0;
                self.state.sandbox_retry_at = None;
            }
            (Op::Sandbox, OpResult::Rejected(r)) => {
                self.cx.api.warning(&self.pod, None, r.reason.clone(), &r.message);
                // Some of its volumes may be mounted already, so it ends like an evicted pod.
                let cause = FailureCause::Evicted { disruption: None, grace: None };
                let message = format!("Pod was rejected: {}", r.message);
                self.state.failure.get_or_insert(NodeFailure { reason: r.reason, message, cause });
            }
            (Op::Sandbox, _) => {
                self.state.sandbox_failures = self.state.sandbox_failures.saturating_add(1);
                let wait = 1i64 << self.state.sandbox_failures.min(6);
                self.state.sandbox_retry_at = Some(now + SignedDuration::from_secs(wait.min(60)));
            }
            (Op::Start(name), OpResult::StartFailed(error)) => {
                self.state.start_errors.insert(name.clone(), error);
            }
            (Op::Start(name), _) => {
                self.state.start_errors.remove(name);
                self.started_at = Some(now);
            }
            (Op::Finish, OpResult::Succeeded) => {
                if self.state.finished {
                    // The object was deleted; the watch will report it.
                    self.finish_again_at = Some(now + SignedDuration::from_secs(5));
                }
                self.state.finished = true;
            }
            (Op::Finish, _) => self.finish_again_at = Some(now + SignedDuration::from_secs(1)),
            (Op::Resize, OpResult::ResizeFailed(message)) => {
                let event = self.state.resize_conditions.fail(&self.pod, &message, Timestamp::now());
                self.record_event(event);
                self.state.resize_retry_at = Some(now + SignedDuration::from_secs(10));
            }
            (_, OpResult::Retry) => self.state.postpone(op.clone(), now),
            _ => {}
        }
        if op == Op::Resize {
            self.reread_runtime().await;
        } else {
            self.read_runtime().await;
        }
    }

    fn view<'a>(&'a self, now: Timestamp) -> View<'a> {
        View {
            pod: &self.pod,
            observed: &self.observed,
            state: &self.state,
            now,
            wall: Timestamp::now(),
            host_ips: &self.cx.node.ips,
            longest_backoff: self.cx.node.settings.longest_backoff,
        }
    }

    /// Runs the state machine and starts its actions. Returns the time of the next run; `None` if the pod is
    /// gone.
    async fn step(&mut self) -> Option<Timestamp> {
        let now = steady();
        self.state.note_times(&self.pod, &self.observed, now, Timestamp::now());
        let terminates = self.view(now).is_terminating();
        self.state.actuated = self.cx.allocations.actuated(id(&self.pod).uid);
        self.state.devices = self.cx.allocated_devices(&self.pod, now);
        if !terminates && let Some(spec) = &self.pod.spec {
            let in_progress = !resize::changes(spec, &self.observed, &self.state.actuated).is_empty()
                || resize::pod_differs(spec, &self.state.actuated);
            let event = self.state.resize_conditions.update(&self.pod, in_progress, Timestamp::now());
            self.record_event(event);
        }
        if terminates {
            // A container that the runtime is already creating is stopped once it runs.
            let cancelled = self.starts.extract_if(.., |_, guard| guard.cancel());
            for (name, _) in cancelled.collect::<Vec<_>>() {
                let op = Op::Start(name);
                if let Some(h) = self.running.remove(&op) {
                    h.abort();
                }
                self.state.in_flight.remove(&op);
            }
        }
        let p = plan(&self.view(now));
        if p.gone {
            self.clean().await;
            return None;
        }
        if let Some(arrived_at) = self.arrived_at.take_if(|_| p.status.phase.as_deref() == Some("Running")) {
            skep_pods_host::timings::POD_START.observe([], arrived_at.elapsed());
        }
        for (name, b) in &p.backoff {
            self.state.backoff.insert(name.clone(), *b);
        }
        self.state.restarting.extend(p.restarting.iter().cloned());
        self.state.stopping_since = p.stopping_since;
        if let Some(f) = p.force_failure.clone() {
            self.state.failure = Some(NodeFailure::deadline(f.clone()));
            self.cx.api.event(&self.pod, None, Severity::Normal, f.0, f.1);
        }
        for name in &p.backing_off {
            self.record_backoff(name);
        }
        if !terminates
            && let Some(sandbox) = self.observed.sandboxes.first().filter(|s| s.ready)
            && let Some(network) = &self.cx.network
        {
            // The bandwidth limits must apply before any container runs.
            self.limiter.apply(network, &self.cx.api, &self.pod, &sandbox.id, now).await;
        }
        let actions = p.actions.clone();
        for a in actions {
            self.act(a, &p.status, now);
        }
        self.probe();
        self.write(&p, now);
        let grace = SignedDuration::from_secs(rules::termination_grace(&self.pod, &self.state));
        let stopping_since = p.stopping_since.filter(|_| self.observed.any_sandbox_ready());
        let is_same = running_ids(&self.snapshot.read().observed).eq(running_ids(&self.observed));
        *self.snapshot.write() = PodSnapshot {
            kill_at: stopping_since.and_then(|since| since.checked_add(grace).ok()),
            pod: with_status(&self.raw, &p.status),
            observed: self.observed.clone(),
            is_terminating: self.view(now).is_terminating(),
        };
        if !is_same {
            self.cx.running_changed.notify_waiters();
        }
        self.forget_containers();

        let mut wake = now + SignedDuration::from_secs(60);
        for at in [p.wake_at, self.write_again_at, self.finish_again_at].into_iter().flatten() {
            wake = wake.min(at);
        }
        if !terminates && self.cx.volumes.needs_refresh(&self.pod) {
            if now >= self.next_refresh(&p.status) && self.refreshing.try_lock().is_ok() {
                self.refresh_at = refresh::next(now, &(self.cx.node_view)(), &id(&self.pod));
                self.refreshed_at = now;
                if self.observed.any_sandbox_ready() {
                    self.refresh();
                }
            }
            let next = self.next_refresh(&p.status);
            wake = wake.min(if next > now { next } else { now + SignedDuration::from_secs(1) });
        }
        Some(wake.max(now + SignedDuration::from_millis(20)))
    }

    fn next_refresh(&self, status: &PodStatus) -> Timestamp {
        let sooner = self.started_at.and_then(|at| refresh::while_starting(status, at, self.refreshed_at));
        sooner.map_or(self.refresh_at, |at| at.min(self.refresh_at))
    }

    /// Starts a refresh of the volumes.
    fn refresh(&self) -> JoinHandle<()> {
        let (cx, pod, ips, turn) = (self.cx.clone(), self.pod.clone(), self.ips(), self.refreshing.clone());
        tokio::spawn(async move {
            let _turn = turn.lock().await;
            cx.volumes.refresh(&pod, &ips).await;
        })
    }

    fn ips(&self) -> Vec<String> {
        if self.pod.spec.as_ref().is_some_and(rules::host_network) {
            return self.cx.node.ips.clone();
        }
        self.observed.sandboxes.first().map(|s| s.ips.clone()).unwrap_or_default()
    }

    /// Records a `BackOff` event when a container enters crash backoff.
    fn record_backoff(&mut self, name: &str) {
        let already = self
            .pod
            .status
            .iter()
            .flat_map(|s| s.container_statuses.iter().chain(&s.init_container_statuses).flatten())
            .any(|c| {
                c.name == name
                    && c.state.as_ref().and_then(|s| s.waiting.as_ref()).and_then(|w| w.reason.as_deref())
                        == Some("CrashLoopBackOff")
            });
        if !already {
            let m =
                format!("Back-off restarting failed container {name} in pod {}", rules::describe(&self.pod));
            self.cx.api.warning(&self.pod, Some(name), "BackOff", m);
        }
    }

    fn spawn(&mut self, op: Op, work: impl Future<Output = OpResult> + Send + 'static) {
        let tx = self.tx.clone();
        let finished = op.clone();
        let h = tokio::spawn(async move {
            let began = Instant::now();
            let done = work.await;
            // The others wait for grace periods.
            let kind = match finished {
                Op::Sandbox => Some("create"),
                Op::Start(_) => Some("sync"),
                Op::Resize => Some("update"),
                _ => None,
            };
            kind.inspect(|kind| skep_pods_host::timings::POD_WORK.observe([kind], began.elapsed()));
            let _ = tx.send(Message::Done(finished, done));
        });
        self.state.in_flight.insert(op.clone());
        self.running.insert(op, h.abort_handle());
    }

    fn act(&mut self, a: Action, status: &PodStatus, now: Timestamp) {
        let (cx, pod) = (self.cx.clone(), self.pod.clone());
        match a {
            Action::MakeSandbox { attempt, changed } => {
                self.count_start(false);
                let abandoned = self.observed.abandoned_sandboxes();
                self.spawn(Op::Sandbox, ops::make_sandbox(cx, pod, attempt, changed, abandoned));
            }
            Action::Start { name, attempt, sandbox } => {
                let guard = Arc::new(StartGuard::default());
                self.starts.insert(name.clone(), guard.clone());
                self.state.last_starts.insert(name.clone(), attempt);
                let number =
                    self.observed.sandboxes.iter().find(|s| s.id == sandbox).map_or(0, |s| s.attempt);
                let pod_restarts =
                    pod.spec.as_ref().map_or(0, |spec| restart_all::count(spec, &self.observed));
                let s = ops::Start {
                    pod,
                    attempt,
                    pod_restarts,
                    sandbox: (sandbox, number),
                    ips: self.ips(),
                    ids: self
                        .observed
                        .containers
                        .iter()
                        .rev()
                        .map(|c| (c.name.clone(), c.id.clone()))
                        .collect(),
                    name: name.clone(),
                    guard,
                };
                let is_retry = self.state.start_errors.contains_key(&name);
                let refresh = (!is_retry && refresh::precedes_start(&self.observed, attempt)).then(|| {
                    cx.api.mark_outdated(&self.pod);
                    self.refresh()
                });
                self.spawn(Op::Start(name), async move {
                    if let Some(refresh) = refresh {
                        let _ = tokio::time::timeout(refresh::LONGEST_WAIT, refresh).await;
                    }
                    ops::start(cx, s).await
                });
            }
            Action::AwaitEndpointRemoval { limit } => {
                if let Err(why) = endpoint_removal::timeout(&pod) {
                    cx.api.warning(&pod, None, "InvalidEndpointRemovalTimeout", why);
                }
                self.spawn(Op::EndpointRemoval, ops::await_endpoint_removal(cx, pod, limit));
            }
            Action::PreStop { id, name, limit } => {
                self.state.pre_stop_hooks.insert(id.clone());
                let ip = self.ips().first().cloned().unwrap_or_default();
                let (op, message) = (Op::PreStop(id.clone()), format!("Stopping container {name}"));
                let s = ops::Stop { pod, id, name, grace: limit, message, only_signal: false, ip };
                self.spawn(op, ops::pre_stop(cx, s));
            }
            Action::Stop { id, name, grace, message, only_shorten_grace } => {
                let ip = self.ips().first().cloned().unwrap_or_default();
                let only_signal = only_shorten_grace || self.state.pre_stop_hooks.contains(&id);
                let op = Op::Stop(id.clone());
                self.state.stop_grace = Some(if only_shorten_grace {
                    rules::termination_grace(&self.pod, &self.state)
                } else {
                    grace
                });
                let s = ops::Stop { pod, id, name, grace, message, only_signal, ip };
                if only_shorten_grace && let Some(h) = self.running.remove(&op) {
                    h.abort();
                }
                self.spawn(op, ops::stop(cx, s));
            }
            Action::Resize => self.spawn(Op::Resize, ops::resize(cx, pod, self.observed.clone())),
            Action::StopSandbox { id } => {
                self.spawn(Op::StopSandbox(id.clone()), async move {
                    if ops::stop_sandboxes(&cx, &pod, &[id]).await {
                        OpResult::Succeeded
                    } else {
                        OpResult::Retry
                    }
                });
            }
            Action::Finish => {
                if self.finish_again_at.is_none_or(|t| now >= t) {
                    self.finish_again_at = None;
                    self.spawn(Op::Finish, ops::finish(cx, pod, self.observed.abandoned_sandboxes()));
                }
            }
            Action::Delete => {
                // The final status has to be written before the object is deleted.
                let due = !self.keeps_status && self.finish_again_at.is_none_or(|t| now >= t);
                if due && !self.writing && self.status_change(status).is_none() {
                    self.finish_again_at = None;
                    self.spawn(Op::Finish, async move {
                        match cx.api.delete_pod(&pod).await {
                            Ok(()) => OpResult::Succeeded,
                            Err(_) => OpResult::Retry,
                        }
                    });
                }
            }
            Action::Collect { containers, sandboxes } => {
                let list = self
                    .observed
                    .containers
                    .iter()
                    .filter(|c| containers.contains(&c.id))
                    .map(|c| (c.id.clone(), c.name.clone(), c.attempt))
                    .collect();
                self.spawn(Op::Collect, ops::collect(cx, pod, list, sandboxes));
            }
        }
    }

    /// What has to be written to the API so that the pod has this status.
    fn status_change(&self, status: &PodStatus) -> Option<serde_json::Value> {
        let old = serde_json::to_value(self.pod.status.clone().unwrap_or_default()).unwrap_or_default();
        let new = serde_json::to_value(status).unwrap_or_default();
        skep_pods_api_client::difference(&old, &new).filter(|change| self.sent.as_ref() != Some(change))
    }

    /// Writes the status if it has changed; one update at a time.
    fn write(&mut self, p: &Plan, now: Timestamp) {
        if self.keeps_status {
            let is_new = self.raw.status.as_ref() != Some(&p.status);
            // The end of a pod is planned by its status, as after a write to the API server.
            self.write_again_at = is_new.then_some(now + SignedDuration::from_secs(1));
            if is_new {
                let mut pod = (*self.raw).clone();
                pod.status = Some(p.status.clone());
                self.raw = Arc::new(pod);
                if !self.state.orphaned {
                    self.cx.saved().put(&self.raw);
                }
                self.apply_allocation();
            }
            return;
        }
        let is_due = self.write_again_at.is_none_or(|t| now >= t);
        if self.writing || self.state.orphaned || !is_due || self.state.is_creating(&self.observed) {
            return;
        }
        self.write_again_at = None;
        let Some(change) = self.status_change(&p.status) else { return };
        self.sent = Some(change);
        self.writing = true;
        let (api, pod, status, tx) =
            (self.cx.api.clone(), self.pod.clone(), p.status.clone(), self.tx.clone());
        tokio::spawn(async move {
            let r = match api.patch_status(&pod, &status).await {
                Ok(Some(o)) => match skep_client::typed::decode::<Pod>(&o) {
                    Ok(mut p) => {
                        adopt_api_pod(&mut p);
                        Ok(Some(Arc::new(p)))
                    }
                    Err(e) => Err(e.message.clone()),
                },
                Ok(None) => Ok(None),
                Err(e) if e.is_not_found() => Ok(None),
                Err(e) => Err(e.message.clone()),
            };
            let _ = tx.send(Message::Written(r));
        });
    }

    /// Drops state of deleted containers.
    fn forget_containers(&mut self) {
        let ids: Vec<&String> = self.observed.containers.iter().map(|c| &c.id).collect();
        self.state.probes.retain(|k, _| ids.contains(&k));
        self.state.adopted.retain(|k| ids.contains(&k));
        self.state.restarting.retain(|k| ids.contains(&k));
        self.state.pre_stop_hooks.retain(|k| ids.contains(&k));
    }

    /// Removes the files and the cgroup of a deleted pod. May take seconds.
    async fn clean(&self) {
        let (cx, pod) = (self.cx.clone(), self.pod.clone());
        let uid = id(&pod).uid;
        if let Err(error) = cx.volumes.remove_dir(uid).await {
            tracing::warn!(%uid, %error, "cannot remove pod directory");
        }
        let work = move || {
            let PodId { namespace: ns, name, uid } = id(&pod);
            let _ = std::fs::remove_dir_all(cx.node.pod_logs(ns, name, uid));
            let _ = cx.cgroups.remove(&skep_pods_lifecycle::pod::sandbox::cgroup(&pod, &cx.node));
        };
        let _ = tokio::task::spawn_blocking(work).await;
    }
}
