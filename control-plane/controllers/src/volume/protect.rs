//! Protection finalizers: they keep claims, volumes and VolumeAttributesClasses until they are not used any more.

use super::versions;
use crate::Context;
use crate::runtime::{Key, Outcome, Queue, enqueue, work};
use serde_json::Value;
use skep_client::{Client, ClientExt, Collection, ListOptions, WriteOptions};
use skep_object::json::text;
use skep_object::{Meta, Object, Status, well_known};
use skep_views::collections::{
    PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, VOLUME_ATTRIBUTES_CLASSES,
};
use skep_views::{PersistentVolume, PersistentVolumeClaim, Pod, View, VolumePhase};
use std::sync::Arc;

/// A kind of protected objects.
#[derive(Clone, Copy)]
struct Protected {
    controller: &'static str,
    finalizer: &'static str,
}

const CLAIMS: Protected =
    Protected { controller: "pvc-protection-controller", finalizer: well_known::PVC_PROTECTION };
const VOLUMES: Protected =
    Protected { controller: "pv-protection-controller", finalizer: well_known::PV_PROTECTION };
const CLASSES: Protected = Protected {
    controller: "volumeattributesclass-protection-controller",
    finalizer: well_known::VAC_PROTECTION,
};

/// Whether a pod has claims.
pub(super) fn has_claims(pod: &Object) -> bool {
    !Pod::of(pod).spec.volumes.is_empty()
}

/// Names of a pod's claims.
pub(super) fn claims_of(pod: &Object) -> Vec<String> {
    Pod::of(pod).spec.volumes.iter().map(|volume| volume.claim(&pod.meta().name)).collect()
}

/// Whether a pod may use a claim, as far as its text says. Of thousands of pods, only these need to be parsed.
fn may_use(pod: &Object, claim: &str) -> bool {
    let is_ephemeral = claim.strip_prefix(&*pod.meta().name).is_some_and(|volume| volume.starts_with('-'));
    is_ephemeral || pod.contains(&format!("\"claimName\":\"{claim}\""))
}

/// Whether the node has finished with a pod, which only its finalizers keep.
fn is_shut_down(pod: &Object) -> bool {
    pod.meta().deleting() && Pod::of(pod).metadata.deletion_grace_period_seconds == Some(0)
}

/// Whether a pod uses a claim: from its binding to a node until it is deleted. The claims of its ephemeral volumes are free once it is
/// shut down, since its deletion may wait for theirs.
fn uses(pod: &Object, claim: &str) -> bool {
    let view = Pod::of(pod);
    let is_named = view.spec.volumes.iter().any(|volume| volume.claim_name.as_deref() == Some(claim));
    !view.spec.node_name.is_empty()
        && claims_of(pod).iter().any(|name| name == claim)
        && (is_named || !is_shut_down(pod))
}

/// Whether an object names a VolumeAttributesClass.
type NamesClass = fn(&Object, &str) -> bool;

/// The kinds that use VolumeAttributesClasses.
const CLASS_USERS: [(Collection, NamesClass); 2] =
    [(PERSISTENT_VOLUME_CLAIMS, claim_names_class), (PERSISTENT_VOLUMES, volume_names_class)];

fn claim_names_class(claim: &Object, class: &str) -> bool {
    let claim = PersistentVolumeClaim::of(claim);
    claim.spec.volume_attributes_class_name == class
        || claim.status.current_attributes_class == class
        || claim.status.target_attributes_class == class
}

fn volume_names_class(volume: &Object, class: &str) -> bool {
    PersistentVolume::of(volume).spec.volume_attributes_class_name == class
}

/// The object with its finalizer added, or removed if it is being deleted and unused; `None` if it is unchanged.
fn with_finalizer(object: &Value, finalizer: &str, used: bool) -> Option<Value> {
    let list = object.pointer("/metadata/finalizers").and_then(Value::as_array);
    let has = list.is_some_and(|list| list.iter().any(|f| f == finalizer));
    let deleting = !text(object, "/metadata/deletionTimestamp").is_empty();
    let mut new = object.clone();
    let metadata = new.get_mut("metadata")?.as_object_mut()?;
    let mut finalizers = list.cloned().unwrap_or_default();
    match (deleting, has) {
        (false, false) => finalizers.push(finalizer.into()),
        (true, true) if !used => finalizers.retain(|f| f != finalizer),
        _ => return None,
    }
    metadata.insert("finalizers".into(), finalizers.into());
    Some(new)
}

/// Whether an object is in use. Asks the API server, since informers may be outdated.
async fn used(client: &Arc<dyn Client>, kind: Protected, object: &Object) -> Result<bool, Status> {
    let (name, all) = (&*object.meta().name, ListOptions::default());
    if kind.finalizer == VOLUMES.finalizer {
        return Ok(PersistentVolume::of(object).phase == VolumePhase::Bound);
    }
    if kind.finalizer == CLAIMS.finalizer {
        let pods = PODS.within(&*object.meta().namespace);
        let pods = client.list(&pods, &all).await?.items;
        return Ok(pods.iter().any(|pod| may_use(pod, name) && uses(pod, name)));
    }
    for (users, names_class) in CLASS_USERS {
        let users = client.list(&users, &all).await?.items;
        if users.iter().any(|user| names_class(user, name)) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn reconcile(client: &Arc<dyn Client>, collection: &Collection, kind: Protected, key: Key) -> Outcome {
    let target = collection.item(&key.namespace, &key.name);
    let Some(found) = client.find(&target).await? else { return Ok(None) };
    let in_use = found.meta().deleting() && used(client, kind, &found).await?;
    if let Some(new) = with_finalizer(&found.value(), kind.finalizer, in_use) {
        client.update(&target, new, &WriteOptions::default()).await?;
    }
    Ok(None)
}

fn run(context: &Context, collection: Collection, kind: Protected) -> Queue {
    let queue = Queue::default();
    enqueue(&context.informers.of(&collection), &queue, move |change| {
        // An object with its finalizer that is not being deleted needs no change.
        let unchanged =
            |meta: &Meta| meta.finalizers.iter().any(|f| **f == *kind.finalizer) != meta.deleting();
        let new = change.new.iter().filter(|object| !unchanged(object.meta()));
        new.map(|object| Key::of(object)).collect()
    });
    let client = context.client(kind.controller);
    work(kind.controller, &queue, 2, move |key| {
        let (client, collection) = (client.clone(), collection.clone());
        async move { reconcile(&client, &collection, kind, key).await }
    });
    queue
}

/// Starts the controller of claims.
pub(crate) fn start_claims(context: &Context) {
    super::unused::start(context, context.client(CLAIMS.controller));
    let of_claims = run(context, PERSISTENT_VOLUME_CLAIMS, CLAIMS);
    enqueue(&context.informers.pods, &of_claims, |change| {
        // Only deleted pods can end the use of a claim.
        let deleted = change.old.iter().filter(|_| change.new.is_none());
        let ended =
            change.new.iter().filter(|pod| pod.meta().deleting() && has_claims(pod) && is_shut_down(pod));
        let keys = deleted.chain(ended).flat_map(|pod| {
            let namespace = pod.meta().namespace.to_string();
            claims_of(pod).into_iter().map(move |name| Key::new(&namespace, &name))
        });
        keys.collect()
    });
}

/// Starts the controller of volumes.
pub(crate) fn start_volumes(context: &Context) {
    run(context, PERSISTENT_VOLUMES, VOLUMES);
}

/// Starts the controller of VolumeAttributesClasses.
pub(crate) fn start_classes(context: &Context) {
    let of_classes = run(context, VOLUME_ATTRIBUTES_CLASSES, CLASSES);
    for (collection, names_class) in CLASS_USERS {
        let all = context.informers.of(&VOLUME_ATTRIBUTES_CLASSES);
        enqueue(&context.informers.of(&collection), &of_classes, move |change| {
            let named = |class: &Arc<Object>| versions(change).any(|o| names_class(o, &class.meta().name));
            let deleting = all.list().into_iter().filter(|class| class.meta().deleting());
            deleting.filter(named).map(|class| Key::of(&class)).collect()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::object_of;
    use serde_json::json;

    #[test]
    fn a_claim_is_in_use_once_the_pod_is_bound() {
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {"volumes": [
            {"name": "a", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "b", "ephemeral": {}},
            {"name": "d", "emptyDir": {}}]}});
        let uses = |pod: &Value, claim| uses(&object_of(pod), claim);
        assert_eq!(claims_of(&object_of(&pod)), ["c", "p-b"]);
        assert!(!uses(&pod, "c"));
        pod["spec"]["nodeName"] = "n".into();
        assert!(uses(&pod, "c") && uses(&pod, "p-b") && !uses(&pod, "x"));
        pod["metadata"]["deletionTimestamp"] = "2026-05-01T12:00:00Z".into();
        pod["metadata"]["deletionGracePeriodSeconds"] = 30.into();
        assert!(uses(&pod, "c") && uses(&pod, "p-b"));
        pod["metadata"]["deletionGracePeriodSeconds"] = 0.into();
        assert!(uses(&pod, "c") && !uses(&pod, "p-b"), "pod and claim would wait for each other");
    }

    #[test]
    fn pods_that_use_a_claim_are_found_by_their_text() {
        let volumes = json!([{"name": "a", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "b", "ephemeral": {}}]);
        let pod = json!({"metadata": {"name": "p"}, "spec": {"volumes": volumes}});
        let object = object_of(&pod);
        for claim in claims_of(&object) {
            assert!(may_use(&object, &claim), "{claim}");
        }
        for other in ["a", "p", "pa-b", "c-1", "ephemeral"] {
            assert!(!may_use(&object, other), "{other}");
        }
    }

    #[test]
    fn the_finalizer_is_added_and_removed_after_the_last_use() {
        let finalizer = CLAIMS.finalizer;
        let fresh = json!({"metadata": {"name": "c", "finalizers": ["example.com/f"]}});
        let with = with_finalizer(&fresh, finalizer, false).unwrap();
        assert_eq!(with["metadata"]["finalizers"], json!(["example.com/f", finalizer]));
        assert_eq!(with_finalizer(&with, finalizer, false), None);
        let mut deleting = with;
        deleting["metadata"]["deletionTimestamp"] = "2026-05-01T12:00:00Z".into();
        assert_eq!(with_finalizer(&deleting, finalizer, true), None);
        let free = with_finalizer(&deleting, finalizer, false).unwrap();
        assert_eq!(free["metadata"]["finalizers"], json!(["example.com/f"]));
        assert_eq!(with_finalizer(&free, finalizer, false), None, "it is not added again");
    }
}
