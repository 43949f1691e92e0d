//! Decisions about ResourceClaims: which ones pods get from templates, and what remains of a claim when its users are gone.

use crate::objects::controller_reference;
use serde_json::{Value, json};
use skep_object::device_claims::{FINALIZER, GROUP, allocation, is_reserved_for, users};
use skep_object::json::{is_deleting, text};
use skep_object::{Meta, Object};
use skep_views::{Pod, View};

/// The annotation of claims from templates with the name of the pod's entry.
pub(super) const ENTRY: &str = "resource.kubernetes.io/pod-claim-name";
/// Maximum length of the name to which the API server adds random characters.
const PREFIX_MAX: usize = 57;

/// The beginning of the name of a claim. If it is too long, both parts are shortened.
fn prefix(pod: &str, entry: &str) -> String {
    let whole = format!("{pod}-{entry}-");
    if whole.len() <= PREFIX_MAX {
        return whole;
    }
    let part = |text: &str| text.get(..text.len() * PREFIX_MAX / whole.len()).unwrap_or_default().to_owned();
    format!("{}-{}", part(pod), part(entry))
}

/// The claim for an entry of a pod's `spec.resourceClaims`.
pub(super) fn claim_from(template: &Value, pod: &Meta, entry: &str) -> Value {
    let part = |pointer: &str| template.pointer(pointer).cloned().unwrap_or_default();
    let mut metadata = json!({
        "generateName": prefix(&pod.name, entry), "namespace": pod.namespace,
        "ownerReferences": [controller_reference("v1", "Pod", &pod.name, &pod.uid)],
        "annotations": part("/spec/metadata/annotations"),
    });
    metadata["annotations"][ENTRY] = entry.into();
    if let Some(labels) = template.pointer("/spec/metadata/labels").filter(|labels| labels.is_object()) {
        metadata["labels"] = labels.clone();
    }
    json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "ResourceClaim", "metadata": metadata, "spec": part("/spec/spec"),
    })
}

/// Whether no container of a pod runs or will ever run.
pub(super) fn is_done(pod: &Object) -> bool {
    let view = Pod::of(pod);
    view.is_finished() || pod.meta().deleting() && view.spec.node_name.is_empty()
}

/// Whether a claim has to be reserved for a pod that was bound without the scheduler.
pub(super) fn needs_reservation(claim: &Value, pod: &str) -> bool {
    allocation(claim).is_some() && !is_reserved_for(claim, pod)
}

/// Removes users from a claim, and its devices if nobody needs them any more. Returns whether that changes its status.
pub(super) fn release(claim: &mut Value, gone: &[String]) -> bool {
    let before = users(claim).len();
    let mut left = users(claim).to_vec();
    left.retain(|user| !gone.iter().any(|uid| *text(user, "/uid") == **uid));
    let has_changed = left.len() != before;
    // A claim that was never used keeps its devices until it is deleted.
    let is_deleted = is_deleting(claim);
    let deallocates = left.is_empty() && (has_changed || is_deleted) && allocation(claim).is_some();
    if let Some(status) = claim.get_mut("status").and_then(Value::as_object_mut) {
        if deallocates {
            status.remove("allocation");
        }
        if has_changed {
            status.insert("reservedFor".into(), left.into());
        }
    }
    has_changed || deallocates
}

/// Removes the finalizer of a claim without devices. `is_released` says whether it has just lost its last user; the scheduler may have
/// added the finalizer to another one, for devices that are about to follow. Returns whether that changes the claim.
pub(super) fn remove_finalizer(claim: &mut Value, is_released: bool) -> bool {
    let is_deleted = is_deleting(claim);
    if allocation(claim).is_some() || !users(claim).is_empty() || !(is_released || is_deleted) {
        return false;
    }
    let finalizers = claim.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut);
    finalizers.is_some_and(|list| {
        let before = list.len();
        list.retain(|one| one != FINALIZER);
        list.len() != before
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::object_of;

    #[test]
    fn claims_from_templates_belong_to_their_pod() {
        let template =
            json!({"spec": {"metadata": {"labels": {"a": "b"}}, "spec": {"devices": {"requests": []}}}});
        let pod = Meta { name: "p".into(), namespace: "n".into(), uid: "u".into(), ..Meta::default() };
        let claim = claim_from(&template, &pod, "gpu");
        assert_eq!(claim["metadata"]["generateName"], "p-gpu-");
        assert_eq!(claim["metadata"]["annotations"], json!({ENTRY: "gpu"}));
        assert_eq!(claim["metadata"]["ownerReferences"][0]["uid"], "u");
        assert_eq!(claim["metadata"]["labels"], json!({"a": "b"}));
        assert_eq!(claim["spec"], template["spec"]["spec"]);
        let long = prefix(&"p".repeat(100), &"e".repeat(50));
        assert!(long.len() <= PREFIX_MAX && long.contains("p-e"), "{long}");
    }

    #[test]
    fn a_pod_needs_its_claims_until_it_ends() {
        let pod = |phase: &str, node: &str, deleted: Value| json!({"metadata": {"deletionTimestamp": deleted}, "spec": {"nodeName": node}, "status": {"phase": phase}});
        let is_done = |pod: &Value| is_done(&object_of(pod));
        let now = || json!("2026-05-01T12:00:00Z");
        assert!(is_done(&pod("Succeeded", "a", Value::Null)) && is_done(&pod("Pending", "", now())));
        assert!(!is_done(&pod("Running", "a", now())) && !is_done(&pod("Pending", "", Value::Null)));
    }

    fn claim(users: &[&str], deleted: Value) -> Value {
        let users: Vec<Value> = users.iter().map(|uid| json!({"resource": "pods", "uid": uid})).collect();
        json!({"metadata": {"finalizers": [FINALIZER, "other"], "deletionTimestamp": deleted},
            "status": {"allocation": {"devices": {}}, "reservedFor": users}})
    }

    #[test]
    fn devices_are_free_after_the_last_user() {
        let mut shared = claim(&["a", "b"], Value::Null);
        assert!(!release(&mut shared, &[]));
        assert!(release(&mut shared, &["a".to_owned()]));
        assert!(allocation(&shared).is_some() && !remove_finalizer(&mut shared, true));
        assert!(release(&mut shared, &["b".to_owned()]));
        assert_eq!(shared["status"], json!({"reservedFor": []}));
        assert!(
            !remove_finalizer(&mut shared.clone(), false),
            "the scheduler may be about to allocate devices"
        );
        assert!(remove_finalizer(&mut shared, true));
        assert_eq!(shared["metadata"]["finalizers"], json!(["other"]));
    }

    #[test]
    fn an_unused_claim_keeps_its_devices_until_it_is_deleted() {
        let mut unused = claim(&[], Value::Null);
        assert!(!release(&mut unused, &[]) && !remove_finalizer(&mut unused, false));
        let mut deleted = claim(&[], json!("2026-05-01T12:00:00Z"));
        assert!(release(&mut deleted, &[]) && remove_finalizer(&mut deleted, false));
        assert!(needs_reservation(&unused, "a") && !needs_reservation(&deleted, "a"));
    }
}
