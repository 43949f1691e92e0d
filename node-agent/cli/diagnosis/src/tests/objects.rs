//! Faults that only objects show, while all requests succeed.

use super::shop::{Fault, NODES, Shop, time};
use super::{ask, target};
use crate::{Answer, Facts, Kind, Reported, TargetKind, Verdict, diagnose};
use serde_json::{Value, json};
use skep_reports::ServiceName;
use skep_testing::Random;
use skep_views::{Event, FromTree as _, NodeDetails};

fn healthy() -> Facts {
    Shop::new(Random::new(1), 90.0).run()
}

fn add(facts: &mut Facts, kind: &'static str, name: &str, mut object: Value) {
    let meta = &mut object["metadata"];
    for (key, value) in
        [("namespace", "shop"), ("name", name), ("uid", name), ("creationTimestamp", &time(0.0))]
    {
        if meta[key].is_null() {
            meta[key] = value.into();
        }
    }
    facts.objects.push(Reported::read(kind, &object));
}

fn warn(facts: &mut Facts, kind: &str, name: &str, second: f64) {
    let about = json!({"kind": kind, "name": name, "uid": name});
    let event = json!({"involvedObject": about, "reason": "FailedCreate", "message": "denied", "lastTimestamp": time(second)});
    facts.warnings.push(Event::from_tree(&event));
}

fn condition(kind: &str, status: &str, reason: &str) -> Value {
    json!({"conditions": [{"type": kind, "status": status, "reason": reason, "message": "because"}]})
}

#[track_caller]
fn expect(answer: &Answer, verdict: Verdict, kind: Option<Kind>, words: &str) {
    let found = (answer.verdict, answer.cause.as_ref().map(|cause| cause.kind));
    assert!(found == (verdict, kind) && format!("{answer:?}").contains(words), "{}", answer.text());
}

#[test]
fn a_fault_of_an_object_is_the_cause_for_its_own_target_only() {
    let autoscaler = |reason| json!({"spec": {"scaleTargetRef": {"name": "front"}}, "status": condition("ScalingActive", "False", reason)});
    let outdated = json!({"spec": {"paused": true}, "status": {"replicas": 2}});
    for (kind, object, expected, words) in [
        (
            "Deployment",
            json!({"status": condition("ReplicaFailure", "True", "Quota")}),
            Some(Kind::Condition),
            "(Quota): because",
        ),
        (
            "Deployment",
            json!({"status": condition("Progressing", "False", "Late")}),
            Some(Kind::Condition),
            "Progressing=False",
        ),
        ("Deployment", json!({"status": condition("Progressing", "True", "")}), None, "Nothing was wrong"),
        ("Deployment", outdated, Some(Kind::Suspended), "2 outdated pods"),
        (
            "HorizontalPodAutoscaler",
            autoscaler("FailedGetResourceMetric"),
            Some(Kind::Condition),
            "FailedGetResourceMetric",
        ),
        ("HorizontalPodAutoscaler", autoscaler("ScalingDisabled"), None, ""),
        ("Service", json!({"spec": {"type": "LoadBalancer"}}), Some(Kind::NoAddress), "Service shop/front"),
        (
            "Service",
            json!({"spec": {"type": "LoadBalancer"}, "status": {"loadBalancer": {"ingress": [{}]}}}),
            None,
            "",
        ),
    ] {
        let mut facts = healthy();
        add(&mut facts, kind, "front", object);
        expect(
            &ask(&facts),
            if expected.is_some() { Verdict::Cause } else { Verdict::Healthy },
            expected,
            words,
        );
        expect(&diagnose(&facts, &target(TargetKind::Workload, "api"), None), Verdict::Healthy, None, "");
    }
}

#[test]
fn a_fault_of_an_object_is_only_evidence_while_requests_suffer() {
    let mut shop = Shop::new(Random::new(1), 90.0);
    (shop.is_encrypted, shop.fault, shop.during) = (true, Fault::Fails("postgres", "53300"), 60.0..1e6);
    let mut facts = shop.run();
    add(&mut facts, "Deployment", "front", json!({"status": condition("ReplicaFailure", "True", "")}));
    expect(&ask(&facts), Verdict::Unknown, None, "Also: Deployment shop/front reports ReplicaFailure");
}

#[test]
fn a_warning_is_a_cause_if_pods_are_missing_and_otherwise_counts_for_a_minute() {
    for (replicas, second, verdict, kind) in [
        (1, 0.0, Verdict::Cause, Some(Kind::Config)),
        (2, 80.0, Verdict::Unknown, None),
        (2, 0.0, Verdict::Healthy, None),
    ] {
        let mut facts = healthy();
        add(
            &mut facts,
            "StatefulSet",
            "front",
            json!({"spec": {"replicas": 2}, "status": {"replicas": replicas}}),
        );
        warn(&mut facts, "StatefulSet", "front", second);
        expect(
            &ask(&facts),
            verdict,
            kind,
            if verdict == Verdict::Healthy { "" } else { "FailedCreate: denied" },
        );
    }
}

#[test]
fn a_cron_job_is_judged_by_its_last_job() {
    let (failed, complete) =
        (condition("Failed", "True", "BackoffLimitExceeded"), json!({"completionTime": time(9.0)}));
    let owners = json!([{"kind": "CronJob", "name": "report", "controller": true}]);
    for (statuses, verdict, kind, words) in [
        ([&complete, &failed], Verdict::Cause, Some(Kind::Condition), "Job shop/report-1 reports Failed"),
        ([&failed, &complete], Verdict::Healthy, None, "Job shop/report-1 completed at"),
        ([&complete, &json!({"failed": 2, "active": 1})], Verdict::Cause, Some(Kind::Crash), "2 failed pods"),
    ] {
        let (mut facts, report) = (healthy(), target(TargetKind::Workload, "report"));
        assert!(!facts.may_have(&report));
        add(&mut facts, "CronJob", "report", json!({}));
        for (status, number) in statuses.into_iter().zip(0..) {
            let meta = json!({"ownerReferences": owners, "creationTimestamp": time(f64::from(number))});
            add(&mut facts, "Job", &format!("report-{number}"), json!({"metadata": meta, "status": status}));
        }
        assert!(facts.may_have(&report));
        expect(&diagnose(&facts, &report, None), verdict, kind, words);
    }
}

#[test]
fn a_gateway_names_its_listener_its_route_or_its_certificate() {
    let part = |kind: &str| {
        let mut part = condition(kind, "False", "Invalid");
        (part["name"], part["parentRef"]) = (json!("https"), json!({"name": "main"}));
        json!([part])
    };
    let ask = |listeners: Value, parents: Value, certificate: Option<(String, String)>| {
        let mut facts = Facts { bad_certificate: certificate, ..healthy() };
        add(&mut facts, "Gateway", "main", json!({"status": {"listeners": listeners}}));
        add(&mut facts, "HTTPRoute", "site", json!({"status": {"parents": parents}}));
        diagnose(&facts, &target(TargetKind::Gateway, "main"), None)
    };
    let (cause, fine) = (Some(Kind::Condition), || json!([{}]));
    expect(&ask(part("ResolvedRefs"), fine(), None), Verdict::Cause, cause, "for its listener https");
    expect(
        &ask(fine(), part("Accepted"), None),
        Verdict::Cause,
        cause,
        "shop/site reports for its parent main",
    );
    expect(&ask(fine(), json!([]), None), Verdict::Unknown, None, "No controller");
    let expired = Some(("a.example".into(), "It has expired.".into()));
    expect(&ask(fine(), fine(), expired), Verdict::Cause, Some(Kind::Certificate), "expired");
    expect(&ask(fine(), fine(), None), Verdict::Healthy, None, "");
}

#[test]
fn a_node_has_its_own_answer_and_is_checked_for_its_pods() {
    let shop = Shop::new(Random::new(1), 90.0);
    let name = NODES[shop.pods[1].node];
    let ask_both = |spec: Value, pressure: &str, allowed: u64| {
        let mut facts = healthy();
        facts.namespaces.get_mut("shop").unwrap().pods.retain(|_, pod| pod.is_ready);
        let conditions =
            json!([{"type": "Ready", "status": "True"}, {"type": "DiskPressure", "status": pressure}]);
        let read = crate::Node::read(&NodeDetails::from_tree(
            &json!({"spec": spec, "status": {"conditions": conditions}}),
        ));
        let node = facts.nodes.get_mut(name).unwrap();
        (node.faults, node.is_cordoned) = (read.faults, read.is_cordoned);
        let budget = json!({"spec": {"selector": {"matchLabels": {"app": "front"}}}, "status": {"disruptionsAllowed": allowed}});
        add(&mut facts, "PodDisruptionBudget", "keep", budget);
        (diagnose(&facts, &target(TargetKind::Node, name), None), ask(&facts))
    };
    let (node, service) = ask_both(json!({}), "False", 0);
    assert_eq!([node.verdict, service.verdict], [Verdict::Healthy; 2], "{}", node.text());
    let (node, service) = ask_both(json!({}), "True", 0);
    expect(&node, Verdict::Cause, Some(Kind::Condition), "DiskPressure");
    expect(&service, Verdict::Unknown, None, "DiskPressure");
    let (node, service) = ask_both(json!({"unschedulable": true}), "False", 0);
    [node, service].iter().for_each(|answer| expect(answer, Verdict::Cause, Some(Kind::Budget), "shop/keep"));
    let (node, service) = ask_both(json!({"unschedulable": true}), "False", 1);
    expect(&node, Verdict::Cause, Some(Kind::Suspended), "uncordon");
    expect(&service, Verdict::Healthy, None, "");
}

#[test]
fn a_target_is_not_healthy_while_its_objects_are_unread() {
    expect(&ask(&Facts { is_unchecked: true, ..healthy() }), Verdict::Unknown, None, "could not be checked");
}

#[test]
fn a_changed_config_map_is_the_cause_of_a_restart_that_fails() {
    for (image, changed, kind, words) in [
        ("shop:1", 55.0, Kind::Config, "describe -n shop configmap/settings"),
        ("shop:2", 55.0, Kind::Rollout, "ConfigMap shop/settings changed at"),
        ("shop:1", -2000.0, Kind::Rollout, "rollout undo"),
    ] {
        let mut shop = Shop::new(Random::new(1), 100.0);
        (shop.fault, shop.during) = (Fault::Rollout("api", false), 60.0..1e6);
        shop.roll_out("api", 60.0);
        let mut facts = shop.run();
        let namespace = facts.namespaces.get_mut("shop").unwrap();
        namespace.revisions.retain(|revision| revision.workload != "api");
        for (number, image) in [(1, "shop:1"), (2, image)] {
            let at = time(60.0 * f64::from(number - 1));
            let own = json!({"labels": {"pod-template-hash": number}, "annotations": {"kubectl.kubernetes.io/restartedAt": at}});
            let meta = json!({
                "name": format!("api-hash{number}"), "creationTimestamp": at,
                "annotations": {"deployment.kubernetes.io/revision": number.to_string()},
                "ownerReferences": [{"kind": "Deployment", "name": "api", "controller": true}],
            });
            let template = json!({"metadata": own, "spec": {"containers": [{"image": image}]}});
            namespace.add("replicasets", &json!({"metadata": meta, "spec": {"template": template}}));
        }
        facts.changes.insert("settings".into(), time(changed).parse().unwrap());
        expect(&ask(&facts), Verdict::Cause, Some(kind), words);
    }
    let env = json!([{"valueFrom": {"configMapKeyRef": {"name": "a"}}}]);
    let spec = json!({
        "containers": [{"env": env, "envFrom": [{"configMapRef": {"name": "b"}}]}],
        "volumes": [{"configMap": {"name": "c"}}, {"projected": {"sources": [{"configMap": {"name": "d"}}]}}],
    });
    assert_eq!(Vec::from_iter(crate::objects::config_maps(&spec)), ["a", "b", "c", "d"]);
}

#[test]
fn a_refusal_by_the_api_server_is_a_cause_if_it_is_repeated_and_goes_on() {
    for (count, second, verdict, words) in [
        (2, 80.0, Verdict::Cause, "cannot list"),
        (1, 80.0, Verdict::Healthy, "cannot list"),
        (2, -400.0, Verdict::Healthy, ""),
    ] {
        let mut facts = healthy();
        let uid = facts.pods("shop").find(|pod| pod.workload == "front").unwrap().uid.clone();
        let event = json!({
            "involvedObject": {"uid": uid}, "reason": "Forbidden", "message": "cannot list", "count": count, "lastTimestamp": time(second),
        });
        facts.namespaces.get_mut("shop").unwrap().add("events", &event);
        expect(&ask(&facts), verdict, (verdict == Verdict::Cause).then_some(Kind::Forbidden), words);
        expect(&diagnose(&facts, &target(TargetKind::Workload, "api"), None), Verdict::Healthy, None, "");
    }
}

#[test]
fn an_ingress_must_name_a_port_of_its_service() {
    let own =
        healthy().service(&ServiceName { namespace: "shop".into(), name: "front".into() }).unwrap().ports[0]
            .number();
    for (port, kind) in [
        (json!({"number": own}), None),
        (json!({"number": 1}), Some(Kind::Port)),
        (json!({"name": "x"}), Some(Kind::Port)),
    ] {
        let mut facts = healthy();
        let spec = json!({"defaultBackend": {"service": {"name": "front", "port": port}}});
        add(
            &mut facts,
            "Ingress",
            "site",
            json!({"spec": spec, "status": {"loadBalancer": {"ingress": [{}]}}}),
        );
        expect(&ask(&facts), if kind.is_some() { Verdict::Cause } else { Verdict::Healthy }, kind, "");
    }
}

#[test]
fn a_job_that_does_not_end_is_not_healthy() {
    let ask = |facts: &Facts| diagnose(facts, &target(TargetKind::Workload, "api"), None);
    let mut facts = healthy();
    add(
        &mut facts,
        "Job",
        "api",
        json!({"metadata": {"creationTimestamp": time(-300.0)}, "status": {"active": 1}}),
    );
    expect(&ask(&facts), Verdict::Unknown, None, "has not completed after");
    for (scheduled, verdict, kind) in
        [(-300.0, Verdict::Cause, Some(Kind::Waiting)), (60.0, Verdict::Healthy, None)]
    {
        let mut facts = healthy();
        add(&mut facts, "CronJob", "api", json!({"status": {"lastScheduleTime": time(scheduled)}}));
        warn(&mut facts, "CronJob", "api", 0.0);
        facts.warnings[0].reason = crate::SKIPPED_RUN.into();
        expect(&ask(&facts), verdict, kind, "");
    }
}

#[test]
fn the_state_of_a_pod_is_explained_by_its_other_containers_its_probes_and_its_claims() {
    let ended = |code| json!({"terminated": {"exitCode": code, "finishedAt": time(80.0)}});
    let killed =
        |code| json!([{"name": "a", "state": {"waiting": {}}, "lastState": ended(code), "restartCount": 5}]);
    let unstarted = json!([{"name": "a", "state": {"terminated": {"exitCode": 128, "reason": "StartError", "message": "permission denied"}}}]);
    let beside = json!([{"name": "a", "state": ended(0)}, {"name": "b", "state": {"running": {}}}]);
    for (containers, kind, words) in [
        (killed(137), Kind::Probe, "liveness probe with a refused connection"),
        (killed(1), Kind::Crash, "exited with code 1"),
        (unstarted, Kind::Config, "cannot start container a: permission denied"),
        (beside, Kind::Config, "container a has completed, but b still runs"),
        (json!([]), Kind::Pending, "Its claim data had the warning FailedCreate"),
    ] {
        let mut facts = healthy();
        let reason = if kind == Kind::Pending { "Unschedulable" } else { "" };
        let pod = json!({
            "metadata": {"namespace": "shop", "name": "one", "uid": "one", "creationTimestamp": time(-300.0)},
            "spec": {"restartPolicy": "OnFailure", "volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]},
            "status": {"containerStatuses": containers, "conditions": [{"type": "PodScheduled", "reason": reason}]},
        });
        let message = "Liveness probe failed: connection refused";
        let probe = json!({"involvedObject": {"uid": "one"}, "reason": "Unhealthy", "message": message, "lastTimestamp": time(79.0)});
        let shop = facts.namespaces.get_mut("shop").unwrap();
        [("pods", &pod), ("events", &probe)]
            .into_iter()
            .for_each(|(resource, object)| shop.add(resource, object));
        warn(&mut facts, "PersistentVolumeClaim", "data", 0.0);
        facts.warnings[0].involved_object.namespace = "shop".into();
        expect(
            &diagnose(&facts, &target(TargetKind::Workload, "one"), None),
            Verdict::Cause,
            Some(kind),
            words,
        );
    }
}

#[test]
fn a_client_whose_requests_are_all_rejected_is_not_healthy() {
    for (percent, verdict, words) in
        [(100, Verdict::Unknown, "shop/api rejects the requests of shop/front"), (40, Verdict::Healthy, "")]
    {
        let mut facts = healthy();
        for timeline in facts
            .nodes
            .values_mut()
            .filter_map(|node| node.history.as_mut()?.as_mut().ok()?.timeline.as_mut())
        {
            for (subject, figures) in timeline.intervals.iter_mut().flat_map(|interval| &mut interval.figures)
            {
                if timeline.subjects[*subject].server.workload == "api" {
                    figures.rejected = figures.count * percent / 100;
                }
            }
        }
        for name in ["front", "api"] {
            expect(&diagnose(&facts, &target(TargetKind::Workload, name), None), verdict, None, words);
        }
    }
}
