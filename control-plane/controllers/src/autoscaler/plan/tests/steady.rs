//! Random scenarios with a constant load: the replica count reaches a value that fits the load, and stays there.

use super::*;
use crate::autoscaler::model::{Sample, Samples};
use crate::testing::set_meta;
use crate::testing::view;
use jiff::SignedDuration;
use skep_testing::Random;

/// Seconds between reconciles.
const PERIOD: i64 = 15;
const HOUR: i64 = 3600;

#[derive(Clone, Copy, Debug)]
struct Scenario {
    /// Target utilization in percent.
    target: i64,
    /// CPU usage of all pods together, in thousandths.
    load: i64,
    /// Initial and maximum number of replicas.
    replicas: (i64, i64),
    /// Seconds until a new pod is ready.
    startup: i64,
    /// Length of the measurements in seconds.
    window: i64,
    /// How many percent of the measurements are missing in the first half hour.
    missing: i64,
}

fn between(random: &mut Random, low: i64, high: i64) -> i64 {
    low + random.below(high - low + 1)
}

impl Scenario {
    fn random(random: &mut Random) -> Self {
        let most = between(random, 1, 20);
        Scenario {
            target: between(random, 30, 90),
            load: between(random, 100, 12_000),
            replicas: (between(random, 1, most), most),
            startup: between(random, 0, 60),
            window: between(random, 15, 60),
            missing: if between(random, 0, 1) == 0 { 0 } else { between(random, 1, 60) },
        }
    }
}

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(now().as_second() + seconds).unwrap()
}

/// Pods with the second at which each was started.
#[derive(Default)]
struct Workload {
    pods: Vec<PodObject>,
    started: Vec<i64>,
    created: usize,
}

impl Workload {
    fn scale(&mut self, replicas: i64, time: i64) {
        let replicas = usize::try_from(replicas).unwrap();
        self.pods.truncate(replicas);
        self.started.truncate(replicas);
        while self.pods.len() < replicas {
            let mut pod = pods(1).remove(0);
            set_meta(&mut pod, "name", format!("p{}", self.created));
            pod.status.start_time = Some(at(time));
            self.created += 1;
            self.pods.push(pod);
            self.started.push(time);
        }
    }

    /// Updates the readiness of the pods and returns their measurements. Ready pods share the load, others use much to start.
    fn measure(&mut self, scenario: Scenario, time: i64, random: &mut Random) -> Samples {
        for (pod, started) in self.pods.iter_mut().zip(&self.started) {
            let is_ready = started + scenario.startup <= time;
            let condition = &mut pod.status.conditions[0];
            condition.status = if is_ready { "True" } else { "False" }.into();
            condition.last_transition_time = Some(at(started + if is_ready { scenario.startup } else { 0 }));
        }
        let ready = i64::try_from(self.pods.iter().filter(|pod| pod.is_ready()).count()).unwrap();
        let mut rest = scenario.load % ready;
        let mut samples = Samples::new();
        for pod in &self.pods {
            let mut value = 1500;
            if pod.is_ready() {
                value = scenario.load / ready + i64::from(rest > 0);
                rest -= 1;
            }
            let is_missing = time < HOUR / 2 && between(random, 1, 100) <= scenario.missing;
            if !is_missing {
                let window = SignedDuration::from_secs(scenario.window);
                samples.insert(pod.meta().name.to_string(), Sample { value, at: at(time), window });
            }
        }
        samples
    }
}

/// The replica count after each reconcile within two hours.
fn simulate(scenario: Scenario, random: &mut Random) -> Vec<i64> {
    let (mut replicas, most) = scenario.replicas;
    let mut metric = cpu();
    metric["resource"]["target"]["averageUtilization"] = scenario.target.into();
    let spec: Spec = view(&json!({"minReplicas": 1, "maxReplicas": most, "metrics": [metric]}));
    let (mut workload, mut history) = (Workload::default(), History::default());
    workload.scale(replicas, -HOUR);
    let mut counts = Vec::new();
    for time in (0..2 * HOUR / PERIOD).map(|step| step * PERIOD) {
        let samples = workload.measure(scenario, time, random);
        let scale: Scale = serde_json::from_value(
            json!({"spec": {"replicas": replicas}, "status": {"replicas": replicas, "selector": "a=b"}}),
        )
        .unwrap();
        history.begin(replicas, at(time));
        let input = Input {
            namespace: "d",
            spec: &spec,
            scale: &scale,
            readings: vec![Ok(Reading::Pods(samples))],
            pods: &workload.pods,
            now: at(time),
        };
        let decision = decide(input, &mut history, &mut StatusUpdate::new(&json!({}), at(time)));
        replicas = decision.replicas.unwrap_or(replicas);
        workload.scale(replicas, time);
        counts.push(replicas);
    }
    counts
}

#[test]
fn replica_count_settles_under_constant_load() {
    let mut random = Random::new(1);
    for _ in 0..50 {
        let scenario = Scenario::random(&mut random);
        let counts = simulate(scenario, &mut random);
        let settled = &counts[usize::try_from(5 * HOUR / 4 / PERIOD).unwrap()..];
        let last = settled[0];
        assert!(settled.iter().all(|count| *count == last), "{scenario:?} flaps: {settled:?}");
        // The replicas that would use exactly their target.
        let exact = scenario.load as f64 / (10 * scenario.target) as f64;
        let per_pod = exact / last as f64;
        let enough = last == scenario.replicas.1 || per_pod <= 1.1 + 1.0 / scenario.target as f64;
        assert!(enough, "{scenario:?} has too few replicas: {last}");
        assert!(last == 1 || (last - 1) as f64 * 0.9 <= exact, "{scenario:?} has too many replicas: {last}");
    }
}
