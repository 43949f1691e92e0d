//! The StatefulSet controller: pods with a stable name, ordinal and claims, created and replaced in order.

mod claims;
mod model;
mod plan;

use crate::Context;
use crate::history::{History, Owner, Revision, Synced};
use crate::objects::reference;
use crate::podwriter::PodWriter;
use crate::reconcile::{StatusWriter, record_write, work_with};
use crate::runtime::{
    CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, enqueue, enqueue_controllers, enqueue_objects,
};
use claims::{Claim, OwnerChange, names};
use futures::future::join_all;
use jiff::Timestamp;
use model::{API_VERSION, KIND, Set, names_claim, parse_name, revision_of};
use plan::{Action, Input, Plan, Version, plan};
use serde_json::{Value, json};
use skep_client::{Change, DeleteOptions, Indexer, Informer, Reference, WriteOptions, typed};
use skep_object::meta::OwnerReference;
use skep_object::{LabelSelector, Meta, Object, Status};
use skep_views::collections::{PERSISTENT_VOLUME_CLAIMS, PODS, STATEFUL_SETS};
use skep_views::{FromTree, Header, PodObject};
use std::collections::HashMap;
use std::sync::Arc;

const CONTROLLER: &str = "statefulset-controller";
const HASH_LABEL: &str = "controller.kubernetes.io/hash";
/// Maximum number of concurrent pod operations.
const BATCH_MAX: usize = 500;

/// Finds claims by their name without the ordinal.
const CLAIMS_BY_PREFIX: Indexer =
    Indexer { name: "name prefix", terms: |claim, add| add(("", without_ordinal(&claim.meta().name))) };

fn without_ordinal(name: &str) -> &str {
    name.rsplit_once('-').map_or("", |(prefix, _)| prefix)
}

struct Controller {
    sets: Informer,
    pods: Informer,
    claims: Informer,
    history: History,
    writer: PodWriter,
    status: StatusWriter,
    claim_writes: ObservedWrites,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let client = context.client(CONTROLLER);
    let controller = Arc::new(Controller {
        status: StatusWriter::new(client.clone(), STATEFUL_SETS),
        sets: context.informers.of(&STATEFUL_SETS),
        pods: context.informers.pods.clone(),
        claims: context.informers.of(&PERSISTENT_VOLUME_CLAIMS),
        history: History::new(client.clone(), context),
        writer: PodWriter::new(client, CONTROLLER),
        claim_writes: ObservedWrites::default(),
    });
    let queue = Queue::default();
    enqueue_objects(&controller.sets, &queue);
    enqueue_controllers(&controller.pods, &queue, KIND);
    let all = controller.sets.clone();
    // A pod without a controller may be adopted by the set in its name.
    enqueue(&controller.pods, &queue, move |change| {
        let orphan = change.new.as_ref().filter(|pod| pod.meta().controller().is_none());
        let set = orphan.and_then(|pod| {
            let (name, _) = parse_name(&pod.meta().name)?;
            all.get(&pod.meta().namespace, name)
        });
        set.map(|set| Key::of(&set)).into_iter().collect()
    });
    let all = controller.sets.clone();
    enqueue(&controller.claims, &queue, move |change| waiting_for_claim(change, &all));
    work_with("statefulset", &queue, 5, &controller, |it, key| async move { it.reconcile(&key).await });
}

/// The sets that may wait for the end of a claim that was deleted now. A new pod gets a new claim instead.
fn waiting_for_claim(change: &Change, sets: &Informer) -> Vec<Key> {
    let Some(old) = &change.old else { return Vec::new() };
    let claim = old.meta();
    if change.new.as_ref().is_some_and(|new| new.meta().uid == claim.uid) {
        return Vec::new();
    }
    let near = sets.namespace(&claim.namespace);
    near.iter().filter(|set| names_claim(&set.meta().name, &claim.name)).map(|set| Key::of(set)).collect()
}

impl Controller {
    fn seen(&self, key: &Key) -> bool {
        self.writer.writes.observed(key, &self.pods)
            && self.status.writes.observed(key, &self.sets)
            && self.claim_writes.observed(key, &self.claims)
            && self.history.observed(key)
    }

    async fn reconcile(&self, key: &Key) -> Outcome {
        if !self.seen(key) {
            return Ok(Some(CACHE_RETRY));
        }
        let Some(object) = self.sets.get(&key.namespace, &key.name) else { return Ok(None) };
        let set: Set = typed::decode(&object)?;
        let Some(selector) = LabelSelector::from_structure(Some(&set.spec.selector)) else {
            return Ok(None);
        };
        let meta = object.meta();
        let pods = PodObject::all(self.pods.claimable(meta, &selector));
        let matches = |pod: &Meta| {
            let member = parse_name(&pod.name).is_some_and(|(set, _)| *set == *meta.name);
            member && selector.matches(&pod.labels)
        };
        let pods = self.writer.claim(key, meta, &set.owner(), pods, matches).await?;
        let owner = Owner {
            api_version: API_VERSION,
            kind: KIND,
            object: &object,
            hash_label: HASH_LABEL,
            selector: &selector,
            template: &set.spec.template,
            collisions: set.status.collision_count,
        };
        let synced = self.history.sync(key, &owner).await?;
        let version =
            |revision: &Revision| Version { name: revision.name().to_owned(), template: revision.template() };
        let update = version(&synced.update);
        let known = synced.others.iter().find(|r| r.name() == set.status.current_revision);
        let current = version(known.unwrap_or(&synced.update));
        let plan = plan(&Input {
            set: &set,
            current: &current,
            update: &update,
            collisions: synced.collisions,
            pods: &pods,
            claims: &self.known_claims(&set),
            now: Timestamp::now(),
        });
        let result = self.apply_plan(key, &object, &plan).await;
        if plan.status != set.status {
            self.status.replace(key, object.value(), plan.status.value()).await?;
        }
        let live: Vec<&str> = pods.iter().map(revision_of).chain([&*current.name]).collect();
        self.history.delete(key, &revisions_to_delete(&set, &synced, &live)).await?;
        result.map(|()| plan.requeue_after)
    }

    /// The claims of all ordinals by name. Only the name says that a claim belongs to the set.
    fn known_claims(&self, set: &Set) -> HashMap<String, Claim> {
        let namespace = &set.metadata.namespace;
        set.claim_names(0)
            .flat_map(|(name, _)| {
                self.claims.indexed(namespace, &CLAIMS_BY_PREFIX, ("", without_ordinal(&name)))
            })
            .map(|claim| {
                let meta = claim.meta();
                let known = Claim { owners: meta.owner_references.clone(), deleting: meta.deleting() };
                (meta.name.to_string(), known)
            })
            .collect()
    }

    /// Executes the phases in order; the tasks of a phase run in batches of doubling size.
    async fn apply_plan(&self, key: &Key, object: &Object, plan: &Plan) -> Result<(), Status> {
        let about = reference(API_VERSION, KIND, object);
        for phase in &plan.phases {
            let (mut left, mut batch) = (phase.as_slice(), 1);
            while !left.is_empty() {
                let (now, later) = left.split_at(batch.min(left.len()));
                let tasks = now.iter().map(|task| self.perform(key, &about, task));
                join_all(tasks).await.into_iter().collect::<Result<(), Status>>()?;
                left = later;
                batch = (batch * 2).min(BATCH_MAX);
            }
        }
        Ok(())
    }

    async fn perform(&self, key: &Key, about: &Reference, task: &[Action]) -> Result<(), Status> {
        for action in task {
            self.execute(key, about, action).await?;
        }
        Ok(())
    }

    async fn execute(&self, key: &Key, about: &Reference, action: &Action) -> Result<(), Status> {
        let (client, options) = (&self.writer.client, WriteOptions::default());
        match action {
            Action::Claim { pod, body } => {
                let within = PERSISTENT_VOLUME_CLAIMS.within(&*key.namespace);
                let created = client.create(&within, body.clone(), &options).await;
                let name = Header::from_tree(body).metadata.name;
                let what = format!("Claim {name} Pod {pod}");
                match created {
                    Ok(claim) => {
                        self.claim_writes.record(key, claim.revision());
                        let message = format!("Create {what} in StatefulSet {} success", key.name);
                        self.writer.events.normal(about, "SuccessfulCreate", message);
                        Ok(())
                    }
                    Err(status) if status.is_already_exists() => Ok(()),
                    Err(status) => {
                        let what = format!("Create Claim {name} for Pod {pod} in StatefulSet {}", key.name);
                        let message = format!("{what} failed error: {status}");
                        self.writer.events.warning(about, "FailedCreate", message);
                        Err(status)
                    }
                }
            }
            Action::ChangeOwner(change) => self.change_owner(key, about, change).await,
            Action::Create { pod, body } => {
                let within = PODS.within(&*key.namespace);
                let created = client.create(&within, body.clone(), &options).await;
                let done = created.map(|made| self.writer.writes.record(key, made.revision()));
                match done {
                    Err(status) if status.is_already_exists() => Err(status),
                    done => {
                        self.record(key, about, ["SuccessfulCreate", "FailedCreate", "Create"], pod, done)
                    }
                }
            }
            Action::RestoreLabels { pod, labels } => {
                let done = self.writer.patch(key, pod, json!({"metadata": {"labels": labels}})).await;
                self.record(key, about, ["SuccessfulUpdate", "FailedUpdate", "Update"], pod, done)
            }
            Action::Delete { pod } => {
                let target = PODS.item(&key.namespace, pod);
                let done = match client.delete(&target, &DeleteOptions::default()).await {
                    Ok(left) => {
                        if let Some(left) = left {
                            self.writer.writes.record(key, left.revision());
                        }
                        Ok(())
                    }
                    // Deleted earlier, with an event.
                    Err(status) if status.is_not_found() => return Ok(()),
                    Err(status) => Err(status),
                };
                self.record(key, about, ["SuccessfulDelete", "FailedDelete", "Delete"], pod, done)
            }
            Action::Blocked { pod, is_new: true, why } => {
                let done = Err(Status::internal(why));
                self.record(key, about, ["SuccessfulCreate", "FailedCreate", "Create"], pod, done)
            }
            // Nothing has failed: the pod exists, and gets new claims once these are gone.
            Action::Blocked { is_new: false, why, .. } => Err(Status::internal(why)),
        }
    }

    /// Records an event about a pod operation.
    fn record(
        &self,
        key: &Key,
        about: &Reference,
        [good, bad, verb]: [&'static str; 3],
        pod: &str,
        done: Result<(), Status>,
    ) -> Result<(), Status> {
        let what = format!("{verb} Pod {pod} in StatefulSet {}", key.name);
        match &done {
            Ok(()) => self.writer.events.normal(about, good, format!("{what} successful")),
            Err(status) => {
                self.writer.events.warning(about, bad, format!("{what} failed error: {status}"));
            }
        }
        done
    }

    async fn change_owner(&self, key: &Key, about: &Reference, change: &OwnerChange) -> Result<(), Status> {
        let Some(claim) = self.claims.get(&key.namespace, &change.claim) else { return Ok(()) };
        if change.conflict {
            let message = format!(
                "PersistentVolumeClaim {} has a conflicting OwnerReference that acts as a manging controller, \
                 the retention policy is ignored for this claim",
                change.claim
            );
            self.writer.events.warning(about, "ConflictingController", message);
        }
        let mut tree = claim.value();
        let ours = |owner: &Value| {
            serde_json::from_value::<OwnerReference>(owner.clone())
                .is_ok_and(|o| names(&o, API_VERSION, KIND, &key.name) || names(&o, "v1", "Pod", &change.pod))
        };
        let mut owners = tree["metadata"]["ownerReferences"].as_array().cloned().unwrap_or_default();
        owners.retain(|owner| !ours(owner));
        owners.extend(change.owner.clone());
        tree["metadata"]["ownerReferences"] = owners.into();
        let target = PERSISTENT_VOLUME_CLAIMS.item(&key.namespace, &change.claim);
        record_write(
            &self.claim_writes,
            key,
            self.writer.client.update(&target, tree, &WriteOptions::default()).await,
        )
    }
}

/// The oldest revisions beyond the limit that no pod uses.
fn revisions_to_delete(set: &Set, synced: &Synced, live: &[&str]) -> Vec<String> {
    let Ok(limit) = usize::try_from(set.spec.revision_history_limit.unwrap_or(10)) else {
        return Vec::new();
    };
    let past = synced.others.iter().map(Revision::name).filter(|name| !live.contains(name));
    let past: Vec<String> = past.map(str::to_owned).collect();
    past[..past.len().saturating_sub(limit)].to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;

    #[tokio::test]
    async fn a_deleted_claim_wakes_the_set_whose_new_pod_waits_for_its_end() {
        let api = Api::start();
        for (name, namespace) in [("web", "d"), ("b-web", "d"), ("eb", "d"), ("web", "e")] {
            api.put("sets", json!({"metadata": {"name": name, "namespace": namespace}}));
        }
        let sets = api.informer("sets").await;
        let claim = |name: &str, uid: &str| {
            let metadata = json!({"name": name, "namespace": "d", "uid": uid});
            Some(Arc::new(Object::from_value(json!({"metadata": metadata}), 1, &[]).unwrap()))
        };
        let woken = |old: Option<Arc<Object>>, new: Option<Arc<Object>>| {
            let keys = waiting_for_claim(&Change { old, new }, &sets);
            keys.into_iter().map(|key| key.name).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(woken(claim("data-web-1", "a"), None), "web");
        // The template may be called "data" or "data-b".
        assert_eq!(woken(claim("data-b-web-1", "a"), None), "b-web web");
        assert_eq!(woken(claim("data-web", "a"), None), "");
        assert_eq!(woken(claim("data-web-1", "a"), claim("data-web-1", "b")), "web", "replaced");
        assert_eq!(woken(claim("data-web-1", "a"), claim("data-web-1", "a")), "");
        assert_eq!(woken(None, claim("data-web-1", "a")), "");
    }
}
