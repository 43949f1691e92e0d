//! All pods of the node: one worker per pod, distribution of the runtime's state to them, and removal of
//! orphaned pods.

pub(crate) mod admission;
pub mod checkpoints;
pub mod context;
pub mod counters;
mod cpusets;
#[cfg(test)]
mod damage_tests;
pub mod host_files;
pub mod limiter;
pub mod log_rotation;
pub mod ops;
mod pod_counts;
mod pod_removals;
mod sandboxes;
mod saved_pods;
pub mod start_guard;
pub mod static_pods;
pub mod user_namespaces;
pub mod worker;

use crate::workers::context::Context;
use crate::workers::pod_removals::{PodRemoval, PodRemovals};
use crate::workers::static_pods::Manifests;
use crate::workers::worker::{Message, PodSnapshot, Worker};
use futures::future::LocalBoxFuture;
use jiff::Timestamp;
use k8s_cri::v1 as cri;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::{Mutex, RwLock};
use skep_base::Backoff;
use skep_client::{Change, Informer};
use skep_object::Object;
use skep_pods_lifecycle::pod::admit::{KnownRequests, is_mirror, is_static};
use skep_pods_lifecycle::pod::cgroups::{self, Weights};
use skep_pods_lifecycle::pod::manifest::{adopt_api_pod, resume};
use skep_pods_lifecycle::pod::observed::State;
use skep_pods_lifecycle::pod::resources::Qos;
use skep_pods_lifecycle::pod::rules;
use skep_pods_lifecycle::pod::sandbox::{id, qos_cgroup};
use skep_pods_runtime::cri::PodListing;
use skep_pods_runtime::logs::{links, removal};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc};
use tonic::Code;

pub(crate) struct Handle {
    tx: mpsc::UnboundedSender<Message>,
    pub(crate) snapshot: Arc<RwLock<PodSnapshot>>,
    /// Ids and states in the listing that the worker received last.
    signature: Vec<(String, i32)>,
    /// Latest object of the pod.
    pub(crate) pod: Arc<Pod>,
    /// Whether the node has admitted it.
    pub(crate) admitted: bool,
    /// Whether its object or manifest was deleted.
    pub(crate) ended: bool,
}

/// How the agent learns of a pod that it does not know yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Nothing of it exists on the node.
    New,
    /// Containers of it exist.
    Running,
    /// It runs, and was saved by the agent before. The API server does not answer yet.
    Saved,
}

/// The pods of the node; clones share them.
#[derive(Clone)]
pub struct Pods {
    pub(crate) cx: Context,
    pub(crate) workers: Arc<Mutex<HashMap<String, Handle>>>,
    /// Pods with a pending resize, and since when.
    pub(crate) waiting: Arc<Mutex<BTreeMap<String, Timestamp>>>,
    /// What the pods request that hold resources.
    pub(crate) requested: Arc<Mutex<KnownRequests>>,
    /// New pods whose device plugins do not answer, by uid.
    deferred: Arc<Mutex<BTreeMap<String, Arc<Pod>>>>,
    /// Uids of all pods in the runtime's last listing.
    listed: Arc<Mutex<HashSet<String>>>,
    /// Uids of the pods there that belong to another agent.
    foreign: Arc<Mutex<HashSet<String>>>,
    relist_now: Arc<Notify>,
    /// Notified when pods are added or removed.
    changed: Arc<Notify>,
    /// Whether the stream of container events is open.
    events: Arc<AtomicBool>,
    /// Number of mirror pods at the API server.
    pub(crate) mirrors: Arc<AtomicUsize>,
    /// Asks for the mirror of a new static pod.
    mirror_now: Arc<Notify>,
    /// Deleted pods whose directories and cgroups are being removed.
    pub(crate) removals: PodRemovals,
}

/// Interval between listings of the runtime, without and with container events.
const RELIST: Duration = Duration::from_secs(1);
const RELIST_WITH_EVENTS: Duration = Duration::from_secs(10);
/// Minimum interval: each start of a pod causes several events, and a listing has all pods.
const RELIST_MIN: Duration = Duration::from_millis(50);
/// The pause after a listing, as a multiple of its duration: constant events take a fifth of the time, however many pods there are.
const RELIST_PAUSE: u32 = 4;
/// Maximum interval between updates of the CPU weights; resizes cause no notification.
const WEIGHT_PERIOD: Duration = Duration::from_secs(60);
/// Interval between checks of the CPUs that containers may use, and of device plugins that do not answer.
const CPU_PERIOD: Duration = Duration::from_secs(10);

/// How long to wait for the API server at the start before the agent goes on with the pods that it knows.
const API_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks of the manifests.
const MANIFEST_PERIOD: Duration = Duration::from_secs(1);

/// Decodes a pod; `None` if that fails, the uid is not a valid directory name, or it is the mirror pod of a static pod.
fn read(o: &Arc<Object>) -> Option<Arc<Pod>> {
    match skep_client::typed::decode::<Pod>(o) {
        Ok(mut p) => {
            adopt_api_pod(&mut p);
            let uid = id(&p).uid;
            let is_valid = !uid.is_empty() && !uid.contains('/') && !uid.starts_with('.');
            (is_valid && !is_mirror(&p)).then(|| Arc::new(p))
        }
        Err(e) => {
            tracing::warn!(error = %e.message, "cannot decode pod");
            None
        }
    }
}

fn signature(l: &PodListing) -> Vec<(String, i32)> {
    let mut out: Vec<(String, i32)> =
        l.0.iter()
            .map(|s| (s.id.clone(), s.state))
            .chain(l.1.iter().map(|c| (c.id.clone(), c.state)))
            .collect();
    out.sort();
    out
}

fn has_ready_sandbox(listing: &PodListing) -> bool {
    listing.0.iter().any(|sandbox| sandbox.state == cri::PodSandboxState::SandboxReady as i32)
}

/// Time from one listing, which took this long, to the next one.
fn relist_interval(is_requested: bool, has_events: bool, took: Duration) -> Duration {
    match (is_requested, has_events) {
        (true, _) => (took * RELIST_PAUSE).clamp(RELIST_MIN, RELIST),
        (false, true) => RELIST_WITH_EVENTS,
        (false, false) => RELIST,
    }
}

/// Drops the changes that a list made from now on contains: an old one could bring back a deleted pod.
fn skip_listed(changes: &mut mpsc::UnboundedReceiver<Change>) {
    while changes.try_recv().is_ok() {}
}

/// Pods that already hold resources first, then by age.
fn sort(pods: &mut [(Origin, Arc<Pod>)]) {
    pods.sort_by_key(|(origin, p)| {
        (*origin == Origin::New, p.metadata.creation_timestamp.as_ref().map(|t| t.0))
    });
}

impl Pods {
    /// Starts without pods; [`Pods::run`] adds them.
    pub fn new(cx: Context) -> Self {
        Self {
            cx,
            workers: Arc::new(Mutex::new(HashMap::new())),
            waiting: Arc::default(),
            requested: Arc::default(),
            deferred: Arc::default(),
            listed: Arc::default(),
            foreign: Arc::default(),
            relist_now: Arc::new(Notify::new()),
            changed: Arc::default(),
            events: Arc::new(AtomicBool::new(false)),
            mirrors: Arc::default(),
            mirror_now: Arc::default(),
            removals: PodRemovals::default(),
        }
    }

    /// Shared dependencies.
    pub fn context(&self) -> &Context {
        &self.cx
    }

    /// The pod with that namespace and name.
    pub fn find(&self, namespace: &str, name: &str) -> Option<PodSnapshot> {
        self.list().into_iter().find(|s| {
            s.pod.metadata.namespace.as_deref() == Some(namespace)
                && s.pod.metadata.name.as_deref() == Some(name)
        })
    }

    /// The pod with that uid.
    pub fn by_uid(&self, uid: &str) -> Option<PodSnapshot> {
        self.workers.lock().get(uid).map(|h| h.snapshot.read().clone())
    }

    /// All pods.
    pub fn list(&self) -> Vec<PodSnapshot> {
        self.workers.lock().values().map(|h| h.snapshot.read().clone()).collect()
    }

    /// Statistics of the running containers.
    pub(crate) async fn container_stats(&self) -> skep_pods_runtime::cri::Result<Vec<cri::ContainerStats>> {
        // Asked for a pod without containers, containerd waits for the shims of all.
        let running = self.list().into_iter().filter(|s| s.observed.any_running());
        let uids: Vec<String> = running.map(|s| id(&s.pod).uid.to_owned()).collect();
        self.cx.rt.stats(&uids).await
    }

    /// Runs until the informer ends. `pods` contains the pods bound to this node. `connected` completes when the API server has listed them
    /// and what they need. If that takes long, static pods start, and the pods that already run are kept running.
    pub fn run<'a>(
        self,
        pods: Informer,
        manifests: Manifests,
        connected: LocalBoxFuture<'a, ()>,
    ) -> LocalBoxFuture<'a, ()> {
        Box::pin(self.follow(pods, manifests, connected))
    }

    async fn follow(self, pods: Informer, mut manifests: Manifests, mut connected: LocalBoxFuture<'_, ()>) {
        let mut changes = pods.subscribe();
        let listed = loop {
            match self.cx.rt.list().await {
                Ok(l) => break l,
                Err(error) => {
                    tracing::warn!(%error, "container runtime is not responding; retrying");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        };
        *self.listed.lock() = listed.keys().cloned().collect();
        let mut is_connected = tokio::time::timeout(API_TIMEOUT, &mut connected).await.is_ok();
        let mut initial = if is_connected {
            skip_listed(&mut changes);
            self.of_api(&pods)
        } else {
            self.saved(&listed)
        };
        if !is_connected {
            let pods = initial.len();
            tracing::warn!(
                pods,
                "the API server does not answer; keeping the pods running that it had listed before"
            );
        }
        let of_files = self.read_manifests(&mut manifests).into_iter();
        initial.extend(of_files.map(|pod| (self.origin(&pod), self.resumed(pod, &listed))));
        sort(&mut initial);
        // Before any pod creates the QoS cgroups without weights.
        let weights = cgroups::weights(initial.iter().map(|(_, pod)| &**pod));
        let written = self.write_weights(weights).await.then_some(weights);
        for (origin, pod) in initial {
            self.apply_pod(pod, origin).await;
        }
        self.resize().await;
        tokio::spawn(self.clone().keep_mirrors(pods.clone()));
        tokio::spawn(self.clone().follow_weights(written));
        tokio::spawn(self.clone().follow_events());
        tokio::spawn(self.clone().follow_devices());
        tokio::spawn(self.cx.rt.clone().remove_lost_namespaces());
        let mut remove_orphaned_files = tokio::time::interval(Duration::from_secs(30));
        remove_orphaned_files.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Not at once: the workers have to find the running containers first.
        let mut cpus = tokio::time::interval_at(tokio::time::Instant::now() + CPU_PERIOD, CPU_PERIOD);
        cpus.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Relative to the last listing, however often pods change in between.
        let (mut listed_at, mut is_requested) = (tokio::time::Instant::now(), false);
        let mut took = Duration::ZERO;
        let mut files = tokio::time::interval(MANIFEST_PERIOD);
        files.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let clocks = self.cx.api.clocks();
        let (mut jumps, mut limiting) = (clocks.jumps(), None);
        loop {
            let pause = relist_interval(is_requested, self.events.load(Ordering::Relaxed), took);
            tokio::select! {
                () = &mut connected, if !is_connected => {
                    tracing::info!("the API server has listed the pods of this node");
                    is_connected = true;
                    skip_listed(&mut changes);
                    self.reconcile(&pods).await;
                }
                c = changes.recv(), if is_connected => match c {
                    Some(c) => self.apply_change(&c).await,
                    None => return,
                },
                Ok(()) = jumps.changed() => {
                    self.workers.lock().values().for_each(|h| drop(h.tx.send(Message::ClockJumped)));
                }
                _ = files.tick() => {
                    clocks.note_own(Timestamp::now());
                    let wanted = self.read_manifests(&mut manifests);
                    self.follow_manifests(wanted).await;
                }
                Some(wanted) = manifests.added() => {
                    self.follow_manifests(wanted).await;
                    self.mirror_now.notify_one();
                }
                () = self.relist_now.notified(), if !is_requested => is_requested = true,
                () = tokio::time::sleep_until(listed_at + pause) => {
                    // Requests from now on may be about later changes.
                    is_requested = false;
                    let began = tokio::time::Instant::now();
                    self.relist(&pods).await;
                    listed_at = tokio::time::Instant::now();
                    took = listed_at - began;
                }
                _ = remove_orphaned_files.tick() => self.remove_orphaned_files(&pods),
                _ = cpus.tick() => {
                    self.limit_cpus(&mut limiting);
                    let deferred: Vec<Arc<Pod>> = self.deferred.lock().values().cloned().collect();
                    for pod in deferred {
                        self.apply_pod(pod, Origin::New).await;
                    }
                }
            }
        }
    }

    fn origin(&self, pod: &Pod) -> Origin {
        let uid = id(pod).uid;
        let runs = self.listed.lock().contains(uid) || self.cx.allocations.get(uid).is_some();
        if runs { Origin::Running } else { Origin::New }
    }

    /// The pods that the API server has listed.
    fn of_api(&self, pods: &Informer) -> Vec<(Origin, Arc<Pod>)> {
        pods.list().iter().filter_map(read).map(|pod| (self.origin(&pod), pod)).collect()
    }

    /// The saved pods of the API server with a running sandbox. Others might run on another node by now.
    fn saved(&self, listed: &HashMap<String, PodListing>) -> Vec<(Origin, Arc<Pod>)> {
        let running = listed.iter().filter(|(_, pod)| has_ready_sandbox(pod));
        let saved = self.cx.saved();
        let pods = running.filter_map(|(uid, _)| saved.get(uid)).filter(|pod| !is_static(pod));
        pods.map(|pod| (Origin::Saved, pod)).collect()
    }

    /// A static pod with its last status, if it still runs.
    fn resumed(&self, pod: Arc<Pod>, listed: &HashMap<String, PodListing>) -> Arc<Pod> {
        let uid = id(&pod).uid;
        if !listed.get(uid).is_some_and(has_ready_sandbox) {
            return pod;
        }
        let former = self.cx.saved().get(uid);
        Arc::new(resume((*pod).clone(), former.as_deref()))
    }

    /// After a start without the API server: ends the pods that were deleted meanwhile, and applies all others.
    async fn reconcile(&self, pods: &Informer) {
        let mut all = self.of_api(pods);
        let is_deleted = |uid: &str, h: &Handle| {
            !is_static(&h.pod) && !h.ended && !all.iter().any(|(_, pod)| id(pod).uid == uid)
        };
        let deleted: Vec<String> = {
            let workers = self.workers.lock();
            workers.iter().filter(|(uid, h)| is_deleted(uid, h)).map(|(uid, _)| uid.clone()).collect()
        };
        for uid in deleted {
            self.end(&uid);
        }
        sort(&mut all);
        for (origin, pod) in all {
            self.apply_pod(pod, origin).await;
        }
    }

    async fn apply_change(&self, c: &Change) {
        let uid = |o: &Arc<Object>| o.meta().uid.to_string();
        if let Some(old) = &c.old
            && c.new.as_ref().is_none_or(|n| uid(n) != uid(old))
        {
            self.end(&uid(old));
        }
        if let Some(pod) = c.new.as_ref().and_then(read) {
            self.apply_pod(pod, Origin::New).await;
        }
    }

    /// Ends a pod whose object or manifest was deleted.
    pub(crate) fn end(&self, uid: &str) {
        self.cx.saved().forget(uid);
        self.deferred.lock().remove(uid);
        if let Some(h) = self.workers.lock().get_mut(uid) {
            // Its resources are free for the scheduler, so they have to be free here, too.
            h.admitted = false;
            h.ended = true;
        }
        self.send(uid, Message::Deleted);
    }

    pub(crate) fn send(&self, uid: &str, m: Message) {
        if let Some(h) = self.workers.lock().get(uid) {
            let _ = h.tx.send(m);
        }
    }

    /// Handles a new or updated pod. `origin` matters only for a new one.
    pub(crate) async fn apply_pod(&self, pod: Arc<Pod>, origin: Origin) {
        let uid = id(&pod).uid.to_owned();
        let known = self.workers.lock().get_mut(&uid).map(|h| h.pod = pod.clone()).is_some();
        if known {
            // Decide on a resize before the worker receives the new spec.
            self.cx.saved().put(&pod);
            self.track_resize(&pod);
            self.resize().await;
            self.send(&uid, Message::Pod(pod));
            return;
        }
        if origin == Origin::New && self.defer(&pod).await {
            return;
        }
        if origin == Origin::New {
            // Its ConfigMaps and Secrets may have changed just before it was created.
            self.cx.api.mark_outdated(&pod);
        }
        let verdict = self.admit(&pod, origin != Origin::New).await;
        let (tx, rx) = mpsc::unbounded_channel();
        let snapshot = Arc::new(RwLock::new(PodSnapshot { pod: pod.clone(), ..PodSnapshot::default() }));
        let mut w = Worker::new(self.cx.clone(), pod.clone(), tx.clone(), rx, snapshot.clone());
        if origin == Origin::New && !self.listed.lock().contains(&uid) {
            w.expect_nothing();
        }
        let (preempted, admitted) = match verdict {
            Ok(preempted) => (preempted, true),
            Err(r) => {
                w.reject(&r);
                (Vec::new(), false)
            }
        };
        if is_static(&pod) || origin == Origin::Saved {
            w.keep_status();
        } else {
            self.cx.saved().put(&pod);
        }
        let handle = Handle { tx, snapshot, signature: Vec::new(), pod: pod.clone(), admitted, ended: false };
        self.workers.lock().insert(uid.clone(), handle);
        let pods = self.clone();
        tokio::spawn(async move {
            pods.wait_for_preempted(&preempted).await;
            w.run().await;
            pods.cx.allocations.forget(&uid);
            pods.cx.assignments.release(&uid);
            // Last, because a static pod with the same uid may wait for that.
            pods.workers.lock().remove(&uid);
            // Its resources may allow a pending resize.
            pods.relist_now.notify_one();
            pods.changed.notify_one();
        });
        if admitted {
            self.track_resize(&pod);
            self.changed.notify_one();
        }
    }

    /// Whether a new pod has to wait because its device plugin does not answer: its admission would delay all other pods.
    async fn defer(&self, pod: &Arc<Pod>) -> bool {
        let uid = id(pod).uid;
        let was_deferred = self.deferred.lock().remove(uid).is_some();
        if rules::is_terminating(pod) {
            return false;
        }
        let Some(resource) = self.cx.assignments.silent_plugin(pod).await else { return false };
        // Manifests are applied again and again.
        if !is_static(pod) {
            self.deferred.lock().insert(uid.to_owned(), pod.clone());
            if !was_deferred {
                let message = format!(
                    "Waiting for the device plugin of {resource}, which does not answer; restart it if it hangs"
                );
                self.cx.api.warning(pod, None, "DevicePluginNotResponding", message);
            }
        }
        true
    }

    /// Writes the CPU weights of the QoS cgroups. That of Guaranteed pods has all others in it, and the limits of all pods together.
    async fn write_weights(&self, weights: Weights) -> bool {
        let (cgroups, node) = (self.cx.cgroups.clone(), self.cx.node.clone());
        let all = [(Qos::Guaranteed, cgroups::of_all_pods(&node, self.cx.assignments.reserved().0))];
        let write = move || {
            let mut settings = all.iter().chain(&weights);
            settings.try_for_each(|(class, k)| cgroups.ensure(&qos_cgroup(&node, *class), Some(k)))?;
            let pids = skep_pods_host::machine::pid_capacity().saturating_sub(node.reserved.pids);
            let limited = cgroups.limit_pids(&qos_cgroup(&node, Qos::Guaranteed), pids);
            // Without a reservation this only removes an earlier one, and the machine need not have the controller.
            if node.reserved.pids > 0 { limited } else { Ok(()) }
        };
        let done = tokio::task::spawn_blocking(write).await.unwrap_or_else(|e| Err(std::io::Error::other(e)));
        if let Err(error) = &done {
            tracing::warn!(%error, "cannot write CPU weights and limits of the QoS cgroups");
        }
        done.is_ok()
    }

    /// Updates the weights when the total requests of Burstable pods have changed, or the last write failed.
    async fn follow_weights(self, mut written: Option<Weights>) {
        loop {
            let _ = tokio::time::timeout(WEIGHT_PERIOD, self.changed.notified()).await;
            let pods = self.active("");
            let weights = cgroups::weights(pods.iter().map(|pod| &**pod));
            if written != Some(weights) && self.write_weights(weights).await {
                written = Some(weights);
            }
        }
    }

    /// Sends changed listings to the workers, and removes orphaned pods.
    async fn relist(&self, pods: &Informer) {
        let requested = Instant::now();
        let listed = self.cx.rt.list().await;
        skep_pods_host::timings::RELIST.observe([], requested.elapsed());
        let all = match listed {
            Ok(l) => l,
            Err(error) => {
                tracing::debug!(%error, "container runtime is not responding");
                return;
            }
        };
        *self.listed.lock() = all.keys().cloned().collect();
        let mut orphans = Vec::new();
        {
            let mut workers = self.workers.lock();
            for (uid, l) in &all {
                match workers.get_mut(uid) {
                    Some(h) => {
                        let s = signature(l);
                        if h.signature != s {
                            h.signature = s;
                            let _ = h.tx.send(Message::Listed(l.clone(), requested));
                        }
                    }
                    None => orphans.push((uid.clone(), l.clone())),
                }
            }
            for (uid, h) in workers.iter_mut() {
                if !all.contains_key(uid) && !h.signature.is_empty() {
                    h.signature.clear();
                    let _ = h.tx.send(Message::Listed(PodListing::default(), requested));
                }
            }
        }
        if !orphans.is_empty() && pods.is_synced() {
            let known: HashSet<String> = pods.list().iter().map(|o| o.meta().uid.to_string()).collect();
            for (uid, l) in orphans {
                if !known.contains(&uid) && self.is_own(&uid) {
                    self.remove_orphan(uid, l);
                }
            }
        }
        self.foreign.lock().retain(|uid| all.contains_key(uid));
        self.resize().await;
    }

    /// Whether this agent created a pod that the API server does not know. Its directory exists before its sandbox, and until that is
    /// removed. The container runtime may also have pods of another agent, such as a kubelet.
    fn is_own(&self, uid: &str) -> bool {
        if self.cx.node.pod_dir(uid).exists() {
            return true;
        }
        if self.foreign.lock().insert(uid.to_owned()) {
            tracing::warn!(
                %uid,
                "leaving a pod alone that another agent, such as a kubelet, created in this container runtime; \
                 two agents on one machine compete for CPU, memory and host ports"
            );
        }
        false
    }

    /// Removes a pod in the background, since its shim may hang.
    fn remove_orphan(&self, uid: String, l: PodListing) {
        let Some(begun) = self.removals.begin(&uid) else { return };
        tracing::info!(%uid, "removing orphaned pod");
        let pods = self.clone();
        tokio::spawn(async move {
            if let Err(error) = pods.cx.rt.remove_pod(&l, 2).await {
                return tracing::warn!(%uid, %error, "cannot remove orphaned pod");
            }
            if let Some(m) = l.0.first().and_then(|s| s.metadata.as_ref()) {
                removal::remove(vec![pods.cx.node.pod_logs(&m.namespace, &m.name, &uid)]);
            }
            pods.remove_files(begun, uid, Vec::new());
        });
    }

    /// Removes the directory of a deleted pod and these cgroups in the background, since drivers may have to unmount volumes. What is left
    /// is found again.
    fn remove_files(&self, removal: PodRemoval, uid: String, cgroups: Vec<String>) {
        // A static pod may come back with the same uid, and has to be admitted then.
        self.cx.allocations.forget(&uid);
        let cx = self.cx.clone();
        tokio::spawn(async move {
            let (manager, of_pod) = (cx.cgroups.clone(), uid.clone());
            let remove_cgroups = move || {
                for path in cgroups {
                    if let Err(error) = manager.remove(&path) {
                        tracing::debug!(uid = %of_pod, %error, "cannot remove cgroup of deleted pod yet");
                    }
                }
            };
            let _ = tokio::task::spawn_blocking(remove_cgroups).await;
            if let Err(error) = cx.volumes.remove_dir(&uid).await {
                tracing::debug!(%uid, %error, "cannot remove the directory of a deleted pod yet");
            }
            drop(removal);
        });
    }

    /// Removes directories, logs and cgroups of deleted pods.
    fn remove_orphaned_files(&self, pods: &Informer) {
        if !pods.is_synced() {
            return;
        }
        let mut known: HashSet<String> = pods.list().iter().map(|o| o.meta().uid.to_string()).collect();
        known.extend(self.workers.lock().keys().cloned());
        known.extend(self.listed.lock().iter().cloned());
        self.cx.device_claims.retain(|uid| known.contains(uid));
        let dirs = std::fs::read_dir(self.cx.node.data_dir.join("pods")).into_iter().flatten().flatten();
        let mut left: BTreeMap<String, Vec<String>> =
            dirs.map(|dir| (dir.file_name().to_string_lossy().into_owned(), Vec::new())).collect();
        for (uid, cgroup) in self.cx.cgroups.pods(&self.cx.node) {
            left.entry(uid).or_default().push(cgroup);
        }
        for (uid, cgroups) in left.into_iter().filter(|(uid, _)| !known.contains(uid)) {
            if let Some(removal) = self.removals.begin(&uid) {
                self.remove_files(removal, uid, cgroups);
            }
        }
        removal::remove(removal::orphaned(&self.cx.node.log_dir, |uid| known.contains(uid)));
        let all = self.list();
        self.cx.api.forget_unused(all.iter().map(|s| &*s.pod));
        for s in all {
            // They may have been started before links were configured.
            for c in s.observed.containers.iter().filter(|c| c.state == State::Running) {
                links::create(&self.cx.node, &s.pod, &c.name, c.attempt, &c.id);
            }
        }
        links::remove_broken(&self.cx.node);
    }

    /// Watches the runtime's container events, if supported; each one triggers a listing.
    async fn follow_events(self) {
        use futures::StreamExt;
        const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
        let mut pause = BACKOFF.first;
        loop {
            match self.cx.rt.events().await {
                Ok(mut stream) => {
                    // Only an event shows that there are any: CRI-O ends the stream at once unless they are enabled.
                    while let Some(Ok(_)) = stream.next().await {
                        self.events.store(true, Ordering::Relaxed);
                        pause = BACKOFF.first;
                        self.relist_now.notify_one();
                    }
                    self.events.store(false, Ordering::Relaxed);
                }
                Err(e) if e.code == Code::Unimplemented => return,
                Err(e) => tracing::debug!(error = %e, "cannot watch container events"),
            }
            tokio::time::sleep(pause).await;
            pause = BACKOFF.after(Some(pause));
        }
    }

    /// Lets pods report when the health of their devices changes.
    async fn follow_devices(self) {
        loop {
            tokio::select! {
                () = self.cx.assignments.health_changed() => {}
                () = self.cx.device_claims.health_changed() => {}
            }
            let mut uids = self.cx.device_claims.pods();
            uids.extend(self.cx.assignments.pods());
            uids.iter().for_each(|uid| self.send(uid, Message::DevicesChanged));
        }
    }

    /// Number of pods by phase, for metrics.
    pub fn phases(&self) -> BTreeMap<String, usize> {
        let mut out = BTreeMap::new();
        for s in self.list() {
            let phase = s.pod.status.as_ref().and_then(|s| s.phase.clone()).unwrap_or_default();
            *out.entry(phase).or_default() += 1;
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_of_events_causes_few_listings() {
        let took = Duration::from_millis(1);
        for has_events in [false, true] {
            let requested = relist_interval(true, has_events, took);
            assert!(!requested.is_zero() && requested < relist_interval(false, has_events, took));
        }
        assert!(
            relist_interval(false, false, took) < relist_interval(false, true, took),
            "without events, it polls"
        );
    }

    #[test]
    fn events_cause_fewer_listings_of_more_pods() {
        let interval = |millis| relist_interval(true, true, Duration::from_millis(millis));
        assert!(interval(1) < interval(30) && interval(30) < interval(60));
        assert_eq!(interval(60_000), RELIST, "as without events");
    }

    #[test]
    fn changes_from_before_a_list_are_skipped() {
        let (sender, mut changes) = mpsc::unbounded_channel();
        let change = || Change { old: None, new: None };
        sender.send(change()).unwrap();
        sender.send(change()).unwrap();
        skip_listed(&mut changes);
        assert!(changes.try_recv().is_err());
        sender.send(change()).unwrap();
        assert!(changes.try_recv().is_ok(), "later ones are applied");
    }
}
