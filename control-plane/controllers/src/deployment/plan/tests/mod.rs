mod random;

use super::*;
use serde_json::json;

const NOW: &str = "2026-01-01T01:00:00Z";

fn now() -> Timestamp {
    NOW.parse().unwrap()
}

fn deployment(replicas: i64, image: &str, strategy: Value) -> Deployment {
    serde_json::from_value(json!({
        "metadata": {"name": "web", "namespace": "d", "uid": "u", "generation": 1},
        "spec": {
            "replicas": replicas, "revisionHistoryLimit": 2, "progressDeadlineSeconds": 600,
            "selector": {"matchLabels": {"app": "web"}}, "strategy": strategy,
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": image}]}},
        },
    }))
    .unwrap()
}

fn rolling(surge: &str, unavailable: &str) -> Value {
    let value = |text: &str| text.parse::<i64>().map_or_else(|_| json!(text), |n| json!(n));
    json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": value(surge), "maxUnavailable": value(unavailable)}})
}

/// Applies a plan to ReplicaSets in memory.
fn apply(deployment: &mut Deployment, sets: &mut Vec<ReplicaSet>, plan: &Plan) {
    if let Some(set) = &plan.create {
        let mut set: ReplicaSet = serde_json::from_value(set.clone()).unwrap();
        let newest = sets.iter().filter_map(|set| set.metadata.creation_timestamp).max();
        let after = newest.map_or(now(), |newest| newest + jiff::SignedDuration::from_secs(1));
        set.metadata.creation_timestamp = Some(after);
        set.metadata.meta.uid = set.name().into();
        sets.push(set);
    }
    if let Some((name, annotations, _)) = &plan.annotate {
        let set = sets.iter_mut().find(|s| s.name() == name).unwrap();
        set.metadata.annotations = Some(annotations.clone());
    }
    for step in &plan.scale {
        let set = sets.iter_mut().find(|s| s.name() == step.name).unwrap();
        assert_eq!(set.replicas(), step.from);
        set.spec.replicas = Some(step.to);
        let annotations = set.metadata.annotations.get_or_insert_default();
        annotations.insert(DESIRED.into(), plan.sizes.0.to_string());
        annotations.insert(MAX.into(), plan.sizes.1.to_string());
    }
    sets.retain(|s| !plan.delete.contains(&s.name().to_owned()));
    deployment.status = plan.status.clone().into();
    if let Some(revision) = &plan.revision {
        deployment.metadata.annotations.get_or_insert_default().insert(REVISION.into(), revision.clone());
    }
}

/// Simulates the smallest progress of ReplicaSet controller and nodes: one pod becomes available or is deleted. Returns whether
/// anything changed.
fn progress_one_pod(sets: &mut [ReplicaSet]) -> bool {
    for set in sets {
        let want = set.replicas();
        let status = &mut set.status;
        status.replicas = want;
        if status.available_replicas > want {
            status.available_replicas = want;
            return true;
        }
        if status.available_replicas < want {
            status.available_replicas += 1;
            status.ready_replicas = status.available_replicas;
            return true;
        }
    }
    false
}

/// Reconciles until nothing changes; with `check`, asserts the limits of a rollout after each step.
fn settle(deployment: &mut Deployment, sets: &mut Vec<ReplicaSet>, check: bool) {
    let (surge, unavailable) = deployment.surge_and_unavailable();
    for _ in 0..500 {
        let plan =
            plan(deployment, sets, sets.iter().any(|s| s.status.replicas > 0 && s.replicas() == 0), now());
        let unchanged = plan.create.is_none() && plan.scale.is_empty() && plan.annotate.is_none();
        apply(deployment, sets, &plan);
        if check {
            let requested: i64 = sets.iter().map(ReplicaSet::replicas).sum();
            assert!(requested <= deployment.replicas() + surge, "{requested} pods requested");
            let available_pods: i64 =
                sets.iter().map(|s| s.status.available_replicas.min(s.replicas())).sum();
            assert!(
                available_pods >= deployment.replicas() - unavailable,
                "only {available_pods} pods available"
            );
        }
        if !progress_one_pod(sets) && unchanged {
            return;
        }
    }
    panic!("the rollout does not end within 500 reconciles");
}

fn progressing(deployment: &Deployment) -> &str {
    let conditions = deployment.status.tree["conditions"].as_array().unwrap();
    conditions.iter().find(|c| c["type"] == "Progressing").unwrap()["reason"].as_str().unwrap()
}

#[test]
fn a_new_deployment_creates_a_replica_set() {
    let mut d = deployment(3, "a", rolling("25%", "25%"));
    let mut sets = Vec::new();
    settle(&mut d, &mut sets, false);
    assert_eq!(sets.len(), 1);
    assert_eq!(sets[0].replicas(), 3);
    assert!(sets[0].metadata.meta.labels.contains_key("pod-template-hash"));
    assert_eq!(d.metadata.annotation(REVISION), Some("1"));
    assert_eq!(d.status.tree["availableReplicas"], 3);
    assert_eq!(progressing(&d), "NewReplicaSetAvailable");
}

#[test]
fn rolling_updates_respect_max_surge_and_max_unavailable() {
    for replicas in [1, 2, 3, 7, 20] {
        for (surge, unavailable) in
            [("25%", "25%"), ("0%", "10%"), ("100%", "0%"), ("50%", "50%"), ("0%", "0%")]
        {
            let mut d = deployment(replicas, "a", rolling(surge, unavailable));
            let mut sets = Vec::new();
            settle(&mut d, &mut sets, false);
            for image in ["b", "c"] {
                d.spec.template["spec"]["containers"][0]["image"] = image.into();
                d.metadata.meta.generation += 1;
                settle(&mut d, &mut sets, true);
                let (new, old) = split_sets(&d, &sets);
                assert_eq!(new.unwrap().replicas(), replicas, "{replicas} {surge} {unavailable}");
                assert!(old.iter().all(|s| s.replicas() == 0));
            }
            assert_eq!(d.metadata.annotation(REVISION), Some("3"));
        }
    }
}

#[test]
fn a_rollback_reuses_the_old_replica_set_with_a_new_revision() {
    let mut d = deployment(2, "a", rolling("1", "0"));
    let mut sets = Vec::new();
    for image in ["a", "b", "a"] {
        d.spec.template["spec"]["containers"][0]["image"] = image.into();
        settle(&mut d, &mut sets, false);
    }
    assert_eq!(sets.len(), 2);
    let (new, _) = split_sets(&d, &sets);
    assert_eq!(new.unwrap().revision(), 3);
    assert_eq!(new.unwrap().metadata.annotation("deployment.kubernetes.io/revision-history"), Some("1"));
}

#[test]
fn old_replica_sets_are_deleted_beyond_the_history_limit() {
    let mut d = deployment(1, "0", rolling("1", "0"));
    let mut sets = Vec::new();
    for image in ["0", "1", "2", "3", "4", "5"] {
        d.spec.template["spec"]["containers"][0]["image"] = image.into();
        settle(&mut d, &mut sets, false);
        settle(&mut d, &mut sets, false);
    }
    let mut revisions: Vec<i64> = sets.iter().map(ReplicaSet::revision).collect();
    revisions.sort_unstable();
    assert_eq!(revisions, [4, 5, 6]);
}

#[test]
fn a_pause_does_not_suspend_the_history_limit() {
    let mut d = deployment(1, "0", rolling("1", "0"));
    let mut sets = Vec::new();
    for image in ["0", "1", "2"] {
        d.spec.template["spec"]["containers"][0]["image"] = image.into();
        settle(&mut d, &mut sets, false);
    }
    d.spec.paused = true;
    d.spec.template["spec"]["containers"][0]["image"] = "3".into();
    let revisions = |sets: &[ReplicaSet]| sets.iter().map(ReplicaSet::revision).collect::<Vec<_>>();
    for (replicas, limit, kept) in [(1, 2, vec![2, 3]), (0, 1, vec![3]), (2, 0, vec![3])] {
        (d.spec.replicas, d.spec.revision_history_limit) = (Some(replicas), Some(limit));
        settle(&mut d, &mut sets, false);
        assert_eq!(revisions(&sets), kept, "{replicas} replicas, limit {limit}");
    }
}

#[test]
fn recreate_waits_for_the_end_of_the_old_pods() {
    let mut d = deployment(3, "a", json!({"type": "Recreate"}));
    let mut sets = Vec::new();
    settle(&mut d, &mut sets, false);
    d.spec.template["spec"]["containers"][0]["image"] = "b".into();
    let first = plan(&d, &sets, true, now());
    assert!(first.create.is_none());
    assert_eq!(first.scale[0].to, 0);
    apply(&mut d, &mut sets, &first);
    assert!(plan(&d, &sets, true, now()).create.is_none());
    settle(&mut d, &mut sets, false);
    assert_eq!(split_sets(&d, &sets).0.unwrap().replicas(), 3);
}

#[test]
fn recreate_waits_for_the_end_of_the_old_pods_before_an_earlier_replica_set_returns() {
    let mut d = deployment(3, "a", json!({"type": "Recreate"}));
    let mut sets = Vec::new();
    for image in ["a", "b"] {
        d.spec.template["spec"]["containers"][0]["image"] = image.into();
        settle(&mut d, &mut sets, false);
    }
    d.spec.template["spec"]["containers"][0]["image"] = "a".into();
    let first = plan(&d, &sets, true, now());
    apply(&mut d, &mut sets, &first);
    assert!(sets.iter().all(|set| set.replicas() == 0));
    for paused in [false, true] {
        d.spec.paused = paused;
        assert_eq!(plan(&d, &sets, true, now()).scale, [], "paused: {paused}");
        assert_eq!(plan(&d, &sets, false, now()).scale[0].to, 3, "paused: {paused}");
    }
}

#[test]
fn pods_that_are_about_to_be_deleted_do_not_count_as_available() {
    let mut d = deployment(10, "a", rolling("3", "0"));
    let mut sets = Vec::new();
    settle(&mut d, &mut sets, false);
    d.spec.template["spec"]["containers"][0]["image"] = "b".into();
    settle(&mut d, &mut sets, false);
    // The old ReplicaSet is to keep two pods, but its status still counts five.
    let (new, old) = (1, 0);
    (sets[new].spec.replicas, sets[new].status.available_replicas) = (Some(10), 9);
    (sets[old].spec.replicas, sets[old].status.available_replicas) = (Some(2), 5);
    let step = plan(&d, &sets, false, now());
    assert_eq!(step.scale, [Scale { name: sets[old].name().into(), from: 2, to: 1 }]);
}

#[test]
fn scaling_during_a_rollout_is_proportional() {
    let mut d = deployment(10, "a", rolling("3", "2"));
    let mut sets = Vec::new();
    settle(&mut d, &mut sets, false);
    d.spec.template["spec"]["containers"][0]["image"] = "b".into();
    for _ in 0..2 {
        let step = plan(&d, &sets, false, now());
        apply(&mut d, &mut sets, &step);
    }
    let before: Vec<i64> = sets.iter().map(ReplicaSet::replicas).collect();
    d.spec.replicas = Some(30);
    let step = plan(&d, &sets, false, now());
    apply(&mut d, &mut sets, &step);
    let after: Vec<i64> = sets.iter().map(ReplicaSet::replicas).collect();
    let (surge, _) = d.surge_and_unavailable();
    assert_eq!(after.iter().sum::<i64>(), 30 + surge, "{before:?} {after:?}");
    assert!(after[0] > before[0] && after[1] > before[1], "{before:?} {after:?}");
    settle(&mut d, &mut sets, false);
    assert_eq!(split_sets(&d, &sets).0.unwrap().replicas(), 30);
}

#[test]
fn changing_template_and_size_during_a_rollout_completes() {
    let recreate = || json!({"type": "Recreate"});
    for strategy in [rolling("25%", "25%"), rolling("3", "2"), rolling("1", "0"), recreate()] {
        for (from, to) in [(10, 8), (10, 9), (8, 10), (3, 4), (4, 3), (2, 5), (5, 1)] {
            for steps in 0..12 {
                let mut d = deployment(from, "a", strategy.clone());
                let mut sets = Vec::new();
                settle(&mut d, &mut sets, false);
                let image = |d: &mut Deployment, image: &str| {
                    d.spec.template["spec"]["containers"][0]["image"] = image.into();
                };
                image(&mut d, "b");
                for _ in 0..steps {
                    let step = plan(&d, &sets, false, now());
                    apply(&mut d, &mut sets, &step);
                    progress_one_pod(&mut sets);
                }
                image(&mut d, "c");
                d.spec.replicas = Some(to);
                settle(&mut d, &mut sets, false);
                let what = format!("{strategy} from {from} to {to} after {steps} steps");
                let (new, old) = split_sets(&d, &sets);
                let new = new.unwrap_or_else(|| panic!("there is no new set: {what}"));
                assert_eq!((new.replicas(), new.status.available_replicas), (to, to), "{what}");
                assert!(old.iter().all(|set| set.replicas() == 0), "{what}");
            }
        }
    }
}

#[test]
fn a_paused_deployment_scales_but_does_not_roll_out() {
    let mut d = deployment(4, "a", rolling("1", "0"));
    let mut sets = Vec::new();
    settle(&mut d, &mut sets, false);
    d.spec.paused = true;
    d.spec.template["spec"]["containers"][0]["image"] = "b".into();
    d.spec.replicas = Some(6);
    settle(&mut d, &mut sets, false);
    assert_eq!(sets.len(), 1);
    assert_eq!(sets[0].replicas(), 6);
    assert_eq!(progressing(&d), "DeploymentPaused");
    d.spec.paused = false;
    settle(&mut d, &mut sets, true);
    assert_eq!(sets.len(), 2);
    assert_eq!(progressing(&d), "NewReplicaSetAvailable");
}

#[test]
fn a_pause_does_not_hide_that_the_deadline_was_exceeded() {
    let mut d = deployment(1, "a", rolling("1", "0"));
    let mut sets = Vec::new();
    for seconds in [0, 602] {
        let step = plan(&d, &sets, false, now() + jiff::SignedDuration::from_secs(seconds));
        apply(&mut d, &mut sets, &step);
    }
    d.spec.paused = true;
    let step = plan(&d, &sets, false, now());
    apply(&mut d, &mut sets, &step);
    assert_eq!(progressing(&d), "ProgressDeadlineExceeded");
}

#[test]
fn a_rollout_without_progress_exceeds_its_deadline() {
    let mut d = deployment(1, "a", rolling("1", "0"));
    let mut sets = Vec::new();
    let first = plan(&d, &sets, false, now());
    assert_eq!(first.requeue_after, Some(Duration::from_secs(601)));
    apply(&mut d, &mut sets, &first);
    let later = now() + jiff::SignedDuration::from_secs(602);
    let second = plan(&d, &sets, false, later);
    apply(&mut d, &mut sets, &second);
    assert_eq!(progressing(&d), "ProgressDeadlineExceeded");
    assert_eq!(second.requeue_after, None);
}
