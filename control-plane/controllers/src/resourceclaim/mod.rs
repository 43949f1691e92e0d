//! ResourceClaims of pods (KEP-4381): creates those from templates, ends their use with the pods, and deletes what was created for a pod
//! that has ended.

pub(crate) mod eviction;
mod plan;
mod rules;
mod taints;

use crate::Context;
use crate::reconcile::{ignore_missing, work_with};
use crate::runtime::{CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, enqueue, enqueue_objects};
use serde_json::json;
use skep_client::{
    Change, Client, ClientExt, DeleteOptions, Indexer, Informer, Patch, Recorder, Reference, WriteOptions,
};
use skep_object::device_claims::{PodClaim, allocation, has_room, pod_claims, users};
use skep_object::{Object, Status};
use skep_views::collections::{PODS, RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS};
use skep_views::{FromTree, Header, Pod, View};
use std::sync::Arc;

/// Name of the service account.
const NAME: &str = "resource-claim-controller";

struct Controller {
    client: Arc<dyn Client>,
    pods: Informer,
    claims: Informer,
    templates: Informer,
    events: Recorder,
    /// Claims that were created for a pod.
    writes: ObservedWrites,
}

/// The claims of a pod.
fn claims_of(pod: &Object) -> Vec<PodClaim> {
    let pod = pod.value();
    pod_claims(&pod["spec"], &pod["status"])
}

impl Controller {
    /// Creates the missing claims of a pod, and reserves claims for one that was bound without the scheduler.
    async fn reconcile_pod(&self, key: Key) -> Outcome {
        // Without all claims, those of a pod would seem to be missing.
        self.claims.synced().await;
        self.templates.synced().await;
        let Some(pod) = self.pods.get(&key.namespace, &key.name).filter(|pod| !pod.meta().deleting()) else {
            return Ok(None);
        };
        if !self.writes.observed(&key, &self.claims) {
            return Ok(Some(CACHE_RETRY));
        }
        // Its claims are deleted, and must not be created again.
        if plan::is_done(&pod) {
            return Ok(None);
        }
        let mut created = Vec::new();
        let entries = claims_of(&pod);
        for entry in &entries {
            match self.missing_claim(&key, &pod, entry).await {
                Ok(name) => {
                    created.extend(name.map(|name| json!({"name": entry.entry, "resourceClaimName": name})));
                }
                Err(status) => {
                    let message = format!("PodResourceClaim {}: {status}", entry.entry);
                    let about = Reference::to("v1", "Pod", &pod);
                    self.events.warning(&about, "FailedResourceClaimCreation", message);
                    return Err(status);
                }
            }
        }
        if !created.is_empty() {
            let patch =
                json!({"metadata": {"uid": pod.meta().uid}, "status": {"resourceClaimStatuses": created}});
            let target = PODS.item(&key.namespace, &key.name).sub("status");
            self.client.patch(&target, &Patch::Strategic(patch), &WriteOptions::default()).await?;
            return Ok(None);
        }
        if !Pod::of(&pod).spec.node_name.is_empty() {
            for name in entries.into_iter().filter_map(|entry| entry.claim) {
                self.reserve(&pod, &name).await?;
            }
        }
        Ok(None)
    }

    /// The name of a claim that the pod's status lacks, created if necessary; `None` if the pod knows its claim.
    async fn missing_claim(
        &self,
        key: &Key,
        pod: &Object,
        entry: &PodClaim,
    ) -> Result<Option<String>, Status> {
        let uid = &pod.meta().uid;
        let is_own = |claim: &Object| claim.meta().controller().is_some_and(|owner| owner.uid == *uid);
        let Some(template) = &entry.template else { return Ok(None) };
        let known = entry.claim.as_ref().and_then(|name| self.claims.get(&key.namespace, name));
        let is_unneeded = entry.claim.is_none() && !entry.is_missing;
        if is_unneeded || known.is_some_and(|claim| is_own(&claim)) {
            return Ok(None);
        }
        // An earlier attempt may have created it without telling the pod.
        let is_for_entry = |claim: &Object| {
            Header::decode(claim).metadata.annotations.get(plan::ENTRY) == Some(&*entry.entry)
        };
        let mut all = self.claims.controlled(&key.namespace, uid).into_iter();
        if let Some(found) = all.find(|claim| is_for_entry(claim)) {
            return Ok(Some(found.meta().name.to_string()));
        }
        let template = self.templates.get(&key.namespace, template).ok_or_else(|| {
            Status::unavailable(format!("resource claim template {template:?} not found; create it"))
        })?;
        let claim = plan::claim_from(&template.value(), pod.meta(), &entry.entry);
        let collection = RESOURCE_CLAIMS.within(&*key.namespace);
        let created = self.client.create(&collection, claim, &WriteOptions::default()).await?;
        self.writes.record(key, created.revision());
        Ok(Some(created.meta().name.to_string()))
    }

    async fn reserve(&self, pod: &Object, name: &str) -> Result<(), Status> {
        let (namespace, meta) = (&pod.meta().namespace, pod.meta());
        let Some(claim) = self.claims.get(namespace, name) else { return Ok(()) };
        let mut claim = claim.value();
        if !plan::needs_reservation(&claim, &meta.uid) || !has_room(&claim) {
            return Ok(());
        }
        let mut reserved = users(&claim).to_vec();
        reserved.push(json!({"resource": "pods", "name": meta.name, "uid": meta.uid}));
        claim["status"]["reservedFor"] = reserved.into();
        let target = RESOURCE_CLAIMS.item(namespace, name).sub("status");
        self.client.update(&target, claim, &WriteOptions::default()).await.map(drop)
    }

    /// Whether the user of a claim is a pod that does not need it any more.
    async fn is_gone(&self, namespace: &str, user: &skep_views::Reference) -> Result<bool, Status> {
        if user.resource != "pods" || !user.api_group.is_empty() {
            return Ok(false);
        }
        let (name, uid) = (user.name.as_str(), user.uid.as_str());
        let pod = match self.pods.get(namespace, name) {
            Some(pod) => Some(pod),
            // The informer may not know it yet.
            None => self.client.find(&PODS.item(namespace, name)).await?,
        };
        Ok(pod.is_none_or(|pod| *pod.meta().uid != *uid || plan::is_done(&pod)))
    }

    /// Ends the use of a claim by pods that are gone, and deletes it if it was created for one that has ended.
    async fn reconcile_claim(&self, key: Key) -> Outcome {
        let Some(claim) = self.claims.get(&key.namespace, &key.name) else { return Ok(None) };
        let (target, options) = (RESOURCE_CLAIMS.item(&key.namespace, &key.name), WriteOptions::default());
        let mut tree = claim.value();
        let mut gone = Vec::new();
        for user in users(&tree) {
            let user = skep_views::Reference::from_tree(user);
            if self.is_gone(&key.namespace, &user).await? {
                gone.push(user.uid.to_string());
            }
        }
        let is_released = plan::release(&mut tree, &gone);
        if is_released {
            tree = self.client.update(&target.sub("status"), tree, &options).await?.value();
        }
        if plan::remove_finalizer(&mut tree, is_released) {
            self.client.update(&target, tree.clone(), &options).await?;
        }
        let owner = claim.meta().controller().filter(|owner| &*owner.kind == "Pod");
        let pod = owner.and_then(|owner| self.pods.get(&key.namespace, &owner.name).map(|pod| (owner, pod)));
        // Without the pod, the garbage collector deletes the claim.
        let is_obsolete = pod.is_some_and(|(owner, pod)| pod.meta().uid != owner.uid || plan::is_done(&pod));
        if is_obsolete && users(&tree).is_empty() && !claim.meta().deleting() {
            let uid = Some(claim.meta().uid.to_string());
            ignore_missing(
                self.client.delete(&target, &DeleteOptions { uid, ..DeleteOptions::default() }).await,
            )?;
        }
        Ok(None)
    }
}

/// Whether a pod has ResourceClaims.
fn has_claims(pod: &Object) -> bool {
    let pod = Pod::of(pod);
    !pod.spec.resource_claims.is_empty() || pod.status.extended_resource_claim_status.is_some()
}

/// The pods of a namespace that have ResourceClaims.
fn pods_with_claims(pods: &Informer, namespace: &str) -> Vec<Arc<Object>> {
    const WITH_CLAIMS: Indexer = Indexer {
        name: "resource claims",
        terms: |pod, add| {
            if has_claims(pod) {
                add(("", ""));
            }
        },
    };
    pods.indexed(namespace, &WITH_CLAIMS, ("", ""))
}

/// The claims of a pod that does not need them any more.
fn released_claims(change: &Change) -> Vec<Key> {
    let Some(pod) = change.latest().filter(|pod| has_claims(pod)) else { return Vec::new() };
    if change.new.is_some() && !plan::is_done(pod) {
        return Vec::new();
    }
    let names = claims_of(pod).into_iter().filter_map(|entry| entry.claim);
    names.map(|name| Key::new(&pod.meta().namespace, &name)).collect()
}

/// The pods that may have to be told about a claim, or reserve it.
fn affected_pods(change: &Change, pods: &Informer) -> Vec<Key> {
    let Some(claim) = change.latest() else { return Vec::new() };
    let namespace = &claim.meta().namespace;
    if let Some(owner) = claim.meta().controller().filter(|owner| &*owner.kind == "Pod") {
        return vec![Key::new(namespace, &owner.name)];
    }
    let has_devices = |claim: &Arc<Object>| allocation(&claim.value()).is_some();
    if !change.new.as_ref().is_some_and(has_devices) || change.old.as_ref().is_some_and(has_devices) {
        return Vec::new();
    }
    pods_with_claims(pods, namespace).iter().map(|pod| Key::of(pod)).collect()
}

/// The pods that may wait for a new template.
fn users_of_template(change: &Change, pods: &Informer) -> Vec<Key> {
    let Some(template) = change.new.as_ref().filter(|_| change.old.is_none()) else { return Vec::new() };
    let Key { namespace, name } = Key::of(template);
    let is_user = |pod: &Object| claims_of(pod).iter().any(|entry| entry.template.as_ref() == Some(&name));
    pods_with_claims(pods, &namespace).iter().filter(|pod| is_user(pod)).map(|pod| Key::of(pod)).collect()
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let client = context.client(NAME);
    let controller = Arc::new(Controller {
        events: Recorder::start(client.clone(), "resource_claim", ""),
        client,
        pods: context.informers.pods.clone(),
        claims: context.informers.of(&RESOURCE_CLAIMS),
        templates: context.informers.of(&RESOURCE_CLAIM_TEMPLATES),
        writes: ObservedWrites::default(),
    });
    let (of_pods, of_claims) = (Queue::default(), Queue::default());
    enqueue(&controller.pods, &of_pods, |change| {
        change.new.iter().filter(|pod| has_claims(pod)).map(|pod| Key::of(pod)).collect()
    });
    enqueue(&controller.pods, &of_claims, released_claims);
    enqueue_objects(&controller.claims, &of_claims);
    let pods = controller.pods.clone();
    enqueue(&controller.claims, &of_pods, move |change| affected_pods(change, &pods));
    let pods = controller.pods.clone();
    enqueue(&controller.templates, &of_pods, move |change| users_of_template(change, &pods));
    work_with(NAME, &of_pods, 2, &controller, |it, key| async move { it.reconcile_pod(key).await });
    work_with(NAME, &of_claims, 2, &controller, |it, key| async move { it.reconcile_claim(key).await });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::Value;

    fn pod(phase: &str, entries: Value) -> Arc<Object> {
        let tree = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"resourceClaims": entries},
            "status": {"phase": phase, "resourceClaimStatuses": [{"name": "own", "resourceClaimName": "p-own-x"}]}});
        Arc::new(Object::from_value(tree, 1, &[]).unwrap())
    }

    #[test]
    fn claims_are_checked_when_their_pod_ends_or_is_deleted() {
        let entries = json!([{"name": "own", "resourceClaimTemplateName": "t"}, {"name": "s", "resourceClaimName": "s"}]);
        let names = |old: Option<&str>, new: Option<&str>| -> Vec<String> {
            let version = |phase: Option<&str>| phase.map(|phase| pod(phase, entries.clone()));
            let change = Change { old: version(old), new: version(new) };
            released_claims(&change).into_iter().map(|key| key.name).collect()
        };
        assert_eq!(names(Some("Running"), None), ["p-own-x", "s"]);
        assert_eq!(names(Some("Running"), Some("Failed")), ["p-own-x", "s"]);
        assert!(names(None, Some("Running")).is_empty());
        assert!(has_claims(&pod("", entries)) && !has_claims(&pod("", json!([]))));
        let extended = json!({"metadata": {"name": "p"}, "status": {"extendedResourceClaimStatus": {}}});
        assert!(has_claims(&Object::from_value(extended, 1, &[]).unwrap()));
    }

    #[tokio::test]
    async fn a_new_template_wakes_the_pods_that_name_it() {
        let api = Api::start();
        for (name, namespace, template) in [("a", "d", "t"), ("b", "d", "other"), ("c", "e", "t")] {
            let claims = json!([{"name": "gpu", "resourceClaimTemplateName": template}]);
            let metadata = json!({"name": name, "namespace": namespace});
            api.put("pods", json!({"metadata": metadata, "spec": {"resourceClaims": claims}}));
        }
        let pods = api.informer("pods").await;
        let template = api.put("templates", json!({"metadata": {"name": "t", "namespace": "d"}}));
        let created = Change { old: None, new: Some(template) };
        assert_eq!(users_of_template(&created, &pods), [Key::new("d", "a")]);
    }
}
