//! The time between the deletion of a pod and the stop of its containers, in which nodes take it out of their Services.

use super::*;

/// A running pod that is deleted at second 0, with this value of the annotation.
fn deleted(grace: i64, timeout: Option<&str>) -> World {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Running, 0);
    world.step();
    let annotation =
        |text: &str| BTreeMap::from([("skep.dev/endpoint-removal-timeout".to_owned(), text.to_owned())]);
    world.pod.metadata.annotations = timeout.map(annotation);
    world.delete(grace);
    world.state.endpoints_removed = false;
    world
}

/// The longest wait in milliseconds; `None` if the containers are stopped at once.
fn wait(world: &World) -> Option<i128> {
    match world.plan().actions.as_slice() {
        [Action::AwaitEndpointRemoval { limit }] => Some(limit.as_millis()),
        [Action::Stop { .. }] => None,
        other => panic!("{other:?}"),
    }
}

#[test]
fn containers_are_stopped_only_after_the_wait() {
    let mut world = deleted(30, None);
    assert_eq!(wait(&world), Some(10_000));
    world.state.in_flight.insert(Op::EndpointRemoval);
    let p = world.step();
    assert!(p.actions.is_empty(), "{:?}", p.actions);
    assert_eq!(p.wake_at, Some(at(10)));
    assert_eq!(condition(&p.status, "Ready").0, "True", "it still serves");
    world.state.in_flight.clear();
    world.state.endpoints_removed = true;
    world.now = 1;
    assert_eq!(stops(&world.plan()), [("c0".to_owned(), 29)], "the wait is part of the grace period");
}

#[test]
fn wait_ends_in_time_even_if_its_task_hangs() {
    let mut world = deleted(30, None);
    world.state.in_flight.insert(Op::EndpointRemoval);
    world.now = 9;
    assert!(stops(&world.plan()).is_empty(), "a busy node may still confirm the removal");
    world.now = 10;
    assert_eq!(stops(&world.plan()), [("c0".to_owned(), 20)]);
}

#[test]
fn half_of_the_grace_period_is_left() {
    for (grace, timeout, expected) in [
        (30, Some("5s"), Some(5000)),
        (30, Some("1m"), Some(15_000)),
        (3, None, Some(1500)),
        (1, None, Some(500)),
        (0, None, None),
        (30, Some("0"), None),
        (30, Some("soon"), Some(10_000)),
        (30, Some("-1s"), Some(10_000)),
    ] {
        assert_eq!(wait(&deleted(grace, timeout)), expected, "{grace} {timeout:?}");
    }
}

#[test]
fn shorter_grace_period_shortens_the_wait() {
    let mut world = deleted(30, Some("10s"));
    world.state.in_flight.insert(Op::EndpointRemoval);
    world.pod.metadata.deletion_grace_period_seconds = Some(2);
    assert_eq!(world.plan().wake_at, Some(at(1)));
    world.now = 1;
    assert_eq!(stops(&world.plan()), [("c0".to_owned(), 1)]);
}

#[test]
fn pods_that_the_node_ends_do_not_wait() {
    let mut world = deleted(30, None);
    world.state.failure = Some(NodeFailure {
        reason: "Evicted".into(),
        message: "full".into(),
        cause: FailureCause::Evicted { disruption: None, grace: None },
    });
    assert_eq!(wait(&world), None);
    let mut world = deleted(30, None);
    world.state.orphaned = true;
    assert_eq!(wait(&world), None, "the object is gone");
}

#[test]
fn pods_without_running_containers_do_not_wait() {
    let mut world = deleted(30, None);
    world.put("c", 0, State::Exited, 0);
    assert_eq!(world.plan().actions, [Action::StopSandbox { id: "s0".into() }]);
}

#[test]
fn invalid_annotation_is_named_with_its_value() {
    let error = super::super::endpoint_removal::timeout(&deleted(30, Some("soon")).pod).unwrap_err();
    assert!(error.starts_with("annotation skep.dev/endpoint-removal-timeout: \"soon\" is no"), "{error}");
}
