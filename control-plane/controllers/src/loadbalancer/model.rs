//! The fields that the plan needs of Services, nodes and EndpointSlices.

use super::request::{Request, family};
use crate::runtime::Key;
use serde_json::Value;
use skep_object::Object;
use skep_object::load_balancer::{NodePorts, port_name, ports_of, read_ports, uses_default};
use skep_object::time::rfc3339;
use skep_object::well_known::EXCLUDE_FROM_LOAD_BALANCERS;
pub(super) use skep_pools::POOL_MANAGER;
use skep_pools::{POOLS_ONLY, Pool};
use skep_views::endpoints::Endpoint;
use skep_views::service::{Port, TrafficPolicy};
use skep_views::{ConditionStatus, EndpointSlice, FieldManagers, FromTree, ServiceDetails, Text, View};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// The field manager of this controller's writes: who wrote the addresses of a Service is known from `managedFields`.
pub(super) const MANAGER: &str = crate::LOAD_BALANCER;

/// The addresses in the status of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Ingress {
    #[default]
    None,
    /// Addresses of nodes, written by this controller.
    Own(Vec<IpAddr>),
    /// Addresses of pools, written by this controller.
    Pool(Vec<IpAddr>),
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
    /// Whether its class forbids the addresses of nodes.
    pub(super) needs_pool: bool,
    /// Whether only nodes with an endpoint answer.
    pub(super) is_local: bool,
    /// The IP families in which it gets addresses: `IPv4`, `IPv6`.
    pub(super) families: Vec<String>,
    /// Its ports, such as `80/TCP`.
    pub(super) ports: Vec<String>,
    /// Its ports on all nodes, in the same form.
    pub(super) node_ports: Vec<String>,
    pub(super) ingress: Ingress,
    pub(super) request: Request,
    /// Its external IPs, and the addresses that somebody else wrote.
    pub(super) other_addresses: Vec<IpAddr>,
    /// The addresses of pools in writes for this version, which may have succeeded. The next version shows whether one has.
    pub(super) promised: Vec<IpAddr>,
}

impl Service {
    pub(super) fn read(object: &Value) -> Self {
        let fields = ServiceDetails::from_tree(object);
        let ServiceDetails { metadata, spec, .. } = &fields;
        let on_nodes = |number: u64, protocol: &str| (number != 0).then(|| port_name(number, protocol));
        let node_port = |port: &Port| on_nodes(port.node_port?.try_into().ok()?, port.protocol());
        let health = spec.health_check_node_port.and_then(|port| on_nodes(port.try_into().ok()?, "TCP"));
        let (request, needs_pool) = (Request::read(&fields), spec.class.as_deref() == Some(POOLS_ONLY));
        // Beside a private address that it requests, such a Service must not get a public one of the other family.
        let is_wanted = |own: &&Text| {
            !needs_pool
                || request.addresses.is_empty()
                || request.addresses.iter().any(|ip| own.as_str() == family(*ip))
        };
        let ingress = ingress(&fields, object);
        let foreign = written_addresses(&fields).filter(|_| ingress == Ingress::Foreign);
        Service {
            created: metadata.creation_timestamp.map(rfc3339).unwrap_or_default(),
            needs_pool,
            is_balanced: (needs_pool || uses_default(object)) && metadata.deletion_timestamp.is_none(),
            is_local: spec.external_traffic_policy == TrafficPolicy::Local,
            families: spec.ip_families.iter().filter(is_wanted).map(Text::to_string).collect(),
            ports: ports_of(object),
            node_ports: spec.ports.iter().filter_map(node_port).chain(health).collect(),
            request,
            other_addresses: spec
                .external_ips
                .iter()
                .filter_map(|ip| ip.parse::<IpAddr>().ok())
                .chain(foreign)
                .collect(),
            promised: Vec::new(),
            ingress,
        }
    }

    /// Whether its addresses are for this controller to decide.
    pub(super) fn is_managed(&self) -> bool {
        self.is_balanced && self.ingress != Ingress::Foreign
    }

    /// Whether it may get, or has, an address or a port that others cannot have then.
    pub(super) fn matters(&self) -> bool {
        let has_some = !self.node_ports.is_empty() || !self.other_addresses.is_empty();
        self.is_balanced || has_some || self.ingress != Ingress::None
    }

    pub(super) fn has_family(&self, ip: IpAddr) -> bool {
        self.families.iter().any(|wanted| wanted == family(ip))
    }

    /// Notes addresses of pools before they are written.
    pub(super) fn promise(&mut self, addresses: &[IpAddr]) {
        self.promised.retain(|ip| !addresses.contains(ip));
        self.promised.extend(addresses);
    }

    /// Its addresses of pools.
    pub(super) fn pool_addresses(&self) -> &[IpAddr] {
        match &self.ingress {
            Ingress::Pool(addresses) => addresses,
            _ => &[],
        }
    }

    /// Whether it has addresses of nodes.
    pub(super) fn has_addresses(&self) -> bool {
        matches!(self.ingress, Ingress::Own(_))
    }

    /// Its addresses of nodes.
    pub(super) fn addresses(&self) -> &[IpAddr] {
        match &self.ingress {
            Ingress::Own(addresses) => addresses,
            _ => &[],
        }
    }
}

fn ingress(service: &ServiceDetails, tree: &Value) -> Ingress {
    if service.ingress.is_empty() {
        return Ingress::None;
    }
    let managers = FieldManagers::from_tree(tree);
    let owners = managers.of_field(&["f:status", "f:loadBalancer", "f:ingress"]);
    let mut owners: Vec<&str> = owners.map(|manager| manager.name.as_str()).collect();
    owners.dedup();
    match owners[..] {
        [MANAGER] => Ingress::Own(written_addresses(service).collect()),
        [POOL_MANAGER] => Ingress::Pool(written_addresses(service).collect()),
        _ => Ingress::Foreign,
    }
}

fn written_addresses(service: &ServiceDetails) -> impl Iterator<Item = IpAddr> {
    service.ingress.iter().filter_map(|entry| entry.ip.parse().ok())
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
        if meta.labels.contains_key(EXCLUDE_FROM_LOAD_BALANCERS) || meta.deleting() {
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

/// All addresses of a node.
pub(super) fn addresses_of_node(node: &Object) -> Vec<IpAddr> {
    let view = skep_views::Node::of(node);
    [view.reachable_addresses("ExternalIP"), view.reachable_addresses("InternalIP")].concat()
}

/// The ports that a node reports as free or used; `None` if it is not asked for them.
pub(super) fn reported_ports(node: &Object) -> Option<NodePorts> {
    read_ports(&skep_views::Node::of(node).metadata.annotated_tree())
}

/// The nodes with a ready endpoint in an EndpointSlice. The slice keeps these instead of its view, which is much larger.
struct ReadyNodes(BTreeSet<String>);

impl ReadyNodes {
    fn decode(slice: &Object) -> Self {
        let ready = EndpointSlice::decode(slice).endpoints.into_iter().filter(Endpoint::is_ready);
        ReadyNodes(ready.filter_map(|endpoint| Some(endpoint.node_name?.to_string())).collect())
    }
}

/// The nodes with a ready endpoint in these EndpointSlices.
pub(super) fn nodes_of_endpoints(slices: impl IntoIterator<Item = Arc<Object>>) -> BTreeSet<String> {
    slices.into_iter().flat_map(|slice| slice.derived(ReadyNodes::decode).0.clone()).collect()
}

/// What the plan sees of the cluster.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    /// For Services that only nodes with an endpoint answer, the names of these nodes.
    pub(super) endpoints: BTreeMap<Key, BTreeSet<String>>,
    pub(super) pools: Vec<Arc<Pool>>,
    /// The addresses that no pool may assign, and whose they are.
    pub(super) reserved: BTreeMap<IpAddr, String>,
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
        assert_eq!(ingress(&[POOL_MANAGER]), Ingress::Pool(vec!["192.0.2.1".parse().unwrap()]));
        assert_eq!(Service::read(&service(&["metallb"])).other_addresses.len(), 1);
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
        assert_eq!(node("True", EXCLUDE_FROM_LOAD_BALANCERS), None);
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
