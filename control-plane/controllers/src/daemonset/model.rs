//! The fields that the DaemonSet controller reads of DaemonSets, and the pods that it creates.

use crate::objects::{ObjectMeta, controller_reference, set_label};
use crate::replicaset::pod_from;
use crate::workload::{Amount, RollingUpdate, Strategy, StrategyType};
use serde_json::{Value, json};
use skep_object::scheduling::RequiredNodeAffinity;
use skep_object::taint::{Toleration, find_untolerated};
use skep_object::well_known;
use skep_views::{FromTree, NodeObject, Pod, PodObject, WithTree, views};

pub(super) const API_VERSION: &str = "apps/v1";
pub(super) const KIND: &str = "DaemonSet";
/// The label of pods and revisions with the hash of the template.
pub(super) const HASH_LABEL: &str = "controller-revision-hash";
/// Label and annotation with the template's generation, deprecated since revisions exist.
const GENERATION_LABEL: &str = "pod-template-generation";
const GENERATION: &str = "deprecated.daemonset.template.generation";
const NODE_NAME: &str = "metadata.name";

/// Taints that every daemon pod tolerates: key and effect (`AddOrUpdateDaemonPodTolerations`).
const TOLERATED: [(&str, &str); 6] = [
    (well_known::NOT_READY, "NoExecute"),
    (well_known::UNREACHABLE, "NoExecute"),
    (well_known::DISK_PRESSURE, "NoSchedule"),
    (well_known::MEMORY_PRESSURE, "NoSchedule"),
    (well_known::PID_PRESSURE, "NoSchedule"),
    (well_known::UNSCHEDULABLE, "NoSchedule"),
];
/// Tolerated by pods in the host network only.
const TOLERATED_BY_HOST: (&str, &str) = (well_known::NETWORK_UNAVAILABLE, "NoSchedule");

views! {
    pub(super) struct DaemonSet: View {
        metadata: ObjectMeta = "metadata",
        spec: Spec = "spec",
        status: SetStatus = "status",
    }

    pub(super) struct Spec {
        selector: Value = "selector",
        template: Value = "template",
        update_strategy: Strategy = "updateStrategy",
        min_ready_seconds: u64 = "minReadySeconds",
        revision_history_limit: Option<u32> = "revisionHistoryLimit",
    }

    /// What decides about the nodes of a template's pods, besides their affinity.
    struct PodSpec {
        node_name: String = "nodeName",
        host_network: bool = "hostNetwork",
        tolerations: Box<[WithTree<Toleration>]> = "tolerations",
    }

    pub(super) struct SetStatus {
        desired_number_scheduled: i64 = "desiredNumberScheduled",
        current_number_scheduled: i64 = "currentNumberScheduled",
        number_misscheduled: i64 = "numberMisscheduled",
        number_ready: i64 = "numberReady",
        updated_number_scheduled: i64 = "updatedNumberScheduled",
        number_available: i64 = "numberAvailable",
        number_unavailable: i64 = "numberUnavailable",
        observed_generation: i64 = "observedGeneration",
        collision_count: i64 = "collisionCount",
    }
}

impl SetStatus {
    /// Adds the numbers of nodes in another status, multiplied by `sign`.
    pub(super) fn add(&mut self, other: &SetStatus, sign: i64) {
        self.desired_number_scheduled += sign * other.desired_number_scheduled;
        self.current_number_scheduled += sign * other.current_number_scheduled;
        self.number_misscheduled += sign * other.number_misscheduled;
        self.number_ready += sign * other.number_ready;
        self.updated_number_scheduled += sign * other.updated_number_scheduled;
        self.number_available += sign * other.number_available;
        self.number_unavailable += sign * other.number_unavailable;
    }

    /// Writes the numbers into a status and keeps its conditions. Zeros are omitted except for the first four.
    pub(super) fn write(&self, status: &mut Value) {
        if !status.is_object() {
            *status = json!({});
        }
        for (field, number, always) in [
            ("desiredNumberScheduled", self.desired_number_scheduled, true),
            ("currentNumberScheduled", self.current_number_scheduled, true),
            ("numberMisscheduled", self.number_misscheduled, true),
            ("numberReady", self.number_ready, true),
            ("updatedNumberScheduled", self.updated_number_scheduled, false),
            ("numberAvailable", self.number_available, false),
            ("numberUnavailable", self.number_unavailable, false),
            ("observedGeneration", self.observed_generation, false),
            ("collisionCount", self.collision_count, false),
        ] {
            if always || number != 0 {
                status[field] = number.into();
            } else if let Some(map) = status.as_object_mut() {
                map.remove(field);
            }
        }
    }
}

/// The template's requirements on a node.
pub(super) struct Placement {
    node_name: String,
    affinity: RequiredNodeAffinity,
    tolerations: Vec<Toleration>,
}

/// Whether a node should run a daemon pod (`NodeShouldRunDaemonPod`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fit {
    Run,
    ContinueRunning,
    Exclude,
}

impl DaemonSet {
    pub(super) fn rolling(&self) -> bool {
        self.spec.update_strategy.kind == StrategyType::RollingUpdate
    }

    fn limit(&self, of: i64, which: fn(&RollingUpdate) -> Option<Amount>) -> i64 {
        let rolling = self.spec.update_strategy.rolling_update.as_ref().filter(|_| self.rolling());
        rolling.and_then(which).map_or(0, |most| most.scaled(of, true))
    }

    /// Number of nodes that may run a second pod during an update.
    pub(super) fn max_surge(&self, of: i64) -> i64 {
        self.limit(of, |r| r.max_surge)
    }

    /// Number of nodes that may lack an available pod during an update.
    pub(super) fn max_unavailable(&self, of: i64) -> i64 {
        self.limit(of, |r| r.max_unavailable)
    }

    fn generation(&self) -> Option<&str> {
        self.metadata.annotation(GENERATION)
    }

    /// Whether a pod was created from the current template.
    pub(super) fn updated(&self, pod: &PodObject, hash: &str) -> bool {
        let label = |key: &str| pod.meta().labels.get(key).map(|l| &**l);
        let same_generation = self.generation().is_some() && label(GENERATION_LABEL) == self.generation();
        same_generation || (!hash.is_empty() && label(HASH_LABEL) == Some(hash))
    }

    /// The template's requirements on a node, with the tolerations that all daemon pods get.
    pub(super) fn placement(&self) -> Placement {
        let tree = &self.spec.template["spec"];
        let spec = PodSpec::from_tree(tree);
        Placement {
            affinity: RequiredNodeAffinity::from_spec(tree),
            tolerations: tolerations(&spec).iter().map(|one| Toleration::clone(one)).collect(),
            node_name: spec.node_name,
        }
    }

    /// The pod for one node.
    pub(super) fn pod(&self, node: &str, hash: &str) -> Value {
        let meta = &self.metadata.meta;
        let owner = controller_reference(API_VERSION, KIND, &meta.name, &meta.uid);
        let mut pod = pod_from(&self.spec.template, &meta.name, owner);
        set_label(&mut pod, HASH_LABEL, hash);
        if let Some(generation) = self.generation() {
            set_label(&mut pod, GENERATION_LABEL, generation);
        }
        let spec = &mut pod["spec"];
        spec["tolerations"] = json!(tolerations(&PodSpec::from_tree(spec)));
        spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] = json!({
            "nodeSelectorTerms": [{"matchFields": [{"key": NODE_NAME, "operator": "In", "values": [node]}]}]
        });
        pod
    }
}

/// The pod's tolerations and those that all daemon pods get; a toleration of the same taint is replaced.
fn tolerations(spec: &PodSpec) -> Vec<WithTree<Toleration>> {
    let mut out = spec.tolerations.to_vec();
    let by_host = spec.host_network.then_some(TOLERATED_BY_HOST);
    for (key, effect) in TOLERATED.into_iter().chain(by_host) {
        let new = json!({"key": key, "operator": "Exists", "effect": effect}).into();
        match out.iter_mut().find(|t| t.key == key && t.effect == effect && t.operator == "Exists") {
            Some(known) => *known = new,
            None => out.push(new),
        }
    }
    out
}

impl Placement {
    pub(super) fn fit(&self, node: &NodeObject) -> Fit {
        let name = &*node.meta().name;
        let here = self.node_name.is_empty() || self.node_name == name;
        if !here || !self.affinity.matches(name, &node.meta().labels) {
            return Fit::Exclude;
        }
        let taints = &node.spec.taints;
        let has_untolerated = |effect: &str| find_untolerated(taints, &self.tolerations, &[effect]).is_some();
        match (has_untolerated("NoExecute"), has_untolerated("NoSchedule")) {
            (true, _) => Fit::Exclude,
            (_, true) => Fit::ContinueRunning,
            _ => Fit::Run,
        }
    }
}

/// The node that a pod is bound to, or else the one that its node affinity requires.
pub(super) fn target(pod: &Pod) -> Option<&str> {
    if !pod.spec.node_name.is_empty() {
        return Some(&pod.spec.node_name);
    }
    let terms = &pod.spec.affinity.as_ref()?.required_node_terms;
    let mut rows = terms.iter().flat_map(|term| &term.match_fields);
    match &*rows.find(|row| row.key == NODE_NAME && row.operator == "In")?.values {
        [name] => Some(name.as_str()),
        _ => None,
    }
}
