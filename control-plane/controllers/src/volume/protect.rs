//! Protection finalizers: they keep claims, volumes and VolumeAttributesClasses until they are not used any more.

use super::{claims, text, versions, volumes};
use crate::Context;
use crate::runtime::{Key, Outcome, Queue, enqueue, work};
use serde_json::Value;
use skep_client::{Client, ClientExt, Collection, ListOptions, WriteOptions};
use skep_object::{Object, Status, well_known};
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

/// Whether a pod may have claims. Most have none, and need not be parsed.
pub(super) fn may_have_claims(pod: &Object) -> bool {
    pod.contains("\"persistentVolumeClaim\"") || pod.contains("\"ephemeral\"")
}

/// Names of a pod's claims.
pub(super) fn claims_of(pod: &Value) -> Vec<String> {
    let volumes = pod.pointer("/spec/volumes").and_then(Value::as_array);
    let name = |volume: &Value| match text(volume, "/persistentVolumeClaim/claimName") {
        "" if volume.get("ephemeral").is_some_and(Value::is_object) => {
            Some(format!("{}-{}", text(pod, "/metadata/name"), text(volume, "/name")))
        }
        "" => None,
        name => Some(name.to_owned()),
    };
    volumes.into_iter().flatten().filter_map(name).collect()
}

/// Whether a pod may use a claim, as far as its text says. Of thousands of pods, only these need to be parsed.
pub(super) fn may_use(pod: &Object, claim: &str) -> bool {
    let is_ephemeral = claim.strip_prefix(&*pod.meta().name).is_some_and(|volume| volume.starts_with('-'));
    is_ephemeral || pod.contains(&format!("\"claimName\":\"{claim}\""))
}

/// Whether the node has finished with a pod, which only its finalizers keep.
fn is_shut_down(pod: &Value) -> bool {
    let grace = pod.pointer("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64);
    !text(pod, "/metadata/deletionTimestamp").is_empty() && grace == Some(0)
}

/// Whether a pod uses a claim: from its binding to a node until it is deleted. The claims of its ephemeral volumes are free once it is
/// shut down, since its deletion may wait for theirs.
fn uses(pod: &Value, claim: &str) -> bool {
    let volumes = pod.pointer("/spec/volumes").and_then(Value::as_array);
    let mut volumes = volumes.into_iter().flatten();
    let is_named = volumes.any(|volume| text(volume, "/persistentVolumeClaim/claimName") == claim);
    !text(pod, "/spec/nodeName").is_empty()
        && claims_of(pod).iter().any(|name| name == claim)
        && (is_named || !is_shut_down(pod))
}

fn names_class(object: &Value, class: &str) -> bool {
    ["/spec/volumeAttributesClassName", "/status/currentVolumeAttributesClassName"]
        .iter()
        .chain(&["/status/modifyVolumeStatus/targetVolumeAttributesClassName"])
        .any(|pointer| text(object, pointer) == class)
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
async fn used(client: &Arc<dyn Client>, kind: Protected, object: &Value) -> Result<bool, Status> {
    let (name, all) = (text(object, "/metadata/name"), ListOptions::default());
    if kind.finalizer == VOLUMES.finalizer {
        return Ok(text(object, "/status/phase") == "Bound");
    }
    if kind.finalizer == CLAIMS.finalizer {
        let pods = Collection::core("pods").within(text(object, "/metadata/namespace"));
        let pods = client.list(&pods, &all).await?.items;
        return Ok(pods.iter().any(|pod| may_use(pod, name) && uses(&pod.value(), name)));
    }
    for users in [claims(), volumes()] {
        let users = client.list(&users, &all).await?.items;
        if users.iter().any(|user| names_class(&user.value(), name)) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn reconcile(client: &Arc<dyn Client>, collection: &Collection, kind: Protected, key: Key) -> Outcome {
    let target = collection.item(&key.namespace, &key.name);
    let Some(found) = client.find(&target).await? else { return Ok(None) };
    let object = found.value();
    let in_use = found.meta().deleting() && used(client, kind, &object).await?;
    if let Some(new) = with_finalizer(&object, kind.finalizer, in_use) {
        client.update(&target, new, &WriteOptions::default()).await?;
    }
    Ok(None)
}

fn run(context: &Context, collection: Collection, kind: Protected) -> Queue {
    let queue = Queue::default();
    enqueue(&context.informers.of(&collection), &queue, move |change| {
        // An object with its finalizer that is not being deleted needs no change.
        let unchanged = |object: &Value| {
            let list = object.pointer("/metadata/finalizers").and_then(Value::as_array);
            let has = list.is_some_and(|list| list.iter().any(|f| f == kind.finalizer));
            has == text(object, "/metadata/deletionTimestamp").is_empty()
        };
        let new = change.new.iter().filter(|object| !unchanged(&object.value()));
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
    let of_claims = run(context, claims(), CLAIMS);
    enqueue(&context.informers.pods, &of_claims, |change| {
        // Only deleted pods can end the use of a claim.
        let deleted = change.old.iter().filter(|_| change.new.is_none());
        let ended = change.new.iter().filter(|pod| pod.meta().deleting() && is_shut_down(&pod.value()));
        let keys = deleted.chain(ended).flat_map(|pod| {
            let namespace = pod.meta().namespace.to_string();
            claims_of(&pod.value()).into_iter().map(move |name| Key::new(&namespace, &name))
        });
        keys.collect()
    });
}

/// Starts the controller of volumes.
pub(crate) fn start_volumes(context: &Context) {
    run(context, volumes(), VOLUMES);
}

/// Starts the controller of VolumeAttributesClasses.
pub(crate) fn start_classes(context: &Context) {
    let classes = Collection::of("storage.k8s.io", "v1", "volumeattributesclasses");
    let of_classes = run(context, classes.clone(), CLASSES);
    for collection in [claims(), volumes()] {
        let all = context.informers.of(&classes);
        enqueue(&context.informers.of(&collection), &of_classes, move |change| {
            let named =
                |class: &Arc<Object>| versions(change).any(|o| names_class(&o.value(), &class.meta().name));
            let deleting = all.list().into_iter().filter(|class| class.meta().deleting());
            deleting.filter(named).map(|class| Key::of(&class)).collect()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_claim_is_in_use_once_the_pod_is_bound() {
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {"volumes": [
            {"name": "a", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "b", "ephemeral": {}},
            {"name": "d", "emptyDir": {}}]}});
        assert_eq!(claims_of(&pod), ["c", "p-b"]);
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
        let object = Object::from_value(pod.clone(), 1, &[]).unwrap();
        for claim in claims_of(&pod) {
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
