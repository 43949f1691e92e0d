use super::*;
use crate::testing::set_meta;
use serde_json::json;

fn now() -> Timestamp {
    "2026-05-01T12:00:00Z".parse().unwrap()
}

/// A ready pod that started long ago, with a request of 1000 thousandths.
fn pod(name: &str) -> PodObject {
    serde_json::from_value(json!({
        "metadata": {"name": name},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1", "memory": "1"}}}]},
        "status": {"phase": "Running", "startTime": "2026-05-01T11:00:00Z", "conditions": [
            {"type": "Ready", "status": "True", "lastTransitionTime": "2026-05-01T11:00:10Z"}]},
    }))
    .unwrap()
}

fn pods(number: usize) -> Vec<PodObject> {
    (0..number).map(|n| pod(&format!("p{n}"))).collect()
}

fn unready(name: &str, started: &str, changed: &str) -> PodObject {
    let mut pod = pod(name);
    pod.status.start_time = Some(started.parse().unwrap());
    pod.status.conditions[0].status = "False".into();
    pod.status.conditions[0].last_transition_time = Some(changed.parse().unwrap());
    pod
}

fn samples(values: &[i64]) -> Samples {
    let sample = |value: &i64| Sample { value: *value, at: now(), window: SignedDuration::from_secs(60) };
    values.iter().enumerate().map(|(n, value)| (format!("p{n}"), sample(value))).collect()
}

fn state(pods: &[PodObject], spec_replicas: i64) -> ScaleState<'_> {
    let tolerances = Tolerances { down: 0.1, up: 0.1 };
    ScaleState { spec_replicas, status_replicas: spec_replicas, pods, now: now(), tolerances }
}

/// The replica count for a CPU utilization target.
fn by_cpu(pods: &[PodObject], spec_replicas: i64, target: i64, values: &[i64]) -> Result<i64, String> {
    by_utilization(state(pods, spec_replicas), target, "cpu", "", samples(values))
        .map(|answer| answer.replicas)
}

fn average(pods: &[PodObject], spec_replicas: i64, target: i64, values: &[i64]) -> i64 {
    by_average(state(pods, spec_replicas), target, "", samples(values)).unwrap().replicas
}

#[test]
fn replicas_are_the_ratio_to_the_target_rounded_up() {
    assert_eq!(by_cpu(&pods(3), 3, 30, &[300, 500, 700]), Ok(5));
    assert_eq!(by_cpu(&pods(5), 5, 50, &[100, 300, 500, 250, 250]), Ok(3));
    assert_eq!(average(&pods(3), 3, 15_000, &[20_000, 10_000, 30_000]), 4);
    assert_eq!(average(&pods(5), 5, 20_000, &[12_000, 12_000, 12_000, 12_000, 12_000]), 3);
    let answer = by_utilization(state(&pods(3), 3), 30, "cpu", "", samples(&[300, 500, 700])).unwrap();
    assert_eq!((answer.utilization, answer.usage), (50, 500));
}

#[test]
fn deviations_within_the_tolerance_do_not_scale() {
    assert_eq!(by_cpu(&pods(3), 3, 100, &[1010, 1030, 1020]), Ok(3));
    assert_eq!(by_cpu(&pods(3), 3, 100, &[1100, 1100, 1100]), Ok(3));
    assert_eq!(by_cpu(&pods(3), 3, 100, &[1110, 1110, 1110]), Ok(4));
    assert_eq!(by_cpu(&pods(3), 3, 100, &[900, 900, 900]), Ok(3));
    assert_eq!(by_cpu(&pods(10), 10, 100, &[890; 10]), Ok(9));
    let wide = ScaleState { tolerances: Tolerances { down: 0.5, up: 0.0 }, ..state(&[], 3) };
    let all = pods(3);
    let wide = ScaleState { pods: &all, ..wide };
    assert_eq!(by_utilization(wide, 100, "cpu", "", samples(&[510; 3])).unwrap().replicas, 3);
    assert_eq!(by_utilization(wide, 100, "cpu", "", samples(&[1010; 3])).unwrap().replicas, 4);
}

#[test]
fn pods_without_metrics_dampen_the_change() {
    // 2 of 4 pods use 200 %: with the others idle, utilization is 100 %, the target.
    assert_eq!(by_cpu(&pods(4), 4, 100, &[2000, 2000]), Ok(4));
    assert_eq!(by_cpu(&pods(4), 4, 100, &[3000, 3000]), Ok(6));
    // One of two pods uses 10 % with a target of 50 %: with the other at its request it is 55 %, which reverses the direction.
    assert_eq!(by_cpu(&pods(2), 2, 50, &[100]), Ok(2));
    // 4 of 5 pods use 10 % with a target of 70 %: with one at its request it is 28 %.
    assert_eq!(by_cpu(&pods(5), 5, 70, &[100, 100, 100, 100]), Ok(2));
    // With a target above 100 %, a pod without metrics counts as using the target.
    assert_eq!(by_cpu(&pods(5), 5, 150, &[750, 750, 750, 750]), Ok(3));
    // Average values: when scaling down, a pod without metrics counts as using the target.
    assert_eq!(average(&pods(4), 4, 1000, &[400, 400, 400]), 3);
}

#[test]
fn unready_pods_dampen_scaling_up_and_are_ignored_scaling_down() {
    let mut some = pods(3);
    some[2] = unready("p2", "2026-05-01T11:58:00Z", "2026-05-01T11:58:00Z");
    // Without the unready pod, 2 pods at 150 % would need 3; with it idle, utilization is 100 %.
    assert_eq!(by_cpu(&some, 3, 100, &[1500, 1500, 900]), Ok(3));
    assert_eq!(by_cpu(&some, 3, 100, &[2400, 2400, 900]), Ok(5));
    assert_eq!(by_cpu(&some, 3, 100, &[500, 500, 5000]), Ok(1), "metrics of an unready pod are ignored");
    let mut pending = pods(2);
    pending[1].status.phase = PodPhase::Pending;
    assert_eq!(
        average(&pending, 2, 1000, &[1800]),
        2,
        "with the pending pod idle, usage is within the tolerance"
    );
    let mut gone = pods(3);
    gone[0].status.phase = PodPhase::Failed;
    set_meta(&mut gone[1], "deletionTimestamp", "2026-05-01T12:00:00Z");
    assert_eq!(average(&gone, 3, 1000, &[9000, 9000, 2000]), 2);
}

#[test]
fn cpu_usage_during_startup_is_ignored() {
    let sample =
        |at: &str| Sample { value: 1, at: at.parse().unwrap(), window: SignedDuration::from_secs(60) };
    let fresh = sample("2026-05-01T11:59:50Z");
    let ready_at = |start: &str, changed: &str| {
        let mut pod = pod("p");
        pod.status.start_time = Some(start.parse().unwrap());
        pod.status.conditions[0].last_transition_time = Some(changed.parse().unwrap());
        pod
    };
    assert!(
        starting(&ready_at("2026-05-01T11:58:00Z", "2026-05-01T11:59:30Z"), &fresh, now()),
        "the sample's window began before the pod was ready"
    );
    assert!(!starting(&ready_at("2026-05-01T11:58:00Z", "2026-05-01T11:58:30Z"), &fresh, now()));
    assert!(
        !starting(&ready_at("2026-05-01T11:00:00Z", "2026-05-01T11:59:55Z"), &fresh, now()),
        "the startup period is over"
    );
    let never = unready("p", "2026-05-01T11:00:00Z", "2026-05-01T11:00:20Z");
    assert!(starting(&never, &fresh, now()), "the pod was never ready");
    let later = unready("p", "2026-05-01T11:00:00Z", "2026-05-01T11:30:00Z");
    assert!(!starting(&later, &fresh, now()), "the pod was ready before");
    let mut unstarted = pod("p");
    unstarted.status.start_time = None;
    assert!(starting(&unstarted, &fresh, now()));
}

#[test]
fn errors_name_the_pod_and_the_missing_request() {
    let error = |pods: &[PodObject], values: &[i64]| by_cpu(pods, 1, 50, values).unwrap_err();
    assert_eq!(error(&[], &[1]), "no pods returned by selector while calculating replica count");
    assert_eq!(error(&pods(1), &[]), "did not receive metrics for targeted pods (pods might be unready)");
    let mut bare = pods(1);
    bare[0].spec.containers[0].requests = TextMap::default();
    assert_eq!(error(&bare, &[1]), "missing request for cpu in container c of Pod p0");
    let one = |container: &str| by_utilization(state(&pods(1), 1), 50, "cpu", container, samples(&[500]));
    assert_eq!(one("c").unwrap().replicas, 1);
    assert_eq!(one("d").unwrap_err(), "container d not found in Pod p0");
    let mut whole = pods(1);
    whole[0].spec.requests = TextMap::from_iter([("memory", "1Gi")]);
    whole[0].spec.containers[0].requests = TextMap::default();
    assert_eq!(error(&whole, &[1]), "missing pod-level request for cpu in Pod p0");
}

#[test]
fn pod_level_requests_replace_those_of_containers() {
    let utilization = |pods: &[PodObject], values: &[i64]| {
        by_utilization(state(pods, 1), 50, "cpu", "", samples(values)).unwrap().utilization
    };
    let mut whole = pods(1);
    whole[0].spec.requests = TextMap::from_iter([("cpu", "4")]);
    assert_eq!(utilization(&whole, &[4000]), 100);
    whole[0].spec.overhead = TextMap::from_iter([("cpu", "1")]);
    assert_eq!(utilization(&whole, &[4000]), 80, "the overhead is part of the requests");
    whole[0].spec.requests = TextMap::from_iter([("memory", "1Gi")]);
    assert_eq!(utilization(&whole, &[4000]), 200, "the container's request and the overhead");
    let one = by_utilization(state(&whole, 1), 50, "cpu", "c", samples(&[4000])).unwrap();
    assert_eq!(one.utilization, 400, "a single container has its own request");
}

#[test]
fn excessive_values_do_not_overflow() {
    let most = [i64::MAX, i64::MAX];
    assert_eq!(average(&pods(2), 2, 1, &most), i64::from(i32::MAX));
    assert!(by_cpu(&pods(2), 2, 50, &most).unwrap() > 2);
}

#[test]
fn values_are_shared_by_all_pods_or_divided() {
    let all = pods(3);
    assert_eq!(by_value(state(&all, 3), 1000, 2000).unwrap().replicas, 6);
    assert_eq!(by_value(state(&all, 3), 1000, 1050).unwrap().replicas, 3);
    assert_eq!(
        by_value(state(&all, 0), 1000, 2500).unwrap().replicas,
        3,
        "from zero replicas the ratio alone counts"
    );
    assert!(by_value(state(&[], 3), 1000, 2000).is_err());
    assert_eq!(by_value(state(&all, 3), 1, i64::MAX).unwrap().replicas, i64::from(i32::MAX));
    assert_eq!(
        by_value_per_pod(state(&all, 3), 1000, 4500),
        Recommendation { replicas: 5, usage: 1500, utilization: 0 }
    );
    assert_eq!(by_value_per_pod(state(&all, 3), 1000, 3100).replicas, 3);
    assert_eq!(sum(&Reading::Values(vec![i64::MAX, 5])), i64::MAX);
}
