//! Tests of resizing running pods.

use super::*;
use crate::pod::allocation::{Actuated, Allocated, PodRecord};
use crate::pod::resize::{self, Change, CurrentLimits, ResizeConditions, Step};
use crate::pod::resources::{CgroupSettings, pod_kernel};
use skep_client::Severity;
use std::sync::Arc;

fn resources(cpu: &str, memory: &str) -> Value {
    json!({"requests": {"cpu": cpu, "memory": memory}, "limits": {"cpu": cpu, "memory": memory}})
}

fn set(world: &mut World, at: usize, r: Value) {
    world.pod.spec.as_mut().unwrap().containers[at].resources = serde_json::from_value(r).unwrap();
}

fn resizes(p: &Plan) -> bool {
    p.actions.contains(&Action::Resize)
}

#[test]
fn allocated_resources_replace_requested_ones() {
    let spec = |cpu: &str| {
        json!({"containers": [{"name": "c", "image": "i", "resources": resources(cpu, "1Mi")}],
        "initContainers": [{"name": "i", "image": "i"}]})
    };
    let first = Arc::new(pod(spec("100m")));
    let allocated = Allocated::of(first.spec.as_ref().unwrap());
    assert!(Arc::ptr_eq(&allocated.overlay(&first), &first));
    let equal = Arc::new(pod(spec("0.1")));
    assert!(allocated.is(equal.spec.as_ref().unwrap()), "quantities are compared by value");
    let more = Arc::new(pod(spec("200m")));
    assert!(!allocated.is(more.spec.as_ref().unwrap()));
    assert_eq!(allocated.overlay(&more).spec, first.spec);
    let kept: PodRecord =
        serde_json::from_slice(&serde_json::to_vec(&PodRecord::adopt(first.spec.as_ref().unwrap())).unwrap())
            .unwrap();
    assert_eq!(kept.allocated, allocated);
    assert_eq!(kept.actuated.cgroup, Some(pod_kernel(first.spec.as_ref().unwrap())));
}

#[test]
fn resizes_in_place_unless_the_policy_requires_a_restart() {
    let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    let mut world = World::with_sandbox(json!({"restartPolicy": "OnFailure", "containers": [
        {"name": "a", "image": "i", "resources": resources("100m", "10Mi"), "resizePolicy": policy},
        {"name": "b", "image": "i", "resources": resources("100m", "10Mi")}]}));
    world.put("a", 0, State::Running, 0);
    world.put("b", 0, State::Running, 0);
    world.state.actuated.cgroup = Some(pod_kernel(world.pod.spec.as_ref().unwrap()));
    assert!(world.plan().actions.is_empty());
    // A CPU resize needs no restart.
    set(&mut world, 0, resources("200m", "10Mi"));
    assert_eq!(world.plan().actions, [Action::Resize]);
    world.state.in_flight.insert(Op::Resize);
    assert!(world.plan().actions.is_empty(), "a resize in progress is not started again");
    world.state.in_flight.clear();
    world.state.resize_retry_at = Some(at(10));
    let p = world.plan();
    assert!(p.actions.is_empty() && p.wake_at == Some(at(10)), "delayed after a failure");
    world.state.resize_retry_at = None;
    // A memory resize does, although the container exits with 0 and has the policy OnFailure.
    set(&mut world, 0, resources("200m", "20Mi"));
    let p = world.step();
    assert_eq!(stops(&p), [("a0".to_owned(), 30)]);
    let message = p.actions.iter().find_map(|a| match a {
        Action::Stop { message, .. } => Some(message.as_str()),
        _ => None,
    });
    assert_eq!(message, Some("Container a resize requires restart"));
    assert!(!resizes(&p), "containers that restart are stopped first");
    world.put("a", 0, State::Exited, 0);
    let p = world.step();
    assert_eq!(phase(&p), "Running");
    assert!(resizes(&p) && starts(&p).is_empty(), "the pod is resized before the container");
    world.state.actuated.cgroup = Some(pod_kernel(world.pod.spec.as_ref().unwrap()));
    assert_eq!(starts(&world.step()), ["a1"]);
    world.put("a", 1, State::Running, 0);
    assert!(world.step().actions.iter().all(|a| matches!(a, Action::Collect { .. })));
}

#[test]
fn restart_for_a_resize_does_not_complete_the_pod() {
    let policy = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    let mut world = World::with_sandbox(json!({"restartPolicy": "OnFailure", "containers": [
        {"name": "a", "image": "i", "resources": resources("100m", "10Mi"), "resizePolicy": policy}]}));
    world.put("a", 0, State::Running, 0);
    set(&mut world, 0, resources("200m", "10Mi"));
    assert_eq!(stops(&world.step()).len(), 1);
    world.put("a", 0, State::Exited, 0);
    let p = world.step();
    assert_eq!(phase(&p), "Running");
    assert_eq!(starts(&p), ["a1"]);
    // Otherwise the pod would have completed.
    world.state.restarting.clear();
    assert_eq!(phase(&world.step()), "Succeeded");
}

fn change(name: &str, from: (i64, i64), to: (i64, i64)) -> Change {
    let size = |(cpu, memory): (i64, i64)| Size {
        cpu_request: cpu,
        cpu_limit: cpu,
        memory_request: memory << 20,
        memory_limit: memory << 20,
    };
    Change { id: format!("{name}0"), name: name.into(), from: Some(size(from)), to: size(to), restart: false }
}

/// Steps in short form: `m` memory, `q` quota, `s` shares of the pod; containers as name=cpu/memory.
fn words(steps: &[Step]) -> String {
    let one = |s: &Step| match s {
        Step::PodMemory(n) => format!("m{}", n >> 20),
        Step::PodQuota(n) => format!("q{n}"),
        Step::PodShares(n) => format!("s{n}"),
        Step::Container { name, size, .. } => {
            format!("{name}={}/{}", size.cpu_limit, size.memory_limit >> 20)
        }
    };
    steps.iter().map(one).collect::<Vec<_>>().join(" ")
}

#[test]
fn pod_limits_are_raised_before_and_lowered_after_containers() {
    let kernel = |cpu: i64, memory: i64| {
        Size { cpu_limit: cpu, cpu_request: cpu, memory_limit: memory << 20, ..Size::default() }.kernel()
    };
    let now = |cpu: i64, memory: i64| {
        let k = kernel(cpu, memory);
        CurrentLimits { memory: Some(k.memory), quota: Some(k.quota), shares: k.shares }
    };
    let two = [change("a", (100, 10), (200, 20)), change("b", (100, 10), (50, 5))];
    // The pod's total grows: pod first, then the container that shrinks, then the one that grows.
    let grow = resize::steps(&kernel(250, 25), &now(200, 20), &two);
    assert_eq!(words(&grow), "m25 b=100/5 a=100/20 q25000 s256 b=50/5 a=200/20");
    let shrink = resize::steps(&kernel(150, 15), &now(200, 20), &[change("a", (150, 15), (100, 10))]);
    assert_eq!(words(&shrink), "a=150/10 m15 a=100/10 s153 q15000");
    // Memory shrinks while CPU grows.
    let mixed = resize::steps(&kernel(300, 15), &now(200, 20), &[change("a", (100, 15), (200, 10))]);
    assert_eq!(words(&mixed), "a=100/10 m15 q30000 s307 a=200/10");
    // An unlimited pod stays unlimited; one that gets its first limit gets it last.
    let none = CurrentLimits { memory: None, quota: None, shares: 102 };
    assert_eq!(
        words(&resize::steps(&CgroupSettings { shares: 204, ..CgroupSettings::default() }, &none, &[])),
        "s204"
    );
    assert_eq!(
        words(&resize::steps(&kernel(100, 10), &none, &[change("a", (100, 0), (100, 10))])),
        "a=100/10 m10 q10000"
    );
    // Containers with unknown resources are updated completely.
    let unknown = Change { from: None, ..change("a", (0, 0), (100, 10)) };
    assert_eq!(words(&resize::steps(&kernel(100, 10), &now(100, 10), &[unknown])), "a=100/10 a=100/10");
    let restarted = Change { restart: true, ..change("a", (100, 10), (200, 10)) };
    assert_eq!(words(&resize::steps(&kernel(200, 10), &now(100, 10), &[restarted])), "q20000 s204");
}

#[test]
fn memory_limit_below_usage_is_refused() {
    let want = CgroupSettings { memory: 10 << 20, ..CgroupSettings::default() };
    let now = CurrentLimits { memory: Some(20 << 20), quota: None, shares: 2 };
    let c = [change("a", (1, 20), (1, 10))];
    let each = |used: i64| BTreeMap::from([("a".to_owned(), used)]);
    assert_eq!(resize::too_small(&want, &now, &c, Some(1 << 20), &each(1 << 20)), None);
    assert_eq!(
        resize::too_small(&want, &now, &c, Some(10 << 20), &each(1 << 20)).unwrap(),
        "cannot decrease memory limits: attempting to set pod memory limit (10485760) below current usage (10485760)"
    );
    assert_eq!(
        resize::too_small(&want, &now, &c, None, &each(11 << 20)).unwrap(),
        "cannot decrease memory limits: [missing pod memory usage, attempting to set container \"a\" memory limit \
         (10485760) below current usage (11534336)]"
    );
    let grows = [change("a", (1, 10), (1, 20))];
    assert_eq!(
        resize::too_small(&want, &CurrentLimits { memory: Some(1), ..now }, &grows, None, &BTreeMap::new()),
        None
    );
    let added = [change("a", (1, 0), (1, 10))];
    assert!(resize::too_small(&CgroupSettings::default(), &now, &added, None, &BTreeMap::new()).is_some());
}

#[test]
fn resize_conditions_and_events_follow_its_progress() {
    let p = pod(json!({"containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": "1"}}}],
        "initContainers": [{"name": "i", "image": "i"}]}));
    let mut n = ResizeConditions::default();
    let why = "Node didn't have enough resource: cpu, requested: 3, used: 2, capacity: 1";
    let (severity, reason, message) = n.defer(&p, "OutOfcpu", why, at(1)).unwrap();
    assert_eq!((severity, reason), (Severity::Warning, "ResizeDeferred"));
    assert_eq!(
        message,
        format!(
            "Pod resize OutOfcpu: {{\"initContainers\":[{{\"name\":\"i\",\"resources\":{{}}}}],\"containers\":[{{\"name\":\"c\",\"resources\":{{\"requests\":{{\"cpu\":\"1\"}}}}}}],\"generation\":3,\"error\":\"{why}\"}}"
        )
    );
    assert_eq!(n.defer(&p, "OutOfcpu", "still", at(2)), None, "one event per generation");
    let pending = n.conditions().next().unwrap();
    assert_eq!((pending.type_.as_str(), pending.reason.as_deref()), ("PodResizePending", Some("Deferred")));
    assert_eq!((pending.message.as_deref(), pending.observed_generation), (Some("still"), Some(3)));
    assert_eq!(pending.last_transition_time, Some(Time(at(1))));
    let infeasible = ResizeConditions::default().defer(&p, resize::INFEASIBLE, "never", at(2));
    assert_eq!(infeasible.map(|event| event.1), Some("ResizeInfeasible"));
    assert_eq!(n.start(&p, at(3)).1, "ResizeStarted");
    assert_eq!(n.conditions().map(|c| c.type_).collect::<Vec<_>>(), ["PodResizeInProgress"]);
    assert_eq!(n.update(&p, true, at(4)), None);
    assert_eq!(n.fail(&p, "no", at(5)).unwrap().1, "ResizeError");
    assert_eq!(n.fail(&p, "no", at(6)), None);
    let failed = n.conditions().next().unwrap();
    assert_eq!((failed.reason.as_deref(), failed.last_transition_time), (Some("Error"), Some(Time(at(5)))));
    // A restarted agent continues from the conditions.
    let mut reported = p.clone();
    reported.status = Some(PodStatus { conditions: Some(n.conditions().collect()), ..PodStatus::default() });
    assert_eq!(ResizeConditions::read(&reported), n);
    assert_eq!(n.update(&p, false, at(7)).unwrap().1, "ResizeCompleted");
    assert_eq!((n.conditions().count(), n.update(&p, false, at(8))), (0, None));
}

#[test]
fn status_contains_the_resources_of_the_runtime() {
    let mut world = World::with_sandbox(
        json!({"containers": [{"name": "c", "image": "i", "resources": resources("20m", "35Mi")}]}),
    );
    world.put("c", 0, State::Running, 0);
    let had =
        Size { cpu_request: 20, cpu_limit: 20, memory_request: 35 << 20, memory_limit: 35 << 20 }.kernel();
    world.observed.containers[0].resources = Some(had);
    let shown = |world: &mut World| json!(container(&world.step().status, "c").resources);
    assert_eq!(shown(&mut world), resources("20m", "35Mi"));
    set(&mut world, 0, resources("25m", "40Mi"));
    let between = shown(&mut world);
    // The runtime does not report memory requests: the last applied value counts.
    assert_eq!(
        between,
        json!({"requests": {"cpu": "20m", "memory": "35Mi"}, "limits": {"cpu": "20m", "memory": "35Mi"}})
    );
    assert_eq!(
        json!(container(&world.step().status, "c").allocated_resources),
        json!({"cpu": "25m", "memory": "40Mi"})
    );
    world
        .state
        .actuated
        .containers
        .insert("c".into(), Size::of(world.pod.spec.as_ref().unwrap().containers[0].resources.as_ref()));
    assert_eq!(shown(&mut world)["requests"], json!({"cpu": "20m", "memory": "40Mi"}));
    // Below the kernel's minimum the allocated amounts are reported.
    set(&mut world, 0, json!({"requests": {"cpu": "1m"}, "limits": {"cpu": "5m"}}));
    let least = Size { cpu_request: 1, cpu_limit: 5, ..Size::default() }.kernel();
    assert_eq!((least.shares, least.quota), (2, 1000));
    world.observed.containers[0].resources = Some(least);
    assert_eq!(shown(&mut world), json!({"requests": {"cpu": "1m"}, "limits": {"cpu": "5m"}}));
    world.observed.containers[0].resources =
        Some(CgroupSettings { shares: 1024, quota: 50_000, period: 100_000, memory: 0 });
    assert_eq!(shown(&mut world), json!({"requests": {"cpu": "1"}, "limits": {"cpu": "500m"}}));
}

#[test]
fn pending_resizes_are_ordered() {
    let p = |name: &str, cpu: &str, priority: i64| {
        let mut p = pod(
            json!({"priority": priority, "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}),
        );
        p.metadata.name = Some(name.into());
        p
    };
    let guaranteed = |name: &str, cpu: &str| {
        let mut p =
            pod(json!({"priority": 0, "containers": [{"name": "c", "resources": resources(cpu, "1Mi")}]}));
        p.metadata.name = Some(name.into());
        p
    };
    let pairs = [
        (p("late", "2", 0), p("late", "1", 0), 9),
        (p("early", "2", 0), p("early", "1", 0), 1),
        (guaranteed("guaranteed", "2"), guaranteed("guaranteed", "1"), 5),
        (p("high", "2", 7), p("high", "1", 7), 8),
        (p("less", "1", 0), p("less", "2", 0), 10),
    ];
    let mut list: Vec<resize::PendingResize<'_>> = pairs
        .iter()
        .map(|(requested, allocated, t)| resize::PendingResize { requested, allocated, since: at(*t) })
        .collect();
    resize::order(&mut list);
    let names: Vec<&str> =
        list.iter().filter_map(|waiting| waiting.requested.metadata.name.as_deref()).collect();
    assert_eq!(names, ["less", "high", "guaranteed", "early", "late"]);
}

#[test]
fn no_steps_without_a_difference() {
    let world = World::with_sandbox(json!({"containers": [{"name": "c", "image": "i"}]}));
    let spec = world.pod.spec.as_ref().unwrap();
    assert_eq!(resize::changes(spec, &world.observed, &Actuated::default()), []);
    assert!(!resize::pod_differs(spec, &Actuated::default()), "containers that do not exist are not changed");
}
