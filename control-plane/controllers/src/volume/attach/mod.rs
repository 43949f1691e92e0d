//! The attach-detach controller: creates a VolumeAttachment for each CSI volume that a pod needs on its node, and deletes it when the
//! node does not use the volume any more. The CSI driver attaches and detaches.

mod index;
mod model;
mod plan;
mod state;
#[cfg(test)]
mod tests;

use crate::Context;
use crate::index::Index;
use crate::reconcile::work_with;
use crate::runtime::{Key, Outcome, Queue};
use index::VolumeNames;
use model::{Attachment, User, Volume};
use parking_lot::Mutex;
use plan::{Node, Plan, VolumeUse, multi_attach_error, plan};
use serde_json::{Value, json};
use skep_client::{Change, Client, ClientExt, DeleteOptions, Informer, Patch, Recorder, WriteOptions};
use skep_object::well_known::{CONTROLLER_MANAGED_ATTACH, OUT_OF_SERVICE};
use skep_object::{Object, Status};
use skep_views::collections::{
    CSI_DRIVERS, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, VOLUME_ATTACHMENTS,
};
use skep_views::{CsiDriver, PersistentVolume, PersistentVolumeClaim, View, VolumePhase};
use state::{AttachAttempt, State};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const NAME: &str = "attachdetach-controller";
const FAILED: &str = "FailedAttachVolume";
/// How long a driver may take to attach a volume before that is reported.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay before claims that are not bound are looked up again (`DesiredStateOfWorldPopulatorLoopSleepPeriod`).
const UNBOUND_RETRY: Duration = Duration::from_secs(60);

struct Controller {
    client: Arc<dyn Client>,
    pods: Informer,
    nodes: Informer,
    claims: Informer,
    volumes: Informer,
    volume_names: Index<VolumeNames>,
    drivers: Informer,
    attachments: Informer,
    events: Recorder,
    state: Mutex<State>,
    queue: Queue,
}

impl Controller {
    fn add_node(&self, node: &str) {
        if !node.is_empty() {
            self.queue.add(Key::new("", node));
        }
    }

    fn pod_changed(&self, change: &Change) {
        let Some(latest) = change.latest() else { return };
        let user = change.new.as_ref().and_then(|pod| User::read(pod));
        let nodes = self.state.lock().users.set(&Key::of(latest), user);
        nodes.iter().for_each(|node| self.add_node(node));
    }

    /// Only claims that have become bound matter.
    fn claim_changed(&self, change: &Change) {
        let bound = |claim: &Option<Arc<Object>>| {
            claim
                .as_ref()
                .is_some_and(|claim| PersistentVolumeClaim::of(claim).status.phase == VolumePhase::Bound)
        };
        if let Some(claim) = change.new.as_ref().filter(|_| bound(&change.new) && !bound(&change.old)) {
            let nodes = self.state.lock().users.nodes_of(&Key::of(claim));
            nodes.iter().for_each(|node| self.add_node(node));
        }
    }

    fn node_changed(&self, change: &Change) {
        let Some(latest) = change.latest() else { return };
        let name = &latest.meta().name;
        let read = |version: &Option<Arc<Object>>| {
            version.as_ref().map(|object| {
                let Node { managed, ready, out_of_service, attached, in_use, .. } =
                    read_node(name, Some(object));
                (managed, ready, out_of_service, attached, in_use)
            })
        };
        if read(&change.old) != read(&change.new) {
            self.add_node(name);
        }
    }

    /// The volumes of a new driver may have to be attached from now on, or no longer. Its deletion changes nothing yet, since an upgrade
    /// creates it again at once.
    fn driver_changed(&self, change: &Change) {
        let attaches = |driver: &Option<Arc<Object>>| driver.as_deref().map(requires_attachment);
        if change.new.is_some() && attaches(&change.old) != attaches(&change.new) {
            let nodes = self.state.lock().users.nodes();
            nodes.iter().for_each(|node| self.add_node(node));
        }
    }

    fn attachment_changed(&self, change: &Change) {
        let Some(latest) = change.latest() else { return };
        let new = change.new.as_ref().and_then(|object| Attachment::read(object));
        let nodes = self.state.lock().set_attachment(&latest.meta().name, new);
        nodes.iter().for_each(|node| self.add_node(node));
    }

    /// Records the response to a request, or the informer's version if that is newer: its change may have been handled already.
    fn record(&self, response: &Arc<Object>) {
        let name = &response.meta().name;
        // Locked first, so that later changes are handled afterwards.
        let mut state = self.state.lock();
        let latest = if self.attachments.reached() < response.revision() {
            Some(response.clone())
        } else {
            self.attachments.get("", name)
        };
        let nodes = state.set_attachment(name, latest.and_then(|object| Attachment::read(&object)));
        drop(state);
        nodes.iter().for_each(|node| self.add_node(node));
    }

    /// The volume of a pod's claim; `None` if the claim is not bound.
    fn volume_of(&self, user: &User, claim: &model::PodClaim) -> Option<Arc<Object>> {
        let object = self.claims.get(&user.pod.namespace, &claim.name)?;
        let owned = object.meta().controller().is_some_and(|owner| *owner.uid == *user.pod.uid);
        let view = PersistentVolumeClaim::of(&object);
        if view.status.phase != VolumePhase::Bound || (claim.ephemeral && !owned) {
            return None;
        }
        let volume = self.volumes.get("", &view.spec.volume_name)?;
        let is_bound = PersistentVolume::of(&volume).claim().2 == &*object.meta().uid;
        is_bound.then_some(volume)
    }

    /// The volume that was attached to a node for a pod's claim. It stays while the pod runs, even if the claim cannot be looked up.
    fn attached_volume(&self, node: &str, user: &User, claim: &model::PodClaim) -> Option<Arc<Object>> {
        let attached = self.state.lock().attachments.on(node);
        let mut volumes = attached.values().filter_map(|at| self.volumes.get("", &at.volume));
        volumes.find(|volume| {
            let volume = PersistentVolume::of(volume);
            let (namespace, name, _) = volume.claim();
            namespace == user.pod.namespace && name == claim.name
        })
    }

    /// Whether the driver's volumes are attached before they are mounted.
    fn attaches(&self, driver: &str) -> bool {
        self.drivers.get("", driver).is_none_or(|driver| requires_attachment(&driver))
    }

    /// A node, without the mounted volumes that need no attachment any more. Its agent reports these until their pods end.
    fn node(&self, name: &str, object: Option<&Arc<Object>>) -> Node {
        let mut node = read_node(name, object);
        node.in_use.retain(|volume| model::driver_of(volume).is_none_or(|driver| self.attaches(driver)));
        node
    }

    /// The volumes that pods on a node need, by the names of their attachments, and whether all claims are bound.
    fn wanted(&self, node: &str) -> (BTreeMap<String, VolumeUse>, bool) {
        let users = self.state.lock().users.on(node);
        let (mut wanted, mut complete) = (BTreeMap::<String, VolumeUse>::new(), true);
        for (user, claim) in users.iter().flat_map(|user| user.claims.iter().map(move |claim| (user, claim)))
        {
            let bound = self.volume_of(user, claim);
            complete &= bound.is_some();
            let Some(volume) = bound.or_else(|| self.attached_volume(node, user, claim)) else { continue };
            let Some(volume) = Volume::read(&volume).filter(|volume| self.attaches(&volume.driver)) else {
                continue;
            };
            let entry = wanted.entry(volume.attachment(node));
            entry.or_insert_with(|| VolumeUse { volume, pods: Vec::new() }).pods.push(user.pod.clone());
        }
        (wanted, complete)
    }

    /// Plans with the state of this moment.
    fn plan(&self, node: &Node, wanted: &BTreeMap<String, VolumeUse>) -> Plan {
        let now = Instant::now();
        let mut state = self.state.lock();
        let present = state.attachments.on(&node.name);
        let mut timed = BTreeMap::new();
        for (name, attachment) in present {
            if wanted.contains_key(&name) {
                state.unused.remove(&name);
            }
            let unused = match wanted.contains_key(&name) {
                true => Duration::ZERO,
                false => now.duration_since(*state.unused.entry(name.clone()).or_insert(now)),
            };
            timed.insert(name, (attachment, unused));
        }
        plan(node, wanted, &timed, |unique_name| {
            let names = self.volume_names.read(|names| names.of(unique_name));
            names.iter().flat_map(|name| state.attachments.nodes_of(name)).collect()
        })
    }

    async fn reconcile(&self, name: &str) -> Outcome {
        let node = self.node(name, self.nodes.get("", name).as_ref());
        let (wanted, complete) = self.wanted(name);
        let plan = self.plan(&node, &wanted);
        let target = NODES.object(name);
        if node.exists && plan.attached != node.attached {
            let attached = if plan.attached.is_empty() { Value::Null } else { plan.attached.clone().into() };
            let patch = Patch::Merge(json!({"status": {"volumesAttached": attached}}));
            self.client.patch(&target.sub("status"), &patch, &WriteOptions::default()).await?;
        }
        for detach in &plan.detach {
            if detach.verify {
                // The informer's copy may be older than the node's last report.
                let live = self.client.find(&target).await?;
                if self.node(name, live.as_ref()).uses(&detach.name) {
                    continue;
                }
            }
            self.detach(&detach.name).await?;
        }
        self.report_blocked(name, &plan, &wanted);
        let mut failed = None;
        for attachment in &plan.attach {
            if let Some(wanted) = wanted.get(attachment)
                && let Err(status) = self.attach(name, attachment, wanted).await
            {
                failed = Some(status);
            }
        }
        let delays = [plan.again, self.report_progress(&wanted), (!complete).then_some(UNBOUND_RETRY)];
        failed.map_or(Ok(delays.into_iter().flatten().min()), Err)
    }

    async fn detach(&self, name: &str) -> Result<(), Status> {
        match self.client.delete(&VOLUME_ATTACHMENTS.object(name), &DeleteOptions::default()).await {
            Ok(Some(object)) => self.record(&object),
            Err(status) if !status.is_not_found() => return Err(status),
            Ok(None) | Err(_) => {
                let nodes = self.state.lock().set_attachment(name, None);
                nodes.iter().for_each(|node| self.add_node(node));
            }
        }
        Ok(())
    }

    async fn attach(&self, node: &str, name: &str, wanted: &VolumeUse) -> Result<(), Status> {
        let volume = &wanted.volume;
        let body = json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttachment", "metadata": {"name": name},
            "spec": {"attacher": volume.driver, "nodeName": node, "source": {"persistentVolumeName": volume.name}},
        });
        match self.client.create(&VOLUME_ATTACHMENTS, body, &WriteOptions::default()).await {
            Ok(object) => {
                let pending = AttachAttempt { since: Instant::now(), error: String::new() };
                self.state.lock().pending.insert(name.to_owned(), pending);
                self.record(&object);
                Ok(())
            }
            // Until the informer has it, the volume would seem to be free for other nodes.
            Err(status) if status.is_already_exists() => {
                let found = self.client.find(&VOLUME_ATTACHMENTS.object(name)).await?;
                self.record(&found.ok_or(status)?);
                Ok(())
            }
            Err(status) => {
                self.attach_failed(wanted, &status.message);
                Err(status)
            }
        }
    }

    fn attach_failed(&self, wanted: &VolumeUse, why: &str) {
        for pod in &wanted.pods {
            let message = format!("AttachVolume.Attach failed for volume {:?} : {why}", wanted.volume.name);
            self.events.warning(pod, FAILED, message);
        }
    }

    /// Records events about attachments that succeeded, failed or take too long. Returns when to check them again.
    fn report_progress(&self, wanted: &BTreeMap<String, VolumeUse>) -> Option<Duration> {
        let mut next = None;
        for (name, wanted) in wanted {
            let mut state = self.state.lock();
            let Some(attachment) = state.attachments.get(name).cloned() else { continue };
            let Some(pending) = state.pending.get_mut(name) else { continue };
            if attachment.attached {
                state.pending.remove(name);
                drop(state);
                for pod in &wanted.pods {
                    let message =
                        format!("AttachVolume.Attach succeeded for volume {:?} ", wanted.volume.name);
                    self.events.normal(pod, "SuccessfulAttachVolume", message);
                }
                continue;
            }
            let mut error = None;
            if !attachment.error.is_empty() && attachment.error != pending.error {
                pending.error = attachment.error.clone();
                error = Some(attachment.error);
            } else if pending.since.elapsed() >= ATTACH_TIMEOUT {
                pending.since = Instant::now();
                error = Some(format!(
                    "timed out waiting for external-attacher of {} CSI driver to attach volume {}",
                    wanted.volume.driver, wanted.volume.handle
                ));
            }
            let left = ATTACH_TIMEOUT.saturating_sub(pending.since.elapsed());
            next = Some(next.map_or(left, |next: Duration| next.min(left)));
            drop(state);
            if let Some(why) = error {
                self.attach_failed(wanted, &why);
            }
        }
        next
    }

    /// Records an event for each volume that has newly been found to be attached to another node.
    fn report_blocked(&self, node: &str, plan: &Plan, wanted: &BTreeMap<String, VolumeUse>) {
        let names: HashSet<&str> = plan.blocked.iter().map(|(name, _)| name.as_str()).collect();
        self.state.lock().blocked.retain(|name, of| of != node || names.contains(name.as_str()));
        for (name, others) in &plan.blocked {
            let known = self.state.lock().blocked.insert(name.clone(), node.to_owned()).is_some();
            let Some(wanted) = wanted.get(name).filter(|_| !known) else { continue };
            let mut users = Vec::new();
            for other in others {
                let here = self.wanted(other).0.remove(&wanted.volume.attachment(other));
                users.extend(here.into_iter().flat_map(|wanted| wanted.pods));
            }
            for pod in &wanted.pods {
                self.events.warning(pod, FAILED, multi_attach_error(&wanted.volume.name, pod, &users));
            }
        }
    }
}

/// Reads `attachRequired` of a CSIDriver.
fn requires_attachment(driver: &Object) -> bool {
    CsiDriver::of(driver).spec.attaches()
}

/// Reads a Node, if it exists.
fn read_node(name: &str, object: Option<&Arc<Object>>) -> Node {
    let Some(object) = object else { return Node { name: name.to_owned(), ..Node::default() } };
    let view = skep_views::Node::of(object);
    Node {
        name: name.to_owned(),
        exists: true,
        managed: view.metadata.annotation(CONTROLLER_MANAGED_ATTACH).is_some(),
        ready: view.is_ready(),
        out_of_service: view.has_taint(OUT_OF_SERVICE),
        attached: view.status.volumes_attached.to_vec(),
        in_use: view.status.volumes_in_use.iter().map(ToString::to_string).collect(),
    }
}

/// Calls `handler` for each change of an informer.
fn on_change(informer: &Informer, controller: &Arc<Controller>, handler: fn(&Controller, &Change)) {
    let controller = controller.clone();
    informer.add_event_handler(move |change| handler(&controller, change));
}

/// Queues the nodes that changes affect.
fn follow_changes(controller: &Arc<Controller>) {
    on_change(&controller.attachments, controller, Controller::attachment_changed);
    on_change(&controller.pods, controller, Controller::pod_changed);
    on_change(&controller.nodes, controller, Controller::node_changed);
    on_change(&controller.claims, controller, Controller::claim_changed);
    on_change(&controller.drivers, controller, Controller::driver_changed);
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let (client, volumes) = (context.client(NAME), context.informers.of(&PERSISTENT_VOLUMES));
    let controller = Arc::new(Controller {
        pods: context.informers.pods.clone(),
        nodes: context.informers.nodes.clone(),
        claims: context.informers.of(&PERSISTENT_VOLUME_CLAIMS),
        volume_names: Index::follow(&volumes, VolumeNames::default(), VolumeNames::apply),
        volumes,
        drivers: context.informers.of(&CSI_DRIVERS),
        attachments: context.informers.of(&VOLUME_ATTACHMENTS),
        events: Recorder::start(client.clone(), NAME, ""),
        state: Mutex::default(),
        queue: Queue::default(),
        client,
    });
    tokio::spawn(async move {
        // With incomplete informers, volumes in use would be detached.
        let Controller { claims, volumes, drivers, attachments, .. } = &*controller;
        for informer in [claims, volumes, drivers, attachments] {
            informer.synced().await;
        }
        follow_changes(&controller);
        let queue = controller.queue.clone();
        // One worker, so that two nodes never attach the same volume at a time.
        work_with(NAME, &queue, 1, &controller, |it, key| async move { it.reconcile(&key.name).await });
    });
}
