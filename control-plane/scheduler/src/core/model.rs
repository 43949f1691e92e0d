//! The fields of pods and nodes that scheduling reads, parsed.

use super::claims::ClaimStates;
use super::devices::{ContainerRequest, DeviceNeeds, container_requests};
use super::plugins::limits::CsiVolume;
use super::resources::{Resources, scored_requests};
use serde::Deserialize;
use serde_json::Value;
use skep_object::declared_features::needed_to_run;
use skep_object::device_claims::{PodClaim, pod_claims};
pub use skep_object::disruption::DISRUPTION_TARGET;
use skep_object::scheduling::{HostPort, RequiredNodeAffinity, host_ports, pod_requests};
use skep_object::selector::{NodeTerm, Requirement};
use skep_object::taint::{Taint, Toleration};
use skep_object::{LabelSelector, Meta, Object, ObjectError};
use skep_views::View;
use skep_views::json::{list, text};
pub use skep_views::node::ImageId;
use skep_views::node::image_id;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// The reason of the condition `DisruptionTarget` if the scheduler preempts the pod.
pub const PREEMPTED: &str = "PreemptionByScheduler";

/// Labels, as objects carry them.
pub type Labels = BTreeMap<Box<str>, Box<str>>;

/// The fields of a pod that scheduling reads.
#[derive(Clone, Debug, Default)]
pub struct Pod {
    /// Namespace, name, uid, labels.
    pub meta: Meta,
    /// `spec.nodeName`, empty until it is bound.
    pub node: String,
    /// Its resource requests.
    pub request: Resources,
    /// Its requests of CPU and memory as scoring counts them.
    pub scored: Resources,
    /// Its host ports.
    pub host_ports: Vec<HostPort>,
    /// The feature that its node must declare.
    pub feature: Option<&'static str>,
    /// `spec.tolerations`.
    pub tolerations: Vec<Toleration>,
    /// `spec.nodeSelector` and required node affinity.
    pub node_affinity: RequiredNodeAffinity,
    /// The nodes that this affinity names, until it is bound; `None` if it depends on labels alone.
    pub named_nodes: Option<BTreeSet<String>>,
    /// Preferred node affinity, with weights.
    pub preferred_terms: Vec<(i64, NodeTerm)>,
    /// `spec.topologySpreadConstraints`.
    pub spread: Vec<Spread>,
    /// Required pod affinity.
    pub affinity: Vec<PodTerm>,
    /// Required pod anti-affinity.
    pub anti_affinity: Vec<PodTerm>,
    /// Preferred pod affinity (weight above zero) and anti-affinity (below zero).
    pub preferred_affinity: Vec<(i64, PodTerm)>,
    /// `spec.priority`; higher goes first.
    pub priority: i64,
    /// `spec.schedulerName`.
    pub scheduler: String,
    /// Whether it has scheduling gates.
    pub gated: bool,
    /// Whether it has ended; it then uses no resources.
    pub finished: bool,
    /// `spec.preemptionPolicy` is not `Never`.
    pub may_preempt: bool,
    /// `status.nominatedNodeName`, empty if there is none.
    pub nominated: String,
    /// `status.startTime` in seconds.
    pub started: Option<i64>,
    /// Whether it is being deleted because the scheduler preempted it.
    pub preempted: bool,
    /// Its ResourceClaims (`spec.resourceClaims`).
    pub device_claims: Vec<PodClaim>,
    /// The extended resources of its containers, until it is bound.
    pub extended: Vec<ContainerRequest>,
    /// What these claims and resources require of devices; set when scheduling the pod begins.
    pub devices: Option<Arc<DeviceNeeds>>,
    /// The images of its containers and volumes, until it is bound.
    pub images: Vec<ImageId>,
    /// Number of its containers, without ephemeral ones.
    pub container_count: i64,
    /// Names of its PersistentVolumeClaims.
    pub claims: Vec<String>,
    /// Those of them that are created for its ephemeral volumes.
    pub own_claims: Vec<String>,
    /// The CSI volumes of these claims; set when the pod is read or scheduled.
    pub volumes: Vec<CsiVolume>,
    /// State of these claims; set when scheduling the pod begins.
    pub claim_states: ClaimStates,
    /// Its claims with access mode `ReadWriteOncePod`; set when scheduling the pod begins.
    pub exclusive: Vec<String>,
    /// Labels of its namespace; set when scheduling the pod begins.
    pub namespace_labels: Arc<Labels>,
}

/// A topology spread constraint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spread {
    /// The largest difference allowed between domains.
    pub max_skew: i64,
    /// The node label that defines a topology domain.
    pub topology_key: String,
    /// `DoNotSchedule`; otherwise `ScheduleAnyway`.
    pub hard: bool,
    /// The pods that are counted.
    pub selector: LabelSelector,
    /// With fewer domains than this, the global minimum is zero.
    pub min_domains: Option<usize>,
    /// `nodeAffinityPolicy: Honor`: only nodes that match the pod's node affinity are counted.
    pub honor_affinity: bool,
    /// `nodeTaintsPolicy: Honor`: only nodes whose taints the pod tolerates are counted.
    pub honor_taints: bool,
}

/// A term of inter-pod affinity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodTerm {
    /// The pods it applies to.
    pub selector: LabelSelector,
    /// Their namespaces; `None` for all.
    pub namespaces: Option<Vec<String>>,
    /// Further namespaces, by label.
    pub by_labels: Option<LabelSelector>,
    /// The node label that defines a topology domain.
    pub topology_key: String,
}

impl PodTerm {
    /// Whether the term applies to a pod.
    pub fn selects(&self, pod: &Pod) -> bool {
        let named = self.namespaces.as_ref().is_none_or(|n| n.iter().any(|ns| **ns == *pod.meta.namespace));
        let inside = named || self.by_labels.as_ref().is_some_and(|s| s.matches(&pod.namespace_labels));
        inside && self.selector.matches(&pod.meta.labels)
    }

    /// Whether the term may apply to a pod, depending on the labels of its namespace.
    pub(super) fn may_select(&self, pod: &Pod) -> bool {
        self.selector.matches(&pod.meta.labels) && (self.by_labels.is_some() || self.selects(pod))
    }
}

/// The fields of a node that scheduling reads, without its pods.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Its labels.
    pub labels: Labels,
    /// Its taints.
    pub taints: Vec<Taint>,
    /// `spec.unschedulable`.
    pub unschedulable: bool,
    /// `status.allocatable`.
    pub allocatable: Resources,
    /// `status.declaredFeatures`.
    pub features: Vec<String>,
    /// Sizes of its images, by each of their names.
    pub images: Arc<HashMap<ImageId, i64>>,
}

impl Node {
    /// Reads a node.
    pub fn read(object: &Object) -> Result<Self, ObjectError> {
        let (meta, view) = (object.meta(), skep_views::Node::of(object));
        Ok(Node {
            name: meta.name.to_string(),
            labels: meta.labels.clone(),
            taints: view.spec.taints.to_vec(),
            unschedulable: view.spec.unschedulable,
            allocatable: Resources(view.status.allocatable.clone()),
            features: view.status.declared_features.iter().map(ToString::to_string).collect(),
            images: view.status.images.0.clone(),
        })
    }
}

/// The images of a pod's containers and volumes.
fn images(spec: &Value) -> Vec<ImageId> {
    let containers = list(spec, "/initContainers").iter().chain(list(spec, "/containers"));
    let volumes = list(spec, "/volumes").iter().map(|volume| volume.pointer("/image/reference"));
    let names = containers.map(|container| container.get("image")).chain(volumes);
    names.filter_map(|name| Some(image_id(name?.as_str()?))).collect()
}

/// The nodes that required node affinity names; `None` if a term names none, so that any node may match.
fn named_nodes(affinity: &Value) -> Option<BTreeSet<String>> {
    let terms = "/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms";
    let mut all = BTreeSet::new();
    for term in list(affinity, terms) {
        let named = |requirement: Requirement| match requirement {
            Requirement::In(_, names) => Some(names),
            _ => None,
        };
        all.extend(NodeTerm::from_structure(term).names.into_iter().find_map(named)?);
    }
    (!all.is_empty()).then_some(all)
}

fn parse<T: serde::de::DeserializeOwned + Default>(tree: &Value, pointer: &str) -> T {
    tree.pointer(pointer).and_then(|v| serde_json::from_value(v.clone()).ok()).unwrap_or_default()
}

/// A pod without its metadata, which is decoded already; `managedFields` are more than half of the JSON of many pods.
#[derive(Default, Deserialize)]
#[serde(default)]
struct SpecAndStatus {
    spec: Value,
    status: Value,
}

impl Pod {
    /// Reads a pod.
    pub fn read(object: &Object) -> Self {
        let parts: SpecAndStatus = object.decode().unwrap_or_default();
        Pod::from_parts(object.meta().clone(), &parts.spec, &parts.status)
    }

    /// Reads a pod from its tree.
    pub fn from_tree(meta: Meta, tree: &Value) -> Self {
        let part = |key: &str| tree.get(key).unwrap_or(&Value::Null);
        Pod::from_parts(meta, part("spec"), part("status"))
    }

    fn from_parts(meta: Meta, spec: &Value, status: &Value) -> Self {
        let namespace = meta.namespace.to_string();
        let phase = text(status, "/phase");
        let affinity = spec.get("affinity").unwrap_or(&Value::Null);
        let terms = |kind: &str| -> Vec<PodTerm> {
            let pointer = format!("/{kind}/requiredDuringSchedulingIgnoredDuringExecution");
            list(affinity, &pointer).iter().map(|t| pod_term(t, &namespace, &meta.labels)).collect()
        };
        let preferred = |kind: &str, sign: i64| -> Vec<(i64, PodTerm)> {
            let pointer = format!("/{kind}/preferredDuringSchedulingIgnoredDuringExecution");
            let rows = list(affinity, &pointer);
            let read = |row: &Value| {
                let term = pod_term(row.get("podAffinityTerm")?, &namespace, &meta.labels);
                Some((sign * row.get("weight")?.as_i64()?, term))
            };
            rows.iter().filter_map(read).collect()
        };
        let mut preferred_affinity = preferred("podAffinity", 1);
        preferred_affinity.extend(preferred("podAntiAffinity", -1));
        let node = text(spec, "/nodeName").to_owned();
        let containers = list(spec, "/initContainers").iter().chain(list(spec, "/containers"));
        let request = Resources(pod_requests(spec, status));
        Pod {
            images: if node.is_empty() { images(spec) } else { Vec::new() },
            extended: if node.is_empty() { container_requests(spec) } else { Vec::new() },
            named_nodes: if node.is_empty() { named_nodes(affinity) } else { None },
            container_count: i64::try_from(containers.count()).unwrap_or(i64::MAX),
            node,
            scored: scored_requests(spec, status, &request),
            request,
            host_ports: host_ports(spec),
            feature: needed_to_run(spec),
            tolerations: parse(spec, "/tolerations"),
            node_affinity: RequiredNodeAffinity::from_spec(spec),
            preferred_terms: list(affinity, "/nodeAffinity/preferredDuringSchedulingIgnoredDuringExecution")
                .iter()
                .filter_map(|row| {
                    Some((row.get("weight")?.as_i64()?, NodeTerm::from_structure(row.get("preference")?)))
                })
                .collect(),
            spread: list(spec, "/topologySpreadConstraints")
                .iter()
                .filter_map(|c| spread(c, &meta.labels))
                .collect(),
            affinity: terms("podAffinity"),
            anti_affinity: terms("podAntiAffinity"),
            preferred_affinity,
            priority: spec.get("priority").and_then(Value::as_i64).unwrap_or(0),
            scheduler: text(spec, "/schedulerName").to_owned(),
            gated: !list(spec, "/schedulingGates").is_empty(),
            finished: matches!(phase, "Succeeded" | "Failed"),
            may_preempt: text(spec, "/preemptionPolicy") != "Never",
            nominated: text(status, "/nominatedNodeName").to_owned(),
            started: text(status, "/startTime").parse().ok().map(jiff::Timestamp::as_second),
            preempted: meta.deleting()
                && list(status, "/conditions")
                    .iter()
                    .find(|c| c["type"] == DISRUPTION_TARGET)
                    .is_some_and(|c| c["status"] == "True" && c["reason"] == PREEMPTED),
            // The claim for extended resources belongs to an earlier attempt.
            device_claims: pod_claims(spec, status)
                .into_iter()
                .filter(|claim| !claim.is_extended())
                .collect(),
            devices: None,
            claims: list(spec, "/volumes").iter().filter_map(|volume| claim_of(&meta.name, volume)).collect(),
            own_claims: list(spec, "/volumes")
                .iter()
                .filter(|volume| is_ephemeral(volume))
                .filter_map(|volume| claim_of(&meta.name, volume))
                .collect(),
            volumes: Vec::new(),
            claim_states: ClaimStates::default(),
            exclusive: Vec::new(),
            namespace_labels: Arc::default(),
            meta,
        }
    }

    /// Replaces namespace selectors by the names of the namespaces that they match. `labels` are those of all namespaces.
    pub fn resolved(&self, labels: &HashMap<Box<str>, Arc<Labels>>) -> Self {
        let mut out = self.clone();
        out.namespace_labels = labels.get(&self.meta.namespace).cloned().unwrap_or_default();
        let preferred = out.preferred_affinity.iter_mut().map(|(_, term)| term);
        for term in out.affinity.iter_mut().chain(&mut out.anti_affinity).chain(preferred) {
            if let (Some(selector), Some(names)) = (term.by_labels.take(), &mut term.namespaces) {
                let chosen = labels.iter().filter(|(_, labels)| selector.matches(labels));
                names.extend(chosen.map(|(name, _)| name.to_string()));
            }
        }
        out
    }

    /// Whether it may need devices of ResourceSlices.
    pub fn may_need_devices(&self) -> bool {
        !(self.device_claims.is_empty() && self.extended.is_empty())
    }

    /// Whether it has pod affinity or anti-affinity.
    pub fn has_pod_affinity(&self) -> bool {
        !(self.affinity.is_empty() && self.anti_affinity.is_empty() && self.preferred_affinity.is_empty())
    }

    /// Whether this version may fit on nodes that the other version did not fit on.
    pub fn requirements_differ(&self, other: &Pod) -> bool {
        self.meta.labels != other.meta.labels
            || self.tolerations != other.tolerations
            || self.node_affinity != other.node_affinity
            || self.request != other.request
            || self.device_claims != other.device_claims
    }

    /// Whether this scheduler has to bind it. It does not wait for the scheduler while claims are missing that have to be created for
    /// it.
    pub fn waits_for_scheduler(&self, scheduler: &str) -> bool {
        self.node.is_empty()
            && !self.gated
            && !self.device_claims.iter().any(|claim| claim.is_missing)
            && !self.finished
            && !self.meta.deleting()
            && self.scheduler == scheduler
    }
}

/// The fields that say which scheduler a pod waits for. Unlike a view, they take no memory for the pods of other schedulers.
#[derive(Deserialize)]
struct SchedulerNameOnly<'a> {
    #[serde(borrow)]
    spec: SchedulerNameSpec<'a>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchedulerNameSpec<'a> {
    #[serde(borrow, default)]
    node_name: Cow<'a, str>,
    #[serde(borrow)]
    scheduler_name: Cow<'a, str>,
}

/// Whether a pod is unbound and waits for another scheduler. Parses only these two fields.
pub fn waits_for_other_scheduler(pod: &Object, scheduler: &str) -> bool {
    let names = pod.read::<SchedulerNameOnly<'_>>();
    names.is_ok_and(|pod| pod.spec.node_name.is_empty() && pod.spec.scheduler_name != scheduler)
}

fn is_ephemeral(volume: &Value) -> bool {
    volume.get("ephemeral").is_some_and(Value::is_object)
}

/// The claim of a volume: a named one, or that of an ephemeral volume.
fn claim_of(pod: &str, volume: &Value) -> Option<String> {
    let named = volume.pointer("/persistentVolumeClaim/claimName").and_then(Value::as_str);
    let own = || is_ephemeral(volume).then(|| format!("{pod}-{}", text(volume, "/name")));
    named.map(str::to_owned).or_else(own)
}

/// The selector of a constraint or term. The pod's own values of the labels in `matchLabelKeys` are added to it.
fn selector(row: &Value, labels: &Labels) -> LabelSelector {
    // Unlike an empty selector, a missing one matches no pods.
    let nothing = || LabelSelector(vec![Requirement::In(String::new(), Vec::new())]);
    let mut selector = LabelSelector::from_structure(row.get("labelSelector")).unwrap_or_else(nothing);
    for key in list(row, "/matchLabelKeys").iter().filter_map(Value::as_str) {
        if let Some(value) = labels.get(key) {
            selector.0.push(Requirement::In(key.to_owned(), vec![value.to_string()]));
        }
    }
    selector
}

fn spread(row: &Value, labels: &Labels) -> Option<Spread> {
    Some(Spread {
        max_skew: row.get("maxSkew")?.as_i64()?,
        topology_key: text(row, "/topologyKey").to_owned(),
        hard: text(row, "/whenUnsatisfiable") != "ScheduleAnyway",
        selector: selector(row, labels),
        min_domains: row.get("minDomains").and_then(Value::as_u64).and_then(|n| usize::try_from(n).ok()),
        honor_affinity: text(row, "/nodeAffinityPolicy") != "Ignore",
        honor_taints: text(row, "/nodeTaintsPolicy") == "Honor",
    })
}

fn pod_term(row: &Value, namespace: &str, labels: &Labels) -> PodTerm {
    let named: Vec<String> = parse(row, "/namespaces");
    // An empty namespace selector matches all namespaces.
    let by_labels = row.get("namespaceSelector").and_then(|s| LabelSelector::from_structure(Some(s)));
    let namespaces = match &by_labels {
        Some(selector) if selector.is_everything() => None,
        None if named.is_empty() => Some(vec![namespace.to_owned()]),
        _ => Some(named),
    };
    PodTerm {
        selector: selector(row, labels),
        namespaces,
        by_labels,
        topology_key: text(row, "/topologyKey").to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_unbound_pods_of_other_schedulers_are_ignored() {
        for (spec, theirs) in [
            (json!({"schedulerName": "other"}), true),
            (json!({"schedulerName": "oth\u{e9}\"r", "nodeName": ""}), true),
            (json!({"schedulerName": "ours"}), false),
            (json!({"schedulerName": "other", "nodeName": "n1"}), false),
            // Without a scheduler name these fields cannot be decoded, so the whole pod is read.
            (json!({}), false),
            (json!({"schedulerName": null}), false),
        ] {
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": spec});
            let pod = Object::from_value(pod, 1, &[]).unwrap();
            assert_eq!(waits_for_other_scheduler(&pod, "ours"), theirs, "{spec}");
        }
    }
}
