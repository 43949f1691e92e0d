//! One parsed [`Spec`] for all equal pods, and for all versions of a pod that differ only in their status.

use super::{Labels, Spec};
use crate::core::work;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use skep_object::Object;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Weak};

/// The fields that [`Spec::parse`] reads. Others, such as the node and the name of the token's volume, differ among equal pods.
const OF_SPEC: &[&str] = &[
    "affinity",
    "containers",
    "initContainers",
    "nodeSelector",
    "overhead",
    "preemptionPolicy",
    "priority",
    "resources",
    "schedulerName",
    "schedulingGates",
    "tolerations",
    "topologySpreadConstraints",
    "volumes",
];
const OF_CONTAINER: &[&str] = &["image", "name", "ports", "resources", "restartPolicy", "restartPolicyRules"];
const OF_STATUS: &[&str] = &["conditions", "containerStatuses", "initContainerStatuses", "resources"];
const OF_CONTAINER_STATUS: &[&str] = &["allocatedResources", "name", "resources"];

/// The specs in use, by the text that they were parsed from.
static SPECS: LazyLock<Mutex<HashMap<String, Weak<Spec>>>> = LazyLock::new(Mutex::default);

/// The spec that is kept with a version of a pod.
#[derive(Clone)]
struct Shared {
    spec: Arc<Spec>,
    /// Whether the spec depends on the pod's labels.
    has_label_keys: bool,
}

/// The spec of a version of a pod. `earlier` is another version, whose spec is taken without decoding if nothing can have changed.
pub(super) fn spec_of(pod: &Object, earlier: Option<&Object>) -> Arc<Spec> {
    let inherited = |pod: &Object| {
        let earlier = earlier.filter(|earlier| is_original(pod) && is_original(earlier))?;
        let (meta, before) = (pod.meta(), earlier.meta());
        let shared = (meta.uid == before.uid).then(|| earlier.derived(decode))?;
        (!shared.has_label_keys || meta.labels == before.labels).then(|| Shared::clone(&shared))
    };
    pod.derived(|pod| inherited(pod).unwrap_or_else(|| decode(pod))).spec.clone()
}

/// Whether the spec is still the one that the pod was created with, so that the status has no resize.
fn is_original(pod: &Object) -> bool {
    pod.meta().generation == 1
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SpecOnly {
    spec: Value,
}

/// A pod without its metadata, which is decoded already; `managedFields` are more than half of the JSON of many pods.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SpecAndStatus {
    pub(super) spec: Value,
    pub(super) status: Value,
}

fn decode(pod: &Object) -> Shared {
    work::visit(1);
    let SpecAndStatus { mut spec, mut status } = match is_original(pod) {
        true => SpecAndStatus { spec: pod.read::<SpecOnly>().unwrap_or_default().spec, status: Value::Null },
        false => pod.read().unwrap_or_default(),
    };
    keep(&mut spec, OF_SPEC);
    keep(&mut status, OF_STATUS);
    for list in ["containers", "initContainers"] {
        keep_in_list(&mut spec, list, |_| true, OF_CONTAINER);
    }
    for list in ["containerStatuses", "initContainerStatuses"] {
        keep_in_list(&mut status, list, |_| true, OF_CONTAINER_STATUS);
    }
    keep_in_list(&mut spec, "volumes", |volume| volume.get("image").is_some(), &["image"]);
    keep_in_list(&mut status, "conditions", |one| one["type"] == "PodResizePending", &["reason", "type"]);

    let (meta, no_labels) = (pod.meta(), Labels::new());
    let mut text = format!("{:?}{spec}{status}", meta.namespace);
    let has_label_keys = text.contains("matchLabelKeys");
    let labels = if has_label_keys { &meta.labels } else { &no_labels };
    text += &format!("{labels:?}");
    if let Some(spec) = SPECS.lock().get(&text).and_then(Weak::upgrade) {
        return Shared { spec, has_label_keys };
    }
    let spec = Arc::new(Spec::parse(&meta.namespace, labels, &spec, &status));
    let mut specs = SPECS.lock();
    if specs.len() == specs.capacity() {
        specs.retain(|_, spec| spec.strong_count() > 0);
        let in_use = specs.len();
        specs.reserve(in_use);
    }
    specs.insert(text, Arc::downgrade(&spec));
    Shared { spec, has_label_keys }
}

fn keep(tree: &mut Value, fields: &[&str]) {
    if let Some(tree) = tree.as_object_mut() {
        tree.retain(|field, _| fields.contains(&field.as_str()));
    }
}

fn keep_in_list(tree: &mut Value, list: &str, is_kept: fn(&Value) -> bool, fields: &[&str]) {
    if let Some(items) = tree.get_mut(list).and_then(Value::as_array_mut) {
        items.retain(is_kept);
        items.iter_mut().for_each(|item| keep(item, fields));
    }
}
