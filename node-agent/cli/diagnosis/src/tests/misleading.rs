//! Situations that suggest a wrong cause, or that nothing is wrong.

use super::shop::{Fault, OUTSIDE, Shop, time};
use super::{ask, check, named, pod_of, target};
use crate::{Answer, Facts, Kind, TargetKind, Verdict, diagnose};
use serde_json::json;
use skep_reports::{Figures, Measure, Peer, ServiceName, Subject, Timeline};
use skep_testing::Random;
use std::ops::Range;
use std::time::Duration;

fn staged(fault: Fault, during: Range<f64>, now: f64) -> Shop {
    let mut shop = Shop::new(Random::new(1), now);
    (shop.is_encrypted, shop.fault, shop.during) = (false, fault, during);
    shop
}

fn timelines(facts: &mut Facts) -> impl Iterator<Item = &mut Timeline> {
    facts.nodes.values_mut().filter_map(|node| node.history.as_mut()?.as_mut().ok()?.timeline.as_mut())
}

#[track_caller]
fn expect(answer: &Answer, verdict: Verdict, text: &str) {
    let all = format!("{} {}", answer.summary, answer.evidence.join(" "));
    assert!(answer.verdict == verdict && all.contains(text), "{}", answer.text());
}

#[test]
fn a_client_that_keeps_the_addresses_of_old_pods_is_named() {
    check("new addresses", |shop| {
        shop.during.start -= 25.0;
        shop.roll_out("api", shop.during.start);
        (Fault::Stale("api"), Kind::StaleAddress, "front".into())
    });
}

#[test]
fn failures_at_the_ends_of_pods_excuse_only_themselves() {
    for now in [70.0, 75.0, 80.0, 90.0] {
        let mut shop = staged(Fault::Stale("api"), 60.0..1e6, now);
        shop.roll_out("api", 60.0);
        let answer = ask(&shop.run());
        let is_right = named(&answer) == Some((Kind::StaleAddress, "front"));
        assert!(is_right || answer.verdict == Verdict::Unknown, "{now}\n{}", answer.text());
        assert!(!answer.next.contains("api-hash1"), "{}", answer.next);
    }
}

#[test]
fn a_pod_is_not_blamed_for_the_load_of_those_that_are_not_selected() {
    check("new selector", |_| (Fault::Selector("api"), Kind::Selector, "api".into()));
    let past = ask(&staged(Fault::Selector("api"), 60.0..160.0, 210.0).run());
    expect(&past, Verdict::Unknown, "2 Ready pods of shop/api got no requests");
}

#[test]
fn a_database_that_fails_for_one_pod_is_named_unless_it_rejects_the_pod() {
    for (code, kind) in [("53300", Kind::Errors), ("28P01", Kind::BadPod)] {
        let mut shop = staged(Fault::None, 60.0..1e6, 90.0);
        shop.fault = Fault::Rejected(pod_of(&mut shop, &["api"]), code);
        let answer = ask(&shop.run());
        assert_eq!(named(&answer).map(|(kind, _)| kind), Some(kind), "{}", answer.text());
        expect(&answer, Verdict::Cause, code);
    }
}

#[test]
fn a_slow_dependency_comes_before_the_probe_that_it_fails() {
    for (end, is_over) in [(1e6, false), (100.0, true)] {
        let mut shop = staged(Fault::Slow("postgres"), 60.0..end, if is_over { 150.0 } else { 100.0 });
        let mut facts = shop.run();
        let mut pod = shop.object(shop.living("api", 0.0)[0]);
        pod["status"]["containerStatuses"][0]["lastState"] =
            json!({"terminated": {"exitCode": 137, "finishedAt": time(90.0)}});
        let event = json!({
            "involvedObject": {"uid": pod["metadata"]["uid"]}, "reason": "Unhealthy", "lastTimestamp": time(89.0),
            "message": "Liveness probe failed: context deadline exceeded",
        });
        let namespace = facts.namespaces.get_mut("shop").unwrap();
        namespace.add("pods", &pod);
        namespace.add("events", &event);
        let answer = ask(&facts);
        expect(&answer, Verdict::Cause, "failed its liveness probe");
        assert!(answer.summary.contains("postgres"), "{}", answer.text());
        assert_eq!(answer.summary.contains("ended"), is_over, "{}", answer.text());
    }
}

#[test]
fn a_dependency_is_still_named_when_its_clients_are_ready_again() {
    for (fault, kind) in
        [(Fault::Blocking("postgres"), Kind::Waiting), (Fault::NoEndpoints("api"), Kind::Probe)]
    {
        for now in [203.0, 230.0, 260.0] {
            let mut shop = staged(fault.clone(), 60.0..200.0, now);
            let mut facts = shop.run();
            let namespace = facts.namespaces.get_mut("shop").unwrap();
            for mut pod in shop.living("api", 0.0).into_iter().map(|index| shop.object(index)) {
                pod["status"]["conditions"][0]["lastTransitionTime"] = time(200.0).into();
                let event = json!({
                    "involvedObject": {"uid": pod["metadata"]["uid"]}, "reason": "Unhealthy", "lastTimestamp": time(195.0),
                    "message": "Readiness probe failed: context deadline exceeded",
                });
                namespace.add("pods", &pod);
                namespace.add("events", &event);
            }
            let answer = ask(&facts);
            expect(&answer, Verdict::Cause, "failed its readiness probe");
            assert_eq!(named(&answer).map(|(kind, _)| kind), Some(kind), "{now}\n{}", answer.text());
        }
    }
}

#[test]
fn a_server_whose_requests_have_long_stopped_is_not_healthy() {
    let ask = |facts: &Facts| diagnose(facts, &target(TargetKind::Service, "postgres"), None);
    let answer = ask(&staged(Fault::Handshake("postgres"), 60.0..1e6, 450.0).run());
    expect(&answer, Verdict::Unknown, "end before the first call");
    assert_eq!(answer.next, "kubectl skep why workload/api -n shop");
    expect(
        &ask(&staged(Fault::Dns("postgres"), 60.0..1e6, 450.0).run()),
        Verdict::Unknown,
        "requests fell from",
    );
}

#[test]
fn lasting_slowness_does_not_hide_an_outage() {
    let answer = ask(&staged(Fault::Overload("api", 100.0..160.0), 50.0..1e6, 210.0).run());
    expect(&answer, Verdict::Cause, "The trouble ended");
    assert!(answer.evidence[0].contains("failed"), "{}", answer.text());
    expect(&answer, Verdict::Cause, "to now");
}

#[test]
fn a_client_is_not_blamed_for_connections_that_end_before_their_first_call() {
    for (server, is_encrypted) in [(OUTSIDE, false), ("postgres", true), ("redis", false)] {
        let mut shop = staged(Fault::Handshake(server), 60.0..1e6, 95.0);
        shop.is_encrypted = is_encrypted;
        let answer = ask(&shop.run());
        expect(&answer, Verdict::Unknown, &format!("{server}, but they end before the first call"));
        assert_eq!(answer.summary.contains("TLS"), server != "redis", "{}", answer.text());
    }
}

#[test]
fn a_dependency_that_gets_many_more_calls_is_not_cleared() {
    let answer = ask(&staged(Fault::Repeated("postgres"), 60.0..1e6, 95.0).run());
    assert_eq!(named(&answer), Some((Kind::Slow, "api")), "{}", answer.text());
    expect(&answer, Verdict::Cause, "The calls of api to postgres rose");
    assert!(!answer.evidence.iter().any(|line| line.contains("postgres") && line.contains("do not explain")));
}

/// Adds the same figures of a subject to the latest seconds of a node.
fn add_lately(facts: &mut Facts, subject: Subject, seconds: f64, figures: &Figures) {
    let timeline = timelines(facts).next().unwrap();
    timeline.subjects.push(subject);
    for interval in timeline.intervals.iter_mut().filter(|interval| interval.until < seconds) {
        interval.figures.push((timeline.subjects.len() - 1, figures.clone()));
    }
}

fn ask_ingress(facts: &mut Facts) -> Answer {
    facts.backends.insert(ServiceName { namespace: "shop".into(), name: "front".into() });
    diagnose(facts, &target(TargetKind::Ingress, "web"), None)
}

#[test]
fn requests_that_stop_are_not_healthy_although_probes_go_on() {
    let mut shop = Shop::new(Random::new(1), 120.0);
    let (mut facts, pod) = (shop.run(), pod_of(&mut shop, &["front"]));
    let certificate = Some(("shop.example".to_owned(), "Secret shop/tls has expired.".to_owned()));
    facts.bad_certificate.clone_from(&certificate);
    expect(&ask_ingress(&mut facts), Verdict::Unknown, "Some requests still arrive");

    let intervals = timelines(&mut facts).flat_map(|timeline| &mut timeline.intervals);
    intervals.filter(|interval| interval.until < 30.0).for_each(|interval| interval.figures.clear());
    let server = Peer { namespace: "shop".into(), pod, ..Peer::default() };
    let client = Peer { address: "10.9.0.1".into(), node: "n0".into(), ..Peer::default() };
    for (measure, client) in [(Measure::Calls, client), (Measure::Operations, Peer::default())] {
        let probes = Subject { measure, client, server: server.clone(), port: 8080, ..Subject::default() };
        add_lately(&mut facts, probes, 120.0, &Figures { count: 30, timed: 30, ..Figures::default() });
    }
    let answer = ask_ingress(&mut facts);
    assert_eq!(named(&answer), Some((Kind::Certificate, "shop.example")), "{}", answer.text());
    facts.bad_certificate = None;
    expect(&ask_ingress(&mut facts), Verdict::Unknown, "its requests fell from");

    let mut facts = staged(Fault::Slow("postgres"), 60.0..1e6, 90.0).run();
    facts.bad_certificate = certificate;
    expect(&ask_ingress(&mut facts), Verdict::Cause, "Also: Secret shop/tls has expired.");
}

#[test]
fn errors_of_the_gateway_lead_to_its_log() {
    let mut facts = Shop::new(Random::new(1), 120.0).run();
    let client = Peer { namespace: "kube-system".into(), pod: "gateway-1".into(), ..Peer::default() };
    let own =
        Subject { measure: Measure::Routed, client, name: "Ingress/shop/web".into(), ..Subject::default() };
    add_lately(&mut facts, own, 30.0, &Figures { count: 200, errors: 200, ..Figures::default() });
    let answer = ask_ingress(&mut facts);
    expect(&answer, Verdict::Unknown, "The gateway itself answers");
    assert!(answer.next.starts_with("kubectl logs -n kube-system gateway-1"), "{}", answer.next);
}

#[test]
fn requests_that_only_wait_are_not_healthy() {
    let facts = Shop::new(Random::new(1), 25.0).run();
    expect(&diagnose(&facts, &target(TargetKind::Service, "config"), None), Verdict::Unknown, "long polls");
}

#[test]
fn health_is_claimed_only_for_the_time_that_has_figures() {
    let ask = |facts: &Facts| {
        diagnose(facts, &target(TargetKind::Service, "front"), Some(Duration::from_secs(600)))
    };
    expect(&ask(&Shop::new(Random::new(1), 14.0).run()), Verdict::Healthy, "in the last 14 s.");

    let mut facts = Shop::new(Random::new(1), 200.0).run();
    for Timeline { subjects, intervals, .. } in timelines(&mut facts) {
        for interval in intervals.iter_mut().filter(|interval| interval.until > 40.0) {
            interval.figures.retain(|(index, _)| subjects[*index].measure == Measure::Connections);
        }
    }
    expect(&ask(&facts), Verdict::Healthy, " s. Nothing is known about its requests before that.");
    timelines(&mut facts).for_each(|timeline| timeline.counted.clear());
    expect(&ask(&facts), Verdict::Unknown, "not counted");

    let mut shop = Shop::new(Random::new(1), 30.0);
    shop.is_encrypted = true;
    let answer = diagnose(&shop.run(), &target(TargetKind::Service, "postgres"), None);
    expect(&answer, Verdict::Unknown, "are not known");
}

#[test]
fn a_lack_of_memory_is_named_without_any_agent() {
    let mut shop = staged(Fault::None, 60.0..1e6, 90.0);
    let pod = pod_of(&mut shop, &["front"]);
    shop.fault = Fault::Memory(pod.clone());
    let mut facts = shop.run();
    facts.nodes.values_mut().for_each(|node| node.history = Some(Err("no answer".into())));
    assert_eq!(named(&ask(&facts)), Some((Kind::OutOfMemory, pod.as_str())));
    expect(&diagnose(&facts, &target(TargetKind::Service, "client"), None), Verdict::Unknown, "OOMKilled");
}

#[test]
fn no_pod_is_blamed_while_there_are_too_few_retransmissions_to_name_the_loss() {
    for seed in 0..12 {
        let mut shop = Shop::new(Random::new(seed), 22.0 + (seed % 4) as f64);
        (shop.fault, shop.during) = (Fault::Loss(seed as usize % 3), 20.0..1e6);
        let mut facts = shop.run();
        // A node that has not reported all of them yet.
        let intervals = timelines(&mut facts).flat_map(|timeline| &mut timeline.intervals);
        intervals
            .flat_map(|interval| &mut interval.figures)
            .for_each(|(_, figures)| figures.retransmitted = figures.retransmitted.min(4));
        let answer = ask(&facts);
        assert!(matches!(named(&answer), None | Some((Kind::PacketLoss, _))), "{seed}\n{}", answer.text());
    }
}
