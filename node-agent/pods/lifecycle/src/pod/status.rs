//! Pod status: container statuses, phase, conditions and addresses.
//! Source: kubelet `generateAPIPodStatus`, `getPhase`, `status/generate.go`.

use super::admit::is_static;
use super::allocation::{self, Size};
use super::observed::{
    Container as ObservedContainer, FailureCause, NodeFailure, ObservedPod, Outcome, State, WorkerState,
};
use super::phase::{ended, phase};
use super::resources::qos;
use super::volume_mount::container_path;
use super::{final_status, pod_level, restart_all, rules, termination_message};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus, ContainerUser, HostIP, LinuxContainerUser, Pod, PodCondition, PodIP, PodSpec, PodStatus,
    ResourceRequirements, VolumeMount, VolumeMountStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Reason and message of waiting containers by name, as decided by the plan.
pub type Waiting = BTreeMap<String, (String, String)>;

/// Inputs of plan and status.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// The pod object with its allocated resources.
    pub pod: &'a Pod,
    /// State in the container runtime.
    pub observed: &'a ObservedPod,
    /// State of the worker.
    pub state: &'a WorkerState,
    /// Time of the steady clock, for delays.
    pub now: Timestamp,
    /// Time of the wall clock, for the status.
    pub wall: Timestamp,
    /// Node IPs, the primary first.
    pub host_ips: &'a [String],
    /// Longest delay before a container is restarted.
    pub longest_backoff: SignedDuration,
}

impl View<'_> {
    /// Whether the pod terminates: it is never started again, and its resources are released.
    pub fn is_terminating(&self) -> bool {
        self.state.orphaned || self.state.failure.is_some() || rules::is_terminating(self.pod)
    }
}

/// Conditions that the node owns; others are kept unchanged.
pub const OWNED: [&str; 8] = [
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    "PodScheduled",
    super::resize::PENDING,
    super::resize::IN_PROGRESS,
    restart_all::CONDITION,
];

/// Condition of a pod that is terminated by a disruption.
const DISRUPTION: &str = "DisruptionTarget";

/// Converts nanoseconds since the epoch to whole seconds, as in the API; `None` for 0.
pub fn time(ns: i64) -> Option<Time> {
    if ns <= 0 { None } else { Timestamp::from_second(ns.div_euclid(1_000_000_000)).ok().map(Time) }
}

/// The entry of a container in its pod's status.
pub(super) fn reported_status<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    let status = pod.status.as_ref()?;
    let lists =
        [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten().find(|c| c.name == name)
}

/// The current and the previous termination of a container, as far as its pod's status has them.
pub(super) fn reported_ends<'a>(
    pod: &'a Pod,
    name: &str,
) -> impl Iterator<Item = &'a ContainerStateTerminated> + use<'a> {
    let states = reported_status(pod, name).into_iter().flat_map(|s| s.state.iter().chain(&s.last_state));
    states.filter_map(|state| state.terminated.as_ref())
}

/// Container id in the API's format.
pub fn container_id(c: &ObservedContainer) -> String {
    format!("{}://{}", c.runtime.name(), c.id)
}

/// Why a container has exited, as in its status.
pub fn exit_reason(c: &ObservedContainer) -> String {
    let other = if c.exit_code == 0 { "Completed" } else { "Error" };
    if c.reason.is_empty() { other.to_owned() } else { c.reason.clone() }
}

fn terminated(c: &ObservedContainer) -> ContainerStateTerminated {
    ContainerStateTerminated {
        container_id: Some(container_id(c)),
        exit_code: c.exit_code,
        finished_at: time(c.finished_at),
        message: (!c.message.is_empty()).then(|| c.message.clone()),
        reason: Some(exit_reason(c)),
        signal: None,
        started_at: time(c.started_at),
    }
}

fn waiting(reason: &str, message: &str) -> ContainerState {
    ContainerState {
        waiting: Some(ContainerStateWaiting {
            reason: (!reason.is_empty()).then(|| reason.to_owned()),
            message: (!message.is_empty()).then(|| message.to_owned()),
        }),
        ..ContainerState::default()
    }
}

/// State of a container; one that is created but not started keeps waiting for `reason`.
fn state_of(c: &ObservedContainer, old: Option<&ContainerStatus>, reason: &str) -> ContainerState {
    match c.state {
        State::Running => ContainerState {
            running: Some(ContainerStateRunning { started_at: time(c.started_at) }),
            ..ContainerState::default()
        },
        State::Exited => ContainerState { terminated: Some(terminated(c)), ..ContainerState::default() },
        State::Created => waiting(reason, ""),
        State::Unknown if was_running(old) => lost_container(old),
        State::Unknown => waiting("", ""),
    }
}

fn was_running(old: Option<&ContainerStatus>) -> bool {
    old.and_then(|o| o.state.as_ref()).is_some_and(|s| s.running.is_some())
}

fn lost_container(old: Option<&ContainerStatus>) -> ContainerState {
    final_status::unknown_result(old.and_then(|o| o.container_id.clone()))
}

fn is_empty(s: &ContainerState) -> bool {
    s.running.is_none() && s.terminated.is_none() && s.waiting.is_none()
}

/// Whether the container counts as started: its startup probe has succeeded, or there is none.
pub fn started(
    c: &Container,
    observed: Option<&ObservedContainer>,
    old: Option<&ContainerStatus>,
    state: &WorkerState,
) -> bool {
    let Some(s) = observed.filter(|s| s.state == State::Running) else { return false };
    if c.startup_probe.is_some() {
        return match state.probes.get(&s.id).and_then(|p| p.startup) {
            Some(o) => o == Outcome::Success,
            None => {
                state.adopted.contains(&s.id)
                    && old.is_some_and(|o| {
                        o.started == Some(true) && o.container_id.as_deref() == Some(&container_id(s))
                    })
            }
        };
    }
    true
}

fn ready(
    c: &Container,
    observed: Option<&ObservedContainer>,
    old: Option<&ContainerStatus>,
    state: &WorkerState,
) -> bool {
    let Some(s) = observed.filter(|s| s.state == State::Running) else { return false };
    if !started(c, observed, old, state) {
        return false;
    }
    if c.readiness_probe.is_none() {
        return true;
    }
    match state.probes.get(&s.id).and_then(|p| p.readiness) {
        Some(o) => o == Outcome::Success,
        None => {
            state.adopted.contains(&s.id)
                && old.is_some_and(|o| o.ready && o.container_id.as_deref() == Some(&container_id(s)))
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Regular,
    Init,
    Ephemeral,
}

fn container_status(
    view: &View<'_>,
    spec: &PodSpec,
    c: &Container,
    kind: Kind,
    wait: &Waiting,
    terminal: bool,
) -> ContainerStatus {
    let status = view.pod.status.as_ref();
    let olds = match kind {
        Kind::Regular => status.and_then(|s| s.container_statuses.as_ref()),
        Kind::Init => status.and_then(|s| s.init_container_statuses.as_ref()),
        Kind::Ephemeral => status.and_then(|s| s.ephemeral_container_statuses.as_ref()),
    };
    let old = olds.into_iter().flatten().find(|o| o.name == c.name);
    let mut observed = view.observed.containers.iter().filter(|s| s.name == c.name);
    let (newest, before) = (observed.next(), observed.next());
    let has_init = spec.init_containers.as_ref().is_some_and(|i| !i.is_empty());
    let sidecar = rules::is_sidecar(c);
    let has_completed = kind == Kind::Init && !sidecar && rules::any_regular_created(spec, view.observed);

    let mut out = ContainerStatus {
        name: c.name.clone(),
        image: c.image.clone().unwrap_or_default(),
        volume_mounts: mounts(c, newest),
        allocated_resources_status: view
            .state
            .devices
            .get(&c.name)
            .filter(|_| kind == Kind::Regular)
            .cloned(),
        ..ContainerStatus::default()
    };
    let mut last = ContainerState::default();
    let state = match newest {
        Some(s) => {
            out.restart_count = i32::try_from(s.attempt).unwrap_or(i32::MAX);
            if !s.image.is_empty() && !s.image.starts_with("sha256:") {
                out.image.clone_from(&s.image);
            }
            out.image_id.clone_from(&s.image_ref);
            out.container_id = Some(container_id(s));
            out.user = s.user.as_ref().map(|(uid, gid, groups)| ContainerUser {
                linux: Some(LinuxContainerUser {
                    uid: *uid,
                    gid: *gid,
                    supplemental_groups: Some(groups.clone()),
                }),
            });
            // That of the image is not known.
            out.stop_signal = c.lifecycle.as_ref().and_then(|l| l.stop_signal.clone());
            out.resources =
                Some(current_resources(c, s, view.state.actuated.containers.get(&c.name).copied(), old));
            out.allocated_resources = c.resources.as_ref().and_then(|r| r.requests.clone());
            if let Some(b) = before {
                let of_before = state_of(b, None, "");
                if of_before.terminated.is_some() {
                    last = of_before;
                }
            } else if let Some(o) = old {
                last = match (&o.state, &o.container_id) {
                    (Some(st), Some(id)) if st.terminated.is_some() && *id != container_id(s) => st.clone(),
                    _ => o.last_state.clone().unwrap_or_default(),
                };
            }
            let state = state_of(s, old, default_reason(has_init));
            let restarts =
                !terminal && !view.is_terminating() && rules::restarting(spec, c, view.observed, view.state);
            if restarts && state.terminated.is_some() {
                // The API server would refuse to let a container run again that has terminated for good by its restart policy.
                last = state;
                if restart_all::is_former(spec, view.observed, s) {
                    let why = "The container is restarted together with all others of its pod";
                    waiting(restart_all::REASON, why)
                } else {
                    waiting(default_reason(has_init), "")
                }
            } else {
                state
            }
        }
        None => match old {
            Some(o) if o.state.as_ref().is_some_and(|s| s.terminated.is_some()) => {
                let mut kept = o.clone();
                kept.ready = kind == Kind::Init && o.ready;
                kept.started = Some(false);
                return apply_waiting_reason(view, spec, c, kind, wait, kept);
            }
            Some(o) if was_running(Some(o)) && !has_completed => {
                // It was running and the runtime has lost it: it has exited with an unknown result.
                out.restart_count = o.restart_count;
                out.image_id.clone_from(&o.image_id);
                let gone = lost_container(Some(o));
                if view.pod.metadata.deletion_timestamp.is_none()
                    && kind != Kind::Ephemeral
                    && rules::restarts_after(spec, c, rules::UNKNOWN_EXIT_CODE)
                {
                    out.restart_count = o.restart_count.saturating_add(1);
                    last = gone;
                    waiting(default_reason(has_init), "")
                } else {
                    out.container_id.clone_from(&o.container_id);
                    gone
                }
            }
            other => {
                if let Some(o) = other {
                    out.restart_count = o.restart_count;
                    last = o.last_state.clone().unwrap_or_default();
                }
                if has_completed {
                    ContainerState {
                        terminated: Some(ContainerStateTerminated {
                            reason: Some("Completed".into()),
                            message: Some(
                                "Unable to get init container status from container runtime and pod has been initialized, treat it as exited normally".into(),
                            ),
                            ..ContainerStateTerminated::default()
                        }),
                        ..ContainerState::default()
                    }
                } else {
                    waiting(default_reason(has_init), "")
                }
            }
        },
    };
    out.state = Some(state);
    out.last_state = Some(last);
    let is_started = started(c, newest, old, view.state);
    out.started = Some(is_started);
    out.ready = match kind {
        Kind::Init if !sidecar => {
            out.state.as_ref().and_then(|s| s.terminated.as_ref()).is_some_and(|t| t.exit_code == 0)
        }
        Kind::Ephemeral => false,
        _ => ready(c, newest, old, view.state),
    };
    if kind == Kind::Ephemeral {
        out.started = None;
    }
    apply_waiting_reason(view, spec, c, kind, wait, out)
}

/// Resources of a container; those of a running one are corrected by what the runtime reports.
fn current_resources(
    c: &Container,
    s: &ObservedContainer,
    actuated: Option<Size>,
    old: Option<&ContainerStatus>,
) -> ResourceRequirements {
    let allocated = c.resources.clone().unwrap_or_default();
    if s.state != State::Running {
        return allocated;
    }
    let before = old
        .filter(|o| was_running(Some(o)) && o.container_id.as_deref() == Some(&container_id(s)))
        .and_then(|o| o.resources.clone())
        .unwrap_or_default();
    allocation::correct(allocated, s.resources.unwrap_or_default(), actuated, &before)
}

/// A container that is about to be restarted shows the waiting reason; its termination moves to the last state.
fn apply_waiting_reason(
    view: &View<'_>,
    spec: &PodSpec,
    c: &Container,
    kind: Kind,
    wait: &Waiting,
    mut out: ContainerStatus,
) -> ContainerStatus {
    if kind == Kind::Ephemeral && view.observed.container(&c.name).is_some() {
        return out;
    }
    if let Some((reason, message)) = wait.get(&c.name)
        && !view.state.finished
        && rules::should_start(view.pod, spec, c, view.observed, view.state)
    {
        if let Some(s) = out.state.take().filter(|s| s.terminated.is_some()) {
            out.last_state = Some(s);
        }
        out.state = Some(waiting(reason, message));
        out.ready = false;
    }
    out
}

fn default_reason(has_init: bool) -> &'static str {
    if has_init { "PodInitializing" } else { "ContainerCreating" }
}

fn mounts(c: &Container, newest: Option<&ObservedContainer>) -> Option<Vec<VolumeMountStatus>> {
    let mode = |m: &VolumeMount| {
        let recursive = newest.is_some_and(|observed| observed.read_only_trees.contains(&container_path(m)));
        let mode = if recursive { "Enabled" } else { "Disabled" };
        mode.to_owned()
    };
    let list: Vec<VolumeMountStatus> = c
        .volume_mounts
        .iter()
        .flatten()
        .map(|m| VolumeMountStatus {
            name: m.name.clone(),
            mount_path: m.mount_path.clone(),
            read_only: m.read_only,
            recursive_read_only: (m.read_only == Some(true)).then(|| mode(m)),
            ..VolumeMountStatus::default()
        })
        .collect();
    (!list.is_empty()).then_some(list)
}

fn names(list: &[&str]) -> String {
    format!("[{}]", list.join(" "))
}

fn condition(kind: &str, status: bool, reason: &str, message: String) -> PodCondition {
    PodCondition {
        type_: kind.into(),
        status: if status { "True" } else { "False" }.into(),
        reason: (!reason.is_empty()).then(|| reason.into()),
        message: (!message.is_empty()).then_some(message),
        ..PodCondition::default()
    }
}

fn containers_ready(spec: &PodSpec, all: &[&ContainerStatus], phase: &str) -> PodCondition {
    let (mut unknown, mut unready) = (Vec::new(), Vec::new());
    let sidecars = spec.init_containers.iter().flatten().filter(|c| rules::is_sidecar(c));
    for c in sidecars.chain(&spec.containers) {
        match all.iter().find(|s| s.name == c.name) {
            None => unknown.push(c.name.as_str()),
            Some(s) if !s.ready => unready.push(c.name.as_str()),
            Some(_) => {}
        }
    }
    if phase == "Succeeded" && unknown.is_empty() {
        return condition("ContainersReady", false, "PodCompleted", String::new());
    }
    if phase == "Failed" {
        return condition("ContainersReady", false, "PodFailed", String::new());
    }
    let mut parts = Vec::new();
    if !unknown.is_empty() {
        parts.push(format!("containers with unknown status: {}", names(&unknown)));
    }
    if !unready.is_empty() {
        parts.push(format!("containers with unready status: {}", names(&unready)));
    }
    if parts.is_empty() {
        condition("ContainersReady", true, "", String::new())
    } else {
        condition("ContainersReady", false, "ContainersNotReady", parts.join(", "))
    }
}

fn pod_ready(spec: &PodSpec, base: &PodCondition, kept: &[PodCondition]) -> PodCondition {
    if base.status != "True" {
        return PodCondition { type_: "Ready".into(), ..base.clone() };
    }
    let mut parts = Vec::new();
    for gate in spec.readiness_gates.iter().flatten() {
        let name = &gate.condition_type;
        match kept.iter().find(|c| c.type_ == *name) {
            None => {
                parts.push(format!("corresponding condition of pod readiness gate {name:?} does not exist."))
            }
            Some(c) if c.status != "True" => parts
                .push(format!("the status of pod readiness gate {name:?} is not \"True\", but {}", c.status)),
            Some(_) => {}
        }
    }
    if parts.is_empty() {
        condition("Ready", true, "", String::new())
    } else {
        condition("Ready", false, "ReadinessGatesNotReady", parts.join(", "))
    }
}

/// A pod that has been initialized once stays so, even if an init container runs again.
fn initialized(spec: &PodSpec, all: &[&ContainerStatus], phase: &str, old: &PodStatus) -> PodCondition {
    let (mut unknown, mut incomplete) = (Vec::new(), Vec::new());
    for c in spec.init_containers.iter().flatten() {
        match all.iter().find(|s| s.name == c.name) {
            None => unknown.push(c.name.as_str()),
            Some(s) => {
                let ok = if rules::is_sidecar(c) { s.started == Some(true) } else { s.ready };
                if !ok {
                    incomplete.push(c.name.as_str());
                }
            }
        }
    }
    if phase == "Succeeded" && unknown.is_empty() {
        return condition("Initialized", true, "PodCompleted", String::new());
    }
    let any_started = spec.containers.iter().any(|c| {
        all.iter().find(|s| s.name == c.name).is_some_and(|s| {
            s.started == Some(true)
                || ended(s.state.as_ref()).is_some()
                || ended(s.last_state.as_ref()).is_some()
                || s.state.as_ref().is_some_and(|s| s.running.is_some())
        })
    });
    if any_started || old.conditions.iter().flatten().any(|c| c.type_ == "Initialized" && c.status == "True")
    {
        return condition("Initialized", true, "", String::new());
    }
    let mut parts = Vec::new();
    if !unknown.is_empty() {
        parts.push(format!("containers with unknown status: {}", names(&unknown)));
    }
    if !incomplete.is_empty() {
        parts.push(format!("containers with incomplete status: {}", names(&incomplete)));
    }
    if parts.is_empty() {
        condition("Initialized", true, "", String::new())
    } else {
        condition("Initialized", false, "ContainersNotInitialized", parts.join(", "))
    }
}

/// Whether all containers are being restarted.
fn all_restarting(view: &View<'_>, spec: &PodSpec, phase: &str) -> PodCondition {
    let (restarts, reason, message) = match phase {
        "Succeeded" => (false, "PodCompleted", ""),
        "Failed" => (false, "PodFailed", ""),
        _ if restart_all::has_begun(spec, view.observed) => {
            (true, "RestartAllContainersStarted", "container exited with restart policy rule")
        }
        _ => (false, "", ""),
    };
    condition(restart_all::CONDITION, restarts, reason, message.to_owned())
}

/// The pod status to report. `terminal`: no container will be started any more.
///
/// As in the kubelet, a container counts as running only once its post-start hook has ended.
pub fn generate(view: &View<'_>, wait: &Waiting, terminal: bool) -> PodStatus {
    let any_running = view.observed.any_running();
    let is_starting = |c: &ObservedContainer| view.state.runs_post_start_hook(c);
    let mut observed = Cow::Borrowed(view.observed);
    if !view.is_terminating() && observed.containers.iter().any(is_starting) {
        observed.to_mut().containers.retain(|c| !is_starting(c));
    }
    let view = &View { observed: &observed, ..*view };
    let Some(spec) = view.pod.spec.as_ref() else { return PodStatus::default() };
    let old = view.pod.status.clone().unwrap_or_default();
    let failure = view.state.failure.as_ref();
    if let Some(failure) = failure.filter(|failure| failure.cause == FailureCause::Rejected) {
        return rejected(view, spec, &old, failure);
    }
    let mut init: Vec<ContainerStatus> = spec
        .init_containers
        .iter()
        .flatten()
        .map(|c| container_status(view, spec, c, Kind::Init, wait, terminal))
        .collect();
    let mut regular: Vec<ContainerStatus> = spec
        .containers
        .iter()
        .map(|c| container_status(view, spec, c, Kind::Regular, wait, terminal))
        .collect();
    regular.sort_by(|a, b| a.name.cmp(&b.name));
    let mut ephemeral: Vec<ContainerStatus> = spec
        .ephemeral_containers
        .iter()
        .flatten()
        .map(|e| container_status(view, spec, &super::spec::ephemeral(e), Kind::Ephemeral, wait, terminal))
        .collect();
    ephemeral.sort_by(|a, b| a.name.cmp(&b.name));
    termination_message::shorten([&mut init, &mut regular, &mut ephemeral]);

    let has_ended = view.state.finished && view.is_terminating();
    if has_ended {
        final_status::complete(spec, &mut init, &mut regular);
    }

    // After a reboot, the pod has a new sandbox and is initialized again.
    let sandbox = view.observed.sandboxes.first().filter(|s| s.ready).map(|s| s.id.as_str());
    let was_initialized = spec.containers.iter().any(|c| {
        view.observed.container(&c.name).is_some_and(|s| {
            s.state != State::Unknown && s.started_at > 0 && Some(s.sandbox_id.as_str()) == sandbox
        })
    });
    let is_evicted = failure.is_some_and(|failure| failure.cause != FailureCause::Deadline);
    // As in the kubelet, the restart policy of a static pod counts even if the node ends it.
    let is_final = terminal && !(is_evicted && is_static(view.pod));
    let mut phase = phase(view, spec, &init, &regular, is_final, was_initialized).to_owned();
    // Also a pod that never ran needs a final phase: controllers that have a finalizer on it wait for that.
    if has_ended && !is_static(view.pod) && !rules::terminal_phase(Some(&phase)) {
        phase = "Failed".into();
    }
    let (mut reason, mut message) = (None, None);
    if old.phase.as_deref() == Some(&phase) {
        reason.clone_from(&old.reason);
        message.clone_from(&old.message);
    }
    // A pod whose containers exit with 0 when the node ends them has succeeded.
    let has_succeeded = is_evicted && phase == "Succeeded";
    if let Some(failure) = failure.filter(|_| !has_succeeded) {
        phase = "Failed".into();
        reason = Some(failure.reason.clone());
        message = Some(failure.message.clone());
    }
    let old_terminal = rules::terminal_phase(old.phase.as_deref());
    if old_terminal {
        phase = old.phase.clone().unwrap_or_default();
        reason.clone_from(&old.reason);
        message.clone_from(&old.message);
    } else if rules::terminal_phase(Some(&phase)) && any_running {
        // Do not report a final phase while a container is running.
        phase = old.phase.clone().filter(|p| !p.is_empty()).unwrap_or_else(|| "Pending".into());
        reason.clone_from(&old.reason);
        message.clone_from(&old.message);
    }

    let all: Vec<&ContainerStatus> = init.iter().chain(&regular).collect();
    let generation = view.pod.metadata.generation;
    let mut conditions: Vec<PodCondition> =
        old.conditions.iter().flatten().filter(|c| !OWNED.contains(&c.type_.as_str())).cloned().collect();
    if !rules::terminal_phase(Some(&phase)) {
        conditions.extend(view.state.resize_conditions.conditions());
    }
    let base = containers_ready(spec, &all, &phase);
    let mut own = vec![
        condition(
            "PodReadyToStartContainers",
            !super::plan::sandbox_needed(spec, view.observed).0,
            "",
            String::new(),
        ),
        initialized(spec, &all, &phase, &old),
        pod_ready(spec, &base, &conditions),
        base,
        condition("PodScheduled", true, "", String::new()),
    ];
    if restart_all::is_possible(spec) {
        own.push(all_restarting(view, spec, &phase));
    }
    // As by the kubelet, the disruption is reported together with the final phase, when no container runs any more.
    let ends = !old_terminal && rules::terminal_phase(Some(&phase));
    if let Some(FailureCause::Evicted { disruption: Some(disruption), .. }) =
        failure.filter(|_| ends).map(|failure| &failure.cause)
    {
        conditions.retain(|c| c.type_ != DISRUPTION);
        own.push(condition(DISRUPTION, true, "TerminationByKubelet", disruption.clone()));
    }
    for c in &mut own {
        let before = old.conditions.iter().flatten().find(|o| o.type_ == c.type_);
        c.observed_generation = generation;
        c.last_transition_time = match before {
            Some(o) if o.status == c.status => o.last_transition_time.clone(),
            _ => Timestamp::from_second(view.wall.as_second()).ok().map(Time),
        };
    }
    conditions.extend(own);

    let (pod_ips, host_ip) = addresses(view, spec, &old);
    let cgroup = view.state.actuated.cgroup.filter(|_| phase == "Running");
    PodStatus {
        resources: pod_level::current(spec, cgroup, old.resources.as_ref()),
        allocated_resources: pod_level::allocated(spec),
        phase: Some(phase),
        reason: reason.filter(|r| !r.is_empty()),
        message: message.filter(|m| !m.is_empty()),
        conditions: Some(conditions),
        container_statuses: Some(regular),
        init_container_statuses: (!init.is_empty()).then_some(init),
        ephemeral_container_statuses: (!ephemeral.is_empty()).then_some(ephemeral),
        pod_ip: pod_ips.first().map(|p| p.ip.clone()),
        pod_ips: (!pod_ips.is_empty()).then_some(pod_ips),
        host_ip,
        host_ips: Some(view.host_ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        qos_class: Some(qos_class(spec, &old)),
        start_time: old
            .start_time
            .clone()
            .or_else(|| Timestamp::from_second(view.wall.as_second()).ok().map(Time)),
        observed_generation: generation.max(old.observed_generation),
        // Not the node's, but it has to know them while the API server is away.
        resource_claim_statuses: old.resource_claim_statuses.clone(),
        extended_resource_claim_status: old.extended_resource_claim_status.clone(),
        ..PodStatus::default()
    }
    .tidy()
}

/// QoS class: the one set by the API server, which never changes, else computed from the resources.
fn qos_class(spec: &PodSpec, old: &PodStatus) -> String {
    let given = old.qos_class.clone().filter(|class| !class.is_empty());
    given.unwrap_or_else(|| qos(spec).as_str().into())
}

/// Status of a rejected pod, without container statuses.
fn rejected(view: &View<'_>, spec: &PodSpec, old: &PodStatus, failure: &NodeFailure) -> PodStatus {
    PodStatus {
        phase: Some("Failed".into()),
        reason: Some(failure.reason.clone()),
        message: Some(failure.message.clone()),
        qos_class: Some(qos_class(spec, old)),
        start_time: old
            .start_time
            .clone()
            .or_else(|| Timestamp::from_second(view.wall.as_second()).ok().map(Time)),
        observed_generation: view.pod.metadata.generation.max(old.observed_generation),
        ..old.clone()
    }
}

/// Pod IPs of the current sandbox; a terminated pod keeps its last ones.
fn addresses(view: &View<'_>, spec: &PodSpec, old: &PodStatus) -> (Vec<PodIP>, Option<String>) {
    let host = view.host_ips.first().cloned();
    if rules::host_network(spec) {
        let kept =
            old.pod_ips.clone().filter(|p| !p.is_empty() && rules::terminal_phase(old.phase.as_deref()));
        let own = view.host_ips.iter().map(|ip| PodIP { ip: ip.clone() }).collect();
        return (kept.unwrap_or(own), host);
    }
    let observed = view.observed.sandboxes.iter().find(|s| !s.ips.is_empty());
    let ips = match observed {
        Some(s) => s.ips.iter().map(|ip| PodIP { ip: ip.clone() }).collect(),
        None if view.observed.sandboxes.is_empty() && view.state.finished => {
            old.pod_ips.clone().unwrap_or_default()
        }
        None if view.pod.metadata.deletion_timestamp.is_some()
            || rules::terminal_phase(old.phase.as_deref())
            || view.observed.sandboxes.iter().all(|s| !s.ready) && !view.observed.sandboxes.is_empty() =>
        {
            old.pod_ips.clone().unwrap_or_default()
        }
        None => Vec::new(),
    };
    (ips, host)
}

/// Normalizes empty values.
trait Tidy {
    fn tidy(self) -> Self;
}

impl Tidy for PodStatus {
    fn tidy(mut self) -> Self {
        for list in [
            &mut self.container_statuses,
            &mut self.init_container_statuses,
            &mut self.ephemeral_container_statuses,
        ] {
            for s in list.iter_mut().flatten() {
                if s.last_state.as_ref().is_some_and(is_empty) {
                    s.last_state = Some(ContainerState::default());
                }
            }
        }
        self
    }
}
