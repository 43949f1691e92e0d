//! In-place resize of running pods: which containers change, in which order, with conditions and events.
//! Source: kubelet `computePodResizeAction`, `doPodResizeAction`, `validateMemoryResizeAction`, `events/resize.go`.

use super::allocation::{Actuated, Size, resizable};
use super::observed::{ObservedPod, State};
use super::resources::{CgroupSettings, pod_kernel, with_pod_limits};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodCondition, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::Serialize;
use skep_client::Severity;
use std::collections::BTreeMap;

/// Condition of a pod whose resize the node has not accepted.
pub const PENDING: &str = "PodResizePending";
/// Condition of a pod that is being resized.
pub const IN_PROGRESS: &str = "PodResizeInProgress";
/// Reason of [`PENDING`] while resources are insufficient.
pub const DEFERRED: &str = "Deferred";
/// Reason of [`PENDING`] if the node can never grant the resources.
pub const INFEASIBLE: &str = "Infeasible";
/// Reason of [`IN_PROGRESS`] after a failure.
pub const ERROR: &str = "Error";

/// The condition [`PENDING`] or [`IN_PROGRESS`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResizeCondition {
    /// Reason, or empty.
    pub reason: String,
    /// Message, or empty.
    pub message: String,
    /// Generation of the pod that requested the resize.
    pub generation: Option<i64>,
    /// Transition time.
    pub since: Timestamp,
}

impl ResizeCondition {
    fn read(pod: &Pod, kind: &str) -> Option<Self> {
        let c = pod.status.as_ref()?.conditions.as_ref()?.iter().find(|c| c.type_ == kind)?;
        Some(Self {
            reason: c.reason.clone().unwrap_or_default(),
            message: c.message.clone().unwrap_or_default(),
            generation: c.observed_generation,
            since: c.last_transition_time.as_ref().map(|t| t.0).unwrap_or_default(),
        })
    }

    fn condition(&self, kind: &str) -> PodCondition {
        let text = |s: &str| (!s.is_empty()).then(|| s.to_owned());
        PodCondition {
            type_: kind.into(),
            status: "True".into(),
            reason: text(&self.reason),
            message: text(&self.message),
            observed_generation: self.generation,
            last_transition_time: Timestamp::from_second(self.since.as_second()).ok().map(Time),
            ..PodCondition::default()
        }
    }
}

/// Conditions of a resize.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ResizeConditions {
    /// The node has not accepted the resize.
    pub pending: Option<ResizeCondition>,
    /// The resize is in progress.
    pub progress: Option<ResizeCondition>,
}

/// An event: severity, reason and message.
pub type EventText = (Severity, &'static str, String);

impl ResizeConditions {
    /// Reads the conditions that an earlier agent process has written.
    pub fn read(pod: &Pod) -> Self {
        Self {
            pending: ResizeCondition::read(pod, PENDING),
            progress: ResizeCondition::read(pod, IN_PROGRESS),
        }
    }

    /// The current conditions.
    pub fn conditions(&self) -> impl Iterator<Item = PodCondition> {
        let pending = self.pending.iter().map(|n| n.condition(PENDING));
        pending.chain(self.progress.iter().map(|n| n.condition(IN_PROGRESS)))
    }

    /// Records that the node does not accept the resize for now.
    pub fn defer(&mut self, pod: &Pod, reason: &str, message: &str, now: Timestamp) -> Option<EventText> {
        let generation = pod.metadata.generation;
        let before = self.pending.take();
        let since = before.as_ref().map_or(now, |n| n.since);
        let is_new = before.is_none_or(|n| n.generation != generation);
        let (condition, event) = if reason == INFEASIBLE {
            (INFEASIBLE, "ResizeInfeasible")
        } else {
            (DEFERRED, "ResizeDeferred")
        };
        let summary = summary(pod, generation, message);
        let (condition, message) = (condition.to_owned(), message.to_owned());
        self.pending = Some(ResizeCondition { reason: condition, message, generation, since });
        is_new.then(|| (Severity::Warning, event, format!("Pod resize {reason}: {summary}")))
    }

    /// Records that the node has accepted the resize.
    pub fn start(&mut self, pod: &Pod, now: Timestamp) -> EventText {
        let generation = pod.metadata.generation;
        self.pending = None;
        self.progress =
            Some(ResizeCondition { reason: String::new(), message: String::new(), generation, since: now });
        (Severity::Normal, "ResizeStarted", format!("Pod resize started: {}", summary(pod, generation, "")))
    }

    /// Records whether the resize is still in progress.
    pub fn update(&mut self, pod: &Pod, in_progress: bool, now: Timestamp) -> Option<EventText> {
        if in_progress {
            self.progress.get_or_insert_with(|| ResizeCondition {
                reason: String::new(),
                message: String::new(),
                generation: pod.metadata.generation,
                since: now,
            });
            return None;
        }
        let done = self.progress.take()?;
        Some((
            Severity::Normal,
            "ResizeCompleted",
            format!("Pod resize completed: {}", summary(pod, done.generation, "")),
        ))
    }

    /// Records a failure.
    pub fn fail(&mut self, pod: &Pod, message: &str, now: Timestamp) -> Option<EventText> {
        let before = self.progress.take();
        let generation = before.as_ref().map_or(pod.metadata.generation, |n| n.generation);
        let same = before.as_ref().is_some_and(|n| n.reason == ERROR && n.message == message);
        let since = before.filter(|n| n.reason == ERROR).map_or(now, |n| n.since);
        self.progress =
            Some(ResizeCondition { reason: ERROR.into(), message: message.to_owned(), generation, since });
        (!same).then(|| {
            (
                Severity::Warning,
                "ResizeError",
                format!("Pod resize error: {}", summary(pod, generation, message)),
            )
        })
    }
}

#[derive(Serialize)]
struct ContainerSummary<'a> {
    name: &'a str,
    resources: ResourceRequirements,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Summary<'a> {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    init_containers: Vec<ContainerSummary<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    containers: Vec<ContainerSummary<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    generation: Option<i64>,
    #[serde(skip_serializing_if = "str::is_empty")]
    error: &'a str,
}

fn summary(pod: &Pod, generation: Option<i64>, error: &str) -> String {
    let one = |c| {
        let c: &Container = c;
        ContainerSummary { name: &c.name, resources: c.resources.clone().unwrap_or_default() }
    };
    let spec = pod.spec.as_ref();
    let out = Summary {
        init_containers: spec.iter().flat_map(|s| s.init_containers.iter().flatten()).map(one).collect(),
        containers: spec.iter().flat_map(|s| &s.containers).map(one).collect(),
        generation,
        error,
    };
    serde_json::to_string(&out).unwrap_or_default()
}

/// Kind of resource. Memory is resized before CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Memory,
    Cpu,
}

/// A running container whose resources differ from the allocated ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Id of the container.
    pub id: String,
    /// Name in the spec.
    pub name: String,
    /// Resources last applied, if known.
    pub from: Option<Size>,
    /// Allocated resources.
    pub to: Size,
    /// Whether its resize policy requires a restart.
    pub restart: bool,
}

/// Whether the resize policy requires a restart for this change.
fn restarts(c: &Container, from: Size, to: Size) -> bool {
    let requires_restart = |what: &str| {
        let policy = c.resize_policy.iter().flatten().find(|p| p.resource_name == what);
        policy.is_some_and(|p| p.restart_policy == "RestartContainer")
    };
    let cpu = (from.cpu_request, from.cpu_limit) != (to.cpu_request, to.cpu_limit);
    let memory = (from.memory_request, from.memory_limit) != (to.memory_request, to.memory_limit);
    (cpu && requires_restart("cpu")) || (memory && requires_restart("memory"))
}

/// The resources that a running container should have. One that has started without a limit gets that of its pod when it starts again.
fn desired(spec: &PodSpec, c: &Container, from: Option<Size>) -> Size {
    let (mut to, own) = (Size::of(Some(&with_pod_limits(spec, c))), Size::of(c.resources.as_ref()));
    if from.is_some_and(|from| from.cpu_limit == 0) {
        to.cpu_limit = own.cpu_limit;
    }
    if from.is_some_and(|from| from.memory_limit == 0) {
        to.memory_limit = own.memory_limit;
    }
    to
}

/// The running containers whose resources differ from the allocated ones.
pub fn changes(spec: &PodSpec, observed: &ObservedPod, actuated: &Actuated) -> Vec<Change> {
    resizable(spec)
        .filter_map(|c| {
            let s = observed.container(&c.name).filter(|s| s.state == State::Running)?;
            let from = actuated.containers.get(&c.name).copied();
            let to = desired(spec, c, from);
            let restart = from.is_some_and(|f| restarts(c, f, to));
            (from != Some(to)).then(|| Change { id: s.id.clone(), name: c.name.clone(), from, to, restart })
        })
        .collect()
}

/// Whether the pod's cgroup differs from the allocated resources.
pub fn pod_differs(spec: &PodSpec, actuated: &Actuated) -> bool {
    actuated.cgroup.is_some_and(|k| k != pod_kernel(spec))
}

/// One step of a resize.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Set the memory limit of the pod's cgroup.
    PodMemory(i64),
    /// Set the CPU quota of the pod's cgroup.
    PodQuota(i64),
    /// Set the CPU shares of the pod's cgroup.
    PodShares(i64),
    /// Update a container through the runtime.
    Container {
        /// Id of the container.
        id: String,
        /// Name in the spec.
        name: String,
        /// New resources.
        size: Size,
    },
}

/// Current limits of the pod's cgroup, in bytes and microseconds; `None` if unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CurrentLimits {
    /// Memory limit.
    pub memory: Option<i64>,
    /// Quota.
    pub quota: Option<i64>,
    /// Shares.
    pub shares: i64,
}

/// The steps of a resize, in order: the pod's limits are raised before those of its containers and lowered
/// after them; containers that shrink come first.
pub fn steps(want: &CgroupSettings, now: &CurrentLimits, changes: &[Change]) -> Vec<Step> {
    let mut out = Vec::new();
    let mut sizes: BTreeMap<&str, Size> =
        changes.iter().map(|c| (c.name.as_str(), c.from.unwrap_or(c.to))).collect();
    for kind in [Kind::Memory, Kind::Cpu] {
        let limit = match kind {
            Kind::Memory => (now.memory, want.memory, Step::PodMemory(want.memory)),
            Kind::Cpu => (now.quota, want.quota, Step::PodQuota(want.quota)),
        };
        // A pod without a limit keeps its current one.
        let (have, limit_to, limit_step) = limit;
        let grows = limit_to > 0 && have.is_some_and(|h| limit_to > h);
        let shrinks = limit_to > 0 && have.is_none_or(|h| limit_to < h);
        let cpu = kind == Kind::Cpu;
        if grows {
            out.push(limit_step.clone());
        }
        if cpu && want.shares > now.shares {
            out.push(Step::PodShares(want.shares));
        }
        let part = |s: Size| match kind {
            Kind::Memory => (s.memory_limit, s.memory_request),
            Kind::Cpu => (s.cpu_limit, s.cpu_request),
        };
        let mut turn: Vec<(&Change, bool)> = changes
            .iter()
            .filter(|c| !c.restart && c.from.map(part) != Some(part(c.to)))
            .map(|c| {
                let (from, to) = (part(c.from.unwrap_or_default()), part(c.to));
                let less =
                    if from.0 == to.0 { to.1 < from.1 } else { to.0 != 0 && (from.0 == 0 || to.0 < from.0) };
                (c, less)
            })
            .collect();
        turn.sort_by_key(|(_, less)| !less);
        for (c, _) in turn {
            let size = sizes.entry(&c.name).or_default();
            match kind {
                Kind::Memory => {
                    size.memory_limit = c.to.memory_limit;
                    size.memory_request = c.to.memory_request;
                }
                Kind::Cpu => {
                    size.cpu_limit = c.to.cpu_limit;
                    size.cpu_request = c.to.cpu_request;
                }
            }
            out.push(Step::Container { id: c.id.clone(), name: c.name.clone(), size: *size });
        }
        if cpu && want.shares < now.shares {
            out.push(Step::PodShares(want.shares));
        }
        if shrinks {
            out.push(limit_step);
        }
    }
    out
}

/// Why memory limits cannot be lowered now: current usage exceeds them. `used` is the pod's usage, `each` that
/// of its containers.
pub fn too_small(
    want: &CgroupSettings,
    now: &CurrentLimits,
    changes: &[Change],
    used: Option<i64>,
    each: &BTreeMap<String, i64>,
) -> Option<String> {
    let mut why = Vec::new();
    if want.memory > 0 && now.memory.is_none_or(|h| want.memory < h) {
        match used {
            None => why.push("missing pod memory usage".to_owned()),
            Some(used) if used >= want.memory => why.push(format!(
                "attempting to set pod memory limit ({}) below current usage ({used})",
                want.memory
            )),
            Some(_) => {}
        }
    }
    for c in changes.iter().filter(|c| !c.restart) {
        let (from, to) = (c.from.unwrap_or_default().memory_limit, c.to.memory_limit);
        if to == 0 || (from != 0 && to >= from) {
            continue;
        }
        match each.get(&c.name) {
            None => why.push(format!("missing container {:?} memory usage", c.name)),
            Some(used) if *used >= to => why.push(format!(
                "attempting to set container {:?} memory limit ({to}) below current usage ({used})",
                c.name
            )),
            Some(_) => {}
        }
    }
    let all = match why.as_slice() {
        [] => return None,
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    };
    Some(format!("cannot decrease memory limits: {all}"))
}

/// A pod with a pending resize.
#[derive(Debug, Clone)]
pub struct PendingResize<'a> {
    /// The pod with the requested resources.
    pub requested: &'a Pod,
    /// The pod with the allocated resources.
    pub allocated: &'a Pod,
    /// When the resize was requested.
    pub since: Timestamp,
}

/// Orders pending resizes: those that do not request more first, then by priority, then Guaranteed pods, then
/// by waiting time.
pub fn order(list: &mut [PendingResize<'_>]) {
    list.sort_by_cached_key(|w| {
        let asks = |p: &Pod| super::admit::requests(p, false);
        let (requested, allocated) = (asks(w.requested), asks(w.allocated));
        let more = |name: &str| requested.get(name) > allocated.get(name);
        let spec = w.requested.spec.as_ref();
        let priority = spec.and_then(|s| s.priority).unwrap_or(0);
        let guaranteed = spec.is_some_and(|s| super::resources::qos(s) == super::resources::Qos::Guaranteed);
        (more("cpu") || more("memory"), std::cmp::Reverse(priority), !guaranteed, w.since)
    });
}
