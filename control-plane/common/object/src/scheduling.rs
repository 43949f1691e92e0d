//! Whether a pod fits a node: rules shared by the scheduler and the node agent's admission.

use crate::pod::amounts::{Amounts, Part, amounts, pod_amounts};
use crate::selector::NodeTerm;
use crate::validation::At;
use serde_json::Value;
use std::collections::BTreeMap;

/// Integer quantities by resource name: `cpu` in millicores, all others in units (bytes, pods, devices).
pub type Quantities = BTreeMap<String, i64>;

/// Parses a map of quantities, as `status.allocatable` of a node; invalid ones are skipped.
pub fn quantities(map: Option<&Value>) -> Quantities {
    to_integers(amounts(map))
}

fn to_integers(amounts: Amounts) -> Quantities {
    let integer = |(name, amount): (String, crate::quantity::Quantity)| {
        let value = if name == "cpu" { amount.milli_value() } else { amount.value() };
        (name, value)
    };
    amounts.into_iter().map(integer).collect()
}

/// The resource requests of a pod. During an in-place resize, a container counts with at least the resources in its
/// status, since the node has not freed them yet.
pub fn pod_requests(spec: &Value, status: &Value) -> Quantities {
    to_integers(pod_amounts(&At::root(spec), &At::root(status), Part::Requests))
}

/// The node selector and the required node affinity of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequiredNodeAffinity {
    selector: Vec<(String, String)>,
    /// Terms of which one must match; `None` without required affinity.
    terms: Option<Vec<NodeTerm>>,
}

impl RequiredNodeAffinity {
    /// Reads them from a pod's spec.
    pub fn from_spec(spec: &Value) -> Self {
        let selector = spec.get("nodeSelector").and_then(Value::as_object).into_iter().flatten();
        let terms = spec.pointer(
            "/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms",
        );
        RequiredNodeAffinity {
            selector: selector.filter_map(|(k, v)| Some((k.clone(), v.as_str()?.to_owned()))).collect(),
            terms: terms
                .and_then(Value::as_array)
                .map(|terms| terms.iter().map(NodeTerm::from_structure).collect()),
        }
    }

    /// Whether they match a node with this name and these labels.
    pub fn matches(&self, name: &str, labels: &BTreeMap<Box<str>, Box<str>>) -> bool {
        self.selector.iter().all(|(key, value)| labels.get(key.as_str()).is_some_and(|l| **l == **value))
            && self.terms.as_ref().is_none_or(|terms| terms.iter().any(|term| term.matches(name, labels)))
    }
}

/// A host port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// `0.0.0.0` for all addresses.
    pub ip: String,
    /// `TCP`, `UDP`, `SCTP`.
    pub protocol: String,
    /// The port.
    pub port: u16,
}

impl HostPort {
    /// Whether the two ports cannot be used on the same node.
    pub fn conflicts(&self, other: &HostPort) -> bool {
        let any = |ip: &str| ip == "0.0.0.0";
        self.port == other.port
            && self.protocol == other.protocol
            && (self.ip == other.ip || any(&self.ip) || any(&other.ip))
    }
}

/// The host ports of a pod's containers and sidecars.
pub fn host_ports(spec: &Value) -> Vec<HostPort> {
    let spec = At::root(spec);
    let (containers, init_containers) = (spec.get("containers"), spec.get("initContainers"));
    let sidecars = init_containers.items().filter(|c| c.get("restartPolicy").text() == "Always");
    let read = |port: &At<'_, '_>| {
        let number = u16::try_from(port.get("hostPort").int()?).ok().filter(|number| *number > 0)?;
        let or = |text: &str, default: &str| if text.is_empty() { default } else { text }.to_owned();
        let (ip, protocol) = (port.get("hostIP").text(), port.get("protocol").text());
        Some(HostPort { ip: or(ip, "0.0.0.0"), protocol: or(protocol, "TCP"), port: number })
    };
    let mut out = Vec::new();
    for container in containers.items().chain(sidecars) {
        out.extend(container.get("ports").items().filter_map(|port| read(&port)));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pod_being_shrunk_counts_with_its_current_resources() {
        let spec = json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": "100m", "memory": "1Mi"}}}]});
        let status = json!({"containerStatuses": [{"name": "a", "resources": {"requests": {"cpu": "0.4"}}}]});
        let expected = |cpu| Quantities::from([("cpu".into(), cpu), ("memory".into(), 1 << 20)]);
        assert_eq!(pod_requests(&spec, &status), expected(400));
        assert_eq!(pod_requests(&spec, &Value::Null), expected(100));
    }

    #[test]
    fn node_must_match_the_selector_and_one_affinity_term() {
        let term =
            |zone: &str| json!({"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]});
        let required = |terms: Value| json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}});
        let labels = [("zone".into(), "a".into()), ("disk".into(), "ssd".into())].into();
        for (spec, matches) in [
            (json!({}), true),
            (json!({"nodeSelector": {"disk": "ssd"}}), true),
            (json!({"nodeSelector": {"disk": "hdd"}}), false),
            (json!({"affinity": required(json!([term("b"), term("a")]))}), true),
            (json!({"affinity": required(json!([term("b")]))}), false),
            (json!({"affinity": required(json!([]))}), false),
            (json!({"nodeSelector": {"disk": "hdd"}, "affinity": required(json!([term("a")]))}), false),
        ] {
            assert_eq!(RequiredNodeAffinity::from_spec(&spec).matches("n", &labels), matches, "{spec}");
        }
    }

    #[test]
    fn host_ports_conflict_by_port_protocol_and_address() {
        let port = |port: Value| {
            let spec = json!({"initContainers": [{"restartPolicy": "Always", "ports": [port]}, {"ports": [{"hostPort": 1}]}]});
            let [port] = host_ports(&spec).try_into().unwrap();
            port
        };
        let any = port(json!({"hostPort": 80}));
        for (other, conflicts) in [
            (json!({"hostPort": 80, "protocol": "TCP"}), true),
            (json!({"hostPort": 80, "hostIP": "10.0.0.1"}), true),
            (json!({"hostPort": 80, "protocol": "UDP"}), false),
            (json!({"hostPort": 81}), false),
        ] {
            assert_eq!(any.conflicts(&port(other.clone())), conflicts, "{other}");
        }
        let at = |ip: &str| port(json!({"hostPort": 80, "hostIP": ip}));
        assert!(!at("10.0.0.1").conflicts(&at("10.0.0.2")));
        assert_eq!(
            host_ports(&json!({"containers": [{"ports": [{"containerPort": 80, "hostPort": 0}]}]})),
            []
        );
    }
}
