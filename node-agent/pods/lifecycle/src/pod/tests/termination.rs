//! The order in which the containers of a pod end, and their pre-stop hooks.

use super::*;

/// A running pod with two sidecars that have pre-stop hooks.
fn with_hooks(policy: &str) -> World {
    let sidecar = |name: &str| {
        json!({"name": name, "image": "i", "restartPolicy": "Always",
               "lifecycle": {"preStop": {"sleep": {"seconds": 5}}}})
    };
    let mut world = World::with_sandbox(
        json!({"restartPolicy": policy, "initContainers": [sidecar("s1"), sidecar("s2")]}),
    );
    for name in ["s1", "s2", "c"] {
        world.put(name, 0, State::Running, 0);
    }
    world
}

/// Containers whose hooks start before their stop.
fn hooks(p: &Plan) -> Vec<(&str, i64)> {
    p.actions
        .iter()
        .filter_map(|a| match a {
            Action::PreStop { id, limit, .. } => Some((id.as_str(), *limit)),
            _ => None,
        })
        .collect()
}

#[test]
fn hooks_of_sidecars_run_while_other_containers_end() {
    let mut world = with_hooks("Always");
    world.delete(30);
    let p = world.step();
    assert_eq!(stops(&p), [("c0".to_owned(), 30)]);
    let mut both = hooks(&p);
    both.sort_unstable();
    assert_eq!(both, [("s10", 30), ("s20", 30)]);
    for id in ["s10", "s20"] {
        world.state.pre_stop_hooks.insert(id.into());
        world.state.in_flight.insert(Op::PreStop(id.into()));
    }
    world.put("c", 0, State::Exited, 0);
    assert!(world.step().actions.is_empty(), "its hook still runs");
    world.state.in_flight.remove(&Op::PreStop("s20".into()));
    world.now = 5;
    let p = world.step();
    assert_eq!((stops(&p), hooks(&p)), (vec![("s20".to_owned(), 25)], vec![]));
    world.now = 30;
    assert_eq!(stops(&world.step()).len(), 2, "whether the hook has ended or not");
}

#[test]
fn failed_operations_are_repeated_after_a_pause() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Running, 0);
    world.delete(30);
    assert_eq!(stops(&world.step()), [("c0".to_owned(), 30)]);
    world.state.postpone(Op::Stop("c0".into()), at(0));
    let p = world.step();
    assert!(p.actions.is_empty(), "the runtime may be restarting: {:?}", p.actions);
    assert_eq!(p.wake_at, Some(at(1)));
    world.now = 1;
    assert_eq!(stops(&world.step()), [("c0".to_owned(), 29)]);
    world.put("c", 0, State::Exited, 0);
    let stop = Action::StopSandbox { id: "s0".into() };
    assert_eq!(world.step().actions, std::slice::from_ref(&stop));
    world.state.postpone(Op::StopSandbox("s0".into()), at(1));
    assert!(world.step().actions.is_empty());
    world.now = 2;
    assert_eq!(world.step().actions, [stop]);
}

#[test]
fn sidecars_of_a_completed_pod_share_one_grace_period() {
    let mut world = with_hooks("Never");
    assert_eq!(world.step().stopping_since, None);
    world.put("c", 0, State::Exited, 0);
    world.now = 100;
    let p = world.step();
    assert_eq!((stops(&p), hooks(&p)), (vec![("s20".to_owned(), 30)], vec![("s10", 30)]));
    world.now = 130;
    let mut all = stops(&world.step());
    all.sort();
    assert_eq!(all, [("s10".to_owned(), 0), ("s20".to_owned(), 0)]);
}

#[test]
fn container_that_ends_its_pod_by_a_failed_probe_is_stopped_once() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "Never", "containers": [
        {"name": "c", "image": "i", "livenessProbe": {"tcpSocket": {"port": 1}}}]}));
    world.put("c", 0, State::Running, 0);
    world.probe("c0", Kind::Liveness, Outcome::Failure);
    assert_eq!(stops(&world.step()).len(), 1, "its pre-stop hook would run twice");
}

#[test]
fn failed_sidecar_ends_after_the_last_container() {
    let probe = json!({"tcpSocket": {"port": 1}});
    let mut world = World::with_sandbox(json!({"restartPolicy": "Never",
        "initContainers": [{"name": "s", "image": "i", "restartPolicy": "Always", "livenessProbe": probe}],
        "containers": [{"name": "c", "image": "i", "livenessProbe": probe}]}));
    for (name, id) in [("s", "s0"), ("c", "c0")] {
        world.put(name, 0, State::Running, 0);
        world.probe(id, Kind::Liveness, Outcome::Failure);
    }
    assert_eq!(stops(&world.step()), [("c0".to_owned(), 30)]);
    world.put("c", 0, State::Exited, 1);
    assert_eq!(stops(&world.step()), [("s0".to_owned(), 30)]);
}

/// Exit codes of the containers of a pod that was deleted and has ended.
fn results(world: &mut World, names: &[&str]) -> Vec<Option<i32>> {
    world.delete(30);
    (world.state.finished, world.observed.sandboxes[0].ready) = (true, false);
    let first = world.step();
    assert_eq!(phase(&first), "Failed");
    let second = world.step();
    assert_eq!(second.status, first.status, "it is final");
    let code =
        |name: &&str| container(&first.status, name).state.as_ref()?.terminated.as_ref().map(|t| t.exit_code);
    names.iter().map(code).collect()
}

#[test]
fn pod_that_is_deleted_while_pending_fails() {
    let mut world = World::with_sandbox(json!({}));
    world.state.start_errors.insert(
        "c".into(),
        StartError { reason: "ErrImagePull".into(), message: "no".into(), retry_at: at(10) },
    );
    assert_eq!(phase(&world.step()), "Pending");
    assert_eq!(results(&mut world, &["c"]), [Some(137)]);

    let init = json!({"initContainers": [{"name": "x", "image": "i"}, {"name": "y", "image": "i"}]});
    let mut world = World::with_sandbox(init);
    world.put("x", 0, State::Exited, 1);
    world.step();
    assert_eq!(results(&mut world, &["x", "y", "c"]), [Some(1), None, None], "the others have not begun");
}

#[test]
fn pod_is_pending_until_its_sidecars_have_started_after_a_reboot() {
    let mut world = World::with_sandbox(json!({"initContainers": [
        {"name": "s", "image": "i", "restartPolicy": "Always", "startupProbe": {"tcpSocket": {"port": 1}}}]}));
    world.put("s", 0, State::Running, 0);
    world.probe("s0", Kind::Startup, Outcome::Success);
    world.put("c", 0, State::Running, 0);
    assert_eq!(phase(&world.step()), "Running");
    world.put("s", 0, State::Exited, 137);
    world.put("c", 0, State::Exited, 137);
    let after = Sandbox { id: "s1".into(), attempt: 1, ..world.observed.sandboxes[0].clone() };
    world.observed.sandboxes[0].ready = false;
    world.observed.sandboxes.insert(0, after);
    world.put("s", 1, State::Running, 0);
    assert_eq!(phase(&world.step()), "Pending");
    world.probe("s1", Kind::Startup, Outcome::Success);
    world.put("c", 1, State::Running, 0);
    assert_eq!(phase(&world.step()), "Running");
}

#[test]
fn status_waits_for_a_container_that_is_being_created() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Exited, 1);
    world.state.in_flight.insert(Op::Start("c".into()));
    assert!(!world.state.is_creating(&world.observed));
    world.put("c", 1, State::Created, 0);
    assert!(world.state.is_creating(&world.observed));
    world.put("c", 1, State::Running, 0);
    assert!(!world.state.is_creating(&world.observed), "only its post-start hook is left");
    world.put("c", 1, State::Created, 0);
    world.state.in_flight.clear();
    assert!(!world.state.is_creating(&world.observed), "its start has failed");
}
