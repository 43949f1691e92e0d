//! The fields that the plan needs of Services, nodes and EndpointSlices.

use crate::runtime::Key;
use serde_json::Value;
use skep_object::Object;
use skep_object::load_balancer::{NodePorts, port_name, ports_of, read_ports, uses_default};
use skep_views::json::{list, text};
use skep_views::{ConditionStatus, EndpointSlice, View};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// The field manager of this controller's writes: who wrote the addresses of a Service is known from `managedFields`.
pub(super) const MANAGER: &str = crate::LOAD_BALANCER;
/// The label of nodes that load balancers leave out; its value does not matter.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The addresses in the status of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Ingress {
    #[default]
    None,
    /// Written by this controller.
    Own(Vec<IpAddr>),
    /// Written by somebody else.
    Foreign,
}

/// A Service of any type.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Service {
    /// When it was created, in RFC 3339.
    pub(super) created: String,
    /// Whether it may get addresses from this controller.
    pub(super) is_balanced: bool,
    /// Whether only nodes with an endpoint answer.
    pub(super) is_local: bool,
    /// Its IP families: `IPv4`, `IPv6`.
    pub(super) families: Vec<String>,
    /// Its ports, such as `80/TCP`.
    pub(super) ports: Vec<String>,
    /// Its ports on all nodes, in the same form.
    pub(super) node_ports: Vec<String>,
    pub(super) ingress: Ingress,
}

impl Service {
    pub(super) fn read(object: &Value) -> Self {
        let node_port = |port: &Value| {
            let number = port["nodePort"].as_u64().filter(|number| *number != 0)?;
            Some(port_name(number, port["protocol"].as_str().unwrap_or("TCP")))
        };
        let health = object.pointer("/spec/healthCheckNodePort").and_then(Value::as_u64);
        let health = health.filter(|number| *number != 0).map(|number| port_name(number, "TCP"));
        let families = list(object, "/spec/ipFamilies").iter().filter_map(Value::as_str).map(str::to_owned);
        Service {
            created: text(object, "/metadata/creationTimestamp").to_owned(),
            is_balanced: uses_default(object) && object.pointer("/metadata/deletionTimestamp").is_none(),
            is_local: text(object, "/spec/externalTrafficPolicy") == "Local",
            families: families.collect(),
            ports: ports_of(object),
            node_ports: list(object, "/spec/ports").iter().filter_map(node_port).chain(health).collect(),
            ingress: ingress(object),
        }
    }

    /// Whether it has addresses from this controller.
    pub(super) fn has_addresses(&self) -> bool {
        matches!(self.ingress, Ingress::Own(_))
    }

    /// Its addresses from this controller.
    pub(super) fn addresses(&self) -> &[IpAddr] {
        match &self.ingress {
            Ingress::Own(addresses) => addresses,
            Ingress::None | Ingress::Foreign => &[],
        }
    }
}

fn ingress(object: &Value) -> Ingress {
    let mut addresses = list(object, "/status/loadBalancer/ingress").iter().peekable();
    if addresses.peek().is_none() {
        return Ingress::None;
    }
    let owns = |entry: &&Value| entry.pointer("/fieldsV1/f:status/f:loadBalancer/f:ingress").is_some();
    let mut owners = list(object, "/metadata/managedFields").iter().filter(owns).peekable();
    if owners.peek().is_none() || !owners.all(|entry| entry["manager"] == MANAGER) {
        return Ingress::Foreign;
    }
    Ingress::Own(addresses.filter_map(|entry| entry["ip"].as_str()?.parse().ok()).collect())
}

/// A node whose addresses Services may have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) name: String,
    /// Whether Services may have its addresses now.
    pub(super) is_ready: bool,
    pub(super) external: Vec<IpAddr>,
    pub(super) internal: Vec<IpAddr>,
    pub(super) ports: NodePorts,
}

impl Node {
    /// Reads a Node object; `None` if load balancers must not use it.
    pub(super) fn read(object: &Object) -> Option<Self> {
        let meta = object.meta();
        if meta.labels.contains_key(EXCLUDED) || meta.deleting() {
            return None;
        }
        let view = skep_views::Node::of(object);
        Some(Node {
            name: meta.name.to_string(),
            is_ready: view
                .status
                .conditions
                .iter()
                .any(|c| c.kind == "Ready" && c.status == ConditionStatus::True),
            external: view.reachable_addresses("ExternalIP"),
            internal: view.reachable_addresses("InternalIP"),
            ports: reported_ports(object).unwrap_or_default(),
        })
    }
}

/// The ports that a node reports as free or used; `None` if it is not asked for them.
pub(super) fn reported_ports(node: &Object) -> Option<NodePorts> {
    read_ports(&skep_views::Node::of(node).metadata.annotated_tree())
}

/// The nodes with a ready endpoint in these EndpointSlices.
pub(super) fn nodes_of_endpoints(slices: impl IntoIterator<Item = Arc<Object>>) -> BTreeSet<String> {
    let slices: Vec<_> = slices.into_iter().map(|slice| EndpointSlice::of(&slice)).collect();
    let ready =
        slices.iter().flat_map(|slice| &slice.endpoints).filter(|endpoint| endpoint.ready != Some(false));
    ready.filter_map(|endpoint| endpoint.node_name.as_deref().map(str::to_owned)).collect()
}

/// What the plan sees of the cluster.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    /// For Services that only nodes with an endpoint answer, the names of these nodes.
    pub(super) endpoints: BTreeMap<Key, BTreeSet<String>>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::object_of;
    use serde_json::json;

    fn service(managers: &[&str]) -> Value {
        let entry = |name: &&str| {
            json!({"manager": name, "operation": "Update", "subresource": "status",
                "fieldsV1": {"f:status": {"f:loadBalancer": {"f:ingress": {}}}}})
        };
        let fields: Vec<Value> = managers.iter().map(entry).collect();
        json!({"metadata": {"name": "a", "managedFields": fields}, "spec": {"type": "LoadBalancer",
            "ipFamilies": ["IPv4"], "ports": [{"port": 80, "nodePort": 30080}], "healthCheckNodePort": 30081},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1", "ipMode": "VIP"}]}}})
    }

    #[test]
    fn addresses_that_somebody_else_wrote_are_foreign() {
        let ingress = |managers: &[&str]| Service::read(&service(managers)).ingress;
        assert_eq!(ingress(&[MANAGER]), Ingress::Own(vec!["192.0.2.1".parse().unwrap()]));
        let others: [&[&str]; 3] = [&[], &["metallb"], &[MANAGER, "metallb"]];
        for managers in others {
            assert_eq!(ingress(managers), Ingress::Foreign, "{managers:?}");
        }
        let mut empty = service(&["metallb"]);
        empty["status"]["loadBalancer"] = json!({});
        assert_eq!(Service::read(&empty).ingress, Ingress::None);
    }

    #[test]
    fn the_ports_of_a_service_on_nodes_include_its_health_check() {
        let read = Service::read(&service(&[]));
        assert_eq!(
            (read.ports, read.node_ports.join(" ")),
            (vec!["80/TCP".to_owned()], "30080/TCP 30081/TCP".into())
        );
    }

    #[test]
    fn nodes_that_are_not_ready_or_excluded_are_not_used() {
        let node = |status: &str, label: &str| {
            Node::read(&object_of(&json!({"metadata": {"name": "n", "labels": {label: ""}}, "status": {
                "conditions": [{"type": "Ready", "status": status}],
                "addresses": [{"type": "InternalIP", "address": "10.0.0.1"},
                    {"type": "InternalIP", "address": "127.0.0.1"},
                    {"type": "ExternalIP", "address": "192.0.2.1"}, {"type": "Hostname", "address": "n"}]}})))
        };
        let read = node("True", "a").unwrap();
        assert_eq!(read.internal, ["10.0.0.1".parse::<IpAddr>().unwrap()]);
        assert_eq!(read.external, ["192.0.2.1".parse::<IpAddr>().unwrap()]);
        assert!(read.is_ready && !node("Unknown", "a").unwrap().is_ready);
        assert_eq!(node("True", EXCLUDED), None);
    }

    #[test]
    fn only_ready_endpoints_count() {
        let endpoint = |node: &str, ready: Value| json!({"nodeName": node, "conditions": {"ready": ready}});
        let slice = json!({"endpoints": [endpoint("a", true.into()), endpoint("b", false.into()),
            endpoint("c", Value::Null), {"addresses": ["10.0.0.1"]}]});
        assert_eq!(nodes_of_endpoints([object_of(&slice)]), BTreeSet::from(["a".to_owned(), "c".to_owned()]));
        assert_eq!(nodes_of_endpoints([object_of(&json!({"endpoints": null}))]), BTreeSet::new());
    }
}
