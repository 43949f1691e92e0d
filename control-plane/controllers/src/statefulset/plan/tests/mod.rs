mod random;

use super::*;
use crate::testing::set_meta;
use serde_json::json;

fn set(spec: &Value) -> Set {
    let mut value = json!({
        "metadata": {"name": "web", "namespace": "d", "uid": "s", "generation": 2},
        "spec": {"replicas": 3, "podManagementPolicy": "OrderedReady", "serviceName": "peers",
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}},
            "selector": {"matchLabels": {"app": "web"}}},
    });
    for (field, with) in spec.as_object().unwrap() {
        value["spec"][field] = with.clone();
    }
    serde_json::from_value(value).unwrap()
}

/// A pod by ordinal. Letters of `like`: `r`eady, `p`ending, `b`roken (running but not ready), `f`ailed, `t`erminating, `n`ew
/// revision, `i`ntermediate revision.
fn pod(ordinal: i64, like: &str) -> PodObject {
    let phase = if like.contains('p') {
        "Pending"
    } else if like.contains('f') {
        "Failed"
    } else {
        "Running"
    };
    let ready = if like.contains('r') { "True" } else { "False" };
    let revision =
        [('n', "web-new"), ('i', "web-between")].into_iter().find(|(letter, _)| like.contains(*letter));
    let revision = revision.map_or("web-old", |(_, name)| name);
    let name = format!("web-{ordinal}");
    let mut value = json!({
        "metadata": {"name": name, "uid": format!("u{ordinal}"), "labels": {"app": "web",
            "statefulset.kubernetes.io/pod-name": name, "controller-revision-hash": revision}},
        "status": {"phase": phase, "conditions": [
            {"type": "Ready", "status": ready, "lastTransitionTime": "2026-01-01T00:59:50Z"}]},
    });
    if like.contains('t') {
        value["metadata"]["deletionTimestamp"] = "2026-01-01T01:00:00Z".into();
    }
    serde_json::from_value(value).unwrap()
}

fn pods(like: &[&str]) -> Vec<PodObject> {
    like.iter().enumerate().map(|(n, like)| pod(n as i64, like)).collect()
}

fn version(name: &str, image: &str) -> Version {
    let template =
        json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"image": image}]}});
    Version { name: name.into(), template }
}

fn plan_with(set: &Set, pods: &[PodObject], claims: &HashMap<String, Claim>) -> Plan {
    plan(&Input {
        set,
        current: &version("web-old", "web:1"),
        update: &version("web-new", "web:2"),
        collisions: 0,
        pods,
        claims,
        now: "2026-01-01T01:00:00Z".parse().unwrap(),
    })
}

fn decide(set: &Set, pods: &[PodObject]) -> Plan {
    plan_with(set, pods, &HashMap::new())
}

/// The plan as text: tasks of a phase separated by `|`, phases by `;`.
fn actions(plan: &Plan) -> String {
    let word = |action: &Action| match action {
        Action::Claim { body, .. } => format!("claim {}", body["metadata"]["name"].as_str().unwrap()),
        Action::ChangeOwner(change) => format!("own {}", change.claim),
        Action::Create { pod, .. } => format!("+{pod}"),
        Action::RestoreLabels { pod, .. } => format!("name {pod}"),
        Action::Delete { pod } => format!("-{pod}"),
        Action::Blocked { pod, is_new: true, .. } => format!("blocked {pod}"),
        Action::Blocked { pod, .. } => format!("wait {pod}"),
    };
    let phase = |tasks: &Vec<Vec<Action>>| {
        let tasks = tasks.iter().map(|t| t.iter().map(word).collect::<Vec<_>>().join(", "));
        tasks.collect::<Vec<_>>().join(" | ")
    };
    plan.phases.iter().map(phase).collect::<Vec<_>>().join("; ")
}

#[test]
fn pods_are_created_in_order_once_their_predecessors_are_ready() {
    let ordered = set(&json!({}));
    for (like, action) in [
        (&[][..], "+web-0"),
        (&["pn"], ""),
        (&["bn"], ""),
        (&["rn"], "+web-1"),
        (&["rn", "rn"], "+web-2"),
        (&["rn", "rnt"], ""),
        (&["rn", "fn", "rn"], "-web-1"),
        (&["rn", "rn", "rn"], ""),
    ] {
        assert_eq!(actions(&decide(&ordered, &pods(like))), action, "{like:?}");
    }
    let second_missing = [pod(0, "rn"), pod(2, "rn")];
    assert_eq!(actions(&decide(&ordered, &second_missing)), "+web-1");
    let parallel = set(&json!({"podManagementPolicy": "Parallel"}));
    assert_eq!(actions(&decide(&parallel, &pods(&["b"]))), "+web-1 | +web-2");
}

#[test]
fn pods_have_the_name_labels_and_hostname_of_their_ordinal() {
    let set = set(&json!({"ordinals": {"start": 5}}));
    let plan = decide(&set, &[]);
    let Action::Create { body, .. } = &plan.phases[0][0][0] else { panic!("no pod") };
    assert_eq!(body["metadata"]["name"], "web-5");
    assert_eq!(body["metadata"]["labels"]["apps.kubernetes.io/pod-index"], "5");
    assert_eq!(body["metadata"]["labels"]["statefulset.kubernetes.io/pod-name"], "web-5");
    assert_eq!(body["metadata"]["labels"]["controller-revision-hash"], "web-new");
    assert_eq!(body["spec"]["hostname"], "web-5");
    assert_eq!(body["spec"]["subdomain"], "peers");
    assert_eq!(body["metadata"]["ownerReferences"][0]["uid"], "s");
    assert!(body["metadata"].get("generateName").is_none());
}

#[test]
fn scaling_down_deletes_the_highest_ordinal_first() {
    let one = set(&json!({"replicas": 1}));
    for (like, action) in [
        (&["rn", "rn", "rn"][..], "-web-2"),
        (&["rn", "rn", "rnt"], ""),
        // The first unhealthy pod may be deleted before healthy ones; an earlier unhealthy one blocks the deletion.
        (&["rn", "bn", "rn"], "-web-2"),
        (&["rn", "rn", "bn"], "-web-2"),
        (&["rn", "bn", "bn"], ""),
        // Finished pods never become ready, so none waits for another.
        (&["rn", "fn", "fn"], "-web-2"),
        (&["bn", "rn", "rn"], ""),
    ] {
        assert_eq!(actions(&decide(&one, &pods(like))), action, "{like:?}");
    }
    let burst = set(&json!({"replicas": 1, "podManagementPolicy": "Parallel"}));
    assert_eq!(actions(&decide(&burst, &pods(&["bn", "bn", "rn", "rnt"]))), "-web-2 | -web-1");
}

#[test]
fn updates_replace_the_highest_ordinal_first_down_to_the_partition() {
    let rolling = set(&json!({}));
    for (like, action) in [
        (&["r", "r", "r"][..], "-web-2"),
        (&["r", "r", "rt"], ""),
        (&["r", "r", "bn"], ""),
        (&["r", "r", "rn"], "-web-1"),
        (&["r", "rn", "rn"], "-web-0"),
    ] {
        assert_eq!(actions(&decide(&rolling, &pods(like))), action, "{like:?}");
    }
    let with_partition = |partition: i64| {
        set(&json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": partition}}}))
    };
    assert_eq!(actions(&decide(&with_partition(2), &pods(&["r", "r", "rn"]))), "");
    assert_eq!(actions(&decide(&with_partition(1), &pods(&["r", "r", "rn"]))), "-web-1");
    assert_eq!(actions(&decide(&with_partition(9), &pods(&["r", "r", "r"]))), "");
    // Below the partition a pod is recreated from the current revision.
    let plan = decide(&with_partition(2), &[pod(1, "r"), pod(2, "rn")]);
    let Action::Create { body, .. } = &plan.phases[0][0][0] else { panic!("no pod") };
    assert_eq!(body["metadata"]["labels"]["controller-revision-hash"], "web-old");
    assert_eq!(body["spec"]["containers"][0]["image"], "web:1");
    let on_delete = set(&json!({"updateStrategy": {"type": "OnDelete"}}));
    assert_eq!(actions(&decide(&on_delete, &pods(&["r", "r", "r"]))), "");
    let several = set(&json!({"updateStrategy":
        {"type": "RollingUpdate", "rollingUpdate": {"partition": 0, "maxUnavailable": "70%"}}}));
    assert_eq!(actions(&decide(&several, &pods(&["r", "r", "r"]))), "-web-2; -web-1");
    assert_eq!(decide(&several, &pods(&["r", "r", "r"])).status.current_replicas, 1);
    // With parallel pod management an unhealthy pod does not block the update.
    let parallel = set(&json!({"podManagementPolicy": "Parallel"}));
    assert_eq!(actions(&decide(&parallel, &pods(&["r", "b", "b"]))), "-web-2");
    assert_eq!(
        actions(&decide(&parallel, &pods(&["r", "r", "f"]))),
        "-web-2",
        "a failed pod is deleted once"
    );
}

/// Carries out plans until there is nothing to do, in a world where pods of the new revision become ready at once, and others never.
fn repaired(mut set: Set, like: &[&str]) -> Vec<PodObject> {
    let mut pods = pods(like);
    for _ in 0..20 {
        let plan = decide(&set, &pods);
        if plan.phases.is_empty() {
            return pods;
        }
        let ready = |pods: &[PodObject]| pods.iter().filter(|pod| pod.is_ready()).count() as i64;
        let before = ready(&pods);
        for action in plan.phases.iter().flatten().flatten() {
            match action {
                Action::Delete { pod } => pods.retain(|other| *other.meta().name != **pod),
                Action::Create { pod: name, body } => {
                    let is_new = body["metadata"]["labels"]["controller-revision-hash"] == "web-new";
                    pods.push(pod(parse_name(name).unwrap().1, if is_new { "rn" } else { "p" }));
                }
                other => panic!("{other:?}"),
            }
        }
        assert!(ready(&pods) >= before.min(3 - set.max_unavailable().unwrap_or(3)), "{like:?}");
        set.status = decide(&set, &pods).status;
    }
    panic!("pods are replaced for ever: {like:?}");
}

#[test]
fn a_broken_template_is_repaired_under_every_policy_and_limit() {
    let states = ["r", "p", "b", "pi", "bi"];
    for policy in ["OrderedReady", "Parallel"] {
        for most in [json!(null), json!(1), json!(2), json!("100%")] {
            let strategy =
                json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0, "maxUnavailable": most}});
            for number in 0..125 {
                let like = [number % 5, number / 5 % 5, number / 25].map(|state| states[state]);
                let pods =
                    repaired(set(&json!({"podManagementPolicy": policy, "updateStrategy": strategy})), &like);
                let is_done = pods.len() == 3 && pods.iter().all(|pod| revision_of(pod) == "web-new");
                let may_recover = policy == "OrderedReady" && like.contains(&"b") && like.contains(&"r");
                assert_eq!(is_done, !may_recover, "{policy} {most} {like:?}");
            }
        }
    }
}

#[test]
fn broken_pods_stay_where_their_replacement_would_be_the_same() {
    let with = |strategy: Value| set(&json!({"updateStrategy": strategy}));
    let partition = with(json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 1}}));
    assert_eq!(actions(&decide(&partition, &pods(&["p"]))), "");
    assert_eq!(actions(&decide(&with(json!({"type": "OnDelete"})), &pods(&["p"]))), "");
    // Without `rollingUpdate`, the pods below the number of current ones are created from the current revision.
    let bare = with(json!({"type": "RollingUpdate"}));
    assert_eq!(actions(&decide(&bare, &pods(&["p", "r", "r"]))), "");
    assert!(repaired(bare, &["b"]).iter().all(|pod| pod.is_ready()));
}

#[test]
fn pods_are_available_after_min_ready_seconds() {
    let patient = set(&json!({"minReadySeconds": 30}));
    let plan = decide(&patient, &pods(&["rn"]));
    assert_eq!((actions(&plan).as_str(), plan.requeue_after), ("", Some(Duration::from_secs(20))));
    assert_eq!((plan.status.ready_replicas, plan.status.available_replicas), (1, 0));
    let soon = set(&json!({"minReadySeconds": 10}));
    assert_eq!(actions(&decide(&soon, &pods(&["rn"]))), "+web-1");
}

#[test]
fn the_status_counts_pods_by_revision_and_readiness() {
    let set = set(&json!({}));
    let status = decide(&set, &pods(&["r", "rt", "rn"])).status;
    assert_eq!((status.replicas, status.ready_replicas, status.available_replicas), (3, 3, 3));
    assert_eq!((status.current_replicas, status.updated_replicas), (1, 1));
    assert_eq!((&*status.current_revision, &*status.update_revision), ("web-old", "web-new"));
    let done = decide(&set, &pods(&["rn", "rn", "rn"])).status;
    assert_eq!((&*done.current_revision, done.current_replicas), ("web-new", 3));
    assert_eq!(done.value()["observedGeneration"], 2);
    let empty = decide(&set, &[]).status.value();
    assert_eq!(empty["replicas"], 0);
    assert!(empty.get("readyReplicas").is_none());
}

#[test]
fn a_terminating_set_changes_no_pods() {
    let mut terminating = set(&json!({}));
    terminating.metadata.meta.deletion_timestamp = Some("2026-01-01T00:00:00Z".into());
    assert_eq!(actions(&decide(&terminating, &pods(&["f"]))), "");
}

#[test]
fn claims_are_created_and_owned_before_their_pods_change() {
    let template =
        json!({"metadata": {"name": "data", "labels": {"tier": "x"}}, "spec": {"volumeMode": "Block"}});
    let kept = set(&json!({"volumeClaimTemplates": [template], "replicas": 2,
        "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete", "whenScaled": "Delete"}}));
    let plan = decide(&kept, &[]);
    assert_eq!(actions(&plan), "claim data-web-0, +web-0");
    let Action::Claim { body, .. } = &plan.phases[0][0][0] else { panic!("no claim") };
    assert_eq!(body["metadata"]["labels"], json!({"app": "web", "tier": "x"}));
    assert_eq!(body["metadata"]["ownerReferences"][0]["kind"], "StatefulSet");
    assert_eq!(body["spec"]["volumeMode"], "Block");
    let Action::Create { body, .. } = &plan.phases[0][0][1] else { panic!("no pod") };
    assert_eq!(
        body["spec"]["volumes"],
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data-web-0"}}])
    );
    let claim =
        |deleting: bool| HashMap::from([("data-web-0".to_owned(), Claim { owners: vec![], deleting })]);
    assert_eq!(actions(&plan_with(&kept, &[], &claim(false))), "own data-web-0, +web-0");
    assert_eq!(actions(&plan_with(&kept, &[], &claim(true))), "blocked web-0");
    // Only a pod that is not created has failed.
    assert_eq!(actions(&plan_with(&kept, &pods(&["pn"]), &claim(true))), "wait web-0");
    // A pending pod whose claim was deleted gets a new one.
    assert_eq!(actions(&decide(&kept, &pods(&["pn"]))), "claim data-web-0");
    // Before it is scaled down, a pod becomes the owner of its claim.
    let unowned = HashMap::from([("data-web-2".to_owned(), Claim::default())]);
    let plan = plan_with(&kept, &pods(&["rn", "rn", "rn"]), &unowned);
    assert_eq!(actions(&plan), "own data-web-2; -web-2");
}

#[test]
fn missing_identity_labels_are_restored() {
    let set = set(&json!({}));
    let mut all = pods(&["rn", "rn", "rn"]);
    let mut labels = all[1].meta().labels.clone();
    labels.remove(NAME_LABEL);
    set_meta(&mut all[1], "labels", json!(labels));
    assert_eq!(actions(&decide(&set, &all)), "name web-1");
}

#[test]
fn pod_names_are_split_into_set_and_ordinal() {
    assert_eq!(parse_name("web-10"), Some(("web", 10)));
    assert_eq!(parse_name("a-b-0"), Some(("a-b", 0)));
    for name in ["web", "web-", "web-x", "web-99999999999"] {
        assert_eq!(parse_name(name), None, "{name}");
    }
}
