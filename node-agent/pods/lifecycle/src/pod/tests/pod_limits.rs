//! Tests of what resources of a pod as a whole mean for its containers.

use super::*;
use crate::pod::env::{self, Sources};
use crate::pod::resources::{self, with_pod_limits};
use crate::pod::sandbox::Node;
use crate::pod::{resize, spec};
use k8s_openapi::api::core::v1::{Container as SpecContainer, PodSpec};

fn limited(cpu: &str, memory: &str) -> Value {
    let limits = json!({"cpu": cpu, "memory": memory, "hugepages-2Mi": "4Mi"});
    json!({"resources": {"limits": limits}, "containers": [
        {"name": "a", "image": "i"},
        {"name": "b", "image": "i", "resources": {"limits": {"memory": "16Mi"}}}]})
}

#[test]
fn containers_see_the_limits_of_their_pod() {
    let p = pod(limited("2", "64Mi"));
    let node = Node { huge_pages: vec![2048], ..Node::default() };
    let of = |at: usize| {
        let c = &p.spec.as_ref().unwrap().containers[at];
        let config = spec::config(&p, c, spec::Parts::default(), &node).unwrap();
        let r = config.linux.unwrap().resources.unwrap();
        (r.cpu_quota, r.cpu_shares, r.memory_limit_in_bytes, r.hugepage_limits[0].limit)
    };
    assert_eq!(of(0), (200_000, 2048, 64 << 20, 4 << 20));
    assert_eq!(of(1), (200_000, 2048, 16 << 20, 4 << 20), "its own limit is smaller");
    let field = |name: &str| resource(&p, name, "limits.memory", &Sources::default());
    assert_eq!([field("a"), field("b")], ["67108864", "16777216"]);
}

fn resource(p: &Pod, container: &str, name: &str, sources: &Sources) -> String {
    let field = serde_json::from_value(json!({"containerName": container, "resource": name})).unwrap();
    env::resource(p, None, &field, sources).unwrap()
}

#[test]
fn limit_of_zero_is_none() {
    let zero = json!({"limits": {"cpu": "0", "memory": "0", "hugepages-2Mi": "0"}});
    let mut spec = json!({"containers": [{"name": "a", "image": "i", "resources": zero}]});
    let sources = Sources {
        allocatable: [("cpu".to_owned(), 2000), ("memory".to_owned(), 1 << 30)].into(),
        ..Sources::default()
    };
    let of = |p: &Pod, name: &str| resource(p, "a", name, &sources);
    let names = ["limits.cpu", "limits.memory", "limits.hugepages-2Mi"];
    assert_eq!(names.map(|name| of(&pod(spec.clone()), name)), ["2", "1073741824", "0"]);
    spec["resources"] = json!({"limits": {"cpu": "1", "memory": "64Mi", "hugepages-2Mi": "4Mi"}});
    assert_eq!(names.map(|name| of(&pod(spec.clone()), name)), ["1", "67108864", "0"]);
}

#[test]
fn running_containers_follow_the_limits_of_their_pod() {
    let mut world = World::with_sandbox(limited("1", "64Mi"));
    world.put("a", 0, State::Running, 0);
    let changes = |world: &World| {
        let all = resize::changes(world.pod.spec.as_ref().unwrap(), &world.observed, &world.state.actuated);
        all.into_iter().map(|one| (one.to.cpu_limit, one.to.memory_limit >> 20)).collect::<Vec<_>>()
    };
    assert!(changes(&world).is_empty(), "it has started without them, and is not changed");
    let spec = world.pod.spec.as_ref().unwrap();
    let size = Size::of(Some(&with_pod_limits(spec, &spec.containers[0])));
    world.state.actuated.containers.insert("a".into(), size);
    assert!(changes(&world).is_empty());
    world.pod = pod(limited("2", "128Mi"));
    assert_eq!(changes(&world), [(2000, 128)]);
}

#[test]
fn amounts_that_the_pod_lacks_are_those_of_its_containers() {
    let of = |own: Value, limits: [Value; 2]| {
        let [a, b] = limits.map(|limits| json!({"name": "c", "image": "i", "resources": {"limits": limits}}));
        let k = resources::pod_kernel(&pod(json!({"resources": own, "containers": [a, b]})).spec.unwrap());
        (k.shares, k.quota, k.memory >> 20)
    };
    let limits = || json!({"cpu": "50m", "memory": "50Mi"});
    let requests = json!({"requests": {"cpu": "200m", "memory": "100Mi"}});
    assert_eq!(of(requests.clone(), [limits(), limits()]), (204, 10_000, 100));
    assert_eq!(of(requests.clone(), [limits(), json!({})]), (204, 0, 0), "one container has no limit");
    assert_eq!(of(requests, [limits(), json!({"cpu": "0", "memory": "0"})]), (204, 0, 0), "zero is no limit");
    let memory = json!({"requests": {"memory": "100Mi"}, "limits": {"memory": "200Mi"}});
    assert_eq!(of(memory, [limits(), limits()]), (102, 10_000, 200));
    assert_eq!(of(json!({"limits": {"cpu": "1"}}), [json!({}), json!({})]), (1024, 100_000, 0));
}

fn scores(spec: Value) -> Vec<i64> {
    let spec: PodSpec = pod(spec).spec.unwrap();
    let score = |c: &SpecContainer| resources::oom_score(&spec, c, 1 << 30);
    spec.init_containers.iter().flatten().chain(&spec.containers).map(score).collect()
}

#[test]
fn sidecars_are_killed_no_sooner_than_the_containers_that_need_them() {
    let container =
        |name: &str, memory: &str| json!({"name": name, "resources": {"requests": {"memory": memory}}});
    let mut sidecar = container("s", "1Mi");
    sidecar["restartPolicy"] = json!("Always");
    let mut spec = json!({"priorityClassName": "system-cluster-critical", "priority": 2_000_000_000,
        "initContainers": [container("i", "0"), sidecar],
        "containers": [container("a", "512Mi"), container("b", "256Mi")]});
    assert_eq!(scores(spec.clone()), [999, 750, 500, 750]);
    // The containers share what the pod requests beyond them: 255 MiB for four.
    spec["resources"] = json!({"requests": {"memory": "1Gi"}});
    assert_eq!(scores(spec.clone()), [938, 688, 438, 688]);
    spec["priorityClassName"] = json!("system-node-critical");
    assert_eq!(scores(spec), [-997; 4]);
}
