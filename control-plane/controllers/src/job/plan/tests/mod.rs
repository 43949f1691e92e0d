mod random;

use super::*;

impl Job {
    /// The condition `Complete` or `Failed`, after which the controller makes no more plans.
    fn finished(&self) -> Option<&skep_views::Condition> {
        self.true_condition("Complete").or_else(|| self.true_condition("Failed"))
    }
}

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(1_767_225_600 + seconds).unwrap()
}

/// Simulates a Job, its pods and the execution of plans.
struct World {
    job: Value,
    pods: Vec<Value>,
    failures: Failures,
    now: i64,
    created: usize,
}

impl World {
    fn new(spec: Value) -> Self {
        let mut job = json!({
            "metadata": {"name": "pi", "namespace": "d", "uid": "u"},
            "spec": {"parallelism": 1, "backoffLimit": 6, "template": {
                "metadata": {"labels": {"job": "pi"}}, "spec": {"containers": [{"name": "c"}]}}},
            "status": {},
        });
        for (field, value) in spec.as_object().unwrap() {
            job["spec"][field] = value.clone();
        }
        World { job, pods: Vec::new(), failures: Failures::default(), now: 0, created: 0 }
    }

    fn decide(&self) -> Plan {
        let job: Job = serde_json::from_value(self.job.clone()).unwrap();
        let pods: Vec<PodObject> =
            self.pods.iter().map(|p| serde_json::from_value(p.clone()).unwrap()).collect();
        let selector = LabelSelector::parse("job=pi").unwrap();
        plan(&Input {
            job: &job,
            status: &self.job["status"],
            selector: &selector,
            pods: &pods,
            failures: &self.failures,
            now: at(self.now),
        })
    }

    fn pod(&mut self, name: &str) -> &mut Value {
        self.pods.iter_mut().find(|p| p["metadata"]["name"] == name).unwrap()
    }

    fn untrack(&mut self, name: &str) {
        self.pod(name)["metadata"].as_object_mut().unwrap().remove("finalizers");
    }

    /// Reconciles until there is nothing to do, and returns when to reconcile again.
    fn settle(&mut self) -> Option<Duration> {
        for _ in 0..50 {
            let job: Job = serde_json::from_value(self.job.clone()).unwrap();
            if job.finished().is_some() {
                return None;
            }
            let plan = self.decide();
            for name in &plan.remove_finalizer_first {
                self.untrack(name);
            }
            for name in &plan.delete {
                // Its containers are still running.
                self.pod(name)["metadata"]["deletionTimestamp"] = at(self.now).to_string().into();
            }
            for mut pod in plan.create.iter().cloned() {
                self.created += 1;
                let name = format!("p{}", self.created);
                pod["metadata"]["name"] = name.clone().into();
                pod["metadata"]["uid"] = name.into();
                pod["metadata"]["creationTimestamp"] = at(self.now).to_string().into();
                pod["status"] = json!({"phase": "Running"});
                self.pods.push(pod);
            }
            for name in &plan.untrack {
                self.untrack(name);
            }
            let unchanged =
                plan.create.is_empty() && plan.delete.is_empty() && self.job["status"] == plan.status;
            self.job["status"] = plan.status;
            self.failures = plan.failures;
            if unchanged {
                assert_eq!(plan.events, [], "events are recorded once");
                return plan.requeue_after;
            }
        }
        panic!("the Job does not settle within 50 reconciles");
    }

    fn end(&mut self, name: &str, phase: &str, code: i64) {
        let at = at(self.now).to_string();
        self.pod(name)["status"] = json!({"phase": phase, "containerStatuses": [
            {"name": "c", "state": {"terminated": {"exitCode": code, "finishedAt": at}}}]});
    }

    /// Ends all terminating pods.
    fn end_terminating_pods(&mut self) {
        for pod in self.pods.iter_mut().filter(|p| !p["metadata"]["deletionTimestamp"].is_null()) {
            pod["status"]["phase"] = "Failed".into();
        }
    }

    fn running(&self) -> Vec<&str> {
        let running =
            |p: &&Value| p["status"]["phase"] == "Running" && p["metadata"]["deletionTimestamp"].is_null();
        self.pods.iter().filter(running).map(|p| p["metadata"]["name"].as_str().unwrap()).collect()
    }

    fn status(&self, field: &str) -> &Value {
        &self.job["status"][field]
    }

    fn conditions(&self) -> Vec<(&str, &str)> {
        let list = self.status("conditions").as_array().map_or(&[][..], Vec::as_slice);
        let true_ones = list.iter().filter(|c| c["status"] == "True");
        true_ones.map(|c| (c["type"].as_str().unwrap(), c["reason"].as_str().unwrap())).collect()
    }

    fn tracked(&self) -> usize {
        self.pods.iter().filter(|p| !p["metadata"]["finalizers"].is_null()).count()
    }
}

const COMPLETE: [(&str, &str); 2] =
    [("SuccessCriteriaMet", "CompletionsReached"), ("Complete", "CompletionsReached")];

fn failed(reason: &str) -> [(&str, &str); 2] {
    [("FailureTarget", reason), ("Failed", reason)]
}

#[test]
fn a_job_runs_pods_in_parallel_until_all_completions() {
    let mut world = World::new(json!({"completions": 5, "parallelism": 2}));
    for done in 0..5 {
        world.settle();
        assert_eq!(world.running().len(), 2.min(5 - done), "{done}");
        assert_eq!(world.status("active"), world.running().len());
        let name = world.running()[0].to_owned();
        world.end(&name, "Succeeded", 0);
    }
    world.settle();
    assert_eq!((world.created, world.status("succeeded"), world.tracked()), (5, &json!(5), 0));
    assert_eq!(world.conditions(), COMPLETE);
    assert_eq!(world.status("completionTime"), "2026-01-01T00:00:00Z");
    assert_eq!(world.status("uncountedTerminatedPods"), &json!({}));
}

#[test]
fn a_job_with_more_successes_than_completions_has_a_warning() {
    let mut world = World::new(json!({"completions": 2, "parallelism": 2}));
    world.settle();
    for name in ["p1", "p2"] {
        world.end(name, "Succeeded", 0);
    }
    let reasons = |world: &World| -> Vec<(bool, &'static str)> {
        world.decide().events.iter().map(|(warning, reason, _)| (*warning, *reason)).collect()
    };
    assert_eq!(reasons(&world), [(false, "Completed")]);
    world.job["spec"]["completions"] = 1.into();
    assert_eq!(reasons(&world), [(true, "TooManySucceededPods"), (false, "Completed")]);
}

#[test]
fn a_finished_pod_is_recorded_before_its_finalizer_is_removed() {
    let mut world = World::new(json!({"completions": 2}));
    world.settle();
    world.end("p1", "Succeeded", 0);
    let plan = world.decide();
    assert_eq!(
        plan.interim_status.as_ref().unwrap()["uncountedTerminatedPods"],
        json!({"succeeded": ["p1"]})
    );
    assert_eq!(plan.untrack, ["p1"]);
    assert_eq!(plan.status["succeeded"], 1);
    // After an interruption at either step it is still counted once.
    world.job["status"] = plan.interim_status.unwrap();
    assert_eq!(world.decide().status["succeeded"], 1);
    world.untrack("p1");
    assert_eq!(world.decide().status["succeeded"], 1);
    world.pods.retain(|p| p["metadata"]["name"] != "p1");
    world.settle();
    assert_eq!(world.status("succeeded"), 1);
}

#[test]
fn failed_pods_are_retried_with_backoff_up_to_the_limit() {
    let mut world = World::new(json!({"completions": 1, "backoffLimit": 2}));
    for wait in [10, 20] {
        world.settle();
        let name = world.running()[0].to_owned();
        world.end(&name, "Failed", 1);
        assert_eq!(world.settle(), Some(Duration::from_secs(wait)));
        assert!(world.running().is_empty());
        world.now += i64::try_from(wait).unwrap();
    }
    world.settle();
    assert_eq!(world.conditions(), []);
    world.end("p3", "Failed", 1);
    world.settle();
    assert_eq!(world.conditions(), failed("BackoffLimitExceeded"));
    assert_eq!((world.status("failed"), world.tracked()), (&json!(3), 0));
}

#[test]
fn a_failed_job_ends_after_its_last_pod() {
    let mut world = World::new(json!({"completions": 3, "parallelism": 3, "activeDeadlineSeconds": 60}));
    assert_eq!(world.settle(), Some(Duration::from_secs(60)));
    world.now = 60;
    world.settle();
    assert_eq!(world.conditions(), failed("DeadlineExceeded")[..1]);
    assert_eq!((world.status("active"), world.status("terminating")), (&Value::Null, &json!(3)));
    world.end_terminating_pods();
    world.settle();
    assert_eq!(world.conditions(), failed("DeadlineExceeded"));
    assert_eq!((world.status("failed"), world.status("terminating")), (&json!(3), &json!(0)));
}

#[test]
fn a_suspended_job_deletes_its_pods_and_restarts_its_deadline() {
    let mut world = World::new(json!({"completions": 2, "parallelism": 2}));
    world.settle();
    world.job["spec"]["suspend"] = true.into();
    world.settle();
    assert!(world.running().is_empty());
    assert_eq!(world.conditions(), [("Suspended", "JobSuspended")]);
    assert_eq!((world.status("active"), world.status("startTime")), (&Value::Null, &Value::Null));
    world.end_terminating_pods();
    world.settle();
    assert_eq!(world.status("failed"), &Value::Null, "pods of a suspended Job do not count as failed");
    world.now = 30;
    world.job["spec"]["suspend"] = false.into();
    world.settle();
    assert_eq!(world.running().len(), 2);
    assert_eq!(world.status("startTime"), "2026-01-01T00:00:30Z");
    assert_eq!(world.conditions(), []);
}

#[test]
fn a_resumed_job_does_not_wait_for_the_pods_that_it_deleted() {
    let mut world = World::new(json!({"completions": 2, "parallelism": 2}));
    world.settle();
    for suspended in [true, false] {
        world.job["spec"]["suspend"] = suspended.into();
        world.settle();
    }
    assert_eq!((world.running().len(), world.status("terminating")), (2, &json!(2)));
}

#[test]
fn after_a_failure_a_resumed_job_does_not_wait_for_the_pods_that_it_deleted_either() {
    let mut world = World::new(json!({"completions": 2, "parallelism": 2}));
    world.settle();
    world.end("p1", "Failed", 1);
    assert_eq!(world.settle(), Some(Duration::from_secs(10)));
    world.now = 10;
    world.settle();
    for suspended in [true, false] {
        world.job["spec"]["suspend"] = suspended.into();
        world.settle();
    }
    assert_eq!((world.running().len(), world.status("terminating")), (2, &json!(2)));
}

#[test]
fn a_deleted_pod_is_replaced_while_it_terminates() {
    let mut world = World::new(json!({"completions": 1}));
    world.settle();
    let metadata = &mut world.pod("p1")["metadata"];
    metadata["deletionTimestamp"] = at(30).to_string().into();
    metadata["deletionGracePeriodSeconds"] = 30.into();
    assert_eq!(world.settle(), Some(Duration::from_secs(10)));
    world.now = 10;
    world.settle();
    assert_eq!(world.running(), ["p2"]);
}

#[test]
fn a_failed_pod_that_was_deleted_is_replaced_after_the_backoff() {
    let mut world = World::new(json!({"completions": 2}));
    for wait in [10, 20, 40] {
        world.settle();
        let name = world.running()[0].to_owned();
        world.end(&name, "Failed", 1);
        world.settle();
        world.pods.clear();
        assert_eq!(world.settle(), Some(Duration::from_secs(wait)));
        assert!(world.running().is_empty());
        world.now += i64::try_from(wait).unwrap();
    }
    world.settle();
    world.end("p4", "Succeeded", 0);
    world.settle();
    assert_eq!(world.running(), ["p5"]);
    world.now += 1;
    world.end("p5", "Failed", 1);
    assert_eq!(world.settle(), Some(Duration::from_secs(10)), "a success resets the backoff");
    // Another Job with this name.
    world.job["metadata"]["uid"] = "v".into();
    world.job["status"] = json!({});
    world.pods.clear();
    world.settle();
    assert_eq!(world.running(), ["p6"]);
}

#[test]
fn the_backoff_of_a_job_has_a_maximum() {
    let mut world = World::new(json!({"completions": 1, "backoffLimit": 100}));
    for wait in [10, 20, 40, 80, 160, 320, 600, 600, 600] {
        world.settle();
        let name = world.running()[0].to_owned();
        world.end(&name, "Failed", 1);
        assert_eq!(world.settle(), Some(Duration::from_secs(wait)));
        world.now += 600;
    }
}

#[test]
fn each_index_succeeds_once() {
    let mut world = World::new(json!({"completions": 4, "parallelism": 2, "completionMode": "Indexed"}));
    world.settle();
    let pod = world.pod("p2").clone();
    assert_eq!(pod["metadata"]["annotations"][INDEX], "1");
    assert_eq!(pod["metadata"]["labels"][INDEX], "1");
    assert_eq!(
        (&pod["metadata"]["generateName"], &pod["spec"]["hostname"]),
        (&json!("pi-1-"), &json!("pi-1"))
    );
    assert_eq!(pod["spec"]["containers"][0]["env"][0]["name"], "JOB_COMPLETION_INDEX");
    world.end("p2", "Succeeded", 0);
    world.settle();
    assert_eq!((world.status("completedIndexes"), world.status("succeeded")), (&json!("1"), &json!(1)));
    // A duplicate pod of an index is deleted.
    let mut twin = world.pod("p1").clone();
    twin["metadata"]["name"] = "twin".into();
    twin["metadata"]["uid"] = "twin".into();
    world.pods.push(twin);
    world.settle();
    assert_eq!(world.running().len(), 2);
    for _ in 0..3 {
        let name = world.running()[0].to_owned();
        world.end(&name, "Succeeded", 0);
        world.end_terminating_pods();
        world.settle();
    }
    assert_eq!(world.status("completedIndexes"), "0-3");
    assert_eq!(world.conditions(), COMPLETE);
}

#[test]
fn indexes_fail_separately() {
    let mut world = World::new(json!({
        "completions": 2, "parallelism": 2, "completionMode": "Indexed", "backoffLimitPerIndex": 1, "backoffLimit": 1000,
    }));
    world.settle();
    world.end("p1", "Failed", 1);
    assert_eq!(world.settle(), Some(Duration::from_secs(10)));
    assert_eq!(world.tracked(), 2, "the failed pod is kept until its replacement has its failure count");
    world.now = 10;
    world.settle();
    assert_eq!(world.pod("p3")["metadata"]["annotations"][INDEX_FAILURES], "1");
    assert_eq!(world.status("failed"), 1);
    world.end("p3", "Failed", 1);
    world.settle();
    assert_eq!(world.status("failedIndexes"), "0");
    assert_eq!(world.conditions(), []);
    world.end("p2", "Succeeded", 0);
    world.settle();
    assert_eq!(world.conditions(), failed("FailedIndexes"));
}

#[test]
fn failure_and_success_policies_end_a_job_early() {
    let policy = json!({"rules": [
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
        {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}},
    ]});
    let mut world = World::new(json!({"completions": 1, "backoffLimit": 0, "podFailurePolicy": policy}));
    world.settle();
    world.end("p1", "Failed", 1);
    world.pod("p1")["status"]["conditions"] = json!([{"type": "DisruptionTarget", "status": "True"}]);
    world.settle();
    world.now = 10;
    world.settle();
    assert_eq!((world.running(), world.status("failed")), (vec!["p2"], &Value::Null));
    world.end("p2", "Failed", 42);
    world.settle();
    assert_eq!(world.conditions(), failed("PodFailurePolicy"));
    let message = "Container c for pod /p2 failed with exit code 42 matching FailJob rule at index 1";
    assert_eq!(world.status("conditions")[1]["message"], message);

    let policy = json!({"rules": [{"succeededIndexes": "0,2", "succeededCount": 1}]});
    let mut world = World::new(
        json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed", "successPolicy": policy}),
    );
    world.settle();
    world.end("p2", "Succeeded", 0);
    world.settle();
    assert_eq!(world.conditions(), []);
    world.end("p3", "Succeeded", 0);
    world.settle();
    world.end_terminating_pods();
    world.settle();
    assert_eq!(world.conditions(), [("SuccessCriteriaMet", "SuccessPolicy"), ("Complete", "SuccessPolicy")]);
    assert_eq!((world.status("succeeded"), world.status("failed")), (&json!(2), &Value::Null));
}

#[test]
fn pods_are_adopted_and_released_by_selector() {
    let mut world = World::new(json!({"completions": 1}));
    let pod = |name: &str, labels: Value, owners: Value| json!({"metadata": {"name": name, "uid": name, "labels": labels, "ownerReferences": owners}, "status": {"phase": "Running"}});
    let mine =
        json!([{"apiVersion": "batch/v1", "kind": "Job", "name": "pi", "uid": "u", "controller": true}]);
    world.pods = vec![
        pod("orphan", json!({"job": "pi"}), json!([])),
        pod("misfit", json!({"job": "other"}), mine),
        pod(
            "stranger",
            json!({"job": "pi"}),
            json!([{"kind": "Job", "name": "x", "uid": "x", "controller": true}]),
        ),
    ];
    let plan = world.decide();
    assert_eq!((plan.adopt, plan.release), (vec!["orphan".to_owned()], vec!["misfit".to_owned()]));
    assert!(plan.create.is_empty() && plan.delete.is_empty());
}
