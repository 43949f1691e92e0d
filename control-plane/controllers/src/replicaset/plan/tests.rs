use super::*;

fn pod(name: &str, extra: Value) -> PodObject {
    let mut value = json!({
        "metadata": {"name": name, "uid": name, "labels": {"app": "web"}, "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"nodeName": "n1"}, "status": {"phase": "Running"},
    });
    merge(&mut value, extra);
    serde_json::from_value(value).unwrap()
}

fn merge(into: &mut Value, from: Value) {
    match (into, from) {
        (Value::Object(a), Value::Object(b)) => {
            b.into_iter().for_each(|(k, v)| merge(a.entry(k).or_insert(Value::Null), v))
        }
        (a, b) => *a = b,
    }
}

fn ready(at: &str) -> Value {
    json!({"status": {"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": at}]}})
}

fn decide(replicas: i64, pods: &[PodObject], min_ready_seconds: u64) -> Plan {
    decide_beside(&[], replicas, pods, min_ready_seconds)
}

fn decide_beside(related: &[PodObject], replicas: i64, pods: &[PodObject], min_ready_seconds: u64) -> Plan {
    let spec = Spec {
        replicas: Some(replicas),
        min_ready_seconds,
        selector: Value::Null,
        template: json!({"metadata": {"labels": {"app": "web"}}}),
    };
    let meta = Meta { generation: 3, ..Meta::default() };
    plan(&Input { meta: &meta, spec: &spec, pods, related, now: "2026-01-01T01:00:00Z".parse().unwrap() })
}

#[test]
fn missing_and_finished_pods_are_replaced() {
    let pods = [
        pod("a", json!({})),
        pod("b", json!({"status": {"phase": "Failed"}})),
        pod("c", json!({"metadata": {"deletionTimestamp": "2026-01-01T00:59:00Z"}})),
    ];
    let plan = decide(3, &pods, 0);
    assert_eq!(plan.create, 2);
    assert_eq!(plan.counts["replicas"], 1);
    assert_eq!(plan.counts["terminatingReplicas"], 1);
    assert_eq!(decide(10_000, &pods, 0).create, 500);
}

#[test]
fn pods_are_deleted_in_upstreams_order() {
    let rows = [
        ("old", ready("2026-01-01T00:00:00Z")),
        ("cheap", {
            let mut v = ready("2026-01-01T00:00:00Z");
            merge(&mut v, json!({"metadata": {"annotations": {DELETION_COST: "-5"}}}));
            v
        }),
        ("young", ready("2026-01-01T00:50:00Z")),
        ("unready", json!({})),
        ("pending", json!({"status": {"phase": "Pending"}})),
        ("unassigned", json!({"spec": {"nodeName": ""}, "status": {"phase": "Pending"}})),
        ("alone", {
            let mut v = ready("2026-01-01T00:50:00Z");
            merge(&mut v, json!({"spec": {"nodeName": "n2"}}));
            v
        }),
    ];
    let pods: Vec<PodObject> = rows.into_iter().map(|(name, extra)| pod(name, extra)).collect();
    let plan = decide(0, &pods, 0);
    assert_eq!(plan.delete, ["unassigned", "pending", "unready", "cheap", "young", "old", "alone"]);
    assert_eq!(decide(5, &pods, 0).delete, ["unassigned", "pending"]);
}

#[test]
fn pods_next_to_others_of_the_same_deployment_are_deleted_first() {
    let on = |name: &str, node: &str, phase: &str| {
        pod(name, json!({"spec": {"nodeName": node}, "status": {"phase": phase}}))
    };
    let pods = [on("a", "n1", "Running"), on("b", "n2", "Running")];
    let related = [on("c", "n1", "Failed"), on("d", "n1", "Succeeded"), on("e", "n2", "Pending")];
    assert_eq!(decide(0, &pods, 0).delete, ["a", "b"]);
    assert_eq!(decide_beside(&related, 0, &pods, 0).delete, ["b", "a"]);
}

#[test]
fn the_uid_decides_between_available_pods_of_similar_age() {
    let minutes = [("a", 10), ("b", 20), ("c", 50)];
    let pods = minutes.map(|(name, at)| pod(name, ready(&format!("2026-01-01T00:{at}:00Z"))));
    assert_eq!(decide(0, &pods, 0).delete, ["c", "a", "b"]);
    assert_eq!(decide(0, &pods, 45 * 60).delete, ["c", "b", "a"], "b is not available yet");
    let pods = minutes.map(|(name, at)| {
        pod(name, json!({"metadata": {"creationTimestamp": format!("2026-01-01T00:{at}:00Z")}}))
    });
    assert_eq!(decide(0, &pods, 0).delete, ["c", "a", "b"]);
}

#[test]
fn pods_are_available_after_min_ready_seconds() {
    let pods = [pod("a", ready("2026-01-01T00:59:55Z")), pod("b", ready("2026-01-01T00:00:00Z"))];
    let plan = decide(2, &pods, 20);
    assert_eq!(plan.counts["readyReplicas"], 2);
    assert_eq!(plan.counts["availableReplicas"], 1);
    assert_eq!(plan.requeue_after, Some(Duration::from_secs(15)));
}

#[test]
fn pods_have_the_metadata_and_spec_of_the_template() {
    let template =
        json!({"metadata": {"labels": {"a": "b"}, "annotations": {"c": "d"}}, "spec": {"containers": []}});
    let pod = pod_from(&template, "web-1", json!({"uid": "u"}));
    assert_eq!(pod["metadata"]["generateName"], "web-1-");
    assert_eq!(pod["metadata"]["labels"]["a"], "b");
    assert_eq!(pod["metadata"]["annotations"]["c"], "d");
    assert_eq!(pod["spec"], json!({"containers": []}));
}
