//! Tests that the work for a change or a decision does not grow with the number of pods.

use crate::core::model::{Node, Pod};
use crate::core::plugins::spread::default_constraints;
use crate::core::work;
use crate::{Instant, State};
use serde_json::{Value, json};
use skep_object::well_known::{HOSTNAME, ZONE};
use skep_object::{LabelSelector, Object};
use std::sync::Arc;

const NODES: usize = 20;
const REPLICAS: usize = 20;

/// A version of a pod of an app, with the token volume that differs among equal pods.
fn object(app: &str, number: usize, generation: i64, mut spec: Value, status: Value) -> Arc<Object> {
    let (name, token) = (format!("{app}-{number}"), format!("kube-api-access-{number}"));
    spec["volumes"] = json!([{"name": token, "projected": {}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": token}]);
    let labels = json!({"app": app, "env": "production"});
    let metadata =
        json!({"name": name, "uid": name, "namespace": "d", "generation": generation, "labels": labels});
    Arc::new(
        Object::from_value(json!({"metadata": metadata, "spec": spec, "status": status}), 1, &[]).unwrap(),
    )
}

/// The spec of a plain pod, or of one with a spread constraint, with anti-affinity, or with preferred affinity.
fn spec(app: &str, shape: usize) -> Value {
    let selector = json!({"matchLabels": {"env": "production", "app": app}});
    let term = |key: &str| json!({"topologyKey": key, "labelSelector": selector});
    let mut spec = match shape % 4 {
        0 => json!({}),
        1 => {
            json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": ZONE, "labelSelector": selector}]})
        }
        2 => {
            json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term(HOSTNAME)]}}})
        }
        _ => json!({"affinity": {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
            {"weight": 1, "podAffinityTerm": term(ZONE)}]}}}),
    };
    spec["containers"] = json!([{"name": "c", "resources": {"requests": {"cpu": "1m"}}}]);
    spec
}

fn read(app: &str, number: usize, shape: usize) -> Pod {
    Pod::read(&object(app, number, 1, spec(app, shape), Value::Null), None)
}

fn copy(pod: &Pod, number: usize, node: String) -> Arc<Pod> {
    let mut copy = Pod { node, ..pod.clone() };
    copy.meta.uid = format!("{}-{number}", pod.meta.uid).into();
    Arc::new(copy)
}

/// A namespace with this number of pods of all shapes, and with a tenth as many that fit nowhere.
fn state(pods: usize) -> State {
    let mut state = State::default();
    for number in 0..NODES {
        let name = format!("n{number}");
        let labels =
            [(HOSTNAME.into(), name.as_str().into()), (ZONE.into(), (number % 3).to_string().into())].into();
        let allocatable = [("pods", 10_000), ("cpu", 10_000)].into_iter().collect();
        state.put_node(Node { name, labels, allocatable, ..Node::default() });
    }
    for app in 0..pods / REPLICAS {
        let pod = read(&format!("app{app}"), 0, app);
        (0..REPLICAS).for_each(|number| state.count_pod(&copy(&pod, number, format!("n{}", number % NODES))));
    }
    let surplus = read("app2", REPLICAS, 2);
    for number in 0..pods / 10 {
        state.queue.put(copy(&surplus, number, String::new()));
        let pod = state.queue.pop(Instant::now()).unwrap();
        let verdict = state.decide(&pod, &[], |_| assert_eq!(number, 0, "equal pods are decided together"));
        state.queue.reject(&pod.meta.uid, verdict.err().unwrap().plugins, Instant::now());
    }
    state
}

#[tokio::test(start_paused = true)]
async fn the_work_for_a_pod_is_the_same_with_100_and_with_10_000_pods() {
    let [few, many] = [100, 10_000].map(|pods| {
        let mut state = state(pods);
        let mut visited = Vec::new();
        for (shape, number) in (0..4).flat_map(|shape| (0..3).map(move |number| (shape, number))) {
            let app = format!("new{shape}");
            let defaults = default_constraints(LabelSelector::parse(&format!("app={app}")).unwrap());
            visited.push(work::of(|| {
                let pod = Arc::new(read(&app, number, shape));
                let node = state.decide(&pod, &defaults, |_| {}).ok().unwrap();
                state.count_pod(&Arc::new(Pod { node, ..Pod::clone(&pod) }));
            }));
        }
        visited.push(work::of(|| state.pod_deleted("new2-0")));
        assert_eq!(state.queue.lengths(), [0, 0, pods / 10]);
        state.pod_deleted("app2-0-0");
        assert_eq!(state.queue.lengths(), [0, pods / 10, 0], "all equal pods are woken");
        visited
    });
    assert_eq!(few, many);
    assert!(few.iter().all(|visited| (1..5 * NODES).contains(visited)), "{few:?}");
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_not_reused_after_a_change_or_for_another_pod() {
    let mut state = state(100);
    let (surplus, other) = (Arc::new(read("app2", 99, 2)), Arc::new(read("other", 0, 2)));
    assert!(state.decide(&other, &[], |_| {}).is_ok() && state.decide(&surplus, &[], |_| {}).is_err());
    state.pod_deleted("app2-0-7");
    assert_eq!(state.decide(&surplus, &[], |_| {}).ok().as_deref(), Some("n7"));
}

#[tokio::test(start_paused = true)]
async fn status_updates_and_heartbeats_visit_nothing() {
    let mut state = state(100);
    let version = |phase: &str| {
        let mut spec = spec("web", 3);
        spec["nodeName"] = "n0".into();
        object("web", 0, 1, spec, json!({"phase": phase}))
    };
    let (old, new) = (version("Pending"), version("Running"));
    state.count_pod(&Arc::new(Pod::read(&old, None)));
    let (before, node) = (state.cluster.version(), state.cluster.node("n0").unwrap().0.clone());
    let visited = work::of(|| {
        state.count_pod(&Arc::new(Pod::read(&new, Some(&old))));
        state.put_node(node);
    });
    assert_eq!((visited, state.cluster.version()), (0, before));
}

#[test]
fn equal_pods_share_their_spec_until_one_is_resized() {
    let [first, second, other] = [read("web", 0, 2), read("web", 1, 2), read("db", 0, 2)];
    assert!(Arc::ptr_eq(&first.spec, &second.spec) && first.spec != other.spec);
    let with_cpu = |cpu: &str| json!([{"name": "c", "resources": {"requests": {"cpu": cpu}}}]);
    let version = |generation, wanted, current| {
        object(
            "web",
            0,
            generation,
            json!({"containers": with_cpu(wanted)}),
            json!({"containerStatuses": with_cpu(current)}),
        )
    };
    let versions = [version(1, "3", "3"), version(2, "1", "3"), version(2, "1", "1")];
    let requests = versions.windows(2).map(|pair| Pod::read(&pair[1], Some(&pair[0])).request.get("cpu"));
    assert_eq!(Vec::from_iter(requests), [3000, 1000]);
}
