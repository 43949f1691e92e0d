//! Termination of pods that the node evicts.

use super::*;
use crate::pod::manifest::SOURCE;

fn evicted(disruption: Option<&str>, grace: Option<i64>) -> World {
    let mut world = World::with_sandbox(json!({"terminationGracePeriodSeconds": 20}));
    world.put("c", 0, State::Running, 0);
    world.step();
    world.state.failure = Some(NodeFailure {
        reason: "Evicted".into(),
        message: "full".into(),
        cause: FailureCause::Evicted { disruption: disruption.map(str::to_owned), grace },
    });
    world.state.discard = true;
    world.state.stopping_since = Some(at(0));
    world
}

#[test]
fn eviction_only_shortens_the_grace_period() {
    for (grace, expected) in [(Some(1), 1), (Some(60), 20), (None, 20)] {
        assert_eq!(stops(&evicted(None, grace).plan()), [("c0".to_owned(), expected)], "{grace:?}");
    }
}

#[test]
fn evicted_pod_succeeds_if_its_containers_do() {
    let end = |source: &str, policy: &str, code| {
        let mut world = evicted(Some("full"), Some(1));
        world.pod.metadata.annotations = Some([(SOURCE.to_owned(), source.to_owned())].into());
        world.pod.spec.as_mut().unwrap().restart_policy = Some(policy.to_owned());
        world.put("c", 0, State::Exited, code);
        let p = world.step();
        assert_eq!(condition(&p.status, "DisruptionTarget"), ("True", "TerminationByKubelet"));
        (phase(&p).to_owned(), p.status.reason.unwrap_or_default())
    };
    let succeeded = ("Succeeded".to_owned(), String::new());
    let failed = ("Failed".to_owned(), "Evicted".to_owned());
    assert_eq!(end("api", "Always", 0), succeeded);
    assert_eq!(end("api", "Always", 143), failed);
    assert_eq!(end("file", "Always", 0), failed, "a static pod would be restarted");
    assert_eq!(end("file", "Never", 0), succeeded);
}

#[test]
fn a_disruption_is_reported_once_the_containers_have_ended() {
    let mut world = evicted(Some("full"), None);
    let target = |p: &Plan| {
        let mut conditions = p.status.conditions.iter().flatten();
        conditions.find(|one| one.type_ == "DisruptionTarget").cloned()
    };
    world.now = 5;
    let running = world.step();
    assert_eq!((phase(&running), target(&running)), ("Running", None));
    world.now = 10;
    world.put("c", 0, State::Exited, 143);
    let end = world.step();
    let condition = target(&end).unwrap();
    assert_eq!((phase(&end), condition.last_transition_time.clone()), ("Failed", Some(Time(at(10)))));
    world.now = 15;
    assert_eq!(target(&world.step()), Some(condition), "it stays");
}

#[test]
fn containers_are_removed_once_their_final_status_is_reported() {
    let mut world = evicted(Some("full"), Some(1));
    world.put("c", 0, State::Exited, 137);
    world.observed.sandboxes[0].ready = false;
    world.state.finished = true;
    let is_collected = |p: &Plan| p.actions.iter().any(|action| matches!(action, Action::Collect { .. }));
    let first = world.step();
    assert_eq!((phase(&first), first.status.reason.as_deref()), ("Failed", Some("Evicted")));
    assert_eq!(condition(&first.status, "DisruptionTarget"), ("True", "TerminationByKubelet"));
    assert!(!is_collected(&first), "the API server does not have the status yet");
    let second = world.step();
    assert!(is_collected(&second));
    world.observed = ObservedPod::default();
    let third = world.step();
    assert!(third.actions.is_empty(), "{:?}", third.actions);
    assert_eq!(third.status.container_statuses, second.status.container_statuses);
    assert_eq!(third.status.pod_ip, second.status.pod_ip);
}

#[test]
fn containers_stay_until_the_api_server_answers() {
    let mut world = evicted(None, Some(1));
    world.put("c", 0, State::Exited, 137);
    world.observed.sandboxes[0].ready = false;
    (world.state.finished, world.state.is_unreported) = (true, true);
    world.step();
    let p = world.step();
    assert!(p.actions.is_empty(), "{:?}", p.actions);
    world.state.is_unreported = false;
    assert!(matches!(world.step().actions.as_slice(), [Action::Collect { .. }]));
}

#[test]
fn pod_that_exceeds_its_own_limit_is_no_target_of_a_disruption() {
    let mut world = evicted(None, Some(1));
    world.put("c", 0, State::Exited, 137);
    let p = world.step();
    let conditions = p.status.conditions.unwrap();
    assert!(!conditions.iter().any(|condition| condition.type_ == "DisruptionTarget"));
}

#[test]
fn a_pod_whose_volumes_cannot_be_attached_here_fails_before_it_has_a_sandbox() {
    let mut world = World::new(json!({}));
    world.step();
    world.state.failure = Some(NodeFailure {
        reason: "VolumeAttachmentLimitExceeded".into(),
        message: "Pod was rejected: full".into(),
        cause: FailureCause::Evicted { disruption: None, grace: None },
    });
    let p = world.step();
    let reason = p.status.reason.as_deref();
    assert_eq!((phase(&p), reason), ("Failed", Some("VolumeAttachmentLimitExceeded")));
}
