use super::plan::*;
use super::{Binder, NAME, pending};
use crate::objects::annotate;
use crate::runtime::{Key, ObservedWrites, Queue};
use crate::testing::{Api, decoded, object_of};
use serde_json::{Value, json};
use skep_client::{Client, DeleteOptions, Recorder};
use skep_object::Object;
use skep_object::volume::matching::NodeRef;
use skep_object::well_known::{BOUND_BY_CONTROLLER, PROVISIONED_BY, SELECTED_NODE};
use skep_views::collections::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use skep_views::{PersistentVolumeClaim, StorageClass, View, VolumePhase};
use std::collections::BTreeMap;
use std::sync::Arc;

fn volume_action(volume: &Value, claim: Option<&Value>) -> VolumeAction {
    super::plan::volume_action(&decoded(volume), claim.map(decoded).as_ref())
}

fn volume(name: &str, size: &str) -> Value {
    json!({"metadata": {"name": name}, "status": {"phase": "Available"},
        "spec": {"accessModes": ["ReadWriteOnce", "ReadOnlyMany"], "capacity": {"storage": size}, "hostPath": {"path": "/v"},
            "persistentVolumeReclaimPolicy": "Retain"}})
}

fn claim(size: &str) -> Value {
    json!({"metadata": {"name": "c", "namespace": "n", "uid": "u", "resourceVersion": "7"}, "status": {"phase": "Pending"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}})
}

fn bound_to(plan: ClaimAction) -> Option<String> {
    match plan {
        ClaimAction::Bind(volume) => Some(volume["metadata"]["name"].as_str().unwrap().to_owned()),
        _ => None,
    }
}

fn chosen(claim: &Value, volumes: &[Value]) -> Option<String> {
    bound_to(claim_action(claim, volumes, None, None))
}

#[test]
fn claims_are_bound_to_the_smallest_matching_volume() {
    let mut small = volume("small", "1Gi");
    let (large, middle) = (volume("large", "10Gi"), volume("middle", "5Gi"));
    let all = [large.clone(), small.clone(), middle.clone()];
    assert_eq!(chosen(&claim("1Gi"), &all).unwrap(), "small");
    assert_eq!(chosen(&claim("2Gi"), &all).unwrap(), "middle");
    assert_eq!(chosen(&claim("20Gi"), &all), None);
    small["spec"]["volumeMode"] = "Block".into();
    assert_eq!(chosen(&claim("1Gi"), &[small.clone()]), None);
    small["spec"]["volumeMode"] = "Filesystem".into();
    small["spec"]["storageClassName"] = "gold".into();
    assert_eq!(chosen(&claim("1Gi"), &[small.clone()]), None);
    let mut many = claim("1Gi");
    many["spec"]["accessModes"] = json!(["ReadWriteMany"]);
    assert_eq!(chosen(&many, &all), None);
    let mut with_selector = claim("1Gi");
    with_selector["spec"]["selector"] = json!({"matchLabels": {"a": "b"}});
    let mut labelled = large;
    labelled["metadata"]["labels"] = json!({"a": "b"});
    assert_eq!(chosen(&with_selector, &[middle, labelled]).unwrap(), "large");
}

#[test]
fn a_reserved_volume_is_only_bound_to_its_claim() {
    let mut reserved = volume("reserved", "9Gi");
    reserved["spec"]["claimRef"] = json!({"namespace": "n", "name": "c"});
    let all = [volume("free", "1Gi"), reserved.clone()];
    assert_eq!(chosen(&claim("1Gi"), &all).unwrap(), "reserved");
    let mut other = claim("1Gi");
    other["metadata"]["name"] = "d".into();
    assert_eq!(chosen(&other, &all).unwrap(), "free");
    let bound = bound_volume(&reserved, &claim("1Gi"));
    assert_eq!(bound["spec"]["claimRef"]["uid"], "u");
    assert!(bound["metadata"].get("annotations").is_none(), "reserved by its creator");
    let ours = bound_volume(&all[0], &claim("1Gi"));
    assert_eq!(ours["metadata"]["annotations"][BOUND_BY_CONTROLLER], "yes");
}

#[test]
fn volumes_of_other_claims_are_left_out() {
    let claim = claim("1Gi");
    let may_bind = |claim_ref: Value| {
        let mut volume = volume("v", "1Gi");
        volume["spec"]["claimRef"] = claim_ref;
        super::plan::may_bind(&Object::from_value(volume, 1, &[]).unwrap(), object_of(&claim).meta())
    };
    assert!(may_bind(Value::Null) && may_bind(json!({"namespace": "n", "name": "c", "uid": "u"})));
    assert!(!may_bind(json!({"namespace": "n", "name": "d"})));
    assert!(!may_bind(json!({"namespace": "m", "name": "c"})));
}

#[test]
fn a_claim_with_a_volume_name_is_bound_to_that_volume_only() {
    let mut named = claim("2Gi");
    named["spec"]["volumeName"] = "v".into();
    assert_eq!(claim_action(&named, &[], None, None), ClaimAction::Wait(None));
    assert_eq!(chosen(&named, &[volume("v", "2Gi")]).unwrap(), "v");
    let small = claim_action(&named, &[volume("v", "1Gi")], None, None);
    let ClaimAction::Wait(Some(Event(true, "VolumeMismatch", message))) = small else { panic!("{small:?}") };
    assert_eq!(message, "Cannot bind to requested volume \"v\": requested PV is too small");
    let mut changed = volume("v", "2Gi");
    changed["spec"]["volumeAttributesClassName"] = "fast".into();
    assert_eq!(chosen(&named, std::slice::from_ref(&changed)), None, "a different class of attributes");
    named["spec"]["volumeAttributesClassName"] = "fast".into();
    assert_eq!(chosen(&named, std::slice::from_ref(&changed)).unwrap(), "v");
    changed["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    assert_eq!(chosen(&named, &[changed]), None, "it is being deleted");
    let mut taken = volume("v", "2Gi");
    taken["spec"]["claimRef"] = json!({"namespace": "n", "name": "other", "uid": "x"});
    assert!(matches!(
        claim_action(&named, &[taken], None, None),
        ClaimAction::Wait(Some(Event(true, "FailedBinding", _)))
    ));
}

#[test]
fn a_claim_and_a_volume_that_name_each_other_are_bound_although_their_classes_differ() {
    let mut named = claim("1Gi");
    named["spec"]["volumeName"] = "v".into();
    // That of a claim without a class, which gets the default one.
    named["spec"]["storageClassName"] = "default".into();
    let mut reserved = volume("v", "1Gi");
    assert_eq!(chosen(&named, std::slice::from_ref(&reserved)), None);
    reserved["spec"]["claimRef"] = json!({"namespace": "n", "name": "c"});
    assert_eq!(chosen(&named, &[reserved]).unwrap(), "v");
}

#[test]
fn delayed_claims_are_bound_to_a_volume_accessible_from_the_selected_node() {
    let class = StorageClass {
        provisioner: "kubernetes.io/no-provisioner".into(),
        volume_binding_mode: "WaitForFirstConsumer".into(),
        ..StorageClass::default()
    };
    let mut local = volume("local", "1Gi");
    local["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [
        {"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a"]}]}]}});
    let first = claim_action(&claim("1Gi"), std::slice::from_ref(&local), Some(&class), None);
    assert!(matches!(first, ClaimAction::Wait(Some(Event(false, "WaitForFirstConsumer", _)))), "{first:?}");
    let mut placed = claim("1Gi");
    annotate(&mut placed, SELECTED_NODE, "n1");
    for (zone, wanted) in [("a", Some("local")), ("b", None)] {
        let labels = BTreeMap::from([("zone".into(), zone.into())]);
        let node = NodeRef { name: "n1", labels: &labels };
        let plan = claim_action(&placed, std::slice::from_ref(&local), Some(&class), Some(node));
        assert_eq!(bound_to(plan).as_deref(), wanted);
    }
}

#[test]
fn events_name_the_pods_for_whose_node_a_claim_waits() {
    let wait = |pods: &[&str]| {
        let pods: Vec<String> = pods.iter().map(|name| (*name).to_owned()).collect();
        let Event(false, reason, message) = wait_for_node(&pods) else { panic!("a warning") };
        (reason, message)
    };
    assert_eq!(wait(&[]).0, "WaitForFirstConsumer");
    assert_eq!(wait(&["a"]), ("WaitForPodScheduled", "waiting for pod a to be scheduled".into()));
    assert_eq!(wait(&["a", "b"]), ("WaitForPodScheduled", "waiting for pods a,b to be scheduled".into()));
}

#[test]
fn unmatched_claims_are_annotated_for_their_provisioner() {
    let mut annotated = claim("1Gi");
    annotated["spec"]["storageClassName"] = "gold".into();
    let without_class = claim_action(&annotated, &[], None, None);
    assert_eq!(
        without_class,
        ClaimAction::Wait(Some(Event(
            true,
            "ProvisioningFailed",
            "storageclass.storage.k8s.io \"gold\" not found".into()
        )))
    );
    let class = StorageClass {
        provisioner: "example.com/p".into(),
        volume_binding_mode: "Immediate".into(),
        ..StorageClass::default()
    };
    let ClaimAction::Provision(marked, Event(false, "ExternalProvisioning", _)) =
        claim_action(&annotated, &[], Some(&class), None)
    else {
        panic!("no provisioner is annotated")
    };
    assert_eq!(
        marked["metadata"]["annotations"]["volume.kubernetes.io/storage-provisioner"],
        "example.com/p"
    );
    assert!(matches!(
        claim_action(&claim("1Gi"), &[], None, None),
        ClaimAction::Wait(Some(Event(false, "FailedBinding", _)))
    ));
}

#[test]
fn claims_without_a_class_get_the_default_one_later() {
    let waiting = claim("1Gi");
    let classed = with_default_class(&waiting, Some("gold")).unwrap();
    assert_eq!(classed["spec"]["storageClassName"], "gold");
    assert_eq!(with_default_class(&waiting, None), None);
    assert_eq!(with_default_class(&classed, Some("silver")), None);
    let mut none = claim("1Gi");
    none["spec"]["storageClassName"] = "".into();
    assert_eq!(with_default_class(&none, Some("gold")), None, "the empty class means none");
    assert_eq!(with_default_class(&bound_claim(&waiting, "v"), Some("gold")), None);
}

#[test]
fn bound_claims_are_rebound_or_marked_as_lost() {
    let mut bound = bound_claim(&claim("1Gi"), "v");
    bound["status"] = bound_status(&bound, &volume("v", "1Gi"));
    assert_eq!(bound["status"]["phase"], "Bound");
    assert_eq!(bound["status"]["capacity"], json!({"storage": "1Gi"}));
    assert!(matches!(claim_action(&bound, &[], None, None), ClaimAction::Lost(Event(true, "ClaimLost", _))));
    assert_eq!(chosen(&bound, &[volume("v", "1Gi")]).unwrap(), "v");
    let mut other = volume("v", "1Gi");
    other["spec"]["claimRef"] = json!({"namespace": "n", "name": "other", "uid": "x"});
    assert!(matches!(
        claim_action(&bound, &[other], None, None),
        ClaimAction::Lost(Event(true, "ClaimMisbound", _))
    ));
    let lost = lost_claim(bound.clone());
    assert_eq!(lost["status"], json!({"phase": "Lost"}));
    let mut grown = bound.clone();
    grown["status"]["capacity"] = json!({"storage": "3Gi"});
    assert_eq!(bound_status(&grown, &volume("v", "1Gi"))["capacity"], json!({"storage": "3Gi"}));
    let mut enlarged = volume("v", "2Gi");
    annotate(&mut enlarged, "volume.alpha.kubernetes.io/pre-resize-capacity", "1Gi");
    assert_eq!(bound_status(&lost, &enlarged)["capacity"], json!({"storage": "1Gi"}), "the node enlarges it");
}

#[test]
fn an_expansion_is_reported_once() {
    let claim = |requested: &str, present: &str, phase: &str| {
        let mut claim = claim(requested);
        claim["status"] = json!({"phase": phase, "capacity": {"storage": present}});
        claim
    };
    let bound = |requested: &str, present: &str| claim(requested, present, "Bound");
    for (old, new, expected) in [
        (bound("1Gi", "1Gi"), bound("2Gi", "1Gi"), true),
        (bound("2Gi", "1Gi"), bound("2Gi", "1Gi"), false),
        (bound("2Gi", "1Gi"), bound("3Gi", "1Gi"), true),
        (bound("3Gi", "1Gi"), bound("2Gi", "1Gi"), false),
        (bound("1Gi", "5Gi"), bound("2Gi", "5Gi"), false),
        (claim("1Gi", "0", "Pending"), claim("2Gi", "0", "Pending"), false),
    ] {
        assert_eq!(
            is_enlarged(
                &PersistentVolumeClaim::of(&object_of(&old)),
                &PersistentVolumeClaim::of(&object_of(&new))
            ),
            expected,
            "{old} {new}"
        );
    }
}

#[test]
fn the_phase_of_volumes_follows_their_claims() {
    let free = volume("v", "1Gi");
    assert_eq!(volume_action(&free, None), VolumeAction::Phase(VolumePhase::Available, None));
    let mine = bound_volume(&free, &claim("1Gi"));
    assert_eq!(volume_action(&mine, Some(&claim("1Gi"))), VolumeAction::None);
    let done = bound_claim(&claim("1Gi"), "v");
    assert_eq!(volume_action(&mine, Some(&done)), VolumeAction::Phase(VolumePhase::Bound, None));
    let elsewhere = bound_claim(&claim("1Gi"), "w");
    let VolumeAction::Unbind(unbound) = volume_action(&mine, Some(&elsewhere)) else { panic!("still bound") };
    assert!(unbound["spec"].get("claimRef").is_none());
    let mut provisioned = mine.clone();
    annotate(&mut provisioned, PROVISIONED_BY, "example.com/p");
    assert!(matches!(volume_action(&provisioned, Some(&elsewhere)), VolumeAction::Unbind(_)), "retained");
    provisioned["spec"]["persistentVolumeReclaimPolicy"] = "Delete".into();
    assert_eq!(
        volume_action(&provisioned, Some(&elsewhere)),
        VolumeAction::Phase(VolumePhase::Released, None)
    );
    let mut recreated = claim("1Gi");
    recreated["metadata"]["uid"] = "later".into();
    assert_eq!(volume_action(&mine, Some(&recreated)), VolumeAction::Phase(VolumePhase::Released, None));
    let mut released = mine.clone();
    released["status"]["phase"] = "Released".into();
    assert_eq!(volume_action(&released, None), VolumeAction::None, "retained");
    released["spec"]["persistentVolumeReclaimPolicy"] = "Delete".into();
    assert!(matches!(
        volume_action(&released, None),
        VolumeAction::Phase(VolumePhase::Failed, Some(Event(true, "VolumeFailedDelete", _)))
    ));
    annotate(&mut released, "pv.kubernetes.io/provisioned-by", "example.com/p");
    assert_eq!(volume_action(&released, None), VolumeAction::None, "deleted by its provisioner");
}

async fn binder(api: &Arc<Api>) -> Binder {
    Binder {
        claims: api.informer("persistentvolumeclaims").await,
        volumes: api.informer("persistentvolumes").await,
        classes: api.informer("storageclasses").await,
        nodes: api.informer("nodes").await,
        pods: api.informer("pods").await,
        events: Recorder::start(api.clone(), NAME, ""),
        queue: Queue::default(),
        claim_writes: ObservedWrites::default(),
        volume_writes: ObservedWrites::default(),
        client: api.clone(),
    }
}

/// The status of the volume `v`.
async fn status(api: &Api) -> Value {
    api.get(&PERSISTENT_VOLUMES.object("v")).await.unwrap().value()["status"].clone()
}

#[tokio::test]
async fn claims_that_wait_for_a_volume_are_found_by_their_class() {
    let api = Api::start();
    let mut waiting = claim("1Gi");
    waiting["spec"]["storageClassName"] = "gold".into();
    let mut bound = bound_claim(&waiting, "v");
    bound["metadata"]["name"] = "bound".into();
    api.put("persistentvolumeclaims", waiting);
    api.put("persistentvolumeclaims", bound);
    let claims = api.informer("persistentvolumeclaims").await;
    assert_eq!(pending(&claims, "gold"), [Key::new("n", "c")]);
    assert_eq!(pending(&claims, "silver"), []);
}

#[tokio::test]
async fn a_volume_is_released_although_its_claim_was_never_bound() {
    let api = Api::start();
    let mut deleted = claim("1Gi");
    deleted["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    api.put("persistentvolumes", bound_volume(&volume("v", "1Gi"), &deleted));
    api.put("persistentvolumeclaims", deleted);
    let (binder, key) = (binder(&api).await, Key::new("", "v"));
    assert!(binder.reconcile(key.clone()).await.unwrap().is_some(), "it is looked at again");
    let claim = PERSISTENT_VOLUME_CLAIMS.item("n", "c");
    api.delete(&claim, &DeleteOptions::default()).await.unwrap();
    while binder.claims.reached() < api.last("persistentvolumeclaims") {
        tokio::task::yield_now().await;
    }
    binder.reconcile(key).await.unwrap();
    assert_eq!(status(&api).await["phase"], "Released");
}

#[tokio::test]
async fn a_volume_of_another_mode_than_its_claim_is_reported() {
    let api = Api::start();
    let mut raw = bound_volume(&volume("v", "1Gi"), &claim("1Gi"));
    raw["spec"]["volumeMode"] = "Block".into();
    api.put("persistentvolumes", raw);
    api.put("persistentvolumeclaims", claim("1Gi"));
    let binder = binder(&api).await;
    assert!(binder.reconcile(Key::new("", "v")).await.unwrap().is_some(), "it is looked at again");
    let events = api.events(2).await;
    let reported: Vec<_> =
        events.iter().map(|event| (&event["involvedObject"]["kind"], &event["message"])).collect();
    let on_volume = "Cannot bind PersistentVolume to requested PersistentVolumeClaim \"c\" due to incompatible volumeMode.";
    let on_claim = "Cannot bind PersistentVolume \"v\" to requested PersistentVolumeClaim due to incompatible volumeMode.";
    assert_eq!(
        reported,
        [
            (&json!("PersistentVolume"), &json!(on_volume)),
            (&json!("PersistentVolumeClaim"), &json!(on_claim)),
        ]
    );
    assert!(events.iter().all(|event| event["reason"] == "VolumeMismatch" && event["type"] == "Warning"));
}

#[tokio::test]
async fn a_volume_that_is_available_again_has_no_message_about_its_failure() {
    let api = Api::start();
    let mut freed = volume("v", "1Gi");
    freed["status"] = json!({"phase": "Failed", "message": "No recycler plugin found for the volume!"});
    api.put("persistentvolumes", freed);
    binder(&api).await.reconcile(Key::new("", "v")).await.unwrap();
    let status = status(&api).await;
    assert_eq!((&status["phase"], status.get("message")), (&json!("Available"), None));
}
