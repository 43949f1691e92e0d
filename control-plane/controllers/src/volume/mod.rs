//! Volume controllers: binding of claims to volumes, attaching volumes to nodes, protection of both while in use, claims of
//! ephemeral volumes, and local volumes. Other storage is created and deleted by external provisioners.

pub(crate) mod attach;
mod consumers;
pub(crate) mod ephemeral;
pub(crate) mod local;
mod plan;
pub(crate) mod protect;
#[cfg(test)]
mod tests;
mod unused;

use crate::Context;
use crate::reconcile::{record_events, work_with};
use crate::runtime::{CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, enqueue, enqueue_objects};
use consumers::{claims_of_waiting_pod, waiting_pods};
use plan::{ClaimAction, Event, FIRST_CONSUMER, VolumeAction};
use serde_json::Value;
use skep_client::{Client, ClientExt, Indexer, Informer, Recorder, Reference, Target, WriteOptions};
use skep_object::classes::newest_marked;
use skep_object::volume::DEFAULT_STORAGE_CLASS;
use skep_object::volume::matching::NodeRef;
use skep_object::well_known::{BIND_COMPLETED, SELECTED_NODE};
use skep_object::{Meta, Object, Status};
use skep_views::collections::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, STORAGE_CLASSES};
use skep_views::{
    ClaimObject, FromTree, Header, PersistentVolume, PersistentVolumeClaim, StorageClass, View, VolumeObject,
    VolumePhase,
};
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "persistent-volume-binder";
/// Delay before a volume is looked at again whose claim is not bound yet (`PVClaimBinderSyncPeriod`).
const UNBOUND_RETRY: Duration = Duration::from_secs(15);

/// Finds volumes by the namespace and name of their claim, and those without one by their class.
const VOLUMES_BY_CLAIM: Indexer = Indexer {
    name: "claim",
    terms: |volume, add| {
        let volume = PersistentVolume::of(volume);
        let claim = volume.spec.claim_ref.as_ref();
        add(claim.map_or(("", volume.class()), |claim| (&claim.namespace, &claim.name)));
    },
};

/// Finds unbound claims by their class.
const UNBOUND_CLAIMS: Indexer = Indexer {
    name: "unbound",
    terms: |claim, add| {
        let claim = PersistentVolumeClaim::of(claim);
        if claim.metadata.annotation(BIND_COMPLETED).is_none() {
            add(("", claim.class()));
        }
    },
};

/// Binds claims and volumes. There is one worker, and its informers must have seen all its writes, so that a volume is never
/// bound twice.
struct Binder {
    client: Arc<dyn Client>,
    claims: Informer,
    volumes: Informer,
    classes: Informer,
    nodes: Informer,
    pods: Informer,
    events: Recorder,
    queue: Queue,
    claim_writes: ObservedWrites,
    volume_writes: ObservedWrites,
}

/// All writes of one informer are recorded with the same key.
fn all() -> Key {
    Key::new("", "")
}

impl Binder {
    async fn reconcile(&self, key: Key) -> Outcome {
        if !self.claim_writes.observed(&all(), &self.claims)
            || !self.volume_writes.observed(&all(), &self.volumes)
        {
            return Ok(Some(CACHE_RETRY));
        }
        if key.namespace.is_empty() { self.volume(&key).await } else { self.claim(&key).await }
    }

    async fn write_claim(&self, target: &Target, claim: Value) -> Result<Value, Status> {
        let written = self.client.update(target, claim, &WriteOptions::default()).await?;
        self.claim_writes.record(&all(), written.revision());
        Ok(written.value())
    }

    async fn write_volume(&self, target: &Target, volume: Value) -> Result<Value, Status> {
        let written = self.client.update(target, volume, &WriteOptions::default()).await?;
        self.volume_writes.record(&all(), written.revision());
        Ok(written.value())
    }

    fn record(&self, kind: &str, about: &Object, Event(warning, reason, message): Event) {
        record_events(&self.events, &Reference::to("v1", kind, about), &[(warning, reason, message)]);
    }

    async fn claim(&self, key: &Key) -> Outcome {
        let Some(object) = self.claims.get(&key.namespace, &key.name) else { return Ok(None) };
        let view = PersistentVolumeClaim::of(&object);
        if object.meta().deleting() && view.metadata.annotation(BIND_COMPLETED).is_none() {
            return Ok(None);
        }
        let claim = object.value();
        let volumes = self.volumes_for(object.meta(), &view);
        let class = self.classes.get("", view.class()).map(|class| StorageClass::of(&class));
        let node = view.metadata.annotation(SELECTED_NODE).and_then(|name| self.nodes.get("", name));
        let node = node.as_ref().map(|node| NodeRef { name: &node.meta().name, labels: &node.meta().labels });
        let target = PERSISTENT_VOLUME_CLAIMS.item(&key.namespace, &key.name);
        match plan::claim_action(&claim, &volumes, class.as_deref(), node) {
            ClaimAction::Wait(event) => {
                let default = newest_marked(&self.classes.list(), DEFAULT_STORAGE_CLASS);
                if let Some(changed) = plan::with_default_class(&claim, default.as_deref()) {
                    // The class may have become the default after the claim was created.
                    self.write_claim(&target, changed).await?;
                } else if let Some(event) = event {
                    let event = match event.1 {
                        FIRST_CONSUMER => plan::wait_for_node(&waiting_pods(&self.pods, key)),
                        _ => event,
                    };
                    self.record("PersistentVolumeClaim", &object, event);
                }
            }
            ClaimAction::Provision(annotated, event) => {
                if annotated != claim {
                    self.write_claim(&target, annotated).await?;
                }
                self.record("PersistentVolumeClaim", &object, event);
            }
            ClaimAction::Lost(event) => {
                if view.status.phase != VolumePhase::Lost {
                    self.write_claim(&target.sub("status"), plan::lost_claim(claim)).await?;
                    self.record("PersistentVolumeClaim", &object, event);
                }
            }
            ClaimAction::Bind(volume) => self.bind(&target, claim, volume).await?,
        }
        Ok(None)
    }

    /// The volumes that matter for a claim: the one that its spec names, or else those that it may get.
    fn volumes_for(&self, claim: &Meta, view: &PersistentVolumeClaim) -> Vec<Value> {
        let name = &view.spec.volume_name;
        if !name.is_empty() {
            return self.volumes.get("", name).iter().map(|volume| volume.value()).collect();
        }
        // Free ones first, so that a volume that is reserved for the claim in between is not missed.
        let mut all = self.volumes.indexed("", &VOLUMES_BY_CLAIM, ("", view.class()));
        all.extend(self.volumes.indexed("", &VOLUMES_BY_CLAIM, (&claim.namespace, &claim.name)));
        all.iter().filter(|volume| plan::may_bind(volume, claim)).map(|volume| volume.value()).collect()
    }

    /// Binds in four writes; after an interruption the next reconcile continues.
    async fn bind(&self, target: &Target, claim: Value, volume: Value) -> Result<(), Status> {
        let name = Header::from_tree(&volume).metadata.name;
        let volume_target = PERSISTENT_VOLUMES.object(&*name);
        let bound = plan::bound_volume(&volume, &claim);
        let volume = match bound == volume {
            true => volume,
            false => self.write_volume(&volume_target, bound).await?,
        };
        if PersistentVolume::from_tree(&volume).phase != VolumePhase::Bound {
            self.phase(&volume_target, volume.clone(), VolumePhase::Bound, None).await?;
        }
        let bound = plan::bound_claim(&claim, &name);
        let mut claim = match bound == claim {
            true => claim,
            false => self.write_claim(target, bound).await?,
        };
        let status = plan::bound_status(&claim, &volume);
        if claim.get("status") != Some(&status) {
            claim["status"] = status;
            self.write_claim(&target.sub("status"), claim).await?;
        }
        Ok(())
    }

    async fn phase(
        &self,
        target: &Target,
        mut volume: Value,
        phase: VolumePhase,
        event: Option<&Event>,
    ) -> Result<(), Status> {
        let status = &mut volume["status"];
        status["phase"] = phase.as_str().into();
        if let Some(event) = event {
            status["message"] = event.2.as_str().into();
        } else if let Some(status) = status.as_object_mut() {
            // It was about the phase before.
            status.remove("message");
        }
        self.write_volume(&target.sub("status"), volume).await.map(drop)
    }

    async fn volume(&self, key: &Key) -> Outcome {
        let Some(object) = self.volumes.get("", &key.name) else { return Ok(None) };
        let volume = VolumeObject::new(object.clone());
        let (namespace, name, uid) = volume.claim();
        let mut claim = self.claims.get(namespace, name);
        if !uid.is_empty() && claim.as_ref().is_none_or(|claim| &*claim.meta().uid != uid) {
            // The informer may be outdated, so only the API decides whether the claim exists.
            claim = self.client.find(&PERSISTENT_VOLUME_CLAIMS.item(namespace, name)).await?;
        }
        let target = PERSISTENT_VOLUMES.object(&*key.name);
        match plan::volume_action(&volume, claim.clone().map(ClaimObject::new).as_ref()) {
            VolumeAction::None => {
                if !name.is_empty() {
                    self.queue.add(Key::new(namespace, name));
                }
                if !matches!(volume.phase, VolumePhase::Released | VolumePhase::Failed) {
                    // The claim does not name the volume yet. If it is deleted before it does, no event leads here.
                    return Ok(Some(UNBOUND_RETRY));
                }
            }
            VolumeAction::Phase(phase, event) => {
                if volume.phase != phase {
                    self.phase(&target, object.value(), phase, event.as_ref()).await?;
                    if phase == VolumePhase::Released {
                        return Ok(Some(CACHE_RETRY));
                    }
                }
                if let Some(event) = event {
                    self.record("PersistentVolume", &object, event);
                }
            }
            VolumeAction::Unbind(free) => {
                if free != object.value() {
                    self.write_volume(&target, free).await?;
                }
            }
            VolumeAction::Mismatch([of_volume, of_claim]) => {
                self.record("PersistentVolume", &object, of_volume);
                if let Some(claim) = &claim {
                    self.record("PersistentVolumeClaim", claim, of_claim);
                }
                return Ok(Some(UNBOUND_RETRY));
            }
        }
        Ok(None)
    }
}

/// Says that the driver of a volume has to enlarge it.
fn report_expansion(events: &Recorder, change: &skep_client::Change) {
    if let (Some(old), Some(new)) = (&change.old, &change.new)
        && plan::is_enlarged(&PersistentVolumeClaim::of(old), &PersistentVolumeClaim::of(new))
    {
        let about = Reference::to("v1", "PersistentVolumeClaim", new);
        events.normal(&about, "ExternalExpanding", "waiting for an external controller to expand this PVC");
    }
}

fn versions(change: &skep_client::Change) -> impl Iterator<Item = &Arc<Object>> {
    [&change.old, &change.new].into_iter().flatten()
}

/// Unbound claims of a class.
fn pending(claims: &Informer, class: &str) -> Vec<Key> {
    claims.all_indexed(&UNBOUND_CLAIMS, ("", class)).iter().map(|claim| Key::of(claim)).collect()
}

pub(crate) fn start(context: &Context) {
    let client = context.client(NAME);
    let queue = Queue::default();
    let expansions = Recorder::start(client.clone(), "volume_expand", "");
    let binder = Arc::new(Binder {
        claims: context.informers.of(&PERSISTENT_VOLUME_CLAIMS),
        volumes: context.informers.of(&PERSISTENT_VOLUMES),
        classes: context.informers.of(&STORAGE_CLASSES),
        nodes: context.informers.nodes.clone(),
        pods: context.informers.pods.clone(),
        events: Recorder::start(client.clone(), "persistentvolume-controller", ""),
        queue: queue.clone(),
        claim_writes: ObservedWrites::default(),
        volume_writes: ObservedWrites::default(),
        client,
    });
    enqueue_objects(&binder.claims, &queue);
    enqueue(&binder.claims, &queue, |change| {
        let named =
            versions(change).map(|claim| Key::new("", &PersistentVolumeClaim::of(claim).spec.volume_name));
        named.filter(|key| !key.name.is_empty()).collect()
    });
    binder.claims.add_event_handler(move |change| report_expansion(&expansions, change));
    enqueue_objects(&binder.volumes, &queue);
    let all_claims = binder.claims.clone();
    enqueue(&binder.volumes, &queue, move |change| {
        let mut keys = Vec::new();
        for volume in versions(change) {
            let volume = PersistentVolume::of(volume);
            let (namespace, name, _) = volume.claim();
            if !name.is_empty() {
                keys.push(Key::new(namespace, name));
            } else if volume.phase == VolumePhase::Available {
                keys.extend(pending(&all_claims, volume.class()));
            }
        }
        keys
    });
    enqueue(&binder.pods, &queue, claims_of_waiting_pod);
    let all_claims = binder.claims.clone();
    enqueue(&binder.classes, &queue, move |change| {
        // Claims without a class may get this one.
        let classes = change.new.iter().flat_map(|class| [&*class.meta().name, ""]);
        classes.flat_map(|class| pending(&all_claims, class)).collect()
    });
    let informers = [binder.claims.clone(), binder.volumes.clone(), binder.classes.clone()];
    let queue_of_work = queue.clone();
    // Binding needs complete informers.
    tokio::spawn(async move {
        for informer in &informers {
            informer.synced().await;
        }
        work_with(NAME, &queue_of_work, 1, &binder, |it, key| async move { it.reconcile(key).await });
    });
}
