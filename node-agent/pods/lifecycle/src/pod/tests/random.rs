//! Randomized tests.

use super::*;
use skep_testing::random_numbers;

/// Random sequences of exits, probe results and lost sandboxes never lead to duplicate actions or out of a
/// final phase.
#[test]
fn random_events_cause_no_duplicate_actions() {
    let mut next = random_numbers(1);
    let rounds = if skep_testing::run::is_long() { 20_000 } else { 150 };
    for round in 0..rounds {
        let policy = ["Always", "OnFailure", "Never"][next(3) as usize];
        let mut world = World::new(json!({"restartPolicy": policy, "containers": [
            {"name": "a", "image": "i", "livenessProbe": {"tcpSocket": {"port": 1}}}, {"name": "b", "image": "i",
             "restartPolicyRules": [{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [2]}}],
             "resizePolicy": [{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]}],
            "initContainers": [{"name": "x", "image": "i"}, {"name": "s", "image": "i", "restartPolicy": "Always",
             "lifecycle": {"preStop": {"sleep": {"seconds": 1}}}}]}));
        let mut ended: Option<String> = None;
        for _ in 0..60 {
            world.now += next(30) as i64;
            let p = world.step();
            let now = phase(&p).to_owned();
            if let Some(e) = &ended {
                assert_eq!(e, &now, "round {round}");
            }
            if rules::terminal_phase(Some(&now)) {
                assert!(
                    !world.observed.any_running(),
                    "round {round}: ended while running: {:#?} {:#?}",
                    world.observed,
                    p
                );
                ended = Some(now);
            }
            let mut actions: Vec<String> = p.actions.iter().map(|a| format!("{a:?}")).collect();
            let count = actions.len();
            actions.sort();
            actions.dedup();
            assert_eq!(actions.len(), count, "round {round}: duplicate action");
            let mut stopped: Vec<String> = stops(&p).into_iter().map(|(id, _)| id).collect();
            stopped.sort();
            assert!(stopped.windows(2).all(|two| two[0] != two[1]), "round {round}: stopped twice");
            assert!(starts(&p).len() <= 1);
            for a in p.actions.clone() {
                match a {
                    Action::MakeSandbox { attempt, .. } => world.observed.sandboxes.insert(
                        0,
                        Sandbox {
                            id: format!("s{attempt}"),
                            attempt,
                            ready: true,
                            created_at: ns(world.now),
                            ips: vec!["10.244.0.9".into()],
                        },
                    ),
                    Action::Start { name, attempt, sandbox } => {
                        assert_eq!(Some(&sandbox), world.observed.sandboxes.first().map(|s| &s.id));
                        assert!(
                            !world
                                .observed
                                .containers
                                .iter()
                                .any(|c| c.name == name && c.state == State::Running),
                            "round {round}: two running containers with one name"
                        );
                        world.put(&name, attempt, State::Running, 0);
                    }
                    Action::AwaitEndpointRemoval { limit } => {
                        assert!(limit.is_positive() && world.observed.any_running(), "round {round}");
                        world.state.endpoints_removed = true;
                    }
                    Action::PreStop { id, .. } => {
                        assert!(world.state.pre_stop_hooks.insert(id), "round {round}");
                    }
                    Action::Stop { id, .. } => {
                        for c in world.observed.containers.iter_mut().filter(|c| c.id == id) {
                            c.state = State::Exited;
                            c.exit_code = if next(2) == 0 { 137 } else { 0 };
                            c.finished_at = ns(world.now);
                        }
                    }
                    Action::Resize => {
                        let spec = world.pod.spec.as_ref().unwrap();
                        for c in super::super::resize::changes(spec, &world.observed, &world.state.actuated) {
                            assert!(!c.restart, "round {round}: containers that restart are stopped first");
                            world.state.actuated.containers.insert(c.name, c.to);
                        }
                    }
                    Action::StopSandbox { id } => {
                        world
                            .observed
                            .sandboxes
                            .iter_mut()
                            .filter(|s| s.id == id)
                            .for_each(|s| s.ready = false);
                    }
                    Action::Finish => world.state.finished = true,
                    Action::Delete => world.state.orphaned = true,
                    Action::Collect { containers, sandboxes } => {
                        world.observed.containers.retain(|c| !containers.contains(&c.id));
                        world.observed.sandboxes.retain(|s| !sandboxes.contains(&s.id));
                    }
                }
            }
            match next(8) {
                0 | 1 => {
                    let code = next(3) as i32;
                    let running: Vec<usize> = (0..world.observed.containers.len())
                        .filter(|i| world.observed.containers[*i].state == State::Running)
                        .collect();
                    if !running.is_empty() {
                        let c = &mut world.observed.containers[running[next(running.len() as u32) as usize]];
                        c.state = State::Exited;
                        c.exit_code = code;
                        c.finished_at = ns(world.now);
                    }
                }
                2 => world.observed.sandboxes.iter_mut().for_each(|s| s.ready = false),
                3 => {
                    let id = world.observed.container("a").map(|c| c.id.clone());
                    if let Some(id) = id {
                        world.probe(&id, Kind::Liveness, Outcome::Failure);
                    }
                }
                5 => {
                    let amount = json!({"cpu": format!("{}m", 100 + next(3))});
                    let at = next(2) as usize;
                    world.pod.spec.as_mut().unwrap().containers[at].resources =
                        serde_json::from_value(json!({"requests": amount})).unwrap();
                }
                4 if next(10) == 0 => {
                    world.delete(next(40) as i64);
                    world.state.endpoints_removed = false;
                }
                _ => {}
            }
        }
    }
}
