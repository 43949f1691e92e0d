//! Containers and sandboxes that the runtime has lost.

use super::*;

#[test]
fn lost_container_starts_again_only_by_its_restart_policy() {
    for (policy, state, code, restarts) in [
        ("Never", State::Running, 0, false),
        ("Never", State::Exited, 1, false),
        ("OnFailure", State::Exited, 0, false),
        ("OnFailure", State::Exited, 1, true),
        ("OnFailure", State::Running, 0, true),
        ("Always", State::Exited, 0, true),
    ] {
        let mut world = World::with_sandbox(json!({"restartPolicy": policy, "containers": [
            {"name": "a", "image": "i"}, {"name": "b", "image": "i"}]}));
        world.put("a", 0, state, code);
        world.put("b", 0, State::Running, 0);
        world.step();
        world.observed.containers.retain(|c| c.name == "b");
        for _ in 0..2 {
            let p = world.step();
            assert_eq!(starts(&p).len(), usize::from(restarts), "{policy} {state:?} {code}");
            assert_eq!(phase(&p), "Running", "{policy} {state:?} {code}");
        }
    }
}

#[test]
fn pod_that_never_restarts_gets_no_sandbox_after_the_loss_of_its_containers() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "Never"}));
    world.put("c", 0, State::Running, 0);
    world.step();
    world.observed = ObservedPod::default();
    let p = world.step();
    assert_eq!((phase(&p), p.actions.len()), ("Failed", 0));
}

#[test]
fn lost_ephemeral_container_stays_terminated() {
    for state in [State::Running, State::Exited] {
        let mut world = World::with_sandbox(json!({"ephemeralContainers": [{"name": "dbg", "image": "i"}]}));
        world.put("c", 0, State::Running, 0);
        world.put("dbg", 0, state, 0);
        world.step();
        world.observed.containers.retain(|c| c.name == "c");
        for _ in 0..2 {
            let p = world.step();
            assert!(starts(&p).is_empty(), "{state:?}");
            assert!(container(&p.status, "dbg").state.as_ref().unwrap().terminated.is_some(), "{state:?}");
        }
    }
}

#[test]
fn lost_init_container_has_completed_if_a_regular_one_exists() {
    let init = json!([{"name": "x", "image": "i"}]);
    let mut world = World::with_sandbox(json!({"restartPolicy": "Never", "initContainers": init}));
    world.put("x", 0, State::Running, 0);
    world.step();
    world.observed.containers.clear();
    world.put("c", 0, State::Running, 0);
    let p = world.step();
    assert_eq!((phase(&p), container(&p.status, "x").ready), ("Running", true));
}

#[test]
fn restart_count_is_kept_when_the_runtime_loses_all_its_data() {
    for steps in 1..=3 {
        let mut world = World::with_sandbox(json!({}));
        world.put("c", 4, State::Running, 0);
        world.step();
        let sandboxes = std::mem::take(&mut world.observed).sandboxes;
        for _ in 0..steps {
            assert_eq!(container(&world.step().status, "c").restart_count, 5);
        }
        world.observed.sandboxes = sandboxes;
        assert_eq!(starts(&world.step()), ["c5"], "after {steps} steps");
    }
}

#[test]
fn container_that_is_stopped_with_its_sandbox_has_not_succeeded() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "OnFailure", "containers": [
        {"name": "a", "image": "i"}, {"name": "b", "image": "i"}]}));
    world.put("a", 0, State::Exited, 0);
    world.put("b", 0, State::Running, 0);
    let next = Sandbox { id: "s1".into(), attempt: 1, ..world.observed.sandboxes[0].clone() };
    world.observed.sandboxes[0].ready = false;
    assert_eq!(stops(&world.step()), [("b0".to_owned(), 30)]);
    world.put("b", 0, State::Exited, 0);
    let p = world.step();
    assert_eq!(phase(&p), "Running");
    assert_eq!(p.actions, [Action::MakeSandbox { attempt: 1, changed: true }]);
    world.observed.sandboxes.insert(0, next);
    assert_eq!(starts(&world.step()), ["b1"]);
}

#[test]
fn sandbox_that_has_ended_is_abandoned_until_it_has_no_address() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "Never"}));
    world.put("c", 0, State::Exited, 0);
    assert!(world.observed.abandoned_sandboxes().is_empty());
    world.step();
    world.observed.sandboxes[0].ready = false;
    world.state.in_flight.insert(Op::StopSandbox("s0".into()));
    assert_eq!(world.step().actions, [], "its stop may still remove the network");
    world.state.in_flight.clear();
    assert_eq!(world.step().actions, [Action::Finish]);
    assert_eq!(world.observed.abandoned_sandboxes(), ["s0"]);
    world.observed.sandboxes[0].ips.clear();
    assert!(world.observed.abandoned_sandboxes().is_empty());
}

#[test]
fn failed_start_counts_only_as_the_answer_to_a_call_of_this_agent() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "Never"}));
    world.put("c", 0, State::Exited, 128);
    let is_interrupted = |world: &World| {
        let (c, observed) = (&world.observed.containers[0], &world.observed);
        crate::pod::interrupted::is_interrupted(c, &world.pod, observed, &world.state)
    };
    assert!(!is_interrupted(&world), "it has run");
    world.observed.containers[0].reason = "StartError".into();
    world.observed.containers[0].message = "no task".into();
    assert!(is_interrupted(&world), "an earlier agent process has called");

    world.state.in_flight.insert(Op::Start("c".into()));
    for (attempt, expected) in [(1, true), (0, false)] {
        world.state.last_starts.insert("c".into(), attempt);
        assert_eq!(is_interrupted(&world), expected, "during the start {attempt}");
    }
    world.state.in_flight.clear();
    for (answer, expected) in [("transport error", true), ("rpc error: desc = no task", false)] {
        let error =
            StartError { reason: "RunContainerError".into(), message: answer.into(), retry_at: at(10) };
        world.state.start_errors.insert("c".into(), error);
        assert_eq!(is_interrupted(&world), expected, "{answer}");
    }

    assert_eq!(phase(&world.step()), "Failed");
    world.state = WorkerState::default();
    assert!(!is_interrupted(&world), "the status has it");
}
