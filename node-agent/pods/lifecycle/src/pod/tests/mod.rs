//! Tests of the pod state machine, step by step.

mod addresses;
mod admission;
mod clocks;
mod endpoint_removal;
mod evicting;
mod isolation;
mod kubelet;
mod losses;
mod parts;
mod pod_limits;
mod random;
mod resizing;
mod restarting;
mod termination;

use super::allocation::Size;
use super::backoff::{self, Backoff};
use super::observed::*;
use super::plan::{Action, Plan, View, plan};
use super::probe::Kind;
use super::{restart_all, rules};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const T0: i64 = 1_800_000_000;

fn at(s: i64) -> Timestamp {
    Timestamp::from_second(T0 + s).unwrap()
}

fn ns(s: i64) -> i64 {
    (T0 + s) * 1_000_000_000
}

fn pod(mut spec: Value) -> Pod {
    if spec["containers"].is_null() {
        spec["containers"] = json!([{"name": "c", "image": "i"}]);
    }
    serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "d", "uid": "u", "generation": 3}, "spec": spec,
    }))
    .unwrap()
}

struct World {
    pod: Pod,
    observed: ObservedPod,
    state: WorkerState,
    now: i64,
    /// Seconds by which the wall clock is ahead.
    ahead: i64,
    host: Vec<String>,
    longest_backoff: SignedDuration,
}

impl World {
    fn new(spec: Value) -> Self {
        Self {
            pod: pod(spec),
            observed: ObservedPod::default(),
            state: WorkerState::default(),
            now: 0,
            ahead: 0,
            host: vec!["10.0.0.1".into()],
            longest_backoff: backoff::MAX,
        }
    }

    fn with_sandbox(spec: Value) -> Self {
        let mut world = Self::new(spec);
        world.observed.sandboxes.push(Sandbox {
            id: "s0".into(),
            attempt: 0,
            ready: true,
            created_at: ns(0),
            ips: vec!["10.244.0.5".into()],
        });
        world
    }

    fn plan(&self) -> Plan {
        plan(&View {
            pod: &self.pod,
            observed: &self.observed,
            state: &self.state,
            now: at(self.now),
            wall: at(self.now + self.ahead),
            host_ips: &self.host,
            longest_backoff: self.longest_backoff,
        })
    }

    /// Computes the plan and keeps its results like a worker does.
    fn step(&mut self) -> Plan {
        self.state.note_times(&self.pod, &self.observed, at(self.now), at(self.now + self.ahead));
        let p = self.plan();
        self.pod.status = Some(p.status.clone());
        for (n, b) in &p.backoff {
            self.state.backoff.insert(n.clone(), *b);
        }
        self.state.restarting.extend(p.restarting.iter().cloned());
        self.state.stopping_since = p.stopping_since;
        if let Some(f) = &p.force_failure {
            self.state.failure = Some(NodeFailure::deadline(f.clone()));
        }
        p
    }

    /// Adds a container, or replaces the one with this name and attempt.
    fn put(&mut self, name: &str, attempt: u32, state: State, code: i32) {
        let id = format!("{name}{attempt}");
        let made = super::spec::find(self.pod.spec.as_ref().unwrap(), name);
        if !self.observed.containers.iter().any(|c| c.id == id)
            && let Some(c) = made
        {
            self.state.actuated.containers.insert(name.into(), Size::of(c.resources.as_ref()));
        }
        let known = self.observed.containers.iter().find(|c| c.id == id).map(|c| c.pod_restarts);
        let pod_restarts =
            known.unwrap_or_else(|| restart_all::count(self.pod.spec.as_ref().unwrap(), &self.observed));
        self.observed.containers.retain(|c| c.id != id);
        self.observed.containers.insert(
            0,
            Container {
                id,
                name: name.into(),
                attempt,
                sandbox_id: self.observed.sandboxes.first().map(|s| s.id.clone()).unwrap_or_default(),
                state,
                created_at: ns(self.now + self.ahead),
                started_at: ns(self.now + self.ahead),
                finished_at: if state == State::Exited { ns(self.now + self.ahead) } else { 0 },
                exit_code: code,
                pod_restarts,
                image: "i".into(),
                ..Container::default()
            },
        );
    }

    fn probe(&mut self, id: &str, kind: Kind, o: Outcome) {
        let r = self.state.probes.entry(id.into()).or_default();
        match kind {
            Kind::Readiness => r.readiness = Some(o),
            Kind::Liveness => r.liveness = Some(o),
            Kind::Startup => r.startup = Some(o),
        }
    }

    /// Deletes the pod, which no Service has.
    fn delete(&mut self, grace: i64) {
        self.state.endpoints_removed = true;
        self.pod.metadata.deletion_timestamp = Some(Time(at(self.now)));
        self.pod.metadata.deletion_grace_period_seconds = Some(grace);
        self.state.stopping_since.get_or_insert(at(self.now));
    }
}

fn starts(p: &Plan) -> Vec<String> {
    p.actions
        .iter()
        .filter_map(|a| match a {
            Action::Start { name, attempt, .. } => Some(format!("{name}{attempt}")),
            _ => None,
        })
        .collect()
}

fn stops(p: &Plan) -> Vec<(String, i64)> {
    p.actions
        .iter()
        .filter_map(|a| match a {
            Action::Stop { id, grace, .. } => Some((id.clone(), *grace)),
            _ => None,
        })
        .collect()
}

fn phase(p: &Plan) -> &str {
    p.status.phase.as_deref().unwrap_or_default()
}

fn condition<'a>(s: &'a PodStatus, kind: &str) -> (&'a str, &'a str) {
    let c = s.conditions.as_ref().unwrap().iter().find(|c| c.type_ == kind).unwrap();
    (c.status.as_str(), c.reason.as_deref().unwrap_or_default())
}

fn container<'a>(s: &'a PodStatus, name: &str) -> &'a ContainerStatus {
    s.container_statuses
        .iter()
        .chain(&s.init_container_statuses)
        .chain(&s.ephemeral_container_statuses)
        .flatten()
        .find(|c| c.name == name)
        .unwrap()
}

fn waiting(s: &PodStatus, name: &str) -> String {
    container(s, name)
        .state
        .as_ref()
        .and_then(|s| s.waiting.as_ref())
        .and_then(|waiting| waiting.reason.clone())
        .unwrap_or_default()
}

#[test]
fn new_pod_gets_a_sandbox_first() {
    let p = World::new(json!({})).plan();
    assert_eq!(p.actions, [Action::MakeSandbox { attempt: 0, changed: false }]);
    assert_eq!(phase(&p), "Pending");
    assert_eq!(waiting(&p.status, "c"), "ContainerCreating");
    assert_eq!(condition(&p.status, "PodReadyToStartContainers").0, "False");
    assert_eq!(condition(&p.status, "Ready"), ("False", "ContainersNotReady"));
    assert_eq!(condition(&p.status, "PodScheduled").0, "True");
    assert_eq!(p.status.qos_class.as_deref(), Some("BestEffort"));
    assert_eq!(p.status.host_ip.as_deref(), Some("10.0.0.1"));
    assert_eq!(p.status.observed_generation, Some(3));
    assert_eq!(p.status.pod_ip, None);
}

#[test]
fn actions_in_progress_are_not_repeated() {
    let mut world = World::new(json!({}));
    world.state.in_flight.insert(Op::Sandbox);
    assert!(world.plan().actions.is_empty());
    let mut world = World::with_sandbox(json!({}));
    assert_eq!(starts(&world.plan()), ["c0"]);
    world.state.in_flight.insert(Op::Start("c".into()));
    assert!(world.plan().actions.is_empty());
}

#[test]
fn failed_sandbox_is_retried_later() {
    let mut world = World::new(json!({}));
    world.state.sandbox_retry_at = Some(at(5));
    let p = world.plan();
    assert!(p.actions.is_empty());
    assert_eq!(p.wake_at, Some(at(5)));
    world.now = 5;
    assert_eq!(world.plan().actions.len(), 1);
}

#[test]
fn running_container_without_probes_is_ready() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Running, 0);
    let p = world.step();
    assert!(p.actions.is_empty());
    assert_eq!(phase(&p), "Running");
    for c in ["Ready", "ContainersReady", "Initialized", "PodReadyToStartContainers"] {
        assert_eq!(condition(&p.status, c).0, "True", "{c}");
    }
    let c = container(&p.status, "c");
    assert_eq!(c.container_id.as_deref(), Some("containerd://c0"));
    assert!(c.ready && c.started == Some(true));
    assert_eq!(p.status.pod_ip.as_deref(), Some("10.244.0.5"));
}

#[test]
fn container_counts_as_running_once_its_post_start_hook_has_ended() {
    let mut world = World::with_sandbox(json!({}));
    let hook = Op::Start("c".into());
    world.put("c", 0, State::Running, 0);
    world.state.in_flight.insert(hook.clone());
    let p = world.step();
    assert_eq!((phase(&p), waiting(&p.status, "c").as_str()), ("Pending", "ContainerCreating"));
    assert_eq!(condition(&p.status, "Ready").0, "False");
    world.state.in_flight.clear();
    assert_eq!(condition(&world.step().status, "Ready").0, "True");

    for attempt in [0, 1] {
        world.put("c", attempt, State::Exited, 1);
        world.step();
    }
    world.put("c", 2, State::Running, 0);
    world.state.in_flight.insert(hook);
    let p = world.step();
    assert_eq!((phase(&p), waiting(&p.status, "c").as_str()), ("Running", "CrashLoopBackOff"));
    assert_eq!(container(&p.status, "c").restart_count, 1, "it has not been restarted yet");
    world.delete(30);
    let p = world.step();
    assert!(container(&p.status, "c").state.as_ref().unwrap().running.is_some(), "it has to be stopped");
}

#[test]
fn transition_times_change_only_with_the_status() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Running, 0);
    let first = world.step();
    world.now = 100;
    let second = world.step();
    assert_eq!(first.status, second.status, "an unchanged status is not written");
}

#[test]
fn containers_start_one_after_the_other() {
    let mut world = World::with_sandbox(
        json!({"containers": [{"name": "a", "image": "i"}, {"name": "b", "image": "i"}]}),
    );
    assert_eq!(starts(&world.plan()), ["a0"]);
    world.put("a", 0, State::Running, 0);
    assert_eq!(starts(&world.plan()), ["b0"]);
    world.state.in_flight.insert(Op::Start("b".into()));
    let p = world.step();
    assert_eq!(phase(&p), "Pending", "the pod is pending until all containers have started");
}

#[test]
fn failing_container_does_not_block_others() {
    let mut world = World::with_sandbox(
        json!({"containers": [{"name": "a", "image": "i"}, {"name": "b", "image": "i"}]}),
    );
    world.state.start_errors.insert(
        "a".into(),
        StartError { reason: "ErrImagePull".into(), message: "no".into(), retry_at: at(10) },
    );
    let p = world.plan();
    assert_eq!(starts(&p), ["b0"]);
    assert_eq!(waiting(&p.status, "a"), "ErrImagePull");
    assert_eq!(p.wake_at, Some(at(10)));
    world.now = 10;
    assert_eq!(starts(&world.plan()), ["a0"]);
}

#[test]
fn terminated_pod_releases_its_resources() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "Never"}));
    world.put("c", 0, State::Exited, 0);
    let p = world.step();
    assert_eq!(phase(&p), "Succeeded");
    assert_eq!(condition(&p.status, "Ready"), ("False", "PodCompleted"));
    assert_eq!(condition(&p.status, "Initialized"), ("True", "PodCompleted"));
    assert_eq!(p.actions, [Action::StopSandbox { id: "s0".into() }]);
    world.observed.sandboxes[0].ready = false;
    assert_eq!(world.step().actions, [Action::Finish]);
    world.state.finished = true;
    let p = world.step();
    assert!(p.actions.is_empty(), "{:?}", p.actions);
    assert_eq!(phase(&p), "Succeeded");
    assert_eq!(p.status.pod_ip.as_deref(), Some("10.244.0.5"), "a terminated pod keeps its IPs");
}

#[test]
fn terminated_pod_is_never_restarted() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "Never"}));
    world.put("c", 0, State::Exited, 1);
    world.step();
    world.observed = ObservedPod::default();
    world.state = WorkerState { finished: true, ..WorkerState::default() };
    let p = world.step();
    assert_eq!(phase(&p), "Failed");
    assert!(p.actions.is_empty());
    let t = container(&p.status, "c").state.as_ref().unwrap().terminated.as_ref().unwrap();
    assert_eq!(t.exit_code, 1, "the last termination is kept");
}

#[test]
fn pod_runs_until_all_containers_have_completed() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "Never", "containers": [
        {"name": "a", "image": "i"}, {"name": "b", "image": "i"}]}));
    world.put("a", 0, State::Exited, 1);
    world.put("b", 0, State::Running, 0);
    let p = world.step();
    assert_eq!(phase(&p), "Running");
    assert!(p.actions.is_empty());
    world.put("b", 0, State::Exited, 0);
    assert_eq!(phase(&world.step()), "Failed");
}

#[test]
fn qos_class_of_the_api_server_is_kept() {
    let mut world = World::with_sandbox(json!({}));
    assert_eq!(world.step().status.qos_class.as_deref(), Some("BestEffort"));
    world.pod.status = Some(PodStatus { qos_class: Some("Burstable".into()), ..PodStatus::default() });
    assert_eq!(world.step().status.qos_class.as_deref(), Some("Burstable"));
}

#[test]
fn created_container_keeps_its_waiting_reason() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Created, 0);
    assert_eq!(waiting(&world.step().status, "c"), "ContainerCreating");

    let mut world = World::with_sandbox(json!({"initContainers": [{"name": "x", "image": "i"}]}));
    world.put("x", 0, State::Created, 0);
    assert_eq!(waiting(&world.step().status, "x"), "PodInitializing");
}

#[test]
fn init_containers_run_first_and_in_order() {
    let mut world = World::with_sandbox(
        json!({"initContainers": [{"name": "x", "image": "i"}, {"name": "y", "image": "i"}]}),
    );
    let p = world.step();
    assert_eq!(starts(&p), ["x0"]);
    assert_eq!(waiting(&p.status, "c"), "PodInitializing");
    assert_eq!(condition(&p.status, "Initialized"), ("False", "ContainersNotInitialized"));
    world.put("x", 0, State::Running, 0);
    assert!(starts(&world.step()).is_empty());
    world.put("x", 0, State::Exited, 0);
    assert_eq!(starts(&world.step()), ["y0"]);
    world.put("y", 0, State::Exited, 0);
    let p = world.step();
    assert_eq!(starts(&p), ["c0"]);
    assert_eq!(condition(&p.status, "Initialized").0, "True");
    assert!(container(&p.status, "x").ready);
}

#[test]
fn failed_init_container_is_restarted_or_fails_the_pod() {
    let spec =
        |policy: &str| json!({"restartPolicy": policy, "initContainers": [{"name": "x", "image": "i"}]});
    let mut world = World::with_sandbox(spec("Always"));
    world.put("x", 0, State::Exited, 1);
    let p = world.step();
    assert_eq!(starts(&p), ["x1"]);
    assert_eq!(phase(&p), "Pending");
    let mut world = World::with_sandbox(spec("Never"));
    world.put("x", 0, State::Exited, 1);
    let p = world.step();
    assert!(starts(&p).is_empty());
    assert_eq!(phase(&p), "Failed");
}

#[test]
fn completed_init_container_is_not_repeated_after_removal() {
    let mut world = World::with_sandbox(json!({"initContainers": [{"name": "x", "image": "i"}]}));
    world.put("c", 0, State::Running, 0);
    let p = world.step();
    assert!(p.actions.is_empty());
    assert!(container(&p.status, "x").ready);
    assert_eq!(phase(&p), "Running");
}

fn with_sidecar(policy: &str) -> World {
    World::with_sandbox(json!({"restartPolicy": policy, "initContainers": [
        {"name": "side", "image": "i", "restartPolicy": "Always"}, {"name": "x", "image": "i"}]}))
}

#[test]
fn sidecar_has_to_start_but_not_complete() {
    let mut world = with_sidecar("Always");
    assert_eq!(starts(&world.step()), ["side0"]);
    world.put("side", 0, State::Running, 0);
    assert_eq!(starts(&world.step()), ["x0"]);
    world.put("x", 0, State::Exited, 0);
    assert_eq!(starts(&world.step()), ["c0"]);
    world.put("c", 0, State::Running, 0);
    let p = world.step();
    assert_eq!(phase(&p), "Running");
    assert!(p.actions.is_empty());
    world.put("side", 0, State::Exited, 0);
    let p = world.step();
    assert_eq!(starts(&p), ["side1"], "restarted after any exit code");
    assert_eq!(condition(&p.status, "Ready").0, "False", "sidecars affect readiness");
}

#[test]
fn sidecar_with_startup_probe_delays_the_next_container() {
    let mut world = World::with_sandbox(json!({"initContainers": [
        {"name": "side", "image": "i", "restartPolicy": "Always", "startupProbe": {"tcpSocket": {"port": 1}}}]}));
    world.put("side", 0, State::Running, 0);
    assert!(starts(&world.step()).is_empty());
    world.probe("side0", Kind::Startup, Outcome::Success);
    assert_eq!(starts(&world.step()), ["c0"]);
}

#[test]
fn sidecars_do_not_keep_a_completed_pod_running() {
    let mut world = with_sidecar("Never");
    world.put("x", 0, State::Exited, 0);
    world.put("side", 0, State::Running, 0);
    world.put("c", 0, State::Exited, 0);
    let p = world.step();
    assert_eq!(stops(&p).iter().map(|s| s.0.as_str()).collect::<Vec<_>>(), ["side0"]);
    assert_eq!(phase(&p), "Running");
    world.put("side", 0, State::Exited, 143);
    assert_eq!(phase(&world.step()), "Succeeded");
}

#[test]
fn deletion_stops_containers_then_sandbox_then_deletes_the_object() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Running, 0);
    world.step();
    world.delete(30);
    world.now = 4;
    let p = world.step();
    assert_eq!(stops(&p), [("c0".to_owned(), 26)], "the remaining grace period");
    assert_eq!(phase(&p), "Running");
    world.state.in_flight.insert(Op::Stop("c0".into()));
    world.state.stop_grace = Some(30);
    assert!(world.step().actions.is_empty());
    world.put("c", 0, State::Exited, 143);
    assert!(world.step().actions.is_empty(), "the stop is still in progress");
    world.state.in_flight.clear();
    let p = world.step();
    assert_eq!(p.actions, [Action::StopSandbox { id: "s0".into() }]);
    assert_eq!(phase(&p), "Failed");
    world.observed.sandboxes[0].ready = false;
    assert_eq!(world.step().actions, [Action::Finish]);
    world.state.finished = true;
    assert_eq!(world.step().actions, [Action::Delete]);
    world.state.orphaned = true;
    let p = world.step();
    assert_eq!(p.actions, [Action::Collect { containers: vec!["c0".into()], sandboxes: vec!["s0".into()] }]);
    world.observed = ObservedPod::default();
    assert!(world.step().gone);
}

#[test]
fn shorter_grace_period_applies_to_a_stop_in_progress() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Running, 0);
    world.delete(30);
    world.state.in_flight.insert(Op::Stop("c0".into()));
    world.state.stop_grace = Some(30);
    world.now = 1;
    world.delete(1);
    let p = world.step();
    assert!(
        matches!(p.actions.as_slice(), [Action::Stop { only_shorten_grace: true, grace: 0, .. }]),
        "{:?}",
        p.actions
    );
}

#[test]
fn sidecars_stop_last_and_in_reverse_order() {
    let mut world = World::with_sandbox(json!({"initContainers": [
        {"name": "s1", "image": "i", "restartPolicy": "Always"},
        {"name": "s2", "image": "i", "restartPolicy": "Always"}]}));
    for n in ["s1", "s2", "c"] {
        world.put(n, 0, State::Running, 0);
    }
    world.delete(30);
    let names = |p: &Plan| stops(p).into_iter().map(|s| s.0).collect::<Vec<_>>();
    assert_eq!(names(&world.step()), ["c0"]);
    world.put("c", 0, State::Exited, 0);
    assert_eq!(names(&world.step()), ["s20"]);
    world.put("s2", 0, State::Exited, 0);
    assert_eq!(names(&world.step()), ["s10"]);
    world.put("s2", 0, State::Running, 0);
    world.now = 31;
    let mut all = names(&world.step());
    all.sort();
    assert_eq!(all, ["s10", "s20"], "all at once after the grace period");
}

#[test]
fn pod_deleted_before_it_ran_creates_no_sandbox() {
    let mut world = World::new(json!({}));
    world.delete(30);
    assert_eq!(world.step().actions, [Action::Finish]);
    world.state.finished = true;
    let p = world.step();
    assert_eq!((p.actions.as_slice(), phase(&p)), ([Action::Delete].as_slice(), "Failed"));
}

#[test]
fn failed_readiness_probe_unreadies_and_failed_liveness_probe_restarts() {
    let probes = json!({"containers": [{"name": "c", "image": "i",
        "readinessProbe": {"tcpSocket": {"port": 1}},
        "livenessProbe": {"tcpSocket": {"port": 1}, "terminationGracePeriodSeconds": 7}}]});
    let mut world = World::with_sandbox(probes);
    world.put("c", 0, State::Running, 0);
    assert_eq!(condition(&world.step().status, "Ready"), ("False", "ContainersNotReady"));
    world.probe("c0", Kind::Readiness, Outcome::Success);
    assert_eq!(condition(&world.step().status, "Ready").0, "True");
    world.probe("c0", Kind::Readiness, Outcome::Failure);
    let p = world.step();
    assert_eq!(condition(&p.status, "ContainersReady"), ("False", "ContainersNotReady"));
    assert_eq!(phase(&p), "Running");
    world.probe("c0", Kind::Liveness, Outcome::Failure);
    let p = world.step();
    assert_eq!(stops(&p), [("c0".to_owned(), 7)]);
    let Some(Action::Stop { message, .. }) = p.actions.first() else { panic!("{:?}", p.actions) };
    assert_eq!(message, "Container c failed liveness probe, will be restarted");
    world.put("c", 0, State::Exited, 137);
    assert_eq!(starts(&world.step()), ["c1"]);
}

#[test]
fn startup_probe_delays_started_and_ready() {
    let mut world = World::with_sandbox(json!({"containers": [{"name": "c", "image": "i",
        "startupProbe": {"tcpSocket": {"port": 1}}}]}));
    world.put("c", 0, State::Running, 0);
    let p = world.step();
    assert_eq!(container(&p.status, "c").started, Some(false));
    assert_eq!(condition(&p.status, "Ready").0, "False");
    world.probe("c0", Kind::Startup, Outcome::Success);
    assert_eq!(condition(&world.step().status, "Ready").0, "True");
}

#[test]
fn pods_stay_ready_when_the_agent_restarts() {
    let mut world = World::with_sandbox(json!({"containers": [{"name": "c", "image": "i",
        "readinessProbe": {"tcpSocket": {"port": 1}}, "startupProbe": {"tcpSocket": {"port": 1}}}]}));
    world.put("c", 0, State::Running, 0);
    world.probe("c0", Kind::Startup, Outcome::Success);
    world.probe("c0", Kind::Readiness, Outcome::Success);
    let before = world.step();
    // Actuated resources are read from disk.
    let actuated = world.state.actuated.clone();
    world.state = WorkerState { adopted: ["c0".to_owned()].into(), actuated, ..WorkerState::default() };
    world.now = 9;
    let after = world.step();
    assert_eq!(after.status, before.status);
    assert!(after.actions.is_empty());
    world.probe("c0", Kind::Readiness, Outcome::Failure);
    assert_eq!(condition(&world.step().status, "Ready").0, "False");
}

#[test]
fn pod_is_not_ready_before_its_readiness_gates() {
    let mut world = World::with_sandbox(json!({"readinessGates": [{"conditionType": "ex/gate"}]}));
    world.put("c", 0, State::Running, 0);
    let p = world.step();
    assert_eq!(condition(&p.status, "Ready"), ("False", "ReadinessGatesNotReady"));
    assert_eq!(condition(&p.status, "ContainersReady").0, "True");
    let gate = serde_json::from_value(json!({"type": "ex/gate", "status": "True"})).unwrap();
    world.pod.status.as_mut().unwrap().conditions.as_mut().unwrap().push(gate);
    let p = world.step();
    assert_eq!(condition(&p.status, "Ready").0, "True");
    assert_eq!(condition(&p.status, "ex/gate").0, "True", "conditions of other components are kept");
}

#[test]
fn lost_sandbox_is_replaced_and_init_containers_run_again() {
    let mut world = World::with_sandbox(json!({"initContainers": [{"name": "x", "image": "i"}]}));
    world.put("x", 0, State::Exited, 0);
    world.put("c", 0, State::Running, 0);
    world.step();
    world.observed.sandboxes[0].ready = false;
    let p = world.step();
    assert_eq!(stops(&p).len(), 1, "running containers are stopped first");
    world.put("c", 0, State::Exited, 137);
    assert_eq!(world.step().actions, [Action::MakeSandbox { attempt: 1, changed: true }]);
    world.observed.sandboxes.insert(
        0,
        Sandbox {
            id: "s1".into(),
            attempt: 1,
            ready: true,
            created_at: ns(5),
            ips: vec!["10.244.0.6".into()],
        },
    );
    world.now = 5;
    assert_eq!(starts(&world.step()), ["x1"]);
    world.put("x", 1, State::Exited, 0);
    let p = world.step();
    assert_eq!(starts(&p), ["c1"]);
    assert_eq!(p.status.pod_ip.as_deref(), Some("10.244.0.6"));
}

#[test]
fn completed_pod_gets_no_new_sandbox() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "OnFailure"}));
    world.put("c", 0, State::Exited, 0);
    world.observed.sandboxes[0].ready = false;
    let p = world.step();
    assert!(!p.actions.iter().any(|a| matches!(a, Action::MakeSandbox { .. })));
    assert_eq!(phase(&p), "Succeeded");
}

#[test]
fn active_deadline_fails_the_pod() {
    let mut world = World::with_sandbox(json!({"activeDeadlineSeconds": 60}));
    world.put("c", 0, State::Running, 0);
    world.step();
    let p = world.step();
    assert_eq!(p.wake_at, Some(at(60)), "counted from the start time in the status");
    world.now = 60;
    world.state.stopping_since = Some(at(60));
    let p = world.step();
    assert_eq!(p.force_failure.as_ref().map(|f| f.0.as_str()), Some("DeadlineExceeded"));
    assert_eq!(phase(&p), "Running", "not reported while containers are running");
    assert_eq!(stops(&p).len(), 1);
    world.put("c", 0, State::Exited, 143);
    let p = world.step();
    assert_eq!((phase(&p), p.status.reason.as_deref()), ("Failed", Some("DeadlineExceeded")));
}

#[test]
fn changed_image_restarts_the_container() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 0, State::Running, 0);
    world.observed.containers[0].spec_image = Some("older".into());
    let p = world.step();
    let Some(Action::Stop { message, .. }) = p.actions.first() else { panic!("{:?}", p.actions) };
    assert_eq!(message, "Container c definition changed, will be restarted");
    world.observed.containers[0].spec_image = Some("i".into());
    assert!(world.step().actions.is_empty());
}

#[test]
fn container_lost_by_the_runtime_counts_as_exited() {
    let mut world = World::with_sandbox(json!({"restartPolicy": "Never"}));
    world.put("c", 0, State::Running, 0);
    world.step();
    world.delete(30);
    world.observed = ObservedPod::default();
    let p = world.step();
    let t = container(&p.status, "c").state.as_ref().unwrap().terminated.as_ref().unwrap();
    assert_eq!((t.exit_code, t.reason.as_deref()), (137, Some("ContainerStatusUnknown")));
}

#[test]
fn ephemeral_containers_are_started_once() {
    let mut world = World::with_sandbox(json!({"ephemeralContainers": [{"name": "dbg", "image": "i"}]}));
    world.put("c", 0, State::Running, 0);
    assert_eq!(starts(&world.step()), ["dbg0"]);
    world.put("dbg", 0, State::Exited, 1);
    let p = world.step();
    assert!(starts(&p).is_empty());
    assert_eq!(phase(&p), "Running");
    assert!(container(&p.status, "dbg").state.as_ref().unwrap().terminated.is_some());
}

#[test]
fn host_network_pods_have_the_node_ip() {
    let mut world = World::with_sandbox(json!({"hostNetwork": true}));
    world.observed.sandboxes[0].ips.clear();
    world.put("c", 0, State::Running, 0);
    let p = world.step();
    assert_eq!(p.status.pod_ip.as_deref(), Some("10.0.0.1"));
    assert!(p.actions.is_empty());
    let mut world = World::with_sandbox(json!({}));
    world.observed.sandboxes[0].ips.clear();
    world.step();
    assert!(
        matches!(world.plan().actions.as_slice(), [Action::StopSandbox { .. }]),
        "a sandbox without IP is replaced"
    );
}

#[test]
fn last_exited_container_is_kept() {
    let mut world = World::with_sandbox(json!({}));
    for n in 0..3 {
        world.put("c", n, State::Exited, 1);
    }
    world.put("c", 3, State::Running, 0);
    let p = world.step();
    assert_eq!(
        p.actions,
        [Action::Collect { containers: vec!["c1".into(), "c0".into()], sandboxes: vec![] }]
    );
    assert_eq!(container(&p.status, "c").restart_count, 3);
}

#[test]
fn restart_count_is_kept_when_containers_are_removed() {
    let mut world = World::with_sandbox(json!({}));
    world.put("c", 4, State::Exited, 1);
    world.step();
    world.observed.containers.clear();
    world.state = WorkerState::default();
    assert_eq!(starts(&world.step()), ["c5"]);
}
