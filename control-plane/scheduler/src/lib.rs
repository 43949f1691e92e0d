//! The scheduler: binds pods to nodes.
//!
//! [`core`] selects nodes with pure functions. This module keeps the cluster's state up to date from informers, schedules one
//! pod after another, and writes the bindings. A pod counts on its node from the decision on (it is "assumed"), before the
//! API confirms it.

mod announcement;
mod cancellation;
mod config;
pub mod core;
mod csi;
mod devices;
mod evict;
mod explainer;
mod failure;
pub mod metrics;
mod queue;
mod services;
mod storage;
mod volumes;

use crate::core::devices::Allocation;
use crate::core::hints::{HELPED_BY_NEW_PODS, namespace_may_help, node_may_help, pod_may_help};
use crate::core::model::{Node, Pod, Spread, decode_ahead, waits_for_other_scheduler};
use crate::core::plugins::filter::Plugin;
use crate::core::plugins::limits::CsiVolume;
use crate::core::plugins::spread::{CONTROLLERS, default_constraints, default_selector};
use crate::core::preempt::{Budget, Budgets, Outcome, preempt};
pub use crate::core::profile::{Config, NAME};
use crate::core::state::Cluster;
use crate::core::{Decision, FitError, schedule};
use announcement::needs_preparation;
use cancellation::{preempted, unless_cancelled};
use devices::{DeviceSources, Devices};
pub use explainer::Explainer;
use failure::{Failure, LastReasons, Nomination};
use parking_lot::{Mutex, MutexGuard};
use queue::Queue;
use serde_json::{Value, json};
use services::ServiceSelectors;
use skep_api::expressions::devices::DeviceCompiler;
use skep_client::{Change, Client, Collection, Informer, Recorder, Reference, WriteOptions};
use skep_object::{GroupResource, Object, Status};
use skep_views::collections::{
    CSI_DRIVERS, CSI_NODES, CSI_STORAGE_CAPACITIES, NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS,
    PERSISTENT_VOLUMES, POD_DISRUPTION_BUDGETS, PODS, SERVICES, STORAGE_CLASSES, VOLUME_ATTACHMENTS,
};
use skep_views::{View, Workload};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;
use volumes::{AssumedVolume, SelectedNodes, Volumes};

/// Decodes ahead what the scheduler reads of each object beyond the common views.
pub type DecodeAhead = fn(&Object);

/// What a server decodes before it leads, so that its scheduler starts at once.
pub const VIEWS: &[(Collection, DecodeAhead)] = &[(PODS, decode_ahead)];

/// Number of pods whose binding or failure is being written at once. Decisions are faster than writes, and wait for them.
const WRITES: usize = 256;
/// How long the scheduler decides before other tasks of its thread run. It is one task beside a hundred of the controllers, so with one
/// decision in each turn, pods would wait until the controllers are idle, as after the loss of many nodes.
const SLICE: Duration = Duration::from_millis(20);
/// Number of recorders for each profile; each writes one event at a time.
const RECORDERS: usize = 8;

/// Why a pod was not bound.
#[derive(Clone)]
struct Verdict {
    preemption: Outcome,
    message: String,
    plugins: BTreeSet<Plugin>,
}

#[derive(Default)]
struct State {
    cluster: Cluster,
    volumes: Volumes,
    selected_nodes: SelectedNodes,
    service_selectors: ServiceSelectors,
    budgets: Budgets,
    devices: Devices,
    /// Node and volume of each VolumeAttachment.
    attachments: HashMap<Box<str>, (String, CsiVolume)>,
    queue: Queue,
    /// Pods with a decision whose binding has not been seen yet. Their tasks get the reason if the binding is cancelled.
    assumed: HashMap<Box<str>, oneshot::Sender<Status>>,
    /// Those of them whose volumes or devices are being prepared, so that preemption can cancel the binding.
    preparing: HashSet<Box<str>>,
    last_reasons: LastReasons,
    /// For each preemptor: its victims that have not been seen to terminate.
    evicting: HashMap<Box<str>, HashSet<Box<str>>>,
    /// The last pod that fitted nowhere and preempted nobody, after the version of the cluster at that time.
    last_verdict: Option<(u64, Arc<Pod>, Verdict)>,
    cycle: usize,
}

impl State {
    /// The node for a pod, or else the result of preemption. `failed` is called with the rejections, unless an equal pod has just had them.
    fn decide(
        &mut self,
        pod: &Arc<Pod>,
        defaults: &[Spread],
        failed: impl FnOnce(&FitError),
    ) -> Result<String, Verdict> {
        self.cycle = self.cycle.wrapping_add(1);
        let is_interchangeable = pod.is_interchangeable() && self.cluster.nomination(&pod.meta.uid).is_none();
        if let Some((version, last, verdict)) = &self.last_verdict
            && is_interchangeable
            && *version == self.cluster.version()
            && last.is_like(pod)
        {
            return Err(verdict.clone());
        }
        let failure = match schedule(pod, &self.cluster, defaults, self.cycle) {
            Decision::Bind(node) => return Ok(node),
            Decision::Unschedulable(failure) => failure,
        };
        failed(&failure);
        let preemption = preempt(pod, &self.cluster, &failure, &self.budgets, self.cycle);
        let verdict = Verdict {
            message: preemption.message(&failure),
            plugins: preemption.plugins(&failure),
            preemption,
        };
        if is_interchangeable && !matches!(verdict.preemption, Outcome::Evict { .. }) {
            self.last_verdict = Some((self.cluster.version(), pod.clone(), verdict.clone()));
        }
        Err(verdict)
    }

    /// Withdraws the decision for a pod that could not be bound. Returns whether the pod waits for another one: if it `is_retried`, and was
    /// not deleted meanwhile. The informer would never remove that from the queue.
    fn withdraw(&mut self, pod: &Pod, choices: &[AssumedVolume], is_retried: bool) -> bool {
        let uid = &pod.meta.uid;
        self.preparing.remove(uid);
        choices.iter().for_each(|choice| self.volumes.release(choice));
        if choices.is_empty() {
            // The volumes of its claims may now be provisioned on other nodes.
            pod.claims.iter().for_each(|claim| self.retry_users(&pod.meta.namespace, claim));
        } else {
            self.retry_claims();
        }
        if self.assumed.remove(uid).is_none() {
            return false;
        }
        let assumed = self.cluster.pod(uid).cloned();
        self.cluster.remove_pod(uid);
        self.last_reasons.forget(uid);
        if is_retried {
            self.queue.fail(uid, Instant::now());
        }
        // Others may fit where it would have been.
        self.retry_neighbors(assumed.as_deref(), None);
        self.victim_terminates(uid);
        is_retried
    }

    /// Counts a pod that has a node or has ended, and retries those that may fit because of the change.
    fn count_pod(&mut self, pod: &Arc<Pod>) {
        let uid = &pod.meta.uid;
        self.queue.remove(uid);
        self.last_reasons.forget(uid);
        let is_bound = !pod.node.is_empty() && self.assumed.remove(uid).is_some();
        let old = self.cluster.pod(uid).cloned();
        self.cluster.put_pod(pod.clone());
        self.end_nomination(uid);
        let new = (!pod.node.is_empty() && !pod.finished).then_some(&**pod);
        match (old.as_deref(), new) {
            (Some(old), Some(new)) if old.node == new.node => {
                if is_bound {
                    self.retry_neighbors(None, Some(new));
                }
                if old.request != new.request
                    || old.volumes != new.volumes
                    || old.meta.labels != new.meta.labels
                    || old.meta.deleting() != new.meta.deleting()
                {
                    self.retry_neighbors(Some(old), Some(new));
                }
            }
            // With another node, it was bound by another client, and frees the one that was chosen here.
            (old, new) => {
                self.retry_neighbors(old, None);
                self.retry_neighbors(None, new);
            }
        }
    }

    /// Retries the pods that may be schedulable because another has got a node (without `old`), has changed, or has left (without `new`).
    fn retry_neighbors(&mut self, old: Option<&Pod>, new: Option<&Pod>) {
        if old.is_some() || new.is_some() {
            let cluster = &self.cluster;
            let plugins: &[Plugin] = if old.is_none() { &HELPED_BY_NEW_PODS } else { &Plugin::ALL };
            self.queue.retry_for(plugins, |waiting, plugin| pod_may_help(cluster, old, new, waiting, plugin));
        }
        if let (Some(gone), None) = (old, new) {
            self.retry_nominated(&gone.node);
        }
    }

    /// Retries the pods that are nominated to a node after a change there: now they fit, or have to preempt others.
    fn retry_nominated(&mut self, node: &str) {
        for pod in self.cluster.nominated(node) {
            self.queue.retry(&pod.meta.uid);
        }
    }

    /// Ends the nomination of a pod. For pods of the same or a lower priority, it counted as if it ran there.
    fn end_nomination(&mut self, uid: &str) {
        let Some(pod) = self.cluster.forget_nomination(uid) else { return };
        let cluster = &self.cluster;
        self.queue.retry_if(|waiting, plugin| {
            waiting.priority <= pod.priority
                && waiting.meta.uid != pod.meta.uid
                && pod_may_help(cluster, Some(&pod), None, waiting, plugin)
        });
    }

    /// Applies a new node, or a new version of one, and retries the pods that it may help.
    fn put_node(&mut self, node: Node) {
        let known = self.cluster.node(&node.name).map(|(known, _)| known);
        let is_same = known.is_some_and(|known| known.is_same_for_filters(&node));
        let (name, old) = (node.name.clone(), known.filter(|_| !is_same).cloned());
        self.cluster.put_node(node);
        if is_same {
            return; // A heartbeat makes no pod schedulable.
        }
        let cluster = &self.cluster;
        if let Some((new, _)) = cluster.node(&name) {
            self.queue.retry_if(|waiting, plugin| node_may_help(cluster, old.as_ref(), new, waiting, plugin));
        }
        self.retry_nominated(&name);
    }

    /// Forgets a deleted node. Its pods count no more, neither does its topology domain.
    fn remove_node(&mut self, name: &str) {
        self.cluster.remove_node(name);
        let plugins = [Plugin::VolumeRestrictions, Plugin::PodTopologySpread, Plugin::InterPodAffinity];
        self.queue.retry_for(&plugins, |_, _| true);
        self.retry_nominated(name);
    }

    /// Forgets a deleted pod, and ends the task that binds it.
    fn pod_deleted(&mut self, uid: &str) {
        let old = self.cluster.pod(uid).cloned();
        self.cluster.remove_pod(uid);
        if let Some(task) = self.assumed.remove(uid) {
            let _ = task.send(Status::not_found(&GroupResource::new("", "pods"), uid));
        }
        self.queue.remove(uid);
        self.last_reasons.forget(uid);
        self.evicting.remove(uid);
        self.victim_terminates(uid);
        self.end_nomination(uid);
        // Deleting a pod without a node frees no resources.
        self.retry_neighbors(old.as_deref(), None);
    }
}

/// The result of [`Scheduler::schedule_next`].
enum Next {
    /// A pod was scheduled, or found unschedulable.
    Decided,
    /// No pod is ready before this instant.
    At(Instant),
    /// No pod is waiting.
    Nothing,
}

struct Scheduler {
    client: Arc<dyn Client>,
    config: Arc<Config>,
    nodes: Informer,
    pods: Informer,
    namespaces: Informer,
    services: Informer,
    claims: Informer,
    volumes: Informer,
    storage_classes: Informer,
    csi_drivers: Informer,
    csi_nodes: Informer,
    attachments: Informer,
    capacities: Informer,
    devices: DeviceSources,
    budgets: Informer,
    /// The resources of [`CONTROLLERS`].
    controllers: HashMap<&'static str, Informer>,
    /// By the position of the profile.
    recorders: Vec<[Recorder; RECORDERS]>,
    state: Mutex<State>,
}

/// Runs the scheduler until the runtime ends. It binds no pod until `elected` completes, but is ready by then. `selectors` compiles the
/// selectors of devices.
pub async fn run(
    client: Arc<dyn Client>,
    config: Arc<Config>,
    selectors: Arc<dyn DeviceCompiler>,
    elected: impl Future<Output = ()> + Send,
) {
    let scheduler = Scheduler::new(client, config, selectors).await;
    elected.await;
    scheduler.follow();
    *metrics::RUNNING.lock() = Arc::downgrade(&scheduler);
    let notify = scheduler.state.lock().queue.notify();
    let writes = Arc::new(Semaphore::new(WRITES));
    let mut yielded = Instant::now();
    while let Ok(write) = writes.clone().acquire_owned().await {
        match scheduler.schedule_next(write) {
            Next::Decided if yielded.elapsed() < SLICE => {}
            Next::Decided => {
                tokio::task::yield_now().await;
                yielded = Instant::now();
            }
            Next::At(at) => {
                tokio::select! {
                    () = notify.notified() => {}
                    () = tokio::time::sleep_until(at) => {}
                }
            }
            Next::Nothing => notify.notified().await,
        }
    }
}

/// Calls `handler` for each change of an informer, while the scheduler exists.
fn on_change(informer: &Informer, scheduler: &Arc<Scheduler>, handler: fn(&Scheduler, &Change)) {
    let scheduler = Arc::downgrade(scheduler);
    informer.add_event_handler(move |change| {
        if let Some(scheduler) = scheduler.upgrade() {
            handler(&scheduler, change);
        }
    });
}

impl Scheduler {
    /// Starts the informers, and waits until they have all objects. The state is empty until [`Scheduler::follow`].
    async fn new(
        client: Arc<dyn Client>,
        config: Arc<Config>,
        selectors: Arc<dyn DeviceCompiler>,
    ) -> Arc<Self> {
        let mut informers = Vec::new();
        let mut all = |collection| {
            let informer = Informer::all(client.clone(), collection);
            informers.push(informer.clone());
            informer
        };
        let recorders = |name: &str| std::array::from_fn(|_| Recorder::start(client.clone(), name, ""));
        let state = State {
            cluster: Cluster::new(config.clone()),
            queue: Queue::new(config.backoff),
            ..State::default()
        };
        let scheduler = Scheduler {
            nodes: all(NODES),
            pods: all(PODS),
            namespaces: all(NAMESPACES),
            services: all(SERVICES),
            claims: all(PERSISTENT_VOLUME_CLAIMS),
            volumes: all(PERSISTENT_VOLUMES),
            storage_classes: all(STORAGE_CLASSES),
            csi_drivers: all(CSI_DRIVERS),
            csi_nodes: all(CSI_NODES),
            attachments: all(VOLUME_ATTACHMENTS),
            capacities: all(CSI_STORAGE_CAPACITIES),
            budgets: all(POD_DISRUPTION_BUDGETS),
            controllers: CONTROLLERS
                .map(|(group, _, resource)| (resource, all(Collection::of(group, "v1", resource))))
                .into(),
            devices: DeviceSources::start(&client, selectors),
            recorders: config.profiles.iter().map(|profile| recorders(&profile.name)).collect(),
            state: Mutex::new(state),
            client,
            config,
        };
        for informer in informers {
            informer.synced().await;
        }
        scheduler.devices.synced(&*scheduler.client).await;
        Arc::new(scheduler)
    }

    /// Fills the state, and keeps it up to date. This writes nothing.
    fn follow(self: &Arc<Self>) {
        on_change(&self.namespaces, self, Scheduler::namespace_changed);
        on_change(&self.services, self, Scheduler::service_changed);
        on_change(&self.nodes, self, Scheduler::node_changed);
        on_change(&self.budgets, self, Scheduler::budget_changed);
        // The volumes of pods and attachments are looked up when these are read.
        on_change(&self.volumes, self, |scheduler, change| scheduler.state.lock().volume_changed(change));
        on_change(&self.csi_nodes, self, Scheduler::csi_node_changed);
        on_change(&self.attachments, self, Scheduler::attachment_changed);
        self.follow_devices();
        on_change(&self.pods, self, Scheduler::pod_changed);
        on_change(&self.claims, self, |scheduler, change| scheduler.state.lock().claim_changed(change));
        on_change(&self.capacities, self, Scheduler::capacity_changed);
        for informer in [&self.storage_classes, &self.csi_drivers] {
            on_change(informer, self, |scheduler, change| {
                scheduler.state.lock().provisioning_changed(change)
            });
        }
    }

    /// The recorder of a pod's profile. It is always the same one, so that the pod's events keep their order.
    fn events(&self, pod: &Pod) -> &Recorder {
        let sum: usize = pod.meta.uid.bytes().map(usize::from).sum();
        &self.recorders[self.config.position(&pod.scheduler)][sum % RECORDERS]
    }

    fn budget_changed(&self, change: &Change) {
        let Some(latest) = change.latest() else { return };
        let budget = change.new.as_deref().and_then(Budget::read);
        self.state.lock().budgets.set(latest.meta().key(), budget);
    }

    fn node_changed(&self, change: &Change) {
        let mut state = self.state.lock();
        match (&change.old, &change.new) {
            (_, Some(new)) => match Node::read(new) {
                Ok(node) => state.put_node(node),
                Err(error) => {
                    tracing::warn!(node = %new.meta().name, %error, "ignoring a node that cannot be decoded")
                }
            },
            (Some(old), None) => state.remove_node(&old.meta().name),
            (None, None) => {}
        }
    }

    fn namespace_changed(&self, change: &Change) {
        let mut state = self.state.lock();
        match (&change.old, &change.new) {
            (Some(old), Some(new)) if old.meta().labels == new.meta().labels => {}
            (_, Some(new)) => {
                let name = &new.meta().name;
                state.cluster.put_namespace(name, &new.meta().labels);
                state.queue.retry_if(|waiting, plugin| namespace_may_help(name, waiting, plugin));
            }
            (Some(old), None) => state.cluster.remove_namespace(&old.meta().name),
            (None, None) => {}
        }
    }

    fn pod_changed(&self, change: &Change) {
        // Unbound pods of other schedulers use no resources and match no affinity; parsing them would be wasted.
        let is_foreign = |new: &Object| {
            change.old.is_none() && waits_for_other_scheduler(new, |name| self.config.serves(name))
        };
        let new = change
            .new
            .as_ref()
            .filter(|new| !is_foreign(new))
            .map(|new| Pod::read(new, change.old.as_deref()));
        let mut state = self.state.lock();
        if let Some(old) = &change.old
            && change.new.as_ref().is_none_or(|new| new.meta().uid != old.meta().uid)
        {
            state.pod_deleted(&old.meta().uid);
        }
        let Some(mut pod) = new else { return };
        pod.volumes = self.csi_volumes(&pod, &state.volumes);
        let pod = Arc::new(pod);
        let uid = &pod.meta.uid;
        if pod.meta.deleting() || pod.finished {
            state.victim_terminates(uid);
        }
        if !(pod.waits_for_node() && self.config.serves(&pod.scheduler)) {
            return state.count_pod(&pod);
        }
        if state.assumed.contains_key(uid) {
            return state.queue.update(pod); // for the next attempt, if this one fails
        }
        let is_elsewhere = state.cluster.nomination(uid).is_some_and(|node| node != pod.nominated);
        let was_nominated = || {
            change
                .old
                .as_ref()
                .is_some_and(|old| !skep_views::Pod::decode(old).status.nominated_node_name.is_empty())
        };
        if is_elsewhere && (!pod.nominated.is_empty() || was_nominated()) {
            state.end_nomination(uid); // changed through the API
        }
        if !pod.nominated.is_empty() {
            state.cluster.nominate(pod.clone(), &pod.nominated);
        }
        state.queue.put(pod);
    }

    /// Adds what a decision needs to know about a pod's namespace, volumes and devices. Also returns the system's spread constraints for the
    /// pod. `None` if the pod waits until its claims are known.
    fn prepare(&self, pod: &Pod, state: &mut State) -> Option<(Pod, Vec<Spread>)> {
        let pod = pod.resolved(state.cluster.namespaces());
        let mut pod = self.with_claim_states(pod, &state.volumes, &state.selected_nodes);
        pod.volumes = self.csi_volumes(&pod, &state.volumes);
        pod.needed_drivers = self.needed_drivers(&pod);
        if pod.may_need_devices() {
            pod.devices = Some(self.device_needs(&pod, &mut state.devices)?);
        }
        if !pod.spread.is_empty() {
            return Some((pod, Vec::new()));
        }
        let selector = default_selector(&pod, state.service_selectors.of(&pod.meta), |resource, name| {
            let controller = self.controllers.get(resource)?.get(&pod.meta.namespace, name)?;
            Some(json!({"spec": {"selector": Workload::of(&controller).spec.selector}}))
        });
        let listed =
            state.cluster.profile(&pod).default_spread.as_ref().filter(|_| !selector.is_everything());
        let Some(listed) = listed else { return Some((pod, default_constraints(selector))) };
        // The defaults of a profile count like a pod's own constraints.
        pod.spread = listed.iter().map(|one| Spread { selector: selector.clone(), ..one.clone() }).collect();
        Some((pod, Vec::new()))
    }

    /// Schedules the next pod that is ready. `write` is held until the result is written.
    fn schedule_next(self: &Arc<Self>, write: OwnedSemaphorePermit) -> Next {
        let now = Instant::now();
        let mut state = self.state.lock();
        let Some(queued) = state.queue.pop(now) else {
            return state.queue.next_due().map_or(Next::Nothing, Next::At);
        };
        let Some((pod, defaults)) = self.prepare(&queued, &mut state) else { return Next::Decided };
        let pod = Arc::new(pod);
        let deallocates = state.cluster.profile(&pod).deallocates;
        let decision = state.decide(&pod, &defaults, |failure| {
            let needs = pod.devices.as_ref().filter(|_| deallocates);
            if let Some(claim) = needs.and_then(|needs| needs.to_deallocate(failure)) {
                tokio::spawn(self.clone().deallocate(pod.clone(), claim.to_owned()));
            }
        });
        metrics::ALGORITHM.observe([], now.elapsed());
        match decision {
            Ok(node) => {
                let chosen = state.cluster.node(&node).map(|(node, _)| {
                    let devices = pod.devices.as_ref().and_then(|needs| needs.allocate(node).ok());
                    (self.choices(&pod, node), devices.unwrap_or_default())
                });
                let (choices, mut devices) = chosen.unwrap_or_default();
                for allocation in &mut devices {
                    allocation.complete(crate::now(), || uuid::Uuid::new_v4().to_string());
                }
                state.devices.assume(&devices);
                choices.iter().for_each(|choice| state.volumes.assume(choice));
                state.select_node(&pod, &choices, &node);
                let (task, cancelled) = oneshot::channel();
                state.assumed.insert(pod.meta.uid.clone(), task);
                // A preparation may take minutes, in which other pods go on.
                let write = (!needs_preparation(&pod, &devices)).then_some(write);
                if write.is_none() {
                    state.preparing.insert(pod.meta.uid.clone());
                }
                let bound = Pod { node: node.clone(), volumes: pod.volumes.clone(), ..(*queued).clone() };
                state.cluster.put_pod(Arc::new(bound));
                state.end_nomination(&pod.meta.uid);
                let history = state.queue.history(&pod.meta.uid).unwrap_or((now, 1));
                drop(state);
                let binding = self.clone().bind(pod, node, choices, devices, cancelled);
                tokio::spawn(async move {
                    let is_bound = binding.await;
                    drop(write);
                    metrics::attempted(&queued.scheduler, if is_bound { "scheduled" } else { "error" }, now);
                    if is_bound {
                        metrics::bound(history);
                    }
                });
            }
            Err(verdict) => {
                if let Some(claim) = pod.devices.as_ref().and_then(|needs| needs.obsolete.clone()) {
                    let (scheduler, pod) = (self.clone(), pod.clone());
                    tokio::spawn(async move { scheduler.delete_extended_claim(&pod, &claim).await });
                }
                if let Some(failure) = self.unschedulable(state, &pod, verdict) {
                    let recording = self.clone().record_failure(pod, failure);
                    tokio::spawn(async move {
                        recording.await;
                        drop(write);
                    });
                }
                metrics::attempted(&queued.scheduler, "unschedulable", now);
            }
        }
        Next::Decided
    }

    /// Puts an unschedulable pod back, and begins its preemption. Returns the failure if it has to be recorded.
    fn unschedulable(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, State>,
        pod: &Arc<Pod>,
        verdict: Verdict,
    ) -> Option<Failure> {
        let (Verdict { preemption, message, plugins }, now) = (verdict, Instant::now());
        state.queue.reject(&pod.meta.uid, plugins, now);
        let is_due = state.last_reasons.is_due(&pod.meta, &message, now);
        let is_nominated = state.cluster.nomination(&pod.meta.uid).is_some() || !pod.nominated.is_empty();
        let nomination = match preemption {
            Outcome::NotHelpful(..) if is_nominated => {
                state.end_nomination(&pod.meta.uid);
                Nomination::Clear
            }
            Outcome::Ineligible(_) | Outcome::NotHelpful(..) => is_due.then_some(Nomination::Keep)?,
            Outcome::Evict { node, victims } => {
                let displaced = state.nominate_preemptor(pod, &node, &victims);
                tokio::spawn(self.clone().evict_victims(pod.clone(), node.clone(), victims, displaced));
                Nomination::Set(node)
            }
        };
        Some(Failure::unschedulable(message, nomination))
    }

    /// Prepares the volumes and devices of a pod, and binds it. Returns whether that succeeded.
    async fn bind(
        self: Arc<Self>,
        pod: Arc<Pod>,
        node: String,
        choices: Vec<AssumedVolume>,
        mut devices: Vec<Allocation>,
        cancelled: oneshot::Receiver<Status>,
    ) -> bool {
        let meta = &pod.meta;
        let body = json!({
            "apiVersion": "v1", "kind": "Binding",
            "metadata": {"name": meta.name, "namespace": meta.namespace, "uid": meta.uid},
            "target": {"apiVersion": "v1", "kind": "Node", "name": node},
        });
        let target = PODS.item(&meta.namespace, &meta.name).sub("binding");
        let about = reference(&pod);
        let (mut cancelled, mut is_prepared) = (Some(cancelled), !needs_preparation(&pod, &devices));
        let bound = async {
            self.announce_node(&pod, &node, &devices).await;
            let claims = async {
                // Any error of a claim, even "not found", must cause another attempt for the pod.
                let claims = self.bind_claims(&pod, &node, &choices).await;
                claims.map_err(|status| Status::unavailable(format!("binding volumes: {status}")))
            };
            unless_cancelled(&mut cancelled, claims).await?;
            let reserved = self.reserve_devices(&pod, &mut devices).await;
            reserved.map_err(|status| Status::unavailable(format!("reserving devices: {status}")))?;
            let ready = async {
                let ready = self.wait_for_devices(&pod, &node, &devices).await;
                ready.map_err(|status| Status::unavailable(format!("waiting for devices: {status}")))
            };
            unless_cancelled(&mut cancelled, ready).await?;
            // From now on, it can be preempted only by deleting it.
            is_prepared = is_prepared || self.state.lock().preparing.remove(&meta.uid);
            if !is_prepared {
                return Err(preempted());
            }
            self.client.create_subresource(&target, body, &WriteOptions::default()).await
        };
        let bound = bound.await;
        let mut is_retried = false;
        if let Err(status) = &bound {
            is_retried = !status.is_not_found() && self.needs_node(&pod).await;
            // If another pod has its name already, the binding is a conflict.
            let reason = cancelled.and_then(|mut cancelled| cancelled.try_recv().ok());
            let is_gone = status.is_not_found() || reason.is_some_and(|reason| reason.is_not_found());
            // A pod that is bound after all keeps its claims.
            if is_gone || is_retried || !is_prepared {
                self.release_devices(&pod, &devices, is_gone).await;
            }
        }
        self.state.lock().forget_selected_node(&pod, &choices);
        match bound {
            Ok(_) => {
                let message = format!("Successfully assigned {}/{} to {node}", meta.namespace, meta.name);
                self.events(&pod).normal(&about, "Scheduled", message);
                true
            }
            Err(status) => {
                // If the pod is gone or bound, the informer's next event decides.
                let is_waiting = self.state.lock().withdraw(&pod, &choices, is_retried);
                if is_waiting {
                    tracing::warn!(pod = meta.key(), %status, "cannot bind the pod; retrying");
                    self.record_failure(pod, Failure::not_bound(&status)).await;
                }
                false
            }
        }
    }
}

/// The current time in seconds, as `metav1.Time` writes it.
fn now() -> Value {
    skep_object::time::rfc3339(jiff::Timestamp::now()).into()
}

fn reference(pod: &Pod) -> Reference {
    Reference {
        api_version: "v1".into(),
        kind: "Pod".into(),
        namespace: pod.meta.namespace.to_string(),
        name: pod.meta.name.to_string(),
        uid: pod.meta.uid.to_string(),
        field_path: String::new(),
    }
}

#[cfg(test)]
mod scale;
#[cfg(test)]
mod tests;
