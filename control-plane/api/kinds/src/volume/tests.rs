use super::*;
use crate::testing::{complete, context, messages, now};
use serde_json::json;
use skep_api::Strategy;

fn volume(source: Value) -> Value {
    let mut tree = complete(json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "v"},
        "spec": {"accessModes": ["ReadWriteOnce", "ReadOnlyMany"], "capacity": {"storage": "2Gi"}},
    }));
    for (kind, value) in source.as_object().unwrap() {
        tree["spec"][kind] = value.clone();
    }
    tree
}

fn claim() -> Value {
    complete(json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "c", "namespace": "n"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    }))
}

#[test]
fn new_volumes_are_pending_and_have_table_cells() {
    let mut made = volume(json!({"hostPath": {"path": "/tmp/a"}}));
    PersistentVolume.prepare_create(&mut made, &context());
    assert_eq!(messages(&PersistentVolume.validate(&made)), "");
    assert_eq!(
        made["status"],
        json!({"phase": "Pending", "lastPhaseTransitionTime": "2026-05-01T12:00:00Z"})
    );
    made["spec"]["claimRef"] = json!({"namespace": "n", "name": "c"});
    let cells = PersistentVolume.cells(&made, now());
    assert_eq!(
        cells[1..7],
        [json!("2Gi"), json!("RWO,ROX"), json!("Retain"), json!("Pending"), json!("n/c"), json!("")]
    );
    assert_eq!(cells[10], "Filesystem");
}

#[test]
fn a_volume_has_the_time_of_its_last_phase() {
    let status =
        |phase: &str, since: Value| json!({"status": {"phase": phase, "lastPhaseTransitionTime": since}});
    let (first, own) = (json!("2026-01-01T00:00:00Z"), json!("2026-02-02T00:00:00Z"));
    let old = status("Available", first.clone());
    for (phase, sent, expected) in [
        ("Bound", Value::Null, &json!("2026-05-01T12:00:00Z")),
        ("Bound", first.clone(), &json!("2026-05-01T12:00:00Z")),
        ("Bound", own.clone(), &own),
        ("Available", Value::Null, &first),
        ("Available", own.clone(), &own),
    ] {
        let mut new = status(phase, sent.clone());
        PersistentVolume.date_status(&mut new, &old, now());
        assert_eq!(&new["status"]["lastPhaseTransitionTime"], expected, "{phase} {sent}");
    }
}

#[test]
fn invalid_volumes_are_rejected() {
    for (source, wrong) in [
        (json!({}), "spec: Required value: must specify a volume type"),
        (
            json!({"hostPath": {"path": "/a"}, "nfs": {"server": "s", "path": "/b"}}),
            "spec.nfs: Forbidden: may not specify more than 1 volume type",
        ),
        (
            json!({"hostPath": {"path": "/a/../b"}}),
            "spec.hostPath.path: Invalid value: \"/a/../b\": must not contain '..'",
        ),
        (
            json!({"local": {"path": "/a"}}),
            "spec.nodeAffinity: Required value: Local volume requires node affinity",
        ),
        (json!({"csi": {"driver": "d"}}), "spec.csi.volumeHandle: Required value"),
        (
            json!({"hostPath": {"path": "//./"}, "persistentVolumeReclaimPolicy": "Recycle"}),
            "spec.persistentVolumeReclaimPolicy: Forbidden: may not be 'recycle' for a hostPath mount of '/'",
        ),
        (
            json!({"hostPath": {"path": "/a"}, "capacity": {"storage": "0"}}),
            "spec.capacity[storage]: Invalid value: \"0\": must be greater than zero",
        ),
        (
            json!({"hostPath": {"path": "/a"}, "accessModes": ["ReadWriteOncePod", "ReadWriteOnce"]}),
            "spec.accessModes: Forbidden: may not use ReadWriteOncePod with other access modes",
        ),
        (
            json!({"nfs": {"server": "s", "path": "b"}}),
            "spec.nfs.path: Invalid value: \"b\": must be an absolute path",
        ),
    ] {
        assert_eq!(messages(&PersistentVolume.validate(&volume(source.clone()))), wrong, "{source}");
    }
}

#[test]
fn volume_sources_are_immutable() {
    let csi = |more: Value| {
        let mut source = json!({"driver": "d", "volumeHandle": "h"});
        source.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        volume(json!({"csi": source}))
    };
    let secret = json!({"controllerExpandSecretRef": {"name": "s", "namespace": "n"}});
    let update = |new: &Value, old: &Value| messages(&PersistentVolume.validate_update(new, old));
    assert_eq!(update(&csi(secret.clone()), &csi(json!({}))), "");
    assert!(!update(&csi(json!({})), &csi(secret)).is_empty());
    assert!(update(&csi(json!({"volumeHandle": "x"})), &csi(json!({}))).contains("immutable after creation"));
    let mut other = csi(json!({}));
    other["spec"]["volumeMode"] = "Block".into();
    assert_eq!(update(&other, &csi(json!({}))), "volumeMode: Invalid value: \"Block\": field is immutable");
}

#[test]
fn only_a_move_changes_the_place_of_a_local_volume() {
    use skep_object::well_known::{HOSTNAME, PROVISIONED_BY};
    use skep_object::{local_moves::MOVE, local_volumes::PROVISIONER};
    let on = |node: &str, annotations: Value| {
        let terms = json!([{"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]}]);
        let affinity = json!({"required": {"nodeSelectorTerms": terms}});
        let mut tree = volume(json!({"local": {"path": format!("/{node}")}, "nodeAffinity": affinity}));
        tree["metadata"]["annotations"] = annotations;
        tree
    };
    let faults = |new: &Value, old: &Value| PersistentVolume.validate_update(new, old).len();
    let own = json!({PROVISIONED_BY: PROVISIONER});
    let (old, mut moved) = (on("a", own.clone()), on("b", json!({PROVISIONED_BY: PROVISIONER, MOVE: "{}"})));
    assert_eq!(faults(&moved, &old), 0);
    assert_eq!((faults(&on("b", own), &old), faults(&moved, &on("a", json!({})))), (2, 2));
    moved["spec"]["local"]["fsType"] = "xfs".into();
    assert_eq!(faults(&moved, &old), 1);
}

#[test]
fn a_node_affinity_may_only_move_from_beta_labels_to_stable_ones() {
    use skep_object::well_known::{BETA_OS, BETA_ZONE, OS, REGION, ZONE};
    let at = |zone_key: &str, zone: &str, os_key: &str| {
        let expressions = json!([
            {"key": zone_key, "operator": "In", "values": [zone]}, {"key": os_key, "operator": "Exists"},
        ]);
        volume(
            json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": expressions}]}}}),
        )
    };
    let (beta, stable, none) = (at(BETA_ZONE, "a", BETA_OS), at(ZONE, "a", OS), volume(json!({})));
    for (new, old, is_accepted) in [
        (&stable, &beta, true),
        (&at(ZONE, "a", BETA_OS), &beta, true),
        (&beta, &beta, true),
        (&beta, &none, true),
        (&beta, &stable, false),
        (&at(ZONE, "b", OS), &beta, false),
        (&at(REGION, "a", OS), &beta, false),
        (&none, &beta, false),
    ] {
        assert_eq!(PersistentVolume.validate_update(new, old).is_empty(), is_accepted, "{old} to {new}");
    }
}

#[test]
fn invalid_claims_are_rejected() {
    assert_eq!(messages(&PersistentVolumeClaim.validate(&claim())), "");
    for (pointer, value, wrong) in [
        ("/accessModes", json!([]), "spec.accessModes: Required value: at least 1 access mode is required"),
        ("/resources/requests", json!({}), "spec.resources[storage]: Required value"),
        (
            "/resources/requests/storage",
            json!("0"),
            "spec.resources[storage]: Invalid value: \"0\": must be greater than zero",
        ),
        (
            "/dataSource",
            json!({"kind": "Other", "name": "x"}),
            "spec.dataSource: Invalid value: \"Other\": must be 'PersistentVolumeClaim' when referencing the default apiGroup",
        ),
        (
            "/volumeMode",
            json!("Tape"),
            "spec.volumeMode: Unsupported value: \"Tape\": supported values: \"Block\", \"Filesystem\"",
        ),
    ] {
        let mut object = claim();
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        object["spec"].pointer_mut(parent).unwrap()[key] = value;
        assert_eq!(messages(&PersistentVolumeClaim.validate(&object)), wrong, "{pointer}");
    }
}

#[test]
fn data_source_and_data_source_ref_are_synchronized() {
    let mut made = claim();
    made["spec"]["dataSource"] = json!({"kind": "PersistentVolumeClaim", "name": "x"});
    PersistentVolumeClaim.prepare_create(&mut made, &context());
    assert_eq!(made["spec"]["dataSourceRef"], made["spec"]["dataSource"]);
    let mut unknown = claim();
    unknown["spec"]["dataSource"] = json!({"apiGroup": "example.com", "kind": "Other", "name": "x"});
    PersistentVolumeClaim.prepare_create(&mut unknown, &context());
    assert!(unknown["spec"].get("dataSource").is_none());
    let mut newer = claim();
    newer["spec"]["dataSourceRef"] = json!({"apiGroup": "example.com", "kind": "Other", "name": "x"});
    PersistentVolumeClaim.prepare_create(&mut newer, &context());
    assert_eq!(newer["spec"]["dataSource"], newer["spec"]["dataSourceRef"]);
    assert_eq!(messages(&PersistentVolumeClaim.validate(&newer)), "");
}

#[test]
fn bound_claims_may_only_grow() {
    let update = |new: &Value, old: &Value| messages(&PersistentVolumeClaim.validate_update(new, old));
    let changed = |old: &Value, pointer: &str, value: Value| {
        let mut new = old.clone();
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        new.pointer_mut(parent).unwrap()[key] = value;
        new
    };
    let pending = claim();
    assert_eq!(update(&changed(&pending, "/spec/volumeName", json!("v")), &pending), "");
    assert_eq!(update(&changed(&pending, "/spec/storageClassName", json!("gold")), &pending), "");
    assert_eq!(update(&changed(&pending, "/spec/resources/requests/storage", json!("1024Mi")), &pending), "");
    let immutable = "spec is immutable after creation";
    assert!(
        update(&changed(&pending, "/spec/resources/requests/storage", json!("2Gi")), &pending)
            .contains(immutable)
    );
    assert!(
        update(&changed(&pending, "/spec/accessModes", json!(["ReadOnlyMany"])), &pending)
            .contains(immutable)
    );
    let mut bound = changed(&pending, "/spec/volumeName", json!("v"));
    bound["status"] = json!({"phase": "Bound", "capacity": {"storage": "1Gi"}});
    assert_eq!(update(&changed(&bound, "/spec/resources/requests/storage", json!("2Gi")), &bound), "");
    assert!(update(&changed(&bound, "/spec/volumeName", json!("w")), &bound).contains(immutable));
    assert_eq!(
        update(&changed(&bound, "/spec/resources/requests/storage", json!("512Mi")), &bound),
        "spec.resources.requests.storage: Forbidden: field can not be less than status.capacity"
    );
    let named = changed(&pending, "/spec/storageClassName", json!("gold"));
    assert!(update(&changed(&named, "/spec/storageClassName", json!("lead")), &named).contains(immutable));
}

#[test]
fn a_claim_keeps_a_class_of_attributes() {
    let with_class = |class: Value| {
        let mut bound = claim();
        bound["spec"]["volumeName"] = "v".into();
        if !class.is_null() {
            bound["spec"]["volumeAttributesClassName"] = class;
        }
        bound["status"] = json!({"phase": "Bound", "currentVolumeAttributesClassName": "gold"});
        bound
    };
    let update = |new: Value, old: Value| {
        messages(&PersistentVolumeClaim.validate_update(&with_class(new), &with_class(old)))
    };
    assert_eq!(update("lead".into(), "gold".into()), "");
    let why = "is forbidden when status.currentVolumeAttributesClassName is not nil";
    for (class, what) in [(Value::Null, "nil"), ("".into(), "empty string")] {
        assert_eq!(
            update(class, "gold".into()),
            format!("spec.volumeAttributesClassName: Forbidden: update to {what} {why}")
        );
    }
    // Its volume had the class before it was bound. Other fields, such as finalizers, can still be changed.
    assert_eq!(update(Value::Null, Value::Null), "");
}

#[test]
fn claims_have_upstreams_table_cells() {
    let mut made = claim();
    made["status"]["phase"] = "Pending".into();
    assert_eq!(
        PersistentVolumeClaim.cells(&made, now())[1..5],
        [json!("Pending"), json!(""), json!(""), json!("")]
    );
    made["spec"]["volumeName"] = "v".into();
    made["status"] =
        json!({"phase": "Bound", "capacity": {"storage": "2Gi"}, "accessModes": ["ReadWriteOnce"]});
    assert_eq!(
        PersistentVolumeClaim.cells(&made, now())[1..5],
        [json!("Bound"), json!("v"), json!("2Gi"), json!("RWO")]
    );
    assert_eq!(PersistentVolumeClaim.cells(&made, now())[6], "<unset>");
}
