//! Incidents at random places and times in a simulated shop.

mod misleading;
mod objects;
mod shop;

use crate::{Answer, Cause, Facts, Kind, Target, TargetKind, Verdict, diagnose, wanted};
use serde_json::{Value, json};
use shop::{Fault, NODES, OUTSIDE, Shop, time};
use skep_reports::ServiceName;
use skep_testing::{Random, run};
use std::time::Duration;

fn target(kind: TargetKind, name: &str) -> Target {
    Target { kind, namespace: "shop".into(), name: name.into() }
}

fn ask(facts: &Facts) -> Answer {
    diagnose(facts, &target(TargetKind::Service, "front"), None)
}

fn seeds() -> std::ops::Range<u64> {
    run::seed().map_or(0..if run::is_long() { 300 } else { 8 }, |seed| seed..seed + 1)
}

/// The kind of a cause, and the field that says where it is.
fn named(answer: &Answer) -> Option<(Kind, &str)> {
    let Cause { kind, workload, pod, node, policy, service, name, nodes, .. } = answer.cause.as_ref()?;
    let places: &[&String] = match kind {
        Kind::Port | Kind::NoEndpoints | Kind::Selector => &[service],
        Kind::Policy => &[policy],
        Kind::Rollout => &[workload],
        Kind::Node => &[node],
        Kind::PacketLoss => return Some((*kind, if node.is_empty() { nodes.first()? } else { node })),
        _ => &[name, pod, node, workload],
    };
    Some((*kind, places.iter().find(|place| !place.is_empty())?))
}

/// Stages an incident that has lasted for 15 s or more, in every third run without a time before it, and checks the answer.
fn check(name: &str, stage: impl Fn(&mut Shop) -> (Fault, Kind, String)) {
    for seed in seeds() {
        let mut random = Random::named(seed, name);
        let before =
            if seed % 3 == 0 && !name.starts_with("new ") { 0.0 } else { 40.0 + random.below(60) as f64 };
        let now = before + random.pick(&[16.0, 20.0, 45.0]);
        let mut shop = Shop::new(random, now);
        shop.during = before..1e6;
        let (fault, kind, place) = stage(&mut shop);
        shop.fault = fault;
        let answer = ask(&shop.run());
        let is_of_pair = answer
            .cause
            .as_ref()
            .is_some_and(|one| one.kind == kind && one.node.is_empty() && one.nodes.contains(&place));
        let context = format!("SKEP_SEED={seed}: {:?} from {before} to {now}\n{}", shop.fault, answer.text());
        assert!(is_of_pair || named(&answer) == Some((kind, &place)), "{context}");
        assert!(answer.next.starts_with("kubectl ") && !answer.evidence.is_empty(), "{context}");
        if run::seed().is_some() {
            println!("{context}");
        }
    }
}

fn pod_of(shop: &mut Shop, workloads: &[&str]) -> String {
    let workload = shop.random.pick(workloads);
    let pods = shop.living(workload, 0.0);
    shop.pods[shop.random.pick(&pods)].name.clone()
}

#[test]
fn a_slow_or_locked_database_is_named_with_and_without_tls() {
    check("slow", |shop| (Fault::Slow("postgres"), Kind::Slow, pod_of(shop, &["postgres"])));
    check("lock", |shop| (Fault::Stuck("postgres"), Kind::Waiting, pod_of(shop, &["postgres"])));
}

#[test]
fn a_server_that_becomes_slow_is_named_and_not_its_dependencies() {
    check("new slowness", |shop| {
        let server = shop.random.pick(&["front", "api", OUTSIDE]);
        (Fault::Slow(server), Kind::Slow, server.into())
    });
    check("new silence", |_| (Fault::Stuck(OUTSIDE), Kind::Waiting, OUTSIDE.into()));
}

/// Lets the node of a pod report that it was throttled in nine of ten periods, from this age on.
fn throttle(facts: &mut Facts, pod: &str, from: f64) {
    let timeline = facts
        .nodes
        .values_mut()
        .find_map(|node| node.history.as_mut()?.as_mut().ok()?.timeline.as_mut())
        .unwrap();
    let server = skep_reports::Peer { namespace: "shop".into(), pod: pod.into(), ..Default::default() };
    timeline.subjects.push(skep_reports::Subject {
        measure: skep_reports::Measure::Throttling,
        server,
        ..Default::default()
    });
    for interval in timeline.intervals.iter_mut().filter(|interval| interval.until < from) {
        let count = (9.0 * (interval.from.min(from) - interval.until)) as u64;
        interval
            .figures
            .push((timeline.subjects.len() - 1, skep_reports::Figures { count, ..Default::default() }));
    }
}

#[test]
fn throttling_is_the_cause_only_if_it_fits_the_trouble() {
    for (fault, since, expected) in [
        (Fault::Slow("api"), 30.0, Some(Kind::Throttled)),
        (Fault::Slow("postgres"), 1e6, Some(Kind::Slow)),
        (Fault::Fails("postgres", "53300"), 30.0, Some(Kind::Errors)),
        (Fault::None, 1e6, None),
    ] {
        let mut shop = Shop::new(Random::new(1), 90.0);
        (shop.is_encrypted, shop.fault, shop.during) = (false, fault, 60.0..1e6);
        let mut facts = shop.run();
        let pods = Vec::from_iter(
            facts.pods("shop").filter(|pod| pod.workload == "api").map(|pod| pod.name.clone()),
        );
        pods.iter().for_each(|pod| throttle(&mut facts, pod, since));
        let answer = ask(&facts);
        assert_eq!(answer.kind(), expected, "{}", answer.text());
    }
}

#[test]
fn a_past_period_has_its_own_cause_and_no_later_one() {
    let facts = |fault: &dyn Fn(String) -> Fault, later: i64| {
        let mut shop = Shop::new(Random::new(1), 90.0);
        (shop.fault, shop.during) = (fault(pod_of(&mut shop, &["api"])), 60.0..1e6);
        let mut facts = shop.run();
        facts.rewind(facts.now, facts.now + jiff::SignedDuration::from_secs(later));
        facts
    };
    let answer = ask(&facts(&Fault::BadPod, 7200));
    assert!(answer.kind() == Some(Kind::BadPod) && answer.next.contains("--since 12"), "{}", answer.text());
    let mut healthy = Shop::new(Random::new(1), 90.0).run();
    let (end, later) = (healthy.now, healthy.now + jiff::SignedDuration::from_secs(600));
    for pod in healthy.namespaces.values_mut().flat_map(|namespace| namespace.pods.values_mut()) {
        (pod.is_ready, pod.changed) = (false, Some(later));
        pod.containers.iter_mut().for_each(|one| {
            one.exit = Some(crate::facts::Exit {
                at: Some(later),
                code: 1,
                is_out_of_memory: true,
                start_error: None,
            })
        });
    }
    healthy.nodes.values_mut().for_each(|node| (node.is_ready, node.changed) = (false, Some(later)));
    healthy.rewind(end, later);
    assert_eq!(ask(&healthy).verdict, Verdict::Healthy, "{}", ask(&healthy).text());
}

#[test]
fn errors_of_a_database_are_named_unless_they_are_encrypted() {
    check("full", |shop| {
        shop.is_encrypted = false;
        let (server, code) = shop.random.pick(&[("postgres", "53300"), ("redis", "OOM")]);
        (Fault::Fails(server, code), Kind::Errors, pod_of(shop, &[server]))
    });
    let mut shop = Shop::new(Random::new(1), 90.0);
    (shop.is_encrypted, shop.fault, shop.during) = (true, Fault::Fails("postgres", "53300"), 60.0..1e6);
    let answer = ask(&shop.run());
    assert_eq!((answer.verdict, answer.path.last().unwrap().as_str()), (Verdict::Unknown, "shop/api"));
    assert!(
        answer.summary.contains("shop/postgres") && answer.unseen.concat().contains("encrypted"),
        "{answer:?}"
    );
}

#[test]
fn a_single_pod_is_named() {
    check("replica", |shop| {
        let pod = pod_of(shop, &["front", "api"]);
        (Fault::BadPod(pod.clone()), Kind::BadPod, pod)
    });
    check("memory", |shop| {
        let pod = pod_of(shop, &["front", "api", "postgres", "redis"]);
        (Fault::Memory(pod.clone()), Kind::OutOfMemory, pod)
    });
}

#[test]
fn mistakes_in_the_configuration_are_named() {
    let server = |shop: &mut Shop| shop.random.pick(&["front", "api", "postgres", "redis"]);
    check("port", |shop| {
        let server = server(shop);
        (Fault::Port(server), Kind::Port, server.into())
    });
    check("policy", |shop| (Fault::Policy(server(shop)), Kind::Policy, "shop/tighten".into()));
    check("endpoints", |shop| {
        let server = server(shop);
        (Fault::NoEndpoints(server), Kind::NoEndpoints, server.into())
    });
    check("dns", |shop| {
        let server = shop.random.pick(&["api", "postgres", "redis"]);
        (Fault::Dns(server), Kind::Dns, format!("{server}-primary"))
    });
}

#[test]
fn a_wrong_target_port_is_named_beside_the_policy_that_drops_it() {
    for seed in seeds() {
        for (fault, is_named) in [(Fault::ClosedPort("api"), true), (Fault::Policy("api"), false)] {
            let mut shop = Shop::new(Random::named(seed, "closed port"), 90.0);
            (shop.fault, shop.during) = (fault, 60.0..1e6);
            let facts = shop.run();
            for answer in [ask(&facts), diagnose(&facts, &target(TargetKind::Workload, "api"), None)] {
                let context = format!("SKEP_SEED={seed}: {:?}\n{}", shop.fault, answer.text());
                assert_eq!(named(&answer), Some((Kind::Policy, "shop/tighten")), "{context}");
                let hint = "Service shop/api first: it has the targetPort 9000, but its pods have port 8080.";
                assert_eq!(answer.summary.contains("targetPort"), is_named, "{context}");
                assert_eq!(answer.summary.ends_with(hint), is_named, "{context}");
            }
        }
    }
}

#[test]
fn a_cycle_of_dependencies_does_not_hide_the_cause() {
    check("cycle", |shop| {
        shop.has_cycle = true;
        (Fault::Slow("postgres"), Kind::Slow, pod_of(shop, &["postgres"]))
    });
}

#[test]
fn a_silent_dns_server_is_named_and_not_its_clients() {
    check("new silence of DNS", |shop| {
        let node = shop.random.below(3);
        shop.during.start -= 15.0;
        (Fault::DnsServer(node), Kind::Dns, NODES[node].into())
    });
}

#[test]
fn a_bad_rollout_is_named() {
    check("new revision", |shop| {
        let workload = shop.random.pick(&["front", "api"]);
        shop.roll_out(workload, shop.during.start);
        (Fault::Rollout(workload, shop.random.one_in(2)), Kind::Rollout, workload.into())
    });
}

#[test]
fn nodes_that_lose_packets_or_are_lost_are_named() {
    check("loss", |shop| {
        let node = shop.random.below(3);
        (Fault::Loss(node), Kind::PacketLoss, NODES[node].into())
    });
    check("new loss of a node", |shop| {
        let node = (shop.pods[0].node + 1 + shop.random.below(2)) % 3;
        (Fault::Node(node), Kind::Node, NODES[node].into())
    });
}

#[test]
fn a_silent_agent_does_not_make_its_node_the_cause() {
    let mut shop = Shop::new(Random::new(1), 90.0);
    (shop.fault, shop.during) = (Fault::Stuck("postgres"), 60.0..1e6);
    let node = (shop.pods[1].node + 1) % 3;
    let database = shop.living("postgres", 0.0)[0];
    (shop.pods[2].node, shop.pods[database].node) = (shop.pods[1].node, node);
    let mut facts = shop.run();
    facts.nodes.get_mut(NODES[node]).unwrap().history = Some(Err("no answer".into()));
    let answer = ask(&facts);
    assert!(answer.verdict == Verdict::Unknown && answer.summary.contains("postgres"), "{}", answer.text());
}

#[test]
fn an_outage_that_is_over_is_mentioned_and_explained_on_request() {
    for seed in seeds().take(if run::is_long() { 40 } else { 2 }) {
        let mut shop = Shop::new(Random::new(seed), 1400.0);
        let (bad, database) = (pod_of(&mut shop, &["api"]), pod_of(&mut shop, &["postgres"]));
        let (fault, expected) = match seed % 2 {
            0 => (Fault::BadPod(bad.clone()), (Kind::BadPod, bad.as_str())),
            _ => (Fault::Stuck("postgres"), (Kind::Waiting, database.as_str())),
        };
        (shop.fault, shop.during) = (fault, 130.0..220.0);
        shop.roll_out("api", 600.0);
        let facts = shop.run();
        let (now, front) = (ask(&facts), target(TargetKind::Service, "front"));
        assert!(
            now.verdict == Verdict::Healthy && now.summary.contains("earlier incident"),
            "{seed}\n{}",
            now.text()
        );
        assert!(now.next.starts_with("kubectl skep why service/front -n shop --since 2"), "{}", now.next);
        let past = diagnose(&facts, &front, Some(Duration::from_secs(1800)));
        assert_eq!(named(&past), Some(expected), "{seed}\n{}", past.text());
        assert!(past.summary.contains("min ago"), "{}", past.summary);
    }
}

#[test]
fn nothing_is_blamed_in_a_healthy_shop() {
    for seed in seeds().flat_map(|seed| [seed, seed + 1000]) {
        let mut random = Random::new(seed);
        let now = 8.0 + random.below(150) as f64;
        let mut shop = Shop::new(random, now);
        for workload in ["front", "api"] {
            let at = shop.random.below(now as u64) as f64;
            shop.roll_out(workload, at);
            shop.add(workload, 2, (at + 15.0).min(now));
        }
        let answer = ask(&shop.run());
        assert_eq!(answer.verdict, Verdict::Healthy, "SKEP_SEED={seed}\n{}", answer.text());
    }
}

#[test]
fn workloads_pods_and_ingresses_lead_to_the_same_cause() {
    let mut shop = Shop::new(Random::new(1), 90.0);
    (shop.fault, shop.during) = (Fault::Slow("postgres"), 60.0..1e6);
    let (mut facts, pod) = (shop.run(), pod_of(&mut shop, &["api"]));
    facts.backends.insert(ServiceName { namespace: "shop".into(), name: "front".into() });
    for (kind, name) in [(TargetKind::Workload, "api"), (TargetKind::Pod, &pod), (TargetKind::Ingress, "web")]
    {
        let answer = diagnose(&facts, &target(kind, name), None);
        assert_eq!(answer.cause.unwrap().workload, "postgres", "{name}");
        assert!(answer.path.ends_with(&["shop/api".into(), "shop/postgres".into()]), "{:?}", answer.path);
    }
    let broken = diagnose(&facts, &target(TargetKind::Pod, &pod_of(&mut shop, &["broken"])), None);
    assert!(broken.text().contains("OOMKilled"), "{}", broken.text());
    assert!(
        !facts.may_have(&target(TargetKind::Service, "typo"))
            && facts.may_have(&target(TargetKind::Workload, "api"))
    );
}

#[test]
fn pods_that_do_not_start_explain_a_service_without_endpoints() {
    let waits = |reason: &str| json!({"containerStatuses": [{"name": "main", "state": {"waiting": {"reason": reason}}}]});
    let exit = json!({"terminated": {"exitCode": 1, "finishedAt": time(85.0)}});
    let unschedulable =
        json!({"type": "PodScheduled", "reason": "Unschedulable", "message": "Insufficient cpu"});
    let cases: [(Value, Kind, &str); 7] = [
        (waits("ImagePullBackOff"), Kind::Image, "shop:2"),
        (waits("CreateContainerConfigError"), Kind::Config, "container main"),
        (json!({"conditions": [unschedulable]}), Kind::Pending, "Insufficient cpu"),
        (json!({"containerStatuses": [{"name": "main", "state": exit}]}), Kind::Crash, "code 1"),
        (
            json!({"containerStatuses": [{"state": {"running": {}}}]}),
            Kind::Probe,
            "readiness probe with status 503",
        ),
        (waits("ContainerCreating"), Kind::Config, "secret \"key\" not found"),
        (
            json!({"phase": "Failed", "reason": "Evicted", "message": "low on memory", "conditions": [{"type": "Ready", "lastTransitionTime": time(60.0)}]}),
            Kind::Evicted,
            "low on memory",
        ),
    ];
    let mut shop = Shop::new(Random::new(1), 90.0);
    (shop.fault, shop.during) = (Fault::NoEndpoints("redis"), 60.0..1e6);
    let (mut facts, mut pod) = (shop.run(), shop.object(shop.living("redis", 0.0)[0]));
    assert!(ask(&facts).summary.contains("scaled to zero"));
    let warnings = [
        ("Unhealthy", "Readiness probe failed: password=hunter2 statuscode: 503"),
        ("FailedMount", "secret \"key\" not found"),
    ];
    for (reason, message) in warnings {
        let event =
            json!({"involvedObject": {"uid": pod["metadata"]["uid"]}, "reason": reason, "message": message});
        facts.namespaces.get_mut("shop").unwrap().add("events", &event);
    }
    for (status, kind, expected) in cases {
        pod["status"] = status;
        facts.namespaces.get_mut("shop").unwrap().add("pods", &pod);
        let answer = ask(&facts);
        assert_eq!(
            named(&answer),
            Some((kind, pod["metadata"]["name"].as_str().unwrap())),
            "{}",
            answer.text()
        );
        assert!(
            answer.summary.contains(expected) && !format!("{answer:?}").contains("hunter2"),
            "{}",
            answer.text()
        );
    }
    facts
        .namespaces
        .get_mut("shop")
        .unwrap()
        .add("services", &json!({"metadata": {"name": "redis"}, "spec": {"selector": {"app": "reddis"}}}));
    assert!(ask(&facts).summary.contains("selector app=reddis matches no pod"));
}

#[test]
fn what_is_not_seen_is_said_and_not_taken_for_healthy() {
    let blind = |change: &dyn Fn(&mut crate::Node)| {
        let mut facts = Shop::new(Random::new(1), 30.0).run();
        facts.nodes.values_mut().for_each(change);
        let answer = ask(&facts);
        assert_eq!(answer.verdict, Verdict::Unknown, "{}", answer.text());
        answer.unseen.concat()
    };
    assert!(blind(&|node| node.history = Some(Err("no answer".into()))).contains("n0, n1 and n2: no answer"));
    assert!(blind(&|node| node.history = Some(Ok(Default::default()))).contains("has sent no figures"));
    let uncounted = blind(&|node| {
        let timeline = node.history.as_mut().unwrap().as_mut().unwrap().timeline.as_mut().unwrap();
        timeline.counted.clear();
        let others =
            timeline.subjects.iter_mut().filter(|one| one.measure != skep_reports::Measure::Connections);
        others.for_each(|one| one.measure = skep_reports::Measure::Other);
    });
    assert!(
        uncounted.contains("kubectl annotate namespace shop skep.dev/request-metrics=true"),
        "{uncounted}"
    );
}

#[test]
fn only_the_nodes_of_the_target_are_wanted_at_first() {
    let mut shop = Shop::new(Random::new(1), 30.0);
    let mut facts = shop.run();
    facts.nodes.values_mut().for_each(|node| node.history = None);
    let node = NODES[shop.pods[shop.living("redis", 0.0)[0]].node];
    assert_eq!(wanted(&facts, &target(TargetKind::Service, "redis")).nodes, [node]);
}
