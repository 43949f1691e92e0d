//! The fields that the autoscaler reads of its own objects, of scales and metrics.

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use skep_object::Quantity;
use skep_views::{Reference, WithTree, views};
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

views! {
    /// A HorizontalPodAutoscaler.
    pub(super) struct Autoscaler: View {
        spec: Spec = "spec",
    }

    /// `spec` of a HorizontalPodAutoscaler.
    pub(super) struct Spec {
        scale_target_ref: Reference = "scaleTargetRef",
        min_replicas: Option<i64> = "minReplicas",
        max_replicas: i64 = "maxReplicas",
        metrics: Box<[Metric]> = "metrics",
        behavior: Option<Behavior> = "behavior",
    }

    /// `MetricSpec`: one of the sources is set.
    pub(super) struct Metric {
        kind: String = "type",
        resource: Option<Source> = "resource",
        container_resource: Option<Source> = "containerResource",
        pods: Option<Source> = "pods",
        object: Option<Source> = "object",
        external: Option<Source> = "external",
    }

    /// The fields of all metric sources.
    pub(super) struct Source {
        /// Name of the resource.
        name: String = "name",
        container: String = "container",
        described_object: WithTree<Reference> = "describedObject",
        metric: WithTree<MetricIdentifier> = "metric",
        target: Target = "target",
    }

    pub(super) struct MetricIdentifier {
        name: String = "name",
        selector: Value = "selector",
    }

    pub(super) struct Target {
        value: Option<String> = "value",
        average_value: Option<String> = "averageValue",
        average_utilization: Option<i64> = "averageUtilization",
    }

    pub(super) struct Behavior {
        scale_up: Option<Rules> = "scaleUp",
        scale_down: Option<Rules> = "scaleDown",
    }

    /// `HPAScalingRules` for one direction.
    pub(super) struct Rules {
        stabilization_window_seconds: Option<i64> = "stabilizationWindowSeconds",
        select_policy: String = "selectPolicy",
        policies: Box<[Policy]> = "policies",
        tolerance: Option<String> = "tolerance",
    }

    pub(super) struct Policy {
        kind: String = "type",
        value: i64 = "value",
        period_seconds: i64 = "periodSeconds",
    }

    /// The scale subresource of a target.
    pub(super) struct Scale: View {
        replicas: i64 = "spec" / "replicas",
        status: ScaleStatus = "status",
    }

    pub(super) struct ScaleStatus {
        replicas: i64 = "replicas",
        selector: String = "selector",
    }
}

/// A quantity in thousandths.
pub(super) fn milli(text: &str) -> i64 {
    Quantity::parse(text).unwrap_or_default().milli_value()
}
