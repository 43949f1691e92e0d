//! Resource usage of nodes and pods (`metrics.k8s.io`). It is not stored.

use super::columns::{Raw, Whole, string};
use jiff::Timestamp;
use serde_json::{Map, Value, json};
use skep_api::table::Cell;
use skep_api::{Column, Strategy};
use skep_object::duration;
use skep_object::quantity::QuantityFormat;
use skep_object::time::rfc3339;
use skep_object::{Meta, Quantity};
use std::time::Duration;

/// NodeMetrics, which are the same in `v1` and `v1beta1`.
#[derive(Debug, Default)]
pub struct NodeMetrics;

/// PodMetrics, which are the same in `v1` and `v1beta1`.
#[derive(Debug, Default)]
pub struct PodMetrics;

/// Measured usage of a node or a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// End of the measurement.
    pub at: Timestamp,
    /// Its duration.
    pub window: Duration,
    /// CPU usage in nanocores.
    pub nano_cores: u64,
    /// Working set in bytes.
    pub memory: u64,
}

impl Usage {
    fn resources(&self) -> Value {
        let cpu = Quantity::parse(&format!("{}n", self.nano_cores)).unwrap_or_default();
        let memory = Quantity::new(i64::try_from(self.memory).unwrap_or(i64::MAX), QuantityFormat::BinarySi);
        json!({"cpu": cpu.to_string(), "memory": memory.to_string()})
    }
}

/// Metadata, kind and time of metrics. They have the labels of the node or pod, for selectors.
fn object(kind: &str, of: &Meta, measured: &Usage, now: Timestamp) -> Value {
    let mut metadata = Map::new();
    metadata.insert("name".into(), json!(of.name));
    metadata.insert("creationTimestamp".into(), rfc3339(now).into());
    if !of.namespace.is_empty() {
        metadata.insert("namespace".into(), json!(of.namespace));
    }
    if !of.labels.is_empty() {
        metadata.insert("labels".into(), json!(of.labels));
    }
    json!({
        "apiVersion": "metrics.k8s.io/v1beta1", "kind": kind, "metadata": metadata,
        "timestamp": rfc3339(measured.at), "window": duration::format(measured.window.try_into().unwrap_or_default()),
    })
}

/// The NodeMetrics of a node.
pub fn node_metrics(node: &Meta, usage: &Usage, now: Timestamp) -> Value {
    let mut metrics = object("NodeMetrics", node, usage, now);
    metrics["usage"] = usage.resources();
    metrics
}

/// The PodMetrics of a pod with these containers, at the time of the one that was measured first; `None` without containers.
pub fn pod_metrics(pod: &Meta, containers: &[(Box<str>, Usage)], now: Timestamp) -> Option<Value> {
    let earliest = containers.iter().map(|(_, usage)| usage).min_by_key(|usage| usage.at)?;
    let mut metrics = object("PodMetrics", pod, earliest, now);
    metrics["containers"] =
        containers.iter().map(|(name, usage)| json!({"name": name, "usage": usage.resources()})).collect();
    Some(metrics)
}

impl Strategy for NodeMetrics {
    fn columns(&self) -> &[Column] {
        NODE_COLUMNS
    }
}

impl Strategy for PodMetrics {
    fn columns(&self) -> &[Column] {
        POD_COLUMNS
    }
}

// The columns are those of metrics-server.
const NODE_COLUMNS: &[Column] = &[
    RESOURCE_NAME,
    formatted("cpu", "quantity", Whole(|node| total(node.get("usage"), "cpu"))),
    formatted("memory", "quantity", Whole(|node| total(node.get("usage"), "memory"))),
    WINDOW,
];
const POD_COLUMNS: &[Column] = &[
    RESOURCE_NAME,
    formatted("cpu", "quantity", Whole(|pod| total(usages(pod), "cpu"))),
    formatted("memory", "quantity", Whole(|pod| total(usages(pod), "memory"))),
    WINDOW,
];
const RESOURCE_NAME: Column = string("Name", "Name of the resource", Raw("/metadata/name"));
const WINDOW: Column =
    formatted("Window", "duration", Whole(|o| o.get("window").cloned().unwrap_or_else(|| "0s".into())));

/// A column of strings that has a format and no description.
const fn formatted(name: &'static str, format: &'static str, cell: Cell) -> Column {
    Column::new(name, "string", format, "", cell)
}

/// The usage of each container of a pod.
fn usages(pod: &Value) -> impl Iterator<Item = &Value> {
    let containers = pod.get("containers").and_then(Value::as_array).into_iter().flatten();
    containers.filter_map(|container| container.get("usage"))
}

/// The sum of one resource in these usages.
fn total<'a>(usages: impl IntoIterator<Item = &'a Value>, resource: &str) -> Value {
    let mut sum = Quantity::default();
    for usage in usages {
        let amount = usage.get(resource).and_then(Value::as_str).and_then(|text| Quantity::parse(text).ok());
        sum = sum.add(&amount.unwrap_or_default());
    }
    sum.to_string().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::now;

    fn usage(seconds_ago: i64, nano_cores: u64, memory: u64) -> Usage {
        let at = Timestamp::from_second(now().as_second() - seconds_ago).unwrap();
        Usage { at, window: Duration::from_millis(15_250), nano_cores, memory }
    }

    fn meta(value: Value) -> Meta {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn metrics_have_the_form_of_metrics_server() {
        let node = meta(json!({"name": "n", "labels": {"zone": "a"}}));
        assert_eq!(
            node_metrics(&node, &usage(5, 156_340_120, 3 << 20), now()),
            json!({
                "apiVersion": "metrics.k8s.io/v1beta1", "kind": "NodeMetrics",
                "metadata": {"name": "n", "labels": {"zone": "a"}, "creationTimestamp": "2026-05-01T12:00:00Z"},
                "timestamp": "2026-05-01T11:59:55Z", "window": "15.25s",
                "usage": {"cpu": "156340120n", "memory": "3Mi"},
            })
        );
        let pod = meta(json!({"name": "p", "namespace": "d"}));
        let containers: [(Box<str>, Usage); 2] =
            [("a".into(), usage(5, 1_000_000, 4096)), ("b".into(), usage(9, 500, 999))];
        let metrics = pod_metrics(&pod, &containers, now()).unwrap();
        assert_eq!(metrics["timestamp"], "2026-05-01T11:59:51Z", "the earliest of the containers");
        assert_eq!(metrics["metadata"]["namespace"], "d");
        assert_eq!(
            metrics["containers"],
            json!([
                {"name": "a", "usage": {"cpu": "1m", "memory": "4Ki"}},
                {"name": "b", "usage": {"cpu": "500n", "memory": "999"}},
            ])
        );
        assert_eq!(pod_metrics(&pod, &[], now()), None);
    }

    #[test]
    fn tables_have_the_sum_of_all_containers() {
        let node = node_metrics(&meta(json!({"name": "n"})), &usage(5, 250_000_000, 2048), now());
        assert_eq!(NodeMetrics.cells(&node, now()), ["n", "250m", "2Ki", "15.25s"].map(Value::from));
        let containers: [(Box<str>, Usage); 2] =
            [("a".into(), usage(5, 100_000_000, 1 << 20)), ("b".into(), usage(5, 50_000_000, 1 << 20))];
        let pod = pod_metrics(&meta(json!({"name": "p", "namespace": "d"})), &containers, now()).unwrap();
        assert_eq!(PodMetrics.cells(&pod, now()), ["p", "150m", "2Mi", "15.25s"].map(Value::from));
    }
}
