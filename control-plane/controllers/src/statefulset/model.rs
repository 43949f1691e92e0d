//! The fields that the StatefulSet controller reads, and the pods and claims that it creates.

use crate::objects::{ObjectMeta, controller_reference, set_label};
use crate::replicaset::pod_from;
use crate::workload::{Selector, Strategy, StrategyType};
use serde_json::{Value, json};
use skep_views::{FromTree, Header, PodObject, WithTree, views};
use std::collections::BTreeMap;

pub(super) const API_VERSION: &str = "apps/v1";
pub(super) const KIND: &str = "StatefulSet";
/// Labels with a pod's identity.
pub(super) const NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
pub(super) const INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";
/// Label with the revision that a pod was created from.
pub(super) const REVISION_LABEL: &str = "controller-revision-hash";

/// An entry of `volumeClaimTemplates`.
type ClaimTemplate = WithTree<Header>;

views! {
    pub(super) struct Set: View {
        metadata: ObjectMeta = "metadata",
        spec: Spec = "spec",
        status: SetStatus = "status",
    }

    pub(super) struct Spec {
        replicas: Option<i64> = "replicas",
        selector: Value = "selector",
        template: Value = "template",
        service_name: String = "serviceName",
        volume_claim_templates: Box<[ClaimTemplate]> = "volumeClaimTemplates",
        pod_management_policy: String = "podManagementPolicy",
        update_strategy: Strategy = "updateStrategy",
        min_ready_seconds: u64 = "minReadySeconds",
        revision_history_limit: Option<i64> = "revisionHistoryLimit",
        first_ordinal: i64 = "ordinals" / "start",
        retention: Retention = "persistentVolumeClaimRetentionPolicy",
    }

    /// `persistentVolumeClaimRetentionPolicy` (KEP-1847).
    pub(super) struct Retention {
        when_deleted: String = "whenDeleted",
        when_scaled: String = "whenScaled",
    }

    pub(super) struct SetStatus {
        observed_generation: i64 = "observedGeneration",
        replicas: i64 = "replicas",
        ready_replicas: i64 = "readyReplicas",
        available_replicas: i64 = "availableReplicas",
        current_replicas: i64 = "currentReplicas",
        updated_replicas: i64 = "updatedReplicas",
        current_revision: String = "currentRevision",
        update_revision: String = "updateRevision",
        collision_count: i64 = "collisionCount",
    }
}

impl SetStatus {
    /// The status as stored. Of the pod counts, only `replicas` and `availableReplicas` are written when they are zero.
    pub(super) fn value(&self) -> Value {
        let mut out = json!({
            "observedGeneration": self.observed_generation, "replicas": self.replicas,
            "availableReplicas": self.available_replicas, "collisionCount": self.collision_count,
            "currentRevision": self.current_revision, "updateRevision": self.update_revision,
        });
        for (field, number) in [
            ("readyReplicas", self.ready_replicas),
            ("currentReplicas", self.current_replicas),
            ("updatedReplicas", self.updated_replicas),
        ] {
            if number != 0 {
                out[field] = number.into();
            }
        }
        out
    }
}

impl Set {
    pub(super) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(super) fn replicas(&self) -> i64 {
        self.spec.replicas.unwrap_or(1).max(0)
    }

    /// The first ordinal.
    pub(super) fn start(&self) -> i64 {
        self.spec.first_ordinal
    }

    pub(super) fn in_range(&self, ordinal: i64) -> bool {
        (self.start()..self.start() + self.replicas()).contains(&ordinal)
    }

    /// Whether pods are created and deleted one at a time (`OrderedReady`).
    pub(super) fn ordered(&self) -> bool {
        self.spec.pod_management_policy != "Parallel"
    }

    pub(super) fn on_delete(&self) -> bool {
        self.spec.update_strategy.kind == StrategyType::OnDelete
    }

    /// Pods with a lower ordinal keep the current revision.
    pub(super) fn partition(&self) -> i64 {
        self.spec.update_strategy.rolling_update.as_ref().map_or(0, |r| r.partition)
    }

    /// Number of pods that may be unavailable during an update, if specified.
    pub(super) fn max_unavailable(&self) -> Option<i64> {
        let rolling = self.spec.update_strategy.rolling_update.as_ref()?;
        Some(rolling.max_unavailable?.scaled(self.replicas(), false).max(1))
    }

    /// Whether claims are deleted with the set, and whether they are deleted when their pod is scaled down.
    pub(super) fn retention(&self) -> (bool, bool) {
        let policy = &self.spec.retention;
        (policy.when_deleted == "Delete", policy.when_scaled == "Delete")
    }

    pub(super) fn pod_name(&self, ordinal: i64) -> String {
        format!("{}-{ordinal}", self.name())
    }

    /// The names of a pod's claims, with their templates.
    pub(super) fn claim_names(&self, ordinal: i64) -> impl Iterator<Item = (String, &ClaimTemplate)> {
        let name =
            move |template: &ClaimTemplate| format!("{}-{}-{ordinal}", template.metadata.name, self.name());
        self.spec.volume_claim_templates.iter().map(move |template| (name(template), template))
    }

    /// The claim for a template, with the labels of the selector.
    pub(super) fn claim(&self, name: &str, template: &ClaimTemplate, owners: Vec<Value>) -> Value {
        let wanted = Selector::from_tree(&self.spec.selector).match_labels;
        let labels: BTreeMap<&str, &str> = template.metadata.labels.iter().chain(wanted.iter()).collect();
        let mut metadata = template.tree["metadata"].clone();
        metadata["name"] = name.into();
        metadata["namespace"] = (*self.metadata.namespace).into();
        metadata["labels"] = json!(labels);
        if !owners.is_empty() {
            metadata["ownerReferences"] = owners.into();
        }
        json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata,
            "spec": template.tree["spec"],
        })
    }

    /// The owner reference to the set.
    pub(super) fn owner(&self) -> Value {
        controller_reference(API_VERSION, KIND, self.name(), &self.metadata.uid)
    }

    /// The labels with a pod's identity.
    pub(super) fn identity(&self, ordinal: i64) -> Value {
        json!({NAME_LABEL: self.pod_name(ordinal), INDEX_LABEL: ordinal.to_string()})
    }

    /// The pod with this ordinal from a revision's template.
    pub(super) fn pod(&self, ordinal: i64, template: &Value, revision: &str) -> Value {
        let name = self.pod_name(ordinal);
        let mut pod = pod_from(template, self.name(), self.owner());
        if let Some(metadata) = pod["metadata"].as_object_mut() {
            metadata.remove("generateName");
            metadata.insert("name".into(), name.as_str().into());
        }
        set_label(&mut pod, NAME_LABEL, &*name);
        set_label(&mut pod, INDEX_LABEL, ordinal.to_string());
        set_label(&mut pod, REVISION_LABEL, revision);
        let spec = &mut pod["spec"];
        spec["hostname"] = name.into();
        spec["subdomain"] = self.spec.service_name.as_str().into();
        self.mount(spec, ordinal);
        pod
    }

    /// Adds a pod's claims to its volumes, replacing those with the same name.
    fn mount(&self, spec: &mut Value, ordinal: i64) {
        let volume = |(claim, template): (String, &ClaimTemplate)| {
            let name = &template.metadata.name;
            json!({"name": name, "persistentVolumeClaim": {"claimName": claim}})
        };
        let mut volumes: Vec<Value> = self.claim_names(ordinal).map(volume).collect();
        if volumes.is_empty() {
            return;
        }
        let is_claim = |volume: &Value| {
            self.spec.volume_claim_templates.iter().any(|template| volume["name"] == *template.metadata.name)
        };
        let others = spec.get("volumes").and_then(Value::as_array).cloned().unwrap_or_default();
        volumes.extend(others.into_iter().filter(|v| !is_claim(v)));
        spec["volumes"] = volumes.into();
    }
}

/// Splits a pod's name into set and ordinal: `web-3`.
pub(super) fn parse_name(name: &str) -> Option<(&str, i64)> {
    let (set, ordinal) = name.rsplit_once('-')?;
    let digits = !ordinal.is_empty() && ordinal.bytes().all(|b| b.is_ascii_digit());
    digits.then(|| ordinal.parse::<i32>().ok()).flatten().map(|n| (set, i64::from(n)))
}

/// Whether a claim has a name like those of a set's pods: `data-web-3`.
pub(super) fn names_claim(set: &str, claim: &str) -> bool {
    let template = parse_name(claim).and_then(|(prefix, _)| prefix.strip_suffix(set));
    template.is_some_and(|template| template.ends_with('-'))
}

/// The revision that a pod was created from.
pub(super) fn revision_of(pod: &PodObject) -> &str {
    pod.meta().labels.get(REVISION_LABEL).map_or("", |label| label)
}
