//! For tests of plans: random scenarios in which users, controllers and pods act in random order.

use crate::testing::set_meta;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::Value;
use skep_testing::{Random, run};
use skep_views::pod::{ContainerState, ContainerStatus, Terminated};
use skep_views::{Condition, PodObject, PodPhase};

/// Maximum number of random steps in a scenario.
const STEPS: usize = 80;
/// Maximum number of rounds after the last change.
const ROUNDS: usize = 300;

/// A controller with its objects and pods. Its methods check the decisions of the controller.
pub(crate) trait Simulation {
    /// A user changes an object, or something happens to a pod.
    fn change(&mut self, scenario: &mut Scenario);

    /// Reverts changes that keep the controller from its final state, such as a pause. No changes follow.
    fn resume(&mut self) {}

    /// The controller reconciles, and other controllers with this probability. Returns whether anything changed.
    fn reconcile(&mut self, scenario: &mut Scenario, percent: usize) -> bool;

    /// Each pod takes its next step with this probability. Returns whether any did.
    fn proceed(&mut self, scenario: &mut Scenario, percent: usize) -> bool;

    /// Checks the final state.
    fn check_end(&self);
}

/// `gate` scenarios by default, `long` with `SKEP_TEST_LONG`, or the one with the seed in `SKEP_SEED`.
pub(crate) fn scenarios(gate: u64, long: u64) -> impl Iterator<Item = Scenario> {
    let many = if run::is_long() { long } else { gate };
    let now = Timestamp::from_second(1_767_225_600).unwrap();
    run::seed().map_or(0..many, |seed| seed..seed + 1).map(move |seed| Scenario {
        seed,
        random: Random::new(seed),
        now,
        changes: Vec::new(),
    })
}

/// Runs [`scenarios`].
pub(crate) fn simulate<S: Simulation>(gate: u64, long: u64, start: impl Fn(&mut Scenario) -> S) {
    for mut scenario in scenarios(gate, long) {
        let mut simulation = start(&mut scenario);
        run(&mut simulation, &mut scenario);
        simulation.check_end();
    }
}

/// Takes random steps. Then the changes stop, and controllers and pods must reach a stable state.
fn run(simulation: &mut impl Simulation, scenario: &mut Scenario) {
    for _ in 0..scenario.below(STEPS) {
        let seconds = scenario.pick(&[0, 1, 2]);
        scenario.now += SignedDuration::from_secs(seconds);
        match scenario.below(4) {
            0 => simulation.change(scenario),
            1 => _ = simulation.proceed(scenario, 30),
            _ => _ = simulation.reconcile(scenario, 40),
        }
    }
    simulation.resume();
    let mut idle = 0;
    for _ in 0..ROUNDS {
        // Longer and longer without a change, since a backoff can take ten minutes.
        scenario.now += SignedDuration::from_secs(5i64.pow(idle));
        let reconciled = simulation.reconcile(scenario, 100);
        let proceeded = simulation.proceed(scenario, 100);
        idle = if reconciled || proceeded { 0 } else { idle + 1 };
        if idle == 5 {
            return;
        }
    }
    panic!("there is no final state after {ROUNDS} rounds");
}

/// The time and the random numbers of a scenario. If its test fails, it prints its seed and the changes so far.
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    random: Random,
    pub(crate) now: Timestamp,
    changes: Vec<String>,
}

impl Drop for Scenario {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("SKEP_SEED={}, changes:\n{}", self.seed, self.changes.join("\n"));
        }
    }
}

impl Scenario {
    /// A number below `bound`.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.random.below(bound)
    }

    /// True with this probability.
    pub(crate) fn percent(&mut self, percent: usize) -> bool {
        self.random.percent(percent as u64)
    }

    /// One of the elements.
    pub(crate) fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        self.random.pick(from)
    }

    /// Records a change for the output of a failed test.
    pub(crate) fn record(&mut self, change: String) {
        self.changes.push(change);
    }
}

/// The pods of one controller.
#[derive(Default)]
pub(crate) struct Pods {
    pub(crate) list: Vec<PodObject>,
    created: usize,
}

impl Pods {
    /// Creates a pod. No other may have its name, which is generated if it has none.
    pub(crate) fn create(&mut self, body: &Value, now: Timestamp) {
        let mut pod = PodObject::deserialize(body).unwrap();
        self.created += 1;
        if pod.meta().name.is_empty() {
            let prefix = body["metadata"]["generateName"].as_str().unwrap();
            set_meta(&mut pod, "name", format!("{prefix}{}", self.created));
        }
        let name = &pod.meta().name;
        assert!(self.list.iter().all(|known| known.meta().name != *name), "pod {name} is created twice");
        set_meta(&mut pod, "uid", format!("uid-{}", self.created));
        pod.metadata.creation_timestamp = Some(now);
        pod.status.phase = PodPhase::Pending;
        self.list.push(pod);
    }

    /// Requests the deletion of a pod, once.
    pub(crate) fn delete(&mut self, name: &str, now: Timestamp) {
        let pod = self.list.iter_mut().find(|pod| *pod.meta().name == *name).unwrap();
        assert!(!pod.meta().deleting(), "pod {name} is deleted twice");
        set_meta(pod, "deletionTimestamp", now.to_string());
        self.remove_ended();
    }

    /// Removes the finalizers of a pod, if it still exists.
    pub(crate) fn remove_finalizers(&mut self, name: &str) {
        for pod in self.list.iter_mut().filter(|pod| *pod.meta().name == *name) {
            set_meta(pod, "finalizers", Value::Null);
        }
        self.remove_ended();
    }

    /// Removes deleted pods that have ended or never had a node, unless a finalizer keeps them.
    fn remove_ended(&mut self) {
        self.list.retain(|pod| {
            let ended = pod.is_finished() || pod.spec.node_name.is_empty();
            !(ended && pod.meta().deleting() && pod.meta().finalizers.is_empty())
        });
    }

    /// The containers of a pod end.
    pub(crate) fn end(&mut self, at: usize, phase: &str, exit_code: i64, now: Timestamp) {
        let pod = &mut self.list[at];
        set_ready(pod, false, now);
        pod.status.phase = phase.into();
        let state = ContainerState {
            waiting: None,
            terminated: Some(Terminated { exit_code, finished_at: Some(now) }),
        };
        pod.status.container_statuses =
            [ContainerStatus { name: "c".into(), state, ..ContainerStatus::default() }].into();
        self.remove_ended();
    }

    /// The next step of a pod: it gets a node, starts and becomes ready, or it ends because it is deleted. Returns whether
    /// there was one.
    pub(crate) fn step(&mut self, at: usize, now: Timestamp) -> bool {
        let pod = &mut self.list[at];
        // The test itself binds pods with an affinity.
        let unbound = pod.spec.node_name.is_empty();
        if pod.is_finished() || (unbound && pod.spec.affinity.is_some()) {
            return false;
        }
        if pod.meta().deleting() {
            self.end(at, "Failed", 137, now);
        } else if unbound {
            pod.spec.node_name = "node".into();
        } else if pod.status.phase == PodPhase::Pending {
            pod.status.phase = PodPhase::Running;
        } else if pod.is_ready() {
            return false;
        } else {
            set_ready(pod, true, now);
        }
        true
    }

    /// Each pod takes its next step with this probability. Returns whether any did.
    pub(crate) fn proceed(&mut self, scenario: &mut Scenario, percent: usize) -> bool {
        let mut any = false;
        // From the end, since a step can remove the pod.
        for at in (0..self.list.len()).rev() {
            any |= scenario.percent(percent) && self.step(at, scenario.now);
        }
        any
    }

    /// A user deletes a pod, or it fails or is not ready any more.
    pub(crate) fn disturb(&mut self, scenario: &mut Scenario) {
        let all: Vec<usize> = (0..self.list.len()).filter(|at| !self.list[*at].meta().deleting()).collect();
        if all.is_empty() {
            return;
        }
        let at = scenario.pick(&all);
        let name = self.list[at].meta().name.to_string();
        let action = scenario.pick(&["is deleted", "fails", "is not ready"]);
        scenario.record(format!("pod {name} {action}"));
        match action {
            "is deleted" => self.delete(&name, scenario.now),
            _ if self.list[at].is_finished() => {}
            "fails" => self.end(at, "Failed", 1, scenario.now),
            _ => set_ready(&mut self.list[at], false, scenario.now),
        }
    }

    /// Whether a pod has not ended.
    pub(crate) fn any_running(&self) -> bool {
        self.list.iter().any(|pod| !pod.is_finished())
    }
}

fn set_ready(pod: &mut PodObject, ready: bool, now: Timestamp) {
    pod.status.conditions = [Condition {
        kind: "Ready".into(),
        status: if ready { "True" } else { "False" }.into(),
        last_transition_time: Some(now),
        ..Condition::default()
    }]
    .into();
}
