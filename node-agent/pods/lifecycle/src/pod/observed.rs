//! State of a pod in the container runtime, and the state that its worker keeps in memory.

use super::allocation::Actuated;
use super::backoff::Backoff;
use super::resize::ResizeConditions;
use super::resources::CgroupSettings;
use super::runtime_kind::RuntimeKind;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, ResourceStatus};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A pod sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sandbox {
    /// Runtime identifier.
    pub id: String,
    /// Attempt number from its metadata.
    pub attempt: u32,
    /// Whether it is ready.
    pub ready: bool,
    /// Creation time in nanoseconds since the epoch.
    pub created_at: i64,
    /// Pod IPs, the primary first; empty for pods in the host network.
    pub ips: Vec<String>,
}

/// The pod IPs among the addresses of a sandbox. The API accepts one of each family, and IPv4 is first, as on the node.
pub fn pod_ips(all: &[String]) -> Vec<String> {
    let first = |is_v6: bool| all.iter().find(|ip| !ip.is_empty() && ip.contains(':') == is_v6).cloned();
    [false, true].into_iter().filter_map(first).collect()
}

/// State of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum State {
    /// Created, but not started.
    #[default]
    Created,
    /// Running.
    Running,
    /// Exited; exit code and times are known.
    Exited,
    /// Unknown to the runtime.
    Unknown,
}

/// A container.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Container {
    /// Runtime identifier.
    pub id: String,
    /// The runtime that has it.
    pub runtime: RuntimeKind,
    /// Name in the pod spec.
    pub name: String,
    /// Attempt number it was created with, which is the restart count.
    pub attempt: u32,
    /// Sandbox it belongs to.
    pub sandbox_id: String,
    /// Its state.
    pub state: State,
    /// Creation time in nanoseconds since the epoch; 0 if unknown.
    pub created_at: i64,
    /// Start time in nanoseconds since the epoch; 0 if not started.
    pub started_at: i64,
    /// Exit time in nanoseconds since the epoch; 0 if not exited.
    pub finished_at: i64,
    /// Exit code, valid once exited.
    pub exit_code: i32,
    /// The runtime's reason (`Completed`, `Error`, `OOMKilled`, …).
    pub reason: String,
    /// Termination message, or a message from the runtime.
    pub message: String,
    /// Image name as the runtime knows it.
    pub image: String,
    /// Image reference with digest.
    pub image_ref: String,
    /// Image in the spec that the container was created from, if recorded.
    pub spec_image: Option<String>,
    /// How often its pod was restarted as a whole before.
    pub pod_restarts: u32,
    /// Mount paths that are read-only with everything below them, if the runtime reports its mounts.
    pub read_only_trees: Vec<String>,
    /// User of the first process (uid, gid, supplemental groups), if the runtime reports it.
    pub user: Option<(i64, i64, Vec<i64>)>,
    /// Resources, if the runtime reports them.
    pub resources: Option<CgroupSettings>,
}

/// State of one pod in the container runtime.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObservedPod {
    /// Sandboxes, newest first.
    pub sandboxes: Vec<Sandbox>,
    /// Containers; of those with the same name, the newest is first.
    pub containers: Vec<Container>,
}

impl ObservedPod {
    /// Puts the newest first. That is decided by attempt numbers, since the clock may have been set back.
    pub fn sort(&mut self) {
        self.sandboxes.sort_by_key(|s| Reverse((s.attempt, s.created_at)));
        self.containers.sort_by_key(|c| Reverse((c.attempt, c.created_at)));
    }

    /// The newest container with that name.
    pub fn container(&self, name: &str) -> Option<&Container> {
        self.containers.iter().find(|c| c.name == name)
    }

    /// Whether any container is running, or may be.
    pub fn any_running(&self) -> bool {
        self.containers.iter().any(|c| matches!(c.state, State::Running | State::Unknown))
    }

    /// Ids of sandboxes that have ended, but may still have their network: the pause process died, or their stop was interrupted.
    pub fn abandoned_sandboxes(&self) -> Vec<String> {
        self.sandboxes.iter().filter(|s| !s.ready && !s.ips.is_empty()).map(|s| s.id.clone()).collect()
    }

    /// Whether any sandbox is ready.
    pub fn any_sandbox_ready(&self) -> bool {
        self.sandboxes.iter().any(|s| s.ready)
    }
}

/// Result of a probe after a threshold was reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The success threshold was reached.
    Success,
    /// The failure threshold was reached.
    Failure,
}

/// Latest results of a container's probes; `None` before the first one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProbeResults {
    /// Readiness.
    pub readiness: Option<Outcome>,
    /// Liveness.
    pub liveness: Option<Outcome>,
    /// Startup.
    pub startup: Option<Outcome>,
}

/// Why the last attempt to start a container failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartError {
    /// Reason of the waiting state, such as `ErrImagePull`.
    pub reason: String,
    /// Message.
    pub message: String,
    /// Time of the next attempt.
    pub retry_at: Timestamp,
}

/// An operation in progress; the plan never requests one twice.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Op {
    /// Creating volumes, cgroup and sandbox.
    Sandbox,
    /// Starting the container with this name (image pull, creation, start, post-start hook).
    Start(String),
    /// Waiting until no node sends new connections to the deleted pod.
    EndpointRemoval,
    /// Running the pre-stop hook of the container with this id before its own stop.
    PreStop(String),
    /// Stopping the container with this id.
    Stop(String),
    /// Stopping the sandbox with this id.
    StopSandbox(String),
    /// Removing volumes and cgroup, or deleting the pod object afterwards.
    Finish,
    /// Resizing running containers and the pod's cgroup.
    Resize,
    /// Removing exited containers and sandboxes.
    Collect,
}

/// A failure of a pod that the agent decided.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFailure {
    /// Reason in the pod's status.
    pub reason: String,
    /// Message in the pod's status.
    pub message: String,
    /// Why the agent decided it.
    pub cause: FailureCause,
}

/// Why the agent ends a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailureCause {
    /// `activeDeadlineSeconds` have passed.
    Deadline,
    /// The node did not admit the pod, so that nothing was created.
    Rejected,
    /// The node needs its resources, or it exceeds a limit for disk.
    Evicted {
        /// Message of the condition `DisruptionTarget`; without it, the pod itself is the cause.
        disruption: Option<String>,
        /// Grace period in seconds that replaces the pod's own.
        grace: Option<i64>,
    },
}

impl NodeFailure {
    /// A pod that has run for `activeDeadlineSeconds`.
    pub fn deadline((reason, message): (String, String)) -> Self {
        NodeFailure { reason, message, cause: FailureCause::Deadline }
    }
}

/// How long a failed operation waits before it is repeated.
const RETRY: SignedDuration = SignedDuration::from_secs(1);

/// State that the worker keeps in memory. It is lost when the agent restarts and not needed to adopt a running
/// pod. Its times are those of the steady clock, except in `resize_conditions`.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct WorkerState {
    /// The steady times of the pod's start and of its containers' starts and exits, by the times that are reported for them.
    pub steady_times: BTreeMap<Timestamp, Timestamp>,
    /// Crash backoff by container name.
    pub backoff: BTreeMap<String, Backoff>,
    /// The attempt number of the last start that this agent process has begun, by container name.
    pub last_starts: BTreeMap<String, u32>,
    /// Start failures by container name.
    pub start_errors: BTreeMap<String, StartError>,
    /// Probe results by container identifier.
    pub probes: BTreeMap<String, ProbeResults>,
    /// Ids of containers that were running when the agent started: they keep their readiness until probed.
    pub adopted: BTreeSet<String>,
    /// Operations under way.
    pub in_flight: BTreeSet<Op>,
    /// When operations that have failed may be repeated.
    pub retry_at: BTreeMap<Op, Timestamp>,
    /// Time of the next attempt to create a sandbox.
    pub sandbox_retry_at: Option<Timestamp>,
    /// Consecutive failures to create a sandbox.
    pub sandbox_failures: u32,
    /// Whether volumes and cgroup of the terminated pod have been removed.
    pub finished: bool,
    /// The failure that the agent decided, if any.
    pub failure: Option<NodeFailure>,
    /// Ids of containers that were stopped in order to restart them, whatever their restart policy is.
    pub restarting: BTreeSet<String>,
    /// Resources last applied to containers and cgroup.
    pub actuated: Actuated,
    /// Devices of its containers.
    pub devices: AllocatedDevices,
    /// Conditions of a pending or running resize.
    pub resize_conditions: ResizeConditions,
    /// Time of the next attempt to resize.
    pub resize_retry_at: Option<Timestamp>,
    /// When the containers began to be stopped for good, to compute the remaining grace period.
    pub stopping_since: Option<Timestamp>,
    /// Whether the wait for the removal of the deleted pod's endpoints is over.
    pub endpoints_removed: bool,
    /// Ids of containers whose pre-stop hook was started before their own stop.
    pub pre_stop_hooks: BTreeSet<String>,
    /// Grace period in seconds of the running stop operations.
    pub stop_grace: Option<i64>,
    /// Whether to remove its containers and their logs once the API server has its final status.
    pub discard: bool,
    /// Whether the API server has not listed the pod since the agent started, so that it lacks the pod's latest status.
    pub is_unreported: bool,
    /// Whether the pod object has been deleted from the API.
    pub orphaned: bool,
}

/// Converts nanoseconds since the epoch; `None` for 0.
pub fn stamp(ns: i64) -> Option<Timestamp> {
    if ns <= 0 { None } else { Timestamp::from_nanosecond(i128::from(ns)).ok() }
}

impl WorkerState {
    /// Converts new times of the wall clock, which shows `wall`, to steady ones, so that later jumps do not change their age. What has a
    /// time in the future has happened now.
    pub fn note_times(&mut self, pod: &Pod, observed: &ObservedPod, now: Timestamp, wall: Timestamp) {
        let start = pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map(|time| time.0);
        let of_containers = observed.containers.iter().flat_map(|c| [c.started_at, c.finished_at]);
        let convert = |time: Timestamp| {
            let new = now.saturating_sub(wall.duration_since(time.min(wall))).unwrap_or(now);
            (time, self.steady_times.get(&time).copied().unwrap_or(new))
        };
        self.steady_times = of_containers.filter_map(stamp).chain(start).map(convert).collect();
    }

    /// The steady time of a start or an exit.
    pub fn steady(&self, time: Timestamp) -> Timestamp {
        self.steady_times.get(&time).copied().unwrap_or(time)
    }

    /// Delays the repetition of an operation that has failed: its cause, such as a restart of the container runtime, takes a while.
    pub fn postpone(&mut self, op: Op, now: Timestamp) {
        self.retry_at.retain(|_, at| now < *at);
        self.retry_at.insert(op, now + RETRY);
    }

    /// Whether the runtime has created a container that does not run yet. It would count as a restart in the status although the one
    /// before is the last that has run.
    pub fn is_creating(&self, observed: &ObservedPod) -> bool {
        let mut new = observed.containers.iter().filter(|c| c.state == State::Created);
        new.any(|c| self.in_flight.contains(&Op::Start(c.name.clone())))
    }

    /// Whether a container runs, but its post-start hook has not ended.
    pub fn runs_post_start_hook(&self, c: &Container) -> bool {
        c.state == State::Running && self.in_flight.contains(&Op::Start(c.name.clone()))
    }
}

/// The devices of a pod by container.
pub type AllocatedDevices = BTreeMap<String, Vec<ResourceStatus>>;
