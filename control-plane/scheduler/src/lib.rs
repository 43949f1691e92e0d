//! The scheduler: binds pods to nodes.
//!
//! [`core`] selects nodes with pure functions. This module keeps the cluster's state up to date from informers, schedules one
//! pod after another, and writes the bindings. A pod counts on its node from the decision on (it is "assumed"), before the
//! API confirms it.

mod announcement;
mod cancellation;
pub mod core;
mod csi;
mod devices;
mod evict;
mod failure;
pub mod metrics;
mod queue;
mod services;
mod storage;
mod volumes;

use crate::core::devices::Allocation;
use crate::core::hints::{namespace_may_help, node_may_help, pod_may_help};
use crate::core::model::{Node, Pod, Spread, waits_for_other_scheduler};
use crate::core::plugins::filter::Plugin;
use crate::core::plugins::limits::CsiVolume;
use crate::core::plugins::spread::{CONTROLLERS, default_constraints, default_selector};
use crate::core::preempt::{Budget, Outcome, preempt};
use crate::core::state::Cluster;
use crate::core::{Decision, FitError, schedule};
use announcement::needs_preparation;
use cancellation::{preempted, unless_cancelled};
use devices::{DeviceSources, Devices};
use failure::{Failure, LastReasons, Nomination};
use parking_lot::{Mutex, MutexGuard};
use queue::Queue;
use serde_json::{Value, json};
use services::ServiceSelectors;
use skep_api::expressions::devices::DeviceCompiler;
use skep_client::{Change, Client, Collection, Informer, Recorder, Reference, WriteOptions};
use skep_object::{GroupResource, Status};
use skep_views::collections::{
    CSI_DRIVERS, CSI_NODES, CSI_STORAGE_CAPACITIES, NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS,
    PERSISTENT_VOLUMES, POD_DISRUPTION_BUDGETS, PODS, SERVICES, STORAGE_CLASSES, VOLUME_ATTACHMENTS,
};
use skep_views::{View, Workload};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;
use volumes::{AssumedVolume, SelectedNodes, Volumes};

/// The value of `spec.schedulerName` that selects this scheduler.
pub const NAME: &str = "default-scheduler";

#[derive(Default)]
struct State {
    cluster: Cluster,
    volumes: Volumes,
    selected_nodes: SelectedNodes,
    service_selectors: ServiceSelectors,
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
    cycle: usize,
}

impl State {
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
            self.queue.retry_if(|waiting, plugin| pod_may_help(cluster, old, new, waiting, plugin));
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
        let is_same = known.is_some_and(|known| same_for_scheduling(known, &node));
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
        self.queue.retry_if(|_, plugin| {
            matches!(
                plugin,
                Plugin::VolumeRestrictions | Plugin::PodTopologySpread | Plugin::InterPodAffinity
            )
        });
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
    claims: Informer,
    volumes: Informer,
    storage_classes: Informer,
    csi_drivers: Informer,
    capacities: Informer,
    devices: DeviceSources,
    budgets: Informer,
    /// The resources of [`CONTROLLERS`].
    controllers: HashMap<&'static str, Informer>,
    events: Recorder,
    state: Mutex<State>,
}

/// Runs the scheduler until the runtime ends. It binds no pod until `elected` completes, but is ready by then. `selectors` compiles the
/// selectors of devices.
pub async fn run(
    client: Arc<dyn Client>,
    selectors: Arc<dyn DeviceCompiler>,
    elected: impl Future<Output = ()> + Send,
) {
    let all = |collection| Informer::all(client.clone(), collection);
    let nodes = all(NODES);
    let pods = all(PODS);
    let services = all(SERVICES);
    let controllers =
        CONTROLLERS.map(|(group, _, resource)| (resource, all(Collection::of(group, "v1", resource))));
    let controllers = HashMap::from(controllers);
    let claims = all(PERSISTENT_VOLUME_CLAIMS);
    let volumes = all(PERSISTENT_VOLUMES);
    let namespaces = all(NAMESPACES);
    let storage_classes = all(STORAGE_CLASSES);
    let (csi_drivers, capacities) = (all(CSI_DRIVERS), all(CSI_STORAGE_CAPACITIES));
    let (csi_nodes, attachments) = (all(CSI_NODES), all(VOLUME_ATTACHMENTS));
    let budgets = all(POD_DISRUPTION_BUDGETS);
    let devices = DeviceSources::start(&client, selectors);
    let storage = [&claims, &volumes, &storage_classes, &csi_drivers, &capacities, &csi_nodes, &attachments];
    let others = storage.into_iter().chain(controllers.values());
    for informer in [&nodes, &pods, &services, &budgets, &namespaces].into_iter().chain(others) {
        informer.synced().await;
    }
    devices.synced().await;
    elected.await;
    let scheduler = Arc::new(Scheduler {
        events: Recorder::start(client.clone(), NAME, ""),
        client,
        claims: claims.clone(),
        volumes: volumes.clone(),
        storage_classes: storage_classes.clone(),
        csi_drivers: csi_drivers.clone(),
        capacities: capacities.clone(),
        devices,
        budgets,
        controllers,
        state: Mutex::default(),
    });
    *metrics::RUNNING.lock() = Arc::downgrade(&scheduler);
    let notify = scheduler.state.lock().queue.notify();
    on_change(&namespaces, &scheduler, Scheduler::namespace_changed);
    on_change(&services, &scheduler, Scheduler::service_changed);
    on_change(&nodes, &scheduler, Scheduler::node_changed);
    // The volumes of pods and attachments are looked up when these are read.
    on_change(&volumes, &scheduler, |scheduler, change| scheduler.state.lock().volume_changed(change));
    on_change(&csi_nodes, &scheduler, Scheduler::csi_node_changed);
    on_change(&attachments, &scheduler, Scheduler::attachment_changed);
    scheduler.follow_devices();
    on_change(&pods, &scheduler, Scheduler::pod_changed);
    on_change(&claims, &scheduler, |scheduler, change| scheduler.state.lock().claim_changed(change));
    on_change(&capacities, &scheduler, Scheduler::capacity_changed);
    for informer in [&storage_classes, &csi_drivers] {
        on_change(informer, &scheduler, |scheduler, change| {
            scheduler.state.lock().provisioning_changed(change);
        });
    }
    loop {
        match scheduler.schedule_next() {
            // Lets other tasks of this thread run while the queue is long.
            Next::Decided => tokio::task::yield_now().await,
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
        let mut state = self.state.lock();
        if let Some(old) = &change.old
            && change.new.as_ref().is_none_or(|new| new.meta().uid != old.meta().uid)
        {
            state.pod_deleted(&old.meta().uid);
        }
        let Some(new) = &change.new else { return };
        // Unbound pods of other schedulers use no resources and match no affinity; parsing them would be wasted.
        if change.old.is_none() && waits_for_other_scheduler(new, NAME) {
            return;
        }
        let mut pod = Pod::read(new);
        pod.volumes = self.csi_volumes(&pod, &state.volumes);
        let pod = Arc::new(pod);
        let uid = &pod.meta.uid;
        if pod.meta.deleting() || pod.finished {
            state.victim_terminates(uid);
        }
        if !pod.waits_for_scheduler(NAME) {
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

    /// Schedules the next pod that is ready.
    fn schedule_next(self: &Arc<Self>) -> Next {
        let now = Instant::now();
        let mut state = self.state.lock();
        let Some(pod) = state.queue.pop(now) else {
            return state.queue.next_due().map_or(Next::Nothing, Next::At);
        };
        let pod = pod.resolved(state.cluster.namespaces());
        let mut pod = self.with_claim_states(pod, &state.volumes, &state.selected_nodes);
        pod.volumes = self.csi_volumes(&pod, &state.volumes);
        if pod.may_need_devices() {
            let Some(needs) = self.device_needs(&pod, &mut state.devices) else { return Next::Decided };
            pod.devices = Some(needs);
        }
        let pod = Arc::new(pod);
        let defaults = match pod.spread.is_empty() {
            true => self.default_spread(&pod, &state.service_selectors),
            false => Vec::new(),
        };
        state.cycle = state.cycle.wrapping_add(1);
        let cycle = state.cycle;
        let decision = schedule(&pod, &state.cluster, &defaults, cycle);
        metrics::ALGORITHM.observe([], now.elapsed());
        match decision {
            Decision::Bind(node) => {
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
                if needs_preparation(&pod, &devices) {
                    state.preparing.insert(pod.meta.uid.clone());
                }
                let bound = Pod { node: node.clone(), devices: None, ..(*pod).clone() };
                state.cluster.put_pod(Arc::new(bound));
                state.end_nomination(&pod.meta.uid);
                let history = state.queue.history(&pod.meta.uid).unwrap_or((now, 1));
                drop(state);
                let binding = self.clone().bind(pod, node, choices, devices, cancelled);
                tokio::spawn(async move {
                    let is_bound = binding.await;
                    metrics::attempted(if is_bound { "scheduled" } else { "error" }, now);
                    if is_bound {
                        metrics::bound(history);
                    }
                });
            }
            Decision::Unschedulable(failure) => {
                if let Some(claim) = pod.devices.as_ref().and_then(|needs| needs.to_deallocate(&failure)) {
                    tokio::spawn(self.clone().deallocate(pod.clone(), claim.to_owned()));
                }
                if let Some(claim) = pod.devices.as_ref().and_then(|needs| needs.obsolete.clone()) {
                    let (scheduler, pod) = (self.clone(), pod.clone());
                    tokio::spawn(async move { scheduler.delete_extended_claim(&pod, &claim).await });
                }
                self.unschedulable(state, pod, &failure);
                metrics::attempted("unschedulable", now);
            }
        }
        Next::Decided
    }

    /// Tries preemption for an unschedulable pod and records the failure.
    fn unschedulable(self: &Arc<Self>, mut state: MutexGuard<'_, State>, pod: Arc<Pod>, failure: &FitError) {
        let may_help = state.cluster.has_pods_below(pod.priority)
            && failure.rejections.values().any(|rejection| !rejection.unresolvable);
        let budgets: Vec<Budget> = if may_help {
            self.budgets.list().iter().filter_map(|budget| Budget::read(budget)).collect()
        } else {
            Vec::new()
        };
        let outcome = preempt(&pod, &state.cluster, failure, &budgets, state.cycle);
        let (why, now) = (outcome.message(failure), Instant::now());
        state.queue.reject(&pod.meta.uid, outcome.plugins(failure), now);
        let is_due = state.last_reasons.is_due(&pod.meta, &why, now);
        match outcome {
            Outcome::Ineligible(_) => {
                drop(state);
                if is_due {
                    let failure = Failure::unschedulable(why, Nomination::Keep);
                    tokio::spawn(self.clone().record_failure(pod, failure));
                }
            }
            Outcome::NotHelpful(..) => {
                let nominated =
                    state.cluster.nomination(&pod.meta.uid).is_some() || !pod.nominated.is_empty();
                state.end_nomination(&pod.meta.uid);
                drop(state);
                if is_due || nominated {
                    let nomination = if nominated { Nomination::Clear } else { Nomination::Keep };
                    tokio::spawn(self.clone().record_failure(pod, Failure::unschedulable(why, nomination)));
                }
            }
            Outcome::Evict { node, victims } => {
                let displaced = state.nominate_preemptor(&pod, &node, &victims);
                drop(state);
                let failure = Failure::unschedulable(why, Nomination::Set(node.clone()));
                tokio::spawn(self.clone().record_failure(pod.clone(), failure));
                tokio::spawn(self.clone().evict_victims(pod, node, victims, displaced));
            }
        }
    }

    /// The spread constraints of a pod without its own.
    fn default_spread(&self, pod: &Pod, services: &ServiceSelectors) -> Vec<Spread> {
        let namespace = &pod.meta.namespace;
        let selector = default_selector(pod, services.of(namespace), |resource, name| {
            let controller = self.controllers.get(resource)?.get(namespace, name)?;
            Some(json!({"spec": {"selector": Workload::of(&controller).spec.selector}}))
        });
        default_constraints(selector)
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
                self.events.normal(&about, "Scheduled", message);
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

fn same_for_scheduling(a: &Node, b: &Node) -> bool {
    a.labels == b.labels
        && a.taints == b.taints
        && a.unschedulable == b.unschedulable
        && a.allocatable == b.allocatable
        && a.features == b.features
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
mod tests {
    use super::{
        Arc, AssumedVolume, Instant, Node, Plugin, Pod, Spread, State, default_constraints, json, oneshot,
    };
    use skep_object::{LabelSelector, Object};
    use std::time::Duration;

    /// A state with the node `a`, which takes one pod, and with a pod `waiting`, which these plugins have rejected.
    pub(crate) fn with_waiting(mut waiting: Pod, plugins: &[Plugin]) -> State {
        waiting.meta.uid = "waiting".into();
        let (mut state, now) = (State::default(), Instant::now());
        let mut node = Node { name: "a".into(), ..Node::default() };
        node.allocatable.0.insert("pods".into(), 1);
        state.put_node(node);
        state.queue.put(Arc::new(waiting));
        state.queue.pop(now);
        state.queue.reject("waiting", plugins.iter().copied().collect(), now);
        state
    }

    /// Whether the pod `waiting` is tried again as soon as its backoff allows.
    pub(crate) fn is_woken(state: &State) -> bool {
        state.queue.next_due().is_some_and(|due| due <= Instant::now() + Duration::from_secs(1))
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_was_deleted_before_it_was_bound_does_not_come_back() {
        let mut pod = Pod::default();
        pod.meta.uid = "u".into();
        let pod = Arc::new(pod);
        let mut state = State::default();
        state.queue.put(pod.clone());
        state.assumed.insert("u".into(), oneshot::channel().0);
        assert!(state.withdraw(&pod, &[], true) && state.queue.next_due().is_some());
        // As when the informer reports the deletion.
        state.queue.remove("u");
        assert!(!state.withdraw(&pod, &[], true) && state.queue.next_due().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_attempt_has_the_latest_version_of_a_pod() {
        let (mut state, now) = (State::default(), Instant::now());
        let version = |generation: i64| {
            let mut pod = Pod::default();
            (pod.meta.uid, pod.meta.generation) = ("u".into(), generation);
            Arc::new(pod)
        };
        state.queue.put(version(1));
        let attempt = state.queue.pop(now).unwrap();
        state.assumed.insert("u".into(), oneshot::channel().0);
        state.queue.update(version(2));
        assert!(state.queue.pop(now).is_none(), "it is being bound");
        assert!(state.withdraw(&attempt, &[], true));
        let next = state.queue.pop(now + Duration::from_secs(1)).unwrap();
        assert_eq!(next.meta.generation, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_was_chosen_in_vain_is_free_for_others() {
        let at = |node: &str| {
            let mut pod = Pod { node: node.into(), ..Pod::default() };
            pod.meta.uid = "u".into();
            Arc::new(pod)
        };
        // Another client has bound the pod. Its failed binding may be seen before that, or after.
        let assume = |state: &mut State| {
            state.assumed.insert("u".into(), oneshot::channel().0);
            state.cluster.put_pod(at("a"));
            assert!(!is_woken(state));
        };
        let mut state = with_waiting(Pod::default(), &[Plugin::NodeResourcesFit]);
        assume(&mut state);
        assert!(!state.withdraw(&at(""), &[], false) && is_woken(&state));
        let mut state = with_waiting(Pod::default(), &[Plugin::NodeResourcesFit]);
        assume(&mut state);
        state.count_pod(&at("b"));
        assert!(is_woken(&state));
    }

    #[tokio::test(start_paused = true)]
    async fn volumes_that_were_chosen_in_vain_are_free_for_others() {
        let using = |claims: &[&str]| {
            let claims = claims.iter().map(|claim| (*claim).to_owned()).collect();
            Pod { claims, ..Pod::default() }
        };
        let claim = Object::from_value(json!({"metadata": {"name": "other"}}), 1, &[]).unwrap();
        let chosen = AssumedVolume::new("v", &claim);
        for (claims, choices, expected) in [
            (vec![], vec![], false),
            (vec!["data"], vec![], true),
            // Without a volume, only the node for which one is provisioned was chosen.
            (vec!["other"], vec![], false),
            (vec!["other"], vec![chosen], true),
        ] {
            let mut state = with_waiting(using(&["data"]), &[Plugin::VolumeBinding]);
            state.withdraw(&using(&claims), &choices, false);
            assert_eq!(is_woken(&state), expected, "{claims:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_place_of_a_nominated_pod_is_free_for_others_once_it_goes() {
        for (priority, expected) in [(1, true), (2, false)] {
            let waiting = Pod { priority, ..Pod::default() };
            let mut state = with_waiting(waiting, &[Plugin::NodeResourcesFit]);
            let mut nominated = Pod { priority: 1, ..Pod::default() };
            nominated.meta.uid = "u".into();
            state.cluster.nominate(Arc::new(nominated), "a");
            state.pod_deleted("u");
            assert_eq!(is_woken(&state), expected, "pods of a higher priority did not wait for it");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn changes_of_a_node_wake_the_pods_that_are_nominated_to_it() {
        let pod = |uid: &str| {
            let mut pod = Pod { node: "a".into(), ..Pod::default() };
            pod.meta.uid = uid.into();
            Arc::new(pod)
        };
        // None of these changes helps against the plugin.
        let changes: [fn(&mut State); 3] = [
            |state| state.pod_deleted("victim"),
            |state| {
                let node = state.cluster.node("a").unwrap().0.clone();
                state.put_node(Node { unschedulable: true, ..node });
            },
            |state| state.remove_node("a"),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            for (nominated, expected) in [("b", false), ("a", true)] {
                let mut state = with_waiting(Pod::default(), &[Plugin::DynamicResources]);
                state.cluster.put_pod(pod("victim"));
                state.cluster.nominate(pod("waiting"), nominated);
                change(&mut state);
                assert_eq!(is_woken(&state), expected, "change {number}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_terminates_wakes_those_that_spread_from_it() {
        let selector = LabelSelector::parse("app=web").unwrap();
        let constraint = default_constraints(selector).swap_remove(0);
        let waiting = Pod { spread: vec![Spread { hard: true, ..constraint }], ..Pod::default() };
        let mut state = with_waiting(waiting, &[Plugin::PodTopologySpread]);
        let mut pod = Pod { node: "a".into(), ..Pod::default() };
        pod.meta.uid = "u".into();
        pod.meta.labels.insert("app".into(), "web".into());
        state.cluster.put_pod(Arc::new(pod.clone()));
        state.count_pod(&Arc::new(pod.clone()));
        assert!(!is_woken(&state));
        pod.meta.deletion_timestamp = Some("2026-05-01T12:00:00Z".into());
        state.count_pod(&Arc::new(pod));
        assert!(is_woken(&state));
    }

    #[tokio::test(start_paused = true)]
    async fn a_deleted_node_frees_the_claims_of_its_pods() {
        let mut state = with_waiting(Pod::default(), &[Plugin::VolumeRestrictions]);
        state.remove_node("a");
        assert!(is_woken(&state));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_wakes_the_pods_that_it_may_help() {
        let mut state = with_waiting(Pod::default(), &[Plugin::TaintToleration]);
        let node = |unschedulable: bool| Node { name: "b".into(), unschedulable, ..Node::default() };
        state.put_node(node(false));
        assert!(is_woken(&state));
        let mut state = with_waiting(Pod::default(), &[Plugin::NodeUnschedulable]);
        for (unschedulable, expected) in [(true, false), (true, false), (false, true)] {
            state.put_node(node(unschedulable));
            assert_eq!(is_woken(&state), expected);
        }
    }
}
