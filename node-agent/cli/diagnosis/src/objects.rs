//! What controllers report about objects of any kind, and which ConfigMaps a pod uses.

use jiff::Timestamp;
use serde_json::Value;
use skep_object::selector::LabelSelector;
use skep_views::ingress::{IngressSpec, ServiceBackend};
use skep_views::{Condition, ConditionStatus, FromTree as _, ObjectMeta, Present, Text, TextMap};
use std::collections::BTreeSet;
use std::fmt;

/// The conditions that report a fault if they are true, and those that do so if they are false.
const BAD_IF_TRUE: [&str; 9] = [
    "ReplicaFailure",
    "Failed",
    "FailureTarget",
    "MemoryPressure",
    "DiskPressure",
    "PIDPressure",
    "NetworkUnavailable",
    "Conflicted",
    "PartiallyInvalid",
];
const BAD_IF_FALSE: [&str; 6] =
    ["Accepted", "ResolvedRefs", "Programmed", "Progressing", "AbleToScale", "ScalingActive"];

skep_views::views! {
    pub(crate) struct Fields {
        meta: ObjectMeta = "metadata",
        spec: Spec = "spec",
        status: Status = "status",
    }

    pub(crate) struct Spec {
        replicas: Option<u64> = "replicas",
        is_paused: bool = "paused",
        is_suspended: bool = "suspend",
        kind: Text = "type",
        scaled: Text = "scaleTargetRef" / "name",
        selector: Option<Value> = "selector",
    }

    pub(crate) struct Status {
        conditions: Box<[Condition]> = "conditions",
        parents: Box<[Part]> = "parents",
        listeners: Box<[Part]> = "listeners",
        addresses: Box<[Present]> = "loadBalancer" / "ingress",
        replicas: u64 = "replicas",
        updated: u64 = "updatedReplicas",
        desired_daemons: Option<u64> = "desiredNumberScheduled",
        daemons: u64 = "currentNumberScheduled",
        active: u64 = "active",
        failed: u64 = "failed",
        completed: Option<Timestamp> = "completionTime",
        scheduled: Option<Timestamp> = "lastScheduleTime",
        disruptions_allowed: u64 = "disruptionsAllowed",
    }

    /// A listener of a Gateway, or a parent of a route.
    pub(crate) struct Part {
        name: Text = "name",
        parent: Text = "parentRef" / "name",
        conditions: Box<[Condition]> = "conditions",
    }
}

/// An object with its status. It is displayed as `Deployment shop/api`.
#[derive(Clone, Debug)]
pub struct Reported {
    pub(crate) kind: &'static str,
    pub(crate) meta: ObjectMeta,
    pub(crate) spec: Spec,
    pub(crate) status: Status,
    /// Those of an Ingress.
    pub(crate) backends: Vec<ServiceBackend>,
}

impl fmt::Display for Reported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ObjectMeta { namespace, name, .. } = &self.meta;
        write!(f, "{} {namespace}{}{name}", self.kind, if namespace.is_empty() { "" } else { "/" })
    }
}

/// Whether a condition of any kind of object reports a fault.
pub(crate) fn is_bad(Condition { kind, status, reason, .. }: &Condition) -> bool {
    match status {
        ConditionStatus::True => BAD_IF_TRUE.contains(&kind.as_str()),
        // An autoscaler leaves a workload alone that was scaled to zero.
        ConditionStatus::False => BAD_IF_FALSE.contains(&kind.as_str()) && reason != "ScalingDisabled",
        _ => false,
    }
}

/// A condition in the words of `kubectl describe`, without a final period.
pub(crate) fn described(Condition { kind, status, reason, message, .. }: &Condition) -> String {
    let state = if *status == ConditionStatus::True { kind.to_string() } else { format!("{kind}=False") };
    let reason = reason.non_empty().map(|reason| format!(" ({reason})")).unwrap_or_default();
    let message = message.non_empty().map(|message| format!(": {message}")).unwrap_or_default();
    format!("{state}{reason}{}", message.trim_end_matches('.'))
}

impl Reported {
    /// Reads an object of this kind.
    #[must_use]
    pub fn read(kind: &'static str, object: &Value) -> Self {
        let Fields { meta, spec, status } = Fields::from_tree(object);
        let ingress = (kind == "Ingress").then(|| IngressSpec::from_tree(&object["spec"]));
        Reported { kind, meta, spec, status, backends: ingress.iter().flat_map(backends).cloned().collect() }
    }

    /// Forgets the other listeners of a Gateway.
    pub fn retain_listeners(&mut self, is_used: impl Fn(&str) -> bool) {
        let others = self.status.listeners.iter_mut().filter(|listener| !is_used(&listener.name));
        others.for_each(|listener| listener.conditions = Box::default());
    }

    /// The conditions that report a fault, each with the words for the part that has it. Those of parts say more, and come first.
    pub(crate) fn faults(&self) -> impl Iterator<Item = (String, &Condition)> {
        let Status { conditions, parents, listeners, .. } = &self.status;
        let listeners =
            listeners.iter().map(|one| (format!(" for its listener {}", one.name), &one.conditions));
        let parents = parents.iter().map(|one| (format!(" for its parent {}", one.parent), &one.conditions));
        let parts = listeners.chain(parents).chain([(String::new(), conditions)]);
        parts.flat_map(|(part, all)| all.iter().filter(|one| is_bad(one)).map(move |one| (part.clone(), one)))
    }

    pub(crate) fn is_workload(&self) -> bool {
        ["Deployment", "StatefulSet", "DaemonSet", "Job", "CronJob"].contains(&self.kind)
    }

    /// Whether it is a workload with fewer pods than it wants, ready or not.
    pub(crate) fn lacks_pods(&self) -> bool {
        let Status { replicas, desired_daemons, daemons, active, completed, .. } = self.status;
        match self.kind {
            "Job" => active == 0 && completed.is_none() && !self.spec.is_suspended,
            _ => self.spec.replicas.or(desired_daemons).is_some_and(|wanted| replicas.max(daemons) < wanted),
        }
    }

    /// Whether it is a budget that allows no eviction of a pod with these labels.
    pub(crate) fn protects(&self, namespace: &str, labels: &TextMap) -> bool {
        let labels = || labels.iter().map(|(key, value)| (key.into(), value.into())).collect();
        self.kind == "PodDisruptionBudget"
            && self.meta.namespace == namespace
            && self.status.disruptions_allowed == 0
            && LabelSelector::from_structure(self.spec.selector.as_ref())
                .is_some_and(|one| one.matches(&labels()))
    }
}

/// The ports of Services that an Ingress leads to.
pub fn backends(spec: &IngressSpec) -> impl Iterator<Item = &ServiceBackend> {
    let backends = spec.rules.iter().flat_map(|rule| &rule.paths).map(|path| &path.backend);
    backends.chain(&spec.default_backend).filter_map(|backend| backend.service.as_ref())
}

/// The names of the ConfigMaps in the spec of a pod: those of volumes, projections and variables.
pub(crate) fn config_maps(spec: &Value) -> BTreeSet<String> {
    let named = |(key, value): (&String, &Value)| match key.as_str() {
        "configMap" | "configMapRef" | "configMapKeyRef" => {
            value["name"].as_str().map(str::to_owned).into_iter().collect()
        }
        _ => config_maps(value),
    };
    match spec {
        Value::Object(fields) => fields.iter().flat_map(named).collect(),
        Value::Array(items) => items.iter().flat_map(config_maps).collect(),
        _ => BTreeSet::new(),
    }
}
