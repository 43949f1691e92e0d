//! Pods on a machine whose wall clock is set.

use super::*;

/// Seconds by which the clock is set.
const JUMPS: [i64; 4] = [-1_000_000_000, -60, 60, 400 * 86_400];

#[test]
fn the_last_attempt_is_the_newest_whatever_its_time_is() {
    for jump in JUMPS {
        let mut world = World::with_sandbox(json!({}));
        world.put("c", 0, State::Exited, 255);
        let first = &mut world.observed.sandboxes[0];
        let second = Sandbox { id: "s1".into(), attempt: 1, created_at: ns(jump), ..first.clone() };
        first.ready = false;
        world.observed.sandboxes.push(second);
        world.ahead = jump;
        world.observed.sort();
        assert_eq!(starts(&world.step()), ["c1"], "{jump}");
        world.put("c", 1, State::Running, 0);
        world.observed.containers.reverse();
        world.observed.sort();
        let p = world.step();
        assert!(p.actions.is_empty() && container(&p.status, "c").ready, "{jump}: {p:?}");
    }
}

#[test]
fn a_jump_does_not_change_the_delay_of_a_restart() {
    for jump in JUMPS {
        let mut world = World::with_sandbox(json!({}));
        world.put("c", 0, State::Exited, 1);
        world.step();
        world.put("c", 1, State::Exited, 1);
        world.step();
        (world.now, world.ahead) = (9, jump);
        assert_eq!(world.step().wake_at, Some(at(10)), "{jump}");
        world.now = 10;
        assert_eq!(starts(&world.step()), ["c2"], "{jump}");
        world.put("c", 2, State::Exited, 1);
        assert_eq!(world.step().wake_at, Some(at(30)), "after an exit by the new time, {jump}");
    }
}

#[test]
fn a_start_in_the_future_has_happened_when_it_is_seen() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Running, 0);
    world.ahead = -7200;
    for now in [5, 50] {
        world.now = now;
        world.step();
        assert_eq!(world.state.steady(at(0)), at(5), "probes count their delay from there");
    }
}

#[test]
fn a_jump_does_not_move_the_deadline_and_the_status_has_the_wall_clocks_time() {
    for jump in JUMPS {
        let mut world = World::with_sandbox(json!({"activeDeadlineSeconds": 30}));
        world.ahead = jump;
        world.put("c", 0, State::Running, 0);
        assert_eq!(world.step().status.start_time, Some(Time(at(jump))));
        world.step();
        (world.now, world.ahead) = (29, 0);
        let p = world.step();
        assert_eq!((p.force_failure, p.wake_at), (None, Some(at(30))), "{jump}");
        world.now = 30;
        assert!(world.step().force_failure.is_some(), "{jump}");
    }
}
