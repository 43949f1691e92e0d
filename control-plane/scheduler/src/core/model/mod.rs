//! The fields of pods and nodes that scheduling reads, parsed.

mod sharing;
mod spec;

use super::claims::ClaimStates;
use super::devices::DeviceNeeds;
use super::plugins::limits::CsiVolume;
use super::resources::Resources;
use serde::Deserialize;
use sharing::{SpecAndStatus, spec_of};
use skep_object::device_claims::{PodClaim, pod_claims};
pub use skep_object::disruption::DISRUPTION_TARGET;
use skep_object::taint::Taint;
use skep_object::{Meta, Object, ObjectError};
pub use skep_views::node::ImageId;
use skep_views::{ConditionStatus, View};
pub(crate) use spec::preferred_node_terms;
pub use spec::{PodTerm, Spec, Spread};
use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// The reason of the condition `DisruptionTarget` if the scheduler preempts the pod.
pub const PREEMPTED: &str = "PreemptionByScheduler";

/// Labels, as objects carry them.
pub type Labels = BTreeMap<Box<str>, Box<str>>;

/// The metadata of a pod: that of its object, which is shared, until it is changed.
#[derive(Clone, Debug)]
pub enum Metadata {
    /// That of this object.
    Shared(Arc<Object>),
    /// A copy.
    Own(Box<Meta>),
}

impl Default for Metadata {
    fn default() -> Self {
        Metadata::Own(Box::default())
    }
}

impl Deref for Metadata {
    type Target = Meta;

    fn deref(&self) -> &Meta {
        match self {
            Metadata::Shared(object) => object.meta(),
            Metadata::Own(meta) => meta,
        }
    }
}

#[cfg(test)]
impl DerefMut for Metadata {
    fn deref_mut(&mut self) -> &mut Meta {
        *self = Metadata::Own(Box::new(Meta::clone(self)));
        let Metadata::Own(meta) = self else { panic!("it was copied") };
        meta
    }
}

/// The fields of a pod that scheduling reads. Those of its [`Spec`] are reached through it; a change of one copies the spec.
#[derive(Clone, Debug, Default)]
pub struct Pod {
    /// Namespace, name, uid, labels.
    pub meta: Metadata,
    /// What it has in common with equal pods.
    pub spec: Arc<Spec>,
    /// `spec.nodeName`, empty until it is bound.
    pub node: String,
    /// Whether it has ended; it then uses no resources.
    pub finished: bool,
    /// `status.nominatedNodeName`, empty if there is none.
    pub nominated: String,
    /// `status.startTime` in seconds.
    pub started: Option<i64>,
    /// Whether it is being deleted because the scheduler preempted it.
    pub preempted: bool,
    /// Its ResourceClaims (`spec.resourceClaims`).
    pub device_claims: Vec<PodClaim>,
    /// What these claims and its extended resources require of devices; set when scheduling the pod begins.
    pub devices: Option<Arc<DeviceNeeds>>,
    /// Names of its PersistentVolumeClaims.
    pub claims: Vec<String>,
    /// Those of them that are created for its ephemeral volumes.
    pub own_claims: Vec<String>,
    /// The CSI volumes of these claims; set when the pod is read or scheduled.
    pub volumes: Vec<CsiVolume>,
    /// Their drivers that must run on the pod's node; set when scheduling the pod begins.
    pub needed_drivers: Vec<String>,
    /// State of these claims; set when scheduling the pod begins.
    pub claim_states: ClaimStates,
    /// Its claims with access mode `ReadWriteOncePod`; set when scheduling the pod begins.
    pub exclusive: Vec<String>,
    /// Labels of its namespace; set when scheduling the pod begins.
    pub namespace_labels: Arc<Labels>,
}

impl Deref for Pod {
    type Target = Spec;

    fn deref(&self) -> &Spec {
        &self.spec
    }
}

impl DerefMut for Pod {
    fn deref_mut(&mut self) -> &mut Spec {
        Arc::make_mut(&mut self.spec)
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
            allocatable: view.status.allocatable.iter().map(|(name, amount)| (name, *amount)).collect(),
            features: view.status.declared_features.iter().map(ToString::to_string).collect(),
            images: view.status.images.0.clone(),
        })
    }

    /// Whether filters decide the same for both versions of a node, as they do after a heartbeat.
    pub fn is_same_for_filters(&self, other: &Node) -> bool {
        self.labels == other.labels
            && self.taints == other.taints
            && self.unschedulable == other.unschedulable
            && self.allocatable == other.allocatable
            && self.features == other.features
    }
}

/// Decodes what [`Pod::read`] needs of a version, which keeps the result.
pub fn decode_ahead(pod: &Object) {
    spec_of(pod, None);
}

impl Pod {
    /// Reads a pod from the views that its version shares. With the version before, an update of the status is not decoded again.
    pub fn read(object: &Arc<Object>, earlier: Option<&Object>) -> Self {
        static NO_LABELS: std::sync::LazyLock<Arc<Labels>> = std::sync::LazyLock::new(Arc::default);
        let (meta, view) = (object.meta(), skep_views::Pod::of(object));
        let disruption = view.condition(DISRUPTION_TARGET, ConditionStatus::True);
        let ephemeral = view.spec.volumes.iter().filter(|volume| volume.ephemeral.is_some());
        let mut device_claims = Vec::new();
        if !view.spec.resource_claims.is_empty() {
            let SpecAndStatus { spec, status } = object.read().unwrap_or_default();
            // The claim for extended resources belongs to an earlier attempt.
            device_claims.extend(pod_claims(&spec, &status).into_iter().filter(|claim| !claim.is_extended()));
        }
        Pod {
            meta: Metadata::Shared(object.clone()),
            spec: spec_of(object, earlier),
            node: view.spec.node_name.to_string(),
            finished: view.is_finished(),
            nominated: view.status.nominated_node_name.to_string(),
            started: view.status.start_time.map(jiff::Timestamp::as_second),
            preempted: meta.deleting() && disruption.is_some_and(|condition| condition.reason == PREEMPTED),
            device_claims,
            devices: None,
            claims: view.spec.volumes.iter().map(|volume| volume.claim(&meta.name)).collect(),
            own_claims: ephemeral.map(|volume| volume.claim(&meta.name)).collect(),
            volumes: Vec::new(),
            needed_drivers: Vec::new(),
            claim_states: ClaimStates::default(),
            exclusive: Vec::new(),
            namespace_labels: NO_LABELS.clone(),
        }
    }

    /// Reads a pod from a tree without metadata.
    #[cfg(test)]
    pub(crate) fn from_tree(meta: Meta, tree: &serde_json::Value) -> Self {
        let mut tree = tree.clone();
        tree["metadata"] =
            serde_json::json!({"name": meta.name, "namespace": meta.namespace, "labels": meta.labels});
        let pod = Pod::read(&Arc::new(Object::from_value(tree, 1, &[]).unwrap()), None);
        Pod { meta: Metadata::Own(Box::new(meta)), ..pod }
    }

    /// The pod with a changed spec.
    #[cfg(test)]
    pub(crate) fn with(mut self, change: impl FnOnce(&mut Spec)) -> Self {
        change(&mut self);
        self
    }

    /// Replaces namespace selectors by the names of the namespaces that they match. `labels` are those of all namespaces.
    pub fn resolved(&self, labels: &HashMap<Box<str>, Arc<Labels>>) -> Self {
        let mut out = self.clone();
        out.namespace_labels = labels.get(&self.meta.namespace).cloned().unwrap_or_default();
        if self.pod_terms().all(|term| term.by_labels.is_none() || term.namespaces.is_none()) {
            return out;
        }
        let spec: &mut Spec = &mut out;
        let preferred = spec.preferred_affinity.iter_mut().map(|(_, term)| term);
        for term in spec.affinity.iter_mut().chain(&mut spec.anti_affinity).chain(preferred) {
            if let (Some(selector), Some(names)) = (term.by_labels.take(), &mut term.namespaces) {
                let chosen = labels.iter().filter(|(_, labels)| selector.matches(labels));
                names.extend(chosen.map(|(name, _)| name.to_string()));
                names.sort_unstable();
            }
        }
        out
    }

    /// Whether the two have the same requirements, and no selector tells them apart.
    pub fn is_like(&self, other: &Pod) -> bool {
        self.spec == other.spec
            && self.meta.namespace == other.meta.namespace
            && self.meta.labels == other.meta.labels
    }

    /// Whether the indexes of the cluster are the same with either version of a pod.
    pub(crate) fn counts_like(&self, other: &Pod) -> bool {
        self.is_like(other)
            && self.node == other.node
            && self.meta.deleting() == other.meta.deleting()
            && self.claims == other.claims
    }

    /// Whether all pods that it [is like](Pod::is_like) fit on the same nodes: it has no claims, devices or nomination.
    pub fn is_interchangeable(&self) -> bool {
        self.claims.is_empty() && !self.may_need_devices() && self.nominated.is_empty()
    }

    /// Whether it may need devices of ResourceSlices.
    pub fn may_need_devices(&self) -> bool {
        !(self.device_claims.is_empty() && self.extended.is_empty())
    }

    /// Whether this version may fit on nodes that the other version did not fit on.
    pub fn requirements_differ(&self, other: &Pod) -> bool {
        self.meta.labels != other.meta.labels
            || self.tolerations != other.tolerations
            || self.node_affinity != other.node_affinity
            || self.request != other.request
            || self.device_claims != other.device_claims
    }

    /// Whether its scheduler has to bind it. It does not wait for a node while claims are missing that have to be created for it.
    pub fn waits_for_node(&self) -> bool {
        self.node.is_empty()
            && !self.gated
            && !self.device_claims.iter().any(|claim| claim.is_missing)
            && !self.finished
            && !self.meta.deleting()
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
pub fn waits_for_other_scheduler(pod: &Object, is_served: impl Fn(&str) -> bool) -> bool {
    let names = pod.read::<SchedulerNameOnly<'_>>();
    names.is_ok_and(|pod| pod.spec.node_name.is_empty() && !is_served(&pod.spec.scheduler_name))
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
            assert_eq!(waits_for_other_scheduler(&pod, |name| name == "ours"), theirs, "{spec}");
        }
    }
}
