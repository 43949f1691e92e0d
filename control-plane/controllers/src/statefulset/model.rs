//! The fields that the StatefulSet controller reads, and the pods and claims that it creates.

use crate::objects::{ObjectMeta, controller_reference, scaled};
use crate::replicaset::pod_from;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use skep_views::PodObject;

pub(super) const API_VERSION: &str = "apps/v1";
pub(super) const KIND: &str = "StatefulSet";
/// Labels with a pod's identity.
pub(super) const NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
pub(super) const INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";
/// Label with the revision that a pod was created from.
pub(super) const REVISION_LABEL: &str = "controller-revision-hash";

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Set {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: Spec,
    pub(super) status: SetStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    pub(super) replicas: Option<i64>,
    pub(super) selector: Value,
    pub(super) template: Value,
    pub(super) service_name: String,
    pub(super) volume_claim_templates: Vec<Value>,
    pub(super) pod_management_policy: String,
    pub(super) update_strategy: Strategy,
    pub(super) min_ready_seconds: u64,
    pub(super) revision_history_limit: Option<i64>,
    pub(super) ordinals: Option<Ordinals>,
    pub(super) persistent_volume_claim_retention_policy: Option<Retention>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Strategy {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) rolling_update: Option<RollingUpdate>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct RollingUpdate {
    pub(super) partition: Option<i64>,
    pub(super) max_unavailable: Option<Value>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Ordinals {
    pub(super) start: i64,
}

/// `persistentVolumeClaimRetentionPolicy` (KEP-1847).
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Retention {
    pub(super) when_deleted: String,
    pub(super) when_scaled: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SetStatus {
    pub(super) observed_generation: i64,
    pub(super) replicas: i64,
    pub(super) ready_replicas: i64,
    pub(super) available_replicas: i64,
    pub(super) current_replicas: i64,
    pub(super) updated_replicas: i64,
    pub(super) current_revision: String,
    pub(super) update_revision: String,
    pub(super) collision_count: i64,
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
        &self.metadata.meta.name
    }

    pub(super) fn replicas(&self) -> i64 {
        self.spec.replicas.unwrap_or(1).max(0)
    }

    /// The first ordinal.
    pub(super) fn start(&self) -> i64 {
        self.spec.ordinals.as_ref().map_or(0, |o| o.start)
    }

    pub(super) fn in_range(&self, ordinal: i64) -> bool {
        (self.start()..self.start() + self.replicas()).contains(&ordinal)
    }

    /// Whether pods are created and deleted one at a time (`OrderedReady`).
    pub(super) fn ordered(&self) -> bool {
        self.spec.pod_management_policy != "Parallel"
    }

    pub(super) fn on_delete(&self) -> bool {
        self.spec.update_strategy.kind == "OnDelete"
    }

    /// Pods with a lower ordinal keep the current revision.
    pub(super) fn partition(&self) -> i64 {
        self.spec.update_strategy.rolling_update.as_ref().and_then(|r| r.partition).unwrap_or(0)
    }

    /// Number of pods that may be unavailable during an update, if specified.
    pub(super) fn max_unavailable(&self) -> Option<i64> {
        let rolling = self.spec.update_strategy.rolling_update.as_ref()?;
        let value = rolling.max_unavailable.as_ref()?;
        Some(scaled(Some(value), self.replicas(), false).max(1))
    }

    /// Whether claims are deleted with the set, and whether they are deleted when their pod is scaled down.
    pub(super) fn retention(&self) -> (bool, bool) {
        let policy = self.spec.persistent_volume_claim_retention_policy.as_ref();
        let deletes = |what: fn(&Retention) -> &String| policy.is_some_and(|p| what(p) == "Delete");
        (deletes(|p| &p.when_deleted), deletes(|p| &p.when_scaled))
    }

    pub(super) fn pod_name(&self, ordinal: i64) -> String {
        format!("{}-{ordinal}", self.name())
    }

    /// The names of a pod's claims, with their templates.
    pub(super) fn claim_names(&self, ordinal: i64) -> impl Iterator<Item = (String, &Value)> {
        let name = move |template: &Value| {
            let own = template.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default();
            format!("{own}-{}-{ordinal}", self.name())
        };
        self.spec.volume_claim_templates.iter().map(move |template| (name(template), template))
    }

    /// The claim for a template, with the labels of the selector.
    pub(super) fn claim(&self, name: &str, template: &Value, owners: Vec<Value>) -> Value {
        let mut metadata = template.get("metadata").cloned().unwrap_or_else(|| json!({}));
        let mut labels: Map<String, Value> =
            metadata.get("labels").and_then(Value::as_object).cloned().unwrap_or_default();
        let wanted = self.spec.selector.get("matchLabels").and_then(Value::as_object);
        labels.extend(wanted.cloned().unwrap_or_default());
        metadata["name"] = name.into();
        metadata["namespace"] = (*self.metadata.meta.namespace).into();
        metadata["labels"] = labels.into();
        if !owners.is_empty() {
            metadata["ownerReferences"] = owners.into();
        }
        json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata,
            "spec": template.get("spec").cloned().unwrap_or_default(),
        })
    }

    /// The owner reference to the set.
    pub(super) fn owner(&self) -> Value {
        controller_reference(API_VERSION, KIND, self.name(), &self.metadata.meta.uid)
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
        if !pod["metadata"]["labels"].is_object() {
            pod["metadata"]["labels"] = json!({});
        }
        if let (Some(labels), Value::Object(own)) =
            (pod["metadata"]["labels"].as_object_mut(), self.identity(ordinal))
        {
            labels.extend(own);
            labels.insert(REVISION_LABEL.into(), revision.into());
        }
        pod["spec"]["hostname"] = name.into();
        pod["spec"]["subdomain"] = self.spec.service_name.as_str().into();
        self.mount(&mut pod["spec"], ordinal);
        pod
    }

    /// Adds a pod's claims to its volumes, replacing those with the same name.
    fn mount(&self, spec: &mut Value, ordinal: i64) {
        let own = |template: &Value| template.pointer("/metadata/name").cloned().unwrap_or_default();
        let mut volumes: Vec<Value> = self
            .claim_names(ordinal)
            .map(|(claim, template)| json!({"name": own(template), "persistentVolumeClaim": {"claimName": claim}}))
            .collect();
        if volumes.is_empty() {
            return;
        }
        let names: Vec<Value> = self.spec.volume_claim_templates.iter().map(own).collect();
        let others = spec.get("volumes").and_then(Value::as_array).cloned().unwrap_or_default();
        volumes.extend(others.into_iter().filter(|v| !names.contains(&v["name"])));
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
