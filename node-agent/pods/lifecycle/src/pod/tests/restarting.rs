//! Tests of restarting exited containers.

use super::*;
use crate::pod::log_request;

#[test]
fn crash_backoff_is_from_ten_seconds_to_five_minutes() {
    let mut world = World::with_sandbox(json!({}));
    let mut waits = Vec::new();
    for n in 0..8u32 {
        world.put("c", n, State::Exited, 1);
        let ended = world.now;
        // The first restart is immediate; the delay doubles with each further one.
        let mut p = world.step();
        while starts(&p).is_empty() {
            let wake = p.wake_at.expect("a time to wake").duration_since(at(world.now)).as_secs();
            assert_eq!(waiting(&p.status, "c"), "CrashLoopBackOff");
            assert_eq!(phase(&p), "Running");
            assert_eq!(p.backing_off, ["c"]);
            world.now += wake;
            p = world.step();
        }
        assert_eq!(starts(&p), [format!("c{}", n + 1)]);
        waits.push(world.now - ended);
    }
    assert_eq!(waits, [0, 10, 20, 40, 80, 160, 300, 300]);
}

#[test]
fn node_may_have_a_shorter_longest_delay() {
    let mut world = World::with_sandbox(json!({}));
    world.longest_backoff = backoff::longest("4s").unwrap();
    world.put("c", 0, State::Exited, 1);
    assert_eq!(starts(&world.step()), ["c1"]);
    for (attempt, end) in [(1, 4), (2, 8)] {
        world.put("c", attempt, State::Exited, 1);
        assert_eq!(world.step().wake_at, Some(at(end)));
        world.now = end;
        assert_eq!(starts(&world.step()), [format!("c{}", attempt + 1)]);
    }
    for bad in ["0", "500ms", "6m", "soon"] {
        assert!(backoff::longest(bad).unwrap_err().contains("from 1s to 5m"), "{bad}");
    }
}

#[test]
fn backoff_applies_only_before_the_start() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Exited, 1);
    assert_eq!(starts(&world.step()), ["c1"]);
    world.state.in_flight.insert(Op::Start("c".into()));
    let p = world.step();
    assert_eq!(waiting(&p.status, "c"), "", "the first restart is immediate");
    assert!(p.backing_off.is_empty() && p.actions.is_empty());

    world.state.in_flight.clear();
    world.put("c", 1, State::Exited, 1);
    let p = world.step();
    assert_eq!((waiting(&p.status, "c").as_str(), p.backing_off.len()), ("CrashLoopBackOff", 1));
    world.now = 10;
    assert_eq!(starts(&world.step()), ["c2"]);
    world.state.in_flight.insert(Op::Start("c".into()));
    let p = world.step();
    assert_eq!((waiting(&p.status, "c").as_str(), p.backing_off.len()), ("CrashLoopBackOff", 0));
}

#[test]
fn backoff_is_reset_after_ten_minutes() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Exited, 1);
    world.step();
    world.now = 601;
    world.put("c", 1, State::Exited, 1);
    assert_eq!(starts(&world.step()), ["c2"], "no wait after a long run");
    world.now = 602;
    world.put("c", 2, State::Exited, 1);
    let p = world.step();
    assert!(starts(&p).is_empty());
    assert_eq!(p.wake_at, Some(at(612)));
}

#[test]
fn corrected_image_starts_without_the_delay_of_the_one_before() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Exited, 1);
    world.step();
    world.put("c", 1, State::Exited, 1);
    assert!(starts(&world.step()).is_empty());
    world.observed.containers[0].spec_image = Some("broken".into());
    assert_eq!(starts(&world.step()), ["c2"]);
    world.put("c", 2, State::Exited, 1);
    world.observed.containers[0].spec_image = Some("i".into());
    let p = world.step();
    assert!(starts(&p).is_empty(), "the new image has a delay of its own");
    assert_eq!(p.wake_at, Some(at(10)));
}

#[test]
fn status_shows_the_last_termination() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Exited, 3);
    world.step();
    world.put("c", 1, State::Exited, 4);
    let p = world.step();
    let c = container(&p.status, "c");
    assert_eq!(c.restart_count, 1);
    let last = c.last_state.as_ref().unwrap().terminated.as_ref().unwrap();
    assert_eq!((last.exit_code, last.reason.as_deref()), (4, Some("Error")));
    assert!(!c.ready);
}

#[test]
fn previous_log_is_that_of_the_last_termination() {
    // The containers whose log and previous log a request gets.
    let logs = |world: &World| {
        let log = |previous| log_request::instance(&world.pod, &world.observed, "c", previous);
        [log(false), log(true)].map(|found| found.map_or_else(|why| why, |c| c.id.clone()))
    };
    let none = r#"previous terminated container "c" in pod "p" not found"#;
    let mut world = World::with_sandbox(json!({}));
    world.step();
    let why = r#"container "c" in pod "p" is waiting to start: ContainerCreating"#;
    assert_eq!(logs(&world), [why, none]);
    world.put("c", 0, State::Running, 0);
    world.step();
    assert_eq!(logs(&world), ["c0", none]);
    for attempt in [0, 1] {
        world.put("c", attempt, State::Exited, 1);
        world.step();
    }
    assert_eq!(waiting(&world.step().status, "c"), "CrashLoopBackOff");
    assert_eq!(logs(&world), ["c1", "c1"]);
    world.put("c", 2, State::Running, 0);
    world.step();
    assert_eq!(logs(&world), ["c2", "c1"]);

    let mut world = World::with_sandbox(json!({"restartPolicy": "Never"}));
    world.put("c", 0, State::Exited, 137);
    world.step();
    world.observed.containers.clear();
    assert_eq!(logs(&world), [r#"container "c" in pod "p" is terminated"#, none], "after an eviction");
}

#[test]
fn restart_policy_decides_restart_and_phase() {
    // policy, exit code, restarted, phase
    let rows = [
        ("Always", 0, true, "Running"),
        ("Always", 1, true, "Running"),
        ("OnFailure", 0, false, "Succeeded"),
        ("OnFailure", 1, true, "Running"),
        ("Never", 0, false, "Succeeded"),
        ("Never", 1, false, "Failed"),
    ];
    for (policy, code, again, end) in rows {
        let mut world = World::with_sandbox(json!({"restartPolicy": policy}));
        world.put("c", 0, State::Exited, code);
        let p = world.step();
        assert_eq!(!starts(&p).is_empty(), again, "{policy} {code}");
        assert_eq!(phase(&p), end, "{policy} {code}");
    }
}

#[test]
fn unknown_state_ends_before_the_next_start() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "Never"}));
    world.put("c", 0, State::Unknown, 0);
    let p = world.step();
    assert!(starts(&p).is_empty(), "the container may still run: {:?}", p.actions);
    assert_eq!(stops(&p), [(world.observed.containers[0].id.clone(), 30)]);
    world.put("c", 0, State::Exited, 255);
    assert_eq!(starts(&world.step()), ["c1"]);
}

#[test]
fn restart_policy_rules_override_the_policy_of_the_container() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "Never", "containers": [
        {"name": "c", "image": "i", "restartPolicy": "Never",
         "restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]}]}));
    world.put("c", 0, State::Exited, 42);
    assert_eq!(starts(&world.step()), ["c1"]);
    world.put("c", 1, State::Exited, 1);
    let p = world.step();
    assert!(starts(&p).is_empty());
    assert_eq!(phase(&p), "Failed");
}

#[test]
fn a_container_that_is_stopped_for_a_restart_never_counts_as_completed() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "OnFailure"}));
    world.put("c", 0, State::Running, 0);
    world.observed.containers[0].spec_image = Some("older".into());
    assert_eq!(stops(&world.step()).len(), 1);
    world.put("c", 0, State::Exited, 0);
    let p = world.step();
    assert_eq!((starts(&p), phase(&p)), (vec!["c1".to_owned()], "Running"));
    assert_eq!(waiting(&p.status, "c"), "ContainerCreating");
    let last = container(&p.status, "c").last_state.as_ref().unwrap();
    assert_eq!(last.terminated.as_ref().unwrap().exit_code, 0);
    world.state.in_flight.insert(Op::Start("c".into()));
    world.put("c", 1, State::Created, 0);
    assert_eq!(phase(&world.step()), "Running");
}

fn restarting_all() -> Value {
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}}]);
    json!({"restartPolicy": "Never", "initContainers": [{"name": "i", "image": "i"}], "containers": [
        {"name": "a", "image": "i", "restartPolicy": "Never", "restartPolicyRules": rules},
        {"name": "b", "image": "i"}]})
}

#[test]
fn a_rule_restarts_the_whole_pod_with_its_init_containers() {
    let mut world = World::with_sandbox(restarting_all());
    world.put("i", 0, State::Exited, 0);
    world.put("b", 0, State::Running, 0);
    world.put("a", 0, State::Running, 0);
    assert_eq!(condition(&world.step().status, "AllContainersRestarting"), ("False", ""));
    world.put("a", 0, State::Exited, 42);
    let p = world.step();
    assert_eq!((stops(&p), starts(&p)), (vec![("b0".to_owned(), 0)], vec![]));
    assert_eq!(condition(&p.status, "AllContainersRestarting"), ("True", "RestartAllContainersStarted"));
    // Its code is that of a kill, and its policy is Never.
    world.put("b", 0, State::Exited, 137);
    let p = world.step();
    assert_eq!((starts(&p), phase(&p)), (vec!["i1".to_owned()], "Running"));
    for name in ["i", "a", "b"] {
        assert_eq!(waiting(&p.status, name), "RestartingAllContainers", "{name}");
    }
    let last = container(&p.status, "a").last_state.as_ref().unwrap().terminated.as_ref().unwrap();
    assert_eq!(last.exit_code, 42);
    world.put("i", 1, State::Running, 0);
    let p = world.step();
    assert!(starts(&p).is_empty() && stops(&p).is_empty(), "{:?}", p.actions);
    assert_eq!(condition(&p.status, "AllContainersRestarting"), ("False", ""));
    world.put("i", 1, State::Exited, 0);
    assert_eq!(starts(&world.step()), ["a1"]);
    world.put("a", 1, State::Running, 0);
    assert_eq!(starts(&world.step()), ["b1"]);
    world.put("b", 1, State::Running, 0);
    // Without a matching code, the policy applies again.
    world.put("a", 1, State::Exited, 0);
    world.put("b", 1, State::Exited, 0);
    let p = world.step();
    assert_eq!((starts(&p), phase(&p)), (vec![], "Succeeded"));
}

#[test]
fn a_restart_of_the_whole_pod_survives_the_loss_of_its_sandbox() {
    let mut world = World::with_sandbox(restarting_all());
    world.put("i", 0, State::Exited, 0);
    world.put("b", 0, State::Exited, 137);
    world.put("a", 0, State::Exited, 42);
    world.observed.sandboxes[0].ready = false;
    let p = world.step();
    assert_eq!(p.actions, [Action::MakeSandbox { attempt: 1, changed: true }]);
}

#[test]
fn init_container_in_an_unknown_state_ends_before_the_next_start() {
    for policy in [Value::Null, json!("Always")] {
        let init = json!([{"name": "x", "image": "i", "restartPolicy": policy}]);
        let mut world = World::with_sandbox(json!({"initContainers": init}));
        world.put("x", 0, State::Unknown, 0);
        let p = world.step();
        assert_eq!((stops(&p).len(), starts(&p).len()), (1, 0), "{policy}");
        world.put("x", 0, State::Exited, 255);
        assert_eq!(starts(&world.step()), ["x1"], "{policy}");
    }
}

#[test]
fn backoff_does_not_grow_while_a_container_is_being_stopped() {
    let mut world = World::with_sandbox(json!({"initContainers": [
        {"name": "s", "image": "i", "restartPolicy": "Always", "livenessProbe": {"tcpSocket": {"port": 1}}}]}));
    world.put("s", 0, State::Exited, 1);
    assert_eq!(starts(&world.step()), ["s1"]);
    world.put("s", 1, State::Running, 0);
    world.put("c", 0, State::Running, 0);
    world.now = 3600;
    world.probe("s1", Kind::Liveness, Outcome::Failure);
    assert_eq!(stops(&world.step()).len(), 1);
    world.state.in_flight.insert(Op::Stop("s1".into()));
    world.put("s", 1, State::Exited, 137);
    assert!(starts(&world.step()).is_empty(), "the stop is still in progress");
    world.state.in_flight.clear();
    assert_eq!(starts(&world.step()), ["s2"], "no wait after a long run");
}

#[test]
fn pod_stays_initialized_when_a_sidecar_restarts() {
    let sidecar = json!({"name": "s", "image": "i", "restartPolicy": "Always"});
    let mut world = World::with_sandbox(json!({"initContainers": [sidecar]}));
    assert_eq!(condition(&world.step().status, "Initialized").0, "False");
    for state in [State::Running, State::Exited] {
        world.put("s", 0, state, 0);
        assert_eq!(condition(&world.step().status, "Initialized").0, "True", "{state:?}");
    }
}
