//! Reads the usage of a node and its pods from the `/stats/summary` of its agent, which may also be another kubelet.
//! Pure: no clock or I/O.

use jiff::Timestamp;
use serde::Deserialize;
use skep_kinds::metrics::Usage;
use std::collections::HashMap;
use std::time::Duration;

/// Duration of measurements for which the agent states none: the interval at which kubelets measure, with its jitter.
const WINDOW: Duration = Duration::from_secs(15);

/// The containers of a pod by name.
type Containers = Box<[(Box<str>, Usage)]>;

/// Usage of a node and its pods.
#[derive(Debug, Default, PartialEq)]
pub(super) struct NodeUsage {
    /// The node's own; `None` if it is unknown.
    pub(super) node: Option<Usage>,
    /// The containers of pods by `namespace/name`. Pods with a container of unknown usage are left out.
    pub(super) pods: HashMap<Box<str>, Containers>,
}

#[derive(Deserialize)]
struct Summary {
    node: Part,
    pods: Option<Vec<Pod>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Pod {
    pod_ref: PodRef,
    containers: Option<Vec<Part>>,
}

#[derive(Deserialize)]
struct PodRef {
    namespace: String,
    name: String,
}

/// Statistics of a node or a container.
#[derive(Deserialize)]
struct Part {
    /// Name of the container.
    #[serde(default)]
    name: Box<str>,
    cpu: Option<Cpu>,
    memory: Option<Memory>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Cpu {
    time: Option<Timestamp>,
    usage_nano_cores: Option<u64>,
    usage_window_nano_seconds: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Memory {
    working_set_bytes: Option<u64>,
}

impl Part {
    fn usage(&self) -> Option<Usage> {
        let (cpu, memory) = (self.cpu.as_ref()?, self.memory.as_ref()?);
        Some(Usage {
            at: cpu.time?,
            window: cpu.usage_window_nano_seconds.map_or(WINDOW, Duration::from_nanos),
            nano_cores: cpu.usage_nano_cores?,
            memory: memory.working_set_bytes?,
        })
    }
}

/// Parses a summary.
pub(super) fn parse(json: &[u8]) -> Result<NodeUsage, serde_json::Error> {
    let summary: Summary = serde_json::from_slice(json)?;
    let pod = |pod: Pod| {
        let containers = pod.containers.unwrap_or_default().into_iter();
        let usage: Option<Containers> =
            containers.map(|container| container.usage().map(|usage| (container.name, usage))).collect();
        let key = format!("{}/{}", pod.pod_ref.namespace, pod.pod_ref.name);
        Some((key.into_boxed_str(), usage?))
    };
    let pods = summary.pods.unwrap_or_default().into_iter().filter_map(pod).collect();
    Ok(NodeUsage { node: summary.node.usage(), pods })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn part(nano_cores: Value, memory: u64) -> Value {
        json!({
            "name": "c", "startTime": null,
            "cpu": {"time": "2026-05-01T12:00:00Z", "usageNanoCores": nano_cores, "usageCoreNanoSeconds": 9,
                    "psi": {"full": {}}},
            "memory": {"time": "2026-05-01T12:00:00Z", "workingSetBytes": memory, "availableBytes": 7},
        })
    }

    #[test]
    fn pods_with_a_container_of_unknown_usage_are_left_out() {
        let pod = |name: &str, containers: Value| {
            let about = json!({"name": name, "namespace": "d", "uid": "u"});
            json!({"podRef": about, "containers": containers})
        };
        let summary = json!({"node": part(json!(5), 6), "pods": [
            pod("whole", json!([part(json!(0), 2), part(json!(3), 4)])),
            pod("new", json!([part(json!(1), 2), part(Value::Null, 4)])),
            pod("unmeasured", json!([part(json!(1), 2), {"name": "x"}])),
            pod("none", Value::Null),
        ]});
        let usage = parse(summary.to_string().as_bytes()).unwrap();
        let own = usage.node.unwrap();
        assert_eq!((own.nano_cores, own.memory, own.window), (5, 6, WINDOW));
        let mut known: Vec<(&str, usize)> =
            usage.pods.iter().map(|(name, containers)| (&**name, containers.len())).collect();
        known.sort_unstable();
        assert_eq!(known, [("d/none", 0), ("d/whole", 2)]);
    }

    #[test]
    fn the_agent_says_how_long_it_measured() {
        let mut summary = json!({"node": part(json!(5), 6), "pods": null});
        summary["node"]["cpu"]["usageWindowNanoSeconds"] = 20_500_000_000_u64.into();
        let usage = parse(summary.to_string().as_bytes()).unwrap();
        assert_eq!(usage.node.unwrap().window, Duration::from_millis(20_500));
        assert_eq!(parse(br#"{"node": {}}"#).unwrap(), NodeUsage::default());
        assert!(parse(b"404 page not found").is_err());
    }
}
