//! Random scenarios: whatever users change and wherever the controller is interrupted, a Job ends, and each of its pods is
//! counted once.

use super::*;
use crate::simulation::{Pods, Scenario, Simulation, simulate};
use skep_views::decode::Mode;

/// The exit code for which the pod failure policy has a rule.
const KNOWN_CODE: i64 = 42;

struct JobWithPods {
    job: Job,
    /// The whole status; `job` has the fields that the controller reads.
    status: Value,
    pods: Pods,
    /// The number of pods that succeeded while the Job waited for them.
    succeeded: i64,
    failures: Failures,
    requeue_after: Option<Duration>,
}

fn indexed_spec(scenario: &mut Scenario, completions: i64) -> Value {
    let mut spec = json!({"completionMode": "Indexed", "completions": completions});
    if scenario.percent(50) {
        spec["backoffLimitPerIndex"] = json!(scenario.pick(&[0, 1, 2]));
        spec["backoffLimit"] = json!(scenario.pick(&[3, 1_000]));
        spec["maxFailedIndexes"] = scenario.pick(&[Value::Null, json!(1), json!(3)]);
    }
    if scenario.percent(20) {
        spec["successPolicy"] = json!({"rules": [{"succeededCount": completions.min(2)}]});
    }
    spec
}

fn spec(scenario: &mut Scenario) -> Value {
    let completions = scenario.pick(&[1, 2, 3, 5, 7]);
    let mut spec = match scenario.below(5) {
        0 | 1 => indexed_spec(scenario, completions),
        2 => json!({}),
        _ => json!({"completions": completions}),
    };
    if spec["backoffLimit"].is_null() {
        spec["backoffLimit"] = json!(scenario.pick(&[0, 1, 3, 6]));
    }
    spec["parallelism"] = json!(scenario.pick(&[1, 1, 2, 3, 5]));
    spec["suspend"] = scenario.percent(20).into();
    spec["podReplacementPolicy"] = scenario.pick(&["TerminatingOrFailed", "Failed"]).into();
    if scenario.percent(15) {
        spec["activeDeadlineSeconds"] = json!(scenario.pick(&[30, 300]));
    }
    if scenario.percent(40) {
        let known = if spec["backoffLimitPerIndex"].is_null() { 3 } else { 4 };
        let action = scenario.pick(&["FailJob", "Ignore", "Count", "FailIndex"][..known]);
        let rule = json!({"action": action, "onExitCodes": {"operator": "In", "values": [KNOWN_CODE]}});
        spec["podFailurePolicy"] = json!({"rules": [rule]});
        spec["podReplacementPolicy"] = "Failed".into();
    }
    spec
}

impl JobWithPods {
    fn new(scenario: &mut Scenario) -> Self {
        let job = serde_json::from_value(World::new(spec(scenario)).job).unwrap();
        JobWithPods {
            job,
            status: json!({}),
            pods: Pods::default(),
            succeeded: 0,
            failures: Failures::default(),
            requeue_after: None,
        }
    }

    fn write(&mut self, status: &Value) {
        self.status = status.clone();
        self.job.status = Mode::Strict.decode(status.clone()).unwrap();
    }

    fn create(&mut self, body: &Value, now: Timestamp) {
        self.pods.create(body, now);
        let (new, others) = self.pods.list.split_last().unwrap();
        if let Some(new) = index(new) {
            let occupies = |pod: &PodObject| {
                pod.is_active() || (self.job.only_replace_failed_pods() && !pod.is_finished())
            };
            let twice = others.iter().any(|pod| index(pod) == Some(new) && occupies(pod));
            assert!(!twice, "index {new} has two pods");
            let completed = Indexes::parse(&self.job.status.completed_indexes, i64::MAX);
            assert!(!completed.has(new), "index {new} is repeated");
        }
        let active = count(&self.pods.list.iter().filter(|pod| pod.is_active()).collect::<Vec<_>>());
        assert!(active <= self.job.spec.parallelism.unwrap_or(1), "{active} pods run at once");
        if let Some(completions) = self.job.spec.completions.filter(|_| !self.job.indexed()) {
            assert!(active + self.succeeded <= completions, "there are more pods than completions");
        }
    }

    /// Carries out a plan in the order of the controller, which is interrupted during the last step if there are less than four.
    fn execute(&mut self, plan: &Plan, steps: usize, scenario: &mut Scenario) {
        let now = scenario.now;
        let mut part = |step: usize, len: usize| if step == steps { scenario.below(len + 1) } else { len };
        if steps == 0 {
            return;
        }
        for name in &plan.remove_finalizer_first {
            self.pods.remove_finalizers(name);
        }
        for name in &plan.delete {
            self.pods.delete(name, now);
        }
        for body in &plan.create[..part(1, plan.create.len())] {
            self.create(body, now);
        }
        if steps == 1 {
            return;
        }
        if let Some(status) = &plan.interim_status {
            self.write(status);
        }
        if steps == 2 {
            return;
        }
        for name in &plan.untrack[..part(3, plan.untrack.len())] {
            self.pods.remove_finalizers(name);
        }
        if steps > 3 {
            self.write(&plan.status);
        }
    }

    /// The containers of a pod end by themselves.
    fn end(&mut self, at: usize, exit_code: i64, now: Timestamp) {
        let phase = if exit_code == 0 { "Succeeded" } else { "Failed" };
        self.succeeded += i64::from(exit_code == 0);
        self.pods.end(at, phase, exit_code, now);
    }
}

impl Simulation for JobWithPods {
    fn change(&mut self, scenario: &mut Scenario) {
        match scenario.below(5) {
            0 => self.job.spec.parallelism = Some(scenario.pick(&[0, 1, 2, 3, 5])),
            1 => self.job.spec.suspend = !self.job.spec.suspend,
            // An Indexed Job can grow and shrink if its parallelism does so too.
            2 if self.job.indexed() && self.job.spec.success_policy.is_none() => {
                let ends = ["SuccessCriteriaMet", "FailureTarget"];
                if ends.iter().all(|end| self.job.true_condition(end).is_none()) {
                    let size = scenario.pick(&[1, 2, 3, 5]);
                    (self.job.spec.completions, self.job.spec.parallelism) = (Some(size), Some(size));
                }
            }
            _ => self.pods.disturb(scenario),
        }
        let spec = &self.job.spec;
        let (parallelism, completions) = (spec.parallelism, spec.completions);
        scenario.record(format!(
            "parallelism {parallelism:?}, completions {completions:?}, suspended {}",
            spec.suspend
        ));
    }

    fn resume(&mut self) {
        self.job.spec.suspend = false;
        self.job.spec.parallelism = self.job.spec.parallelism.max(Some(1));
    }

    fn reconcile(&mut self, scenario: &mut Scenario, percent: usize) -> bool {
        if self.job.finished().is_some() {
            return false;
        }
        let selector = LabelSelector::parse("job=pi").unwrap();
        let plan = plan(&Input {
            job: &self.job,
            status: &self.status,
            selector: &selector,
            pods: &self.pods.list,
            failures: &self.failures,
            now: scenario.now,
        });
        self.failures = plan.failures.clone();
        let changed = plan.status != self.status || !plan.delete.is_empty() || !plan.untrack.is_empty();
        let steps = if percent < 100 && scenario.percent(25) { scenario.below(4) } else { 4 };
        self.execute(&plan, steps, scenario);
        self.requeue_after = plan.requeue_after;
        changed
    }

    fn proceed(&mut self, scenario: &mut Scenario, percent: usize) -> bool {
        let mut any = false;
        for at in (0..self.pods.list.len()).rev() {
            if !scenario.percent(percent) {
                continue;
            }
            if self.pods.step(at, scenario.now) {
                any = true;
            } else if !self.pods.list[at].is_finished() {
                // After the last change, all pods succeed.
                let code = if percent == 100 { 0 } else { scenario.pick(&[0, 0, 0, 1, KNOWN_CODE]) };
                self.end(at, code, scenario.now);
                any = true;
            }
        }
        any
    }

    fn check_end(&self) {
        let end = self.job.finished();
        assert!(end.is_some(), "the Job has not finished; it waits for {:?}", self.requeue_after);
        let status = |field: &str| self.status[field].as_i64().unwrap_or(0);
        assert_eq!((status("active"), status("terminating")), (0, 0));
        assert_eq!(self.status["uncountedTerminatedPods"], json!({}));
        assert!(!self.pods.list.iter().any(tracked), "a pod keeps its finalizer");
        if !self.job.indexed() {
            assert_eq!(status("succeeded"), self.succeeded);
        }
        if end.is_some_and(|end| end.reason == "CompletionsReached") {
            assert!(status("succeeded") >= self.job.spec.completions.unwrap_or(1));
        }
    }
}

#[test]
fn every_job_ends_and_counts_each_pod_once() {
    simulate(100, 5_000, JobWithPods::new);
}
