//! The part of a pod that its template decides, parsed.

use super::{ImageId, Labels, Pod};
use crate::core::devices::{ContainerRequest, container_requests};
use crate::core::resources::{Resources, scored_requests};
use serde_json::Value;
use skep_object::LabelSelector;
use skep_object::declared_features::needed_to_run;
use skep_object::scheduling::{HostPort, RequiredNodeAffinity, host_ports, pod_requests};
use skep_object::selector::{NodeTerm, Requirement};
use skep_object::taint::Toleration;
use skep_views::node::image_id;
use skep_views::{FromTree, Present, Text, views};
use std::collections::BTreeSet;

views! {
    /// The fields of a pod's spec that `skep_object::scheduling` does not read.
    struct Written {
        affinity: Affinity = "affinity",
        containers: Box<[Container]> = "containers",
        init_containers: Box<[Container]> = "initContainers",
        volumes: Box<[Volume]> = "volumes",
        tolerations: Box<[Toleration]> = "tolerations",
        spread: Box<[Constraint]> = "topologySpreadConstraints",
        priority: i64 = "priority",
        scheduler: String = "schedulerName",
        gates: Box<[Present]> = "schedulingGates",
        preemption_policy: Text = "preemptionPolicy",
    }

    struct Container {
        image: Option<Text> = "image",
    }

    struct Volume {
        image: Option<Text> = "image" / "reference",
    }

    struct Affinity {
        nodes: NodeAffinity = "nodeAffinity",
        attracting: PodAffinity = "podAffinity",
        repelling: PodAffinity = "podAntiAffinity",
    }

    struct NodeAffinity {
        required: Box<[Value]> = "requiredDuringSchedulingIgnoredDuringExecution" / "nodeSelectorTerms",
        preferred: Box<[Preference]> = "preferredDuringSchedulingIgnoredDuringExecution",
    }

    struct Preference {
        weight: Option<i64> = "weight",
        term: Option<Value> = "preference",
    }

    struct PodAffinity {
        required: Box<[Term]> = "requiredDuringSchedulingIgnoredDuringExecution",
        preferred: Box<[WeightedTerm]> = "preferredDuringSchedulingIgnoredDuringExecution",
    }

    struct WeightedTerm {
        weight: Option<i64> = "weight",
        term: Option<Term> = "podAffinityTerm",
    }

    struct Term {
        selector: Value = "labelSelector",
        namespaces: Box<[String]> = "namespaces",
        namespace_selector: Value = "namespaceSelector",
        topology_key: String = "topologyKey",
    }

    struct Constraint {
        selector: Value = "labelSelector",
        label_keys: Box<[String]> = "matchLabelKeys",
        max_skew: Option<i64> = "maxSkew",
        topology_key: String = "topologyKey",
        when_unsatisfiable: Text = "whenUnsatisfiable",
        min_domains: Option<u64> = "minDomains",
        affinity_policy: Text = "nodeAffinityPolicy",
        taints_policy: Text = "nodeTaintsPolicy",
    }
}

/// What a pod requires of its node. Equal pods share one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Spec {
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
    /// The nodes that this affinity names; `None` if it depends on labels alone.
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
    /// `spec.preemptionPolicy` is not `Never`.
    pub may_preempt: bool,
    /// The extended resources of its containers.
    pub extended: Vec<ContainerRequest>,
    /// The images of its containers and volumes.
    pub images: Vec<ImageId>,
    /// Number of its containers, without ephemeral ones.
    pub container_count: i64,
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
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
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
        let inside = self.names(&pod.meta.namespace)
            || self.by_labels.as_ref().is_some_and(|s| s.matches(&pod.namespace_labels));
        inside && self.selector.matches(&pod.meta.labels)
    }

    /// Whether the term applies to a namespace whatever its labels.
    pub fn names(&self, namespace: &str) -> bool {
        self.namespaces.as_ref().is_none_or(|names| names.iter().any(|name| name == namespace))
    }

    /// The namespace to which the term is confined, if there is one.
    pub fn only_namespace(&self) -> Option<&str> {
        match (self.namespaces.as_deref()?, &self.by_labels) {
            ([name], None) => Some(name),
            _ => None,
        }
    }

    /// Whether the term may apply to a pod, depending on the labels of its namespace.
    pub(crate) fn may_select(&self, pod: &Pod) -> bool {
        self.selector.matches(&pod.meta.labels) && (self.by_labels.is_some() || self.selects(pod))
    }
}

impl Spec {
    /// Parses the spec of a pod in a namespace. Of `status`, only the resources of a resize count, and of `labels` those in `matchLabelKeys`.
    pub(super) fn parse(namespace: &str, labels: &Labels, spec: &Value, status: &Value) -> Self {
        let written = Written::from_tree(spec);
        let Affinity { nodes, attracting, repelling } = &written.affinity;
        let terms = |of: &PodAffinity| of.required.iter().map(|term| pod_term(term, namespace)).collect();
        let signed = [(1, attracting), (-1, repelling)].into_iter().flat_map(|(sign, of)| {
            let read =
                move |one: &WeightedTerm| Some((sign * one.weight?, pod_term(one.term.as_ref()?, namespace)));
            of.preferred.iter().filter_map(read)
        });
        let containers = written.init_containers.iter().chain(&written.containers);
        let images =
            containers.clone().map(|one| &one.image).chain(written.volumes.iter().map(|one| &one.image));
        let request = pod_requests(spec, status);
        Spec {
            images: images.flatten().map(|name| image_id(name)).collect(),
            extended: container_requests(spec),
            named_nodes: named_nodes(&nodes.required),
            container_count: i64::try_from(containers.count()).unwrap_or(i64::MAX),
            scored: scored_requests(spec, status, &request),
            request: request.into_iter().collect(),
            host_ports: host_ports(spec),
            feature: needed_to_run(spec),
            tolerations: written.tolerations.into(),
            node_affinity: RequiredNodeAffinity::from_spec(spec),
            preferred_terms: nodes.preferred_terms(),
            spread: written.spread.into_iter().filter_map(|one| spread(one, labels)).collect(),
            affinity: terms(attracting),
            anti_affinity: terms(repelling),
            preferred_affinity: signed.collect(),
            priority: written.priority,
            scheduler: written.scheduler,
            gated: !written.gates.is_empty(),
            may_preempt: written.preemption_policy != "Never",
        }
    }

    /// Its terms of pod affinity and anti-affinity.
    pub(super) fn pod_terms(&self) -> impl Iterator<Item = &PodTerm> {
        let preferred = self.preferred_affinity.iter().map(|(_, term)| term);
        self.affinity.iter().chain(&self.anti_affinity).chain(preferred)
    }
}

/// The preferred node affinity in a pod's `affinity`, with weights.
pub(crate) fn preferred_node_terms(affinity: &Value) -> Vec<(i64, NodeTerm)> {
    Affinity::from_tree(affinity).nodes.preferred_terms()
}

impl NodeAffinity {
    fn preferred_terms(&self) -> Vec<(i64, NodeTerm)> {
        let read = |one: &Preference| Some((one.weight?, NodeTerm::from_structure(one.term.as_ref()?)));
        self.preferred.iter().filter_map(read).collect()
    }
}

/// The nodes that required node affinity names; `None` if a term names none, so that any node may match. The set is empty if the names
/// within each term contradict each other.
fn named_nodes(terms: &[Value]) -> Option<BTreeSet<String>> {
    let mut all = BTreeSet::<String>::new();
    for term in terms {
        let named = |requirement: Requirement| match requirement {
            Requirement::In(_, names) => Some(names.into_iter().collect::<BTreeSet<String>>()),
            _ => None,
        };
        let each = NodeTerm::from_structure(term).names.into_iter().filter_map(named);
        all.extend(each.reduce(|some, others| &some & &others)?);
    }
    (!terms.is_empty()).then_some(all)
}

/// The selector of a constraint or term.
fn selector(written: &Value) -> LabelSelector {
    // Unlike an empty selector, a missing one matches no pods.
    let nothing = || LabelSelector(vec![Requirement::In(String::new(), Vec::new())]);
    LabelSelector::from_structure(Some(written)).unwrap_or_else(nothing)
}

/// The pod's own values of the labels in `matchLabelKeys` are added to the selector.
fn spread(row: Constraint, labels: &Labels) -> Option<Spread> {
    let mut selector = selector(&row.selector);
    for key in row.label_keys {
        if let Some(value) = labels.get(&*key) {
            selector.0.push(Requirement::In(key, vec![value.to_string()]));
        }
    }
    Some(Spread {
        max_skew: row.max_skew?,
        topology_key: row.topology_key,
        hard: row.when_unsatisfiable != "ScheduleAnyway",
        selector,
        min_domains: row.min_domains.and_then(|n| usize::try_from(n).ok()),
        honor_affinity: row.affinity_policy != "Ignore",
        honor_taints: row.taints_policy == "Honor",
    })
}

/// The API server has merged `matchLabelKeys` into the selector when the pod was created, so later labels do not count.
fn pod_term(row: &Term, namespace: &str) -> PodTerm {
    let named = row.namespaces.to_vec();
    // An empty namespace selector matches all namespaces.
    let by_labels = LabelSelector::from_structure(Some(&row.namespace_selector));
    let namespaces = match &by_labels {
        Some(selector) if selector.is_everything() => None,
        None if named.is_empty() => Some(vec![namespace.to_owned()]),
        _ => Some(named),
    };
    PodTerm {
        selector: selector(&row.selector),
        namespaces,
        by_labels,
        topology_key: row.topology_key.clone(),
    }
}
