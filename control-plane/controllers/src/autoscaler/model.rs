//! The fields that the autoscaler reads of its own objects, of scales and metrics.

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::Value;
use skep_object::Quantity;
use std::collections::BTreeMap;

/// A metric of one pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sample {
    /// In thousandths.
    pub(super) value: i64,
    /// End of the measurement window.
    pub(super) at: Timestamp,
    /// Length of the measurement window.
    pub(super) window: SignedDuration,
}

/// Metrics by pod.
pub(super) type Samples = BTreeMap<String, Sample>;

/// A metric as read from a metrics API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reading {
    /// One value per pod.
    Pods(Samples),
    /// Values that do not belong to pods, in thousandths.
    Values(Vec<i64>),
}

/// `spec` of a HorizontalPodAutoscaler.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    pub(super) scale_target_ref: Reference,
    pub(super) min_replicas: Option<i64>,
    pub(super) max_replicas: i64,
    pub(super) metrics: Vec<Metric>,
    pub(super) behavior: Option<Behavior>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Reference {
    pub(super) api_version: String,
    pub(super) kind: String,
    pub(super) name: String,
}

/// `MetricSpec`: one of the sources is set.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metric {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) resource: Option<Source>,
    pub(super) container_resource: Option<Source>,
    pub(super) pods: Option<Source>,
    pub(super) object: Option<Source>,
    pub(super) external: Option<Source>,
}

/// The fields of all metric sources.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Source {
    /// Name of the resource.
    pub(super) name: String,
    pub(super) container: String,
    pub(super) described_object: Value,
    pub(super) metric: Value,
    pub(super) target: Target,
}

impl Source {
    pub(super) fn metric_name(&self) -> &str {
        self.metric["name"].as_str().unwrap_or_default()
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Target {
    pub(super) value: Option<String>,
    pub(super) average_value: Option<String>,
    pub(super) average_utilization: Option<i64>,
}

/// A quantity in thousandths.
pub(super) fn milli(text: &str) -> i64 {
    Quantity::parse(text).unwrap_or_default().milli_value()
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Behavior {
    pub(super) scale_up: Option<Rules>,
    pub(super) scale_down: Option<Rules>,
}

/// `HPAScalingRules` for one direction.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Rules {
    pub(super) stabilization_window_seconds: Option<i64>,
    pub(super) select_policy: String,
    pub(super) policies: Vec<Policy>,
    pub(super) tolerance: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Policy {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) value: i64,
    pub(super) period_seconds: i64,
}

/// The scale subresource of a target.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Scale {
    pub(super) spec: ScaleSpec,
    pub(super) status: ScaleStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ScaleSpec {
    pub(super) replicas: i64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ScaleStatus {
    pub(super) replicas: i64,
    pub(super) selector: String,
}
